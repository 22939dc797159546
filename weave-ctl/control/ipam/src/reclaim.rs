//! Automatic takeover of the address space of peers that stay unreachable (`--reclaim-after`), decided by a
//! majority of the peers that own a range in the IPAM ring.
//!
//! A peer with this option pauses allocation once more than half of the owners have been unreachable for half of
//! `--reclaim-after`: they may be about to take over its space, and no address must be allocated twice.
//! Weave Net peers and peers without the option never vote, which counts as a refusal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use tracing::{info, warn};
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::hash;
use weave_types::Now;
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::ring::{Entry, TAKEOVER_VERSION_STEP};
use super::space::span;
use super::takeover_channel::TakeoverMessage;

/// Minimum value of `--reclaim-after`.
pub const MIN_RECLAIM_AFTER: Duration = Duration::from_secs(60);
/// Time for which a vote binds the voter.
const VOTE_VALIDITY: Duration = Duration::from_secs(600);
/// Time in which votes are counted. Shorter than [`MIN_RECLAIM_AFTER`], so that a voter that restarted and
/// forgot its vote cannot vote twice for one count.
const COUNTING_TIME: Duration = Duration::from_secs(20);
/// Delay between candidates: the next one proposes if those with lower names do not.
const CANDIDATE_DELAY: Duration = Duration::from_secs(10);
/// Additional delay before a proposal, because other peers notice an absence later and check only
/// periodically.
const DETECTION_DELAY: Duration = Duration::from_secs(6);
/// Pause before a failed proposal is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Time for which enough other owners must be reachable before allocation resumes, so that news of a takeover can
/// arrive first.
const RESUME_DELAY: Duration = Duration::from_secs(40);
/// Replaces [`RESUME_DELAY`] at the start of this process, when each new neighbour sends its whole state at once.
const RESUME_DELAY_AT_START: Duration = Duration::from_secs(10);

/// State of the automatic takeover: unreachable owners, votes, and the pause of allocation.
#[derive(Debug, Default)]
pub(super) struct Reclaim {
    pub(crate) after: Option<Duration>,
    /// Ring owners unknown to the mesh, with the start of their absence.
    absent: BTreeMap<PeerName, Now>,
    /// Time since which a majority of ring owners has been reachable without a break.
    majority_since: Option<Now>,
    /// Time since which the unreachable owners have been too few to vote for a takeover of this peer's space.
    safe_since: Option<Now>,
    /// Last time at which the unreachable owners were too few to vote for a takeover of this peer's space.
    safe_at: Option<Now>,
    paused: bool,
    /// Time that `safe_since` must lie in the past before allocation resumes.
    resume_delay: Duration,
    proposal: Option<Proposal>,
    /// Votes of this peer: the candidate for each absent peer, with the time of the vote.
    votes: BTreeMap<PeerName, (PeerName, Now)>,
    /// Ranges taken over from other peers; allocated last.
    pub(crate) taken: Vec<Range>,
}

#[derive(Debug)]
struct Proposal {
    peer: PeerName,
    number: u64,
    votes: BTreeSet<PeerName>,
    until: Now,
}

impl Reclaim {
    pub(crate) fn cancel_proposal(&mut self, peer: PeerName) {
        self.proposal.take_if(|p| p.peer == peer);
    }
}

impl Allocator {
    /// Sets `--reclaim-after`; `None` disables the automatic takeover.
    pub fn set_reclaim_after(&mut self, after: Option<Duration>) {
        self.reclaim.after = after.map(|after| after.max(MIN_RECLAIM_AFTER));
        // Allocation starts paused, because others may have taken this peer's space while it was down.
        let alone = self.ring.owners().iter().all(|p| *p == self.config.name);
        self.reclaim.paused = after.is_some() && !alone;
        // The entry version identifies ranges taken over before a restart. Ordinary updates can raise a
        // version as high; such ranges are merely allocated last.
        let us = self.config.name;
        let is_taken = |e: &Entry| after.is_some() && e.peer == us && e.version >= TAKEOVER_VERSION_STEP;
        let taken = self.ring.ranges().filter(|(_, entry)| is_taken(entry));
        self.reclaim.taken = taken.map(|(range, _)| range).collect();
        self.reclaim.resume_delay = RESUME_DELAY_AT_START;
    }

    /// Returns whether allocation is paused because other peers may be taking over this peer's space.
    #[must_use]
    pub(crate) fn is_paused(&self) -> bool {
        self.reclaim.paused
    }

