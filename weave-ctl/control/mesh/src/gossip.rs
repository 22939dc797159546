//! Gossip: applies received messages and forwards new data (wire.md 4).
//!
//! The topology channel is handled here. Messages for a local channel go to its `Channel`, and
//! those for an unknown channel are relayed unread. While routes are being recalculated, gossip
//! waits in `PendingGossip`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use weave_types::Now;
use weave_types::name::PeerName;

use super::ConnId;
use super::channel::{
    Channel, ChannelContext, Channels, GossipData, Neighbour, PATHS_CHANNEL, ReachablePeers,
    RejectedMessage, UnicastError,
};
use super::core::{GARBAGE_DELAY, Mesh, MeshCall, MeshOutput, UPDATE_DELAY};
use super::message::{GossipEnvelope, MeshMessage};
use super::peers::AppliedTopology;
use super::queue::{QueueItem, QueueSlot};
use super::routes::Edges;
use super::signing::MemberKeys;
use super::summary::{PeerSummary, decode_topology};
use super::token_bucket::{PATHS_RELAY_RATE, RELAY_RATE};

/// Name of the channel that carries the topology.
pub const TOPOLOGY: &str = "topology";
/// Maximum size of the gossip that waits for new routes, in bytes; each item counts for at least
/// 1024.
const MAX_PENDING: usize = 16 << 20;

/// Forwarding rule of a gossip item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RelayRule {
    /// To random neighbours other than `except`.
    Gossip { except: PeerName },
    /// To random neighbours, unless their heartbeats show that they have the same records.
    Periodic,
    /// Along the broadcast tree of this originator.
    Broadcast { origin: PeerName },
}

/// Gossip that is forwarded after the next recalculation of routes.
#[derive(Default)]
pub(super) struct PendingGossip {
    items: BTreeMap<(Arc<str>, RelayRule), QueueItem>,
    bytes: usize,
}

impl PendingGossip {
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns whether gossip of this channel waits to be sent to random neighbours.
    fn has_gossip(&self, channel: &str) -> bool {
        let mut keys = self.items.keys();
        keys.any(|(name, relay)| **name == *channel && matches!(relay, RelayRule::Gossip { .. }))
    }

    /// Merges an item with pending ones of the same channel and forwarding rule. Returns true if
    /// the maximum size is exceeded.
    fn add(
        &mut self,
        key: (Arc<str>, RelayRule),
        item: QueueItem,
        channels: &mut dyn Channels,
    ) -> bool {
        self.bytes += item.relayed().bytes.max(1024);
        let item = match self.items.remove(&key) {
            Some(old) => old.merge(item, channels.get(&key.0)),
            None => item,
        };
        self.items.insert(key, item);
        self.bytes > MAX_PENDING
    }
}

/// Unicast that a channel has sent, and that is not queued yet.
struct OutgoingUnicast {
    /// Connection to the next hop.
    conn: ConnId,
    to: PeerName,
    payload: Vec<u8>,
}

/// Messages that a channel has sent during one call.
#[derive(Default)]
struct ChannelOutbox {
    unicasts: Vec<OutgoingUnicast>,
    broadcasts: Vec<GossipData>,
    gossip: Vec<GossipData>,
}

/// [`ChannelContext`] that a channel gets during one call.
struct MeshContext<'a> {
    mesh: &'a Mesh,
    now: Now,
    unix_now: i64,
    sender: Option<ConnId>,
    sent: ChannelOutbox,
}

