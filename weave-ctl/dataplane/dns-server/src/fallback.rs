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
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use socket2::Type;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::answer::put_servfail;
use super::batch::MAX_QUERY;
use super::socket_pool::open_beside;
use super::upstream::DOCKER_DNS;
use super::wire::{HEADER, RCODE, rcode};

/// Maximum number of unanswered queries, or of TCP connections, of one container.
pub(crate) const MAX_PENDING: usize = 256;
/// Maximum number of pending queries that wait for the daemon. Further ones are dropped, so that
/// there is always room for queries that Docker's server can answer.
const MAX_WAITING: usize = 192;
/// How long a server may take to answer, and a TCP client to send or receive.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a datagram, in bytes.
const MAX_DATAGRAM: usize = 4096;

/// Answers on a container's UDP socket until `stop` completes, which means that the daemon reads
/// the socket again. The daemon is expected back within `expected_within`.
///
/// # Errors
/// If the socket fails.
pub async fn serve_udp(
    socket: std::net::UdpSocket,
    expected_within: Duration,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let relay = FallbackRelay::new(socket.as_fd().try_clone_to_owned()?, expected_within)?;
    let socket = Arc::new(UdpSocket::from_std(socket)?);

    let next = || async {
        let mut query = Vec::with_capacity(MAX_DATAGRAM);
        let (_, client) = socket.recv_buf_from(&mut query).await?;
        let socket = Arc::clone(&socket);
        let relay = Arc::clone(&relay);
        Ok(async move {
            socket
                .send_to(&relay.resolve(&query).await?, client)
                .await
                .map(drop)
        })
    };

    relay.serve(next, stop).await
}

/// Like [`serve_udp`], for a container's TCP listener.
///
/// # Errors
/// If the socket fails.
pub async fn serve_tcp(
    listener: std::net::TcpListener,
    expected_within: Duration,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let relay = FallbackRelay::new(listener.as_fd().try_clone_to_owned()?, expected_within)?;
    let listener = TcpListener::from_std(listener)?;

    let next = || async {
        Ok(serve_connection(
            listener.accept().await?.0,
            Arc::clone(&relay),
        ))
    };
    relay.serve(next, stop).await
}

async fn serve_connection(mut client: TcpStream, relay: Arc<FallbackRelay>) -> io::Result<()> {
    while !*relay.daemon_is_back.borrow() {
        let query = timeout(TIMEOUT, read_query(&mut client)).await??;
        let response = relay.resolve(&query).await?;
        timeout(TIMEOUT, write_frame(&mut client, &response)).await??;
    }
    Ok(())
}

/// State that the queries on one socket share.
struct FallbackRelay {
    socket: socket2::Socket,
    address: SocketAddr,
    /// Time after which queries no longer wait for the daemon.
    deadline: Instant,
    daemon_is_back: watch::Sender<bool>,
    waiting: Semaphore,
}

impl FallbackRelay {
    fn new(socket: OwnedFd, expected_within: Duration) -> io::Result<Arc<Self>> {
        let socket = socket2::Socket::from(socket);
        Ok(Arc::new(Self {
            address: socket
                .local_addr()?
                .as_socket()
                .ok_or(io::ErrorKind::InvalidInput)?,
            socket,
            deadline: Instant::now() + expected_within,
            daemon_is_back: watch::Sender::new(false),
            waiting: Semaphore::new(MAX_WAITING),
        }))
    }

    /// Runs the jobs that `next` yields, a limited number at a time.
    async fn serve<Next, Job>(
        &self,
        next: impl Fn() -> Next,
        stop: impl Future<Output = ()>,
    ) -> io::Result<()>
    where
        Next: Future<Output = io::Result<Job>>,
        Job: Future<Output = io::Result<()>> + Send + 'static,
    {
        let mut stop = std::pin::pin!(stop);
        let mut jobs = JoinSet::new();

        loop {
            tokio::select! {
                biased;
                () = &mut stop => break,
                Some(_) = jobs.join_next() => {}
                job = next(), if jobs.len() < MAX_PENDING => drop(jobs.spawn(job?)),
            }
        }

        self.daemon_is_back.send_replace(true);
        jobs.detach_all();
        Ok(())
    }

    async fn resolve(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        if has_single_label(query) && self.wait_for_daemon().await? {
            return self.ask(self.address, query).await;
        }

        let mut response = self.ask(DOCKER_DNS.into(), query).await?;
        let code = response.get(3).map(|flags| u16::from(*flags) & RCODE);
        if code == Some(rcode::OK) {
            return Ok(response);
        }

        if self.wait_for_daemon().await? {
            return self.ask(self.address, query).await;
        }

        put_servfail(query, &mut response);
        Ok(response)
    }

    /// Returns whether the daemon has come back in time.
    async fn wait_for_daemon(&self) -> io::Result<bool> {
        let _place = self.waiting.try_acquire().map_err(io::Error::other)?;
        let mut is_back = self.daemon_is_back.subscribe();
        Ok(
            timeout_at(self.deadline, is_back.wait_for(|is_back| *is_back))
                .await
                .is_ok(),
        )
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

pub(crate) fn has_single_label(query: &[u8]) -> bool {
    let after_first = query
        .get(HEADER)
        .and_then(|length| query.get(HEADER + 1 + usize::from(*length)));
    after_first == Some(&0)
}

/// Reads a message with its length prefix (RFC 1035, 4.2.2).
async fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    read_at_most(stream, u16::MAX.into()).await
}

/// As [`read_frame`], for a message from a client, whose length is limited.
pub(crate) async fn read_query(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    read_at_most(stream, MAX_QUERY).await
}

async fn read_at_most(stream: &mut TcpStream, max_length: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > max_length {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;

    Ok(message)
}

pub(crate) async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::{in_new_netns, run};

    use super::*;

    const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x02db\0\0\x01\0\x01";

    fn response(code: u16) -> Vec<u8> {
        [&QUERY[..2], &(0x8180 | code).to_be_bytes(), &QUERY[4..]].concat()
    }

    async fn check_both_transports() -> io::Result<()> {
        let address = "127.0.0.12:5353";
        tokio::spawn(serve_udp(
            std::net::UdpSocket::bind(address)?,
            Duration::ZERO,
            std::future::pending(),
        ));
        tokio::spawn(serve_tcp(
            TcpListener::bind(address).await?.into_std()?,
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
        let relay = FallbackRelay::new(socket.try_clone()?.into(), Duration::from_secs(600))?;

        let daemon = async {
            relay.daemon_is_back.send_replace(true);
            let socket = UdpSocket::from_std(socket)?;
            let (_, client) = socket.recv_from(&mut [0; 512]).await?;
            socket.send_to(&response(rcode::NXDOMAIN), client).await
        };

        let (answer, _) = tokio::try_join!(relay.resolve(QUERY), daemon)?;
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
