//! Outputs of the owner.

use crate::{AttemptId, ClosedPortReason, PortId};

/// Proof that a port's rules are in the kernel. Only [`PortOwner`](crate::PortOwner) makes one, and
/// it can be neither copied nor saved.
#[derive(Debug, PartialEq, Eq)]
pub struct RulesInForce {
    port: PortId,
    attempt: AttemptId,
}

impl RulesInForce {
    pub(crate) fn new(port: PortId, attempt: AttemptId) -> Self {
        Self { port, attempt }
    }

    /// Returns the port whose rules are in force.
    #[must_use]
    pub fn port(&self) -> PortId {
        self.port
    }

    /// Returns the attempt that has enforced them.
    #[must_use]
    pub fn attempt(&self) -> AttemptId {
        self.attempt
    }
}

/// One part of a port's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleStep {
    /// Sets the bandwidth limit.
    Bandwidth,
    /// Attaches the check of source addresses, and tells network policy of the port.
    Sources,
    /// Keeps the port apart from the networks that it is not on.
    Isolation,
    /// Tells network policy of the container's other interfaces.
    SecondaryPorts,
    /// Passes on any labels, and waits until network policy filters all the container's ports.
    Policy,
    /// Confines a port of `docker_gwbridge` to its container's addresses.
    Confinement,
}

/// Something that the reconciler has to do. It reports the result of the first three kinds to
/// [`PortOwner::step_finished`](crate::PortOwner::step_finished).
#[derive(Debug, PartialEq, Eq)]
pub enum PortAction {
    Enforce {
        attempt: AttemptId,
        port: PortId,
        step: RuleStep,
    },
    /// Removes the container's guard, unless the rules in force restrict the container.
    LiftGuard(RulesInForce),
    /// Brings the port up, in its bridge.
    Open(RulesInForce),
    /// Takes the port down.
    Close(PortId, ClosedPortReason),
    /// Tells whoever waits for the attempt how it has ended.
    End(AttemptId, AttemptOutcome),
}

/// End of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    Open,
    /// The rules are in force, and the port opens once this reason has gone.
    Barred(ClosedPortReason),
    /// The port stays as it is until a request brings its container's labels. Without them, a
    /// sandbox would pass for a container without rules.
    Undescribed,
    /// A step has failed, and a port that was down stays down.
    Failed,
    /// The port has been deleted.
    Gone,
}
