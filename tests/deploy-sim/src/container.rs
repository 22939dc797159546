//! A container, and how its program behaves over time.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use weave_release::container::{self, ContainerState, WritableMount};
use weave_release::step::Addresses;
use weave_release::tree::ContentHash;

use crate::config::{Config, DATA_TARGET, Flaw, NETWORK, Restart, Storage, TARGET_PORT};
use crate::project::Files;
use crate::registry::Artifact;
use crate::server::Server;

/// Seconds after which a program is ready, has done its job, or has crashed.
const START_TIME: u64 = 2;
const CHECK_PERIOD: u64 = 5;
const TERMINATED: i64 = 143;

/// Where on a server a container keeps its data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Volume(String),
    Directory(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    Created,
    StartedAt(u64),
    Ended(i64),
}

/// Who has made a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maker {
    Weave,
    PlainCompose,
    /// A tool that has copied another container's labels.
    Updater,
}

#[derive(Clone, Debug)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub service: String,
    pub number: u32,
    pub revision: Option<String>,
    pub maker: Maker,
    pub config: Config,
    pub image: Artifact,
    /// The files that its release has for its mounts.
    pub files: Files,
    /// Mounted directories of which it sees a snapshot, with the hashes of their trees.
    pub snapshots: Vec<(&'static str, ContentHash)>,
    pub place: Option<Place>,
    pub life: Life,
    pub is_unlisted: bool,
    pub is_attached: bool,
    /// The addresses that clients may have looked up.
    pub addresses: Addresses,
}

impl Container {
    #[must_use]
    pub fn state(&self, now: u64) -> ContainerState {
        let config = &self.config;
        let age = match self.life {
            Life::Created => return ContainerState::Created,
            Life::Ended(status) => return ContainerState::Exited(status),
            Life::StartedAt(start) => now - start,
        };

        match (config.flaw, config.has_health_check, config.restart) {
            (_, true, _) if age < START_TIME => ContainerState::Starting,
            _ if age < START_TIME => ContainerState::Running,

            (None, _, Restart::No) => ContainerState::Exited(0),
            (None, true, _) => ContainerState::Healthy,
            (None, false, _) => ContainerState::Running,

            (Some(Flaw::Hangs), true, _) if age < 3 * CHECK_PERIOD => ContainerState::Starting,
            (Some(Flaw::Hangs), true, _) => ContainerState::Unhealthy,
            (Some(_), _, Restart::No | Restart::Unspecified) => ContainerState::Exited(1),
            (Some(_), _, _) => ContainerState::Restarting,
        }
    }

    /// Returns whether its program runs, or is about to be started again.
    #[must_use]
    pub fn is_up(&self, now: u64) -> bool {
        !self.state(now).is_stopped()
    }

    /// Returns whether its program has started well, and still runs.
    #[must_use]
    pub fn is_well(&self, now: u64) -> bool {
        self.config.flaw.is_none() && self.is_up(now) && self.age(now) >= START_TIME
    }

    /// Returns whether clients get answers from it.
    #[must_use]
    pub fn serves(&self, now: u64) -> bool {
        self.is_well(now) && self.is_attached && !self.is_unlisted
    }

    fn age(&self, now: u64) -> u64 {
        match self.life {
            Life::StartedAt(start) => now - start,
            Life::Created | Life::Ended(_) => 0,
        }
    }

    pub(crate) fn stop(&mut self, now: u64) {
        self.life = match self.state(now) {
            ContainerState::Created => Life::Created,
            ContainerState::Exited(status) => Life::Ended(status),
            ContainerState::Restarting => Life::Ended(1),
            // Some programs handle the signal, and others die of it.
            _ if self.config.has_health_check => Life::Ended(0),
            _ => Life::Ended(TERMINATED),
        };
    }

    /// Returns what the engine shows of it.
    pub(crate) fn describe(&self, server: &Server, now: u64) -> container::Container {
        let state = self.state(now);
        let mount = self.place.as_ref().map(|place| match place {
            Place::Directory(path) => {
                WritableMount::Path(server.directories.project.join(PathBuf::from(path)))
            }
            Place::Volume(name) if self.config.storage == Some(Storage::Anonymous) => {
                WritableMount::Anonymous {
                    name: name.clone(),
                    target: DATA_TARGET.to_owned(),
                }
            }
            Place::Volume(name) => WritableMount::Volume(name.clone()),
        });
        let (uptime, restarts) = match state {
            ContainerState::Restarting => (0, self.age(now) / START_TIME),
            _ => (self.age(now), 0),
        };
        let mut trees = self.snapshots.iter();

        container::Container {
            override_files: Vec::new(),
            id: self.id.clone(),
            name: self.name.clone(),
            service: self.service.clone(),
            number: self.number,
            revision: self.revision.clone(),
            image_id: server.id_of(&self.image),
            image_name: if self.image.answers_to(&self.config.image) {
                self.config.image.clone()
            } else {
                "weave-release:kept".to_owned()
            },
            state,
            uptime: Duration::from_secs(uptime),
            restarts,
            check_period: (self.config.has_health_check)
                .then_some(Duration::from_secs(CHECK_PERIOD)),
            listening: BTreeSet::from_iter(self.is_well(now).then_some(TARGET_PORT)),
            is_unlisted: self.is_unlisted,
            has_lost_files: trees.any(|(_, tree)| !server.trees.contains_key(tree)),
            networks: BTreeSet::from_iter(self.is_attached.then(|| NETWORK.to_owned())),
            addresses: self.addresses.clone(),
            host_ports: Vec::from_iter(self.config.port.map(|port| port..=port)),
            mounts: Vec::from_iter(mount),
        }
    }
}
