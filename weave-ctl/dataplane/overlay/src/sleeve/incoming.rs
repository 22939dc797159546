//! Incoming half of a worker: reads packets from its UDP sockets, writes frames for this host to
//! the TAP, and relays other frames.
//!
//! Packets arrive in UDP, on a peer's TCP stream, or in fragments through a relay. Each is
//! decrypted and split into records, and each record is then reported to the daemon as a special
//! frame, reassembled, delivered or relayed.

use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use quinn_udp::RecvMeta;
use weave_common::allowed::{MacAuthority, Packet};
use weave_common::ecn::may_mark;
use weave_common::{LEAF_TAG, RELAYED_TAG, ip_addr};
use weave_types::name::PeerName;

use super::allowed::{self, AddressChecker, LookupCache};
use super::coalesce::{Coalescer, write_single};
use super::frame_sender::{DeliveryKind, FrameSender, is_for_group};
use super::macs::{Mac, SleeveMacTable, SpoofedMac};
use super::outgoing::macs;
use super::packet::{self, FrameRecord, NAME_LEN, SEALED_OVERHEAD, SleeveFrameKind};
use super::reassembly::{FragmentContent, FragmentHeader, Reassembler};
use super::seal::OpenError;
use super::segment::TapFrames;
use super::send_queue::PeerPair;
use super::snapshot::{ReportOrigin, SleeveSnapshot, SnapshotReader, WorkerConnection};
use super::socket::FamilySocket;
use super::{FrameSource, NextHop, OVS_LEAF_TAG, PathEvent, SleeveRoute, SpecialFrame, ecn};

/// Maximum number of messages received by one system call.
const MAX_MESSAGES: usize = 16;
/// Length of the buffer for one message, in bytes: several coalesced packets, or one packet of
/// maximum length.
const MESSAGE_BUFFER_LEN: usize = 64 << 10;
/// Length of the buffer for one batch, in bytes.
pub(crate) const RECEIVE_BUFFER_LEN: usize = MAX_MESSAGES * MESSAGE_BUFFER_LEN;

/// State with which a worker thread handles received packets.
pub(crate) struct IncomingHalf {
    sender: FrameSender,
    reader: SnapshotReader,
    macs: Arc<SleeveMacTable>,
    coalescer: Coalescer,
    batch: BatchCache,
    reassembler: Reassembler,
    /// Packets that have been reassembled from fragments in this batch.
    reassembled: Vec<(ArrivalPath, Range<usize>)>,
    reassembled_bytes: Vec<u8>,
}

/// Transport on which a packet arrived.
#[derive(Clone, Copy)]
enum ArrivalPath {
    /// In UDP from this address, with this ECN field.
    Udp(SocketAddr, u8),
    /// On the TCP stream of this peer.
    Stream(PeerName),
    /// In fragments from the peer `src`, which arrived through the neighbour `relay`.
    Fragments { src: PeerName, relay: PeerName },
}

impl ArrivalPath {
    fn route(self) -> SleeveRoute {
        match self {
            Self::Udp(from, _) => SleeveRoute::Udp(from),
            Self::Stream(_) => SleeveRoute::Tcp,
            Self::Fragments { relay, .. } => SleeveRoute::Relay(relay),
        }
    }
}

/// Results of lookups, reused within one batch.
#[derive(Default)]
struct BatchCache {
    connection: Option<Arc<WorkerConnection>>,
    /// Known source peer, with its VLAN tag on the TAP.
    known: Option<(PeerName, Option<u16>)>,
    learnt: Option<(Mac, PeerName, MacAuthority)>,
    /// Destination MAC address known to be on this host.
    local: Option<Mac>,
    allowed: LookupCache,
}

/// Returns whether the broadcast tree of `src` reaches this host over `connection`. Broadcasts that
/// arrive on other connections are not relayed.
fn on_tree(snapshot: &SleeveSnapshot, connection: &WorkerConnection, src: PeerName) -> bool {
    let tree = snapshot.tables.floods.get(&src);
    tree.is_some_and(|tree| tree.from == Some(connection.remote))
}

