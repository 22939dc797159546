//! Interfaces of containers: one saved [`Record`] for each, and one life cycle for all runtimes.
//!
//! The commands, Docker's proxy and plugins, CNI and netavark translate their requests into a
//! record, lock its [`EndpointSlot`], and call [`EndpointSlot::attach`] or
//! [`EndpointSlot::detach`]. Attaching again changes an interface, or restores a deleted one.
//! [`Endpoints::run`] adopts interfaces without a record, restores deleted ones, and collects
//! vanished containers. Addresses, names, network policy and the disk are behind [`ControlPlane`].
//!
//! An interface is *attached* while the port in its record exists, and *missing* when the port is
//! gone. A missing interface is restored if its network namespace still exists. Otherwise its
//! addresses and names are released after a grace period, and its record is removed, or stays
//! without a port as *stopped* if Docker may start the container again. Changing a record requires
//! its [`EndpointSlot`], and [`Endpoints::lock`] waits until the interfaces that existed at startup
//! have been adopted.
//!
//! # Life cycle
//!
//! | step | file in `weave-ctl/runtimes/endpoints/src` | what it does |
//! |---|---|---|
//! | attach | `attach.rs` | validates, gets addresses, plugs in, registers names; undoes all after a failure. The same sequence changes an interface, and restores a deleted one |
//! | detach | `detach.rs` | removes addresses, and returns when the port no longer accepts them; only then releases them |
//! | adopt | `adopt.rs` | at the start, makes records for interfaces that have none: those of Weave Net, or after a loss of data |
//! | confirm | `unconfirmed.rs` | after the start, asks Docker about its interfaces whose port is missing or vacant |
//! | collect | `collect.rs` | restores an interface whose namespace still exists; otherwise releases its addresses and names after 30 s |
//! | remember | `past.rs` | keeps the address of an ended container for its successor, and the user's choices for its next run |
//! | hold | `hold.rs` | lets connections to a service wait, and keeps its addresses and names, while its containers are replaced |
//! | hand over | `handover.rs` | passes addresses to a running container of the same service |
//!
//! Requests for the same interface run one at a time; all others run concurrently.

mod adopt;
mod attach;
mod collect;
pub mod command;
pub mod control;
mod degraded;
mod detach;
mod error;
mod files;
mod former;
mod handover;
mod hold;
pub mod host;
mod names;
mod namespace;
mod networks;
mod past;
pub mod reconnect;
mod record;
pub mod replicas;
mod secondary;
mod unconfirmed;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Instant;

pub use attach::{AttachOutcome, InterfaceRequest, InvalidRequest, WantedAddress};
use control::ControlPlane;
pub use error::Error;
pub use files::{ContainerFiles, on_host};
pub use namespace::SavedNamespace;
pub use networks::check_network;
use parking_lot::Mutex;
pub use record::{Assigned, EndpointContainer, Options, Record, Runtime, UserChoices};
use serde_json::Value;
use tokio::sync::{Notify, OwnedMutexGuard, watch};
use weave_api_types::Notice;
use weave_container_net::detach::InterfaceDeleter;
use weave_container_net::docker_veth;
use weave_host_net::{bridge, ipv6};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_node::RequestError;
use weave_process::problems;
pub use weave_reconciler::PendingInterface;
use weave_types::address::{Cidr, IpNetwork, ipv4};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::usable;

/// Launch options that concern containers.
#[derive(Clone, Debug)]
pub struct EndpointSettings {
    /// Name of the weave bridge.
    pub bridge: String,
    /// Subnet of containers that ask for no other; `None` if address allocation is off.
    pub default_subnet: Option<Cidr>,
    /// Range of the IPv6 addresses that allocated addresses imply.
    pub ipv6: Option<Ipv6Range>,
    /// Domain of WeaveDNS with its final dot; `None` if it is off.
    pub domain: Option<String>,
    /// Whether the user has chosen the address of WeaveDNS, which otherwise answers at all
    /// addresses of the bridge.
    pub is_dns_address_chosen: bool,
    /// Whether the labels of pods come from the API server of Kubernetes.
    pub is_kubernetes: bool,
    /// Whether a pod may choose its address by an annotation.
    pub allows_ip_annotation: bool,
    /// Whether Docker tells the daemon about its containers.
    pub follows_docker: bool,
}

