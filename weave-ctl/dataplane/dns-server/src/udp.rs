//! DNS over UDP.
//!
//! A `Responder` reads queries in batches, and answers local and cached names at once. It runs on a
//! dedicated thread for the host's addresses, and in a task for each container. Every other query
//! becomes a `DeferredQuery`, which `forward` resolves in a task of its own.

use std::io::{self, PipeReader};
use std::net::{IpAddr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd as _, AsRawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use weave_os::sockopt;

use super::answer::{LocalDomain, QueryVerdict, ResponseBuilder, put_servfail};
use super::batch::{DatagramBatch, DatagramEndpoints, MAX_BATCH, send};
use super::cache::{put_answer, put_key};
use super::delayed::{self, DnsRequest};
use super::quota::QuotaSlot;
use super::server::DnsServerState;
use super::upstream::Upstream;
use crate::wire::Transport;

/// Maximum number of REFUSED responses per second. Without a limit, an attacker could forge the
/// source address of queries to flood a victim with responses.
const MAX_REFUSALS: u32 = 100;
/// Pause after a socket error, in case the error is permanent.
const PAUSE: Duration = Duration::from_millis(20);

/// Query that cannot be answered at once.
pub(crate) enum DeferredQuery {
    Forward(ForwardedQuery),
    Delay(DatagramEndpoints, DnsRequest, QuotaSlot),
}

/// Query that upstream servers have to answer.
pub(crate) struct ForwardedQuery {
    endpoints: DatagramEndpoints,
    key: Box<[u8]>,
    request: Box<[u8]>,
    slot: QuotaSlot,
    bypasses_docker: bool,
    /// An address of the container that asks.
    container: Option<IpAddr>,
}

/// Binds the UDP socket, which reports the interface and the destination of each query.
pub(crate) fn bind(listen: SocketAddrV4) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    sockopt::set(&socket, libc::IPPROTO_IP, libc::IP_PKTINFO, 1)?;
    sockopt::set_freebind(&socket)?;
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

/// Answers queries on a socket until the other end of `stopped` is closed. The socket stays usable
/// for the next daemon.
pub(crate) fn serve(
    shared: &DnsServerState,
    socket: &UdpSocket,
    stopped: &PipeReader,
    jobs: &mpsc::Sender<DeferredQuery>,
) {
    let mut responder = Responder::new(shared.local.clone());
    while wait_for_query(socket, stopped) {
        match responder.batch.receive(socket) {
            Ok(()) => responder.answer(shared, socket, jobs),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                // Example: the network device is down. The pause keeps a permanent error from using
                // a whole CPU.
                tracing::debug!(%error, "cannot receive DNS queries");
                std::thread::sleep(PAUSE);
            }
        }
    }
}

/// Waits until the socket may be readable. Returns false if the thread has to stop.
fn wait_for_query(socket: &UdpSocket, stopped: &PipeReader) -> bool {
    let mut polled = [socket.as_fd(), stopped.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    #[expect(
        clippy::let_underscore_must_use,
        reason = "after an interruption the caller finds nothing to read, and waits again"
    )]
    let _ = poll(&mut polled, PollTimeout::NONE);
    let [_, stop] = polled;
    stop.any() == Some(false)
}

