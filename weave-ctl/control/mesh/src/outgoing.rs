//! Outgoing messages of the mesh (wire.md 4.5).
//!
//! Each connection has a `SendQueue`. Gossip waits there unencoded, so that newer data can be
//! merged into it. `Mesh::poll_send` encodes the next message only when the connection is ready to
//! write it.

use std::collections::BTreeSet;

use weave_types::name::PeerName;

use super::ConnId;
use super::channel::{Channel, Channels};
use super::core::{Mesh, MeshCall, MeshOutput};
use super::message::{GossipEnvelope, MAX_BODY, MeshMessage};
use super::queue::{Key, NextMessage, QueueItem, QueueSlot};
use super::reconcile::wire::ReconcilePacket;
use super::summary::{PeerSummary, encode_topology};

/// Size of the tag that encryption adds to a message, in bytes.
const AUTH_TAG_SIZE: usize = 16;
/// Maximum size of one topology message, in bytes, so that a large mesh never exceeds the frame
/// limit (wire.md 12.3).
const TOPOLOGY_CHUNK: usize = 4 << 20;

impl Mesh {
    /// Returns whether a message can be sent. Counts and logs one that is too large.
    fn fits_frame(&mut self, conn: ConnId, body: &[u8]) -> bool {
        let bytes = body.len();
        let fits = bytes + AUTH_TAG_SIZE <= MAX_BODY;
        if !fits {
            self.statistics.counters.oversized += 1;
            tracing::warn!(%conn, bytes, "not sending a message larger than a frame may be");
        }
        fits
    }

    /// Queues a message in order. An oversized message is dropped; a full queue closes the
    /// connection.
    pub(super) fn send(&mut self, conn: ConnId, body: Vec<u8>) {
        if !self.fits_frame(conn, &body) {
            return;
        }
        let Some(connection) = self.connections.get_mut(conn) else {
            return;
        };

        if let Err(overflow) = connection.queue.push(body) {
            self.to_close.push((conn, overflow.to_string()));
        }
        self.notify_ready(conn);
    }

    /// Puts an item into a slot of a connection's queue, converted for neighbours that reconcile.
    pub(super) fn put(
        &mut self,
        call: &mut MeshCall<'_>,
        conn: ConnId,
        mut key: Key,
        mut item: QueueItem,
    ) {
        if self.connections.get(conn).is_some_and(|c| c.reconciles) {
            item = self.translate(call, &key.0, key.1, item);
        }

        match item {
            QueueItem::PendingMessages(work) if work.is_empty() => return,
            QueueItem::PendingMessages(_) => key.1 = QueueSlot::Reconcile,
            QueueItem::Changes(data, _) => item = QueueItem::Data(data),
            _ => {}
        }

        let channel = match item {
            QueueItem::Data(_) => call.channels.get(&key.0),
            _ => None,
        };
        self.put_item(conn, key, item, channel);
    }

    /// Puts an item into a slot of a connection's queue without conversion.
    pub(super) fn put_item(
        &mut self,
        conn: ConnId,
        key: Key,
        item: QueueItem,
        channel: Option<&mut dyn Channel>,
    ) {
        let Some(connection) = self.connections.get_mut(conn) else {
            return;
        };

        match connection.queue.put(key, item, channel) {
            Ok(taken) => self.statistics.counters.relays_dropped += u64::from(!taken),
            Err(overflow) => self.to_close.push((conn, overflow.to_string())),
        }
        self.notify_ready(conn);
    }

    fn notify_ready(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(conn)
            && !connection.queue.is_empty()
            && !std::mem::replace(&mut connection.queue.announced, true)
        {
            self.out.push(MeshOutput::Ready { conn });
        }
    }

    /// Returns the next message body to write on a connection (tag first, not encrypted); slots are
    /// encoded now. `None` means that nothing is pending until the next [`MeshOutput::Ready`].
    /// `unix_now` is in seconds.
    pub fn poll_send(
        &mut self,
        conn: ConnId,
        unix_now: i64,
        channels: &mut dyn Channels,
    ) -> Option<Vec<u8>> {
        loop {
            let connection = self.connections.get_mut(conn)?;
            let Some(next) = connection.queue.pop() else {
                connection.queue.announced = false;
                return None;
            };

            let body = match next {
                NextMessage::Heartbeat if connection.reconciles => {
                    let heartbeat = MeshMessage::Checksum {
                        clock: unix_now,
                        checksum: self.checksum,
                    };
                    Some(heartbeat.encode())
                }
                NextMessage::Heartbeat => Some(MeshMessage::Heartbeat.encode()),
                NextMessage::Body(body) => Some(body),
                NextMessage::Slot(key, item) => self.encode(conn, unix_now, channels, key, item),
            };

            if let Some(body) = body.filter(|body| self.fits_frame(conn, body)) {
                return Some(body);
            }
        }
    }

