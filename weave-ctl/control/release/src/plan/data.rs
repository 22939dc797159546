//! Keeps services with their data, and older images away from it.

use super::context::{Context, Server};
use super::holdings::{Mounts, all_records, history_of, presence_of};
use crate::Services;
use crate::data::{DataPlace, DataRecord, MachineId, Presence};
use crate::image::is_same_repository;
use crate::ledger::Release;
use crate::refusal::Refusal;
use crate::share::{ServiceShare, Share};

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
    pub fn needs_its_container(&self, record: &DataRecord) -> bool {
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
    pub fn starting<'s>(&'s self, shares: &'s [Share]) -> impl Iterator<Item = Start<'s>> {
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

    pub fn is_meant_for(&self, shares: &[Share], machine: &MachineId, service: &str) -> bool {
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
                    let is_same_make = record
                        .image
                        .as_ref()
                        .is_some_and(|last| is_same_repository(&last.name, &image.name));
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
pub(super) struct Start<'a> {
    pub server: &'a Server<'a>,
    pub name: &'a String,
    pub service: &'a ServiceShare,
    pub mounts: Mounts,
}

impl Start<'_> {
    pub fn presence(&self, place: &DataPlace) -> Presence {
        self.server.presence(self.name, place)
    }
}
