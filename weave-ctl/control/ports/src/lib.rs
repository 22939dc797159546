//! The one place that decides whether a container's port may pass packets, as a state machine
//! without I/O.
//!
//! A *port* is the host end of a container's interface. Runtimes create it down and marked as
//! *unfinished*, and send a [`PortRequest`]. [`PortOwner`] then asks for each [`RuleStep`] in turn.
//! Only when all have succeeded does it issue a [`RulesInForce`], without which the reconciler can
//! neither open the port nor lift the container's guard. A repair takes the same steps. The
//! reconciler (`weave-reconciler`) runs them against the kernel, and the simulator (`weave-sim`)
//! against a model of it.
//!
//! # Invariants
//!
//! - A port opens only at the end of an attempt in which every rule was enforced. Proofs are never
//!   saved, so a port that a new daemon finds down needs a new one. A port that it finds up stays
//!   up.
//! - An unfinished port opens only on request, and only if the labels of its container are known
//!   or no container can use it yet.
//! - A port with a [`ClosedPortReason`] is closed, and opens again once the reason has gone.
//! - A guard is lifted only from a container whose labels are known.
//! - Every attempt ends with exactly one [`PortAction::End`].

#![forbid(unsafe_code)]

mod action;
mod input;
mod owner;
#[cfg(test)]
mod tests;

pub use action::{AttemptOutcome, PortAction, RuleStep, RulesInForce};
pub use input::{
    AttemptId, ClosedPortReason, Occupant, PortId, PortObservation, PortRequest, StepResult,
};
pub use owner::PortOwner;
