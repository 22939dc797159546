//! The DNS server of the standby process, which answers while the daemon doesn't (control.md 8.7).
//!
//! It reads the daemon's sockets, and limits the pending queries. A `Resolver` decides who is
//! served, and finds the answers: [`container`] inside a container, [`host`] at the host's
//! addresses. Once the daemon is back, the socket is no longer read, and the pending queries are
//! completed.

pub mod container;
pub mod host;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::batch::{self, DatagramBatch, MAX_QUERY};
use crate::client_networks::QueryArrival;
use crate::quota::{Quota, QuotaSlot};
use crate::tcp;
use crate::wire::{HEADER, Transport};

/// Maximum number of unanswered queries, or of TCP connections, on one socket. A single client gets
/// half of them.
const MAX_PENDING: usize = 512;
/// How long a server may take to answer, and a TCP client to send or receive.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Way to answer queries without the daemon.
trait Resolver: Send + Sync + 'static {
    /// Returns whether this client is served.
    fn admits(&self, arrival: &QueryArrival) -> bool;

    /// Returns the response to a query. After an error the client gets none.
    fn resolve(
        &self,
        query: &[u8],
        transport: Transport,
        daemon_is_back: &watch::Sender<bool>,
    ) -> impl Future<Output = io::Result<Vec<u8>>> + Send;
}

/// Answers on a UDP socket or a TCP listener until `stop` completes, which means that the daemon
/// reads the socket again.
async fn serve(
    socket: Socket,
    resolver: impl Resolver,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let server = Arc::new(FallbackServer {
        resolver,
        pending: Quota::new(MAX_PENDING),
        daemon_is_back: watch::Sender::new(false),
    });

    socket.set_nonblocking(true)?;
    let serving = async {
        if socket.r#type()? == Type::STREAM {
            server
                .serve_tcp(TcpListener::from_std(socket.into())?)
                .await
        } else {
            server.serve_udp(UdpSocket::from_std(socket.into())?).await
        }
    };
    let ended = tokio::select! {
        biased;
        () = stop => Ok(()),
        failed = serving => failed,
    };

    server.daemon_is_back.send_replace(true);
    ended
}

/// State that the queries on one socket share.
struct FallbackServer<R> {
    resolver: R,
    pending: Arc<Quota>,
    daemon_is_back: watch::Sender<bool>,
}

impl<R: Resolver> FallbackServer<R> {
    async fn serve_udp(self: &Arc<Self>, socket: UdpSocket) -> io::Result<()> {
        let socket = Arc::new(socket);
        let mut received = DatagramBatch::default();

        loop {
            socket
                .async_io(Interest::READABLE, || received.receive(&*socket))
                .await?;

            for (endpoints, arrival, query) in received.queries() {
                let Some(slot) = self.admit(&arrival) else {
                    continue;
                };

                let server = Arc::clone(self);
                let socket = Arc::clone(&socket);
                let query = query.to_vec();
                tokio::spawn(async move {
                    if let Ok(response) = server.resolve(&query, Transport::Udp).await {
                        batch::send(&*socket, &[endpoints], &[response]);
                    }
                    drop(slot);
                });
            }

            // This thread also answers Docker, so yield in case queries keep arriving.
            tokio::task::yield_now().await;
        }
    }

    async fn serve_tcp(self: &Arc<Self>, listener: TcpListener) -> io::Result<()> {
        loop {
            let (stream, from) = listener.accept().await?;
            if let IpAddr::V4(client) = from.ip()
                && let Ok(arrival) = tcp::arrival_of(&stream, client)
                && let Some(slot) = self.admit(&arrival)
            {
                tokio::spawn(Arc::clone(self).serve_connection(stream, slot));
            }
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        mut client: TcpStream,
        _slot: QuotaSlot,
    ) -> io::Result<()> {
        while !*self.daemon_is_back.borrow() {
            let query = timeout(TIMEOUT, read_query(&mut client)).await??;
            let response = self.resolve(&query, Transport::Tcp).await?;
            timeout(TIMEOUT, write_frame(&mut client, &response)).await??;
        }
        Ok(())
    }

    /// Takes a slot in the quota. Returns `None` if the client is not served, or has its share.
    fn admit(&self, arrival: &QueryArrival) -> Option<QuotaSlot> {
        if !self.resolver.admits(arrival) {
            return None;
        }
        self.pending.acquire(arrival.source)
    }

    async fn resolve(&self, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        self.resolver
            .resolve(query, transport, &self.daemon_is_back)
            .await
    }
}

fn has_single_label(query: &[u8]) -> bool {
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
async fn read_query(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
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

async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}
