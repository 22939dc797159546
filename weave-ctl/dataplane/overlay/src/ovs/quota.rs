//! Quotas in the Open vSwitch flow table. Unknown senders and containers can cause any number of some kinds of flows,
//! and must not displace the other kinds. No I/O.

use super::rules::{Decision, GROUPS, Ingress, Key};

/// Maximum number of flows. The daemon itself forwards the frames of further ones.
pub const MAX_FLOWS: usize = 65536;

/// Kind of flows that has its own share.
#[derive(Clone, Copy)]
enum Class {
    /// Frames between known addresses, broadcasts, and relayed frames.
    Ordinary,
    /// Frames with a field that a container is free to vary: an unknown or multicast destination, or a VLAN tag.
    HighCardinality,
    Heartbeats,
    Dropped,
}

impl Class {
    fn classify(key: &Key, decision: &Decision) -> Self {
        // The first tag of a frame from sleeve names its peer.
        let is_tagged = key.tags[usize::from(key.ingress == Ingress::Sleeve)].is_some();

        if decision.is_drop() {
            Self::Dropped
        } else if is_tagged
            || (decision.is_flood() && key.macs.is_some_and(|[_, dst]| dst != GROUPS))
        {
            Self::HighCardinality
        } else if decision.to_daemon {
            Self::Heartbeats
        } else {
            Self::Ordinary
        }
    }

    fn share(self) -> usize {
        match self {
            Self::Ordinary => MAX_FLOWS * 3 / 4,
            Self::HighCardinality => MAX_FLOWS / 8,
            Self::Heartbeats | Self::Dropped => MAX_FLOWS / 16,
        }
    }
}

/// Returns the room that a flow takes. Each tunnel of a flood needs memory in the kernel.
fn weight(decision: &Decision) -> usize {
    1 + decision.tunnels.len() / 4
}

/// Room that the flows of each class take.
#[derive(Debug, Default)]
pub(super) struct Quota([usize; 4]);

impl Quota {
    /// Takes the room for a flow. Returns false if its share is full.
    pub(super) fn take(&mut self, key: &Key, decision: &Decision) -> bool {
        let class = Class::classify(key, decision);
        let fits = self.0[class as usize] + weight(decision) <= class.share();
        if fits {
            self.0[class as usize] += weight(decision);
        }
        fits
    }

    pub(super) fn release(&mut self, key: &Key, decision: &Decision) {
        self.0[Class::classify(key, decision) as usize] -= weight(decision);
    }

    /// Returns whether the share of a flow is more than three quarters full.
    pub(super) fn is_nearly_full(&self, key: &Key, decision: &Decision) -> bool {
        let class = Class::classify(key, decision);
        self.0[class as usize] > class.share() * 3 / 4
    }
}
