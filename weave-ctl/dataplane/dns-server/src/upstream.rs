//! Client for upstream DNS servers: selects servers, retries, and validates responses (control.md
//! 2.4).
//!
//! Servers are asked in their order, because often only the first knows a company's internal names.
//! The next one is asked after a failure, or a wait. For a server that has recently been silent
//! that wait is short, so a dead one barely delays clients.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use socket2::Type;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;
use weave_names::search::SearchList;

use super::cache::{Key, ResponseCache};
use super::client_networks::BridgeAddresses;
use super::quota::QuotaSlot;
use super::resolv::ResolvConf;
use super::socket_pool::SocketPool;
use super::wire::{self, DnsMessageReader, Query, Question, Transport, rcode};

/// Time that a server has to answer before the next one is asked too.
const HEAD_START: Duration = Duration::from_secs(2);
/// Head start of a server that has recently failed to answer. It is long enough for a nearby server
/// to show that it is back.
const SHORT_HEAD_START: Duration = Duration::from_millis(150);
/// Time for which a silent server gets the short head start.
const SILENT_FOR: Duration = Duration::from_secs(30);
/// Time before each repeated query once all servers have been asked, as datagrams may be lost.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of repeated queries.
const MAX_RETRIES: usize = 2;
/// Timeout for connecting and sending over TCP.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a UDP response, in bytes.
const MAX_UDP: usize = 65_535;

/// Docker's DNS server inside containers on user-defined networks.
pub const DOCKER_DNS: SocketAddrV4 = SocketAddrV4::new(weave_types::EMBEDDED_DNS, 53);
/// Address of Weave's DNS server inside such containers. Its queries to Docker's server leave from
/// this address too, which distinguishes them from queries of the container.
pub const IN_CONTAINER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);

/// Source of the upstream servers' addresses.
pub(crate) enum ServerSource {
    /// File in the format of resolv.conf(5), and the port of the servers; no file means no servers.
    File(Option<PathBuf>, u16),
    /// Docker's server in the container to which this socket belongs.
    Docker(Arc<UdpSocket>),
    /// These servers.
    Fixed(Vec<SocketAddr>),
}

/// Response from an upstream server; `None` if none has answered.
pub(crate) type Reply = Option<Arc<[u8]>>;

/// Client for upstream servers.
pub(crate) struct Upstream {
    resolv: Mutex<ResolvConf>,
    timeout: Duration,
    /// Response cache; `None` for the servers of a single container. Docker's server gives its
    /// records a TTL of ten minutes although they change sooner, so they must not be cached.
    cache: Option<Mutex<ResponseCache>>,
    sockets: SocketPool,
    started: Instant,
    in_progress: Mutex<HashMap<Key, watch::Receiver<Option<Reply>>>>,
    /// Servers that failed to answer before a later server did, and when that first happened.
    silent: Mutex<HashMap<SocketAddr, Instant>>,
}

/// One transmission of a query.
#[derive(Clone, Copy)]
struct QueryAttempt {
    server: SocketAddr,
    /// Time until the next attempt.
    pause: Duration,
    /// Whether all servers have been asked before.
    is_retry: bool,
}

impl Upstream {
    /// Creates a client. The servers have `timeout` to answer.
    pub fn new(source: ServerSource, timeout: Duration) -> Self {
        let cache = matches!(source, ServerSource::File(..)).then(Mutex::default);
        let (resolv, sockets) = match source {
            ServerSource::File(path, port) => (ResolvConf::new(path, port), SocketPool::default()),
            ServerSource::Fixed(servers) => (ResolvConf::fixed(servers), SocketPool::default()),
            ServerSource::Docker(at) => (
                ResolvConf::fixed(vec![DOCKER_DNS.into()]),
                SocketPool::in_container(at),
            ),
        };

        Self {
            resolv: Mutex::new(resolv),
            timeout,
            cache,
            sockets,
            started: Instant::now(),
            in_progress: Mutex::default(),
            silent: Mutex::default(),
        }
    }

    /// Returns the time that the servers have to answer.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a client of other servers at port 53, with the same timeout and an empty cache.
    pub(crate) fn with_servers(&self, addresses: &[IpAddr]) -> Self {
        let servers = addresses
            .iter()
            .map(|ip| SocketAddr::new(*ip, crate::server::PORT));
        Self::new(ServerSource::Fixed(servers.collect()), self.timeout())
    }

    /// Sets the addresses of this server; see [`ResolvConf::set_own_addresses`].
    pub(crate) fn set_own_addresses(&self, own: Vec<IpAddr>) {
        self.resolv.lock().set_own_addresses(own);
    }

    /// See [`ResolvConf::set_redirected_addresses`].
    pub(crate) fn set_redirected_addresses(&self, redirected: Vec<Ipv4Addr>) {
        self.resolv.lock().set_redirected_addresses(redirected);
    }

    /// Sets the container bridges on which responses are dropped as possibly forged, unless the
    /// queried server is behind that bridge.
    pub(crate) fn set_unchecked_bridges(&self, bridges: BridgeAddresses) {
        *self.sockets.unchecked_bridges.lock() = bridges;
    }

