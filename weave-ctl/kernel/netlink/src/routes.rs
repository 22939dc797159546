//! Adds and lists routes, mostly inside containers.
//!
//! A `Route` is a destination with an optional gateway. If two interfaces of a container share a
//! subnet, `add_by_source` sets up source-based routing so that each packet leaves through the
//! interface that has its source address. On the host, `reserve_subnet` adds a route that stops
//! Docker from using a subnet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::RouteMessageBuilder;
use serde::{Deserialize, Serialize};
use weave_types::address::IpNetwork;

use crate::link::Link;
use crate::{NetError, Netlink, Netns, underlay};

/// An interface's own routing table has this number plus the index of the interface.
const FIRST_TABLE: u32 = 0x7765_0000;
/// Priority of the rules that select the per-interface tables. It is below the main table's 32766,
/// so these rules are evaluated first.
const RULE_PRIORITY: u32 = 0x7765;

/// A route through one of weave's interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Destination network and its prefix length.
    pub destination: (IpAddr, u8),
    /// Next hop; `None` if the destination is directly reachable.
    pub gateway: Option<IpAddr>,
}

impl Route {
    /// The route that covers all IPv4 multicast addresses, 224.0.0.0/4.
    pub const MULTICAST: Self = Self {
        destination: (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
        gateway: None,
    };
}

/// Returns whether a namespace has a default route, for IPv4 or IPv6.
///
/// # Errors
/// If its routes cannot be listed.
pub async fn has_default(nl: &Netlink) -> Result<bool, NetError> {
    Ok(!default_routes(nl).await?.is_empty())
}

async fn default_routes(nl: &Netlink) -> Result<Vec<RouteMessage>, NetError> {
    let main = RouteHeader::RT_TABLE_MAIN;
    let mut routes = nl.routes(Ipv4Addr::UNSPECIFIED.into(), main).await?;
    routes.extend(nl.routes(Ipv6Addr::UNSPECIFIED.into(), main).await?);

    routes.retain(|route| {
        route.header.destination_prefix_length == 0 && route.header.kind == RouteType::Unicast
    });

    Ok(routes)
}

/// Stops Docker from choosing `subnet` for a new bridge. Idempotent.
///
/// Docker avoids subnets that overlap an on-link route, so this adds one through the interface with
/// this index. The route covers only the subnet's network address, so it diverts no real traffic.
///
/// # Errors
/// If the interface is down or gone.
pub async fn reserve_subnet(nl: &Netlink, index: u32, subnet: IpNetwork) -> Result<(), NetError> {
    let route = direct(index, subnet.network().into());
    nl.create("reserve the subnet of a network", Message::NewRoute(route))
        .await
}

/// Undoes [`reserve_subnet`]. Idempotent.
///
/// # Errors
/// If the kernel rejects the request.
pub async fn release_subnet(nl: &Netlink, index: u32, subnet: IpNetwork) -> Result<(), NetError> {
    let route = direct(index, subnet.network().into());
    let deleted = nl
        .change("release the subnet of a network", Message::DelRoute(route))
        .await;
    crate::link::ignore_errno(deleted, libc::ESRCH)
}

/// Builds an on-link route (one without a gateway) for the main table, through the interface with
/// this index.
pub fn direct(index: u32, to: IpNetwork) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = underlay::family(to.ip());
    route.header.destination_prefix_length = to.prefix();
    route.header.table = libc::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Boot;
    route.header.kind = RouteType::Unicast;
    route.header.scope = RouteScope::Link;
    route.attributes = vec![
        RouteAttribute::Destination(to.network().into()),
        RouteAttribute::Oif(index),
    ];

    route
}

/// Adds a route through an interface. An existing route is not an error.
///
/// # Errors
/// If the route is invalid, or the kernel rejects it, for example because the interface is down.
pub async fn add(nl: &Netlink, link: &Link, route: Route) -> Result<(), NetError> {
    add_to_table(nl, link, route, RouteHeader::RT_TABLE_MAIN.into()).await
}

