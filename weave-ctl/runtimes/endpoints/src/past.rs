//! Remembers detached interfaces: their addresses, for a container that replaces the old one, and
//! the user's choices, for the next run of the same container (control.md 4.11).
//!
//! A container with the same name and namespace, or of the same Compose service, counts as the
//! successor of one that has ended, and gets its addresses if it starts within ten minutes. The
//! entries are saved among the records, so they survive a restart of the daemon.

use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use weave_policy::workload::Workload;
use weave_types::address::{Address, Cidr, IpNetwork, ipv4};
use weave_types::owner::OwnerId;

use crate::record::is_runtime_id;
use crate::replicas::ComposeService;
use crate::{EndpointContainer, Endpoints, EndpointsState, Error, Record, Runtime, UserChoices};

/// Key prefix that distinguishes saved entries from the records in the same table.
pub(crate) const PREFIX: &str = "past:";
/// How long an address stays reserved for a new container with the same name.
const WAIT_FOR_SUCCESSOR: Duration = Duration::from_secs(600);
/// Maximum number of entries. A limit is needed because entries with user choices never expire, and
/// podman doesn't report the removal of a container.
const MAX_ENTRIES: usize = 4096;
/// Interval between checks of whether the kernel has removed the port of an ended container.
const PORT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Number of port checks after which the address is assumed to be still in use.
const MAX_PORT_CHECKS: usize = 40;

/// Interface whose container has ended.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct PastInterface {
    /// ID of the container.
    id: String,
    /// Name and policy namespace of the container.
    name: (String, String),
    #[serde(skip_serializing_if = "Option::is_none")]
    replica_of: Option<ComposeService>,
    /// Owner of the addresses in the allocator, which may not have released them yet.
    owner: OwnerId,
    port: String,
    is_of_docker: bool,
    /// Addresses that weave had chosen.
    addresses: Vec<Cidr>,
    chosen: UserChoices,
    /// Time of the end, in Unix milliseconds.
    ended: u64,
}

/// Relation of a container to one that has ended, from the weakest claim to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kinship {
    Replica,
    Namesake,
    Itself,
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |age| age.as_millis() as u64)
}

fn name_of(workload: &Workload) -> (String, String) {
    (workload.name.clone(), workload.namespace.clone())
}

impl PastInterface {
    fn of(record: &Record) -> Option<Self> {
        let container = &record.container;
        let labels = container.labels.as_ref()?;

        // Addresses are kept only for named containers. Pods don't need stable addresses because
        // they are reached through Services, and an unnamed container has no successor.
        let is_named = labels.pod.is_none()
            && !(record.runtime == Runtime::Cni && container.id.starts_with(&container.name));
        let is_allocated_for_docker =
            record.runtime == Runtime::Plugin && !container.has_fixed_address;

        let mut addresses = record.known_addresses();
        addresses.retain(|known| {
            let mut own = record.addresses.iter();
            let is_allocated = own.any(|own| own.cidr == *known && own.allocated);
            is_named && record.is_described() && (is_allocated || is_allocated_for_docker)
        });

        // Keep the user's choices only for plugin and CNI interfaces. Other records last as long as
        // their containers, so they still contain the choices.
        let keeps_choices = record.runtime.owns_interface() && is_runtime_id(&container.id);
        let chosen = keeps_choices.then_some(&record.chosen);

        Some(Self {
            id: container.id.clone(),
            name: name_of(&labels.workload),
            replica_of: container.replica_of.clone(),
            owner: record.owner.clone(),
            port: record.port.clone(),
            is_of_docker: record.runtime == Runtime::Plugin,
            addresses: ipv4(&addresses).collect(),
            chosen: chosen.cloned().unwrap_or_default(),
            ended: now(),
        })
    }

    /// Returns how much longer the addresses stay reserved. A large jump of the clock in either
    /// direction ends the reservation.
    fn time_left(&self) -> Duration {
        WAIT_FOR_SUCCESSOR.saturating_sub(Duration::from_millis(now().abs_diff(self.ended)))
    }

