//! Rule 3: status 0 means that each server runs exactly the release.

use std::collections::BTreeSet;
use std::path::Path;

use weave_release::Services;
use weave_release::command::CommandFailure;
use weave_release::container::ContainerState;
use weave_release::ledger::{FORMER, ReleaseNumber};

use super::releases::{Deployed, Version};
use super::{Command, Finding, Oracle, Rule};
use crate::config::Restart;
use crate::container::{Container, Maker};
use crate::edits::SERVICES;
use crate::incident::Incident;
use crate::invocation::Verb;
use crate::project::{Files, Project};
use crate::registry::Artifact;
use crate::server::{Network, Reach, host_name};
use crate::simulation::Outcome;
use crate::world::World;

const RULE: Rule = Rule::ExactlyTheRelease;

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
            kept: &self.kept,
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
                    // Only its share says that a replica was told to keep another image than the others have.
                    let forgotten = self.kept.iter().filter(|_| !self.gaps.is_empty());
                    arrival.check_release(
                        release,
                        &command.kept.iter().chain(forgotten).cloned().collect(),
                    )
                })
            }
            (_, Err(CommandFailure::Undone { number, kept })) if self.knows_releases() => {
                let release = self
                    .releases
                    .numbered(*number)
                    .filter(|_| command.promises.was_settled || *number == FORMER);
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
    kept: &'a Services,
}

impl Arrival<'_> {
    fn check_sources(&self, selected: Option<&str>) -> Finding {
        let (project, members) = (self.project, &self.command.members);
        let mut used = BTreeSet::new();

        for name in project.selection(selected) {
            let service = &project.services[&name];
            // Only its share says that a container was told to keep another image than its name means.
            let is_kept = self.command.invocation.consent.keep.contains(&name)
                || (self.kept.contains(&name) && !self.gaps.is_disjoint(&service.hosts));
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
            // The networks that plain Compose may use again are new ones.
            let has_new_networks =
                release.number == FORMER && !self.world.servers[0].directories.is_in_store;
            let is_forgotten = release.number == FORMER
                && self
                    .command
                    .members
                    .iter()
                    .any(|server| !release.servers.contains(server));
            // Only a server's own share says with which modes and owners it has got its files.
            let is_incomparable = self.command.without_current.iter().any(|server| {
                let version = release.versions.get(&(*server, service.clone()));
                version.is_some_and(|version| version.config.mounts().next().is_some())
            });
            let may_go = self.command.incident.is_some()
                || is_incomparable
                || is_forgotten
                || kept.contains(service)
                || (release.vague.contains(service) && release.number != FORMER)
                || has_new_networks;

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
            let all = SERVICES.map(str::to_owned).into();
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
            for name in SERVICES {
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
