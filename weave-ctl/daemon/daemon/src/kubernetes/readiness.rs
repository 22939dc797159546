//! Decides whether weave's pod is ready. A rollout waits for that before it moves on to the next
//! node, so each condition stands for evidence that this node's pods work (control.md 5.6).
//!
//! None of them depends on one particular other node, whose outage would then spread.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::watch;
use weave_api::http::Readiness;

/// Condition of readiness. The first that fails gives the reason, so causes come before effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    BridgeAddress,
    PoliciesLoaded,
    OldRulesGone,
    InPeerList,
    OwnAddresses,
    Joined,
    ProbePasses,
}

impl Condition {
    /// Each condition, with the reason why it fails until its task has spoken.
    const AT_START: [(Self, &str); 7] = [
        (
            Self::BridgeAddress,
            "the node has no address in the pod network yet: see 'weave doctor'",
        ),
        (
            Self::PoliciesLoaded,
            "the network policies are not loaded yet",
        ),
        (
            Self::OldRulesGone,
            "the rules of Weave Net have not been looked for yet",
        ),
        (
            Self::InPeerList,
            "the node is not in the peer list, the ConfigMap weave-net: see the log of this pod",
        ),
        (
            Self::OwnAddresses,
            "the node's addresses have not been checked yet",
        ),
        (Self::Joined, "the node has not reached the others yet"),
        (Self::ProbePasses, "no probe has crossed the bridge yet"),
    ];
}

/// The conditions that fail, and the sum that the API reports.
pub(super) struct NodeReadiness {
    failing: Mutex<BTreeMap<Condition, String>>,
    sum: watch::Sender<Readiness>,
}

impl NodeReadiness {
    pub(super) fn new(sum: watch::Sender<Readiness>) -> Self {
        let failing = Condition::AT_START.map(|(condition, why)| (condition, why.to_owned()));

        Self {
            failing: Mutex::new(failing.into()),
            sum,
        }
    }

    /// Records whether a condition holds.
    pub(super) fn set(&self, condition: Condition, state: Readiness) {
        let mut failing = self.failing.lock();
        match state {
            Ok(()) => failing.remove(&condition),
            Err(why) => failing.insert(condition, why),
        };

        let first = failing.values().next().cloned();
        self.sum.send_modify(|sum| *sum = first.map_or(Ok(()), Err));
    }

    /// Makes a condition fail as it did at the start.
    pub(super) fn reset(&self, condition: Condition) {
        for (known, why) in Condition::AT_START {
            if known == condition {
                self.set(condition, Err(why.to_owned()));
            }
        }
    }

    /// Returns the reason why the node is not ready.
    pub(super) fn obstacle(&self) -> Option<String> {
        self.sum.borrow().clone().err()
    }
}
