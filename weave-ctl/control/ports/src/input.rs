//! Inputs of the owner.

/// Interface index of a port. The kernel doesn't reuse it, unlike the port's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortId(pub u32);

/// Number of one attempt to enforce a port's rules and open it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttemptId(pub(crate) u64);

/// Why weave keeps a port down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClosedPortReason {
    #[error("this host is on hold or may no longer use its address")]
    NoLease,
    #[error("named networks need BPF")]
    NoIsolation,
    #[error("the kernel has refused its filters")]
    NoFilters,
}

/// State of a port of the weave bridge, as the kernel shows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortObservation {
    pub is_up: bool,
    /// Whether the port is down, outside the bridge, or otherwise unable to forward.
    pub has_fault: bool,
    /// Whether the port's attachment is in progress, or was interrupted.
    pub is_unfinished: bool,
    /// Why the port must be down whatever its rules are.
    pub barrier: Option<ClosedPortReason>,
}

/// Description of the container behind a port, as a request gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    /// The request brings the container's labels.
    Described,
    /// No container has the other end yet, and weave can still refuse the one that asks for it.
    Expected,
    /// The request brings no labels, so the port keeps any that it has.
    Unknown,
}

/// Request to enforce the rules of a port, and to open it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRequest {
    pub port: PortId,
    pub observation: PortObservation,
    pub occupant: Occupant,
    /// Whether the container may have a guard: the nftables table in its namespace that blocks
    /// unfiltered interfaces.
    pub may_have_guard: bool,
}

/// Result of an action that belongs to an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepResult {
    Done,
    Failed,
}
