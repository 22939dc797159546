//! Rule 1: what a container or a person wrote is never overwritten, deleted, mixed with the laptop's
//! files or left behind, no older image opens it, and no service has two sets of it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use weave_release::Services;
use weave_release::goal::Consent;

use super::{Command, Finding, Rule};
use crate::container::{Container, Place};
use crate::invocation::Verb;
use crate::project::Project;
use crate::registry::Artifact;
use crate::server::{Commands, Reach, host_name, machine};
use crate::simulation::Outcome;
use crate::world::{Effect, World};

const RULE: Rule = Rule::DataIsSafe;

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
    fn allows(&self, service: &str, flag: impl Fn(&Consent) -> &Services) -> bool {
        flag(&self.invocation.consent).contains(service)
    }

    /// Returns whether the command has seen something itself, or has a record of one that has.
    fn can_know(&self, witnesses: Commands) -> bool {
        witnesses & (self.known | self.own) != 0
    }
}

fn store_of(server: usize, container: &Container) -> Option<Store> {
    Some((server, container.place.clone()?))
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
            Place::Directory(root) => {
                let mut files = server.files_in(Path::new(root));
                files.any(|(_, file)| !file.is_deployed)
            }
        }
    }

    fn openings(&mut self, store: Store, service: &str) -> &mut Openings {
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

    fn witness(&mut self, server: usize, container: &Container, commands: Commands) {
        if let Some(store) = store_of(server, container) {
            let witnesses = &mut self.openings(store, &container.service).witnesses;
            *witnesses.entry(container.image.clone()).or_default() |= commands;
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
            homes, replicas, ..
        } = self.lineages.entry(service.to_owned()).or_default();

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

            match &command.invocation.verb {
                // Like Compose, `down` lets go of volumes without a name.
                Verb::Down { service: named, .. }
                    if named.as_ref().is_none_or(|named| named == service) =>
                {
                    homes.retain(|home| {
                        is_mounted(home)
                            || !is_anonymous(&home.1)
                            || !command.members.contains(&home.0)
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

    pub fn check(
        &mut self,
        world: &World,
        project: &Project,
        command: Option<&Command>,
        server: usize,
        effect: &Effect,
    ) -> Finding {
        let host = host_name(server);

        match (effect, command) {
            (Effect::Started(container), _) => {
                self.witness(server, container, command.map_or(0, |command| command.own));
                self.check_company(world, command, server, container)
                    .and(self.check_home(world, command, server, container))
                    .and(self.check_image(world, command, server, container))
            }
            (Effect::RemovedVolume(name), Some(command)) => {
                self.check_removal(command, &(server, Place::Volume(name.clone())))
            }
            (Effect::Deleted(path, file), Some(command)) => RULE.demand(
                (file.is_deployed || may_overwrite(command, path)) && !project.is_ignored(path),
                || format!("{} was deleted on {host}: {file:?}", path.display()),
            ),
            (Effect::Wrote { path, old, content }, Some(command))
                if !may_overwrite(command, path) =>
            {
                let is_news = old.as_ref().is_none_or(|old| old.content != *content);
                RULE.demand(
                    !is_news || old.as_ref().is_none_or(|old| !is_original(&old.content)),
                    || format!("{} was overwritten on {host}: {old:?}", path.display()),
                )?;

                let is_untracked = project.untracked.contains(path)
                    && project.files.get(path) == Some(content)
                    && matches!(command.invocation.verb, Verb::Up(_))
                    && command.return_after.is_none();
                let mut neighbours = world.servers[server].files_in(path.parent().unwrap_or(path));
                // What a person adds after the scan can't be known, and what Git has checked out is no data.
                let has_data = command.incident.is_none()
                    && neighbours.any(|(_, file)| !file.is_deployed && is_original(&file.content));
                RULE.demand(!(is_news && is_untracked && has_data), || {
                    format!(
                        "the untracked {} has landed beside data on {host}",
                        path.display()
                    )
                })
            }
            _ => Ok(()),
        }
    }

    fn check_removal(&mut self, command: &Command, store: &Store) -> Finding {
        let owner = self.stores.remove(store).map(|openings| openings.service);
        for lineage in self.lineages.values_mut() {
            lineage.homes.remove(store);
        }

        let is_asked = matches!(
            &command.invocation.verb,
            Verb::Down { service, has_volumes: true } if service.is_none() || owner.is_none() || *service == owner
        );
        RULE.demand(is_asked, || format!("{store:?} was deleted"))
    }

    /// Returns whether a command must not start a service without this store. No command can miss one of
    /// which its servers have neither a container nor a record.
    fn is_missed(&self, world: &World, command: &Command, home: &Store) -> bool {
        let mut witnesses = self
            .stores
            .get(home)
            .into_iter()
            .flat_map(|own| own.witnesses.values());

        self.has_data(world, home) && witnesses.any(|witnesses| command.can_know(*witnesses))
    }

    /// Fails if a container starts while another of its service runs on other data.
    fn check_company(
        &self,
        world: &World,
        command: Option<&Command>,
        server: usize,
        container: &Container,
    ) -> Finding {
        let service = &container.service;
        let Some(store) = store_of(server, container) else {
            return Ok(());
        };

        let mut others = world.containers().filter(|(_, other)| {
            other.service == *service && other.id != container.id && other.is_up(world.now)
        });
        let rival = others.find(|(other_server, other)| {
            let Some(other_store) = store_of(*other_server, other) else {
                return false;
            };
            let is_volume = |store: &Store| matches!(store.1, Place::Volume(_));
            let is_allowed = match command {
                Some(command) if command.allows(service, |consent| &consent.new_volumes) => true,
                // Nothing tells of a container on a server that is left out, if its record is lost.
                Some(command) if !command.members.contains(other_server) => {
                    !self.is_missed(world, command, &other_store)
                }
                _ => false,
            };

            let are_replicas = self.lineages.get(service).is_some_and(|own| {
                own.replicas.contains(&server) && own.replicas.contains(other_server)
            });

            match other_store {
                // A successor may start first on a directory without data, whatever is written there later.
                _ if other_store == store => {
                    command.is_some_and(|command| command.incident.is_none())
                        && self.has_data(world, &store)
                }
                _ if is_allowed || are_replicas => false,
                _ => is_volume(&other_store) || self.has_data(world, &other_store),
            }
        });

        RULE.demand(rival.is_none(), || {
            let other = rival.map(|(other, _)| host_name(other)).unwrap_or_default();
            format!("{service} starts on {store:?} while it runs on {other}")
        })
    }

    /// Fails if a container starts without its service's data.
    fn check_home(
        &mut self,
        world: &World,
        command: Option<&Command>,
        server: usize,
        container: &Container,
    ) -> Finding {
        let (service, store) = (&container.service, store_of(server, container));
        let lineage = self.lineages.entry(service.clone()).or_default().clone();
        if store
            .as_ref()
            .is_some_and(|store| lineage.homes.contains(store))
        {
            return Ok(());
        }

        let is_replica = |home: &Store| {
            home.0 != server
                && lineage.replicas.contains(&server)
                && lineage.replicas.contains(&home.0)
        };
        let mut missed = lineage.homes.iter().filter(|home| match command {
            _ if is_replica(home) => false,
            Some(command) => {
                !command.allows(service, |consent| &consent.new_volumes)
                    && self.is_missed(world, command, home)
            }
            // A reboot only starts what a command has started before.
            None => false,
        });
        RULE.demand(missed.clone().next().is_none(), || {
            format!(
                "{service} starts on {store:?}, but its data is in {:?}",
                missed.next()
            )
        })?;

        let Lineage {
            homes, replicas, ..
        } = self.lineages.entry(service.clone()).or_default();
        // A service that goes on running on a server that the command knows nothing of has two sets now.
        for home in homes
            .iter()
            .filter(|home| command.is_some_and(|own| !own.members.contains(&home.0)))
        {
            if world.servers[home.0]
                .containers_of(service)
                .next()
                .is_some()
            {
                replicas.extend([home.0, server]);
            }
        }

        // Nothing leads back to a volume without a name once its container has made way.
        homes.retain(|home| home.0 != server || !is_anonymous(&home.1));

        match store {
            Some(store) => {
                homes.insert(store);
            }
            None => homes.retain(|home| home.0 != server),
        }
        Ok(())
    }

    /// Fails if an older image opens data on which a newer one has run well.
    fn check_image(
        &mut self,
        world: &World,
        command: Option<&Command>,
        server: usize,
        container: &Container,
    ) -> Finding {
        let (service, image) = (&container.service, &container.image);
        let Some(store) = store_of(server, container) else {
            return Ok(());
        };
        let has_data = self.has_data(world, &store);
        let openings = self.openings(store.clone(), service);

        let newer = openings.well.iter().find(|newer| {
            let witnesses = openings.witnesses.get(newer).copied().unwrap_or_default();

            // An image can't be known if its container and each record of it are gone.
            has_data
                && image.is_older_than(newer)
                && command.is_none_or(|command| {
                    command.can_know(witnesses)
                        && !command.allows(service, |consent| &consent.downgrade)
                })
        });
        RULE.demand(newer.is_none(), || {
            format!("{image:?} opens {store:?}, on which {newer:?} has run well")
        })?;

        if openings.well.iter().any(|newer| image.is_older_than(newer)) {
            openings.well.retain(|other| !image.is_older_than(other));
            openings.well.insert(image.clone());
        }
        Ok(())
    }
}

pub(super) fn is_anonymous(place: &Place) -> bool {
    matches!(place, Place::Volume(name) if !name.contains('_'))
}

/// Returns whether a container or a person has made up this content.
pub(super) fn is_original(content: &str) -> bool {
    content.starts_with("row") || content.starts_with("hotfix")
}

/// Returns whether the flag names the service in whose directory a path lies.
fn may_overwrite(command: &Command, path: &Path) -> bool {
    let service = if path.starts_with("site") {
        "cms"
    } else {
        "db"
    };

    command.allows(service, |consent| &consent.overwrite)
}
