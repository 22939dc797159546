//! The node's handling of control connections: admitting them after the handshake, closing them,
//! and updating the peers to dial.
//!
//! A connection reaches the mesh only after the password, the roster and, in Kubernetes, the node
//! list have accepted it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weave_mesh::ConnId;
use weave_mesh::candidates::OwnAddresses;
use weave_mesh::core as mesh;
use weave_mesh::handshake::{DIALECT, Dialect, PeerFeatures};
use weave_mesh::message::MeshMessage;
use weave_types::connection::{ConnectionError, ErrorKind};
use weave_types::socket_address::is_link_local;

use super::Node;
use crate::passwords::REVOKED;
use crate::saving::TargetChange;
use crate::{
    ConnectionCommand, KNOWN_PEERS_KEY, NodeHandshake, PeersToDial, Time, UDP_ADDRESSES_KEY,
};

/// Minimum interval between writes of the addresses of peers: many appear when a cluster starts.
const SAVE_PEERS_INTERVAL: Duration = Duration::from_secs(2);

/// Says which of two hosts with different protocol versions has to be upgraded.
fn version_advice(features: &PeerFeatures) -> String {
    let (key, ours) = DIALECT;
    let theirs: u32 = features
        .extra
        .get(key)
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    let older = if ours.parse().is_ok_and(|ours: u32| ours < theirs) {
        "this host"
    } else {
        "the peer"
    };

    format!(
        "the peer speaks protocol version {theirs}, and this host version {ours}: upgrade weave on {older}"
    )
}

impl Node {
    pub(super) fn on_connected(&mut self, time: Time, handshake: NodeHandshake) {
        let done = handshake.mesh;
        let trust = &mut self.gossip.parts.trust;
        let admitted = if done.features.dialect() == Dialect::Unsupported {
            let advice = version_advice(&done.features);
            Err(ConnectionError::new(ErrorKind::IncompatibleVersion, advice))
        } else if done.is_over_udp && handshake.session.is_none() {
            Err(ConnectionError::other(
                "a connection over UDP must be encrypted",
            ))
        } else if self
            .keyring
            .admit(done.conn, &done.features, handshake.proofs)
        {
            trust
                .admit(done.conn, done.features.name, handshake.key)
                .map_err(ConnectionError::other)
        } else {
            Err(ConnectionError::other(REVOKED))
        };
        let admitted =
            admitted.and_then(|()| self.admit_node(time, &done).map_err(ConnectionError::other));

        if let Err(error) = admitted {
            self.keyring.remove(done.conn);
            self.gossip.parts.trust.remove(done.conn);
            self.connection(ConnectionCommand::Close(done.conn));

            let failed = match done.dialled {
                None => mesh::MeshInput::AcceptFailed {
                    remote: done.remote,
                    error,
                },
                Some(target) if done.is_over_udp => mesh::MeshInput::UdpDialFailed { target },
                Some(target) => mesh::MeshInput::DialFailed {
                    target,
                    error,
                    connected: true,
                },
            };
            return self.gossip.handle(time, failed);
        }

        // Apply roster changes before the mesh sees the connection. The peer may have just
        // presented its own admission, which the mesh needs in order to accept its name.
        self.follow_roster(time);

        // The overlays are not encrypted if both ends trust the network between them (wire.md 2.7).
        let is_trusted = handshake.is_trusted && done.features.trusted && !done.is_over_udp;
        let key = if is_trusted { None } else { handshake.session };
        self.links.add(done.conn, handshake.local, done.remote, key);
        self.gossip
            .handle(time, mesh::MeshInput::HandshakeDone(Box::new(done)));
    }

    /// Closes a connection, and tells the mesh why.
    pub(super) fn close(&mut self, time: Time, conn: ConnId, error: ConnectionError) {
        self.disconnect(conn);
        self.gossip
            .handle(time, mesh::MeshInput::Closed { conn, error });
    }

