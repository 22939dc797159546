//! Starts and removes the containers of one service on this host.

use std::collections::BTreeSet;
use std::io;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::process::Command;
use weave_client::output::note;

use crate::engine::{self, ContainerState, ServiceContainer};
use crate::{Failure, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which the user is told what a deployment waits for.
const NOTICE_AFTER: Duration = Duration::from_secs(2);
/// Time in seconds that a container without a health check must stay up to count as ready. Most
/// misconfigured containers exit sooner.
const MIN_UPTIME: f64 = 1.0;

/// Service on this host.
pub(super) struct LocalService<'a> {
    pub project: &'a str,
    pub name: &'a str,
}

/// State that a service must reach before the services that depend on it can start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceGoal {
    /// Running, and healthy if it has a health check.
    Ready,
    /// Ended with status 0, like a migration.
    Completed,
}

impl LocalService<'_> {
    /// Runs the Compose command that starts the service. Returns whether any container was created
    /// or started.
    pub async fn start(&self, command: &[String]) -> Result<bool, Failure> {
        let mut before = self.containers().await?;
        before.retain(|container| container.state.is_running());

        run(command, io::stderr().into()).await?;

        let after = self.containers().await?;
        Ok(after
            .iter()
            .any(|new| before.iter().all(|old| old.id != new.id)))
    }

    /// Waits until the containers reach `goal`, and checks that they don't restart during
    /// `probation`. Returns their addresses.
    pub async fn await_goal(
        &self,
        goal: ServiceGoal,
        probation: Duration,
    ) -> Result<BTreeSet<String>, Failure> {
        let containers = self.wait_for(goal).await?;

        if goal == ServiceGoal::Ready {
            tokio::time::sleep(probation).await;
            self.check_no_restart(&containers, &self.wait_for(goal).await?)?;
        }

        Ok(addresses(&containers))
    }

    async fn wait_for(&self, goal: ServiceGoal) -> Result<Vec<ServiceContainer>, Failure> {
        let mut notice_at = Some(Instant::now() + NOTICE_AFTER);

        loop {
            if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
                note(&format!("Waiting for {}", self.name));
            }

            let containers = self.containers().await?;

            let mut is_done = true;
            for container in &containers {
                is_done &= self.has_reached(container, goal)?;
            }
            if is_done {
                return Ok(containers);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn check_no_restart(
        &self,
        earlier: &[ServiceContainer],
        later: &[ServiceContainer],
    ) -> Outcome {
        for container in later {
            if earlier
                .iter()
                .any(|old| old.id == container.id && old.restarts != container.restarts)
            {
                return Err(self.failure(container, "keeps restarting"));
            }
        }

        Ok(())
    }

    fn failure(&self, container: &ServiceContainer, problem: &str) -> Failure {
        failure!(
            "{} {problem}. See 'weave compose logs {}'.",
            container.name,
            self.name
        )
    }

    /// Returns whether the container has reached the goal, and fails if it never will.
    fn has_reached(
        &self,
        container: &ServiceContainer,
        goal: ServiceGoal,
    ) -> Result<bool, Failure> {
        let problem = match container.state {
            ContainerState::Exited(0) => return Ok(true),
            ContainerState::Starting => return Ok(false),
            ContainerState::Healthy => return Ok(goal == ServiceGoal::Ready),
            ContainerState::Running => {
                return Ok(goal == ServiceGoal::Ready && container.uptime >= MIN_UPTIME);
            }
            ContainerState::Exited(status) => format!("has exited with status {status}"),
            ContainerState::Unhealthy => "is unhealthy".to_owned(),
            ContainerState::Restarting => "keeps restarting".to_owned(),
            ContainerState::Idle => "is not running".to_owned(),
        };

        Err(self.failure(container, &problem))
    }

    /// Removes the service's containers, but not their volumes. This calls Docker directly, because
    /// Compose may no longer know the service.
    pub async fn remove(&self) -> Outcome {
        for container in self.containers().await? {
            for verb in ["stop", "rm"] {
                run(
                    &["docker", verb, &container.name].map(str::to_owned),
                    Stdio::null(),
                )
                .await?;
            }
        }

        Ok(())
    }

    async fn containers(&self) -> Result<Vec<ServiceContainer>, Failure> {
        let mut containers = engine::containers(self.project).await?;
        containers.retain(|container| container.service == self.name);

        Ok(containers)
    }
}

pub(super) fn addresses(containers: &[ServiceContainer]) -> BTreeSet<String> {
    containers
        .iter()
        .flat_map(|container| container.addresses.clone())
        .collect()
}

/// Runs a program with its standard output redirected, because the agent's own standard output
/// carries the responses.
async fn run(words: &[String], output: Stdio) -> Outcome {
    let Some((program, arguments)) = words.split_first() else {
        return Ok(());
    };

    let status = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output)
        .status()
        .await
        .map_err(|error| failure!("Cannot run {program}: {error}"))?;

    if !status.success() {
        bail!("'{}' has failed.", words.join(" "));
    }

    Ok(())
}
