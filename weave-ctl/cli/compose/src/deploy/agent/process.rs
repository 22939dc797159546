//! Runs `docker` and Compose on the server.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;
use weave_release::directories::Directories;
use weave_release::share::Share;

use crate::deploy::process::run_with;
use crate::deploy::references::{DIRECTORY_VARIABLE, HOME_VARIABLE};
use crate::program::Compose;
use crate::{Failure, Outcome, ProjectSelection, engine};

/// Number of a failed program's last lines that its error repeats.
const QUOTED_LINES: usize = 3;

/// Returns a `docker` command for the engine that weave serves, whatever the user's context is.
pub(super) fn docker(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new("docker");
    command
        .args(arguments)
        .env("DOCKER_HOST", engine::url().as_str())
        .env_remove("DOCKER_CONTEXT");
    command.stdin(Stdio::null()).kill_on_drop(true);

    command
}

/// Runs a program that is of interest only if it fails.
pub(super) async fn run(command: Command) -> Outcome {
    run_with(command, QUOTED_LINES, |_| {}).await
}

/// Finds Compose for a project.
pub(super) async fn find_compose(project: &str) -> Result<Compose, Failure> {
    let selection = ProjectSelection {
        name: Some(project.to_owned()),
        ..ProjectSelection::default()
    };

    Compose::find(&selection).await
}

/// Returns a Compose command for a project that reads no file, and knows only its containers.
pub(super) fn compose_without_model(compose: &Compose) -> Command {
    let mut command = compose.command(&[]);
    command
        .env("DOCKER_HOST", engine::url().as_str())
        .env_remove("DOCKER_CONTEXT");
    command.env_remove("COMPOSE_FILE").current_dir("/");

    command
}

/// Returns a Compose command that reads a share's model, and nothing else of this server.
pub(super) fn compose_with_model(
    compose: &Compose,
    model: &Path,
    share: &Share,
    directories: &Directories,
) -> Command {
    let mut command = compose_without_model(compose);
    command.args(["--env-file", "/dev/null", "-f"]).arg(model);

    for service in share.services.values() {
        command.envs(&service.variables);

        // Compose would give a variable without a value the one that it has on this server.
        let unset = service
            .definition()
            .environment
            .iter()
            .filter(|(_, value)| value.is_none());
        for (name, _) in unset.filter(|(name, _)| !["HOME", "PATH"].contains(&name.as_str())) {
            command.env_remove(name);
        }
    }

    command
        .env(DIRECTORY_VARIABLE, &directories.project)
        .env(HOME_VARIABLE, &directories.home);
    command
        .env("COMPOSE_IGNORE_ORPHANS", "true")
        .env_remove("COMPOSE_REMOVE_ORPHANS");
    command
}
