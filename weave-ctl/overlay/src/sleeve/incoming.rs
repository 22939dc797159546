//! Receiving thread: reads packets from the UDP sockets of a worker, writes frames for this host to the TAP, and
//! relays other frames.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use quinn_udp::RecvMeta;
use weave_common::LEAF_TAG;
use weave_types::name::PeerName;

use super::coalesce::{Coalescer, Sink};
use super::counters::Cells;
use super::frame_sender::FrameSender;
use super::macs::{Location, Macs, Spoofed};
use super::outgoing::macs;
use super::packet::{self, Kind, NAME, Record, SEALED_OVERHEAD};
use super::seal::OpenError;
use super::segment::Frames;
use super::send_queue::PeerPair;
use super::snapshot::{Connection, Snapshot, SnapshotReader};
use super::socket::{Socket, wait};
use super::tap::Tap;
use super::{FrameSource, NextHop, OVS_LEAF_TAG, PathEvent, SpecialFrame};

/// Maximum number of messages received by one system call.
const MESSAGES: usize = 16;
/// Length of the buffer for one message, in bytes: several coalesced packets, or one packet of maximum
/// length.
const MESSAGE: usize = 64 << 10;

/// State of the thread.
pub(crate) struct Incoming {
    tap: Arc<Tap>,
    sender: FrameSender,
    reader: SnapshotReader,
    macs: Arc<Macs>,
    coalescer: Coalescer,
    batch: BatchCache,
}

/// Results of lookups, reused within one batch.
#[derive(Default)]
struct BatchCache {
    connection: Option<Arc<Connection>>,
    /// Known source peer, with its VLAN tag on the TAP.
    known: Option<(PeerName, Option<u16>)>,
    learnt: Option<([u8; 6], PeerName)>,
    /// Destination MAC address known to be on this host.
    local: Option<[u8; 6]>,
}

/// Returns whether this connection is the one on which broadcasts of `src` arrive along the tree. Only these
/// are relayed.
fn on_tree(snapshot: &Snapshot, connection: &Connection, src: PeerName) -> bool {
    let tree = snapshot.tables.floods.get(&src);
    tree.is_some_and(|tree| tree.from == Some(connection.remote))
}

fn fd(socket: Option<&Socket>) -> Option<BorrowedFd<'_>> {
    socket.map(Socket::as_fd)
}

struct TapSink<'a> {
    tap: &'a Tap,
    cells: &'a Cells,
}

impl Sink for TapSink<'_> {
    fn write(&mut self, parts: &[IoSlice<'_>], segments: usize) {
        match self.tap.write(parts) {
            Ok(()) => {
                self.cells.injected.count();
                self.cells.coalesced.add(segments.saturating_sub(1) as u64);
            }
            Err(_) => self.cells.drop_inject.add(segments as u64),
        }
    }
}

impl Incoming {
    /// Creates the state before the thread starts.
    #[must_use]
    pub(crate) fn new(tap: Arc<Tap>, sender: FrameSender, reader: SnapshotReader, macs: Arc<Macs>) -> Self {
        let (coalescer, batch) = Default::default();
        Self {
            tap,
            sender,
            reader,
            macs,
            coalescer,
            batch,
        }
    }

    /// Moves packets until `stop` is closed.
    pub(crate) fn run(mut self, stop: BorrowedFd<'_>) -> io::Result<()> {
        let mut area = vec![0; MESSAGES * MESSAGE];
        let sockets = Arc::clone(&self.sender.context.sockets);
        let ([df, df6], [fragmenting, fragmenting6]) = (sockets.df.both(), sockets.fragmenting.both());
        loop {
            let [stopped, ready @ ..] =
                wait([Some(stop), fd(df), fd(df6), fd(fragmenting), fd(fragmenting6)])?;
            if stopped {
                return Ok(());
            }
            let ready = [df, df6, fragmenting, fragmenting6].into_iter().zip(ready);
            for socket in ready.filter_map(|(socket, ready)| socket.filter(|_| ready)) {
                self.batch(socket, &mut area);
            }
        }
    }

