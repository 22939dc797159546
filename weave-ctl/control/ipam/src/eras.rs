//! Eras, by which entries can leave the ring (control.md 1.20).
//!
//! A merge keeps all tokens of both rings, so a deleted one would come back. Each entry therefore has an era, which applies
//! to all its addresses. Where two rings differ in the era, the later one counts alone. An owner begins a new era when it
//! joins adjacent entries, and so does a takeover. Weave Net knows no eras, so they advance only in clusters with host keys.

use std::collections::BTreeMap;

use weave_mesh::reconcile::wire::{Reader, WireError, Writer};
use weave_mesh::serial;
use weave_types::address::{Address, Range};
use weave_types::name::PeerName;

use super::ring::{Entry, Ring};
use super::space::span;

/// Returns whether the era or version `a` is later than `b`.
pub(super) fn is_later(a: u32, b: u32) -> bool {
    serial::order(a.into(), b.into(), u32::MAX.into()).is_gt()
}

/// Returns an era or version that is later than both.
fn after(a: u32, b: u32) -> u32 {
    let later = if is_later(a, b) { a } else { b };
    later.wrapping_add(1)
}

impl Entry {
    /// Makes this entry prevail over `other`, wherever both cover an address.
    fn supersede(&mut self, other: &Self) {
        self.era = after(self.era, other.era);
        self.version = after(self.version, other.version);
    }

    /// Returns an entry for the part of this one that begins at `token`.
    fn part_from(&self, token: Address) -> Self {
        Self {
            token,
            free: 0,
            ..*self
        }
    }
}

impl Ring {
    pub(super) fn has_eras(&self) -> bool {
        self.entries.iter().any(|entry| entry.era != 0)
    }

    /// Returns each entry with its addresses, without those that wrap around.
    pub(super) fn spans(&self) -> impl Iterator<Item = (Range, &Entry)> {
        self.ranges().filter(|(range, entry)| range.start == entry.token)
    }

    fn with_entries(&self, entries: Vec<Entry>) -> Self {
        let mut ring = Self {
            entries,
            seeds: self.seeds.clone(),
            ..*self
        };
        for index in 0..ring.entries.len() {
            let size = ring.distance(ring.entries[index].token, ring.next_token(index));
            ring.entries[index].free = ring.entries[index].free.min(size);
        }
        ring
    }

    /// Returns the entries of this ring for the addresses that `other` does not have in a later era.
    fn surviving(&self, other: &Self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (range, entry) in self.spans() {
            let mut is_superseded = false;
            for (part, rival) in other.within(range) {
                let was_superseded = std::mem::replace(&mut is_superseded, is_later(rival.era, entry.era));
                if part.start == range.start && !is_superseded {
                    entries.push(*entry);
                } else if was_superseded && is_later(entry.era, rival.era) {
                    // A takeover has crossed a change by the owner, and each prevails in a part.
                    entries.push(entry.part_from(part.start));
                }
            }
        }
        entries
    }

    /// Returns this ring and `theirs` without what is superseded. The first also has the later eras of the second, so that
    /// the rules of Weave Net can merge the two. Both must be valid, and have entries and the same range.
    pub(super) fn in_latest_eras(&self, theirs: &Self) -> (Self, Self) {
        let theirs_left = theirs.surviving(self);
        let ours = self.surviving(theirs).into_iter();
        let mut ours = BTreeMap::from_iter(ours.map(|entry| (entry.token, entry)));
        let mut last_taken = None;
        for entry in &theirs_left {
            let era = self.covering(entry.token).map_or(0, |ours| ours.era);
            // A token that follows a taken entry marks its end, and must not look like a split of it.
            let preceding = ours.range(..=entry.token).next_back().map(|(token, _)| *token);
            if is_later(entry.era, era) || preceding == last_taken {
                ours.insert(entry.token, *entry);
                last_taken = Some(entry.token);
            }
        }
        let ours = self.with_entries(ours.into_values().collect());
        (ours, theirs.with_entries(theirs_left))
    }

