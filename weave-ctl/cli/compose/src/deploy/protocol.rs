//! Messages between `weave compose up` and the agent on a host. Each is one line of JSON, and each
//! request gets one response.
//!
//! The client also sends an empty line every [`HEARTBEAT_INTERVAL`], so an agent notices a dead
//! connection and releases its lock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{ProjectSelection, Services};

/// Version of this protocol. The client and the agent must use the same version.
pub(super) const VERSION: u32 = 1;
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Prefix that marks a line as a response, since a login script may print unrelated lines.
pub(super) const RESPONSE_PREFIX: &str = "weave-agent: ";

/// Step of a deployment. `Lock` and `Check` do not modify the host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AgentRequest {
    /// Waits until no other command works on the project. The response is `()`.
    Lock { version: u32 },
    /// Validates the project in a temporary directory. The response is a [`HostPlan`].
    Check(Box<Deployment>),
    /// Removes the networks that are no longer needed, or whose settings have changed. The response
    /// is `()`.
    RemoveNetworks,
    /// Copies the files, and does what `weave compose setup` does. The response is `()`.
    Install,
    /// Brings a service's containers up to date. The response says whether any container was
    /// created or started.
    Start { service: String },
    /// Waits until a started service is ready. New containers must then stay up for `probation`.
    /// The response is the set of the service's addresses.
    Await {
        service: String,
        probation: Duration,
    },
    /// Removes the containers of a service. The response is `()`.
    Remove { service: String },
}

/// Result of a request, or the message for the user.
pub(super) type Response<T> = Result<T, String>;

/// Everything that one host needs to check and run its part of the project.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Deployment {
    /// The host's key in `x-weave.hosts`.
    pub host: String,
    /// Options that select the project from its directory.
    pub selection: ProjectSelection,
    pub new_volumes: Services,
    pub upload: Upload,
}

/// Files of a project, keyed by their paths relative to the project's directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Upload {
    pub files: BTreeMap<PathBuf, UploadedFile>,
    /// The Compose files and `weave.yaml`. These define what runs where, so the deployment fails if
    /// a host has its own version of one.
    pub definitions: BTreeSet<PathBuf>,
    /// Files and directories that Git does not track; `None` outside a repository.
    pub untracked: Option<BTreeSet<PathBuf>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UploadedFile {
    /// Permission bits.
    pub mode: u32,
    /// Content in Base64.
    pub content: String,
}

/// What a deployment will change on one host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct HostPlan {
    pub directory: PathBuf,
    /// Number of files that will be written or deleted.
    pub changed_files: usize,
    /// Whether a network has to be removed. It must be removed on all hosts before any host can
    /// recreate it.
    pub has_outdated_networks: bool,
    /// Services that will run on the host.
    pub services: BTreeMap<String, ServiceChange>,
    /// Services that have containers, but no longer belong on the host.
    pub leaving: BTreeMap<String, RemovalTime>,
    /// Present addresses of each service's containers.
    pub addresses: BTreeMap<String, BTreeSet<String>>,
    /// All services of the project, wherever they run.
    pub relations: BTreeMap<String, ServiceRelations>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ServiceChange {
    Create,
    Update,
    /// The service's inputs are unchanged. Compose still recreates it if its image has changed.
    Keep,
}

/// Point in a deployment at which a service is removed from a host where it no longer belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RemovalTime {
    /// Before anything starts, because the service has data or a static address.
    First,
    /// After everything has started, so that clients always find a replica.
    Last,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ServiceRelations {
    pub depends_on: Services,
    /// Services that may connect to this one.
    pub clients: Services,
}
