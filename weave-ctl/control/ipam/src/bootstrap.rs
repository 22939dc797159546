//! Vote on the first IPAM ring: which peers must take part, and when (control.md 1.11).
//!
//! Weave Net requires a majority of the peers named on the command line. In a chain or a star, that
//! is too few: two peers without targets would each create a ring of their own, although a third
//! peer connects them. Here, all peers in the topology must vote, except observers. Peers that do
//! not answer (stopped, or without IP allocation) are left out after [`MAX_WAIT`]. After a further
//! [`MAX_WAIT_FOR_MISSING`], a majority of the voters is enough.
//!
//! A host that has had a ring and lost it is stricter, because a peer that does not answer may
//! still have that ring: it votes only while all peers that it knows of are connected and vote too,
//! however long that takes.

use std::collections::BTreeSet;
use std::time::Duration;

use tracing::info;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::gossip;
use super::mode::{InitMode, quorum};
use super::paxos::{Nodes, Paxos};

/// Maximum time to wait for a growing topology, and for the votes of all peers.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(5);
/// Maximum time to wait for a configured target that has never answered: it may have a ring and be
/// unreachable for a moment only.
const MAX_WAIT_FOR_MISSING: Duration = Duration::from_secs(30);
/// Interval between two checks whether the topology is complete.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a host that has lost its ring checks whether it may vote. It also waits this
/// long before voting, so that the announcement of its addresses can reach all peers.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(500);

/// Paxos rounds are only accepted up to this number times the Unix time in seconds, which is far
/// above any real round. Without a limit, a forged maximum round could never be outbid, and would
/// block the vote. Because the limit keeps growing, any accepted round can be outbid a moment
/// later.
const ROUNDS_PER_SECOND: u64 = 1 << 20;

/// Returns the highest round accepted at the current time.
fn last_round(out: &dyn ChannelContext) -> u64 {
    u64::try_from(out.unix_now())
        .unwrap_or(0)
        .max(1)
        .saturating_mul(ROUNDS_PER_SECOND)
}

/// Progress towards the first ring.
#[derive(Debug, Default)]
pub(super) struct RingBootstrap {
    /// State of the vote. `None` for observers, and once a ring exists.
    pub(crate) paxos: Option<Paxos>,
    /// Whether this peer needs a ring and none exists.
    pub(crate) ring_needed: bool,
    /// Time at which this peer first needed a ring or was asked for its vote.
    since: Option<Now>,
    /// Time at which this peer joined the vote.
    votes_since: Option<Now>,
    /// Peers that have declared that they do not vote.
    observers: BTreeSet<PeerName>,
    /// Peers that have declared that they vote, now or later.
    voters: BTreeSet<PeerName>,
    /// Time of the next attempt for a proposal or vote that had to wait for the topology.
    next_attempt: Option<Now>,
    /// If this host has lost its ring: the peers to which it has announced its addresses, and when
    /// it did so.
    announced: Option<(BTreeSet<PeerName>, Now)>,
}

impl RingBootstrap {
    fn time_waited(&mut self, now: Now) -> Duration {
        now.saturating_sub(*self.since.get_or_insert(now))
    }

    /// Returns when [`Allocator::resume_vote`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.next_attempt
    }
}

impl Allocator {
    /// Records that this host has belonged to a ring, whose addresses may be in use even if it is
    /// not saved here.
    pub fn set_had_ring(&mut self) {
        self.lifecycle.had_ring = true;
    }

    /// Records that the addresses of all attached containers are claimed. A host that has lost its
    /// ring then asks for one.
    pub fn on_attached_claimed(&mut self, out: &mut dyn ChannelContext) {
        self.lifecycle.knows_attached = true;
        if self.lifecycle.had_ring {
            self.start_bootstrap(out);
        }
    }

