//! Decides what a service runs if it stays with its data, against what the release has.

use super::context::Server;
use super::data::{DataGuard, Direction};
use super::holdings::{Hindsight, Mounts, has_run_well, history_of};
use crate::data::{DataRecord, Presence};
use crate::image::Image;
use crate::share::{ServiceShare, Share};

impl DataGuard<'_> {
    /// Lets a service stay with its data, and on the image that has last run there. Returns whether that
    /// differs from the shares.
    pub fn keep(&self, name: &str, shares: &mut [Share]) -> bool {
        let has_data = self
            .records_of(name)
            .any(|record| self.presence(record) == Presence::Data);
        // A service that may leave its data goes where the release has it, and keeps only its image.
        let direction = match self.direction {
            Direction::Back if self.context.request.consent.new_volumes.contains(name) => {
                Direction::Forward
            }
            direction => direction,
        };
        let mut is_changed = false;

        for (server, share) in self
            .context
            .servers
            .iter()
            .zip(shares)
            .filter(|(_, share)| !share.left_alone.contains(name))
        {
            let records: Vec<&DataRecord> = self
                .records_of(name)
                .filter(|record| record.machine == server.machine)
                .collect();
            let wanted = share.services.get(name);
            let may_stay = wanted.is_some() || self.direction != Direction::Undo;
            let container = server
                .containers_of(name)
                .next()
                .filter(|_| !has_data && may_stay);

            // After an interrupted move, two servers are on record. The service must not run on both.
            let is_spare_copy = wanted.is_none()
                && server.containers_of(name).next().is_none()
                && self
                    .records_of(name)
                    .any(|record| record.machine != server.machine);
            if is_spare_copy {
                continue;
            }

            // Unless the service stays where it is, what counts is the data that it is about to open.
            let opened = wanted
                .filter(|_| direction == Direction::Forward || !has_data)
                .and_then(|wanted| {
                    let places = Mounts::of(server, wanted).local;
                    places.iter().find_map(|place| {
                        history_of(self.context, self.holdings, server, name, place)
                    })
                });
            let image = opened
                .into_iter()
                .chain(records.iter().copied())
                .find_map(|record| record.image.clone())
                .or_else(|| container.map(|container| server.image_of(container)));

            let version = match (image, direction) {
                (None, Direction::Back | Direction::Undo) if has_data => None,
                (None, _) => continue,
                (Some(image), Direction::Forward) => wanted.map(|wanted| ServiceShare {
                    image: as_in(wanted, image),
                    ..wanted.clone()
                }),
                (Some(image), _) => {
                    let version = self.version_for(server, name, (&image, &records), wanted);
                    version.map(|version| ServiceShare {
                        image: as_in(version, image),
                        is_dormant: false,
                        ..version.clone()
                    })
                }
            };

            is_changed |= match (&version, wanted) {
                (Some(version), Some(wanted)) => {
                    version.model != wanted.model || !version.image.is_same(&wanted.image)
                }
                (version, wanted) => version.is_some() != wanted.is_some(),
            };
            match version {
                Some(version) => share.services.insert(name.to_owned(), version),
                None => share.services.remove(name),
            };
        }

        is_changed
    }

    /// Returns the version of a service that suits its data best. An image may need the settings with
    /// which it has run well, but those of a release that has failed are the last resort.
    fn version_for<'v>(
        &'v self,
        server: &'v Server<'v>,
        name: &'v str,
        (image, records): (&Image, &[&DataRecord]),
        wanted: Option<&'v ServiceShare>,
    ) -> Option<&'v ServiceShare> {
        let has_data = |version: &&ServiceShare| {
            let mounts = Mounts::of(server, version);
            records
                .iter()
                .all(|record| mounts.all.contains(&record.place) || mounts.may_imply(&record.place))
        };

        let proven = server
            .containers_of(name)
            .filter(|container| has_run_well(server, container, Hindsight::Unwatched))
            .filter_map(|container| server.version_of(container));
        // A service that has moved has its released versions on its old server.
        let holders = std::iter::once(server).chain(&self.context.servers);
        let released = holders.flat_map(|holder| {
            let releases = self.context.history.releases.iter().rev();
            releases.filter_map(move |release| holder.share_of(release)?.services.get(name))
        });
        let released =
            released.filter(|version| version.trees().all(|tree| server.listing(tree).is_some()));

        let candidates = wanted
            .into_iter()
            .chain(proven)
            .chain(released)
            .filter(has_data);

        candidates
            .clone()
            .find(|version| version.image.is_same(image))
            .or(candidates.clone().next())
            .or(server.running_version(name))
            .or(wanted)
    }
}

/// Returns an image as a service describes it, if the service has that image.
fn as_in(service: &ServiceShare, image: Image) -> Image {
    if service.image.is_same(&image) {
        service.image.clone()
    } else {
        image
    }
}
