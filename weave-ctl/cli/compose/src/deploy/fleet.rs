//! The real servers behind a command: connected, locked, and taking the planner's steps.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Instant;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use weave_client::output::{note, progress};
use weave_release::command::{Event, Fault, MadeImages, Servers};
use weave_release::snapshot::{Findings, Query, Snapshot, Survey};
use weave_release::step::{Action, Step};
use weave_release::tree::resolve;

use super::connection::{AgentConnection, CONNECT_TIMEOUT, TerminalUse};
use super::progress::Prominence;
use super::protocol::{LockMode, Opening, Request, VERSION};
use super::report;
use super::source::{self, Bundle};
use super::supply::{Archives, ImageSupplier, send_trees};
use crate::Failure;
use crate::project::join;

/// The servers, in the order of their names.
pub(super) struct Fleet {
    pub hosts: Vec<String>,
    connections: Vec<Mutex<AgentConnection>>,
    /// The project's directory on this machine.
    directory: PathBuf,
    pub bundle: Bundle,
    archives: Archives,
    /// Whether containers may have changed.
    pub has_begun: Cell<bool>,
}

/// The outcome of connecting to some servers.
pub(super) struct Reached {
    pub fleet: Fleet,
    pub snapshots: Vec<Snapshot>,
    /// The other servers, each with what has gone wrong.
    pub problems: BTreeMap<String, String>,
}

impl Reached {
    /// Connects to servers without locking them.
    pub async fn look(project: &str, directory: &Path, hosts: &[String]) -> Result<Self, Failure> {
        Self::open(project, directory, hosts, LockMode::None).await
    }

    /// Connects to all of some servers, and locks the project on them unless `is_dry_run`.
    pub async fn lock(
        project: &str,
        directory: &Path,
        hosts: &[String],
        is_dry_run: bool,
    ) -> Result<Self, Failure> {
        progress(&format!("Connecting to {}", join(hosts, ", ")));
        let lock = if is_dry_run {
            LockMode::None
        } else {
            LockMode::Try
        };
        let reached = Self::open(project, directory, hosts, lock).await?;

        reached.failure().map_or(Ok(reached), Err)
    }

    /// Returns the problems as one failure, if there are any.
    pub fn failure(&self) -> Option<Failure> {
        let problems = self
            .problems
            .iter()
            .map(|(host, problem)| (host.as_str(), problem.as_str()));

        (!self.problems.is_empty()).then(|| Failure::error(report::by_problem(problems)))
    }

    async fn open(
        project: &str,
        directory: &Path,
        hosts: &[String],
        lock: LockMode,
    ) -> Result<Self, Failure> {
        let mut problems = BTreeMap::new();
        let mut opened = Vec::new();
        for (host, attempt) in hosts.iter().zip(connect(project, hosts, lock).await) {
            match attempt {
                Ok(server) => opened.push(server),
                Err(failure) => drop(problems.insert(host.clone(), failure.text)),
            }
        }

        check_distinct(&opened)?;
        if problems.is_empty() && opened.iter().any(|(_, opening)| opening.is_busy) {
            note(&format!(
                "Waiting for another command that works on {project}"
            ));
            wait_for_locks(&mut opened).await?;
        }

        let (connections, openings): (Vec<_>, Vec<_>) = opened.into_iter().unzip();
        let hosts: Vec<String> = connections
            .iter()
            .map(|connection| connection.host.clone())
            .collect();
        let snapshots = hosts.iter().zip(openings).map(|(host, opening)| Snapshot {
            host: host.clone(),
            survey: opening.survey,
            ..Snapshot::default()
        });

        Ok(Self {
            snapshots: snapshots.collect(),
            fleet: Fleet {
                connections: connections.into_iter().map(Mutex::new).collect(),
                directory: directory.to_owned(),
                bundle: Bundle::default(),
                archives: Archives::default(),
                has_begun: Cell::new(false),
                hosts,
            },
            problems,
        })
    }
}

type Opened = (AgentConnection, Opening);

