//! The Secret in which the nodes share the password of the network (control.md 5.6). All nodes follow it, so a change reaches
//! them at one moment, however long a rollout takes.

use anyhow::Result;
use futures_util::stream::{BoxStream, StreamExt as _};
use k8s_openapi::ByteString;
use serde::Deserialize as _;
use serde_json::{Value, json};
use weave_mesh::crypto::Password;
use weave_policy::kubernetes::Change;

use crate::api::{Api, FORBIDDEN, status};
use crate::watch::Resource;

/// Name of the Secret.
pub const SECRET: &str = "weave-net";

/// Content of a Secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shared {
    /// Value of the key `password`, which is never empty.
    pub password: Password,
    /// Whether the key `encrypt` is `true`: the password was given, and also protects the traffic of pods.
    pub encrypts: bool,
}

impl Shared {
    fn read(object: &Value) -> Option<Self> {
        let value = |key: &str| Some(ByteString::deserialize(&object["data"][key]).ok()?.0);
        Some(Self {
            password: Password::new(value("password").filter(|bytes| !bytes.is_empty())?),
            encrypts: value("encrypt").is_some_and(|text| text == b"true"),
        })
    }

    /// Returns a random password of 256 bits, which only authenticates.
    pub(crate) fn generate() -> Self {
        let digits = weave_mesh::secrets::fresh::<32>().map(|byte| format!("{byte:02x}"));
        Self {
            password: Password::new(digits.concat().into_bytes()),
            encrypts: false,
        }
    }
}

impl Api {
    fn secrets(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.0.default_namespace())
    }

    /// Reads [`SECRET`], and changes or creates it if `update` returns another content. Returns the content, or `None` if
    /// there is none, also with a manifest that does not let weave read it.
    ///
    /// # Errors
    /// If the API server does not answer, or another node was faster.
    pub async fn share(
        &self,
        update: impl FnOnce(Option<&Shared>) -> Option<Shared>,
    ) -> Result<Option<Shared>> {
        let object = match self.get(&self.secrets(), SECRET).await {
            Err(error) if status(&error) == Some(FORBIDDEN) => return Ok(None),
            found => found?,
        };
        let found = object.as_ref().and_then(Shared::read);
        let Some(new) = update(found.as_ref()).filter(|new| found.as_ref() != Some(new)) else {
            return Ok(found);
        };
        let empty = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET}});
        let mut object = object.filter(Value::is_object).unwrap_or(empty);
        object["data"] = json!({
            "password": ByteString(new.password.as_bytes().to_vec()),
            "encrypt": ByteString(new.encrypts.to_string().into_bytes()),
        });
        self.put(&self.secrets(), &object).await?;
        Ok(Some(new))
    }

    /// Returns the password in the Secret with this name, at first and after each change. A deleted one has none.
    #[must_use]
    pub fn passwords(&self, name: &str) -> BoxStream<'static, Password> {
        let changes = self.watch(Resource {
            fields: format!("metadata.name={name}"),
            optional: true,
            may_be_forbidden: name == SECRET,
            ..Resource::at(&self.secrets())
        });
        let password = |change| match change {
            Change::ReplaceAll(objects) => Some(Shared::read(objects.first()?)?.password),
            Change::Upsert(object) => Some(Shared::read(&object)?.password),
            Change::Delete(_) => {
                tracing::warn!(
                    "the Secret with the password was deleted: running nodes keep it, but new ones cannot join. Create it again"
                );
                None
            }
        };
        changes
            .filter_map(move |change| std::future::ready(password(change)))
            .boxed()
    }
}
