//! Routes for a host that has two addresses on a named network: the gateway address on Docker's
//! bridge, and an address of its own on the weave bridge.
//!
//! Only the weave bridge leads to other hosts, but Docker's firewall rules expect traffic for its
//! containers on Docker's bridge. So the subnet is routed through the weave bridge, and each local
//! Docker container gets a host route through Docker's bridge.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol};
use weave_netlink::link::{Link, ignore_errno};
use weave_netlink::{NetError, Netlink, underlay};
use weave_types::address::IpNetwork;

/// Routing protocol number (`proto` in `ip route`) by which the daemon recognises its own routes.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x77);

/// A route in the main table that leads directly to a device, without a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostRoute {
    destination: IpNetwork,
    /// Interface index.
    device: u32,
    source: Option<IpAddr>,
}

impl HostRoute {
    /// Returns the route to one container through Docker's bridge.
    #[must_use]
    pub fn to_container(address: IpAddr, bridge: u32) -> Self {
        Self {
            destination: address.into(),
            device: bridge,
            source: None,
        }
    }

    /// Returns the routes to the subnet of `own`, an address of the weave bridge. The subnet is
    /// split into two halves, whose longer prefixes take precedence over Docker's route.
    pub fn to_subnet(own: IpNetwork, weave_bridge: u32) -> impl Iterator<Item = Self> {
        [own.network(), own.broadcast()]
            .into_iter()
            .filter_map(move |address| {
                let around = IpNetwork::new(address, own.prefix() + 1).ok()?;

                Some(Self {
                    destination: IpNetwork::new(around.network(), around.prefix()).ok()?,
                    device: weave_bridge,
                    source: Some(own.ip()),
                })
            })
    }

    fn from_message(message: &RouteMessage) -> Option<Self> {
        let mut destination = None;
        let mut device = None;
        let mut source = None;

        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(address) => destination = underlay::ip(address),
                RouteAttribute::PrefSource(address) => source = underlay::ip(address),
                RouteAttribute::Oif(index) => device = Some(*index),
                _ => {}
            }
        }

        Some(Self {
            destination: IpNetwork::new(destination?, message.header.destination_prefix_length)
                .ok()?,
            device: device?,
            source,
        })
    }

    fn to_message(self) -> RouteMessage {
        let mut message = weave_netlink::routes::direct(self.device, self.destination);
        message.header.protocol = PROTOCOL;
        message.attributes.extend(
            self.source
                .map(|source| RouteAttribute::PrefSource(source.into())),
        );

        message
    }
}

/// Installs the `wanted` routes, and deletes all other routes that this module has added.
///
/// # Errors
/// If the kernel does not list the routes, or refuses a change.
pub async fn replace(
    nl: &Netlink,
    weave_bridge: &Link,
    wanted: &BTreeSet<HostRoute>,
) -> Result<(), NetError> {
    let present = list(nl).await?;

    for route in present.difference(wanted) {
        let deleted = nl.change("delete a route", Message::DelRoute(route.to_message()));
        ignore_errno(deleted.await, libc::ESRCH)?;
    }

    if present.is_empty() && !wanted.is_empty() {
        // Loosen reverse-path filtering. Docker's containers reach the host's own address through
        // the weave bridge, but the route back to them leads through Docker's bridge.
        let loose = (
            format!("net/ipv4/conf/{}/rp_filter", weave_bridge.name),
            "2",
        );
        nl.ns().sysctl(vec![loose]).await?;
    }

    // Add the routes to containers first, so that the subnet routes never divert their traffic.
    let mut missing: Vec<&HostRoute> = wanted.difference(&present).collect();
    missing.sort_by_key(|route| route.source.is_some());

    for route in missing {
        let action = format!("add the route to {}", route.destination);
        nl.create(&action, Message::NewRoute(route.to_message()))
            .await?;
    }

    Ok(())
}

async fn list(nl: &Netlink) -> Result<BTreeSet<HostRoute>, NetError> {
    let mut routes = BTreeSet::new();

    for family in [
        IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    ] {
        let all = nl.routes(family, RouteHeader::RT_TABLE_MAIN).await?;
        let ours = all.iter().filter(|route| route.header.protocol == PROTOCOL);
        routes.extend(ours.filter_map(HostRoute::from_message));
    }

    Ok(routes)
}
