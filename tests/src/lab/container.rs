//! Container on a virtual host.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::netns;
use crate::process::{self, BackgroundProcess, Output};

/// Container: a network namespace without a container engine.
#[derive(Debug, Clone)]
pub struct Container {
    netns: String,
}

impl Container {
    pub(super) fn new(netns: String) -> Self {
        Self { netns }
    }

    /// Name of the network namespace.
    pub fn netns(&self) -> &str {
        &self.netns
    }

    /// Returns the container's identifier in commands of `weave-ctl`.
    pub fn id(&self) -> String {
        format!("netns:{}", self.netns)
    }

    /// Returns a command that will run in the container.
    ///
    /// # Errors
    /// If the network namespace does not exist.
    pub fn command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new(program);
        netns::enter(&mut command, &self.netns)?;
        Ok(command)
    }

    /// Runs a program in the container and waits until it ends.
    ///
    /// # Errors
    /// If the program cannot be started or exceeds its time limit. A non-zero exit status is not an
    /// error.
    pub fn exec(&self, args: &[&str]) -> Result<Output> {
        netns::run_in(&self.netns, args)
    }

    /// Starts a program in the container in the background.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn spawn(&self, args: &[&str]) -> Result<BackgroundProcess> {
        let (program, args) = args.split_first().context("no command given")?;
        BackgroundProcess::start(self.command(program)?.args(args))
    }

    /// Waits until `target` answers a ping.
    ///
    /// # Errors
    /// If `target` does not answer within a minute.
    pub fn wait_ping(&self, target: impl Into<IpAddr>) -> Result<()> {
        let target = target.into();
        process::wait_for(
            &format!("a ping response from {target}"),
            Duration::from_secs(60),
            || {
                self.exec(&["ping", "-n", "-c", "1", "-W", "1", &target.to_string()])?
                    .ok()
                    .map(Some)
            },
        )
        .map(drop)
    }

    /// Checks that `target` does not answer any of three pings.
    ///
    /// # Errors
    /// If `target` answers.
    pub fn no_ping(&self, target: impl Into<IpAddr>) -> Result<()> {
        let output = self.exec(&[
            "ping",
            "-n",
            "-c",
            "3",
            "-i",
            "0.2",
            "-W",
            "1",
            &target.into().to_string(),
        ])?;
        ensure!(!output.success(), "unexpected ping response: {output}");
        Ok(())
    }
}
