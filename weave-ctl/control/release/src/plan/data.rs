//! Keeps services with their data, and older images away from it.

use std::collections::BTreeSet;

use super::context::{Context, Server};
use super::holdings::{Mounts, all_records, history_of, presence_of};
use crate::Services;
use crate::data::{DataPlace, DataRecord, MachineId, Presence};
use crate::image::repository_of;
use crate::ledger::Release;
use crate::refusal::{Loss, LossKind, Refusal};
use crate::share::{ServiceShare, Share};
use crate::tree::in_project;

/// The way in which a command leads through the project's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    /// The user has asked for an earlier release.
    Back,
    /// A release has failed, and nobody can be asked. What can't go back safely stays.
    Undo,
}

impl Direction {
    /// Returns whether the services that change must stop before anything is written. The release that
    /// is being left may be filling the disk, and would take the reserve as well.
    pub fn stops_first_on(self, server: &Server<'_>) -> bool {
        self != Self::Forward && server.is_disk_full
    }
}

/// The data of a project, and the release that is about to run on it.
pub(super) struct DataGuard<'a> {
    pub context: &'a Context<'a>,
    pub holdings: &'a [DataRecord],
    pub direction: Direction,
    /// Says what the servers that take no part in the command are meant to run.
    pub release: &'a Release,
}

