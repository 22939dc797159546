//! All servers of a project, connected and locked.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use weave_client::output::{note, progress};

use super::connection::{AgentConnection, TerminalUse};
use super::ledger::{FORMAT, Ledger};
use super::protocol::{Opening, Request, Survey, VERSION};
use crate::project::join;
use crate::{Failure, Outcome};

pub(super) struct Server {
    pub connection: AgentConnection,
    /// State before this command has changed anything.
    pub survey: Survey,
}

impl Server {
    pub fn host(&self) -> &str {
        &self.connection.host
    }
}

/// The servers, in the order of their names. Other modules refer to one by its index.
pub(super) struct Servers {
    pub all: Vec<Server>,
    /// The latest of the servers' ledgers, with this command's changes.
    pub ledger: Ledger,
}

impl Servers {
    pub async fn open(project: &str, hosts: &[String]) -> Result<Self, Failure> {
        progress(&format!("Connecting to {}", join(hosts, ", ")));

        let mut connections = connect(project, hosts).await?;
        let surveys = lock(project, &mut connections).await?;

        let ledgers = surveys.iter().map(|survey| &survey.ledger);
        let ledger = ledgers
            .max_by_key(|ledger| ledger.sequence)
            .cloned()
            .unwrap_or_default();

        let all = connections.into_iter().zip(surveys);
        Ok(Self {
            all: all
                .map(|(connection, survey)| Server { connection, survey })
                .collect(),
            ledger,
        })
    }

    /// Works on all servers at once. Each finishes even if another fails, and all problems are
    /// reported together.
    pub async fn each<T>(
        &mut self,
        work: impl AsyncFn(usize, &mut Server) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let servers = self.all.iter_mut().enumerate();

        gather(join_all(servers.map(|(index, server)| work(index, server))).await)
    }

    /// Sends each server its request.
    pub async fn ask<T: DeserializeOwned>(
        &mut self,
        request: impl Fn(usize) -> Request,
    ) -> Result<Vec<T>, Failure> {
        self.each(async |index, server| server.connection.call(&request(index)).await)
            .await
    }

    /// Sends a request without a result to the servers for which there is one.
    pub async fn tell(&mut self, request: impl Fn(usize) -> Option<Request>) -> Outcome {
        let told = self.each(async |index, server| match request(index) {
            Some(request) => server.connection.call(&request).await,
            None => Ok(()),
        });

        told.await.map(drop)
    }

    /// Returns the ledger for saving, as a copy that supersedes all earlier ones.
    pub fn next_ledger(&mut self) -> Ledger {
        self.ledger.format = FORMAT;
        self.ledger.sequence += 1;

        self.ledger.clone()
    }

    /// Saves the ledger on all servers.
    pub async fn record(&mut self) -> Outcome {
        let ledger = self.next_ledger();

        self.tell(|_| Some(Request::Record(ledger.clone()))).await
    }
}

async fn connect(project: &str, hosts: &[String]) -> Result<Vec<AgentConnection>, Failure> {
    // Prompts of several servers at once could not be answered. Those that need one take turns.
    let has_terminal = io::stdin().is_terminal() && hosts.len() > 1;
    let terminal = if has_terminal {
        TerminalUse::Silent
    } else {
        TerminalUse::Prompts
    };

    let mut attempts = join_all(
        hosts
            .iter()
            .map(|host| AgentConnection::open(host, project, terminal)),
    )
    .await;
    for (host, attempt) in hosts.iter().zip(&mut attempts) {
        if has_terminal && attempt.is_err() {
            *attempt = AgentConnection::open(host, project, TerminalUse::Prompts).await;
        }
    }

    gather(attempts)
}

async fn lock(project: &str, connections: &mut [AgentConnection]) -> Result<Vec<Survey>, Failure> {
    let attempts = connections
        .iter_mut()
        .map(|connection| open(connection, false));
    let mut openings = gather(join_all(attempts).await)?;

    let mut hosts = BTreeMap::new();
    for (connection, opening) in connections.iter().zip(&openings) {
        let machine = match opening {
            Opening::Busy(machine) => machine,
            Opening::Open(survey) => &survey.machine,
        };

        if let Some(other) = hosts.insert(machine, &connection.host) {
            bail!(
                "{other} and {} are the same server. Give it one line in x-weave.hosts.",
                connection.host
            );
        }
    }

    // Commands that wait take their locks in the same order, so two of them cannot deadlock.
    if openings
        .iter()
        .any(|opening| matches!(opening, Opening::Busy(_)))
    {
        note(&format!(
            "Waiting for another command that works on {project}"
        ));

        for connection in connections.iter_mut() {
            connection.call::<()>(&Request::Unlock).await?;
        }
        for (connection, opening) in connections.iter_mut().zip(&mut openings) {
            *opening = open(connection, true).await?;
        }
    }

    let surveys = openings.into_iter().map(|opening| match opening {
        Opening::Open(survey) => Ok(*survey),
        Opening::Busy(_) => Err(failure!("Cannot lock {project}.")),
    });
    surveys.collect()
}

async fn open(connection: &mut AgentConnection, waits: bool) -> Result<Opening, Failure> {
    let host = connection.host.clone();

    connection
        .call(&Request::Open {
            version: VERSION,
            host,
            waits,
        })
        .await
}

/// Returns all values, or else all problems. One that several servers have is stated once.
fn gather<T>(results: Vec<Result<T, Failure>>) -> Result<Vec<T>, Failure> {
    let mut hosts_by_problem = BTreeMap::<&str, Vec<&str>>::new();

    for failure in results.iter().filter_map(|result| result.as_ref().err()) {
        let (host, problem) = failure
            .text
            .split_once(": ")
            .unwrap_or(("weave", &failure.text));
        hosts_by_problem.entry(problem).or_default().push(host);
    }

    let mut lines: Vec<String> = hosts_by_problem
        .into_iter()
        .map(|(problem, mut hosts)| {
            hosts.dedup();
            format!("{}: {problem}", hosts.join(", "))
        })
        .collect();
    lines.sort();

    if !lines.is_empty() {
        bail!("{}", lines.join("\n"));
    }
    results.into_iter().collect()
}
