//! Identifies the user behind a connection by asking the kernel, which knows the owner of every
//! socket on this host, including TCP sockets.
//!
//! The result is a `Caller`, which determines the connection's quota, and on a Unix socket its
//! access rights.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_SOCK_DIAG;
use tokio::net::{TcpStream, UnixStream};
use weave_netlink::raw_netlink::{self, HEADER_LEN};

/// Owner of the remote end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    /// Root of this host, or the user that this process runs as.
    Root,
    /// Another user of this host, by user ID.
    User(u32),
    /// Process on another host, or in a container with its own network namespace.
    Remote(IpAddr),
}

/// Process at the remote end of a Unix socket, by process ID.
#[derive(Debug, Clone, Copy)]
pub struct CallerProcess(pub u32);

impl CallerProcess {
    /// Identifies the caller; `None` if its process is in a PID namespace that this process cannot
    /// see.
    pub(crate) fn over_unix(stream: &UnixStream) -> Option<Self> {
        let pid = stream.peer_cred().ok()?.pid()?;
        u32::try_from(pid).ok().filter(|pid| *pid > 0).map(Self)
    }
}

impl Caller {
    fn of_user(uid: u32) -> Self {
        if uid == 0 || uid == nix::unistd::geteuid().as_raw() {
            Self::Root
        } else {
            Self::User(uid)
        }
    }

    /// Identifies the other end of a TCP connection. If the other end is a server on this host, it
    /// is reported as `Remote` until it has accepted the connection, as its socket has no owner
    /// before.
    pub fn over_tcp(stream: &TcpStream, remote: SocketAddr) -> Self {
        let Ok(local) = stream.local_addr() else {
            return Self::Remote(remote.ip().to_canonical());
        };

        // Query twice, because the kernel reports root as the owner of a socket that is being
        // closed. If the socket is still open at the second query, the first answer was its real
        // owner.
        match owner(remote, local).zip(owner(remote, local)) {
            Some((uid, _)) => Self::of_user(uid),
            None => Self::Remote(remote.ip().to_canonical()),
        }
    }

    /// Identifies the other end of a connection over a Unix socket.
    pub fn over_unix(stream: &UnixStream) -> Self {
        let uid = stream.peer_cred().map(|cred| cred.uid());
        // Without credentials, assume 65534 (`nobody`), which the kernel also reports for unknown
        // users.
        Self::of_user(uid.unwrap_or(65534))
    }
}

/// Returns the owner of the socket with these endpoints, if the socket is open in this network
/// namespace.
fn owner(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let found = query_kernel(from, to);
    // The daemon's own end of the connection certainly exists. If the kernel does not find that
    // either, it has no `tcp_diag` module, so fall back to /proc.
    if found.is_none() && query_kernel(to, from).is_none() {
        return find_in_proc(from, to);
    }
    found
}

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// TCP state of a listening socket. If no connection matches a query, the kernel returns the socket
/// that listens on the port instead, and such a response must be ignored.
const TCP_LISTEN: u8 = 10;

/// Queries the kernel with a `struct inet_diag_req_v2`; the response is a `struct inet_diag_msg`.
fn query_kernel(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let socket = netlink_sys::Socket::new(NETLINK_SOCK_DIAG).ok()?;
    socket.bind_auto().ok()?;
    let kernel = netlink_sys::SocketAddr::new(0, 0);
    socket.send_to(&request(from, to), &kernel, 0).ok()?;
    let (response, _) = socket.recv_from_full().ok()?;
    parse_response(&response, from.port())
}

fn request(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let from = canonical(from);
    let to = canonical(to);
    let family = match from {
        SocketAddr::V4(_) => libc::AF_INET,
        SocketAddr::V6(_) => libc::AF_INET6,
    };

    let mut request = vec![family as u8, libc::IPPROTO_TCP as u8, 0, 0];
    // Match sockets in any TCP state.
    request.extend(u32::MAX.to_ne_bytes());
    request.extend(from.port().to_be_bytes());
    request.extend(to.port().to_be_bytes());
    for end in [from, to] {
        let mut address = match end.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        address.resize(16, 0);
        request.extend(address);
    }
    // Match any interface, and do not filter by socket cookie.
    request.extend([0; 4]);
    request.extend([0xff; 8]);

    raw_netlink::request(SOCK_DIAG_BY_FAMILY, 0, 0, &request)
}

