//! Outputs of the tracker.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::{
    AddressRequest, CallId, ContainerId, EndpointId, JoinRequest, SandboxObstacle, SavedContainer,
    StartStep, UpdateFailure, UpdateStep,
};

/// Something that the tracker's owner has to do.
///
/// Steps, container listings and file scans run in the background, and report their result as an
/// event. All other actions take effect immediately, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrackerAction {
    /// Tells the owner that the following steps for this endpoint belong to this `Join` call.
    BeginStart(JoinRequest),
    /// Tells the owner that the following steps for this endpoint belong to this `RequestAddress`
    /// call.
    BeginAdoption(AddressRequest),
    /// Runs one step of an endpoint's start.
    Start {
        endpoint: EndpointId,
        step: StartStep,
    },
    /// Releases the resources of an endpoint's start. A step that is still running is cancelled,
    /// and reports no event.
    EndStart(EndpointId),
    /// Runs one step of a container's update.
    Update {
        container: ContainerId,
        step: UpdateStep,
    },
    /// Releases the resources of a container's update. A step that is still running is cancelled,
    /// and reports no event.
    EndUpdate(ContainerId),

    /// Asks the API for all containers.
    ListContainers,
    /// Checks Docker's directories of these containers for changes since the previous scan.
    ScanFiles(BTreeMap<ContainerId, PathBuf>),
    /// Tries to connect to the engine immediately, without waiting for the next retry.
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
    /// Lets WeaveDNS answer the queries that it has been delaying since the daemon's start.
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
    /// The condition that the caller was waiting for is met.
    Done,
    Join(Result<JoinAdmission, StartRefusal>),
    /// Result of attaching a container that was started through the API proxy.
    Attachment(Result<(), String>),
}

/// Permission for Docker to connect a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinAdmission {
    /// Whether this endpoint adds the multicast route. Docker fails if two endpoints of a container
    /// add it.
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
    /// Contains the name of the container.
    #[error(
        "before Docker 28, weave cannot apply the rules of the container {0} on a named network before it starts: \
         upgrade Docker, or put that container on the network weave. Others that have started at the same moment \
         have failed too: start them again"
    )]
    EngineTooOld(String),
    /// Contains the name of the Compose service that is not placed on this host.
    #[error(
        "the service {0:?} is new, or belongs on another host. After an edit, run 'weave compose setup'. \
         With -f, leave the service out, or add --no-deps"
    )]
    Unplaced(String),
    #[error(
        "the service {0:?} is deployed from elsewhere, so this may be an older version. Use 'weave compose up'"
    )]
    TakenOver(String),
    #[error("Docker has removed the container's interface while weave was preparing it; try again")]
    Abandoned,
}

/// Problem with enforcing a container's network rules. Each variant contains the container's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleProblem {
    /// The container had network rules but no longer has a weave interface, so all its traffic is
    /// blocked.
    CutOff(String),
    /// The container has the label `weave.egress` but is on no weave network, so all its traffic is
    /// blocked.
    SandboxCutOff(String),
    /// The container has the label `weave.egress`, and weave has stopped it because it cannot be
    /// confined. The problem is reported until the container is removed.
    SandboxStopped(String, SandboxObstacle),
    /// Docker lists the container on a weave network, but its interface is gone.
    InterfaceLost(String),
}
