//! Where each service's data really is, which images have opened it, and who could know that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use weave_release::Services;
use weave_release::goal::Consent;

use super::Command;
use crate::container::{Container, Place};
use crate::invocation::Verb;
use crate::registry::Artifact;
use crate::server::{Commands, Reach, machine};
use crate::simulation::Outcome;
use crate::world::World;

/// A place on a server.
pub type Store = (usize, Place);

#[derive(Clone, Debug, Default)]
pub(super) struct DataHistory {
    pub lineages: BTreeMap<String, Lineage>,
    pub stores: BTreeMap<Store, Openings>,
}

/// Where one service's data is.
#[derive(Clone, Debug, Default)]
pub(super) struct Lineage {
    /// The stores that are up to date.
    pub homes: BTreeSet<Store>,
    /// Those of them that the user has let the service start without, and that it has not used since.
    pub waived: BTreeSet<Store>,
    /// The servers that the user has allowed to have data of their own.
    pub replicas: BTreeSet<usize>,
    /// The images that commands have set out to start.
    pub claimed: BTreeSet<Artifact>,
}

/// The images that have opened a store.
#[derive(Clone, Debug, Default)]
pub(super) struct Openings {
    pub service: String,
    /// Those that have run well, and that nobody has allowed to be undone.
    pub well: BTreeSet<Artifact>,
    /// For each image that a container has had there, the commands that have seen or started it.
    pub witnesses: BTreeMap<Artifact, Commands>,
}

impl Command {
    pub fn allows(&self, service: &str, flag: impl Fn(&Consent) -> &Services) -> bool {
        flag(&self.invocation.consent).contains(service)
    }

    /// Returns whether the command has seen something itself, or has a record of one that has.
    pub fn can_know(&self, witnesses: Commands) -> bool {
        witnesses & (self.known | self.own) != 0
    }
}

pub(super) fn store_of(server: usize, container: &Container) -> Option<Store> {
    Some((server, container.place.clone()?))
}

fn has_own_files(world: &World, server: usize, root: &str) -> bool {
    let mut files = world.servers[server].files_in(Path::new(root));

    files.any(|(_, file)| is_original(&file.content))
}

impl DataHistory {
    pub fn has_data(&self, world: &World, store: &Store) -> bool {
        let server = &world.servers[store.0];

        match &store.1 {
            Place::Volume(name) if is_anonymous(&store.1) => server
                .volumes
                .get(name)
                .is_some_and(|rows| !rows.is_empty()),
            // A database sets up its volume when it first starts.
            Place::Volume(name) => {
                server.volumes.contains_key(name)
                    && self
                        .stores
                        .get(store)
                        .is_some_and(|own| !own.well.is_empty())
            }
            Place::Directory(root) => has_own_files(world, store.0, root),
        }
    }

    pub fn unused_directories(&self, world: &World) -> BTreeSet<Store> {
        let stores = self
            .stores
            .keys()
            .filter(|store| matches!(store.1, Place::Directory(_)));

        stores
            .filter(|store| !self.has_data(world, store))
            .cloned()
            .collect()
    }

    pub fn openings(&mut self, store: Store, service: &str) -> &mut Openings {
        self.stores.entry(store).or_insert_with(|| Openings {
            service: service.to_owned(),
            ..Openings::default()
        })
    }

    pub fn adopt(&mut self, world: &World) {
        for (server, container) in world.containers() {
            let lineage = self.lineages.entry(container.service.clone()).or_default();
            lineage.homes.extend(store_of(server, container));
        }
    }

    pub fn witness(&mut self, server: usize, container: &Container, commands: Commands) {
        if let Some(store) = store_of(server, container) {
            let witnesses = &mut self.openings(store, &container.service).witnesses;
            let witnesses = witnesses.entry(container.image.clone()).or_default();

            // A container that never works says nothing about where its service's data is.
            if container.config.flaw.is_none() {
                *witnesses |= commands;
            }
        }
    }

    pub fn begin(&mut self, world: &World, command: &Command) {
        for (server, container) in world.containers() {
            if command.members.contains(&server) && command.invocation.verb != Verb::Pull {
                self.witness(server, container, command.own);
            }
        }
    }

    /// Notes that a command has left no record of what it has seen.
    pub fn forget_witness(&mut self, command: Commands) {
        let all = self.stores.values_mut();

        for witnesses in all.flat_map(|openings| openings.witnesses.values_mut()) {
            *witnesses &= !command;
        }
    }

