//! Send queue of one connection (wire.md 4.5).
//!
//! A `SendQueue` has two parts. Encoded messages are sent in order. Gossip waits unencoded in
//! *slots*, one per channel and kind, where newer data is merged with older data that has not been
//! sent yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use weave_types::name::PeerName;

use super::channel::{Channel, GossipData};
use super::message::MAX_BODY;
use super::reconcile::pending::PendingMessages;

/// Maximum number of queued messages, not counting slots.
pub(crate) const MAX_MESSAGES: usize = 1024;
/// Maximum size of the queued messages, in bytes: room for one message of any size.
pub(crate) const MAX_BYTES: usize = MAX_BODY + (6 << 20);
/// Maximum number of occupied slots.
pub(crate) const MAX_SLOTS: usize = 8192;
/// Maximum number of relayed payloads per connection.
pub(crate) const MAX_RELAYED: usize = 2048;
/// Maximum size of the relayed payloads, in bytes.
pub(crate) const MAX_RELAYED_BYTES: usize = MAX_BODY + (6 << 20);

/// The queue is full because the remote does not read fast enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "remote does not keep up: {messages} messages with {bytes} bytes and {slots} gossip slots are waiting"
)]
pub(crate) struct QueueOverflow {
    /// Number of queued messages.
    pub(crate) messages: usize,
    /// Size of the queued messages, in bytes.
    pub(crate) bytes: usize,
    /// Number of occupied slots.
    pub(crate) slots: usize,
}

/// Place in the queue for one kind of pending gossip of a channel. New data merges with the content
/// of its slot, so a slow connection does not accumulate outdated messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueSlot {
    Gossip,
    /// Broadcasts of this originator (tag 6).
    Broadcast(PeerName),
    /// Reconcile messages (tag 17).
    Reconcile,
}

/// Channel name and slot.
pub(crate) type Key = (Arc<str>, QueueSlot);

/// Content of a slot.
#[derive(Clone)]
pub(crate) enum QueueItem {
    /// Topology records of these peers, as they are at the time of sending.
    Peers(BTreeSet<PeerName>),
    /// Topology records of all peers.
    AllPeers,
    /// Data of a local channel.
    Data(GossipData),
    /// Data of a local channel, with the keys of the new records for neighbours that reconcile.
    Changes(GossipData, BTreeSet<u64>),
    /// Reconcile messages to send.
    PendingMessages(PendingMessages),
    /// Payloads of a relayed channel, as received.
    Relayed(VecDeque<Arc<[u8]>>),
}

/// Number and total size of relayed payloads.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RelayedSize {
    pub(crate) payloads: usize,
    pub(crate) bytes: usize,
}

impl QueueItem {
    /// Merges two items. `channel` is the channel that `Data` belongs to.
    #[must_use]
    pub(crate) fn merge(self, new: QueueItem, channel: Option<&mut dyn Channel>) -> QueueItem {
        match (self, new, channel) {
            (QueueItem::Peers(mut old), QueueItem::Peers(new), _) => {
                old.extend(new);
                QueueItem::Peers(old)
            }
            (QueueItem::AllPeers, _, _) => QueueItem::AllPeers,
            (QueueItem::Relayed(mut old), QueueItem::Relayed(new), _) => {
                old.extend(new);
                QueueItem::Relayed(old)
            }
            (QueueItem::Data(old), QueueItem::Data(new), Some(channel)) => {
                QueueItem::Data(channel.merge(old, new))
            }
            (QueueItem::Changes(old, mut keys), QueueItem::Changes(new, more), Some(channel)) => {
                keys.extend(more);
                QueueItem::Changes(channel.merge(old, new), keys)
            }
            (QueueItem::PendingMessages(old), QueueItem::PendingMessages(new), _) => {
                QueueItem::PendingMessages(old.merge(new))
            }
            (_, new, _) => new,
        }
    }

    /// Number and size of relayed payloads.
    #[must_use]
    pub(crate) fn relayed(&self) -> RelayedSize {
        match self {
            QueueItem::Relayed(list) => RelayedSize {
                payloads: list.len(),
                bytes: list.iter().map(|p| p.len()).sum(),
            },
            _ => RelayedSize::default(),
        }
    }
}

/// Next message to send.
pub(crate) enum NextMessage {
    Body(Vec<u8>),
    Heartbeat,
    /// Content of a slot, to be encoded now.
    Slot(Key, QueueItem),
}

