//! Defence of this peer's address ranges: when another peer's IPAM ring assigns one of them to
//! someone else, decides whether that is a real takeover, to be accepted, or an error, to be
//! corrected.
//!
//! Only an unreachable peer can lose ranges to a takeover. A peer that has been in contact with all
//! other owners therefore rejects a change of ownership by publishing a newer entry, so that wrong
//! information from one peer does not persist. In a cluster with host keys, signatures protect
//! ownership instead (`signed.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tracing::{info, warn};
use weave_mesh::channel::ChannelContext;
use weave_mesh::token_bucket::{RefillRate, TokenBucket};
use weave_types::Now;
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::merge::MergePolicy;
use super::ring::{AddressRingEntry, Ring, RingError};
use super::space::merge_adjacent;

/// How long takeovers are accepted after an unreachable owner has returned. That owner may have
/// taken over this peer's ranges while the two were out of contact.
const ACCEPT_AFTER_RETURN: Duration = Duration::from_secs(40);
/// Time in which takeovers are accepted after the start of this process, or after `rmpeer` has
/// announced one. Shorter than [`ACCEPT_AFTER_RETURN`], because the new ring arrives at once in
/// both cases.
const ACCEPT_AFTER_START: Duration = Duration::from_secs(10);
/// How long after this peer gains a range the former owner can still claim it back.
const RECENT_GAIN_PERIOD: Duration = Duration::from_secs(120);
/// Minimum time between two log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum rate of corrections. Two peers that both claim a range would correct each other for
/// ever; above this rate the contradiction is reported as a conflict, which an administrator can
/// resolve.
const CORRECTION_RATE: RefillRate = RefillRate {
    burst: 50,
    every: Duration::from_secs(20),
};

/// State used to decide whether another peer could have taken over this peer's ranges unnoticed.
#[derive(Debug, Default)]
pub(super) struct TakeoverEvidence {
    /// Whether the ring was loaded from disk, and other peers may have changed it since.
    loaded: bool,
    /// Time until which reported takeovers are accepted.
    takeover_possible_until: Option<Now>,
    /// Owners that became unreachable and have not returned.
    pub(crate) unreachable: BTreeSet<PeerName>,
    /// Peers that own ranges in the current ring but are unreachable, with the time since when.
    absent: BTreeMap<PeerName, Now>,
    /// Ranges gained recently from other peers.
    recent: Vec<Range>,
    /// Time until which former owners can claim recently gained ranges.
    recent_until: Now,
    corrections: TokenBucket,
    logged_at: Option<Now>,
}

/// Result of merging another peer's ring.
pub(super) struct MergedRing {
    pub(crate) ring: Ring,
    pub(crate) changed: bool,
    /// Ranges that this peer owns only since the merge.
    pub(crate) gained: Vec<Range>,
    /// Number of entries in which a wrong owner was corrected.
    pub(crate) corrected: usize,
}

impl TakeoverEvidence {
    /// Returns the state for a ring loaded from disk.
    pub(crate) fn loaded() -> Self {
        Self {
            loaded: true,
            ..Self::default()
        }
    }

    /// Records ranges that belonged to another peer until now.
    pub(crate) fn add_recent(&mut self, now: Now, ranges: impl IntoIterator<Item = Range>) {
        let before = self.recent.len();
        self.recent.extend(ranges);
        if self.recent.len() > before {
            self.recent_until = now + RECENT_GAIN_PERIOD;
            // If hosts keep joining and leaving, the period is extended forever and the list is
            // never cleared. Merge adjacent ranges to keep it short.
            self.recent = merge_adjacent(&self.recent);
        }
    }

    fn allow_takeover(&mut self, until: Now) {
        self.takeover_possible_until = self.takeover_possible_until.max(Some(until));
    }
}

impl Allocator {
    fn merge_policy(&self, out: &dyn ChannelContext) -> MergePolicy<'_> {
        let owner_returned = self
            .ownership
            .unreachable
            .iter()
            .any(|peer| out.is_known(*peer));
        let takeover_possible = Some(out.now()) < self.ownership.takeover_possible_until;
        let may_be_outdated = self.ownership.loaded || self.lifecycle.is_on_hold;

