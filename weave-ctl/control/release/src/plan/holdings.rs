//! Works out where each service's data lies, and which image has last run well on it.
//!
//! Three things tell: the records, the claims of an interrupted release, and the containers themselves.

use std::collections::BTreeSet;

use weave_types::paths::is_part_of_host;

use super::context::{Context, Server};
use crate::container::{Container, ContainerState, WritableMount};
use crate::data::{DataPlace, DataRecord, Presence};
use crate::health::{Lifetime, is_steady};
use crate::model::MountKind;
use crate::share::{ServiceShare, Share};
use crate::text::unescape;

/// How much is known about the containers of the pending release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hindsight {
    /// This command has waited for them, so one that isn't ready has failed.
    Awaited,
    /// Nobody has watched them. One that has stopped, or is gone, may have run well.
    Unwatched,
}

/// The places that a service mounts on one server.
#[derive(Default)]
pub(super) struct Mounts {
    pub all: BTreeSet<DataPlace>,
    /// Those that are writable, and that each server has for itself.
    pub local: BTreeSet<DataPlace>,
    /// Paths in the container at which something other than an anonymous volume is mounted.
    covered: BTreeSet<String>,
}

impl Mounts {
    pub fn of(server: &Server<'_>, service: &ServiceShare) -> Self {
        let mut mounts = Self::default();

        for mount in &service.definition().volumes {
            let target = unescape(&mount.target);
            let volume = mount
                .source
                .as_ref()
                .and_then(|key| service.model.volumes().get(key));

            let (place, is_local) =
                match (mount.kind, mount.source.as_deref().map(unescape), volume) {
                    (MountKind::Bind, Some(path), _) => {
                        (server.place(&path), !is_part_of_host(&path))
                    }
                    (MountKind::Volume, _, Some(volume)) => (
                        DataPlace::Volume(volume.name.clone()),
                        !volume.is_shared_storage(),
                    ),
                    (MountKind::Volume, None, _) => (DataPlace::Anonymous(target.clone()), true),
                    _ => {
                        mounts.covered.insert(target);
                        continue;
                    }
                };

            mounts
                .covered
                .extend((!place.is_anonymous()).then_some(target));
            mounts
                .local
                .extend((is_local && !mount.read_only).then(|| place.clone()));
            mounts.all.insert(place);
        }

        // What a container borrows with `volumes_from` is its lender's data.
        if service.definition().volumes_from.is_empty() {
            let implied = service
                .image
                .volumes
                .iter()
                .filter(|target| !mounts.covered.contains(target.trim_end_matches('/')));
            for place in implied
                .map(|target| DataPlace::Anonymous(target.trim_end_matches('/').to_owned()))
                .collect::<Vec<_>>()
            {
                mounts.local.insert(place.clone());
                mounts.all.insert(place);
            }
        }

        mounts
    }

    /// Returns whether a place is mounted if the service's image declares it.
    pub fn may_imply(&self, place: &DataPlace) -> bool {
        matches!(place, DataPlace::Anonymous(target) if !self.covered.contains(target))
    }
}

/// Returns the records as they are now. Of the pending release's claims, only those count that
/// `is_counted` accepts.
pub(super) fn holdings(
    context: &Context<'_>,
    hindsight: Hindsight,
    is_counted: impl Fn(&DataRecord) -> bool,
) -> Vec<DataRecord> {
    let claims = &context.history.claims;
    let mut records = recorded(context);

    for claim in claims
        .iter()
        .filter(|claim| is_counted(claim) && has_come_true(context, claim, hindsight))
    {
        let is_known = records.iter().any(|record| record.is_about(claim));
        records.retain(|record| !is_superseded(context, record, claim, is_known));

        let earlier = records
            .extract_if(.., |record| record.is_about(claim))
            .last();
        records.push(DataRecord {
            volume: earlier.and_then(|record| record.volume),
            ..claim.clone()
        });
    }

    let on_record = records.clone();
    for server in &context.servers {
        for container in server
            .containers
            .iter()
            .filter(|container| !is_left_over(context, server, container, &on_record))
        {
            add_what_runs(context, server, container, &mut records);
        }
    }

    for record in &mut records {
        record.volume = unnamed_volume(context, record).or(record.volume.take());
    }

    records.sort_by(|one, other| {
        (&one.service, &one.place, &one.machine).cmp(&(
            &other.service,
            &other.place,
            &other.machine,
        ))
    });
    records
}

