//! Holds back the new connections of a service while its containers are replaced (control.md 4.14).
//!
//! A hold has rules in each container of the service, and on the host for its published ports. It
//! also keeps the service's addresses and names. While no container has one of those addresses, a
//! *stand-in* answers for it: an empty network namespace with the labels of the last container.
//! Without one, clients would soon be told that the host is unreachable.
//!
//! Nothing is saved. The rules expire by themselves, and the stand-ins end with the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use weave_common::policy::TCP;
use weave_container_net::attach::{self, Interface};
use weave_firewall::hold::{self as rules, HoldVerdict, LEASE};
use weave_host_net::bridge::HOST_END;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netns};
use weave_node::NodeInput;
use weave_node_handle::IfRemoved;
use weave_types::address::{IpNetwork, ipv4};
use weave_types::name::local_unicast;
use weave_types::owner::OwnerId;

use crate::replicas::{ComposeService, HoldService};
use crate::{
    Assigned, EndpointContainer, EndpointSlot, Endpoints, EndpointsState, Error, Record, Runtime,
};

/// Owner of the names that holds keep in WeaveDNS.
const OWNER: &str = "weave:hold";
/// Time after which a client first repeats its SYN (RFC 6298). Each further pause is at most this much
/// longer than the wait so far.
const FIRST_RETRY: Duration = Duration::from_secs(1);
/// Longest pause of a client that has not given up within a minute.
const LONGEST_RETRY: Duration = Duration::from_secs(32);

/// The hold of one service. Only the owner of the service's [turn](Endpoints::turn_of) changes it.
pub(crate) struct Hold {
    verdict: HoldVerdict,
    began: Instant,
    expires: Instant,
    /// Record of the latest container that has had each address.
    addresses: BTreeMap<IpNetwork, Record>,
    stand_ins: BTreeMap<IpNetwork, StandIn>,
    /// Namespaces that have got the rules before a record names their service, by container ID.
    starting: BTreeMap<String, Netns>,
    names: BTreeSet<(IpAddr, String)>,
    /// Containers that WeaveDNS leaves out, because they refuse connections.
    refusing: BTreeSet<OwnerId>,
    /// Wakes the task that watches over the hold.
    changed: Arc<Notify>,
}

#[derive(Clone)]
struct StandIn {
    ns: Netns,
    port: Link,
}

impl Hold {
    /// Returns the published TCP ports at which connections wait.
    fn published(&self) -> impl Iterator<Item = SocketAddr> {
        let records = self.addresses.values();
        let labels = records.filter_map(|record| record.container.labels.as_ref());

        labels
            .flat_map(|labels| &labels.published)
            .filter(|_| self.verdict == HoldVerdict::Wait)
            .filter(|port| port.target.protocol == TCP && !port.is_pending())
            .map(|port| port.frontend)
    }
}

impl Endpoints {
    /// Begins or renews a hold. When this returns, no new connection reaches the service.
    ///
    /// # Errors
    /// If the kernel refuses, or the daemon stops.
    pub async fn hold_service(&self, request: HoldService) -> Result<(), Error> {
        let HoldService { service, refuses } = request;
        let verdict = if refuses {
            HoldVerdict::Refuse
        } else {
            HoldVerdict::Wait
        };
        let _turn = self.turn_of(&service).await;

        {
            let mut holds = self.0.holds.lock();
            let hold = holds.entry(service.clone()).or_insert_with(|| {
                let changed = Arc::new(Notify::new());
                tokio::spawn(self.clone().watch(service.clone(), Arc::clone(&changed)));

                Hold {
                    verdict,
                    began: Instant::now(),
                    expires: Instant::now(),
                    addresses: BTreeMap::new(),
                    stand_ins: BTreeMap::new(),
                    starting: BTreeMap::new(),
                    names: BTreeSet::new(),
                    refusing: BTreeSet::new(),
                    changed,
                }
            });
            (hold.verdict, hold.expires) = (verdict, Instant::now() + LEASE);
        }

        self.enforce_hold(&service).await
    }

