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

/// Entries of a merged ring, as far as the merge has progressed.
struct MergedEntries {
    entries: Vec<AddressRingEntry>,
    /// Whether the merge has changed our ring.
    changed: bool,
    /// Owner of the previous entry, if that was copied from our ring.
    last_owner: Option<PeerName>,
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
    /// Returns whether the peer `us` keeps its range, although the received entry `new` assigns it
    /// to another peer.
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

    /// Predicts the error with which a Weave Net peer whose ring is `theirs` will refuse this ring.
    /// The free counts in its entries reveal which ranges it uses.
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

    /// Returns whether the free counts show that the peer that sent this ring has allocated
    /// addresses in an entry that overlaps `range`.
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

        let MergedEntries {
            entries, changed, ..
        } = self.merge_entries(theirs, has_allocations, policy)?;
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

    /// Merges the entries of both rings, which are sorted by token.
    fn merge_entries(
        &self,
        theirs: &Ring,
        has_allocations: impl Fn(Range) -> bool,
        policy: MergePolicy<'_>,
    ) -> Result<MergedEntries, RingError> {
        let mut merged = MergedEntries {
            entries: Vec::with_capacity(self.entries.len().max(theirs.entries.len())),
            changed: false,
            last_owner: None,
        };
        let mut their_entries = theirs.entries.iter().peekable();

        for (index, ours) in self.entries.iter().enumerate() {
            while let Some(new) = their_entries.next_if(|t| t.token < ours.token) {
                self.merge_new_token(&mut merged, new, policy, || {
                    self.parts(new.token, ours.token).any(&has_allocations)
                })?;
            }

            let Some(new) = their_entries.next_if(|t| t.token == ours.token) else {
                merged.entries.push(*ours);
                merged.last_owner = Some(ours.peer);
                continue;
            };

            self.merge_same_token(&mut merged, ours, new, policy, || {
                ours.peer == self.peer
                    && self
                        .parts(ours.token, self.next_token(index))
                        .any(&has_allocations)
            })?;
        }

        // After our last token, a split of our range is refused whether or not the range is in use.
        for new in their_entries {
            self.merge_new_token(&mut merged, new, policy, || true)?;
        }

        Ok(merged)
    }

    /// Adds a received entry whose token is not in our ring. `is_in_use` tells whether this peer
    /// uses addresses in the range that the entry would take over.
    fn merge_new_token(
        &self,
        merged: &mut MergedEntries,
        new: &AddressRingEntry,
        policy: MergePolicy<'_>,
        is_in_use: impl FnOnce() -> bool,
    ) -> Result<(), RingError> {
        if self.is_illegal_split(new, policy) {
            merged.entries.push(self.reclaiming_entry(new));
            merged.changed = true;
            return Ok(());
        }
        if merged.last_owner == Some(self.peer) && new.peer != self.peer && is_in_use() {
            return Err(RingError::OwnedByUs(new.peer, new.token.into()));
        }

        merged.entries.push(*new);
        merged.last_owner = None;
        merged.changed = true;
        Ok(())
    }

    /// Chooses between our entry and a received entry with the same token. `is_used_by_us` tells
    /// whether this peer owns the entry and uses addresses in it.
    fn merge_same_token(
        &self,
        merged: &mut MergedEntries,
        ours: &AddressRingEntry,
        new: &AddressRingEntry,
        policy: MergePolicy<'_>,
        is_used_by_us: impl Fn() -> bool,
    ) -> Result<(), RingError> {
        let us = self.peer;
        let order = serial::order(new.version.into(), ours.version.into(), u32::MAX.into());

        // If the received entry takes our range or has a wrong free count for it, republish our
        // entry with a newer version. Otherwise other peers would use the wrong entry until our
        // next change.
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
            merged.entries.push(AddressRingEntry {
                version: version as u32,
                ..*ours
            });
            // A newer version of our own entry must date from before a restart. It may come with a
            // split that we made and then forgot, so clear `last_owner` in that case to accept the
            // split.
            merged.last_owner = (keeps_range || order.is_eq()).then_some(us);
            merged.changed = true;
            return Ok(());
        }

        let keep = match order {
            Ordering::Less => true,
            Ordering::Equal if new.peer == ours.peer => true,
            Ordering::Equal if is_used_by_us() => {
                return Err(RingError::Inconsistent(
                    ours.token.into(),
                    ours.peer,
                    new.peer,
                ));
            }
            Ordering::Equal => ours.free >= new.free,
            Ordering::Greater if policy == MergePolicy::WeaveNet && is_used_by_us() => {
                return Err(RingError::UpdateOfOurs {
                    token: ours.token.into(),
                    version: ours.version,
                    peer: new.peer,
                    new_version: new.version,
                });
            }
            Ordering::Greater => false,
        };

        merged.entries.push(if keep { *ours } else { *new });
        merged.last_owner = keep.then_some(ours.peer);
        merged.changed |= !keep;
        Ok(())
    }

    /// Reduces free counts that exceed the size of a range, because a new token has shortened it.
    fn clamp_free(&mut self, policy: MergePolicy<'_>) {
        for index in 0..self.entries.len() {
            let distance = self.distance(self.entries[index].token, self.next_token(index));
            let Some(entry) = self.entries.get_mut(index).filter(|e| e.free > distance) else {
                continue;
            };

            if entry.peer == self.peer {
                // Publish the correction with a new version, so that other peers replace the entry
                // with the excessive free count.
                entry.change(entry.peer, distance);
            } else if policy != MergePolicy::WeaveNet {
                // The owner has not received the new token yet, so its free count is too high.
                // Correct it locally. Weave Net instead refuses the whole ring until the owner
                // corrects it, which deadlocks if the owner is waiting for part of that ring.
                entry.free = distance;
            }
        }
    }
}
