//! Lists and aborts the TCP and UDP connections of containers, through `sock_diag(7)`.
//!
//! `list` describes the connected sockets in the network namespace of the calling thread, including
//! which end opened each connection, and `abort` closes a selection of them. `count` is a cheap
//! estimate that doesn't list anything.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use weave_common::policy::{FIRST_CLIENT_PORT, TCP, UDP};
use weave_netlink::raw_netlink;
use weave_netlink::raw_netlink::ignore_errno;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// Type of the netlink attribute that contains a `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u8 = 1;
const TCP_SYN_SENT: u8 = 2;
const TCP_TIME_WAIT: u8 = 6;
const TCP_CLOSE_WAIT: u8 = 8;
/// Bit mask of the socket states to query: all except `TIME_WAIT`.
const LIVE: u32 = !(1 << TCP_TIME_WAIT);

/// `struct inet_diag_sockid`: ports, addresses, interface and cookie.
type SocketId = [u8; 48];

/// Connected socket.
#[derive(Clone, Copy, Debug)]
pub struct SocketConnection {
    /// Number of the IP protocol.
    pub protocol: u8,
    /// Address and port of the socket.
    pub local: SocketAddr,
    /// Address and port of the other end.
    pub remote: SocketAddr,
    /// Whether the remote end opened the connection. This is derived from the TCP counters. If they
    /// are inconclusive, it is true if the local port has a listener, or if only the remote port
    /// is ephemeral.
    pub is_accepted: bool,
    family: u8,
    id: SocketId,
}

/// A socket as the kernel lists it, whether it is connected or listening.
struct ListedSocket {
    local: SocketAddr,
    remote: SocketAddr,
    family: u8,
    id: SocketId,
    /// Whether the remote end opened the connection, or `None` if the TCP counters don't tell.
    is_accepted: Option<bool>,
}

/// Aborts connections in the namespace of the calling thread. Their processes get `ECONNABORTED`,
/// and the remote ends of TCP connections get a reset.
///
/// # Errors
/// `EOPNOTSUPP` if the kernel was built without `CONFIG_INET_DIAG_DESTROY`.
pub fn abort(connections: &[SocketConnection]) -> io::Result<()> {
    let socket = netlink_sys::Socket::new(NETLINK_SOCK_DIAG)?;
    connections.iter().try_for_each(|connection| {
        exchange(
            &socket,
            SOCK_DESTROY,
            NLM_F_ACK,
            connection.family,
            connection.protocol,
            &connection.id,
        )
        .map(drop)
    })
}

/// Returns the number of TCP and UDP sockets and of tracked flows in the namespace of the calling
/// thread, without listing them. Counters that this kernel doesn't provide count as zero.
#[must_use]
pub fn count() -> usize {
    let statistics = read_or_empty("/proc/thread-self/net/sockstat")
        + &read_or_empty("/proc/thread-self/net/sockstat6");
    let mut count = read_or_empty("/proc/sys/net/netfilter/nf_conntrack_count")
        .trim()
        .parse()
        .unwrap_or(0);

    // A line looks like "TCP: inuse 4 orphan 0 tw 2 alloc 9 mem 1". Add up only `inuse` and `tw`,
    // because the other numbers cover all namespaces.
    for line in statistics
        .lines()
        .filter(|line| line.starts_with("TCP") || line.starts_with("UDP"))
    {
        let words: Vec<_> = line.split(' ').skip(1).collect();
        for pair in words.chunks(2) {
            if let ["inuse" | "tw", number] = pair {
                count += number.parse().unwrap_or(0);
            }
        }
    }

    count
}

