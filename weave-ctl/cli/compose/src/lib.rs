//! Runs a Compose project on several hosts (docs/reference/compose.md).
//!
//! [`setup`] prepares one host. It creates the project's networks as named networks, and writes a
//! Compose file that keeps the services of other hosts from starting. That file lives outside the
//! project. The project only gets a reference to it, which is the same on all hosts, so the
//! directory can be copied and committed.
//!
//! [`deploy`] works on all hosts from one machine. Compose resolves the project there, and each
//! host gets only its own share of the result.
#![forbid(unsafe_code)]

#[macro_use]
extern crate weave_client;

pub mod deploy;
mod dotenv;
mod engine;
mod files;
mod guard;
mod host_map;
mod host_networks;
mod networks;
mod placement;
mod program;
mod project;
mod render;
mod saved;
mod setup;
mod sharing;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use weave_client::{Env, Failure, Outcome, shell};
use weave_release::text::checksum;

pub use self::files::EnvFileSettings;
pub use self::guard::check_networks;
pub use self::placement::ServiceChoice;
pub use self::project::Services;
pub use self::setup::{SetupRequest, SetupSummary, setup, undo};

/// Time limit for each request to the daemon, to Docker and to Compose.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Size of the largest file that is read from a project, in bytes.
const MAX_FILE_SIZE: u64 = 16 << 20;

/// Options of Compose that select a project.
#[derive(Clone, Debug, Default)]
pub struct ProjectSelection {
    /// Values of `--file`.
    pub files: Vec<PathBuf>,
    /// Value of `--project-name`.
    pub name: Option<String>,
    /// Value of `--project-directory`.
    pub directory: Option<PathBuf>,
    /// Values of `--env-file`.
    pub env_files: Vec<PathBuf>,
    /// Values of `--profile`.
    pub profiles: Vec<String>,
    /// Empty until Compose has been asked.
    pub settings: EnvFileSettings,
}

impl ProjectSelection {
    /// Returns the options that select the project, with `-f` for each of `files`.
    fn options(&self, files: &[PathBuf]) -> Vec<String> {
        let mut words = Vec::new();

        for (option, paths) in [
            ("-f", files),
            ("--project-directory", self.directory.as_slice()),
            ("--env-file", self.env_files.as_slice()),
        ] {
            for path in paths {
                words.extend([option.to_owned(), path.display().to_string()]);
            }
        }

        if let Some(name) = &self.name {
            words.extend(["-p".to_owned(), name.clone()]);
        }

        for profile in &self.profiles {
            words.extend(["--profile".to_owned(), profile.clone()]);
        }

        words
    }

    /// Returns `weave compose` followed by the user's options, for use in suggested commands.
    fn command(&self) -> String {
        let mut words = vec!["weave compose".to_owned()];
        words.extend(
            self.options(&self.files)
                .iter()
                .map(|word| shell::quote_argument(word)),
        );

        words.join(" ")
    }
}

/// Reads a text file of a project. The project may be untrusted and the file a link to a device or
/// a pipe, so only regular files of limited size are accepted.
fn read_project_file(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_SIZE {
        return Err(io::Error::other(
            "it is not a regular file of at most 16 MiB",
        ));
    }

    fs::read_to_string(path)
}

fn cannot_change(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| failure!("Cannot change {}: {error}", path.display())
}