    /// Ends the hold of a service, if it has one.
    ///
    /// # Errors
    /// If the kernel refuses, or the daemon stops. The rules then expire.
    pub async fn release_service(&self, service: &ComposeService) -> Result<(), Error> {
        let _turn = self.turn_of(service).await;
        self.end_hold(service).await
    }

    /// Applies the hold of a container's service, if it has one, before the container's programs
    /// start.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn hold_starting(
        &self,
        container: &EndpointContainer,
        ns: &Netns,
    ) -> Result<(), Error> {
        let held = container.replica_of.as_ref();
        let Some(service) = held.filter(|_| self.0.verdict_for(container).is_some()) else {
            return Ok(());
        };

        let _turn = self.turn_of(service).await;
        let verdict = self.0.change_hold(service, |hold| {
            hold.starting.insert(container.id.clone(), ns.clone());
            hold.verdict
        });
        match verdict {
            Some(verdict) => Ok(rules::set_in_container(ns, verdict).await?),
            None => Ok(()),
        }
    }

    /// Locks a service, so that its hold and the owners of its addresses don't change. The caller
    /// must not wait for the slot of a record afterwards.
    pub(crate) async fn turn_of(&self, service: &ComposeService) -> EndpointSlot {
        let ComposeService { project, name } = service;
        self.lock(&format!("service:{project}/{name}")).await
    }

    /// Removes what the holds of an earlier daemon have left.
    pub(crate) async fn clear_holds(&self) -> Result<(), Error> {
        rules::clear(self.0.nl.ns()).await?;
        self.0.release_past().await?;

        if self.settings().domain.is_some() {
            self.control().remove_names(OWNER, None, None).await?;
        }
        Ok(())
    }

    /// Reacts to the end of a container, and ends the hold when its lease does.
    async fn watch(self, service: ComposeService, changed: Arc<Notify>) {
        let expiry = || {
            let holds = self.0.holds.lock();
            let hold = holds.get(&service);
            hold.filter(|hold| Arc::ptr_eq(&hold.changed, &changed))
                .map(|hold| hold.expires)
        };

        while let Some(expires) = expiry() {
            let is_woken = timeout_at(expires, changed.notified()).await.is_ok();
            let _turn = self.turn_of(&service).await;

            let result = match expiry() {
                Some(expires) if expires <= Instant::now() => self.end_hold(&service).await,
                Some(_) if is_woken => self.enforce_hold(&service).await,
                _ => Ok(()),
            };
            if let Err(error) = result {
                tracing::warn!(%error, service = service.name, "cannot hold a service's connections");
            }
        }
    }

    async fn enforce_hold(&self, service: &ComposeService) -> Result<(), Error> {
        let state = &self.0;
        let replicas = state.attached_replicas(service).await?;
        let Some((verdict, addresses)) = state.change_hold(service, |hold| {
            for record in replicas.iter().filter(|record| record.is_described()) {
                let known = record.known_addresses().into_iter();
                hold.addresses
                    .extend(known.map(|address| (address, record.clone())));
            }
            (hold.verdict, hold.addresses.clone())
        }) else {
            return Ok(());
        };

        self.hold_published_ports().await?;
        for record in &replicas {
            state.set_refusing(service, record, verdict).await;
        }
        state
            .for_each_namespace(&replicas, |ns| async move {
                rules::set_in_container(&ns, verdict).await
            })
            .await?;

        for (address, last) in &addresses {
            if verdict == HoldVerdict::Wait {
                state.keep_names(service, *address, last).await;
            }
            if !state.is_attached(address.ip()).await? {
                state.stand_in(service, *address, last, verdict).await?;
            }
        }
        Ok(())
    }

    async fn end_hold(&self, service: &ComposeService) -> Result<(), Error> {
        let state = &self.0;
        let Some(hold) = state.holds.lock().remove(service) else {
            return Ok(());
        };
        hold.changed.notify_one();

        if hold.verdict == HoldVerdict::Wait {
            let pause = (hold.began.elapsed() + FIRST_RETRY).min(LONGEST_RETRY);
            let mut all = state.retried_by.lock();
            all.retain(|_, time| *time > Instant::now());
            all.insert(service.clone(), Instant::now() + pause);
        }

        // Nothing expires the names and the addresses, so a failure must not skip them.
        let opened = async {
            let replicas = state.attached_replicas(service).await?;
            let clear = |ns| async move { rules::clear(&ns).await };
            state.for_each_namespace(&replicas, clear).await?;
            try_join_all(hold.starting.values().map(rules::clear)).await?;
            self.hold_published_ports().await
        };
        let opened = opened.await;

        for id in hold.refusing {
            state
                .control
                .node
                .tell(NodeInput::Refusing(id, false))
                .await;
        }
        for stand_in in hold.stand_ins.values() {
            state.deleter.delete(&stand_in.port).await?;
        }
        let named: BTreeSet<IpAddr> = hold.names.into_iter().map(|(ip, _)| ip).collect();
        for ip in named {
            state.control.remove_names(OWNER, Some(ip), None).await?;
        }
        for address in ipv4(&Vec::from_iter(hold.addresses.into_keys())) {
            state.release_unless_kept(address.addr, "").await?;
        }

        opened
    }

    async fn hold_published_ports(&self) -> Result<(), Error> {
        let _turn = self.lock(OWNER).await;
        let ports = {
            let holds = self.0.holds.lock();
            holds.values().flat_map(Hold::published).collect()
        };

        Ok(rules::set_on_host(self.0.nl.ns(), &ports).await?)
    }
}

