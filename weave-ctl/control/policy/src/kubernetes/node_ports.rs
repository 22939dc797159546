//! Rules in nftables that keep a pod from hiding behind the address of a node (control.md 6.6).
//!
//! A connection that the pod's own node translates keeps its source address, so the BPF programs
//! check it like any other. A connection that another node translates has to be masqueraded. Only
//! the pod's node then knows the real sender, so that node applies the `Deny` rules between the pod
//! and all backends of the port. `DenialEvaluator` works out which ports to block.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use weave_types::nft_table::TableContent;
use weave_types::text::Append as _;

use super::directory::NodePort;
use super::ipvs;
use crate::Direction;
use crate::document::{PolicyAction, Rule, Tier, join};
use crate::netfilter::{address_type, family};
use crate::rules::{Decision, PlacedRule, RuleSet};
use crate::selector::SelectorMatch;
use crate::workload::{Port, has_ports};
use crate::world::World;

/// Default range of NodePorts. Another node may serve any of them before this one has heard of the
/// Service.
pub(crate) const NODE_PORT_RANGE: RangeInclusive<u16> = 30000..=32767;

/// Reason why a pod must not use a port of another node.
pub(crate) enum NodePortObstacle {
    /// The backends are unknown, so one may be denied.
    UnknownBackends,
    /// A `Deny` rule of this direction applies to the connection to a backend.
    Denied(Direction, IpAddr, Port),
}

/// Evaluator of `Deny` rules, which collects the rules of each pod once.
pub(crate) struct DenialEvaluator<'a> {
    world: &'a World,
    sets: BTreeMap<(IpAddr, Direction), RuleSet<'a>>,
}

impl<'a> DenialEvaluator<'a> {
    pub(crate) fn new(world: &'a World) -> Self {
        Self {
            world,
            sets: BTreeMap::new(),
        }
    }

    /// Returns the reason why `client` may not connect to this port of another node, if any. The
    /// result matches the rules that [`write`] generates.
    pub(crate) fn obstacle_at(
        &mut self,
        client: IpAddr,
        node: IpAddr,
        port: Port,
    ) -> Option<NodePortObstacle> {
        if !self.restricts(client) {
            return None;
        }

        let mut known = self.world.directory.node_ports_at(node, port).peekable();
        if known.peek().is_none() && is_in_range(port) {
            return Some(NodePortObstacle::UnknownBackends);
        }
        known.find_map(|node_port| self.obstacle(client, node_port))
    }

    /// Returns whether an enforced `Deny` rule may apply to connections from a pod.
    fn restricts(&self, client: IpAddr) -> bool {
        let world = self.world;
        let Some(workload) = world.workload(client) else {
            return false;
        };

        let remote = world.remote(client);
        world
            .policies()
            .filter(|document| !document.is_audit)
            .flat_map(|document| {
                Direction::BOTH.map(|direction| PlacedRule::all(document, direction))
            })
            .flatten()
            .filter(|placed| is_deny(placed.rule))
            .any(|placed| match placed.direction {
                Direction::Egress => world.is_subject(placed.document, workload),
                Direction::Ingress => {
                    let peers = &placed.rule.peers;
                    peers.is_empty()
                        || peers
                            .iter()
                            .any(|peer| world.matches(peer, &remote) != SelectorMatch::No)
                }
            })
    }

    fn obstacle(&mut self, client: IpAddr, node_port: &NodePort) -> Option<NodePortObstacle> {
        // Treat hand-written backends as unknown, because a tenant could change them faster than
        // the two nodes learn of the change.
        if node_port.is_manual || (node_port.backends.is_empty() && node_port.unready.is_empty()) {
            return Some(NodePortObstacle::UnknownBackends);
        }

        let all = node_port.backends.iter().chain(&node_port.unready);
        for backend in
            all.filter(|backend| backend.is_ipv4() == client.is_ipv4() && backend.ip() != client)
        {
            let server = backend.ip();
            let port = Port {
                number: backend.port(),
                ..node_port.port
            };
            if self.is_passed_on(server, port) {
                return Some(NodePortObstacle::UnknownBackends);
            }

            for (direction, ends) in [
                (Direction::Egress, [client, server]),
                (Direction::Ingress, [server, client]),
            ] {
                if self.denies(direction, ends, port) {
                    return Some(NodePortObstacle::Denied(direction, server, port));
                }
            }
        }

        None
    }

    /// Returns whether a backend may itself be a NodePort or host port, which a node would
    /// translate again.
    fn is_passed_on(&self, server: IpAddr, port: Port) -> bool {
        let mut known = self.world.directory.node_ports_at(server, port);
        self.world.nodes.contains_key(&server) && (is_in_range(port) || known.next().is_some())
    }

    fn denies(&mut self, direction: Direction, [own, other]: [IpAddr; 2], port: Port) -> bool {
        let world = self.world;
        let Some(workload) = world.workload(own) else {
            return false;
        };
        let set = self
            .sets
            .entry((own, direction))
            .or_insert_with(|| RuleSet::for_forwarding(world, workload, direction));
        matches!(set.decide(other, port), Decision::Denied(position) if is_deny(set.rules[position].rule))
    }

