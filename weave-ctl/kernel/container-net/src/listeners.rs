//! Finds out which multicast groups an interface has joined.
//!
//! An IGMP or MLD message only serves as a signal that the sender's groups have changed. The groups
//! themselves are read from the kernel. That way no querier is needed, no membership is missed
//! because one report has suppressed another, and no container can join or leave for another.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv6Addr};

use nix::sys::socket::getsockopt;
use nix::{getsockopt_impl, sockopt_impl};
use socket2::{Domain, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;
use weave_common::host_ip;
use weave_common::multicast::is_filtered;
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netlink, Netns, arp};

/// Size limit for a list in `/proc/net`, in bytes. A list that reaches it counts as unreadable.
const MAX_LIST: usize = 256 << 10;
/// Maximum number of messages that are read at once.
const BATCH: usize = 1024;

/// Classic BPF program that matches IGMP packets, and IPv6 packets with hop-by-hop options, which
/// include MLD. It truncates them to the first 12 bytes: the destination and source MAC address.
const FILTER: [(u16, u8, u8, u32); 9] = [
    (0x28, 0, 0, 12),     // Load the EtherType.
    (0x15, 0, 2, 0x0800), // IPv4?
    (0x30, 0, 0, 23),     // Load the protocol.
    (0x15, 3, 4, 2),      // IGMP?
    (0x15, 0, 3, 0x86dd), // IPv6?
    (0x30, 0, 0, 20),     // Load the next header.
    (0x15, 0, 1, 0),      // Hop-by-hop options?
    (0x06, 0, 0, 12),     // Keep.
    (0x06, 0, 0, 0),      // Ignore.
];

sockopt_impl!(
    Statistics,
    GetOnly,
    libc::SOL_PACKET,
    libc::PACKET_STATISTICS,
    libc::tpacket_stats
);

/// Socket for the messages of IGMP and MLD that pass a bridge.
pub struct MulticastReports(AsyncFd<Socket>);

impl MulticastReports {
    /// Opens the socket at the bridge with this interface index.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the packet socket cannot be opened or bound.
    pub async fn open(ns: &Netns, bridge: u32) -> Result<Self, NetError> {
        let socket = ns
            .run(move || open_socket(bridge))
            .await?
            .map_err(cannot_receive)?;

        // SAFETY: the socket owns its descriptor and lives as long as the registration.
        unsafe { AsyncFd::register(socket) }
            .map(Self)
            .map_err(|e| cannot_receive(e.into()))
    }

    /// Waits for IGMP or MLD messages, and returns the MAC addresses of their senders, or `None` if
    /// messages were lost. Cancel safe.
    pub async fn senders(&self) -> Option<BTreeSet<Mac>> {
        let mut guard = self.0.readable().await.ok()?;
        let mut senders = BTreeSet::new();
        let mut macs = [[0; 6]; 2];

        for _ in 0..BATCH {
            match guard.try_io(|socket| socket.get_ref().read(macs.as_flattened_mut())) {
                Ok(read) => senders.insert(read.map(|_| macs[1]).ok()?),
                Err(_) => break,
            };
        }

        (getsockopt(self.0.get_ref(), Statistics).ok()?.tp_drops == 0).then_some(senders)
    }
}

fn open_socket(bridge: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    let filter = FILTER.map(|(code, yes, no, value)| SockFilter::new(code, yes, no, value));
    socket.attach_filter(&filter)?;

    // Bind to all protocols, because only such a socket also sees the packets that this host sends.
    socket.bind(&arp::packet_address(bridge, libc::ETH_P_ALL as u16)?)?;
    Ok(socket)
}

fn cannot_receive(error: io::Error) -> NetError {
    NetError::kernel("receive IGMP and MLD", error)
}

/// Reads the file `name` in `/proc/net` for the calling thread's network namespace. A file that
/// this kernel doesn't provide reads as empty. Returns `None` if it is unreadable or too long.
fn list(name: &str) -> Option<String> {
    let mut text = String::new();
    match File::open(format!("/proc/thread-self/net/{name}")) {
        // A missing `igmp` is an error, though: it suggests that `/proc` itself is not mounted.
        Err(e) if e.kind() == io::ErrorKind::NotFound && name != "igmp" => {}
        file => drop(
            file.ok()?
                .take(MAX_LIST as u64)
                .read_to_string(&mut text)
                .ok()?,
        ),
    }

    (text.len() < MAX_LIST).then_some(text)
}

/// Returns the groups of one interface, given the contents of `/proc/net/igmp` and `igmp6`. Groups
/// that are always delivered to every interface are left out.
fn parse(igmp: &str, igmp6: &str, index: u32) -> Option<BTreeSet<IpAddr>> {
    let index = index.to_string();
    let mut groups = BTreeSet::new();
    let mut is_ours = false;

    // In `igmp`, the line for an interface is followed by an indented line for each of its groups.
    for line in igmp.lines() {
        let first = line.split_ascii_whitespace().next()?;
        if !line.starts_with('\t') {
            is_ours = first == index;
        } else if is_ours {
            groups.insert(u32::from_str_radix(first, 16).ok()?.to_ne_bytes().into());
        }
    }

    for mut words in igmp6.lines().map(str::split_ascii_whitespace) {
        if words.next()? == index {
            groups.insert(Ipv6Addr::from(u128::from_str_radix(words.nth(1)?, 16).ok()?).into());
        }
    }

    groups.retain(|group| is_filtered(host_ip(*group)));
    Some(groups)
}

/// Returns the multicast groups that an interface has joined. `None` means that it may need all
/// groups, because its namespace routes multicast, or because the groups cannot be read.
pub async fn joined(ns: &Netns, index: u32) -> Option<BTreeSet<IpAddr>> {
    ns.run(move || read_groups(index)).await.ok()?
}

/// Does the work of [`joined`] in the network namespace of the calling thread.
fn read_groups(index: u32) -> Option<BTreeSet<IpAddr>> {
    // After a heading, these files list the interfaces used for multicast routing. A router needs
    // all groups.
    let routing = [list("ip_mr_vif")?, list("ip6_mr_vif")?];
    let is_router = routing.iter().any(|list| list.lines().count() > 1);
    if is_router {
        return None;
    }

    parse(&list("igmp")?, &list("igmp6")?, index)
}

/// Like [`joined`], for the interface of a container. Also returns `None` if there may be listeners
/// that the kernel doesn't list for this interface: on a device stacked on top of it, in a virtual
/// machine (recognised by a TAP device), or in a userspace network stack (recognised by the
/// interface having no addresses).
pub async fn joined_by_container(ns: &Netns, index: u32) -> Option<BTreeSet<IpAddr>> {
    let nl = Netlink::open(ns).await.ok()?;
    let passes_on = nl
        .links()
        .await
        .ok()?
        .iter()
        .any(|link| may_have_listeners(link, index));
    if passes_on || nl.addresses(index).await.ok()?.is_empty() {
        return None;
    }

    joined(ns, index).await
}

/// Returns whether a device is a TAP device, or sits on top of the interface with this index.
fn may_have_listeners(link: &Link, index: u32) -> bool {
    let is_tap = link.kind.as_deref() == Some("tun") && link.mac.is_some();
    is_tap || (link.peer, link.peer_nsid) == (Some(index), None)
}
