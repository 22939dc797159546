//! Inputs, outputs and requests of network policy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use weave_api_types::v1::policy::OverriddenFile;
use weave_policy::document::{Document, DocumentId};
use weave_policy::kubernetes::ClusterUpdate;
use weave_policy::records::{Endpoint, PolicyRecords};
use weave_policy::world::{EgressExemption, World};

use super::{ContainerInterfaces, FreeSources, OtherInterfaces, PortInfo};
use crate::Time;

/// Event for network policy.
pub enum PolicyInput {
    Ports(PortChange),
    /// A container's interfaces on networks other than weave's have changed.
    OtherInterfaces(OtherInterfaces),
    /// The set of host addresses that containers may reach without an egress rule has changed.
    Exemptions(BTreeMap<IpAddr, EgressExemption>),
    /// The policy directory has been read, for the first time or after a change.
    Directory(PolicyDirectory),
    /// The API server of Kubernetes has reported a change.
    Cluster(ClusterUpdate),
    /// Result of [`PolicyOutput::Enforce`].
    Enforced(EnforcementResult),
    /// Another program has changed the rules in the kernel.
    KernelChanged,
}

/// Change of the interfaces through which containers are attached to this host.
#[derive(Debug, Clone)]
pub enum PortChange {
    /// A port is new or has changed.
    Seen(PortInfo),
    /// The port with this interface index has been deleted.
    Deleted(u32),
    /// All ports in the bridge, and the indices of all interfaces of the host.
    Scanned(Vec<PortInfo>, Vec<u32>),
}

/// Content of the policy directory.
#[derive(Debug, Default)]
pub struct PolicyDirectory {
    /// Documents by file name, with `None` for an invalid file. The whole field is `None` if the
    /// directory cannot be listed.
    pub files: Option<BTreeMap<String, Option<Vec<Document>>>>,
    pub problems: Vec<String>,
    /// Documents without a namespace, each with its file's path.
    pub without_namespace: Vec<(String, Document)>,
    /// Error message if the directory does not exist. It is kept apart from `problems`, because
    /// many hosts never have a policy directory.
    pub missing: Option<String>,
}

impl PolicyDirectory {
    /// Publishes the differences between the directory and this host's records. Returns the error,
    /// if any.
    pub(super) fn publish(&self, records: &mut PolicyRecords, time: Time) -> Option<String> {
        let published = records.set_directory(time.unix_ms, self.files.as_ref()?);
        published.err().map(|error| error.to_string())
    }
}

/// Result of an attempt to enforce the policy.
#[derive(Debug, Default)]
pub struct EnforcementResult {
    /// Whether the kernel has rules now.
    pub is_enabled: bool,
    /// Reason why the rules in the kernel could not be updated.
    pub failure: Option<String>,
    /// Reasons why ports have no filters, by interface index.
    pub failed_ports: BTreeMap<u32, String>,
    /// Interface indices of the ports that are closed, because their rules do not fit into the
    /// kernel.
    pub too_large: Vec<u32>,
}

impl EnforcementResult {
    /// Returns the general failure, or else that of the first port without filters.
    pub(super) fn first_error(&self) -> Option<&String> {
        self.failure.as_ref().or(self.failed_ports.values().next())
    }
}

/// Command of network policy for the kernel.
#[derive(Debug)]
pub enum PolicyOutput {
    /// Assumes that the rules which the previous daemon left in the kernel match this snapshot, so
    /// that a restart alone does not reset any connection.
    Adopt(Box<World>),
    /// Writes rules to the kernel. The node outputs no further `Enforce` until it has received
    /// [`PolicyInput::Enforced`].
    Enforce(PolicySnapshot),
    /// All policy sources have been read for the first time, and none contains a policy.
    Unused,
    /// Sets the additional source addresses of the containers of this host.
    Sources(FreeSources),
}

/// Input from which the kernel's rules are made.
#[derive(Debug)]
pub struct PolicySnapshot {
    pub world: Arc<World>,
    /// Ports of the bridge, and secondary ports.
    pub ports: Vec<PortInfo>,
    /// See [`OtherInterfaces::containers`].
    pub interfaces: BTreeMap<i32, ContainerInterfaces>,
    pub sources: FreeSources,
    /// Whether the kernel has no rules yet.
    pub is_first: bool,
}

/// What the caller knows about the container behind a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Labelling {
    /// The container is known. Its labels replace the port's current ones.
    Known(Endpoint),
    /// The container is unknown, for the given reason. The port keeps its current labels, and
    /// policies block it if it has none.
    Unknown(UnknownLabels),
    /// Only the container's addresses are known. If the port has no labels yet, it takes those of
    /// the Kubernetes pod that has one of these addresses.
    PodAt(Vec<IpAddr>),
}

/// Reason why the labels of a container are unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnknownLabels {
    /// The port is marked as labelled, but has no record.
    #[error(
        "they were lost with the data directory; attach the container again with its --label and --namespace"
    )]
    Lost,
    /// No runtime has described the container yet.
    #[error(
        "Docker has not described its container; if it is not one of Docker's, attach it again with its --label"
    )]
    NotDescribed,
    /// The API server lists no pod with one of the container's addresses.
    #[error("no pod has its address")]
    NoPod,
}

/// Request about network policy. Unless a variant says otherwise, the reply is a list of warnings,
/// sent once all hosts enforce all changes so far.
pub enum PolicyRequest {
    Apply(Vec<Document>),
    Delete(Vec<DocumentId>),
    /// Labels the port with this interface index. The request fails if the container must not be
    /// attached, because its rules cannot be enforced. Without labels, it only waits until this host
    /// enforces the container's rules on all its ports.
    Admit(u32, Option<Labelling>),
    /// Prepares addresses for use by the bridge. The host's own traffic cannot be quarantined, so
    /// the request fails unless the affected hosts confirm that they no longer attribute the
    /// addresses to a container.
    TakeForHost(Vec<IpAddr>),
    /// Withdraws the labels of this host's containers, because the host leaves the cluster for
    /// good.
    Leave,
    /// Changes nothing, and waits until all earlier changes are enforced.
    Enforced,
    /// Recomputes the rules because the addresses of the bridge have changed.
    EnforceAgain,
    /// Returns a [`PolicyView`].
    View,
    /// Returns whether the API server of Kubernetes has listed its objects since the start.
    HasSynced,
    /// Returns the container behind the port with this interface index.
    Labels(u32),
    /// Returns whether a container of another host has this address.
    IsUsedRemotely(IpAddr),
}

impl PolicyRequest {
    pub(crate) fn waits_for_start(&self) -> bool {
        !matches!(self, Self::View | Self::HasSynced | Self::EnforceAgain)
    }
}

/// Current state of network policy, for explanations.
#[derive(Debug)]
pub struct PolicyView {
    pub world: World,
    /// Ports of this host's containers that have ended lately, by interface index.
    pub ended: BTreeMap<u32, weave_policy::world::LocalPort>,
    /// Hosts of the containers that run elsewhere, by address. Pods are left out.
    pub hosts: BTreeMap<IpAddr, weave_types::name::PeerName>,
    /// Documents from commands and directories, each with `FILE on HOST` or `applied on HOST`.
    pub sources: BTreeMap<DocumentId, String>,
    /// Documents from Kubernetes.
    pub of_cluster: Vec<DocumentId>,
    /// Documents of a policy directory that a command has overridden.
    pub overridden: Vec<OverriddenFile>,
}