/// Appends `domain` to a container's name, unless the name already ends with it.
#[must_use]
pub fn qualify(name: &str, domain: &str) -> String {
    if weave_types::hostname::strip_domain(name, domain).is_some() {
        name.to_owned()
    } else {
        format!("{name}.{domain}")
    }
}

/// Interfaces of this host's containers. Clones share their state.
#[derive(Clone)]
pub struct Endpoints(Arc<EndpointsState>);

struct EndpointsState {
    settings: EndpointSettings,
    nl: Netlink,
    deleter: InterfaceDeleter,
    control: ControlPlane,
    /// Records by [`Record::key`]. Changing a record requires the [`EndpointSlot`] for its key.
    records: Mutex<BTreeMap<String, Record>>,
    /// Interfaces whose containers have ended, by their keys.
    past: Mutex<BTreeMap<String, past::PastInterface>>,
    /// Services whose new connections are held back.
    holds: Mutex<BTreeMap<replicas::ComposeService, hold::Hold>>,
    /// Time by which the clients that a service's last hold has kept waiting will have tried again.
    retried_by: Mutex<BTreeMap<replicas::ComposeService, tokio::time::Instant>>,
    /// Keys of the interfaces that Docker has yet to confirm, each with the time by which it must.
    unconfirmed: Mutex<BTreeMap<String, Instant>>,
    /// Locks of the keys that are in use.
    locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// Becomes true once all interfaces that existed at startup have records.
    is_adopted: watch::Sender<bool>,
    port_vanished: Notify,
}

/// Lock on the interface with one key, which is required to change it. It serializes requests,
/// because a runtime that times out may send its next request while the first is still running.
pub struct EndpointSlot {
    state: Arc<EndpointsState>,
    key: String,
    _lock: OwnedMutexGuard<()>,
}

impl Endpoints {
    /// Starts with the records that an earlier daemon has saved. Requests wait until [`Self::run`]
    /// has begun.
    #[must_use]
    pub fn new(
        settings: EndpointSettings,
        control: ControlPlane,
        mut saved: BTreeMap<String, Value>,
    ) -> Self {
        let past = saved
            .extract_if(.., |key, _| key.starts_with(past::PREFIX))
            .filter_map(|(key, value)| {
                let entry = serde_json::from_value(value)
                    .inspect_err(|error| report_damaged(&key, error))
                    .ok()?;
                Some((key.strip_prefix(past::PREFIX)?.to_owned(), entry))
            });
        let past = Mutex::new(past.collect());

        let mut records = BTreeMap::new();
        for (key, value) in saved {
            match Record::from_saved(&key, value) {
                Ok(record) => {
                    control.set_client(&key, Some(&record));
                    await_description(&settings, &control, &record);
                    records.insert(key, record);
                }
                Err(error) => report_damaged(&key, &error),
            }
        }

        let nl = control.host.netlink().clone();
        Self(Arc::new(EndpointsState {
            settings,
            deleter: InterfaceDeleter::new(nl.clone()),
            nl,
            control,
            records: Mutex::new(records),
            past,
            holds: Mutex::default(),
            retried_by: Mutex::default(),
            unconfirmed: Mutex::default(),
            locks: Mutex::default(),
            is_adopted: watch::Sender::default(),
            port_vanished: Notify::new(),
        }))
    }

    /// Returns the launch options.
    #[must_use]
    pub fn settings(&self) -> &EndpointSettings {
        &self.0.settings
    }

    /// Returns the netlink socket in the host's network namespace.
    #[must_use]
    pub fn netlink(&self) -> &Netlink {
        &self.0.nl
    }

    /// Returns the control plane, for requests of runtimes that concern no interface.
    #[must_use]
    pub fn control(&self) -> &ControlPlane {
        &self.0.control
    }

