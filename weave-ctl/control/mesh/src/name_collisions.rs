//! Name collisions: other live peers with the local peer's name (wire.md 2.7, 12.24).
//!
//! # Which peer keeps the name
//!
//! A peer's name has 48 bits. It is the one given with `--name`, or else the previous one, or else
//! the MAC address of an existing bridge, or else a hash of machine ID and product UUID.
//! `weave.redb` stores the name, the time of its choice, and a random number called the instance.
//!
//! Cloned machines have the same name. Two live peers with one name notice this when they connect
//! to each other, or a common neighbour notices it and notifies both (message tag 16, only for
//! peers with an instance). All peers apply the same rule (`mesh::name_claim`) to decide which one
//! keeps the name. The first criterion in which they differ decides:
//!
//! 1. a name given with `--name` is kept;
//! 2. the host that has belonged to a cluster for longer keeps its name;
//! 3. of two hosts without a cluster, the one that was configured to join another changes its name;
//! 4. the host that would lose less changes its name (nothing, address space, or attached
//!    containers);
//! 5. otherwise the host with the more recent name, higher instance or higher UID changes its name.
//!
//! A Weave Net peer cannot change its name, so the weave peer does. It first verifies that the
//! conflicting peer is not a dead process of its own host: that peer must have shown activity, or
//! still exist after 10 s. Clones without a common neighbour notice that their topology records
//! replace each other.
//!
//! The peer that yields saves a random name with the reason, and restarts within the same process.
//! Containers keep their interfaces, and also their addresses unless other containers use them. The
//! peer keeps its list of peers. If it had an address ring, it waits for the ring of the others
//! instead of creating one. Pending commands are repeated automatically. The new name is then kept
//! for at least an hour, so that no attacker can force one change after another.
//!
//! The handshake carries this information in the features `Name`, `NameSince`, `Instance`,
//! `ClusterStanding` (time since which the peer has belonged to a cluster) and `NameStake` (what it
//! would lose).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_types::Now;

use super::core::{CompletedHandshake, Mesh, MeshOutput};
use super::name_claim::{ClusterStanding, NameClaimant, NameStake, PeerNameClaim};

/// Time for which a collision is reported after its latest detection.
pub(crate) const REPORT_PERIOD: Duration = Duration::from_secs(600);
/// Time for which a collision must last before this peer yields, if the other peer might be an
/// earlier process of this host. After this time, dead connections of an earlier process have been
/// closed.
const CONFIRMED_AFTER: Duration = Duration::from_secs(10);
/// Time after which a new detection counts as a separate collision.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of remembered collisions.
const MAX_COLLISIONS: usize = 16;

/// Live peer with the local peer's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerNameCollision {
    pub nickname: String,
    /// Address of the other peer, if known.
    pub address: Option<SocketAddr>,
    /// Time of the first detection.
    pub(crate) first: Now,
    /// Time of the latest detection.
    pub last: Now,
    /// Consequence and recommended action, for users.
    pub outcome: CollisionOutcome,
}

/// Resolution of a name collision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CollisionOutcome {
    #[error("this host takes another name by itself")]
    WeYield,
    #[error("the other host takes another name by itself")]
    TheyYield,
    #[error("launch one of the two hosts with another --name")]
    NobodyYields,
    #[error(
        "both names were given with --name: launch one of the two hosts with another one, or without"
    )]
    BothChosen,
    /// The name is bound to this host's key.
    #[error(
        "one host is a clone of the other, and has its key. On the clone, run 'weave reset' and join with a new token"
    )]
    Cloned,
}

impl CollisionOutcome {
    /// Returns whether the collision ends without the user's help.
    #[must_use]
    pub fn resolves_itself(self) -> bool {
        matches!(self, Self::WeYield | Self::TheyYield)
    }
}

/// Minimum time between two attempts to reach a reported clone.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Detection of a live peer with the local peer's name.
struct DetectedCollision {
    nickname: String,
    address: Option<SocketAddr>,
    /// Consequence and recommended action, for users.
    outcome: CollisionOutcome,
    /// True if the local peer must change its name.
    yields: bool,
    /// True if the other peer cannot be an earlier process of this one.
    confirmed: bool,
}

