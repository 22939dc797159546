//! Connections to the NodePorts and host ports of Kubernetes (control.md 6.6).

use std::net::IpAddr;

use weave_api_types::v1::policy::Side;
use weave_common::policy::Verdict;

use super::{Ruling, explain_remote, name_of};
use crate::Direction;
use crate::kubernetes::directory::{Node, NodePort};
use crate::kubernetes::node_ports::{Denials, Obstacle};
use crate::rules::RuleSet;
use crate::workload::Port;
use crate::world::{Remote, World};

const UNKNOWN_BACKENDS: &str =
    "blocked, because a Deny rule applies to it, and the pods behind this port of another node are unknown";

/// Way of a connection through kube-proxy or portmap.
pub(super) struct Translation {
    /// Destinations to which the client's own node translates it.
    pub(super) backends: Option<Vec<(IpAddr, Port)>>,
    /// Verdicts on what another node passes on.
    pub(super) sides: Vec<Side>,
}

/// Follows a connection to its backends.
pub(super) fn follow(world: &World, source: IpAddr, destination: IpAddr, port: Port) -> Translation {
    let directory = &world.directory;
    let node_port = directory.node_ports_at(destination, port).next();
    let service = world.services.get(&(destination, port));
    let home = node_of(world, source);
    let is_other = |node: &&Node| home.is_none_or(|home| home.name != node.name);
    let other = directory.node(destination).map(|(node, _)| node).filter(is_other);
    // Every node translates the `externalIPs` of a Service, even those that are another node's.
    let Some(node) = other.filter(|_| node_port.is_some() || service.is_none()) else {
        let own = node_port
            .map(|one| backends(one, source))
            .filter(|all| !all.is_empty());
        return Translation {
            backends: own.or_else(|| service.map(|one| one.backends.clone())),
            sides: Vec::new(),
        };
    };
    let sides = match (
        Denials::new(world).obstacle_at(source, destination, port),
        node_port,
    ) {
        (Some(Obstacle::Denied(direction, server, port)), _) => {
            Vec::from_iter(judge(world, direction, [source, server], port))
        }
        (Some(Obstacle::UnknownBackends), _) => {
            let ruling = Ruling {
                action: Verdict::DENY,
                reason: UNKNOWN_BACKENDS.to_owned(),
                near_miss: None,
            };
            vec![side(
                world,
                Direction::Egress,
                [source, destination],
                port,
                ruling,
            )]
        }
        (None, Some(node_port)) => arrivals(world, [source, destination], node, node_port),
        (None, None) => Vec::new(),
    };
    Translation {
        backends: None,
        sides,
    }
}

/// Returns the node that has an address, or that runs the pod with it.
fn node_of(world: &World, address: IpAddr) -> Option<&Node> {
    let directory = &world.directory;
    match directory.placement.get(&address) {
        Some(name) => directory.nodes.iter().find(|node| node.name == *name),
        None => directory.node(address).map(|(node, _)| node),
    }
}

fn backends(node_port: &NodePort, source: IpAddr) -> Vec<(IpAddr, Port)> {
    let usable = node_port
        .backends
        .iter()
        .filter(|one| one.is_ipv4() == source.is_ipv4());
    let with = |number| Port {
        number,
        ..node_port.port
    };
    usable.map(|one| (one.ip(), with(one.port()))).collect()
}

/// Returns the verdicts of the backends on the address with which a client of `node` arrives.
fn arrivals(
    world: &World,
    [source, destination]: [IpAddr; 2],
    node: &Node,
    node_port: &NodePort,
) -> Vec<Side> {
    let masks: &[IpAddr] = match node_of(world, source) {
        _ if !node_port.is_local => &node.bridge,
        // The client's node masquerades what leaves the network of the pods.
        Some(home) if !node.bridge.contains(&destination) => &home.internal,
        _ => &[],
    };
    let mask = masks.iter().find(|mask| mask.is_ipv4() == source.is_ipv4());
    let seen = *mask.unwrap_or(&source);
    let mut backends = backends(node_port, source);
    if node_port.is_local {
        backends.retain(|(server, _)| world.directory.placement.get(server) == Some(&node.name));
    }
    let verdict = |(server, port)| judge(world, Direction::Ingress, [seen, server], port);
    backends.into_iter().filter_map(verdict).collect()
}

/// Returns the verdict of the client's egress rules or of the server's ingress rules; `None` if that end is no pod.
fn judge(world: &World, direction: Direction, [client, server]: [IpAddr; 2], port: Port) -> Option<Side> {
    let [own, other] = match direction {
        Direction::Egress => [client, server],
        Direction::Ingress => [server, client],
    };
    let set = RuleSet::new(world, world.workload(own)?, direction);
    // A masqueraded client has the host's address, but not its rights.
    let remote = Remote {
        is_host: false,
        ..world.remote(other)
    };
    let ruling = explain_remote(&set, &remote, port);
    Some(side(world, direction, [own, other], port, ruling))
}

fn side(world: &World, direction: Direction, [own, other]: [IpAddr; 2], port: Port, ruling: Ruling) -> Side {
    let peer = match world.directory.node(other) {
        Some((node, _)) => format!("node {} ({other})", node.name),
        None => name_of(world, other),
    };
    Side {
        name: name_of(world, own),
        is_egress: direction == Direction::Egress,
        is_container: true,
        is_remote: world.port_of(own).is_none(),
        translated_peer: Some(format!("{peer} {port}")),
        denied: ruling.action == Verdict::DENY,
        is_overruled: false,
        reason: ruling.reason,
        near_miss: ruling.near_miss,
    }
}
