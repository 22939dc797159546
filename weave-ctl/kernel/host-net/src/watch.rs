//! Stream of kernel notifications about changes of links, addresses, routes and neighbours.
//!
//! `KernelWatcher` subscribes to the netlink multicast groups of one network namespace, and turns
//! their messages into `KernelChange` values. It filters out routine noise, such as the link-local
//! addresses of new interfaces, and reports when notifications were lost.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use libc::{NETLINK_ROUTE, NETLINK_XFRM};
use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use netlink_sys::Socket;
use rtnetlink::MulticastGroup;
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netns, raw_netlink, underlay};

use crate::xfrm;

/// The message types `RTM_NEWNEXTHOP` and `RTM_DELNEXTHOP`. With `nexthop_compat_mode=0`, they are
/// the only sign that a route which uses a next-hop object has changed.
const NEXT_HOP_MESSAGES: [u16; 2] = [104, 105];
const GROUPS: [MulticastGroup; 9] = [
    MulticastGroup::Nexthop,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv6Route,
];
/// The netlink group `XFRMNLGRP_POLICY`, which reports changes of IPsec policies.
const POLICY_GROUP: u32 = 4;
/// Requested size of the receive buffer, in bytes. The kernel may grant less.
const RECEIVE_BUFFER: usize = 1 << 20;

/// Time to wait before reading again after an error other than a buffer overflow.
const ERROR_DELAY: Duration = Duration::from_secs(5);

/// Maximum size of a kernel notification, in bytes.
const MAX_DATAGRAM: usize = 1 << 16;

/// Change of the network configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KernelChange {
    /// A device was created or changed.
    Link(Box<Link>),
    /// A device was deleted or moved to another namespace.
    LinkDeleted(Box<Link>),
    /// IP addresses changed.
    Address,
    /// IP routes, routing rules or IPsec policies of other programs changed.
    Route,
    /// An entry of the neighbour table was created, changed or deleted.
    Neighbour {
        /// IP address of the neighbour.
        ip: IpAddr,
        /// Index of the device.
        oif: u32,
        /// Ethernet address, if valid.
        mac: Option<Mac>,
    },
    /// Notifications were lost, because the receive buffer was full or reading failed. The receiver
    /// must read the complete state again.
    Lost,
}

/// Subscription to the changes in one network namespace. Memory is bounded by one datagram and the
/// socket's receive buffer.
pub struct KernelWatcher {
    socket: AsyncFd<Socket>,
    /// Subscription to IPsec policies, if the kernel has IPsec.
    policies: Option<AsyncFd<Socket>>,
    buffer: Vec<u8>,
    ready: VecDeque<KernelChange>,
    /// End of the delay after an error, which prevents a busy loop.
    delay_until: Option<Instant>,
}

impl KernelWatcher {
    /// Subscribes to changes. Every change that happens after this function returns is reported.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the netlink socket cannot be opened.
    pub async fn open(ns: &Netns) -> Result<Self, NetError> {
        let socket = ns.run(subscribe).await?.map_err(watch_error)?;
        let policies = ns
            .run(|| raw_netlink::subscribe(NETLINK_XFRM, &[POLICY_GROUP]).ok())
            .await?;

        Ok(Self {
            socket: register(socket)?,
            policies: policies.map(register).transpose()?,
            buffer: vec![0; MAX_DATAGRAM],
            ready: VecDeque::new(),
            delay_until: None,
        })
    }

