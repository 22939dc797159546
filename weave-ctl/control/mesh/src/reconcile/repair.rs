//! Repairs of the topology that cannot wait for the next digest, because routes depend on them
//! (wire.md 4.7.3).

use std::collections::BTreeMap;

use weave_types::name::PeerName;

use super::topology::record_version;
use super::{Version, Versions};
use crate::ConnId;
use crate::core::Mesh;
use crate::gossip::TOPOLOGY;
use crate::routes::Edges;

impl Mesh {
    /// Answers an announcement by sending back any newer record that another process of the same
    /// peer published. A restarted peer must see the record of its previous process in order to
    /// publish a higher version, and its own neighbours may have dropped that record.
    pub(super) fn return_superseding_records(&mut self, conn: ConnId, announced: &Versions) {
        let mut records = announced.clone();
        records.retain(|key, theirs| {
            let peer = PeerName::from_u64(*key).and_then(|name| self.peers.get(name));
            let ours = peer.and_then(record_version);
            ours.is_some_and(|ours| {
                ours.tag != theirs.tag && ours.is_newer_than(Some(*theirs), u64::MAX)
            })
        });

        self.queue_reconcile(conn, &TOPOLOGY.into(), |pending| pending.records = records);
    }

    /// Requests the records of peers that are known by name only. Such a record may have arrived
    /// before any connection to its peer was known, and been discarded as unreachable. Nobody would
    /// announce it again.
    pub(crate) fn request_missing_peers(&mut self) {
        let mut requests: BTreeMap<ConnId, Versions> = BTreeMap::new();
        for peer in self.peers.iter().filter(|peer| peer.uid == 0) {
            if let Some(hop) = self.routes.next_hop(peer.name, Edges::All)
                && let Some((conn, connection)) = self.connections.with_peer(hop)
                && connection.reconciles
            {
                requests
                    .entry(conn)
                    .or_default()
                    .insert(peer.name.as_u64(), Version::default());
            }
        }

        for (conn, request) in requests {
            self.queue_reconcile(conn, &TOPOLOGY.into(), |pending| pending.request = request);
        }
    }
}
