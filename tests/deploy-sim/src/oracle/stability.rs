//! Rule 2: an unchanged service keeps its container and its image, and a doubtful checkout is refused.
//! Also the part of rule 3 that holds during a rollout: the last replica that serves is replaced last.

use std::collections::BTreeMap;

use weave_release::Services;
use weave_release::command::CommandFailure;
use weave_release::ledger::FORMER;
use weave_release::model::FailureAction;

use super::{Command, Finding, Oracle, Rule};
use crate::config::{PASSWORD, Restart};
use crate::container::{Container, Maker};
use crate::incident::Incident::{
    CutPower, LoseLedger, LoseRecords, Prune, Replace, RestoreRecords, Stop,
};
use crate::invocation::Verb;
use crate::project::{Project, Service};
use crate::registry::Artifact;
use crate::server::Network;
use crate::simulation::Outcome;
use crate::world::World;

const RULE: Rule = Rule::NothingUnasked;

/// What a command must leave as it is.
#[derive(Clone, Debug, Default)]
pub(super) struct Promises {
    /// IDs of the containers that stay, each with its service.
    containers: BTreeMap<String, String>,
    /// Those of them that serve, and that have no reason to stop.
    serving: Vec<String>,
    images: BTreeMap<String, Artifact>,
    /// Services of which some replica serves at any moment.
    available: Services,
    /// Whether the servers ran one complete release when the command began.
    pub was_settled: bool,
}

impl Promises {
    fn keep(&mut self, container: &Container) {
        self.containers
            .insert(container.id.clone(), container.service.clone());
    }
}

impl Oracle {
    pub(super) fn promises(&self, world: &World, project: &Project, command: &Command) -> Promises {
        let present = world
            .containers()
            .filter(|(server, _)| command.members.contains(server));
        let mut promises = Promises {
            was_settled: self.releases.is_settled && !self.has_amnesia,
            ..Promises::default()
        };

        let selection = match &command.invocation.verb {
            Verb::Up(name) => name.as_deref().map(|name| project.selection(Some(name))),
            Verb::Down { service, .. } => service.clone().map(|name| [name].into()),
            Verb::Pull => Some(Services::new()),
            Verb::Rollback(_) => None,
        };
        for (_, container) in present.clone() {
            if selection
                .as_ref()
                .is_some_and(|own| !own.contains(&container.service))
            {
                promises.keep(container);

                if container.serves(world.now) && container.config.restart != Restart::No {
                    promises.serving.push(container.id.clone());
                }
            }
        }
        if !matches!(command.invocation.verb, Verb::Up(_)) {
            return promises;
        }

        for (name, service) in &project.services {
            let own: Vec<(usize, &Container)> = (present.clone())
                .filter(|(_, container)| container.service == *name)
                .collect();
            if selection
                .as_ref()
                .is_some_and(|selection| !selection.contains(name))
            {
                continue;
            }

            if is_replicated(world, service, &own) && promises.was_settled {
                promises.available.insert(name.clone());
            }
            let Some(image) = self.lasting_image(world, project, command, (name, service), &own)
            else {
                continue;
            };
            promises.images.insert(name.clone(), image.clone());

            let files = project.files_of(&service.config);
            for (server, container) in &own {
                // Only a record says what the umask and the owner of the earlier checkout were.
                let is_comparable = service.config.mounts().next().is_none()
                    || has_share(world, *server, container);
                // Compose replaces all of a service's containers on a server, or none.
                let is_like_twins = world.servers[*server].containers_of(name).all(|twin| {
                    twin.revision == container.revision && twin.image == container.image
                });

                let is_unchanged = container.maker == Maker::Weave
                    && container.config == service.config
                    && container.files == files
                    && is_comparable
                    && is_like_twins
                    && container.is_attached
                    && service.hosts.contains(server)
                    && world.servers[*server].containers_of(name).count() <= service.replicas
                    && self.releases.has_made(container);

                if is_unchanged {
                    promises.keep(container);
                }
            }
        }
        promises
    }

    /// Returns the image that a service's containers have, if nothing asks for another.
    fn lasting_image<'a>(
        &self,
        world: &World,
        project: &Project,
        command: &Command,
        (name, service): (&str, &Service),
        own: &[(usize, &'a Container)],
    ) -> Option<&'a Artifact> {
        let (_, first) = own.first()?;
        let image_name = &service.config.image;

        let is_uniform = own.iter().all(|(_, container)| {
            container.image == first.image
                && container.config.image == *image_name
                && container.maker != Maker::Updater
                && self.releases.has_made(container)
        });
        let mut sharers = project.services.values();
        let is_renewed = match service.build {
            // Only the cache of the server that has built an image makes it again, and only a record names that.
            Some(version) => {
                let key = (image_name.clone(), version);
                let mut builders = service
                    .hosts
                    .iter()
                    .filter(|host| command.members.contains(host));

                !builders
                    .any(|host| world.servers[*host].build_cache.get(&key) == Some(&first.image))
                    || !own
                        .iter()
                        .all(|(server, container)| has_share(world, *server, container))
            }
            None => {
                self.has_pulled
                    || sharers.any(|other| other.pulls_always && other.config.image == *image_name)
            }
        };

        let is_asked = is_renewed || command.invocation.consent.keep.contains(name);
        (is_uniform && !is_asked && first.image.answers_to(image_name)).then_some(&first.image)
    }

