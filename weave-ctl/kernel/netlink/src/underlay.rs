//! Looks up routes in the underlay, the host network that carries weave's tunnels. A route gives
//! the device, source address, MTU and next hop of packets to another host.
//!
//! A lookup takes an `UnderlayFlow`, asks the kernel through netlink, and returns an
//! `UnderlayPath`. The module also reads and resolves the entries of the neighbour table, which
//! give the next hop's Ethernet address.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteType, RouteVia,
};
use netlink_packet_route::{AddressFamily, IpProtocol, RouteNetlinkMessage as Message};
use weave_types::socket_address::is_link_local;

use crate::{Mac, NetError, Netlink};

/// Result of a route lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnderlayPath {
    /// Index of the outgoing device.
    pub oif: u32,
    /// Name of the outgoing device.
    pub device: String,
    /// Ethernet address of the outgoing device, if it has one.
    pub mac: Option<Mac>,
    /// Address of the router, unless the remote host is on the local network.
    pub gateway: Option<IpAddr>,
    /// Source address.
    pub source: IpAddr,
    /// Maximum size of an IP packet, in bytes: the minimum of the device's MTU and the route's MTU.
    /// A path MTU that the kernel learnt from ICMP errors is ignored, because anyone can forge
    /// those.
    pub mtu: u32,
    /// Whether the destination is one of this host's own addresses.
    pub local: bool,
}

impl UnderlayPath {
    /// Returns the address of the next hop: the router, or the remote host itself.
    #[must_use]
    pub fn next_hop(&self, remote: IpAddr) -> IpAddr {
        self.gateway.unwrap_or(remote)
    }
}

/// Entry of the kernel's neighbour table (ARP, or neighbour discovery of IPv6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// Ethernet address, if known.
    pub mac: Option<Mac>,
    /// Whether the Ethernet address is valid. False if the resolution has failed or is in progress.
    pub usable: bool,
}

/// Lowest UDP source port of VXLAN packets.
pub const FIRST_SOURCE_PORT: u16 = 0x8000;

/// The properties of a packet that the kernel's routing rules can use to select a route.
#[derive(Clone, Copy, Debug)]
pub struct UnderlayFlow {
    /// Destination address.
    pub remote: IpAddr,
    /// Source address; `None` lets the kernel choose it from the route.
    pub local: Option<IpAddr>,
    /// Index of the interface, if the remote address is link-local.
    pub zone: Option<u32>,
    /// UDP source and destination port.
    pub ports: Option<(u16, u16)>,
    /// Mark that a firewall rule has set.
    pub mark: Option<u32>,
    /// Type of service in the IP header, without the ECN field.
    pub tos: u8,
}

impl UnderlayFlow {
    /// Creates a flow to `remote` that leaves all other properties unspecified.
    #[must_use]
    pub fn to(remote: IpAddr) -> Self {
        Self {
            remote,
            local: None,
            zone: None,
            ports: None,
            mark: None,
            tos: 0,
        }
    }
}

/// Looks up the route to a remote address.
///
/// # Errors
/// If there is no route with a device and a source address, or a netlink request fails.
pub async fn path_to(nl: &Netlink, remote: impl Into<IpAddr>) -> Result<UnderlayPath, NetError> {
    path_of(nl, UnderlayFlow::to(remote.into())).await
}

/// Looks up the route that the kernel would use for the packets of a flow.
///
/// # Errors
/// If there is no route with a device and a source address, or a netlink request fails.
pub async fn path_of(nl: &Netlink, flow: UnderlayFlow) -> Result<UnderlayPath, NetError> {
    let action = format!("find a route to {}", flow.remote);
    let route = look_up(nl, &action, flow).await?;
    let route = route.ok_or_else(|| unreachable_error(&action))?;

    let mut oif = None;
    let mut source = None;
    let mut gateway = None;
    let limit = if is_learnt(&route) { None } else { mtu(&route) };
    for attribute in route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => oif = Some(index),
            RouteAttribute::PrefSource(address) => source = ip(&address),
            RouteAttribute::Gateway(address) => gateway = ip(&address),
            RouteAttribute::Via(RouteVia::Inet6(address)) => gateway = Some(IpAddr::V6(address)),
            _ => {}
        }
    }

    let (oif, source) = oif
        .zip(flow.local.or(source))
        .ok_or_else(|| unreachable_error(&action))?;
    let link = nl
        .link_by_index(oif)
        .await?
        .ok_or_else(|| unreachable_error(&action))?;

    Ok(UnderlayPath {
        oif,
        device: link.name,
        mac: link.mac,
        gateway,
        source,
        mtu: limit.map_or(link.mtu, |limit| limit.min(link.mtu)),
        local: route.header.kind == RouteType::Local,
    })
}

