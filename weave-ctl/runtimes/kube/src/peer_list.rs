//! List of the peers that share the IPAM ring, with their nodes, and locks for the removal of
//! peers. Both are annotations of one ConfigMap, in Weave Net's format, so that a mixed cluster has
//! one list (control.md 5.6).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::nodes::ClusterNodes;

/// Name of the ConfigMap.
pub(crate) const CONFIG_MAP: &str = "weave-net";
/// Prefix of the annotations. A lock is an annotation whose key names the peer being removed, and
/// whose value names the peer that is removing it.
const PREFIX: &str = "kube-peers.weave.works/";
/// Annotation with the list.
pub(crate) const PEERS: &str = "kube-peers.weave.works/peers";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerListEntry {
    #[serde(rename = "PeerName")]
    pub(crate) peer: String,
    /// Name of the node; empty if the peer was separated from its node
    /// ([`PeerList::make_orphans`]), for example because the node has started again without the
    /// peer's data.
    #[serde(rename = "NodeName")]
    pub(crate) node: String,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PeerList {
    /// ConfigMap as it was read, with its resource version.
    object: Value,
    annotations: BTreeMap<String, String>,
    entries: Vec<PeerListEntry>,
    /// Whether the list was malformed, so that a missing node proves nothing.
    pub(crate) is_damaged: bool,
}

impl PeerList {
    /// Parses the ConfigMap. A missing or malformed list counts as empty: running peers add
    /// themselves again.
    pub(crate) fn new(config_map: Option<Value>) -> Self {
        let object = config_map
            .filter(|object| object["metadata"].is_object())
            .unwrap_or_else(|| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}}));

        let annotations: Option<BTreeMap<String, String>> =
            Deserialize::deserialize(&object["metadata"]["annotations"]).ok();
        let annotations = annotations.unwrap_or_default();

        let entries = annotations.get(PEERS).map(|text| {
            let list: Value = text.parse()?;
            Option::<Vec<PeerListEntry>>::deserialize(&list["Peers"])
        });
        Self {
            is_damaged: matches!(entries, Some(Err(_))),
            entries: match entries {
                Some(Ok(Some(entries))) => entries,
                _ => Vec::new(),
            },
            annotations,
            object,
        }
    }

    /// Returns the ConfigMap with all changes.
    pub(crate) fn config_map(&self) -> Value {
        let mut object = self.object.clone();
        let annotations = &mut object["metadata"]["annotations"];
        *annotations = json!(self.annotations);
        annotations[PEERS] = json!({"Peers": self.entries}).to_string().into();
        object
    }

    /// Returns whether no peer has ever been listed.
    pub(crate) fn is_new(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn has_node(&self, node: &str) -> bool {
        self.entries.iter().any(|entry| entry.node == node)
    }

    /// Returns the peers whose node exists.
    pub(crate) fn members<'a>(
        &'a self,
        nodes: &'a ClusterNodes,
    ) -> impl Iterator<Item = &'a PeerListEntry> {
        self.entries
            .iter()
            .filter(|entry| nodes.contains(&entry.node))
    }

    /// Returns the peers whose node does not exist.
    pub(crate) fn orphans<'a>(
        &'a self,
        nodes: &'a ClusterNodes,
    ) -> impl Iterator<Item = &'a PeerListEntry> {
        self.entries
            .iter()
            .filter(|entry| !nodes.contains(&entry.node))
    }

    /// Adds a peer as the only peer of its node. Earlier peers of that node become orphans, and any
    /// lock on the new peer is removed. Returns whether the list has changed.
    pub(crate) fn register(&mut self, own: &PeerListEntry) -> bool {
        let related = self
            .entries
            .iter()
            .filter(|entry| entry.peer == own.peer || entry.node == own.node);
        if related.eq([own]) {
            return false;
        }

        self.entries.retain(|entry| entry.peer != own.peer);
        self.annotations.remove(&lock_name(&own.peer));
        self.make_orphans(|node| node == own.node);
        self.entries.push(own.clone());

        true
    }

    /// Separates peers from the selected nodes, so that their addresses are reclaimed even if the
    /// nodes exist.
    pub(crate) fn make_orphans(&mut self, is_selected: impl Fn(&str) -> bool) {
        for entry in self
            .entries
            .iter_mut()
            .filter(|entry| is_selected(&entry.node))
        {
            entry.node.clear();
        }
    }

    /// Returns a peer whose addresses the peer `own` may take over: it has no node, is unreachable,
    /// and is not locked by another member. `reachable` contains the peers in the topology,
    /// including `own`.
    pub(crate) fn reclaimable(
        &self,
        own: &str,
        nodes: &ClusterNodes,
        reachable: &BTreeSet<String>,
    ) -> Option<PeerListEntry> {
        let members: BTreeSet<&String> = self.members(nodes).map(|entry| &entry.peer).collect();

        // Require a majority, because a peer in a minority partition may have an outdated ring.
        let reachable_members = members
            .iter()
            .filter(|peer| reachable.contains(**peer))
            .count();
        if 2 * reachable_members <= members.len() {
            return None;
        }

        self.orphans(nodes)
            .find(|entry| {
                // A lock is ignored if its holder is no longer a member of the cluster.
                let holder = self.annotations.get(&lock_name(&entry.peer));
                !reachable.contains(&entry.peer)
                    && holder.is_none_or(|holder| holder == own || !members.contains(holder))
            })
            .cloned()
    }

    pub(crate) fn lock(&mut self, peer: &str, holder: &str) {
        self.annotations.insert(lock_name(peer), holder.to_owned());
    }

    /// Removes a peer, the lock on it, and the locks that it holds.
    pub(crate) fn remove(&mut self, peer: &str) {
        self.entries.retain(|entry| entry.peer != peer);
        self.annotations.remove(&lock_name(peer));
        self.annotations
            .retain(|name, holder| !name.starts_with(PREFIX) || holder != peer);
    }
}

