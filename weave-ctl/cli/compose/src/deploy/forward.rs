//! Forwards a Compose command, such as `logs` or `exec`, to the servers that it concerns.
//!
//! Depending on the command, those run it one after the other, interactively, or in parallel with
//! merged output.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::os::fd::OwnedFd;
use std::process::Stdio;

use data_encoding::BASE64URL_NOPAD;
use futures_util::future::join_all;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use weave_client::output::{plain, try_out};

use super::connection::{
    AgentConnection, TerminalUse, agent_command, cannot_start, explain_end, is_ssh_failure,
};
use super::frames::skip_to_greeting;
use super::protocol::{ForwardedCommand, Request};
use super::source;
use crate::host_map::{HostMap, short_name};
use crate::project::{join, quoted};
use crate::{Failure, Outcome, ProjectSelection};

/// Options of the forwarded commands whose value is the next argument.
const OPTIONS_WITH_VALUE: [&str; 29] = [
    "--cap-add",
    "--cap-drop",
    "--entrypoint",
    "--env",
    "--env-from-file",
    "--filter",
    "--format",
    "--index",
    "--label",
    "--name",
    "--policy",
    "--publish",
    "--pull",
    "--rmi",
    "--since",
    "--status",
    "--tail",
    "--timeout",
    "--until",
    "--user",
    "--volume",
    "--workdir",
    "-e",
    "-l",
    "-n",
    "-p",
    "-u",
    "-v",
    "-w",
];

/// Runs `docker compose COMMAND ARGUMENTS…` on the servers of the services in the arguments, or on
/// all servers if no service is named.
///
/// # Errors
/// If a server cannot be reached, or if Compose fails, in which case its exit status is passed on.
/// The command is still run on the remaining servers.
pub async fn forward(selection: &ProjectSelection, command: &str, arguments: &[String]) -> Outcome {
    let (project, hosts) = source::identify(selection).await?;
    let mut calls = route(&hosts, command, arguments)?;

    match command {
        "logs" => merge_logs(&project, calls).await,
        "exec" => run_interactively(&project, calls.swap_remove(0)).await,
        _ => {
            let mut outcome = Ok(());
            for call in calls {
                let result = run_piped(&project, call, Stdio::null()).await;
                outcome = report([outcome, result].into_iter());
            }
            outcome
        }
    }
}

/// Runs `docker compose run` on a server that has prepared for it.
pub(super) async fn run_prepared(
    project: &str,
    host: String,
    arguments: &[String],
    prepared: String,
) -> Outcome {
    let call = ForwardedCommand {
        host,
        verb: "run".to_owned(),
        service_positions: service_positions("run", arguments),
        arguments: arguments.to_vec(),
        prepared: Some(prepared),
        ..ForwardedCommand::default()
    };

    run_interactively(project, call).await
}

/// Returns whether a command stops containers. Such commands go to all hosts, because a service may
/// still run on its old host after `x-weave.hosts` was edited.
pub(super) fn ends_containers(command: &str) -> bool {
    matches!(command, "down" | "stop")
}

fn takes_value(command: &str, option: &str) -> bool {
    match (command, option) {
        ("down", "-v") => false,
        ("down" | "restart" | "stop", "-t") => true,
        _ => OPTIONS_WITH_VALUE.contains(&option),
    }
}

/// Returns the positions of the arguments that name services.
pub(super) fn service_positions(command: &str, arguments: &[String]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut is_value = false;

    for (position, argument) in arguments.iter().enumerate() {
        if !is_value && !argument.starts_with('-') {
            positions.push(position);
        }
        is_value = !is_value && takes_value(command, argument);
    }

    // `exec` and `run` take a single service. The words after it are the command for the container.
    if matches!(command, "exec" | "run") {
        positions.truncate(1);
    }

    positions
}

/// Returns the command for each server that it concerns, of which there is at least one.
fn route(
    hosts: &HostMap,
    command: &str,
    arguments: &[String],
) -> Result<Vec<ForwardedCommand>, Failure> {
    let positions = service_positions(command, arguments);
    let named = || positions.iter().map(|position| &arguments[*position]);
    let placed = hosts.services(|_| true);

    if let Some(unknown) = named().find(|name| !placed.contains(*name)) {
        bail!(
            "x-weave.hosts lists no service {}. It has: {}",
            quoted(unknown),
            join(&placed, " ")
        );
    }

    let is_for_all = positions.is_empty() || ends_containers(command);
    let concerned = hosts
        .0
        .iter()
        .filter(|(_, services)| is_for_all || named().any(|name| services.contains(name)));

    let calls = concerned.map(|(host, _)| ForwardedCommand {
        host: host.clone(),
        verb: command.to_owned(),
        arguments: arguments.to_vec(),
        service_positions: positions.clone(),
        listed: hosts.0.keys().cloned().collect(),
        ..ForwardedCommand::default()
    });
    Ok(calls.collect())
}

fn command_for(
    project: &str,
    call: &ForwardedCommand,
    terminal: TerminalUse,
) -> Result<Command, Failure> {
    let encoded = BASE64URL_NOPAD.encode(&serde_json::to_vec(call).map_err(Failure::error)?);

    Ok(agent_command(&call.host, &[project, &encoded], terminal))
}

/// Starts a command, and returns its output without what the server's login shell has printed.
async fn start(
    project: &str,
    call: &mut ForwardedCommand,
    input: Stdio,
) -> Result<(Child, BufReader<ChildStdout>), Failure> {
    call.greets = true;

    let mut command = command_for(project, call, TerminalUse::Prompts)?;
    let spawned = command
        .stdin(input)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let mut child = spawned.map_err(cannot_start)?;

    let Some(mut output) = child.stdout.take().map(BufReader::new) else {
        bail!("Cannot talk to ssh.");
    };
    if skip_to_greeting(&mut output).await.is_err() {
        let status = child.wait().await.map_err(cannot_start)?;
        return Err(explain_end(&call.host, status.code()));
    }

    Ok((child, output))
}