    pub(super) fn disconnect(&mut self, conn: ConnId) {
        self.keyring.remove(conn);
        self.gossip.parts.trust.remove(conn);
        if let Some(nodes) = &mut self.nodes {
            nodes.remove(conn);
        }
        if self.links.remove(conn) {
            self.connection(ConnectionCommand::Close(conn));
        }
    }

    pub(super) fn prove_password(&mut self, time: Time, conn: ConnId) {
        if let Some(proof) = self.keyring.take_proof(conn) {
            self.gossip.send(time, conn, MeshMessage::Password(proof));
        }
    }

    /// Handles a neighbour's proof of its password or its key. Other messages are left to the mesh.
    pub(super) fn receive_proof(&mut self, conn: ConnId, message: &MeshMessage) {
        if let MeshMessage::Password(proof) = message {
            self.keyring.receive(conn, *proof);
        } else if let MeshMessage::Key(proof) = message
            && let Some(key) = self.keyring.proved_key(conn, proof)
        {
            self.gossip.parts.trust.set_key(conn, key);
        }
    }

    /// Closes connections whose local address has gone. The peers are dialled again from another
    /// address, without waiting for a TCP timeout.
    pub(super) fn on_host_addresses(&mut self, time: Time, addresses: BTreeSet<IpAddr>) {
        let gone: Vec<_> = self
            .links
            .local_addresses()
            .filter(|(_, local)| {
                !addresses.contains(local) && !is_link_local(*local) && !local.is_unspecified()
            })
            .collect();
        for (conn, local) in gone {
            self.close(
                time,
                conn,
                ConnectionError::other(format!("this host no longer has the address {local}")),
            );
        }

        self.gossip.parts.policy.set_host_addresses(addresses);
        self.announce_own_addresses(time);
    }

    /// Tells the mesh the addresses of this host, as the paths know them.
    pub(super) fn announce_own_addresses(&mut self, time: Time) {
        let translated = self.paths.translated_addresses();
        let own = OwnAddresses {
            interfaces: self.paths.own_addresses().to_vec(),
            translated: translated.iter().map(|address| address.ip()).collect(),
        };
        self.gossip.handle(time, mesh::MeshInput::OwnAddresses(own));
    }

    pub(super) fn retarget(&mut self, time: Time, change: TargetChange) {
        match change {
            TargetChange::Forget(peers) => {
                self.gossip.handle(time, mesh::MeshInput::Forget { peers })
            }
            TargetChange::Connect(targets) => {
                let PeersToDial { names, replace, .. } = targets;
                let peers = targets.known;
                self.gossip
                    .handle(time, mesh::MeshInput::Connect { peers, replace });
                self.gossip
                    .handle(time, mesh::MeshInput::ConnectByName { names });
                self.announce_known_peers();
                self.update_claim();
            }
        }
    }

    pub(super) fn announce_known_peers(&mut self) {
        // Include addresses learned through gossip only in an encrypted cluster. Without a password
        // or keys, anybody could announce addresses.
        let addresses = self
            .gossip
            .mesh
            .peer_addresses(self.config.paths.is_encrypted)
            .collect();
        self.connection(ConnectionCommand::KnownPeers(addresses));
    }

    pub(super) fn save_known_peers(&mut self, time: Time) {
        if let Some(addresses) = self.gossip.mesh.take_udp_addresses() {
            self.saving.update([(
                UDP_ADDRESSES_KEY.to_owned(),
                Some(serde_json::json!(addresses)),
            )]);
            self.save_peers_at = time.now + SAVE_PEERS_INTERVAL;
        }

        if let Some(peers) = self.gossip.mesh.take_known_peers() {
            self.saving
                .update([(KNOWN_PEERS_KEY.to_owned(), Some(serde_json::json!(peers)))]);
            self.save_peers_at = time.now + SAVE_PEERS_INTERVAL;
        }
    }
}
