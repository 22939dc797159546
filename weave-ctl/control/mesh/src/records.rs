//! Defences that all gossip channels share. The sender of a record cannot be verified, so a forged
//! record must do no lasting harm:
//!
//! - No version is final. The owner of a record supersedes a forged one with a higher version
//!   ([`correction`]). Versions wrap around ([`serial`]), or have a ceiling that rises with time
//!   ([`highest_timestamp`]).
//! - No *origin* (the peer that a record belongs to) can use up the storage of the others. Each
//!   channel declares its [`ChannelLimits`], and tracks usage in [`OriginShares`].
//! - Records of a peer in the topology take precedence over those of an absent peer
//!   ([`OriginStanding`]).

use std::cmp::Ordering;
use std::collections::BTreeMap;

use weave_types::name::PeerName;

use super::message::MAX_BODY;
use super::serial;

/// Who sent a record. Only records received directly from their origin may use the channel's
/// reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provenance {
    /// The origin itself, which may be this peer.
    FirstHand,
    /// Any peer.
    Relayed,
}

/// Returns the version with which an owner must republish its record after receiving a copy with
/// the version `received`; `None` if its own version `ours` wins anyway. `differs` says whether the
/// contents differ, and `last` is the highest possible version, as for [`serial::order`].
#[must_use]
pub fn correction(ours: u64, received: u64, differs: bool, last: u64) -> Option<u64> {
    let prevails = match serial::order(received, ours, last) {
        Ordering::Greater => true,
        Ordering::Equal => differs,
        Ordering::Less => false,
    };
    prevails.then_some(received.wrapping_add(1) & last)
}

/// Returns the highest acceptable version of a record that has several writers, and so no owner who
/// could correct it. Such versions must not wrap around: three forged ones could beat each other in
/// a circle, and no version would beat them all. The ceiling is far above any clock, and rises, so
/// that a later version always becomes possible.
#[must_use]
pub fn highest_timestamp(unix_ms: u64) -> u64 {
    (1 << 62) + unix_ms.min(1 << 61)
}

/// Size limits of a channel. All but `message` are in a unit of the channel's choice, such as
/// records or bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelLimits {
    /// Longest payload, in bytes. The mesh drops longer ones.
    pub message: usize,
    /// Room for the records of one origin.
    pub per_origin: usize,
    /// Room for the records of all other peers that are present. Absent peers share a second pool
    /// of the same size.
    pub total: usize,
    /// Extra room for records received directly from their origin. Records forged in that origin's
    /// name arrive through other peers, so they cannot fill it.
    pub reserve: usize,
}

impl ChannelLimits {
    /// Limits of a channel that stores no records, and accepts the longest messages.
    pub const NO_RECORDS: Self = Self {
        message: MAX_BODY,
        per_origin: 0,
        total: 0,
        reserve: 0,
    };
}

/// Relation of a record's origin to the cluster, from the least to the most credible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OriginStanding {
    /// Not in the topology, and not known to have ever been a member.
    Stranger,
    /// Member that is not in the topology now.
    Absent,
    /// In the topology.
    Present,
}

/// Storage used by one origin's records, and that origin's standing.
#[derive(Debug, Clone, Copy)]
struct OriginShare {
    used: usize,
    standing: OriginStanding,
}

/// Tracks how much of a channel's storage the records of each origin use.
#[derive(Debug)]
pub struct OriginShares {
    own: PeerName,
    limits: ChannelLimits,
    origins: BTreeMap<PeerName, OriginShare>,
    /// Room taken by the other peers that are present.
    present: usize,
    /// Room taken by the peers that are not present.
    away: usize,
}

impl OriginShares {
    /// Creates an empty account for the peer `own`.
    #[must_use]
    pub fn new(own: PeerName, limits: ChannelLimits) -> Self {
        Self {
            own,
            limits,
            origins: BTreeMap::new(),
            present: 0,
            away: 0,
        }
    }

    fn share(&self, origin: PeerName) -> OriginShare {
        self.origins.get(&origin).copied().unwrap_or(OriginShare {
            used: 0,
            standing: OriginStanding::Present,
        })
    }

