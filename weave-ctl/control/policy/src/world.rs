//! Snapshot of everything that policy verdicts depend on: documents, containers and nodes.
//!
//! The daemon fills the fields of a `World` and calls `finish`. The compiler and the explanations
//! then only query it: which container has an address, which documents select it, and what the
//! rules can know about the other end of a connection.

mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use std::ops::Range;

use weave_common::policy::{AddressIdentity, SCTP, TCP, UDP, protocol_port};
use weave_mesh::reconcile::mix;
use weave_types::address::IpNetwork;
use weave_types::ipv6_range::Ipv6Range;

use crate::Direction;
use crate::block::AddressBlock;
use crate::document::{Document, NAME_LABEL};
use crate::kubernetes::directory::ClusterDirectory;
use crate::kubernetes::node_ports::NODE_PORT_RANGE;
use crate::published::PublishedPort;
use crate::quarantine::Quarantine;
use crate::rules::{ALL_PORTS, Decision, PlacedRule, RuleSet};
use crate::sandbox;
use crate::workload::{InheritedFromImage, Labels, Port, Workload};

/// Input of [`crate::compile`] and [`crate::explain`].
#[derive(Debug, Default)]
pub struct World {
    pub documents: Vec<Arc<Document>>,
    /// Containers of all hosts, by address.
    pub owners: BTreeMap<IpAddr, AddressOwner>,
    /// Containers on external networks that this host has not joined, by address. On this host,
    /// those addresses refer to other machines, and the containers are only reachable through
    /// published ports.
    pub unjoined: BTreeMap<IpAddr, AddressOwner>,
    /// Address space of the other hosts that are restricted to certain projects, each with a
    /// placeholder workload for its unlabelled containers.
    pub(crate) limited: BTreeMap<AddressBlock, Arc<Workload>>,
    /// Interfaces of this host's containers, by the interface index of their port.
    pub ports: BTreeMap<u32, LocalPort>,
    /// Containers of this host, by their addresses on secondary ports. These addresses are only
    /// meaningful on this host.
    pub secondary: BTreeMap<IpAddr, AddressOwner>,
    /// Names of the interfaces on which no rule can be enforced, by the addresses of their
    /// containers on all hosts.
    pub unfiltered: BTreeMap<IpAddr, Vec<String>>,
    /// Published ports of this host, each with a weave address of its container.
    pub published: BTreeMap<PublishedPort, IpAddr>,
    /// Published ports of other hosts, by address and port there, each with a weave address and the
    /// port of its container. Empty unless [`Self::has_admin_denials`].
    pub published_elsewhere: BTreeMap<(IpAddr, Port), Vec<(IpAddr, Port)>>,
    /// Allocation range, and the subnets of this host's networks outside it.
    pub subnets: Vec<IpNetwork>,
    /// Addresses of this host.
    pub host: BTreeSet<IpAddr>,
    /// Addresses of this host where some ports can be reached without an egress rule.
    pub exempt: BTreeMap<IpAddr, EgressExemption>,
    /// IPv6 range from which containers get addresses that are derived from their IPv4 addresses.
    pub ipv6: Option<Ipv6Range>,
    /// Whether a port to which rules have applied has unknown labels now.
    pub has_lost_labels: bool,
    /// Generated documents, by the value of [`sandbox::LABEL`].
    pub(crate) sandboxes: BTreeMap<String, Arc<Document>>,
    /// Domain names that containers have resolved, keyed by the container's address and the
    /// resolved address. Only filled in for explanations.
    pub(crate) resolved: BTreeMap<(IpAddr, IpAddr), Vec<String>>,
    /// Addresses for which a command assumes a DNS lookup that the kernel may not have seen.
    pub(crate) assumed: BTreeSet<IpAddr>,
    /// Labels of Kubernetes nodes, by address.
    pub(crate) nodes: BTreeMap<IpAddr, Labels>,
    /// Internal addresses of each node, by the addresses of its bridge.
    pub(crate) bridges: BTreeMap<IpAddr, Vec<IpAddr>>,
    /// Endpoints of Services that are on this host itself, such as an API server. Empty unless
    /// kube-proxy uses IPVS.
    pub(crate) host_backends: BTreeSet<(IpAddr, Port)>,
    /// Services with backends, by address and port. Only filled in for explanations.
    pub services: BTreeMap<(IpAddr, Port), ServiceFrontend>,
    /// Nodes and their ports. For explanations, it also contains the Services.
    pub directory: ClusterDirectory,
    /// Quarantine documents. They are kept out of `documents`, so that adding one does not reset
    /// existing connections.
    pub(crate) quarantines: Vec<Quarantine>,
    /// Labels of the namespaces, by name.
    namespaces: BTreeMap<String, Labels>,
}