impl ChannelContext for MeshContext<'_> {
    fn now(&self) -> Now {
        self.now
    }

    fn unix_now(&self) -> i64 {
        self.unix_now
    }

    fn is_known(&self, peer: PeerName) -> bool {
        self.mesh.peers.get(peer).is_some()
    }

    fn is_weave_net(&self, peer: PeerName) -> bool {
        self.mesh.is_weave_net(peer)
    }

    fn nickname(&self, peer: PeerName) -> Option<String> {
        self.mesh.peers.get(peer).map(|p| p.nickname.clone())
    }

    fn active_targets(&self) -> usize {
        self.mesh.targets.active()
    }

    fn membership(&self) -> ReachablePeers {
        self.mesh.membership(self.now)
    }

    fn neighbour(&self) -> Option<Neighbour> {
        self.mesh.neighbour(self.sender?)
    }

    fn keys(&self) -> Option<&dyn MemberKeys> {
        self.mesh.peers.keys()
    }

    fn unicast(&mut self, to: PeerName, payload: Vec<u8>) -> Result<(), UnicastError> {
        let conn = self.mesh.unicast_connection(to)?;
        self.sent
            .unicasts
            .push(OutgoingUnicast { conn, to, payload });
        Ok(())
    }

    fn broadcast(&mut self, data: GossipData) {
        self.sent.broadcasts.push(data);
    }

    fn gossip(&mut self, data: GossipData) {
        self.sent.gossip.push(data);
    }
}

impl Mesh {
    /// Lets the owner of a channel act outside of message handling (timers, API requests). The
    /// closure receives the channels with their own type, and a context that sends on `channel`.
    pub fn with_context<C: Channels, R>(
        &mut self,
        now: Now,
        unix_now: i64,
        channel: &str,
        channels: &mut C,
        act: impl FnOnce(&mut C, &mut dyn ChannelContext) -> R,
    ) -> (R, Vec<MeshOutput>) {
        let mut context = self.context(now, unix_now, None);
        let result = act(channels, &mut context);
        let sent = context.sent;

        let call = &mut MeshCall::new(now, unix_now, channels);
        self.send_for(call, channel, sent);
        (result, self.finish(call))
    }

    /// Calls a local channel; returns `None` if the channel is unknown.
    pub(super) fn with_channel<R>(
        &mut self,
        call: &mut MeshCall<'_>,
        name: &str,
        act: impl FnOnce(&mut dyn Channel, &mut dyn ChannelContext) -> R,
    ) -> Option<R> {
        let channel = call.channels.get(name)?;
        let mut context = self.context(call.now, call.unix_now, call.sender);
        let result = act(channel, &mut context);
        let sent = context.sent;
        self.send_for(call, name, sent);
        Some(result)
    }