    /// Returns how strong a container's claim to the addresses is; `None` if it has none.
    fn claim_of(&self, container: &EndpointContainer) -> Option<Kinship> {
        let name = name_of(&container.labels.as_ref()?.workload);

        if self.id == container.id {
            Some(Kinship::Itself)
        } else if self.replica_of != container.replica_of || container.is_unlisted {
            None
        } else if self.name == name {
            Some(Kinship::Namesake)
        } else {
            self.replica_of.as_ref().map(|_| Kinship::Replica)
        }
    }

    fn has_choices(&self) -> bool {
        self.chosen != UserChoices::default()
    }

    fn is_useful(&self) -> bool {
        self.has_choices() || (!self.addresses.is_empty() && !self.time_left().is_zero())
    }

    fn addresses_in(&self, subnet: Cidr) -> Vec<Address> {
        self.addresses
            .iter()
            .map(|cidr| cidr.addr)
            .filter(|addr| subnet.range().contains(*addr) && !self.time_left().is_zero())
            .collect()
    }
}

impl EndpointsState {
    /// Saves an entry, or removes it. Doesn't wait for the disk, since losing an entry only costs a
    /// stable address or a user's choice.
    async fn save_past(&self, key: &str, entry: Option<PastInterface>) {
        let value = entry.and_then(|entry| serde_json::to_value(entry).ok());
        let key = weave_store::attached_key(&format!("{PREFIX}{key}"));
        self.control
            .node
            .tell(weave_node::NodeInput::Save(key, value))
            .await;
    }