/// Returns whether a service has left some data, now that a claim has come true. `is_known` says whether
/// the claim's own place was on record.
fn is_superseded(
    context: &Context<'_>,
    record: &DataRecord,
    claim: &DataRecord,
    is_known: bool,
) -> bool {
    let history = context.history;
    let is_released_on = |record: &DataRecord| {
        let server = history
            .current()
            .and_then(|release| release.servers.get(&record.machine));
        server.is_some_and(|server| server.services.contains(&record.service))
    };
    let is_replica = is_known && is_released_on(claim) && is_released_on(record);

    if record.service != claim.service
        || is_replica
        || context.is_away(&record.machine)
        || history.claims.iter().any(|claim| claim.is_about(record))
    {
        return false;
    }

    // Only a container proves a move. Without one, either copy may be the newer, so both stay on record.
    context
        .server(&claim.machine)
        .is_some_and(|server| server.containers_of(&claim.service).next().is_some())
        || (!is_known && presence_of(context, record) != Presence::Data)
}

/// Returns what is left of the data that a record is about. A server that is gone cannot say.
pub(super) fn presence_of(context: &Context<'_>, record: &DataRecord) -> Presence {
    let Some(server) = context.server(&record.machine) else {
        return Presence::Data;
    };

    match (
        server.presence(&record.service, &record.place),
        &record.volume,
    ) {
        (Presence::Missing, Some(name)) => {
            server.presence(&record.service, &DataPlace::Volume(name.clone()))
        }
        (presence, _) => presence,
    }
}

/// Returns Docker's name for the anonymous volume that a record is about, if a container mounts it.
fn unnamed_volume(context: &Context<'_>, record: &DataRecord) -> Option<String> {
    let DataPlace::Anonymous(path) = &record.place else {
        return None;
    };
    let containers = context
        .server(&record.machine)?
        .containers_of(&record.service);

    containers
        .flat_map(|container| &container.mounts)
        .find_map(|mount| match mount {
            WritableMount::Anonymous { name, target } if target == path => Some(name.clone()),
            _ => None,
        })
}

/// Returns the ledger's records, completed with what an earlier build did not write down.
fn recorded(context: &Context<'_>) -> Vec<DataRecord> {
    let mut records = Vec::<DataRecord>::new();

    for mut record in context.history.data.iter().cloned() {
        if let Some(server) = context.server(&record.machine) {
            if let DataPlace::Path(path) = &record.place {
                record.place = server.place(path);
            }

            let service = context
                .current_share(server)
                .and_then(|share| share.services.get(&record.service));
            record.image = record
                .image
                .or_else(|| service.map(|service| server.pinned_image(service)));

            // The server may have been deployed to while the others were left out.
            let mut own = server
                .ledger
                .data
                .iter()
                .filter(|own| own.is_about(&record));
            if let Some(own) = own.find(|own| {
                record
                    .image
                    .as_ref()
                    .is_some_and(|image| own.superseded.contains(&image.identity))
            }) && context
                .history
                .current()
                .is_some_and(|current| current.is_behind_on(&server.machine))
            {
                record = own.clone();
            }
        }

        if !records.iter().any(|other| other.is_about(&record)) {
            records.push(record);
        }
    }

    records
}

fn has_come_true(context: &Context<'_>, claim: &DataRecord, hindsight: Hindsight) -> bool {
    // Without a container to show it, the safe guess is that the newer of two images has run.
    // The data may be a copy from another server.
    let is_downgrade = context.history.data.iter().any(|record| {
        (&record.service, &record.place) == (&claim.service, &claim.place)
            && claim
                .image
                .as_ref()
                .is_some_and(|image| record.is_newer_than(image) == Some(true))
    });
    let Some(server) = context.server(&claim.machine) else {
        return !is_downgrade;
    };

    let mut containers = server.containers_of(&claim.service).peekable();
    if containers.peek().is_some() {
        return containers.any(|container| {
            is_claimed(server, container, claim) && has_run_well(server, container, hindsight)
        });
    }

    // A service that moves stops on its old server first.
    let is_claimed_on = |other: &Server<'_>| {
        context
            .history
            .claims
            .iter()
            .any(|own| own.service == claim.service && own.machine == other.machine)
    };
    let has_not_moved = context
        .servers
        .iter()
        .any(|other| other.runs(&claim.service) && !is_claimed_on(other));

    hindsight == Hindsight::Unwatched
        && !is_downgrade
        && !has_not_moved
        && server.presence(&claim.service, &claim.place) == Presence::Data
}

fn is_claimed(server: &Server<'_>, container: &Container, claim: &DataRecord) -> bool {
    server
        .places_of(container)
        .any(|place| place == claim.place)
        && claim
            .image
            .as_ref()
            .is_some_and(|image| image.is_same(&server.image_of(container)))
}

