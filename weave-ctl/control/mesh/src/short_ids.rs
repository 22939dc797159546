//! Ownership of short IDs, the 12-bit numbers that identify peers in VXLAN headers (wire.md 1.4).
//!
//! Each peer picks its own short ID, so two peers can claim the same one. `ShortIds` records all
//! claims and decides which peer owns each ID. A `ClaimEffect` tells the caller what a change
//! means.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use weave_types::name::{PeerName, ShortId};

use crate::reconcile::mix;

#[derive(Debug, Default, Clone)]
struct ShortIdSlot {
    owner: Option<PeerName>,
    /// Other peers that claim the same short ID.
    others: BTreeSet<PeerName>,
}

/// Consequences of a change of the table.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClaimEffect {
    /// True if the owner of the short ID has changed, including from or to having no owner.
    pub(crate) changed: bool,
    /// Peer that should pick a new short ID: it has lost this one, or a peer with a lower name
    /// claims it.
    pub(crate) displaced: Option<PeerName>,
}

/// Ownership table with one slot for each short ID.
///
/// If two peers claim the same short ID, Weave Net treats the one with the lower name as the owner.
/// This table prefers the local peer and its neighbours: traffic continues to reach them, however
/// many peers an attacker invents.
///
/// With host keys, a peer whose ID is derived from its name takes precedence over both rules. A
/// member cannot change its name, so it cannot keep chasing another member from one ID to the next.
#[derive(Debug, Clone)]
pub(crate) struct ShortIds {
    slots: Vec<ShortIdSlot>,
    /// The local peer and its neighbours.
    near: BTreeSet<PeerName>,
    /// Whether a claim to an ID that is [`derived`] from the peer's name wins over other claims.
    pub(crate) prefers_derived: bool,
}

/// Number of short IDs that are derived from each name.
const DERIVED_IDS: u64 = 16;

/// Returns the short IDs that are derived from a peer's name (wire.md 13.10).
fn derived(peer: PeerName) -> impl Iterator<Item = ShortId> {
    let first = u64::from(ShortId::PREFERRED.start);
    let count = ShortId::PREFERRED.len() as u64;
    (0..DERIVED_IDS)
        .filter_map(move |index| ShortId::new(first + mix(peer.as_u64() << 16 | index) % count))
}

impl Default for ShortIds {
    fn default() -> Self {
        Self {
            slots: vec![ShortIdSlot::default(); ShortId::COUNT],
            near: BTreeSet::new(),
            prefers_derived: false,
        }
    }
}

impl ShortIds {
    /// Returns the owner of a short ID.
    #[must_use]
    pub(crate) fn owner(&self, id: ShortId) -> Option<PeerName> {
        self.slots.get(usize::from(id.get()))?.owner
    }

    /// Returns the rank of a claim as seen by a host that is not a neighbour of any claimant. The
    /// lowest rank wins.
    fn common_rank(&self, id: ShortId, peer: PeerName) -> (bool, PeerName) {
        (
            self.prefers_derived && derived(peer).all(|own| own != id),
            peer,
        )
    }

    /// Returns the rank of a claim on this host.
    fn rank(&self, id: ShortId, peer: PeerName) -> impl Ord + use<> {
        let (is_arbitrary, _) = self.common_rank(id, peer);
        (is_arbitrary, !self.near.contains(&peer), peer)
    }

    /// Records that a peer claims this short ID.
    pub(crate) fn claim(&mut self, id: ShortId, peer: PeerName) -> ClaimEffect {
        let owner = self.owner(id);
        let changed = owner.is_none_or(|owner| self.rank(id, peer) < self.rank(id, owner));
        // Tell the current owner to pick a new ID even if it keeps this one here, when it would
        // lose on other hosts.
        let displaced = owner
            .filter(|owner| changed || self.common_rank(id, peer) < self.common_rank(id, *owner));

        if owner == Some(peer) {
            return ClaimEffect::default();
        }
        let Some(slot) = self.slots.get_mut(usize::from(id.get())) else {
            return ClaimEffect::default();
        };

        if changed {
            slot.others.remove(&peer);
            slot.others.extend(slot.owner.replace(peer));
        } else {
            slot.others.insert(peer);
        }

        ClaimEffect { changed, displaced }
    }