/// Another process whose topology records replace the local ones.
#[derive(Debug, Clone, Copy)]
struct ConflictingPeer {
    uid: u64,
    first: Now,
    last: Now,
    times: u32,
}

/// Number of times that another process must replace this peer's topology record before it is taken
/// to be a live clone. An earlier process of this host causes only one or two replacements.
const RIVAL_RECORDS: u32 = 4;

/// State of the name collisions.
#[derive(Debug, Default)]
pub(super) struct NameConflict {
    rival: Option<ConflictingPeer>,
    /// Local claim to the name; `None` if the driver cannot change the name.
    ours: Option<PeerNameClaim>,
    seen: BTreeMap<Option<IpAddr>, PeerNameCollision>,
    /// Whether the name is bound to a host key. If so, this peer never gives up its name on a
    /// neighbour's report alone.
    is_bound: bool,
    /// Earliest time at which a reported clone is dialled.
    probe_at: Now,
}

impl Mesh {
    /// Sets the local claim to the name. Without a claim, collisions only lead to refused
    /// connections.
    pub fn set_claim(&mut self, claim: PeerNameClaim) {
        self.name_conflict.ours = Some(claim);
    }

    /// Records that the name is bound to this host's key. Another peer with the same name must then
    /// be a clone, and only a direct handshake with that peer is accepted as proof that it exists.
    pub fn bind_name(&mut self) {
        self.name_conflict.is_bound = true;
    }

    /// Returns the membership of this peer in a cluster.
    #[must_use]
    pub fn standing(&self) -> ClusterStanding {
        match self.lifecycle.member_since {
            Some(since) => ClusterStanding::Member(since),
            None if self.targets.active() > 0 => ClusterStanding::Joining,
            None => ClusterStanding::Alone,
        }
    }

    fn our_claim(&self) -> Option<PeerNameClaim> {
        let standing = self.standing();
        self.name_conflict
            .ours
            .map(|ours| PeerNameClaim { standing, ..ours })
    }

    /// Handles a topology record that another process published in this peer's name. Repeated
    /// records come from a clone that has no neighbour in common with this peer. Nothing but the
    /// clone's UID is known, so the peer with the higher UID gives up the name.
    pub(super) fn on_foreign_record(&mut self, now: Now, uid: u64) {
        let rival = self.name_conflict.rival.filter(|r| {
            let recent = now.saturating_sub(r.last) < FORGOTTEN_AFTER;
            r.uid == uid && recent
        });
        let mut rival = rival.unwrap_or(ConflictingPeer {
            uid,
            first: now,
            last: now,
            times: 0,
        });
        rival.last = now;
        rival.times = rival.times.saturating_add(1);
        self.name_conflict.rival = Some(rival);

        let is_alive =
            rival.times >= RIVAL_RECORDS && now.saturating_sub(rival.first) >= CONFIRMED_AFTER;
        if is_alive {
            let chosen = self.is_name_fixed();
            let yields = !chosen && self.config.uid > uid;
            let outcome = if chosen {
                CollisionOutcome::NobodyYields
            } else if yields {
                CollisionOutcome::WeYield
            } else {
                CollisionOutcome::TheyYield
            };

            let detection = DetectedCollision {
                nickname: String::new(),
                address: None,
                outcome,
                yields: yields && !self.name_conflict.is_bound,
                confirmed: true,
            };
            self.record_collision(now, detection);
        }
    }

    /// Collisions detected within `REPORT_PERIOD`.
    pub fn collisions(&self, now: Now) -> impl Iterator<Item = &PeerNameCollision> {
        let seen = self.name_conflict.seen.values();
        seen.filter(move |collision| now.saturating_sub(collision.last) < REPORT_PERIOD)
    }

    /// Returns whether the collision may end without a user: one of the peers may change its name.
    pub(super) fn collision_may_end(&self) -> bool {
        self.name_conflict.ours.is_some()
    }