    fn context(&self, now: Now, unix_now: i64, sender: Option<ConnId>) -> MeshContext<'_> {
        MeshContext {
            mesh: self,
            now,
            unix_now,
            sender,
            sent: ChannelOutbox::default(),
        }
    }

    fn send_for(&mut self, call: &mut MeshCall<'_>, channel: &str, sent: ChannelOutbox) {
        for OutgoingUnicast { conn, to, payload } in sent.unicasts {
            self.statistics.traffic.unicast(channel, payload.len());
            let envelope = GossipEnvelope {
                channel: channel.to_owned(),
                source: self.config.name,
                payload,
            };
            let mut body = envelope.encode_unicast(to);
            if self.connections.id_of(to).is_none() {
                self.sign_unicast(to, &mut body);
            }
            self.send(conn, body);
        }

        let ours = self.config.name;
        for data in sent.broadcasts {
            self.relay_data(call, channel, RelayRule::Broadcast { origin: ours }, data);
        }
        for data in sent.gossip {
            self.relay_data(call, channel, RelayRule::Gossip { except: ours }, data);
        }
    }

    /// Forwards data of a local channel.
    fn relay_data(
        &mut self,
        call: &mut MeshCall<'_>,
        channel: &str,
        relay: RelayRule,
        data: GossipData,
    ) {
        let item = self.make_item(call, channel, data);
        self.relay(call, channel.into(), relay, item);
    }

    /// Connection on which a unicast leaves. Neighbours are reached directly even before the routes
    /// contain them.
    fn unicast_connection(&self, to: PeerName) -> Result<ConnId, UnicastError> {
        if let Some(conn) = self.connections.id_of(to) {
            return Ok(conn);
        }

        let hop = self
            .routes
            .next_hop(to, Edges::All)
            .ok_or(UnicastError::NoRoute(to))?;
        self.connections
            .id_of(hop)
            .ok_or(UnicastError::NotConnected(hop))
    }

    pub(super) fn neighbour(&self, conn: ConnId) -> Option<Neighbour> {
        self.connections.get(conn).map(|c| Neighbour {
            name: c.remote,
            is_weave_net: c.is_weave_net,
        })
    }

    pub(super) fn on_message(
        &mut self,
        call: &mut MeshCall<'_>,
        conn: ConnId,
        message: MeshMessage,
    ) {
        let Some(connection) = self.connections.get_mut(conn) else {
            return;
        };

        connection.last_received = call.now;
        let from = connection.remote;
        call.sender = Some(conn);
        self.statistics.traffic.count_received(&message);

        let verdict = match message {
            // Nothing to do here: the driver checks password and key proofs itself.
            MeshMessage::Heartbeat | MeshMessage::Password(_) | MeshMessage::Key(_) => Ok(()),
            MeshMessage::Checksum { clock, checksum } => {
                self.on_checksum(call, conn, clock, checksum);
                Ok(())
            }
            MeshMessage::Release => {
                self.on_release(call, conn);
                Ok(())
            }
            MeshMessage::Stranger(ip) => {
                self.close(call, conn, super::strangers::refusal(ip));
                Ok(())
            }
            MeshMessage::NameTaken(holder) => {
                self.send_heartbeat_now(call.now, conn);
                self.on_collision_report(call.now, *holder);
                Ok(())
            }
            MeshMessage::Gossip(envelope)
            | MeshMessage::Broadcast(envelope)
            | MeshMessage::Unicast { envelope, .. }
                if call
                    .channels
                    .get(&envelope.channel)
                    .is_some_and(|c| envelope.payload.len() > c.limits().message) =>
            {
                self.statistics.counters.channels_refused += 1;
                Ok(())
            }
            MeshMessage::Gossip(envelope) => self.on_gossip(call, conn, from, envelope),
            MeshMessage::Broadcast(envelope) => self.on_broadcast(call, conn, envelope),
            MeshMessage::Unicast { to, envelope, raw } => {
                self.on_unicast(call, conn, to, envelope, raw)
            }
            MeshMessage::Reconcile(payload) => {
                self.on_reconcile(call, conn, &payload);
                Ok(())
            }
            MeshMessage::OverlayControl { index, tag, data } => {
                self.out.push(MeshOutput::OverlayControlReceived {
                    conn,
                    index,
                    tag,
                    data,
                });
                Ok(())
            }
        };

        call.sender = None;
        if let Err(RejectedMessage(reason)) = verdict {
            self.to_close.push((conn, reason));
        }
    }

    /// Makes the next heartbeat on `conn` due immediately. In a name collision, this proves to the
    /// neighbour that this process is alive.
    fn send_heartbeat_now(&mut self, now: Now, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(conn) {
            connection.heartbeat_at = now;
            self.timers.scan = Some(now);
        }
    }

    fn on_gossip(
        &mut self,
        call: &mut MeshCall<'_>,
        conn: ConnId,
        from: PeerName,
        envelope: GossipEnvelope,
    ) -> Result<(), RejectedMessage> {
        let GossipEnvelope {
            channel, payload, ..
        } = envelope;
        let relay = RelayRule::Gossip { except: from };

        if channel == TOPOLOGY {
            let (changed, _) = self.apply_topology(call, &payload);
            if !changed.is_empty() {
                self.relay(call, channel.into(), relay, QueueItem::Peers(changed));
            }
            return Ok(());
        }

        let handled =
            self.with_channel(call, &channel, |c, context| c.on_gossip(context, &payload));
        if let Some(handled) = handled {
            let relay = self.relay_for_full_state(call, &channel, from);
            if let Some(data) = handled? {
                self.relay_data(call, &channel, relay, data);
            }
        } else if let Some(name) = self.relayed_channel_name(call.now, &channel)
            && let Some(payload) = self
                .relayed_channels
                .insert_if_new(call.now, &name, &payload)
            && self.may_relay(call.now, conn)
        {
            self.relay(
                call,
                name,
                relay,
                QueueItem::Relayed(VecDeque::from([payload])),
            );
        }

        Ok(())
    }

    fn on_broadcast(
        &mut self,
        call: &mut MeshCall<'_>,
        conn: ConnId,
        envelope: GossipEnvelope,
    ) -> Result<(), RejectedMessage> {
        let GossipEnvelope {
            channel,
            source,
            payload,
        } = envelope;
        if source == self.config.name {
            self.statistics.counters.loops_cut += 1;
            return Ok(());
        }

        let relay = RelayRule::Broadcast { origin: source };
        if channel == TOPOLOGY {
            let (_, mentioned) = self.apply_topology(call, &payload);
            if !mentioned.is_empty() && self.may_relay(call.now, conn) {
                self.relay(call, channel.into(), relay, QueueItem::Peers(mentioned));
            }
            return Ok(());
        }

        let handled = self.with_channel(call, &channel, |c, context| {
            c.on_broadcast(context, source, &payload)
        });
        if let Some(handled) = handled {
            if let Some(data) = handled?
                && self.may_relay(call.now, conn)
            {
                self.relay_data(call, &channel, relay, data);
            }
        } else if let Some(name) = self.relayed_channel_name(call.now, &channel)
            && self.may_relay(call.now, conn)
        {
            self.relay(
                call,
                name,
                relay,
                QueueItem::Relayed(VecDeque::from([payload.into()])),
            );
        }

        Ok(())
    }

    fn on_unicast(
        &mut self,
        call: &mut MeshCall<'_>,
        from: ConnId,
        to: PeerName,
        envelope: GossipEnvelope,
        raw: Option<Vec<u8>>,
    ) -> Result<(), RejectedMessage> {
        if envelope.source == self.config.name {
            self.statistics.counters.loops_cut += 1;
            return Ok(());
        }

        if to != self.config.name {
            if !self.may_relay_unicast(call.now, from, &envelope.channel) {
                return Ok(());
            }
            self.forward(from, to, raw.unwrap_or_else(|| envelope.encode_unicast(to)));
            return Ok(());
        }

        let GossipEnvelope {
            channel,
            source,
            payload,
        } = envelope;
        let is_relayed = self.connections.id_of(source) != Some(from);
        if is_relayed && !self.is_authentic(source, &raw.unwrap_or_default()) {
            self.statistics.counters.unicasts_refused += 1;
            return Ok(());
        }

        if channel == TOPOLOGY {
            // The topology channel has no unicasts. Skip the message but keep the connection,
            // because the neighbour may only have relayed it.
            self.skip_topology(format_args!(
                "a unicast of {} bytes from {source}",
                payload.len()
            ));
            return Ok(());
        }

        self.with_channel(call, &channel, |c, context| {
            c.on_unicast(context, source, &payload)
        })
        .unwrap_or(Ok(()))
    }

    /// Returns whether a unicast of `bytes` bytes to `to` fits into the part of the send queue that
    /// is set aside for relayed messages. Callers that send many expendable messages should check
    /// this first, because a queue that overflows closes its connection.
    #[must_use]
    pub fn has_room_for_unicast(&self, to: PeerName, bytes: usize) -> bool {
        self.unicast_connection(to)
            .is_ok_and(|hop| self.connections.has_room_to_relay(hop, bytes))
    }

    /// Takes a token from the relay limit of this neighbour; returns false if none is left.
    fn may_relay(&mut self, now: Now, from: ConnId) -> bool {
        let connection = self.connections.get_mut(from);
        let may = connection.is_some_and(|c| c.relays.take(now, RELAY_RATE));
        self.statistics.counters.relays_limited += u64::from(!may);
        may
    }

    /// Like [`Self::may_relay`], with the limit that applies to unicasts on this channel.
    fn may_relay_unicast(&mut self, now: Now, from: ConnId, channel: &str) -> bool {
        if channel != PATHS_CHANNEL {
            return self.may_relay(now, from);
        }

        let Some(connection) = self.connections.get_mut(from) else {
            return false;
        };
        let may = connection.paths_relays.take(now, PATHS_RELAY_RATE);
        self.statistics.counters.relays_limited += u64::from(!may);
        may
    }

    /// Forwards a unicast unchanged, but never back to the neighbour that sent it: unicasts have no
    /// hop limit that would end such a loop.
    fn forward(&mut self, from: ConnId, to: PeerName, body: Vec<u8>) {
        match self.unicast_connection(to) {
            Ok(hop) if hop == from => self.statistics.counters.loops_cut += 1,
            Ok(hop) if self.connections.has_room_to_relay(hop, body.len()) => self.send(hop, body),
            Ok(_) => self.statistics.counters.relays_dropped += 1,
            Err(error) => {
                tracing::debug!(%error, "cannot relay a gossip unicast");
                self.statistics.counters.unicasts_unroutable += 1;
            }
        }
    }

    /// Name under which an unknown channel is relayed; `None` if there are too many such channels.
    pub(super) fn relayed_channel_name(&mut self, now: Now, channel: &str) -> Option<Arc<str>> {
        let name = self.relayed_channels.channel(now, channel);
        self.statistics.counters.channels_refused += u64::from(name.is_none());
        name
    }

    /// Counts an unusable topology message, and logs the 1st, 2nd, 4th, 8th and so on. The
    /// connection stays open, because a new connection would deliver the same message (wire.md
    /// 12.1).
    fn skip_topology(&mut self, what: std::fmt::Arguments<'_>) {
        let skipped = &mut self.statistics.counters.topology_messages_skipped;
        *skipped += 1;
        if skipped.is_power_of_two() {
            tracing::warn!(count = *skipped, error = %what, "skipping topology gossip");
        }
    }

    /// Applies a topology payload; returns the names of updated peers and of all peers in the
    /// payload.
    fn apply_topology(
        &mut self,
        call: &MeshCall<'_>,
        payload: &[u8],
    ) -> (BTreeSet<PeerName>, BTreeSet<PeerName>) {
        let mut skipped = 0;
        let update = match decode_topology(payload, &mut skipped) {
            Ok(update) => update,
            Err(error) => {
                self.skip_topology(format_args!("{error}"));
                return (BTreeSet::new(), BTreeSet::new());
            }
        };

        self.statistics.counters.topology_entries_skipped += skipped;
        let applied = self.merge_topology(call.now, update);
        (applied.changed, applied.mentioned)
    }

    /// Merges topology records of other peers into the local table.
    pub(super) fn merge_topology(&mut self, now: Now, update: Vec<PeerSummary>) -> AppliedTopology {
        let known = self.peers.len();
        let applied = self.peers.apply(update);
        if self.peers.len() > known {
            self.lifecycle.grew_at = Some(now);
        }
        self.statistics.counters.topology_entries_refused += applied.refused as u64;
        self.short_ids_changed(now, &applied.short_ids);
        self.on_topology_received(now);

        if let Some((version, uid)) = applied.foreign_record {
            tracing::info!(
                version,
                "overtaking a record of this peer that it has not made"
            );
            self.peers.change_own(|own| own.version = version);
            // Publish the new version after a delay. A live clone of this peer would answer with a
            // newer record, and the two would otherwise race.
            self.timers.update.get_or_insert(now + UPDATE_DELAY);
            if uid != self.config.uid {
                self.on_foreign_record(now, uid);
            }
        }

        self.timers.garbage.get_or_insert(now + GARBAGE_DELAY);
        if !applied.changed.is_empty() {
            self.topology_changed(now);
        }
        applied
    }

    /// Sends the topology update that follows local events (wire.md 4.2.4).
    pub(super) fn send_update(&mut self, call: &mut MeshCall<'_>) {
        let mut names = std::mem::take(&mut self.timers.changed_peers);
        names.insert(self.config.name);
        self.relay(
            call,
            TOPOLOGY.into(),
            self.to_any_neighbour(),
            QueueItem::Peers(names),
        );
    }

    /// Sends the full state of every channel, each to a new random choice of neighbours.
    pub(super) fn gossip_everything(&mut self, call: &mut MeshCall<'_>) {
        self.update_checksum(call.channels);
        let all_agree = self
            .connections
            .values()
            .all(|c| c.checksum == Some(self.checksum));

        let relay = RelayRule::Periodic;
        self.relay(call, TOPOLOGY.into(), relay, QueueItem::AllPeers);
        for name in call.channels.names() {
            // If all neighbours agree, skip collecting the full state, which would read all
            // records.
            if all_agree && let Some(records) = call.channels.get(name).and_then(|c| c.reconcile())
            {
                for peer in self.connections.peers() {
                    records.up_to_date(peer);
                }
            } else if let Some(data) = self.full_state(call, name) {
                self.relay(call, name.into(), relay, QueueItem::Data(data));
            }
        }
    }

    /// Returns the forwarding rule for gossip that leaves out no neighbour.
    fn to_any_neighbour(&self) -> RelayRule {
        let except = self.config.name;
        RelayRule::Gossip { except }
    }

    pub(super) fn full_state(
        &mut self,
        call: &mut MeshCall<'_>,
        channel: &str,
    ) -> Option<GossipData> {
        self.with_channel(call, channel, |channel, context| {
            channel.full_state(context)
        })
        .flatten()
    }

    /// Forwards an item now, or after the recalculation of routes if one is pending.
    pub(super) fn relay(
        &mut self,
        call: &mut MeshCall<'_>,
        channel: Arc<str>,
        relay: RelayRule,
        item: QueueItem,
    ) {
        if self.is_flooding() && self.flood_item(&channel, &item) {
            return;
        }
        if self.timers.routes.is_none() {
            self.relay_now(call, &channel, relay, item);
            return;
        }

        // When a peer joins, topology updates arrive from all neighbours. Merge them under one
        // forwarding rule, so that they go to a single random set of neighbours instead of one set
        // per sender.
        let relay = match relay {
            RelayRule::Gossip { .. }
                if *channel == *TOPOLOGY && self.pending_gossip.has_gossip(&channel) =>
            {
                self.to_any_neighbour()
            }
            relay => relay,
        };

        let is_full = self
            .pending_gossip
            .add((channel, relay), item, call.channels);
        if is_full {
            self.recalculate(call);
        }
    }

    pub(super) fn send_pending_gossip(&mut self, call: &mut MeshCall<'_>) {
        let pending = std::mem::take(&mut self.pending_gossip);
        for ((channel, relay), item) in pending.items {
            self.relay_now(call, &channel, relay, item);
        }
    }

    fn relay_now(
        &mut self,
        call: &mut MeshCall<'_>,
        channel: &Arc<str>,
        relay: RelayRule,
        item: QueueItem,
    ) {
        let (hops, slot) = match relay {
            RelayRule::Gossip { except } => (self.neighbours_for_news(except), QueueSlot::Gossip),
            RelayRule::Periodic => (self.neighbours_to_compare(call, channel), QueueSlot::Gossip),
            RelayRule::Broadcast { origin } => (
                self.routes.broadcast(origin, Edges::All).to_vec(),
                QueueSlot::Broadcast(origin),
            ),
        };

        for hop in hops {
            if let Some(conn) = self.connections.id_of(hop) {
                self.put(call, conn, (Arc::clone(channel), slot), item.clone());
            }
        }
    }
}
