//! Remembers detached interfaces: their addresses, for a container that replaces the old one, and
//! the user's choices, for the next run of the same container (control.md 4.11).
//!
//! A container with the same name and namespace counts as the successor of one that has ended, and
//! gets its address if it starts within ten minutes. The entries are saved among the records, so
//! they survive a restart of the daemon.

use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use weave_policy::workload::Workload;
use weave_types::address::{Address, Cidr, ipv4};
use weave_types::owner::OwnerId;

use crate::record::is_runtime_id;
use crate::{Endpoints, EndpointsState, Error, Record, Runtime, UserChoices};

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

        // Clients most likely use the latest or the oldest of the inherited addresses. The others
        // are not passed on, so that they do not pile up.
        let mut inherited = record.inherited.iter().copied();
        let latest = inherited.next();
        let oldest = inherited.next_back();

        let addresses: Vec<_> = record
            .named_addresses()
            .filter(|address| is_named && (address.allocated || is_allocated_for_docker))
            .map(|address| address.cidr)
            .chain(latest)
            .chain(oldest)
            .collect();

        // Keep the user's choices only for plugin and CNI interfaces. Other records last as long as
        // their containers, so they still contain the choices.
        let keeps_choices = record.runtime.owns_interface() && is_runtime_id(&container.id);
        let chosen = keeps_choices.then_some(&record.chosen);

        Some(Self {
            id: container.id.clone(),
            name: name_of(&labels.workload),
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
        let Some(entry) =
            PastInterface::of(record).filter(|entry| entry.is_useful() && !entry.port.is_empty())
        else {
            return;
        };

        let evicted = {
            let mut all = self.past.lock();
            if matches!(all.get(record.key()), Some(known) if known.port == entry.port) {
                return;
            }
            all.insert(record.key().to_owned(), entry.clone());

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
        self.save_past(record.key(), Some(entry)).await;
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

    /// Updates the entries of an attached container's predecessors: drops their addresses in its
    /// subnets, and the user's choices if it is the same container.
    pub(crate) async fn succeed(&self, record: &Record) {
        let Some(labels) = &record.container.labels else {
            return;
        };

        let name = name_of(&labels.workload);
        let subnets: Vec<_> = ipv4(&record.networks()).map(Cidr::range).collect();

        self.change_past(
            |entry| entry.name == name || entry.id == record.container.id,
            |entry| {
                entry
                    .addresses
                    .retain(|old| subnets.iter().all(|subnet| !subnet.contains(old.addr)));
                entry.port.clear();
                if entry.id == record.container.id {
                    entry.chosen = UserChoices::default();
                }
            },
        )
        .await;
    }
}

impl Endpoints {
    /// Returns the addresses in `subnet` of the container that `workload` replaces, starting with
    /// that container's own address, which is released from its old owner. The addresses may have
    /// been given to another container since.
    ///
    /// # Errors
    /// If the kernel or the disk fails.
    pub(crate) async fn inherited_addresses(
        &self,
        workload: &Workload,
        subnet: Cidr,
    ) -> Result<Vec<Address>, Error> {
        let state = &self.0;
        let name = name_of(workload);

        let predecessors = state.select(|other| {
            let own = other.container.labels.as_ref().map(|own| &own.workload);
            own.is_some_and(|own| (&own.name, &own.namespace) == (&name.0, &name.1))
                && other.container.is_lost()
        });
        for ended in predecessors {
            state.remember(&ended).await;
        }

        let latest = state
            .past
            .lock()
            .values()
            .filter(|entry| entry.name == name)
            .filter_map(|entry| Some((*entry.addresses_in(subnet).first()?, entry)))
            .max_by_key(|(_, entry)| entry.ended)
            .map(|(addr, entry)| (addr, entry.clone()));
        let Some((addr, entry)) = latest else {
            return Ok(Vec::new());
        };

        let all = entry.addresses_in(subnet);
        let PastInterface { owner, port, .. } = entry;

        // If the old owner is locked, it is being attached again or is the caller itself. Don't
        // release its address then.
        let Some(slot) = self.try_lock(&owner) else {
            return Ok(all);
        };

        for _ in 0..MAX_PORT_CHECKS {
            let exists = !port.is_empty() && state.nl.find_link(&port).await?.is_some();
            let has_it = slot
                .record()
                .is_some_and(|record| ipv4(&record.networks()).any(|own| own.addr == addr));
            let is_in_use = exists || (has_it && slot.port().await?.is_some());
            if !is_in_use {
                state.control.release(&owner, Some(addr)).await?;
                return Ok(all);
            }

            tokio::time::sleep(PORT_CHECK_INTERVAL).await;
        }

        // Another container shares the network namespace, and still uses the address.
        Ok(Vec::new())
    }
}
