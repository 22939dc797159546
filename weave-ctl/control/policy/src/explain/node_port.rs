//! Explains connections to Kubernetes NodePorts and host ports (control.md 6.6).
//!
//! `follow` traces a connection through kube-proxy's translation, and returns a
//! `ServiceTranslation` with its backends and the verdicts along the way.

use std::net::IpAddr;

use weave_api_types::v1::policy::Side;
use weave_common::policy::Verdict;

use super::{Ruling, explain_remote, name_of};
use crate::Direction;
use crate::kubernetes::directory::{Node, NodePort};
use crate::kubernetes::node_ports::{DenialEvaluator, NodePortObstacle};
use crate::rules::RuleSet;
use crate::workload::Port;
use crate::world::{RemoteEnd, ServiceFrontend, World};

const NO_LOCAL_BACKEND: &str = "blocked, because the Service has internalTrafficPolicy: Local, and no ready endpoint on its node";

const NO_BACKEND_THERE: &str = "blocked, because the Service has externalTrafficPolicy: Local, and no ready endpoint on that node";

const UNKNOWN_BACKENDS: &str = "blocked, because a Deny rule applies to it, and the pods behind this port of another node are unknown";

/// How kube-proxy or portmap translates a connection.
pub(super) struct ServiceTranslation {
    /// Backends to which the client's own node translates the connection.
    pub(super) backends: Option<Vec<(IpAddr, Port)>>,
    /// Verdicts for the part of the connection that another node forwards.
    pub(super) sides: Vec<Side>,
}

/// Follows a connection to its backends.
pub(super) fn follow(
    world: &World,
    source: IpAddr,
    destination: IpAddr,
    port: Port,
) -> ServiceTranslation {
    let node_port = world.directory.node_ports_at(destination, port).next();
    let backends = match (node_port, world.services.get(&(destination, port))) {
        (Some(_), _) if other_node(world, source, destination).is_some() => None,
        (Some(node_port), _) => Some(backends(node_port, source)).filter(|all| !all.is_empty()),
        // Every node translates the `externalIPs` of a Service, even those that are another node's.
        (None, Some(service)) => Some(usable_backends(world, service, source)),
        (None, None) => None,
    };

    // A backend may itself be a port of another node.
    let targets = backends
        .clone()
        .unwrap_or_else(|| vec![(destination, port)]);
    let mut sides: Vec<_> = targets
        .iter()
        .flat_map(|&(target, port)| at_other_node(world, source, target, port))
        .collect();
    if targets.is_empty() {
        sides.push(blocked(
            world,
            [source, destination],
            port,
            NO_LOCAL_BACKEND,
        ));
    }

    ServiceTranslation { backends, sides }
}

fn usable_backends(
    world: &World,
    service: &ServiceFrontend,
    source: IpAddr,
) -> Vec<(IpAddr, Port)> {
    let mut all = service.backends.clone();
    if service.is_node_local
        && let Some(home) = node_of(world, source)
    {
        all.retain(|(server, _)| node_of(world, *server).is_none_or(|node| node.name == home.name));
    }
    all
}

/// Returns the node that has the address `destination`, unless `source` is on it.
fn other_node(world: &World, source: IpAddr, destination: IpAddr) -> Option<&Node> {
    let (node, _) = world.directory.node(destination)?;
    node_of(world, source)
        .is_none_or(|home| home.name != node.name)
        .then_some(node)
}

/// Returns the verdicts for a connection that another node forwards. The list is empty if the
/// destination is not another node.
fn at_other_node(world: &World, source: IpAddr, destination: IpAddr, port: Port) -> Vec<Side> {
    let Some(node) = other_node(world, source, destination) else {
        return Vec::new();
    };

    let node_port = world.directory.node_ports_at(destination, port).next();
    match (
        DenialEvaluator::new(world).obstacle_at(source, destination, port),
        node_port,
    ) {
        (Some(NodePortObstacle::Denied(direction, server, port)), _) => {
            evaluate_side(world, direction, [source, server], port)
                .into_iter()
                .collect()
        }
        (Some(NodePortObstacle::UnknownBackends), _) => {
            vec![blocked(
                world,
                [source, destination],
                port,
                UNKNOWN_BACKENDS,
            )]
        }
        (None, Some(node_port)) => arrivals(world, [source, destination], node, node_port),
        (None, None) => Vec::new(),
    }
}

/// Returns the client's side of a connection that no single rule denies.
fn blocked(world: &World, ends: [IpAddr; 2], port: Port, reason: &str) -> Side {
    let ruling = Ruling {
        action: Verdict::DENY,
        reason: reason.to_owned(),
        near_miss: None,
    };
    side(world, Direction::Egress, ends, port, ruling)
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
    node_port
        .backends
        .iter()
        .filter(|backend| backend.is_ipv4() == source.is_ipv4())
        .map(|backend| {
            let port = Port {
                number: backend.port(),
                ..node_port.port
            };
            (backend.ip(), port)
        })
        .collect()
}

/// Returns the ingress verdicts of the backends for a connection through `node`, based on the
/// source address that they see after masquerading.
fn arrivals(
    world: &World,
    [source, destination]: [IpAddr; 2],
    node: &Node,
    node_port: &NodePort,
) -> Vec<Side> {
    let masks: &[IpAddr] = match node_of(world, source) {
        _ if !node_port.is_local => &node.bridge,
        // The client's node masquerades packets that leave the pod network.
        Some(home) if !node.bridge.contains(&destination) => &home.internal,
        _ => &[],
    };
    let mask = masks.iter().find(|mask| mask.is_ipv4() == source.is_ipv4());
    let seen = *mask.unwrap_or(&source);

    let mut backends = backends(node_port, source);
    if node_port.is_local {
        let all_elsewhere = backends.iter().all(|(server, _)| {
            world
                .directory
                .placement
                .get(server)
                .is_some_and(|name| *name != node.name)
        });
        // Without a backend on that node the connection is blocked, unless it arrives with a pod's
        // address, which kube-proxy exempts.
        if mask.is_some() && all_elsewhere {
            return vec![blocked(
                world,
                [source, destination],
                node_port.port,
                NO_BACKEND_THERE,
            )];
        }
        backends.retain(|(server, _)| world.directory.placement.get(server) == Some(&node.name));
    }

    backends
        .into_iter()
        .filter_map(|(server, port)| evaluate_side(world, Direction::Ingress, [seen, server], port))
        .collect()
}

/// Returns the verdict of the client's egress rules or of the server's ingress rules; `None` if
/// that end is no pod.
fn evaluate_side(
    world: &World,
    direction: Direction,
    [client, server]: [IpAddr; 2],
    port: Port,
) -> Option<Side> {
    let [own, other] = match direction {
        Direction::Egress => [client, server],
        Direction::Ingress => [server, client],
    };
    let set = RuleSet::new(world, world.workload(own)?, direction);
    // A masqueraded client has the host's address, but must not get the host's exemption from the
    // rules.
    let remote = RemoteEnd {
        is_host: false,
        ..world.remote(other)
    };

    let ruling = explain_remote(&set, &remote, port);
    Some(side(world, direction, [own, other], port, ruling))
}

fn side(
    world: &World,
    direction: Direction,
    [own, other]: [IpAddr; 2],
    port: Port,
    ruling: Ruling,
) -> Side {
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