/// Send queue of one connection.
#[derive(Default)]
pub(crate) struct SendQueue {
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
    heartbeat: bool,
    slots: BTreeMap<Key, QueueItem>,
    relayed: RelayedSize,
    /// Slot that was served last: the slots after it come next.
    served: Option<Key>,
    slots_next: bool,
    /// True if the driver was notified that the queue is not empty.
    pub(crate) announced: bool,
}

impl SendQueue {
    /// Queues a heartbeat; several pending ones count as one.
    pub(crate) fn push_heartbeat(&mut self) {
        self.heartbeat = true;
    }

    /// Queues a message that keeps its order.
    pub(crate) fn push(&mut self, body: Vec<u8>) -> Result<(), QueueOverflow> {
        if self.messages.len() >= MAX_MESSAGES || self.bytes + body.len() > MAX_BYTES {
            return Err(self.overflow());
        }

        self.bytes += body.len();
        self.messages.push_back(body);
        Ok(())
    }

    /// Removes queued messages for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl FnMut(&Vec<u8>) -> bool) {
        self.messages.retain(keep);
        self.bytes = self.messages.iter().map(Vec::len).sum();
    }

    /// Returns whether a relayed message of this size fits. Relayed messages may use only half of
    /// the queue, so that they cannot overflow it, which would close the connection.
    #[must_use]
    pub(crate) fn has_room_to_relay(&self, bytes: usize) -> bool {
        self.messages.len() < MAX_MESSAGES / 2
            && (self.messages.is_empty() || self.bytes + bytes <= MAX_BYTES / 2)
    }

    /// Merges an item into a slot. Returns false if relayed data had to be dropped.
    pub(crate) fn put(
        &mut self,
        key: Key,
        item: QueueItem,
        channel: Option<&mut dyn Channel>,
    ) -> Result<bool, QueueOverflow> {
        let RelayedSize { payloads, bytes } = item.relayed();
        let relays = payloads > 0;
        if relays
            && (self.relayed.payloads + payloads > MAX_RELAYED
                || self.relayed.bytes + bytes > MAX_RELAYED_BYTES)
        {
            return Ok(false);
        }

        let item = match self.slots.remove(&key) {
            Some(old) => old.merge(item, channel),
            None if self.slots.len() >= MAX_SLOTS => {
                return if relays {
                    Ok(false)
                } else {
                    Err(self.overflow())
                };
            }
            None => item,
        };

        self.relayed.payloads += payloads;
        self.relayed.bytes += bytes;
        self.slots.insert(key, item);
        Ok(true)
    }

    /// Takes the next message. A heartbeat comes first; otherwise messages and slots alternate, and
    /// slots take turns.
    pub(crate) fn pop(&mut self) -> Option<NextMessage> {
        if std::mem::take(&mut self.heartbeat) {
            return Some(NextMessage::Heartbeat);
        }

        if !self.messages.is_empty() && (self.slots.is_empty() || !self.slots_next) {
            let body = self.messages.pop_front()?;
            self.bytes -= body.len();
            self.slots_next = true;
            return Some(NextMessage::Body(body));
        }

        self.slots_next = false;
        let after = self.served.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut turns = self
            .slots
            .range((after, Bound::Unbounded))
            .chain(&self.slots);
        let key = turns.next()?.0.clone();
        let mut item = self.slots.remove(&key)?;

        if let QueueItem::Relayed(list) = &mut item
            && let Some(payload) = list.pop_front()
        {
            self.relayed.payloads -= 1;
            self.relayed.bytes -= payload.len();
            if !list.is_empty() {
                self.slots.insert(key.clone(), item);
            }
            item = QueueItem::Relayed(VecDeque::from([payload]));
        }

        self.served = Some(key.clone());
        Some(NextMessage::Slot(key, item))
    }

    /// Returns whether nothing is queued.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        !self.heartbeat && self.messages.is_empty() && self.slots.is_empty()
    }

    /// Current numbers of messages, bytes and slots.
    #[must_use]
    pub(crate) fn overflow(&self) -> QueueOverflow {
        QueueOverflow {
            messages: self.messages.len(),
            bytes: self.bytes,
            slots: self.slots.len(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn key(channel: &str, slot: QueueSlot) -> Key {
        (channel.into(), slot)
    }

    fn names(list: &[u64]) -> BTreeSet<PeerName> {
        list.iter()
            .map(|n| PeerName::from_u64(*n).unwrap())
            .collect()
    }

    fn drain(queue: &mut SendQueue) -> Vec<String> {
        std::iter::from_fn(|| queue.pop())
            .map(|next| match next {
                NextMessage::Body(body) => format!("{body:?}"),
                NextMessage::Heartbeat => "heartbeat".to_owned(),
                NextMessage::Slot((channel, _), QueueItem::Peers(names)) => {
                    format!("{channel} {}", names.len())
                }
                NextMessage::Slot((channel, _), QueueItem::AllPeers) => format!("{channel} all"),
                NextMessage::Slot((channel, _), QueueItem::Relayed(list)) => {
                    format!("{channel} {:?}", list[0])
                }
                NextMessage::Slot((channel, _), _) => channel.to_string(),
            })
            .collect()
    }

    fn relayed(bytes: &[u8]) -> QueueItem {
        QueueItem::Relayed(VecDeque::from([Arc::from(bytes)]))
    }

    #[test]
    fn slots_merge_and_take_turns_with_messages() {
        let mut queue = SendQueue::default();
        queue
            .put(
                key("t", QueueSlot::Gossip),
                QueueItem::Peers(names(&[1, 2])),
                None,
            )
            .unwrap();
        queue
            .put(
                key("t", QueueSlot::Gossip),
                QueueItem::Peers(names(&[2, 3])),
                None,
            )
            .unwrap();
        queue
            .put(key("x", QueueSlot::Gossip), relayed(&[7]), None)
            .unwrap();
        queue
            .put(key("x", QueueSlot::Gossip), relayed(&[8]), None)
            .unwrap();
        for n in 1..=4 {
            queue.push(vec![n]).unwrap();
        }
        queue.push_heartbeat();
        queue.push_heartbeat();

        assert_eq!(
            drain(&mut queue),
            [
                "heartbeat",
                "[1]",
                "t 3",
                "[2]",
                "x [7]",
                "[3]",
                "x [8]",
                "[4]"
            ]
        );
        assert!(queue.is_empty());

        queue
            .put(key("t", QueueSlot::Gossip), QueueItem::AllPeers, None)
            .unwrap();
        queue
            .put(
                key("t", QueueSlot::Gossip),
                QueueItem::Peers(names(&[1])),
                None,
            )
            .unwrap();
        assert_eq!(drain(&mut queue), ["t all"]);
    }

    #[test]
    fn messages_overflow_by_count_and_by_bytes() {
        let mut queue = SendQueue::default();
        while queue.push(vec![0]).is_ok() {}
        assert_eq!(queue.messages.len(), MAX_MESSAGES);
        assert!(!queue.has_room_to_relay(1));

        let mut queue = SendQueue::default();
        queue.push(vec![0; MAX_BODY]).unwrap();
        assert!(!queue.has_room_to_relay(1));
        let text = queue.push(vec![0; MAX_BODY]).unwrap_err().to_string();
        assert_eq!(
            text,
            "remote does not keep up: 1 messages with 10485760 bytes and 0 gossip slots are waiting"
        );
        assert!(queue.push(vec![0; 1 << 20]).is_ok());
    }

    #[test]
    fn excess_relayed_gossip_is_dropped() {
        let mut queue = SendQueue::default();
        let many = |n: usize| {
            key(
                "x",
                QueueSlot::Broadcast(PeerName::from_u64(n as u64 + 1).unwrap()),
            )
        };

        for n in 0..3 * MAX_RELAYED {
            assert_eq!(queue.put(many(n), relayed(&[1]), None), Ok(n < MAX_RELAYED));
        }
        assert_eq!(drain(&mut queue).len(), MAX_RELAYED);
        assert_eq!(queue.relayed, RelayedSize::default());

        let big = vec![0; MAX_BODY];
        assert_eq!(queue.put(many(0), relayed(&big), None), Ok(true));
        assert_eq!(queue.put(many(0), relayed(&big), None), Ok(false));

        for n in 1..MAX_SLOTS {
            queue.put(many(n), QueueItem::AllPeers, None).unwrap();
        }
        assert!(
            queue
                .put(many(MAX_SLOTS), QueueItem::AllPeers, None)
                .is_err()
        );
    }
}
