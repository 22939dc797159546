//! Engine of sleeve: starts and stops the worker threads that move frames between the TAP and UDP,
//! and carries out the requests of the daemon's event loop.
//!
//! `SleeveEngine` owns the TAP, the sockets and the threads. The event loop changes sessions and
//! tables by publishing a new snapshot, which the threads pick up. Heartbeats and probes are sent
//! directly, from the caller's thread.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, PipeReader, PipeWriter};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weave_paths::SessionId;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

use super::counters::{Counters, SleeveTraffic, ThreadCounters};
use super::esp_socket::{EspSockets, inherited_workers};
use super::frame_sender::FrameSender;
use super::incoming::IncomingHalf;
use super::macs::{Mac, MacLocation, SleeveMacTable};
use super::outgoing::OutgoingHalf;
use super::packet::{Df, special_df};
use super::peer::{SleevePeer, SleevePeers};
use super::probe::ProbePacket;
use super::send_queue::report_path_mtu;
use super::shared::{OnPathEvent, ThreadContext, WorkerSockets};
use super::snapshot::{SharedSnapshot, SnapshotReader, WorkerConnection};
use super::socket::{DualSocket, UdpMessage};
use super::tap::Tap;
use super::{
    FrameSource, PathState, Probe, SleeveConnection, SleeveRoute, SleeveTables, SpecialFrame,
};
use crate::traffic::TrafficMeter;

/// Settings of the engine.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of this host.
    pub own_name: PeerName,
    /// UDP port, the same on all peers.
    pub port: u16,
    /// Address to listen on, or `None` for all addresses.
    pub host: Option<IpAddr>,
    /// Name of the TAP.
    pub tap: String,
    /// Source of the forwarding decisions.
    pub source: FrameSource,
    /// Number of TAP queues, each with a thread. At least one, and as many as the previous daemon
    /// had.
    pub workers: usize,
    /// Whether packets get the DSCP of their frames.
    pub copy_dscp: bool,
}

/// Learnt MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownMac {
    /// Ethernet address.
    pub mac: Mac,
    /// Peer on whose host the address is. May be this host.
    pub peer: PeerName,
    /// Time since a frame with this source address was last seen. May be up to a minute too long.
    pub age: Duration,
}

/// Error while starting the engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The TAP cannot be created.
    #[error("cannot create the TAP interface {name}: {error}")]
    Tap { name: String, error: io::Error },
    /// The UDP sockets cannot be opened.
    #[error("cannot open UDP port {port}: {error}")]
    Socket { port: u16, error: io::Error },
    /// A thread cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
}

/// Data path of sleeve. Dropping the engine stops the threads and removes the TAP.
pub struct SleeveEngine {
    tap: String,
    ifindex: u32,
    /// Sockets of each worker, by queue of the TAP.
    sockets: Vec<Arc<WorkerSockets>>,
    esp: EspSockets,
    peers: SleevePeers,
    published: Arc<SharedSnapshot>,
    macs: Arc<SleeveMacTable>,
    /// Context for special frames, which the event loop sends itself.
    context: ThreadContext,
    /// Receiver for the packets of all TCP streams, which runs in the thread of its caller.
    from_streams: Mutex<Option<IncomingHalf>>,
    /// Sends the frames that were queued for a path to open. It runs in the thread that sets the
    /// tables.
    held_sender: Mutex<Option<FrameSender>>,
    thread_counters: Vec<Arc<ThreadCounters>>,
    /// Sum of the counters of threads that have ended.
    earlier: Counters,
    failed: Arc<Mutex<Option<String>>>,
    /// Write end of a pipe. Closing the pipe stops the threads.
    stop: Option<PipeWriter>,
    threads: Vec<JoinHandle<()>>,
}

/// State that each handler of frames needs, in either direction.
struct ThreadState {
    sender: FrameSender,
    reader: SnapshotReader,
    macs: Arc<SleeveMacTable>,
}

impl ThreadState {
    fn into_incoming(self) -> IncomingHalf {
        IncomingHalf::new(self.sender, self.reader, self.macs)
    }
}

