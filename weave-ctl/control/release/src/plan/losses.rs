//! Finds the ways in which a release would part a service from its data.

use std::collections::BTreeSet;

use super::data::{DataGuard, Direction, Start};
use crate::Services;
use crate::data::{DataPlace, DataRecord, Presence};
use crate::ledger::Release;
use crate::refusal::{Loss, LossKind};
use crate::share::Share;
use crate::tree::in_project;

impl DataGuard<'_> {
    pub fn losses(&self, shares: &[Share]) -> BTreeSet<Loss> {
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

            for place in &start.mounts.local {
                let kind = if self.has_had(start, place) {
                    self.split_of_copies(start, place, &starts)
                } else {
                    self.unrecorded_loss(start, place, &starts)
                };
                losses.extend(kind.map(|kind| start.loss(place, kind)));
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
    pub fn has_had(&self, start: &Start<'_>, place: &DataPlace) -> bool {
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

    /// An interrupted move leaves two copies on record, which doesn't make them those of two replicas.
    fn split_of_copies(
        &self,
        start: &Start<'_>,
        place: &DataPlace,
        starts: &[Start<'_>],
    ) -> Option<LossKind> {
        let releases = &self.context.history.releases;
        let were_replicas = |other: &Start<'_>| {
            (start.server.runs(start.name) && other.server.runs(other.name))
                || releases
                    .iter()
                    .any(|release| start.is_active_in(release) && other.is_active_in(release))
        };
        if releases.is_empty() || self.direction == Direction::Undo {
            return None;
        }

        let mut holders = starts.iter().filter(|other| {
            other.name == start.name
                && other.server.index != start.server.index
                && other.presence(place) == Presence::Data
                && self.has_had(other, place)
        });
        let first = holders.clone().next()?;
        (!holders.any(were_replicas)).then(|| LossKind::Split(first.server.host.to_owned()))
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
}

impl Start<'_> {
    fn loss(&self, place: &DataPlace, kind: LossKind) -> Loss {
        Loss {
            service: self.name.clone(),
            host: self.server.host.to_owned(),
            place: place.clone(),
            kind,
        }
    }

    /// Returns whether a release has the service here, and not just as a stopped leftover.
    fn is_active_in(&self, release: &Release) -> bool {
        let record = release.servers.get(&self.server.machine);
        let version = self
            .server
            .share_of(release)
            .and_then(|share| share.services.get(self.name));

        record.is_some_and(|record| record.services.contains(self.name))
            && !version.is_some_and(|version| version.is_dormant)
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
