//! The daemon's event loop. All state changes happen here, one event after the other.
//!
//! Each iteration handles events, writes the BPF maps if forwarding has changed, and starts to save changed state.
//! Replies and messages that depend on unsaved state are delayed until it is on disk; the loop itself does not wait for
//! that write.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use aya::maps::{MapData, RingBuf};
use tokio::io::unix::{AsyncFd, AsyncFdReadyMutGuard};
use tokio::sync::mpsc;
use weave_dns::names::{self, Names};
use weave_endpoints::Endpoints;
use weave_endpoints::control::Life;
use weave_ipam::allocator::{Allocator, CHANNEL};
use weave_ipam::takeover_channel::{self, TakeoverChannel, TakeoverMessage};
use weave_mesh::channel::{Channel, ChannelContext, Channels};
use weave_mesh::core::{CompletedHandshake, Input, Mesh, Output};
use weave_mesh::message::Message;
use weave_net::watch::Watcher;
use weave_overlay::fastdp::datapath::Datapath;
use weave_overlay::fastdp::maps;
use weave_overlay::forwarding::Forwarding;
use weave_policy::gossip::{self as policy, PolicyChannel};
use weave_types::Now;

use super::connections::Connections;
use super::encryption::Encryption;
use super::event::{Event, Events};
use super::failures::Failures;
use super::known_addresses::KnownAddresses;
use super::mtu::Mtu;
use super::neighbours::Neighbours;
use super::overlays::Overlays;
use super::periodic::Deadlines;
use super::policy::PolicyState;
use super::state::{Calls, Dns, ForwardingState, Host, LocalPeer, Storage, Transport};
use crate::options::LaunchOptions;
use crate::store::Store;

/// Maximum number of events in one iteration, so that saving and replying are not delayed for long.
pub(super) const BATCH: usize = 256;

/// Gossip channels of this host.
pub(crate) struct GossipChannels {
    /// Address allocation; `None` if disabled.
    pub(crate) ipam: Option<Allocator>,
    /// Messages about takeovers of address space.
    pub(crate) takeovers: TakeoverChannel,
    /// WeaveDNS names; `None` if disabled.
    pub(crate) names: Option<Names>,
    /// Network policies, and the labels of containers.
    pub(crate) policy: PolicyChannel,
}

impl Channels for GossipChannels {
    fn names(&self) -> Vec<&'static str> {
        let ipam = self
            .ipam
            .iter()
            .flat_map(|_| [CHANNEL, takeover_channel::CHANNEL]);
        ipam.chain(self.names.iter().map(|_| names::CHANNEL))
            .chain([policy::CHANNEL])
            .collect()
    }
    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        match (name, &mut self.ipam, &mut self.names) {
            (CHANNEL, Some(ipam), _) => Some(ipam),
            (takeover_channel::CHANNEL, Some(_), _) => Some(&mut self.takeovers),
            (names::CHANNEL, _, Some(names)) => Some(names),
            (policy::CHANNEL, ..) => Some(&mut self.policy),
            _ => None,
        }
    }
}

/// Reason why the daemon ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitReason {
    /// The overlay stops; containers on this host still reach each other.
    Stop,
    /// The kernel keeps forwarding until the next daemon takes over.
    HandOver,
    /// The host has a new peer name; the next daemon starts at once.
    Renamed,
}

/// Everything from which [`Daemon::new`] builds the event loop.
pub(crate) struct Parts {
    pub(crate) options: LaunchOptions,
    pub(crate) encryption: Arc<Encryption>,
    pub(crate) local: LocalPeer,
    pub(crate) host: Host,
    pub(crate) mesh: Mesh,
    pub(crate) channels: GossipChannels,
    pub(crate) dns: Dns,
    pub(crate) store: Arc<Store>,
    pub(crate) overlays: Overlays,
    pub(crate) mtu: Mtu,
    pub(crate) endpoints: Endpoints,
    pub(crate) known_addresses: Arc<KnownAddresses>,
    /// Number of consecutive starts after a crash.
    pub(crate) restarts: u32,
    pub(crate) events: Events,
}