fn lock_name(peer: &str) -> String {
    format!("{PREFIX}{}", peer.replace(':', "_"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::nodes::tests::nodes;

    fn entry(peer: u8, node: u8) -> PeerListEntry {
        PeerListEntry {
            peer: format!("p:{peer}"),
            node: format!("n{node}"),
        }
    }

    /// Returns a list with the peers `p:N` on the nodes `nN`.
    pub(crate) fn list(numbers: &[u8]) -> PeerList {
        let mut list = PeerList::new(None);
        list.entries = numbers.iter().map(|n| entry(*n, *n)).collect();
        list
    }

    fn reclaimable(list: &PeerList, existing: &[u8], reachable: &[u8]) -> Option<String> {
        let reachable = reachable.iter().map(|n| format!("p:{n}")).collect();
        Some(list.reclaimable("p:1", &nodes(existing), &reachable)?.peer)
    }

    #[test]
    fn only_a_majority_reclaims_and_only_from_unreachable_peers_without_a_node() {
        let list = list(&[1, 2, 3]);
        assert_eq!(reclaimable(&list, &[1, 2], &[1, 2]).as_deref(), Some("p:3"));
        assert_eq!(reclaimable(&list, &[1, 2, 3], &[1, 2]), None);
        assert_eq!(reclaimable(&list, &[1, 2], &[1, 2, 3]), None);
        assert_eq!(reclaimable(&list, &[1, 2], &[1]), None);
        assert_eq!(reclaimable(&list, &[], &[1]), None);
    }

    #[test]
    fn a_lock_counts_while_the_node_of_its_holder_exists() {
        let mut list = list(&[1, 2, 3]);
        list.lock("p:3", "p:2");
        list.lock("p:2", "p:3");

        assert_eq!(reclaimable(&list, &[1, 2], &[1, 2]), None);
        assert_eq!(reclaimable(&list, &[1], &[1]).as_deref(), Some("p:2"));

        list.remove("p:2");
        assert!(list.annotations.is_empty());
    }

    #[test]
    fn a_new_peer_replaces_the_earlier_one_of_its_node() {
        let mut list = list(&[1, 2]);
        assert!(list.register(&entry(9, 2)) && !list.register(&entry(9, 2)));
        assert_eq!(reclaimable(&list, &[1, 2], &[1, 9]).as_deref(), Some("p:2"));
    }

    #[test]
    fn annotations_have_the_format_of_weave_net() {
        let text = r#"{"Peers":[{"PeerName":"p:1","NodeName":"n1"}]}"#;
        let mut list = PeerList::new(Some(
            json!({"metadata": {"annotations": {PEERS: text, "other": "x"}}}),
        ));
        list.lock("0a:1b", "p:1");

        let written = list.config_map();
        assert_eq!(
            written["metadata"]["annotations"]["kube-peers.weave.works/0a_1b"],
            "p:1"
        );
        assert_eq!(written["metadata"]["annotations"]["other"], "x");
        assert_eq!(PeerList::new(Some(written)).entries, [entry(1, 1)]);
    }
}
