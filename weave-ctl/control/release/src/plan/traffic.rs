//! Decides what happens to a service's clients while its containers change: whether their new
//! connections wait, and where the addresses go that they have looked up.

use std::collections::{BTreeMap, BTreeSet};

use super::changes::{ServiceChange, StartMode};
use super::context::Server;
use super::data::Direction;
use super::rollout::Changes;
use crate::container::Container;
use crate::share::Share;
use crate::step::{Addresses, Change, HoldMode};

/// The addresses of a service on a server that it leaves, and the server that gets them.
pub(super) struct Transfer<'a> {
    pub service: &'a String,
    pub source: usize,
    pub heir: usize,
    pub containers: Vec<&'a Container>,
    /// Whether the containers stop before any other starts.
    pub is_exclusive: bool,
}

pub(super) fn addresses_of<'c>(containers: impl IntoIterator<Item = &'c Container>) -> Addresses {
    let all = containers.into_iter().flat_map(|own| &own.addresses);
    all.copied().collect()
}

/// Returns whether a leaving container's successor may need its data or its address.
pub(super) fn is_exclusive(server: &Server<'_>, container: &Container) -> bool {
    server.version_of(container).is_none_or(|version| {
        let definition = version.definition();
        definition.has_static_address()
            || (!definition.ignores_volumes() && server.places_of(container).next().is_some())
    })
}

pub(super) struct Traffic<'a> {
    pub servers: &'a [Server<'a>],
    pub shares: &'a [Share],
    /// Networks that each server replaces. Their clients restart, and their addresses end.
    pub outdated: &'a [BTreeSet<String>],
    pub direction: Direction,
}

impl<'a> Traffic<'a> {
    /// Completes the changes with their holds, and returns the transfers.
    pub fn plan(&self, changes: &mut [Changes<'_>]) -> Vec<Transfer<'a>> {
        if self.outdated.iter().any(|networks| !networks.is_empty()) {
            return Vec::new();
        }

        let transfers = self.transfers(changes);
        for transfer in &transfers {
            if let Some(own) = changes[transfer.heir].get_mut(transfer.service)
                && own.change == Change::Create
                && !transfer.is_exclusive
            {
                // Its own address stays unknown to clients, so that addresses don't pile up.
                own.start = StartMode::Beside(own.service.definition().replicas());
            }
        }

        let mut holds = Vec::new();
        for (server, services) in changes.iter().enumerate() {
            for (name, own) in services {
                let is_heir = (transfers.iter()).any(|other| {
                    other.is_exclusive && (other.heir, other.service) == (server, name)
                });

                if self.leaves_gap(own, is_heir) {
                    holds.push((
                        server,
                        *name,
                        mode(changes, server, name),
                        is_alone(changes, own),
                    ));
                }
            }
        }
        for (server, name, mode, is_alone) in holds {
            if let Some(own) = changes[server].get_mut(name) {
                own.hold = Some(mode);
                own.expectation.is_urgent =
                    is_alone && mode == HoldMode::Wait && self.direction != Direction::Undo;
            }
        }

        transfers
    }

    /// Returns whether clients expect a service here, and would find none for a while.
    fn leaves_gap(&self, own: &ServiceChange<'_>, is_heir: bool) -> bool {
        let is_expected = own.is_running || is_heir || self.direction == Direction::Undo;
        let has_gap = match own.change {
            Change::Update | Change::Restart => true,
            Change::Create | Change::Start | Change::Scale => !own.is_running,
            Change::Keep | Change::Stop | Change::Remove => false,
        };

        is_expected && has_gap && own.start == StartMode::InPlace && !own.service.is_job
    }

    fn transfers(&self, changes: &[Changes<'_>]) -> Vec<Transfer<'a>> {
        let mut leaving = BTreeMap::<&String, BTreeMap<usize, Vec<&Container>>>::new();
        for (server, share) in self.servers.iter().zip(self.shares) {
            for container in (server.containers.iter()).filter(|own| !share.places(&own.service)) {
                let sources = leaving.entry(&container.service).or_default();
                sources.entry(server.index).or_default().push(container);
            }
        }

        let mut transfers = Vec::new();
        for (service, sources) in leaving {
            let replicas = changes.iter().enumerate();
            let mut heirs: Vec<(usize, &ServiceChange<'_>)> = replicas
                .filter_map(|(server, changes)| Some((server, changes.get(service)?)))
                .filter(|(_, own)| {
                    !own.service.is_job && !own.service.definition().has_static_address()
                })
                .collect();
            heirs.sort_by_key(|(_, own)| (own.change != Change::Create, own.is_running));

            let known = sources
                .into_iter()
                .filter(|(_, containers)| containers.iter().any(|own| !own.addresses.is_empty()));
            for ((source, containers), (heir, _)) in known.zip(heirs.iter().cycle()) {
                transfers.push(Transfer {
                    is_exclusive: (containers.iter())
                        .any(|own| is_exclusive(&self.servers[source], own)),
                    heir: *heir,
                    service,
                    source,
                    containers,
                });
            }
        }
        transfers
    }
}

/// Clients that are refused try another replica at once, which is better than any wait.
fn mode(changes: &[Changes<'_>], server: usize, name: &String) -> HoldMode {
    let mut others = changes.iter().enumerate().filter(|(own, _)| *own != server);

    if others.any(|(_, changes)| changes.get(name).is_some_and(|twin| twin.is_serving)) {
        HoldMode::Refuse
    } else {
        HoldMode::Wait
    }
}

/// Returns whether no other program starts with a service, so that none can be the cause if it
/// crashes.
fn is_alone(changes: &[Changes<'_>], own: &ServiceChange<'_>) -> bool {
    changes.iter().flat_map(BTreeMap::values).all(|other| {
        other.change == Change::Keep
            || other.service.is_job
            || other.service.image.is_same(&own.service.image)
    })
}
