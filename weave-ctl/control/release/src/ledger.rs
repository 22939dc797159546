//! The record of a project's releases, of which every server has a copy.
//!
//! It says what ran where and where data lies, and holds no secret.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Services;
use crate::data::{DataRecord, MachineId};
use crate::image::Image;
use crate::origin::{Commit, Origin};

/// Version of the format of the ledger, and of the other files of a deployment on a server.
pub const FORMAT: u32 = 1;
/// Number of releases that a server keeps, the current one included.
const KEPT_RELEASES: usize = 3;
const KEPT_LOG_ENTRIES: usize = 50;

/// Releases count from 1. Number 0 is what ran before the first of them.
pub type ReleaseNumber = u64;
pub const FORMER: ReleaseNumber = 0;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    pub format: u32,
    /// Grows with each change. Of copies that differ after an interruption, the highest counts.
    pub sequence: u64,
    /// Highest number that a release has had, even one that failed.
    pub last_number: ReleaseNumber,
    /// The oldest first. The last one is current.
    pub releases: Vec<Release>,
    /// Release to which the servers have begun to change, and that was neither completed nor undone.
    pub pending: Option<Release>,
    /// Services that the pending release stops, and that may have to start again.
    pub owed_restarts: Services,
    pub data: Vec<DataRecord>,
    /// Data that its service has left. It is out of date, but still no older image may open it.
    pub retired: Vec<DataRecord>,
    /// The records of the pending release's services. Each comes true when its container has run well.
    pub claims: Vec<DataRecord>,
    /// Images that `pull` has fetched for the next deployment, by architecture or platform.
    pub pulled: Vec<(String, Image)>,
    /// The oldest first.
    pub log: Vec<LogEntry>,
    /// Whether `down` has removed all containers.
    pub is_down: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Release {
    pub number: ReleaseNumber,
    /// Seconds since 1970.
    pub created: i64,
    /// Who has deployed it, as `USER@MACHINE`.
    pub user: String,
    pub origin: Option<Origin>,
    pub commit: Option<Commit>,
    /// Whether the project was given its name, rather than named after its directory.
    pub has_own_name: bool,
    /// Names of the variables that had a value, and paths of the env files that existed.
    pub settings: BTreeSet<String>,
    pub servers: BTreeMap<MachineId, ServerRecord>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// Key in `x-weave.hosts`.
    pub host: String,
    pub services: Services,
    /// Whether the server was left out when the others changed to this release.
    #[serde(default)]
    pub is_behind: bool,
}

/// A command that has changed containers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    pub number: ReleaseNumber,
    /// Seconds since 1970.
    pub time: i64,
    pub user: String,
    pub commit: Option<Commit>,
    pub verb: Verb,
    pub ending: Ending,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    Up,
    Rollback,
    Down,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ending {
    /// The command is still running, or was interrupted.
    Incomplete,
    Succeeded,
    Failed,
    /// It has failed, and what ran before was restored.
    Undone,
}

impl Release {
    /// Returns the services of each server that has any.
    #[must_use]
    pub fn placement(&self) -> BTreeMap<&MachineId, &Services> {
        let servers = self
            .servers
            .iter()
            .map(|(machine, server)| (machine, &server.services));

        servers
            .filter(|(_, services)| !services.is_empty())
            .collect()
    }

    #[must_use]
    pub fn services(&self) -> Services {
        self.servers
            .values()
            .flat_map(|server| &server.services)
            .cloned()
            .collect()
    }

    #[must_use]
    pub fn is_behind_on(&self, machine: &MachineId) -> bool {
        self.servers
            .get(machine)
            .is_some_and(|server| server.is_behind)
    }

    /// Returns how messages refer to the release with this number.
    #[must_use]
    pub fn name(number: ReleaseNumber) -> String {
        match number {
            FORMER => "what ran before".to_owned(),
            _ => format!("release {number}"),
        }
    }
}