        if may_be_outdated || owner_returned || takeover_possible || self.lifecycle.departed {
            MergePolicy::AcceptNewOwner
        } else {
            MergePolicy::KeepOwned(&self.ownership.recent)
        }
    }

    /// Returns whether any address in `range` is not free on this host.
    fn is_partly_used(&self, range: Range) -> bool {
        self.space.count_free(range) != range.size()
    }

    /// Returns the ranges that this peer owns in `ring` but not in its current ring.
    fn gained_ranges(&self, ring: &Ring) -> Vec<Range> {
        let us = self.config.name;
        ring.ranges()
            .filter(|(_, entry)| entry.peer == us)
            .filter(|(range, _)| !self.ring.is_empty() && self.ring.owner(range.start) != Some(us))
            .map(|(range, _)| range)
            .collect()
    }

    /// Returns the result of merging another peer's ring into this peer's, without applying it.
    /// Fails if the rings contradict each other, or if a correction would exceed
    /// [`CORRECTION_RATE`].
    pub(super) fn try_merge(
        &self,
        out: &dyn ChannelContext,
        theirs: &Ring,
    ) -> Result<MergedRing, RingError> {
        let us = self.config.name;
        let mut ring = self.ring.clone();
        let changed = ring.merge_with_policy(
            theirs,
            |range| self.is_partly_used(range),
            self.merge_policy(out),
        )?;

        let given = theirs.entries.iter().filter(|e| changed && e.peer != us);
        let corrected: Vec<&AddressRingEntry> = given
            .filter(|theirs| {
                let was = self.ring.entry(theirs.token);
                let is = ring.entry(theirs.token);
                let next = theirs.version.wrapping_add(1);
                let is_correction = is.is_some_and(|e| e.peer == us && e.version == next);
                is_correction && was.is_none_or(|e| e.version != next)
            })
            .collect();

        let mut corrections = self.ownership.corrections;
        match corrected.first() {
            Some(entry) if !corrections.take(out.now(), CORRECTION_RATE) => {
                Err(RingError::OwnedByUs(entry.peer, entry.token.into()))
            }
            _ => Ok(MergedRing {
                gained: self.gained_ranges(&ring),
                corrected: corrected.len(),
                ring,
                changed,
            }),
        }
    }

    /// Publishes the corrected ring at once, before other peers use the wrong owner, and logs the
    /// correction.
    pub(super) fn publish_corrections(
        &mut self,
        out: &mut dyn ChannelContext,
        by: PeerName,
        count: usize,
    ) {
        super::gossip::broadcast(out);
        let now = out.now();
        self.ownership.corrections.take(now, CORRECTION_RATE);

        let is_log_due = self
            .ownership
            .logged_at
            .is_none_or(|at| now.saturating_sub(at) >= LOG_INTERVAL);
        if is_log_due {
            self.ownership.logged_at = Some(now);
            warn!(
                peer = %self.full_name(by), count,
                "keeping address ranges that another peer reassigns although no takeover was possible"
            );
        }
    }

    /// Records that the mesh lost contact with `peer`.
    pub(super) fn on_peer_unreachable(&mut self, peer: PeerName) {
        if peer != self.config.name && self.ring.owns(peer) && !self.has_host_keys() {
            self.ownership.unreachable.insert(peer);
        }
    }

    /// Returns how long a ring owner has been unknown to the mesh.
    pub(super) fn absent_for(&self, now: Now, peer: PeerName) -> Option<Duration> {
        let since = self.ownership.absent.get(&peer)?;
        Some(now.saturating_sub(*since))
    }

    /// Tracks which owners become unreachable or return. Called on every tick.
    pub(super) fn track_owners(&mut self, out: &dyn ChannelContext) {
        let now = out.now();
        let us = self.config.name;
        let is_gossiped = !self.has_host_keys();
        let ownership = &mut self.ownership;

        let returned = ownership
            .unreachable
            .extract_if(.., |peer| out.is_known(*peer));
        if returned.count() > 0 {
            ownership.allow_takeover(now + ACCEPT_AFTER_RETURN);
        }

        let owners = self.ring.owners().into_iter();
        let absent = owners.filter(|p| *p != us && !out.is_known(*p));
        let earlier = std::mem::take(&mut ownership.absent);
        for peer in absent {
            ownership.unreachable.extend(is_gossiped.then_some(peer));
            ownership
                .absent
                .insert(peer, earlier.get(&peer).copied().unwrap_or(now));
        }

        if now >= ownership.recent_until {
            ownership.recent.clear();
        }
        if std::mem::take(&mut self.ownership.loaded) {
            self.ownership.allow_takeover(now + ACCEPT_AFTER_START);
        }
    }

    /// Accepts a takeover of this peer's ranges that an administrator has started on the peer `to`.
    pub(super) fn accept_takeover(&mut self, now: Now, to: PeerName) {
        if self.ring.owns(to) {
            info!(
                peer = %self.full_name(to),
                "another peer takes over this peer's address space at an administrator's request"
            );
            self.ownership.allow_takeover(now + ACCEPT_AFTER_START);
        }
    }
}

#[cfg(test)]
#[path = "ownership_tests.rs"]
mod tests;
