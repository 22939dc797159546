//! Docker networks of `weave network create` and `weave network rm` (docs/reference/networks.md).

use hyper::Method;
use serde::Deserialize;
use serde_json::json;
use weave_api_types::v1::networks::NetworkInfo;
use weave_types::address::Cidr;

use super::{Network, delete, users};
use crate::client::{self, DockerError};
use crate::plugin::record::PluginRecord;

/// Network that Docker already has.
#[derive(Debug, Deserialize)]
pub struct Existing {
    #[serde(flatten)]
    network: Network,
}

impl Existing {
    /// Returns why this is not weave's network of the same name; `None` if it is.
    #[must_use]
    pub fn mismatch(&self, plugin: &PluginRecord) -> Option<String> {
        if self.network.driver != plugin.driver {
            return Some(format!("has the driver {}", self.network.driver));
        }
        let allocator = self.network.ipam["Driver"].as_str().unwrap_or_default();
        if allocator != plugin.driver {
            return Some(format!("has the IPAM driver {allocator}"));
        }
        let name = self.network.ipam["Options"]["name"].as_str()?;
        (name != self.network.name).then(|| format!("stands for the network {name}"))
    }

    /// Returns Docker's subnet if it has no address of `network`, as after a partition.
    #[must_use]
    pub fn other_subnet(&self, network: &NetworkInfo) -> Option<Cidr> {
        let text = self.network.ipam["Config"][0]["Subnet"].as_str()?;
        let own: Cidr = text.parse().ok()?;
        // A single address is a placeholder, which says nothing about the subnet.
        (own.prefix_len < 32 && !own.range().overlaps(network.subnet?.range())).then_some(own)
    }

    /// Removes the network unless containers refer to it, running or not. Returns their IDs.
    ///
    /// # Errors
    /// If the engine refuses or is unreachable.
    pub async fn remove_if_unused(&self, plugin: &PluginRecord) -> Result<Vec<String>, DockerError> {
        let users = users(&plugin.docker, &self.network).await?;
        if users.is_empty() {
            delete(&plugin.docker, &self.network).await?;
        }
        Ok(users.into_iter().map(|user| user.id).collect())
    }
}

/// Returns Docker's network with exactly this name.
///
/// # Errors
/// If the engine refuses or is unreachable.
pub async fn find(plugin: &PluginRecord, name: &str) -> Result<Option<Existing>, DockerError> {
    // A request for one network would also take a name such as `db` for the beginning of an ID.
    let all: Vec<Existing> = client::get(&plugin.docker, "/networks").await?;
    Ok(all.into_iter().find(|one| one.network.name == name))
}

/// Creates the Docker network for a named network.
///
/// # Errors
/// If the engine refuses or is unreachable.
pub async fn create(plugin: &PluginRecord, network: &NetworkInfo) -> Result<(), DockerError> {
    let request = json!({
        "Name": network.name,
        "CheckDuplicate": true,
        "Driver": plugin.driver,
        "Internal": network.internal,
        "IPAM": {
            "Driver": plugin.driver,
            // Docker accepts `--ip` only on a network whose subnet was given.
            "Config": [{"Subnet": network.subnet}],
            "Options": {"name": network.name, "internal": network.internal.to_string()},
        },
    });
    client::send(&plugin.docker, Method::POST, "/networks/create", Some(&request)).await
}
