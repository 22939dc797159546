//! Inputs of the tracker.

use std::collections::BTreeSet;

use crate::{
    AddressRequest, CallId, ContainerId, DockerNetworkId, EndpointId, StartOutcome, UpdateOutcome,
};

/// An input to the `ContainerTracker`: an event or call from Docker, or the result of an action.
#[derive(Clone, Debug)]
pub enum TrackerEvent {
    /// The engine sends events from now on, and runs these containers.
    EngineConnected { running: BTreeSet<ContainerId> },
    /// The stream of events has ended.
    EngineDisconnected,
    /// The daemon's first connection to the engine was refused, so there are no containers to wait
    /// for.
    EngineAbsent,
    /// An event of the engine. Docker drops events under load.
    Container {
        id: ContainerId,
        change: ContainerChange,
    },
    /// Result of [`TrackerAction::ListContainers`](crate::TrackerAction::ListContainers); `None` if
    /// the engine did not answer.
    Listed(Option<ContainerList>),
    /// Result of [`TrackerAction::ScanFiles`](crate::TrackerAction::ScanFiles): the running
    /// containers whose files have changed.
    FilesScanned(Vec<ContainerId>),

    /// Docker's call `Join`, which is answered by [`CallAnswer::Join`](crate::CallAnswer::Join).
    Join { call: CallId, request: JoinRequest },
    /// Docker's call `RequestAddress` for an endpoint on a named network. It is answered like
    /// `Join`.
    RequestAddress {
        call: CallId,
        request: AddressRequest,
    },
    /// Docker's call `EndpointOperInfo`. The answer cannot refuse the container, but since Docker
    /// 28 the container's process does not start before it.
    EndpointInfo { call: CallId, endpoint: EndpointId },
    /// Docker has taken an endpoint out of its container, or has deleted it.
    EndpointLeft(EndpointId),

    /// A client of the API proxy is about to start a container.
    ///
    /// The call is answered by [`CallAnswer::Attachment`](crate::CallAnswer::Attachment), but only
    /// after [`Self::ProxyStartConfirmed`].
    ProxyStart {
        call: CallId,
        container: ContainerId,
    },
    /// Docker has confirmed to the client of an earlier `ProxyStart` that the container is running.
    ProxyStartConfirmed {
        call: CallId,
        container: ContainerId,
    },
    /// Asks for an answer as soon as a container has neither a pending start nor an update.
    AwaitIdle {
        call: CallId,
        container: ContainerId,
    },
    /// The caller of a `ProxyStart` or `AwaitIdle` has stopped waiting for its answer.
    CallWithdrawn {
        call: CallId,
        container: ContainerId,
    },

    /// Result of [`TrackerAction::Start`](crate::TrackerAction::Start).
    StartStepFinished {
        endpoint: EndpointId,
        outcome: StartOutcome,
    },
    /// Result of [`TrackerAction::Update`](crate::TrackerAction::Update).
    UpdateStepFinished {
        container: ContainerId,
        outcome: UpdateOutcome,
    },

    /// The daemon is stopping. Endpoint starts in progress continue, but updates are left to the
    /// next daemon.
    Stopping,
    /// Asks for an answer as soon as no starting container depends on this daemon any more.
    AwaitStarts(CallId),
    /// The time of [`ContainerTracker::next_deadline`](crate::ContainerTracker::next_deadline) has
    /// come.
    Timeout,
}

/// What an event of the engine says about a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerChange {
    Started,
    Died,
    Removed,
    /// The container was renamed, or connected to a plugin's network.
    Reconfigured,
    /// The container's health or its other networks have changed. This only matters while it is
    /// running.
    StatusChanged,
    /// The container was sent the signal with this number.
    Signalled(i32),
}

/// All containers of the engine.
#[derive(Clone, Debug, Default)]
pub struct ContainerList {
    pub running: BTreeSet<ContainerId>,
    pub stopped: BTreeSet<ContainerId>,
}

/// What is known about an endpoint when Docker calls `Join`. The call doesn't say which container
/// it is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    pub endpoint: EndpointId,
    /// Docker's ID of the network.
    pub network_id: DockerNetworkId,
    /// File on which Docker mounts the container's network namespace.
    pub namespace_path: String,
    /// Whether the namespace is already mounted there.
    pub has_namespace: bool,
    /// Whether the network has a multicast route that the container does not have yet.
    pub wants_multicast_route: bool,
    /// Whether network policy has, or may have, any rule on this host.
    pub host_has_rules: bool,
}
