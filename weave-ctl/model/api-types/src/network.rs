//! Named networks in the report.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_types::address::Cidr;
use weave_types::network::{self, MAX_NETWORKS, NetworkStanding};

use crate::Report;

impl Report {
    /// Returns the pool of named networks, if there is one, and how full it is, in percent.
    #[must_use]
    pub fn network_pool(&self) -> Option<(Cidr, u8)> {
        let ipam = self.ipam.as_ref()?;
        let has_host_keys = self.cluster.as_ref().is_some_and(|cluster| cluster.locked);
        let pool = network::pool(
            ipam.range.parse().ok()?,
            ipam.default_subnet.parse().ok()?,
            has_host_keys,
        )?;

        let used: u64 = self
            .networks
            .iter()
            .filter(|network| pool.includes(network.subnet))
            .map(|network| network.subnet.size())
            .sum();
        let by_size = used * 100 / pool.size();
        let by_count = (self.networks.len() * 100 / MAX_NETWORKS) as u64;

        Some((pool, by_size.max(by_count).min(100).try_into().ok()?))
    }
}

/// Whether a network agrees with the others. Only a partition leads to a state other than `active`.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    ToSchema,
    strum::Display,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum NetworkState {
    Active,
    /// An older network has the same name.
    Superseded,
    /// The subnet overlaps that of an older network.
    Blocked,
}

impl From<NetworkStanding> for NetworkState {
    fn from(state: NetworkStanding) -> Self {
        match state {
            NetworkStanding::Active => Self::Active,
            NetworkStanding::Superseded => Self::Superseded,
            NetworkStanding::Blocked => Self::Blocked,
        }
    }
}

/// Named network of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NamedNetwork {
    pub name: String,
    pub subnet: Cidr,
    /// Whether the network's containers are cut off from everything outside the network.
    pub internal: bool,
    pub state: NetworkState,
    /// Hosts that have to leave the network; empty while it is active.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affected: Vec<AffectedHost>,
}

/// Host that uses a superseded or blocked network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AffectedHost {
    /// Peer name.
    pub peer: String,
    /// Names of its containers on that network.
    pub containers: Vec<String>,
}

/// Returns the number of networks in each state, with the name of the state.
#[must_use]
pub fn count_by_state(networks: &[NamedNetwork]) -> [(usize, &'static str); 3] {
    [
        NetworkState::Active,
        NetworkState::Superseded,
        NetworkState::Blocked,
    ]
    .map(|state| {
        let count = networks
            .iter()
            .filter(|network| network.state == state)
            .count();
        (count, state.into())
    })
}
