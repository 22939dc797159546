//! The peers for which this host has had frames recently. In a partial mesh only they and the
//! neighbours have paths (wire.md 14.9).
//!
//! # States
//! A peer is *in use* from its first frame until [`IDLE_TIMEOUT`] after the last, and *idle*
//! otherwise. If the pair needs a connection, that gets a *head start*, during which the frames
//! wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_mesh::core::Mesh;
use weave_types::Now;
use weave_types::name::PeerName;

/// Time without a sent frame after which a peer is idle.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Resolution of that timeout, so that traffic need not move a timer.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// Time for which frames wait for a connection. Relays would open paths of their own for them, and
/// a session would be replaced.
const HEAD_START: Duration = Duration::from_secs(1);
/// Time after the first frame for which a peer counts as active, whatever the samples of traffic
/// say.
const NEW: Duration = Duration::from_secs(10);

/// Prerequisite of a pair's direct path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathPrerequisite {
    Session,
    /// Only a connection can agree on unencrypted frames.
    Connection,
}

#[derive(Debug)]
struct PeerUse {
    need: PathPrerequisite,
    since: Now,
    latest: Now,
}

/// Peers in use.
#[derive(Debug, Default)]
pub(crate) struct PeerDemand {
    peers: BTreeMap<PeerName, PeerUse>,
    sweep_at: Option<Now>,
    /// End of each head start.
    head_starts: BTreeMap<PeerName, Now>,
    /// Peers that became idle without the connection that they needed. The kernel counts relayed
    /// frames for the relay, so such a peer seems idle time and again, and a head start would stall
    /// its traffic.
    unconnected: BTreeSet<PeerName>,
    /// Peers that have come to need a connection, or no longer do.
    connection_changes: BTreeMap<PeerName, bool>,
}

impl PeerDemand {
    pub(crate) fn contains(&self, peer: PeerName) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns whether a peer is in use, and its frames may take relays.
    pub(crate) fn may_relay(&self, peer: PeerName) -> bool {
        self.contains(peer) && !self.head_starts.contains_key(&peer)
    }

    /// Returns whether a peer has only just come into use.
    pub(crate) fn is_new(&self, now: Now, peer: PeerName) -> bool {
        self.peers
            .get(&peer)
            .is_some_and(|entry| now < entry.since + NEW)
    }

    /// Records the first frame for an idle peer.
    pub(crate) fn insert(&mut self, now: Now, peer: PeerName, need: PathPrerequisite) {
        let entry = PeerUse {
            need,
            since: now,
            latest: now,
        };
        self.peers.insert(peer, entry);
        self.sweep_at.get_or_insert(now + SWEEP_INTERVAL);

        if need == PathPrerequisite::Connection {
            self.connection_changes.insert(peer, true);
            if !self.unconnected.remove(&peer) {
                self.head_starts.insert(peer, now + HEAD_START);
            }
        }
    }

    /// Has a peer dialled, and its connection kept, as if frames needed that. They do not wait for
    /// it.
    pub(crate) fn require_connection(&mut self, now: Now, peer: PeerName) {
        self.insert(now, peer, PathPrerequisite::Connection);
        self.head_starts.remove(&peer);
    }

    /// Records a further frame. Returns `false` if the peer is idle.
    pub(crate) fn refresh(&mut self, now: Now, peer: PeerName) -> bool {
        let Some(entry) = self.peers.get_mut(&peer) else {
            return false;
        };
        entry.latest = now;
        true
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.head_starts
            .values()
            .copied()
            .chain(self.sweep_at)
            .min()
    }

    /// Ends head starts, and forgets the peers that have become idle. Returns whether anything has
    /// changed.
    pub(crate) fn expire(&mut self, now: Now, mesh: &Mesh) -> bool {
        let before = self.peers.len() + self.head_starts.len();
        self.head_starts.retain(|_, until| now < *until);
        if self.sweep_at.take_if(|at| *at <= now).is_some() {
            self.sweep(now, mesh);
        }
        self.peers.len() + self.head_starts.len() < before
    }

    fn sweep(&mut self, now: Now, mesh: &Mesh) {
        let idle = self
            .peers
            .extract_if(.., |_, entry| entry.latest + IDLE_TIMEOUT <= now);
        for (peer, entry) in idle {
            if entry.need == PathPrerequisite::Connection {
                self.connection_changes.insert(peer, false);
                self.unconnected.insert(peer);
            }
        }

        self.unconnected
            .retain(|peer| mesh.peer(*peer).is_some() && mesh.connection_to(*peer).is_none());
        if !self.peers.is_empty() {
            self.sweep_at = Some(now + SWEEP_INTERVAL);
        }
    }

    /// Returns whether each peer needs a connection, for those where that has changed since the
    /// last call.
    pub(crate) fn take_connection_changes(&mut self) -> BTreeMap<PeerName, bool> {
        std::mem::take(&mut self.connection_changes)
    }
}
