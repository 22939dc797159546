//! The life cycle of Docker's containers, as a state machine without I/O.
//!
//! [`ContainerTracker`] decides what has to happen to each container, and in which order. Its owner
//! passes it each [`TrackerEvent`] with the current time, and carries out the [`TrackerAction`]s
//! that result. The daemon does that with the kernel and the engine (`weave-docker`), and the
//! simulator with a model of both (`weave-sim`).
//!
//! Work that takes time is a sequence of steps. The tracker asks for one step at a time, and gets
//! its outcome as an event. There are two kinds of sequence:
//!
//! - A *start* ([`StartStep`]) runs while Docker connects a container to a network. It has to
//!   finish before the container's first packet, and it may refuse the container.
//! - An *update* ([`UpdateStep`]) inspects a container, and brings its interfaces and names in line
//!   with what it finds. Every event about a container leads to one, so a lost or late event only
//!   delays the result.
//!
//! # Terms
//!
//! - A *sandbox* is a container with the label `weave.egress`, which limits where it may connect.
//! - A *guard* is an nftables table in a container's namespace that blocks unfiltered interfaces.
//! - A container is *cut off* if all its interfaces are closed, because weave cannot enforce its
//!   rules.
//!
//! # Invariants
//!
//! - A container with network rules, or with unknown labels on a host that has rules, has no open
//!   interface.
//! - A sandbox that weave cannot confine is refused. If Docker starts it without weave, it is cut
//!   off or stopped.
//! - WeaveDNS receives a container's queries from its first packet on, and delays them until it
//!   knows the container.
//! - Every call gets exactly one answer, unless its caller withdraws it.
//! - Nothing remains of a container after its removal.

#![forbid(unsafe_code)]

mod action;
mod adoption;
mod container;
mod engine;
mod event;
mod id;
mod obstacle;
mod saved;
mod start;
mod tracker;
#[cfg(test)]
mod tracker_tests;
mod update;

pub use action::{CallAnswer, JoinAdmission, RuleProblem, StartRefusal, TrackerAction};
pub use adoption::{AddressRequest, StartingContainer};
pub use event::{ContainerChange, ContainerList, JoinRequest, TrackerEvent};
pub use id::{CallId, ContainerId, DockerNetworkId, EndpointId};
pub use obstacle::SandboxObstacle;
pub use saved::{ImageConfig, SavedContainer, StopSettings};
pub use start::{JoiningContainer, Restriction, StartOutcome, StartStep};
pub use tracker::{ContainerTracker, TrackerConfig};
pub use update::{
    ContainerNetwork, ContainerStatus, FailureKind, RunningContainer, UpdateFailure, UpdateOutcome,
    UpdateStep,
};
