//! Docker networks of `weave network create` and `weave network rm` (docs/reference/networks.md).

use std::collections::BTreeMap;

use weave_api_types::v1::networks::{CreatedNetwork, NetworkInfo};
use weave_docker_client::networks::{self, BRIDGE, Network, NewIpam, NewNetwork, NewSubnet};
use weave_types::address::Cidr;

use crate::DockerError;
use crate::network::users;
use crate::network_records::{ANNOUNCEMENTS, MTU, TRUSTED_INTERFACES};
use crate::plugin::record::PluginRecord;

/// Network that Docker already has.
#[derive(Debug)]
pub struct ExistingDockerNetwork {
    network: Network,
}

impl ExistingDockerNetwork {
    /// Explains why this Docker network isn't backed by weave, or returns `None` if it is.
    #[must_use]
    pub fn mismatch(&self, plugin: &PluginRecord) -> Option<String> {
        let driver = self.network.driver.as_str();
        let allocator = self.network.ipam.driver.as_str();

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
        let own = self.network.ipam.subnets.first()?.ipv4()?;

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
            networks::remove(plugin.engine()?, self.network.id.as_str()).await?;
        }

        Ok(users.into_iter().map(|user| user.name).collect())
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
    let all = networks::list(plugin.engine()?).await?;
    let found = all.into_iter().find(|network| network.name == name);

    Ok(found.map(|network| ExistingDockerNetwork { network }))
}

/// Creates the Docker network for a named network.
///
/// # Errors
/// If the engine refuses or is unreachable.
pub async fn create(plugin: &PluginRecord, created: &CreatedNetwork) -> Result<(), DockerError> {
    networks::create(plugin.engine()?, &request_for(created, &plugin.bridge_ipam)).await
}

/// Returns the request that creates Docker's bridge for a named network. `allocator` is the name of
/// weave's IPAM driver.
#[must_use]
pub fn request_for(created: &CreatedNetwork, allocator: &str) -> NewNetwork {
    let network = &created.network;

    let ipv4 = NewSubnet {
        subnet: network.subnet.map(|subnet| subnet.to_string()),
        gateway: network.gateway.map(|gateway| gateway.to_string()),
        ..NewSubnet::default()
    };
    let ipv6 = created.ipv6_subnet.as_ref().map(NewSubnet::new);
    let ipam = NewIpam {
        driver: allocator.to_owned(),
        subnets: [ipv4].into_iter().chain(ipv6).collect(),
    };

    let mut request = NewNetwork::new(&network.name, BRIDGE, ipam);
    request.internal = network.internal;
    request.enable_ipv6 = Some(created.ipv6_subnet.is_some());
    request.options = BTreeMap::from([
        (ANNOUNCEMENTS.to_owned(), "0".to_owned()),
        (MTU.to_owned(), created.mtu.to_string()),
        (TRUSTED_INTERFACES.to_owned(), created.weave_bridge.clone()),
    ]);

    request
}
