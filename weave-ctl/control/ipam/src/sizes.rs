//! Memory use of the IP address allocator, for tests that check that nothing grows without limit.

use super::allocator::Allocator;

/// Number of stored items.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct AllocatorSizes {
    pub entries: usize,
    /// Peers with a known nickname, including this peer.
    pub nicknames: usize,
    /// Pending operations.
    pub pending: usize,
    /// Dead containers that still have addresses.
    pub dead: usize,
}

impl Allocator {
    /// Returns the current number of stored items.
    #[must_use]
    pub fn sizes(&self) -> AllocatorSizes {
        AllocatorSizes {
            entries: self.ring.entries.len(),
            nicknames: self.peers.nicknames.len(),
            pending: self.pending.count(),
            dead: self.containers.dead.len(),
        }
    }
}
