//! Merging of another peer's address ring, the table of which peer owns which IP range (control.md
//! 1.8).
//!
//! Weave Net peers that disagree about a merge close each other's connections for ever. The rules
//! are therefore the same as in Weave Net, with three exceptions:
//!
//! - A newer entry assigns a range in use on this host to another peer. Weave Net reports an error;
//!   this peer accepts the new owner, because only a takeover creates such an entry. The addresses
//!   in use are claimed back from the new owner (`orphans.rs`).
//! - A new entry splits a range whose owner reported more free addresses than are left. Weave Net
//!   reports an error until the owner sends an update; this peer reduces the number.
//! - An entry assigns a range of this peer to another peer although no takeover was possible
//!   (`ownership.rs`). This peer publishes a newer entry.

use std::cmp::Ordering;

use weave_mesh::{records, serial};
use weave_types::address::Range;
use weave_types::name::PeerName;

use super::ring::{AddressRingEntry, Ring, RingError};

/// Entries of a merged ring.
struct MergedEntries {
    entries: Vec<AddressRingEntry>,
    /// Whether the merge has changed our ring.
    changed: bool,
}

/// Policy for received entries that assign a range of this peer to another peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergePolicy<'a> {
    /// Weave Net's rule: an error if the range is in use.
    WeaveNet,
    /// Accept the new owner, because a takeover was possible.
    AcceptNewOwner,
    /// Keep this peer's ranges, except for the listed ones: they were gained recently, so their
    /// former owners can claim them.
    KeepOwned(&'a [Range]),
}

impl MergePolicy<'_> {
    /// Returns whether the peer `us` would keep a range of its own against the received entry
    /// `new`.
    fn keeps(self, us: PeerName, new: &AddressRingEntry) -> bool {
        match self {
            Self::KeepOwned(recent) => {
                new.peer != us && !recent.iter().any(|range| range.contains(new.token))
            }
            _ => false,
        }
    }
}

impl Ring {
    /// Merges `theirs` into this ring; leaves the ring unchanged on an error. `has_allocations`
    /// returns whether a range contains addresses that are not free. Returns whether entries
    /// changed.
    pub(crate) fn merge(
        &mut self,
        theirs: &Ring,
        has_allocations: impl Fn(Range) -> bool,
    ) -> Result<bool, RingError> {
        self.merge_with_policy(theirs, has_allocations, MergePolicy::AcceptNewOwner)
    }

    /// Returns the error with which a Weave Net peer that holds the ring `theirs` will refuse this
    /// ring. The `free` fields of its entries show which ranges it uses.
    #[must_use]
    pub(crate) fn refused_by(&self, theirs: &Ring) -> Option<RingError> {
        theirs
            .clone()
            .merge_with_policy(
                self,
                |range| theirs.reports_use_of(range),
                MergePolicy::WeaveNet,
            )
            .err()
    }

    /// Returns whether the free counts show that the holder of this ring has allocated addresses in
    /// an entry that overlaps `range`.
    fn reports_use_of(&self, range: Range) -> bool {
        self.ranges().any(|(part, entry)| {
            let distance = self.distance(entry.token, self.token_after(entry.token));
            entry.peer == self.peer && entry.free != distance && part.overlaps(range)
        })
    }

    /// Merges like [`Ring::merge`], with the given policy.
    pub(super) fn merge_with_policy(
        &mut self,
        theirs: &Ring,
        has_allocations: impl Fn(Range) -> bool,
        policy: MergePolicy<'_>,
    ) -> Result<bool, RingError> {
        theirs.check()?;
        if !self.seeds.is_empty() && !theirs.seeds.is_empty() && self.seeds != theirs.seeds {
            return Err(RingError::DifferentSeeds);
        }
        if self.range != theirs.range {
            return Err(RingError::DifferentRange);
        }

        let MergedEntries { entries, changed } =
            self.merge_entries(theirs, has_allocations, policy)?;
        let seeds = if self.seeds.is_empty() {
            &theirs.seeds
        } else {
            &self.seeds
        };
        let mut merged = Ring {
            entries,
            seeds: seeds.clone(),
            ..*self
        };
        merged.clamp_free(policy);
        merged
            .check()
            .map_err(|e| RingError::AfterMerge(Box::new(e)))?;

        *self = merged;
        Ok(changed)
    }

    /// Returns whether a received entry splits a range of this peer, which only this peer may do.
    fn is_illegal_split(&self, new: &AddressRingEntry, policy: MergePolicy<'_>) -> bool {
        policy.keeps(self.peer, new) && self.owner(new.token) == Some(self.peer)
    }