impl Ledger {
    /// Returns the history that the copies of several servers tell.
    pub fn merge<'a>(copies: impl IntoIterator<Item = &'a Self> + Clone) -> Self {
        let latest = copies.clone().into_iter().max_by_key(|copy| copy.sequence);
        let mut merged = latest.cloned().unwrap_or_default();

        // Servers that were each deployed to without the other have both counted on.
        for copy in copies {
            merged.last_number = merged.last_number.max(copy.last_number);
        }

        if merged.log.is_empty() {
            let entries = merged.releases.iter().map(|release| LogEntry {
                number: release.number,
                time: release.created,
                user: release.user.clone(),
                commit: release.commit.clone(),
                verb: Verb::Up,
                ending: Ending::Succeeded,
            });
            merged.log = entries.collect();
        }
        merged
    }

    /// Returns a copy that supersedes this one, for a change.
    #[must_use]
    pub fn next(&self) -> Self {
        Self {
            format: FORMAT,
            sequence: self.sequence + 1,
            ..self.clone()
        }
    }

    #[must_use]
    pub fn current(&self) -> Option<&Release> {
        self.releases.last()
    }

    /// Returns the release that was last deployed, even if it was not completed.
    #[must_use]
    pub fn latest(&self) -> Option<&Release> {
        self.current().or(self.pending.as_ref())
    }

    #[must_use]
    pub fn kept(&self, number: ReleaseNumber) -> Option<&Release> {
        self.releases
            .iter()
            .find(|release| release.number == number)
    }

    /// Returns the number of the release to which `rollback` goes. That finishes an interrupted rollback,
    /// and undoes an interrupted deployment.
    #[must_use]
    pub fn previous(&self) -> Option<ReleaseNumber> {
        match &self.pending {
            Some(pending) => {
                let target = self.kept(pending.number).or(self.current());
                Some(target.map_or(FORMER, |release| release.number))
            }
            None => self
                .releases
                .iter()
                .rev()
                .nth(1)
                .map(|release| release.number),
        }
    }

    /// Returns the releases of which containers may exist.
    pub fn active(&self) -> impl Iterator<Item = &Release> {
        self.current()
            .into_iter()
            .chain(&self.pending)
            .filter(|_| !self.is_down)
    }

    /// Notes that containers are about to change. Servers of a release that was interrupted stay on
    /// record, because they may still run parts of it.
    pub fn begin(&mut self, release: &Release) {
        let mut pending = release.clone();
        for (machine, server) in self.pending.take().into_iter().flat_map(|old| old.servers) {
            let record = pending
                .servers
                .entry(machine)
                .or_insert_with(|| server.clone());
            record.services.extend(server.services);
        }

        self.last_number = self.last_number.max(release.number);
        self.pending = Some(pending);
        self.is_down = false;
    }

    /// Makes a release the current one, and forgets those that came after it.
    pub fn complete(&mut self, release: &Release) {
        self.abandon();
        self.releases.retain(|other| other.number < release.number);
        self.releases
            .extend((release.number != FORMER).then(|| release.clone()));

        let surplus = self.releases.len().saturating_sub(KEPT_RELEASES);
        self.releases.drain(..surplus);
    }

    /// Notes where data lies now, and retires the other records.
    pub fn set_data(&mut self, data: Vec<DataRecord>) {
        self.retired.append(&mut self.data);
        self.retired.retain(|old| {
            !old.place.is_anonymous() && !data.iter().any(|record| record.is_about(old))
        });
        self.data = data;
    }

    /// Notes that nothing is left of the pending release.
    pub fn abandon(&mut self) {
        self.pending = None;
        self.owed_restarts.clear();
        self.claims.clear();
    }

    pub fn add_to_log(&mut self, entry: LogEntry) {
        self.log.push(entry);

        let surplus = self.log.len().saturating_sub(KEPT_LOG_ENTRIES);
        self.log.drain(..surplus);
    }

    /// Notes how the latest command has ended.
    pub fn end_log_entry(&mut self, ending: Ending) {
        if let Some(entry) = self.log.last_mut() {
            entry.ending = ending;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn release(number: ReleaseNumber) -> Release {
        Release {
            number,
            ..Release::default()
        }
    }

    #[test]
    fn a_rollback_undoes_an_interrupted_deployment_and_finishes_an_interrupted_rollback() {
        let mut ledger = Ledger::default();
        assert_eq!(ledger.previous(), None);

        ledger.begin(&release(1));
        assert_eq!(ledger.previous(), Some(FORMER));

        for number in 1..=4 {
            ledger.complete(&release(number));
        }
        assert_eq!(ledger.releases, [2, 3, 4].map(release));
        assert_eq!(ledger.previous(), Some(3));

        ledger.begin(&release(5));
        assert_eq!(ledger.previous(), Some(4));

        ledger.begin(&release(2));
        assert_eq!(ledger.previous(), Some(2));

        ledger.complete(&release(2));
        assert_eq!((ledger.previous(), ledger.last_number), (None, 5));
    }
}