impl IncomingHalf {
    /// Creates the state before the thread starts.
    #[must_use]
    pub(crate) fn new(
        sender: FrameSender,
        reader: SnapshotReader,
        macs: Arc<SleeveMacTable>,
    ) -> Self {
        let (coalescer, batch, reassembler, reassembled, reassembled_bytes) = Default::default();
        Self {
            sender,
            reader,
            macs,
            coalescer,
            batch,
            reassembler,
            reassembled,
            reassembled_bytes,
        }
    }

    /// Receives and processes one batch. A receive error is ignored, because it only reports the
    /// failure of a packet that was sent earlier.
    pub(crate) fn process_batch(&mut self, socket: &FamilySocket, buffer: &mut [u8]) {
        let mut meta = [RecvMeta::default(); MAX_MESSAGES];
        let mut chunks = buffer.as_chunks_mut::<MESSAGE_BUFFER_LEN>().0.iter_mut();
        let mut buffers: [IoSliceMut<'_>; MAX_MESSAGES] = std::array::from_fn(|_| {
            IoSliceMut::new(chunks.next().map_or_default(|chunk| &mut chunk[..]))
        });
        let Ok(count) = socket.receive(&mut buffers, &mut meta) else {
            return;
        };

        let snapshot = self.reader.latest();
        self.batch = BatchCache::default();

        for (index, meta) in meta.iter().take(count).enumerate() {
            let start = index * MESSAGE_BUFFER_LEN;
            let end = start + meta.len.min(MESSAGE_BUFFER_LEN);
            let stride = meta.stride.max(1);
            let mut at = start;
            while at < end {
                let range = at..(at + stride).min(end);
                at = range.end;
                if let Some(divert) = self.sender.context.divert.get()
                    && divert(meta.addr, buffer.get(range.clone()).unwrap_or_default())
                {
                    continue;
                }
                let arrival = ArrivalPath::Udp(meta.addr, meta.ecn.map_or(0, |mark| mark as u8));
                self.on_packet(&snapshot, arrival, buffer, range);
            }
        }

