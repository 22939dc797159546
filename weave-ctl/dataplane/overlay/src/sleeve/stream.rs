//! Queue of the packets that wait for the TCP stream to a peer (wire.md 14.1).

use std::ops::Range;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Queue size in bytes at which further packets are dropped, so that the containers' TCP slows down
/// and delays stay short.
const CAPACITY: usize = 128 << 10;
/// Queue size at which probes are dropped too. It is higher, so that a busy stream does not seem to
/// have failed.
const PROBE_CAPACITY: usize = 2 * CAPACITY;

/// Packets that wait for a TCP stream, each preceded by its length as a big-endian u16.
#[derive(Default)]
pub struct StreamQueue {
    bytes: Mutex<Vec<u8>>,
    filled: Notify,
}

impl StreamQueue {
    /// Appends packets of at most 65,535 bytes. Returns `false`, and drops them, if the queue is
    /// full.
    pub(crate) fn push<'a>(&self, packets: impl Iterator<Item = &'a [u8]>) -> bool {
        self.push_below(CAPACITY, packets)
    }

    /// Like [`Self::push`], for the packet of a probe.
    pub(crate) fn push_probe(&self, packet: &[u8]) -> bool {
        self.push_below(PROBE_CAPACITY, std::iter::once(packet))
    }

    /// Drops the waiting packets.
    pub fn clear(&self) {
        self.bytes.lock().clear();
    }

    fn push_below<'a>(&self, capacity: usize, packets: impl Iterator<Item = &'a [u8]>) -> bool {
        let mut bytes = self.bytes.lock();
        let has_room = bytes.len() < capacity;
        for packet in packets.take_while(|_| has_room) {
            bytes.extend_from_slice(&(packet.len() as u16).to_be_bytes());
            bytes.extend_from_slice(packet);
        }

        self.filled.notify_one();
        has_room
    }

    /// Waits for a push, and then replaces the contents of `batch` with all queued packets. The
    /// result may be empty.
    pub async fn take(&self, batch: &mut Vec<u8>) {
        self.filled.notified().await;
        batch.clear();
        std::mem::swap(batch, &mut self.bytes.lock());
    }
}

/// Returns the positions of the complete packets in `bytes`, which must begin with a length prefix.
pub(crate) fn packets(bytes: &[u8]) -> Vec<Range<usize>> {
    std::iter::successors(packet_at(bytes, 0), |packet| packet_at(bytes, packet.end)).collect()
}

/// Returns the position of the packet whose length is stored at `start`, if the packet is complete.
fn packet_at(bytes: &[u8], start: usize) -> Option<Range<usize>> {
    let len = u16::from_be_bytes(*bytes.get(start..)?.first_chunk()?);
    Some(start + 2..start + 2 + usize::from(len)).filter(|packet| packet.end <= bytes.len())
}