    /// Returns the current servers in the order of the file. Clears the cache if they have changed.
    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        let mut resolv = self.resolv.lock();
        let (servers, changed) = resolv.servers(Instant::now());
        let servers = servers.to_vec();
        drop(resolv);

        if changed {
            if let Some(cache) = &self.cache {
                cache.lock().clear();
            }
            tracing::debug!(?servers, "the upstream DNS servers have changed");
        }
        servers
    }

    /// Returns the current search list in the file.
    pub(crate) fn search_list(&self) -> SearchList {
        self.servers();
        self.resolv.lock().search.clone()
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_secs()
    }

    /// Returns a cached response and its age in seconds.
    pub(crate) fn cached(&self, key: &[u8]) -> Option<(Arc<[u8]>, u32)> {
        self.cache.as_ref()?.lock().get(key, self.now())
    }

    /// Resolves a query, or waits for the response to an identical one that is in progress. Uses
    /// TCP if the client does, as the response may be large. The quota slot stays taken until there
    /// is a response, even if the client disconnects.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        key: Key,
        request: &[u8],
        slot: QuotaSlot,
        transport: Transport,
    ) -> Reply {
        let (mut result, _slot) = self.start_query(key, request, slot, transport);
        let reply = result.wait_for(Option::is_some).await.ok()?;
        reply.clone().flatten()
    }

    /// Starts a query, and returns the receiver of its response. If an identical query is in
    /// progress already, returns the receiver of that query, and hands `slot` back.
    fn start_query(
        self: &Arc<Self>,
        key: Key,
        request: &[u8],
        slot: QuotaSlot,
        transport: Transport,
    ) -> (watch::Receiver<Option<Reply>>, Option<QuotaSlot>) {
        let mut in_progress = self.in_progress.lock();
        if let Some(running_query) = in_progress.get(&key) {
            return (running_query.clone(), Some(slot));
        }

        let (sender, result) = watch::channel(None);
        in_progress.insert(key.clone(), result.clone());
        drop(in_progress);

        let this = self.clone();
        let request = request.to_vec();
        // Runs as a task: the first client may disconnect while others wait for the same response.
        tokio::spawn(async move {
            let reply: Reply = this.query_servers(&request, transport).await.map(Arc::from);
            if let Some((answer, cache)) = reply.as_ref().zip(this.cache.as_ref()) {
                cache.lock().put(key.clone(), answer, this.now());
            }
            this.in_progress.lock().remove(&key);
            sender.send_replace(Some(reply));
            drop(slot);
        });
        (result, None)
    }

    /// Returns the attempts for one query, in their order.
    fn attempts(&self, transport: Transport) -> VecDeque<QueryAttempt> {
        let servers = self.servers();
        let mut silent = self.silent.lock();
        silent.retain(|_, since| since.elapsed() < SILENT_FOR);

        // Shorten the head start if necessary, so that even the last server is asked before the
        // timeout.
        let head_start =
            HEAD_START.min(self.timeout / u32::try_from(servers.len().max(1)).unwrap_or(u32::MAX));
        let mut attempts = VecDeque::new();

        for (position, &server) in servers.iter().enumerate() {
            let pauses = if position + 1 == servers.len() {
                vec![RETRY_INTERVAL]
            } else if silent.contains_key(&server) {
                vec![SHORT_HEAD_START]
            } else if transport == Transport::Tcp {
                vec![head_start]
            } else {
                // Send the query twice, so that one lost datagram doesn't hand it to the next
                // server.
                vec![head_start / 2; 2]
            };

            attempts.extend(pauses.into_iter().map(|pause| QueryAttempt {
                server,
                pause,
                is_retry: false,
            }));
        }

        // TCP retransmits by itself.
        if transport == Transport::Udp {
            attempts.extend(
                servers
                    .iter()
                    .cycle()
                    .take(MAX_RETRIES)
                    .map(|&server| QueryAttempt {
                        server,
                        pause: RETRY_INTERVAL,
                        is_retry: true,
                    }),
            );
        }

        attempts
    }

    /// Records that a server has answered, although those before it in `unanswered` have not.
    fn record_answer(&self, server: SocketAddr, unanswered: &[SocketAddr]) {
        let mut silent = self.silent.lock();
        silent.remove(&server);

        for overtaken in unanswered.iter().take_while(|earlier| **earlier != server) {
            silent.entry(*overtaken).or_insert_with(Instant::now);
        }
    }

    async fn ask(
        &self,
        server: SocketAddr,
        request: &[u8],
        transport: Transport,
    ) -> (SocketAddr, io::Result<Vec<u8>>) {
        let answer = match transport {
            Transport::Tcp => query_over_tcp(&self.sockets, server, request).await,
            Transport::Udp => query_over_udp(&self.sockets, server, request).await,
        };

        (server, answer)
    }

    /// Returns the first conclusive response (see [`is_conclusive`]), or else the first error
    /// response, or `None` if no server answers in time.
    pub(crate) async fn query_servers(
        &self,
        request: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let mut attempts = self.attempts(transport);
        let mut running = FuturesUnordered::new();
        let mut unanswered = Vec::new();
        let mut error_response = None;

        let mut next_at = tokio::time::Instant::now();
        let deadline = next_at + self.timeout;

        while !attempts.is_empty() || !running.is_empty() {
            tokio::select! {
                biased;
                Some(ended) = running.next() => {
                    let (server, answer): (SocketAddr, io::Result<Vec<u8>>) = ended;
                    if answer.as_deref().is_ok_and(is_conclusive) {
                        self.record_answer(server, &unanswered);
                        return answer.ok();
                    }

                    let is_latest = unanswered.last() == Some(&server);
                    unanswered.retain(|other| *other != server);
                    attempts.retain(|attempt| attempt.is_retry || attempt.server != server);

                    // After a failure the next server is asked at once. Retries keep their
                    // interval, and end once a server has answered.
                    match attempts.front() {
                        Some(next) if !next.is_retry && is_latest => next_at = tokio::time::Instant::now(),
                        Some(next) if next.is_retry && answer.is_ok() => attempts.clear(),
                        _ => {}
                    }
                    error_response = error_response.or(answer.ok());
                }
                () = wait_until(next_at), if !attempts.is_empty() => {
                    let Some(attempt) = attempts.pop_front() else { break };

                    running.push(self.ask(attempt.server, request, transport));
                    unanswered.push(attempt.server);
                    next_at += attempt.pause;
                }
                () = tokio::time::sleep_until(deadline) => break,
            }
        }

        error_response
    }
}

