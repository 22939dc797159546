//! Ports of this host's containers, each with the labels of its container.
//!
//! `LabelledPorts` follows the ports that the kernel reports, and attaches the labels that a
//! runtime supplies or that an earlier daemon has saved. It also tracks which labels have to be
//! saved.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::{Value, json};
use weave_policy::records::Endpoint;
use weave_policy::workload::Workload;
use weave_types::address::{Address, IpNetwork};
use weave_types::sources::Sources;

use super::{Labelling, OtherInterfaces, PortChange};

/// Interface of the host through which a container is attached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortInfo {
    pub ifindex: u32,
    pub name: String,
    /// ID that the host has for the container's network namespace.
    pub netns_id: Option<i32>,
    /// Source addresses that the container may use; `None` if the port's alias has none.
    pub sender: Option<SenderAddresses>,
    /// Whether the port carries the mark that says enforced rules have applied to it before.
    pub was_restricted: bool,
}

/// Source addresses that a container may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SenderAddresses {
    /// MAC address that is visible on the bridge.
    pub mac: [u8; 6],
    /// MAC address inside the container, if it differs from `mac`.
    pub chosen_mac: Option<[u8; 6]>,
    /// IP addresses that the container has been given.
    pub addresses: Vec<IpAddr>,
    /// Source addresses that the container may use in addition to `addresses`.
    pub sources: Sources,
}

/// Unassigned address ranges that each port with [`Sources::Networks`] may send from, by interface
/// index.
pub type FreeSources = BTreeMap<u32, Vec<RangeInclusive<IpAddr>>>;

#[derive(Clone, Default, PartialEq)]
pub(crate) struct LabelledPort {
    pub(super) info: PortInfo,
    /// The container behind the port. Its addresses are only used if `info` lists none.
    pub(super) endpoint: Option<Endpoint>,
    /// Result of the latest attempt to label the port, if that did not identify the container.
    unresolved: Option<Labelling>,
}

impl LabelledPort {
    /// Returns the addresses that the container has been given, if its port lists them.
    pub(super) fn listed_addresses(&self) -> Option<&Vec<IpAddr>> {
        Some(&self.info.sender.as_ref()?.addresses)
    }

    /// Returns the networks from which the container may send besides its addresses.
    pub(crate) fn further_sources(&self) -> &[IpNetwork] {
        self.info
            .sender
            .as_ref()
            .map_or(&[], |sender| sender.sources.networks())
    }

    pub(crate) fn workload(&self) -> Option<&Workload> {
        Some(&self.endpoint.as_ref()?.workload)
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let found = self.endpoint.as_ref().map(|endpoint| &endpoint.addresses);
        self.listed_addresses()
            .or(found)
            .cloned()
            .unwrap_or_default()
    }

    /// Returns whether there has been no attempt to label the port yet.
    pub(super) fn is_unasked(&self) -> bool {
        self.endpoint.is_none() && self.unresolved.is_none()
    }

    /// Returns the name of the container, or that of the port if it has no labels.
    fn display_name(&self) -> String {
        match &self.endpoint {
            Some(endpoint) => endpoint.workload.name.clone(),
            None => self.info.name.clone(),
        }
    }

    fn mac(&self) -> Option<[u8; 6]> {
        self.info.sender.as_ref().map(|sender| sender.mac)
    }
}

/// Returns whether `new` describes the container that a port already has. A pod stays the same when
/// its labels change. Any other container then counts as a new one, which other hosts have to
/// confirm.
fn is_same_container(known: &Endpoint, new: &Endpoint) -> bool {
    let (old, new) = (&known.workload, &new.workload);
    known.pod.is_some() || (&old.namespace, &old.labels) == (&new.namespace, &new.labels)
}

/// Interface index, MAC address and labels of a port, as saved on disk. Port names are reused, so
/// the labels are only restored if the index and the MAC address match too.
type Saved = (u32, Option<[u8; 6]>, Endpoint);