    /// Returns the rules for the packets of a restricted pod to other nodes.
    fn rules(&mut self, client: IpAddr) -> String {
        let ip = family(client.into());
        // `goto` sorts before `return`, so a denial wins.
        let mut sets = BTreeMap::<(&str, String), BTreeSet<String>>::new();
        for node_port in &self.world.directory.node_ports {
            let verdict = self
                .obstacle(client, node_port)
                .map_or("return", |_| "goto denied");
            let mut add = |key, element| sets.entry((verdict, key)).or_default().insert(element);
            let port = format!("{} . {}", node_port.port.protocol, node_port.port.number);
            let Some(addresses) = &node_port.addresses else {
                add(String::new(), port);
                continue;
            };
            for address in addresses
                .iter()
                .filter(|node| node.is_ipv4() == client.is_ipv4())
            {
                add(format!("{ip} daddr . "), format!("{address} . {port}"));
            }
        }

        let mut text = String::new();
        for ((verdict, key), elements) in sets {
            writeln!(
                text,
                "{key}meta l4proto . th dport {{ {} }} {verdict}",
                join(elements, ", ")
            );
        }

        let (first, last) = NODE_PORT_RANGE.into_inner();
        writeln!(
            text,
            "meta l4proto {{ tcp, udp, sctp }} th dport {first}-{last} goto denied"
        );
        text
    }
}

/// Returns whether a rule is an explicit `Deny`, as opposed to the default denial of a
/// NetworkPolicy.
fn is_deny(rule: &Rule) -> bool {
    rule.action == PolicyAction::Deny && rule.tier != Tier::Isolation
}

fn is_in_range(port: Port) -> bool {
    has_ports(port.protocol) && NODE_PORT_RANGE.contains(&port.number)
}

/// Writes the chains of an `inet` table, unless no policy exists.
pub fn write(content: &mut TableContent, world: &World, bridge: &str) {
    if world.policies().next().is_none() {
        return;
    }

    let pods: Vec<_> = world
        .ports
        .values()
        .flat_map(|port| &port.addresses)
        .copied()
        .collect();
    own_node(content, &pods, bridge);
    other_nodes(content, world, &pods);
    ipvs::write(content, world, bridge);
}

/// Writes the chain that preserves the source address of connections that this node translates for
/// its own pods. Masquerading is unnecessary because their replies cross this node's bridge anyway,
/// unless a pod connects to itself.
///
/// The first chain that translates wins; those of kube-proxy and portmap have the priority 100.
/// IPVS doesn't set the status `dnat`, so its connections are recognised by the mark with which
/// kube-proxy asks for masquerading.
fn own_node(content: &mut TableContent, pods: &[IpAddr], bridge: &str) {
    let mut rules = format!(
        r#"oifname != "{bridge}" return
        ct status & dnat == 0 meta mark 0 return
        "#
    );

    for ip in ["ip", "ip6"] {
        let kind = address_type(ip);
        let pods = pods.iter().filter(|pod| family((**pod).into()) == ip);
        let to_itself = pods.clone().map(|pod| format!("{pod} . {pod}"));
        let to_itself = content.set(
            &format!("hairpins_{ip}"),
            &format!("{kind} . {kind}"),
            to_itself,
        );
        let pods = content.set(&format!("pods_{ip}"), kind, pods);

        // Clear kube-proxy's mark too, or the outer tunnel packet would be masqueraded.
        writeln!(
            rules,
            "{ip} saddr {pods} {ip} saddr . {ip} daddr != {to_itself} meta mark set 0 snat {ip} to {ip} saddr"
        );
    }

    content.base_chain("keep_source", ("nat", "postrouting", 90), rules);
}

/// Writes the chains that close ports of other nodes to the pods that a `Deny` rule restricts.
fn other_nodes(content: &mut TableContent, world: &World, pods: &[IpAddr]) {
    let mut denials = DenialEvaluator::new(world);
    let mut groups = BTreeMap::<_, Vec<IpAddr>>::new();
    for &pod in pods {
        if denials.restricts(pod) {
            let key = (family(pod.into()), denials.rules(pod));
            groups.entry(key).or_default().push(pod);
        }
    }

    if groups.is_empty() {
        return;
    }

    let mut jumps = BTreeMap::<_, Vec<_>>::new();
    for ((ip, rules), clients) in groups {
        let name = content.name("pods", &rules);
        content.chain(&name, rules);
        let clients = clients.into_iter().map(|pod| (pod, format!("goto {name}")));
        jumps.entry(ip).or_default().extend(clients);
    }

    let mut requests = String::new();
    for (ip, jumps) in jumps {
        let kind = address_type(ip);
        let nodes = world.nodes.keys();
        let others =
            nodes.filter(|node| family((**node).into()) == ip && !world.host.contains(*node));
        let others = content.set(&format!("nodes_{ip}"), kind, others);
        let jumps = content.map(
            &format!("restricted_{ip}"),
            &format!("{kind} : verdict"),
            jumps,
        );
        writeln!(requests, "{ip} daddr {others} {ip} saddr vmap {jumps}");
    }
    content.chain("requests", requests);

    let denied = "ct state established meta l4proto tcp reject with tcp reset\ncounter drop";
    content.chain("denied", denied);

    // Replies are not checked, because those to masqueraded clients can go to any port of a node.
    // IPVS sends the packets that it has translated as if they were the host's own.
    let select =
        "ct direction original goto requests\ntcp flags & (syn | ack) == syn goto requests";
    for hook in ["forward", "output"] {
        content.base_chain(hook, ("filter", hook, 10), select);
    }
}
