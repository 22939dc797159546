//! Routes inside a container on this host that send the replies of an exported port back through
//! the bridge, so that the server can see the real addresses of its clients. All other traffic of
//! the container keeps its routes:
//!
//! ```text
//! 30564: from 10.32.0.2 ipproto tcp sport 4422 lookup TABLE
//! TABLE: 10.32.0.0/12 dev ethwe, default via ADDRESS-OF-THE-BRIDGE
//! ```

use std::net::{IpAddr, SocketAddr};

use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteScope};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{AddressFamily, IpProtocol, RouteNetlinkMessage as Message};
use rtnetlink::RouteMessageBuilder;
use weave_firewall::service::{Protocol, rules};
use weave_host_net::bridge;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, underlay};

use crate::namespaces;

/// Priority of the routing rules, just before those of [`weave_netlink::routes`]. The two must
/// differ, because `clear` deletes rules by priority.
const PRIORITY: u32 = 0x7764;
/// Base number of the routing tables. Each interface uses this number plus its index.
const FIRST_TABLE: u32 = 0x7764_0000;

/// Routes the replies of `server` through this host. `port` is the host end of the server's
/// interface. Returns `false` if the container is not found, or if the routes would disturb its
/// other traffic. Repeating the call is harmless.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn ensure(
    nl: &Netlink,
    port: &Link,
    server: SocketAddr,
    protocol: Protocol,
) -> Result<bool, NetError> {
    let owner = namespaces::by_nsid(nl).await?.open(port.peer_nsid).await?;
    let Some((owner, index)) = owner.zip(port.peer) else {
        return Ok(false);
    };

    let guest = Netlink::open(&owner.ns).await?;
    let gateway = underlay::path_to(nl, server.ip()).await?.source;
    if !is_conflict_free(&guest, index, gateway, protocol).await? {
        return Ok(false);
    }

    let action = format!("route the replies of {server}");
    let table = FIRST_TABLE.wrapping_add(index);

    let mut routes = Vec::new();
    for address in guest.all_addresses_in(None, index).await? {
        let subnet =
            route_through(table, index).destination_prefix(address.network(), address.prefix());
        routes.push(subnet.scope(RouteScope::Link));
    }

    let any = match gateway {
        IpAddr::V4(_) => IpAddr::from([0_u8; 4]),
        IpAddr::V6(_) => IpAddr::from([0_u8; 16]),
    };
    let default = route_through(table, index).destination_prefix(any, 0);
    routes.push(default.gateway(gateway));

    for route in routes {
        guest
            .replace(&action, Message::NewRoute(route.build()))
            .await?;
    }

    let mut rule = rule(underlay::family(server.ip()));
    let ports = RulePortRange::new(server.port(), server.port());
    rule.attributes.extend([
        RuleAttribute::Table(table),
        RuleAttribute::IpProtocol(IpProtocol::from(protocol as u8)),
        RuleAttribute::SourcePortRange(ports),
    ]);

    // Match the source address only for TCP. Most UDP servers are bound to a wildcard address, so
    // their replies have no source address until the route is chosen.
    if protocol == Protocol::Tcp {
        rule.header.src_len = if server.is_ipv4() { 32 } else { 128 };
        rule.attributes.push(RuleAttribute::Source(server.ip()));
    }

    guest.create(&action, Message::NewRule(rule)).await?;
    Ok(true)
}

/// Begins a route in `table` through the interface with this index.
fn route_through(table: u32, index: u32) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static()
        .table_id(table)
        .output_interface(index)
}

/// Returns whether the routing rule can be added without diverting replies that must take another
/// route. There is a conflict if the interface `index` has a router other than `gateway`, or, for
/// UDP, if any route uses another interface.
async fn is_conflict_free(
    guest: &Netlink,
    index: u32,
    gateway: IpAddr,
    protocol: Protocol,
) -> Result<bool, NetError> {
    let routes = guest.routes(gateway, RouteHeader::RT_TABLE_MAIN).await?;

    Ok(routes.iter().all(|route| {
        if route.attributes.contains(&RouteAttribute::Oif(index)) {
            !has_other_router(route, gateway)
        } else {
            protocol == Protocol::Tcp
        }
    }))
}

/// Returns whether a route leads through a router other than `gateway`.
fn has_other_router(route: &RouteMessage, gateway: IpAddr) -> bool {
    route.attributes.iter().any(|attribute| match attribute {
        RouteAttribute::Gateway(router) => *router != gateway.into(),
        _ => false,
    })
}

fn rule(family: AddressFamily) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family;
    rule.header.action = RuleAction::ToTable;
    rule.attributes.push(RuleAttribute::Priority(PRIORITY));
    rule
}

/// Removes the routing rules from all attached containers. Their routes are left in place: nothing
/// uses them any more, and they disappear with the interface.
pub(super) async fn clear(nl: &Netlink) -> Result<(), NetError> {
    let known = namespaces::by_nsid(nl).await?;
    let links = nl.links().await?;

    for port in links.iter().filter(|link| bridge::is_port(&link.name)) {
        let Some(owner) = known.open(port.peer_nsid).await? else {
            continue;
        };

        let guest = Netlink::open(&owner.ns).await?;
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            // Each request deletes one rule, until the kernel finds none.
            loop {
                let deletion = Message::DelRule(rule(family));
                match guest.change("delete a rule", deletion).await {
                    Ok(()) => {}
                    Err(error) if is_absent(&error) => break,
                    Err(error) => return Err(error),
                }
            }
        }
    }

    Ok(())
}

/// Returns whether the kernel has no such rule, or no rules at all for the address family.
fn is_absent(error: &NetError) -> bool {
    matches!(
        error.errno(),
        Some(libc::ENOENT | libc::EAFNOSUPPORT | libc::EOPNOTSUPP)
    )
}

/// Removes the NAT rules of all services from the host, and their routes from its containers.
///
/// # Errors
/// Fails if the NAT rules cannot be removed, or the containers cannot be listed or entered.
pub async fn clear_services(nl: &Netlink) -> Result<(), NetError> {
    if matches!(rules::TABLES.list(nl.ns()).await, Ok(None)) {
        return Ok(());
    }

    rules::TABLES.remove(nl.ns()).await?;
    clear(nl).await
}