async fn wait_for(host: &str, mut child: Child) -> Outcome {
    let code = child.wait().await.map_err(cannot_start)?.code();

    if is_ssh_failure(code) {
        return Err(explain_end(host, code));
    }
    exit_with(code)
}

/// Passes on the exit status of a program that has printed its own messages.
pub(super) fn exit_with(code: Option<i32>) -> Outcome {
    match code {
        Some(0) => Ok(()),
        code => Err(Failure::silent(
            code.and_then(|code| code.try_into().ok()).unwrap_or(1),
        )),
    }
}

/// Prints each failure when it happens, and returns the exit status of the first.
fn report(outcomes: impl Iterator<Item = Outcome>) -> Outcome {
    let mut result = Ok(());

    for failure in outcomes.filter_map(Result::err) {
        failure.print();
        result = result.and(Err(Failure::silent(failure.code)));
    }

    result
}

/// Returns the values of an option that precede the service's name. `names` are its short and its
/// long form.
pub(super) fn option_values<'a>(
    arguments: &'a [String],
    service_position: usize,
    names: [&str; 2],
) -> Vec<&'a str> {
    let mut values = Vec::new();
    let mut words = arguments[..service_position].iter();

    while let Some(word) = words.next() {
        if names.contains(&word.as_str()) {
            values.extend(words.next().map(String::as_str));
        } else if let Some((_, value)) = word
            .split_once('=')
            .filter(|(name, _)| names.contains(name))
        {
            values.push(value);
        }
    }

    values
}

async fn run_interactively(project: &str, mut call: ForwardedCommand) -> Outcome {
    // `-e NAME` means this machine's value.
    let position = call.service_positions.first().copied().unwrap_or_default();
    let names = option_values(&call.arguments, position, ["-e", "--env"])
        .into_iter()
        .filter(|name| !name.contains('='));
    let variables: BTreeMap<_, _> = names
        .filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?)))
        .collect();

    if !variables.is_empty() {
        let mut connection =
            AgentConnection::open(&call.host, project, TerminalUse::Prompts).await?;
        call.stashed = Some(connection.call(&Request::Stash(variables)).await?);
    }

    if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return run_piped(project, call, Stdio::inherit()).await;
    }

    let child = command_for(project, &call, TerminalUse::Session)?.spawn();
    wait_for(&call.host, child.map_err(cannot_start)?).await
}

async fn run_piped(project: &str, mut call: ForwardedCommand, input: Stdio) -> Outcome {
    let (child, mut output) = start(project, &mut call, input).await?;

    let mut stdout = tokio::io::stdout();
    let copied = tokio::io::copy_buf(&mut output, &mut stdout).await;
    match copied.and(stdout.flush().await) {
        Ok(()) => wait_for(&call.host, child).await,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => bail!("Cannot write the output: {error}"),
    }
}

async fn merge_logs(project: &str, calls: Vec<ForwardedCommand>) -> Outcome {
    let widths = calls.iter().map(|call| short_name(&call.host).len());
    let width = widths.max().unwrap_or_default();

    let followed = calls
        .into_iter()
        .map(async |call| report([follow_logs(project, call, width).await].into_iter()));
    report(join_all(followed).await.into_iter())
}

/// Prints the logs of one server, with its name in a column of this width.
async fn follow_logs(project: &str, mut call: ForwardedCommand, width: usize) -> Outcome {
    let (mut child, output) = start(project, &mut call, Stdio::piped()).await?;

    // Keep the agent's input open. The kernel closes it however this process exits, and the agent
    // then stops Compose.
    let _input = child.stdin.take();

    let mut lines = output.split(b'\n');
    while let Some(line) = lines.next_segment().await.map_err(Failure::error)? {
        // If whoever reads our output has closed the pipe, as `head` does, stop following.
        if try_out(&format!(
            "{:width$}  {}\n",
            short_name(&call.host),
            plain(&line)
        ))
        .is_err()
        {
            return Ok(());
        }
    }

    wait_for(&call.host, child).await
}

/// Sends this process's standard output to its standard error, until it is dropped.
pub(super) struct StdoutToStderr(OwnedFd);

impl StdoutToStderr {
    pub fn new() -> Result<Self, Failure> {
        use std::os::fd::AsFd as _;

        let original = io::stdout()
            .as_fd()
            .try_clone_to_owned()
            .map_err(Failure::error)?;
        nix::unistd::dup2_stdout(io::stderr()).map_err(Failure::error)?;
        Ok(Self(original))
    }
}

impl Drop for StdoutToStderr {
    fn drop(&mut self) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the output then stays on standard error"
        )]
        let _ = nix::unistd::dup2_stdout(&self.0);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn routed(line: &str) -> Result<String, Failure> {
        let hosts =
            HostMap::of(&json!({"x-weave": {"hosts": {"a": ["web"], "b": ["db", "web"]}}}))?
                .unwrap();
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let calls = route(&hosts, &words[0], &words[1..])?;

        Ok(join(calls.iter().map(|call| &call.host), " "))
    }

    #[test]
    fn a_command_goes_to_the_servers_of_its_services() {
        for (line, expected) in [
            ("down -v", "a b"),
            ("stop db", "a b"),
            ("logs -t db", "b"),
            ("restart -t 5 db web", "a b"),
            ("exec -u web db ping web", "b"),
        ] {
            assert_eq!(routed(line).unwrap(), expected);
        }

        assert!(routed("down -v bd").is_err());
    }
}