impl EndpointsState {
    fn change_hold<T>(
        &self,
        service: &ComposeService,
        change: impl FnOnce(&mut Hold) -> T,
    ) -> Option<T> {
        self.holds.lock().get_mut(service).map(change)
    }

    /// Returns what the hold of a container's service does, if it has one.
    pub(crate) fn verdict_for(&self, container: &EndpointContainer) -> Option<HoldVerdict> {
        self.change_hold(container.replica_of.as_ref()?, |hold| hold.verdict)
    }

    /// Returns [`crate::replicas::Replicas::retry_times`].
    pub(crate) fn retry_times(&self, project: &str) -> BTreeMap<String, u64> {
        let (all, now) = (self.retried_by.lock(), Instant::now());

        all.iter()
            .filter(|(service, time)| service.project == project && **time > now)
            .map(|(service, time)| (service.name.clone(), (*time - now).as_millis() as u64))
            .collect()
    }

    /// Returns the service whose hold keeps an address.
    pub(crate) fn holder_of(&self, ip: IpAddr) -> Option<ComposeService> {
        let holds = self.holds.lock();
        let (service, _) = holds
            .iter()
            .find(|(_, hold)| hold.addresses.keys().any(|held| held.ip() == ip))?;

        Some(service.clone())
    }

    /// Tells the hold of a container's service, if it has one, that the container has come or gone.
    pub(crate) fn wake_hold(&self, container: &EndpointContainer) {
        if let Some(service) = &container.replica_of {
            self.change_hold(service, |hold| hold.changed.notify_one());
        }
    }

    /// Prepares for a container to get the addresses of its record: applies the hold of its service,
    /// and removes the stand-ins that have them.
    pub(crate) async fn make_way(&self, record: &Record, ns: Option<&Netns>) -> Result<(), Error> {
        let (container, networks) = (&record.container, record.networks());

        if let Some(service) = &container.replica_of
            && let Some((ns, verdict)) = ns.zip(self.verdict_for(container))
        {
            self.set_refusing(service, record, verdict).await;
            rules::set_in_container(ns, verdict).await?;
        }

        let mut replaced = Vec::new();
        for hold in self.holds.lock().values_mut() {
            let stand_ins = hold
                .stand_ins
                .extract_if(.., |own, _| networks.contains(own));
            replaced.extend(stand_ins.map(|(_, stand_in)| stand_in));
        }
        for stand_in in replaced {
            self.deleter.delete(&stand_in.port).await?;
        }
        Ok(())
    }

