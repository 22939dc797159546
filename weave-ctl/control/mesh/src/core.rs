//! State machine of the mesh of one peer: takes inputs and returns outputs, without a clock or a
//! socket.
//!
//! The driver calls [`Mesh::handle`] for every event, and with [`MeshInput::Tick`] at
//! [`Mesh::next_deadline`]. It carries out the outputs in order. After [`MeshOutput::Ready`] it
//! fetches the messages to send with [`Mesh::poll_send`].
//!
//! # States
//! The mesh is *running* until its shutdown. Once *stopped*, it ignores inputs and has no deadline.
//! Connections and dial targets have their own states, described in their modules.
//!
//! # Invariants
//! - A running mesh handles expired timers after every input, not only after a tick.
//! - Every change of this peer's topology record raises its version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weave_types::Now;
use weave_types::connection::ConnectionError;
use weave_types::name::PeerName;

use super::ConnId;
use super::address_book::{AddressBook, KnownPeer};
use super::candidates::{AddressSettings, OwnAddresses};
use super::channel::Channels;
use super::channel_traffic::ChannelCounters;
use super::connection_table::ConnectionTable;
use super::dialling::DialState;
pub use super::events::{CompletedHandshake, Config, MeshCounters, MeshInput, MeshOutput};
use super::flooding::FloodQueue;
use super::gossip::{PendingGossip, TOPOLOGY};
use super::name_collisions::NameConflict;
use super::neighbours::{MIN_NEIGHBOURS, NeighbourSelection};
use super::peers::TopologyTable;
use super::reconcile::exchange::PendingRequests;
use super::reconcile::pending::DigestSize;
use super::relayed_channels::RelayedChannels;
use super::routes::Routes;
use super::short_ids::ClaimEffect;
use super::signed_unicasts::ReplayWindows;
use super::signing::MemberKeys;
use super::strangers::Strangers;
use super::summary::PeerSummary;
use super::targets::{DialTargets, ResolvedPeer, canonical};
use super::udp::UdpPeers;

/// Interval at which the full state of every channel goes to random neighbours (wire.md 4.2.4).
pub(crate) const GOSSIP_INTERVAL: Duration = Duration::from_secs(30);
/// Longest delay between a local event and the topology update (wire.md 4.2.4).
pub(crate) const UPDATE_DELAY: Duration = Duration::from_secs(1);
/// Delay between an applied update and the removal of unreachable peers (wire.md 4.2.6).
pub(crate) const GARBAGE_DELAY: Duration = Duration::from_secs(1);
/// Delay of a topology update per known peer. A small mesh has few changes to batch, so it waits
/// less.
const UPDATE_DELAY_PER_PEER: Duration = Duration::from_millis(10);
/// Delay between the first topology change and the recalculation of routes (wire.md 4.4) and dial
/// targets.
pub(crate) const ROUTES_DELAY: Duration = Duration::from_millis(100);
/// Delay of the route recalculation per known peer. Applies when the total exceeds `ROUTES_DELAY`.
const ROUTES_DELAY_PER_PEER: Duration = Duration::from_millis(6);
/// Upper limit for the delay of the route recalculation.
const MAX_ROUTES_DELAY: Duration = Duration::from_secs(1);

/// Minimum time between two changes of the local short ID while this peer still owns its current
/// one.
const SHORT_ID_CHANGE_INTERVAL: Duration = Duration::from_secs(60);

/// Deadlines of periodic and delayed tasks; `None` if not scheduled.
#[derive(Debug, Default)]
pub(super) struct MeshTimers {
    pub(super) gossip: Now,
    pub(super) update: Option<Now>,
    /// Peers to include in the next topology update besides this one.
    pub(super) changed_peers: BTreeSet<PeerName>,
    pub(super) garbage: Option<Now>,
    pub(super) routes: Option<Now>,
    pub(super) dial: Option<Now>,
    pub(super) prune: Option<Now>,
    /// Earliest deadline of any connection or dial target. Cached, so that handling a message does
    /// not have to scan them all.
    pub(super) scan: Option<Now>,
}

