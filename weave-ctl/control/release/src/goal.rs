//! What a command wants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use crate::Services;
use crate::ledger::{Ending, Release, ReleaseNumber};
use crate::origin::{Commit, Origin};
use crate::share::Share;
use crate::tree::{ContentHash, Tree};

/// The circumstances in which the user asks for a [`Goal`].
#[derive(Clone, Debug, Default)]
pub struct Request {
    pub project: ProjectIdentity,
    /// `USER@MACHINE`.
    pub user: String,
    /// Seconds since 1970.
    pub now: i64,
    /// Keys in `x-weave.hosts` of the servers that are left out.
    pub without: BTreeSet<String>,
    pub consent: Consent,
}

/// What tells a project from another of the same name.
#[derive(Clone, Debug, Default)]
pub struct ProjectIdentity {
    pub name: String,
    /// Whether the project was given its name, rather than named after its directory.
    pub has_own_name: bool,
    pub origin: Option<Origin>,
    /// The services that `x-weave.hosts` lists.
    pub services: Services,
}

/// The flags that lift a refusal.
#[derive(Clone, Debug, Default)]
pub struct Consent {
    /// Services that may start without the data that they had.
    pub new_volumes: Services,
    /// Services whose data an older image may open.
    pub downgrade: Services,
    /// Services that keep the image and the files that they have on their servers.
    pub keep: Services,
    /// Services whose files on the servers may be replaced.
    pub overwrite: Services,
    /// Variables and env files that may be missing or empty.
    pub unset: BTreeSet<String>,
    /// Whether the checkout may lack the deployed commit.
    pub allows_behind: bool,
}

#[derive(Clone, Debug)]
pub enum Goal {
    /// `up`.
    Deploy(Sources),
    /// `rollback`, to this release or else to the previous one.
    Return(Option<ReleaseNumber>),
    /// `down`.
    Remove(Removal),
    /// `pull`, for the services in the sources.
    Pull {
        sources: Sources,
        ignores_failures: bool,
    },
    /// `run`, for the only service in the sources. Its share is saved under this name.
    Run { sources: Sources, name: String },
    /// The return to what ran before a rollout that has failed.
    Restore(Destination),
    /// The check that the servers have arrived, and the record of it.
    Conclude(Destination, Ending),
}

/// A release, and each server's share of it.
#[derive(Clone, Debug, Default)]
pub struct Destination {
    pub release: Release,
    /// In the order of the servers.
    pub shares: Vec<Share>,
    /// For each server, the services that were failing before the command.
    pub ailing: Vec<Services>,
}

/// The project on the deploying machine.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The share for each key of `x-weave.hosts`, still without images.
    pub shares: BTreeMap<String, Share>,
    /// The services that the user has named, with their dependencies; `None` for the whole project.
    pub selection: Option<Services>,
    /// Where each image comes from, by its name.
    pub images: BTreeMap<String, ImageSource>,
    /// Whether to build images even if somebody else has made one of their names.
    pub rebuilds: bool,
    pub listings: BTreeMap<ContentHash, Tree>,
    pub checkout: Checkout,
}

#[derive(Clone, Debug, Default)]
pub struct ImageSource {
    pub pull_policy: PullPolicy,
    /// Whether a service of the project says how to build it.
    pub is_buildable: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PullPolicy {
    Never,
    #[default]
    Unspecified,
    Missing,
    /// Like `Always` if the name was last pulled this long ago, and otherwise like `Missing`.
    Every(Duration),
    Always,
    Build,
}

/// Facts about the directory from which a project is deployed.
#[derive(Clone, Debug, Default)]
pub struct Checkout {
    pub commit: Option<Commit>,
    /// Whether the deployed commit is an ancestor of that one; `None` if the clone is too shallow to tell.
    pub has_deployed_commit: Option<bool>,
    /// The Compose files that are loaded, relative to the project's directory.
    pub compose_files: BTreeSet<PathBuf>,
    /// Compose files that Git ignores, and that the user has not named.
    pub ignored_overrides: BTreeSet<PathBuf>,
    /// `None` if the sources are those of the current release.
    pub settings: Option<Settings>,
    /// Env files and secrets, each with the hashes that a server's own copy may have.
    pub private_files: BTreeMap<PathBuf, BTreeSet<ContentHash>>,
    /// The server on which the directory itself lies, and its path there.
    pub on_server: Option<(String, PathBuf)>,
}

/// Names of variables, and paths of env files as a Compose file spells them.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Those that have a value, or exist.
    pub present: BTreeSet<String>,
    /// Those that the project uses, and that are missing or empty.
    pub absent: BTreeSet<String>,
    /// Those that are missing or empty too, but that only services use which are not being deployed.
    pub unneeded: BTreeSet<String>,
    /// Variables of containers that a Compose file sets, rather than an env file.
    pub written: BTreeSet<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Removal {
    /// If there are none, the whole project.
    pub services: Services,
    pub has_volumes: bool,
    /// Docker's names of the volumes in the sources, each with whether it is external.
    pub declared_volumes: BTreeMap<String, bool>,
    /// Options for `docker compose down`.
    pub options: Vec<String>,
}