pub(super) fn has_run_well(
    server: &Server<'_>,
    container: &Container,
    hindsight: Hindsight,
) -> bool {
    /// Statuses above this one mean that a signal has ended the container.
    const LAST_OWN_STATUS: i64 = 127;

    let may_end = || {
        server
            .version_of(container)
            .is_some_and(|version| version.lifetime(false) != Lifetime::Daemon)
    };

    match container.state {
        ContainerState::Running | ContainerState::Healthy => is_steady(container),
        // It may be converting its data, or have been healthy before a reboot.
        ContainerState::Starting | ContainerState::Paused => container.restarts == 0,
        ContainerState::Created
        | ContainerState::Unhealthy
        | ContainerState::Restarting
        | ContainerState::Exited(1..=LAST_OWN_STATUS) => false,
        ContainerState::Exited(status) => {
            hindsight == Hindsight::Unwatched || (status == 0 && may_end())
        }
    }
}

/// Returns whether a container has stayed behind when its service's data moved to another server.
fn is_left_over(
    context: &Context<'_>,
    server: &Server<'_>,
    container: &Container,
    records: &[DataRecord],
) -> bool {
    let mut own = records
        .iter()
        .filter(|record| record.service == container.service)
        .peekable();
    let has_moved = own.peek().is_some() && own.all(|record| record.machine != server.machine);
    let mut claims = context.history.claims.iter();
    let has_arrived =
        claims.any(|claim| claim.service == container.service && claim.machine == server.machine);

    has_moved
        && (!container.state.is_running()
            || (!has_arrived && server.ledger.sequence < context.history.sequence))
}

/// Lets what the engine shows correct the records.
fn add_what_runs(
    context: &Context<'_>,
    server: &Server<'_>,
    container: &Container,
    records: &mut Vec<DataRecord>,
) {
    let borrower = server
        .version_of(container)
        .filter(|version| !version.definition().volumes_from.is_empty());
    let own = borrower.map(|version| Mounts::of(server, version).all);

    for place in server
        .places_of(container)
        .filter(|place| own.as_ref().is_none_or(|own| own.contains(place)))
    {
        let mut seen = new_record(server, &container.service, place);
        let is_judged = context
            .history
            .claims
            .iter()
            .any(|claim| claim.is_about(&seen) && is_claimed(server, container, claim));
        if is_judged {
            continue;
        }

        let image = server.image_of(container);
        let is_well = has_run_well(server, container, Hindsight::Unwatched);
        let has_records = records
            .iter()
            .any(|record| record.service == container.service && record.machine != server.machine);

        match records.iter_mut().find(|record| record.is_about(&seen)) {
            Some(record) if record.image.is_none() => record.open_with(&image),
            Some(record) if is_well && record.is_newer_than(&image) != Some(true) => {
                record.open_with(&image)
            }
            None if is_well
                || container.revision.is_none()
                || (!has_records && context.history.pending.is_none()) =>
            {
                seen.open_with(&image);
                records.push(seen);
            }
            _ => {}
        }
    }
}

fn new_record(server: &Server<'_>, service: &str, place: DataPlace) -> DataRecord {
    DataRecord {
        service: service.to_owned(),
        place,
        machine: server.machine.clone(),
        host: server.host.to_owned(),
        image: None,
        superseded: Vec::new(),
        volume: None,
    }
}

/// Returns the records of all data, including what services have left.
pub(super) fn all_records<'a>(
    context: &Context<'a>,
    holdings: &'a [DataRecord],
) -> impl Iterator<Item = &'a DataRecord> + Clone + use<'a> {
    let history = context.history;
    let left = history
        .data
        .iter()
        .chain(&history.retired)
        .filter(|old| !holdings.iter().any(|record| record.is_about(old)));

    holdings.iter().chain(left)
}

/// Returns the record that says which images have opened a service's data at a place. If the server has
/// none, it is another server's, because the history of the data follows a copy of it.
pub(super) fn history_of<'a>(
    context: &Context<'a>,
    holdings: &'a [DataRecord],
    server: &Server<'_>,
    service: &str,
    place: &DataPlace,
) -> Option<&'a DataRecord> {
    all_records(context, holdings)
        .filter(|record| record.service == service && record.place == *place)
        .max_by_key(|record| record.machine == server.machine)
}

/// Returns the records that the managed services of some shares will have once they have run well.
pub(super) fn claims(
    context: &Context<'_>,
    shares: &[Share],
    holdings: &[DataRecord],
) -> Vec<DataRecord> {
    let mut claims = Vec::new();

    for (server, share) in context.servers.iter().zip(shares) {
        for (name, service) in share.managed() {
            for place in Mounts::of(server, service).local {
                let mut claim = new_record(server, name, place);

                if let Some(record) = history_of(context, holdings, server, name, &claim.place) {
                    (claim.image, claim.superseded) =
                        (record.image.clone(), record.superseded.clone());
                }

                claim.open_with(&service.named_image());
                claims.push(claim);
            }
        }
    }

    claims
}
