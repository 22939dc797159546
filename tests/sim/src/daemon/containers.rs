//! Containers of a simulated host, and the kernel that enforces network policy at their ports.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use rand::RngExt;
use serde_json::json;
use weave_common::policy::TCP;
use weave_node::policy::{
    EnforcementResult, PolicyDirectory, PolicyInput, PolicyOutput, PolicySnapshot, PortChange,
    PortInfo, SenderAddresses,
};
use weave_node::{AddressUse, NodeInput};
use weave_policy::Direction;
use weave_policy::document::Document;
use weave_policy::explain::objection;
use weave_policy::workload::Port;
use weave_types::address::{Address, Cidr};
use weave_types::owner::OwnerId;
use weave_types::sources::Sources;

use super::{Daemon, DaemonEvent};
use crate::{ClientRequest, Faults, World};

/// Maximum time that the kernel takes for a snapshot, in microseconds.
const ENFORCE_TIME: u64 = 150_000;
/// Number of snapshots of which one fails, on average, while faults are switched on.
const FAILURE_ODDS: u32 = 30;

/// Containers and rules, which outlive the daemon.
#[derive(Default)]
pub(crate) struct Containers {
    /// Interface index and address of each attached container.
    pub(crate) ports: BTreeMap<String, (u32, Address)>,
    last_ifindex: u32,
    /// Snapshot that the kernel enforces; `None` while it has no rules.
    pub(crate) enforced: Option<Arc<weave_policy::world::World>>,
    is_enforcing: bool,
    /// Further source addresses that the kernel lets any of the containers use.
    further_sources: Vec<RangeInclusive<IpAddr>>,
    /// Addresses that the kernel lets the host use; `None` before the first daemon has said so.
    pub(crate) allowed: Option<AddressUse>,
}

impl Containers {
    /// Returns the containers with their addresses in the subnet `range`.
    pub(super) fn attached(&self, range: Cidr) -> Vec<(OwnerId, Vec<Cidr>)> {
        self.ports
            .iter()
            .map(|(id, (_, addr))| {
                (
                    id.as_str().into(),
                    vec![Cidr {
                        addr: *addr,
                        ..range
                    }],
                )
            })
            .collect()
    }
}

/// Returns the port whose interface has this index and address.
fn port((ifindex, addr): (u32, Address)) -> PortInfo {
    let [a, b, c, d] = addr.to_be_bytes();
    PortInfo {
        was_restricted: false,
        ifindex,
        name: format!("vethwe{ifindex}"),
        netns_id: Some(ifindex.cast_signed()),
        sender: Some(SenderAddresses {
            chosen_mac: None,
            mac: [2, 0, a, b, c, d],
            addresses: vec![IpAddr::V4(Ipv4Addr::from(addr))],
            sources: Default::default(),
        }),
    }
}

/// Returns a policy that applies to all containers, or with the name `SERVER-from-CLIENT` to those
/// two. The port that it opens tells it from other editions.
pub(crate) fn document(name: &str, edition: u16) -> Document {
    let only = |container| json!({"matchLabels": {"name": container}});
    let (subject, from) = match name.split_once("-from-") {
        Some((server, client)) => (only(server), json!([{"podSelector": only(client)}])),
        None => (json!({}), json!([])),
    };

    let source = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name},
        "spec": {"podSelector": subject, "ingress": [{"from": from, "ports": [{"port": edition}]}]},
    });

    weave_policy::yaml::parse(name, &source.to_string())
        .unwrap()
        .remove(0)
}

impl World<Daemon> {
    /// Tells a new node what the host has. Like the daemon, it labels all containers again.
    pub(super) fn start_containers(&mut self, node: usize) {
        self.nodes[node].containers.is_enforcing = false;
        if let Some(AddressUse::Leased { until, .. }) = self.nodes[node].containers.allowed {
            self.tell(node, NodeInput::Lease(until));
        }

        let ports = self.nodes[node].containers.ports.clone();
        let indexes = ports.values().map(|(ifindex, _)| *ifindex).collect();
        let scan = PortChange::Scanned(ports.values().copied().map(port).collect(), indexes);
        self.tell(node, NodeInput::Policy(PolicyInput::Ports(scan)));

        let directory = PolicyDirectory {
            files: Some(BTreeMap::new()),
            ..PolicyDirectory::default()
        };
        self.tell(node, NodeInput::Policy(PolicyInput::Directory(directory)));

        for (id, (ifindex, _)) in ports {
            self.send_request(node, ClientRequest::Admit(id, ifindex));
        }
    }

    /// Gives a container a port with an address, and asks the node to admit it.
    pub fn attach(&mut self, node: usize, id: &str, addr: Address) {
        self.detach(node, id);

        let containers = &mut self.nodes[node].containers;
        containers.last_ifindex += 1;
        let ifindex = containers.last_ifindex;
        containers.ports.insert(id.to_owned(), (ifindex, addr));

        let seen = PortChange::Seen(port((ifindex, addr)));
        self.tell(node, NodeInput::Policy(PolicyInput::Ports(seen)));
        self.send_request(node, ClientRequest::Admit(id.to_owned(), ifindex));
    }

