//! Outgoing half of a worker: reads containers' frames from one queue of the TAP, and sends them to
//! other peers over UDP.
//!
//! The destination peer of a frame comes from the prefix that the fast path has added, or else from
//! the MAC address table. With host keys, the destination IP address overrides that choice.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use weave_common::SleevePrefix;
use weave_common::allowed::FrameRoute;
use weave_types::Now;
use weave_types::name::PeerName;

use super::allowed::{self, AddressChecker, LookupCache};
use super::fairness::FairnessRound;
use super::frame_sender::FrameSender;
use super::macs::{MacLocation, SleeveMacTable};
use super::segment::{TapFrames, VnetHeader};
use super::send_queue::PeerPair;
use super::snapshot::{SleeveSnapshot, SnapshotReader};
use super::tap::Tap;
use super::{FrameSource, SPANNING_TREE};

/// Length of the read buffer, in bytes: headers, prefix, VLAN tag and a GSO packet.
pub(crate) const READ_BUFFER_LEN: usize = 80 << 10;
/// Maximum number of reads before the queued packets are sent.
const BATCH: usize = 64;
/// Maximum number of bytes read before the queued packets are sent.
const BATCH_BYTES: usize = 512 << 10;

/// Interval between removals of expired MAC addresses.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Length of [`SleevePrefix`], in bytes.
const PREFIX_LEN: usize = size_of::<SleevePrefix>();

/// State with which a worker thread handles frames from the TAP.
pub(crate) struct OutgoingHalf {
    tap: Arc<Tap>,
    sender: FrameSender,
    reader: SnapshotReader,
    macs: Arc<SleeveMacTable>,
    swept: Now,
    /// Each container's usage in the current fairness round; `None` while the TAP's queue has no
    /// backlog.
    round: Option<FairnessRound>,
}

impl OutgoingHalf {
    /// Creates the state before the thread starts.
    #[must_use]
    pub(crate) fn new(
        tap: Arc<Tap>,
        sender: FrameSender,
        reader: SnapshotReader,
        macs: Arc<SleeveMacTable>,
    ) -> Self {
        Self {
            tap,
            sender,
            reader,
            macs,
            swept: Now::ZERO,
            round: None,
        }
    }