impl DataGuard<'_> {
    /// Fails if the shares would harm data. Changes them for the services that are to stay as they are,
    /// and returns those.
    pub fn protect(&self, shares: &mut [Share]) -> Result<Services, Refusal> {
        let consent = &self.context.request.consent;

        let mut staying = consent.keep.clone();
        if self.direction == Direction::Undo {
            staying.extend(self.downgrades(shares));
            staying.extend(self.losses(shares).into_iter().map(|loss| loss.service));
        }
        let mut kept: Services = staying
            .into_iter()
            .filter(|name| self.keep(name, shares))
            .collect();

        if self.direction == Direction::Undo {
            // Starting without its data would be worse than not starting.
            for name in self
                .losses(shares)
                .into_iter()
                .map(|loss| loss.service)
                .chain(self.downgrades(shares))
            {
                for share in shares.iter_mut().filter(|share| share.places(&name)) {
                    share.left_alone.insert(name.clone());
                }
                kept.insert(name);
            }
            kept.extend(self.spare_unnamed_volumes(shares));
            return Ok(kept);
        }

        self.check_moves(shares)?;

        let mut losses = self.losses(shares);
        losses.retain(|loss| !consent.new_volumes.contains(&loss.service));
        if !losses.is_empty() {
            return Err(Refusal::DataLoss(losses));
        }

        let downgrades = &self.downgrades(shares) - &consent.downgrade;
        if downgrades.is_empty() {
            Ok(kept)
        } else {
            Err(Refusal::Downgrade(downgrades))
        }
    }

    /// An undo may remove what the failed release has created, but not a container that it has found, and
    /// that alone leads to an anonymous volume. Returns the services that stay for that reason.
    fn spare_unnamed_volumes(&self, shares: &mut [Share]) -> Services {
        let found = self.context.history.data.iter().filter(|record| {
            self.needs_its_container(record)
                && !shares.iter().any(|share| share.places(&record.service))
        });
        let holders: Vec<_> = found
            .filter_map(|record| {
                let server = self.context.server(&record.machine)?;
                let has_data = server.presence(&record.service, &record.place) == Presence::Data;
                has_data.then_some((server, &record.service))
            })
            .collect();

        for &(server, name) in &holders {
            let share = &mut shares[server.index];
            share.left_alone.insert(name.clone());

            if let Some(version) = server.running_version(name) {
                let dormant = ServiceShare {
                    is_dormant: true,
                    ..version.clone()
                };
                share.services.insert(name.clone(), dormant);
            }
        }
        holders.into_iter().map(|(_, name)| name.clone()).collect()
    }

    /// A named volume waits for a service that is removed, but nothing leads to an anonymous one.
    fn needs_its_container(&self, record: &DataRecord) -> bool {
        let is_guarded = |server: &Server<'_>| {
            let version = server.running_version(&record.service);
            !version.is_some_and(|version| version.definition().ignores_volumes())
        };

        record.place.is_anonymous() && self.context.server(&record.machine).is_some_and(is_guarded)
    }

    pub fn records_of<'r>(
        &'r self,
        service: &'r str,
    ) -> impl Iterator<Item = &'r DataRecord> + Clone {
        self.holdings
            .iter()
            .filter(move |record| record.service == service)
    }

    /// Returns the services that the shares start and guard, each with its server.
    fn starting<'s>(&'s self, shares: &'s [Share]) -> impl Iterator<Item = Start<'s>> {
        self.context
            .servers
            .iter()
            .zip(shares)
            .flat_map(|(server, share)| {
                let guarded = share
                    .managed()
                    .filter(|(_, service)| !service.definition().ignores_volumes());
                guarded.map(move |(name, service)| Start {
                    server,
                    name,
                    service,
                    mounts: Mounts::of(server, service),
                })
            })
    }

    fn is_meant_for(&self, shares: &[Share], machine: &MachineId, service: &str) -> bool {
        match self.context.server(machine) {
            Some(server) => shares[server.index].places(service),
            None => {
                self.context.is_away(machine)
                    && self
                        .release
                        .servers
                        .get(machine)
                        .is_some_and(|record| record.services.contains(service))
            }
        }
    }

    pub fn presence(&self, record: &DataRecord) -> Presence {
        presence_of(self.context, record)
    }

    /// Refuses the moves that no flag makes safe.
    fn check_moves(&self, shares: &[Share]) -> Result<(), Refusal> {
        for start in self.starting(shares) {
            let left = self
                .records_of(start.name)
                .filter(|record| !self.is_meant_for(shares, &record.machine, start.name));

            for record in left.filter(|record| {
                start.mounts.local.contains(&record.place) && !self.has_had(&start, &record.place)
            }) {
                let (service, from) = (start.name.clone(), record.host.clone());
                if self.context.is_away(&record.machine) {
                    return Err(Refusal::DataOnAbsentServer {
                        service,
                        host: from,
                    });
                }

                let is_running = self
                    .context
                    .server(&record.machine)
                    .is_some_and(|holder| holder.runs(start.name));
                if is_running
                    && self.presence(record) == Presence::Data
                    && start.presence(&record.place) == Presence::Data
                {
                    return Err(Refusal::OutdatedCopy {
                        service,
                        place: record.place.clone(),
                        from,
                        to: start.server.host.to_owned(),
                    });
                }
            }
        }
        Ok(())
    }

    fn losses(&self, shares: &[Share]) -> BTreeSet<Loss> {
        let starts: Vec<Start<'_>> = self.starting(shares).collect();
        let mut losses = BTreeSet::new();

        for start in &starts {
            for record in self.holdings {
                // A service may have been renamed, so what counts is also who had the place.
                let is_inherited = !record.place.is_anonymous()
                    && start.mounts.local.contains(&record.place)
                    && !self.has_had(start, &record.place);

                if record.service == *start.name || is_inherited {
                    losses.extend(
                        self.loss_of(start, record)
                            .map(|kind| start.loss(&record.place, kind)),
                    );
                }
            }

            for place in start
                .mounts
                .local
                .iter()
                .filter(|place| !self.has_had(start, place))
            {
                losses.extend(
                    self.unrecorded_loss(start, place, &starts)
                        .map(|kind| start.loss(place, kind)),
                );
            }
        }

        let explained: Services = losses.iter().map(|loss| loss.service.clone()).collect();
        for record in self
            .holdings
            .iter()
            .filter(|record| !explained.contains(&record.service))
        {
            if self.is_left_behind(record, shares, &starts) {
                let (service, host, place) = (
                    record.service.clone(),
                    record.host.clone(),
                    record.place.clone(),
                );
                losses.insert(Loss {
                    service,
                    host,
                    place,
                    kind: LossKind::LeftBehind,
                });
            }
        }

        losses
    }

    /// Returns whether the data at a place on a service's server is the latest.
    fn has_had(&self, start: &Start<'_>, place: &DataPlace) -> bool {
        let mut here = self
            .holdings
            .iter()
            .filter(|record| record.place == *place && record.machine == start.server.machine);

        here.any(|record| record.service == *start.name || !place.is_anonymous())
    }

    fn loss_of(&self, start: &Start<'_>, record: &DataRecord) -> Option<LossKind> {
        let place = &record.place;
        let is_here = record.machine == start.server.machine;

        // What an image declares is only known once it is there.
        let is_unknown = start.service.image.is_future() || start.service.image.name.is_empty();
        let may_be_implied = is_unknown && start.mounts.may_imply(place);
        let is_mounted = may_be_implied || start.mounts.all.contains(place);
        let is_local = may_be_implied || start.mounts.local.contains(place);

        let presence = self.presence(record);
        if let Some(name) = record
            .volume
            .as_ref()
            .filter(|_| is_here && presence == Presence::Data)
        {
            if start.mounts.all.contains(&DataPlace::Volume(name.clone())) {
                return None;
            }
            if start.presence(place) == Presence::Missing {
                return Some(LossKind::Detached(name.clone()));
            }
        }

        match presence {
            Presence::Data if !is_mounted => Some(LossKind::Unmounted),
            _ if !is_local => None,
            Presence::Missing if is_here => Some(LossKind::Vanished),
            Presence::Data if self.has_had(start, place) => None,
            Presence::Data
                if self.context.server(&record.machine).is_none()
                    && !self.context.is_away(&record.machine) =>
            {
                Some(LossKind::OnFormer(record.host.clone()))
            }
            Presence::Data => Some(LossKind::Elsewhere(record.host.clone())),
            Presence::Missing | Presence::Unused => None,
        }
    }

    /// Judges a place that the service has never had on its server, and that no record has.
    fn unrecorded_loss(
        &self,
        start: &Start<'_>,
        place: &DataPlace,
        starts: &[Start<'_>],
    ) -> Option<LossKind> {
        if self
            .holdings
            .iter()
            .any(|record| record.place == *place && self.presence(record) == Presence::Data)
        {
            return None;
        }

        let mut replicas = starts
            .iter()
            .filter(|other| other.name == start.name && other.server.index != start.server.index);
        let is_servers_own = matches!(place, DataPlace::Path(path) if in_project(path).is_none());
        if is_servers_own {
            return None;
        }
        if let Some(other) = replicas.find(|_| !start.has_project_files_at(place)) {
            return Some(LossKind::Split(other.server.host.to_owned()));
        }

        // The project may have run before there were any records.
        let mut others = self
            .context
            .servers
            .iter()
            .filter(|other| other.index != start.server.index);
        let holder = others.find(|other| {
            start.presence(place) != Presence::Data
                && other.presence(start.name, place) == Presence::Data
        });
        holder
            .map(|other| LossKind::Elsewhere(other.host.to_owned()))
            .or_else(|| self.unseen_loss(start, place))
    }

    /// A server that is left out may have got the service in a release that all others have missed.
    fn unseen_loss(&self, start: &Start<'_>, place: &DataPlace) -> Option<LossKind> {
        let absent = self.context.request.without.first()?;
        let is_on_record = self
            .records_of(start.name)
            .any(|record| record.place == *place);

        let is_new = !is_on_record && start.presence(place) != Presence::Data;
        (is_new && self.direction != Direction::Undo).then(|| LossKind::Unseen(absent.clone()))
    }

    /// Returns whether data stays on a server that its service leaves, and would not be found again.
    fn is_left_behind(&self, record: &DataRecord, shares: &[Share], starts: &[Start<'_>]) -> bool {
        if self.is_meant_for(shares, &record.machine, &record.service) {
            return false;
        }

        let goes_on = starts.iter().any(|start| *start.name == record.service);
        let is_orphaned = self.direction != Direction::Undo && self.needs_its_container(record);

        (goes_on || is_orphaned) && self.presence(record) == Presence::Data
    }

    /// Returns the services that would open data with an older image than has run on it.
    fn downgrades(&self, shares: &[Share]) -> Services {
        let mut services = Services::new();

        for start in self.starting(shares) {
            let image = start.service.named_image();

            for place in &start.mounts.local {
                let records = all_records(self.context, self.holdings)
                    .filter(|record| record.place == *place);
                let own = history_of(self.context, self.holdings, start.server, start.name, place);

                // Without a record of its own, the service may have been renamed, or be a tool of the same make.
                let related = records.filter(|record| {
                    let is_same_make = record.image.as_ref().is_some_and(|last| {
                        repository_of(&last.name) == repository_of(&image.name)
                    });
                    own.is_none()
                        && !place.is_anonymous()
                        && record.machine == start.server.machine
                        && is_same_make
                });

                // An earlier release's image is the older one, unless something shows that it is not.
                let is_older = |record: &DataRecord| {
                    record
                        .is_newer_than(&image)
                        .unwrap_or(self.direction != Direction::Forward)
                };
                if own.into_iter().chain(related).any(is_older)
                    && start.presence(place) == Presence::Data
                {
                    services.insert(start.name.clone());
                }
            }
        }

        services
    }
}

/// A service that is about to run on a server.
struct Start<'a> {
    server: &'a Server<'a>,
    name: &'a String,
    service: &'a ServiceShare,
    mounts: Mounts,
}

impl Start<'_> {
    fn presence(&self, place: &DataPlace) -> Presence {
        self.server.presence(self.name, place)
    }

    fn loss(&self, place: &DataPlace, kind: LossKind) -> Loss {
        Loss {
            service: self.name.clone(),
            host: self.server.host.to_owned(),
            place: place.clone(),
            kind,
        }
    }

    /// Returns whether the project brings content for a path, which then is the same on all servers.
    fn has_project_files_at(&self, place: &DataPlace) -> bool {
        let DataPlace::Path(path) = place else {
            return false;
        };

        in_project(path)
            .and_then(|path| self.service.files.get(&path))
            .is_some_and(|mount| mount.tree.is_some())
    }
}