/// Time and channels passed into one call of the mesh.
pub(super) struct MeshCall<'a> {
    pub(super) now: Now,
    pub(super) unix_now: i64,
    /// Connection whose message is being handled.
    pub(super) sender: Option<ConnId>,
    pub(super) channels: &'a mut dyn Channels,
}

impl<'a> MeshCall<'a> {
    pub(super) fn new(now: Now, unix_now: i64, channels: &'a mut dyn Channels) -> Self {
        Self {
            now,
            unix_now,
            sender: None,
            channels,
        }
    }
}

/// Progress of this peer from its start to its shutdown.
#[derive(Debug, Default)]
pub(super) struct MeshLifecycle {
    /// Start of the membership in a cluster, in Unix seconds.
    pub(super) member_since: Option<u64>,
    /// Time at which the topology last gained a peer.
    pub(super) grew_at: Option<Now>,
    /// Time of the last change of the local short ID.
    short_id_changed_at: Option<Now>,
    /// True once a neighbour has sent its topology.
    has_topology: bool,
    pub(super) stopped: bool,
}

/// Counters for status and metrics.
#[derive(Debug, Default)]
pub(super) struct MeshStatistics {
    /// Number of connections that ended, except those to this peer itself.
    pub(super) terminations: u64,
    pub(super) counters: MeshCounters,
    pub(super) traffic: ChannelCounters,
}

/// One peer's view of the mesh: its connections, the topology, the routes, and the gossip in
/// transit.
pub struct Mesh {
    pub(super) config: Config,
    pub(super) rng: SmallRng,
    pub(super) timers: MeshTimers,
    pub(super) lifecycle: MeshLifecycle,
    pub(super) statistics: MeshStatistics,
    pub(super) peers: TopologyTable,
    pub(super) routes: Routes,
    pub(super) name_conflict: NameConflict,
    pub(super) targets: DialTargets,
    pub(super) address_book: AddressBook,
    pub(super) address_settings: AddressSettings,
    pub(super) own_addresses: OwnAddresses,
    pub(super) dialling: DialState,
    pub(super) neighbours: NeighbourSelection,
    /// Checksum of all records, as of the latest heartbeat or periodic gossip.
    pub(super) checksum: u64,
    pub(super) connections: ConnectionTable,
    pub(super) relayed_channels: RelayedChannels,
    pub(super) replays: ReplayWindows,
    pub(super) udp: UdpPeers,
    pub(super) strangers: Strangers,
    pub(super) pending_gossip: PendingGossip,
    pub(super) flooding: FloodQueue,
    /// Records and full states requested from neighbours.
    pub(super) requests: PendingRequests,
    /// Connections to close at the end of the call, with the reasons.
    pub(super) to_close: Vec<(ConnId, String)>,
    pub(super) out: Vec<MeshOutput>,
}

/// Clears a timer if it has expired, and returns whether it had.
fn take_if_due(timer: &mut Option<Now>, now: Now) -> bool {
    timer.take_if(|at| *at <= now).is_some()
}

impl Mesh {
    /// Creates a mesh that contains only this peer.
    #[must_use]
    pub fn new(config: Config, now: Now) -> Self {
        let own = PeerSummary::unpublished(
            config.name,
            &config.nickname,
            config.uid,
            Some(config.short_id),
        );
        let peers = TopologyTable::new(own);
        Self {
            rng: SmallRng::seed_from_u64(config.seed),
            timers: MeshTimers {
                gossip: now + GOSSIP_INTERVAL,
                ..MeshTimers::default()
            },
            lifecycle: MeshLifecycle::default(),
            statistics: MeshStatistics::default(),
            routes: Routes::compute(&peers, config.name),
            peers,
            name_conflict: NameConflict::default(),
            targets: DialTargets::new(config.port, config.conn_limit),
            address_book: AddressBook::default(),
            address_settings: AddressSettings::default(),
            own_addresses: OwnAddresses::default(),
            dialling: DialState::default(),
            neighbours: NeighbourSelection::default(),
            checksum: 0,
            connections: ConnectionTable::default(),
            relayed_channels: RelayedChannels::default(),
            replays: ReplayWindows::default(),
            udp: UdpPeers::default(),
            strangers: Strangers::default(),
            pending_gossip: PendingGossip::default(),
            flooding: FloodQueue::default(),
            requests: PendingRequests::default(),
            to_close: Vec::new(),
            out: Vec::new(),
            config,
        }
    }

