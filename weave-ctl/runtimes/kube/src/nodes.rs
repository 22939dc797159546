//! Kubernetes nodes, reduced to what the network needs.
//!
//! `ClusterNodes` is kept current from a watch. It tells the daemon which addresses to connect to,
//! and which peers to admit.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::Value;
use weave_node::{NodeIdentity, NodeList};
use weave_policy::kubernetes::{BRIDGE_ANNOTATION, WatchChange};
use weave_types::address::IpNetwork;

use crate::api::metadata;

/// Annotation in which each node publishes its peer name and its key.
pub(crate) const IDENTITY_ANNOTATION: &str = "weave.works/identity";
/// Reason with which weave and Weave Net report the network of a node as available.
pub(crate) const WEAVE_IS_UP: &str = "WeaveIsUp";

/// Nodes by name.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterNodes(BTreeMap<String, NodeSummary>);

#[derive(Debug, Clone)]
struct NodeSummary {
    /// Address of the node's daemon; `None` if the node has no address yet, or cannot run weave.
    address: Option<IpAddr>,
    /// Bridge addresses from the node's annotation; `None` unless its condition
    /// `NetworkUnavailable` is false.
    network: Option<String>,
    identity: Option<NodeIdentity>,
    /// All addresses of the node if it runs Weave Net, which publishes no key and is admitted by
    /// address. Empty otherwise.
    keyless: Vec<IpAddr>,
}

impl ClusterNodes {
    pub(crate) fn new(objects: &[Value]) -> Self {
        Self(objects.iter().map(parse).collect())
    }

    pub(crate) fn apply(&mut self, change: WatchChange) {
        match change {
            WatchChange::ReplaceAll(objects) => *self = Self::new(&objects),
            WatchChange::Upsert(object) => self.0.extend([parse(&object)]),
            WatchChange::Delete(object) => drop(self.0.remove(metadata(&object, "name"))),
        }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(crate) fn network(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.network.as_deref()
    }

    pub(crate) fn identity(&self, name: &str) -> Option<NodeIdentity> {
        self.0.get(name)?.identity
    }

    /// Returns the peers to admit: all nodes, plus the `external` peers that are not nodes.
    pub(crate) fn members(&self, external: &[IpNetwork]) -> NodeList {
        let keyless = self
            .0
            .values()
            .flat_map(|node| &node.keyless)
            .map(|address| IpNetwork::from(*address));

        NodeList {
            identities: self.0.values().filter_map(|node| node.identity).collect(),
            keyless: keyless.chain(external.iter().copied()).collect(),
        }
    }

    /// Returns the addresses of all nodes, except the address of the node `own`. Addresses are
    /// compared instead of names, because the Node object of a deleted machine may still have the
    /// same address.
    pub(crate) fn peers_of(&self, own: &str) -> Vec<String> {
        let own = self.0.get(own).and_then(|node| node.address);

        self.0
            .values()
            .filter_map(|node| node.address)
            .filter(|address| Some(*address) != own)
            .map(|address| address.to_string())
            .collect()
    }
}

/// Returns the items with the type `kind` from the array `list` in a node's status.
fn status_items<'a>(
    object: &'a Value,
    list: &'static str,
    kind: &'static str,
) -> impl Iterator<Item = &'a Value> {
    object["status"][list]
        .as_array()
        .into_iter()
        .flatten()
        .filter(move |item| item["type"] == kind)
}

fn addresses(object: &Value, kind: &'static str) -> impl Iterator<Item = IpAddr> {
    status_items(object, "addresses", kind)
        .filter_map(|item| item["address"].as_str()?.parse::<IpAddr>().ok())
}

/// Returns a node's first address of one type. IPv4 is preferred, because Weave Net peers do not
/// support IPv6.
fn preferred_address(object: &Value, kind: &'static str) -> Option<IpAddr> {
    addresses(object, kind).min_by_key(IpAddr::is_ipv6)
}

fn parse(object: &Value) -> (String, NodeSummary) {
    let is_windows = object["metadata"]["labels"]["kubernetes.io/os"] == "windows";
    let is_available = status_items(object, "conditions", "NetworkUnavailable")
        .any(|item| item["status"] == "False");
    let bridge = object["metadata"]["annotations"][BRIDGE_ANNOTATION].as_str();
    let identity = object["metadata"]["annotations"][IDENTITY_ANNOTATION].as_str();

    // A node without a key is admitted by its address alone, so only allow that for nodes that have
    // run a peer.
    let has_peer = status_items(object, "conditions", "NetworkUnavailable")
        .any(|item| item["reason"] == WEAVE_IS_UP);

    let node = NodeSummary {
        identity: identity.and_then(NodeIdentity::parse),
        keyless: if has_peer && identity.is_none() {
            addresses(object, "InternalIP")
                .chain(addresses(object, "ExternalIP"))
                .collect()
        } else {
            Vec::new()
        },
        address: if is_windows {
            None
        } else {
            preferred_address(object, "InternalIP")
                .or_else(|| preferred_address(object, "ExternalIP"))
        },
        network: if is_available {
            bridge.map(str::to_owned)
        } else {
            None
        },
    };

    (metadata(object, "name").to_owned(), node)
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, addresses: &[(&str, &str)]) -> Value {
        let addresses = addresses
            .iter()
            .map(|(kind, address)| json!({"type": kind, "address": address}));
        json!({"metadata": {"name": name}, "status": {"addresses": addresses.collect::<Value>()}})
    }

    /// Returns the node `nN` with the address 192.0.2.N.
    fn numbered_node(n: u8) -> Value {
        node(&format!("n{n}"), &[("InternalIP", &format!("192.0.2.{n}"))])
    }

    /// Returns the nodes `nN` with the addresses 192.0.2.N.
    pub(crate) fn nodes(numbers: &[u8]) -> ClusterNodes {
        let objects: Vec<Value> = numbers.iter().copied().map(numbered_node).collect();
        ClusterNodes::new(&objects)
    }

    #[test]
    fn only_nodes_with_weave_net_are_recognised_by_their_address() {
        let identity = format!("02:00:00:00:00:01 {}", "ab".repeat(32));
        let mut objects = [1, 2, 3].map(numbered_node);
        for object in &mut objects[..2] {
            object["status"]["conditions"] =
                json!([{"type": "NetworkUnavailable", "reason": WEAVE_IS_UP}]);
        }
        objects[0]["metadata"]["annotations"] = json!({IDENTITY_ANNOTATION: identity});

        let members = ClusterNodes::new(&objects).members(&[]);

        assert!(
            members
                .identities
                .iter()
                .map(ToString::to_string)
                .eq([identity])
        );
        assert!(
            members
                .keyless
                .iter()
                .map(ToString::to_string)
                .eq(["192.0.2.2/32"])
        );
    }

    #[test]
    fn each_other_node_has_at_most_one_peer_address() {
        let (internal, external) = ("InternalIP", "ExternalIP");
        let nodes = ClusterNodes::new(&[
            node("own", &[(internal, "10.0.0.1")]),
            node("replaced", &[(internal, "10.0.0.1")]),
            node(
                "a",
                &[
                    (external, "192.0.2.2"),
                    (internal, "fd00::2"),
                    (internal, "10.0.0.2"),
                ],
            ),
            node("b", &[("Hostname", "b"), (external, "192.0.2.3")]),
            node("c", &[(internal, "fd00::4")]),
            json!({"metadata": {"name": "new"}}),
        ]);

        assert_eq!(nodes.peers_of("own"), ["10.0.0.2", "192.0.2.3", "fd00::4"]);
        assert!(nodes.contains("new"));
    }
}
