//! Handling of the IPAM messages from other peers (control.md 1.6, 1.7, 1.9).
//!
//! This module implements `Channel` for the `Allocator`. It merges received rings and votes,
//! answers requests for address space, and skips unusable messages without closing the connection.

use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, warn};
use weave_mesh::channel::{
    Channel, ChannelContext, GossipData, Neighbour, RejectedMessage, Relayed, UnicastError,
};
use weave_mesh::reconcile::Reconcile;
use weave_mesh::records::ChannelLimits;
use weave_types::Now;
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::conflicts::RingConflictKind;
use super::initial_sync::InitialSync;
use super::message::{IpamStateMessage, IpamUnicast};
use super::ring::{MAX_ENTRIES, Ring, RingError};
use super::space::span;
use super::versions::AnnouncedVersions;

/// Placeholder for queued gossip, which is encoded from the current state when it is sent.
struct CurrentState;

/// Range that nobody uses. Requesting space in it serves as a ping: the peer's refusal shows that
/// it has processed the earlier messages.
pub(super) const NOWHERE: Range = Range { start: 0, end: 1 };

/// Minimum time between two log lines about unusable messages.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// State of the exchange with other peers.
#[derive(Debug, Default)]
pub(super) struct IpamGossipState {
    pub(crate) announced: AnnouncedVersions,
    pub(crate) initial_sync: InitialSync,
    /// Whether this host has synchronised its delegations with at least one neighbour.
    pub(crate) has_compared_delegations: bool,
    skipped: SkippedMessages,
}

/// Counter of unusable messages.
#[derive(Debug, Default)]
struct SkippedMessages {
    messages: u64,
    logged_at: Option<Now>,
}

impl Allocator {
    /// Returns the state that is sent to other peers.
    fn state(&self) -> IpamStateMessage {
        let mut state = IpamStateMessage {
            nicknames: self.peers.nicknames.clone(),
            ..IpamStateMessage::default()
        };
        if self.ring.is_empty() {
            state.paxos = self.bootstrap.paxos.as_ref().map(|p| p.nodes().clone());
        } else {
            state.ring = Some(self.ring.clone());
        }
        state
    }

    pub(super) fn send(
        &self,
        out: &mut dyn ChannelContext,
        to: PeerName,
        message: &IpamUnicast,
    ) -> Result<(), UnicastError> {
        let sent = out.unicast(to, message.encode(out.unix_now()));
        if let Err(error) = &sent {
            debug!(%error, peer = %to, "cannot send an IPAM message");
        }
        sent
    }