    /// Starts the version of this peer's record at the time in Unix milliseconds, so that it
    /// supersedes the records of earlier processes wherever they have survived (wire.md 4.2.5).
    /// Must precede the first input.
    pub fn start_version_at(&mut self, unix_ms: u64) {
        self.peers.change_own(|own| own.version = unix_ms);
    }

    /// Restores the peers known from an earlier run. They are dialled while they are missing from
    /// the topology.
    pub fn restore_known_peers(&mut self, peers: Vec<KnownPeer>) {
        self.address_book = AddressBook::restore(peers);
        self.timers.dial = Some(Now::ZERO);
    }

    /// Returns all peers to save for the next run, or `None` if nothing has changed since the last
    /// call.
    pub fn take_known_peers(&mut self) -> Option<Vec<KnownPeer>> {
        self.address_book.take_changed()
    }

    /// Records that a peer, given by name or nickname, has left the cluster for good. The peer is
    /// not dialled again until it has connected by itself.
    pub fn mark_left(&mut self, peer: &str) {
        self.address_book.mark_left(peer);
    }

    /// Handles one event and returns the resulting outputs. `unix_now` is in seconds.
    pub fn handle(
        &mut self,
        now: Now,
        unix_now: i64,
        input: MeshInput,
        channels: &mut dyn Channels,
    ) -> Vec<MeshOutput> {
        let call = &mut MeshCall::new(now, unix_now, channels);
        if !self.lifecycle.stopped {
            if !matches!(input, MeshInput::Received { .. } | MeshInput::Send { .. }) {
                self.timers.scan = Some(now);
            }
            self.dispatch(call, input);
            self.run_timers(call);
        }

        self.finish(call)
    }

    fn dispatch(&mut self, call: &mut MeshCall<'_>, input: MeshInput) {
        match input {
            MeshInput::Tick => {}
            MeshInput::HandshakeDone(handshake) => self.on_handshake(call, *handshake),
            MeshInput::Received { conn, message } => self.on_message(call, conn, message),
            MeshInput::Closed { conn, error } => self.remove_connection(call, conn, error),
            MeshInput::DialFailed {
                target,
                error,
                connected,
            } => self.dial_failed(call, target, error, connected),
            MeshInput::AcceptFailed { remote, error } => {
                let remote = remote.ip();
                tracing::info!(target: crate::sanitize::STRANGER, %remote, %error, "connection shutting down due to error during handshake");
                self.statistics.terminations += 1;
            }
            MeshInput::Connect { peers, replace } => {
                if replace {
                    self.forget_direct_peers();
                }
                self.connect(call.now, peers);
            }
            MeshInput::ConnectByName { names } => self.connect_by_names(call.now, names),
            MeshInput::Resolved(peer) if self.targets.unresolved.remove(&peer.text) => {
                self.connect(call.now, vec![peer])
            }
            MeshInput::Resolved(peer) => {
                self.targets.update_address(&peer);
                self.timers.dial = Some(call.now);
            }
            MeshInput::ResolveFailed { name, error } => {
                tracing::warn!(%error, "cannot resolve a peer; trying again from time to time");
                self.targets.unresolved.failed(call.now, &name, error);
            }
            MeshInput::Families(families) => {
                self.targets.families = families;
                self.timers.dial = Some(call.now);
            }
            MeshInput::OwnAddresses(own) => self.set_own_addresses(call.now, own),
            MeshInput::NetworkChanged => self.on_network_changed(call.now),
            MeshInput::Forget { peers } => {
                self.forget_peers(&peers);
                self.targets.forget(&peers);
                self.timers.dial = Some(call.now);
            }
            MeshInput::UdpDialFailed { target } => self.udp.dial_ended(target),
            MeshInput::DirectAddress { peer, address } => {
                self.on_direct_address(call, peer, address)
            }
            MeshInput::Established { conn } => self.on_established(call, conn),
            MeshInput::Send { conn, message } => self.send(conn, message.encode()),
            MeshInput::Exclude(peers) => {
                self.address_book.remove(&peers);
                self.peers.excluded = peers;
                self.collect_garbage(call);
            }
            MeshInput::ForgetAddresses(peers) => self.address_book.remove(&peers),
            MeshInput::Keys(keys) => self.set_keys(call, keys),
            MeshInput::Reconcile => {
                for conn in self.connection_ids() {
                    self.send_full_channels(call, conn);
                }
            }
            MeshInput::Shutdown => self.shutdown(call),
        }
    }

