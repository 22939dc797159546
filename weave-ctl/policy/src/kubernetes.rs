//! Copy of the Kubernetes objects that network policy depends on (control.md 6.6).

mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_mesh::reconcile::hash;

use crate::PolicyError;
use crate::document::Document;
use crate::records::Endpoint;
use crate::workload::Port;
use crate::world::{Backend, Holder, World};
use objects::{Object, Pod, Service, Slice};

/// Type of object that has to be watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    NetworkPolicy,
    ClusterNetworkPolicy,
    Namespace,
    Pod,
    Node,
    Service,
    EndpointSlice,
}

impl Kind {
    pub const ALL: [Self; 7] = [
        Self::NetworkPolicy,
        Self::ClusterNetworkPolicy,
        Self::Namespace,
        Self::Pod,
        Self::Node,
        Self::Service,
        Self::EndpointSlice,
    ];
}

/// Event of a watch, with objects as the API server sends them.
#[derive(Debug)]
pub enum Change {
    ReplaceAll(Vec<Value>),
    Upsert(Value),
    Delete(Value),
}

/// Type, namespace and name of an object.
type Key = (Kind, String, String);

/// [`Change`] reduced to the fields that matter. Reducing a long list takes time, and needs no [`Cluster`].
pub struct Update {
    /// Type whose objects are deleted unless they are listed.
    replaces: Option<Kind>,
    objects: BTreeMap<Key, Result<Option<Object>, PolicyError>>,
}

impl Update {
    #[must_use]
    pub fn new(kind: Kind, change: &Change) -> Self {
        let key = |value: &Value| {
            (
                kind,
                objects::text(&value["metadata"]["namespace"]),
                objects::text(&value["metadata"]["name"]),
            )
        };
        let read = |value| {
            let key = key(value);
            let object = Object::read(kind, value).map_err(|why| {
                PolicyError::from(why).at(format!("cannot read {kind:?} {}/{}", key.1, key.2))
            });
            (key, object)
        };
        let (replaces, objects) = match change {
            Change::ReplaceAll(values) => (Some(kind), values.iter().map(read).collect()),
            Change::Upsert(value) => (None, [read(value)].into()),
            Change::Delete(value) => (None, [(key(value), Ok(None))].into()),
        };
        Self { replaces, objects }
    }
}

/// Objects of the cluster.
#[derive(Default)]
pub struct Cluster {
    objects: BTreeMap<Key, Object>,
    /// Objects that replace `objects` once all types are listed. Otherwise new pods could be judged by outdated
    /// policies, or by none at all.
    staged: BTreeMap<Key, Object>,
    listed: BTreeSet<Kind>,
    changes: BTreeSet<Key>,
    /// Reasons why objects could not be read. Their earlier versions stay.
    problems: BTreeMap<Key, String>,
}

