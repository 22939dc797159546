//! Reads the list of networks from Docker's API.
//!
//! Docker's plugin calls omit some facts about a network, such as its name. A `ListedDockerNetwork`
//! supplies them for the plugin's own records, and reveals misconfigured networks that `weave
//! doctor` should report.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use weave_api_types::Notice;
use weave_containers::DockerNetworkId;
use weave_host_net::device_names::GWBRIDGE;
use weave_types::address::Cidr;
use weave_types::network::Networks;

use super::options::{self, DockerNetworkKind, DockerNetworkRecord};
use crate::EngineUrl;
use crate::client::{self, DockerError};
use crate::placement::{PROJECT_LABEL, SavedPlacement};

/// Docker network through which containers on plugin networks reach the outside world.
pub(super) const GATEWAY_BRIDGE: &str = GWBRIDGE;
/// Driver of the Docker networks that represent weave's named networks.
pub(super) const BRIDGE: &str = "bridge";
/// Docker's default address pools: each block, and the prefix length of the subnets cut from it.
const BUILT_IN_POOLS: [(&str, u64); 2] = [("172.16.0.0/12", 16), ("192.168.0.0/16", 20)];

/// Network in the list.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListedDockerNetwork {
    pub(super) id: DockerNetworkId,
    pub(super) name: String,
    driver: String,
    scope: String,
    internal: bool,
    options: Option<BTreeMap<String, String>>,
    labels: Option<BTreeMap<String, String>>,
    #[serde(rename = "IPAM")]
    ipam: Value,
}

/// Returns all networks of the engine at `host`.
pub(super) async fn list(host: &EngineUrl) -> Result<Vec<ListedDockerNetwork>, DockerError> {
    client::get(host, "/networks").await
}

/// Returns a warning about plain bridge networks that should be on weave. That applies if
/// `is_named` accepts a bridge's name, as on a host where `weave compose setup` was never run, or
/// if the bridge was added to a project after that command.
pub(super) fn local_bridges(
    listed: &[ListedDockerNetwork],
    drivers: &[String],
    is_named: impl Fn(&str) -> bool,
) -> Option<Notice> {
    let mut names: Vec<_> = listed
        .iter()
        .filter(|network| {
            network.driver == BRIDGE
                && !network.is_of(drivers)
                && (is_named(&network.name) || network.is_new_in_project())
        })
        .map(|network| network.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }

    names.sort_unstable();
    Some(Notice::LocalBridges(format!(
        "these networks belong on weave, but are bridges in this host's Docker: {}",
        names.join(", ")
    )))
}

fn cidr(value: &Value) -> Option<Cidr> {
    value.as_str()?.parse().ok()
}

/// Returns whether Docker, and not the user, chose the subnet of an IPAM configuration. `info` is
/// the engine's `/info` response.
///
/// Docker doesn't record who chose a subnet. But a new network lists a gateway only if Docker chose
/// the subnet, or if the user gave both subnet and gateway.
#[must_use]
pub fn is_automatic(config: &Value, info: &Value) -> bool {
    let Some(subnet) = cidr(&config["Subnet"]) else {
        return false;
    };
    let gateway = config["Gateway"].as_str().and_then(options::address);
    if gateway != subnet.addr.checked_add(1) || cidr(&config["IPRange"]).is_some() {
        return false;
    }

    match info["DefaultAddressPools"].as_array() {
        Some(pools) if !pools.is_empty() => pools
            .iter()
            .any(|pool| is_from_pool(subnet, cidr(&pool["Base"]), pool["Size"].as_u64())),
        _ => BUILT_IN_POOLS
            .iter()
            .any(|(base, size)| is_from_pool(subnet, base.parse().ok(), Some(*size))),
    }
}

/// Returns whether a subnet is from one of Docker's address pools, which divides `base` into
/// subnets with the prefix length `size`.
fn is_from_pool(subnet: Cidr, base: Option<Cidr>, size: Option<u64>) -> bool {
    size == Some(u64::from(subnet.prefix_len)) && base.is_some_and(|base| base.includes(subnet))
}

impl ListedDockerNetwork {
    /// Returns whether the network uses one of `drivers`, or is a bridge whose IPAM driver is the
    /// first of them.
    pub(super) fn is_of(&self, drivers: &[String]) -> bool {
        (!self.driver.is_empty() && drivers.contains(&self.driver)) || self.is_bridge_of(drivers)
    }

    /// Returns whether the network belongs to a Compose project that is set up for weave, but still
    /// uses Docker's default IPAM driver.
    fn is_new_in_project(&self) -> bool {
        let project = self
            .labels
            .as_ref()
            .and_then(|labels| labels.get(PROJECT_LABEL));

        self.ipam["Driver"] == "default"
            && project.is_some_and(|project| SavedPlacement::read(project).is_some())
    }

