//! DNS over TCP (RFC 7766): several queries per connection, answered out of order.
//!
//! `serve` accepts connections, and runs one task for each. That task answers local names at once,
//! and keeps reading while earlier queries wait for upstream servers.

use std::collections::VecDeque;
use std::io;
use std::mem::offset_of;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener as StdListener};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use weave_names::containers::DnsClient;
use weave_os::sockopt;

use super::answer::{QueryVerdict, ResponseBuilder, put_servfail};
use super::batch::MAX_QUERY;
use super::cache::{put_answer, put_key};
use super::client_networks::QueryArrival;
use super::delayed::{self, DnsRequest};
use super::quota::Quota;
use super::server::DnsServerState;
use super::udp::forward_one;
use super::upstream::Upstream;
use crate::wire::Transport;

/// Maximum number of connections, of which one client gets at most half. Further connections are
/// closed at once.
const MAX_CONNECTIONS: usize = 256;
/// Maximum number of connections to a server inside a container, which has only that one client.
const MAX_CONNECTIONS_IN_CONTAINER: usize = 64;
/// Time after which a connection without a complete query is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a client has to accept a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of queries per connection that wait for upstream servers. Reading continues when
/// one is answered.
const MAX_PENDING: usize = 16;
/// Pause after a failed `accept`, for example because no file descriptors are left.
const PAUSE: Duration = Duration::from_millis(100);

/// Binds the TCP socket.
pub(crate) fn bind(listen: SocketAddrV4) -> io::Result<StdListener> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    sockopt::set_freebind(&socket)?;
    socket.bind(&listen.into())?;
    socket.listen(128)?;
    Ok(socket.into())
}