    /// Returns whether this host has lost its ring and must keep waiting for the rest of the
    /// cluster. Until then it takes no part in creating a new ring, and does not even declare
    /// itself an observer.
    pub(super) fn awaits_cluster(&mut self, out: &dyn ChannelContext) -> bool {
        if !self.lifecycle.had_ring {
            return false;
        }

        let known = out.membership();
        let now = out.now();
        let expected = match self.config.mode {
            InitMode::Consensus(Some(count)) => count.max(2),
            _ => 2,
        };

        let is_partial = known.growing || known.connecting || known.missing || known.absent;
        let told = self.bootstrap.announced.as_ref().map(|(told, _)| told);
        if is_partial || known.peers.len() < expected || !self.lifecycle.knows_attached {
            self.bootstrap.announced = None;
        } else if told != Some(&known.peers) {
            self.bootstrap.announced = Some((known.peers, now));
            self.send_addresses(now);
        }

        let announced = self.bootstrap.announced.as_ref();
        let waits = announced.is_none_or(|(_, at)| now < *at + RECOVERY_INTERVAL);
        self.bootstrap.next_attempt = waits.then(|| now + RECOVERY_INTERVAL);
        waits
    }

    /// Starts the creation of a ring, unless a ring exists or its creation has started.
    pub(super) fn start_bootstrap(&mut self, out: &mut dyn ChannelContext) {
        if !self.ring.is_empty() || self.bootstrap.ring_needed || self.lifecycle.stopping {
            return;
        }

        self.bootstrap.ring_needed = true;
        if self.bootstrap.paxos.is_some() {
            let votes = self.expected_quorum(out);
            info!(votes, "assuming a quorum size");
        }
        self.propose(out);
    }

    /// Returns the number of votes that Weave Net requires: a majority of the expected number of
    /// peers.
    fn expected_quorum(&self, out: &dyn ChannelContext) -> usize {
        match self.config.mode {
            InitMode::Consensus(Some(peers)) => quorum(peers),
            _ => quorum(out.active_targets().saturating_add(1)),
        }
    }

    /// Returns whether there is no ring, and a request for an address can be expected to create one
    /// without delay.
    pub(super) fn can_create_ring(&self, out: &dyn ChannelContext) -> bool {
        if self.has_host_keys() {
            return self.ring.is_empty() && self.is_first_signer(out) && !self.lifecycle.had_ring;
        }
        if self.bootstrap.paxos.is_none() || self.lifecycle.had_ring {
            return false;
        }

        let known = out.membership();
        let voters = known.peers.difference(&self.bootstrap.observers).count();
        let is_stuck = self
            .bootstrap
            .since
            .is_some_and(|since| out.now() > since + MAX_WAIT);
        !is_stuck && !known.missing && voters >= self.expected_quorum(out)
    }

    /// Proposes a ring as soon as the topology is complete. An observer asks other peers for their
    /// ring.
    pub(super) fn propose(&mut self, out: &mut dyn ChannelContext) {
        if self.has_host_keys() {
            return self.create_signed_ring(out);
        }
        if self.awaits_cluster(out) || (self.bootstrap.paxos.is_some() && !self.may_vote(out)) {
            return;
        }

        self.update_required_votes(out);
        if let Some(paxos) = &mut self.bootstrap.paxos {
            paxos.drop_claims_after(last_round(out));
            paxos.propose();
        }

        gossip::broadcast(out);
        self.create_decided_ring(out);
    }

    /// Handles the state of the vote received from another peer.
    pub(super) fn on_paxos(
        &mut self,
        out: &mut dyn ChannelContext,
        sender: Option<PeerName>,
        nodes: Nodes,
    ) {
        self.bootstrap.voters.extend(sender);
        let last = last_round(out);
        let paxos = self.bootstrap.paxos.as_mut();
        let has_changed = paxos.is_some_and(|paxos| paxos.update_until(nodes, last));
        if has_changed && !self.vote(out) {
            // The vote is postponed. Tell the sender that this peer is a voter, or the others would
            // decide without it.
            if let Some(sender) = sender {
                self.send_state(out, sender);
            }
        }
    }

