//! Requests of the deploying machine, and the responses of an agent. Each request gets one response.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::data::{DataPlace, DataRecord, Presence, ServiceData};
use super::ledger::{Ledger, MachineId, ReleaseNumber};
use super::share::Share;
use super::tree::ContentHash;
use crate::engine::Image;
use crate::project::{Dependency, Services};

/// Version of this protocol. Both ends must have the same.
pub(super) const VERSION: u32 = 2;

/// Result of a request, or the message for the user.
pub(super) type Response<T> = Result<T, String>;

/// The comment of each request names its response. Those before `Begin` change no container.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Locks the project, and describes the server: [`Opening`].
    Open {
        version: u32,
        host: String,
        waits: bool,
    },
    Unlock,

    /// Saves variables for a forwarded command, since other users can read a command line: the name of
    /// the file.
    Stash(BTreeMap<String, String>),

    /// Takes a share as the target: [`Findings`].
    Check(Box<CheckRequest>),
    /// Takes the share of an earlier release as the target, except that the `spared` services stay as
    /// they run: [`Findings`].
    Recall {
        number: ReleaseNumber,
        spared: Services,
        places: BTreeSet<DataPlace>,
    },
    /// Records the containers from before the first release as a share, to which a failure can
    /// return: whether there are any.
    Adopt,

    /// Which of these trees, or of their files, the server lacks: a set of hashes.
    FindMissing(BTreeSet<ContentHash>),
    /// Is followed by the content for each hash.
    Upload(Vec<ContentHash>),

    /// Pulls an image: [`Image`].
    Pull {
        reference: String,
        platform: Option<String>,
        logins: Logins,
    },
    /// Builds images: an [`Image`] for each name.
    Build {
        builds: Vec<Build>,
        logins: Logins,
    },
    /// Looks for an image that a release has had: an optional [`Image`].
    FindImage {
        identity: String,
    },
    /// The response, `()`, follows the image's archive.
    SaveImage(Image),
    /// Is followed by an archive: [`Image`].
    LoadImage {
        identity: String,
    },
    /// Gives an image a name, and notes the hash of the inputs from which it was built.
    NameImage {
        name: String,
        id: String,
        inputs: Option<String>,
    },

    /// Compares the target with what runs, given the image for each name: [`ServerPlan`].
    Plan(BTreeMap<String, Image>),
    /// Saves the target for `weave compose run`, and creates what it needs: the name of the file.
    PrepareRun,

    /// Saves the ledger, and the target as the share of a release.
    Begin {
        ledger: Ledger,
        number: ReleaseNumber,
    },
    /// Stops the containers of services.
    Stop(Services),
    /// Removes the networks that have to be created anew, and stops their containers.
    RemoveNetworks,
    /// Creates networks, and puts files in place.
    Install,
    /// Brings services up to date in one run of Compose, and restarts those in `restarted`.
    Start {
        services: Services,
        restarted: Services,
    },
    /// Starts new containers beside the old ones, and switches over once they are ready.
    StartFirst(String),
    /// Waits until services are ready, and have been for `pause`.
    Await {
        services: Services,
        pause: Duration,
    },
    /// Removes what the target doesn't have, and checks that the rest runs: [`ServerState`].
    Finish {
        skipped: Services,
    },
    /// Saves the ledger, and removes the files and images that it no longer needs.
    Record(Ledger),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Opening {
    /// Another command has the lock.
    Busy(MachineId),
    Open(Box<Survey>),
}

/// What a server knows about a project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Survey {
    pub machine: MachineId,
    pub architecture: String,
    pub ledger: Ledger,
    /// Members of the server's cluster that have not been revoked.
    pub members: BTreeSet<MachineId>,
    /// Members that it is connected to, directly or not.
    pub reachable: BTreeSet<MachineId>,
    /// Nicknames of the members on which the project has running containers.
    pub peers_with_containers: BTreeMap<MachineId, String>,
    /// Services that have containers.
    pub services: Services,
    /// Those of which a container runs.
    pub running: Services,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CheckRequest {
    pub share: Share,
    /// Names of the project's images.
    pub images: BTreeSet<String>,
    /// Hashes of the inputs of the project's builds.
    pub builds: BTreeSet<String>,
    pub places: BTreeSet<DataPlace>,
    /// Private files of the deploying machine, relative to the project's directory.
    pub private_files: BTreeSet<PathBuf>,
    /// Directory of the project's sources, if they are on the server itself.
    pub local_sources: Option<PathBuf>,
}

