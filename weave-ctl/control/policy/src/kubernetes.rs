//! Copy of the Kubernetes objects that network policy depends on (control.md 6.6).
//!
//! The caller reduces each watch event to a `ClusterUpdate`, and applies that to `ClusterObjects`.
//! The copy starts from the objects saved on disk, and replaces them only after the API server has
//! listed every kind. It supplies the documents, pods, nodes and Services for each snapshot that is
//! compiled.

pub mod directory;
mod ipvs;
pub mod node_ports;
mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_mesh::reconcile::hash;

use crate::PolicyError;
use crate::document::Document;
use crate::records::Endpoint;
use crate::workload::{Port, Workload};
use crate::world::{AddressOwner, ServiceFrontend, World};
use directory::{Node, NodePort, Service, ServicePort};
use objects::{EndpointSliceInfo, Pod, ReducedObject};

/// Annotation in which each node lists the addresses of its bridge, separated by commas.
pub const BRIDGE_ANNOTATION: &str = "weave.works/bridge-addresses";

const NO_DOMAIN_NAMES: &str = "domainNames is not supported in Kubernetes: it allows nothing, and a Deny or Pass rule \
                               with it denies every destination; use networks instead";

/// Type of object that has to be watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KubeObjectKind {
    NetworkPolicy,
    ClusterNetworkPolicy,
    Namespace,
    Pod,
    Node,
    Service,
    EndpointSlice,
}

impl KubeObjectKind {
    /// All kinds of object.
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
pub enum WatchChange {
    ReplaceAll(Vec<Value>),
    Upsert(Value),
    Delete(Value),
}

/// Type, namespace and name of an object.
type Key = (KubeObjectKind, String, String);

/// A [`WatchChange`] reduced to the relevant fields. This is a separate step because reducing a
/// long list is slow, and can be done without access to [`ClusterObjects`].
pub struct ClusterUpdate {
    /// If set, this update is a complete list, and unlisted objects of this kind are deleted.
    replaces: Option<KubeObjectKind>,
    objects: BTreeMap<Key, Result<Option<ReducedObject>, PolicyError>>,
}

impl ClusterUpdate {
    /// Extracts what network policy needs from a change to objects of this kind.
    #[must_use]
    pub fn new(kind: KubeObjectKind, change: &WatchChange) -> Self {
        let (replaces, objects) = match change {
            WatchChange::ReplaceAll(values) => (
                Some(kind),
                values
                    .iter()
                    .map(|value| read_object(kind, value))
                    .collect(),
            ),
            WatchChange::Upsert(value) => (None, [read_object(kind, value)].into()),
            WatchChange::Delete(value) => (None, [(key_of(kind, value), Ok(None))].into()),
        };
        Self { replaces, objects }
    }
}

fn key_of(kind: KubeObjectKind, value: &Value) -> Key {
    let metadata = &value["metadata"];
    (
        kind,
        objects::text(&metadata["namespace"]),
        objects::text(&metadata["name"]),
    )
}

/// Reduces an object to the fields that matter. An error names the object.
fn read_object(
    kind: KubeObjectKind,
    value: &Value,
) -> (Key, Result<Option<ReducedObject>, PolicyError>) {
    let key = key_of(kind, value);
    let object = ReducedObject::read(kind, value).map_err(|why| {
        PolicyError::from(why).at(format!("cannot read {kind:?} {}/{}", key.1, key.2))
    });
    (key, object)
}

/// Objects of the cluster.
#[derive(Default)]
pub struct ClusterObjects {
    objects: BTreeMap<Key, ReducedObject>,
    /// Objects that replace `objects` once all kinds have been listed. Applying them earlier could
    /// subject new pods to outdated policies, or to none.
    staged: BTreeMap<Key, ReducedObject>,
    listed: BTreeSet<KubeObjectKind>,
    changes: BTreeSet<Key>,
    /// Reasons why objects could not be read. Their earlier versions stay in force.
    problems: BTreeMap<Key, String>,
    /// Whether a saved object could not be read. The others alone might allow too much.
    is_incomplete: bool,
}

impl ClusterObjects {
    /// Starts with the values that [`Self::take_changes`] returned to an earlier daemon.
    pub fn restore<'a>(saved: impl Iterator<Item = &'a Value>) -> Self {
        let saved: Vec<_> = saved.map(<(Key, ReducedObject)>::deserialize).collect();
        Self {
            is_incomplete: saved.iter().any(Result::is_err),
            objects: saved.into_iter().flatten().collect(),
            ..Self::default()
        }
    }

    /// Returns whether the API server has listed all types since the start.
    #[must_use]
    pub fn has_synced(&self) -> bool {
        self.listed.len() == KubeObjectKind::ALL.len()
    }

