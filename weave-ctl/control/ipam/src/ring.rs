//! IPAM ring: the replicated table of which peer owns which part of the allocation range
//! (control.md 1.3, 1.4).
//!
//! A `Ring` is a list of `AddressRingEntry` values, each of which assigns the addresses from its
//! token up to the next token. This module has the queries and the local changes. Merging with
//! another peer's ring is in `merge.rs`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use weave_types::address::{Address, Range};
use weave_types::name::PeerName;

use super::space::span;

/// Maximum number of entries, so that a ring fits into one mesh message and one gob value.
pub(crate) const MAX_ENTRIES: usize = 1 << 17;

/// Amount by which a takeover raises the versions of ring entries. Ordinary changes add 1, so the
/// takeover wins over any that the former owner made at the same time.
pub(crate) const TAKEOVER_VERSION_STEP: u32 = 100;

/// Assignment of the addresses from `token` up to the next entry's token to `peer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRingEntry {
    /// First address.
    pub token: Address,
    pub peer: PeerName,
    /// Version, raised by the owner with each change; wraps around
    /// ([`serial`](weave_mesh::serial)).
    pub version: u32,
    /// Number of free addresses, as reported by the owner.
    pub free: u32,
    /// Lease server of an ephemeral owner: the admin that takes the addresses over when the lease
    /// ends.
    #[serde(rename = "lessor", default, skip_serializing_if = "Option::is_none")]
    pub lease_server: Option<PeerName>,
}

/// One peer's copy of the replicated ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ring {
    /// Allocation range; with host keys, all unicast addresses.
    pub range: Range,
    /// Peer to which this copy belongs.
    pub peer: PeerName,
    /// Entries sorted by token; the last range wraps around to the first token.
    pub entries: Vec<AddressRingEntry>,
    /// Peers among which the range was first divided, sorted.
    pub seeds: Vec<PeerName>,
}

/// Error in a ring, or contradiction between two rings. `weave status connections` shows the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    #[error("Ring not sorted")]
    NotSorted,
    #[error("Token appears twice in ring")]
    TokenTwice,
    #[error("Token is out of range")]
    TokenOutOfRange,
    #[error("Entry {0}-{1} reporting too much free space: {2} > {3}")]
    TooMuchFree(Ipv4Addr, Ipv4Addr, u32, u32),
    #[error("Ring has too many entries: {0}")]
    TooManyEntries(usize),
    #[error("Received ring was seeded differently from ours")]
    DifferentSeeds,
    #[error("Received range differs from ours")]
    DifferentRange,
    /// Range in use on this host that another peer claims.
    #[error("Peer {0} says it owns the IP range from {1}, which I think I own")]
    OwnedByUs(PeerName, Ipv4Addr),
    /// Entry with two owners in the same version.
    #[error("Inconsistent entries for {0}: owned by {1} but incoming message says {2}")]
    Inconsistent(Ipv4Addr, PeerName, PeerName),
    /// Range in use on this host whose owner another peer has changed.
    #[error(
        "Received update for IP range I own at {token} v{version}: incoming message says owner {peer} v{new_version}"
    )]
    UpdateOfOurs {
        /// Start of the range.
        token: Ipv4Addr,
        /// Version of this peer's entry.
        version: u32,
        /// Owner in the received entry.
        peer: PeerName,
        /// Version of the received entry.
        new_version: u32,
    },
    /// Invalid result of a merge.
    #[error("Merge of incoming data causes: {0}")]
    AfterMerge(Box<RingError>),
}

