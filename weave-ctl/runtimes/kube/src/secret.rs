//! The Secret in which the nodes share the cluster's password (control.md 5.6). All nodes watch it,
//! so a change reaches them at the same time, however long a rollout takes.
//!
//! The manifest creates the Secret empty, and nodes may only update it. They must not be allowed to
//! create Secrets, because that would let them obtain the token of another service account.

use anyhow::Result;
use futures_util::stream::{BoxStream, StreamExt as _};
use k8s_openapi::ByteString;
use serde::Deserialize as _;
use serde_json::{Value, json};
use weave_mesh::crypto::Password;
use weave_policy::kubernetes::WatchChange;

use crate::api::{FORBIDDEN, KubeApi, status};
use crate::watch::WatchedResource;

/// Name of the Secret.
pub const SECRET: &str = "weave-net";

/// Content of a Secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSecret {
    /// Value of the key `password`, which is never empty.
    pub password: Password,
    /// Whether the key `encrypt` is `true`, so that the password also protects pod traffic.
    pub encrypts: bool,
}

/// Result of reading the Secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretState {
    /// The manifest doesn't allow weave to read the Secret, as is the case with Weave Net's
    /// manifest.
    Forbidden,
    /// The Secret was deleted.
    Missing,
    /// The Secret exists, but has no password.
    Empty,
    /// The Secret contains a password.
    Filled(ClusterSecret),
}

impl SecretState {
    fn read(object: &Value) -> Self {
        ClusterSecret::read(object).map_or(Self::Empty, Self::Filled)
    }
}

/// Returns the decoded value of a key in a Secret.
fn data_value(object: &Value, key: &str) -> Option<Vec<u8>> {
    Some(ByteString::deserialize(&object["data"][key]).ok()?.0)
}

impl ClusterSecret {
    fn read(object: &Value) -> Option<Self> {
        Some(Self {
            password: Password::new(
                data_value(object, "password").filter(|bytes| !bytes.is_empty())?,
            ),
            encrypts: data_value(object, "encrypt").is_some_and(|text| text == b"true"),
        })
    }

    /// Sets weave's two keys in a Secret and leaves the others, because kops and Kubespray store
    /// Weave Net's password in the same Secret.
    fn write(&self, object: &mut Value) {
        object["data"]["password"] = json!(ByteString(self.password.as_bytes().to_vec()));
        object["data"]["encrypt"] = json!(ByteString(self.encrypts.to_string().into_bytes()));
    }

    /// Generates a random 256-bit password for a new cluster.
    pub(crate) fn generate() -> Self {
        let digits = weave_mesh::secrets::fresh::<32>().map(|byte| format!("{byte:02x}"));
        Self {
            password: Password::new(digits.concat().into_bytes()),
            encrypts: true,
        }
    }
}

impl KubeApi {
    fn secrets(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.0.default_namespace())
    }

    /// Reads [`SECRET`], and updates it if it exists and `update` returns different content.
    /// Returns its resulting state.
    ///
    /// # Errors
    /// If the API server does not answer, or another node has changed the Secret concurrently.
    pub async fn share(
        &self,
        update: impl FnOnce(Option<&ClusterSecret>) -> Option<ClusterSecret>,
    ) -> Result<SecretState> {
        let object = match self.get(&self.secrets(), SECRET).await {
            Err(error) if status(&error) == Some(FORBIDDEN) => return Ok(SecretState::Forbidden),
            found => found?,
        };
        let Some(mut object) = object.filter(Value::is_object) else {
            return Ok(SecretState::Missing);
        };

        let found = ClusterSecret::read(&object);
        let Some(new) = update(found.as_ref()).filter(|new| found.as_ref() != Some(new)) else {
            return Ok(SecretState::read(&object));
        };

        new.write(&mut object);
        self.put(&self.secrets(), &object).await?;
        Ok(SecretState::Filled(new))
    }

    /// Returns a stream with the initial state of the Secret `name`, and its state after each
    /// change.
    pub fn watch_secret(&self, name: &str) -> BoxStream<'static, SecretState> {
        let changes = self.watch(WatchedResource {
            fields: format!("metadata.name={name}"),
            optional: true,
            may_be_forbidden: name == SECRET,
            ..WatchedResource::at(&self.secrets())
        });

        changes
            .map(|change| match change {
                WatchChange::ReplaceAll(objects) => objects
                    .first()
                    .map_or(SecretState::Missing, SecretState::read),
                WatchChange::Upsert(object) => SecretState::read(&object),
                WatchChange::Delete(_) => SecretState::Missing,
            })
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_other_programs_stay() {
        let shared = ClusterSecret::generate();

        let mut of_kops = json!({"data": {"network-password": "c2VjcmV0"}});
        shared.write(&mut of_kops);
        assert_eq!(of_kops["data"]["network-password"], "c2VjcmV0");
        assert_eq!(ClusterSecret::read(&of_kops).as_ref(), Some(&shared));

        let mut empty = json!({});
        shared.write(&mut empty);
        assert_eq!(ClusterSecret::read(&empty), Some(shared));
    }
}
