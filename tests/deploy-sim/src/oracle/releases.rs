//! The releases that were really completed, and what ran in each.

use std::collections::{BTreeMap, BTreeSet};

use weave_release::Services;
use weave_release::command::CommandFailure;
use weave_release::ledger::{FORMER, ReleaseNumber};

use super::Command;
use crate::agent::Trouble;
use crate::config::Config;
use crate::container::{Container, Maker};
use crate::edits::SERVICES;
use crate::incident::Incident;
use crate::invocation::Verb;
use crate::project::{Files, Project};
use crate::registry::Artifact;
use crate::simulation::Outcome;
use crate::world::World;

/// What the containers of a service are made of.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub config: Config,
    /// `None` for any image that its name has meant.
    pub image: Option<Artifact>,
    pub files: Files,
    pub replicas: usize,
}

/// What has run when a release was completed.
#[derive(Clone, Debug, Default)]
pub(super) struct Deployed {
    pub number: ReleaseNumber,
    /// Its time, which tells it from another release with its number.
    pub created: i64,
    pub commit: u32,
    /// For each server and service.
    pub versions: BTreeMap<(usize, String), Version>,
    /// The IDs of the containers that were serving, each with its service.
    pub containers: BTreeMap<String, String>,
    /// Services that were told to keep their images, which the sources don't ask for.
    pub kept: Services,
    /// Services that others wait for, and that a return doesn't repeat.
    pub jobs: Services,
    /// The servers that took part.
    pub servers: BTreeSet<usize>,
    /// Services of which it says nothing: those that it left alone while they were not in order, and those
    /// that a return to it has kept.
    pub vague: Services,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ReleaseHistory {
    pub all: Vec<Deployed>,
    /// The numbers of the releases that lead to the current one, with that at the end.
    pub stack: Vec<ReleaseNumber>,
    /// The servers that took part when the current release was last completed.
    pub up_to_date: Vec<usize>,
    /// Whether the latest command that has changed containers was completed.
    pub is_settled: bool,
    /// Whether it is uncertain which releases count as completed.
    pub is_blurred: bool,
    /// Where `rollback` must go after an incomplete command, if that is certain.
    pub retreat: Option<ReleaseNumber>,
}

impl Version {
    fn of(container: &Container, replicas: usize) -> Self {
        Self {
            config: container.config.clone(),
            image: Some(container.image.clone()),
            files: container.files.clone(),
            replicas,
        }
    }
}

impl Deployed {
    /// Returns what a command's servers have now.
    fn of(world: &World, command: &Command) -> Self {
        let mut release = Self {
            servers: command.members.iter().copied().collect(),
            ..Self::default()
        };

        for (server, container) in world
            .containers()
            .filter(|(server, _)| command.members.contains(server))
        {
            let replicas = world.servers[server]
                .containers_of(&container.service)
                .count();
            release.versions.insert(
                (server, container.service.clone()),
                Version::of(container, replicas),
            );

            if container.maker == Maker::Weave && replicas == 1 && container.serves(world.now) {
                release
                    .containers
                    .insert(container.id.clone(), container.service.clone());
            }
        }
        release
    }
}

impl ReleaseHistory {
    pub fn current(&self) -> Option<&Deployed> {
        self.numbered(*self.stack.last()?)
    }

    pub fn numbered(&self, number: ReleaseNumber) -> Option<&Deployed> {
        self.all
            .iter()
            .rev()
            .find(|release| release.number == number)
    }

    /// Returns whether a container has the image that the current release has for its service, or there
    /// is no such image. An interrupted command may have left another, to which nobody is committed.
    pub fn has_made(&self, container: &Container) -> bool {
        let current = self.current().filter(|current| {
            !current.kept.contains(&container.service)
                && !current.vague.contains(&container.service)
        });
        let released = current.into_iter().flat_map(|current| &current.versions);
        let mut own = released
            .filter(|((_, service), _)| *service == container.service)
            .peekable();

        own.peek().is_some()
            && own.all(|(_, version)| version.image.as_ref() == Some(&container.image))
            || (self.all.iter().all(|release| release.number == FORMER)
                && container.maker == Maker::PlainCompose)
    }

    /// Notes what runs before a deployment that its servers take for the first.
    pub fn note_former(&mut self, world: &World, command: &Command) {
        let ledgers = command
            .members
            .iter()
            .map(|index| &world.servers[*index].records.ledger);
        let newest = ledgers.max_by_key(|ledger| ledger.sequence);
        if !matches!(command.invocation.verb, Verb::Up(_))
            || newest.is_some_and(|ledger| ledger.latest().is_some())
        {
            return;
        }

        let mut release = Deployed::of(world, command);
        for (_, container) in world.containers() {
            // What weave has made is known only from records, which are lost.
            if !container.serves(world.now) || container.revision.is_some() {
                release.vague.insert(container.service.clone());
            }
        }
        self.all.push(release);
    }

