//! The engine itself.

use std::path::PathBuf;

use serde::Deserialize;
use weave_types::address::Cidr;

use crate::fields::{nullable, parsed};
use crate::networks::Subnet;
use crate::{DockerError, EngineUrl, request};

/// Docker's address pools, unless it is configured with others.
const BUILT_IN_POOLS: [AddressPool; 2] = [
    AddressPool::new([172, 16, 0, 0], 12, 16),
    AddressPool::new([192, 168, 0, 0], 16, 20),
];

/// Reply to `GET /version`.
#[derive(Clone, Debug, Deserialize)]
pub struct EngineVersion {
    /// Processor architecture, such as `amd64`.
    #[serde(rename = "Arch")]
    pub architecture: String,
}

/// Reply to `GET /info`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EngineInfo {
    #[serde(rename = "ID")]
    pub id: String,
    /// Name of the engine's host.
    pub name: String,
    #[serde(rename = "DockerRootDir")]
    pub data_root: PathBuf,
    /// Empty unless the engine is configured with its own.
    #[serde(default, deserialize_with = "nullable")]
    default_address_pools: Vec<AddressPool>,
    #[serde(default)]
    pub swarm: Swarm,
}

/// The engine's place in a swarm; empty outside of one.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    pub node_addr: String,
    #[serde(deserialize_with = "nullable")]
    pub remote_managers: Vec<SwarmManager>,
}

/// Manager of a swarm.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmManager {
    /// `HOST:PORT`.
    pub addr: String,
}

/// Block from which Docker cuts the subnets of networks that name none.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AddressPool {
    /// `None` for a block of IPv6 addresses.
    #[serde(deserialize_with = "parsed")]
    base: Option<Cidr>,
    /// Prefix length of the subnets.
    size: u8,
}

impl AddressPool {
    const fn new(octets: [u8; 4], prefix_len: u8, size: u8) -> Self {
        let addr = u32::from_be_bytes(octets);

        Self {
            base: Some(Cidr { addr, prefix_len }),
            size,
        }
    }

    fn has(&self, subnet: Cidr) -> bool {
        self.size == subnet.prefix_len && self.base.is_some_and(|base| base.includes(subnet))
    }
}

impl EngineInfo {
    /// Returns whether Docker, and not the user, chose an IPv4 subnet.
    ///
    /// Docker doesn't record who chose a subnet. But a new network lists a gateway only if Docker
    /// chose the subnet, or if the user gave both subnet and gateway.
    #[must_use]
    pub fn has_chosen(&self, config: &Subnet) -> bool {
        let Some(subnet) = config.ipv4() else {
            return false;
        };
        let first = subnet.addr.checked_add(1).map(std::net::Ipv4Addr::from);
        if config.gateway != first.map(Into::into) || config.range.is_some() {
            return false;
        }

        let pools = match self.default_address_pools.as_slice() {
            [] => &BUILT_IN_POOLS,
            configured => configured,
        };
        pools.iter().any(|pool| pool.has(subnet))
    }
}

/// Returns the engine's version. This is also the cheapest way to see that its API answers.
///
/// # Errors
/// If the engine could not tell.
pub async fn version(engine: &EngineUrl) -> Result<EngineVersion, DockerError> {
    request::get(engine, "/version").await
}

/// Describes the engine.
///
/// # Errors
/// If the engine could not tell.
pub async fn info(engine: &EngineUrl) -> Result<EngineInfo, DockerError> {
    request::get(engine, "/info").await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn subnets_that_docker_has_chosen_are_recognised() {
        let [built_in, other, given]: [Subnet; 3] = from_value(json!([
            {"Subnet": "172.18.0.0/16", "Gateway": "172.18.0.1"},
            {"Subnet": "10.9.1.0/24", "Gateway": "10.9.1.1"},
            {"Subnet": "172.18.0.0/16"},
        ]))
        .unwrap();
        let plain = EngineInfo::default();
        let configured = EngineInfo {
            default_address_pools: from_value(json!([{"Base": "10.9.0.0/16", "Size": 24}]))
                .unwrap(),
            ..EngineInfo::default()
        };

        assert!(plain.has_chosen(&built_in) && configured.has_chosen(&other));
        assert!(!configured.has_chosen(&built_in));
        assert!(!plain.has_chosen(&other) && !plain.has_chosen(&given));
    }
}
