//! Detects overlaps between weave networks and the routes of the host (control.md 7.5).
//!
//! A subnet on the weave bridge can hide destinations that the host reaches by other routes. The
//! functions here check an allocation range or an address before it is used, and find peers that
//! would become unreachable.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};
use weave_netlink::{NetError, Netlink, underlay};
use weave_types::address::IpNetwork;

use crate::weave_link::WeaveLink;

/// Shortest prefix of a route that leads to a particular network. Routes with shorter prefixes are
/// treated as default routes, because VPNs split the default route into such pieces.
const MIN_SPECIFIC_PREFIX: u8 = 8;

/// Returns the routes in the main table that have the same address family as `like`. Routes
/// through the devices in `ignore` or through the gateways of named networks are left out.
async fn foreign_routes(
    nl: &Netlink,
    like: IpNetwork,
    ignore: &[&str],
) -> Result<Vec<RouteMessage>, NetError> {
    let mut ignored = Vec::new();
    for name in ignore {
        ignored.extend(nl.find_link(name).await?.map(|link| link.index));
    }

    let gateways = nl.links_where(|link| link.is_gateway()).await?;
    ignored.extend(gateways.iter().map(|link| link.index));

    let mut routes = nl.routes(like.ip(), RouteHeader::RT_TABLE_MAIN).await?;
    routes.retain(|route| !is_ignored(route, &ignored));

    Ok(routes)
}

fn is_ignored(route: &RouteMessage, interfaces: &[u32]) -> bool {
    // Ignore IPv6 routes that lead nowhere. Many hosts have an `unreachable` route for all unique
    // local addresses (RFC 4193 section 4.3), and that is not a conflict.
    let leads_nowhere = route.header.address_family == AddressFamily::Inet6
        && route.header.kind != RouteType::Unicast;

    leads_nowhere
        || interfaces
            .iter()
            .any(|index| route.attributes.contains(&RouteAttribute::Oif(*index)))
}

/// Returns the destinations of the [`foreign_routes`], without default routes.
async fn host_routes(
    nl: &Netlink,
    like: IpNetwork,
    ignore: &[&str],
) -> Result<Vec<IpNetwork>, NetError> {
    let routes = foreign_routes(nl, like, ignore).await?;

    Ok(routes.iter().filter_map(destination).collect())
}

fn destination(route: &RouteMessage) -> Option<IpNetwork> {
    let prefix = route.header.destination_prefix_length;

    route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Destination(address) if prefix >= MIN_SPECIFIC_PREFIX => {
                IpNetwork::new(underlay::ip(address)?, prefix).ok()
            }
            _ => None,
        })
}

fn router(route: &RouteMessage) -> Option<IpNetwork> {
    route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Gateway(address) => underlay::ip(address).map(IpNetwork::from),
            _ => None,
        })
}

/// Returns an error if an allocation range would hide a destination of the host: a network that it
/// has a route to, or a router. Routes through the devices in `ignore` are allowed.
///
/// A wider route, such as a VPN's for 10.0.0.0/8, doesn't show that anything uses the range, and so
/// is not a conflict.
///
/// # Errors
/// [`NetError::NetworkOverlap`] with the first such destination. Also fails if the routes cannot be
/// listed.
pub async fn check_network(
    nl: &Netlink,
    network: IpNetwork,
    ignore: &[&str],
) -> Result<(), NetError> {
    let routes = foreign_routes(nl, network, ignore).await?;
    let mut destinations = routes
        .iter()
        .filter_map(destination)
        .chain(routes.iter().filter_map(router));

    match destinations
        .find(|route| route.prefix() >= network.prefix() && network.contains(route.ip()))
    {
        Some(route) => Err(NetError::NetworkOverlap { network, route }),
        None => Ok(()),
    }
}

/// Returns an error if an address given by the user is within a route of the host. An address
/// without host bits is also checked as a network, as in [`check_network`].
///
/// # Errors
/// [`NetError::AddressOverlap`] or [`NetError::NetworkOverlap`] with the first such route. Also
/// fails if the routes cannot be listed.
pub async fn check_address(
    nl: &Netlink,
    given: IpNetwork,
    ignore: &[&str],
) -> Result<(), NetError> {
    let address = given.ip();
    let is_network = given.network() == address;

    let routes = host_routes(nl, given, ignore).await?;
    match routes.into_iter().find(|route| route.contains(address)) {
        Some(route) if is_network => Err(NetError::NetworkOverlap {
            network: given,
            route,
        }),
        Some(route) => Err(NetError::AddressOverlap { address, route }),
        None if is_network => check_network(nl, given, ignore).await,
        None => Ok(()),
    }
}

