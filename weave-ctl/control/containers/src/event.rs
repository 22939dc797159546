//! Inputs of the tracker.

use std::collections::BTreeSet;

use crate::{
    AddressRequest, CallId, ContainerId, DockerNetworkId, EndpointId, StartOutcome, UpdateOutcome,
};

/// Something that the tracker has to know.
#[derive(Clone, Debug)]
pub enum TrackerEvent {
    /// The engine sends events from now on, and runs these containers.
    EngineConnected { running: BTreeSet<ContainerId> },
    /// The stream of events has ended.
    EngineDisconnected,
    /// The engine refused the daemon's first request, so there are no containers to wait for.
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
    /// Docker's call `EndpointOperInfo`. It cannot be refused, but since Docker 28 the first
    /// process waits for it.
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
    /// Docker has told that client that the container runs.
    ProxyStartConfirmed {
        call: CallId,
        container: ContainerId,
    },
    /// Asks for an answer as soon as a container has neither a pending start nor an update.
    AwaitIdle {
        call: CallId,
        container: ContainerId,
    },
    /// The caller of one of the three events above no longer waits.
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

    /// The daemon is stopping. Starts go on, but updates are left to the next daemon.
    Stopping,
    /// Asks for an answer as soon as no start needs this daemon.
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
    /// It was renamed, or connected to the network of a plugin.
    Reconfigured,
    /// Its health or its other networks have changed. That matters only while it runs.
    StatusChanged,
    /// It was sent the signal with this number.
    Signalled(i32),
}

/// All containers of the engine.
#[derive(Clone, Debug, Default)]
pub struct ContainerList {
    pub running: BTreeSet<ContainerId>,
    pub stopped: BTreeSet<ContainerId>,
}

/// What is known about an endpoint when Docker calls `Join`. Docker doesn't say whose it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    pub endpoint: EndpointId,
    /// Docker's ID of the network.
    pub network_id: DockerNetworkId,
    /// File on which Docker mounts the container's network namespace.
    pub namespace_path: String,
    /// Whether the namespace is already mounted there.
    pub has_namespace: bool,
    /// Whether the network has a multicast route that the container lacks.
    pub wants_multicast_route: bool,
    /// Whether network policy has, or may have, any rule on this host.
    pub host_has_rules: bool,
}