    async fn spare(&self, entry: &PastInterface) {
        for cidr in &entry.addresses {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "without address allocation there is nothing to reserve"
            )]
            let _ = self.control.node.spare(cidr.addr, entry.time_left()).await;
        }
    }

    /// Asks the allocator to reserve the addresses in the entries that an earlier daemon saved.
    pub(crate) async fn spare_all(&self) {
        let all: Vec<_> = self.past.lock().values().cloned().collect();
        for entry in &all {
            self.spare(entry).await;
        }
    }

    /// Creates an entry for an interface whose container has ended, unless one already exists.
    pub(crate) async fn remember(&self, record: &Record) {
        let Some(mut entry) = PastInterface::of(record) else {
            return;
        };
        entry.addresses.retain(|cidr| {
            let is_heir = |other: &Record| {
                other.key() != record.key() && !other.is_stopped() && other.has_address(cidr.ip())
            };
            self.select(is_heir).is_empty()
        });
        if !entry.is_useful() || entry.port.is_empty() {
            return;
        }

        // A port of the plugin may be named after an address, which another container can get.
        let key = match record.runtime {
            Runtime::Plugin => format!("{}:{}", record.key(), entry.id),
            _ => record.key().to_owned(),
        };

        let evicted = {
            let mut all = self.past.lock();
            if matches!(all.get(&key), Some(known) if known.port == entry.port) {
                return;
            }
            all.insert(key.clone(), entry.clone());

            let mut evicted = None;
            if all.len() > MAX_ENTRIES {
                let least = all
                    .iter()
                    .min_by_key(|(_, known)| (known.has_choices(), known.ended));
                evicted = least.map(|(key, _)| key.clone());
            }
            if let Some(key) = &evicted {
                all.remove(key);
            }

            evicted
        };

        self.spare(&entry).await;
        self.save_past(&key, Some(entry)).await;
        if let Some(key) = evicted {
            self.save_past(&key, None).await;
        }
    }

    /// Changes the entries that `is_meant` selects, and removes those of them that have become
    /// useless.
    async fn change_past(
        &self,
        is_meant: impl Fn(&PastInterface) -> bool,
        change: impl Fn(&mut PastInterface),
    ) {
        let mut changed = Vec::new();
        self.past.lock().retain(|key, entry| {
            if !is_meant(entry) {
                return true;
            }
            change(entry);
            changed.push((key.clone(), entry.is_useful().then(|| entry.clone())));
            entry.is_useful()
        });

        for (key, entry) in changed {
            self.save_past(&key, entry).await;
        }
    }

    /// Removes the entries that have expired.
    pub(crate) async fn expire_past(&self) {
        self.change_past(|entry| !entry.is_useful(), |_| ()).await;
    }

    /// Drops the choices for the containers that Docker has removed.
    pub(crate) async fn forget_choices(&self, is_removed: impl Fn(&str) -> bool) {
        self.change_past(
            |entry| entry.is_of_docker && entry.has_choices() && is_removed(&entry.id),
            |entry| entry.chosen = UserChoices::default(),
        )
        .await;
    }

    /// Removes one name that `dns-add` added, or all of them, from the stopped container with this
    /// name or ID. Returns whether such a container is known.
    pub(crate) async fn remove_past_names(&self, container: &str, name: Option<&str>) -> bool {
        let is_meant = |entry: &PastInterface| entry.name.0 == container || entry.id == container;
        let is_known = self.past.lock().values().any(is_meant);

        self.change_past(is_meant, |entry| {
            entry
                .chosen
                .names
                .retain(|(added, _)| name.is_some_and(|name| !name.eq_ignore_ascii_case(added)));
        })
        .await;

        is_known
    }

    /// Returns the choices for a container that has this ID, from its other interfaces or from its
    /// previous run.
    pub(crate) fn choices_for(&self, id: &str) -> UserChoices {
        if !is_runtime_id(id) {
            return UserChoices::default();
        }

        let mut siblings =
            self.select(|other| other.container.id == id && other.chosen != UserChoices::default());
        if let Some(sibling) = siblings.pop() {
            return sibling.chosen;
        }

        self.past
            .lock()
            .values()
            .filter(|entry| entry.id == id && entry.has_choices())
            .max_by_key(|entry| entry.ended)
            .map(|entry| entry.chosen.clone())
            .unwrap_or_default()
    }

    /// Returns whether addresses are kept for a service.
    pub(crate) fn has_past(&self, service: &ComposeService) -> bool {
        !self.past_addresses(|own| own == service).is_empty()
    }

    /// Returns the IDs of the ended containers of some services, each with the addresses that are
    /// kept for it.
    pub(crate) fn past_addresses(
        &self,
        is_wanted: impl Fn(&ComposeService) -> bool,
    ) -> Vec<(String, Vec<IpNetwork>)> {
        let all = self.past.lock();

        all.values()
            .filter(|entry| entry.replica_of.as_ref().is_some_and(&is_wanted))
            .filter(|entry| !entry.addresses.is_empty() && !entry.time_left().is_zero())
            .map(|entry| {
                let addresses = entry.addresses.iter().copied().map(IpNetwork::from);
                (entry.id.clone(), addresses.collect())
            })
            .collect()
    }

    /// Releases the addresses of ended replicas, which the hold of an earlier daemon may have kept.
    pub(crate) async fn release_past(&self) -> Result<(), Error> {
        for (_, addresses) in self.past_addresses(|_| true) {
            for cidr in ipv4(&addresses).collect::<Vec<_>>() {
                self.release_unless_kept(cidr.addr, "").await?;
            }
        }
        Ok(())
    }

    /// Updates the entries for an attached container: drops the addresses that it has, and those of
    /// its predecessors in its subnets unless another replica may take them. Drops the user's
    /// choices for it too.
    pub(crate) async fn succeed(&self, record: &Record) {
        let container = &record.container;
        let subnets: Vec<_> = ipv4(&record.networks()).map(Cidr::range).collect();
        let is_replaced = |entry: &PastInterface| match entry.claim_of(container) {
            Some(Kinship::Itself) => true,
            Some(Kinship::Namesake) => entry.replica_of.is_none(),
            Some(Kinship::Replica) | None => false,
        };
        let is_taken = |old: &Cidr| record.has_address(old.ip());

        self.change_past(
            |entry| is_replaced(entry) || entry.addresses.iter().any(is_taken),
            |entry| {
                entry.addresses.retain(|old| !is_taken(old));
                if is_replaced(entry) {
                    entry
                        .addresses
                        .retain(|old| subnets.iter().all(|subnet| !subnet.contains(old.addr)));
                    entry.port.clear();
                }
                if entry.id == container.id {
                    entry.chosen = UserChoices::default();
                }
            },
        )
        .await;
    }
}