    /// Takes part in the vote. Returns false if the vote had to be postponed.
    fn vote(&mut self, out: &mut dyn ChannelContext) -> bool {
        if self.awaits_cluster(out) || !self.may_vote(out) {
            return false;
        }

        // A host that has lost its ring votes only once every peer has answered, although other
        // proposers are content with a majority. A silent peer may still have the old ring.
        if self.lifecycle.had_ring
            && let Some(paxos) = self.bootstrap.paxos.as_ref()
        {
            let answered = &paxos.voters() | &self.bootstrap.observers;
            if !out.membership().peers.is_subset(&answered) {
                return false;
            }
        }

        self.update_required_votes(out);
        let paxos = self.bootstrap.paxos.as_mut();
        if paxos.is_some_and(Paxos::update_own_claims) {
            gossip::broadcast(out);
        }
        self.create_decided_ring(out);
        true
    }

    /// Returns whether this peer may vote. A vote before the topology is complete could help to
    /// create a second ring.
    fn may_vote(&mut self, out: &dyn ChannelContext) -> bool {
        if self.lifecycle.read_only {
            // A vote has to be saved to disk, which is impossible right now, so check again later.
            self.bootstrap.next_attempt = Some(out.now() + CHECK_INTERVAL * 20);
            return false;
        }

        let known = out.membership();
        let now = out.now();
        let waited = self.bootstrap.time_waited(now);
        let complete = !(known.growing || known.connecting) || waited >= MAX_WAIT;
        let ready = complete && (!known.missing || waited >= MAX_WAIT_FOR_MISSING);

        self.bootstrap.next_attempt = (!ready).then(|| now + CHECK_INTERVAL);
        if ready {
            self.bootstrap.votes_since.get_or_insert(now);
        }
        ready
    }

    /// Resumes a postponed proposal or vote.
    pub(super) fn resume_vote(&mut self, out: &mut dyn ChannelContext) {
        if self.bootstrap.next_attempt.is_none_or(|at| at > out.now()) {
            return;
        }

        if self.bootstrap.ring_needed {
            self.propose(out)
        } else {
            self.vote(out);
        }
    }

    /// Records that `peer` does not vote and has no ring.
    pub(super) fn on_observer(&mut self, peer: PeerName) {
        self.bootstrap.observers.insert(peer);
    }

    /// Sets the peers and the number of votes required for a decision.
    fn update_required_votes(&mut self, out: &dyn ChannelContext) {
        if !self.bootstrap.ring_needed {
            return;
        }

        let votes = self.expected_quorum(out);
        // A host that has lost its ring waits for every peer, without a time limit.
        let since = if self.lifecycle.had_ring {
            None
        } else {
            self.bootstrap.votes_since
        };
        let voting_for = since.map_or(Duration::ZERO, |since| out.now().saturating_sub(since));

        let mut peers = out.membership().peers;
        self.bootstrap.observers.retain(|peer| peers.contains(peer));
        peers.retain(|peer| !self.bootstrap.observers.contains(peer));

        let Some(paxos) = &mut self.bootstrap.paxos else {
            return;
        };
        paxos.set_reachable_peers(out.membership().peers);
        if voting_for >= MAX_WAIT {
            // Stop waiting for silent peers. Keep waiting for declared voters, which may themselves
            // be waiting for an unreachable peer.
            peers.retain(|peer| self.bootstrap.voters.contains(peer));
        }

        if voting_for >= MAX_WAIT + MAX_WAIT_FOR_MISSING {
            let voting = paxos.voters().intersection(&peers).count();
            paxos.set_quorum(votes.max(quorum(voting)), BTreeSet::new());
        } else {
            paxos.set_quorum(votes, peers);
        }
    }

    /// Creates the ring if the vote is decided.
    fn create_decided_ring(&mut self, out: &mut dyn ChannelContext) {
        let Some(peers) = self.bootstrap.paxos.as_ref().and_then(Paxos::consensus) else {
            return;
        };

        self.ring.divide(peers);
        self.ring_updated(out);
        gossip::broadcast(out);
    }
}
