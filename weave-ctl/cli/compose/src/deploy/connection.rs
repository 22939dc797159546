//! Starts the agent on a server through the system's `ssh`, and talks to it.

use std::io;
use std::process::Stdio;

use serde::de::DeserializeOwned;
use tokio::io::BufReader;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;

use super::frames::{Frame, HEARTBEAT_INTERVAL, skip_to_greeting};
use super::protocol::{Request, Response};
use crate::host_map::short_name;
use crate::{Failure, Outcome};

/// Exit status of `ssh` if it cannot connect, or loses the connection.
const SSH_FAILED: i32 = 255;
/// Exit status of a shell that cannot find a program.
const NOT_FOUND: i32 = 127;
/// Number of frames that may wait for the network.
const QUEUE_LENGTH: usize = 4;

/// How `ssh` may use the user's terminal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TerminalUse {
    /// The remote command gets a terminal.
    Session,
    /// `ssh` may ask for a password, or whether to trust a key.
    Prompts,
    /// `ssh` neither asks nor complains, so that several can connect at once.
    Silent,
}

/// Returns the command that runs the agent on a server. No shell changes the `words`, which are a
/// project's name and Base64.
pub(super) fn agent_command(host: &str, words: &[&str], terminal: TerminalUse) -> Command {
    let agent = ["compose", "serve", "--"];

    if is_this_machine(host)
        && let Ok(program) = std::env::current_exe()
    {
        let mut command = Command::new(program);
        command.args(agent).args(words);
        return command;
    }

    let mut command = Command::new("ssh");
    command.args(match terminal {
        TerminalUse::Session => &["-qt"][..],
        TerminalUse::Prompts => &["-T"],
        TerminalUse::Silent => &["-qT", "-o", "BatchMode=yes"],
    });
    command.args(["-o", "ServerAliveInterval=15", "--", host, "weave-ctl"]);
    command.args(agent).args(words);

    command
}

/// Returns whether `host` is this machine's full or short hostname. A destination with a user or
/// another domain may be a different machine with the same short name, so it is reached through
/// `ssh`.
pub(super) fn is_this_machine(host: &str) -> bool {
    let Ok(hostname) = nix::unistd::gethostname() else {
        return false;
    };
    let hostname = hostname.to_string_lossy();

    host.eq_ignore_ascii_case(&hostname) || host.eq_ignore_ascii_case(short_name(&hostname))
}

pub(super) fn cannot_start(error: io::Error) -> Failure {
    failure!("Cannot run ssh: {error}. Install OpenSSH's client.")
}

/// Explains the exit status of an agent that has ended without an answer.
pub(super) fn explain_end(host: &str, status: Option<i32>) -> Failure {
    match status {
        Some(SSH_FAILED) | None => {
            failure!("{host}: the connection has failed. Check that 'ssh {host}' works.")
        }
        Some(NOT_FOUND) => failure!("{host}: weave is not installed there."),
        Some(_) => {
            failure!("{host}: weave has ended early. It must have the same version there as here.")
        }
    }
}

pub(super) fn is_ssh_failure(status: Option<i32>) -> bool {
    matches!(status, Some(SSH_FAILED) | None)
}

/// Connection to the agent on one server. Dropping it makes the agent exit.
pub(super) struct AgentConnection {
    pub host: String,
    child: Child,
    /// `None` once the connection is lost.
    requests: Option<mpsc::Sender<Frame>>,
    responses: BufReader<ChildStdout>,
}

impl AgentConnection {
    pub async fn open(host: &str, project: &str, terminal: TerminalUse) -> Result<Self, Failure> {
        let mut command = agent_command(host, &[project], terminal);
        if is_this_machine(host) {
            // Like a remote agent, this one should finish its step if the user presses Ctrl-C.
            command.process_group(0);
        }

        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = spawned.map_err(cannot_start)?;
        let (Some(input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            bail!("Cannot talk to ssh.");
        };

        let (requests, queued) = mpsc::channel(QUEUE_LENGTH);
        tokio::spawn(write_frames(queued, input));

        let mut connection = Self {
            host: host.to_owned(),
            child,
            requests: Some(requests),
            responses: BufReader::new(output),
        };

        match skip_to_greeting(&mut connection.responses).await {
            Ok(()) => Ok(connection),
            Err(_) => Err(connection.close().await),
        }
    }

    pub fn is_lost(&self) -> bool {
        self.requests.is_none()
    }

    /// Sends a request, and waits for its response. Meanwhile the agent reports on standard error.
    pub async fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Failure> {
        self.request(request).await?;
        self.response().await
    }

    pub async fn request(&mut self, request: &Request) -> Outcome {
        self.send(Frame::message(request).map_err(Failure::error)?)
            .await
    }

    pub async fn send(&mut self, frame: Frame) -> Outcome {
        match &self.requests {
            Some(requests) if requests.send(frame).await.is_ok() => Ok(()),
            _ => Err(self.close().await),
        }
    }

    pub async fn receive(&mut self) -> Result<Frame, Failure> {
        match Frame::read(&mut self.responses).await {
            Ok(frame) => Ok(frame),
            Err(_) => Err(self.close().await),
        }
    }

    pub async fn response<T: DeserializeOwned>(&mut self) -> Result<T, Failure> {
        let response = match self.receive().await? {
            Frame::Message(json) => serde_json::from_slice::<Response<T>>(&json).ok(),
            _ => None,
        };

        match response {
            Some(response) => response.map_err(|text| failure!("{}: {text}", self.host)),
            None => Err(self.close().await),
        }
    }

    /// Ends a connection that has failed, and returns the reason.
    async fn close(&mut self) -> Failure {
        // This closes the agent's input, which makes it exit.
        self.requests = None;
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the exit status says why the connection has failed"
        )]
        let _ = tokio::io::copy(&mut self.responses, &mut tokio::io::sink()).await;

        let status = self.child.wait().await.ok();
        explain_end(&self.host, status.and_then(|status| status.code()))
    }
}

/// Writes the queued frames, and heartbeats in between, so that the agent can tell a pause from a
/// dead link and release its lock.
async fn write_frames(mut queued: mpsc::Receiver<Frame>, mut input: ChildStdin) -> io::Result<()> {
    loop {
        match tokio::time::timeout(HEARTBEAT_INTERVAL, queued.recv()).await {
            Ok(Some(frame)) => frame.write(&mut input).await?,
            Ok(None) => return Ok(()),
            Err(_) => Frame::Heartbeat.write(&mut input).await?,
        }
    }
}