/// Sleeps until `time`, or returns at once if that has passed. Tokio's timer alone would wait for
/// the next full millisecond even then.
async fn wait_until(time: tokio::time::Instant) {
    if tokio::time::Instant::now() < time {
        tokio::time::sleep_until(time).await;
    }
}

/// Returns whether a response says something about the name. SERVFAIL, NOTIMP and REFUSED only
/// describe the server, so another server should be tried.
fn is_conclusive(answer: &[u8]) -> bool {
    let header = DnsMessageReader::new(answer).header();
    header.is_some_and(|header| {
        let code = header.flags & wire::RCODE;
        !matches!(code, rcode::SERVFAIL | rcode::NOTIMP | rcode::REFUSED)
    })
}

/// Returns true if a message is the response to the request that was sent with this ID.
fn is_response_to(message: &[u8], request: &[u8], id: u16) -> bool {
    let mut reader = DnsMessageReader::new(message);
    let Some(header) = reader
        .header()
        .filter(|header| header.id == id && header.flags & wire::QR != 0)
    else {
        return false;
    };
    if header.counts[0] == 0 {
        // Servers that could not parse the question do not repeat it.
        return header.flags & wire::RCODE != 0 && header.counts[1] == 0;
    }

    let asked = Query::read(request).ok().and_then(|query| query.question);
    let repeated = reader.question();
    asked.zip(repeated).is_some_and(|(asked, repeated)| {
        let same_name = asked.name.eq_ignore_ascii_case(repeated.name);
        header.counts[0] == 1 && same_name && type_and_class(&asked) == type_and_class(&repeated)
    })
}

/// Returns the bytes of a question that follow its name.
fn type_and_class<'a>(question: &Question<'a>) -> Option<&'a [u8]> {
    question.bytes.get(question.name.len()..)
}

/// Returns a copy of the request with a random ID, which makes responses harder to forge.
fn with_new_id(request: &[u8]) -> (u16, Vec<u8>) {
    let id: u16 = rand::random();
    let mut sent = request.to_vec();
    for (to, from) in sent.iter_mut().zip(id.to_be_bytes()) {
        *to = from;
    }
    (id, sent)
}

pub(crate) async fn query_over_udp(
    sockets: &SocketPool,
    server: SocketAddr,
    request: &[u8],
) -> io::Result<Vec<u8>> {
    let connected = sockets.get(server).await?;
    let (id, sent) = with_new_id(request);
    connected.socket.send(&sent).await?;

    let mut answer = Vec::with_capacity(MAX_UDP);
    loop {
        answer.clear();
        connected.socket.recv_buf(&mut answer).await?;
        if is_response_to(&answer, request, id) {
            sockets.put_back(connected);
            return Ok(answer);
        }
    }
}

pub(crate) async fn query_over_tcp(
    sockets: &SocketPool,
    server: SocketAddr,
    request: &[u8],
) -> io::Result<Vec<u8>> {
    let (id, sent) = with_new_id(request);
    let length = u16::try_from(sent.len()).map_err(|_| io::ErrorKind::InvalidInput)?;

    let dialled = timeout(CONNECT_TIMEOUT, async {
        let socket = sockets.open(server, Type::STREAM).await?;
        let socket = TcpSocket::from_std_stream(socket.into());
        let mut stream = socket.connect(server).await?;
        stream
            .write_all(&[&length.to_be_bytes()[..], &sent].concat())
            .await?;
        io::Result::Ok(stream)
    });
    let mut stream = dialled.await.map_err(|_| io::ErrorKind::TimedOut)??;

    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    if is_response_to(&answer, request, id) {
        Ok(answer)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}
