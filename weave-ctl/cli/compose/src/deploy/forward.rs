//! Forwards a Compose command, such as `logs` or `exec`, to the hosts that it concerns.
//!
//! `route` finds the service names among the arguments and builds one `HostCommand` for each host
//! that runs any of them. Depending on the command, these run one after the other, interactively,
//! or in parallel with merged output.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read};
use std::process::{Child, ExitStatus, Stdio};
use std::thread;

use weave_client::output::{note, try_out};

use super::checkout::Checkout;
use super::connection::{TerminalMode, agent_command, cannot_start, connection_failure};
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

/// Runs `docker compose COMMAND ARGUMENTS…` on the hosts of the services in the arguments, or on
/// all hosts if no service is named.
///
/// # Errors
/// If a host cannot be reached, or if Compose fails, in which case its exit status is passed on.
/// The command is still run on the remaining hosts.
pub fn forward(selection: &ProjectSelection, command: &str, arguments: &[String]) -> Outcome {
    let checkout = Checkout::find(selection)?;
    let calls = route(&checkout.hosts, command, arguments)?;

    match command {
        "logs" => merge_logs(&checkout.name, &calls),
        "exec" | "run" => calls
            .iter()
            .take(1)
            .try_for_each(|call| run_interactively(&checkout.name, call)),
        _ => run_in_turn(&checkout.name, &calls),
    }
}

/// Command for one host.
#[derive(Debug, PartialEq, Eq)]
struct HostCommand {
    host: String,
    /// Compose's command, and its arguments.
    words: Vec<String>,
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
fn service_positions(command: &str, arguments: &[String]) -> Vec<usize> {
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

/// Builds the command for each host, keeping only the names of the services that run there.
fn route(
    hosts: &HostMap,
    command: &str,
    arguments: &[String],
) -> Result<Vec<HostCommand>, Failure> {
    let positions = service_positions(command, arguments);
    let placed = hosts.services(|_| true);

    if let Some(unknown) = positions
        .iter()
        .map(|at| &arguments[*at])
        .find(|name| !placed.contains(*name))
    {
        bail!(
            "No line of x-weave.hosts has {}, as a service with a profile needs too. They have: {}",
            quoted(unknown),
            join(&placed, " ")
        );
    }

    let mut calls = Vec::new();
    for (host, services) in &hosts.0 {
        let mut words = vec![command.to_owned()];
        let mut is_concerned = positions.is_empty();

        for (position, argument) in arguments.iter().enumerate() {
            if !positions.contains(&position) {
                words.push(argument.clone());
            } else if services.contains(argument) || ends_containers(command) {
                words.push(argument.clone());
                is_concerned = true;
            }
        }

        if is_concerned {
            let host = host.clone();
            calls.push(HostCommand { host, words });
        }
    }

    Ok(calls)
}

fn outcome(host: &str, status: io::Result<ExitStatus>) -> Outcome {
    let code = status.map_err(cannot_start)?.code();

    match connection_failure(host, code) {
        Some(failure) => Err(failure),
        None => exit_with(code),
    }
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

fn run_interactively(project: &str, call: &HostCommand) -> Outcome {
    let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    let terminal = if has_terminal {
        TerminalMode::Allocate
    } else {
        TerminalMode::Without
    };

    outcome(
        &call.host,
        agent_command(&call.host, project, &call.words, terminal).status(),
    )
}

fn run_in_turn(project: &str, calls: &[HostCommand]) -> Outcome {
    report(calls.iter().map(|call| {
        note(&format!("{}:", call.host));

        let mut command = agent_command(&call.host, project, &call.words, TerminalMode::Without);
        outcome(&call.host, command.stdin(Stdio::null()).status())
    }))
}

fn merge_logs(project: &str, calls: &[HostCommand]) -> Outcome {
    let width = calls
        .iter()
        .map(|call| short_name(&call.host).len())
        .max()
        .unwrap_or_default();

    thread::scope(|scope| {
        let mut threads = Vec::new();
        for call in calls {
            threads
                .push(scope.spawn(move || report([follow_logs(project, call, width)].into_iter())));
        }

        report(
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap_or(Err(Failure::silent(1)))),
        )
    })
}

/// Prints the logs of one host, with its name in a column of this width.
fn follow_logs(project: &str, call: &HostCommand, width: usize) -> Outcome {
    let mut child: Child = agent_command(&call.host, project, &call.words, TerminalMode::Without)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(cannot_start)?;

    // Keep the agent's input open. The kernel closes it however this process exits, and the agent
    // then stops Compose.
    let _input = child.stdin.take();

    let prefix = format!("{:width$}  ", short_name(&call.host));
    let is_read = child
        .stdout
        .take()
        .is_none_or(|output| copy_lines(output, &prefix).is_ok());

    // Whoever reads our output has closed the pipe, as `head` does, so stop following.
    if !is_read {
        let _ = child.kill();
        let _ = child.wait();
        return Ok(());
    }

    outcome(&call.host, child.wait())
}

fn copy_lines(output: impl Read, prefix: &str) -> io::Result<()> {
    for line in BufReader::new(output).split(b'\n') {
        try_out(&log_line(prefix, &line?))?;
    }

    Ok(())
}

/// Returns a line of Compose's log with a prefix, and with its line feed.
fn log_line(prefix: &str, line: &[u8]) -> String {
    // Compose 2.26 starts each line with the control sequence that erases a terminal's line, even
    // in a pipe. Our output would show that as an escape.
    let line = line.strip_prefix(b"\x1b[2K").unwrap_or(line);

    format!("{prefix}{}\n", String::from_utf8_lossy(line))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_are_the_same_with_each_release_of_compose() {
        for line in ["db-1  | ready", "\x1b[2Kdb-1  | ready"] {
            assert_eq!(log_line("h1  ", line.as_bytes()), "h1  db-1  | ready\n");
        }
    }

    fn routed(line: &str) -> Result<String, Failure> {
        let hosts = HostMap::parse("x-weave: {hosts: {a: [web], b: [db, web]}}")?.unwrap();
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let calls = route(&hosts, &words[0], &words[1..])?;

        let texts: Vec<String> = calls
            .iter()
            .map(|call| format!("{}: {}", call.host, call.words.join(" ")))
            .collect();
        Ok(texts.join("; "))
    }

    #[test]
    fn each_host_gets_its_own_services() {
        for (line, expected) in [
            ("down -v", "a: down -v; b: down -v"),
            ("stop db", "a: stop db; b: stop db"),
            ("logs -t db", "b: logs -t db"),
            (
                "restart -t 5 db web",
                "a: restart -t 5 web; b: restart -t 5 db web",
            ),
            ("exec -u web db ping web", "b: exec -u web db ping web"),
        ] {
            assert_eq!(routed(line).unwrap(), expected);
        }

        assert!(routed("down -v bd").is_err());
    }
}
