//! Flooding of changed records in a partial mesh (wire.md 5.5).
//!
//! In a partial mesh a peer has few neighbours, so it announces each change to all of them, and
//! they request the records that they are missing. Unlike a broadcast tree, flooding needs no
//! routes, and loses no updates while the topology changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weave_types::Now;
use weave_types::name::PeerName;

use super::ConnId;
use super::core::Mesh;
use super::gossip::TOPOLOGY;
use super::queue::QueueItem;

/// Shortest time between two rounds of announcements. Changes within this time are batched.
const INTERVAL: Duration = Duration::from_millis(150);

/// Changes that wait to be announced.
#[derive(Debug, Default)]
pub(super) struct FloodQueue {
    /// Keys of the changed records by channel, each with the connection on which the record
    /// arrived.
    changes: BTreeMap<Arc<str>, BTreeMap<u64, Option<ConnId>>>,
    paused_until: Now,
}

impl FloodQueue {
    pub(super) fn next_deadline(&self) -> Option<Now> {
        (!self.changes.is_empty()).then_some(self.paused_until)
    }
}

impl Mesh {
    /// Returns whether changes are flooded.
    pub(super) fn is_flooding(&self) -> bool {
        self.peers.is_partial() && self.connections.values().all(|c| c.reconciles)
    }

    /// Floods an item that consists of changed records. Returns false for any other kind of item.
    pub(super) fn flood_item(&mut self, channel: &Arc<str>, item: &QueueItem) -> bool {
        match item {
            QueueItem::Peers(names) => {
                self.flood(channel, names.iter().map(|name| name.as_u64()), None)
            }
            QueueItem::Changes(_, keys) => self.flood(channel, keys.iter().copied(), None),
            _ => return false,
        }
        true
    }

    /// Schedules the announcement of changed records to all neighbours but the one that has sent
    /// them.
    pub(super) fn flood(
        &mut self,
        channel: &Arc<str>,
        keys: impl Iterator<Item = u64>,
        from: Option<ConnId>,
    ) {
        let changes = self
            .flooding
            .changes
            .entry(Arc::clone(channel))
            .or_default();
        changes.extend(keys.map(|key| (key, from)));
    }

    /// Moves the records of peers that are not reachable from `keys` back into the queue, where they
    /// wait until their peers are reachable or removed. Hosts that have removed the other side of a
    /// partition would otherwise get it back from a neighbour, and pass it on again and again.
    fn hold_unreachable(&mut self, channel: &Arc<str>, keys: &mut BTreeMap<u64, Option<ConnId>>) {
        let reachable = self.peers.reachable(self.connections.admitting);
        let held: BTreeMap<_, _> = keys
            .extract_if(.., |key, _| {
                PeerName::from_u64(*key).is_some_and(|peer| {
                    !reachable.contains(&peer) && self.peers.get(peer).is_some()
                })
            })
            .collect();

        if !held.is_empty() {
            self.flooding.changes.insert(Arc::clone(channel), held);
        }
    }

    /// Announces the changes that are due.
    pub(super) fn announce_changes(&mut self, now: Now) {
        if self.flooding.next_deadline().is_none_or(|at| now < at) {
            return;
        }

        self.flooding.paused_until = now + INTERVAL;
        let conns: Vec<_> = self
            .connections
            .iter()
            .filter(|(_, c)| c.reconciles)
            .map(|(conn, _)| conn)
            .collect();

        for (channel, mut keys) in std::mem::take(&mut self.flooding.changes) {
            if *channel == *TOPOLOGY {
                self.hold_unreachable(&channel, &mut keys);
            }

            for &conn in &conns {
                let changed = keys.iter().filter(|(_, from)| **from != Some(conn));
                self.queue_reconcile(conn, &channel, |pending| {
                    pending.announce = changed.map(|(key, _)| (*key, None)).collect();
                });
            }
        }
    }
}