    /// Adds peers that the user has given by host name. They are dialled once their names are
    /// resolved.
    fn connect_by_names(&mut self, now: Now, names: Vec<String>) {
        for name in names {
            if let Some(addr) = self.targets.address_of(&name) {
                self.address_book.allow_dialling(addr.ip());
            }
            self.targets.connect_by_name(now, name);
        }

        self.timers.dial = Some(now);
    }

    /// Retries failed targets soon, because a change of this host's network may have made them
    /// reachable.
    fn on_network_changed(&mut self, now: Now) {
        self.dialling.taken.retain(|_, conn| conn.is_some());
        self.targets.retry_soon(now);
        self.neighbours.hurry(now);
        self.timers.dial = Some(now);
    }

    fn connection_ids(&self) -> Vec<ConnId> {
        self.connections.iter().map(|(conn, _)| conn).collect()
    }

    fn set_keys(&mut self, call: &mut MeshCall<'_>, keys: Arc<dyn MemberKeys>) {
        // Sign and publish this peer's record again when the cluster starts to require host keys.
        // Weave Net peers may have stripped the signature from the earlier record while relaying
        // it.
        let must_sign = self.peers.keys().map(MemberKeys::is_locked) != Some(keys.is_locked());
        self.replays.retain(|peer| keys.is_member(peer));

        if self.peers.set_keys(keys) {
            for conn in self.connection_ids() {
                self.queue_reconcile(conn, &TOPOLOGY.into(), |pending| {
                    pending.digest = Some(DigestSize::Long)
                });
            }
        }

        if must_sign {
            self.peers.change_own(|_| {});
            self.schedule_update(call.now, None);
        }
        self.collect_garbage(call);
    }

    fn forget_direct_peers(&mut self) {
        let earlier: Vec<String> = self.targets.direct().map(str::to_owned).collect();
        self.forget_peers(&earlier);
        self.targets.forget_all();
    }

    fn connect(&mut self, now: Now, peers: Vec<ResolvedPeer>) {
        for peer in &peers {
            self.address_book
                .allow_dialling(peer.addr.ip().to_canonical());
        }

        let is_explicit = self.peers.is_partial() && peers.len() <= MIN_NEIGHBOURS;
        if is_explicit {
            for peer in &peers {
                self.neighbours
                    .seek(now, canonical(self.targets.address(peer)));
            }
        }

        self.targets.connect(now, peers);
        self.timers.dial = Some(now);
    }