async fn connect(project: &str, hosts: &[String], lock: LockMode) -> Vec<Result<Opened, Failure>> {
    let attempt = async |host: &str, terminal| {
        let start = Instant::now();
        let mut connection = AgentConnection::open(host, project, terminal)
            .await
            .map_err(|failure| (failure, start.elapsed() < CONNECT_TIMEOUT))?;
        let opening = open(&mut connection, lock)
            .await
            .map_err(|failure| (failure, false))?;
        Ok::<_, (Failure, bool)>((connection, opening))
    };

    // Prompts of several servers at once could not be answered. Those that may need one take turns.
    let takes_turns = io::stdin().is_terminal() && hosts.len() > 1;
    let terminal = if takes_turns {
        TerminalUse::Silent
    } else {
        TerminalUse::Prompts
    };
    let mut attempts = join_all(hosts.iter().map(|host| attempt(host, terminal))).await;

    for (host, result) in hosts.iter().zip(&mut attempts) {
        if takes_turns
            && result
                .as_ref()
                .is_err_and(|(_, may_need_prompt)| *may_need_prompt)
        {
            *result = attempt(host, TerminalUse::Prompts).await;
        }
    }
    attempts
        .into_iter()
        .map(|result| result.map_err(|(failure, _)| failure))
        .collect()
}

async fn open(connection: &mut AgentConnection, lock: LockMode) -> Result<Opening, Failure> {
    let host = connection.host.clone();

    connection
        .call(&Request::Open {
            version: VERSION,
            host,
            lock,
        })
        .await
}

fn check_distinct(opened: &[Opened]) -> crate::Outcome {
    let mut hosts = BTreeMap::new();

    for (connection, opening) in opened {
        if let Some(other) = hosts.insert(&opening.survey.machine, &connection.host) {
            bail!(
                "{other} and {} are the same server. Give it one line in x-weave.hosts.",
                connection.host
            );
        }
    }
    Ok(())
}

/// Commands that wait take their locks in the same order, so two of them cannot deadlock.
async fn wait_for_locks(opened: &mut [Opened]) -> crate::Outcome {
    for (connection, _) in opened.iter_mut() {
        let unlocked = connection.call::<()>(&Request::Unlock).await;
        unlocked.map_err(|failure| failure!("{}: {}", connection.host, failure.text))?;
    }

    for (connection, opening) in opened {
        let reopened = open(connection, LockMode::Wait).await;
        *opening = reopened.map_err(|failure| failure!("{}: {}", connection.host, failure.text))?;
    }
    Ok(())
}

impl Fleet {
    async fn call<T: DeserializeOwned>(
        &self,
        server: usize,
        request: &Request,
    ) -> Result<T, Fault> {
        let result = self.connections[server].lock().await.call(request).await;

        self.attribute(server, result).await
    }

    async fn attribute<T>(&self, server: usize, result: Result<T, Failure>) -> Result<T, Fault> {
        let is_lost = self.connections[server].lock().await.is_lost();

        result.map_err(|failure| Fault {
            server: Some(server),
            text: failure.text,
            is_lost,
        })
    }

    /// Gives up the locks at once. The agents would take a moment to notice that the connections are closed.
    pub async fn unlock(&self) -> Result<(), Fault> {
        let servers = 0..self.connections.len();

        join_all(servers.map(async |server| self.call::<()>(server, &Request::Unlock).await))
            .await
            .into_iter()
            .collect()
    }

    /// Saves variables on a server, and returns the name of their file.
    pub async fn stash(
        &self,
        server: usize,
        variables: BTreeMap<String, String>,
    ) -> Result<String, Fault> {
        self.call(server, &Request::Stash(variables)).await
    }

    /// Takes any step but a supply.
    async fn take(&self, step: &Step, connection: &mut AgentConnection) -> crate::Outcome {
        if let Step::Stage { share, .. } = step {
            let trees = share.managed().flat_map(|(_, service)| service.trees());
            send_trees(connection, trees.cloned().collect(), &self.bundle.contents).await?;
        }

        connection
            .call(&Request::Apply(Box::new(step.clone())))
            .await
    }
}