    /// Waits for the next change. Cancel safe.
    ///
    /// # Errors
    /// If the runtime can no longer poll the socket.
    pub async fn next(&mut self) -> Result<KernelChange, NetError> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(change);
            }

            if let Some(until) = self.delay_until {
                tokio::time::sleep_until(until).await;
                self.delay_until = None;
            }

            let (guard, is_policy) = tokio::select! {
                guard = self.socket.readable() => (guard, false),
                Some(guard) = OptionFuture::from(self.policies.as_ref().map(AsyncFd::readable)) => (guard, true),
            };
            let mut guard = guard.map_err(|e| NetError::kernel("read network changes", e))?;

            match guard.try_io(|socket| socket.get_ref().recv_from(&mut self.buffer, 0)) {
                Ok(Ok((length, _))) if is_policy => {
                    if !xfrm::is_own_change(&self.buffer[..length]) {
                        return Ok(KernelChange::Route);
                    }
                }
                Ok(Ok((length, from))) if from.port_number() == 0 => {
                    read(&self.buffer[..length], &mut self.ready);
                }
                // Messages from senders other than the kernel are ignored.
                Ok(Ok(_)) | Err(_) => {}
                Ok(Err(e)) if e.raw_os_error() == Some(libc::ENOBUFS) => {
                    return Ok(KernelChange::Lost);
                }
                Ok(Err(e)) => {
                    tracing::debug!(error = %e, "cannot read network changes");
                    self.delay_until = Some(Instant::now() + ERROR_DELAY);
                    return Ok(KernelChange::Lost);
                }
            }
        }
    }
}

fn watch_error(error: io::Error) -> NetError {
    NetError::kernel("watch network changes", error)
}

/// Registers a socket with the runtime, so that it can be polled.
fn register(socket: Socket) -> Result<AsyncFd<Socket>, NetError> {
    // SAFETY: the socket owns its descriptor and is neither replaced nor closed before it is
    // dropped together with the registration.
    let registered = unsafe { AsyncFd::register(socket) };
    registered.map_err(|e| watch_error(e.into()))
}

fn subscribe() -> io::Result<Socket> {
    let socket = raw_netlink::subscribe(NETLINK_ROUTE, &GROUPS.map(|group| group as u32))?;
    socket.set_rx_buf_sz(RECEIVE_BUFFER)?;
    Ok(socket)
}

fn read(datagram: &[u8], into: &mut VecDeque<KernelChange>) {
    for raw in raw_netlink::messages(datagram) {
        if NEXT_HOP_MESSAGES.contains(&raw.kind) {
            into.push_back(KernelChange::Route);
            continue;
        }

        // Skip messages of the bridge family without decoding them. They describe ports and their
        // MAC addresses, and each new container causes several. In every message type, the family
        // is the first byte after the header.
        if raw.body.first().copied().map(AddressFamily::from) != Some(AddressFamily::Bridge)
            && let Ok(message) = NetlinkMessage::<Message>::deserialize(raw.whole)
            && let NetlinkPayload::InnerMessage(message) = message.payload
        {
            into.extend(change(&message));
        }
    }
}

fn change(message: &Message) -> Option<KernelChange> {
    match message {
        Message::NewLink(link) | Message::DelLink(link)
            if link.header.interface_family != AddressFamily::Unspec =>
        {
            None
        }
        Message::NewLink(link) => Some(KernelChange::Link(Box::new(Link::from_message(link)))),
        Message::DelLink(link) => Some(KernelChange::LinkDeleted(Box::new(Link::from_message(
            link,
        )))),
        // Link-local addresses and their routes are ignored, because each new interface gets them.
        Message::NewAddress(address) | Message::DelAddress(address) => {
            (!underlay::address(address).is_some_and(weave_types::socket_address::is_link_local))
                .then_some(KernelChange::Address)
        }
        Message::NewRoute(route) | Message::DelRoute(route) => {
            (!is_automatic(route)).then_some(KernelChange::Route)
        }
        Message::NewRule(_) | Message::DelRule(_) => Some(KernelChange::Route),
        Message::NewNeighbour(neighbour) => {
            let now = underlay::read(neighbour);
            let mac = if now.usable { now.mac } else { None };
            neighbour_change(neighbour, mac)
        }
        Message::DelNeighbour(neighbour) => neighbour_change(neighbour, None),
        _ => None,
    }
}

/// Returns whether a route leads to link-local or multicast IPv6 addresses.
fn is_automatic(route: &RouteMessage) -> bool {
    route.attributes.iter().any(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
            ip.is_unicast_link_local() || ip.is_multicast()
        }
        _ => false,
    })
}

