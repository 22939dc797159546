//! Initial synchronisation: after its start, a peer waits for its neighbours' IPAM rings before it
//! allocates addresses. Its space may have been taken over during its absence, or its saved data
//! may be outdated.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::name::PeerName;

use super::allocator::Allocator;

/// Maximum time to wait for neighbours. An isolated peer continues with its own ranges.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Interval between two checks for the neighbours' states.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Neighbours whose state has been received since the start of this process.
#[derive(Debug, Default)]
pub(super) struct InitialSync {
    synchronised: BTreeSet<PeerName>,
    /// Time of the first request that had to wait for the neighbours.
    since: Option<Now>,
    done: bool,
    next_check: Option<Now>,
}

impl InitialSync {
    /// Records that the neighbour's whole ring has been received.
    pub(crate) fn mark_synchronised(&mut self, neighbour: PeerName) {
        if !self.done {
            self.synchronised.insert(neighbour);
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.done
    }

    /// Returns when [`Allocator::check_initial_sync`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.next_check
    }
}

impl Allocator {
    /// Returns whether addresses can be allocated. Once true, the result stays true.
    pub(super) fn is_synchronised(&mut self, out: &dyn ChannelContext) -> bool {
        if self.lifecycle.is_on_hold {
            return false;
        }
        if self.gossip.initial_sync.done {
            return true;
        }

        let known = out.membership();
        let now = out.now();
        let sync = &mut self.gossip.initial_sync;
        let since = *sync.since.get_or_insert(now);
        let complete = !known.connecting && known.neighbours.is_subset(&sync.synchronised);

        sync.done = complete || now.saturating_sub(since) >= MAX_WAIT;
        sync.next_check = (!sync.done).then(|| now + CHECK_INTERVAL);
        sync.done
    }

    /// Retries the requests that waited for the neighbours.
    pub(super) fn check_initial_sync(&mut self, out: &mut dyn ChannelContext) {
        let next_check = self.gossip.initial_sync.next_check;
        if next_check.is_some_and(|at| at <= out.now()) && self.is_synchronised(out) {
            if self.has_host_keys() && self.bootstrap.ring_needed {
                self.create_signed_ring(out);
            }
            self.administer(out);
            self.retry_pending(out);
        }
    }
}
