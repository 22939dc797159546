//! Kubernetes nodes, reduced to what the network needs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::Value;
use weave_policy::kubernetes::{BRIDGE_ANNOTATION, Change};

use crate::api::metadata;

/// Nodes by name.
#[derive(Debug, Default)]
pub(crate) struct Nodes(BTreeMap<String, Node>);

#[derive(Debug)]
struct Node {
    /// Address of the node's daemon; `None` if the node has no address yet, or cannot run weave.
    address: Option<IpAddr>,
    /// Addresses of its bridge as it has recorded them; `None` unless the condition `NetworkUnavailable` is false.
    network: Option<String>,
}

impl Nodes {
    pub(crate) fn new(objects: &[Value]) -> Self {
        Self(objects.iter().map(parse).collect())
    }

    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::ReplaceAll(objects) => *self = Self::new(&objects),
            Change::Upsert(object) => self.0.extend([parse(&object)]),
            Change::Delete(object) => drop(self.0.remove(metadata(&object, "name"))),
        }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(crate) fn network(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.network.as_deref()
    }

    /// Returns the addresses of all nodes, except the address of the node `own`. Addresses are compared instead of
    /// names, because the Node object of a deleted machine may still have the same address.
    pub(crate) fn peers_of(&self, own: &str) -> Vec<String> {
        let own = self.0.get(own).and_then(|node| node.address);
        let addresses = self.0.values().filter_map(|node| node.address);
        let others = addresses.filter(|address| Some(*address) != own);
        others.map(|address| address.to_string()).collect()
    }
}

fn parse(object: &Value) -> (String, Node) {
    let items = |list: &str, kind: &'static str| {
        let all = object["status"][list].as_array().into_iter().flatten();
        all.filter(move |item| item["type"] == kind)
    };
    // IPv4 is preferred, because Weave Net peers do not support IPv6.
    let address = |kind| {
        let all = items("addresses", kind).filter_map(|item| item["address"].as_str()?.parse().ok());
        all.min_by_key(IpAddr::is_ipv6)
    };
    let is_windows = object["metadata"]["labels"]["kubernetes.io/os"] == "windows";
    let is_available = items("conditions", "NetworkUnavailable").any(|item| item["status"] == "False");
    let bridge = object["metadata"]["annotations"][BRIDGE_ANNOTATION].as_str();
    let node = Node {
        address: if is_windows {
            None
        } else {
            address("InternalIP").or_else(|| address("ExternalIP"))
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

    /// Returns the nodes `nN` with the addresses 192.0.2.N.
    pub(crate) fn nodes(numbers: &[u8]) -> Nodes {
        let one = |n| node(&format!("n{n}"), &[("InternalIP", &format!("192.0.2.{n}"))]);
        Nodes::new(&numbers.iter().map(one).collect::<Vec<_>>())
    }

    #[test]
    fn each_other_node_has_at_most_one_peer_address() {
        let (internal, external) = ("InternalIP", "ExternalIP");
        let nodes = Nodes::new(&[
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