    /// Returns whether the objects are known, from the API server or from the disk.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.has_synced() || !(self.objects.is_empty() || self.is_incomplete)
    }

    /// Applies an event. Returns a line for each object in it that cannot be read.
    pub fn update(&mut self, update: ClusterUpdate) -> Vec<String> {
        let mut objects = update.objects;
        let problems = objects
            .values()
            .filter_map(|object| object.as_ref().err())
            .map(ToString::to_string)
            .collect();

        let had_synced = self.has_synced();
        let target = if had_synced {
            &mut self.objects
        } else {
            &mut self.staged
        };

        if let Some(kind) = update.replaces {
            let known = target.keys().chain(self.problems.keys());
            for key in known.filter(|key| key.0 == kind) {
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
            // If an object cannot be read, keep its earlier version in force, even if that was
            // loaded from disk.
            let kept: Vec<_> = self
                .objects
                .extract_if(.., |key, _| {
                    self.problems.contains_key(key) && !self.staged.contains_key(key)
                })
                .collect();
            self.changes = self
                .objects
                .keys()
                .chain(self.staged.keys())
                .filter(|key| self.objects.get(key) != self.staged.get(key))
                .cloned()
                .collect();
            self.objects = std::mem::take(&mut self.staged);
            self.objects.extend(kept);
        }

        problems
    }

    /// Returns a name for each object that has changed, with the value to save, or `None` if it is
    /// gone.
    pub fn take_changes(&mut self) -> Vec<(String, Option<Value>)> {
        std::mem::take(&mut self.changes)
            .into_iter()
            .map(|key| {
                let name = format!("{:?}/{}/{}", key.0, key.1, key.2);
                (
                    name,
                    self.objects.get(&key).map(|object| json!([key, object])),
                )
            })
            .collect()
    }

    /// Returns a line for each object that could not be read, or only in part.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let refused = self
            .documents()
            .filter(|document| objects::has_domain_names(document))
            .map(|document| format!("{}: {NO_DOMAIN_NAMES}", document.id));
        self.problems.values().cloned().chain(refused)
    }

    /// Returns policies, then namespaces. Their kinds come first in [`KubeObjectKind`], so the
    /// search ends at the first other object.
    pub fn documents(&self) -> impl Iterator<Item = &Arc<Document>> {
        self.objects.values().map_while(|object| match object {
            ReducedObject::Document(document) => Some(document),
            _ => None,
        })
    }

    fn get(&self, kind: KubeObjectKind, namespace: &str, name: &str) -> Option<&ReducedObject> {
        self.objects
            .get(&(kind, namespace.to_owned(), name.to_owned()))
    }

    fn pod(&self, workload: &Workload) -> Option<&Pod> {
        match self.get(KubeObjectKind::Pod, &workload.namespace, &workload.name)? {
            ReducedObject::Pod(pod) => Some(pod),
            _ => None,
        }
    }

    /// Returns the container behind an endpoint; `None` for a pod that the API server has not
    /// reported.
    #[must_use]
    pub fn owner(&self, endpoint: &Endpoint) -> Option<AddressOwner> {
        let Some(uid) = &endpoint.pod else {
            return Some(AddressOwner {
                workload: Arc::clone(&endpoint.workload),
                instance: endpoint.since,
            });
        };
        let pod = self.pod(&endpoint.workload)?;
        (uid.is_empty() || *uid == pod.uid).then(|| owner(pod))
    }

    /// Returns the pod that has one of the addresses according to the API server.
    #[must_use]
    pub fn endpoint_with(&self, addresses: &[IpAddr]) -> Option<Endpoint> {
        let pods = self.pods().filter(|pod| {
            pod.addresses
                .iter()
                .any(|address| addresses.contains(address))
        });
        let pod = pods.max_by_key(|pod| &pod.created)?;
        let Workload {
            namespace, name, ..
        } = &*pod.workload;
        Some(Endpoint::of_pod(namespace, name, &pod.uid))
    }

    fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.all(KubeObjectKind::Pod)
            .filter_map(|(_, object)| match object {
                ReducedObject::Pod(pod) => Some(pod),
                _ => None,
            })
    }

    fn all(&self, kind: KubeObjectKind) -> impl Iterator<Item = (&Key, &ReducedObject)> {
        self.objects
            .range((kind, String::new(), String::new())..)
            .take_while(move |(key, _)| key.0 == kind)
    }

    /// Adds documents, pods and nodes to a world that has the addresses of its host. Returns the
    /// addresses about which the API server is authoritative.
    pub fn fill(&self, world: &mut World) -> SettledAddresses {
        world.documents.extend(self.documents().cloned());

        let mut settled = Vec::new();
        for ((_, _, name), object) in self.all(KubeObjectKind::Node) {
            let ReducedObject::Node {
                addresses,
                labels,
                internal,
                bridge,
            } = object
            else {
                continue;
            };

            let is_this_host = addresses.iter().any(|address| world.host.contains(address));
            let mut all: Vec<_> = addresses.iter().chain(bridge).collect();
            if is_this_host {
                all.extend(world.host.iter());
            }
            world
                .nodes
                .extend(all.into_iter().map(|address| (*address, labels.clone())));
            world
                .bridges
                .extend(bridge.iter().map(|address| (*address, internal.clone())));
            settled.extend(addresses);
            world.directory.nodes.push(Node {
                name: name.clone(),
                addresses: addresses.clone(),
                internal: internal.clone(),
                bridge: bridge.clone(),
            });
        }

        world.directory.node_ports = [self.node_ports(), self.host_ports()].concat();
        if world.has_ipvs() {
            world.host_backends = self.backends_at(&world.host);
        }

        let mut pods: Vec<_> = self
            .pods()
            .flat_map(|pod| pod.addresses.iter().map(move |address| (*address, pod)))
            .collect();
        // An ended pod still shows its address for a while, so the newest pod with an address wins.
        pods.sort_unstable_by_key(|(address, pod)| {
            (*address, std::cmp::Reverse(&pod.created), &pod.uid)
        });
        pods.dedup_by_key(|(address, _)| *address);
        world.owners = pods
            .iter()
            .map(|(address, pod)| (*address, owner(pod)))
            .collect();

        let running = pods.iter().filter(|(_, pod)| !pod.is_ending);
        settled.extend(running.map(|(address, _)| address));
        settled.sort();
        SettledAddresses(settled)
    }

    /// Returns whether the API server has given a pod its addresses, after which claims from other
    /// sources are ignored.
    #[must_use]
    pub fn has_addresses(&self, endpoint: &Endpoint) -> bool {
        let pod = endpoint
            .pod
            .as_ref()
            .and_then(|_| self.pod(&endpoint.workload));
        pod.is_some_and(|pod| !pod.addresses.is_empty())
    }

    /// Returns the EndpointSlices by namespace and Service.
    fn slices(&self) -> BTreeMap<(&String, &String), Vec<&EndpointSliceInfo>> {
        let mut slices = BTreeMap::<_, Vec<&EndpointSliceInfo>>::new();
        for ((_, namespace, _), object) in self.all(KubeObjectKind::EndpointSlice) {
            if let ReducedObject::Slice(slice) = object {
                slices
                    .entry((namespace, &slice.service))
                    .or_default()
                    .push(slice);
            }
        }
        slices
    }

    fn node_ports(&self) -> Vec<NodePort> {
        let mut slices = self.slices();
        let mut all = Vec::new();
        for ((_, namespace, name), object) in self.all(KubeObjectKind::Service) {
            let ReducedObject::Service(service) = object else {
                continue;
            };
            let slices = slices.remove(&(namespace, name)).unwrap_or_default();

            for (name, port, node_port) in &service.ports {
                all.extend(node_port.map(|number| NodePort {
                    addresses: None,
                    port: Port { number, ..*port },
                    backends: backends(&slices, name, |slice| &slice.ready),
                    unready: backends(&slices, name, |slice| &slice.unready),
                    is_local: service.is_local,
                    namespace: namespace.clone(),
                    is_manual: service.is_manual,
                }));
            }
        }

        all
    }

    /// Returns the endpoints of Services that have one of these addresses, ready or not.
    fn backends_at(&self, addresses: &BTreeSet<IpAddr>) -> BTreeSet<(IpAddr, Port)> {
        let mut found = BTreeSet::new();
        for ((namespace, name), slices) in self.slices() {
            let Some(ReducedObject::Service(service)) =
                self.get(KubeObjectKind::Service, namespace, name)
            else {
                continue;
            };

            for (port_name, port, _) in &service.ports {
                let ready = backends(&slices, port_name, |slice| &slice.ready);
                let unready = backends(&slices, port_name, |slice| &slice.unready);
                for backend in ready.into_iter().chain(unready) {
                    if addresses.contains(&backend.ip()) {
                        let number = backend.port();
                        found.insert((backend.ip(), Port { number, ..*port }));
                    }
                }
            }
        }

        found
    }

    fn host_ports(&self) -> Vec<NodePort> {
        let mut all = Vec::new();
        for pod in self.pods().filter(|pod| !pod.host_ports.is_empty()) {
            let Some(ReducedObject::Node {
                addresses, bridge, ..
            }) = self.get(KubeObjectKind::Node, "", &pod.node)
            else {
                continue;
            };

            for host_port in &pod.host_ports {
                let mut addresses = [addresses.as_slice(), bridge].concat();
                addresses.retain(|address| host_port.address.is_none_or(|only| only == *address));
                all.push(NodePort {
                    addresses: Some(addresses),
                    port: host_port.port,
                    backends: pod
                        .addresses
                        .iter()
                        .map(|address| SocketAddr::new(*address, host_port.target))
                        .collect(),
                    unready: Vec::new(),
                    is_local: true,
                    namespace: pod.workload.namespace.clone(),
                    is_manual: false,
                });
            }
        }

        all
    }

    /// Adds the data that only explanatory commands need: Services, the backends to which
    /// kube-proxy translates their connections, and the node of each pod.
    pub fn add_services(&self, world: &mut World) {
        let mut slices = self.slices();

        for ((_, namespace, name), object) in self.all(KubeObjectKind::Service) {
            let ReducedObject::Service(service) = object else {
                continue;
            };
            let slices = slices.remove(&(namespace, name)).unwrap_or_default();
            let ports: Vec<_> = service
                .ports
                .iter()
                .map(|(name, port, node_port)| ServicePort {
                    port: *port,
                    node_port: *node_port,
                    backends: backends(&slices, name, |slice| &slice.ready),
                })
                .collect();

            for service_port in &ports {
                add_frontends(world, namespace, name, service, service_port);
            }

            world.directory.services.push(Service {
                namespace: namespace.clone(),
                name: name.clone(),
                addresses: service.addresses.clone(),
                ports,
                is_node_local: service.is_node_local,
                external_name: service.external_name.clone(),
                endpoints: slices
                    .iter()
                    .flat_map(|slice| &slice.ready)
                    .copied()
                    .collect(),
            });
        }

        for (address, holder) in &world.owners {
            if let Some(pod) = self.pod(&holder.workload) {
                world.directory.placement.insert(*address, pod.node.clone());
            }
        }
    }
}