/// Destination on a container's own host that needs no egress rule (control.md 6.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EgressExemption {
    /// WeaveDNS answers at port 53.
    Dns,
    /// The firewall redirects queries for port 53 to WeaveDNS, unless another server is listening
    /// on that port.
    RedirectedDns,
    /// IPVS translates this Service address, and the rules apply to the translated destination.
    VirtualServer,
    /// IPVS translates the NodePorts at this address, and the rules apply to the translated
    /// destination.
    NodePorts,
}

impl EgressExemption {
    /// Returns the ports, as ranges of [`Port::index`].
    pub(crate) fn ports(self) -> &'static [Range<u32>] {
        const DNS: [Range<u32>; 2] = [
            protocol_port(TCP, 53)..protocol_port(TCP, 54),
            protocol_port(UDP, 53)..protocol_port(UDP, 54),
        ];
        const NODE_PORTS: [Range<u32>; 3] = [node_ports(TCP), node_ports(UDP), node_ports(SCTP)];

        match self {
            Self::Dns | Self::RedirectedDns => &DNS,
            Self::VirtualServer => &[ALL_PORTS],
            Self::NodePorts => &NODE_PORTS,
        }
    }

    /// Returns whether the connection is checked later, against its translated destination, in
    /// which case no tier applies now. Any other exemption can be overridden by the `Admin` tier.
    pub(crate) fn is_translated(self) -> bool {
        matches!(self, Self::VirtualServer | Self::NodePorts)
    }
}

/// Returns the NodePorts of a protocol, as a range of [`Port::index`].
const fn node_ports(protocol: u8) -> Range<u32> {
    protocol_port(protocol, *NODE_PORT_RANGE.start())
        ..protocol_port(protocol, *NODE_PORT_RANGE.end()) + 1
}

/// Address and port of a Kubernetes Service.
#[derive(Debug, Default)]
pub struct ServiceFrontend {
    pub namespace: String,
    pub name: String,
    /// Destinations to which kube-proxy translates it.
    pub backends: Vec<(IpAddr, Port)>,
    /// Whether each node uses only its own backends.
    pub is_node_local: bool,
}

/// Container that has an address.
#[derive(Clone, Debug, PartialEq)]
pub struct AddressOwner {
    pub workload: Arc<Workload>,
    /// Number that distinguishes this container from earlier ones with the same address.
    pub instance: u64,
}

impl AddressOwner {
    /// Returns the number that the BPF programs use to distinguish this container from others that
    /// have had its address.
    fn owner_number(&self) -> u32 {
        (mix(self.instance) as u32 & !AddressIdentity::SECONDARY).max(AddressIdentity::HOST + 1)
    }
}

/// Interface of a container on this host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LocalPort {
    /// `None` while the container's labels are unknown; the port is then closed.
    pub workload: Option<Arc<Workload>>,
    pub addresses: Vec<IpAddr>,
    /// ID of the container's network namespace in that of the host.
    pub netns_id: Option<i32>,
    /// `None` for a port of the weave bridge.
    pub secondary: Option<SecondaryPort>,
}

impl LocalPort {
    /// Returns the interface index of the container's port on the weave bridge, given this port's
    /// own `ifindex`.
    fn primary_ifindex(&self, ifindex: u32) -> u32 {
        self.secondary
            .as_ref()
            .and_then(|secondary| secondary.primary)
            .unwrap_or(ifindex)
    }
}

/// Host end of an interface that weave has not made, such as Docker's `eth0` (control.md 6.9).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecondaryPort {
    /// Interface index of the container's port on the weave bridge; `None` if that is gone.
    pub primary: Option<u32>,
    /// Name of the bridge that the port belongs to, if any.
    pub bridge: Option<String>,
}