/// State of the event loop.
pub(crate) struct Daemon {
    pub(super) options: LaunchOptions,
    /// Password and trusted subnets.
    pub(super) encryption: Arc<Encryption>,
    pub(super) local: LocalPeer,
    pub(super) host: Host,
    pub(super) mesh: Mesh,
    pub(super) channels: GossipChannels,
    /// Outputs of the mesh that have not been processed yet.
    pub(super) outputs: VecDeque<Output>,
    pub(super) dns: Dns,
    pub(super) policy: PolicyState,
    pub(super) storage: Storage,
    pub(super) endpoints: Endpoints,
    pub(super) overlays: Overlays,
    pub(super) neighbours: Neighbours,
    /// Overlay MTU.
    pub(super) mtu: Mtu,
    pub(super) calls: Calls,
    pub(super) forwarding: ForwardingState,
    pub(super) transport: Transport,
    pub(super) events: Events,
    pub(super) started: Instant,
    /// Number of consecutive starts after a crash.
    pub(super) restarts: u32,
    /// Value of the clock by which the BPF programs age MAC addresses when this daemon started, in seconds.
    pub(super) clock_base: u32,
    pub(super) deadlines: Deadlines,
    pub(super) failures: Failures,
}

/// BPF ring buffer with heartbeats and traffic notifications, pollable like a socket.
struct Ring(RingBuf<MapData>);

impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.0.as_raw_fd()
    }
}

fn open_ring(bpf_dir: &Path) -> anyhow::Result<AsyncFd<Ring>> {
    let ring = maps::open_events(bpf_dir)?;
    // SAFETY: the ring owns its descriptor and lives as long as the registration.
    unsafe { AsyncFd::register(Ring(ring)) }
        .map_err(io::Error::from)
        .context("cannot wait for heartbeats")
}

/// Waits until the ring buffer is readable. Never completes if `ring` is `None`.
async fn readable(ring: &mut Option<AsyncFd<Ring>>) -> io::Result<AsyncFdReadyMutGuard<'_, Ring>> {
    match ring {
        Some(ring) => ring.readable_mut().await,
        None => std::future::pending().await,
    }
}

/// Returns the Unix time, in seconds.
pub(super) fn unix_now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

impl Daemon {
    pub(crate) fn new(parts: Parts) -> anyhow::Result<Self> {
        let adopted = match &parts.overlays.fastdp {
            Ok(datapath) => datapath.inherited_next_hops()?,
            Err(_) => BTreeMap::new(),
        };
        if !adopted.is_empty() {
            tracing::info!("Adopted {} next hops of an earlier daemon", adopted.len());
        }
        let mut mesh = parts.mesh;
        mesh.register_channels(parts.channels.names());
        let events = parts.events;
        let features = parts.local.features.clone();
        let connections = Connections::new(
            events.clone(),
            features,
            parts.encryption.clone(),
            parts.options.host,
        );
        Ok(Self {
            policy: PolicyState::restore(&parts.options, &parts.store, &parts.channels.policy.records)?,
            options: parts.options,
            encryption: parts.encryption,
            local: parts.local,
            host: parts.host,
            mesh,
            channels: parts.channels,
            outputs: VecDeque::new(),
            dns: parts.dns,
            storage: Storage::new(parts.store)?,
            endpoints: parts.endpoints,
            clock_base: parts.overlays.programs().map_or(0, Datapath::clock_s),
            overlays: parts.overlays,
            neighbours: Neighbours::default(),
            mtu: parts.mtu,
            calls: Calls::default(),
            forwarding: ForwardingState::new(Forwarding::adopt(Now::ZERO, adopted)),
            transport: Transport::new(connections, parts.known_addresses),
            events,
            started: Instant::now(),
            restarts: parts.restarts,
            deadlines: Deadlines::default(),
            failures: Failures::default(),
        })
    }