    /// Returns an entry that takes back the range of `new` with a newer version. Its free count is
    /// recomputed after the merge.
    fn reclaiming_entry(&self, new: &AddressRingEntry) -> AddressRingEntry {
        AddressRingEntry {
            peer: self.peer,
            version: new.version.wrapping_add(1),
            free: 0,
            lease_server: None,
            ..*new
        }
    }

    fn merge_entries(
        &self,
        theirs: &Ring,
        has_allocations: impl Fn(Range) -> bool,
        policy: MergePolicy<'_>,
    ) -> Result<MergedEntries, RingError> {
        let us = self.peer;
        let in_use = |token, next| self.parts(token, next).any(&has_allocations);
        let mut result = Vec::with_capacity(self.entries.len().max(theirs.entries.len()));
        let mut changed = false;
        // Owner of the previous entry, if that was copied from this ring.
        let mut last = None;
        let mut their_entries = theirs.entries.iter().peekable();

        for (index, ours) in self.entries.iter().enumerate() {
            while let Some(new) = their_entries.next_if(|t| t.token < ours.token) {
                if self.is_illegal_split(new, policy) {
                    result.push(self.reclaiming_entry(new));
                    changed = true;
                    continue;
                }
                if last == Some(us) && new.peer != us && in_use(new.token, ours.token) {
                    return Err(RingError::OwnedByUs(new.peer, new.token.into()));
                }
                result.push(*new);
                last = None;
                changed = true;
            }

            let Some(new) = their_entries.next_if(|t| t.token == ours.token) else {
                result.push(*ours);
                last = Some(ours.peer);
                continue;
            };

            let owner_uses_it = || ours.peer == us && in_use(ours.token, self.next_token(index));
            let order = serial::order(new.version.into(), ours.version.into(), u32::MAX.into());
            // Another peer has taken an entry of this peer, or has a wrong free count for it.
            // Without a newer version, others would use that until the next change.
            let is_miscounted =
                new.peer == us && new.free != ours.free && policy != MergePolicy::WeaveNet;
            let keeps_range = policy.keeps(us, new);
            let differs = keeps_range || is_miscounted;
            if ours.peer == us
                && (keeps_range || new.peer == us)
                && let Some(version) = records::correction(
                    ours.version.into(),
                    new.version.into(),
                    differs,
                    u32::MAX.into(),
                )
            {
                result.push(AddressRingEntry {
                    version: version as u32,
                    ..*ours
                });
                // A later version of this peer's own entry is from before a restart, and may come
                // with a split of the range that this peer has made and forgotten.
                last = (keeps_range || order.is_eq()).then_some(us);
                changed = true;
                continue;
            }

            let keep = match order {
                Ordering::Less => true,
                Ordering::Equal if new.peer == ours.peer => true,
                Ordering::Equal if owner_uses_it() => {
                    return Err(RingError::Inconsistent(
                        ours.token.into(),
                        ours.peer,
                        new.peer,
                    ));
                }
                Ordering::Equal => ours.free >= new.free,
                Ordering::Greater if policy == MergePolicy::WeaveNet && owner_uses_it() => {
                    return Err(RingError::UpdateOfOurs {
                        token: ours.token.into(),
                        version: ours.version,
                        peer: new.peer,
                        new_version: new.version,
                    });
                }
                Ordering::Greater => false,
            };

            result.push(if keep { *ours } else { *new });
            last = keep.then_some(ours.peer);
            changed |= !keep;
        }

        for new in their_entries {
            if self.is_illegal_split(new, policy) {
                result.push(self.reclaiming_entry(new));
                changed = true;
                continue;
            }
            if last == Some(us) && new.peer != us {
                return Err(RingError::OwnedByUs(new.peer, new.token.into()));
            }
            result.push(*new);
            last = None;
            changed = true;
        }

        Ok(MergedEntries {
            entries: result,
            changed,
        })
    }

    /// Reduces free counts that exceed the size of a range, because a new token has shortened it.
    fn clamp_free(&mut self, policy: MergePolicy<'_>) {
        for index in 0..self.entries.len() {
            let distance = self.distance(self.entries[index].token, self.next_token(index));
            let Some(entry) = self.entries.get_mut(index).filter(|e| e.free > distance) else {
                continue;
            };

            if entry.peer == self.peer {
                // A new version, so that other peers do not keep the old entry with its excessive
                // free count.
                entry.change(entry.peer, distance);
            } else if policy != MergePolicy::WeaveNet {
                // The owner has not received the new token yet, so its free count is too high.
                // Weave Net refuses the whole ring until the owner corrects the count, which never
                // happens if the owner in turn waits for a part of that ring.
                entry.free = distance;
            }
        }
    }
}