fn parse_response(response: &[u8], port: u16) -> Option<u32> {
    let kind = u16::from_ne_bytes(*response.get(4..)?.first_chunk()?);
    let state = *response.get(HEADER_LEN + 1)?;
    let found_port = u16::from_be_bytes(*response.get(HEADER_LEN + 4..)?.first_chunk()?);
    let uid = u32_at(response, HEADER_LEN + 64)?;
    let inode = u32_at(response, HEADER_LEN + 68)?;

    let is_open =
        kind == SOCK_DIAG_BY_FAMILY && state != TCP_LISTEN && found_port == port && inode != 0;
    is_open.then_some(uid)
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Finds a socket's owner in the TCP tables in /proc. This is slow on hosts with many connections.
fn find_in_proc(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let mut tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].into_iter();
    tables.find_map(|table| in_table(&fs::read_to_string(table).ok()?, from, to))
}

fn in_table(table: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let ends = [from, to].map(table_spellings);

    table.lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, _, _, _, _, uid, _, inode, ..] = words[..] else {
            return None;
        };
        let [is_from, is_to] = [(&ends[0], local), (&ends[1], remote)]
            .map(|(end, word)| end.iter().any(|e| e == word));
        (is_from && is_to && inode != "0").then(|| uid.parse().ok())?
    })
}

/// Returns an endpoint as the IPv4 table and the IPv6 table in /proc would show it.
fn table_spellings(end: SocketAddr) -> [String; 2] {
    let end = canonical(end);
    let port = end.port();
    let addresses = match end.ip() {
        IpAddr::V4(ip) => [
            hex_words(&ip.octets()),
            hex_words(&ip.to_ipv6_mapped().octets()),
        ],
        IpAddr::V6(ip) => [hex_words(&ip.octets()), hex_words(&ip.octets())],
    };

    addresses.map(|address| format!("{address}:{port:04X}"))
}

/// Formats bytes as hexadecimal 32-bit words in the machine's byte order.
fn hex_words(bytes: &[u8]) -> String {
    let (words, _) = bytes.as_chunks::<4>();
    words
        .iter()
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect()
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_kernel_knows_the_user_of_a_connection() {
        let me = nix::unistd::geteuid().as_raw();
        for (listen, connect) in [
            ("127.0.0.1", "127.0.0.1"),
            ("[::]", "127.0.0.1"),
            ("[::1]", "[::1]"),
        ] {
            let Ok(listener) = TcpListener::bind(format!("{listen}:0")).await else {
                continue;
            };

            let port = listener.local_addr().unwrap().port();
            let client = TcpStream::connect(format!("{connect}:{port}"))
                .await
                .unwrap();
            let (stream, remote) = listener.accept().await.unwrap();
            let local = stream.local_addr().unwrap();

            assert_eq!(
                (owner(remote, local), find_in_proc(remote, local)),
                (Some(me), Some(me)),
                "{listen}"
            );
            assert_eq!(Caller::over_tcp(&stream, remote), Caller::Root);

            // The kernel reports root as the owner of a closed socket, which must not be believed.
            drop(client);
            assert_eq!(
                (owner(remote, local), find_in_proc(remote, local)),
                (None, None),
                "{listen}"
            );
            assert_eq!(
                Caller::over_tcp(&stream, remote),
                Caller::Remote(remote.ip().to_canonical())
            );

            // A listening socket on that port is not the remote end.
            let other = SocketAddr::new("127.0.0.9".parse().unwrap(), port);
            assert_eq!(
                (owner(other, local), find_in_proc(other, local)),
                (None, None)
            );
        }
    }

    #[test]
    fn damaged_responses_are_ignored() {
        assert_eq!(parse_response(&[], 1), None);
        assert_eq!(parse_response(&[0; 88], 0), None);

        let mut response = vec![0; 88];
        response[4] = 20;
        response[21] = 7;
        response[80] = 5;
        response[84] = 1;

        assert_eq!(
            (
                parse_response(&response, 7),
                parse_response(&response[..87], 7)
            ),
            (Some(5), None)
        );
    }
}