    fn is_bridge_of(&self, drivers: &[String]) -> bool {
        let allocator = self.ipam["Driver"].as_str().filter(|name| !name.is_empty());

        self.driver == BRIDGE
            && allocator.is_some()
            && allocator == drivers.first().map(String::as_str)
    }

    fn configs(&self) -> &[Value] {
        self.ipam["Config"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// Builds the plugin's record for this network. `drivers` are the names of weave's drivers.
    pub(super) async fn describe(
        &self,
        host: &EngineUrl,
        drivers: &[String],
        table: &Networks,
    ) -> Result<DockerNetworkRecord, DockerError> {
        let mut known = self.properties();
        let allocator = self.ipam["Driver"].as_str().unwrap_or_default();

        if self.is_bridge_of(drivers) {
            known.kind = DockerNetworkKind::Bridge;
        } else if matches!(allocator, "" | "default") {
            let info: Value = client::get(host, "/info").await?;
            if self.scope == "local"
                && self
                    .configs()
                    .iter()
                    .any(|config| is_automatic(config, &info))
            {
                known.kind = DockerNetworkKind::Duplicating;
            }
        } else if drivers.iter().any(|driver| driver == allocator) {
            known.kind = known.kind_in(table);
        }

        Ok(known)
    }

    fn properties(&self) -> DockerNetworkRecord {
        let given = self
            .options
            .iter()
            .flatten()
            .filter(|_| self.driver != BRIDGE);
        let multicast = options::multicast_of_options(
            given.map(|(name, value)| (name.as_str(), value.clone())),
        );

        let mut known = DockerNetworkRecord {
            name: Some(self.name.clone()),
            internal: self.internal,
            multicast: multicast.unwrap_or_default(),
            ..DockerNetworkRecord::with_options(|name| {
                self.options.as_ref()?.get(name).map(String::as_str)
            })
        };

        for config in self.configs() {
            known.add_subnet(
                config["Subnet"].as_str().unwrap_or_default(),
                config["Gateway"].as_str().unwrap_or_default(),
                &config["AuxiliaryAddresses"],
            );
        }

        known
    }

    /// Returns a warning if this is `docker_gwbridge` and it lets containers reach each other. When
    /// Docker creates that bridge itself, it disables such traffic.
    pub(super) fn open_gateway(&self) -> Option<Notice> {
        const ICC: &str = "com.docker.network.bridge.enable_icc";

        let connects = self
            .options
            .as_ref()
            .and_then(|options| weave_types::boolean(options.get(ICC)?));

        (self.name == GATEWAY_BRIDGE && connects != Some(false)).then(|| {
            Notice::FaultyNetwork(format!(
                "containers of different networks reach each other through {GATEWAY_BRIDGE}, which lacks the option {ICC}=false"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_named_network_stays_one_without_its_pool() {
        let listed = ListedDockerNetwork {
            driver: BRIDGE.to_owned(),
            ipam: json!({"Driver": "weave", "Config": [{"Subnet": "10.40.0.0/22"}]}),
            ..ListedDockerNetwork::default()
        };

        let described = listed
            .describe(
                &EngineUrl::default_socket(),
                &["weave".to_owned()],
                &Networks::default(),
            )
            .await;
        assert!(described.is_ok_and(|known| known.is_named()));
    }

    #[test]
    fn subnets_that_docker_has_chosen_are_recognised() {
        let built_in = json!({"Subnet": "172.18.0.0/16", "Gateway": "172.18.0.1"});
        let other = json!({"Subnet": "10.9.1.0/24", "Gateway": "10.9.1.1"});
        let configured = json!({"DefaultAddressPools": [{"Base": "10.9.0.0/16", "Size": 24}]});

        assert!(is_automatic(&built_in, &json!({})));
        assert!(is_automatic(&other, &configured));
        assert!(!is_automatic(&built_in, &configured));
        assert!(!is_automatic(&other, &json!({})));
        assert!(!is_automatic(
            &json!({"Subnet": "172.18.0.0/16"}),
            &json!({})
        ));
    }

    #[test]
    fn bridges_with_the_names_of_named_networks_are_reported() {
        let drivers = ["weave".to_owned()];
        let listed = [("shop", "default"), ("back", "weave"), ("own", "default")].map(
            |(name, allocator)| ListedDockerNetwork {
                name: name.to_owned(),
                driver: BRIDGE.to_owned(),
                ipam: json!({"Driver": allocator}),
                ..ListedDockerNetwork::default()
            },
        );

        let notice = local_bridges(&listed, &drivers, |name| name != "own");
        assert!(matches!(notice, Some(Notice::LocalBridges(text)) if text.ends_with(": shop")));
        assert_eq!(
            local_bridges(&listed, &drivers, |name| name == "back"),
            None
        );
    }
}