    /// Waits until earlier requests for the interface with this [`Record::key`] have ended.
    pub async fn lock(&self, key: &str) -> EndpointSlot {
        self.adopted().await;
        self.slot(key, self.lock_of(key).lock_owned().await)
    }

    /// Returns the records that `is_wanted` selects.
    pub async fn records(&self, is_wanted: impl Fn(&Record) -> bool) -> Vec<Record> {
        self.adopted().await;
        self.0.select(is_wanted)
    }

    /// Returns the addresses of the attached containers that are called `name`.
    #[must_use]
    pub fn addresses_of(&self, name: &str) -> Vec<IpAddr> {
        self.0
            .select(|record| record.container.is_called(name) && record.container.may_run())
            .into_iter()
            .flat_map(|record| self.0.all_addresses(&record))
            .map(|address| address.ip())
            .collect()
    }

    /// Returns a warning for each subnet of attached containers that overlaps the default subnet.
    #[must_use]
    pub fn not_isolated(&self) -> BTreeSet<String> {
        let records = self.0.records.lock();
        let addresses: Vec<_> = records
            .values()
            .filter(|record| !record.port.is_empty())
            .flat_map(Record::networks)
            .collect();

        self.0.not_isolated(&addresses)
    }

    /// Handles the deletion of a port.
    pub fn port_vanished(&self, name: &str) {
        for record in self.0.select(|record| record.port == name) {
            self.0.port_vanished.notify_one();
            self.0.wake_hold(&record.container);

            let (state, ended) = (Arc::clone(&self.0), record.clone());
            tokio::spawn(async move { state.reclaim_shared(&ended).await });

            // Remember the address for a successor now, because the allocator may release it at any
            // moment. If the key is locked, a request is deleting the port itself, so there is
            // nothing to do.
            if let Some(slot) = self.try_lock(record.key()) {
                let state = Arc::clone(&slot.state);
                tokio::spawn(async move { state.remember(&record).await });
            }
        }
    }

