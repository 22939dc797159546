//! Membership of a Kubernetes node: only the peers on the [`NodeList`] are admitted (control.md
//! 5.6).
//!
//! # States
//! A node has *no list* until the API server has sent the first one, and keeps the latest across
//! restarts. Without a list it admits nobody, unless the cluster has no password or the node
//! already has IPAM data, as after an upgrade from Weave Net.
//!
//! # Invariants
//! - Each neighbour is allowed by the latest list.
//! - No name on the list is excluded from the topology.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_membership::nodes::{FEATURE, NodeIdentity, NodeList};
use weave_membership::roster::{PublicKey, SecretKey};
use weave_mesh::ConnId;
use weave_mesh::core::{self as mesh, CompletedHandshake};
use weave_types::connection::ConnectionError;
use weave_types::name::PeerName;

use super::Node;
use crate::{InvalidValue, SavedNodeState, Time};

/// Key of the state in the store.
const KEY: &str = "kubernetes-nodes";
/// Maximum number of deleted peers that are kept out of the topology.
const MAX_DELETED: usize = 1024;

/// State that outlives the daemon.
#[derive(Serialize, Deserialize)]
struct PersistedNodeList {
    /// Peer name to which the key belongs.
    name: PeerName,
    key: SecretKey,
    list: Option<NodeList>,
    /// Names of deleted peers, the latest first. They are excluded from the topology, because
    /// neighbours that have not learned of the deletion still report them.
    deleted: VecDeque<PeerName>,
}

/// Other end of a connection.
struct ConnectedNode {
    name: PeerName,
    address: IpAddr,
    /// Key that it has proved.
    key: Option<PublicKey>,
}

/// Peers of a Kubernetes cluster, as one node knows them.
pub(super) struct KubernetesNodes {
    state: PersistedNodeList,
    /// Whether the cluster has a password. Without one, peers cannot prove their keys, so only
    /// names are checked.
    has_password: bool,
    /// Whether all peers are admitted while there is no list.
    is_open_at_first: bool,
    neighbours: BTreeMap<ConnId, ConnectedNode>,
}

impl KubernetesNodes {
    /// Restores the state. `spare` becomes the key of a new node, and of a clone that has taken
    /// another name.
    pub(super) fn restore(
        saved: &SavedNodeState,
        name: PeerName,
        spare: SecretKey,
        has_password: bool,
    ) -> Result<Self, InvalidValue> {
        let mut state = saved
            .prefixed(KEY)?
            .remove("")
            .unwrap_or_else(|| PersistedNodeList {
                name,
                key: spare.clone(),
                list: None,
                deleted: VecDeque::new(),
            });

        if state.name != name {
            state.name = name;
            state.key = spare;
        }

        Ok(Self {
            state,
            has_password,
            is_open_at_first: !has_password || saved.addresses.is_some(),
            neighbours: BTreeMap::new(),
        })
    }

    pub(super) fn key(&self) -> &SecretKey {
        &self.state.key
    }

    pub(super) fn list(&self) -> Option<Arc<NodeList>> {
        self.state.list.clone().map(Arc::new)
    }

    pub(super) fn remove(&mut self, conn: ConnId) {
        self.neighbours.remove(&conn);
    }

    /// Returns the reason to refuse `peer`; `None` if it is allowed.
    fn objection(&self, peer: &ConnectedNode) -> Option<&'static str> {
        let Some(list) = &self.state.list else {
            return (!self.is_open_at_first)
                .then_some("the API server has not listed the nodes yet");
        };

        if list.has_name(peer.name) {
            let is_genuine = !self.has_password || list.has_identity(peer.name, peer.key);
            (!is_genuine).then_some("the peer lacks the key of the Kubernetes node with its name")
        } else {
            (!list.is_keyless(peer.address)).then_some(
                "the peer is not a node of this Kubernetes cluster; other hosts need WEAVE_EXTERNAL_PEERS",
            )
        }
    }

    /// Replaces the list. Returns the names that have lost a key, and the connections to close,
    /// each with the reason.
    fn set_list(&mut self, list: &NodeList) -> (BTreeSet<PeerName>, Vec<(ConnId, &'static str)>) {
        let earlier = self.state.list.replace(list.clone()).unwrap_or_default();
        let gone = earlier.identities.difference(&list.identities);
        let mut evicted: BTreeSet<_> = gone.map(|identity| identity.name).collect();

        let mut unwelcome = Vec::new();
        let mut welcome = BTreeSet::from([self.state.name]);
        for (conn, peer) in &self.neighbours {
            if let Some(why) = self.objection(peer) {
                unwelcome.push((*conn, why));
                evicted.insert(peer.name);
            } else {
                welcome.insert(peer.name);
            }
        }

        let evicted = &evicted - &welcome;
        let deleted = &mut self.state.deleted;
        for name in &evicted {
            deleted.push_front(*name);
        }
        deleted.retain(|name| !list.has_name(*name));
        deleted.truncate(MAX_DELETED);

        (evicted, unwelcome)
    }

    fn update(&self) -> (String, Option<Value>) {
        (KEY.to_owned(), Some(json!(self.state)))
    }
}

impl Node {
    /// Saves the state, and keeps the deleted peers out of the topology.
    pub(super) fn exclude_deleted_nodes(&mut self, time: Time) {
        if let Some(nodes) = &self.nodes {
            self.saving.update([nodes.update()]);
            let deleted = nodes.state.deleted.iter().copied().collect();
            self.gossip.handle(time, mesh::MeshInput::Exclude(deleted));
        }
    }

    /// Adds a connection, unless this is a Kubernetes node and the peer is not on its list.
    pub(super) fn admit_node(
        &mut self,
        time: Time,
        done: &CompletedHandshake,
    ) -> Result<(), &'static str> {
        let Some(nodes) = &mut self.nodes else {
            return Ok(());
        };

        let name = done.features.name;
        let proof = done.features.extra.get(FEATURE);
        let peer = ConnectedNode {
            name,
            address: done.remote.ip(),
            key: proof.and_then(|proof| self.keyring.proved_key(done.conn, proof)),
        };
        if let Some(why) = nodes.objection(&peer) {
            return Err(why);
        }

        nodes.neighbours.insert(done.conn, peer);
        // The peer was deleted earlier but is allowed again, so stop excluding it. This happens
        // when a node goes back to Weave Net, or when a host outside Kubernetes is allowed.
        if nodes.state.deleted.contains(&name) {
            nodes.state.deleted.retain(|deleted| *deleted != name);
            self.exclude_deleted_nodes(time);
        }

        Ok(())
    }

    /// Applies a new node list, and disconnects the peers that are not on it. Returns the identity
    /// that this node must publish on its Node object; `None` outside Kubernetes.
    pub(super) fn set_nodes(&mut self, time: Time, list: &NodeList) -> Option<NodeIdentity> {
        let nodes = self.nodes.as_mut()?;
        let own = NodeIdentity {
            name: nodes.state.name,
            key: nodes.state.key.public(),
        };
        if nodes.state.list.as_ref() == Some(list) {
            return Some(own);
        }

        let (evicted, unwelcome) = nodes.set_list(list);
        for (conn, why) in unwelcome {
            self.close(time, conn, ConnectionError::other(why));
        }

        if !evicted.is_empty() {
            self.paths.distrust_inherited();
        }
        for name in evicted {
            tracing::info!(peer = %name, "disconnecting a peer that is not a node of the cluster any more");
            self.cut_off(time, name);
        }

        self.exclude_deleted_nodes(time);
        self.update_path_credentials();
        Some(own)
    }
}
