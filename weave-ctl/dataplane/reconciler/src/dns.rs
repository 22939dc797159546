//! Addresses for WeaveDNS: its listen addresses, the networks of its clients, and the IPv6
//! addresses of containers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weave_container_net::ps;
use weave_dns_server::client_networks::{ClientSubnet, HostAddresses};
use weave_dns_server::server::DnsServerHandle;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::{Link, container_bridges};
use weave_netlink::{NetError, Netlink, underlay};
use weave_node::NodeInput;
use weave_types::address::IpNetwork;

use crate::Config;
use crate::shared::SharedHost;

/// Tells the server where containers can reach it, and which subnets they are in.
pub(crate) async fn update_addresses(server: &DnsServerHandle, config: &Config, nl: &Netlink) {
    match host_addresses(config, nl).await {
        Ok(addresses) => server.set_addresses(addresses).await,
        Err(error) => tracing::warn!(%error, "cannot update the listen addresses of WeaveDNS"),
    }
}

/// Returns whether a device is the gateway of a named network whose queries the DNS server does not
/// accept yet.
pub(crate) fn is_new_gateway(server: &DnsServerHandle, link: &Link) -> bool {
    if !link.is_gateway() {
        return false;
    }

    let known = server.host_addresses().clients;
    known.iter().all(|client| client.interface != link.index)
}

async fn host_addresses(config: &Config, nl: &Netlink) -> Result<HostAddresses, NetError> {
    let options = &config.options;
    let mut addresses = HostAddresses::default();

    let links = nl.links().await?;
    for bridge in container_bridges(&links, &options.docker_bridge) {
        if !bridge.is_gateway() && bridge.name != options.weave_bridge {
            addresses.unchecked_bridges.entry(bridge.index).or_default();
        }
    }

    for (index, address) in underlay::addresses(nl).await? {
        if let Some(of_bridge) = addresses.unchecked_bridges.get_mut(&index) {
            of_bridge.insert(address);
        }

        if let IpAddr::V4(address) = address {
            addresses.own.insert(address);
        }
    }

    for bridge in &links {
        let is_for_clients = bridge.is_gateway()
            || [&options.docker_bridge, &options.weave_bridge].contains(&&bridge.name);
        if !is_for_clients {
            continue;
        }

        let mut subnets = nl.addresses(bridge.index).await?;

        if bridge.name == options.weave_bridge {
            addresses.exposed = subnets.iter().copied().map(IpNetwork::from).collect();
        }

        if bridge.name != options.docker_bridge {
            subnets.extend(config.range);
        } else if config.uses_docker {
            addresses.docker = subnets.first().map(|own| own.addr.into());
        }

        addresses
            .clients
            .extend(subnets.into_iter().map(|subnet| ClientSubnet {
                subnet: subnet.into(),
                interface: bridge.index,
            }));
    }

    Ok(addresses)
}

/// Keeps the AAAA records of this host's names correct. Checks which IPv6 addresses the containers
/// have after each change of the zone, and also periodically, because a container can remove its
/// address unnoticed.
pub(crate) async fn watch_ipv6_addresses(host: Arc<SharedHost>) {
    const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
    const FURTHER_PAUSE: Duration = Duration::from_secs(4);

    let mut zone = host.node.zone_changes();
    loop {
        if let Ok(present) = ps::ipv6_addresses(&host.nl, &host.config.options.weave_bridge).await {
            host.node.tell(NodeInput::ContainerIpv6(present)).await;
        }

        tokio::time::sleep(SHORTEST_PAUSE).await;
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the time limit only ends the pause"
        )]
        let _ = tokio::time::timeout(FURTHER_PAUSE, zone.changed()).await;
    }
}
