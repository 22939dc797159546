//! Sockets for queries to upstream DNS servers, each on an unpredictable port (RFC 5452).

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use super::upstream::{IN_CONTAINER_ADDRESS, lock};
use weave_linux::Netns;

/// Time for which a socket may be reused. Reuse pays, because creating a socket costs more than the rest of a query.
/// The time is short and a socket serves one query at a time, so the port stays unpredictable.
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
    /// Socket in the container whose Docker server is asked; `None` if queries leave from the host.
    container: Option<Arc<UdpSocket>>,
}

/// Opens a non-blocking socket in the container that `other` is in, at the address whose queries aren't redirected.
pub(crate) async fn open_beside(other: &(impl AsRawFd + Sync), kind: Type) -> io::Result<Socket> {
    let container = Netns::of_socket(other).map_err(io::Error::other)?;
    let opened = container.run(move || Socket::new(Domain::IPV4, kind, None)).await;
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

    /// Creates an unconnected socket for a query to `server`, in the container's network namespace if the pool has one.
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

    /// Returns an idle or new socket for a query to `server`. The socket may still receive responses to earlier
    /// queries.
    pub(crate) async fn get(&self, server: SocketAddr) -> io::Result<PooledSocket> {
        if let Some(found) = self.take(server) {
            return Ok(found);
        }
        let socket = UdpSocket::from_std(self.open(server, Type::DGRAM).await?.into())?;
        socket.connect(server).await?;
        let created = Instant::now();
        Ok(PooledSocket {
            socket,
            server,
            created,
        })
    }

    fn take(&self, server: SocketAddr) -> Option<PooledSocket> {
        let mut idle = lock(&self.idle);
        idle.retain(|known| known.created.elapsed() < MAX_AGE);
        let index = idle.iter().rposition(|known| known.server == server)?;
        Some(idle.swap_remove(index))
    }

    /// Returns a socket to the pool after use.
    pub(crate) fn put_back(&self, used: PooledSocket) {
        let mut idle = lock(&self.idle);
        if idle.len() < MAX_IDLE && used.created.elapsed() < MAX_AGE {
            idle.push(used);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sockets_are_reused_briefly_and_only_for_the_same_server() {
        let sockets = SocketPool::default();
        let one = "127.0.0.1:9".parse().unwrap();
        let two = "127.0.0.2:9".parse().unwrap();
        let port = |c: &PooledSocket| c.socket.local_addr().unwrap().port();
        let first = sockets.get(one).await.unwrap();
        let used = port(&first);
        sockets.put_back(first);
        let other = sockets.get(two).await.unwrap();
        assert_eq!(other.socket.peer_addr().unwrap(), two);
        sockets.put_back(PooledSocket {
            created: Instant::now().checked_sub(MAX_AGE).unwrap(),
            ..other
        });
        assert_eq!(
            sockets.idle.lock().unwrap().len(),
            1,
            "old sockets are not returned to the pool"
        );
        let again = sockets.take(one).unwrap();
        assert_eq!(port(&again), used);
        sockets.idle.lock().unwrap().push(PooledSocket {
            created: Instant::now().checked_sub(MAX_AGE).unwrap(),
            ..again
        });
        assert!(
            sockets.take(one).is_none(),
            "old sockets are not reused, as their port may be known"
        );
        let mut many = Vec::new();
        for _ in 0..=MAX_IDLE {
            many.push(sockets.get(two).await.unwrap());
        }
        for used in many {
            sockets.put_back(used);
        }
        assert!(sockets.idle.lock().unwrap().len() <= MAX_IDLE);
    }
}
