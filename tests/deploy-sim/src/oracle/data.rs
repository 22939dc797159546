//! Rule 1: what a container or a person wrote is never overwritten, deleted, mixed with the laptop's
//! files or left behind, no older image opens it, and no service has two sets of it.

use std::path::Path;

use super::lineage::{DataHistory, Lineage, Store, is_anonymous, is_original, store_of};
use super::{Command, Finding, Rule};
use crate::container::{Container, Place};
use crate::incident::Incident;
use crate::invocation::Verb;
use crate::project::Project;
use crate::server::host_name;
use crate::world::{Effect, World};

const RULE: Rule = Rule::DataIsSafe;

impl DataHistory {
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
                self.witness(
                    server,
                    container,
                    command
                        .filter(|command| command.members.contains(&server))
                        .map_or(0, |command| command.own),
                );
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
    pub fn is_missed(&self, world: &World, command: &Command, home: &Store) -> bool {
        let mut witnesses = self
            .stores
            .get(home)
            .into_iter()
            .flat_map(|own| own.witnesses.values());

        // Only a container or a finished command tells whether an anonymous volume was ever created.
        let server = &world.servers[home.0];
        let is_unseen = is_anonymous(&home.1)
            && !server
                .containers
                .iter()
                .any(|own| own.place.as_ref() == Some(&home.1))
            && server.records.ledger.releases.is_empty();

        !is_unseen
            && self.has_data(world, home)
            && witnesses.any(|witnesses| command.can_know(*witnesses))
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
        let lineage = self.lineages.entry(service.clone()).or_default();
        lineage.waived.retain(|home| Some(home) != store.as_ref());
        if command.is_some_and(|command| command.allows(service, |consent| &consent.new_volumes)) {
            lineage.waived.extend(
                lineage
                    .homes
                    .iter()
                    .filter(|home| Some(*home) != store.as_ref())
                    .cloned(),
            );
        }

        let filled = lineage.homes.iter().filter(|home| {
            Some(*home) != store.as_ref()
                && command.is_some_and(|command| {
                    command.incident.is_some() && command.unused.contains(home)
                })
        });
        lineage.waived.extend(filled.cloned());

        let lineage = lineage.clone();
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
            _ if is_replica(home) || lineage.waived.contains(home) => false,
            Some(command) => self.is_missed(world, command, home),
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
            // A container that never works doesn't take up data that its service has given up.
            Some(_) if container.config.flaw.is_some() => {}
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
        let has_data = self.has_data(world, &store)
            && command.is_none_or(|command| !command.unused.contains(&store));
        let openings = self.openings(store.clone(), service);

        let newer = openings.well.iter().find(|newer| {
            let witnesses = openings.witnesses.get(newer).copied().unwrap_or_default();

            // An image can't be known if its container and each record of it are gone.
            has_data
                && image.is_older_than(newer)
                && command.is_none_or(|command| {
                    // To a command that waits for it, a container that somebody stops looks like one that has failed.
                    let is_misled = command.way_back.is_some()
                        && command.incident == Some(Incident::Stop(service.clone()));

                    command.can_know(witnesses)
                        && !is_misled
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

/// Returns whether the flag names the service in whose directory a path lies.
fn may_overwrite(command: &Command, path: &Path) -> bool {
    let service = if path.starts_with("site") {
        "cms"
    } else {
        "db"
    };

    command.allows(service, |consent| &consent.overwrite)
}
