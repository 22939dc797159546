//! The project that ran on the server before its first release: with plain Compose, after
//! `weave compose setup`, or from a copy of its directory.

use std::path::{Path, PathBuf};

use weave_release::image::Image;
use weave_release::share::Share;

use super::context::{Agent, COMPOSE_DIRECTORY_LABEL};
use crate::deploy::cutting::{ServiceDraft, rename_variables};
use crate::files::ComposeFiles;
use crate::saved::{self, HOST_FILE, SavedProject};
use crate::{Failure, Outcome, ProjectSelection, engine};

/// Labels in which Compose notes how it has read a container's project.
const FILES_LABEL: &str = "com.docker.compose.project.config_files";
const ENV_FILES_LABEL: &str = "com.docker.compose.project.environment_file";

/// The server's Compose file for a project that was taken over. Compose fails on it before it does anything.
const REFUSAL: &str = "x-weave-taken-over: \"${WEAVE_TAKEN_OVER?this directory has an old version of the project, which is now deployed \
    with 'weave compose up'. To run it here again, use 'weave compose down' and then 'weave compose undo'}\"\n";

/// Returns the containers that no release has made as a share, so far without an outline.
pub(super) async fn read(agent: &Agent<'_>) -> Result<Share, Failure> {
    let mut share = Share::default();
    let mut containers = engine::containers(agent.project).await?;
    containers.retain(|container| container.facts.revision.is_none());
    let Some(first) = containers.first() else {
        return Ok(share);
    };

    let paths = |label| {
        first
            .label(label)
            .unwrap_or_default()
            .split_terminator(',')
            .map(PathBuf::from)
            .collect()
    };
    let mut compose = agent.compose().await?.clone();
    compose.selection = ProjectSelection {
        files: paths(FILES_LABEL),
        name: Some(agent.project.to_owned()),
        directory: first.label(COMPOSE_DIRECTORY_LABEL).map(PathBuf::from),
        env_files: paths(ENV_FILES_LABEL),
        ..ProjectSelection::default()
    };
    let files = &compose.selection.files;
    let project = compose.read(files).await?;

    for container in &containers {
        let name = &container.facts.service;
        let (Some(service), Some(image)) = (
            project.services.get(name),
            engine::image(&container.facts.image_id).await?,
        ) else {
            continue;
        };

        let mut draft = ServiceDraft::of(&project, &project, name, service);
        draft.share.image = Image {
            name: container.facts.image_name.clone(),
            is_built: service.build.is_some(),
            ..image
        };

        for (renamed, original) in rename_variables(&mut draft.model) {
            let values = compose.variables(files, [original.as_str()]).await?;
            draft
                .share
                .variables
                .extend(values.into_values().map(|value| (renamed.clone(), value)));
        }
        share.services.insert(name.clone(), draft.finish(name)?);
    }

    Ok(share)
}

/// Makes plain Compose fail in the directory in which the project was taken over, by the same reference
/// with which `setup` has it load the server's placement.
pub(super) async fn fence_directory(
    agent: &Agent<'_>,
    directory: &Path,
    record: &SavedProject,
) -> Outcome {
    if crate::read_project_file(&saved::directory_of(agent.project)?.join(HOST_FILE))
        .is_ok_and(|text| text == REFUSAL)
    {
        return Ok(());
    }

    let mut compose = agent.compose().await?.clone();
    compose.selection = ProjectSelection {
        directory: Some(directory.to_owned()),
        ..ProjectSelection::default()
    };
    compose.load_settings().await?;

    // Without a file of a usual name, Compose only runs with `-f`, and then fails on the networks.
    if let Ok(files) = ComposeFiles::find(&compose.selection)
        && files.is_in(directory)
    {
        files.refer_to_placement(agent.project)?;
    }
    record.write(agent.project, REFUSAL)
}
