//! Takes over a project that ran on the server before its first release: with plain Compose, after
//! `weave compose setup`, or from a copy of its directory.

use std::path::PathBuf;

use serde::Deserialize;

use super::Agent;
use super::live::Manifest;
use super::store::HostState;
use crate::deploy::ledger::FORMER;
use crate::deploy::share::{PinnedImage, REVISION_LABEL, ServiceShare, Share, rename_variables};
use crate::engine::{self, ServiceContainer};
use crate::saved::{self, SavedProject};
use crate::{Failure, ProjectSelection};

/// Labels in which Compose notes how it has read a container's project.
const DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";
const FILES_LABEL: &str = "com.docker.compose.project.config_files";
const ENV_FILES_LABEL: &str = "com.docker.compose.project.environment_file";

/// Record of a deployment that copied the project's directory, in `deployed.json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CopiedProject {
    directory: Option<PathBuf>,
    manifest: Manifest,
}

impl CopiedProject {
    fn read(project: &str) -> Result<Self, Failure> {
        Ok(saved::read_record(project, "deployed.json")?.unwrap_or_default())
    }
}

/// Returns the state of a server that has had no release.
pub(super) fn state(project: &str) -> Result<HostState, Failure> {
    Ok(HostState {
        manifest: CopiedProject::read(project)?.manifest,
        ..HostState::default()
    })
}

/// Returns the directory in which the project has run, and so has its data.
pub(super) fn directory(
    project: &str,
    containers: &[ServiceContainer],
) -> Result<Option<PathBuf>, Failure> {
    let labelled = containers
        .iter()
        .filter_map(|container| container.label(DIRECTORY_LABEL).map(PathBuf::from));
    let set_up = SavedProject::read(project)?.map(|saved| saved.placement.directory);

    // A directory that this user may not look at is still the one that has the data.
    let mut candidates = labelled
        .chain(set_up)
        .chain(CopiedProject::read(project)?.directory);
    Ok(candidates.find(|path| !matches!(path.try_exists(), Ok(false))))
}

impl Agent<'_> {
    /// Saves the containers that no release has made as a share. Returns whether a failed release
    /// has something to return to.
    pub(super) async fn adopt(&mut self) -> Result<bool, Failure> {
        // Once a deployment has replaced a container, only the saved share knows what it was.
        let is_begun = self
            .containers
            .iter()
            .any(|container| container.label(REVISION_LABEL).is_some());
        if let Some(share) = self.store.share(&FORMER.to_string())?.filter(|_| is_begun) {
            return Ok(!share.services.is_empty());
        }

        // Even a server without containers needs to know the networks that it has to give up.
        let mut share = Share {
            outline: self.target.outline.clone(),
            ..Share::default()
        };
        if let Err(failure) = self.read_former(&mut share).await {
            self.say(&format!(
                "WARNING: if the deployment fails, what runs now cannot be restored. {}",
                failure.text
            ));
        }

        self.keep_images(&share).await?;
        self.store.write_share(&FORMER.to_string(), &share)?;
        Ok(!share.services.is_empty())
    }

    async fn read_former(&mut self, share: &mut Share) -> Result<(), Failure> {
        let mut containers = self.containers.clone();
        containers.retain(|container| container.label(REVISION_LABEL).is_none());
        let Some(first) = containers.first() else {
            return Ok(());
        };

        let paths = |label| {
            first
                .label(label)
                .unwrap_or_default()
                .split_terminator(',')
                .map(PathBuf::from)
                .collect()
        };
        let mut compose = self.compose().await?;
        compose.selection = ProjectSelection {
            files: paths(FILES_LABEL),
            name: Some(self.project.to_owned()),
            directory: first.label(DIRECTORY_LABEL).map(PathBuf::from),
            env_files: paths(ENV_FILES_LABEL),
            ..ProjectSelection::default()
        };
        let files = &compose.selection.files;
        let project = compose.read(files).await?;

        for container in &containers {
            let name = &container.service;
            let (Some(service), Some(image)) = (
                project.services.get(name),
                engine::image(&container.image).await?,
            ) else {
                continue;
            };

            let mut own = ServiceShare::of(&project, &project, name, service);
            own.image = PinnedImage {
                id: image.id,
                identity: image.identity,
                is_built: service.build.is_some(),
            };

            for (renamed, original) in rename_variables(&mut own.model) {
                let values = compose.variables(files, [original.as_str()]).await?;
                own.variables
                    .extend(values.into_values().map(|value| (renamed.clone(), value)));
            }
            share.services.insert(name.clone(), own);
        }

        Ok(())
    }
}