    /// Returns the peers that claim a short ID without owning it.
    fn others(&self, id: ShortId) -> impl Iterator<Item = PeerName> {
        let slot = self.slots.get(usize::from(id.get()));
        slot.into_iter()
            .flat_map(|slot| slot.others.iter().copied())
    }

    /// Removes the claim of a peer that has left or changed its short ID.
    pub(crate) fn release(&mut self, id: ShortId, peer: PeerName) -> ClaimEffect {
        let next = self.others(id).min_by_key(|other| self.rank(id, *other));
        let Some(slot) = self.slots.get_mut(usize::from(id.get())) else {
            return ClaimEffect::default();
        };
        if slot.owner != Some(peer) {
            slot.others.remove(&peer);
            return ClaimEffect::default();
        }

        slot.owner = next;
        if let Some(owner) = slot.owner {
            slot.others.remove(&owner);
        }

        ClaimEffect {
            changed: true,
            displaced: None,
        }
    }

    /// Records that a peer has become a neighbour or is no longer one. `id` is the peer's short ID.
    pub(crate) fn set_near(
        &mut self,
        peer: PeerName,
        near: bool,
        id: Option<ShortId>,
    ) -> ClaimEffect {
        let changed = if near {
            self.near.insert(peer)
        } else {
            self.near.remove(&peer)
        };
        if !changed {
            return ClaimEffect::default();
        }
        let Some(id) = id else {
            return ClaimEffect::default();
        };

        let before = self.owner(id);
        // Re-inserts the owner, so that the new order applies.
        if let Some(owner) = before {
            self.release(id, owner);
            self.claim(id, owner);
        }

        let changed = self.owner(id) != before;
        ClaimEffect {
            changed,
            displaced: None,
        }
    }

    /// Returns whether the peer does not own this short ID, or would not on other hosts.
    #[must_use]
    pub(crate) fn is_contested(&self, id: ShortId, peer: PeerName) -> bool {
        let rank = self.common_rank(id, peer);
        self.owner(id) != Some(peer)
            || self
                .others(id)
                .any(|other| self.common_rank(id, other) < rank)
    }

    /// Returns whether more short IDs are claimed than in any real cluster.
    #[must_use]
    pub(crate) fn is_crowded(&self) -> bool {
        self.slots
            .iter()
            .filter(|slot| slot.owner.is_some())
            .count()
            > ShortId::COUNT / 2
    }

