//! The steps that a server can take, and the reasons for them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_types::address::IpNetwork;

use crate::Services;
use crate::health::Expectation;
use crate::image::Image;
use crate::ledger::{Ledger, ReleaseNumber};
use crate::manifest::FileChanges;
use crate::model::FailureAction;
use crate::share::Share;
use crate::snapshot::NetworkQuery;
use crate::text::{join, quoted};
use crate::tree::ContentHash;

/// IDs of containers.
pub type ContainerIds = BTreeSet<String>;

/// Addresses of containers, with the prefix lengths of their subnets.
pub type Addresses = BTreeSet<IpNetwork>;

/// Actions that may run at the same time. Each server takes its own in order.
pub type Wave = Vec<Action>;

#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    /// Index of the server's snapshot.
    pub server: usize,
    pub step: Step,
    pub reason: Reason,
    pub on_failure: FailureAction,
}

impl Action {
    #[must_use]
    pub fn new(server: usize, step: Step, reason: Reason) -> Self {
        Self {
            server,
            step,
            reason,
            on_failure: FailureAction::Rollback,
        }
    }

    #[must_use]
    pub fn with(self, on_failure: FailureAction) -> Self {
        Self { on_failure, ..self }
    }
}

/// Steps that name services take them from the share of the latest [`Step::Install`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Step {
    /// Gets an image from elsewhere. The deploying machine takes part.
    Supply(Supply),
    /// Unpacks the files of some services, protects their images, and has Compose check the share.
    Stage {
        share: Share,
        services: Services,
    },
    /// Frees the disk space that is set aside for going back.
    FreeReserve,

    SaveShare {
        number: ReleaseNumber,
        share: Share,
    },
    Record(Box<Ledger>),
    /// Notes that a deployment has seen the server's own versions of these files.
    Acknowledge(BTreeMap<PathBuf, ContentHash>),

    /// Keeps services from starting on the server, also after a reboot.
    Fence(Services),
    /// Stops the containers on networks, and removes the networks.
    RemoveNetworks(BTreeSet<String>),
    /// Creates the missing networks, and lets the `allowed` services start.
    CreateNetworks {
        networks: NetworkQuery,
        allowed: Services,
    },
    /// Makes a share the one that Compose works with.
    Install(Share),
    WriteFiles(FileChanges),
    /// Undoes the edits in the snapshot of this tree.
    RestoreSnapshot(ContentHash),

    Stop(Services),
    /// Starts services, with as many containers as the share has.
    Start {
        services: Services,
        recreates: bool,
    },
    /// Starts further containers of a service, up to `total`, which get no traffic yet.
    StartBeside {
        service: String,
        total: usize,
    },
    /// Waits until services are ready.
    Await(BTreeMap<String, Expectation>),
    /// Gives the containers that were made from the share their names, and so their traffic.
    List(Services),
    Rename {
        id: String,
        name: String,
    },
    /// Takes containers out of WeaveDNS's answers for their services, and frees their names.
    Unlist(ContainerIds),
    /// Stops and removes containers, but not their volumes.
    Remove(ContainerIds),

    /// Holds back the new connections of services, and keeps their addresses and names.
    Hold(BTreeMap<String, Hold>),
    /// Ends the holds that these services still have.
    Release(Services),
    /// Sends the new connections of some containers to the others of their services.
    HandOver(ContainerIds),
    /// Waits until the clients of some containers are gone, at most for their `stop_grace_period`.
    Drain(ContainerIds),
    /// Lets a service answer at those of these addresses that it lacks.
    Inherit {
        service: String,
        addresses: Addresses,
    },
    Pause(Duration),

    /// Gives up the networks and the services that the server no longer has.
    Finish {
        networks: NetworkQuery,
        fences_directory: bool,
    },
    /// Removes the files and images that neither these shares, nor these images, nor a container needs.
    Clean {
        shares: BTreeSet<ReleaseNumber>,
        images: BTreeSet<String>,
    },

    /// Saves a share for `run`, which gets copies of its own of some paths.
    PrepareRun {
        name: String,
        share: Share,
        copies: BTreeSet<PathBuf>,
    },
    /// Runs `docker compose down` for some services, or else for the whole project.
    Down {
        services: Services,
        options: Vec<String>,
    },
    RemoveVolumes(BTreeSet<String>),
    /// Removes all releases, with their files, secrets and images.
    Forget,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub mode: HoldMode,
    /// Whether the service still answers, so that the hold need not begin at once.
    pub is_serving: bool,
    /// The hold ends by itself once a later [`Step::Start`] has yielded containers that
    /// [may serve](Expectation::may_serve).
    pub until: Option<Expectation>,
}