/// Names as many services as fit into a line.
fn some_of<'a>(services: impl ExactSizeIterator<Item = &'a String>) -> String {
    const SHOWN: usize = 4;

    match services.len().saturating_sub(SHOWN) {
        0 | 1 => join(services, ", "),
        more => format!("{} and {more} more", join(services.take(SHOWN), ", ")),
    }
}

/// Says what a step does on a server.
fn title(step: &Step, host: &str) -> (String, Prominence) {
    let major = |text: String| (text, Prominence::Major);
    let minor = |text: &str| (format!("{text} {host}"), Prominence::Minor);

    match step {
        Step::Start { services, .. } => {
            major(format!("Starting {} on {host}", some_of(services.iter())))
        }
        Step::StartBeside { service, .. } => major(format!(
            "Starting {service} on {host} beside its old containers"
        )),
        Step::Down { .. } => major(format!("Removing containers on {host}")),
        Step::Stop(services) => minor(&format!("Stopping {} on", some_of(services.iter()))),
        Step::Await(services) => minor(&format!("Waiting for {} on", some_of(services.keys()))),
        Step::Drain(_) => minor("Draining old containers on"),
        Step::Hold(services) => minor(&format!(
            "Holding connections to {} on",
            some_of(services.keys())
        )),
        Step::HandOver(_) | Step::Inherit { .. } => {
            minor("Passing addresses on to new containers on")
        }
        Step::Pause(_) => minor("Giving clients time to return, before the replica on"),
        Step::Remove(_) => minor("Removing old containers on"),
        Step::Stage { .. } => minor("Sending the release to"),
        Step::WriteFiles(_) | Step::RestoreSnapshot(_) => minor("Writing files on"),
        Step::CreateNetworks { .. } | Step::RemoveNetworks(_) => minor("Changing networks on"),
        Step::Clean { .. } | Step::Forget | Step::RemoveVolumes(_) => minor("Cleaning up on"),
        _ => minor("Recording the release on"),
    }
}

impl Servers for Fleet {
    async fn survey(&self, server: usize) -> Result<Survey, Fault> {
        self.call(server, &Request::Survey).await
    }

    async fn inspect(&self, server: usize, query: &Query) -> Result<Findings, Fault> {
        let mut findings: Findings = self
            .call(server, &Request::Inspect(Box::new(query.clone())))
            .await?;

        let local = |path: &PathBuf| resolve(&self.directory, path);
        let ignored =
            source::ignored(query.ignored.iter().map(local)).map_err(|failure| Fault {
                server: None,
                text: failure.text,
                is_lost: false,
            })?;
        findings.ignored = query
            .ignored
            .iter()
            .map(|path| (path.clone(), ignored.contains(&local(path))))
            .collect();
        Ok(findings)
    }

    async fn apply(&self, action: &Action) -> Result<MadeImages, Fault> {
        let server = action.server;

        let result = if let Step::Supply(supply) = &action.step {
            let supplier = ImageSupplier {
                connections: &self.connections,
                archives: &self.archives,
                builds: &self.bundle.builds,
            };
            supplier.supply(server, supply).await
        } else {
            let (title, prominence) = title(&action.step, &self.hosts[server]);
            let mut connection = self.connections[server].lock().await;
            let taken = connection.show(&title, prominence, async |connection| {
                self.take(&action.step, connection).await
            });
            taken.await.map(|()| MadeImages::new())
        };
        self.attribute(server, result).await
    }

    fn announce(&self, event: Event<'_>) {
        match event {
            Event::Planned(plan) => report::show_plan(plan, &self.hosts, &self.bundle.withheld),
            Event::Begun => self.has_begun.set(true),
            Event::Returning(faults, number) => {
                note(&report::describe_faults(faults, &self.hosts));
                note(&format!(
                    "Returning to {}",
                    weave_release::ledger::Release::name(number)
                ));
            }
            Event::Untidy(faults) => note(&format!(
                "WARNING: {}\nThe next deployment completes the records there.",
                report::describe_faults(faults, &self.hosts)
            )),
        }
    }
}
