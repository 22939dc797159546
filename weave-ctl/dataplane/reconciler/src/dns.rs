//! Addresses for WeaveDNS: its listen addresses, the networks of its clients, and the IPv6 addresses of containers.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use weave_dns_server::server::Handle;
use weave_linux::link::container_bridges;
use weave_linux::{NetError, Netlink, bridge, ps, underlay};
use weave_node::Input;
use weave_types::address::Cidr;

use crate::Config;
use crate::handle::Shared;

/// Tells the server where containers can reach it: at the address of Docker's bridge, and at addresses of the weave
/// bridge (`weave expose`).
pub(crate) async fn update_addresses(server: &Handle, config: &Config, nl: &Netlink) -> Result<(), NetError> {
    let docker = match nl.find_link(&config.options.docker_bridge).await? {
        Some(link) if config.uses_docker => nl.addresses(link.index).await?,
        _ => Vec::new(),
    };
    let docker = docker.first().map(|cidr| cidr.addr.into());
    let exposed = match bridge::exposed(nl, &config.options.weave_bridge).await {
        // The bridge was deleted; its addresses return with it.
        Err(NetError::NotAttached) => Vec::new(),
        exposed => exposed?.1,
    };
    let mut containers = Vec::new();
    for bridge in container_bridges(&nl.links().await?, &config.options.docker_bridge) {
        containers.extend(nl.addresses(bridge.index).await?);
    }
    containers.extend(config.range);
    // Any address of the host may be the source of its own queries: Docker's masquerading rule replaces the address of
    // its bridge by another one, even on the loopback interface. No other machine gains from forging such an address,
    // because the response does not leave the host.
    let own = underlay::addresses(nl).await?.into_iter();
    let own = own.filter_map(|(_, address)| match address {
        IpAddr::V4(address) => Some((address, Ipv4Addr::BROADCAST)),
        IpAddr::V6(_) => None,
    });
    let clients = subnets(&containers).into_iter().chain(own).collect();
    server.set_addresses(docker, subnets(&exposed), clients).await;
    Ok(())
}

/// Converts addresses with prefix lengths to addresses with netmasks.
fn subnets(cidrs: &[Cidr]) -> Vec<(Ipv4Addr, Ipv4Addr)> {
    let subnet = |cidr: &Cidr| (cidr.addr.into(), cidr.netmask().into());
    cidrs.iter().map(subnet).collect()
}

/// Keeps the AAAA records of this host's names true: looks which IPv6 addresses containers have after each change of the
/// zone, and from time to time, because a container can remove its address unnoticed.
pub(crate) async fn watch_ipv6_addresses(host: Arc<Shared>) {
    const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
    const FURTHER_PAUSE: Duration = Duration::from_secs(4);
    let mut zone = host.node.zone_changes();
    loop {
        if let Ok(present) = ps::ipv6_addresses(&host.nl, &host.config.options.weave_bridge).await {
            host.node.tell(Input::ContainerIpv6(present)).await;
        }
        tokio::time::sleep(SHORTEST_PAUSE).await;
        let _ = tokio::time::timeout(FURTHER_PAUSE, zone.changed()).await;
    }
}
