//! Choice of neighbours: all peers in a small cluster, a few in a large one.

use std::collections::BTreeSet;

use weave_types::Now;
use weave_types::name::PeerName;

use super::core::Mesh;

/// State of the choice.
#[derive(Debug, Default)]
pub(super) struct Neighbours {
    /// `None` for a full mesh of any size.
    full_mesh_limit: Option<usize>,
    /// Peers whose traffic needs a connection.
    needed: BTreeSet<PeerName>,
}

impl Mesh {
    /// Sets the largest number of peers that form a full mesh. Must precede the first input.
    pub fn set_full_mesh_limit(&mut self, limit: usize) {
        self.neighbours.full_mesh_limit = Some(limit);
    }

    /// Returns whether each peer connects to only a few others.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        let limit = self.neighbours.full_mesh_limit;
        limit.is_some_and(|limit| self.peers.len() > limit)
    }

    /// Sets whether the traffic with a peer needs a connection, which a partial mesh then dials and keeps.
    pub fn set_needed(&mut self, now: Now, peer: PeerName, is_needed: bool) {
        if is_needed {
            self.neighbours.needed.insert(peer);
        } else {
            self.neighbours.needed.remove(&peer);
        }
        self.timers.dial = Some(now);
    }
}
