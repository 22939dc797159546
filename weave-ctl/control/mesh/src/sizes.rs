//! Table and queue sizes of a mesh, for detecting unbounded growth in long runs.

use super::core::Mesh;

/// Numbers of items stored by a mesh.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct MeshSizes {
    /// Peers in the topology, including this one.
    pub(crate) peers: usize,
    /// Connections of all peers in the topology.
    pub links: usize,
    /// Connections of this peer.
    pub connections: usize,
    /// Addresses that are being dialled or waiting to be.
    pub targets: usize,
    /// Messages queued on all connections.
    pub messages: usize,
    /// Occupied gossip slots on all connections.
    pub slots: usize,
    /// Gossip items that wait for the recalculation of routes.
    pub waiting: usize,
}

impl Mesh {
    /// Returns the current sizes.
    #[must_use]
    pub fn sizes(&self) -> MeshSizes {
        let queued = self.connections.values().map(|c| c.queue.overflow());
        let (messages, slots) = queued.fold((0, 0), |(m, s), q| (m + q.messages, s + q.slots));

        MeshSizes {
            peers: self.peers.len(),
            links: self.peers.iter().map(|p| p.connections.len()).sum(),
            connections: self.connections.len(),
            targets: self.targets.iter().count(),
            messages,
            slots,
            waiting: self.pending_gossip.len(),
        }
    }
}
