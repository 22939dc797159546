//! The project that ran on the server before its first release: with plain Compose, after
//! `weave compose setup`, or from a copy of its directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use weave_release::image::Image;
use weave_release::share::Share;

use super::context::{Agent, COMPOSE_DIRECTORY_LABEL};
use crate::deploy::cutting::{ServiceDraft, rename_variables};
use crate::deploy::dialect::Dialect;
use crate::engine::{self, ServiceContainer};
use crate::files::{is_generated, is_missing};
use crate::saved::HOST_FILE;
use crate::{Failure, Outcome, ProjectSelection, cannot_change, dotenv};

/// Labels in which Compose notes how it has read a container's project.
const FILES_LABEL: &str = "com.docker.compose.project.config_files";
const ENV_FILES_LABEL: &str = "com.docker.compose.project.environment_file";

/// What plain Compose says in the directory of a project that was taken over.
const REFUSAL: &str = "This directory has an old version of the project, which is now deployed with 'weave compose up'. To run it here again, \
    bring it up to date, so that no older image opens newer data, and use 'weave compose down' and 'weave compose undo'.";

/// Returns the paths that Compose has listed in a label.
fn paths_in(container: &ServiceContainer, label: &str) -> Vec<PathBuf> {
    let list = container
        .label(label)
        .filter(|_| container.facts.revision.is_none());

    list.unwrap_or_default()
        .split_terminator(',')
        .map(PathBuf::from)
        .collect()
}

/// Returns the user's Compose files, apart from the main one, from which plain Compose has made a
/// container, and which are still there.
pub(super) fn override_files(container: &ServiceContainer) -> Vec<PathBuf> {
    let files = paths_in(container, FILES_LABEL).into_iter().skip(1);

    files
        .filter(|file| !file.ends_with(HOST_FILE) && !is_missing(file) && !is_generated(file))
        .collect()
}

/// Returns the files that were named with `--env-file` when plain Compose made the project's containers.
pub(super) async fn env_files(agent: &Agent<'_>) -> Result<BTreeSet<PathBuf>, Failure> {
    let containers = engine::containers(agent.project).await?;

    Ok(containers
        .iter()
        .flat_map(|container| paths_in(container, ENV_FILES_LABEL))
        .collect())
}

/// Returns the containers that no release has made as a share, so far without an outline.
pub(super) async fn read(agent: &Agent<'_>) -> Result<Share, Failure> {
    let mut share = Share::default();
    let mut containers = engine::containers(agent.project).await?;
    containers.retain(|container| container.facts.revision.is_none());
    let Some(first) = containers.first() else {
        return Ok(share);
    };

    let paths = |label| paths_in(first, label);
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
    let dialect = Dialect::of(&compose, &project.document).await?;

    for container in &containers {
        let name = &container.facts.service;
        let (Some(service), Some(image)) = (
            project.services.get(name),
            engine::image(&container.facts.image_id).await?,
        ) else {
            continue;
        };

        let mut draft = ServiceDraft::of(&project, &project, name, service);
        dialect.normalise(&mut draft.model);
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

/// Makes plain Compose fail in the directory in which the project was taken over.
pub(super) fn fence_directory(agent: &Agent<'_>, directory: &Path) -> Outcome {
    let mut files = agent.store.state()?.env_files;
    files.retain(|file| file.is_file() && file.starts_with(directory));
    files.insert(directory.join(".env"));

    for file in files {
        if dotenv::set_refusal(&file, REFUSAL).map_err(cannot_change(&file))? {
            agent.say(&format!(
                "NOTE: A line in {} now makes plain 'docker compose' fail there, so that the old version can't return.",
                file.display()
            ));
        }
    }
    Ok(())
}
