//! State that all parts of an agent share. Apart from its holds, it remembers nothing from one step to the
//! next: the store and the engine do.

use std::path::{Path, PathBuf};

use tokio::process::Command;
use tokio::sync::OnceCell;
use weave_docker::placement::REVISION_LABEL;
use weave_release::directories::Directories;
use weave_release::share::Share;

use super::process::{compose_with_model, find_compose};
use super::store::Store;
use super::traffic::Keeper;
use crate::deploy::link::Reporter;
use crate::deploy::protocol::Report;
use crate::engine;
use crate::program::Compose;
use crate::saved::SavedProject;
use crate::{Env, Failure};

/// Label of a deployed container with its project's directory, in case the store loses that.
pub(super) const DIRECTORY_LABEL: &str = "works.weave.directory";
/// Label in which Compose notes the directory of a container's project.
pub(super) const COMPOSE_DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";

pub(super) struct Agent<'a> {
    pub project: &'a str,
    pub env: &'a Env,
    pub keeper: &'a Keeper<'a>,
    pub store: Store,
    /// The server's key in `x-weave.hosts`.
    pub host: String,
    pub reporter: Reporter,
    compose: OnceCell<Compose>,
    directories: OnceCell<Directories>,
}

impl<'a> Agent<'a> {
    pub fn new(
        project: &'a str,
        env: &'a Env,
        keeper: &'a Keeper<'a>,
        host: String,
        reporter: Reporter,
    ) -> Result<Self, Failure> {
        Ok(Self {
            project,
            env,
            keeper,
            store: Store::of(project)?,
            host,
            reporter,
            compose: OnceCell::new(),
            directories: OnceCell::new(),
        })
    }

    /// Prints a line for the user.
    pub fn say(&self, line: &str) {
        self.reporter.send(&Report::Note(line.to_owned()));
    }

    pub async fn compose(&self) -> Result<&Compose, Failure> {
        self.compose
            .get_or_try_init(|| find_compose(self.project))
            .await
    }

    /// Returns a Compose command for a share, whose model is in this file.
    pub async fn compose_for(&self, model: &Path, share: &Share) -> Result<Command, Failure> {
        Ok(compose_with_model(
            self.compose().await?,
            model,
            share,
            self.directories().await?,
        ))
    }

    pub async fn directories(&self) -> Result<&Directories, Failure> {
        let find = async || match self.store.state()?.directories {
            Some(directories) => Ok(directories),
            None => self.find_directories().await,
        };

        self.directories.get_or_try_init(find).await
    }

    /// Looks for the directory in which the project has run, and so has its data.
    async fn find_directories(&self) -> Result<Directories, Failure> {
        let own = self.store.root.join("project");
        let containers = engine::containers(self.project).await?;

        let deployed = containers
            .iter()
            .filter_map(|container| container.label(DIRECTORY_LABEL));
        let foreign = containers
            .iter()
            .filter(|container| container.label(REVISION_LABEL).is_none());
        let labelled = deployed
            .chain(foreign.filter_map(|container| container.label(COMPOSE_DIRECTORY_LABEL)));
        let placed = SavedProject::read(self.project)?.map(|saved| saved.placement.directory);

        // A directory that this user may not look at is still the one that has the data.
        let mut candidates = labelled
            .map(PathBuf::from)
            .chain(placed)
            .chain(self.store.copied_project()?.directory);
        let project = candidates
            .find(|path| *path == own || !matches!(path.try_exists(), Ok(false)))
            .unwrap_or_else(|| own.clone());

        Ok(Directories {
            is_in_store: project == own,
            project,
            home: std::env::home_dir().unwrap_or_else(|| "/".into()),
        })
    }
}