/// All ports.
#[derive(Default)]
pub(crate) struct LabelledPorts {
    by_index: BTreeMap<u32, LabelledPort>,
    /// Labels from the disk whose ports have not been seen yet, by name.
    restored: BTreeMap<String, Saved>,
    changes: BTreeMap<String, Option<Value>>,
    is_scanned: bool,
    /// Whether [`Self::take_first_scan`] has reported the scan.
    is_scan_reported: bool,
}

impl LabelledPorts {
    pub(super) fn restore(mut restored: BTreeMap<String, Saved>, is_kubernetes: bool) -> Self {
        // Pods that were attached while policies were ignored were saved as containers without
        // labels. These entries are dropped, so that the pods are looked up again.
        restored.retain(|_, (.., endpoint)| {
            !is_kubernetes || endpoint.pod.is_some() || !endpoint.workload.labels.is_empty()
        });
        Self {
            restored,
            ..Self::default()
        }
    }

    pub(super) fn change(&mut self, change: PortChange) {
        match change {
            PortChange::Seen(info) => self.seen(info),
            PortChange::Deleted(ifindex) => self.remove(ifindex),
            PortChange::Scanned(ports, alive) => {
                for info in ports {
                    self.seen(info);
                }

                let alive: BTreeSet<_> = alive.into_iter().collect();
                let known: BTreeSet<_> = self.by_index.keys().copied().collect();
                for ifindex in known.difference(&alive) {
                    self.remove(*ifindex);
                }

                let stale = self
                    .restored
                    .extract_if(.., |_, (index, ..)| !alive.contains(index));
                self.changes.extend(stale.map(|(name, _)| (name, None)));
                self.is_scanned = true;
            }
        }
    }

    pub(super) fn is_scanned(&self) -> bool {
        self.is_scanned
    }

    /// Returns `true` once, after all ports have become known.
    pub(super) fn take_first_scan(&mut self) -> bool {
        self.is_scanned && !std::mem::replace(&mut self.is_scan_reported, true)
    }

    fn seen(&mut self, info: PortInfo) {
        let mut port = self.get(info.ifindex).cloned().unwrap_or_default();
        // A kernel notification may be older than what a request has reported, so keep the known
        // values of any fields that it leaves out.
        port.info = PortInfo {
            netns_id: info.netns_id.or(port.info.netns_id),
            sender: info.sender.or(port.info.sender),
            ..info
        };

        if let Some((index, mac, endpoint)) = self.restored.remove(&port.info.name)
            && (index, mac) == (port.info.ifindex, port.mac())
        {
            port.endpoint = Some(endpoint);
        }
        self.set(port);
    }

    fn set(&mut self, port: LabelledPort) {
        let ifindex = port.info.ifindex;
        if self.get(ifindex) != Some(&port) {
            let endpoint = port.endpoint.as_ref();
            let saved = endpoint.map(|endpoint| json!([ifindex, port.mac(), endpoint]));
            self.changes.insert(port.info.name.clone(), saved);
            self.by_index.insert(ifindex, port);
        }
    }

    /// Sets the container of a port. `since` is when it was assigned its addresses, in Unix
    /// milliseconds. If the port already has this container, the earlier time is kept.
    pub(super) fn label(&mut self, ifindex: u32, labelling: Labelling, since: u64) {
        let Some(mut port) = self.get(ifindex).cloned() else {
            return;
        };

        match labelling {
            Labelling::Known(new) => {
                let since = match &port.endpoint {
                    Some(known) if is_same_container(known, &new) => known.since,
                    Some(known) => since.max(known.since.saturating_add(1)),
                    None => since,
                };
                port.endpoint = Some(Endpoint { since, ..new });
                port.unresolved = None;
            }
            unresolved => port.unresolved = port.endpoint.is_none().then_some(unresolved),
        }

        self.set(port);
    }

    fn remove(&mut self, ifindex: u32) {
        let Some(LabelledPort { info, .. }) = self.by_index.remove(&ifindex) else {
            return;
        };
        self.changes.insert(info.name.clone(), None);

        // A new port with the same name may have been admitted before this notification was read.
        // Save that port again, because the line above has deleted its entry.
        let successor = self
            .by_index
            .extract_if(.., |_, port| port.info.name == info.name)
            .next();
        if let Some((_, port)) = successor {
            self.set(port);
        }
    }