    /// Notes which services the command may give separate data on several servers.
    pub fn note_plan(&mut self, world: &World, command: &Command) {
        let Some(target) = &command.target else {
            return;
        };

        for service in target.services() {
            let placed = (0..world.servers.len()).filter(|index| {
                let record = target.servers.get(&machine(*index));
                record.is_some_and(|record| record.services.contains(&service))
            });
            let placed: BTreeSet<usize> = placed.collect();

            let mut homes = self
                .lineages
                .get(&service)
                .into_iter()
                .flat_map(|own| &own.homes);
            // A directory of the project's own files starts out the same on all servers.
            let is_free = command.allows(&service, |consent| &consent.new_volumes)
                || (command.with_directories.contains(&service)
                    && !homes.any(|home| self.is_missed(world, command, home)));

            if placed.len() > 1 && is_free {
                let lineage = self.lineages.entry(service).or_default();
                lineage.replicas.extend(placed);
            }
        }
    }

    pub fn observe(&mut self, world: &World) {
        // An image can't have converted what was written after it had stopped.
        for (store, openings) in &mut self.stores {
            if matches!(store.1, Place::Directory(root) if !has_own_files(world, store.0, root)) {
                openings.well.clear();
            }
        }

        for (server, container) in world.containers() {
            if let Some(store) = store_of(server, container) {
                let openings = self.openings(store, &container.service);

                openings
                    .witnesses
                    .entry(container.image.clone())
                    .or_default();
                if container.is_well(world.now) {
                    openings.well.insert(container.image.clone());
                }
            }
        }
    }

    /// Notes that the other copies of a service's data are out of date.
    pub fn note_write(&mut self, service: &str, store: Store) {
        let Lineage {
            homes,
            replicas,
            waived,
            ..
        } = self.lineages.entry(service.to_owned()).or_default();
        waived.remove(&store);

        homes.retain(|home| {
            home.0 != store.0 && replicas.contains(&home.0) && replicas.contains(&store.0)
        });
        homes.insert(store);
    }

    pub fn end(&mut self, world: &World, command: &Command, outcome: &Outcome) {
        for (service, Lineage { homes, .. }) in &mut self.lineages {
            let own = world
                .containers()
                .filter(|(_, own)| own.service == *service);
            let is_mounted = |home: &Store| {
                own.clone()
                    .any(|(server, container)| store_of(server, container).as_ref() == Some(home))
            };

            // Nobody asks for a revoked server's volume without a name once its service is removed.
            if outcome.is_ok()
                && command
                    .target
                    .as_ref()
                    .is_some_and(|target| !target.services().contains(service))
            {
                homes.retain(|home| {
                    !is_anonymous(&home.1) || world.servers[home.0].reach != Reach::Revoked
                });
            }

            // A volume without a name is given up with its container.
            if command.allows(service, |consent| &consent.new_volumes) {
                homes.retain(|home| {
                    is_mounted(home) || !is_anonymous(&home.1) || !command.members.contains(&home.0)
                });
            }

            match &command.invocation.verb {
                // Like Compose, `down` lets go of volumes without a name.
                Verb::Down {
                    service: named,
                    has_volumes,
                } if named.as_ref().is_none_or(|named| named == service) => {
                    homes.retain(|home| {
                        is_mounted(home)
                            || !is_anonymous(&home.1)
                            || !command.members.contains(&home.0)
                    });
                    homes.retain(|home| {
                        !has_volumes || world.servers[home.0].reach != Reach::Revoked
                    });
                }
                // The user has given up what the service doesn't mount now.
                _ if outcome.is_ok()
                    && command.allows(service, |consent| &consent.new_volumes)
                    && command.target.is_some() =>
                {
                    let is_deployed = own
                        .clone()
                        .any(|(server, _)| command.members.contains(&server));
                    homes.retain(|home| {
                        is_mounted(home)
                            || world.servers[home.0].reach == Reach::Away
                            || !(is_deployed || is_anonymous(&home.1))
                    });
                }
                _ => {}
            }
        }
    }
}

pub(super) fn is_anonymous(place: &Place) -> bool {
    matches!(place, Place::Volume(name) if !name.contains('_'))
}

/// Returns whether a container or a person has made up this content.
pub(super) fn is_original(content: &str) -> bool {
    content.starts_with("row") || content.starts_with("hotfix")
}
