//! Conflicts: IPAM rings of other peers that cannot be merged with this peer's (control.md 1.8).
//! Conflicts are recorded and reported, and do not close the connection.
//!
//! Topology and traffic still cross between both sides. IPAM data does not, until the cause is
//! removed: one side was reset or adopted the other's ring (`adopt.rs`).

use std::time::Duration;

use tracing::{info, warn};
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::duplicates::DuplicateTracker;
use super::ring::{Ring, RingError};

/// Maximum number of conflicts remembered.
pub(crate) const MAX_CONFLICTS: usize = 16;
/// How long a conflict is remembered after its peer has become unreachable. The peer may have
/// disconnected precisely because of the conflict.
const EXPIRY: Duration = Duration::from_secs(600);

/// Contradictions between this peer and others.
#[derive(Debug, Default)]
pub(super) struct Conflicts {
    /// Rings that cannot be merged with this peer's, the latest last.
    pub(crate) rings: Vec<RingConflict>,
    pub(crate) duplicates: DuplicateTracker,
}

/// Cause of a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RingConflictKind {
    /// The rings were first divided among different sets of peers, so they were created
    /// independently.
    Seeds,
    /// The peers have different values of `--ipalloc-range`.
    Range,
    /// The rings assign a range that is in use to different owners.
    Entries,
    /// A Weave Net peer refuses this peer's ring, although this peer can merge that peer's ring.
    Refused,
}

/// Peer whose ring cannot be merged with this peer's.
#[derive(Debug, Clone)]
pub struct RingConflict {
    pub peer: PeerName,
    /// Error text, worded as in Weave Net.
    pub text: String,
    pub(crate) since: Now,
    pub(crate) kind: RingConflictKind,
    /// Latest ring received from the peer.
    pub(super) ring: Ring,
    /// Number of consecutive states that showed the conflict.
    seen: u32,
    absent_since: Option<Now>,
}

impl Conflicts {
    fn end(&mut self, is_over: impl FnMut(&mut RingConflict) -> bool) {
        for conflict in self
            .rings
            .extract_if(.., is_over)
            .filter(RingConflict::is_confirmed)
        {
            info!(peer = %conflict.peer, "the ring conflict is over");
        }
    }
}

impl RingConflict {
    /// Returns advice for the administrator on the conflict.
    #[must_use]
    pub(crate) fn remedy(&self) -> String {
        match self.kind {
            RingConflictKind::Range => "both sides need the same --ipalloc-range: on the side that is to change, \
                            'weave reset' and 'weave join'; without host keys, launch with the password and the other's range"
                .to_owned(),
            RingConflictKind::Seeds | RingConflictKind::Entries | RingConflictKind::Refused => {
                "'weave doctor' tells which side is to give up its address ring, and how".to_owned()
            }
        }
    }

    /// Returns whether the conflict is confirmed. A refusal must be seen twice, because two
    /// messages that cross in transit can look like one.
    fn is_confirmed(&self) -> bool {
        self.kind != RingConflictKind::Refused || self.seen > 1
    }
}

impl Allocator {
    /// Returns the confirmed conflicts with reachable peers.
    pub fn conflicts(&self) -> impl Iterator<Item = &RingConflict> {
        self.conflicts
            .rings
            .iter()
            .filter(|c| c.is_confirmed() && c.absent_since.is_none())
    }

    pub(super) fn in_conflict(&self, peer: PeerName) -> bool {
        let mut rings = self.conflicts.rings.iter();
        rings.any(|c| c.peer == peer && c.is_confirmed())
    }