    /// Returns the names of the ports that have changed, each with the value to save.
    pub(super) fn take_changes(&mut self) -> BTreeMap<String, Option<Value>> {
        std::mem::take(&mut self.changes)
    }

    pub(super) fn get(&self, ifindex: u32) -> Option<&LabelledPort> {
        self.by_index.get(&ifindex)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &LabelledPort)> {
        self.by_index.iter().map(|(ifindex, port)| (*ifindex, port))
    }

    /// Returns index and name of the ports that could not be labelled, with what is known.
    pub(super) fn unlabelled(&self) -> impl Iterator<Item = (u32, &str, &Labelling)> {
        self.iter().filter_map(|(ifindex, port)| {
            Some((ifindex, port.info.name.as_str(), port.unresolved.as_ref()?))
        })
    }

    /// Returns the unassigned parts of the extra source networks that each container may send from.
    /// `elsewhere` returns all assigned addresses except those of local containers.
    pub(super) fn free_sources(&self, elsewhere: impl FnOnce() -> BTreeSet<IpAddr>) -> FreeSources {
        let allowed: Vec<_> = self
            .iter()
            .filter_map(|(ifindex, port)| Some((ifindex, &port.info.sender.as_ref()?.sources)))
            .filter(|(_, sources)| !sources.networks().is_empty())
            .collect();
        if allowed.is_empty() {
            return FreeSources::new();
        }

        let mut given = elsewhere();
        given.extend(self.by_index.values().flat_map(LabelledPort::addresses));
        allowed
            .into_iter()
            .map(|(ifindex, sources)| (ifindex, sources.ranges(&given)))
            .collect()
    }

    /// Returns the interface index of the newest port that has `address`.
    pub(super) fn port_of(&self, address: IpAddr) -> Option<u32> {
        self.by_index
            .iter()
            .rfind(|(_, port)| port.addresses().contains(&address))
            .map(|(ifindex, _)| *ifindex)
    }

    /// Returns the interface index of the latest port with labels in each network namespace, by the
    /// ID of that namespace.
    pub(super) fn labelled_by_namespace(&self) -> BTreeMap<i32, u32> {
        self.iter()
            .filter(|(_, port)| port.endpoint.is_some())
            .filter_map(|(ifindex, port)| Some((port.info.netns_id?, ifindex)))
            .collect()
    }

    /// Returns the container that has an address.
    pub(crate) fn workload_at(&self, address: IpAddr) -> Option<&Workload> {
        self.by_index
            .values()
            .filter(|port| port.addresses().contains(&address))
            .find_map(LabelledPort::workload)
    }

    /// Returns the name of each port's container, by interface index.
    pub(crate) fn names(&self) -> BTreeMap<u32, String> {
        self.iter()
            .map(|(ifindex, port)| (ifindex, port.display_name()))
            .collect()
    }

    /// Returns the IPv4 addresses of all containers.
    pub(crate) fn ipv4_addresses(&self) -> impl Iterator<Item = Address> {
        let all = self.by_index.values().flat_map(LabelledPort::addresses);
        all.filter_map(|address| match address {
            IpAddr::V4(address) => Some(address.into()),
            IpAddr::V6(_) => None,
        })
    }

    /// Returns the containers to publish to other hosts, with their interface indices.
    pub(super) fn endpoints(
        &self,
        others: &OtherInterfaces,
    ) -> impl Iterator<Item = (u32, Endpoint)> {
        self.iter().filter_map(|(ifindex, port)| {
            let mut endpoint = port.endpoint.clone()?;
            endpoint.addresses = port.addresses();
            endpoint.unfiltered = others.unfiltered(&port.info);
            endpoint.published = weave_policy::published::announced(&endpoint.published);
            Some((ifindex, endpoint))
        })
    }
}