/// What a server has of the things in a [`CheckRequest`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Findings {
    /// Whether the current release was made from the same share.
    pub is_current: bool,
    pub directory: PathBuf,
    pub images: BTreeMap<String, Image>,
    pub builds: BTreeMap<String, Image>,
    pub services: BTreeMap<String, ServiceData>,
    pub presence: Vec<(DataPlace, Presence)>,
    pub in_use: BTreeSet<DataRecord>,
    /// The private files of which the server has a version that no deployment has seen.
    pub own_files: BTreeMap<PathBuf, ContentHash>,
    /// Trees whose listings the server lacks.
    pub missing: BTreeSet<ContentHash>,
}

/// Logins of the deploying machine, as entries of `auths` in Docker's configuration.
pub(super) type Logins = BTreeMap<String, Value>;

/// How to build one image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Build {
    pub service: String,
    /// Like the model of a service's share, with only the keys that a build reads.
    pub model: Value,
    pub variables: BTreeMap<String, String>,
    /// The tree for each JSON pointer into the model, and the path in that tree.
    pub trees: BTreeMap<String, (ContentHash, PathBuf)>,
}

/// What a rollout will change on one server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ServerPlan {
    /// Whether the target differs from the server's share of the current release.
    pub is_new: bool,
    /// Whether the server was seen to run the target, with nothing to change or wait for.
    pub is_settled: bool,
    pub services: BTreeMap<String, ServicePlan>,
    /// Services that have containers, but no longer belong on the server.
    pub leaving: BTreeMap<String, Departure>,
    /// Services of the share that the rollout leaves alone.
    pub left_alone: Services,
    /// Whether a network has to be removed. That must happen on all servers before any recreates it.
    pub has_outdated_networks: bool,
    /// Mounted directories that will be created without content.
    pub empty_directories: BTreeSet<PathBuf>,
    /// Present addresses of each service's containers.
    pub addresses: BTreeMap<String, BTreeSet<String>>,
    /// Files that the server lacks.
    pub missing: BTreeSet<ContentHash>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ServicePlan {
    pub change: Change,
    pub depends_on: BTreeMap<String, Dependency>,
    /// Whether the current release has the same revision.
    pub is_unchanged: bool,
    pub is_job: bool,
    pub is_built: bool,
    pub starts_first: bool,
    /// Whether a container runs now.
    pub is_running: bool,
    /// Whether all containers run now, and pass their health checks.
    pub is_serving: bool,
    /// The data that the change exposes to another image.
    pub exposed_data: BTreeSet<DataPlace>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Change {
    Create,
    /// The containers are replaced.
    Update,
    /// Only the number of containers changes.
    Scale,
    /// The containers are up to date, but a dependency is replaced.
    Restart,
    /// The containers are up to date, but have stopped.
    Start,
    #[default]
    Keep,
}

/// When a service stops on a server where it no longer belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Departure {
    /// Before anything starts, because its successor may need its data or its address.
    First,
    /// After everything is ready, so that clients always find a replica.
    Last,
}

/// What runs on a server after a rollout.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ServerState {
    pub in_use: BTreeSet<DataRecord>,
    pub addresses: BTreeMap<String, BTreeSet<String>>,
}

/// Compose command that an agent runs in place of serving requests.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ForwardedCommand {
    pub host: String,
    pub verb: String,
    pub arguments: Vec<String>,
    /// Positions of the arguments that name services.
    pub service_positions: Vec<usize>,
    /// For `run`, the response to [`Request::PrepareRun`].
    pub prepared: Option<String>,
    /// The response to [`Request::Stash`].
    pub stashed: Option<String>,
    /// All keys of `x-weave.hosts`.
    pub listed: BTreeSet<String>,
    /// Whether the output starts with a greeting, so that a login shell's can be told from it.
    pub greets: bool,
}
