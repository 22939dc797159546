//! Runs `docker` and Compose on the server.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::Command;
use weave_client::output::plain;
use weave_release::directories::Directories;
use weave_release::share::Share;

use crate::deploy::references::{DIRECTORY_VARIABLE, HOME_VARIABLE};
use crate::program::Compose;
use crate::{Failure, Outcome, ProjectSelection, engine};

/// Number of a failed program's last lines that its error repeats.
const QUOTED_LINES: usize = 3;

/// Kills a process group unless it has ended. Docker's client would leave its plugin running, and with
/// it the project's lock.
struct GroupGuard(Option<Pid>);

impl Drop for GroupGuard {
    fn drop(&mut self) {
        self.0.map(|group| killpg(group, Signal::SIGKILL));
    }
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
    let spawned = command.stdin(Stdio::null()).process_group(0).spawn();
    let mut child = spawned.map_err(|error| failure!("Cannot run {program}: {error}"))?;
    let mut guard = GroupGuard(child.id().map(|id| Pid::from_raw(id.cast_signed())));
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

    let status = child.wait().await.map_err(Failure::error)?;
    guard.0 = None;

    if !status.success() {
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
