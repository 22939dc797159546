//! Waits for containers to become ready, and says why they have not.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_release::container::ContainerState;
use weave_release::health::{Expectation, Observation, Verdict};

use super::context::Agent;
use super::process::docker;
use crate::Outcome;
use crate::deploy::process::run_with;
use crate::deploy::protocol::Report;
use crate::engine::{self, ServiceContainer};
use crate::project::{Services, join};

/// Bounds of the time between two looks at the containers, which grows with the wait.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(50);
const LONGEST_INTERVAL: Duration = Duration::from_secs(1);
/// Number of a failed container's last lines that are shown.
const LOG_LINES: &str = "20";

/// Waits until some services are ready, all at the same time.
pub(super) async fn await_ready(
    agent: &Agent<'_>,
    expectations: &BTreeMap<String, Expectation>,
) -> Outcome {
    let start = Instant::now();
    let mut failed = Services::new();
    let mut initial_restarts = BTreeMap::new();

    loop {
        let all =
            engine::containers_of(agent.project, |name| expectations.contains_key(name)).await?;
        let mut undecided = Services::new();

        for (name, expectation) in expectations {
            let mut containers = all
                .iter()
                .filter(|container| {
                    container.facts.service == *name && expectation.is_about(&container.facts)
                })
                .peekable();
            if containers.peek().is_none() {
                bail!("{name} has no container.");
            }

            for container in containers {
                let facts = if expectation.ports.is_empty() {
                    container.facts.clone()
                } else {
                    container.with_ports()
                };
                let initial = *initial_restarts
                    .entry(facts.id.clone())
                    .or_insert(facts.restarts);
                let seen = Observation {
                    elapsed: start.elapsed(),
                    restarts: facts.restarts.saturating_sub(initial),
                };

                match expectation.judge(&facts, seen) {
                    Verdict::Ready => {}
                    Verdict::Undecided => undecided.extend([name.clone()]),
                    Verdict::Failed(problem) if expectation.may_fail => {
                        if failed.insert(name.clone()) {
                            agent.say(&format!(
                                "WARNING: {name} {problem}. No service requires it."
                            ));
                        }
                    }
                    Verdict::Failed(problem) => {
                        bail!("{name} {problem}.{}", last_lines(container).await)
                    }
                }
            }
        }

        if undecided.is_empty() {
            return Ok(());
        }
        if undecided.len() < expectations.len() {
            agent
                .reporter
                .send(&Report::Status(format!("only {}", join(&undecided, ", "))));
        }
        tokio::time::sleep((start.elapsed() / 20).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL)).await;
    }
}

/// Quotes the end of a container's log, and its last health check. Each line follows a line feed.
async fn last_lines(container: &ServiceContainer) -> String {
    let mut lines: Vec<String> = Vec::new();
    let read = run_with(
        docker(["logs", "--tail", LOG_LINES, &container.facts.id]),
        0,
        |line| lines.push(format!("\n> {line}")),
    )
    .await;

    // A container that keeps restarting repeats itself.
    lines.dedup();
    let log = lines.concat();

    let mut text = match read {
        Ok(()) if log.is_empty() => format!("\n{} has printed nothing.", container.facts.service),
        _ => format!("\nThe last lines of {}:{log}", container.facts.service),
    };

    if container.facts.state == ContainerState::Unhealthy
        && !container.check_output.trim().is_empty()
    {
        text += "\nIts health check says:";
        let lines = container.check_output.trim().lines().take(5);
        text.extend(
            lines.map(|line| format!("\n> {}", weave_client::output::plain(line.as_bytes()))),
        );
    }
    text
}
