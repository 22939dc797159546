//! Interprets the list of networks from Docker's API.
//!
//! Docker's plugin calls omit some facts about a network, such as its name. The list supplies them
//! for the plugin's own records, and reveals misconfigured networks that `weave doctor` should
//! report.

use weave_api_types::Notice;
use weave_docker_client::networks::{BRIDGE, Network};
use weave_docker_client::system;
use weave_host_net::device_names::GWBRIDGE;
use weave_types::network::Networks;

use crate::network_records::{self, DockerNetworkKind, DockerNetworkRecord};
use crate::placement::{PROJECT_LABEL, SavedPlacement};
use crate::{DockerError, EngineUrl, bridge_options};

/// Docker network through which containers on plugin networks reach the outside world.
pub(super) const GATEWAY_BRIDGE: &str = GWBRIDGE;
/// Docker's own IPAM driver.
const DEFAULT_IPAM: &str = "default";

/// Returns a warning about plain bridge networks that should be on weave. That applies if
/// `is_named` accepts a bridge's name, as on a host where `weave compose setup` was never run, or
/// if the bridge was added to a project after that command.
pub(super) fn local_bridges(
    listed: &[Network],
    drivers: &[String],
    is_named: impl Fn(&str) -> bool,
) -> Option<Notice> {
    let mut names: Vec<_> = listed
        .iter()
        .filter(|network| {
            network.driver == BRIDGE
                && !is_of(network, drivers)
                && (is_named(&network.name) || is_new_in_project(network))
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

/// Returns whether a network uses one of `drivers`, or is a bridge whose IPAM driver is the first of
/// them.
pub(super) fn is_of(network: &Network, drivers: &[String]) -> bool {
    (!network.driver.is_empty() && drivers.contains(&network.driver))
        || is_bridge_of(network, drivers)
}

/// Returns whether a network belongs to a Compose project that is set up for weave, but still uses
/// Docker's default IPAM driver.
fn is_new_in_project(network: &Network) -> bool {
    let project = network.labels.get(PROJECT_LABEL);

    network.ipam.driver == DEFAULT_IPAM
        && project.is_some_and(|project| SavedPlacement::read(project).is_some())
}

fn is_bridge_of(network: &Network, drivers: &[String]) -> bool {
    let allocator = &network.ipam.driver;

    network.driver == BRIDGE && !allocator.is_empty() && drivers.first() == Some(allocator)
}

/// Builds the plugin's record for a network. `drivers` are the names of weave's drivers.
pub(super) async fn describe(
    network: &Network,
    host: &EngineUrl,
    drivers: &[String],
    table: &Networks,
    weave_bridge: Option<&str>,
) -> Result<DockerNetworkRecord, DockerError> {
    let mut known = properties(network);
    let ipam = &network.ipam;

    if is_bridge_of(network, drivers) {
        known.kind = DockerNetworkKind::Bridge;
        known.unsupported = bridge_options::check(&network.options, weave_bridge).err();
    } else if matches!(ipam.driver.as_str(), "" | DEFAULT_IPAM) {
        let info = system::info(host).await?;
        if network.scope == "local" && ipam.subnets.iter().any(|subnet| info.has_chosen(subnet)) {
            known.kind = DockerNetworkKind::Duplicating;
        }
    } else if drivers.contains(&ipam.driver) {
        known.kind = known.kind_in(table);
    }

    Ok(known)
}

fn properties(network: &Network) -> DockerNetworkRecord {
    let given = network.options.iter().filter(|_| network.driver != BRIDGE);
    let given = given.map(|(name, value)| (name.as_str(), value.clone()));
    let multicast = network_records::multicast_of_options(given).unwrap_or_else(|error| {
        tracing::warn!(%error, network = network.name, "ignoring an option of a Docker network");
        None
    });

    let mut known = DockerNetworkRecord {
        name: Some(network.name.clone()),
        internal: network.internal,
        multicast,
        ..DockerNetworkRecord::with_options(|name| network.options.get(name).map(String::as_str))
    };
    for subnet in &network.ipam.subnets {
        known.add_subnet(subnet);
    }

    known
}

/// Returns a warning if this is `docker_gwbridge` and it lets containers reach each other. When
/// Docker creates that bridge itself, it disables such traffic.
pub(super) fn open_gateway(network: &Network) -> Option<Notice> {
    const ICC: &str = "com.docker.network.bridge.enable_icc";

    let connects = network
        .options
        .get(ICC)
        .and_then(|text| weave_types::boolean(text));

    (network.name == GATEWAY_BRIDGE && connects != Some(false)).then(|| {
        Notice::FaultyNetwork(format!(
            "containers of different networks reach each other through {GATEWAY_BRIDGE}, which lacks the option {ICC}=false"
        ))
    })
}

#[cfg(test)]
mod tests {
    use weave_docker_client::networks::{Ipam, Subnet};

    use super::*;

    fn bridge(name: &str, allocator: &str) -> Network {
        let subnet = Subnet {
            subnet: weave_types::address::network("10.40.0.0/22"),
            ..Subnet::default()
        };

        Network {
            name: name.to_owned(),
            driver: BRIDGE.to_owned(),
            ipam: Ipam {
                driver: allocator.to_owned(),
                subnets: vec![subnet],
            },
            ..Network::default()
        }
    }

    #[tokio::test]
    async fn a_named_network_stays_one_without_its_pool() -> Result<(), Box<dyn std::error::Error>>
    {
        let directory = tempfile::tempdir()?;
        let socket = format!("unix://{}/none.sock", directory.path().display());
        let engine = EngineUrl::new(&socket).ok_or("the address is empty")?;

        let drivers = ["weave".to_owned()];
        let described = describe(
            &bridge("shop", "weave"),
            &engine,
            &drivers,
            &Networks::default(),
            None,
        )
        .await?;

        assert!(described.is_named());
        Ok(())
    }

    #[test]
    fn bridges_with_the_names_of_named_networks_are_reported() {
        let drivers = ["weave".to_owned()];
        let listed = [("shop", "default"), ("back", "weave"), ("own", "default")]
            .map(|(name, allocator)| bridge(name, allocator));

        let notice = local_bridges(&listed, &drivers, |name| name != "own");
        assert!(matches!(notice, Some(Notice::LocalBridges(text)) if text.ends_with(": shop")));
        assert_eq!(
            local_bridges(&listed, &drivers, |name| name == "back"),
            None
        );
    }
}
