//! DNS inside a container while the daemon doesn't answer (control.md 8.7).
//!
//! Queries go to Docker's server, which knows external names and this host's containers. It doesn't
//! know the containers of other hosts, so its negative responses and its answers for short names
//! may be wrong. Those queries wait for the daemon for a limited time. After that, Docker's answer
//! is passed on, but a negative response becomes SERVFAIL, which resolvers treat as temporary.
//!
//! States of a socket's relay: *expecting* the daemon until the deadline; *overdue* after it, when
//! no query waits; *handed back* once the daemon returns, when waiting queries go to it and the
//! socket is no longer read.
//!
//! Invariants: no state is entered twice, a negative response from Docker never reaches the client,
//! and queries that wait for the daemon never use up the whole limit of pending queries.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use socket2::{Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::{MAX_PENDING, Resolver, TIMEOUT, has_single_label, read_frame, write_frame};
use crate::answer::put_servfail;
use crate::client_networks::QueryArrival;
use crate::socket_pool::open_beside;
use crate::upstream::DOCKER_DNS;
use crate::wire::{RCODE, Transport, rcode};

/// Maximum number of pending queries that wait for the daemon: three quarters of a client's share.
/// Further ones are dropped, so that there is always room for queries that Docker's server can
/// answer.
const MAX_WAITING: usize = MAX_PENDING / 2 * 3 / 4;
/// Maximum length of a datagram, in bytes.
const MAX_DATAGRAM: usize = 4096;

/// Answers on a container's UDP socket or TCP listener until `stop` completes. The daemon is
/// expected back within `expected_within`.
///
/// # Errors
/// If the socket fails.
pub async fn serve(
    socket: OwnedFd,
    expected_within: Duration,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let relay = DockerRelay::new(socket.try_clone()?.into(), expected_within)?;
    super::serve(socket.into(), relay, stop).await
}

/// Resolves with Docker's server, or with the daemon once that is back.
struct DockerRelay {
    socket: Socket,
    address: SocketAddr,
    /// Time after which queries no longer wait for the daemon.
    deadline: Instant,
    waiting: Semaphore,
}

impl Resolver for DockerRelay {
    fn admits(&self, _: &QueryArrival) -> bool {
        // Only the container can reach its socket.
        true
    }

    async fn resolve(
        &self,
        query: &[u8],
        _: Transport,
        daemon_is_back: &watch::Sender<bool>,
    ) -> io::Result<Vec<u8>> {
        if has_single_label(query) && self.wait_for(daemon_is_back).await? {
            return self.ask(self.address, query).await;
        }

        let mut response = self.ask(DOCKER_DNS.into(), query).await?;
        let code = response.get(3).map(|flags| u16::from(*flags) & RCODE);
        if code == Some(rcode::OK) {
            return Ok(response);
        }

        if self.wait_for(daemon_is_back).await? {
            return self.ask(self.address, query).await;
        }

        put_servfail(query, &mut response);
        Ok(response)
    }
}

impl DockerRelay {
    fn new(socket: Socket, expected_within: Duration) -> io::Result<Self> {
        let address = socket.local_addr()?.as_socket();
        Ok(Self {
            address: address.ok_or(io::ErrorKind::InvalidInput)?,
            socket,
            deadline: Instant::now() + expected_within,
            waiting: Semaphore::new(MAX_WAITING),
        })
    }

    /// Returns whether the daemon has come back in time.
    async fn wait_for(&self, daemon_is_back: &watch::Sender<bool>) -> io::Result<bool> {
        let _place = self.waiting.try_acquire().map_err(io::Error::other)?;
        let mut is_back = daemon_is_back.subscribe();
        let returned = is_back.wait_for(|is_back| *is_back);
        Ok(timeout_at(self.deadline, returned).await.is_ok())
    }

    /// Sends a query to a server in the container, over the transport that its client used.
    async fn ask(&self, server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        let kind = self.socket.r#type()?;
        let socket = open_beside(&self.socket, kind).await?;

        let exchange = async {
            if kind == Type::STREAM {
                let mut stream = TcpSocket::from_std_stream(socket.into())
                    .connect(server)
                    .await?;
                write_frame(&mut stream, query).await?;
                return read_frame(&mut stream).await;
            }

            let socket = UdpSocket::from_std(socket.into())?;
            socket.connect(server).await?;
            socket.send(query).await?;
            let mut response = Vec::with_capacity(MAX_DATAGRAM);
            socket.recv_buf(&mut response).await?;
            Ok(response)
        };

        timeout(TIMEOUT, exchange).await?
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};
    use weave_testkit::{in_new_netns, run};

    use super::*;

    const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x02db\0\0\x01\0\x01";

    fn response(code: u16) -> Vec<u8> {
        [&QUERY[..2], &(0x8180 | code).to_be_bytes(), &QUERY[4..]].concat()
    }

    async fn check_both_transports() -> io::Result<()> {
        let address = "127.0.0.12:5353";
        tokio::spawn(serve(
            std::net::UdpSocket::bind(address)?.into(),
            Duration::ZERO,
            std::future::pending(),
        ));
        tokio::spawn(serve(
            TcpListener::bind(address).await?.into_std()?.into(),
            Duration::ZERO,
            std::future::pending(),
        ));

        let docker_udp = UdpSocket::bind(DOCKER_DNS).await?;
        let docker_tcp = TcpListener::bind(DOCKER_DNS).await?;

        for (given, expected) in [(rcode::OK, rcode::OK), (rcode::NXDOMAIN, rcode::SERVFAIL)] {
            let mut datagram = [0; 512];
            let client = UdpSocket::bind("127.0.0.1:0").await?;
            client.send_to(QUERY, address).await?;
            let (_, relay) = docker_udp.recv_from(&mut datagram).await?;
            docker_udp.send_to(&response(given), relay).await?;
            client.recv(&mut datagram).await?;
            assert_eq!(u16::from(datagram[3]) & RCODE, expected);

            let mut client = TcpStream::connect(address).await?;
            write_frame(&mut client, QUERY).await?;
            let (mut relay, _) = docker_tcp.accept().await?;
            assert_eq!(read_frame(&mut relay).await?, QUERY);
            write_frame(&mut relay, &response(given)).await?;
            assert_eq!(
                u16::from(read_frame(&mut client).await?[3]) & RCODE,
                expected
            );
        }
        Ok(())
    }

    /// Short names are not passed to Docker's server, which doesn't even exist here.
    async fn check_wait_for_daemon() -> io::Result<()> {
        let socket = std::net::UdpSocket::bind("127.0.0.12:0")?;
        socket.set_nonblocking(true)?;
        let relay = DockerRelay::new(socket.try_clone()?.into(), Duration::from_secs(600))?;
        let daemon_is_back = watch::Sender::new(false);

        let daemon = async {
            daemon_is_back.send_replace(true);
            let socket = UdpSocket::from_std(socket)?;
            let (_, client) = socket.recv_from(&mut [0; 512]).await?;
            socket.send_to(&response(rcode::NXDOMAIN), client).await
        };

        let (answer, _) = tokio::try_join!(
            relay.resolve(QUERY, Transport::Udp, &daemon_is_back),
            daemon
        )?;
        assert_eq!(answer, response(rcode::NXDOMAIN));
        Ok(())
    }

    #[test]
    #[ignore = "needs root"]
    fn dockers_answers_are_relayed_but_only_the_daemon_denies_a_name() {
        in_new_netns(|| {
            run("ip", "link set lo up");
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(check_wait_for_daemon()).unwrap();
            runtime.block_on(check_both_transports()).unwrap();
        });
    }
}