    pub(super) fn send_state(&mut self, out: &mut dyn ChannelContext, to: PeerName) {
        if self.in_conflict(to) || self.has_host_keys() {
            return;
        }

        self.report_free();
        let update = IpamUnicast::RingUpdate(self.state());
        #[expect(
            clippy::let_underscore_must_use,
            reason = "gossip delivers the same state"
        )]
        let _ = self.send(out, to, &update);
    }

    /// Handles a received state. `sender` is known for broadcasts and unicasts only. Returns
    /// whether the whole state was usable.
    fn on_state(
        &mut self,
        out: &mut dyn ChannelContext,
        sender: Option<PeerName>,
        state: IpamStateMessage,
    ) -> bool {
        if self.has_host_keys() {
            return false;
        }
        if let Some(Err(error)) = state.ring.as_ref().map(Ring::check) {
            self.skip(out, &error.to_string());
            return false;
        }

        self.learn_nicknames(state.nicknames);
        if let Some(theirs) = state.ring {
            return self.on_ring(out, &theirs);
        }

        // Peers only forward states that contain a ring, so this state is the neighbour's own. The
        // neighbour has no ring any more, which ends any conflict with it.
        if let Some(neighbour) = out
            .neighbour()
            .filter(|n| sender.is_none_or(|s| s == n.name))
        {
            self.end_conflict(neighbour.name);
        }

        if !self.ring.is_empty() {
            if let Some(sender) = sender {
                self.send_state(out, sender);
            }
            return true;
        }

        match (state.paxos, sender) {
            (Some(_), Some(sender)) if self.bootstrap.paxos.is_none() => {
                // Without this reply, the voters would wait for the vote of an observer.
                if !self.awaits_cluster(out) {
                    #[expect(
                        clippy::let_underscore_must_use,
                        reason = "gossip delivers the same state"
                    )]
                    let _ = self.send(out, sender, &IpamUnicast::RingUpdate(self.state()));
                }
            }
            (Some(nodes), sender) => self.on_paxos(out, sender, nodes),
            (None, Some(sender)) => {
                self.on_observer(sender);
                if self.bootstrap.paxos.is_some() {
                    self.start_bootstrap(out);
                }
            }
            (None, None) => {}
        }
        true
    }

    /// Merges another peer's ring, or records the conflict with that peer. Returns whether the ring
    /// was merged.
    pub(super) fn on_ring(&mut self, out: &mut dyn ChannelContext, theirs: &Ring) -> bool {
        let merged = match self.try_merge(out, theirs) {
            Ok(merged) => merged,
            Err(error) => {
                let kind = match error {
                    RingError::DifferentSeeds => RingConflictKind::Seeds,
                    RingError::DifferentRange => RingConflictKind::Range,
                    _ => RingConflictKind::Entries,
                };
                self.on_conflict(out, theirs, &error, kind);
                return false;
            }
        };

        self.ownership.add_recent(out.now(), merged.gained);
        self.ring = merged.ring;
        self.lifecycle
            .heir
            .take_if(|heir| *heir == theirs.peer && !theirs.owns(self.config.name));
        if merged.corrected > 0 {
            self.publish_corrections(out, theirs.peer, merged.corrected);
        }

        let weave_net = out
            .neighbour()
            .filter(|n| n.is_weave_net && n.name == theirs.peer);
        match weave_net.and_then(|_| self.ring.refused_by(theirs)) {
            Some(error) => self.on_conflict(out, theirs, &error, RingConflictKind::Refused),
            None => self.end_conflict(theirs.peer),
        }

        if merged.changed {
            self.remove_resolved_conflicts();
            self.prune_nicknames(out);
            self.ring_updated(out);
        }
        true
    }

    /// Counts and logs an unusable message, which is not forwarded and does not close the
    /// connection (wire.md 12.1).
    fn skip(&mut self, out: &dyn ChannelContext, why: &str) {
        let now = out.now();
        let skipped = &mut self.gossip.skipped;
        skipped.messages += 1;

        if skipped
            .logged_at
            .is_none_or(|at| now.saturating_sub(at) >= LOG_INTERVAL)
        {
            skipped.logged_at = Some(now);
            let count = skipped.messages;
            let from = out
                .neighbour()
                .map_or_else(|| "an unknown peer".to_owned(), |n| self.full_name(n.name));
            warn!(peer = %from, count, error = %why, "skipping bad IPAM gossip");
        }
    }

    /// Decodes gossip; returns `None` if the payload is invalid.
    fn decode_state(
        &mut self,
        out: &dyn ChannelContext,
        payload: &[u8],
    ) -> Option<IpamStateMessage> {
        let decoded = IpamStateMessage::decode_with_clock(payload);
        let (state, clock) = decoded
            .map_err(|error| self.skip(out, &error.to_string()))
            .ok()?;
        if let Some(neighbour) = out.neighbour() {
            self.record_clock(neighbour.name, clock, out.unix_now());
        }
        Some(state)
    }

    /// Returns the number of unusable messages received.
    #[must_use]
    pub fn messages_skipped(&self) -> u64 {
        self.gossip.skipped.messages
    }

    /// Handles a request for space. `count` is the number of addresses wanted; Weave Net peers
    /// don't send one.
    fn on_space_request(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        range: Range,
        count: Option<u32>,
    ) {
        // Ignore the request for now, since the requester will ask again, if:
        // - its ring conflicts with ours;
        // - allocation is paused, so that our space may already belong to another peer;
        // - we have not yet heard of the requester, or of the network that the range belongs to;
        // - a block could include addresses that other hosts are about to claim;
        // - we cannot save a grant, or have not yet synchronised with our neighbours.
        let must_wait = self.in_conflict(from)
            || self.is_paused()
            || !self.knows_terms_of(from)
            || (range != NOWHERE && !self.is_in_demand(range))
            || (range.size() > 1 && self.awaits_claims())
            || self.lifecycle.read_only
            || !self.is_synchronised(out);
        if self.ring.is_empty() || from == self.config.name || must_wait {
            return;
        }

        // With host keys the ring does cover `NOWHERE`, so refuse it explicitly. It must never be
        // granted.
        if range == NOWHERE && self.has_host_keys() {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "without an answer, the peer asks again"
            )]
            let _ = self.send(out, from, &IpamUnicast::SpaceDenied(range));
            return;
        }

        // Stay silent if the requested address has a new owner. The requester will learn of that
        // owner and ask there.
        let is_passed_on = range.size() == 1
            && self.ring.range.contains(range.start)
            && self.ring.owner(range.start) != Some(self.config.name);
        if is_passed_on && self.has_host_keys() {
            return;
        }

        // An ephemeral host only ever gives space to its lease server. The requester then sees the
        // new owner and asks there.
        let receiver = self.lease_server().unwrap_or(from);
        match self
            .donate_to(out, from, range, count)
            .filter(|chunk| self.grant(out, *chunk, receiver))
        {
            Some(chunk) => {
                debug!(range = %chunk, peer = %receiver, "granting address space");
                self.conflicts.duplicates.reserved.remove(&chunk.start);
            }
            // The address is about to be freed. Without an answer, the peer asks again.
            None if range.size() == 1 && self.blocks.yielding.contains(&range.start) => {
                return self.blocks.shortages.push(range);
            }
            None => {
                // A peer that asks for a block turns to other owners first.
                if count.is_none_or(|count| count == 1) {
                    self.blocks.shortages.push(range);
                }
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "without an answer, the peer asks again"
                )]
                let _ = self.send(out, from, &IpamUnicast::SpaceDenied(range));
            }
        }

        self.send_state(out, from);
    }

    /// Assigns a range, which the caller has already removed from this peer's free space, to the
    /// peer `to`, and tells all peers. Returns false if that is not possible, in which case
    /// `finish` puts the range back.
    pub(super) fn grant(
        &mut self,
        out: &mut dyn ChannelContext,
        range: Range,
        to: PeerName,
    ) -> bool {
        if self.has_host_keys() {
            return self.delegate(out, &[range], self.config.name, to);
        }

        self.ring.grant(range, to);
        broadcast(out);
        true
    }

    /// Like [`Self::donate`], with the largest block that the requester may have.
    fn donate_to(
        &mut self,
        out: &dyn ChannelContext,
        requester: PeerName,
        range: Range,
        mut count: Option<u32>,
    ) -> Option<Range> {
        if !self.may_choose(requester, range) {
            return None;
        }

        loop {
            let chunk = self.donate(range, count)?;
            if self.may_receive(requester, chunk) && !self.needs_reserve(out, chunk) {
                return Some(chunk);
            }

            self.space.extend(&[chunk]);
            count = Some(chunk.size() / 2).filter(|half| *half > 0);
            count?;
        }
    }

    /// Takes a block of free addresses in `range` out of this peer's space, for another peer.
    /// Returns `None` if there is nothing to give, or the ring has no room for more entries.
    fn donate(&mut self, range: Range, count: Option<u32>) -> Option<Range> {
        // The requester uses neither the first nor the last address of a subnet. If a grant
        // contained only these, peers without free addresses would pass them back and forth for
        // ever.
        let usable = match range.size() {
            ..4 => range,
            _ => span(range.start + 1, range.end - 1),
        };

        let full = self.ring.entries.len() + 2 > MAX_ENTRIES;
        if full || self.lifecycle.departed || self.space.count_free(usable) == 0 {
            return None;
        }

        match count {
            // For a small block, leave out the subnet's first and last address, or it might contain
            // nothing else.
            Some(count) if count < 4 || self.space.count_free(usable) < 8 => {
                self.space.donate_block(usable, count)
            }
            Some(count) => self.space.donate_block(range, count),
            None => self.space.donate(range),
        }
    }
}

