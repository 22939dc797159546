//! Runs Docker's programs, on a server or on the deploying machine.

use std::collections::VecDeque;
use std::process::Stdio;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::Command;
use weave_client::output::plain;

use crate::{Failure, Outcome};

/// Kills a process group unless it has ended. Docker's client would leave its plugin running, and with
/// it the project's lock.
struct GroupGuard(Option<Pid>);

impl Drop for GroupGuard {
    fn drop(&mut self) {
        self.0.map(|group| killpg(group, Signal::SIGKILL));
    }
}

/// Runs a program, and gives each line of its output and its errors to `on_line`. A failure repeats the last
/// `quoted_lines`.
pub(super) async fn run_with(
    mut command: Command,
    quoted_lines: usize,
    mut on_line: impl FnMut(&str),
) -> Outcome {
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
        last.push_back(format!("\n> {}", line.trim_end()));
        last.drain(..last.len().saturating_sub(quoted_lines));
    }

    let status = child.wait().await.map_err(Failure::error)?;
    guard.0 = None;

    if !status.success() {
        bail!("Docker reports an error:{}", String::from_iter(last));
    }
    Ok(())
}