/// Adds each address at which one port of a Service can be reached, with its backends.
fn add_frontends(
    world: &mut World,
    namespace: &str,
    name: &str,
    service: &objects::Service,
    service_port: &ServicePort,
) {
    // With IPVS, the host has the addresses of all Services. Otherwise, a ClusterIP that the host
    // has is served by the host itself, as with NodeLocal DNSCache, and is not translated.
    let is_ipvs = world.has_ipvs();
    let cluster = service
        .addresses
        .iter()
        .filter(|address| is_ipvs || !world.host.contains(*address));
    let own = cluster
        .chain(&service.external)
        .map(|address| (*address, service_port.port));
    let at_host = world.host.iter().filter_map(|host| {
        let port = Port {
            number: service_port.node_port?,
            ..service_port.port
        };
        Some((*host, port))
    });

    for (address, port) in own.chain(at_host) {
        for backend in service_port
            .backends
            .iter()
            .filter(|backend| backend.is_ipv4() == address.is_ipv4())
        {
            let frontend =
                world
                    .services
                    .entry((address, port))
                    .or_insert_with(|| ServiceFrontend {
                        namespace: namespace.to_owned(),
                        name: name.to_owned(),
                        backends: Vec::new(),
                        is_node_local: service.is_node_local
                            && service.addresses.contains(&address),
                    });
            let target = Port {
                number: backend.port(),
                ..service_port.port
            };
            frontend.backends.push((backend.ip(), target));
        }
    }
}

/// Returns the backends of the Service port with this name. `addresses` selects either the ready or
/// the unready endpoints.
fn backends(
    slices: &[&EndpointSliceInfo],
    port: &str,
    addresses: fn(&EndpointSliceInfo) -> &[IpAddr],
) -> Vec<SocketAddr> {
    let mut all = Vec::new();
    for slice in slices {
        if let Some(target) = slice.ports.get(port) {
            all.extend(
                addresses(slice)
                    .iter()
                    .map(|address| SocketAddr::new(*address, *target)),
            );
        }
    }
    all
}

/// Sorted addresses of nodes and running pods. The API server is authoritative for these, so
/// conflicting gossip is ignored.
pub struct SettledAddresses(Vec<IpAddr>);

impl SettledAddresses {
    /// Returns whether a container claims one of these addresses.
    #[must_use]
    pub fn is_claimed_by(&self, endpoint: &Endpoint) -> bool {
        endpoint
            .addresses
            .iter()
            .any(|address| self.0.binary_search(address).is_ok())
    }
}

fn owner(pod: &Pod) -> AddressOwner {
    AddressOwner {
        workload: Arc::clone(&pod.workload),
        instance: hash(pod.uid.as_bytes()),
    }
}