    /// Waits until the interfaces that existed at the start have their records.
    pub async fn adopted(&self) {
        let mut is_adopted = self.0.is_adopted.subscribe();
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the sender lives as long as `self`"
        )]
        let _ = is_adopted.wait_for(|is_adopted| *is_adopted).await;
    }

    /// Locks a key without waiting; `None` if it is locked already.
    #[must_use]
    pub fn try_lock(&self, key: &str) -> Option<EndpointSlot> {
        Some(self.slot(key, self.lock_of(key).try_lock_owned().ok()?))
    }

    fn slot(&self, key: &str, lock: OwnedMutexGuard<()>) -> EndpointSlot {
        EndpointSlot {
            state: Arc::clone(&self.0),
            key: key.to_owned(),
            _lock: lock,
        }
    }

    fn lock_of(&self, key: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

/// Device that has the identity of a record's port, but another name.
enum MisnamedPort {
    /// Another program has renamed the port.
    Renamed(Link),
    /// The veth is still on Docker's bridge: a daemon has ended between marking and moving it.
    Unmoved,
}

impl EndpointsState {
    async fn misnamed_port(&self, record: &Record) -> Result<Option<MisnamedPort>, NetError> {
        let links = self.nl.links().await?;
        let Some(link) = links.into_iter().find(|link| record.had_as_port(link)) else {
            return Ok(None);
        };

        let is_unmoved = docker_veth::is_adopted(&record.port)
            && docker_veth::is_waiting(&self.nl, &link).await?;
        Ok(Some(if is_unmoved {
            MisnamedPort::Unmoved
        } else {
            MisnamedPort::Renamed(link)
        }))
    }

    fn select(&self, is_wanted: impl Fn(&Record) -> bool) -> Vec<Record> {
        let all = self.records.lock();
        all.values()
            .filter(|record| is_wanted(record))
            .cloned()
            .collect()
    }

    fn not_isolated(&self, addresses: &[IpNetwork]) -> BTreeSet<String> {
        ipv4(addresses)
            .filter_map(|cidr| usable::not_isolated(cidr, self.settings.default_subnet?))
            .collect()
    }

    /// Returns the range of the IPv6 addresses that the container of a record gets.
    fn ipv6_range_of(&self, record: &Record) -> Option<Ipv6Range> {
        self.settings
            .ipv6
            .filter(|_| !record.container.has_ipv6_off)
    }

    /// Returns all addresses of a record's interface, including the implied ones.
    fn all_addresses(&self, record: &Record) -> Vec<IpNetwork> {
        ipv6::complete(self.ipv6_range_of(record), &record.networks())
    }

    /// Returns the addresses together with the IPv6 addresses that they imply.
    fn complete(&self, addresses: &[IpNetwork]) -> Vec<IpNetwork> {
        ipv6::complete(self.settings.ipv6, addresses)
    }
}

impl EndpointSlot {
    /// Returns the record with this key.
    #[must_use]
    pub fn record(&self) -> Option<Record> {
        self.state.records.lock().get(&self.key).cloned()
    }

    /// Returns the port of the record; `None` if either does not exist. A port that another program
    /// has renamed gets its name back, as it still connects the container.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn port(&self) -> Result<Option<Link>, NetError> {
        let Some(record) = self.record().filter(|record| !record.port.is_empty()) else {
            return Ok(None);
        };

        let nl = &self.state.nl;
        if let Some(port) = nl.find_link(&record.port).await? {
            return Ok(Some(port).filter(|port| record.has(port)));
        }

        let Some(MisnamedPort::Renamed(renamed)) = self.state.misnamed_port(&record).await? else {
            return Ok(None);
        };

        // This leaves the port down, and the reconciler opens it again.
        bridge::rename(nl, &renamed, &record.port).await?;
        let fault = format!("{} had been renamed to {}", record.port, renamed.name);
        let repairs = self.state.control.host.repairs();
        repairs.add("container", &fault, Ok::<_, NetError>(()));

        nl.find_link(&record.port).await
    }

    /// Like [`Self::store`], for callers that have nobody to tell of a failing disk. The node
    /// reports that, and saves the change once it can.
    async fn store_eventually(&self, record: Option<Record>) {
        if let Err(error) = self.store(record).await {
            tracing::debug!(%error, interface = %self.key, "a record is not saved yet");
        }
    }

    /// Replaces or removes the record. If writing to disk fails, the change still takes effect in
    /// memory, and is saved later.
    async fn store(&self, record: Option<Record>) -> Result<(), RequestError> {
        let before = match record.clone() {
            Some(record) => self.state.records.lock().insert(self.key.clone(), record),
            None => self.state.records.lock().remove(&self.key),
        };
        if before == record {
            return Ok(());
        }

        // Docker may report the end of a container before the kernel does.
        if let Some(ended) = before.as_ref().filter(|_| record.is_none()) {
            self.state.wake_hold(&ended.container);
            self.state.reclaim_shared(ended).await;
        }

        self.state.unconfirmed.lock().remove(&self.key);
        self.state.control.set_client(&self.key, record.as_ref());
        self.state
            .control
            .forget_lookups(before.as_ref(), record.as_ref());
        if let Some(new) = &record
            && before.is_none()
        {
            await_description(&self.state.settings, &self.state.control, new);
        }

        let value = record.and_then(|record| serde_json::to_value(record).ok());
        self.state.control.save(&self.key, value).await
    }
}

fn report_damaged(key: &str, error: &impl Display) {
    tracing::warn!(%error, %key, "ignoring a damaged record");

    let text = format!("the saved record of the interface {key} is damaged: {error}");
    problems::set_passing_notice(key, Notice::NotAttached(text));
}

/// Tells WeaveDNS to expect names for a plugin interface whose container hasn't been inspected in
/// Docker yet.
fn await_description(settings: &EndpointSettings, control: &ControlPlane, record: &Record) {
    let is_undescribed = record.runtime == Runtime::Plugin && record.container.id.is_empty();

    if let Some(address) = record.addresses.first()
        && is_undescribed
        && settings.follows_docker
    {
        let mut zone = control.node.zone().write();
        zone.containers
            .await_description(record.key(), address.cidr.ip());
    }
}
