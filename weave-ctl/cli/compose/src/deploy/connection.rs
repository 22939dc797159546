//! Starts the agent on a server through the system's `ssh`, and talks to it.

use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::{BufReader, DuplexStream};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};

use super::disk::is_this_machine;
use super::frames::{Frame, skip_to_greeting};
use super::link::Link;
use super::progress::{Activity, Prominence};
use super::protocol::{Request, Response};
use crate::{Failure, Outcome};

/// Exit status of `ssh` if it cannot connect, or loses the connection.
const SSH_FAILED: i32 = 255;
/// Exit status of a shell that cannot find a program.
const NOT_FOUND: i32 = 127;
/// Time in which a server's sshd must answer.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);
/// Time for a whole login at which nobody has to type. It ends the wait on a shared connection that is dead.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time in which `ssh` reports its exit status once its output has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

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
        TerminalUse::Session => &["-t", "-o", "LogLevel=ERROR", "-o", "ServerAliveInterval=15"][..],
        TerminalUse::Prompts => &["-T", "-o", "ServerAliveInterval=2"],
        TerminalUse::Silent => &["-qT", "-o", "ServerAliveInterval=2", "-o", "BatchMode=yes"],
    });
    command
        .arg("-o")
        .arg(format!("ConnectTimeout={}", CONNECT_TIMEOUT.as_secs()));
    command
        .args(["-o", "ServerAliveCountMax=4", "--", host, "weave-ctl"])
        .args(agent)
        .args(words);

    command
}

pub(super) fn cannot_start(error: io::Error) -> Failure {
    failure!("Cannot run ssh: {error}. Install OpenSSH's client.")
}

/// Explains the exit status of an agent that has ended without an answer.
pub(super) fn explain_end(host: &str, status: Option<i32>) -> Failure {
    match status {
        Some(SSH_FAILED) | None => failure!(
            "The connection has failed. Check that 'ssh {host}' works, or leave that server out with '--without {host}'."
        ),
        Some(NOT_FOUND) => failure!("weave is not installed there."),
        Some(_) => failure!(
            "weave has ended early there, as it does if this machine is silent for a few seconds. If that happens again, check that it has the same version there as here."
        ),
    }
}

/// Connection to the agent on one server. Dropping it makes the agent exit. Its failures don't name the server.
pub(super) struct AgentConnection {
    pub host: String,
    child: Child,
    /// Why there is none, once the connection is lost.
    link: Result<Link, Failure>,
    /// Shows the agent's reports.
    pub activity: Activity,
}

impl AgentConnection {
    pub async fn open(host: &str, project: &str, terminal: TerminalUse) -> Result<Self, Failure> {
        let mut command = agent_command(host, &[project], terminal);
        if is_this_machine(host) {
            // Like a remote agent, this one should end in its own time if the user presses Ctrl-C.
            command.process_group(0);
        }

        let ((their_input, input), (output, their_output)) = (
            io::pipe().map_err(cannot_start)?,
            io::pipe().map_err(cannot_start)?,
        );
        let child = command
            .stdin(their_input)
            .stdout(their_output)
            .spawn()
            .map_err(cannot_start)?;
        // The command holds the other ends of the pipes.
        drop(command);

        let may_prompt =
            terminal == TerminalUse::Prompts && io::IsTerminal::is_terminal(&io::stdin());
        let link = Link::spawn(async move || {
            let mut output = BufReader::new(pipe::Receiver::from_owned_fd(output.into())?);
            let patience = if may_prompt {
                Duration::MAX
            } else {
                LOGIN_TIMEOUT
            };

            tokio::time::timeout(patience, skip_to_greeting(&mut output)).await??;
            Ok((output, pipe::Sender::from_owned_fd(input.into())?))
        });

        let mut connection = Self {
            host: host.to_owned(),
            child,
            link: Ok(link.map_err(Failure::error)?),
            activity: Activity::default(),
        };
        connection.receive().await?;
        Ok(connection)
    }

    pub fn is_lost(&self) -> bool {
        self.link.is_err()
    }

    /// Does some work on the server, and shows the user how that is getting on.
    pub async fn show<T>(
        &mut self,
        title: &str,
        prominence: Prominence,
        work: impl AsyncFnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let activity = Activity::default();
        self.activity = activity.clone();

        activity.show(title, prominence, work(self)).await
    }

    /// Connects a stream to the agent's end of a tunnel, until both have ended.
    pub async fn carry(&mut self, stream: DuplexStream) -> Outcome {
        if let Ok(link) = &mut self.link {
            link.carry(stream).await;
        }

        self.response().await
    }

    /// Sends a request, and waits for its response.
    pub async fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Failure> {
        self.request(request).await?;
        self.response().await
    }

    pub async fn request(&mut self, request: &Request) -> Outcome {
        self.send(Frame::message(request).map_err(Failure::error)?)
            .await
    }

    pub async fn send(&mut self, frame: Frame) -> Outcome {
        let link = self.link.as_ref().map_err(Failure::clone)?;

        if link.send(frame).await {
            Ok(())
        } else {
            Err(self.close().await)
        }
    }

    pub async fn receive(&mut self) -> Result<Frame, Failure> {
        loop {
            let link = self.link.as_mut().map_err(|failure| failure.clone())?;

            match link.receive().await {
                Some(Frame::Report(json)) => self.activity.report(
                    &self.host,
                    serde_json::from_slice(&json).map_err(Failure::error)?,
                ),
                Some(frame) => return Ok(frame),
                None => return Err(self.close().await),
            }
        }
    }

    pub async fn response<T: DeserializeOwned>(&mut self) -> Result<T, Failure> {
        let frame = self.receive().await?;
        self.response_in(frame).await
    }

    pub async fn response_in<T: DeserializeOwned>(&mut self, frame: Frame) -> Result<T, Failure> {
        let response = match frame {
            Frame::Message(json) => serde_json::from_slice::<Response<T>>(&json).ok(),
            _ => None,
        };

        match response {
            Some(response) => response.map_err(Failure::error),
            None => Err(self.close().await),
        }
    }

    /// Ends a connection that has failed, and returns the reason.
    async fn close(&mut self) -> Failure {
        // This closes the agent's input, which makes it exit.
        self.link = Err(Failure::silent(1));

        let status = match tokio::time::timeout(EXIT_TIMEOUT, self.child.wait()).await {
            Ok(status) => status.ok().and_then(|status| status.code()),
            Err(_) => self.child.kill().await.ok().and(None),
        };

        let failure = explain_end(&self.host, status);
        self.link = Err(failure.clone());
        failure
    }
}