fn unreachable_error(action: &str) -> NetError {
    NetError::kernel(action, io::Error::from_raw_os_error(libc::ENETUNREACH))
}

/// Returns the MTU of a route, in bytes, if it has one.
pub fn mtu(route: &RouteMessage) -> Option<u32> {
    route
        .attributes
        .iter()
        .flat_map(|attribute| match attribute {
            RouteAttribute::Metrics(metrics) => metrics.as_slice(),
            _ => &[],
        })
        .find_map(|metric| match metric {
            RouteMetric::Mtu(mtu) if *mtu != 0 => Some(*mtu),
            _ => None,
        })
}

/// Returns whether the kernel learnt the route's MTU from an ICMP error. A learnt MTU is
/// recognisable by its expiry time, which a configured MTU does not have.
fn is_learnt(route: &RouteMessage) -> bool {
    route
        .attributes
        .iter()
        .any(|attribute| matches!(attribute, RouteAttribute::CacheInfo(info) if info.expires != 0))
}

/// Makes the kernel forget the path MTU that it learnt for a flow from ICMP errors, if that MTU is
/// less than `bytes`. Returns the forgotten MTU, or `None` if nothing was changed.
///
/// # Errors
/// If the route cannot be looked up, or the learnt MTU cannot be removed.
pub async fn forget_mtu_below(
    nl: &Netlink,
    flow: UnderlayFlow,
    bytes: u32,
) -> Result<Option<u32>, NetError> {
    let action = format!("forget the MTU of the path to {}", flow.remote);
    let learnt = look_up(nl, &action, flow).await?.filter(is_learnt);
    let too_small = learnt.as_ref().and_then(mtu).filter(|mtu| *mtu < bytes);
    let (Some(mut route), Some(mtu)) = (learnt, too_small) else {
        return Ok(None);
    };

    if flow.remote.is_ipv4() {
        // IPv4 cannot forget the MTU of a single path, so flush the whole route cache. The other
        // paths learn their MTU again from the next large packet.
        nl.ns()
            .sysctl(vec![("net/ipv4/route/flush".to_owned(), "1")])
            .await?;
    } else {
        use RouteAttribute::{Destination, Gateway, Oif, Table};
        route.header.source_prefix_length = 0;
        route.attributes.retain(|attribute| {
            matches!(attribute, Destination(_) | Gateway(_) | Oif(_) | Table(_))
        });
        nl.change(&action, Message::DelRoute(route)).await?;
    }

    Ok(Some(mtu))
}

/// Returns whether the kernel delivers packets for this address to the host itself.
pub async fn is_local(nl: &Netlink, address: IpAddr) -> bool {
    let route = look_up(nl, "find a route", UnderlayFlow::to(address)).await;
    matches!(route, Ok(Some(route)) if route.header.kind == RouteType::Local)
}

/// Returns whether packets to an address stay on this host, either because the address is local or
/// because it is directly reachable through one of the named `bridges`.
///
/// # Errors
/// If the route or its device cannot be looked up.
pub async fn stays_on_host(
    nl: &Netlink,
    address: IpAddr,
    bridges: &BTreeSet<&str>,
) -> Result<bool, NetError> {
    let Some(route) = look_up(nl, "find a route", UnderlayFlow::to(address)).await? else {
        return Ok(false);
    };
    if route.header.kind == RouteType::Local {
        return Ok(true);
    }

    let mut device = None;
    for attribute in route.attributes {
        match attribute {
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => return Ok(false),
            RouteAttribute::Oif(index) => device = nl.link_by_index(index).await?,
            _ => {}
        }
    }

    Ok(device.is_some_and(|device| bridges.contains(device.name.as_str())))
}

