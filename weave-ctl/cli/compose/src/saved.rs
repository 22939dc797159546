//! What a host remembers about a project, in a directory outside the project (see
//! [`weave_docker::placement`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use nix::unistd::Group;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_docker::placement::{self, SavedPlacement};
use weave_os::file::{read_json_if_present, replace_durably};

use crate::guard::NetworkGuard;
use crate::placement::ServiceChoice;
use crate::project::{Services, quoted};
use crate::{Failure, Outcome, cannot_change};

/// Name of this host's Compose file for a project. The name is descriptive because on a host
/// without a setup, Compose's "file not found" error is the only hint that the user gets.
pub(crate) const HOST_FILE: &str = "written-by-weave-compose-setup.yaml";
/// Name of a Compose file without content; [`crate::render::override_file`] explains it. On a host
/// without a setup, this is the first file that Compose reports as missing.
pub(crate) const EMPTY_FILE: &str = "written-by-weave-compose-setup.empty.yaml";
/// Members of Docker's group may manage all projects, as they may with Compose alone.
pub(crate) const GROUP: &str = "docker";
const DIRECTORY_MODE: u32 = 0o2775;
/// Other users may read the files of a project whose names they know, but can't open its directory.
const PROJECT_MODE: u32 = 0o2771;
const FILE_MODE: u32 = 0o664;
const PRIVATE_FILE_MODE: u32 = 0o660;

/// Result of the latest `setup` of a project on this host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedProject {
    /// The part that the daemon reads.
    #[serde(flatten)]
    pub placement: SavedPlacement,
    pub choice: Option<ServiceChoice>,
    /// This host's key in `x-weave.hosts`.
    pub host: Option<String>,
    /// Services that run on this host.
    pub here: Services,
    /// Other services that are known to have been on another host.
    pub elsewhere: Services,
    /// All services that the project had.
    pub services: Services,
    /// Volumes to which this host's services can write, named as in [`Placement::volumes`].
    ///
    /// [`Placement::volumes`]: crate::placement::Placement::volumes
    pub volumes: BTreeSet<String>,
    /// Names of the networks that this host has created for the project.
    pub networks: BTreeSet<String>,
    pub guard: NetworkGuard,
}

impl SavedProject {
    /// Returns `None` unless the project was set up on this host.
    pub fn read(project: &str) -> Result<Option<Self>, Failure> {
        read_record(project, placement::FILE_NAME)
    }

    /// Returns the projects that were set up in `directory`, keyed by name. Fails if any record is
    /// unreadable, because it may be of that directory.
    pub fn all_in(directory: &Path) -> Result<BTreeMap<String, Self>, Failure> {
        let names = placement::projects()
            .map_err(|error| failure!("Cannot read {}: {error}", placement::root().display()))?;
        let mut all = BTreeMap::new();

        for name in names {
            if placement::directory_of(&name).is_some_and(|path| !path.is_file())
                && let Some(saved) = Self::read(&name)?
                && saved.placement.directory == directory
            {
                all.insert(name, saved);
            }
        }

        Ok(all)
    }

    /// Saves the project together with the text of its [`HOST_FILE`].
    pub fn write(&self, project: &str, host_file: &str) -> Outcome {
        let directory = create_directory(project)?;

        write_file(&directory.join(EMPTY_FILE), "services: {}\n")?;
        self.write_record(project)?;
        write_file(&directory.join(HOST_FILE), host_file)
    }

    /// Removes the files of `setup`, but no directory, in which a deployment may keep data.
    pub fn remove(project: &str) -> Outcome {
        let directory = directory_of(project)?;

        let removed = fs::read_dir(&directory).and_then(|entries| {
            for entry in entries {
                let entry = entry?;
                if !entry.file_type()?.is_dir() {
                    fs::remove_file(entry.path())?;
                }
            }

            fs::remove_dir(&directory)
        });

        match removed {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed.map_err(cannot_change(&directory)),
        }
    }

    /// Saves only the record, for a project that is deployed and so needs no [`HOST_FILE`].
    pub fn write_record(&self, project: &str) -> Outcome {
        let record = serde_json::to_string(self).map_err(Failure::error)?;

        write_file(
            &create_directory(project)?.join(placement::FILE_NAME),
            &record,
        )
    }
}

/// Reads one of a project's records; `None` if it is missing.
pub(crate) fn read_record<T: DeserializeOwned>(
    project: &str,
    name: &str,
) -> Result<Option<T>, Failure> {
    read_json(&directory_of(project)?.join(name))
}

/// Reads a file of weave's; `None` if it is missing.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    read_json_if_present(path).map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::PermissionDenied => format!("You must be root or in the group {GROUP}."),
            _ => "If the file is damaged, delete it.".to_owned(),
        };
        failure!("Cannot read {}: {error}.\n{advice}", path.display())
    })
}

pub(crate) fn write_file(path: &Path, text: &str) -> Outcome {
    replace_durably(path, text.as_bytes(), FILE_MODE).map_err(cannot_change(path))
}

/// Writes a file that only Docker's group may read.
pub(crate) fn write_private_json(path: &Path, value: &impl Serialize) -> Outcome {
    let text = serde_json::to_vec(value).map_err(Failure::error)?;

    replace_durably(path, &text, PRIVATE_FILE_MODE).map_err(cannot_change(path))
}

pub(crate) fn directory_of(project: &str) -> Result<PathBuf, Failure> {
    placement::directory_of(project).ok_or_else(|| {
        failure!(
            "{} cannot be the name of a project. Choose one with -p.",
            quoted(project)
        )
    })
}

/// Creates the directory for a project's records if necessary, and returns its path.
pub(crate) fn create_directory(project: &str) -> Result<PathBuf, Failure> {
    let directory = directory_of(project)?;
    let root = placement::root();

    let created =
        create_shared(&root, DIRECTORY_MODE).and_then(|()| create_shared(&directory, PROJECT_MODE));
    created.map_err(|error| {
        failure!(
            "Cannot create {}: {error}. Join the group {GROUP}, and run this once as root:\n  install -d -m {DIRECTORY_MODE:o} -g {GROUP} {}",
            directory.display(),
            root.display()
        )
    })?;

    Ok(directory)
}

/// Creates a directory that belongs to Docker's group, unless it exists.
pub(crate) fn create_shared(directory: &Path, mode: u32) -> io::Result<()> {
    match fs::create_dir(directory) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        result => result?,
    }

    // If Docker's group doesn't exist, the directory keeps its creator's group.
    if let Ok(Some(group)) = Group::from_name(GROUP) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a user outside that group cannot give it a directory"
        )]
        let _ = chown(directory, None, Some(group.gid.as_raw()));
    }

    fs::set_permissions(directory, Permissions::from_mode(mode))
}