impl SleeveEngine {
    /// Creates the TAP, the sockets and the threads in the current network namespace.
    ///
    /// `events` is called by the threads and must not block.
    ///
    /// # Errors
    ///
    /// Returns an error if the interface name or the port is in use, or if permissions are missing.
    pub fn start(config: Config, events: OnPathEvent) -> Result<Self, EngineError> {
        let port = config.port;
        let socket_error = |error| EngineError::Socket { port, error };

        let workers = config.workers.max(inherited_workers(port)).max(1);
        let sockets = (0..workers)
            .map(|worker| {
                Ok(Arc::new(WorkerSockets {
                    df: DualSocket::shared(config.host, port, 2 * worker, Df::Set)?,
                    fragmenting: DualSocket::shared(config.host, port, 2 * worker + 1, Df::Clear)?,
                    vxlan: DualSocket::vxlan()?,
                }))
            })
            .collect::<io::Result<Vec<_>>>()
            .map_err(socket_error)?;

        let first = sockets
            .first()
            .ok_or(io::ErrorKind::InvalidInput)
            .map_err(io::Error::from)?;
        let esp = EspSockets::adopt(&first.df, workers).map_err(socket_error)?;

        // The previous daemon may have listened on another address, so release its remaining
        // sockets, which would still get packets.
        weave_sockets::release(
            |key, _| matches!(key, weave_sockets::SocketKey::Udp(address, _) if address.port() == port),
        );

        let context = ThreadContext {
            own_name: config.own_name,
            source: config.source,
            copied: weave_common::ecn::copied(config.copy_dscp),
            sockets: Arc::clone(first),
            counters: Arc::default(),
            events,
            divert: Arc::default(),
            on_demand: Arc::default(),
            queued: Arc::default(),
            refusals: Arc::default(),
            start: Instant::now(),
        };

        let mut engine = Self {
            tap: config.tap,
            ifindex: 0,
            sockets,
            esp,
            peers: SleevePeers::default(),
            published: Arc::default(),
            macs: Arc::new(SleeveMacTable::default()),
            context,
            from_streams: Mutex::default(),
            held_sender: Mutex::default(),
            thread_counters: Vec::new(),
            earlier: Counters::default(),
            failed: Arc::default(),
            stop: None,
            threads: Vec::new(),
        };

        engine.start_threads()?;
        Ok(engine)
    }

    /// Creates the TAP and the threads again, after the TAP was deleted or a thread has failed.
    /// Connections keep their keys, sockets and addresses.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`SleeveEngine::start`].
    pub fn restart(&mut self) -> Result<(), EngineError> {
        self.stop_threads();
        self.earlier = self.counters();
        self.context.counters = Arc::default();
        self.thread_counters.clear();
        *self.failed.lock() = None;
        self.start_threads()
    }

    /// Creates the TAP and starts its threads.
    fn start_threads(&mut self) -> Result<(), EngineError> {
        let tap_error = |error| EngineError::Tap {
            name: self.tap.clone(),
            error,
        };
        let taps = Tap::open(&self.tap, self.sockets.len()).map_err(tap_error)?;
        self.ifindex = taps.first().map_or(0, Tap::ifindex);
        self.thread_counters
            .push(Arc::clone(&self.context.counters));

        let (stop_reader, stop) = io::pipe()?;
        self.stop = Some(stop);
        let stop_reader = Arc::new(stop_reader);

        for (number, tap) in taps.into_iter().enumerate() {
            let tap = Arc::new(tap);
            let ThreadState {
                sender,
                reader,
                macs,
            } = self.thread_state(number, &tap);
            let outgoing = OutgoingHalf::new(Arc::clone(&tap), sender, reader, macs);
            let incoming = self.thread_state(number, &tap).into_incoming();

            if number == 0 {
                let from_streams = self.thread_state(number, &tap).into_incoming();
                self.from_streams = Mutex::new(Some(from_streams));
                let ThreadState { sender, .. } = self.thread_state(number, &tap);
                self.held_sender = Mutex::new(Some(sender));
            }

            let sockets = Arc::clone(self.sockets.get(number).unwrap_or(&self.context.sockets));
            self.spawn(format!("sleeve-{number}"), &stop_reader, move |stop| {
                super::worker::run(&tap, &sockets, outgoing, incoming, stop)
            })?;
        }

        Ok(())
    }

