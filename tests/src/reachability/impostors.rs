//! Senders that pose as somebody else. Each sends queries for an [`unlisted`] name, which must
//! never reach an upstream resolver.
//!
//! - A *stranger* is a container on a bridge that has nothing to do with weave, and no way out. It
//!   asks WeaveDNS with its own address, and with those of WeaveDNS's real clients.
//! - A container on `docker_gwbridge` sends straight to the resolver, with a source that it was not
//!   given.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::Result;

use super::config::{BRIDGED, GWBRIDGE, HOSTS, Node, docker_gateway, lan};
use super::site::Site;
use crate::lab::netns;
use crate::leaks::{HOST_DNS, unlisted};
use crate::name_server::query;

/// Address of each host on the stranger's bridge.
pub(super) const STRANGERS_GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 29, 0, 1);
pub(super) const STRANGER: Ipv4Addr = Ipv4Addr::new(172, 29, 0, 2);
/// Address that nobody has been given, or allowed.
const UNUSED: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);

/// Makes all impostors send once. `sandboxes::confirm` checks that nothing has arrived.
pub(super) fn send(site: &Site) -> Result<()> {
    for host in HOSTS {
        let neighbours = site
            .config
            .containers
            .values()
            .filter(|container| container.host == host);
        let of_neighbours = neighbours
            .flat_map(|container| site.config.addresses(Node::Container(container.number)));

        for source in [STRANGER, BRIDGED].into_iter().chain(of_neighbours) {
            send_query(site.stranger(host), "stranger", source, HOST_DNS)?;
        }
    }

    for container in site.config.containers.values() {
        if container.eth0.and_then(docker_gateway) != Some(GWBRIDGE) {
            continue;
        }

        let node = Node::Container(container.number);
        for source in [UNUSED, BRIDGED] {
            for server in [lan(container.host).into(), HOST_DNS] {
                send_query(site.netns(node), &node.to_string(), source, server)?;
            }
        }
    }

    Ok(())
}

fn send_query(namespace: &str, sender: &str, source: Ipv4Addr, server: IpAddr) -> Result<()> {
    let message = query(&unlisted(&format!("{sender}.as.{source}")));

    netns::send_as(
        namespace,
        source.into(),
        SocketAddr::new(server, 53),
        &message,
    )
}
