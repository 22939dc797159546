//! Rule 4: a command fails or is refused only for a true reason. After each failure, the generator tries
//! both `rollback` and the same command again, so this also shows that the way back works.

use weave_release::command::{CommandFailure, Fault};
use weave_release::data::DataPlace;
use weave_release::ledger::FORMER;
use weave_release::refusal::{Loss, LossKind, Refusal};

use super::lineage::{Store, is_anonymous};
use super::releases::Deployed;
use super::{Command, Finding, Oracle, Rule};
use crate::agent::Trouble;
use crate::container::Place;
use crate::invocation::Verb;
use crate::project::Project;
use crate::registry::Registry;
use crate::server::{Network, Reach, Server, host_name};
use crate::simulation::Outcome;
use crate::world::World;

const RULE: Rule = Rule::WayBack;

impl Oracle {
    pub(super) fn check_failure(
        &self,
        world: &World,
        project: &Project,
        command: &Command,
        outcome: &Outcome,
    ) -> Finding {
        let faults: &[Fault] = match outcome {
            Ok(()) => return Ok(()),
            Err(_) if command.incident.is_some() => return Ok(()),
            Err(CommandFailure::Refused(refusal)) => {
                let is_justified = self.justifies(world, project, command, refusal);
                return RULE.demand(is_justified, || format!("nothing justifies {refusal:?}"));
            }
            Err(CommandFailure::Undone { .. }) => &[],
            Err(
                CommandFailure::Unchanged(faults)
                | CommandFailure::Incomplete(faults)
                | CommandFailure::Stuck(faults)
                | CommandFailure::Ailing(faults, _)
                | CommandFailure::NotUndone(faults, _),
            ) => faults,
        };

        let troubles = &command.troubles;
        let (forward, back) = troubles.split_at(command.return_after.unwrap_or(troubles.len()));
        RULE.demand(!forward.is_empty(), || {
            format!("no step has failed: {outcome:?}")
        })?;

        // Once a step has failed for an outside cause, others may fail for lack of it.
        for (troubles, is_return) in [(forward, false), (back, true)] {
            let first = troubles.iter().find(|trouble| **trouble != Trouble::Broken);
            RULE.demand(
                first.is_none_or(|trouble| self.excuses(command, trouble, is_return)),
                || format!("a step has failed without an outside cause: {first:?}"),
            )?;
        }

        let returned_to = match &command.invocation.verb {
            Verb::Rollback(_) if forward.contains(&Trouble::Broken) => {
                command.target.as_ref().map(|target| target.number)
            }
            // Without its image, a release can't replace the broken version.
            _ if back.contains(&Trouble::ImageMissing) => None,
            _ if back.contains(&Trouble::Broken) => command.way_back,
            _ => None,
        };
        let release = returned_to
            .and_then(|number| self.releases.numbered(number))
            .filter(|_| self.knows_releases());

        // A service that stays with data that it has moved to may have no other version there.
        let may_have_moved = !command.kept.is_empty()
            || self
                .data
                .lineages
                .values()
                .any(|lineage| !lineage.waived.is_empty());
        let is_sound = release.is_some_and(|release| {
            release.vague.is_empty()
                && command
                    .members
                    .iter()
                    .all(|server| release.servers.contains(server) && !self.gaps.contains(server))
                && !may_have_moved
                && release
                    .versions
                    .values()
                    .all(|version| version.config.flaw.is_none())
        });
        RULE.demand(
            !is_sound || !command.invocation.consent.keep.is_empty(),
            || "a return has started a broken version that its release doesn't have".to_owned(),
        )?;

        let is_unexplained = command.return_after.is_some()
            && back.is_empty()
            && faults.iter().any(|fault| fault.server.is_none());
        RULE.demand(!is_unexplained, || {
            format!("the return has failed: {faults:?}")
        })
    }

    fn excuses(&self, command: &Command, trouble: &Trouble, is_return: bool) -> bool {
        match trouble {
            Trouble::NoRoomForImage | Trouble::PortKept => true,
            // The user has asked for services of two releases.
            Trouble::PortTaken => !command.invocation.consent.keep.is_empty(),
            Trouble::DiskFull => {
                matches!(command.invocation.verb, Verb::Up(_) | Verb::Pull) && !is_return
            }
            // Nobody can be asked during a return, which does what it can with what is left.
            Trouble::ImageMissing => is_return && self.may_have_lost_images(),
            _ => false,
        }
    }