impl Endpoints {
    /// Returns the ended containers whose addresses in `subnet` a new one may take. The last is its
    /// best choice.
    pub(crate) async fn predecessors(&self, record: &Record, subnet: Cidr) -> Vec<PastInterface> {
        let (state, container) = (&self.0, &record.container);
        let name = |container: &EndpointContainer| {
            let labels = container.labels.as_ref()?;
            Some(name_of(&labels.workload))
        };

        let wanted = name(container);
        let unnoticed = state.select(|other| {
            wanted.is_some() && name(&other.container) == wanted && other.container.is_lost()
        });
        for ended in unnoticed {
            state.remember(&ended).await;

            // The record still has the addresses, and Docker may never come to remove it.
            if ended.runtime == Runtime::Plugin
                && let Err(error) = self.remove_abandoned(&ended).await
            {
                tracing::info!(%error, port = ended.port, "cannot remove an ended container's interface");
            }
        }

        let all = state.past.lock();
        let mut found: Vec<_> = all
            .values()
            .filter(|entry| !entry.addresses_in(subnet).is_empty())
            .filter(|entry| entry.claim_of(container).is_some())
            .cloned()
            .collect();
        found.sort_by_key(|entry| (entry.claim_of(container), entry.ended));
        found
    }

    /// Returns the addresses in `subnet` of an ended container, starting with the one that had its
    /// names, which is released from its old owner. They may have been given to another container
    /// since.
    ///
    /// # Errors
    /// If the kernel or the disk fails.
    pub(crate) async fn vacate(
        &self,
        entry: &PastInterface,
        subnet: Cidr,
    ) -> Result<Vec<Address>, Error> {
        let (state, PastInterface { owner, port, .. }) = (&self.0, entry);
        let all = entry.addresses_in(subnet);
        let Some(&addr) = all.first() else {
            return Ok(all);
        };

        // Docker itself releases the addresses of its plugin. If the old owner is locked, it is
        // being attached again or is the caller itself, so don't release its address either.
        let Some(slot) = self.try_lock(owner).filter(|_| !entry.is_of_docker) else {
            return Ok(all);
        };

        for _ in 0..MAX_PORT_CHECKS {
            let exists = !port.is_empty() && state.nl.find_link(port).await?.is_some();
            let has_it = slot
                .record()
                .is_some_and(|record| ipv4(&record.networks()).any(|own| own.addr == addr));
            let is_in_use = exists || (has_it && slot.port().await?.is_some());
            if !is_in_use {
                state.control.release(owner, Some(addr)).await?;
                return Ok(all);
            }

            tokio::time::sleep(PORT_CHECK_INTERVAL).await;
        }

        // Another container shares the network namespace, and still uses the address.
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(id: &str, name: &str, service: Option<(&str, &str)>) -> EndpointContainer {
        let mut container = EndpointContainer {
            id: id.to_owned(),
            name: name.to_owned(),
            replica_of: service.map(|(project, name)| ComposeService {
                project: project.to_owned(),
                name: name.to_owned(),
            }),
            ..EndpointContainer::default()
        };
        container.set_no_labels();
        container
    }

    #[test]
    fn no_address_passes_to_another_service_or_project() {
        let web = Some(("shop", "web"));
        let ended = PastInterface::of(&Record {
            container: container("a", "front", web),
            ..Record::default()
        });
        let claim = |other: EndpointContainer| ended.as_ref()?.claim_of(&other);

        for (other, expected) in [
            (container("a", "renamed", web), Some(Kinship::Itself)),
            (container("b", "front", web), Some(Kinship::Namesake)),
            (container("b", "shop-web-2", web), Some(Kinship::Replica)),
            (container("b", "front", Some(("shop", "db"))), None),
            (container("b", "front", Some(("blog", "web"))), None),
            (container("b", "front", None), None),
        ] {
            assert_eq!(claim(other.clone()), expected, "{other:?}");
        }

        let unlisted = EndpointContainer {
            is_unlisted: true,
            ..container("b", "front", web)
        };
        assert_eq!(claim(unlisted), None);
    }
}
