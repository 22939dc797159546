//! Lets a container answer at the addresses of the containers that it has replaced, because
//! clients may still have those addresses cached.
//!
//! These former addresses are installed as `local` routes, not as addresses of the interface, so
//! the container's programs see only one address, as on any other Docker bridge. Linux answers
//! neighbour solicitations only for real addresses, so this works only for IPv4.

use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns, arp, routes};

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

/// Makes the container behind a port answer at these addresses, and announces them. Idempotent.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn add(ns: &Netns, port: &Link, addresses: &[IpAddr]) -> Result<(), NetError> {
    if addresses.is_empty() {
        return Ok(());
    }

    let guest = Netlink::open(ns).await?;
    let link = guest.link_by_index(port.peer.unwrap_or_default()).await?;
    let link = link.ok_or(NetError::NotAttached)?;

    for address in addresses {
        let route = Message::NewRoute(local_route(link.index, *address));
        guest
            .create(&format!("keep the former address {address}"), route)
            .await?;
    }

    arp::announce(ns, &link, addresses.to_vec()).await
}

/// Removes the former addresses that `is_meant` selects from the container behind a port.
///
/// # Errors
/// If the container has ended, or the kernel refuses.
pub async fn remove(
    nl: &Netlink,
    ns: &Netns,
    port: &Link,
    is_meant: impl Fn(IpAddr) -> bool,
) -> Result<(), NetError> {
    let (Some(mut identity), Some(index)) = (port.identity(), port.peer) else {
        return Ok(());
    };

    let guest = Netlink::open(ns).await?;
    let routes = guest
        .routes(Ipv4Addr::UNSPECIFIED.into(), libc::RT_TABLE_LOCAL)
        .await?;
    let mut former: Vec<IpAddr> = routes.iter().filter_map(former_address).collect();
    former.retain(|address| identity.has(*address) && is_meant(*address));

    if former.is_empty() {
        return Ok(());
    }

    identity.addrs.retain(|address| !former.contains(address));
    identity.write(nl, port.index).await?;

    for address in former {
        let route = Message::DelRoute(local_route(index, address));
        guest
            .change(&format!("remove the former address {address}"), route)
            .await?;
    }

    Ok(())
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
