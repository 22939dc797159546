//! Waits for containers to become ready, and says why they have not.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Agent;
use super::process::{docker, run_with};
use crate::deploy::health::{Observation, Verdict, judge};
use crate::engine::{ContainerState, ServiceContainer};
use crate::project::{Services, join};
use crate::{Failure, Outcome};

/// Bounds of the time between two looks at the containers, which grows with the wait.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(50);
const LONGEST_INTERVAL: Duration = Duration::from_secs(1);
/// Time until the first report on a wait, and between later ones.
const FIRST_REPORT: Duration = Duration::from_secs(3);
const REPORT_INTERVAL: Duration = Duration::from_secs(20);
/// Number of a failed container's last lines that are shown.
const LOG_LINES: &str = "20";

impl Agent<'_> {
    /// Waits until the target's containers of some services are ready, all at the same time.
    pub(super) async fn await_ready(&mut self, services: &Services, pause: Duration) -> Outcome {
        let start = Instant::now();
        let mut next_report = FIRST_REPORT;
        let mut initial_restarts = BTreeMap::new();

        loop {
            let mut containers = self.containers_of(services).await?;
            containers.retain(|container| self.is_up_to_date(container));

            if let Some(name) = services.iter().find(|name| {
                containers
                    .iter()
                    .all(|container| container.service != **name)
            }) {
                bail!("{name} has no container.");
            }

            let mut undecided = Services::new();
            for container in &containers {
                let initial = *initial_restarts
                    .entry(container.id.clone())
                    .or_insert(container.restarts);
                let seen = Observation {
                    elapsed: start.elapsed(),
                    restarts: container.restarts.saturating_sub(initial),
                };

                match judge(container, self.lifetime(&container.service), pause, seen) {
                    Verdict::Ready => {}
                    Verdict::Undecided if self.failed.contains(&container.id) => {
                        bail!("{} has failed.", container.service)
                    }
                    Verdict::Undecided => drop(undecided.insert(container.service.clone())),
                    Verdict::Failed(problem) => {
                        self.failed.insert(container.id.clone());
                        bail!(
                            "{} {problem}.{}",
                            container.service,
                            last_lines(container).await
                        );
                    }
                }
            }

            if undecided.is_empty() {
                return Ok(());
            }
            if start.elapsed() >= next_report {
                self.say(&format!("Waiting for {}", join(&undecided, ", ")));
                next_report += REPORT_INTERVAL;
            }
            tokio::time::sleep((start.elapsed() / 20).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL))
                .await;
        }
    }

    /// Lets the user know that some services are still starting, for as long as `work` takes.
    pub(super) async fn while_reporting(
        &self,
        services: &Services,
        work: impl Future<Output = Outcome>,
    ) -> Outcome {
        let reports = async {
            loop {
                tokio::time::sleep(REPORT_INTERVAL / 2).await;
                self.say(&format!("Still starting {}", join(services, ", ")));
            }
        };

        tokio::select! {
            outcome = work => outcome,
            never = reports => never,
        }
    }

    /// Adds the output of the containers that may have made Compose fail.
    pub(super) async fn with_last_lines(
        &self,
        mut failure: Failure,
        services: &Services,
    ) -> Failure {
        let Ok(containers) = self.containers_of(services).await else {
            return failure;
        };

        for container in containers {
            let has_failed = matches!(
                container.state,
                ContainerState::Exited(1..)
                    | ContainerState::Unhealthy
                    | ContainerState::Restarting
            );

            if has_failed && self.is_up_to_date(&container) {
                failure.text += &last_lines(&container).await;
            }
        }

        failure
    }
}

/// Quotes the end of a container's log, and its last health check. Each line follows a line feed.
async fn last_lines(container: &ServiceContainer) -> String {
    let mut lines: Vec<String> = Vec::new();
    let read = run_with(
        docker(["logs", "--tail", LOG_LINES, &container.id]),
        |line| lines.push(format!("\n> {line}")),
    )
    .await;

    // A container that keeps restarting repeats itself.
    lines.dedup();
    let log = lines.concat();

    let mut text = match read {
        Ok(()) if log.is_empty() => format!("\n{} has printed nothing.", container.service),
        _ => format!("\nThe last lines of {}:{log}", container.service),
    };

    if container.state == ContainerState::Unhealthy && !container.check_output.trim().is_empty() {
        text += "\nIts health check says:";
        let lines = container.check_output.trim().lines().take(5);
        text.extend(
            lines.map(|line| format!("\n> {}", weave_client::output::plain(line.as_bytes()))),
        );
    }
    text
}