#[expect(
    clippy::disallowed_methods,
    reason = "the kernel may lack a counter, and the sum is only an estimate"
)]
fn read_or_empty(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the connections in the namespace of the calling thread.
///
/// # Errors
/// Fails if the sockets or the range of ephemeral ports cannot be read.
pub fn list() -> io::Result<Vec<SocketConnection>> {
    let socket = netlink_sys::Socket::new(NETLINK_SOCK_DIAG)?;
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let range: Vec<u16> = range.split_whitespace().flat_map(str::parse).collect();

    let mut connections = Vec::new();
    for protocol in [TCP, UDP] {
        let mut sockets: Vec<ListedSocket> = Vec::new();
        for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
            let ids = exchange(
                &socket,
                SOCK_DIAG_BY_FAMILY,
                NLM_F_DUMP,
                family,
                protocol,
                &[0; _],
            )?;
            for (id, is_accepted) in ids {
                let [local, remote] = ends(family, &id);
                sockets.push(ListedSocket {
                    local,
                    remote,
                    family,
                    id,
                    is_accepted,
                });
            }
        }

        let listeners = sockets.extract_if(.., |listed| listed.remote.port() == 0);
        let listeners: BTreeSet<u16> = listeners.map(|listed| listed.local.port()).collect();

        for listed in sockets {
            let ListedSocket { local, remote, .. } = listed;
            let has_client_port =
                matches!(range[..], [first, last] if (first..=last).contains(&local.port()));
            let looks_accepted = listeners.contains(&local.port())
                || (!has_client_port && remote.port() >= FIRST_CLIENT_PORT);
            let is_accepted = listed.is_accepted.unwrap_or(looks_accepted);
            connections.push(SocketConnection {
                protocol,
                local,
                remote,
                is_accepted,
                family: listed.family,
                id: listed.id,
            });
        }
    }

    Ok(connections)
}

/// Returns the local and the remote end of a socket.
fn ends(family: u8, id: &SocketId) -> [SocketAddr; 2] {
    [(0, 4), (2, 20)].map(|(port, address)| {
        let ip = match i32::from(family) {
            libc::AF_INET => IpAddr::from(std::array::from_fn::<_, 4, _>(|i| id[address + i])),
            _ => IpAddr::from(std::array::from_fn::<_, 16, _>(|i| id[address + i])).to_canonical(),
        };
        SocketAddr::new(ip, u16::from_be_bytes([id[port], id[port + 1]]))
    })
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u32_field(bytes: &[u8], at: usize) -> Option<i128> {
    field(bytes, at).map(u32::from_ne_bytes).map(i128::from)
}

fn u64_field(bytes: &[u8], at: usize) -> Option<i128> {
    field(bytes, at).map(u64::from_ne_bytes).map(i128::from)
}

/// Reads from a `struct inet_diag_msg` whether the remote end opened a TCP connection. The kernel
/// has no flag for this, but only the end that connected counts its SYN among the acknowledged
/// bytes. `None` if the counters are inconclusive.
fn is_accepted(message: &[u8]) -> Option<bool> {
    // The attributes follow the 72 bytes of the structure.
    let info = raw_netlink::find(message.get(72..)?, INET_DIAG_INFO)?;

    // Byte offsets of `idiag_wqueue`, `tcpi_unacked` and `tcpi_notsent_bytes`.
    let queued = u32_field(message, 60)?;
    let unacked_packets = u32_field(info, 24)?;
    let not_sent = u32_field(info, 144)?;
    // Byte offsets of `tcpi_bytes_acked`, `tcpi_bytes_sent` and `tcpi_bytes_retrans`.
    let acked = u64_field(info, 120)?;
    let sent = u64_field(info, 200)?;
    let resent = u64_field(info, 208)?;

    let in_flight = if unacked_packets == 0 {
        0
    } else {
        queued - not_sent
    };
    match (*info.first()?, acked + in_flight - (sent - resent)) {
        (TCP_SYN_SENT, _) | (TCP_ESTABLISHED | TCP_CLOSE_WAIT, 1) => Some(false),
        (TCP_ESTABLISHED | TCP_CLOSE_WAIT, 0) => Some(true),
        _ => None,
    }
}

/// Sends a `struct inet_diag_req_v2`, and returns the ID of each socket in the response together
/// with the result of [`is_accepted`] for it.
fn exchange(
    socket: &netlink_sys::Socket,
    kind: u16,
    flags: u16,
    family: u8,
    protocol: u8,
    id: &SocketId,
) -> io::Result<Vec<(SocketId, Option<bool>)>> {
    let body = [
        &[family, protocol, 1 << (INET_DIAG_INFO - 1), 0][..],
        &LIVE.to_ne_bytes(),
        id,
    ]
    .concat();

    let mut ids = Vec::new();
    let done = raw_netlink::exchange(
        socket,
        &raw_netlink::request(kind, flags, 0, &body),
        |reply| {
            ids.extend(field(reply.body, 4).map(|id| (id, is_accepted(reply.body))));
        },
    );

    // Ignore the errors for a socket that has been closed in the meantime, and for a protocol that
    // the kernel doesn't support.
    ignore_errno(ignore_errno(done, libc::ENOENT), libc::ESTALE).map(|()| ids)
}