impl Hold {
    pub const UNTIL_RELEASED: Self = Self {
        mode: HoldMode::Wait,
        is_serving: true,
        until: None,
    };
}

/// Treatment of new connections during a [`Hold`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldMode {
    Wait,
    Refuse,
}

/// A way to get an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Supply {
    /// Pulls whatever a name means now. If that `is_optional`, a failure means that there is no such image.
    /// With a `digest`, which servers of another architecture have, it pulls that instead.
    Pull {
        name: String,
        digest: Option<String>,
        platform: Option<String>,
        is_optional: bool,
    },
    /// Builds the images with these names.
    Build(BTreeSet<String>),
    /// Gets exactly this image: by its digest, or else from the server that holds it.
    Fetch {
        image: Image,
        platform: Option<String>,
        holder: Option<usize>,
    },
}

/// Why a step is taken, or a service changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The server has no container of the service.
    New,
    /// These keys or files differ from those of the containers.
    Changed(BTreeSet<String>),
    /// Nothing differs so far, but an image has yet to be pulled or built.
    ImagePending,
    /// No deployment has made the containers.
    TakenOver,
    /// The containers come from a release that the server doesn't have.
    Unknown,
    OtherImage,
    NetworkChanged,
    FilesLost,
    Replicas {
        from: usize,
        to: usize,
    },
    Stopped,
    /// This dependency is replaced.
    Dependency(String),
    /// An interrupted command has left it so.
    Interrupted,
    /// It is a job of the release that is being undone.
    Abandoned,
    /// It may take the space that the reserve frees.
    DiskFull,
    Unchanged,
    Moved,
    Removed,
    /// This service takes over its port or its name.
    Displaced(String),
    /// The step makes sure of something, or keeps the records.
    Bookkeeping,
    /// The server lacks an image or a file.
    Missing,
    /// The user has asked for it.
    Requested,
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::New => "it is new here",
            Self::Changed(parts) if parts.is_empty() => {
                "a service whose container it shares has changed"
            }
            Self::Changed(parts) => {
                let parts: Vec<String> = parts.iter().map(|part| quoted(part)).collect();
                return write!(formatter, "changed {}", join(&parts, ", "));
            }
            Self::ImagePending => "only if the pull or the build yields another image",
            Self::TakenOver => "its container was not made by weave",
            Self::Unknown => "its container is of a release that the server doesn't have",
            Self::OtherImage => "its container runs another image than the release has",
            Self::NetworkChanged => "it lacks a network, or one is replaced",
            Self::FilesLost => "files that it mounts are gone",
            Self::Replicas { from, to } => {
                return write!(formatter, "from {from} to {to} containers");
            }
            Self::Stopped => "it doesn't run",
            Self::Dependency(name) => return write!(formatter, "{name} is replaced"),
            Self::Interrupted => "an earlier command was interrupted",
            Self::Abandoned => "it still runs for the release that is undone",
            Self::DiskFull => "the disk is full",
            Self::Unchanged => "it is unchanged",
            Self::Moved => "it runs on another server now",
            Self::Removed => "the release doesn't have it",
            Self::Displaced(name) => return write!(formatter, "{name} needs its port or its name"),
            Self::Bookkeeping => "each release needs it",
            Self::Missing => "the server lacks it",
            Self::Requested => "the command asks for it",
        };

        formatter.write_str(text)
    }
}

/// What happens to a service's containers on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    Remove,
    Stop,
    Create,
    /// The containers are replaced.
    Update,
    /// Only the number of containers changes.
    Scale,
    /// The containers are up to date, but stop and start again.
    Restart,
    /// The containers are up to date, but have stopped.
    Start,
    Keep,
}