/// Returns a peer that this host would no longer reach if the bridge had the address `given`.
///
/// # Errors
/// Fails if the routes cannot be read.
pub async fn cut_off_peer(
    nl: &Netlink,
    bridge: &str,
    given: IpNetwork,
    peers: &BTreeSet<IpAddr>,
) -> Result<Option<IpAddr>, NetError> {
    let mut narrower = host_routes(nl, given, &[bridge]).await?;
    narrower.retain(|route| route.prefix() > given.prefix());

    for &peer in peers {
        let path = underlay::path_to(nl, peer).await.ok();
        if path
            .as_ref()
            .is_some_and(|path| path.local || path.device == bridge)
        {
            continue;
        }

        // Check the route to the peer's router too. If that is diverted, reverse-path filtering
        // drops the router's ARP requests.
        let router = path.and_then(|path| path.gateway);
        if is_diverted(peer, given, &narrower)
            || router.is_some_and(|router| is_diverted(router, given, &narrower))
        {
            return Ok(Some(peer));
        }
    }

    Ok(None)
}

/// Returns whether traffic to `ip` would take a different route if the bridge had the address
/// `given`. `narrower` contains the host's routes that would take precedence over the bridge's.
fn is_diverted(ip: IpAddr, given: IpNetwork, narrower: &[IpNetwork]) -> bool {
    ip == given.ip() || (given.contains(ip) && !narrower.iter().any(|route| route.contains(ip)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn overlaps_with_routes_are_errors() {
        let nl = new_host().await;
        for command in [
            "link add eth0 type veth peer name x",
            "link add weave type bridge",
            "link set eth0 up",
            "link set x up",
            "link set weave up",
            "addr add 192.168.7.2/24 dev eth0",
            "addr add 10.32.0.1/12 dev weave",
            "route add 10.50.0.0/16 via 192.168.7.1",
            "route add default via 192.168.7.1",
            "route add 0.0.0.0/1 dev x",
            "route add 128.0.0.0/1 dev x",
            "route add 172.16.0.0/12 dev x",
            "addr add fd07::2/64 dev eth0 nodad",
            "addr add fd77::1/64 dev weave nodad",
            "route add default via fd07::1",
            "route add unreachable fc00::/7",
        ] {
            ip(nl.ns(), command).await;
        }

        let network = |text: &'static str| {
            let nl = nl.clone();
            async move {
                let checked = check_network(&nl, text.parse().unwrap(), &["weave"]).await;
                checked.map_err(|e| e.to_string())
            }
        };

        assert_eq!(network("10.32.0.0/12").await, Ok(()), "the bridge's own");
        assert_eq!(network("10.51.0.0/16").await, Ok(()), "the default route");
        let text = |n: &str, r: &str| {
            Err(format!(
                "Network {n} overlaps with existing route {r} on host"
            ))
        };
        assert_eq!(
            network("10.48.0.0/12").await,
            text("10.48.0.0/12", "10.50.0.0/16")
        );
        assert_eq!(network("172.20.0.0/16").await, Ok(()), "a wider route");
        assert_eq!(
            network("192.168.7.0/25").await,
            text("192.168.7.0/25", "192.168.7.1/32")
        );
        assert_eq!(network("fd77::/64").await, Ok(()));
        assert_eq!(network("fd07::/48").await, text("fd07::/48", "fd07::/64"));

        let address = |text: &'static str| {
            let nl = nl.clone();
            async move {
                let checked = check_address(&nl, text.parse().unwrap(), &["weave"]).await;
                checked.map_err(|e| e.to_string())
            }
        };

        assert_eq!(
            address("10.50.3.4/24").await,
            Err("Address 10.50.3.4 overlaps with existing route 10.50.0.0/16 on host".to_owned())
        );
        assert!(address("fd07::9/120").await.is_err());
        assert_eq!(
            address("10.48.0.1/12").await,
            Ok(()),
            "not inside the route"
        );
        assert_eq!(
            address("10.50.3.0/24").await,
            text("10.50.3.0/24", "10.50.0.0/16")
        );

        assert!(
            check_network(&nl, "10.32.0.0/12".parse().unwrap(), &["absent"])
                .await
                .is_err()
        );
    }
}