    /// Returns the BPF programs, or `None` if this host has none.
    pub(super) fn datapath(&mut self) -> Option<&mut Datapath> {
        self.overlays.programs_mut()
    }

    /// Returns the monotonic time since the start of the daemon.
    pub(super) fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// Runs the loop until `stop` completes or the host has to take a new peer name.
    pub async fn run(
        mut self,
        mut inbox: mpsc::Receiver<Event>,
        stop: impl Future<Output = ExitReason>,
    ) -> anyhow::Result<ExitReason> {
        let mut watcher = Watcher::open(self.host.nl.ns()).await?;
        let mut ring = match self.overlays.programs() {
            Some(_) => Some(open_ring(&self.options.paths.bpf_dir)?),
            None => None,
        };
        let names = std::mem::take(&mut self.dns.stored_names);
        self.restore_names(names);
        self.drop_unprotected_next_hops().await;
        self.reconcile().await;
        self.close_stale_connections().await;
        self.adopt_policy().await;
        self.remember_peers();
        self.find_attached();
        self.update_dns_addresses().await;
        self.update_claim();
        let mut stop = std::pin::pin!(stop);
        self.commit()?;
        let exit_reason = loop {
            let deadline = tokio::time::Instant::from_std(self.started + self.next_deadline());
            tokio::select! {
                exit_reason = &mut stop => break exit_reason,
                Some(event) = inbox.recv() => {
                    // A request may depend on a change of an interface that its sender has just made.
                    self.on_waiting_changes(&mut watcher).await?;
                    self.resume_allocator();
                    self.on_event(event);
                    for _ in 1..BATCH {
                        let Ok(event) = inbox.try_recv() else { break };
                        self.on_event(event);
                    }
                }
                change = watcher.next() => {
                    self.on_change(change?).await;
                    self.on_waiting_changes(&mut watcher).await?;
                }
                guard = readable(&mut ring) => {
                    let mut guard = guard.context("cannot wait for heartbeats")?;
                    if self.on_bpf_events(&mut guard.get_inner_mut().0) {
                        guard.clear_ready();
                    }
                }
                saved = self.storage.saver.saved() => {
                    let (pending, result) = saved?;
                    self.saved(pending, result)?;
                }
                () = tokio::time::sleep_until(deadline) => {}
            }
            let done = self.on_time().await;
            self.record_failure(done);
            // Each failure concerns one output; the others are still processed.
            while let Err(error) = self.process_outputs().await {
                self.record_failure(Err(error));
            }
            self.commit()?;
            if self.local.renamed {
                break ExitReason::Renamed;
            }
        };
        self.shut_down(exit_reason).await?;
        Ok(exit_reason)
    }

    /// Passes an input to the mesh and queues the resulting outputs.
    pub(super) fn mesh_input(&mut self, input: Input) {
        let outputs = self
            .mesh
            .handle(self.started.elapsed(), unix_now(), input, &mut self.channels);
        self.outputs.extend(outputs);
    }

    /// Runs `act` on the allocator with access to its gossip channel. Returns `None` if address allocation is disabled.
    pub(super) fn with_ipam<R>(
        &mut self,
        act: impl FnOnce(&mut Allocator, &mut dyn ChannelContext) -> R,
    ) -> Option<R> {
        let now = self.started.elapsed();
        let act = |channels: &mut GossipChannels, out: &mut dyn ChannelContext| {
            channels.ipam.as_mut().map(|ipam| act(ipam, out))
        };
        let (result, outputs) = self
            .mesh
            .with_context(now, unix_now(), CHANNEL, &mut self.channels, act);
        self.outputs.extend(outputs);
        result
    }

