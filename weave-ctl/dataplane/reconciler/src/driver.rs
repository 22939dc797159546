//! The part of the data path that the daemon's loop drives itself. Nothing here blocks, so
//! heartbeats continue even while other tasks are stuck.
//!
//! `PathDriver` sends and receives heartbeats and drives sleeve directly. Commands that need the
//! kernel, and so may block, are queued for the worker task.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use anyhow::Context as _;
use aya::maps::{MapData, RingBuf};
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;
use weave_common::Heartbeat;
use weave_mesh::core::MeshInput;
use weave_node::multicast::Filters;
use weave_node::policy::PolicyOutput;
use weave_node::{AddressUse, NodeInput};
use weave_node_handle::NodeHandle;
use weave_overlay::fastdp::maps;
use weave_overlay::fastdp::sender::HeartbeatSender;
use weave_overlay::traffic::bpf::BpfMeter;
use weave_overlay::traffic::{TrafficMeter, TrafficSampler, Wakeups};
use weave_paths::esp::TunnelEvent;
use weave_paths::{
    KernelCommand, PathCommand, PathInput, SendError, SessionId, SleeveCommand, TrafficSource,
};
use weave_transport::Stream;
use weave_transport::udp;
use weave_types::address::Cidr;
use weave_types::allowed::AllowedAddresses;
use weave_types::connection::ConnectionError;
use weave_types::name::ShortId;

use crate::commands::{NewTables, WorkerCommand, WorkerQueue};
use crate::overlays::{Overlays, SharedSleeve};
use crate::shared::SharedHost;
use crate::streams::Streams;

/// Length of the worker's queue at which commands that open new paths or tunnels are refused.
const MAX_BACKLOG: usize = 16_384;
/// Maximum number of heartbeats that are read at once.
const BATCH: usize = 256;

/// BPF ring buffer with heartbeats and traffic notifications, pollable like a socket.
struct EventRing(RingBuf<MapData>);

impl EventRing {
    /// Takes up to [`BATCH`] events. A malformed one is `None`.
    fn take(&mut self) -> Vec<Option<Heartbeat>> {
        std::iter::from_fn(|| Some(Heartbeat::read(&self.0.next()?)))
            .take(BATCH)
            .collect()
    }
}

impl AsRawFd for EventRing {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Carries out the node's commands for the host, or passes them to the task that may wait for them.
pub struct PathDriver {
    host: Arc<SharedHost>,
    worker: WorkerQueue,
    sender: HeartbeatSender,
    /// Whether BPF programs forward frames, and not Open vSwitch.
    is_bpf: bool,
    ring: Option<AsyncFd<EventRing>>,
    sleeve: Option<SharedSleeve>,
    streams: Streams,
    tables: NewTables,
    /// Wakes the sampler of the fast path.
    wakeups: Option<Arc<Wakeups>>,
    _samplers: JoinSet<()>,
}

/// Opens the ring buffer of the BPF programs, and registers it with the runtime.
fn open_ring(host: &SharedHost) -> anyhow::Result<AsyncFd<EventRing>> {
    let ring = EventRing(maps::open_events(&host.config.paths.bpf_dir)?);
    // SAFETY: the ring owns its descriptor and lives as long as the registration.
    unsafe { AsyncFd::register(ring) }
        .map_err(io::Error::from)
        .context("cannot wait for heartbeats")
}

/// Returns the traffic counters of the fast path, if there is one.
fn fast_path_meter(
    host: &SharedHost,
    overlays: &Overlays,
) -> anyhow::Result<Option<Box<dyn TrafficMeter>>> {
    let Some(backend) = overlays.backend() else {
        return Ok(None);
    };
    if let Some(open_vswitch) = overlays.open_vswitch() {
        return Ok(Some(open_vswitch.meter()));
    }

    let meter = BpfMeter::open(&host.config.paths.bpf_dir, backend.next_hops()?.into_keys())?;
    Ok(Some(Box::new(meter)))
}

async fn report_traffic(mut sampler: TrafficSampler, node: NodeHandle) {
    loop {
        let samples = sampler.next_samples().await;
        node.tell(NodeInput::Path(PathInput::Traffic(samples)))
            .await;
    }
}

/// Returns the node input that rejects a command while the worker is overloaded. Returns `None` for
/// commands that must be carried out anyway.
fn refusal(command: &KernelCommand) -> Option<NodeInput> {
    const REASON: &str = "the kernel of this host is too slow for further changes";

    let session = match command {
        KernelCommand::Open(session, _) | KernelCommand::Reroute(session, _) => *session,
        KernelCommand::WeaveNetKey(conn, _) => SessionId::Connection(*conn),
        KernelCommand::OpenTunnel(id, _) => {
            let event = TunnelEvent::Unusable(REASON.to_owned());
            return Some(NodeInput::Path(PathInput::Tunnel(*id, event)));
        }
        _ => return None,
    };

    Some(match session {
        SessionId::Connection(conn) => NodeInput::Mesh(MeshInput::Closed {
            conn,
            error: ConnectionError::other(REASON),
        }),
        SessionId::Exchange(_) => NodeInput::Path(PathInput::NoRoute(session, REASON.to_owned())),
    })
}

impl PathDriver {
    pub(crate) fn new(
        host: Arc<SharedHost>,
        worker: WorkerQueue,
        overlays: &Overlays,
    ) -> anyhow::Result<Self> {
        let fast_path = fast_path_meter(&host, overlays)?;
        let wakeups = fast_path.as_ref().map(|meter| meter.wakeups());
        let sleeve = overlays.engine().map(|engine| engine.meter());

        let mut samplers = JoinSet::new();
        for meter in fast_path.into_iter().chain(sleeve) {
            samplers.spawn(report_traffic(
                TrafficSampler::new(meter),
                host.node.clone(),
            ));
        }

        Ok(Self {
            wakeups,
            _samplers: samplers,
            ring: overlays.programs().map(|_| open_ring(&host)).transpose()?,
            sleeve: overlays.sleeve.as_ref().ok().cloned(),
            sender: HeartbeatSender::default(),
            is_bpf: overlays.is_bpf(),
            streams: Streams::default(),
            tables: NewTables::default(),
            host,
            worker,
        })
    }

