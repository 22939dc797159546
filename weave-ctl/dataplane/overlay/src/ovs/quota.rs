//! Quotas in the Open vSwitch flow table. Containers and unknown senders can create some kinds of
//! flows without limit, so each kind gets its own share of the table. No I/O.

use super::rules::{FlowDecision, GROUPS, IngressPort, OvsFlowKey};

/// Maximum number of flows. Frames whose flow does not fit are forwarded by the daemon itself.
pub const MAX_FLOWS: usize = 65536;

/// Kind of flows that has its own share.
#[derive(Clone, Copy)]
enum FlowClass {
    /// Frames between known addresses, broadcasts, and relayed frames.
    Ordinary,
    /// Frames with a field that a container is free to vary: an unknown or multicast destination,
    /// or a VLAN tag.
    HighCardinality,
    Heartbeats,
    Dropped,
}

impl FlowClass {
    fn classify(key: &OvsFlowKey, decision: &FlowDecision) -> Self {
        // Frames from sleeve always have one VLAN tag that names their peer, so look at the second.
        let is_tagged = key.tags[usize::from(key.ingress == IngressPort::Sleeve)].is_some();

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
fn weight(decision: &FlowDecision) -> usize {
    1 + decision.tunnels.len() / 4
}

/// Room that the flows of each class take.
#[derive(Debug, Default)]
pub(super) struct FlowQuota([usize; 4]);

impl FlowQuota {
    /// Takes the room for a flow. Returns false if its share is full.
    pub(super) fn take(&mut self, key: &OvsFlowKey, decision: &FlowDecision) -> bool {
        let class = FlowClass::classify(key, decision);
        let fits = self.0[class as usize] + weight(decision) <= class.share();
        if fits {
            self.0[class as usize] += weight(decision);
        }
        fits
    }

    pub(super) fn release(&mut self, key: &OvsFlowKey, decision: &FlowDecision) {
        self.0[FlowClass::classify(key, decision) as usize] -= weight(decision);
    }

    /// Returns whether the class of a flow has used more than three quarters of its quota.
    pub(super) fn is_nearly_full(&self, key: &OvsFlowKey, decision: &FlowDecision) -> bool {
        let class = FlowClass::classify(key, decision);
        self.0[class as usize] > class.share() * 3 / 4
    }
}