    /// Fails if a checkout was deployed that may have been wrong for it.
    pub(super) fn check_checkout(
        &self,
        project: &Project,
        command: &Command,
        outcome: &Outcome,
    ) -> Finding {
        let (Verb::Up(selected), false) = (
            &command.invocation.verb,
            matches!(
                outcome,
                Err(CommandFailure::Refused(_) | CommandFailure::Unchanged(_))
            ),
        ) else {
            return Ok(());
        };
        RULE.demand(!project.has_ignored_override, || {
            "an override file that Git ignores was deployed".to_owned()
        })?;

        let Some(current) = self
            .releases
            .current()
            .filter(|_| command.promises.was_settled)
        else {
            return Ok(());
        };
        let consent = &command.invocation.consent;
        RULE.demand(
            project.commit >= current.commit || consent.allows_behind,
            || "a checkout was deployed that lacks the deployed commit".to_owned(),
        )?;

        for name in project.selection(selected.as_deref()) {
            let mut before = current.versions.iter().filter(|((server, service), _)| {
                *service == name && command.members.contains(server)
            });
            let service = &project.services[&name];

            let is_emptied = service.config.password.as_deref() == Some("")
                && service
                    .hosts
                    .iter()
                    .any(|host| command.members.contains(host))
                && before.any(|(_, version)| version.config.password.as_deref() == Some(PASSWORD));
            RULE.demand(!is_emptied || !consent.unset.is_empty(), || {
                format!("{name} was deployed with an empty password")
            })?;
        }
        Ok(())
    }
}

/// Returns whether a server still has the share from which weave has made a container.
fn has_share(world: &World, server: usize, container: &Container) -> bool {
    let mut shares = world.servers[server].records.shares.iter();

    container.revision.is_some()
        && shares.any(|(number, share)| {
            let image = share.services.get(&container.service).map(|own| &own.image);
            let has_builder = container.image.build.is_none()
                || image.is_some_and(|image| image.builder.is_some());

            // A version from before a takeover knows nothing of the files.
            let files = share
                .services
                .get(&container.service)
                .map(|own| own.files.len());

            *number != FORMER
                && has_builder
                && files == Some(container.config.mounts().count())
                && share.revision(&container.service) == container.revision
        })
}

/// Returns whether a service without data or ports stays on several servers, and serves on one.
fn is_replicated(world: &World, service: &Service, own: &[(usize, &Container)]) -> bool {
    let config = &service.config;
    let mut servers: Vec<usize> = own.iter().map(|(server, _)| *server).collect();
    servers.dedup();

    let is_plain = |(server, container): &(usize, &Container)| {
        service.hosts.contains(server)
            && container.config.port.is_none()
            && container.config.flaw.is_none()
            && (container.serves(world.now) || !container.is_up(world.now))
            && world.servers[*server].network != Some(Network::Bridge)
    };
    servers.len() > 1
        && config.restart != Restart::No
        && (config.flaw.is_none() || config.on_failure != FailureAction::Continue)
        && own.iter().all(is_plain)
        && own.iter().any(|(_, container)| container.serves(world.now))
}

pub(super) fn check_promises(world: &World, command: &Command) -> Finding {
    let promises = &command.promises;
    let is_returning = command.return_after.is_some();

    // The return after a failure also undoes what an earlier command has left incomplete.
    if is_returning && !promises.was_settled {
        return Ok(());
    }
    let present = world
        .containers()
        .filter(|(server, _)| command.members.contains(server));

    for (_, container) in present.clone().filter(|(_, own)| own.maker == Maker::Weave) {
        let image = promises.images.get(&container.service);
        RULE.demand(
            image.is_none_or(|image| *image == container.image)
                || command.incident_may_change_images()
                || is_returning,
            || {
                format!(
                    "{} has got {:?} instead of {image:?}",
                    container.service, container.image
                )
            },
        )?;
    }

    if command.incident_may_change_containers() {
        return Ok(());
    }
    for (id, service) in &promises.containers {
        let container = present.clone().find(|(_, container)| container.id == *id);
        RULE.demand(container.is_some(), || {
            format!("the unchanged {service} has lost its container")
        })?;

        let is_disturbed = promises.serving.contains(id)
            && container.is_some_and(|(_, container)| !container.serves(world.now));
        RULE.demand(!is_disturbed, || {
            format!("{service} was stopped, although the command is not about it")
        })?;
    }

    for service in promises.available.iter().filter(|_| !is_returning) {
        let mut own = present.clone().filter(|(_, own)| own.service == *service);
        Rule::ExactlyTheRelease.demand(own.any(|(_, own)| own.serves(world.now)), || {
            format!("no replica of {service} serves")
        })?;
    }
    Ok(())
}

impl Command {
    fn incident_may_change_images(&self) -> bool {
        matches!(
            self.incident,
            Some(Prune | Replace(_) | LoseLedger | LoseRecords | RestoreRecords)
        )
    }

    fn incident_may_change_containers(&self) -> bool {
        self.incident_may_change_images() || matches!(self.incident, Some(CutPower | Stop(_)))
    }
}