    /// Records that the ring `theirs` could not be merged.
    pub(super) fn on_conflict(
        &mut self,
        out: &dyn ChannelContext,
        theirs: &Ring,
        error: &RingError,
        kind: RingConflictKind,
    ) {
        let text = self.explain(theirs, error);
        let us = self.config.name;
        let peer = theirs.peer;
        if peer == us {
            return;
        }

        let previous = self
            .conflicts
            .rings
            .extract_if(.., |c| c.peer == peer)
            .next();
        let old = previous.as_ref().filter(|c| c.kind == kind);
        let conflict = RingConflict {
            peer,
            since: old.map_or(out.now(), |c| c.since),
            kind,
            ring: theirs.clone(),
            seen: old.map_or(1, |c| c.seen.saturating_add(1)),
            absent_since: None,
            text,
        };

        let logged = previous.is_some_and(|c| c.is_confirmed() && c.text == conflict.text);
        if conflict.is_confirmed() && !logged {
            warn!(peer = %self.full_name(peer), error = %conflict.text, remedy = %conflict.remedy(), "ring conflict");
        }

        if self.conflicts.rings.len() >= MAX_CONFLICTS {
            self.conflicts.rings.remove(0);
        }
        self.conflicts.rings.push(conflict);
        self.announce_addresses(out.now());
    }

    /// Ends the conflict with `peer`, whose state is compatible with this peer's ring.
    pub(super) fn end_conflict(&mut self, peer: PeerName) {
        self.conflicts.end(|c| c.peer == peer);
    }

    /// Ends the conflicts that a change of this peer's ring has resolved, by retrying the merge
    /// with each peer's latest ring.
    pub(super) fn remove_resolved_conflicts(&mut self) {
        let ring = &self.ring;
        let space = &self.space;

        self.conflicts.end(|c| {
            let merged = ring
                .clone()
                .merge(&c.ring, |range: Range| {
                    space.count_free(range) != range.size()
                })
                .is_ok();
            merged && (c.kind != RingConflictKind::Refused || ring.refused_by(&c.ring).is_none())
        });
    }

    /// Forgets conflicts with peers that have been unreachable for long.
    pub(super) fn expire_conflicts(&mut self, out: &dyn ChannelContext) {
        let now = out.now();
        self.conflicts.rings.retain_mut(|conflict| {
            let since = conflict.absent_since.unwrap_or(now);
            conflict.absent_since = (!out.is_known(conflict.peer)).then_some(since);
            conflict.absent_since.is_none() || now.saturating_sub(since) < EXPIRY
        });
    }

    fn joined_full_names(&self, peers: &[PeerName]) -> String {
        let names: Vec<_> = peers.iter().map(|name| self.full_name(*name)).collect();
        names.join(" ")
    }

    /// Returns the error text as worded in Weave Net, with nicknames (control.md 1.7).
    fn explain(&self, theirs: &Ring, error: &RingError) -> String {
        match error {
            RingError::DifferentSeeds => {
                let received = self.joined_full_names(&theirs.seeds);
                let ours = self.joined_full_names(&self.ring.seeds);
                format!(
                    "IP allocation was seeded by different peers (received: [{received}], ours: [{ours}])"
                )
            }
            RingError::DifferentRange => {
                use super::allocator::range_text;
                let received = range_text(theirs.range);
                let ours = range_text(self.config.allocation_range.range());
                format!("Incompatible IP allocation ranges (received: {received}, ours: {ours})")
            }
            other => other.to_string(),
        }
    }

    pub(super) fn report_conflicts(&self, now: Now) -> Vec<weave_api_types::IpamConflict> {
        let rings = self.conflicts().map(|c| weave_api_types::IpamConflict {
            peer: c.peer.to_string(),
            nickname: self.peers.nickname(c.peer),
            text: c.text.clone(),
            remedy: c.remedy(),
            ranges_differ: c.kind == RingConflictKind::Range,
            since_seconds: now.saturating_sub(c.since).as_secs(),
        });
        rings.collect()
    }

    pub(super) fn report_lost(&self, now: Now) -> Vec<weave_api_types::LostAddress> {
        let refused = self.refused_orphans();
        let lost = self.orphans.lost.values().chain(&refused);
        let lost = lost.map(|lost| weave_api_types::LostAddress {
            ident: lost.id.to_string(),
            address: std::net::Ipv4Addr::from(lost.cidr.addr).to_string(),
            peer: lost.owner.to_string(),
            nickname: self.peers.nickname(lost.owner),
            their_ident: String::new(),
            is_disconnected: self.is_disconnected(lost.cidr.addr),
            since_seconds: now.saturating_sub(lost.since).as_secs(),
        });
        lost.chain(self.report_duplicates(now)).collect()
    }
}