    /// Waits for events of the BPF programs, and returns the heartbeats among them. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the runtime ends.
    pub async fn heartbeats(&mut self) -> io::Result<Vec<Heartbeat>> {
        let Some(ring) = &mut self.ring else {
            return std::future::pending().await;
        };

        let mut guard = ring.readable_mut().await?;
        let events = guard.get_inner_mut().take();

        // Stay ready after a full batch, because the kernel sends no wake-up while events are left.
        if events.len() < BATCH {
            guard.clear_ready();
        }

        Ok(self.dispatch(events))
    }

    /// Returns the heartbeats that have arrived, even if the runtime has not noticed them yet.
    /// Makes no system call.
    pub fn take_heartbeats(&mut self) -> Vec<Heartbeat> {
        let events = self.ring.as_mut().map(|ring| ring.get_mut().take());
        self.dispatch(events.unwrap_or_default())
    }

    /// Passes traffic notifications to the sampler, and returns the heartbeats.
    fn dispatch(&self, events: Vec<Option<Heartbeat>>) -> Vec<Heartbeat> {
        let mut heartbeats = Vec::new();
        for event in events.into_iter().flatten() {
            if event.frame_len != 0 {
                heartbeats.push(event);
            } else if let Some(wakeups) = &self.wakeups
                && let Some(id) = ShortId::new(event.dst.into())
            {
                wakeups.add(TrafficSource::Kernel(id));
            }
        }

        heartbeats
    }

    /// Carries out a command. Returns the reply that the caller must pass to the node, if any.
    pub fn execute(&mut self, command: PathCommand) -> Option<NodeInput> {
        match command {
            PathCommand::Heartbeat {
                session,
                hop,
                mut packet,
            } => {
                let sent = if self.is_bpf {
                    self.sender.send_by_programs(&hop, &mut packet)
                } else {
                    self.sender.send(&hop, &packet)
                };
                let result = match sent {
                    Ok(()) => Ok(()),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                    Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {
                        Err(SendError::TooBig)
                    }
                    Err(error) => Err(SendError::Other(error.to_string())),
                };

                return Some(NodeInput::Path(PathInput::HeartbeatSent(session, result)));
            }
            PathCommand::Sleeve(command) => self.drive_sleeve(command),
            PathCommand::Kernel(KernelCommand::Tables(mut tables)) => {
                let mut waiting = self.tables.lock();
                match waiting.take() {
                    Some(earlier) => drop(tables.renumbered.splice(..0, earlier.renumbered)),
                    None => self
                        .worker
                        .send(WorkerCommand::Tables(Arc::clone(&self.tables))),
                }
                *waiting = Some(tables);
            }
            PathCommand::Kernel(command) => {
                if self.worker.backlog() >= MAX_BACKLOG
                    && let Some(refusal) = refusal(&command)
                {
                    return Some(refusal);
                }
                self.worker.send(WorkerCommand::Kernel(Box::new(command)));
            }
        }

        None
    }

