//! Adds and checks routes in a container, including source-based routing for interfaces that share a subnet.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::RouteMessageBuilder;
use weave_types::address::IpNetwork;

use super::link::Link;
use super::{NetError, Netlink, Netns, underlay};

/// Base number of the per-interface routing tables, to which the index of the interface is added.
const FIRST_TABLE: u32 = 0x7765_0000;
/// Priority of the rules that select these tables: before the main table, which has 32766.
const RULE_PRIORITY: u32 = 0x7765;

/// Route through an interface of weave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// Destination network and its prefix length.
    pub destination: (IpAddr, u8),
    /// Next hop; `None` if the destination is directly reachable.
    pub gateway: Option<IpAddr>,
}

/// Adds a route through an interface. An existing route is not an error.
pub(crate) async fn add(nl: &Netlink, link: &Link, route: Route) -> Result<(), NetError> {
    add_to_table(nl, link, route, RouteHeader::RT_TABLE_MAIN.into()).await
}

/// Makes packets from the addresses of `link` leave through it if another interface is in the same subnet. The kernel
/// would send them through the older interface, whose source validation drops them.
pub(crate) async fn add_by_source(
    nl: &Netlink,
    link: &Link,
    addresses: &[IpNetwork],
    routes: &[Route],
) -> Result<(), NetError> {
    let all = underlay::addresses(nl).await?;
    let is_shared = |own: &&IpNetwork| {
        all.iter()
            .any(|(index, ip)| *index != link.index && own.contains(*ip))
    };
    let table = FIRST_TABLE.wrapping_add(link.index);
    for own in addresses.iter().filter(is_shared) {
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

/// Returns the first of the destinations that no routing table of a namespace contains.
///
/// # Errors
/// If the kernel refuses.
pub async fn first_missing(ns: &Netns, destinations: &[IpNetwork]) -> Result<Option<IpNetwork>, NetError> {
    let nl = Netlink::open(ns).await?;
    for wanted in destinations {
        let destination = RouteAttribute::Destination(wanted.network().into());
        let leads_there = |route: &RouteMessage| {
            route.header.destination_prefix_length == wanted.prefix()
                && (wanted.prefix() == 0 || route.attributes.contains(&destination))
        };
        if !nl
            .routes(wanted.ip(), RouteHeader::RT_TABLE_UNSPEC)
            .await?
            .iter()
            .any(leads_there)
        {
            return Ok(Some(*wanted));
        }
    }
    Ok(None)
}

async fn add_to_table(nl: &Netlink, link: &Link, route: Route, table: u32) -> Result<(), NetError> {
    let (network, length) = route.destination;
    let action = match route.gateway {
        Some(gateway) => format!("add route {network}/{length} via {gateway}"),
        None => format!("add route {network}/{length} dev {}", link.name),
    };
    let invalid = |error| NetError::kernel(action.clone(), std::io::Error::other(error));
    let mut builder = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(network, length)
        .map_err(invalid)?
        .table_id(table)
        .output_interface(link.index)
        .protocol(RouteProtocol::Boot);
    builder = match route.gateway {
        Some(gateway) => builder.gateway(gateway).map_err(invalid)?,
        None => builder.scope(RouteScope::Link),
    };
    nl.create(&action, Message::NewRoute(builder.build())).await
}