impl Channel for Allocator {
    /// The ring is accepted or refused as a whole, so there is no separate limit for each owner.
    fn limits(&self) -> ChannelLimits {
        ChannelLimits {
            per_origin: MAX_ENTRIES,
            total: MAX_ENTRIES,
            ..ChannelLimits::NO_RECORDS
        }
    }

    fn on_unicast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), RejectedMessage> {
        match IpamUnicast::decode(payload) {
            Ok(IpamUnicast::SpaceRequest(range)) => self.on_space_request(out, from, range, None),
            Ok(IpamUnicast::BlockRequest(range, count)) => {
                self.on_space_request(out, from, range, Some(count))
            }
            Ok(IpamUnicast::RingUpdate(state)) => {
                self.on_state(out, Some(from), state);
            }
            Ok(IpamUnicast::Delegation(line)) => {
                self.delegations.receive_directly(out, &line);
                self.follow_delegations(out);
            }
            Ok(IpamUnicast::SpaceDenied(NOWHERE)) if self.has_host_keys() => {
                self.lifecycle.heir.take_if(|heir| *heir == from);
            }
            Ok(IpamUnicast::SpaceDenied(range)) => {
                self.on_space_denied(out.now(), from, range);
                self.on_block_refused(out, from, range);
            }
            Err(error) => self.skip(out, &format!("unicast of {from}: {error}")),
        }

        self.finish();
        Ok(())
    }

    fn on_broadcast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Relayed {
        let state = self.decode_state(out, payload);
        let used = state.is_some_and(|state| self.on_state(out, Some(from), state));
        self.finish();

        // An observer relays the original payload. Its own state contains no votes, and would make
        // the sender look like an observer too.
        let is_observing = self.ring.is_empty() && self.bootstrap.paxos.is_none();
        Ok(used.then(|| {
            if is_observing {
                Arc::new(payload.to_vec())
            } else {
                current_state()
            }
        }))
    }

    fn on_gossip(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> Relayed {
        let had_ring = self.has_ring();
        if let Some(state) = self.decode_state(out, payload) {
            self.on_state(out, None, state);
            if let Some(neighbour) = out.neighbour()
                && !self.has_host_keys()
            {
                self.gossip.initial_sync.mark_synchronised(neighbour.name);
            }
        }

        self.finish();
        // Forward the state only if it gave us our first ring, because peers behind us may be
        // waiting for one too. Later changes reach them through the owners' broadcasts.
        Ok((!had_ring && self.has_ring()).then(current_state))
    }

    fn full_state(&mut self, _: &mut dyn ChannelContext) -> Option<GossipData> {
        (!self.has_host_keys()).then(current_state)
    }

    fn merge(&self, _: GossipData, new: GossipData) -> GossipData {
        new
    }

    fn encode(&mut self, unix_now: i64, data: &GossipData) -> Vec<u8> {
        match data.downcast_ref::<Vec<u8>>() {
            Some(relayed) if self.ring.is_empty() => relayed.clone(),
            _ => self.state().encode(unix_now),
        }
    }

    fn wants_gossip(&self, neighbour: Neighbour) -> bool {
        // A Weave Net peer closes the connection when it receives a conflicting ring.
        !neighbour.is_weave_net || !self.in_conflict(neighbour.name)
    }

    fn reconcile(&mut self) -> Option<&mut dyn Reconcile> {
        // The full state is sent instead of differences in two cases: without a ring, since votes
        // are small, and during a conflict, since only the full state shows when the conflict is
        // over. A refusal by a Weave Net peer is an exception: that peer's ring is already merged
        // here, and its own gossip shows when the refusal ends.
        let merged = self
            .conflicts
            .rings
            .iter()
            .all(|c| c.kind == RingConflictKind::Refused);
        ((!self.ring.is_empty() && merged) || self.has_host_keys()).then_some(self)
    }

    fn on_peer_removed(&mut self, _: &mut dyn ChannelContext, peer: PeerName, nickname: &str) {
        self.peers.clock_offsets.remove(&peer);
        self.on_peer_unreachable(peer);
        if self.ring.owns(peer) {
            // Keep the nickname of a peer that owns space, because `rmpeer` needs it. A peer that
            // left soon after joining may never have gossiped it.
            self.learn_nickname(peer, nickname);
        } else if peer != self.config.name {
            self.peers.nicknames.remove(&peer);
        }
    }
}

fn current_state() -> GossipData {
    Arc::new(CurrentState)
}

pub(super) fn broadcast(out: &mut dyn ChannelContext) {
    out.broadcast(current_state());
}
