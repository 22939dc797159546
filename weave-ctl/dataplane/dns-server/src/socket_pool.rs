//! Sockets for queries to upstream DNS servers, each on an unpredictable port (RFC 5452).

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::client_networks::BridgeAddresses;
use super::upstream::IN_CONTAINER_ADDRESS;
use weave_netlink::Netns;

/// Time for which a socket may be reused. Creating a socket costs more than the rest of a query, so
/// reuse is worthwhile. The time is short and a socket serves one query at a time, so its port
/// stays unpredictable.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Maximum number of idle sockets.
const MAX_IDLE: usize = 64;

/// Socket that receives messages of one server only.
pub(crate) struct PooledSocket {
    pub(crate) socket: UdpSocket,
    server: SocketAddr,
    created: Instant,
}

/// Pool of the sockets through which one WeaveDNS server queries its upstream servers.
#[derive(Default)]
pub(crate) struct SocketPool {
    /// Idle sockets, the last used at the end.
    idle: Mutex<Vec<PooledSocket>>,
    /// A socket inside the container whose embedded Docker DNS server is queried. It identifies the
    /// network namespace for new sockets. `None` if queries leave from the host.
    container: Option<Arc<UdpSocket>>,
    /// Bridges on which a container can forge the address of a server.
    pub(crate) unchecked_bridges: Mutex<BridgeAddresses>,
}

/// Opens a non-blocking socket in the same container as `other`. The socket is bound to
/// `IN_CONTAINER_ADDRESS`, so that its queries are not redirected back to WeaveDNS.
pub(crate) async fn open_beside(other: &(impl AsRawFd + Sync), kind: Type) -> io::Result<Socket> {
    let container = Netns::of_socket(other).map_err(io::Error::other)?;
    let opened = container
        .run(move || Socket::new(Domain::IPV4, kind, None))
        .await;
    let socket = opened.map_err(io::Error::other)??;

    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddrV4::new(IN_CONTAINER_ADDRESS, 0).into())?;
    Ok(socket)
}

impl SocketPool {
    /// Creates a pool for queries to Docker's server in the container to which this socket belongs.
    pub(crate) fn in_container(container: Arc<UdpSocket>) -> Self {
        Self {
            container: Some(container),
            ..Self::default()
        }
    }

    /// Creates an unconnected socket for a query to `server`, in the container's network namespace
    /// if the pool has one.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the kernel refuses the socket.
    pub async fn open(&self, server: SocketAddr, kind: Type) -> io::Result<Socket> {
        if let Some(container) = &self.container {
            return open_beside(container, kind).await;
        }
        let socket = Socket::new(Domain::for_address(server), kind, None)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    /// Returns an idle or new socket for a query to `server`. The socket may still receive
    /// responses to earlier queries.
    pub(crate) async fn get(&self, server: SocketAddr) -> io::Result<PooledSocket> {
        if let Some(found) = self.take(server) {
            return Ok(found);
        }

        let socket = UdpSocket::from_std(self.open(server, Type::DGRAM).await?.into())?;
        socket.connect(server).await?;
        self.shield(&socket, server)?;

        let created = Instant::now();
        Ok(PooledSocket {
            socket,
            server,
            created,
        })
    }

    /// Makes a connected socket drop packets that arrive on container bridges, except on the bridge
    /// that leads to its server. Otherwise a container could forge a response and poison the cache
    /// for all other containers.
    fn shield(&self, socket: &UdpSocket, server: SocketAddr) -> io::Result<()> {
        let source = socket.local_addr()?.ip();

        // A server at an address of this host needs no filter, because the kernel drops packets
        // that forge such a source. It may also be a container's published port, which replies over
        // a bridge.
        if source == server.ip() || source.is_loopback() {
            return Ok(());
        }

        let bridges = self.unchecked_bridges.lock();
        let others = bridges
            .iter()
            .filter(|(_, addresses)| !addresses.contains(&source));
        let program = ignore_interfaces(others.map(|(index, _)| *index));

        SockRef::from(socket).attach_filter(&program)
    }

    fn take(&self, server: SocketAddr) -> Option<PooledSocket> {
        let mut idle = self.idle.lock();
        idle.retain(|known| known.created.elapsed() < MAX_AGE);
        let index = idle.iter().rposition(|known| known.server == server)?;
        Some(idle.swap_remove(index))
    }

    /// Returns a socket to the pool after use.
    pub(crate) fn put_back(&self, used: PooledSocket) {
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE && used.created.elapsed() < MAX_AGE {
            idle.push(used);
        }
    }
}

/// Returns a socket filter that drops what arrives on these interfaces (socket(7),
/// `SO_ATTACH_FILTER`).
fn ignore_interfaces(indices: impl Iterator<Item = u32>) -> Vec<SockFilter> {
    /// Each interface takes two instructions, and a filter may have 4,096.
    const MAX_INTERFACES: usize = 2000;
    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ) as u16;
    const KEEP_BYTES: u16 = libc::BPF_RET as u16;

    let interface = (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX).cast_unsigned();
    let mut program = vec![SockFilter::new(LOAD, 0, 0, interface)];

    for index in indices.take(MAX_INTERFACES) {
        program.push(SockFilter::new(JUMP_IF_EQUAL, 0, 1, index));
        program.push(SockFilter::new(KEEP_BYTES, 0, 0, 0));
    }

    program.push(SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX));
    program
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sockets_are_reused_briefly_and_only_for_the_same_server() {
        let sockets = SocketPool::default();
        let first_server = "127.0.0.1:9".parse().unwrap();
        let second_server = "127.0.0.2:9".parse().unwrap();
        let port = |c: &PooledSocket| c.socket.local_addr().unwrap().port();

        let first = sockets.get(first_server).await.unwrap();
        let used = port(&first);
        sockets.put_back(first);

        let other = sockets.get(second_server).await.unwrap();
        assert_eq!(other.socket.peer_addr().unwrap(), second_server);
        sockets.put_back(PooledSocket {
            created: Instant::now().checked_sub(MAX_AGE).unwrap(),
            ..other
        });
        assert_eq!(
            sockets.idle.lock().len(),
            1,
            "old sockets are not returned to the pool"
        );

        let again = sockets.take(first_server).unwrap();
        assert_eq!(port(&again), used);

        sockets.idle.lock().push(PooledSocket {
            created: Instant::now().checked_sub(MAX_AGE).unwrap(),
            ..again
        });
        assert!(
            sockets.take(first_server).is_none(),
            "old sockets are not reused, as their port may be known"
        );

        let mut many = Vec::new();
        for _ in 0..=MAX_IDLE {
            many.push(sockets.get(second_server).await.unwrap());
        }
        for used in many {
            sockets.put_back(used);
        }

        assert!(sockets.idle.lock().len() <= MAX_IDLE);
    }
}
