//! Runs `docker` and Compose on the server.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::Command;
use weave_client::output::{note, plain};

use super::Agent;
use super::model::Directories;
use crate::deploy::share::{DIRECTORY_VARIABLE, HOME_VARIABLE, Share, entries};
use crate::program::Compose;
use crate::{Failure, Outcome, ProjectSelection, engine};

/// Number of a failed program's last lines that its error repeats.
const QUOTED_LINES: usize = 3;

/// Prints a line of a server for the user.
pub(super) fn say(host: &str, line: &str) {
    note(&format!("{host}: {line}"));
}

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
    run_with(command, |_| {}).await
}

/// Runs a program, and gives each line of its output and its errors to `on_line`.
pub(super) async fn run_with(mut command: Command, mut on_line: impl FnMut(&str)) -> Outcome {
    let (reader, writer) = std::io::pipe().map_err(Failure::error)?;
    command
        .stdout(writer.try_clone().map_err(Failure::error)?)
        .stderr(writer);

    let program = command
        .as_std()
        .get_program()
        .to_string_lossy()
        .into_owned();
    let spawned = command.stdin(Stdio::null()).kill_on_drop(true).spawn();
    let mut child = spawned.map_err(|error| failure!("Cannot run {program}: {error}"))?;
    // The command holds the other end of the pipe.
    drop(command);

    let reader = pipe::Receiver::from_owned_fd(reader.into()).map_err(Failure::error)?;
    let mut lines = BufReader::new(reader).split(b'\n');
    let mut last = VecDeque::new();

    while let Ok(Some(line)) = lines.next_segment().await {
        let line = plain(&line);
        if line.trim().is_empty() {
            continue;
        }

        on_line(line.trim_end());
        last.push_back(format!("\n> {}", line.trim()));
        last.drain(..last.len().saturating_sub(QUOTED_LINES));
    }

    if !child.wait().await.map_err(Failure::error)?.success() {
        bail!("Docker reports an error:{}", String::from_iter(last));
    }
    Ok(())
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
        let unset =
            entries(&service.definition()["environment"]).filter(|(_, value)| value.is_null());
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

impl Agent<'_> {
    pub(super) async fn compose(&mut self) -> Result<Compose, Failure> {
        let compose = match self.compose.take() {
            Some(compose) => compose,
            None => find_compose(self.project).await?,
        };

        Ok(self.compose.insert(compose).clone())
    }

    /// Returns a Compose command for the target, whose model is in this file.
    pub(super) async fn compose_command(&mut self, model: &Path) -> Result<Command, Failure> {
        Ok(compose_with_model(
            &self.compose().await?,
            model,
            &self.target,
            &self.directories,
        ))
    }

    /// Runs a program, and shows its output to the user.
    pub(super) async fn run_shown(&self, command: Command) -> Outcome {
        run_with(command, |line| self.say(line)).await
    }
}
