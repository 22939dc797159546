//! Has Compose read the project on this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use weave_release::goal::ProjectIdentity;
use weave_release::origin::Origin;
use weave_release::tree::Access;

use super::contents::cannot_read;
use super::git::{self, Listing};
use super::paths::{self, LocalPaths};
use crate::deploy::disk::access_of;
use crate::files::ComposeFiles;
use crate::host_map::HostMap;
use crate::program::Compose;
use crate::project::Project;
use crate::{Failure, ProjectSelection};

/// Compose, set up to read a project on this machine.
pub(super) struct ProjectReader {
    pub compose: Compose,
    pub files: ComposeFiles,
    pub paths: LocalPaths,
}

impl ProjectReader {
    /// Runs `read`. Checking that Compose is installed takes as long as reading a project, so that
    /// only happens after a failure.
    pub async fn with<T>(
        selection: &ProjectSelection,
        read: impl AsyncFnOnce(Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let result = async { read(Self::new(Compose::new(selection)).await?).await }.await;

        if result.is_err() {
            Compose::find(selection).await?;
        }
        result.map_err(paths::unmarked)
    }

    async fn new(mut compose: Compose) -> Result<Self, Failure> {
        compose.load_settings().await?;
        let mut files = ComposeFiles::find(&compose.selection)?;
        let paths = LocalPaths::mark(&mut compose, &mut files)?;

        Ok(Self {
            compose,
            files,
            paths,
        })
    }

    pub async fn read_with_hosts(
        &self,
        read: impl AsyncFn(&[PathBuf]) -> Result<Project, Failure>,
    ) -> Result<(Project, HostMap), Failure> {
        let (project, Some(hosts)) = HostMap::read_with(&self.files, read).await? else {
            bail!(
                "The project doesn't say where its services run. Add this to its Compose file, or save it as weave.yaml:\n  \
                 x-weave:\n    hosts:\n      host1: [SERVICE, SERVICE]\n      host2: [SERVICE]"
            );
        };

        Ok((self.paths.portable(project)?, hosts))
    }

    /// Returns the values of the variables from which secrets and configs come.
    pub async fn secret_variables(
        &self,
        names: BTreeSet<&str>,
    ) -> Result<BTreeMap<String, String>, Failure> {
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }

        let values = self
            .compose
            .variables(&self.files.sources, names.iter().copied())
            .await?;
        if let Some(name) = names.iter().find(|name| !values.contains_key(**name)) {
            bail!("A secret or config needs the variable {name}. Set it in your shell or in .env.");
        }
        Ok(values
            .into_iter()
            .map(|(name, value)| (name, paths::without_marks(&value)))
            .collect())
    }

    /// Returns Compose and its files as the user would run it.
    pub fn unmarked(&self) -> (Compose, Vec<PathBuf>) {
        let mut compose = self.compose.clone();
        compose.environment.clear();
        if let Some(directory) = &mut compose.selection.directory {
            directory.clone_from(&self.paths.directory);
        }

        (compose, self.source_paths().collect())
    }

    /// Reads a project that may lack variables, such as its secrets.
    pub async fn read_without_secrets(&mut self) -> Result<(Project, HostMap), Failure> {
        let given = self.compose.environment.len();
        let mut first_failure = None;

        let (project, hosts) = loop {
            let failure = match self
                .read_with_hosts(async |list| self.compose.read(list).await)
                .await
            {
                Ok(read) => break read,
                Err(failure) => failure,
            };

            // A number is valid in most places, such as ports.
            let environment = &mut self.compose.environment;
            match required_variable(&failure.text) {
                Some(name) if environment.iter().all(|(other, _)| other != name) => {
                    environment.push((name.to_owned(), "1".into()))
                }
                _ => return Err(failure),
            }
            first_failure.get_or_insert(failure);
        };
        let Some(failure) = first_failure else {
            return Ok((project, hosts));
        };

        // A value that was made up must not decide which project or which servers are meant.
        for (_, value) in &mut self.compose.environment[given..] {
            *value = "0".into();
        }
        let (other, other_hosts) = self
            .read_with_hosts(async |list| self.compose.read(list).await)
            .await?;
        if (&other.name, &other_hosts) == (&project.name, &hosts) {
            Ok((project, hosts))
        } else {
            Err(failure)
        }
    }

    pub fn identity(&self, name: &str, hosts: &HostMap) -> Result<ProjectIdentity, Failure> {
        let directory = &self.paths.directory;
        let origin = match git::origin(directory)? {
            Some(origin) => origin,
            None => Origin::Directory {
                machine: crate::deploy::disk::hostname()?,
                path: directory.clone(),
            },
        };

        let letters = |name: &str| {
            name.to_lowercase()
                .replace(|c: char| !c.is_ascii_alphanumeric(), "")
        };
        let is_like_directory =
            letters(&directory.file_name().unwrap_or_default().to_string_lossy()) == letters(name);

        Ok(ProjectIdentity {
            name: name.to_owned(),
            has_own_name: self.compose.selection.name.is_some() || !is_like_directory,
            origin: Some(origin),
            services: hosts.services(|_| true),
        })
    }

    /// Returns the user's Compose files by their real paths, the main one first.
    fn source_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.files
            .sources
            .iter()
            .map(|file| paths::without_marks(&file.to_string_lossy()).into())
    }

    /// Returns the Compose files, relative to the project's directory if they lie in it.
    pub fn compose_files(&self) -> BTreeSet<PathBuf> {
        let relative = |file: PathBuf| {
            file.strip_prefix(&self.paths.directory)
                .unwrap_or(&file)
                .to_owned()
        };

        self.source_paths().map(relative).collect()
    }

    /// Returns the mode and the owner of the main Compose file.
    pub fn checkout_access(&self) -> Result<Access, Failure> {
        let main = self.source_paths().next().unwrap_or_default();

        Ok(access_of(&main.metadata().map_err(cannot_read(&main))?))
    }

    /// Returns the further Compose files that Git ignores, and that `-f` has not named.
    pub fn ignored_overrides(&self) -> Result<BTreeSet<PathBuf>, Failure> {
        let is_ignored = |file: &PathBuf| {
            Ok::<_, Failure>(Listing::of(file)?.is_some_and(|listing| !listing.covers(file)))
        };
        let files: Vec<PathBuf> = self.source_paths().collect();
        let mut ignored = BTreeSet::new();

        // If Git ignores the main file too, it says nothing about the project.
        if let [main, others @ ..] = files.as_slice()
            && !others.is_empty()
            && self.compose.selection.files.is_empty()
            && !is_ignored(main)?
        {
            for file in others {
                if is_ignored(file)? {
                    ignored.insert(
                        file.strip_prefix(&self.paths.directory)
                            .unwrap_or(file)
                            .to_owned(),
                    );
                }
            }
        }
        Ok(ignored)
    }
}

/// Returns the variable whose absence Compose reports.
fn required_variable(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once("required variable ")?;

    Some(rest.split_once(" is missing")?.0)
}