fn neighbour_change(message: &NeighbourMessage, mac: Option<Mac>) -> Option<KernelChange> {
    let ip = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
            _ => None,
        })?;

    Some(KernelChange::Neighbour {
        ip,
        oif: message.header.ifindex,
        mac,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host};

    /// Reads until the expected change arrives.
    async fn expect(
        watcher: &mut KernelWatcher,
        wanted: impl Fn(&KernelChange) -> bool,
        what: &str,
    ) {
        let reading = async { while !wanted(&watcher.next().await.unwrap()) {} };
        assert!(
            tokio::time::timeout(Duration::from_secs(20), reading)
                .await
                .is_ok(),
            "{what}"
        );
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn changes_are_reported() {
        let nl = new_host().await;
        let mut watcher = KernelWatcher::open(nl.ns()).await.unwrap();
        ip(nl.ns(), "link add br0 type bridge").await;
        ip(nl.ns(), "link add eth0 type veth peer name x").await;
        let br = nl.link("br0").await.unwrap();
        let eth = nl.link("eth0").await.unwrap();

        ip(nl.ns(), "link set eth0 up master br0").await;
        let port = |c: &KernelChange| matches!(c, KernelChange::Link(link) if link.up && link.name == "eth0" && link.master == Some(br.index));
        expect(&mut watcher, port, "a port").await;

        // A port that leaves the bridge is not a deleted device.
        ip(nl.ns(), "link set eth0 nomaster").await;
        ip(nl.ns(), "link set x up").await;
        let free = |c: &KernelChange| {
            assert!(!matches!(c, KernelChange::LinkDeleted(link) if link.name == "eth0"));
            matches!(c, KernelChange::Link(link) | KernelChange::LinkDeleted(link) if link.master.is_none() && link.name == "eth0")
        };
        expect(&mut watcher, free, "out of the bridge").await;

        ip(nl.ns(), "addr add 192.168.7.2/24 dev eth0").await;
        expect(&mut watcher, |c| *c == KernelChange::Address, "an address").await;
        ip(nl.ns(), "route add 10.0.0.0/8 via 192.168.7.1").await;
        expect(&mut watcher, |c| *c == KernelChange::Route, "a route").await;

        let mut next_hops = KernelWatcher::open(nl.ns()).await.unwrap();
        ip(nl.ns(), "nexthop add id 1 via 192.168.7.1 dev eth0").await;
        expect(&mut next_hops, |c| *c == KernelChange::Route, "a next hop").await;

        let neighbour = |mac| KernelChange::Neighbour {
            ip: [192, 168, 7, 1].into(),
            oif: eth.index,
            mac,
        };
        let add = "neigh add 192.168.7.1 lladdr 02:00:00:00:00:99 dev eth0";
        ip(nl.ns(), add).await;
        let known = neighbour(Some([2, 0, 0, 0, 0, 0x99]));
        expect(&mut watcher, |c| *c == known, "a neighbour").await;
        ip(nl.ns(), "neigh del 192.168.7.1 dev eth0").await;
        expect(&mut watcher, |c| *c == neighbour(None), "no neighbour").await;

        ip(nl.ns(), "link del eth0").await;
        let gone = |c: &KernelChange| matches!(c, KernelChange::LinkDeleted(link) if link.index == eth.index);
        expect(&mut watcher, gone, "gone").await;
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn lost_notifications_are_reported() {
        let nl = new_host().await;
        let mut watcher = KernelWatcher::open(nl.ns()).await.unwrap();
        let lo = nl.link("lo").await.unwrap();
        watcher.socket.get_ref().set_rx_buf_sz(1024_usize).unwrap();

        for mtu in 1000..1100 {
            nl.set_mtu(&lo, mtu).await.unwrap();
        }

        expect(&mut watcher, |c| *c == KernelChange::Lost, "lost").await;
    }

    #[test]
    fn invalid_datagrams_are_ignored() {
        let mut changes = VecDeque::new();
        for datagram in [
            &[][..],
            &[0; 3],
            &[0; 64],
            &[255; 64],
            &[16, 0, 0, 0, 16, 0],
        ] {
            read(datagram, &mut changes);
        }
        assert!(changes.is_empty());
    }
}