    /// Runs a change in the namespaces of some records. A container that has ended is skipped.
    async fn for_each_namespace<F: Future<Output = Result<(), NetError>>>(
        &self,
        records: &[Record],
        change: impl Fn(Netns) -> F,
    ) -> Result<(), Error> {
        let namespaces: BTreeMap<_, _> = records
            .iter()
            .filter_map(|record| record.container.namespace.as_ref())
            .map(|namespace| (namespace.inode, namespace))
            .collect();

        let mut changes = Vec::new();
        for namespace in namespaces.into_values() {
            changes.extend(namespace.open().await?.map(&change));
        }
        try_join_all(changes).await?;
        Ok(())
    }

    async fn set_refusing(&self, service: &ComposeService, record: &Record, verdict: HoldVerdict) {
        let refuses = verdict == HoldVerdict::Refuse && record.is_described();
        let has_changed = self.change_hold(service, |hold| {
            if refuses {
                hold.refusing.insert(record.owner.clone())
            } else {
                hold.refusing.remove(&record.owner)
            }
        });

        if has_changed == Some(true) {
            let input = NodeInput::Refusing(record.owner.clone(), refuses);
            self.control.node.tell(input).await;
        }
    }

    /// Registers the names that the `last` container has had for an address.
    async fn keep_names(&self, service: &ComposeService, address: IpNetwork, last: &Record) {
        let (owner, scope) = (OwnerId::from(OWNER), last.scope());

        let mut entries = self.dns_entries(last);
        self.change_hold(service, |hold| {
            entries.retain(|entry| entry.0 == address.ip() && hold.names.insert(entry.clone()));
        });

        let node = &self.control.node;
        let additions = entries
            .iter()
            .map(|(ip, name)| node.add_name(&owner, Some(&scope), *ip, name, IfRemoved::Restore));
        for error in join_all(additions)
            .await
            .into_iter()
            .filter_map(Result::err)
        {
            // The container has the same problem with that name, which `doctor` reports.
            tracing::debug!(%error, "a hold cannot keep a name");
        }
    }

    /// Creates the stand-in for an address unless it exists, and renews its rules.
    async fn stand_in(
        &self,
        service: &ComposeService,
        address: IpNetwork,
        last: &Record,
        verdict: HoldVerdict,
    ) -> Result<(), Error> {
        let existing = self.change_hold(service, |hold| hold.stand_ins.get(&address).cloned());
        if let Some(stand_in) = existing.flatten() {
            return Ok(rules::set_in_container(&stand_in.ns, verdict).await?);
        }

        let ns = Netns::create().await?;
        rules::set_in_container(&ns, verdict).await?;

        let record = stand_in_for(last, address);
        let request = self.attach_request(&record, &ns);
        let pair = attach::prepare(&self.nl, &request).await?;
        self.admit(&record, pair.port(), Some(&ns)).await?;
        pair.configure().await?;

        let stand_in = StandIn {
            port: pair.port().clone(),
            ns: ns.clone(),
        };
        self.change_hold(service, |hold| hold.stand_ins.insert(address, stand_in));
        Ok(())
    }
}

/// Describes an interface with one address of the `last` container, to which the same policies apply.
fn stand_in_for(last: &Record, address: IpNetwork) -> Record {
    let mut labels = last.container.labels.clone();
    if let Some(labels) = &mut labels {
        labels.published.clear();
    }

    Record {
        runtime: Runtime::Namespace,
        port: format!("{HOST_END}h{:06x}", rand::random::<u32>() >> 8),
        container: EndpointContainer {
            name: last.container.name.clone(),
            has_ipv6_off: last.container.has_ipv6_off,
            labels,
            ..EndpointContainer::default()
        },
        interface: Interface {
            mac: Some(local_unicast(rand::random())),
            multicast_filter: false,
            ..Interface::default()
        },
        addresses: vec![Assigned::given(address)],
        ..Record::default()
    }
}
