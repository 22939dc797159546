//! Docker networks of `weave network create` and `weave network rm` (docs/reference/networks.md).

use hyper::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use weave_api_types::v1::networks::{CreatedNetwork, NetworkInfo};
use weave_types::address::Cidr;

use super::{InspectedNetwork, delete, users};
use crate::client::{self, DockerError};
use crate::plugin::listing::BRIDGE;
use crate::plugin::options::{ANNOUNCEMENTS, MTU, TRUSTED_INTERFACES};
use crate::plugin::record::PluginRecord;

/// Network that Docker already has.
#[derive(Debug, Deserialize)]
pub struct ExistingDockerNetwork {
    #[serde(flatten)]
    network: InspectedNetwork,
}

impl ExistingDockerNetwork {
    /// Explains why this Docker network isn't backed by weave, or returns `None` if it is.
    #[must_use]
    pub fn mismatch(&self, plugin: &PluginRecord) -> Option<String> {
        let driver = self.network.driver.as_str();
        let allocator = self.network.ipam["Driver"].as_str().unwrap_or_default();

        let is_bridge = driver == BRIDGE && allocator == plugin.bridge_ipam;
        let is_from_weave_net = driver == plugin.driver && allocator == plugin.driver;
        if is_bridge || is_from_weave_net {
            return None;
        }

        Some(match driver {
            BRIDGE => "is a bridge that ends at this host".to_owned(),
            _ if driver == plugin.driver => format!("has the IPAM driver {allocator}"),
            _ => format!("has the driver {driver}"),
        })
    }

    /// Returns the Docker network's subnet if it differs from the subnet of `network`, which can
    /// happen after a network partition.
    #[must_use]
    pub fn other_subnet(&self, network: &NetworkInfo) -> Option<Cidr> {
        let text = self.network.ipam["Config"][0]["Subnet"].as_str()?;
        let own: Cidr = text.parse().ok()?;

        (own != network.subnet?).then_some(own)
    }

    /// Removes the network unless containers refer to it, running or not. Returns their names.
    ///
    /// # Errors
    /// If the engine refuses or is unreachable.
    pub async fn remove_if_unused(
        &self,
        plugin: &PluginRecord,
    ) -> Result<Vec<String>, DockerError> {
        let users = users(plugin.engine()?, &self.network).await?;
        if users.is_empty() {
            delete(plugin.engine()?, &self.network).await?;
        }

        Ok(users.iter().map(|user| user.name().to_owned()).collect())
    }
}

/// Returns Docker's network with exactly this name.
///
/// # Errors
/// If the engine refuses or is unreachable.
pub async fn find(
    plugin: &PluginRecord,
    name: &str,
) -> Result<Option<ExistingDockerNetwork>, DockerError> {
    // Search the full list. Docker's lookup of a single network also matches ID prefixes, and a
    // name such as `db` is a valid prefix.
    let all: Vec<ExistingDockerNetwork> = client::get(plugin.engine()?, "/networks").await?;
    Ok(all
        .into_iter()
        .find(|existing| existing.network.name == name))
}

/// Creates the Docker network for a named network.
///
/// # Errors
/// If the engine refuses or is unreachable.
pub async fn create(plugin: &PluginRecord, created: &CreatedNetwork) -> Result<(), DockerError> {
    let network = &created.network;

    let mut subnets = vec![json!({"Subnet": network.subnet, "Gateway": network.gateway})];
    subnets.extend(
        created
            .ipv6_subnet
            .as_ref()
            .map(|subnet| json!({"Subnet": subnet})),
    );

    let request = json!({
        "Name": network.name,
        "CheckDuplicate": true,
        "Driver": BRIDGE,
        "Internal": network.internal,
        "EnableIPv6": created.ipv6_subnet.is_some(),
        "IPAM": {"Driver": plugin.bridge_ipam, "Config": subnets},
        "Options": bridge_options(created),
    });

    client::send(
        plugin.engine()?,
        Method::POST,
        "/networks/create",
        Some(&request),
    )
    .await
}

/// Returns the options that Docker's bridge needs for a named network.
#[must_use]
pub fn bridge_options(created: &CreatedNetwork) -> Map<String, Value> {
    Map::from_iter([
        (ANNOUNCEMENTS.to_owned(), "0".into()),
        (MTU.to_owned(), created.mtu.to_string().into()),
        (
            TRUSTED_INTERFACES.to_owned(),
            created.weave_bridge.clone().into(),
        ),
    ])
}
