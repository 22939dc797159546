//! Rule 3: status 0 means that each server runs exactly the release.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use weave_release::Services;
use weave_release::command::CommandFailure;
use weave_release::container::ContainerState;
use weave_release::ledger::{FORMER, ReleaseNumber};

use super::{Command, Finding, Oracle, Rule};
use crate::config::{Config, Restart};
use crate::container::{Container, Maker};
use crate::incident::Incident;
use crate::invocation::Verb;
use crate::project::{Files, Project};
use crate::registry::Artifact;
use crate::server::{Network, Reach, host_name};
use crate::simulation::Outcome;
use crate::world::World;

const RULE: Rule = Rule::ExactlyTheRelease;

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
        let current = self
            .current()
            .filter(|current| !current.kept.contains(&container.service));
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
            if command.return_after.is_some()
                && release.number == *self.stack.last().unwrap_or(&FORMER)
            {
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
                self.up_to_date.clone_from(&command.members);
                self.stack.retain(|number| *number < target.number);
                self.stack
                    .extend((target.number != FORMER).then_some(target.number));
                self.stack.drain(..self.stack.len().saturating_sub(3));
                (self.is_settled, self.retreat) =
                    (outcome.is_ok() && command.incident.is_none(), None);

                if let Verb::Up(selected) = verb {
                    self.add(world, project, command, selected.as_deref());
                }
            }
            Err(CommandFailure::Undone { .. }) => {
                self.is_settled = command.incident.is_none() && kept.is_empty();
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
        for name in crate::edits::SERVICES.map(str::to_owned) {
            let is_absent = !project.services.contains_key(&name) && selected.is_none();
            let mut own = world
                .containers()
                .filter(|(_, own)| own.service == name)
                .peekable();
            let is_in_order = command.promises_were_settled()
                && own.peek().is_some()
                && own.all(|(_, own)| own.serves(world.now) && own.maker == Maker::Weave);

            if command.may_have_lost_containers()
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

impl Oracle {
    pub(super) fn check_arrival(
        &self,
        world: &World,
        project: &Project,
        command: &Command,
        outcome: &Outcome,
    ) -> Finding {
        let arrival = Arrival {
            world,
            project,
            command,
            gaps: &self.gaps,
        };

        match (&command.invocation.verb, outcome) {
            (Verb::Up(selected), Ok(())) => arrival.check_sources(selected.as_deref()),
            (Verb::Rollback(number), Ok(())) => {
                let Some(target) = &command.target else {
                    return Ok(());
                };
                let expected = number.or(self.expected_return().flatten());
                Rule::WayBack.demand(
                    expected.is_none_or(|number| number == target.number),
                    || {
                        format!(
                            "the rollback went to {} instead of {expected:?}",
                            target.number
                        )
                    },
                )?;

                let mut releases = self.releases.all.iter().rev();
                let release = releases
                    .find(|own| (own.number, own.created) == (target.number, target.created));
                release.map_or(Ok(()), |release| {
                    arrival.check_release(release, &command.kept)
                })
            }
            (_, Err(CommandFailure::Undone { number, kept })) if self.knows_releases() => {
                let release = self
                    .releases
                    .numbered(*number)
                    .filter(|_| command.promises_were_settled() || *number == FORMER);
                let Some(mut release) = release.cloned() else {
                    return Ok(());
                };

                // A server that was behind returns to what it ran.
                release.servers.retain(|server| {
                    *number == FORMER || self.releases.up_to_date.contains(server)
                });
                let finding = arrival.check_restored(&release, kept);
                finding.or_else(|violation| Rule::WayBack.broken(violation.text))
            }
            (Verb::Down { service, .. }, Ok(())) => {
                let mut left = world.containers().filter(|(server, container)| {
                    command.members.contains(server)
                        && service
                            .as_ref()
                            .is_none_or(|service| *service == container.service)
                });
                RULE.demand(left.next().is_none(), || {
                    "a container has survived 'down'".to_owned()
                })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn knows_releases(&self) -> bool {
        !self.has_amnesia && !self.releases.is_blurred
    }

    /// Returns the release to which a plain `rollback` goes, or `Some(None)` if there is certainly none.
    pub(super) fn expected_return(&self) -> Option<Option<ReleaseNumber>> {
        let history = &self.releases;

        match history.retreat {
            _ if !self.knows_releases() => None,
            Some(number) => Some(Some(number)),
            None => history
                .is_settled
                .then(|| history.stack.iter().rev().nth(1).copied()),
        }
    }
}

/// The servers at the end of a command.
struct Arrival<'a> {
    world: &'a World,
    project: &'a Project,
    command: &'a Command,
    gaps: &'a BTreeSet<usize>,
}

impl Arrival<'_> {
    fn check_sources(&self, selected: Option<&str>) -> Finding {
        let (project, members) = (self.project, &self.command.members);
        let mut used = BTreeSet::new();

        for name in project.selection(selected) {
            let service = &project.services[&name];
            let is_kept = self.command.invocation.consent.keep.contains(&name);
            if !service.hosts.iter().any(|host| members.contains(host)) {
                continue;
            }

            let mut own = (self.world.containers()).filter(|(server, own)| {
                members.contains(server) && own.service == name && own.maker != Maker::Updater
            });
            let image = own
                .next()
                .map(|(_, own)| own.image.clone())
                .filter(|_| !is_kept);
            let is_right = |image: &Artifact| {
                image.answers_to(&service.config.image)
                    && service.build.is_none_or(|version| version == image.version)
            };
            RULE.demand(image.as_ref().is_none_or(is_right), || {
                format!("{name} runs {image:?}")
            })?;

            let version = Version {
                config: service.config.clone(),
                files: project.files_of(&service.config),
                replicas: service.replicas,
                image,
            };
            for server in members {
                let wanted = service.hosts.contains(server).then_some(&version);
                used.extend(wanted.map(|_| *server));
                self.check_service(*server, &name, wanted, true)?;
            }
        }

        for (server, container) in self.world.containers().filter(|_| selected.is_none()) {
            if members.contains(&server) && !project.services.contains_key(&container.service) {
                self.check_service(server, &container.service, None, true)?;
            }
        }

        let is_apart = used.len() > 1
            && self.command.incident.is_none()
            && used
                .iter()
                .any(|server| self.world.servers[*server].reach == Reach::Partitioned);
        RULE.demand(!is_apart, || {
            "the servers don't reach each other".to_owned()
        })
    }

    fn check_release(&self, release: &Deployed, kept: &Services) -> Finding {
        for (id, service) in &release.containers {
            let is_lost = self.command.found.contains(id)
                && !self.world.containers().any(|(_, own)| own.id == *id);
            let may_go = self.command.incident.is_some()
                || kept.contains(service)
                || (release.vague.contains(service) && release.number != FORMER)
// The networks that plain Compose may use again are new ones.
|| (release.number == FORMER && !self.world.servers[0].directories.is_in_store);

            Rule::NothingUnasked.demand(!is_lost || may_go, || {
                format!("{service} has lost the container that it had in that release")
            })?;
        }

        self.compare(release, kept, true)
    }

    /// A restore need not start what had stopped before the command.
    fn check_restored(&self, release: &Deployed, kept: &Services) -> Finding {
        let mut exempt = kept.clone();
        if let Verb::Up(Some(name)) = &self.command.invocation.verb {
            let all = crate::edits::SERVICES.map(str::to_owned).into();
            exempt.extend(&all - &self.project.selection(Some(name)));
        }

        self.compare(release, &exempt, false)
    }

    fn compare(&self, release: &Deployed, exempt: &Services, must_run: bool) -> Finding {
        for server in self
            .command
            .members
            .iter()
            .filter(|server| release.servers.contains(server))
        {
            for name in crate::edits::SERVICES {
                let version = release.versions.get(&(*server, name.to_owned()));
                let mut own = self.world.servers[*server].containers_of(name);

                // A job is not repeated, and what weave has never managed is not removed.
                let is_job = version.is_some_and(|version| version.config.restart == Restart::No);
                let is_foreign = version.is_none() && own.any(|own| own.revision.is_none());
                if !is_job && !is_foreign && !exempt.contains(name) && !release.vague.contains(name)
                {
                    self.check_service(*server, name, version, must_run)?;
                }
            }
        }
        Ok(())
    }

    fn check_service(
        &self,
        index: usize,
        name: &str,
        version: Option<&Version>,
        must_run: bool,
    ) -> Finding {
        let (server, host) = (&self.world.servers[index], host_name(index));
        let containers = server.containers_of(name);

        // What happens after a command's last look at a server is not its doing.
        let ids: BTreeSet<&String> = server.containers.iter().map(|own| &own.id).collect();
        let is_seen = self
            .command
            .surveyed
            .get(&index)
            .is_some_and(|seen| seen.iter().eq(ids));
        if self.command.incident.is_some() && !is_seen {
            return Ok(());
        }
        let may_have_stopped = matches!(
            self.command.incident,
            Some(Incident::Stop(_) | Incident::CutPower)
        );

        let (count, wanted) = (
            containers.clone().count(),
            version.map_or(0, |own| own.replicas),
        );
        RULE.demand(count == wanted || (!must_run && count == 0), || {
            format!("{name} has {count} containers on {host} instead of {wanted}")
        })?;
        let Some(version) = version else {
            return Ok(());
        };

        for container in containers {
            let is_right = container.config == version.config
                && version
                    .image
                    .as_ref()
                    .is_none_or(|image| *image == container.image);
            RULE.demand(is_right, || {
                format!("{name} on {host} is {container:?} instead of {version:?}")
            })?;

            let now = self.world.now;
            let is_ready = match container.config.restart {
                Restart::No => {
                    container.state(now) == ContainerState::Exited(0) || !self.project.is_job(name)
                }
                _ => {
                    container.serves(now)
                        || (container.config.flaw.is_none()
                            && container.state(now) == ContainerState::Running
                            && !container.is_unlisted)
                }
            };
            let may_restart =
                server.network == Some(Network::Bridge) || server.allowed.contains(name);
            RULE.demand(
                !must_run || may_have_stopped || (is_ready && may_restart),
                || {
                    format!(
                        "{name} on {host} doesn't serve, or can't after a reboot: {container:?}"
                    )
                },
            )?;

            if must_run {
                self.check_files(index, container, version)?;
            }
        }
        Ok(())
    }

    /// Fails unless a container sees the release's files, except where the server has its own.
    fn check_files(&self, index: usize, container: &Container, version: &Version) -> Finding {
        let server = &self.world.servers[index];
        let (name, host) = (&container.service, host_name(index));
        let is_kept = self.command.invocation.consent.keep.contains(name);

        for (root, _) in container.config.mounts() {
            let within = |files: &Files| {
                let mut files = files.clone();
                files.retain(|path, _| path.starts_with(root));
                files
            };
            let wanted = within(&version.files);

            if container.snapshots.iter().any(|(own, _)| *own == root) {
                let is_former =
                    wanted.is_empty() && matches!(self.command.invocation.verb, Verb::Rollback(_));
                RULE.demand(within(&container.files) == wanted || is_former, || {
                    format!(
                        "{name} on {host} sees {:?} instead of {wanted:?}",
                        container.files
                    )
                })?;
                continue;
            }

            let has_data = server
                .files_in(Path::new(root))
                .any(|(_, file)| !file.is_deployed);
            for (path, content) in &wanted {
                let found = server.files.get(path);
                // A file looks like the server's own once each record of the deployment that brought it is gone.
                let is_right = found.is_some_and(|file| {
                    file.content == *content
                        || !file.is_deployed
                        || (self.gaps.contains(&index) && !server.has_released(&file.content))
                });

                RULE.demand(
                    is_right || (has_data && self.may_be_withheld(path)) || is_kept,
                    || {
                        format!(
                            "{} on {host} is {found:?} instead of {content}",
                            path.display()
                        )
                    },
                )?;
            }
        }
        Ok(())
    }

    /// Returns whether a file may have been kept away from data, because Git didn't track it.
    fn may_be_withheld(&self, path: &Path) -> bool {
        self.project.untracked.contains(path)
            || matches!(self.command.invocation.verb, Verb::Rollback(_))
    }
}
