//! Relates each secondary port to the weave ports of the same container.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use weave_dns_server::client_networks::{SecondaryClient, SecondaryClients};
use weave_host_net::bridge::is_port;
use weave_host_net::device_names::GWBRIDGE;
use weave_host_net::identity::PortIdentity;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_node::policy::{FreeSources, OtherInterfaces};
use weave_types::address::{self, IpNetwork};
use weave_types::sources::Sources;

/// Secondary ports whose addresses are known.
pub(super) struct PortOwners<'a>(Vec<OwnedPort<'a>>);

/// Secondary port, with the weave ports of its container.
pub(super) struct OwnedPort<'a> {
    pub(super) link: &'a Link,
    addresses: Vec<IpAddr>,
    is_on_gateway_bridge: bool,
    /// Whether it is on a network of podman that is not internal.
    is_podman_exit: bool,
    /// Identities of the container's weave ports, by interface index.
    weave_ports: BTreeMap<u32, PortIdentity>,
}

impl<'a> PortOwners<'a> {
    /// `links` include the weave ports and the secondary ports.
    pub(super) fn new(links: &'a [Link], found: &OtherInterfaces) -> Self {
        let mut by_index = BTreeMap::new();
        let mut by_namespace = BTreeMap::<i32, Vec<&Link>>::new();
        for port in links.iter().filter(|link| is_port(&link.name)) {
            by_index.insert(port.index, port);
            if let Some(nsid) = port.peer_nsid {
                by_namespace.entry(nsid).or_default().push(port);
            }
        }

        let mut ports = Vec::new();
        for link in links {
            let (Some((_, secondary)), Some(identity)) =
                (found.ports.get(&link.index), link.identity())
            else {
                continue;
            };

            // Older Docker engines create all interfaces on the host, where no namespace ID links
            // them. For those, rely on `primary`, which was recorded when the container started.
            let primary = secondary.primary.and_then(|index| by_index.get(&index));
            let in_namespace = link.peer_nsid.and_then(|nsid| by_namespace.get(&nsid));
            let siblings = in_namespace.into_iter().flatten().chain(primary);

            ports.push(OwnedPort {
                link,
                addresses: identity.addrs,
                is_on_gateway_bridge: secondary.bridge.as_deref() == Some(GWBRIDGE),
                is_podman_exit: secondary
                    .bridge
                    .as_deref()
                    .is_some_and(is_routed_podman_bridge),
                weave_ports: siblings
                    .filter_map(|port| Some((port.index, port.identity()?)))
                    .collect(),
            });
        }

        Self(ports)
    }

    /// Returns the addresses from which attached containers may ask WeaveDNS, besides their weave
    /// addresses.
    pub(super) fn dns_clients(&self) -> SecondaryClients {
        let mut clients = SecondaryClients::new();

        for port in &self.0 {
            let Some(weave_address) = ipv4(port.weave_addresses()).next() else {
                continue;
            };

            let client = SecondaryClient {
                interface: port.link.master.unwrap_or(port.link.index),
                weave_address,
                is_exit: port.is_podman_exit,
            };
            clients.extend(ipv4(port.addresses.iter()).map(|address| (address, client)));
        }

        clients
    }

    pub(super) fn on_gateway_bridge(&self) -> impl Iterator<Item = &OwnedPort<'a>> {
        self.0.iter().filter(|port| port.is_on_gateway_bridge)
    }
}

impl OwnedPort<'_> {
    fn weave_addresses(&self) -> impl Iterator<Item = &IpAddr> {
        self.weave_ports
            .values()
            .flat_map(|identity| &identity.addrs)
    }

    /// Returns whether the container may send from extra networks besides its own addresses.
    pub(super) fn has_further_sources(&self) -> bool {
        let mut identities = self.weave_ports.values();

        identities.any(|identity| !identity.sources.networks().is_empty())
    }

    /// Returns the sources that the container may use on this port; `None` for all.
    pub(super) fn allowed_sources(&self, free: &FreeSources) -> Option<Vec<IpNetwork>> {
        // Allow the weave addresses too, because a reply to a container in another subnet leaves
        // through the default route with the weave address as its source.
        let own = self.addresses.iter().chain(self.weave_addresses());
        let mut allowed: Vec<IpNetwork> = own.map(|address| (*address).into()).collect();

        for (ifindex, identity) in &self.weave_ports {
            match identity.sources {
                Sources::None => {}
                Sources::Any => return None,
                Sources::Networks(_) => {
                    let ranges = free.get(ifindex).into_iter().flatten();
                    allowed.extend(ranges.flat_map(address::networks_in));
                }
            }
        }

        Some(allowed)
    }
}

/// Returns whether this is the bridge of a podman network that is not internal. Netavark makes a
/// network internal by turning off forwarding on its bridge, which no container can undo.
fn is_routed_podman_bridge(name: &str) -> bool {
    let is_of_podman = name
        .strip_prefix("podman")
        .is_some_and(|number| number.parse::<u32>().is_ok());

    is_of_podman
        && fs::read(format!("/proc/sys/net/ipv4/conf/{name}/forwarding"))
            .is_ok_and(|value| value.starts_with(b"1"))
}

fn ipv4<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> impl Iterator<Item = Ipv4Addr> {
    addresses.filter_map(|address| match address {
        IpAddr::V4(address) => Some(*address),
        IpAddr::V6(_) => None,
    })
}