    /// Handles a connection from a peer with the same name and another UID.
    pub(super) fn on_collision(&mut self, now: Now, handshake: &CompletedHandshake) {
        let claim = PeerNameClaim::from_features(&handshake.features);
        let address = self.listen_address(handshake.remote, handshake.outbound);

        // A remote that completes a handshake is alive. Treat the collision as confirmed, unless
        // the same instance number suggests that the remote is an earlier process of this host.
        let both = self.name_conflict.ours.zip(claim);
        let is_same_instance = both.is_some_and(|(ours, theirs)| ours.instance == theirs.instance);
        let confirmed = self.name_conflict.is_bound || !is_same_instance;
        let yields = self
            .our_claim()
            .is_some_and(|ours| ours.yields_to(claim.as_ref()));

        let detection = DetectedCollision {
            nickname: handshake.features.nickname.clone(),
            address: Some(address),
            outcome: self.outcome(yields, claim.as_ref()),
            yields,
            confirmed,
        };
        self.record_collision(now, detection);
    }

    /// Handles a neighbour's report that another peer has the local peer's name. The report also
    /// says which of the two must yield.
    pub(super) fn on_collision_report(&mut self, now: Now, holder: NameClaimant) {
        if holder.name != self.config.name || holder.claim.uid == self.config.uid {
            return;
        }

        let yields = holder.yields && !self.is_name_fixed() && !self.name_conflict.is_bound;
        if self.name_conflict.is_bound && self.name_conflict.probe_at <= now {
            self.name_conflict.probe_at = now + PROBE_INTERVAL;
            self.out
                .extend(holder.address.map(|target| MeshOutput::Dial { target }));
        }

        let detection = DetectedCollision {
            outcome: self.outcome(yields, Some(&holder.claim)),
            nickname: holder.nickname,
            address: holder.address,
            yields,
            confirmed: holder.alive,
        };
        self.record_collision(now, detection);
    }

    /// Returns whether the name is fixed: `--name` was given, or the driver cannot change the name.
    fn is_name_fixed(&self) -> bool {
        self.name_conflict
            .ours
            .is_none_or(|ours| ours.stake == NameStake::Chosen)
    }

    /// Records and logs a collision, and requests a new name if this peer must yield.
    fn record_collision(&mut self, now: Now, detection: DetectedCollision) {
        let nickname = detection.nickname;
        let address = detection.address;
        let outcome = if self.name_conflict.is_bound {
            CollisionOutcome::Cloned
        } else {
            detection.outcome
        };

        let seen = &mut self.name_conflict.seen;
        let ip = address.map(|address| address.ip());
        let first = seen
            .get(&ip)
            .filter(|c| now.saturating_sub(c.last) < FORGOTTEN_AFTER)
            .map_or(now, |c| c.first);
        if seen.len() >= MAX_COLLISIONS && !seen.contains_key(&ip) {
            let oldest = seen.iter().min_by_key(|(_, c)| c.last).map(|(ip, _)| *ip);
            if let Some(ip) = oldest {
                seen.remove(&ip);
            }
        }

        let place = address.map_or_else(String::new, |address| format!(" at {address}"));
        let why = format!(
            "host {nickname}{place} had the same name {}",
            self.config.name
        );
        tracing::warn!(error = %why, %outcome, "duplicate peer name");

        let collision = PeerNameCollision {
            nickname,
            address,
            first,
            last: now,
            outcome,
        };
        seen.insert(ip, collision);

        if detection.yields && (detection.confirmed || now.saturating_sub(first) >= CONFIRMED_AFTER)
        {
            self.out.push(MeshOutput::NameTaken(why));
        }
    }

    fn outcome(&self, yields: bool, theirs: Option<&PeerNameClaim>) -> CollisionOutcome {
        match theirs {
            _ if yields => CollisionOutcome::WeYield,
            None => CollisionOutcome::NobodyYields,
            Some(theirs) if self.is_name_fixed() && theirs.stake == NameStake::Chosen => {
                CollisionOutcome::BothChosen
            }
            Some(_) => CollisionOutcome::TheyYield,
        }
    }
}

#[cfg(test)]
#[path = "name_collisions_tests.rs"]
mod tests;