    /// Returns the ring of a peer that may know no eras, with those of this ring.
    pub(super) fn with_our_eras(&self, theirs: &Self) -> Self {
        let in_our_era = |entry: &Entry| Entry {
            era: self.covering(entry.token).map_or(0, |ours| ours.era),
            ..*entry
        };
        theirs.with_entries(theirs.entries.iter().map(in_our_era).collect())
    }

    /// Makes this peer's entries prevail over later eras in which `theirs` gives them to others, except within `yielded`.
    /// Returns the entries that were overruled.
    pub(super) fn defend_eras(&mut self, theirs: &Self, yielded: &[Range]) -> Vec<Entry> {
        let us = self.peer;
        let is_kept = |entry: &Entry| entry.peer == us && !yielded.iter().any(|r| r.contains(entry.token));
        let kept = self.spans().enumerate().filter(|(_, (_, entry))| is_kept(entry));
        let mut overruled = Vec::new();
        for (index, range) in Vec::from_iter(kept.map(|(index, (range, _))| (index, range))) {
            for (_, rival) in theirs.within(range) {
                if rival.peer != us && is_later(rival.era, self.entries[index].era) {
                    self.entries[index].supersede(rival);
                    overruled.push(*rival);
                }
            }
        }
        overruled
    }

    /// Returns a whole ring from some entries of another peer's, which end at `ends`. The rest is as in this ring.
    pub(super) fn completing(&self, part: &Self, ends: &[Address]) -> Self {
        let mut entries = BTreeMap::from_iter(self.entries.iter().map(|entry| (entry.token, *entry)));
        for (entry, &end) in part.entries.iter().zip(ends) {
            let covered = entry.token..end.max(entry.token);
            entries.extract_if(covered, |_, _| true).for_each(drop);
            entries.insert(entry.token, *entry);
            if self.range.contains(end)
                && let Some(ours) = self.covering(end).filter(|ours| is_later(entry.era, ours.era))
            {
                entries.entry(end).or_insert_with(|| ours.part_from(end));
            }
        }
        part.with_entries(entries.into_values().collect())
    }

    /// Removes the entry at `index`, whose addresses go to the preceding one in a new era. Both must be this peer's.
    pub(super) fn join_with_previous(&mut self, index: usize) {
        let removed = self.entries.remove(index);
        let previous = &mut self.entries[index - 1];
        previous.supersede(&removed);
        previous.free += removed.free;
    }

    /// Appends what Weave Net's format has no room for, about these entries of this ring. Appends nothing if none has an
    /// era or a lessor.
    pub(super) fn write_extension(&self, entries: &[Entry], out: &mut Vec<u8>) {
        if entries.iter().all(|e| e.era == 0 && e.lessor.is_none()) {
            return;
        }
        let mut extension = Writer::default();
        for entry in entries {
            let next = self.token_after(entry.token);
            let end = if next > entry.token { next } else { self.range.end };
            extension.uint(span(entry.token, end).size().into());
            extension.uint(entry.era.into());
            extension.uint(entry.lessor.map_or(0, PeerName::as_u64));
        }
        out.extend(extension.0);
    }
}

/// Completes entries by the result of [`Ring::write_extension`]. Returns their ends, unless the input is empty.
pub(super) fn read_extension(
    mut input: Reader<'_>,
    entries: &mut [Entry],
) -> Result<Vec<Address>, WireError> {
    let mut ends = Vec::new();
    if input.0.is_empty() {
        return Ok(ends);
    }
    let uint = |value: u64| u32::try_from(value).map_err(|_| WireError::OutOfRange("number"));
    for entry in entries {
        ends.push(entry.token.saturating_add(uint(input.uint()?)?));
        entry.era = uint(input.uint()?)?;
        entry.lessor = Some(input.uint()?)
            .filter(|name| *name != 0)
            .and_then(PeerName::from_u64);
    }
    input.end()?;
    Ok(ends)
}

#[cfg(test)]
#[path = "eras_tests.rs"]
mod tests;