    /// Picks a random short ID that no neighbour owns, for use when none is free.
    pub(crate) fn pick_indirect(&self, rng: &mut SmallRng) -> Option<ShortId> {
        let all: Vec<usize> = self
            .slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| slot.owner.is_none_or(|owner| !self.near.contains(&owner)))
            .map(|(number, _)| number)
            .collect();
        ShortId::new(*all.choose(rng)? as u64)
    }

    /// Returns a free short ID that is derived from the peer's name; `None` if derived IDs have no
    /// precedence.
    pub(crate) fn pick_derived(&self, peer: PeerName) -> Option<ShortId> {
        derived(peer).find(|id| self.prefers_derived && self.owner(*id).is_none())
    }

    /// Picks a random free short ID, if possible from [`ShortId::PREFERRED`]; `None` if all are
    /// taken.
    pub(crate) fn pick_free(&self, rng: &mut SmallRng) -> Option<ShortId> {
        self.pick_free_in(ShortId::PREFERRED, rng)
            .or_else(|| self.pick_free_in(0..ShortId::PREFERRED.start, rng))
    }

    fn pick_free_in(&self, range: std::ops::Range<u16>, rng: &mut SmallRng) -> Option<ShortId> {
        let free: Vec<ShortId> = range
            .filter_map(|number| ShortId::new(number.into()))
            .filter(|id| self.owner(*id).is_none())
            .collect();
        free.choose(rng).copied()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn peer(n: u64) -> PeerName {
        PeerName::from_u64(n).unwrap()
    }

    /// Claims and releases change the owner as specified by the table in wire.md 1.4.
    #[test]
    fn events() {
        let id = ShortId::new(0).unwrap();
        let mut table = ShortIds::default();
        let only_changed = ClaimEffect {
            changed: true,
            ..ClaimEffect::default()
        };

        assert_eq!(table.claim(id, peer(5)), only_changed, "first claim");
        assert_eq!(
            table.claim(id, peer(7)),
            ClaimEffect::default(),
            "higher name goes to others"
        );
        assert_eq!(
            table.claim(id, peer(3)),
            ClaimEffect {
                changed: true,
                displaced: Some(peer(5))
            },
            "lower name wins"
        );
        assert_eq!(table.owner(id), Some(peer(3)));

        assert_eq!(
            table.release(id, peer(3)),
            ClaimEffect {
                changed: true,
                displaced: None
            }
        );
        assert_eq!(table.owner(id), Some(peer(5)), "lowest of the others");
        assert_eq!(
            table.release(id, peer(7)),
            ClaimEffect::default(),
            "a non-owner disappears"
        );
        assert_eq!(table.release(id, peer(5)), only_changed, "no others: free");
        assert_eq!(table.owner(id), None);

        assert_eq!(
            table.claim(id, peer(9)),
            ClaimEffect {
                changed: true,
                displaced: None
            }
        );
        assert_eq!(table.claim(id, peer(9)), ClaimEffect::default(), "again");
    }

    #[test]
    fn neighbours_keep_their_short_ids() {
        let mut table = ShortIds::default();
        let mut rng = SmallRng::seed_from_u64(1);
        let id = |n| ShortId::new(n).unwrap();
        table.set_near(peer(9000), true, None);
        table.claim(id(7), peer(9000));
        table.claim(id(8), peer(9001));

        for n in 0..ShortId::COUNT as u64 {
            let effect = table.claim(id(n), peer(n + 1));
            assert_eq!(effect.displaced.is_some(), n == 7 || n == 8);
        }
        assert_eq!(
            (table.owner(id(7)), table.owner(id(8))),
            (Some(peer(9000)), Some(peer(9)))
        );
        assert!(table.is_contested(id(7), peer(9000)));

        // A peer that connects gets its short ID back.
        assert!(table.set_near(peer(9001), true, Some(id(8))).changed);
        assert_eq!(table.owner(id(8)), Some(peer(9001)));
        assert_eq!(table.pick_free(&mut rng), None);
        assert!(
            (0..100).all(|_| ![id(7), id(8)].contains(&table.pick_indirect(&mut rng).unwrap()))
        );

        assert!(table.set_near(peer(9001), false, Some(id(8))).changed);
        assert_eq!(table.owner(id(8)), Some(peer(9)));
    }

    #[test]
    fn low_short_ids_are_picked_last() {
        let mut table = ShortIds::default();
        let mut rng = SmallRng::seed_from_u64(1);
        for n in 0..=ShortId::PREFERRED.len() {
            let id = table.pick_free(&mut rng).unwrap();
            assert_eq!(
                id.get() >> 8 < 5,
                n == ShortId::PREFERRED.len(),
                "pick {n}: {id:?}"
            );
            table.claim(id, peer(n as u64 + 1));
        }
    }

    #[test]
    fn the_last_free_short_id_is_found() {
        let mut table = ShortIds::default();
        let mut rng = SmallRng::seed_from_u64(1);
        for n in 0..4095 {
            table.claim(ShortId::new(n).unwrap(), peer(n + 1));
        }

        assert_eq!(table.pick_free(&mut rng), ShortId::new(4095));
        table.claim(ShortId::new(4095).unwrap(), peer(1));
        assert_eq!(table.pick_free(&mut rng), None);
    }
}