    /// Passes received takeover messages to the allocator and sends its replies.
    fn relay_takeovers(&mut self) {
        let received = self.channels.takeovers.take_received();
        self.forget_departed(received.iter().map(|(_, message)| message));
        if !received.is_empty() {
            self.with_ipam(|ipam, out| {
                for (from, message) in received {
                    ipam.on_takeover_message(out, from, message);
                }
            });
        }
        let messages = self.channels.ipam.as_mut().map(Allocator::take_takeover_messages);
        let messages = messages
            .filter(|messages| !messages.is_empty())
            .unwrap_or_default();
        self.forget_departed(messages.iter().map(|(_, message)| message));
        if messages.is_empty() {
            return;
        }
        let now = self.started.elapsed();
        let act = |_: &mut GossipChannels, out: &mut dyn ChannelContext| {
            for (to, message) in messages {
                match to {
                    None => out.broadcast(Arc::new(message.encode())),
                    // The peer that asked may have disconnected.
                    Some(to) => drop(out.unicast(to, message.encode())),
                }
            }
        };
        let ((), outputs) = self.mesh.with_context(
            now,
            unix_now(),
            takeover_channel::CHANNEL,
            &mut self.channels,
            act,
        );
        self.outputs.extend(outputs);
    }

    /// Forgets peers that have left the cluster permanently, and their containers.
    fn forget_departed<'a>(&mut self, messages: impl Iterator<Item = &'a TakeoverMessage>) {
        for message in messages {
            if let TakeoverMessage::Left { peer } = message {
                self.mesh.mark_left(&peer.to_string());
                self.forget_containers_of(*peer);
            }
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::HandshakeDone {
                dialled,
                connected,
                features,
                our_conn_id,
            } => {
                let remote = connected.remote;
                if !self.encryption.admits(connected.proofs.as_ref()) {
                    return self.reject_handshake(dialled, remote);
                }
                let conn = self.transport.connections.add(*connected);
                self.mesh_input(Input::HandshakeDone(Box::new(CompletedHandshake {
                    conn,
                    outbound: dialled.is_some(),
                    dialled,
                    remote,
                    features: *features,
                    our_conn_id,
                })));
            }
            Event::DialFailed {
                target,
                error,
                connected,
            } => {
                self.mesh_input(Input::DialFailed {
                    target,
                    error,
                    connected,
                });
            }
            Event::Resolved(peer) => self.mesh_input(Input::Resolved(peer)),
            Event::ResolveFailed { name, error } => self.mesh_input(Input::ResolveFailed { name, error }),
            Event::AcceptFailed { remote, error } => self.mesh_input(Input::AcceptFailed { remote, error }),
            Event::Received {
                conn,
                message,
                reservation: _until_handled,
            } => {
                if let (Message::Password(proof), Some(proofs)) =
                    (&message, self.transport.connections.proofs_mut(conn))
                {
                    proofs.receive(*proof);
                }
                self.mesh_input(Input::Received { conn, message });
            }
            Event::Closed { conn, error } => {
                self.transport.connections.close(conn);
                self.mesh_input(Input::Closed { conn, error });
            }
            Event::WriterFree { conn } => {
                self.transport.send_quota.sent(self.now(), conn);
                self.transport.writable.insert(conn);
            }
            Event::Sleeve { conn, arrived } => {
                let actions = self.neighbours.on_sleeve(self.now(), conn, arrived);
                self.apply_actions(actions);
            }
            Event::Heartbeat(heartbeat) => self.on_heartbeat(&heartbeat),
            Event::Call(when, call) => self.receive_call(when, call),
            Event::PeersSet => self.on_peers_set(),
            // Wakes the loop; the end of the iteration handles the rest.
            Event::WritesDone => {}
            Event::ContainersFound(containers) => {
                self.claim_attached(containers);
                self.on_containers_found();
            }
            Event::Repaired(repairs) => self.host.repair_log.record(self.now(), &repairs),
        }
    }

    /// Tells the allocator which addresses are still on interfaces, so that it does not reuse them: a process may keep
    /// the namespace of an ended container.
    pub(super) fn update_attached_addresses(&mut self) {
        if let Some(ipam) = &mut self.channels.ipam {
            ipam.set_attached_addresses(self.policy.ports.ipv4_addresses().collect());
        }
    }

    pub(super) fn on_container(&mut self, event: Life) {
        self.update_container_names(&event);
        self.update_attached_addresses();
        self.with_ipam(|ipam, out| match event {
            Life::Started(id) => ipam.container_started(&id),
            Life::Died(id) => ipam.container_died(out, &id),
            Life::Destroyed(id) => ipam.container_destroyed(&id),
            Life::Running { ids, first: true } => ipam.retain_containers(&ids),
            Life::Running { ids, first: false } => ipam.containers_died_except(out, &ids),
        });
    }

    /// Processes all outputs of the mesh, including those that result from processing.
    async fn process_outputs(&mut self) -> anyhow::Result<()> {
        self.relay_takeovers();
        while let Some(output) = self.outputs.pop_front() {
            match output {
                Output::Dial { target } => {
                    let direct_peers: Vec<String> = self.mesh.direct_at(target).map(str::to_owned).collect();
                    if !direct_peers.is_empty() {
                        self.transport.known_addresses.remember([target.ip()]);
                    }
                    self.transport
                        .connections
                        .dial(target, direct_peers, self.options.port);
                }
                Output::Resolve { name } => self.transport.connections.resolve(name, self.options.port),
                Output::Added {
                    conn,
                    remote,
                    conn_uid,
                    features,
                    outbound,
                    ..
                } => {
                    self.start_overlays(conn, remote, conn_uid, &features, outbound)
                        .await?;
                }
                Output::SendAndClose { conn, body } => self.transport.connections.send_and_close(conn, body),
                Output::NameTaken(why) => self.take_new_name(&why)?,
                Output::Close { conn, reason } => {
                    tracing::info!("connection closed: {reason}");
                    self.transport.connections.close(conn);
                }
                Output::Removed { conn, remote } => {
                    self.transport.send_quota.remove(conn);
                    tracing::info!("connection to {remote} has ended");
                    self.transport.connections.close(conn);
                    self.neighbours.remove(conn);
                    self.end_esp(conn);
                    // The remaining neighbours may allow a larger MTU.
                    self.deadlines.resolve = Now::ZERO;
                    if let Ok(engine) = &self.overlays.sleeve {
                        engine.remove(conn);
                    }
                    self.forwarding.is_stale = true;
                }
                Output::Ready { conn } => {
                    self.transport.writable.insert(conn);
                }
                Output::OverlayControlReceived {
                    conn,
                    index,
                    tag,
                    data,
                } => {
                    let actions = self.neighbours.on_control(self.now(), conn, index, tag, &data);
                    self.apply_actions(actions);
                }
                Output::RoutesChanged => {
                    self.forwarding.floods = self.mesh.broadcast_routes();
                    self.forwarding.is_stale = true;
                    self.update_name_origins();
                    self.remember_peers();
                }
                Output::ShortIdsChanged => self.forwarding.is_stale = true,
                Output::OwnShortIdChanged(id) => {
                    tracing::info!("our short ID is now {}", id.get());
                    if let Ok(datapath) = &mut self.overlays.fastdp {
                        datapath.set_short_id(id.get())?;
                    }
                    self.local.identity.short_id = Some(id);
                    self.storage.store.save_identity(&self.local.identity)?;
                    self.local
                        .update_features(|features| features.short_id = Some(id));
                    self.forwarding.is_stale = true;
                }
                Output::PeerRemoved(peer) => {
                    tracing::info!("Removed unreachable peer {peer}");
                    if let Ok(engine) = &self.overlays.sleeve {
                        engine.forget_peer(peer);
                    }
                }
            }
        }
        self.resolve_if_due().await
    }

    /// Records the addresses of known peers, for which handshake slots are reserved.
    fn remember_peers(&self) {
        // Without a password anybody could announce addresses.
        let include_indirect = self.encryption.has_password();
        self.transport
            .known_addresses
            .remember(self.mesh.peer_addresses(include_indirect));
    }
}