    /// Returns how long a ring owner has been unknown to the mesh.
    pub(super) fn absent_for(&self, now: Now, peer: PeerName) -> Option<Duration> {
        let since = self.reclaim.absent.get(&peer)?;
        Some(now.saturating_sub(*since))
    }

    /// Updates the reachability of all ring owners and proposes a takeover if one is due. Called on every
    /// tick.
    pub(super) fn track_absent_owners(&mut self, out: &mut dyn ChannelContext) {
        self.track_returning_owners(out);
        let now = out.now();
        let us = self.config.name;
        let owners = self.ring.owners();
        let reclaim = &mut self.reclaim;
        reclaim
            .absent
            .retain(|peer, _| owners.contains(peer) && !out.is_known(*peer));
        for peer in owners.iter().filter(|p| **p != us && !out.is_known(**p)) {
            reclaim.absent.entry(*peer).or_insert(now);
        }
        reclaim.proposal.take_if(|p| p.until <= now);
        reclaim
            .votes
            .retain(|_, (_, at)| now.saturating_sub(*at) < VOTE_VALIDITY);
        let present = owners.len() - reclaim.absent.len();
        let since = |yes: bool, since: Option<Now>| yes.then(|| since.unwrap_or(now));
        reclaim.majority_since = since(present * 2 > owners.len(), reclaim.majority_since);
        let safe = reclaim.absent.len() * 2 <= owners.len();
        reclaim.safe_since = since(safe, reclaim.safe_since);
        if safe {
            reclaim.safe_at = Some(now);
        }
        self.update_pause(now);
        self.propose_takeover(out, &owners);
    }

    fn update_pause(&mut self, now: Now) {
        let reclaim = &mut self.reclaim;
        let Some(after) = reclaim.after else {
            return;
        };
        let seen = *reclaim.safe_at.get_or_insert(now);
        if !reclaim.paused && now.saturating_sub(seen) >= after / 2 {
            reclaim.paused = true;
            reclaim.resume_delay = RESUME_DELAY;
            warn!(
                "no contact to enough ring owners: allocating no new addresses until they are reachable again"
            );
        }
        let resume_delay = reclaim.resume_delay;
        let is_over = |since: Now| now.saturating_sub(since) >= resume_delay;
        if reclaim.paused && reclaim.safe_since.is_some_and(is_over) {
            reclaim.paused = false;
            info!("enough ring owners are reachable again: allocating addresses");
        }
    }

    /// Returns by how much the absence of `peer` exceeds `--reclaim-after`; `None` if it is shorter. Only time in which
    /// this peer was in contact with a majority of the owners counts.
    fn excess_absence(&self, now: Now, peer: PeerName) -> Option<Duration> {
        let after = self.reclaim.after?;
        let since = self.reclaim.majority_since?;
        let absent = self.absent_for(now, peer)?;
        absent.min(now.saturating_sub(since)).checked_sub(after)
    }

    fn propose_takeover(&mut self, out: &mut dyn ChannelContext, owners: &BTreeSet<PeerName>) {
        let now = out.now();
        let us = self.config.name;
        if self.reclaim.proposal.is_some()
            || self.lifecycle.stopping
            || self.lifecycle.read_only
            || self.lifecycle.departed
            || !owners.contains(&us)
        {
            return;
        }
        let rank = owners.iter().filter(|p| **p < us && out.is_known(**p)).count();
        let wait = DETECTION_DELAY + CANDIDATE_DELAY * u32::try_from(rank.min(60)).unwrap_or(60);
        let due = |peer: &&PeerName| {
            let free = match self.reclaim.votes.get(peer) {
                Some((by, at)) => *by == us && now.saturating_sub(*at) >= RETRY_DELAY,
                None => true,
            };
            free && self
                .excess_absence(now, **peer)
                .is_some_and(|excess| excess >= wait)
        };
        let Some(peer) = self.reclaim.absent.keys().find(due).copied() else {
            return;
        };
        let number = self.rng.random();
        let entries = self.fingerprint_of(peer);
        self.reclaim.votes.insert(peer, (us, now));
        self.reclaim.proposal = Some(Proposal {
            peer,
            number,
            votes: BTreeSet::from([us]),
            until: now + COUNTING_TIME,
        });
        info!(
            peer = %self.full_name(peer),
            "proposing to take over the address space of an unreachable peer"
        );
        self.outbox.announce(TakeoverMessage::Ask {
            peer,
            number,
            entries,
        });
    }