/// Sets up source-based routing for each of `addresses` whose subnet is also on another interface,
/// so that packets from that address leave through `link`. Otherwise the kernel would send them
/// through the older interface, where weave would drop them as spoofed.
///
/// # Errors
/// If the namespace's addresses cannot be listed, or a route or rule cannot be added.
pub async fn add_by_source(
    nl: &Netlink,
    link: &Link,
    addresses: &[IpNetwork],
    routes: &[Route],
) -> Result<(), NetError> {
    let all = underlay::addresses(nl).await?;
    let table = FIRST_TABLE.wrapping_add(link.index);

    for own in addresses {
        let is_shared = all
            .iter()
            .any(|(index, ip)| *index != link.index && own.contains(*ip));
        if !is_shared {
            continue;
        }

        let subnet = Route {
            destination: (own.network(), own.prefix()),
            gateway: None,
        };
        for route in [&subnet].into_iter().chain(routes) {
            if route.destination.0.is_ipv4() == own.is_ipv4() {
                add_to_table(nl, link, *route, table).await?;
            }
        }

        let mut rule = RuleMessage::default();
        rule.header.family = underlay::family(own.ip());
        rule.header.src_len = IpNetwork::from(own.ip()).prefix();
        rule.header.action = RuleAction::ToTable;
        rule.attributes = vec![
            RuleAttribute::Source(own.ip()),
            RuleAttribute::Table(table),
            RuleAttribute::Priority(RULE_PRIORITY),
        ];

        let action = format!("add a routing rule for {own}");
        nl.create(&action, Message::NewRule(rule)).await?;
    }

    Ok(())
}

/// Returns the routes in all tables of a namespace, with those that have no gateway first. If
/// `interface` is given, returns only the routes that were explicitly added through the interface
/// with that index.
///
/// # Errors
/// If the namespace cannot be entered, or its routes cannot be listed.
pub async fn list(ns: &Netns, interface: Option<u32>) -> Result<Vec<Route>, NetError> {
    let nl = Netlink::open(ns).await?;

    let mut routes = Vec::new();
    for default in [
        IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        Ipv6Addr::UNSPECIFIED.into(),
    ] {
        for found in nl.routes(default, RouteHeader::RT_TABLE_UNSPEC).await? {
            if interface.is_none_or(|index| is_added_through(&found, index)) {
                routes.push(parse_route(&found, default));
            }
        }
    }

    routes.sort_by_key(|route| route.gateway.is_some());
    Ok(routes)
}

/// Parses the kernel's description of a route. `default` is the destination to use if the message
/// has none: `0.0.0.0` or `::`, depending on the address family.
fn parse_route(message: &RouteMessage, default: IpAddr) -> Route {
    let mut route = Route {
        destination: (default, message.header.destination_prefix_length),
        gateway: None,
    };

    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => {
                route.destination.0 = (*ip).into()
            }
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
                route.destination.0 = (*ip).into()
            }
            RouteAttribute::Gateway(RouteAddress::Inet(ip)) => route.gateway = Some((*ip).into()),
            RouteAttribute::Gateway(RouteAddress::Inet6(ip)) => route.gateway = Some((*ip).into()),
            _ => {}
        }
    }

    route
}

/// Returns whether a route leads through the interface with this index, and is not one that the
/// kernel creates by itself.
fn is_added_through(route: &RouteMessage, index: u32) -> bool {
    route.header.protocol != RouteProtocol::Kernel
        && route.header.kind != RouteType::Local
        && route.attributes.contains(&RouteAttribute::Oif(index))
}

async fn add_to_table(nl: &Netlink, link: &Link, route: Route, table: u32) -> Result<(), NetError> {
    let (network, length) = route.destination;
    let action = match route.gateway {
        Some(gateway) => format!("add route {network}/{length} via {gateway}"),
        None => format!("add route {network}/{length} dev {}", link.name),
    };

    let mut builder = RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(network, length)
        .table_id(table)
        .output_interface(link.index)
        .protocol(RouteProtocol::Boot);
    builder = match route.gateway {
        Some(gateway) => builder.gateway(gateway),
        None => builder.scope(RouteScope::Link),
    };

    nl.create(&action, Message::NewRoute(builder.build())).await
}
