//! Named networks (docs/reference/networks.md).

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_types::address::Cidr;
use weave_types::network::{DEFAULT, NetworkEntry, NetworkName, NetworkReference, NetworkUser};

use super::{Access, Done, Route};
use crate::network::NetworkState;
use crate::operation;

/// Lists the networks of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ListNetworks;
operation!(ListNetworks => NetworkList, Route::get("/v1/networks", Access::Reader));

/// Creates a network, or returns the one that has this name. It stays until it is removed. Docker's networks don't change.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    #[schema(value_type = String, examples("shop"))]
    pub name: NetworkName,
    /// IPv4 subnet of the pool. By default, that of the existing network, or else a free one.
    #[schema(value_type = Option<String>)]
    pub subnet: Option<Cidr>,
    /// Whether the network has no exit. By default, as the existing network, or else false.
    pub internal: Option<bool>,
    /// Address of the gateway. By default, that of the existing network, or else the first of the subnet.
    #[schema(value_type = Option<String>)]
    pub gateway: Option<Ipv4Addr>,
}
operation!(CreateNetwork => CreatedNetwork, Route::post("/v1/networks/create", Access::Operator));

/// Removes a network from all hosts. Fails while any host has a Docker network or an address on it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveNetwork {
    #[schema(value_type = String, examples("shop"))]
    pub name: NetworkName,
}
operation!(RemoveNetwork => Done, Route::post("/v1/networks/remove", Access::Operator));

/// Undoes this host's creation of a network. The network stays while anything else uses it, on any host.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReleaseNetwork {
    #[schema(value_type = String, examples("shop"))]
    pub name: NetworkName,
}
operation!(ReleaseNetwork => Done, Route::post("/v1/networks/release", Access::Operator));

/// Networks of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NetworkList {
    /// Addresses for named networks; null if the default subnet leaves no room.
    #[schema(value_type = Option<String>)]
    pub pool: Option<Cidr>,
    /// The default network, then the others by name. After a partition, a name can occur more than once.
    pub networks: Vec<NetworkInfo>,
}

/// Network, with the settings that Docker's bridge for it needs on this host.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct CreatedNetwork {
    #[serde(flatten)]
    pub network: NetworkInfo,
    /// IPv6 subnet that the IPv4 subnet implies; null if it has none.
    pub ipv6_subnet: Option<String>,
    /// Largest packet that reaches other hosts in one piece, in bytes.
    pub mtu: u32,
    /// Name of the weave bridge.
    pub weave_bridge: String,
}

/// Named network, or the default network.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NetworkInfo {
    pub name: String,
    /// IPv4 subnet; null for the default network if allocation is disabled.
    #[schema(value_type = Option<String>)]
    pub subnet: Option<Cidr>,
    /// Address of the gateway; null for the default network, and for one that began as Weave Net's.
    #[schema(value_type = Option<String>)]
    pub gateway: Option<Ipv4Addr>,
    /// Whether the network has no exit.
    pub internal: bool,
    pub state: NetworkState,
    /// Hosts that use the network; empty for the default network, which all hosts have.
    pub hosts: Vec<NetworkHost>,
}

/// Host that uses a network.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NetworkHost {
    /// Nickname.
    pub name: String,
    /// Peer name.
    pub peer: String,
    pub uses: Vec<NetworkUse>,
}

/// Reason why a host keeps a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "snake_case")]
pub enum NetworkUse {
    #[strum(serialize = "weave network create")]
    Created,
    #[strum(serialize = "Docker network")]
    Docker,
    #[strum(serialize = "addresses")]
    Addresses,
}

impl NetworkInfo {
    /// Describes the default network.
    #[must_use]
    pub fn of_default(subnet: Option<Cidr>) -> Self {
        Self {
            name: DEFAULT.to_owned(),
            subnet,
            gateway: None,
            internal: false,
            state: NetworkState::Active,
            hosts: Vec::new(),
        }
    }
}

impl From<&NetworkEntry> for NetworkInfo {
    fn from(entry: &NetworkEntry) -> Self {
        Self {
            name: entry.network.name.to_string(),
            subnet: Some(entry.network.subnet),
            gateway: entry.network.gateway.map(Ipv4Addr::from),
            internal: entry.network.internal,
            state: entry.state.into(),
            hosts: entry.users.iter().map(NetworkHost::from).collect(),
        }
    }
}

impl From<&NetworkUser> for NetworkHost {
    fn from(user: &NetworkUser) -> Self {
        let mut uses: Vec<_> = user
            .holders
            .iter()
            .map(|holder| match holder {
                NetworkReference::User => NetworkUse::Created,
                NetworkReference::Docker(_) => NetworkUse::Docker,
                NetworkReference::Addresses => NetworkUse::Addresses,
            })
            .collect();
        uses.dedup();

        Self {
            name: user.nickname.clone(),
            peer: user.peer.to_string(),
            uses,
        }
    }
}
