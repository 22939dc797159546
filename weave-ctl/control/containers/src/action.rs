//! Outputs of the tracker.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::{
    AddressRequest, CallId, ContainerId, EndpointId, JoinRequest, SandboxObstacle, SavedContainer,
    StartStep, UpdateFailure, UpdateStep,
};

/// Something that the tracker's owner has to do.
///
/// Steps, lists and scans run in the background, and each ends with an event. All other actions
/// take effect at once, in their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrackerAction {
    /// Announces the steps for this call `Join`.
    BeginStart(JoinRequest),
    /// Announces the steps for this call `RequestAddress`.
    BeginAdoption(AddressRequest),
    /// Runs one step of an endpoint's start.
    Start {
        endpoint: EndpointId,
        step: StartStep,
    },
    /// Releases what a start has held. A step that is still running is cancelled, and has no event.
    EndStart(EndpointId),
    /// Runs one step of a container's update.
    Update {
        container: ContainerId,
        step: UpdateStep,
    },
    /// Releases what an update has held. A step that is still running is cancelled, and has no
    /// event.
    EndUpdate(ContainerId),

    /// Asks the API for all containers.
    ListContainers,
    /// Looks for changes in these directories of containers, since the previous scan.
    ScanFiles(BTreeMap<ContainerId, PathBuf>),
    /// Connects to the engine without the usual pause.
    ConnectNow,

    /// Saves the facts about a container, or deletes them.
    Save {
        container: ContainerId,
        saved: Option<SavedContainer>,
    },
    /// Tells WeaveDNS whether a container is ready for clients.
    SetReady {
        container: ContainerId,
        is_ready: bool,
    },
    /// Lets WeaveDNS answer the queries that it has held since the daemon's start.
    ReleaseQueries,

    /// Replaces what `weave doctor` says about a container's rules.
    ShowRuleProblem {
        container: ContainerId,
        problem: Option<RuleProblem>,
    },
    /// Replaces what `weave doctor` says about a container's latest update.
    ShowFailure {
        container: ContainerId,
        failure: Option<UpdateFailure>,
    },

    /// Answers a call.
    Answer { call: CallId, answer: CallAnswer },
}

/// Answer to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallAnswer {
    /// What the caller has waited for has happened.
    Done,
    Join(Result<JoinAdmission, StartRefusal>),
    /// Whether a container that was started through the API proxy has been attached, or else the
    /// reason.
    Attachment(Result<(), String>),
}

/// Permission for Docker to connect a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinAdmission {
    /// Whether this endpoint brings the multicast route. Docker fails if two endpoints of a
    /// container do.
    pub has_multicast_route: bool,
}

/// Reason why a container must not start. Docker shows the text to the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartRefusal {
    #[error("weave cannot apply the label weave.egress before the container starts: {0}")]
    Unconfined(String),
    #[error(transparent)]
    Obstacle(SandboxObstacle),
    #[error("weave cannot apply network policy before the container starts: {0}")]
    Unprotected(String),
    #[error("weave cannot apply the label weave.rate before the container starts: {0}")]
    Unlimited(String),
    #[error(
        "Docker has not told weave whether this container has the label weave.egress; try again"
    )]
    UnknownLabels,
    #[error("weave cannot connect Docker's bridge to its network: {0}")]
    NoGateway(String),
    /// Name of the container.
    #[error(
        "before Docker 28, weave cannot apply the rules of the container {0} on a named network before it starts: \
         upgrade Docker, or put that container on the network weave. Others that have started at the same moment \
         have failed too: start them again"
    )]
    EngineTooOld(String),
    /// Name of a Compose service.
    #[error(
        "the service {0:?} is new, or belongs on another host. After an edit, run 'weave compose setup'. \
         With -f, leave the service out, or add --no-deps"
    )]
    Unplaced(String),
    #[error("Docker has removed the container's interface while weave was preparing it; try again")]
    Abandoned,
}

/// Fault in the rules of a container. Each variant has the container's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleProblem {
    /// It has had rules, and has no interface of weave any more, so all its interfaces are closed.
    CutOff(String),
    /// It is a sandbox on no network of weave, so all its interfaces are closed.
    SandboxCutOff(String),
    /// It is a sandbox that weave cannot confine, and has stopped. The problem stays until the
    /// container is removed.
    SandboxStopped(String, SandboxObstacle),
    /// Docker lists it on a network of weave, but the interface is gone.
    InterfaceLost(String),
}
