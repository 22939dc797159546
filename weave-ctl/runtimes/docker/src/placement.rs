//! Reads a Compose project's *placement*: which of its services may run on this host. `weave
//! compose setup` writes it.
//!
//! Each project has a directory next to the daemon's data directory, rather than inside it, because
//! Compose also reads a file there and may run as any user.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use weave_containers::StartRefusal;
use weave_docker_client::networks::{self, NewNetwork};
use weave_os::file::IfFound as _;
use weave_process::problems;

use crate::{DockerContainer, EngineUrl};

/// Labels that Compose gives to containers. The first is also on its networks and volumes.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";
pub const SERVICE_LABEL: &str = "com.docker.compose.service";
/// `True` for a container of `docker compose run`, and `False` for one of `up`. Images don't get
/// it.
pub const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

/// Label of a deployed container, with the hash of everything that went into it.
pub const REVISION_LABEL: &str = "works.weave.revision";

/// End of the name of a container that runs, but that WeaveDNS leaves out of its service's replicas.
/// A deployment renames containers to shift traffic between releases, as labels cannot be changed.
pub const UNLISTED_SUFFIX: &str = "_weave-unlisted";

/// The path that `root` returns, as an expression that Compose expands in its own files.
pub const ROOT_EXPRESSION: &str = "${WEAVE_DATA_DIR-/var/lib/weave}-compose";
/// Name of the file with a [`SavedPlacement`], in its project's directory.
pub const FILE_NAME: &str = "placement.json";

/// Services of a project that may run on this host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedPlacement {
    /// Directory with the project's files.
    pub directory: PathBuf,
    pub allowed: BTreeSet<String>,
    /// Services that a deployment has taken over. Only its own containers of them may start.
    pub taken_over: BTreeSet<String>,
    /// Names and aliases of all services, wherever they run.
    pub names: Vec<String>,
    /// Requests that have created the project's networks in Docker.
    pub network_requests: Vec<NewNetwork>,
}

/// Returns the directory that has one directory for each project.
#[must_use]
pub fn root() -> PathBuf {
    let mut path = std::env::var_os("WEAVE_DATA_DIR").unwrap_or_else(|| "/var/lib/weave".into());
    path.push("-compose");

    path.into()
}

/// Returns the names of the projects that have a directory below [`root`].
///
/// # Errors
/// If that is unreadable.
pub fn projects() -> io::Result<Vec<String>> {
    let entries = std::fs::read_dir(root()).if_found()?.into_iter().flatten();

    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Returns a project's directory below [`root`]; `None` if Compose allows no such name.
#[must_use]
pub fn directory_of(project: &str) -> Option<PathBuf> {
    let is_allowed = project
        .chars()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c));

    (!project.is_empty() && is_allowed).then(|| root().join(project))
}

impl SavedPlacement {
    /// Reads a project's placement, or returns `None` if the project wasn't set up on this host. If
    /// the file is unreadable, reports that, and returns a placement that allows no service.
    #[must_use]
    pub fn read(project: &str) -> Option<Self> {
        Self::try_read(project).unwrap_or_else(|_| Some(Self::default()))
    }

    /// Like [`Self::read`], but returns the error that it reports.
    fn try_read(project: &str) -> io::Result<Option<Self>> {
        let Some(path) = directory_of(project).map(|directory| directory.join(FILE_NAME)) else {
            return Ok(None);
        };

        let read = weave_os::file::read_json_if_present(&path);
        let subject = format!(
            "no service of the project {project} may start, because {} is unreadable",
            path.display()
        );
        problems::record_failure(&subject, read.as_ref().map(drop));

        read
    }

    /// Returns the placement of a container's project.
    pub(crate) fn of(container: &DockerContainer) -> Option<Self> {
        Self::read(container.labels.get(PROJECT_LABEL)?)
    }
}

/// Creates the networks of all projects that `docker network prune` has removed. Compose would
/// replace them with local bridges, on which weave cannot refuse the services of other hosts.
pub(crate) async fn restore_networks(engine: EngineUrl) {
    let projects = match projects() {
        Ok(projects) => projects,
        Err(error) => {
            return tracing::warn!(%error, "cannot restore the networks of Compose projects");
        }
    };
    let placements = projects
        .iter()
        .filter_map(|project| SavedPlacement::read(project));
    let requests: Vec<NewNetwork> = placements
        .flat_map(|placement| placement.network_requests)
        .collect();

    for request in requests {
        let name = &request.name;
        let restored = match networks::find(&engine, name).await {
            Ok(None) => networks::create(&engine, &request).await,
            found => found.map(drop),
        };
        if let Err(error) = restored {
            tracing::warn!(%error, network = name, "cannot restore the network of a Compose project");
        }
    }
}

impl DockerContainer {
    /// Returns the placement of the container's project, if that was set up on this host.
    pub(crate) fn placement(&self) -> io::Result<Option<SavedPlacement>> {
        let project = self.labels.get(PROJECT_LABEL);

        project.map_or(Ok(None), |project| SavedPlacement::try_read(project))
    }

    /// Returns why the placement keeps the container from starting. Compose starts such a container
    /// if it isn't given the host's file, or that file is out of date.
    pub(crate) fn misplacement(&self) -> Option<StartRefusal> {
        // Require this label as proof that Compose started the container. The project and service
        // labels could be inherited from an image that Compose has built.
        self.labels.get(ONE_OFF_LABEL)?;

        let placement = SavedPlacement::of(self)?;
        let service = self.labels.get(SERVICE_LABEL)?;

        if !placement.allowed.contains(service) {
            return Some(StartRefusal::Unplaced(service.clone()));
        }
        let is_outdated =
            placement.taken_over.contains(service) && !self.labels.contains_key(REVISION_LABEL);
        is_outdated.then(|| StartRefusal::TakenOver(service.clone()))
    }
}