impl Ring {
    /// Returns a ring without entries.
    #[must_use]
    pub fn new(range: Range, peer: PeerName) -> Self {
        Self {
            range,
            peer,
            entries: Vec::new(),
            seeds: Vec::new(),
        }
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Checks the invariants: order of entries, bounds, and free counts.
    ///
    /// # Errors
    /// Returns the first invariant that is violated.
    pub fn check(&self) -> Result<(), RingError> {
        let (Some(first), Some(last)) = (self.entries.first(), self.entries.last()) else {
            return Ok(());
        };

        if self.entries.len() > MAX_ENTRIES {
            return Err(RingError::TooManyEntries(self.entries.len()));
        }
        if !self.entries.is_sorted_by_key(|e| e.token) {
            return Err(RingError::NotSorted);
        }
        if self.entries.windows(2).any(|w| w[0].token == w[1].token) {
            return Err(RingError::TokenTwice);
        }
        if first.token < self.range.start || last.token >= self.range.end {
            return Err(RingError::TokenOutOfRange);
        }

        for (index, entry) in self.entries.iter().enumerate() {
            let next = self.next_token(index);
            let distance = self.distance(entry.token, next);
            if entry.free > distance {
                let token = entry.token.into();
                let next = next.into();
                return Err(RingError::TooMuchFree(token, next, entry.free, distance));
            }
        }

        Ok(())
    }

    /// Returns the number of addresses from `a` up to `b`, wrapping around; the size of the ring if
    /// both are equal.
    pub(super) fn distance(&self, a: Address, b: Address) -> u32 {
        if b > a {
            b - a
        } else {
            (self.range.end - a) + (b - self.range.start)
        }
    }

    /// Returns the token of the entry that follows `index`, wrapping around.
    pub(super) fn next_token(&self, index: usize) -> Address {
        let next = self.entries.get(index + 1).or(self.entries.first());
        next.map_or(self.range.start, |e| e.token)
    }

    /// Returns the token of the entry that follows the one at `token`, wrapping around.
    pub(super) fn token_after(&self, token: Address) -> Address {
        let index = self.index_covering(token);
        index.map_or(self.range.start, |index| self.next_token(index))
    }

    /// Returns `[token, next)` as ranges: two if it wraps around, the lower one last.
    pub(super) fn parts(
        &self,
        token: Address,
        next: Address,
    ) -> impl Iterator<Item = Range> + use<> {
        let parts = if next > token {
            [span(token, next), span(token, token)]
        } else {
            [span(token, self.range.end), span(self.range.start, next)]
        };
        parts.into_iter().filter(|p| p.start < p.end)
    }

    /// Returns the range of each entry, ascending; a range that wraps around is split in two.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (Range, &AddressRingEntry)> {
        let ends = self.entries.first().zip(self.entries.last());
        let wrapped = ends.map(|(first, last)| (span(self.range.start, first.token), last));
        let wrapped = wrapped.filter(|(low, _)| low.start < low.end);

        let rest = self.entries.iter().enumerate().map(|(index, entry)| {
            let end = self
                .entries
                .get(index + 1)
                .map_or(self.range.end, |e| e.token);
            (span(entry.token, end), entry)
        });

        wrapped.into_iter().chain(rest)
    }

    /// Returns the parts of `range` that each entry covers, ascending. `range` must lie within the
    /// ring.
    pub fn within(&self, range: Range) -> impl Iterator<Item = (Range, &AddressRingEntry)> {
        let first = self
            .index_covering(range.start)
            .and_then(|index| self.entries.get(index));
        let later = self
            .entries
            .iter()
            .skip(self.entries.partition_point(|e| e.token <= range.start));
        let inner = later.take_while(move |e| e.token < range.end);

        let tokens = inner.clone().map(|e| e.token);
        let starts = std::iter::once(range.start).chain(tokens.clone());
        let parts = starts
            .zip(tokens.chain([range.end]))
            .map(|(start, end)| span(start, end));
        parts.zip(first.into_iter().chain(inner))
    }

    /// Returns the part of the ring that lies inside `range`. An entry must begin at `range.start`.
    pub(super) fn cut_to(&self, range: Range) -> Cow<'_, Self> {
        if self.range == range {
            return Cow::Borrowed(self);
        }