    /// Receives and processes one batch. Receive errors refer to packets sent earlier and are ignored.
    fn batch(&mut self, socket: &Socket, area: &mut [u8]) {
        let mut meta = [RecvMeta::default(); MESSAGES];
        let mut chunks = area.chunks_exact_mut(MESSAGE);
        let mut buffers: [IoSliceMut<'_>; MESSAGES] =
            std::array::from_fn(|_| IoSliceMut::new(chunks.next().unwrap_or_default()));
        let Ok(count) = socket.receive(&mut buffers, &mut meta) else {
            return;
        };
        let snapshot = self.reader.latest();
        self.batch = BatchCache::default();
        for (index, meta) in meta.iter().take(count).enumerate() {
            let start = index * MESSAGE;
            let end = start + meta.len.min(MESSAGE);
            let stride = meta.stride.max(1);
            let mut at = start;
            while at < end {
                let range = at..(at + stride).min(end);
                at = range.end;
                self.packet(&snapshot, meta.addr, area, range);
            }
        }
        let context = &self.sender.context;
        let mut sink = TapSink {
            tap: &self.tap,
            cells: &context.cells,
        };
        self.coalescer.flush(area, &mut sink);
        self.sender.flush();
    }

    fn packet(&mut self, snapshot: &Snapshot, from: SocketAddr, area: &mut [u8], range: Range<usize>) {
        let cells = &self.sender.context.cells;
        cells.received_packets.count();
        let Some(bytes) = area.get_mut(range.clone()) else {
            return;
        };
        let Ok((name, _)) = packet::split(bytes) else {
            return cells.drop_malformed.count();
        };
        let connection = match self
            .batch
            .connection
            .take()
            .filter(|connection| connection.remote == name)
        {
            Some(connection) => connection,
            None => match snapshot.by_peer.get(&name) {
                Some(connection) => Arc::clone(connection),
                None => return cells.drop_unknown_sender.count(),
            },
        };
        let mut trusted = true;
        let start = match &connection.shared.opener {
            Some(opener) => match opener.open(bytes) {
                Ok(_) => SEALED_OVERHEAD,
                Err(error) => {
                    match error {
                        OpenError::Short => cells.drop_malformed.count(),
                        OpenError::Forged => cells.drop_forged.count(),
                        OpenError::Replay => cells.drop_replay.count(),
                    }
                    return self.batch.connection = Some(connection);
                }
            },
            None => {
                let address = connection.state.remote.map(|remote| remote.ip());
                trusted = !connection.strict_source || address == Some(from.ip());
                NAME
            }
        };
        connection.shared.traffic.received(1, range.len() as u64);
        let area = &*area;
        let records = area.get(range.start + start..range.end).unwrap_or_default();
        for record in packet::records(records) {
            let cells = &self.sender.context.cells;
            match record {
                Ok(record) => {
                    cells.received_frames.count();
                    self.record(snapshot, &connection, from, trusted, record, area);
                }
                Err(_) => cells.drop_malformed.count(),
            }
        }
        self.batch.connection = Some(connection);
    }

    fn record(
        &mut self,
        snapshot: &Snapshot,
        connection: &Arc<Connection>,
        from: SocketAddr,
        trusted: bool,
        record: Record<'_>,
        area: &[u8],
    ) {
        let context = &self.sender.context;
        let cells = &context.cells;
        let Record { src, dst, frame } = record;
        let special = match packet::kind(frame) {
            Kind::Data => None,
            Kind::Special(special) => Some(special),
            Kind::Damaged => return cells.drop_special.count(),
        };
        if let Some(special) = special {
            if src != connection.remote || dst != context.own {
                return cells.drop_special.count();
            }
            return self.special(connection, from, trusted, special);
        }
        if !trusted {
            return cells.drop_wrong_source.count();
        }
        if src == context.own {
            return cells.drop_own_source.count();
        }
        let tag = match self.batch.known {
            Some((known, tag)) if known == src => tag,
            _ => {
                if !snapshot.tables.known.contains(&src) {
                    return cells.drop_unknown_peer.count();
                }
                let leaf = if on_tree(snapshot, connection, src) {
                    0
                } else if context.source == FrameSource::Ovs {
                    OVS_LEAF_TAG
                } else {
                    LEAF_TAG
                };
                let tag = self.sender.tag(snapshot, src).map(|tag| tag | leaf);
                self.batch.known = Some((src, tag));
                tag
            }
        };
        if dst == context.own {
            self.deliver(snapshot, connection, src, tag, frame, area);
        } else {
            self.relay(snapshot, connection, PeerPair { src, dst }, frame);
        }
    }

    fn special(&self, connection: &Connection, from: SocketAddr, trusted: bool, special: SpecialFrame) {
        let context = &self.sender.context;
        let arrived = match special {
            SpecialFrame::Heartbeat { conn_uid } => PathEvent::Heartbeat { conn_uid, from },
            // A neighbour announces a changed address by a heartbeat, not by other special frames.
            _ if !trusted => return context.cells.drop_wrong_source.count(),
            SpecialFrame::FragmentationTest => PathEvent::FragmentationTest,
            SpecialFrame::MtuTest { mtu } => PathEvent::MtuTest { mtu },
            SpecialFrame::MtuProvocation => return,
        };
        if !connection.may_report(context.now(), trusted) {
            return context.cells.drop_special_rate.count();
        }
        context.cells.special.count();
        (context.events)(connection.conn, arrived);
    }

    fn relay(&mut self, snapshot: &Snapshot, connection: &Connection, peers: PeerPair, frame: &[u8]) {
        let cells = &self.sender.context.cells;
        let Some(next_hop) = snapshot.tables.unicast.get(&peers.dst) else {
            return match snapshot.tables.known.contains(&peers.dst) {
                true => cells.drop_no_route.count(),
                false => cells.drop_unknown_peer.count(),
            };
        };
        let returning = match next_hop {
            NextHop::Sleeve(conn) => snapshot
                .connections
                .get(conn)
                .is_some_and(|next| next.remote == connection.remote),
            NextHop::Vxlan { remote, .. } => connection
                .state
                .remote
                .is_some_and(|from| from.ip() == remote.ip()),
        };
        if returning {
            return cells.drop_returning.count();
        }
        cells.relayed.count();
        self.sender
            .send(snapshot, *next_hop, peers, &Frames::single(frame), false);
    }

    /// Delivers a frame to this host. In bridge mode, also relays frames whose destination is not known to be
    /// here (wire.md 6.9).
    fn deliver(
        &mut self,
        snapshot: &Snapshot,
        connection: &Connection,
        src: PeerName,
        tag: Option<u16>,
        frame: &[u8],
        area: &[u8],
    ) {
        let context = &self.sender.context;
        let Some((dst_mac, src_mac)) = macs(frame) else {
            return;
        };
        let bridge = context.source == FrameSource::Bridge;
        if src_mac == [0; 6] || src_mac[0] & 1 != 0 {
            return context.cells.drop_bad_source_mac.count();
        }
        // The BPF programs learn the address from the tag.
        if tag.is_none() && self.batch.learnt != Some((src_mac, src)) {
            match self.macs.learn_remote(src_mac, src, context.now()) {
                Ok(Some(_)) => context.cells.moved.count(),
                Ok(None) => {}
                Err(Spoofed) => return context.cells.drop_spoofed_mac.count(),
            }
            self.batch.learnt = Some((src_mac, src));
        }
        let own = PeerPair {
            src,
            dst: context.own,
        };
        let is_oversized = self.sender.handle_oversized(snapshot, own, frame, tag);
        let context = &self.sender.context;
        if !is_oversized {
            let start = frame.as_ptr().addr().wrapping_sub(area.as_ptr().addr());
            let mut sink = TapSink {
                tap: &self.tap,
                cells: &context.cells,
            };
            self.coalescer
                .push(area, start..start.wrapping_add(frame.len()), tag, &mut sink);
        }
        if !bridge || self.batch.local == Some(dst_mac) {
            return;
        }
        if self.macs.lookup(dst_mac) == Some(Location::Local) {
            self.batch.local = Some(dst_mac);
            return;
        }
        if !on_tree(snapshot, connection, src) {
            return context.cells.flood_astray.count();
        }
        let peers = PeerPair {
            src,
            dst: connection.remote,
        };
        self.sender.flood(snapshot, peers, &Frames::single(frame));
    }
}