/// Asks the kernel which route it would use for a flow, like `ip route get`.
async fn look_up(
    nl: &Netlink,
    action: &str,
    flow: UnderlayFlow,
) -> Result<Option<RouteMessage>, NetError> {
    let UnderlayFlow { remote, zone, .. } = flow;
    let mut message = RouteMessage::default();
    message.header.address_family = family(remote);
    message.header.tos = flow.tos;
    message.header.destination_prefix_length = if remote.is_ipv4() { 32 } else { 128 };
    message.attributes = vec![RouteAttribute::Destination(remote.into())];
    message.attributes.extend(zone.map(RouteAttribute::Oif));
    message
        .attributes
        .extend(flow.mark.map(RouteAttribute::Mark));

    if let Some(local) = flow.local {
        message.header.source_prefix_length = message.header.destination_prefix_length;
        message
            .attributes
            .push(RouteAttribute::Source(local.into()));
    }

    if let Some((from, to)) = flow.ports {
        message.attributes.extend([
            RouteAttribute::IpProtocol(IpProtocol::Udp),
            RouteAttribute::Sport(from),
            RouteAttribute::Dport(to),
        ]);
    }

    let answers = nl.get(action, Message::GetRoute(message)).await?;
    Ok(answers.into_iter().find_map(|answer| match answer {
        Message::NewRoute(route) => Some(route),
        _ => None,
    }))
}

/// Looks up a neighbour; `None` if the kernel has no entry.
///
/// # Errors
/// If the netlink request fails.
pub async fn neighbour(
    nl: &Netlink,
    oif: u32,
    address: IpAddr,
) -> Result<Option<Neighbour>, NetError> {
    let action = format!("look up neighbour {address}");
    let request = Message::GetNeighbour(request(oif, address));
    let answers = match nl.get(&action, request).await {
        Err(e) if e.errno() == Some(libc::ENOENT) => return Ok(None),
        answers => answers?,
    };

    Ok(answers.into_iter().find_map(|answer| match answer {
        Message::NewNeighbour(message) => Some(read(&message)),
        _ => None,
    }))
}

/// Asks the kernel to resolve a neighbour's MAC address, without waiting for the result. The kernel
/// reports the result later, in a netlink notification.
///
/// # Errors
/// If the kernel refuses the request, for example because the device is gone.
pub async fn solicit(nl: &Netlink, oif: u32, address: IpAddr) -> Result<(), NetError> {
    let mut message = request(oif, address);
    message.header.flags = NeighbourFlags::Use;
    let action = format!("resolve neighbour {address}");

    // Adding fails if the entry already exists. In that case, change it instead.
    let message = Message::NewNeighbour(message);
    match nl.add(&action, message.clone()).await {
        Err(e) if e.errno() == Some(libc::EEXIST) => nl.change(&action, message).await,
        result => result,
    }
}

/// Returns each address in the namespace, paired with the index of its device. Link-local IPv6
/// addresses are left out.
///
/// # Errors
/// If the addresses cannot be listed.
pub async fn addresses(nl: &Netlink) -> Result<BTreeSet<(u32, IpAddr)>, NetError> {
    // The default address family, `Unspec`, requests both IPv4 and IPv6 addresses.
    let request = Message::GetAddress(AddressMessage::default());
    let answers = nl.dump("list addresses", request).await?;

    Ok(answers
        .iter()
        .filter_map(|answer| match answer {
            Message::NewAddress(message) => Some((message.header.index, address(message)?)),
            _ => None,
        })
        .filter(|(_, address)| !is_link_local(*address))
        .collect())
}

/// Extracts the device's own IP address from a netlink address message.
pub fn address(message: &AddressMessage) -> Option<IpAddr> {
    let local = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::Local(address) => Some(*address),
            _ => None,
        });
    let other = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::Address(address) => Some(*address),
            _ => None,
        });

    // Prefer `Local`, because on a point-to-point device `Address` is the address of the peer.
    local.or(other)
}

/// Converts an address in a route attribute to an IP address; `None` for other kinds, such as MPLS.
pub fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