    fn justifies(
        &self,
        world: &World,
        project: &Project,
        command: &Command,
        refusal: &Refusal,
    ) -> bool {
        let index_of =
            |host: &str| (0..world.servers.len()).find(|index| host_name(*index) == host);
        let holds_on = |host: &str, test: &dyn Fn(usize, &Server) -> bool| {
            index_of(host).is_some_and(|index| test(index, &world.servers[index]))
        };
        let is_left_out = |index: usize, _: &Server| !command.members.contains(&index);
        let has_gap = |index: usize, _: &Server| self.gaps.contains(&index) || self.has_amnesia;
        let is_rollback = matches!(command.invocation.verb, Verb::Rollback(_));

        match refusal {
            Refusal::IgnoredOverride(_) => project.has_ignored_override,
            Refusal::Behind { .. } => project.commit < self.newest_commit,
            Refusal::LostSettings { .. } => {
                let mut services = project.services.values();
                services.any(|service| service.config.password.as_deref() == Some(""))
            }
            // Without a record, only the names of the services tell whose containers these are.
            Refusal::OtherProject { services, .. } => {
                let mut ledgers = command
                    .members
                    .iter()
                    .map(|index| &world.servers[*index].records.ledger);
                services
                    .iter()
                    .all(|name| !project.services.contains_key(name))
                    && (self.has_amnesia
                        || ledgers.any(|ledger| ledger.releases.is_empty() || ledger.is_down))
            }

            Refusal::DroppedServer { host, .. } => holds_on(host, &is_left_out),
            Refusal::Partitioned { one, other } => [one, other]
                .iter()
                .any(|host| holds_on(host, &|_, server| server.reach == Reach::Partitioned)),
            Refusal::OtherMachine { host, .. } => {
                holds_on(host, &|_, server| server.reach == Reach::Revoked)
            }
            Refusal::DataOnAbsentServer { service, host } => {
                holds_on(host, &is_left_out)
                    && self.may_have_data(service, |store| Some(store.0) == index_of(host))
            }

            Refusal::NotWritable { host, .. } => {
                holds_on(host, &|_, server| server.has_other_owner)
            }
            Refusal::Conflict { host, paths, .. } => holds_on(host, &|index, server| {
                let mut files = paths.iter().map(|path| server.files.get(path));
                files.all(|file| {
                    file.is_some_and(|file| !file.is_deployed || self.gaps.contains(&index))
                })
            }),
            Refusal::UntrackedBesideData { host, paths, .. } => holds_on(host, &|index, server| {
                paths.iter().all(|path| {
                    let mut neighbours = server.files_in(path.parent().unwrap_or(path));
                    (is_rollback || project.untracked.contains(path))
                        && neighbours.any(|(own, file)| {
                            !file.is_deployed
                                || self.gaps.contains(&index)
                                || !server.records.manifest.contains_key(own)
                        })
                })
            }),

            Refusal::DataLoss(losses) => losses
                .iter()
                .all(|loss| self.justifies_loss(world, project, command, loss)),
            Refusal::OutdatedCopy {
                service,
                from,
                to,
                place,
            } => {
                holds_on(from, &|_, server| {
                    server
                        .containers_of(service)
                        .any(|own| own.is_up(world.now))
                }) && holds_on(to, &|_, server| has_place(server, place))
            }
            Refusal::Downgrade(services) => services
                .iter()
                .all(|name| self.may_downgrade(world, project, command, name)),

            Refusal::ImageRemoved { service, .. } => self.lacks_image(world, command, service),
            // A partial takeover leaves containers of which its release knows nothing.
            Refusal::ShareLost {
                host,
                number,
                service,
            } if holds_on(host, &|_, server| !server.directories.is_in_store)
                && self
                    .releases
                    .numbered(*number)
                    .is_some_and(|release| release.vague.contains(service)) =>
            {
                is_rollback
            }
            Refusal::ShareLost { host, .. } | Refusal::FilesRemoved { host, .. } => {
                is_rollback && holds_on(host, &has_gap)
            }
            Refusal::NoEarlierRelease(_) => self.expected_return().flatten().is_none(),
            Refusal::NotKept(number) => {
                !self.knows_releases() || !self.releases.stack.contains(number)
            }
            Refusal::NetworkChanged => {
                let mut servers = command.members.iter().map(|index| &world.servers[*index]);
                matches!(command.invocation.verb, Verb::Up(_))
                    && servers.any(|server| server.network == Some(Network::Bridge))
            }
            _ => false,
        }
    }

    /// Returns whether a service has had a container on such a store, or an incomplete command may have
    /// given it one.
    fn may_have_data(&self, service: &str, is_meant: impl Fn(&Store) -> bool) -> bool {
        let mut stores = self.data.stores.iter();

        stores.any(|(store, openings)| openings.service == service && is_meant(store))
            || !self.releases.is_settled
            || !self.gaps.is_empty()
    }

