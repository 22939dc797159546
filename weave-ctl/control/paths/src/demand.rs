//! Tracks the peers that this host has recently sent frames to. In a partial mesh, paths are only
//! kept to these peers and to direct neighbours (wire.md 14.9).
//!
//! # States
//! A peer is *in use* from its first frame until [`IDLE_TIMEOUT`] after the last, and *idle*
//! otherwise. If the two hosts need a connection, frames are delayed briefly while it is set up.
//! This delay is called the connection's *head start*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_mesh::core::Mesh;
use weave_types::Now;
use weave_types::name::PeerName;

/// Time without a sent frame after which a peer is idle.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Interval between checks for idle peers. Checking periodically avoids resetting a timer for every
/// frame.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// Time for which frames wait for a connection before they are relayed. Relaying at once would make
/// the relays open paths of their own, and start a session that is soon replaced.
const HEAD_START: Duration = Duration::from_secs(1);
/// Time after its first frame during which a peer counts as active, regardless of the traffic
/// samples.
const NEW: Duration = Duration::from_secs(10);

/// What two hosts need before they can have a direct path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathPrerequisite {
    Session,
    /// A TCP connection, which is the only way to negotiate unencrypted frames.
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
    /// Peers that became idle without ever getting the connection that they needed. They get no
    /// head start next time. The kernel attributes relayed frames to the relay, so such a peer
    /// repeatedly appears idle, and each head start would stall its traffic.
    unconnected: BTreeSet<PeerName>,
    /// Peers whose need for a connection has changed, with the new value.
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

    /// Requests a connection to a peer and keeps it open, as if there were traffic for that peer.
    /// Frames are not delayed while it is set up.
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

    /// Returns the peers whose need for a connection has changed since the last call, with the new
    /// value.
    pub(crate) fn take_connection_changes(&mut self) -> BTreeMap<PeerName, bool> {
        std::mem::take(&mut self.connection_changes)
    }
}