    /// Returns whether `origin` may use `more` storage. This peer's own records are exempt from the
    /// total limit, so other peers cannot crowd them out.
    #[must_use]
    pub fn admits(&self, origin: PeerName, more: usize, provenance: Provenance) -> bool {
        let OriginShare { used, standing } = self.share(origin);
        let reserve = match provenance {
            Provenance::FirstHand => self.limits.reserve,
            Provenance::Relayed => 0,
        };

        let fits_total = match standing {
            _ if origin == self.own => true,
            OriginStanding::Present => self.present + more <= self.limits.total + reserve,
            // Let absent origins exceed the total temporarily. The channel then evicts the excess,
            // so a new record can displace less important ones.
            _ => self.away + more <= self.limits.total + self.limits.reserve,
        };

        let fits_origin = used + more <= self.limits.per_origin + reserve;
        more == 0 || (fits_total && fits_origin)
    }

    /// Returns the room that the channel must free, by removing records of origins that are not
    /// present.
    #[must_use]
    pub fn excess(&self) -> usize {
        self.away.saturating_sub(self.limits.total)
    }

    /// Returns the room that all records take.
    #[must_use]
    pub fn used(&self) -> usize {
        self.present + self.away + self.share(self.own).used
    }

    /// Counts a new record. A new origin is present unless [`Self::set_standing`] says otherwise.
    pub fn add(&mut self, origin: PeerName, size: usize) {
        let OriginShare { used, standing } = self.share(origin);
        self.set(origin, used + size, standing);
    }

    /// Counts a removed record.
    pub fn remove(&mut self, origin: PeerName, size: usize) {
        let OriginShare { used, standing } = self.share(origin);
        self.set(origin, used.saturating_sub(size), standing);
        if used <= size {
            self.origins.remove(&origin);
        }
    }

    /// Returns the standing of an origin; `None` if it has no records.
    #[must_use]
    pub fn standing(&self, origin: PeerName) -> Option<OriginStanding> {
        self.origins.get(&origin).map(|share| share.standing)
    }

    /// Sets the standing of an origin. An origin without records is kept until the next
    /// [`Self::review`].
    pub fn set_standing(&mut self, origin: PeerName, standing: OriginStanding) {
        self.set(origin, self.share(origin).used, standing);
    }

    /// Updates the standing of all other peers. Returns whether any has changed.
    pub fn review(&mut self, standing: impl Fn(PeerName) -> OriginStanding) -> bool {
        self.origins.retain(|_, share| share.used > 0);

        let changed: Vec<PeerName> = self
            .origins
            .iter()
            .filter(|(origin, _)| **origin != self.own)
            .filter(|(origin, share)| standing(**origin) != share.standing)
            .map(|(origin, _)| *origin)
            .collect();

        for origin in &changed {
            self.set_standing(*origin, standing(*origin));
        }
        !changed.is_empty()
    }

    fn set(&mut self, origin: PeerName, used: usize, standing: OriginStanding) {
        let before = self.origins.insert(origin, OriginShare { used, standing });
        if origin != self.own {
            if let Some(OriginShare { used, standing }) = before {
                *self.pool(standing) -= used;
            }
            *self.pool(standing) += used;
        }
    }

    fn pool(&mut self, standing: OriginStanding) -> &mut usize {
        match standing {
            OriginStanding::Present => &mut self.present,
            OriginStanding::Absent | OriginStanding::Stranger => &mut self.away,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn forged_records_leave_room_for_real_ones() {
        let [own, a, b, c] = [1, 2, 3, 4].map(|number| PeerName::from_u64(number).unwrap());
        let limits = ChannelLimits {
            per_origin: 10,
            total: 20,
            reserve: 2,
            ..ChannelLimits::NO_RECORDS
        };
        let mut shares = OriginShares::new(own, limits);

        for origin in [own, a, b] {
            assert!(shares.admits(origin, 10, Provenance::Relayed));
            shares.add(origin, 10);
            assert!(
                !shares.admits(origin, 1, Provenance::Relayed)
                    && shares.admits(origin, 2, Provenance::FirstHand)
            );
        }
        assert!(!shares.admits(c, 1, Provenance::Relayed));

        assert!(
            shares.review(|_| OriginStanding::Stranger)
                && shares.admits(c, 10, Provenance::Relayed)
        );

        shares.add(c, 10);
        shares.set_standing(c, OriginStanding::Absent);
        assert_eq!((shares.excess(), shares.used()), (10, 40));
    }
}