        self.finish_batch(&snapshot, buffer);
    }

    /// Processes the packets at these positions of a buffer, which have come over the TCP stream of
    /// a peer.
    pub(crate) fn process_stream(
        &mut self,
        peer: PeerName,
        buffer: &mut [u8],
        packets: &[Range<usize>],
    ) {
        let snapshot = self.reader.latest();
        self.batch = BatchCache::default();
        for range in packets {
            self.on_packet(&snapshot, ArrivalPath::Stream(peer), buffer, range.clone());
        }
        self.finish_batch(&snapshot, buffer);
    }

    fn finish_batch(&mut self, snapshot: &SleeveSnapshot, buffer: &[u8]) {
        self.coalescer.flush(buffer, &mut self.sender);

        if !self.reassembled.is_empty() {
            let mut buffer = std::mem::take(&mut self.reassembled_bytes);
            for (arrival, range) in std::mem::take(&mut self.reassembled) {
                self.on_packet(snapshot, arrival, &mut buffer, range);
            }
            self.coalescer.flush(&buffer, &mut self.sender);
            buffer.clear();
            self.reassembled_bytes = buffer;
        }

        self.sender.flush();
    }

    /// Authenticates and decrypts the packet at `range` of `buffer`, and handles each of its
    /// records.
    fn on_packet(
        &mut self,
        snapshot: &SleeveSnapshot,
        arrival: ArrivalPath,
        buffer: &mut [u8],
        range: Range<usize>,
    ) {
        let counters = &self.sender.context.counters;
        counters.received_packets.count();

        let Some(bytes) = buffer.get_mut(range.clone()) else {
            return;
        };
        let Ok((name, _)) = packet::split(bytes) else {
            return counters.drop_malformed.count();
        };

        let Some(connection) = self.take_connection(snapshot, name) else {
            return self.sender.context.counters.drop_unknown_sender.count();
        };
        let counters = &self.sender.context.counters;

        let (from, mark) = match arrival {
            ArrivalPath::Udp(from, mark) => (Some(from), mark),
            ArrivalPath::Stream(peer) if peer == connection.remote => (None, 0),
            ArrivalPath::Fragments { src, .. }
                if src == connection.remote && connection.sealed() =>
            {
                (None, 0)
            }
            _ => return counters.drop_unknown_sender.count(),
        };

        let mut trusted = true;
        let start = match &connection.shared.opener {
            Some(opener) => match opener.open(bytes) {
                Ok(_) => SEALED_OVERHEAD,
                Err(error) => {
                    self.count_open_error(error);
                    self.batch.connection = Some(connection);
                    return;
                }
            },
            None => {
                let address = connection.state.remote.map(|remote| remote.ip());
                trusted =
                    !connection.strict_source || from.is_none_or(|from| address == Some(from.ip()));
                NAME_LEN
            }
        };

        connection
            .peer
            .traffic
            .record_received(1, range.len() as u64);
        if may_mark(mark) {
            ecn::mark_all(bytes.get_mut(start..).unwrap_or_default(), mark);
        }

        let buffer = &*buffer;
        let records = buffer
            .get(range.start + start..range.end)
            .unwrap_or_default();
        for record in packet::records(records) {
            let counters = &self.sender.context.counters;
            match record {
                Ok(record) if ecn::refuses(record.frame, mark) => counters.drop_congested.count(),
                Ok(record) => {
                    counters.received_frames.count();
                    self.on_record(snapshot, &connection, arrival, trusted, record, buffer);
                }
                Err(_) => counters.drop_malformed.count(),
            }
        }

        self.batch.connection = Some(connection);
    }

    /// Returns the connection whose packets begin with `name`. If that is the connection of the
    /// previous packet, it is taken out of the batch's cache instead of being looked up.
    fn take_connection(
        &mut self,
        snapshot: &SleeveSnapshot,
        name: PeerName,
    ) -> Option<Arc<WorkerConnection>> {
        self.batch
            .connection
            .take()
            .filter(|connection| connection.their_session_id() == name)
            .or_else(|| snapshot.by_peer.get(&name).cloned())
    }

    /// Counts a packet that could not be decrypted.
    fn count_open_error(&self, error: OpenError) {
        let counters = &self.sender.context.counters;
        match error {
            OpenError::Short => counters.drop_malformed.count(),
            OpenError::Forged => counters.drop_forged.count(),
            OpenError::Replay => counters.drop_replay.count(),
        }
    }

    /// Handles one record of a packet. `trusted` is false for an unencrypted packet that has not
    /// come from the neighbour's address.
    fn on_record(
        &mut self,
        snapshot: &SleeveSnapshot,
        connection: &Arc<WorkerConnection>,
        arrival: ArrivalPath,
        trusted: bool,
        record: FrameRecord<'_>,
        buffer: &[u8],
    ) {
        let context = &self.sender.context;
        let counters = &context.counters;
        let FrameRecord { src, dst, frame } = record;
        let special = match packet::kind(frame) {
            SleeveFrameKind::Data => None,
            SleeveFrameKind::Special(special) => Some(special),
            SleeveFrameKind::Damaged => return counters.drop_special.count(),
        };

        let is_between_ends = src == connection.remote && dst == context.own_name;
        if let Some(special) = special {
            if !is_between_ends {
                return counters.drop_special.count();
            }
            return self.on_special_frame(connection, arrival.route(), trusted, special);
        }

        if !trusted {
            return counters.drop_wrong_source.count();
        }
        if src == context.own_name {
            return counters.drop_own_source.count();
        }

        if let Some((fragment, data)) = FragmentHeader::parse(frame) {
            // Count only the fragments that are relayed. Frames from the neighbour to this host are
            // counted after reassembly.
            if fragment.content == FragmentContent::Frames && !is_between_ends {
                connection.peer.frames.count_received(1);
            }
            return match arrival {
                ArrivalPath::Fragments { .. } => counters.drop_malformed.count(),
                _ => self.on_fragment(snapshot, connection, PeerPair { src, dst }, fragment, data),
            };
        }

        connection.peer.frames.count_received(1);
        let is_relayed = snapshot.allowed.is_some() && src != connection.remote;
        let is_shared_flood =
            snapshot.tables.shares_tree && dst == context.own_name && is_for_group(frame);
        if is_relayed && !is_shared_flood {
            return counters.drop_forged_origin.count();
        }

        let tag = match self.batch.known {
            Some((known, tag)) if known == src => tag,
            _ => {
                if !snapshot.tables.known.contains(&src) {
                    return counters.drop_unknown_peer.count();
                }
                let tag = self.source_tag(snapshot, connection, src);
                self.batch.known = Some((src, tag));
                tag
            }
        };

        let flag = self.frame_flag(snapshot, frame, is_relayed);
        let tag = tag.map(|tag| tag | flag);

        if dst == context.own_name {
            self.deliver(snapshot, connection, src, tag, frame, buffer);
        } else {
            self.relay(snapshot, connection, PeerPair { src, dst }, frame);
        }
    }

    /// Returns the VLAN tag that identifies the source peer `src` on the TAP. If `connection` is
    /// not on that peer's broadcast tree, the tag gets the leaf flag, which tells the fast path to
    /// deliver a broadcast locally without relaying it.
    fn source_tag(
        &self,
        snapshot: &SleeveSnapshot,
        connection: &WorkerConnection,
        src: PeerName,
    ) -> Option<u16> {
        let leaf = if on_tree(snapshot, connection, src) {
            0
        } else if self.sender.context.source == FrameSource::Ovs {
            OVS_LEAF_TAG
        } else {
            LEAF_TAG
        };

        self.sender.tag(snapshot, src).map(|tag| tag | leaf)
    }

    /// Returns the flag that this particular frame needs in its VLAN tag, or 0.
    fn frame_flag(&self, snapshot: &SleeveSnapshot, frame: &[u8], is_relayed: bool) -> u16 {
        match self.sender.context.source {
            FrameSource::Bpf if is_relayed => RELAYED_TAG,
            // Without the leaf flag, Open vSwitch would flood a unicast frame for an unknown MAC
            // address to other peers.
            FrameSource::Ovs if snapshot.allowed.is_some() && !is_for_group(frame) => OVS_LEAF_TAG,
            _ => 0,
        }
    }

    /// Adds a fragment to its packet, or relays it. Fragments are never relayed over the fast path,
    /// because only sleeve's threads can reassemble them.
    fn on_fragment(
        &mut self,
        snapshot: &SleeveSnapshot,
        connection: &WorkerConnection,
        peers: PeerPair,
        fragment: FragmentHeader,
        data: &[u8],
    ) {
        let counters = &self.sender.context.counters;
        // Drop fragments from unknown peers, except those of probes, which may arrive before the
        // topology lists their sender.
        if fragment.content == FragmentContent::Frames
            && !snapshot.tables.known.contains(&peers.src)
        {
            return counters.drop_unknown_peer.count();
        }

        if peers.dst == self.sender.context.own_name {
            if let Some(packet) = self.reassembler.add(peers.src, fragment, data) {
                let start = self.reassembled_bytes.len();
                self.reassembled_bytes.extend(packet);
                let arrival = ArrivalPath::Fragments {
                    src: peers.src,
                    relay: connection.remote,
                };
                self.reassembled
                    .push((arrival, start..self.reassembled_bytes.len()));
            }
            return;
        }

        let Some(hop_limit) = fragment.hop_limit.checked_sub(1) else {
            return counters.drop_hop_limit.count();
        };
        let fragment = FragmentHeader {
            hop_limit,
            ..fragment
        };

        match snapshot.relay(peers.dst) {
            None => counters.drop_no_route.count(),
            Some(next) if next.remote == connection.remote => counters.drop_returning.count(),
            Some(next) => {
                // Don't count probes, because hosts also probe relays that they never use.
                if fragment.content == FragmentContent::Frames {
                    counters.relayed.count();
                }
                self.sender.relay_fragment(next, peers, fragment, data);
            }
        }
    }

    fn on_special_frame(
        &self,
        connection: &WorkerConnection,
        route: SleeveRoute,
        trusted: bool,
        special: SpecialFrame,
    ) {
        let context = &self.sender.context;
        let event = match (special, route) {
            (SpecialFrame::Probe(probe), _) if connection.has_probes() => {
                PathEvent::Probe(probe, route)
            }
            (SpecialFrame::Heartbeat { conn_uid }, SleeveRoute::Udp(from)) => {
                PathEvent::Heartbeat { conn_uid, from }
            }
            // Only probes and heartbeats contain a secret that proves their sender, so only they
            // are accepted from a new address.
            _ if !trusted => return context.counters.drop_wrong_source.count(),
            (SpecialFrame::FragmentationTest, SleeveRoute::Udp(_)) => PathEvent::FragmentationTest,
            (SpecialFrame::MtuTest { mtu }, SleeveRoute::Udp(_)) => PathEvent::MtuTest { mtu },
            _ => return context.counters.drop_special.count(),
        };

        let origin = if trusted {
            ReportOrigin::Neighbour
        } else {
            ReportOrigin::Unauthenticated
        };
        if !connection.may_report(context.now(), origin) {
            return context.counters.drop_special_rate.count();
        }

        context.counters.special.count();
        (context.events)(connection.id, event);
    }

    fn relay(
        &mut self,
        snapshot: &SleeveSnapshot,
        connection: &WorkerConnection,
        peers: PeerPair,
        frame: &[u8],
    ) {
        if snapshot.tables.on_demand.contains(&peers.dst) {
            return self
                .sender
                .enqueue(&mut self.reader, peers, &TapFrames::single(frame));
        }

        let counters = &self.sender.context.counters;
        let Some(next_hop) = snapshot.tables.unicast.get(&peers.dst) else {
            return if snapshot.tables.known.contains(&peers.dst) {
                counters.drop_no_route.count()
            } else {
                counters.drop_unknown_peer.count()
            };
        };

        let returning = match next_hop {
            NextHop::Sleeve(id) => snapshot
                .connections
                .get(id)
                .is_some_and(|next| next.remote == connection.remote),
            // Several neighbours may share one address, so compare the whole next hop too.
            NextHop::Vxlan { remote, .. } => {
                connection.state.remote.map(|from| from.ip()) == Some(remote.ip())
                    && snapshot.tables.unicast.get(&connection.remote) == Some(next_hop)
            }
        };
        if returning {
            return counters.drop_returning.count();
        }

        counters.relayed.count();
        self.sender.send(
            snapshot,
            *next_hop,
            peers,
            &TapFrames::single(frame),
            DeliveryKind::Unicast,
        );
    }

    /// Delivers a frame to this host. With [`FrameSource::Bridge`], also relays frames whose
    /// destination is not known to be here (wire.md 6.9).
    fn deliver(
        &mut self,
        snapshot: &SleeveSnapshot,
        connection: &WorkerConnection,
        src: PeerName,
        tag: Option<u16>,
        frame: &[u8],
        buffer: &[u8],
    ) {
        let context = &self.sender.context;
        let Some((dst_mac, src_mac)) = macs(frame) else {
            return;
        };
        if src_mac == [0; 6] || src_mac[0] & 1 != 0 {
            return context.counters.drop_bad_source_mac.count();
        }

        // If the frame gets a VLAN tag, the fast path learns its source address, not this thread.
        // The BPF programs also check the frame's addresses, so skip that check here.
        let is_left_to_bpf = tag.is_some() && context.source == FrameSource::Bpf;
        let allowed = if is_left_to_bpf {
            None
        } else {
            snapshot.allowed.as_deref()
        };
        let checked = allowed.map(|allowed| (allowed, allowed::parse(frame)));
        let authority =
            checked
                .as_ref()
                .map_or(Some(MacAuthority::Unchecked), |(allowed, packet)| {
                    let checker = AddressChecker {
                        allowed,
                        context,
                        cache: &self.batch.allowed,
                    };
                    checker.admit(packet, src, src != connection.remote)
                });

        // Only deliver admitted frames. A refused flood is still passed on below, because it may be
        // meant for hosts further along the tree, which check it themselves.
        if let Some(authority) = authority {
            if (tag.is_none() || checked.is_some()) && !self.learn(src_mac, src, authority) {
                return;
            }
            let new_dst =
                checked.and_then(|(_, packet)| self.corrected_mac(snapshot, &packet, dst_mac));
            self.inject(snapshot, src, tag, new_dst, frame, buffer);
        }

        let is_checked_unicast = snapshot.allowed.is_some() && dst_mac[0] & 1 == 0;
        if self.sender.context.source != FrameSource::Bridge
            || is_checked_unicast
            || self.is_local(dst_mac)
        {
            return;
        }

        if !on_tree(snapshot, connection, src) {
            return self.sender.context.counters.flood_astray.count();
        }
        let peers = PeerPair {
            src,
            dst: connection.remote,
        };
        self.sender
            .flood(snapshot, peers, &TapFrames::single(frame));
    }

    /// Learns that a MAC address is at the peer `src`. Returns `false`, and counts a drop, if it
    /// belongs to this host.
    fn learn(&mut self, mac: Mac, src: PeerName, authority: MacAuthority) -> bool {
        if self.batch.learnt == Some((mac, src, authority)) {
            return true;
        }

        let context = &self.sender.context;
        match self.macs.learn_remote(mac, src, authority, context.now()) {
            Ok(Some(_)) => context.counters.moved.count(),
            Ok(None) => {}
            Err(SpoofedMac) => {
                context.counters.drop_spoofed_mac.count();
                return false;
            }
        }

        self.batch.learnt = Some((mac, src, authority));
        true
    }

    fn is_local(&mut self, mac: Mac) -> bool {
        let is_local = self.batch.local == Some(mac) || self.macs.is_local(mac);
        if is_local {
            self.batch.local = Some(mac);
        }
        is_local
    }

    /// Finds the right container for a packet whose destination MAC address is not on this host,
    /// which happens if the sender's neighbour cache is stale or poisoned. Returns the MAC address
    /// of the local container that has the packet's destination IP address.
    fn corrected_mac(
        &mut self,
        snapshot: &SleeveSnapshot,
        packet: &Packet,
        dst_mac: Mac,
    ) -> Option<Mac> {
        let ip = packet.addressee()?;
        if self.is_local(dst_mac) {
            return None;
        }
        let new_dst = snapshot.containers.get(&ip_addr(ip));
        new_dst.copied().filter(|new_dst| *new_dst != dst_mac)
    }

    /// Writes a frame from the peer `src` to the TAP. `new_dst`, if given, replaces its destination
    /// MAC address.
    fn inject(
        &mut self,
        snapshot: &SleeveSnapshot,
        src: PeerName,
        tag: Option<u16>,
        new_dst: Option<Mac>,
        frame: &[u8],
        buffer: &[u8],
    ) {
        let dst = self.sender.context.own_name;
        if self
            .sender
            .handle_oversized(snapshot, PeerPair { src, dst }, frame, tag)
        {
            return;
        }

        if let Some(new_dst) = new_dst {
            self.sender.context.counters.readdressed.count();
            let frame = [&new_dst, frame.get(new_dst.len()..).unwrap_or_default()].concat();
            return write_single(&frame, 0, tag, &mut self.sender);
        }

        let start = frame.as_ptr().addr().wrapping_sub(buffer.as_ptr().addr());
        let range = start..start.wrapping_add(frame.len());
        self.coalescer.push(buffer, range, tag, &mut self.sender);
    }
}