    /// Reads and sends one batch.
    ///
    /// # Errors
    ///
    /// Returns an error if the TAP has been removed.
    pub(crate) fn process_batch(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let snapshot = self.reader.latest();
        let mut bytes = 0;
        let mut result = Ok(());
        let mut has_backlog = true;

        for _ in 0..BATCH {
            match self.tap.read(buffer) {
                Ok(len) => {
                    bytes += len;
                    if let Some(data) = buffer.get_mut(..len) {
                        self.on_tap_frame(&snapshot, data);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    has_backlog = false;
                    break;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
            if bytes > BATCH_BYTES {
                break;
            }
        }

        self.sender.flush();
        self.round = has_backlog.then(|| self.round.take().unwrap_or_default());

        let now = self.sender.context.now();
        if now.saturating_sub(self.swept) >= SWEEP_INTERVAL {
            self.swept = now;
            self.macs.sweep(now);
        }

        result
    }

    fn on_tap_frame(&mut self, snapshot: &SleeveSnapshot, data: &mut [u8]) {
        let context = &self.sender.context;
        context.counters.captured.count();
        let Some((mut header, data)) = VnetHeader::split(data) else {
            return context.counters.drop_malformed_capture.count();
        };

        let prefix = match context.source {
            FrameSource::Bpf => SleevePrefix::read(data),
            FrameSource::Ovs => tags_to_prefix(data),
            FrameSource::Bridge => None,
        };
        let frame = match prefix {
            None => Some(data),
            Some(_) => {
                header.csum_start = header.csum_start.saturating_sub(PREFIX_LEN as u16);
                without_prefix(data)
            }
        };

        let Some(frames) = frame.and_then(|frame| TapFrames::new(header, frame).ok()) else {
            return context.counters.drop_malformed_capture.count();
        };

        let (_, src_mac) = macs(frames.head()).unwrap_or_default();
        // Probes and fragments are marked by a zero source address, so a container must not use
        // that. A multicast source address is invalid too.
        if src_mac == [0; 6] || src_mac[0] & 1 != 0 {
            return context.counters.drop_bad_source_mac.count();
        }
        if let Some(round) = &mut self.round
            && !round.admit(src_mac, frames.head())
        {
            return context.counters.drop_busy.count();
        }

        match prefix {
            Some(prefix) => self.send_by_prefix(snapshot, prefix, &frames),
            None => self.send_by_mac(snapshot, &frames),
        }
    }

    /// Sends frames to the destination peer in the prefix, which the BPF programs have chosen.
    fn send_by_prefix(
        &mut self,
        snapshot: &SleeveSnapshot,
        prefix: SleevePrefix,
        frames: &TapFrames<'_>,
    ) {
        let own_name = self.sender.context.own_name;
        let peer = |id| snapshot.tables.by_id.get(&id).copied();
        let Some((src, dst)) = peer(prefix.src).zip(peer(prefix.dst)) else {
            return self.sender.context.counters.drop_unknown_peer.count();
        };

        let peers = PeerPair { src, dst };
        if self.sender.context.source == FrameSource::Ovs
            && snapshot.allowed.is_some()
            && src == own_name
        {
            // Open vSwitch lets any peer take a MAC address, so prefer the location in sleeve's own
            // table to the destination that it has chosen.
            let learnt = macs(frames.head()).and_then(|(dst_mac, _)| self.macs.lookup(dst_mac));
            let by_mac = match learnt {
                Some(MacLocation::Peer(peer)) => Some(peer),
                _ => (dst != own_name).then_some(dst),
            };
            self.send_checked(snapshot, by_mac, frames);
        } else if dst == own_name && src == own_name {
            self.flood(snapshot, frames);
        } else if dst == own_name {
            self.sender.flood(snapshot, peers, frames);
        } else {
            self.unicast(snapshot, peers, frames);
        }
    }

    /// Sends frames from this host to the peer `by_mac`, or floods them if that is `None`. In a
    /// cluster with host keys, the owner of the destination IP address takes precedence.
    fn send_checked(
        &mut self,
        snapshot: &SleeveSnapshot,
        by_mac: Option<PeerName>,
        frames: &TapFrames<'_>,
    ) {
        let context = &self.sender.context;
        let src = context.own_name;
        let route = snapshot
            .allowed
            .as_deref()
            .map_or(FrameRoute::ByMac, |allowed| {
                let checker = AddressChecker {
                    allowed,
                    context,
                    cache: &LookupCache::default(),
                };
                checker.route(&allowed::parse(frames.head()), by_mac)
            });

        match (route, by_mac) {
            (FrameRoute::Refused, _) => {}
            (FrameRoute::To(dst), _) if dst == src => {
                context.counters.drop_local_destination.count()
            }
            (FrameRoute::To(dst), _) | (FrameRoute::ByMac, Some(dst)) => {
                self.unicast(snapshot, PeerPair { src, dst }, frames)
            }
            (FrameRoute::ByMac, None) => self.flood(snapshot, frames),
        }
    }

    /// Sends the copies of a flood that begins on this host.
    fn flood(&mut self, snapshot: &SleeveSnapshot, frames: &TapFrames<'_>) {
        let context = &self.sender.context;
        let src = context.own_name;
        let Some((recipients, delivery)) = allowed::direct_copies(snapshot, context, frames.head())
        else {
            return self
                .sender
                .flood(snapshot, PeerPair { src, dst: src }, frames);
        };

        context.counters.flood_copies.add(recipients.len() as u64);
        for dst in recipients {
            let peers = PeerPair { src, dst };
            match snapshot.tables.unicast.get(&dst) {
                Some(next_hop) => self
                    .sender
                    .send(snapshot, *next_hop, peers, frames, delivery),
                None => self.unicast(snapshot, peers, frames),
            }
        }
    }

    fn unicast(&mut self, snapshot: &SleeveSnapshot, peers: PeerPair, frames: &TapFrames<'_>) {
        if snapshot.tables.on_demand.contains(&peers.dst) {
            self.sender.enqueue(&mut self.reader, peers, frames);
        } else {
            self.sender.unicast(snapshot, peers, frames);
        }
    }

    /// Sends frames to the peer that has the destination address in the MAC table (wire.md 6.9,
    /// "Captured locally").
    fn send_by_mac(&mut self, snapshot: &SleeveSnapshot, frames: &TapFrames<'_>) {
        let counters = &self.sender.context.counters;
        let Some((dst_mac, src_mac)) = macs(frames.head()) else {
            return counters.drop_malformed_capture.count();
        };

        if self
            .macs
            .learn_local(src_mac, self.sender.context.now())
            .is_some()
        {
            counters.moved.count();
        }

        if dst_mac == SPANNING_TREE {
            return counters.drop_spanning_tree.count();
        }

        match self.macs.lookup(dst_mac) {
            Some(MacLocation::Local) => counters.drop_local_destination.count(),
            Some(MacLocation::Peer(dst)) => self.send_checked(snapshot, Some(dst), frames),
            None => self.send_checked(snapshot, None, frames),
        }
    }
}

/// Returns the destination and the source MAC address of a frame.
#[must_use]
pub(crate) fn macs(frame: &[u8]) -> Option<([u8; 6], [u8; 6])> {
    let (dst, rest) = frame.split_first_chunk::<6>()?;
    Some((*dst, *rest.first_chunk()?))
}

/// Replaces the two VLAN tags in which Open vSwitch names the peers with a `SleevePrefix`, which
/// has the same length.
fn tags_to_prefix(data: &mut [u8]) -> Option<SleevePrefix> {
    let head = data.first_chunk_mut::<{ 12 + PREFIX_LEN }>()?;
    let [.., 0x81, 0, dst_high, dst_low, 0x81, 0, src_high, src_low] = *head else {
        return None;
    };

    let [dst, src] =
        [[dst_high, dst_low], [src_high, src_low]].map(|id| u16::from_be_bytes(id).to_ne_bytes());
    head.copy_within(..12, PREFIX_LEN);
    head[..PREFIX_LEN].copy_from_slice([SleevePrefix::MAGIC, [0; 2], dst, src].as_flattened());
    SleevePrefix::read(head)
}

/// Returns the frame behind the prefix. The kernel inserts a VLAN tag at offset 12 of the data,
/// without knowing about the 8-byte prefix. The tag therefore lies at offset 4 of the frame, and is
/// moved to offset 12.
fn without_prefix(data: &mut [u8]) -> Option<&mut [u8]> {
    let flags = SleevePrefix::read(data)?.flags;
    let frame = data.get_mut(PREFIX_LEN..)?;
    if flags & SleevePrefix::TAGGED != 0 {
        frame.get_mut(4..16)?.rotate_left(4);
    }
    Some(frame)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_prefix_is_removed_and_the_vlan_tag_moved_to_its_place() {
        let frame: Vec<u8> = (0..40).collect();
        for tagged in [false, true] {
            let flags = if tagged { SleevePrefix::TAGGED } else { 0 };
            let head = [flags, 0x0abc, 0x0123].map(u16::to_ne_bytes).concat();
            let mut data = [&SleevePrefix::MAGIC[..], &head, &frame].concat();
            let mut expected = frame.clone();
            if tagged {
                // The kernel puts the tag behind 12 bytes of what it treats as the frame: the
                // prefix and 4 more bytes.
                data.splice(12..12, [0x81, 0, 0, 7]);
                expected.splice(12..12, [0x81, 0, 0, 7]);
            }

            let prefix = SleevePrefix::read(&data).unwrap();
            assert_eq!(
                prefix,
                SleevePrefix {
                    magic: SleevePrefix::MAGIC,
                    flags,
                    dst: 0x0abc,
                    src: 0x0123
                }
            );
            assert_eq!(without_prefix(&mut data).unwrap(), expected);
        }

        assert_eq!(SleevePrefix::read(&frame), None);
        for len in 0..24 {
            let mut data = [&SleevePrefix::MAGIC[..], &1u16.to_ne_bytes(), &[0; 20]].concat();
            data.truncate(len);
            assert!(SleevePrefix::read(&data).is_none() || without_prefix(&mut data).is_none());
        }
    }
}