    /// Notes that a server may no longer know what it ran before the first release, which no other does.
    pub fn note_loss(&mut self, server: usize) {
        for release in self
            .all
            .iter_mut()
            .filter(|release| release.number == FORMER)
        {
            release.servers.remove(&server);
        }
    }

    pub fn note_end(
        &mut self,
        world: &World,
        project: &Project,
        command: &Command,
        outcome: &Outcome,
    ) {
        let verb = &command.invocation.verb;
        let is_completed = matches!(outcome, Ok(()) | Err(CommandFailure::Ailing(..)));
        self.is_blurred |= command.is_untidy;

        if let Verb::Down {
            service,
            has_volumes,
        } = verb
        {
            if !matches!(outcome, Err(CommandFailure::Refused(_))) {
                (self.is_settled, self.retreat) = (false, None);
                self.is_blurred |= *has_volumes && service.is_none();
            }
            return;
        }
        let Some(target) = &command.target else {
            return;
        };

        let mut kept = command.kept.clone();
        if let Err(CommandFailure::Undone { kept: others, .. }) = outcome {
            kept.extend(others.iter().cloned());
        }
        for release in &mut self.all {
            // A return rewrites its release with what it keeps, even if it is not completed.
            if release.number == target.number {
                release.vague.extend(command.kept.iter().cloned());

                // The sources say what a server has of a release that it has missed.
                if matches!(verb, Verb::Up(_)) && !is_completed {
                    release
                        .servers
                        .retain(|server| !command.without_current.contains(server));
                }
            }
            if command.way_back == Some(release.number) {
                release.vague.extend(kept.iter().cloned());
                if !matches!(outcome, Err(CommandFailure::Undone { .. })) {
                    let keepers = world.containers().filter(|(_, own)| own.place.is_some());
                    release
                        .vague
                        .extend(keepers.map(|(_, own)| own.service.clone()));
                }
            }
        }

        match outcome {
            _ if is_completed => {
                // No record says what an interrupted takeover has left on a server that is left out.
                let is_whole = target.number != FORMER || command.invocation.without.is_empty();

                self.up_to_date.clone_from(&command.members);
                self.stack.retain(|number| *number < target.number);
                self.stack
                    .extend((target.number != FORMER).then_some(target.number));
                self.stack.drain(..self.stack.len().saturating_sub(3));
                (self.is_settled, self.retreat) = (
                    outcome.is_ok() && command.incident.is_none() && is_whole,
                    None,
                );

                if let Verb::Up(selected) = verb {
                    self.add(world, project, command, selected.as_deref());
                }
            }
            Err(CommandFailure::Undone { .. }) => {
                self.is_settled = command.incident.is_none()
                    && kept.is_empty()
                    && (self.is_settled || command.without_current.is_empty());
                self.retreat = None;
            }
            Err(CommandFailure::Unchanged(_)) if command.incident.is_none() => {}
            _ => {
                self.is_settled = false;
                self.retreat = match verb {
                    _ if !command.has_begun_to_change => None,
                    Verb::Up(_) => Some(*self.stack.last().unwrap_or(&FORMER)),
                    _ => command.return_after.is_none().then_some(target.number),
                };
            }
        }
    }

    fn add(&mut self, world: &World, project: &Project, command: &Command, selected: Option<&str>) {
        let Some(target) = &command.target else {
            return;
        };
        let mut release = Deployed {
            number: target.number,
            created: target.created,
            commit: target
                .commit
                .as_ref()
                .map_or(0, |commit| commit.time as u32),
            kept: command.invocation.consent.keep.clone(),
            jobs: project
                .selection(selected)
                .into_iter()
                .filter(|name| project.is_job(name))
                .collect(),
            ..Deployed::of(world, command)
        };

        let selection = project.selection(selected);
        let is_managed = |name: &String| {
            let mut hosts = project
                .services
                .get(name)
                .into_iter()
                .flat_map(|own| &own.hosts);
            selection.contains(name) && hosts.any(|host| command.members.contains(host))
        };
        for name in SERVICES.map(str::to_owned) {
            let is_absent = !project.services.contains_key(&name) && selected.is_none();
            let mut own = world
                .containers()
                .filter(|(_, own)| own.service == name)
                .peekable();
            let mut hosts = project
                .services
                .get(&name)
                .into_iter()
                .flat_map(|own| &own.hosts);
            let is_in_order = command.promises.was_settled
                && hosts.all(|host| world.servers[*host].containers_of(&name).next().is_some())
                && own.peek().is_some()
                && own.all(|(_, own)| own.serves(world.now) && own.maker == Maker::Weave);

            if command.may_have_lost_containers()
                || command.troubles.contains(&Trouble::DiskFull)
                || !(is_managed(&name) || is_absent || is_in_order)
            {
                release.vague.insert(name);
            }
        }
        self.all.push(release);
    }
}

impl Command {
    /// Returns whether something has changed containers that the command may not have seen.
    fn may_have_lost_containers(&self) -> bool {
        matches!(
            self.incident,
            Some(Incident::Replace(_) | Incident::Prune | Incident::Stop(_))
        )
    }
}
