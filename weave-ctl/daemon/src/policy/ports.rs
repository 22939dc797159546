//! Ports of this host's containers, each with the labels of its container. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value, json};
use weave_endpoints::control::Labelling;
use weave_net::Mac;
use weave_net::identity::Identity;
use weave_overlay::fastdp::datapath;
use weave_overlay::policy::FilteredPort;
use weave_policy::records::Endpoint;
use weave_types::address::Address;

#[derive(Clone, Default, PartialEq)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) netns_id: Option<i32>,
    identity: Option<Identity>,
    /// Container. Its addresses are used only if the port's alias does not list them.
    pub(super) endpoint: Option<Endpoint>,
    /// Reason why `endpoint` is missing.
    pub(super) why_unknown: Option<&'static str>,
}

impl Port {
    /// Returns the addresses that the container may send from; `None` for all.
    pub(super) fn listed_addresses(&self) -> Option<&Vec<IpAddr>> {
        self.identity.as_ref()?.addrs.as_ref()
    }

    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let found = self.endpoint.as_ref().map(|endpoint| &endpoint.addresses);
        self.listed_addresses().or(found).cloned().unwrap_or_default()
    }

    fn mac(&self) -> Option<Mac> {
        self.identity.as_ref().map(|identity| identity.mac)
    }
}

/// Saved labels. Names of ports are used again, so interface index and MAC address must match as well.
type Saved = (u32, Option<Mac>, Endpoint);

#[derive(Default)]
pub(crate) struct Ports {
    by_index: BTreeMap<u32, Port>,
    /// Labels from the disk whose ports have not been seen yet, by name.
    restored: BTreeMap<String, Saved>,
    changes: BTreeMap<String, Option<Value>>,
    /// Addresses by which the pods of ports without labels are found.
    pod_at: BTreeMap<u32, Vec<IpAddr>>,
}

impl Ports {
    pub(super) fn restore(mut restored: BTreeMap<String, Saved>, is_kubernetes: bool) -> Self {
        // Pods that were attached while policies were ignored were saved as containers without labels. These entries
        // are dropped, so that the pods are discovered again.
        if is_kubernetes {
            restored
                .retain(|_, (.., endpoint)| endpoint.pod.is_some() || !endpoint.workload.labels.is_empty());
        }
        Self {
            restored,
            ..Self::default()
        }
    }

    /// Adds or updates a port.
    pub(crate) fn seen(&mut self, ifindex: u32, name: &str, alias: Option<&str>, netns_id: Option<i32>) {
        let known = self.get(ifindex).cloned().unwrap_or_default();
        // A notification may be older than what a request has reported.
        let identity = alias.and_then(Identity::from_alias).or(known.identity);
        let mut port = Port {
            name: name.to_owned(),
            netns_id: netns_id.or(known.netns_id),
            identity,
            ..known
        };
        if let Some((index, mac, endpoint)) = self.restored.remove(name)
            && (index, mac) == (ifindex, port.mac())
        {
            port.endpoint = Some(endpoint);
        }
        self.set(ifindex, port);
    }

    fn set(&mut self, ifindex: u32, port: Port) {
        if self.get(ifindex) != Some(&port) {
            let saved = port
                .endpoint
                .as_ref()
                .map(|endpoint| json!([ifindex, port.mac(), endpoint]));
            self.changes.insert(port.name.clone(), saved);

            self.by_index.insert(ifindex, port);
        }
    }

    /// Sets the container of a port. `since` is the time from which it holds its addresses, in Unix milliseconds; a
    /// port that already has a container keeps its earlier time.
    pub(super) fn describe(&mut self, ifindex: u32, labels: Labelling, since: u64) {
        let Some(mut port) = self.get(ifindex).cloned() else {
            return;
        };
        let since = port.endpoint.as_ref().map_or(since, |known| known.since);
        match labels {
            Labelling::Known(endpoint) => {
                self.pod_at.remove(&ifindex);
                port.endpoint = Some(Endpoint { since, ..endpoint });
            }
            Labelling::PodAt(addresses) if port.endpoint.is_none() => {
                self.pod_at.insert(ifindex, addresses);
                port.why_unknown = Some("no pod has its address");
            }
            Labelling::PodAt(_) => {}
            Labelling::Unknown(why) => port.why_unknown = Some(why),
        }
        self.set(ifindex, port);
    }

    pub(crate) fn remove(&mut self, ifindex: u32) {
        self.pod_at.remove(&ifindex);
        let Some(Port { name, .. }) = self.by_index.remove(&ifindex) else {
            return;
        };
        self.changes.insert(name.clone(), None);
        // A port with the same name may have been admitted before this notification was read.
        let successor = self.by_index.extract_if(.., |_, port| port.name == name).next();
        if let Some((index, port)) = successor {
            self.set(index, port);
        }
    }

    /// Removes all ports except those in `alive`, each of which must have been passed to [`Self::seen`].
    pub(crate) fn retain(&mut self, alive: &BTreeSet<u32>) {
        let gone: Vec<u32> = self
            .by_index
            .keys()
            .filter(|index| !alive.contains(index))
            .copied()
            .collect();
        gone.into_iter().for_each(|ifindex| self.remove(ifindex));
        let stale = self
            .restored
            .extract_if(.., |_, (index, ..)| !alive.contains(index));
        self.changes.extend(stale.map(|(name, _)| (name, None)));
    }

    /// Returns the names of the ports that have changed, each with the value to save.
    pub(super) fn take_changes(&mut self) -> BTreeMap<String, Option<Value>> {
        std::mem::take(&mut self.changes)
    }

    /// Returns the ports whose pods are not known yet, with their addresses.
    pub(super) fn awaiting_pods(&self) -> BTreeMap<u32, Vec<IpAddr>> {
        self.pod_at.clone()
    }

    /// Returns the container of a port.
    pub(crate) fn labels(&self, ifindex: u32) -> Option<Endpoint> {
        self.get(ifindex)?.endpoint.clone()
    }

    /// Returns the IPv4 addresses of all ports.
    pub(crate) fn ipv4_addresses(&self) -> impl Iterator<Item = Address> {
        self.by_index
            .values()
            .flat_map(Port::addresses)
            .filter_map(|address| match address {
                IpAddr::V4(address) => Some(address.into()),
                IpAddr::V6(_) => None,
            })
    }

    pub(super) fn get(&self, ifindex: u32) -> Option<&Port> {
        self.by_index.get(&ifindex)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Port)> {
        self.by_index.iter().map(|(ifindex, port)| (*ifindex, port))
    }

    /// Returns the containers to publish to other hosts, with their interface indices.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = (u32, Endpoint)> {
        self.iter().filter_map(|(ifindex, port)| {
            Some((
                ifindex,
                Endpoint {
                    addresses: port.addresses(),
                    ..port.endpoint.clone()?
                },
            ))
        })
    }

    /// Returns the ports as the kernel's filters need them.
    pub(super) fn filtered(&self, spoof_check: bool) -> BTreeMap<u32, FilteredPort> {
        let filtered = |port: &Port| FilteredPort {
            name: port.name.clone(),
            source: port
                .identity
                .as_ref()
                .filter(|_| spoof_check)
                .map(datapath::source),
        };
        self.iter()
            .map(|(ifindex, port)| (ifindex, filtered(port)))
            .collect()
    }
}