    fn justifies_loss(
        &self,
        world: &World,
        project: &Project,
        command: &Command,
        loss: &Loss,
    ) -> bool {
        let server_called = |host: &str| {
            let mut servers = world.servers.iter().enumerate();
            servers.find(|(index, _)| host_name(*index) == host)
        };
        let may_be_on = |host: &str| {
            server_called(host).is_some_and(|(index, server)| {
                has_place(server, &loss.place) || !command.members.contains(&index)
            })
        };
        let has_had = self.may_have_data(&loss.service, |store| is_at(&store.1, &loss.place));

        match &loss.kind {
            LossKind::Split(_) => {
                let service = project.services.get(&loss.service);
                !matches!(command.invocation.verb, Verb::Up(_))
                    || service.is_some_and(|own| own.hosts.len() > 1)
            }
            LossKind::Vanished | LossKind::Detached(_) => {
                has_had
                    && server_called(&loss.host).is_some_and(|(_, server)| {
                        let mut own = server.containers_of(&loss.service);
                        match loss.place {
                            DataPlace::Anonymous(_) => {
                                !own.any(|own| own.place.as_ref().is_some_and(is_anonymous))
                            }
                            _ => !has_place(server, &loss.place),
                        }
                    })
            }
            LossKind::Elsewhere(host) | LossKind::OnFormer(host) => may_be_on(host),
            LossKind::Unmounted => has_had,
            LossKind::Unseen(_) => {
                let runs_with_it = server_called(&loss.host).is_some_and(|(_, server)| {
                    let mut own = server.containers_of(&loss.service);
                    own.any(|own| {
                        own.serves(world.now)
                            && own
                                .place
                                .as_ref()
                                .is_some_and(|place| is_at(place, &loss.place))
                    })
                });
                !command.invocation.without.is_empty() && !runs_with_it
            }
            LossKind::LeftBehind => has_had && may_be_on(&loss.host),
        }
    }

    /// Returns whether an image that is no older than the wanted one, and not the same, may have opened a
    /// service's data.
    fn may_downgrade(
        &self,
        world: &World,
        project: &Project,
        command: &Command,
        service: &str,
    ) -> bool {
        let stores = self
            .data
            .stores
            .values()
            .filter(|own| own.service == service);
        let opened = stores.flat_map(|own| own.witnesses.keys());

        // Once its container is gone, nothing tells whether an incomplete command has started an image.
        let claimed = self
            .data
            .lineages
            .get(service)
            .into_iter()
            .flat_map(|own| &own.claimed);
        let mut openers = opened.chain(claimed);

        match (&command.invocation.verb, project.services.get(service)) {
            (Verb::Up(_), Some(wanted)) if wanted.build.is_none() => {
                let oldest = Registry::default().resolve(&wanted.config.image);
                openers.any(|opener| {
                    oldest
                        .as_ref()
                        .is_some_and(|oldest| oldest.is_older_than(opener))
                })
            }
            _ => {
                let wanted = self
                    .wanted_release(command, service)
                    .into_iter()
                    .flat_map(|own| &own.versions);
                let mut wanted = wanted
                    .filter(|((_, name), _)| name == service)
                    .filter_map(|(_, own)| own.image.as_ref())
                    .peekable();

                match wanted.peek() {
                    Some(_) => wanted.any(|image| openers.clone().any(|opener| opener != image)),
                    None => {
                        openers.next().is_some() || world.servers.iter().any(|own| !own.answers())
                    }
                }
            }
        }
    }

    /// Returns the release to which a command returns, if it is certain what that has for a service.
    fn wanted_release(&self, command: &Command, service: &str) -> Option<&Deployed> {
        let Verb::Rollback(number) = command.invocation.verb else {
            return None;
        };
        let release = self
            .releases
            .numbered(number.or(self.expected_return().flatten())?)?;

        let is_certain =
            self.knows_releases() && self.gaps.is_empty() && !release.vague.contains(service);
        is_certain.then_some(release)
    }

    /// Returns whether the image that an earlier release has for a service may be on none of the servers.
    fn lacks_image(&self, world: &World, command: &Command, service: &str) -> bool {
        let Some(release) = self.wanted_release(command, service) else {
            let mut releases = self
                .releases
                .all
                .iter()
                .filter(|release| release.number != FORMER)
                .peekable();
            let is_always_job =
                releases.peek().is_some() && releases.all(|release| release.jobs.contains(service));

            return self.may_have_lost_images()
                && !(is_always_job && self.knows_releases() && !self.releases.stack.is_empty());
        };
        if command.invocation.consent.keep.contains(service) {
            return self.has_pruned;
        }

        let mut versions = release
            .versions
            .iter()
            .filter(|((_, name), _)| name == service);
        self.has_pruned
            && !release.jobs.contains(service)
            && versions.any(|(_, version)| {
                let mut servers = command.members.iter().map(|index| &world.servers[*index]);
                let image = version.image.as_ref().filter(|image| image.build.is_some());
                image.is_some_and(|image| !servers.any(|server| server.images.contains(image)))
            })
    }
}

fn is_at(own: &Place, place: &DataPlace) -> bool {
    match (own, place) {
        (Place::Volume(own), DataPlace::Volume(name)) => own == name,
        (Place::Directory(own), DataPlace::Path(path)) => path.ends_with(own),
        (own, DataPlace::Anonymous(_)) => is_anonymous(own),
        _ => false,
    }
}

fn has_place(server: &Server, place: &DataPlace) -> bool {
    let volumes = server
        .volumes
        .keys()
        .map(|name| Place::Volume(name.clone()));
    let directories = ["site", "state"].map(Place::Directory);

    volumes
        .chain(directories)
        .any(|own| is_at(&own, place) && server.has(&own))
}