    /// Discards encoded but unsent messages with local state of this channel, after that state was
    /// rolled back.
    pub fn discard_unsent(&mut self, channel: &str) {
        let us = self.config.name;
        for (_, connection) in self.connections.iter_mut() {
            connection
                .queue
                .retain(|body| !has_local_state(body, us, channel));
        }
    }

    fn encode(
        &mut self,
        conn: ConnId,
        unix_now: i64,
        channels: &mut dyn Channels,
        key: Key,
        item: QueueItem,
    ) -> Option<Vec<u8>> {
        let payload = match item {
            QueueItem::AllPeers => {
                let all = self.peers.iter().map(|p| p.name).collect();
                self.encode_peers(conn, &key, all)?
            }
            QueueItem::Peers(names) => self.encode_peers(conn, &key, names)?,
            QueueItem::Data(data) => {
                let channel = channels.get(&key.0)?;
                let neighbour = self.neighbour(conn)?;
                if !channel.wants_gossip(neighbour) {
                    return None;
                }
                channel.encode_for(neighbour, unix_now, &data)
            }
            QueueItem::Relayed(list) => list.into_iter().next()?.to_vec(),
            QueueItem::PendingMessages(work) => {
                return self.encode_reconcile(conn, unix_now, channels, &key.0, work);
            }
            QueueItem::Changes(..) => return None,
        };

        let channel = key.0.to_string();
        let slot = key.1;
        self.statistics.traffic.full(&channel, payload.len());
        let (kind, source): (fn(_) -> _, _) = match slot {
            QueueSlot::Reconcile => return None,
            QueueSlot::Gossip => (MeshMessage::Gossip, self.config.name),
            QueueSlot::Broadcast(origin) => (MeshMessage::Broadcast, origin),
        };

        let envelope = GossipEnvelope {
            channel,
            source,
            payload,
        };
        Some(kind(envelope).encode())
    }

    /// Encodes the records of as many peers as fit into one message, and puts the remaining names
    /// back in the queue.
    fn encode_peers(
        &mut self,
        conn: ConnId,
        key: &Key,
        mut names: BTreeSet<PeerName>,
    ) -> Option<Vec<u8>> {
        let mut size = 0;
        let mut included: Vec<&PeerSummary> = Vec::new();
        while size < TOPOLOGY_CHUNK
            && let Some(name) = names.pop_first()
        {
            if let Some(peer) = self.peers.get(name) {
                let links = peer.connections.iter().map(|c| 32 + c.remote_addr.len());
                size += 64 + peer.nickname.len() + links.sum::<usize>();
                included.push(peer);
            }
        }

        let payload = (!included.is_empty()).then(|| encode_topology(included));
        if !names.is_empty()
            && let Some(connection) = self.connections.get_mut(conn)
        {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the same slot was emptied just now, so the queue has room"
            )]
            let _ = connection
                .queue
                .put(key.clone(), QueueItem::Peers(names), None);
        }

        payload
    }
}

/// Returns whether a message may carry this peer's own state of a channel. This applies to all
/// messages of the channel, except unicasts relayed for another peer.
#[must_use]
pub fn has_local_state(body: &[u8], us: PeerName, channel: &str) -> bool {
    match MeshMessage::decode(body) {
        Ok(Some(MeshMessage::Gossip(envelope) | MeshMessage::Broadcast(envelope))) => {
            envelope.channel == channel
        }
        Ok(Some(MeshMessage::Unicast { envelope, .. })) => {
            envelope.channel == channel && envelope.source == us
        }
        Ok(Some(MeshMessage::Reconcile(bytes))) => {
            ReconcilePacket::decode(&bytes).is_ok_and(|packet| packet.channel == channel)
        }
        _ => false,
    }
}
