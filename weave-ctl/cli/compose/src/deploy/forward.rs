//! Forwards a Compose command, such as `logs` or `exec`, to the servers that it concerns.
//!
//! Depending on the command, those run it one after the other, interactively, or in parallel with
//! merged output.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::process::Stdio;

use data_encoding::BASE64URL_NOPAD;
use futures_util::future::join_all;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use weave_client::output::{plain, try_out};
use weave_release::goal::Consent;
use weave_release::plan::check_project;
use weave_release::snapshot::Snapshot;

use super::arguments::Arguments;
use super::connection::{TerminalUse, agent_command, cannot_start, explain_end};
use super::fleet::{Fleet, Reached};
use super::frames::skip_to_greeting;
use super::protocol::{ForwardedCommand, exit_with};
use super::source::Outline;
use super::target::{Target, line_of};
use crate::host_map::{HostMap, short_name};
use crate::project::{join, quoted};
use crate::{Failure, Outcome};

/// Runs `docker compose COMMAND ARGUMENTS…` on the servers of the services in the arguments, or on
/// all servers if no service is named.
///
/// # Errors
/// If a server cannot be reached, or if Compose fails, in which case its exit status is passed on.
/// The command is still run on the remaining servers.
pub async fn forward(target: &Target, command: &str, arguments: &[String]) -> Outcome {
    let arguments = Arguments::parse(command, arguments)?;
    let outline = Outline::read(&target.project).await?;
    let project = &outline.identity.name;

    // A service may still run on its old server after `x-weave.hosts` was edited.
    let reached = look(target, &outline, &arguments, command == "stop").await?;
    let call = |host: &String| call_for(host, command, &arguments);

    if command == "exec" {
        let Some(service) = arguments.services().next() else {
            bail!("Name the service, as in 'weave compose exec web sh'.");
        };
        let Some(server) = reached
            .snapshots
            .iter()
            .position(|snapshot| snapshot.survey.runs(service))
        else {
            return Err(reached.failure().unwrap_or_else(|| {
                failure!("No container of {service} runs. 'weave compose ps' shows its state.")
            }));
        };
        let call = call(&reached.fleet.hosts[server]);
        return run_interactively(project, reached.fleet, server, call, &arguments).await;
    }

    let unreached = reached.failure();
    if let Some(failure) = unreached
        .as_ref()
        .filter(|_| matches!(command, "stop" | "restart"))
    {
        bail!("{}\nNothing has changed.", failure.text);
    }

    let calls: Vec<ForwardedCommand> = reached.fleet.hosts.iter().map(call).collect();
    drop(reached);

    let mut outcome = report(unreached.map(Err).into_iter());
    if command == "logs" {
        return outcome.and(merge_logs(project, calls).await);
    }
    for call in calls {
        let result = run_piped(project, call, Stdio::null()).await;
        outcome = report([outcome, result].into_iter());
    }
    outcome
}

/// Connects to the servers that some arguments concern, or to `all`, and makes sure that they have
/// this project and no other of its name.
pub(super) async fn look(
    target: &Target,
    outline: &Outline,
    arguments: &Arguments,
    all: bool,
) -> Result<Reached, Failure> {
    let target = target.also_without(&arguments.without);
    let hosts = concerned(&target, &outline.hosts, arguments, all)?;
    let reached = Reached::look(&outline.identity.name, &outline.directory, &hosts).await?;

    let request = target.request(
        outline.identity.clone(),
        &outline.hosts,
        &Consent::default(),
    )?;
    let history = Snapshot::history(&reached.snapshots);
    check_project(&request, &history, &reached.snapshots).map_err(Failure::error)?;
    Ok(reached)
}

/// Returns the servers that a command concerns, of which there is at least one.
pub(super) fn concerned(
    target: &Target,
    hosts: &HostMap,
    arguments: &Arguments,
    all: bool,
) -> Result<Vec<String>, Failure> {
    let placed = hosts.services(|_| true);
    if let Some(unknown) = arguments.services().find(|name| !placed.contains(*name)) {
        bail!(
            "x-weave.hosts lists no service {}. It has: {}",
            quoted(unknown),
            join(&placed, " ")
        );
    }

    let mut concerned = target.hosts(hosts)?;
    if !all && !arguments.service_positions.is_empty() {
        concerned.retain(|host| {
            arguments
                .services()
                .any(|name| hosts.0[host].contains(name))
        });
    }
    if concerned.is_empty() {
        bail!(
            "--without leaves no server that runs {}.",
            join(arguments.services(), ", ")
        );
    }

    match &arguments.host {
        None => Ok(concerned),
        Some(name) => match line_of(hosts, name).filter(|host| concerned.contains(host)) {
            Some(host) => Ok(vec![host.clone()]),
            None => bail!(
                "--host must be one of {}, but is {}.",
                concerned.join(", "),
                quoted(name)
            ),
        },
    }
}

pub(super) fn call_for(host: &str, command: &str, arguments: &Arguments) -> ForwardedCommand {
    ForwardedCommand {
        host: host.to_owned(),
        verb: command.to_owned(),
        arguments: arguments.words.clone(),
        service_positions: arguments.service_positions.clone(),
        ..ForwardedCommand::default()
    }
}

/// Runs `exec` or `run` on one server of a fleet.
pub(super) async fn run_interactively(
    project: &str,
    fleet: Fleet,
    server: usize,
    mut call: ForwardedCommand,
    arguments: &Arguments,
) -> Outcome {
    // `-e NAME` means this machine's value.
    let names = arguments
        .option_values(["-e", "--env"])
        .into_iter()
        .filter(|name| !name.contains('='));
    let variables: BTreeMap<_, _> = names
        .filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?)))
        .collect();

    if !variables.is_empty() {
        let stashed = fleet.stash(server, variables).await;
        call.stashed = Some(stashed.map_err(|fault| failure!("{}: {}", call.host, fault.text))?);
    }
    drop(fleet);

    if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return run_piped(project, call, Stdio::inherit()).await;
    }

    let child = command_for(project, &call, TerminalUse::Session)?.spawn();
    wait_for(child.map_err(cannot_start)?).await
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
        bail!(
            "{}: {}",
            call.host,
            explain_end(&call.host, status.code()).text
        );
    }

    Ok((child, output))
}

/// The login has worked by now. So status 255 is the command's own, unless `ssh` says that it has lost
/// the connection.
async fn wait_for(mut child: Child) -> Outcome {
    exit_with(child.wait().await.map_err(cannot_start)?.code())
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

async fn run_piped(project: &str, mut call: ForwardedCommand, input: Stdio) -> Outcome {
    let (child, mut output) = start(project, &mut call, input).await?;

    let mut stdout = tokio::io::stdout();
    let copied = tokio::io::copy_buf(&mut output, &mut stdout).await;
    match copied.and(stdout.flush().await) {
        Ok(()) => wait_for(child).await,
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

    wait_for(child).await
}