/// The other end of a connection, with everything that rules can match on.
#[derive(Clone, Copy)]
pub(crate) struct RemoteEnd<'a> {
    pub(crate) addresses: AddressBlock,
    pub(crate) workload: Option<&'a Workload>,
    pub(crate) node: Option<&'a Labels>,
    /// Additional addresses that address blocks match. A node's packets to pods come from its
    /// bridge address, but should match the node's own.
    pub(crate) aliases: &'a [IpAddr],
    pub(crate) is_host: bool,
    pub(crate) exemption: Option<EgressExemption>,
    /// Domain names that the container has resolved to this address.
    pub(crate) names: &'a [String],
}

impl RemoteEnd<'_> {
    /// Returns addresses about which nothing else is known.
    pub(crate) fn outside(addresses: AddressBlock) -> Self {
        Self {
            addresses,
            workload: None,
            node: None,
            aliases: &[],
            is_host: false,
            exemption: None,
            names: &[],
        }
    }

    /// Returns the ports that need no egress rule, as ranges of [`Port::index`].
    pub(crate) fn exempt_ports(&self) -> &'static [Range<u32>] {
        match self.exemption {
            Some(exemption) if self.is_host => exemption.ports(),
            _ => &[],
        }
    }
}

impl World {
    /// Completes the snapshot once its fields are filled: orders the documents, and gives each
    /// namespace its labels.
    #[must_use]
    pub fn finish(mut self) -> Self {
        // The document added last wins if two have the same name.
        self.documents.reverse();
        self.documents.sort_by(|a, b| a.id.cmp(&b.id));
        self.documents.dedup_by(|a, b| a.id == b.id);

        self.documents = self
            .documents
            .iter()
            .map(|document| {
                let extended = document.denying_implied(&|block| self.implied_by(block));
                extended.map_or_else(|| Arc::clone(document), Arc::new)
            })
            .collect();

        for document in self
            .documents
            .iter()
            .filter(|document| !document.is_policy())
        {
            self.namespaces
                .insert(document.id.name.clone(), document.labels.clone());
        }

        let workloads = (self.owners.values().map(|holder| &holder.workload))
            .chain(self.unjoined.values().map(|holder| &holder.workload))
            .chain(self.limited.values())
            .chain(self.ports.values().flat_map(|port| &port.workload));
        for value in workloads.clone().flat_map(|workload| &workload.egress) {
            if !self.sandboxes.contains_key(value) {
                self.sandboxes
                    .insert(value.clone(), Arc::new(sandbox::document(value)));
            }
        }

        for namespace in workloads.flat_map(|workload| workload.namespaces()) {
            if !self.namespaces.contains_key(namespace) {
                self.namespaces.insert(namespace.clone(), Labels::new());
            }
        }
        for (name, labels) in &mut self.namespaces {
            labels.insert(NAME_LABEL.to_owned(), name.clone());
        }

        self
    }

    /// Returns the additional addresses that a `Deny` rule for `block` also covers. These are the
    /// corresponding IPv6 addresses and, if the block is a local container's weave address, the
    /// addresses of that container's secondary ports.
    fn implied_by(&self, block: AddressBlock) -> Vec<AddressBlock> {
        let mut all: Vec<_> = self
            .ipv6
            .into_iter()
            .flat_map(|range| block.implied(range))
            .collect();
        let address = Ipv6Addr::from(block.start).to_canonical();
        if block == address.into() && self.owners.contains_key(&address) {
            let others = self.addresses_beside(address).into_iter();
            all.extend(
                others
                    .filter(|other| self.secondary.contains_key(other))
                    .map(AddressBlock::from),
            );
        }
        all
    }

    /// Assigns addresses to a container. `None` means a container with unknown labels, and just
    /// removes the addresses from their previous container.
    pub fn set_owner(&mut self, addresses: &[IpAddr], holder: Option<&AddressOwner>) {
        for address in addresses {
            match holder {
                Some(holder) => self.owners.insert(*address, holder.clone()),
                None => self.owners.remove(address),
            };
        }
    }

    /// Makes the [`Self::unjoined`] containers known by their addresses, for commands that are
    /// about the whole cluster.
    pub fn include_unjoined(&mut self) {
        let mut unjoined = std::mem::take(&mut self.unjoined);
        unjoined.retain(|address, _| self.workload(*address).is_none());
        self.owners.extend(unjoined.clone());
        self.unjoined = unjoined;
    }