/// Returns the netlink address family of an IP address.
pub fn family(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

fn request(oif: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(address);
    message.header.ifindex = oif;
    message.attributes = vec![NeighbourAttribute::Destination(address.into())];
    message
}

/// Converts a kernel message to a neighbour entry.
pub fn read(message: &NeighbourMessage) -> Neighbour {
    let mac = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(mac) => Mac::try_from(mac.as_slice()).ok(),
            _ => None,
        });

    let usable = message.header.state.intersects(
        NeighbourState::Reachable
            | NeighbourState::Stale
            | NeighbourState::Delay
            | NeighbourState::Probe
            | NeighbourState::Permanent
            | NeighbourState::NoArp,
    );
    Neighbour {
        mac,
        usable: usable && mac.is_some(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::testing::{ip, new_host};

    const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 1);

    #[tokio::test]
    #[ignore = "needs root"]
    async fn path_and_next_hop() {
        let nl = new_host().await;
        for command in [
            "link add eth0 address 02:00:00:00:00:01 mtu 1460 type veth peer name x",
            "link set eth0 up",
            "link set x up",
            "link set lo up",
            "addr add 192.168.7.2/24 dev eth0",
            "route add default via 192.168.7.1",
            "route add 10.1.0.0/16 via 192.168.7.1 mtu 1300",
            "neigh add 192.168.7.1 lladdr 02:00:00:00:00:99 dev eth0 nud permanent",
        ] {
            ip(nl.ns(), command).await;
        }

        let direct = path_to(&nl, Ipv4Addr::new(192, 168, 7, 9)).await.unwrap();
        assert_eq!(direct.device, "eth0");
        assert_eq!(direct.mac, Some([2, 0, 0, 0, 0, 1]));
        assert_eq!(
            (direct.gateway, direct.mtu, direct.local),
            (None, 1460, false)
        );
        assert_eq!(direct.source, IpAddr::from([192, 168, 7, 2]));

        let remote = IpAddr::from([10, 1, 2, 3]);
        let routed = path_to(&nl, remote).await.unwrap();
        assert_eq!(
            (routed.next_hop(remote), routed.mtu),
            (GATEWAY.into(), 1300)
        );
        let own = path_to(&nl, Ipv4Addr::new(192, 168, 7, 2)).await.unwrap();
        assert!(own.local);

        let known = neighbour(&nl, direct.oif, GATEWAY.into()).await.unwrap();
        assert_eq!(
            known,
            Some(Neighbour {
                mac: Some([2, 0, 0, 0, 0, 0x99]),
                usable: true
            })
        );

        let unknown = IpAddr::from([192, 168, 7, 77]);
        assert_eq!(neighbour(&nl, direct.oif, unknown).await.unwrap(), None);
        for _ in 0..2 {
            solicit(&nl, direct.oif, unknown).await.unwrap();
            let pending = neighbour(&nl, direct.oif, unknown).await.unwrap().unwrap();
            assert!(!pending.usable);
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn path_and_next_hop_over_ipv6() {
        let nl = new_host().await;
        for command in [
            "link add eth0 address 02:00:00:00:00:01 type veth peer name x",
            "link set eth0 up",
            "link set x up",
            "addr add 2001:db8::2/64 dev eth0 nodad",
            "addr add 192.168.7.2/24 dev eth0",
            "route add 2001:db8:1::/48 via 2001:db8::1 mtu 1300",
            "neigh add 2001:db8::1 lladdr 02:00:00:00:00:99 dev eth0 nud permanent",
        ] {
            ip(nl.ns(), command).await;
        }

        let [own, remote, gateway] = ["2001:db8::2", "2001:db8:1::9", "2001:db8::1"]
            .map(|text| text.parse::<IpAddr>().unwrap());

        let routed = path_to(&nl, remote).await.unwrap();
        assert_eq!(
            (routed.next_hop(remote), routed.source, routed.mtu),
            (gateway, own, 1300)
        );

        let known = neighbour(&nl, routed.oif, gateway).await.unwrap().unwrap();
        assert_eq!(
            (known.mac, known.usable),
            (Some([2, 0, 0, 0, 0, 0x99]), true)
        );
        assert!(path_to(&nl, own).await.unwrap().local);

        let found = addresses(&nl).await.unwrap();
        let wanted = [IpAddr::from([192, 168, 7, 2]), own].map(|address| (routed.oif, address));
        assert_eq!(found, BTreeSet::from(wanted));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn no_route_is_an_error_that_names_the_remote() {
        let nl = new_host().await;
        let error = path_to(&nl, Ipv4Addr::new(10, 1, 2, 3)).await.unwrap_err();
        assert_eq!(error.errno(), Some(libc::ENETUNREACH));
        assert!(error.to_string().contains("10.1.2.3"));
    }
}
