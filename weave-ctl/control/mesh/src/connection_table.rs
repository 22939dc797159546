//! Table of the connections that are part of the mesh, by number and by peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use weave_types::Now;
use weave_types::name::PeerName;

use super::ConnId;
use super::name_claim::PeerNameClaim;
use super::queue::SendQueue;
use super::token_bucket::TokenBucket;

/// Connection that is part of the mesh.
pub(super) struct MeshConnection {
    pub(super) remote: PeerName,
    pub(super) remote_addr: SocketAddr,
    pub(super) remote_uid: u64,
    /// The remote's credentials for keeping its peer name in a name collision. Weave Net sends
    /// none.
    pub(super) claim: Option<PeerNameClaim>,
    /// Start of the connection, in Unix seconds.
    pub(super) since: u64,
    /// Time of the latest message.
    pub(super) last_received: Now,
    /// Time at which another peer with the same name first connected.
    pub(super) contested_at: Option<Now>,
    /// UID of the process whose connection this one has replaced.
    pub(super) replaced_uid: Option<u64>,
    pub(super) outbound: bool,
    pub(super) is_over_udp: bool,
    pub(super) dialled: Option<SocketAddr>,
    pub(super) uid: u64,
    pub(super) established: bool,
    pub(super) added_at: Now,
    /// Time at which this end last offered, or agreed, to close the connection.
    pub(super) released_at: Option<Now>,
    /// True if the remote sent no `Implementation` feature, which means that it runs Weave Net.
    pub(super) is_weave_net: bool,
    /// True if the neighbours exchange single records instead of full states.
    pub(super) reconciles: bool,
    pub(super) heartbeat_at: Now,
    /// Checksum of the remote's records, from its latest heartbeat.
    pub(super) checksum: Option<u64>,
    pub(super) queue: SendQueue,
    /// Rate limit of the messages relayed for the remote.
    pub(super) relays: TokenBucket,
    /// Separate rate limit for relayed unicasts about paths, so that they cannot crowd out other
    /// gossip.
    pub(super) paths_relays: TokenBucket,
}

/// Connections of the mesh, at most one with each peer.
#[derive(Default)]
pub(super) struct ConnectionTable {
    by_id: BTreeMap<ConnId, MeshConnection>,
    by_peer: BTreeMap<PeerName, ConnId>,
    /// Peer whose connection is being admitted: it stays in the topology while an earlier
    /// connection with it is closed.
    pub(super) admitting: Option<PeerName>,
    /// UIDs of the latest established connections that have ended, the newest last.
    pub(super) lost: std::collections::VecDeque<u64>,
}

impl ConnectionTable {
    pub(super) fn insert(&mut self, conn: ConnId, connection: MeshConnection) {
        self.by_peer.insert(connection.remote, conn);
        self.by_id.insert(conn, connection);
    }

    pub(super) fn remove(&mut self, conn: ConnId) -> Option<MeshConnection> {
        let connection = self.by_id.remove(&conn)?;
        self.by_peer.remove(&connection.remote);
        Some(connection)
    }

    pub(super) fn get(&self, conn: ConnId) -> Option<&MeshConnection> {
        self.by_id.get(&conn)
    }

    pub(super) fn get_mut(&mut self, conn: ConnId) -> Option<&mut MeshConnection> {
        self.by_id.get_mut(&conn)
    }

    pub(super) fn contains(&self, conn: ConnId) -> bool {
        self.by_id.contains_key(&conn)
    }

    /// Returns whether a connection exists, and its queue has room for a relayed message of this
    /// size.
    pub(super) fn has_room_to_relay(&self, conn: ConnId, bytes: usize) -> bool {
        self.get(conn)
            .is_some_and(|c| c.queue.has_room_to_relay(bytes))
    }

    /// Returns the number of the connection with a peer.
    pub(super) fn id_of(&self, peer: PeerName) -> Option<ConnId> {
        self.by_peer.get(&peer).copied()
    }

    /// Returns the connection with a peer.
    pub(super) fn with_peer(&self, peer: PeerName) -> Option<(ConnId, &MeshConnection)> {
        let conn = self.id_of(peer)?;
        Some((conn, self.get(conn)?))
    }

    /// Names of all connected peers.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerName> {
        self.by_peer.keys().copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ConnId, &MeshConnection)> {
        self.by_id
            .iter()
            .map(|(conn, connection)| (*conn, connection))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (ConnId, &mut MeshConnection)> {
        self.by_id
            .iter_mut()
            .map(|(conn, connection)| (*conn, connection))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &MeshConnection> {
        self.by_id.values()
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }
}