    /// Gives an attached container another name, and with it other labels.
    pub fn relabel(&mut self, node: usize, old: &str, new: &str) {
        let ports = &mut self.nodes[node].containers.ports;
        let (ifindex, addr) = ports.remove(old).unwrap();
        ports.insert(new.to_owned(), (ifindex, addr));
        self.send_request(node, ClientRequest::Admit(new.to_owned(), ifindex));
    }

    /// Gives an attached container `--allow-source`, until the daemon restarts.
    pub fn allow_source(&mut self, node: usize, id: &str, subnet: Cidr) {
        let mut info = port(self.nodes[node].containers.ports[id]);
        info.sender.as_mut().unwrap().sources = Sources::Networks(vec![subnet.into()]);
        self.tell(
            node,
            NodeInput::Policy(PolicyInput::Ports(PortChange::Seen(info))),
        );
    }

    /// Returns whether a host's kernel lets a container with `--allow-source` send from an address.
    #[must_use]
    pub fn allows_source(&self, node: usize, addr: Address) -> bool {
        let address = IpAddr::from(Ipv4Addr::from(addr));
        let mut ranges = self.nodes[node].containers.further_sources.iter();
        ranges.any(|range| range.contains(&address))
    }

    /// Returns the name of the container that has an address according to the rules in a host's
    /// kernel.
    #[must_use]
    pub fn enforced_owner(&self, node: usize, addr: Address) -> Option<&str> {
        let world = self.nodes[node].containers.enforced.as_ref()?;
        Some(&world.workload(Ipv4Addr::from(addr).into())?.name)
    }

    /// Returns whether the egress rules in the kernel of its host let `client` connect to a TCP
    /// port of `server`.
    #[must_use]
    pub fn enforced_egress(
        &self,
        node: usize,
        [client, server]: [Address; 2],
        number: u16,
    ) -> bool {
        let ends = [client, server].map(|addr| Ipv4Addr::from(addr).into());
        let port = Port {
            protocol: TCP,
            number,
        };
        let enforced = self.nodes[node].containers.enforced.as_ref();
        enforced.is_none_or(|world| objection(world, Direction::Egress, ends, port).is_none())
    }

    /// Deletes the port of a container, if it has one.
    pub(super) fn detach(&mut self, node: usize, id: &str) {
        if let Some((ifindex, _)) = self.nodes[node].containers.ports.remove(id) {
            self.tell(
                node,
                NodeInput::Policy(PolicyInput::Ports(PortChange::Deleted(ifindex))),
            );
        }
    }

    pub(super) fn command_policy(&mut self, node: usize, command: PolicyOutput) {
        if let PolicyOutput::Sources(free) = &command {
            self.nodes[node].containers.further_sources =
                free.values().flatten().cloned().collect();
        }

        let PolicyOutput::Enforce(snapshot) = command else {
            return;
        };

        let containers = &mut self.nodes[node].containers;
        if std::mem::replace(&mut containers.is_enforcing, true) {
            self.fail(&format!(
                "peer {node} outputs a snapshot before the last one is enforced"
            ));
        }

        let delay = self.delay(ENFORCE_TIME);
        self.post(node, delay, DaemonEvent::Enforced(snapshot));
    }

    pub(super) fn finish_enforcing(&mut self, node: usize, snapshot: PolicySnapshot) {
        let fails = self.faults != Faults::default() && self.rng.random_ratio(1, FAILURE_ODDS);
        let containers = &mut self.nodes[node].containers;
        containers.is_enforcing = false;
        if !fails {
            containers.enforced =
                Some(snapshot.world).filter(|world| world.policies().next().is_some());
        }

        let result = EnforcementResult {
            is_enabled: containers.enforced.is_some(),
            failure: fails.then(|| "the kernel is out of memory".to_owned()),
            ..EnforcementResult::default()
        };
        self.tell(node, NodeInput::Policy(PolicyInput::Enforced(result)));
    }

    /// Checks that the kernel has rules for a container that has just been admitted, if it needs
    /// any.
    pub(super) fn check_admitted(&self, node: usize, id: &str, ifindex: u32) -> Result<(), String> {
        let containers = &self.nodes[node].containers;
        let is_detached = containers
            .ports
            .get(id)
            .is_none_or(|port| port.0 != ifindex);
        let has_rules = match &containers.enforced {
            Some(world) => world
                .ports
                .get(&ifindex)
                .and_then(|port| port.workload.as_ref())
                .is_some_and(|workload| workload.name == id),
            None => !self.ledger.has_document_from(node),
        };

        (is_detached || has_rules)
            .then_some(())
            .ok_or_else(|| format!("{id} is admitted before its rules are enforced"))
    }
}
