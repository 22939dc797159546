//! Ports of this host's containers, each with the labels of its container. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Value, json};
use weave_net::Mac;
use weave_net::identity::Identity;
use weave_overlay::fastdp::datapath;
use weave_overlay::policy::FilteredPort;
use weave_policy::records::Endpoint;
use weave_types::Now;

/// Time for which the labels of a deleted port are kept, in case its container is attached again.
const LABEL_RETENTION: Duration = Duration::from_secs(300);
/// Maximum number of deleted ports whose labels are kept.
const MAX_DELETED_PORTS: usize = 256;

/// Knowledge about the container behind a port that is being attached.
#[derive(Clone)]
pub(crate) enum Description {
    /// Replaces the labels that the port has.
    Known(Endpoint),
    /// Applies only if the port has no labels yet.
    Default(Endpoint),
    /// The port replaces a deleted one with the same name.
    AsBefore,
    /// Docker does not tell its network plugin which container it attaches. The port is blocked until discovery.
    Unknown,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) netns_id: Option<i32>,
    identity: Option<Identity>,
    /// Container. Its addresses are used only if the port's alias does not list them.
    pub(super) endpoint: Option<Endpoint>,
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

    /// Returns whether the labels or the addresses have to be looked for.
    pub(super) fn is_incomplete(&self) -> bool {
        self.endpoint
            .as_ref()
            .is_none_or(|endpoint| endpoint.addresses.is_empty() && self.listed_addresses().is_none())
    }

    /// Returns whether the container has labels. A namespace is given as a label, too.
    fn has_labels(&self) -> bool {
        let endpoint = self.endpoint.as_ref();
        endpoint.is_some_and(|endpoint| !endpoint.workload.labels.is_empty())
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
    /// Labels of deleted ports with the time of deletion, by name.
    deleted: BTreeMap<String, (Endpoint, Now)>,
    changes: BTreeMap<String, Option<Value>>,
    labelled: Vec<u32>,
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
            if port.has_labels() && !self.get(ifindex).is_some_and(Port::has_labels) {
                self.labelled.push(ifindex);
            }
            self.by_index.insert(ifindex, port);
        }
    }

    /// Returns a warning if a new description lacks labels that the port has, as that may take it out of policies.
    pub(super) fn lost_labels(&self, ifindex: u32, description: &Description) -> Option<String> {
        let Description::Known(new) = description else {
            return None;
        };
        let old = self.get(ifindex)?.endpoint.as_ref()?.workload.labels.iter();
        let lost = old.filter(|(key, _)| !new.workload.labels.contains_key(*key));
        let lost: Vec<String> = lost.map(|(key, value)| format!("{key}={value}")).collect();
        (!lost.is_empty()).then(|| {
            format!(
                "the container no longer has {}: --namespace and --label replace all earlier ones",
                lost.join(", ")
            )
        })
    }

    /// Sets the container of a port. `since` is the time from which it holds its addresses, in Unix milliseconds; a
    /// port that already has a container keeps its earlier time.
    pub(super) fn describe(&mut self, ifindex: u32, description: Description, since: u64) {
        let Some(mut port) = self.get(ifindex).cloned() else {
            return;
        };
        let since = port.endpoint.as_ref().map_or(since, |known| known.since);
        let endpoint = match (description, port.endpoint.take()) {
            (Description::Known(new), _) | (Description::Default(new), None) => Some(new),
            (Description::Default(new), Some(known)) => Some(Endpoint {
                addresses: new.addresses,
                ..known
            }),
            (Description::AsBefore, None) => self.deleted.remove(&port.name).map(|(endpoint, _)| endpoint),
            (_, known) => known,
        };
        port.endpoint = endpoint.map(|endpoint| Endpoint { since, ..endpoint });
        self.set(ifindex, port);
    }

    pub(crate) fn remove(&mut self, ifindex: u32, now: Now) {
        let Some(Port { name, endpoint, .. }) = self.by_index.remove(&ifindex) else {
            return;
        };
        self.changes.insert(name.clone(), None);
        // A port with the same name may have been admitted before this notification was read.
        let successor = self.by_index.extract_if(.., |_, port| port.name == name).next();
        if let Some((index, port)) = successor {
            self.set(index, port);
        }
        self.deleted
            .extend(endpoint.map(|endpoint| (name, (endpoint, now))));
    }

    /// Removes all ports except those in `alive`, each of which must have been passed to [`Self::seen`].
    pub(crate) fn retain(&mut self, alive: &BTreeSet<u32>, now: Now) {
        let gone: Vec<u32> = self
            .by_index
            .keys()
            .filter(|index| !alive.contains(index))
            .copied()
            .collect();
        gone.into_iter().for_each(|ifindex| self.remove(ifindex, now));
        let stale = self
            .restored
            .extract_if(.., |_, (index, ..)| !alive.contains(index));
        self.changes.extend(stale.map(|(name, _)| (name, None)));
    }

    pub(super) fn expire(&mut self, now: Now) {
        // Where containers come and go quickly, only the latest are kept.
        let kept = if self.deleted.len() > MAX_DELETED_PORTS {
            LABEL_RETENTION / 30
        } else {
            LABEL_RETENTION
        };
        self.deleted.retain(|_, (_, at)| now < *at + kept);
    }

    /// Returns the names of the ports that have changed, each with the value to save.
    pub(super) fn take_changes(&mut self) -> BTreeMap<String, Option<Value>> {
        std::mem::take(&mut self.changes)
    }

    /// Returns the ports that have got labels or a namespace since the last call.
    pub(super) fn take_labelled(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.labelled)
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