    /// Starts serving a TCP stream that a neighbour has opened. Closes the stream instead if this
    /// host has not issued its `ticket`.
    pub fn accept_stream(&mut self, ticket: u64, stream: Stream) {
        if let Some((peer, sleeve)) = self.streams.redeem(ticket).zip(self.sleeve.clone()) {
            let stream = std::future::ready(Ok(stream));
            self.streams
                .start(peer, sleeve, self.host.node.clone(), stream);
        }
    }

    fn drive_sleeve(&mut self, command: SleeveCommand) {
        let Some(sleeve) = &self.sleeve else { return };
        let engine = sleeve.engine();

        match command {
            SleeveCommand::Add(connection, state) => engine.add(connection, state),
            SleeveCommand::Update(session, state) => engine.update(session, state),
            SleeveCommand::Send(session, special) => {
                if let Err(error) = engine.send(session, special) {
                    tracing::debug!(%error, frame = ?special, "cannot send a control frame");
                }
            }
            SleeveCommand::Probe {
                session,
                route,
                local,
                ttl,
                probe,
            } => {
                if let Err(error) = engine.probe(session, route, local, ttl, probe) {
                    tracing::debug!(%error, ?route, "cannot send a probe");
                }
            }
            SleeveCommand::Dial(peer, from, to, ticket) => {
                let stream = Stream::dial(from, to, ticket);
                self.streams
                    .start(peer, sleeve.clone(), self.host.node.clone(), stream);
            }
            SleeveCommand::Expect(peer, ticket) => drop(self.streams.tickets.insert(peer, ticket)),
            SleeveCommand::CloseStream(peer) => self.streams.remove(peer),
            SleeveCommand::Remove(session) => engine.remove(session),
            SleeveCommand::Tables(tables) => engine.set_tables(*tables),
            SleeveCommand::ForgetPeer(peer) => engine.forget_peer(peer),
        }
    }

    /// Serves streams over UDP on sleeve's port (wire.md 14.8); `None` without sleeve. Must be
    /// called only once.
    #[must_use]
    pub fn open_udp_endpoint(
        &self,
    ) -> Option<(
        Arc<udp::Endpoint>,
        tokio::sync::mpsc::Receiver<udp::IncomingUdpStream>,
    )> {
        let engine = self.sleeve.as_ref()?.engine();
        let send = Box::new(engine.datagram_sender());
        let (endpoint, incoming) = udp::Endpoint::new(weave_mesh::secrets::fresh(), send);

        let receiver = Arc::clone(&endpoint);
        engine.divert(move |from, datagram| {
            let is_stream = datagram.starts_with(&udp::PREFIX);
            if is_stream {
                receiver.receive(from, datagram);
            }
            is_stream
        });

        Some((endpoint, incoming))
    }

    /// Asks the worker to write the rules of network policy.
    pub fn enforce(&self, output: PolicyOutput) {
        self.worker.send(WorkerCommand::Policy(output));
    }

    /// Sets the parts of the address range that this host owns.
    pub fn set_own_ranges(&self, ranges: Vec<Cidr>) {
        if self.host.config.options.no_masq_local {
            self.host.firewall.set_local_ranges(ranges);
        }
    }

    /// Sets the addresses that this host and its containers may use.
    pub fn set_address_use(&self, allowed: AddressUse) {
        self.worker.send(WorkerCommand::AddressUse(allowed));
    }

    /// Sets the addresses that each host may use; `None` without host keys.
    pub fn set_allowed(&self, allowed: Option<Arc<AllowedAddresses>>) {
        if let Some(sleeve) = &self.sleeve {
            sleeve.engine().set_allowed(allowed.clone());
        }
        self.host.allowed.send_replace(allowed);
        self.worker.send(WorkerCommand::Allowed);
    }

    /// Sets the addresses of the peers that the operator has configured.
    pub fn set_given_peers(&self, peers: Vec<std::net::SocketAddr>) {
        self.host.firewall.set_given_peers(peers);
    }

    /// Sets the multicast groups that the neighbours need.
    pub fn set_filters(&self, filters: &Filters) {
        if let Some(sleeve) = &self.sleeve {
            sleeve.engine().set_groups(
                filters
                    .iter()
                    .map(|(name, (_, groups))| (*name, groups.clone())),
            );
        }

        let by_id = filters
            .values()
            .filter_map(|(id, groups)| Some((u32::from((*id)?), groups.clone())));
        self.host
            .listeners
            .send_modify(|listeners| listeners.neighbours = by_id.collect());
    }

    /// Starts a search for attached containers, which ends with [`NodeInput::Attached`].
    pub fn find_attached(&self) {
        tokio::spawn(crate::ports::find_attached(Arc::clone(&self.host)));
    }
}