        let inside = self
            .entries
            .iter()
            .filter(|entry| range.contains(entry.token));
        Cow::Owned(Self {
            entries: inside.copied().collect(),
            ..Self::new(range, self.peer)
        })
    }

    /// Returns each entry once, with the range that starts at its token. If the last entry wraps
    /// around, its part at the start of the ring is left out.
    pub(super) fn spans(&self) -> impl Iterator<Item = (Range, &AddressRingEntry)> {
        self.ranges()
            .filter(|(range, entry)| range.start == entry.token)
    }

    /// Returns the ranges of `peer`, ascending: one for each entry, two if it wraps around.
    #[must_use]
    pub(crate) fn owned_ranges(&self, peer: PeerName) -> Vec<Range> {
        let ranges = self.ranges().filter(|(_, e)| e.peer == peer);
        ranges.map(|(range, _)| range).collect()
    }

    /// Returns all peers that own a range.
    #[must_use]
    pub fn owners(&self) -> BTreeSet<PeerName> {
        self.entries.iter().map(|e| e.peer).collect()
    }

    /// Returns whether `peer` owns a range.
    #[must_use]
    pub fn owns(&self, peer: PeerName) -> bool {
        self.entries.iter().any(|e| e.peer == peer)
    }

    /// Returns the owner of `addr`; `None` if the ring is empty.
    #[must_use]
    pub fn owner(&self, addr: Address) -> Option<PeerName> {
        self.covering(addr).map(|e| e.peer)
    }

    /// Returns the entry that covers `addr`; `None` if the ring is empty.
    pub(super) fn covering(&self, addr: Address) -> Option<&AddressRingEntry> {
        self.entries.get(self.index_covering(addr)?)
    }

    /// Returns the entry that starts at `token`.
    #[must_use]
    pub(crate) fn entry(&self, token: Address) -> Option<&AddressRingEntry> {
        let found = self.entries.binary_search_by_key(&token, |e| e.token);
        self.entries.get(found.ok()?)
    }

    /// Returns the index of the entry that covers `addr`.
    fn index_covering(&self, addr: Address) -> Option<usize> {
        let after = self.entries.partition_point(|e| e.token <= addr);
        after
            .checked_sub(1)
            .or_else(|| self.entries.len().checked_sub(1))
    }

    /// Returns the other peers with free space in `range`, in random order weighted by the amount
    /// of free space. An entry's count also covers its addresses outside `range`, so it is an upper
    /// bound.
    pub(crate) fn peers_with_space(&self, range: Range, rng: &mut impl Rng) -> Vec<PeerName> {
        let mut free: BTreeMap<PeerName, u64> = BTreeMap::new();
        for (index, entry) in self.entries.iter().enumerate() {
            if entry.token >= range.end {
                break;
            }
            let next = self.entries.get(index + 1);
            let ends_before = next.is_some_and(|next| next.token <= range.start);
            if ends_before || entry.free == 0 || entry.peer == self.peer {
                continue;
            }

            let end = next.map_or(range.end, |next| next.token.min(range.end));
            let within = end.saturating_sub(entry.token.max(range.start));
            *free.entry(entry.peer).or_default() += u64::from(entry.free.min(within));
        }

        #[expect(
            clippy::cast_precision_loss,
            reason = "a random order needs no precision"
        )]
        let mut weighed: Vec<(f64, PeerName)> = free
            .into_iter()
            .map(|(peer, total)| (total as f64 * rng.random::<f64>(), peer))
            .collect();
        weighed.sort_by(|a, b| b.0.total_cmp(&a.0));
        weighed.into_iter().map(|(_, peer)| peer).collect()
    }

    /// Returns the first other peer, in token order, for which `matches` returns true.
    pub(crate) fn successor(&self, mut matches: impl FnMut(PeerName) -> bool) -> Option<PeerName> {
        let others = self
            .entries
            .iter()
            .map(|e| e.peer)
            .filter(|p| *p != self.peer);
        others.into_iter().find(|p| matches(*p))
    }

    /// Divides the allocation range among `peers`. Does nothing if the ring has entries.
    pub fn divide(&mut self, mut peers: Vec<PeerName>) {
        if !self.is_empty() {
            return;
        }

        peers.sort_unstable();
        peers.dedup();
        self.divide_part(self.range, &peers);
        self.seeds = peers;
    }

    fn divide_part(&mut self, part: Range, peers: &[PeerName]) {
        let Some(&first) = peers.first() else {
            return;
        };
        if peers.len() == 1 || part.size() <= 1 {
            self.insert(part.start, first, part.size());
            return;
        }

        let middle = part.start + part.size() / 2;
        let (left, right) = peers.split_at(peers.len() / 2);
        self.divide_part(span(part.start, middle), left);
        self.divide_part(span(middle, part.end), right);
    }

    /// Assigns `range`, a non-empty range of this peer, to another peer.
    pub(crate) fn grant(&mut self, range: Range, to: PeerName) {
        let Range { start, end } = range;
        let Some(prev) = self.index_covering(start) else {
            return;
        };

        let after_prev = self.next_token(prev);
        let free = self.distance(start, after_prev).min(range.size());
        if let Some(entry) = self.entries.get_mut(prev).filter(|e| e.token == start) {
            entry.change(to, free);
        } else {
            let token = self.entries.get(prev).map_or(start, |e| e.token);
            let kept = self.distance(token, start);
            if let Some(entry) = self.entries.get_mut(prev) {
                entry.change(entry.peer, kept);
            }
            self.insert(start, to, free);
        }

        let inner = self.entries.partition_point(|e| e.token <= start);
        let until = self.entries.partition_point(|e| e.token < end);
        for index in inner..until {
            let token = self.entries.get(index).map_or(start, |e| e.token);
            let distance = self.distance(token, end);
            if let Some(entry) = self.entries.get_mut(index) {
                entry.change(to, entry.free.min(distance));
            }
        }

        let rest = if end == self.range.end {
            self.range.start
        } else {
            end
        };
        if self.entry(rest).is_none() {
            let free = self.distance(rest, self.token_after(rest));
            self.insert(rest, self.peer, free);
        }
    }

    fn insert(&mut self, token: Address, peer: PeerName, free: u32) {
        let at = self.entries.partition_point(|e| e.token < token);
        self.entries
            .insert(at, AddressRingEntry::new(token, peer, 0, free));
    }

    /// Assigns all ranges of `from` to `to` and returns them. Used for takeovers.
    pub(crate) fn transfer(&mut self, from: PeerName, to: PeerName) -> Vec<Range> {
        let moved = self.owned_ranges(from);
        for entry in self.entries.iter_mut().filter(|e| e.peer == from) {
            entry.peer = to;
            entry.version = entry.version.wrapping_add(TAKEOVER_VERSION_STEP);
        }
        moved
    }

    /// Updates the free counts of this peer's entries, and raises the versions of those that
    /// change. Returns whether any changed.
    pub(crate) fn report_free(&mut self, mut count: impl FnMut(Range) -> u32) -> bool {
        let mut changed = false;
        for index in 0..self.entries.len() {
            let Some(entry) = self.entries.get(index).filter(|e| e.peer == self.peer) else {
                continue;
            };

            let free = self
                .parts(entry.token, self.next_token(index))
                .map(&mut count)
                .sum();
            if free != entry.free
                && let Some(entry) = self.entries.get_mut(index)
            {
                entry.change(entry.peer, free);
                changed = true;
            }
        }

        changed
    }
}

impl AddressRingEntry {
    /// Returns an entry without a lease server, like the entries that Weave Net sends.
    #[must_use]
    pub fn new(token: Address, peer: PeerName, version: u32, free: u32) -> Self {
        Self {
            token,
            peer,
            version,
            free,
            lease_server: None,
        }
    }

    pub(super) fn change(&mut self, peer: PeerName, free: u32) {
        self.peer = peer;
        self.version = self.version.wrapping_add(1);
        self.free = free;
    }
}
