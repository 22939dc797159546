//! `weave compose up`: deploys a project to all its hosts.
//!
//! The command first locks and checks every host without changing anything. If all checks pass,
//! `Rollout` copies the files and starts or removes the services one step at a time.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_client::output::{note, out};

use super::checkout::Checkout;
use super::connection::AgentConnection;
use super::plan::{self, RolloutAction, RolloutProgress, RolloutStep};
use super::protocol::{AgentRequest, Deployment, HostPlan, VERSION};
use crate::project::join;
use crate::{Failure, Outcome, ProjectSelection, Services};

/// Pause between updating two replicas of a service. It shows that the first replica stays up, and
/// gives clients time to learn that it is back.
const REPLICA_PAUSE: Duration = Duration::from_secs(5);

/// Checks all hosts of a project, copies it to them, and starts its services. With `is_dry_run`,
/// only shows what would change.
///
/// `new_volumes` lists the services that the user allows to move or gain a replica, even though
/// their volumes stay behind.
///
/// # Errors
/// Stops at the first failure, and reports what was changed up to that point. Running the command
/// again completes the deployment.
pub fn up(selection: &ProjectSelection, new_volumes: &Services, is_dry_run: bool) -> Outcome {
    let checkout = Checkout::find(selection)?;

    let (connections, plans) = check(&checkout, new_volumes)
        .map_err(|failure| failure!("{}\nNothing has changed.", failure.text))?;

    for (connection, plan) in connections.iter().zip(&plans) {
        out(&format!("{}: {}\n", connection.host, plan::describe(plan)));
    }
    if is_dry_run {
        return Ok(());
    }

    let mut rollout = Rollout {
        connections,
        installed: BTreeSet::new(),
        progress: RolloutProgress::default(),
        changes: Vec::new(),
    };
    if let Err(failure) = rollout.run(&plans) {
        bail!(
            "{}\nDone so far: {}.\nOnce that is fixed, repeat this command to finish the deployment.",
            failure.text,
            rollout.summary()
        );
    }

    for stale in plan::stale_clients(&plans, &rollout.progress) {
        note(&format!(
            "NOTE: {} has another address now. Restart the clients that look a name up only once, as nginx does:\n  \
             {} restart {}",
            stale.server,
            selection.command(),
            join(&stale.clients, " ")
        ));
    }

    out(&format!("{} is up.\n", checkout.name));
    Ok(())
}

/// Locks the project on all hosts, and has each host validate it and report its plan.
fn check(
    checkout: &Checkout,
    new_volumes: &Services,
) -> Result<(Vec<AgentConnection>, Vec<HostPlan>), Failure> {
    let selection = checkout.remote_selection()?;
    let upload = checkout.upload()?;

    // Every deployment locks the hosts in the same order, so two of them cannot deadlock.
    let mut connections = Vec::new();
    for host in checkout.hosts.0.keys() {
        note(&format!("Connecting to {host}"));

        let mut connection = AgentConnection::open(host, &checkout.name)?;
        connection.call::<()>(&AgentRequest::Lock { version: VERSION })?;
        connections.push(connection);
    }

    // Keep going after a failed check, so that the user sees the problems of all hosts at once.
    let mut plans = Vec::new();
    let mut problems = Vec::new();

    for connection in &mut connections {
        let deployment = Deployment {
            host: connection.host.clone(),
            selection: selection.clone(),
            new_volumes: new_volumes.clone(),
            upload: upload.clone(),
        };

        match connection.call::<HostPlan>(&AgentRequest::Check(Box::new(deployment))) {
            Ok(plan) => {
                for warning in &plan.warnings {
                    note(&format!("WARNING: {}: {warning}", connection.host));
                }
                plans.push(plan);
            }
            Err(failure) => problems.push(failure.text),
        }
    }

    if !problems.is_empty() {
        bail!("{}", plan::merge_problems(&problems));
    }

    Ok((connections, plans))
}

/// The part of a deployment that changes the hosts.
struct Rollout {
    connections: Vec<AgentConnection>,
    /// Indexes into `connections` of the hosts that have already received the new files.
    installed: BTreeSet<usize>,
    progress: RolloutProgress,
    /// Descriptions of the finished changes.
    changes: Vec<String>,
}

impl Rollout {
    fn run(&mut self, plans: &[HostPlan]) -> Outcome {
        for (connection, plan) in self.connections.iter_mut().zip(plans) {
            if plan.has_outdated_networks {
                connection.call::<()>(&AgentRequest::RemoveNetworks)?;
            }
        }

        let steps = plan::steps(plans);
        for (position, step) in steps.iter().enumerate() {
            // Running containers see new files at once, so a host gets them as late as possible.
            self.install(step.host, &plans[step.host])?;

            let mut later = steps.iter().skip(position + 1);
            let interrupts_replica = later.any(|next| {
                next.service == step.service
                    && plans[next.host].addresses.contains_key(&next.service)
            });
            let probation = if interrupts_replica {
                REPLICA_PAUSE
            } else {
                Duration::ZERO
            };

            self.take(step, probation)?;
        }

        for (host, plan) in plans.iter().enumerate() {
            self.install(host, plan)?;
        }

        Ok(())
    }

    /// Copies the project to a host, unless it was already copied during this rollout.
    fn install(&mut self, host: usize, plan: &HostPlan) -> Outcome {
        if !self.installed.insert(host) {
            return Ok(());
        }

        let connection = &mut self.connections[host];
        connection.call::<()>(&AgentRequest::Install)?;

        if plan.changed_files > 0 {
            self.changes
                .push(format!("copied files to {}", connection.host));
        }

        Ok(())
    }

    fn take(&mut self, step: &RolloutStep, probation: Duration) -> Outcome {
        let connection = &mut self.connections[step.host];
        let service = step.service.clone();
        let place = format!("{service} on {}", connection.host);

        match step.action {
            RolloutAction::Remove => {
                note(&format!("Removing {place}"));
                connection.call::<()>(&AgentRequest::Remove { service })?;

                self.changes.push(format!("removed {place}"));
            }
            RolloutAction::Start => {
                note(&format!("Starting {place}"));

                if connection.call(&AgentRequest::Start { service })? {
                    self.progress.started.push(step.service.clone());
                    self.changes.push(format!("started {place}"));
                }
            }
            RolloutAction::Await => {
                let addresses: BTreeSet<String> =
                    connection.call(&AgentRequest::Await { service, probation })?;

                self.progress
                    .addresses
                    .entry(step.service.clone())
                    .or_default()
                    .extend(addresses);
            }
        }

        Ok(())
    }

    fn summary(&self) -> String {
        if self.changes.is_empty() {
            return "nothing before this step".to_owned();
        }

        self.changes.join(", ")
    }
}