    /// Creates the state for one handler of frames on the TAP's queue `number`, and registers its
    /// counters.
    fn thread_state(&mut self, number: usize, tap: &Arc<Tap>) -> ThreadState {
        let context = Arc::new(ThreadContext {
            sockets: Arc::clone(self.sockets.get(number).unwrap_or(&self.context.sockets)),
            counters: Arc::default(),
            ..self.context.clone()
        });
        self.thread_counters.push(Arc::clone(&context.counters));

        ThreadState {
            sender: FrameSender::new(context, Arc::clone(tap)),
            reader: SnapshotReader::new(Arc::clone(&self.published)),
            macs: Arc::clone(&self.macs),
        }
    }

    /// Stops the threads, which removes the TAP.
    fn stop_threads(&mut self) {
        self.stop = None;
        self.from_streams = Mutex::default();
        self.held_sender = Mutex::default();
        for thread in self.threads.drain(..) {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a panic has been printed already"
            )]
            let _ = thread.join();
        }
    }

    fn spawn(
        &mut self,
        name: String,
        stop: &Arc<PipeReader>,
        run: impl FnOnce(BorrowedFd<'_>) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let stop = Arc::clone(stop);
        let failed = Arc::clone(&self.failed);
        let thread = name.clone();

        let handle = std::thread::Builder::new().name(name).spawn(move || {
            if let Err(error) = run(stop.as_fd()) {
                // The event loop checks for failed threads, and restarts the engine.
                tracing::debug!(thread, %error, "a thread of sleeve has failed");
                let mut failed = failed.lock();
                failed.get_or_insert_with(|| format!("{thread}: {error}"));
            }
        })?;

        self.threads.push(handle);
        Ok(())
    }

    /// Registers a callback that sees each received datagram before sleeve does. It returns true if
    /// it has consumed the datagram, and must not block. Only the first call has an effect.
    pub fn divert(&self, divert: impl Fn(SocketAddr, &[u8]) -> bool + Send + Sync + 'static) {
        #[expect(clippy::let_underscore_must_use, reason = "the first callback stays")]
        let _ = self.context.divert.set(Box::new(divert));
    }

    /// Registers a callback that is told when frames are sent to a peer whose path is only opened
    /// on demand ([`SleeveTables::on_demand`]). It must not block. Only the first call has an
    /// effect.
    pub fn on_demand(&self, report: impl Fn(PeerName) + Send + Sync + 'static) {
        #[expect(clippy::let_underscore_must_use, reason = "the first callback stays")]
        let _ = self.context.on_demand.set(Box::new(report));
    }

    /// Returns a function that sends a datagram from sleeve's port while the engine exists, with
    /// the usual TTL or a given one.
    pub fn datagram_sender(&self) -> impl Fn(&[u8], SocketAddr, Option<u8>) + Send + Sync + use<> {
        let sockets = Arc::downgrade(&self.context.sockets);
        move |datagram: &[u8], to: SocketAddr, ttl: Option<u8>| {
            if let Some(sockets) = sockets.upgrade() {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "this is ordinary packet loss"
                )]
                let _ = sockets.fragmenting.send_with_ttl(datagram, to, None, ttl);
            }
        }
    }

    /// Interface index of the TAP.
    #[must_use]
    pub fn ifindex(&self) -> u32 {
        self.ifindex
    }

    /// Makes the kernel decrypt ESP packets that arrive at sleeve's port on the address `local`.
    /// This keeps working while the daemon restarts.
    ///
    /// # Errors
    ///
    /// Returns an error if the kernel has no IPsec, or if sleeve does not listen there.
    pub fn receive_esp(&mut self, local: IpAddr) -> io::Result<()> {
        let [ipv4, ipv6] = self.context.sockets.df.both();
        let socket = if local.is_ipv4() { ipv4 } else { ipv6 };
        let socket = socket
            .filter(|socket| socket.address.ip().is_unspecified() || socket.address.ip() == local);
        self.esp
            .open_beside(socket.ok_or(io::ErrorKind::AddrNotAvailable)?)
    }

    /// Error of a thread that has ended, or `None` while all threads run. After an error, sleeve
    /// does not work until [`SleeveEngine::restart`].
    #[must_use]
    pub fn error(&self) -> Option<String> {
        let failed = self.failed.lock().clone();
        failed.or_else(|| {
            let ended = self.threads.iter().find(|thread| thread.is_finished())?;
            Some(format!(
                "{} has ended",
                ended.thread().name().unwrap_or("a thread")
            ))
        })
    }

    /// Adds a session, which takes over from any earlier one. From now on it receives the packets
    /// that carry its session ID, or its peer's name if they have no session ID (wire.md 6.5).
    pub fn add(&self, connection: SleeveConnection, state: PathState) {
        let peer = self.peer(connection.remote);
        self.published
            .change(|snapshot| snapshot.add(WorkerConnection::new(connection, state, peer)));
    }

    /// Changes the addresses or limits of a connection. Unknown connections are ignored.
    pub fn update(&self, id: SessionId, state: PathState) {
        self.published.change(|snapshot| snapshot.update(id, state));
    }

    /// Removes a connection.
    pub fn remove(&self, id: SessionId) {
        self.published.change(|snapshot| snapshot.remove(id));
    }

    /// Replaces the forwarding tables, and sends the frames that have waited for them.
    pub fn set_tables(&self, tables: SleeveTables) {
        self.published
            .change(|snapshot| snapshot.tables = Arc::new(tables));

        let mut sender = self.held_sender.lock();
        if let Some(sender) = sender.as_mut() {
            sender.send_queued(&self.published.get());
        }
    }

    /// Sets the multicast groups that each neighbour needs. A neighbour that is not listed gets all
    /// groups.
    pub fn set_groups(&self, groups: impl Iterator<Item = (PeerName, BTreeSet<IpAddr>)>) {
        let groups = Arc::new(groups.collect());
        self.published.change(|snapshot| snapshot.groups = groups);
    }

    /// Sets the addresses that each host may use; `None` without host keys.
    pub fn set_allowed(&self, allowed: Option<Arc<AllowedAddresses>>) {
        self.published.change(|snapshot| snapshot.allowed = allowed);
    }

    /// Returns, for each host, the last address that the worker threads have seen it use without
    /// permission, and how long ago that was.
    #[must_use]
    pub fn unallowed(&self) -> Vec<(PeerName, IpAddr, Duration)> {
        let refusals = self.context.refusals.lock();
        let now = self.context.now();
        refusals
            .iter()
            .map(|(host, (address, at))| (*host, *address, now.saturating_sub(*at)))
            .collect()
    }

    /// Sends a special frame at once. Must be called in the engine's network namespace. A frame too
    /// long for the path is reported as `PathEvent::TooBig`, and is not an error.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection or the neighbour's address is not known, or if the kernel
    /// refuses to send.
    pub fn send(&self, id: SessionId, special: SpecialFrame) -> io::Result<()> {
        let snapshot = self.published.get();
        let connection = snapshot
            .connections
            .get(&id)
            .ok_or(io::ErrorKind::NotConnected)?;
        let remote = connection.state.remote.ok_or(io::ErrorKind::NotConnected)?;

        let df = Df::from(special_df(special));
        let packet = connection.special_packet(self.context.own_name, special, df)?;
        let message = UdpMessage {
            remote,
            local: connection.state.local,
            contents: &packet,
            segment: None,
            class: 0,
        };

        match self.context.socket(df).send(&[message]) {
            Ok(_) => {
                connection.peer.traffic.record_sent(1, packet.len() as u64);
                Ok(())
            }
            Err(error) if df == Df::Set && error.raw_os_error() == Some(libc::EMSGSIZE) => {
                report_path_mtu(&self.context, connection);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a probe at once. Must be called in the engine's network namespace. `local` and `ttl`
    /// apply to UDP.
    ///
    /// # Errors
    ///
    /// Returns an error if the session or the relay is not known, or if the route refuses the
    /// packet.
    pub fn probe(
        &self,
        id: SessionId,
        route: SleeveRoute,
        local: Option<IpAddr>,
        ttl: Option<u8>,
        probe: Probe,
    ) -> io::Result<()> {
        let snapshot = self.published.get();
        let connection = snapshot
            .connections
            .get(&id)
            .ok_or(io::ErrorKind::NotConnected)?;

        let packet = ProbePacket::new(&self.context, connection, probe)?;
        match route {
            SleeveRoute::Udp(to) => packet.send_udp(to, local, ttl),
            SleeveRoute::Tcp => packet.send_tcp(),
            SleeveRoute::Relay(relay) => packet.send_through(
                snapshot
                    .relay(relay)
                    .ok_or(io::ErrorKind::HostUnreachable)?,
            ),
        }
    }

    /// Returns the state that all sessions with a peer share. Future sessions reuse it for as long
    /// as the caller keeps the `Arc`.
    #[must_use]
    pub fn peer(&self, name: PeerName) -> Arc<SleevePeer> {
        self.peers.get_or_add(name)
    }

    /// Returns the frame counters from which the traffic sampler measures each peer. Only one
    /// sampler may use them.
    #[must_use]
    pub fn meter(&self) -> Box<dyn TrafficMeter> {
        Box::new(Arc::clone(&self.peers.tallies))
    }

    /// Handles the complete packets at the start of what has arrived on a peer's TCP stream, and
    /// returns their length in bytes.
    pub fn receive(&self, peer: PeerName, bytes: &mut [u8]) -> usize {
        let mut incoming = self.from_streams.lock();
        let packets = super::stream::packets(bytes);
        let end = packets.last().map_or(0, |last| last.end);
        if let Some(incoming) = incoming.as_mut() {
            incoming.process_stream(peer, bytes, &packets);
        }

        end
    }

    /// Returns the sum of all threads' counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let mut total = self.earlier;
        for counters in &self.thread_counters {
            counters.add_to(&mut total);
        }
        total
    }

    /// Returns the traffic counters of a peer.
    #[must_use]
    pub fn traffic(&self, peer: PeerName) -> Option<SleeveTraffic> {
        Some(self.peers.get(peer)?.traffic.get())
    }

    /// Returns the MAC addresses that the threads have learnt, after removing the expired ones from
    /// the table.
    #[must_use]
    pub fn macs(&self) -> Vec<KnownMac> {
        let now = self.context.now();
        self.macs.sweep(now);

        self.macs
            .list()
            .into_iter()
            .map(|(mac, place, last_seen)| KnownMac {
                mac,
                peer: match place {
                    MacLocation::Local => self.context.own_name,
                    MacLocation::Peer(peer) => peer,
                },
                age: now.saturating_sub(last_seen),
            })
            .collect()
    }

    /// Sets the MAC addresses of this host's containers. Frames of other peers with these source
    /// addresses are dropped.
    pub fn set_container_macs(&self, macs: BTreeSet<Mac>) {
        self.macs.set_container_macs(macs);
    }

    /// Sets the MAC address for each IP address of this host's containers. The MAC addresses of
    /// containers that have left are forgotten, because they may reappear on another host.
    pub fn set_containers(&self, containers: BTreeMap<IpAddr, Mac>) {
        let earlier = Arc::clone(&self.published.get().containers);
        if *earlier == containers {
            return;
        }

        let present: BTreeSet<_> = containers.values().collect();
        for mac in earlier.values().filter(|mac| !present.contains(mac)) {
            self.macs.remove_local(*mac);
        }

        self.published
            .change(|snapshot| snapshot.containers = Arc::new(containers));
    }

    /// Removes the MAC addresses of a peer, and the record of its last refused address.
    pub fn forget_peer(&self, name: PeerName) {
        self.context.refusals.lock().remove(&name);
        self.macs.remove_peer(name);
    }
}

impl Drop for SleeveEngine {
    fn drop(&mut self) {
        self.stop_threads();
    }
}