    /// Time at which [`MeshInput::Tick`] is due at the latest; `None` after a shutdown.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        if self.lifecycle.stopped {
            return None;
        }

        let timers = [
            self.timers.update,
            self.timers.garbage,
            self.timers.routes,
            self.timers.dial,
            self.timers.scan,
            self.timers.prune,
            self.flooding.next_deadline(),
            self.requests.check,
            self.udp.deadline,
        ];
        timers
            .into_iter()
            .flatten()
            .chain([self.timers.gossip])
            .min()
    }

    fn run_timers(&mut self, call: &mut MeshCall<'_>) {
        let now = call.now;
        let routes = take_if_due(&mut self.timers.routes, now);
        let garbage = take_if_due(&mut self.timers.garbage, now);
        let update = take_if_due(&mut self.timers.update, now);
        let dial = take_if_due(&mut self.timers.dial, now);

        if routes {
            self.recalculate(call);
        }
        if take_if_due(&mut self.udp.deadline, now) && !self.lifecycle.stopped {
            self.poll_udp(call);
        }
        if garbage {
            self.collect_garbage(call);
            self.request_missing_peers();
        }
        if update {
            self.send_update(call);
        }

        if call.now >= self.timers.gossip {
            self.timers.gossip = call.now + GOSSIP_INTERVAL;
            self.update_address_book(call.unix_now);
            self.check_short_id(call.now);
            self.gossip_everything(call);
        }

        if take_if_due(&mut self.timers.prune, now) {
            self.prune(now);
        }
        self.announce_changes(now);
        if take_if_due(&mut self.requests.check, now) {
            self.retry_expired_requests(call);
        }

        let scan = take_if_due(&mut self.timers.scan, now);
        if !scan && !dial {
            return;
        }

        self.send_heartbeats(call);
        let names = self.targets.unresolved.due(now).into_iter();
        self.out
            .extend(names.map(|name| MeshOutput::Resolve { name }));
        if dial || self.next_dial().is_some_and(|at| at <= call.now) {
            self.refresh_targets(call);
        }

        let heartbeats = self.connections.values().map(|c| c.heartbeat_at);
        self.timers.scan = heartbeats.chain(self.next_dial()).min();
    }

    fn next_dial(&self) -> Option<Now> {
        let deadlines = [
            self.targets.next_try(),
            self.dialling.next_deadline(),
            self.neighbours.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Closes the connections marked for closing and returns the outputs.
    pub(super) fn finish(&mut self, call: &mut MeshCall<'_>) -> Vec<MeshOutput> {
        while let Some((conn, reason)) = self.to_close.pop() {
            self.close(call, conn, ConnectionError::other(reason));
        }
        std::mem::take(&mut self.out)
    }

    /// Schedules the recalculation of routes and dial targets after a change of the topology.
    pub(super) fn topology_changed(&mut self, now: Now) {
        let delay = self.routes_delay();
        self.timers.routes.get_or_insert(now + delay);
        self.timers.dial.get_or_insert(now + delay);
    }

    /// Delay before routes are recalculated. Large meshes change more often, and each recalculation
    /// costs more. Gossip is delayed by the same time, so that the many record changes caused by a
    /// joining peer are batched into a few messages.
    pub(super) fn routes_delay(&self) -> Duration {
        let peers = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        ROUTES_DELAY_PER_PEER
            .saturating_mul(peers)
            .clamp(ROUTES_DELAY, MAX_ROUTES_DELAY)
    }

    /// Schedules a topology update after a change of the local record.
    pub(super) fn schedule_update(&mut self, now: Now, about: Option<PeerName>) {
        let peers = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        let delay = UPDATE_DELAY_PER_PEER
            .saturating_mul(peers)
            .min(UPDATE_DELAY);
        self.timers.update.get_or_insert(now + delay);
        self.timers.changed_peers.extend(about);
    }

    /// Recalculates the routes and sends the gossip that has waited for the new routes.
    pub(super) fn recalculate(&mut self, call: &mut MeshCall<'_>) {
        self.timers.routes = None;
        let routes = Routes::compute(&self.peers, self.config.name);
        if !routes.same_for_data(&self.routes) {
            self.out.push(MeshOutput::RoutesChanged);
        }

        self.routes = routes;
        self.udp.deadline = Some(call.now);
        self.schedule_pruning(call.now);
        self.send_pending_gossip(call);
    }

    /// Acts on changes of the short-ID table (wire.md 1.4).
    pub(super) fn short_ids_changed(&mut self, now: Now, effects: &[ClaimEffect]) {
        if effects.iter().any(|e| e.changed) {
            self.out.push(MeshOutput::ShortIdsChanged);
        }
        if effects
            .iter()
            .any(|e| e.displaced == Some(self.config.name))
        {
            self.reassign_short_id(now);
        }
    }

    /// Handles the first topology received. If another peer has the local short ID, this peer
    /// changes its ID at once, even if its lower name entitles it to keep the ID. This happens
    /// before it dials others, so that no established member has to change (wire.md 12.12).
    pub(super) fn on_topology_received(&mut self, now: Now) {
        if std::mem::replace(&mut self.lifecycle.has_topology, true) {
            return;
        }

        let Some(own) = self.own().and_then(|own| own.short_id) else {
            return;
        };
        let name = self.config.name;
        let is_taken = self
            .peers
            .iter()
            .any(|peer| peer.name != name && peer.short_id == Some(own));
        if is_taken {
            self.reassign_short_id(now);
            self.timers.update = Some(now);
        }
    }

    fn reassign_short_id(&mut self, now: Now) {
        let ids = self.peers.short_ids();
        let own = self.own().and_then(|own| own.short_id);
        let kept = own.is_some_and(|id| ids.owner(id) == Some(self.config.name));

        // Rate-limit changes of the short ID. Each change drops frames until all peers know the new
        // ID, so other peers must not be able to provoke changes frequently.
        let changed_at = self.lifecycle.short_id_changed_at;
        let again = changed_at.is_some_and(|at| now.saturating_sub(at) < SHORT_ID_CHANGE_INTERVAL);
        if kept && (again || ids.is_crowded()) {
            return;
        }

        let derived = ids.pick_derived(self.config.name);
        let free = derived.or_else(|| ids.pick_free(&mut self.rng));
        // If no ID is free, share one with a peer that is not a neighbour. That works, because each
        // peer resolves a duplicate ID in favour of its own neighbour.
        let id = if free.is_some() {
            free
        } else {
            let indirect = ids.pick_indirect(&mut self.rng);
            if kept { None } else { indirect }
        };
        let Some(id) = id else {
            tracing::debug!(
                "no short ID is free: keeping the current one, although other peers claim it"
            );
            return;
        };

        self.lifecycle.short_id_changed_at = Some(now);
        self.peers.change_own_short_id(id);
        self.out.extend([
            MeshOutput::ShortIdsChanged,
            MeshOutput::OwnShortIdChanged(id),
        ]);
        self.schedule_update(now, None);
    }

    /// Removes peers that cannot be reached through any chain of connections (wire.md 4.2.6).
    pub(super) fn collect_garbage(&mut self, call: &mut MeshCall<'_>) {
        self.timers.garbage = None;
        let (gone, effects) = self.peers.collect_garbage(self.connections.admitting);
        if gone.is_empty() {
            return;
        }

        self.topology_changed(call.now);
        self.short_ids_changed(call.now, &effects);

        let names = call.channels.names();
        for peer in gone {
            tracing::info!("Removed unreachable peer {}({})", peer.name, peer.nickname);
            self.address_book.mark_lost(peer.name, call.unix_now);
            self.out.push(MeshOutput::PeerRemoved(peer.name));
            for name in &names {
                self.with_channel(call, name, |channel, context| {
                    channel.on_peer_removed(context, peer.name, &peer.nickname)
                });
            }
        }

        self.check_short_id(call.now);
    }

    /// Takes another short ID if a peer with a better claim uses the local one.
    fn check_short_id(&mut self, now: Now) {
        let us = self.config.name;
        let own = self.own().and_then(|own| own.short_id);
        if own.is_some_and(|id| self.peers.short_ids().is_contested(id, us)) {
            self.reassign_short_id(now);
        }
    }
}

#[cfg(test)]
#[path = "core_tests/mod.rs"]
pub(crate) mod tests;
