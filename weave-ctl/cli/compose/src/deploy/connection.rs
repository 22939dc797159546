//! Starts the agent on a host, through the system's `ssh`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;

use serde::de::DeserializeOwned;
use weave_client::output::note;
use weave_client::shell;

use super::protocol::{AgentRequest, HEARTBEAT_INTERVAL, RESPONSE_PREFIX, Response};
use crate::Failure;
use crate::host_map::short_name;

/// Exit status of `ssh` if it cannot connect, or loses the connection.
const SSH_FAILED: i32 = 255;
/// Exit status of a shell that cannot find a program.
const NOT_FOUND: i32 = 127;

/// Whether a remote command gets a terminal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TerminalMode {
    Allocate,
    Without,
}

/// Returns the command that runs the agent for a project on a host. With `arguments`, the agent
/// runs Compose once.
pub(super) fn agent_command(
    host: &str,
    project: &str,
    arguments: &[String],
    terminal: TerminalMode,
) -> Command {
    let mut words = vec!["compose", "agent", project, "--"];
    words.extend(arguments.iter().map(String::as_str));

    if is_this_machine(host)
        && let Ok(program) = std::env::current_exe()
    {
        let mut command = Command::new(program);
        command.args(words);
        return command;
    }

    let mut command = Command::new("ssh");
    command.arg(if terminal == TerminalMode::Allocate {
        "-qt"
    } else {
        "-T"
    });
    command.args(["-o", "ServerAliveInterval=15", "--", host, "weave-ctl"]);

    // `ssh` joins the arguments into one line for the remote shell, so they have to be quoted.
    command.args(words.into_iter().map(shell::quote_argument));

    command
}

/// Returns whether `host` is this machine's full or short hostname. A destination with a user or
/// another domain may be a different machine with the same short name, so it is reached through
/// `ssh`.
fn is_this_machine(host: &str) -> bool {
    let hostname = nix::unistd::gethostname().unwrap_or_default();
    let hostname = hostname.to_string_lossy();

    host.eq_ignore_ascii_case(&hostname) || host.eq_ignore_ascii_case(short_name(&hostname))
}

pub(super) fn cannot_start(error: std::io::Error) -> Failure {
    failure!("Cannot run ssh: {error}. Install OpenSSH's client.")
}

/// Returns an error if the exit status means that `ssh` itself failed, or `None` if the status came
/// from the remote command.
pub(super) fn connection_failure(host: &str, status: Option<i32>) -> Option<Failure> {
    match status {
        Some(SSH_FAILED) | None => Some(failure!(
            "{host}: the connection has failed. Check that 'ssh {host}' works."
        )),
        Some(_) => None,
    }
}

/// Connection to the agent on one host. Dropping it makes the agent exit.
pub(super) struct AgentConnection {
    pub host: String,
    child: Child,
    lines: Sender<String>,
    responses: BufReader<ChildStdout>,
}

impl AgentConnection {
    pub fn open(host: &str, project: &str) -> Result<Self, Failure> {
        let mut child = agent_command(host, project, &[], TerminalMode::Without)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(cannot_start)?;

        let (Some(mut input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            bail!("Cannot talk to ssh.");
        };

        let (lines, queued) = mpsc::channel::<String>();
        thread::spawn(move || {
            loop {
                let line = match queued.recv_timeout(HEARTBEAT_INTERVAL) {
                    Ok(line) => line,
                    Err(RecvTimeoutError::Timeout) => String::new(),
                    Err(RecvTimeoutError::Disconnected) => return,
                };

                if writeln!(input, "{line}").is_err() {
                    return;
                }
            }
        });

        Ok(Self {
            host: host.to_owned(),
            child,
            lines,
            responses: BufReader::new(output),
        })
    }

    /// Sends a request, and waits for its response. Meanwhile Compose's progress appears on
    /// standard error.
    pub fn call<T: DeserializeOwned>(&mut self, request: &AgentRequest) -> Result<T, Failure> {
        // A failed send can be ignored: if the connection has ended, the read below fails too.
        let _ = self
            .lines
            .send(serde_json::to_string(request).map_err(Failure::error)?);

        loop {
            let mut line = String::new();
            if !matches!(self.responses.read_line(&mut line), Ok(1..)) {
                return Err(self.explain_end());
            }

            let Some((_, json)) = line.split_once(RESPONSE_PREFIX) else {
                note(line.trim_end());
                continue;
            };

            return match serde_json::from_str::<Response<T>>(json) {
                Ok(response) => response.map_err(|text| failure!("{}: {text}", self.host)),
                Err(_) => Err(self.explain_end()),
            };
        }
    }

    fn explain_end(&mut self) -> Failure {
        // Dropping the sender closes the agent's input, which makes it exit.
        self.lines = mpsc::channel().0;
        let status = self.child.wait().ok().and_then(|status| status.code());

        if status == Some(NOT_FOUND) {
            return failure!("{}: weave is not installed there.", self.host);
        }

        connection_failure(&self.host, status).unwrap_or_else(|| {
            failure!(
                "{}: weave has ended early. It must have the same version there as here.",
                self.host
            )
        })
    }
}
