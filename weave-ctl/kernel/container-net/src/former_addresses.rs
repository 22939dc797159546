//! Lets a container answer at the addresses of the containers that it has replaced, because
//! clients may have looked those up (control.md 4.11).
//!
//! These former addresses are installed as `local` routes, not as addresses of the interface, so
//! the container's programs see only one address, as on any other Docker bridge. Linux answers
//! neighbour solicitations only for real addresses, so those of IPv6 are added as such.

use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use weave_firewall::former_addresses as rules;
use weave_host_net::ipv6;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns, arp, routes};
use weave_types::address::IpNetwork;
use weave_types::ipv6_range::Ipv6Range;

/// The addresses of an interface that has former ones.
#[derive(Debug)]
pub struct FormerAddresses {
    /// IPv4 address of the interface itself.
    pub own: IpNetwork,
    /// The former addresses, with the IPv6 addresses that they imply.
    pub former: Vec<IpNetwork>,
    /// Address that has the container's names, and from which it connects to its neighbours.
    pub named: IpAddr,
}

/// Lets the container behind a port send from these addresses too.
///
/// # Errors
/// If the port is gone, or has too many addresses.
pub async fn allow(nl: &Netlink, port: &str, addresses: &[IpAddr]) -> Result<(), NetError> {
    let port = nl.link(port).await?;

    match port.identity() {
        Some(identity) if !addresses.iter().all(|address| identity.has(*address)) => {
            identity
                .with(addresses.iter().copied())
                .write(nl, port.index)
                .await
        }
        _ => Ok(()),
    }
}

/// Makes the container behind a port answer at its former addresses, and announces them.
///
/// Returns `None` if it has them all. Otherwise returns the outcome of the rules for programs that
/// listen on only one address; all others work without those.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn add(
    ns: &Netns,
    port: &Link,
    addresses: &FormerAddresses,
) -> Result<Option<Result<(), NetError>>, NetError> {
    let FormerAddresses { own, former, named } = addresses;
    let (guest, link) = container_end(ns, port).await?;

    let (ipv4, implied): (Vec<IpNetwork>, Vec<IpNetwork>) =
        former.iter().partition(|address| address.is_ipv4());
    let ipv4 = Vec::from_iter(ipv4.iter().map(IpNetwork::ip));
    let present = list(&guest).await?;
    if ipv4.iter().all(|ip| present.contains(ip)) {
        return Ok(None);
    }

    let translated = rules::translate(ns, link.index, *own, &ipv4, *named).await;
    ipv6::add(&guest, &link, &implied).await?;
    for address in ipv4 {
        let route = Message::NewRoute(local_route(link.index, address));
        guest
            .create(&format!("keep the former address {address}"), route)
            .await?;
    }
    set_source(&guest, link.index, *own, *named).await?;

    arp::announce(ns, &link, former.iter().map(IpNetwork::ip).collect()).await?;
    Ok(Some(translated))
}

/// Tells the neighbours that the container behind a port has these addresses.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn announce(ns: &Netns, port: &Link, addresses: Vec<IpAddr>) -> Result<(), NetError> {
    let (_, link) = container_end(ns, port).await?;
    arp::announce(ns, &link, addresses).await
}

/// Removes all former addresses from the container behind a port, whose own address is `own`.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn remove(
    nl: &Netlink,
    ns: &Netns,
    port: &Link,
    own: IpNetwork,
    range: Option<Ipv6Range>,
) -> Result<(), NetError> {
    let Some(mut identity) = port.identity() else {
        return Ok(());
    };

    let (guest, link) = container_end(ns, port).await?;
    let mut former = list(&guest).await?;
    former.retain(|address| identity.has(*address));
    if former.is_empty() {
        return Ok(());
    }

    rules::clear(ns, link.index).await?;
    set_source(&guest, link.index, own, own.ip()).await?;

    let in_subnet = former
        .iter()
        .flat_map(|ip| IpNetwork::new(*ip, own.prefix()));
    for address in ipv6::complete(range, &Vec::from_iter(in_subnet)) {
        let ip = address.ip();
        if ip.is_ipv4() {
            let route = Message::DelRoute(local_route(link.index, ip));
            let action = format!("remove the former address {ip}");
            guest.change(&action, route).await?;
        } else if identity.has(ip) {
            guest.remove_address(&link, address).await?;
        }
        identity.addrs.retain(|known| *known != ip);
    }

    identity.write(nl, port.index).await
}

async fn container_end(ns: &Netns, port: &Link) -> Result<(Netlink, Link), NetError> {
    let guest = Netlink::open(ns).await?;
    let link = guest.link_by_index(port.peer.unwrap_or_default()).await?;

    Ok((guest, link.ok_or(NetError::NotAttached)?))
}

async fn list(guest: &Netlink) -> Result<Vec<IpAddr>, NetError> {
    let routes = guest
        .routes(Ipv4Addr::UNSPECIFIED.into(), libc::RT_TABLE_LOCAL)
        .await?;

    Ok(routes.iter().filter_map(former_address).collect())
}

/// Replaces the kernel's route to the subnet of `own` by one with this source address.
async fn set_source(
    guest: &Netlink,
    interface: u32,
    own: IpNetwork,
    source: IpAddr,
) -> Result<(), NetError> {
    let mut route = routes::direct(interface, own);
    route.header.protocol = RouteProtocol::Kernel;
    route
        .attributes
        .push(RouteAttribute::PrefSource(source.into()));

    guest
        .replace(&format!("send from {source}"), Message::NewRoute(route))
        .await
}

fn local_route(interface: u32, address: IpAddr) -> RouteMessage {
    let mut route = routes::direct(interface, address.into());
    route.header.table = libc::RT_TABLE_LOCAL;
    route.header.kind = RouteType::Local;
    route.header.scope = RouteScope::Host;

    route
}

/// Returns the destination of `route` if [`local_route`] has built it. The `local` routes that the
/// kernel adds for real addresses have a different protocol, and yield `None`.
fn former_address(route: &RouteMessage) -> Option<IpAddr> {
    if route.header.kind != RouteType::Local || route.header.protocol != RouteProtocol::Boot {
        return None;
    }

    route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => Some((*address).into()),
            _ => None,
        })
}
