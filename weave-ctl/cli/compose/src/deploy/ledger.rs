//! The record of a project's releases, of which every server has a copy. No I/O.
//!
//! It says what ran where and where data lies, and holds no secret.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::data::DataRecord;
use crate::project::Services;

/// Version of the format of the ledger, and of the other files of a deployment on a server.
pub(super) const FORMAT: u32 = 1;
/// Number of releases that a server keeps, the current one included.
const KEPT_RELEASES: usize = 3;

/// Releases count from 1. Number 0 is what ran before the first of them.
pub(super) type ReleaseNumber = u64;
pub(super) const FORMER: ReleaseNumber = 0;

/// Peer name of a server, which stays the same if its SSH destination changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MachineId(pub String);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    pub format: u32,
    /// Grows with each change. Of copies that differ after an interruption, the highest counts.
    pub sequence: u64,
    /// Highest number that a release has had, even one that failed.
    pub last_number: ReleaseNumber,
    /// The oldest first. The last one is current.
    pub releases: Vec<Release>,
    /// Release that has begun, and was neither completed nor undone.
    pub pending: Option<Release>,
    /// Services that still have to restart because a dependency was replaced.
    pub owed_restarts: Services,
    pub data: BTreeSet<DataRecord>,
    /// Whether `down` has removed all containers.
    pub is_down: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Release {
    pub number: ReleaseNumber,
    /// Seconds since 1970.
    pub created: i64,
    pub origin: Option<Origin>,
    /// Names of the variables that had a value, and paths of the env files that existed.
    pub settings: BTreeSet<String>,
    pub servers: BTreeMap<MachineId, ServerRecord>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerRecord {
    /// Key in `x-weave.hosts`.
    pub host: String,
    pub services: Services,
}

/// Where a project's sources come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Origin {
    Repository {
        /// `None` in a shallow clone.
        first_commit: Option<String>,
        subdirectory: PathBuf,
    },
    Directory {
        machine: String,
        path: PathBuf,
    },
}

impl Origin {
    /// Returns whether two origins are known to be different projects.
    pub fn contradicts(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Repository {
                    first_commit,
                    subdirectory,
                },
                Self::Repository {
                    first_commit: other_commit,
                    subdirectory: other_subdirectory,
                },
            ) => {
                let commits = first_commit.as_ref().zip(other_commit.as_ref());
                subdirectory != other_subdirectory
                    || commits.is_some_and(|(one, other)| one != other)
            }
            (
                Self::Directory { machine, path },
                Self::Directory {
                    machine: other_machine,
                    path: other_path,
                },
            ) => machine == other_machine && path != other_path,
            _ => false,
        }
    }
}

impl Release {
    /// Returns the services of each server that has any.
    pub fn placement(&self) -> BTreeMap<&MachineId, &Services> {
        let servers = self
            .servers
            .iter()
            .map(|(machine, server)| (machine, &server.services));

        servers
            .filter(|(_, services)| !services.is_empty())
            .collect()
    }

    pub fn services(&self) -> Services {
        let servers = self.servers.values();

        servers
            .flat_map(|server| &server.services)
            .cloned()
            .collect()
    }
}

impl Ledger {
    pub fn current(&self) -> Option<&Release> {
        self.releases.last()
    }

    /// Returns the release to which `rollback` goes: the last that was complete before the latest.
    pub fn previous(&self) -> Option<&Release> {
        let later = usize::from(self.pending.is_none());

        self.releases.iter().rev().nth(later)
    }

    /// Returns the releases of which containers may exist.
    pub fn active(&self) -> impl Iterator<Item = &Release> {
        let releases = self.current().into_iter().chain(&self.pending);

        releases.filter(|_| !self.is_down)
    }

    /// Returns the numbers of the releases whose files and images are still needed.
    pub fn kept_numbers(&self) -> BTreeSet<ReleaseNumber> {
        let releases = self.releases.iter().chain(&self.pending);
        let former = self.releases.is_empty().then_some(FORMER);

        releases
            .map(|release| release.number)
            .chain(former)
            .collect()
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
    pub fn complete(&mut self, release: Release) {
        self.abandon();
        self.releases.retain(|other| other.number < release.number);
        self.releases.push(release);

        let surplus = self.releases.len().saturating_sub(KEPT_RELEASES);
        self.releases.drain(..surplus);
    }

    /// Notes that nothing is left of the pending release.
    pub fn abandon(&mut self) {
        self.pending = None;
        self.owed_restarts.clear();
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
    fn three_releases_are_kept_and_a_rollback_goes_to_the_last_complete_one() {
        let mut ledger = Ledger::default();
        assert_eq!(ledger.kept_numbers(), [FORMER].into());

        for number in 1..=4 {
            ledger.begin(&release(number));
            ledger.complete(release(number));
        }
        assert_eq!(ledger.kept_numbers(), [2, 3, 4].into());
        assert_eq!(ledger.previous(), Some(&release(3)));

        ledger.begin(&release(5));
        assert_eq!(ledger.previous(), Some(&release(4)));

        ledger.complete(release(3));
        assert_eq!(
            (ledger.kept_numbers(), ledger.last_number),
            ([2, 3].into(), 5)
        );
    }
}
