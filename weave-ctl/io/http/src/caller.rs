//! Identifies the user behind a connection by asking the kernel, which knows the owner of every
//! socket on this host, including TCP sockets.
//!
//! The result is a `Caller`, which determines the connection's quota, and on a Unix socket its
//! access rights.

use std::io;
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
        // Query twice, because the kernel reports root as the owner of a socket that is being
        // closed. If the socket is still open at the second query, the first answer was its real
        // owner.
        let owners = stream
            .local_addr()
            .and_then(|local| Ok(owner(remote, local)?.zip(owner(remote, local)?)));

        match owners {
            Ok(Some((uid, _))) => return Self::of_user(uid),
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, %remote, "cannot identify a TCP peer"),
        }
        Self::Remote(remote.ip().to_canonical())
    }

    /// Identifies the other end of a connection over a Unix socket.
    pub fn over_unix(stream: &UnixStream) -> Self {
        let uid = stream.peer_cred().map(|cred| cred.uid());
        // Without credentials, assume 65534 (`nobody`), which the kernel also reports for unknown
        // users.
        Self::of_user(uid.unwrap_or(65534))
    }
}

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// TCP state of a listening socket. If no connection matches a query, the kernel returns the socket
/// that listens on the port instead, and such a response must be ignored.
const TCP_LISTEN: u8 = 10;

/// Returns the owner of the socket with these endpoints, if the socket is open in this network
/// namespace. A kernel without `CONFIG_INET_DIAG` finds no socket.
///
/// The query is a `struct inet_diag_req_v2`, and the response a `struct inet_diag_msg`.
fn owner(from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    let socket = netlink_sys::Socket::new(NETLINK_SOCK_DIAG)?;
    socket.send(&request(from, to), 0)?;
    let (response, _) = socket.recv_from_full()?;
    Ok(parse_response(&response, from.port()))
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

            assert_eq!(owner(remote, local).unwrap(), Some(me), "{listen}");
            assert_eq!(Caller::over_tcp(&stream, remote), Caller::Root);

            // The kernel reports root as the owner of a closed socket, which must not be believed.
            drop(client);
            assert_eq!(owner(remote, local).unwrap(), None, "{listen}");
            assert_eq!(
                Caller::over_tcp(&stream, remote),
                Caller::Remote(remote.ip().to_canonical())
            );

            // A listening socket on that port is not the remote end.
            let other = SocketAddr::new("127.0.0.9".parse().unwrap(), port);
            assert_eq!(owner(other, local).unwrap(), None);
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