    /// Undoes [`Self::include_unjoined`] for the selected addresses. In this host's own traffic,
    /// they refer to outside machines.
    pub fn exclude_unjoined(&mut self, is_selected: impl Fn(IpAddr) -> bool) {
        for address in self
            .unjoined
            .keys()
            .filter(|address| is_selected(**address))
        {
            self.owners.remove(address);
        }
    }

    /// Adds the port of a container that has exited, so that its last flows can be explained.
    /// Addresses that have since been reassigned stay with their new container.
    pub fn add_ended(&mut self, ifindex: u32, port: &LocalPort) {
        if let Some(workload) = &port.workload {
            for address in &port.addresses {
                self.secondary
                    .entry(*address)
                    .or_insert_with(|| AddressOwner {
                        workload: Arc::clone(workload),
                        instance: 0,
                    });
            }
            self.sandboxes.extend(
                workload
                    .egress
                    .iter()
                    .map(|value| (value.clone(), Arc::new(sandbox::document(value)))),
            );
        }

        // Drop the namespace ID, because the kernel may have reused it for another container.
        self.ports.insert(
            ifindex,
            LocalPort {
                netns_id: None,
                ..port.clone()
            },
        );
    }

    /// Sets the unfiltered interfaces of the container with these addresses. The names come from
    /// other hosts, so they are escaped and truncated.
    pub fn set_unfiltered(&mut self, addresses: &[IpAddr], names: &[String]) {
        let printable: Vec<String> = names
            .iter()
            .take(8)
            .map(|name| name.escape_debug().take(32).collect())
            .collect();

        for address in addresses {
            if printable.is_empty() {
                self.unfiltered.remove(address);
            } else {
                self.unfiltered.insert(*address, printable.clone());
            }
        }
    }

    /// Adds the address space of a host that is restricted to some namespaces. A rule that denies
    /// one of those namespaces then also denies the host's unlabelled addresses, so the host cannot
    /// evade the rule by publishing no labels.
    pub fn limit(&mut self, space: IpNetwork, host: &str, namespaces: &BTreeSet<String>) {
        let stand_in = Workload {
            name: format!("(unlabelled, on {host})"),
            inherited: InheritedFromImage {
                namespaces: namespaces.clone(),
                ..InheritedFromImage::default()
            },
            ..Workload::default()
        };
        self.limited.insert(space.into(), Arc::new(stand_in));
    }