    /// Returns a hash of the peer's ring entries, equal on all hosts that have the same entries.
    fn fingerprint_of(&self, peer: PeerName) -> u64 {
        let entries = self.ring.entries.iter().filter(|e| e.peer == peer);
        let numbers = entries.flat_map(|e| [e.token, e.version]);
        hash(&Vec::from_iter(numbers.flat_map(u32::to_be_bytes)))
    }

    /// Handles a message of the takeover channel.
    pub fn on_takeover_message(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        message: TakeoverMessage,
    ) {
        match message {
            TakeoverMessage::Intend { peer } => self.on_removal_intent(out, from, peer),
            TakeoverMessage::Object { peer } => self.on_objection(from, peer),
            TakeoverMessage::Ask {
                peer,
                number,
                entries,
            } => self.on_proposal(out, from, (peer, number, entries)),
            TakeoverMessage::InUse { addresses } => self.on_addresses(out.now(), from, addresses),
            TakeoverMessage::Vote { peer, number } => self.on_vote(out, from, peer, number),
            // Handled by the daemon, which stops connecting to the peer.
            TakeoverMessage::Left { .. } => {}
        }
        self.finish();
    }

    fn on_proposal(
        &mut self,
        out: &dyn ChannelContext,
        from: PeerName,
        (peer, number, entries): (PeerName, u64, u64),
    ) {
        let now = out.now();
        let us = self.config.name;
        let other = |(by, at): &(PeerName, Now)| *by != from && now.saturating_sub(*at) < VOTE_VALIDITY;
        let bound = self.reclaim.votes.get(&peer).is_some_and(other);
        let agreed = !out.is_known(peer)
            && self.excess_absence(now, peer).is_some()
            && self.fingerprint_of(peer) == entries
            && self.ring.owns(us);
        if agreed && !bound && from != us {
            self.reclaim.votes.insert(peer, (from, now));
            self.outbox.send(from, TakeoverMessage::Vote { peer, number });
        }
    }

    fn on_vote(&mut self, out: &mut dyn ChannelContext, from: PeerName, peer: PeerName, number: u64) {
        let owners = self.ring.owners();
        let now = out.now();
        let proposal = self.reclaim.proposal.as_mut();
        let Some(proposal) = proposal.filter(|p| p.peer == peer && p.number == number && p.until > now)
        else {
            return;
        };
        if owners.contains(&from) {
            proposal.votes.insert(from);
        }
        let votes = proposal.votes.len();
        if votes * 2 <= owners.len() || self.lifecycle.read_only {
            return;
        }
        self.reclaim.proposal = None;
        if out.is_known(peer) || self.excess_absence(now, peer).is_none() {
            return;
        }
        let moved = self.ring.owned_ranges(peer);
        let name = self.full_name(peer);
        info!(peer = %name, votes, owners = owners.len(), "enough ring owners agree: taking over");
        // Before the takeover, so that these ranges are allocated last from the start.
        self.reclaim.taken.extend(moved);
        self.removals.record_completed(now, peer);
        self.take_over(out, peer);
    }

    /// Allocates an address in `range`: the lowest free one outside the ranges taken over from other peers. Ranges
    /// taken over are used last and from the top, because their former owner may still be running and allocates from
    /// the bottom.
    pub(super) fn take_address(&mut self, range: Range) -> Option<u32> {
        let (first, last) = self.split_by_takeover(range);
        let first = first.into_iter().find_map(|part| self.space.allocate(part));
        let mut last = last.into_iter().rev();
        first.or_else(|| last.find_map(|part| self.space.allocate_last(part)))
    }

    /// Removes a block of free addresses from `range`, to be given to another peer. Avoids ranges that were taken over,
    /// if possible.
    pub(super) fn take_free_block(&mut self, range: Range) -> Option<Range> {
        let (first, _) = self.split_by_takeover(range);
        let most = first.into_iter().max_by_key(|part| self.space.count_free(*part));
        most.and_then(|part| self.space.donate(part))
            .or_else(|| self.space.donate(range))
    }

    /// Splits `range` into the parts not taken over and the parts taken over.
    fn split_by_takeover(&self, range: Range) -> (Vec<Range>, Vec<Range>) {
        let clip = |r: &Range| span(r.start.max(range.start), r.end.min(range.end));
        let taken = self.reclaim.taken.iter().filter(|r| r.overlaps(range));
        let mut taken: Vec<Range> = taken.map(clip).collect();
        taken.sort_unstable();
        let mut rest = Vec::new();
        let mut start = range.start;
        for part in &taken {
            if start < part.start {
                rest.push(span(start, part.start));
            }
            start = start.max(part.end);
        }
        if start < range.end {
            rest.push(Range { start, ..range });
        }
        (rest, taken)
    }
}