/// Answers queries on a socket with little traffic, as a task without a thread of its own. Ends
/// when aborted.
pub(crate) async fn serve_task(
    shared: Arc<DnsServerState>,
    socket: Arc<tokio::net::UdpSocket>,
    jobs: mpsc::Sender<DeferredQuery>,
) {
    loop {
        shared.wait_for_budget().await;

        if socket.readable().await.is_ok() {
            shared.wait_until_identified().await;
        }

        let answered = socket.async_io(Interest::READABLE, || {
            let mut responder = shared.responder.lock();
            responder.batch.receive(&*socket)?;
            responder.answer(&shared, &*socket, &jobs);
            Ok(())
        });
        if let Err(error) = shared.charge(answered).await {
            tracing::debug!(%error, "cannot receive DNS queries in a container");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Buffers for a batch of queries and their responses.
pub(crate) struct Responder {
    builder: ResponseBuilder<StdRng>,
    batch: DatagramBatch,
    responses: Vec<Vec<u8>>,
    endpoints: Vec<DatagramEndpoints>,
    key: Vec<u8>,
    refusals: RefusalLimit,
}

impl Responder {
    /// Creates buffers for a server that answers for this domain.
    pub fn new(local: LocalDomain) -> Self {
        Self {
            builder: ResponseBuilder::new(local, StdRng::seed_from_u64(rand::random())),
            batch: DatagramBatch::default(),
            responses: vec![Vec::new(); MAX_BATCH],
            endpoints: Vec::with_capacity(MAX_BATCH),
            key: Vec::new(),
            refusals: RefusalLimit {
                since: Instant::now(),
                count: 0,
            },
        }
    }

    /// Answers the queries received last, or hands them over for upstream servers.
    fn answer(
        &mut self,
        shared: &DnsServerState,
        socket: &impl AsRawFd,
        jobs: &mpsc::Sender<DeferredQuery>,
    ) {
        let Self {
            builder,
            batch,
            responses,
            endpoints,
            key,
            refusals,
        } = self;

        endpoints.clear();
        let mut buffers = responses.iter_mut();
        let mut next_buffer = buffers.next();
        let zone = shared.zone.read();

        for (from, arrival, request) in batch.queries() {
            let Some(out) = next_buffer.as_deref_mut() else {
                break;
            };

            let client = shared.identify(&arrival);
            let verdict = shared.answer(builder, request, &zone, client, &arrival, out);
            shared.counters.count(verdict);
            if verdict == QueryVerdict::Refused && !refusals.allow() {
                out.clear();
            }

            if verdict == QueryVerdict::Delay {
                let request = DnsRequest {
                    message: request.into(),
                    arrival,
                };
                defer_until_ready(shared, jobs, from, request);
            }

            if verdict == QueryVerdict::Forward && put_key(request, Transport::Udp, key) {
                let bypasses_docker = builder.bypasses_docker;
                let container = zone.containers.weave_address_of(client.querier);
                match shared.upstream(bypasses_docker).cached(key) {
                    Some((answer, age)) => {
                        put_answer(&answer, request, age, out);
                        shared.egress.record(container, request, out);
                        shared.counters.count(QueryVerdict::Cached);
                    }
                    None => {
                        let slot = shared.pending.acquire(*from.client.ip());
                        let job = slot.map(|slot| ForwardedQuery {
                            endpoints: from,
                            key: key.as_slice().into(),
                            request: request.into(),
                            slot,
                            bypasses_docker,
                            container,
                        });
                        let is_queued = job
                            .is_some_and(|job| jobs.try_send(DeferredQuery::Forward(job)).is_ok());
                        if !is_queued {
                            put_servfail(request, out);
                            shared.counters.count(QueryVerdict::Refused);
                        }
                    }
                }
            }

            if !out.is_empty() {
                endpoints.push(from);
                next_buffer = buffers.next();
            }
        }

        drop(zone);
        send(socket, endpoints, responses);
    }
}

/// Queues a query that cannot be answered yet. Drops it if its client has too many waiting already.
fn defer_until_ready(
    shared: &DnsServerState,
    jobs: &mpsc::Sender<DeferredQuery>,
    from: DatagramEndpoints,
    request: DnsRequest,
) {
    match shared.delayed.acquire(request.arrival.source) {
        // The queue has room for as many queries as there are slots, so it is never full.
        Some(slot) => drop(jobs.try_send(DeferredQuery::Delay(from, request, slot))),
        None => shared.counters.count(QueryVerdict::Refused),
    }
}

/// Rate limit for REFUSED responses.
struct RefusalLimit {
    /// Start of the current second.
    since: Instant,
    /// Number of refusals in the current second.
    count: u32,
}

impl RefusalLimit {
    /// Counts a refusal. Returns false if the limit for this second is exceeded.
    fn allow(&mut self) -> bool {
        if self.since.elapsed() >= Duration::from_secs(1) {
            self.since = Instant::now();
            self.count = 0;
        }

        self.count += 1;
        self.count <= MAX_REFUSALS
    }
}

impl DeferredQuery {
    /// Returns the addresses of the query's client and server, and its response.
    async fn run(self, shared: &DnsServerState) -> (DatagramEndpoints, Vec<u8>) {
        match self {
            Self::Delay(endpoints, request, _slot) => {
                (endpoints, delayed::answer(shared, request).await)
            }
            Self::Forward(query) => {
                let mut out = Vec::new();
                let upstream = shared.upstream(query.bypasses_docker);
                forward_one(
                    shared,
                    upstream,
                    query.key,
                    &query.request,
                    query.slot,
                    Transport::Udp,
                    &mut out,
                )
                .await;
                shared.egress.record(query.container, &query.request, &out);
                (query.endpoints, out)
            }
        }
    }
}

/// Resolves the queries that have to wait, and sends the responses.
pub async fn forward<S: AsRawFd + Send + Sync + 'static>(
    shared: Arc<DnsServerState>,
    socket: Arc<S>,
    mut jobs: mpsc::Receiver<DeferredQuery>,
) {
    let mut waiting = JoinSet::new();
    loop {
        tokio::select! {
            job = jobs.recv() => {
                let Some(job) = job else { return };
                let shared = shared.clone();
                let socket = socket.clone();
                waiting.spawn(async move {
                    let (endpoints, out) = shared.charge(job.run(&shared)).await;
                    if !out.is_empty() {
                        send(&*socket, &[endpoints], &[out]);
                    }
                });
            }
            Some(_) = waiting.join_next() => {}
        }
    }
}

/// Resolves one query through upstream servers and writes the response to `out`: SERVFAIL if no
/// server answers.
pub(crate) async fn forward_one(
    shared: &DnsServerState,
    upstream: &Arc<Upstream>,
    key: Box<[u8]>,
    request: &[u8],
    slot: QuotaSlot,
    transport: Transport,
    out: &mut Vec<u8>,
) {
    match upstream.resolve(key, request, slot, transport).await {
        Some(answer) => {
            put_answer(&answer, request, 0, out);
            shared.counters.count(QueryVerdict::Forwarded);
        }
        None => {
            put_servfail(request, out);
            shared.counters.count(QueryVerdict::Failed);
        }
    }
}