/// Accepts connections. Aborting this task closes all of them.
pub(crate) async fn serve(shared: Arc<DnsServerState>, listener: TcpListener) {
    let quota = Quota::new(if shared.is_in_container() {
        MAX_CONNECTIONS_IN_CONTAINER
    } else {
        MAX_CONNECTIONS
    });
    let mut connections = JoinSet::new();

    loop {
        while connections.try_join_next().is_some() {}
        shared.wait_for_budget().await;

        match shared.charge(listener.accept()).await {
            Ok((stream, SocketAddr::V4(from))) => {
                let Some(slot) = quota.acquire(*from.ip()) else {
                    continue;
                };
                let shared = shared.clone();
                connections.spawn(async move {
                    #[expect(clippy::let_underscore_must_use, reason = "the error concerns only the client, which sees the connection close")]
let _ = shared
                        .charge(serve_connection(&shared, stream, *from.ip()))
                        .await;
                    drop(slot);
                });
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot accept a DNS connection");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

async fn serve_connection(
    shared: &DnsServerState,
    mut stream: TcpStream,
    from: Ipv4Addr,
) -> io::Result<()> {
    #[expect(clippy::let_underscore_must_use, reason = "this only affects latency")]
    let _ = stream.set_nodelay(true);
    let arrival = arrival_of(&stream, from)?;
    shared.wait_until_identified().await;

    let mut builder =
        ResponseBuilder::new(shared.local.clone(), StdRng::seed_from_u64(rand::random()));
    let mut waiting = FuturesUnordered::new();
    let mut read = Vec::new();
    let mut is_open = true;
    let mut until = Instant::now() + IDLE_TIMEOUT;

    loop {
        shared.wait_for_budget().await;

        let mut ready = VecDeque::new();
        while waiting.len() < MAX_PENDING
            && let Some(request) = take_frame(&mut read)?
        {
            until = Instant::now() + IDLE_TIMEOUT;

            let mut out = Vec::new();
            let client = shared.identify(&arrival);
            let verdict = shared.answer(
                &mut builder,
                &request,
                &shared.zone.read(),
                client,
                &arrival,
                &mut out,
            );
            shared.counters.count(verdict);

            let request = DnsRequest {
                message: request,
                arrival,
            };
            match verdict {
                QueryVerdict::Forward => {
                    let upstream = shared.upstream(builder.bypasses_docker);
                    waiting.push(Either::Left(resolve_upstream(
                        shared,
                        upstream,
                        client.querier,
                        request,
                    )));
                }
                QueryVerdict::Delay => {
                    waiting.push(Either::Right(delayed::answer(shared, request)))
                }
                QueryVerdict::Ignore => return Ok(()),
                _ => ready.push_back(out),
            }
        }

        let answer = if !ready.is_empty() {
            ready.into_iter().flat_map(encode_frame).collect()
        } else if !is_open && waiting.is_empty() {
            return Ok(());
        } else {
            // A client that has closed its direction still reads the answers that it waits for.
            tokio::select! {
                Some(answer) = waiting.next() => encode_frame(answer),
                count = stream.read_buf(&mut read), if is_open && waiting.len() < MAX_PENDING => {
                    is_open = count? > 0;
                    continue;
                }
                () = sleep_until(until), if waiting.is_empty() => return Ok(()),
            }
        };

        timeout(WRITE_TIMEOUT, stream.write_all(&answer)).await??;
    }
}

/// Describes a connection on which nothing has been sent yet.
pub(crate) fn arrival_of(stream: &TcpStream, source: Ipv4Addr) -> io::Result<QueryArrival> {
    let destination = match stream.local_addr()?.ip() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    };

    Ok(QueryArrival {
        source,
        destination,
        interface: None,
        transport: Transport::Tcp,
        time: established_at(stream)?,
    })
}

/// Returns when a connection was established, which may be long before it was accepted. This uses
/// the time since data was last sent, so it only works before the first response.
fn established_at(stream: &TcpStream) -> io::Result<std::time::Instant> {
    /// Longest tick of the kernel's clock. The reported age can be too small by up to this much.
    const TICK: Duration = Duration::from_millis(10);

    let now = std::time::Instant::now();
    let silence = sockopt::tcp_info(stream, offset_of!(libc::tcp_info, tcpi_last_data_sent))?;
    let age = Duration::from_millis(silence.into()) + TICK;
    now.checked_sub(age)
        .ok_or(io::ErrorKind::InvalidData.into())
}

/// Returns the response of the cache or of an upstream server.
pub(crate) async fn resolve_upstream(
    shared: &DnsServerState,
    upstream: &Arc<Upstream>,
    querier: DnsClient,
    request: DnsRequest,
) -> Vec<u8> {
    let DnsRequest {
        message: request,
        arrival: QueryArrival {
            source, transport, ..
        },
    } = request;

    let mut key = Vec::new();
    let mut out = Vec::new();
    if !put_key(&request, transport, &mut key) {
        return out;
    }

    match upstream.cached(&key) {
        Some((answer, age)) => {
            put_answer(&answer, &request, age, &mut out);
            shared.counters.count(QueryVerdict::Cached);
        }
        None => match shared.pending.acquire(source) {
            Some(slot) => {
                forward_one(
                    shared,
                    upstream,
                    key.into(),
                    &request,
                    slot,
                    transport,
                    &mut out,
                )
                .await
            }
            None => {
                put_servfail(&request, &mut out);
                shared.counters.count(QueryVerdict::Refused);
            }
        },
    }

    let client = shared.zone.read().containers.weave_address_of(querier);
    shared.egress.record(client, &request, &out);
    out
}

/// Removes the next complete query from the bytes read so far; `None` if more bytes are needed.
///
/// Fails for a query of more than [`MAX_QUERY`] bytes. Each container has its own connections, and
/// could otherwise fill the daemon's memory with queries that wait.
fn take_frame(read: &mut Vec<u8>) -> io::Result<Option<Vec<u8>>> {
    let Some((prefix, rest)) = read.split_first_chunk() else {
        return Ok(None);
    };

    let length = usize::from(u16::from_be_bytes(*prefix));
    if length > MAX_QUERY {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let frame = rest.get(..length).map(<[u8]>::to_vec);
    if frame.is_some() {
        read.drain(..prefix.len() + length);
    }

    Ok(frame)
}

fn encode_frame(answer: Vec<u8>) -> Vec<u8> {
    // No DNS message is longer than 65,535 bytes.
    let length = u16::try_from(answer.len()).unwrap_or(u16::MAX);
    let mut out = length.to_be_bytes().to_vec();
    out.extend(answer.into_iter().take(length.into()));
    out
}