impl Cluster {
    /// Starts with the values that [`Self::take_changes`] returned to an earlier daemon.
    pub fn restore<'a>(saved: impl Iterator<Item = &'a Value>) -> Self {
        let objects = saved.filter_map(|value| <(Key, Object)>::deserialize(value).ok());
        Self {
            objects: objects.collect(),
            ..Self::default()
        }
    }

    /// Returns whether the API server has listed all types since the start.
    #[must_use]
    pub fn has_synced(&self) -> bool {
        self.listed.len() == Kind::ALL.len()
    }

    /// Returns whether the objects are known, from the API server or from the disk.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.has_synced() || !self.objects.is_empty()
    }

    /// Applies an event. Returns a line for each object in it that cannot be read.
    pub fn update(&mut self, update: Update) -> Vec<String> {
        let mut objects = update.objects;
        let problems = objects
            .values()
            .filter_map(|object| object.as_ref().err().map(ToString::to_string))
            .collect();
        let had_synced = self.has_synced();
        let target = if had_synced {
            &mut self.objects
        } else {
            &mut self.staged
        };
        if let Some(kind) = update.replaces {
            for key in target
                .keys()
                .chain(self.problems.keys())
                .filter(|key| key.0 == kind)
            {
                objects.entry(key.clone()).or_insert(Ok(None));
            }
            self.listed.insert(kind);
        }
        for (key, object) in objects {
            self.problems.remove(&key);
            match object {
                Err(why) => drop(self.problems.insert(key, why.to_string())),
                Ok(object) if target.get(&key) == object.as_ref() => {}
                Ok(object) => {
                    self.changes.extend(had_synced.then(|| key.clone()));
                    target.remove(&key);
                    target.extend(object.map(|object| (key, object)));
                }
            }
        }
        if self.has_synced() && !had_synced {
            let all = self.objects.keys().chain(self.staged.keys());
            self.changes = all
                .filter(|key| self.objects.get(key) != self.staged.get(key))
                .cloned()
                .collect();
            self.objects = std::mem::take(&mut self.staged);
        }
        problems
    }

    /// Returns a name for each object that has changed, with the value to save, or `None` if it is gone.
    pub fn take_changes(&mut self) -> Vec<(String, Option<Value>)> {
        let saved = |key: Key| {
            (
                format!("{:?}/{}/{}", key.0, key.1, key.2),
                self.objects.get(&key).map(|object| json!([key, object])),
            )
        };
        std::mem::take(&mut self.changes).into_iter().map(saved).collect()
    }

    /// Returns a line for each object that could not be read.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.problems.values().cloned()
    }

    /// Returns policies, then namespaces. Their kinds come first in [`Kind`], so the search ends at the first other
    /// object.
    pub fn documents(&self) -> impl Iterator<Item = &Arc<Document>> {
        self.objects.values().map_while(|object| match object {
            Object::Document(document) => Some(document),
            _ => None,
        })
    }

    fn pod(&self, namespace: &str, name: &str) -> Option<&Pod> {
        match self
            .objects
            .get(&(Kind::Pod, namespace.to_owned(), name.to_owned()))?
        {
            Object::Pod(pod) => Some(pod),
            _ => None,
        }
    }

    /// Returns the container behind an endpoint; `None` for a pod that the API server has not reported.
    #[must_use]
    pub fn holder(&self, endpoint: &Endpoint) -> Option<Holder> {
        let Some(uid) = &endpoint.pod else {
            return Some(Holder {
                workload: Arc::clone(&endpoint.workload),
                instance: endpoint.since,
            });
        };
        let pod = self.pod(&endpoint.workload.namespace, &endpoint.workload.name)?;
        (uid.is_empty() || *uid == pod.uid).then(|| holder(pod))
    }

    /// Returns the pod that has one of the addresses according to the API server.
    #[must_use]
    pub fn endpoint_with(&self, addresses: &[IpAddr]) -> Option<Endpoint> {
        let pods = self
            .pods()
            .filter(|pod| pod.addresses.iter().any(|address| addresses.contains(address)));
        let pod = pods.max_by_key(|pod| &pod.created)?;
        Some(Endpoint::of_pod(
            &pod.workload.namespace,
            &pod.workload.name,
            &pod.uid,
        ))
    }

    fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.objects.values().filter_map(|object| match object {
            Object::Pod(pod) => Some(pod),
            _ => None,
        })
    }

    /// Adds documents, pods, nodes and Services to a world that has the addresses of its host.
    pub fn fill(&self, world: &mut World) {
        world.documents.extend(self.documents().cloned());
        // An ended pod still shows its address for a while, so the newest pod with an address wins.
        let mut pods: Vec<&Pod> = self.pods().collect();
        pods.sort_by_key(|pod| &pod.created);
        for pod in pods {
            world
                .holders
                .extend(pod.addresses.iter().map(|address| (*address, holder(pod))));
        }
        for ((_, namespace, _), object) in &self.objects {
            match object {
                Object::Node { addresses, labels } => {
                    let is_this_host = addresses.iter().any(|address| world.host.contains(address));
                    let addresses = addresses.iter().chain(world.host.iter().filter(|_| is_this_host));
                    world
                        .nodes
                        .extend(addresses.map(|address| (*address, labels.clone())));
                }
                Object::Slice(slice) => {
                    let key = (Kind::Service, namespace.clone(), slice.service.clone());
                    if let Some(Object::Service(service)) = self.objects.get(&key) {
                        self.add_backends(world, namespace, service, slice);
                    }
                }
                _ => {}
            }
        }
    }

    fn add_backends(&self, world: &mut World, namespace: &str, service: &Service, slice: &Slice) {
        for (address, pod) in &slice.endpoints {
            let workload = match pod.as_ref().map(|name| self.pod(namespace, name)) {
                Some(Some(pod)) if pod.addresses.is_empty() || pod.addresses.contains(address) => {
                    Some(&pod.workload)
                }
                // The pod has ended, but the EndpointSlice still lists it. As a backend without labels, it could make
                // egress rules deny the whole Service.
                Some(None) if !world.nodes.contains_key(address) => continue,
                _ => None,
            };
            for (name, port, node_port) in &service.ports {
                let Some(number) = slice.ports.get(name) else {
                    continue;
                };
                let backend = Backend {
                    address: *address,
                    port: Port {
                        number: *number,
                        ..*port
                    },
                    workload: workload.cloned(),
                };
                let at_host = world.host.iter().filter_map(|host| {
                    let number = (*node_port)?;
                    Some((host, Port { number, ..*port }))
                });
                let frontends = service
                    .addresses
                    .iter()
                    .map(|frontend| (frontend, *port))
                    .chain(at_host);
                for (frontend, port) in
                    frontends.filter(|(frontend, _)| frontend.is_ipv4() == address.is_ipv4())
                {
                    world
                        .services
                        .entry(*frontend)
                        .or_default()
                        .entry(port)
                        .or_default()
                        .push(backend.clone());
                }
            }
        }
    }
}

fn holder(pod: &Pod) -> Holder {
    Holder {
        workload: Arc::clone(&pod.workload),
        instance: hash(pod.uid.as_bytes()),
    }
}