    /// Describes addresses that no known container has.
    pub(crate) fn unlabelled(&self, addresses: AddressBlock) -> RemoteEnd<'_> {
        let last = self.limited.range(..=addresses).next_back();
        let enclosing = last.filter(|(space, _)| space.contains(addresses));
        RemoteEnd {
            workload: enclosing.map(|(_, stand_in)| &**stand_in),
            ..RemoteEnd::outside(addresses)
        }
    }

    /// Returns whether connections that `earlier` allowed may now be forbidden, because documents
    /// or labels have changed. Containers that come and go do not affect existing connections.
    #[must_use]
    pub fn may_forbid_more_than(&self, earlier: &Self) -> bool {
        !self.has_same_documents(earlier)
            || self.owners.iter().any(|(address, holder)| {
                earlier
                    .owners
                    .get(address)
                    .is_some_and(|old| old.workload != holder.workload)
            })
            || self.nodes != earlier.nodes
    }

    pub(crate) fn has_same_documents(&self, other: &Self) -> bool {
        let mut pairs = self.documents.iter().zip(&other.documents);
        self.documents.len() == other.documents.len()
            && pairs.all(|(a, b)| Arc::ptr_eq(a, b) || a == b)
    }

    /// Returns the addresses whose container has changed since `earlier`. Returns `None` if
    /// anything else has changed too.
    pub(crate) fn changed_owners(&self, earlier: &Self) -> Option<Vec<IpAddr>> {
        let is_same = self.has_same_documents(earlier)
            && (&self.ports, &self.host, &self.nodes)
                == (&earlier.ports, &earlier.host, &earlier.nodes)
            && (&self.bridges, &self.quarantines) == (&earlier.bridges, &earlier.quarantines)
            && self.limited == earlier.limited
            && self.exempt == earlier.exempt;
        if !is_same {
            return None;
        }

        let mut changed = Vec::new();
        let mut old = earlier.owners.iter().peekable();
        for (address, holder) in &self.owners {
            changed.extend(std::iter::from_fn(|| {
                Some(*old.next_if(|(gone, _)| *gone < address)?.0)
            }));
            if old.next_if(|(known, _)| *known == address) != Some((address, holder)) {
                changed.push(*address);
            }
        }
        changed.extend(old.map(|(gone, _)| *gone));
        Some(changed)
    }

    /// Returns the documents that have rules.
    pub fn policies(&self) -> impl Iterator<Item = &Arc<Document>> {
        self.documents
            .iter()
            .filter(|document| document.is_policy())
    }

    /// Returns whether this host has anything to enforce or to audit.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.policies().next().is_some() || self.closes_unknown()
    }

    /// Returns whether the ports of containers with unknown labels are closed.
    #[must_use]
    pub fn closes_unknown(&self) -> bool {
        let mut local = self.ports.values().flat_map(|port| &port.workload);
        self.has_lost_labels
            || self.enforced_on(None).is_some()
            || local.any(|workload| workload.egress.is_some())
    }

    /// Returns whether the port with this interface index is closed, or has rules that are not in
    /// audit mode.
    #[must_use]
    pub fn restricts_port(&self, ifindex: u32) -> bool {
        match self
            .ports
            .get(&ifindex)
            .and_then(|port| port.workload.as_deref())
        {
            None => self.closes_unknown(),
            workload => self.enforced_on(workload).is_some(),
        }
    }

    /// Like [`Self::restricts_port`], but only for outgoing connections.
    #[must_use]
    pub fn restricts_egress(&self, ifindex: u32) -> bool {
        let Some(workload) = self
            .ports
            .get(&ifindex)
            .and_then(|port| port.workload.as_deref())
        else {
            return self.closes_unknown();
        };

        self.sandbox_of(workload).is_some()
            || self.policies().any(|document| {
                let has_egress = PlacedRule::all(document, Direction::Egress)
                    .next()
                    .is_some();
                has_egress && !document.is_audit && self.is_subject(document, workload)
            })
    }

    /// Returns the document that is generated from a container's label.
    pub(crate) fn sandbox_of(&self, workload: &Workload) -> Option<&Arc<Document>> {
        self.sandboxes.get(workload.egress.as_ref()?)
    }

    /// Returns a policy that selects the container and is not in audit mode. For `None`, a
    /// container with unknown labels, every such policy counts.
    #[must_use]
    pub fn enforced_on(&self, workload: Option<&Workload>) -> Option<&Arc<Document>> {
        self.policies()
            .find(|document| {
                !document.is_audit
                    && workload.is_none_or(|workload| self.is_subject(document, workload))
            })
            .or_else(|| self.sandbox_of(workload?))
    }

    /// Returns each address whose container in `earlier` has since gone or been replaced, together
    /// with that earlier container.
    pub fn vacated_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (IpAddr, &'a Workload)> {
        earlier
            .owners
            .iter()
            .filter(|(address, holder)| self.owners.get(address) != Some(holder))
            .map(|(address, holder)| (*address, &*holder.workload))
    }

    /// Returns whether this host may forward a connection from `client` to `target`. It may unless
    /// the client's egress rules or the target's ingress rules deny it, wherever the two run.
    #[must_use]
    pub fn allows(&self, client: IpAddr, target: IpAddr, port: Port) -> bool {
        // Always allow this host's own processes. They need no rule here, and other hosts identify
        // them by the bridge's address.
        if client.is_loopback() || self.remote(client).is_host {
            return true;
        }

        let sides = [
            (Direction::Egress, client, target),
            (Direction::Ingress, target, client),
        ];
        sides
            .into_iter()
            .all(|(direction, own, other)| match self.workload(own) {
                Some(workload) => {
                    let remote = self.remote_of(own, other);
                    let decision = RuleSet::for_forwarding(self, workload, direction)
                        .decide_for(&remote, port);
                    client == target || !matches!(decision, Decision::Denied(_))
                }
                None => self.port_of(own).is_none() || !self.closes_unknown(),
            })
    }

    /// Describes `other` from the point of view of the container at `own`. This host only counts as
    /// that container's own host if the container is local.
    pub(crate) fn remote_of(&self, own: IpAddr, other: IpAddr) -> RemoteEnd<'_> {
        let mut remote = self.remote(other);
        remote.is_host = other.is_loopback() || (remote.is_host && self.port_of(own).is_some());
        remote.names = self.resolved.get(&(own, other)).map_or(&[], Vec::as_slice);
        remote
    }

    /// Returns the port of the container on this host that has an address.
    #[must_use]
    pub fn port_of(&self, address: IpAddr) -> Option<u32> {
        self.ports
            .iter()
            .rfind(|(_, port)| port.addresses.contains(&address))
            .map(|(ifindex, _)| *ifindex)
    }

    /// Returns the container that has an address.
    #[must_use]
    pub fn workload(&self, address: IpAddr) -> Option<&Workload> {
        self.owners
            .get(&address)
            .or_else(|| self.secondary.get(&address))
            .map(|holder| &*holder.workload)
    }

    /// Returns all ports of the container behind the port with this interface index, including that
    /// one.
    pub fn ports_beside(&self, ifindex: u32) -> impl Iterator<Item = (u32, &LocalPort)> {
        let own = self.ports.get(&ifindex);
        self.ports
            .iter()
            .map(|(ifindex, port)| (*ifindex, port))
            .filter(move |(index, other)| {
                own.is_some_and(|own| {
                    let shares_namespace = own.netns_id.is_some() && own.netns_id == other.netns_id;
                    shares_namespace
                        || own.primary_ifindex(ifindex) == other.primary_ifindex(*index)
                })
            })
    }

    /// Returns all addresses of the local container that has `address`, or just `address` if there
    /// is no such container.
    #[must_use]
    pub fn addresses_beside(&self, address: IpAddr) -> Vec<IpAddr> {
        match self.port_of(address) {
            Some(ifindex) => self
                .ports_beside(ifindex)
                .flat_map(|(_, port)| port.addresses.clone())
                .collect(),
            None => vec![address],
        }
    }

    /// Returns whether this is a Kubernetes node whose kube-proxy uses IPVS.
    pub(crate) fn has_ipvs(&self) -> bool {
        self.exempt
            .values()
            .any(|exemption| exemption.is_translated())
    }

    /// Returns whether containers of this host reach an address and port without an egress rule.
    #[must_use]
    pub fn is_exempt(&self, address: IpAddr, port: Port) -> bool {
        self.remote(address)
            .exempt_ports()
            .iter()
            .any(|ports| ports.contains(&port.index()))
    }

    /// Returns [`AddressIdentity::owner`] of an address.
    #[must_use]
    pub fn owner(&self, address: IpAddr) -> u32 {
        match (self.owners.get(&address), self.secondary.get(&address)) {
            (Some(holder), _) => holder.owner_number(),
            (None, Some(holder)) => holder.owner_number() | AddressIdentity::SECONDARY,
            (None, None) if self.host.contains(&address) => AddressIdentity::HOST,
            (None, None) => 0,
        }
    }

    /// Returns whether an address and port are those of a Kubernetes Service that has only pods
    /// behind it.
    #[must_use]
    pub fn is_service_of_pods(&self, address: IpAddr, port: Port) -> bool {
        let backends = self
            .services
            .get(&(address, port))
            .map(|frontend| &frontend.backends)
            .filter(|all| !all.is_empty());
        backends.is_some_and(|all| {
            all.iter()
                .all(|(backend, _)| self.owners.contains_key(backend))
        })
    }

    pub(crate) fn remote(&self, address: IpAddr) -> RemoteEnd<'_> {
        let workload = self.workload(address);
        RemoteEnd {
            addresses: address.into(),
            workload: workload.or(self.unlabelled(address.into()).workload),
            node: if workload.is_none() {
                self.nodes.get(&address)
            } else {
                None
            },
            aliases: match self.bridges.get(&address) {
                Some(aliases) if workload.is_none() => aliases.as_slice(),
                _ => &[],
            },
            // Containers take precedence, because one may have the same address as an unrelated
            // interface of this host.
            is_host: workload.is_none() && self.host.contains(&address),
            exemption: self.exempt.get(&address).copied(),
            names: &[],
        }
    }
}
