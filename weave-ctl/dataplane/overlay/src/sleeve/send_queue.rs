//! Send queue of a sleeve worker thread: gathers frames by neighbour and path while a batch is
//! processed, laid out so that one system call sends many packets (wire.md 6.8, "Aggregation").
//!
//! `SendQueue` keeps one `PacketBuilder` for each neighbour and path. A builder packs frames into
//! packets and encrypts them in place. Consecutive packets of equal size form one GSO message, and
//! a flush sends the messages for several neighbours together.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use weave_paths::sleeve::headers::SleeveHeaders;
use weave_types::name::PeerName;

use super::packet::{
    self, Df, ETH_LEN, MAX_PAYLOAD, NAME_LEN, NUMBER_LEN, RECORD_HEADER_LEN, SEALED_OVERHEAD,
    packet_overhead, record_header,
};
use super::reassembly::{FragmentContent, FragmentHeader, HOP_LIMIT};
use super::shared::ThreadContext;
use super::snapshot::{ReportOrigin, WorkerConnection};
use super::socket::{MAX_SEGMENTS, UdpMessage, path_mtu};
use super::{NextHop, PathEvent, SleeveTransport};

/// Maximum number of frames in one packet.
const MAX_FRAMES: u32 = 100;
/// Maximum number of packet builders, one for each neighbour and path. Each has a buffer of 64 KB.
const MAX_BUILDERS: usize = 32;
/// A fragment is only added to a partly filled packet if at least this many bytes of it fit.
const MIN_FRAGMENT: usize = 32;

/// Source and destination peer of a frame.
#[derive(Clone, Copy)]
pub(crate) struct PeerPair {
    /// Peer on whose host the frame was captured.
    pub(crate) src: PeerName,
    /// Peer that delivers the frame.
    pub(crate) dst: PeerName,
}

/// Next hop with everything needed to write a packet.
pub(crate) enum ResolvedNextHop<'a> {
    /// Sleeve packets on this connection, with this traffic class.
    Sleeve(&'a Arc<WorkerConnection>, u8),
    /// Packets that are encrypted for the first connection, and sent as fragments over the second.
    Fragments(&'a Arc<WorkerConnection>, &'a Arc<WorkerConnection>),
    /// VXLAN packets with this VNI and traffic class.
    Vxlan(NextHop, u32, u8),
}

/// Packets that one thread is about to send.
pub(crate) struct SendQueue {
    context: Arc<ThreadContext>,
    builders: Vec<PacketBuilder>,
    spare: Vec<Vec<u8>>,
    vxlan: super::vxlan::VxlanOut,
    /// Set while `whole` contains a packet that still has to be fragmented, with the two
    /// connections of [`ResolvedNextHop::Fragments`]. Fragmenting waits until the caller has
    /// written the frame.
    uncut: Option<(Arc<WorkerConnection>, Arc<WorkerConnection>)>,
    whole: Vec<u8>,
}

/// Builds packets for one neighbour on one path (DF or fragmentable).
struct PacketBuilder {
    connection: Arc<WorkerConnection>,
    df: Df,
    /// Traffic class of all packets in `buffer`.
    class: u8,
    /// Finished packets of `segment` bytes each, followed by the packet that still takes frames.
    buffer: Vec<u8>,
    /// Offset of the unfinished packet in `buffer`.
    start: usize,
    /// Number of frames in the unfinished packet.
    frames: u32,
    finished: usize,
    segment: usize,
}

impl SendQueue {
    /// Creates an empty queue.
    #[must_use]
    pub(crate) fn new(context: Arc<ThreadContext>) -> Self {
        let vxlan = super::vxlan::VxlanOut::new(Arc::clone(&context));
        Self {
            context,
            builders: Vec::new(),
            spare: Vec::new(),
            vxlan,
            uncut: None,
            whole: Vec::new(),
        }
    }

    /// Reserves space for a frame of `len` bytes on a connection. The caller fills the space at
    /// once. Returns `None`, and counts the drop, if the frame is too long or the neighbour's
    /// address is not known.
    #[inline]
    pub(crate) fn reserve_frame(
        &mut self,
        connection: &Arc<WorkerConnection>,
        df: Df,
        class: u8,
        peers: PeerPair,
        len: usize,
    ) -> Option<&mut [u8]> {
        let index = self.builder(connection, df)?;
        let builder = self.builders.get_mut(index)?;

        // Send what is queued when the class changes. A separate builder for each class would
        // reorder a TCP connection in which only some packets use ECN.
        if builder.class != class {
            builder.finish(&self.context);
            builder.send(&self.context, builder.buffer.len());
            builder.class = class;
        }

        builder.reserve_frame(&self.context, peers, len)
    }

    /// Reserves space for a frame of `len` bytes. The caller fills the space at once. Returns
    /// `None` as [`SendQueue::reserve_frame`] does.
    #[inline]
    pub(crate) fn reserve(
        &mut self,
        resolved: &ResolvedNextHop<'_>,
        df: Df,
        peers: PeerPair,
        len: usize,
    ) -> Option<&mut [u8]> {
        match resolved {
            ResolvedNextHop::Sleeve(connection, class) => {
                self.reserve_frame(connection, df, *class, peers, len)
            }
            ResolvedNextHop::Fragments(connection, next) => {
                self.cut();
                let Ok(total) = u16::try_from(SEALED_OVERHEAD + RECORD_HEADER_LEN + len) else {
                    self.context.counters.drop_too_big.count();
                    return None;
                };

                packet::start(
                    &mut self.whole,
                    connection.our_session_id(self.context.own_name),
                    true,
                );
                self.whole
                    .extend(record_header(peers.src, peers.dst, len as u16));
                self.whole.resize(total.into(), 0);
                self.uncut = Some((Arc::clone(connection), Arc::clone(next)));
                self.whole.get_mut(SEALED_OVERHEAD + RECORD_HEADER_LEN..)
            }
            ResolvedNextHop::Vxlan(next_hop, vni, class) => {
                let space = self.vxlan.reserve_frame(*next_hop, *vni, *class, len)?;
                self.context.counters.relayed_vxlan.count();
                Some(space)
            }
        }
    }

    /// Encrypts the packet in `whole`, if there is one, and queues its fragments.
    fn cut(&mut self) {
        let Some((connection, next)) = self.uncut.take() else {
            return;
        };

        let mut whole = std::mem::take(&mut self.whole);
        if let Some(sealer) = &connection.shared.sealer
            && sealer.seal(Df::Set, &mut whole).is_ok()
        {
            self.push_packet(&next, connection.remote, FragmentContent::Frames, &whole);
        }
        self.whole = whole;
    }

    /// Queues the fragments of an encrypted packet for `dst`, which has at most 65,535 bytes.
    pub(crate) fn push_packet(
        &mut self,
        next: &Arc<WorkerConnection>,
        dst: PeerName,
        content: FragmentContent,
        packet: &[u8],
    ) {
        // Use the last two bytes of the packet number as the fragment ID.
        let Some(&[.., high, low]) = packet.first_chunk::<{ NAME_LEN + NUMBER_LEN }>() else {
            return;
        };

        let fragment = FragmentHeader {
            content,
            hop_limit: HOP_LIMIT,
            id: u16::from_be_bytes([high, low]),
            offset: 0,
            total: packet.len() as u16,
        };
        let src = self.context.own_name;
        self.push_fragments(next, PeerPair { src, dst }, fragment, packet);
    }

    /// Queues `data` as fragments, starting at the offset in `fragment`. The fragments are sized to
    /// fill whole packets, so that one system call can send many of them.
    pub(crate) fn push_fragments(
        &mut self,
        next: &Arc<WorkerConnection>,
        peers: PeerPair,
        mut fragment: FragmentHeader,
        mut data: &[u8],
    ) {
        while !data.is_empty()
            && let Some(builder) = self
                .builder(next, Df::Set)
                .and_then(|index| self.builders.get(index))
        {
            let rest = fragment_room(next, builder.buffer.len() - builder.start);
            let room = if builder.frames > 0 && rest >= MIN_FRAGMENT {
                rest
            } else {
                fragment_room(next, packet_overhead(next.sealed())).max(MIN_FRAGMENT)
            };

            let (now, later) = data.split_at(room.min(data.len()));
            let Some((header, space)) = self
                .reserve_frame(next, Df::Set, 0, peers, ETH_LEN + now.len())
                .and_then(<[u8]>::split_first_chunk_mut)
            else {
                return;
            };

            *header = fragment.header();
            space.copy_from_slice(now);
            fragment.offset += now.len() as u16;
            data = later;
        }
    }

    fn builder(&mut self, connection: &Arc<WorkerConnection>, df: Df) -> Option<usize> {
        let existing = self
            .builders
            .iter()
            .position(|builder| builder.df == df && Arc::ptr_eq(&builder.connection, connection));
        if let Some(index) = existing {
            return Some(index);
        }

        if connection.state.remote.is_none() && connection.state.transport != SleeveTransport::Tcp {
            self.context.counters.drop_no_contact.count();
            return None;
        }

        if self.builders.len() >= MAX_BUILDERS {
            self.flush();
        }

        watch_path_mtu(&self.context, connection);
        let buffer = self.spare.pop().unwrap_or_default();
        self.builders.push(PacketBuilder {
            connection: Arc::clone(connection),
            df,
            class: 0,
            buffer,
            start: 0,
            frames: 0,
            finished: 0,
            segment: 0,
        });
        Some(self.builders.len() - 1)
    }

    /// Sends all packets.
    pub(crate) fn flush(&mut self) {
        self.cut();
        for builder in &mut self.builders {
            builder.finish(&self.context);
        }

        for df in [Df::Set, Df::Clear] {
            self.send_together(df);
        }

        for mut builder in self.builders.drain(..) {
            builder.send(&self.context, builder.buffer.len());
            builder.buffer.clear();
            self.spare.push(builder.buffer);
        }

        self.vxlan.flush();
    }

    /// Sends the packets for several neighbours in one system call. Packets that the kernel refuses
    /// stay queued: they are then sent one neighbour at a time, which shows which of them cannot be
    /// reached.
    fn send_together(&mut self, df: Df) {
        if self.builders.len() < 2 {
            return;
        }

        let context = &self.context;
        let socket = context.socket(df);
        let mut ready: Vec<&mut PacketBuilder> = self
            .builders
            .iter_mut()
            .filter(|builder| {
                builder.connection.state.transport != SleeveTransport::Tcp
                    && builder.df == df
                    && !builder.buffer.is_empty()
                    && (builder.finished <= 1 || socket.supports_gso())
            })
            .collect();
        if ready.len() < 2 {
            return;
        }

        let messages: Vec<UdpMessage<'_>> = ready
            .iter()
            .filter_map(|builder| builder.message())
            .collect();
        // A builder is only created for a connection with an address, so this should not happen. If
        // it does, leave the messages to be sent separately.
        if messages.len() != ready.len() {
            return;
        }

        let Ok(sent) = socket.send(&messages) else {
            return;
        };
        context.counters.sent_batches.count();
        for builder in ready.iter_mut().take(sent) {
            builder.record_sent(context);
        }
    }
}

impl PacketBuilder {
    /// Returns the finished packets as one message.
    fn message(&self) -> Option<UdpMessage<'_>> {
        Some(UdpMessage {
            remote: self.connection.state.remote?,
            local: self.connection.state.local,
            contents: &self.buffer,
            class: self.class,
            segment: match self.finished {
                0 | 1 => None,
                _ => Some(u16::try_from(self.segment).ok()?),
            },
        })
    }

    /// Updates counters and buffer after [`PacketBuilder::message`] was sent.
    fn record_sent(&mut self, context: &ThreadContext) {
        let count = self.buffer.len().div_ceil(self.segment.max(1)) as u64;
        context.counters.sent_packets.add(count);
        self.connection
            .peer
            .traffic
            .record_sent(count, self.buffer.len() as u64);

        self.buffer.clear();
        self.start = 0;
        self.finished = 0;
    }

    fn reserve_frame(
        &mut self,
        context: &ThreadContext,
        peers: PeerPair,
        len: usize,
    ) -> Option<&mut [u8]> {
        let max_payload = usize::from(self.connection.limits().max_payload);
        let record = RECORD_HEADER_LEN + len;
        let overhead = packet_overhead(self.connection.sealed());

        if self.frames > 0 {
            let packet = self.buffer.len() - self.start;
            let full = self.frames >= MAX_FRAMES
                || packet + record > max_payload
                || self.buffer.len() + record > usize::from(MAX_PAYLOAD);
            if full {
                self.finish(context);
            }
        }

        if self.frames == 0 {
            let max_packet_len = if self.df == Df::Set {
                max_payload
            } else {
                usize::from(MAX_PAYLOAD)
            };
            if overhead + record > max_packet_len {
                context.counters.drop_too_big.count();
                return None;
            }

            // A message has the same size limit as a packet.
            let message_len = self.buffer.len() + overhead + record;
            if message_len > usize::from(MAX_PAYLOAD) || self.finished >= MAX_SEGMENTS {
                self.send(context, self.start);
            }

            self.start = self.buffer.len();
            self.buffer
                .extend_from_slice(&self.connection.our_session_id(context.own_name).to_bytes());
            self.buffer.resize(self.start + overhead, 0);
        }

        let header = record_header(peers.src, peers.dst, u16::try_from(len).ok()?);
        self.buffer.extend_from_slice(&header);
        let at = self.buffer.len();
        self.buffer.resize(at + len, 0);
        self.frames += 1;
        context.counters.sent_frames.count();
        self.buffer.get_mut(at..)
    }

    /// Finishes the current packet. Sends the finished packets if no other packet can join them in
    /// one message.
    fn finish(&mut self, context: &ThreadContext) {
        if self.frames == 0 {
            return;
        }

        self.frames = 0;
        if let (Some(sealer), Some(packet)) = (
            &self.connection.shared.sealer,
            self.buffer.get_mut(self.start..),
        ) && sealer.seal(self.df, packet).is_err()
        {
            context.counters.drop_exhausted.count();
            self.buffer.truncate(self.start);
            return;
        }

        let len = self.buffer.len() - self.start;
        // Only the last packet of a message may be shorter than the others, and none may be longer.
        if self.finished > 0 && len > self.segment {
            self.send(context, self.start);
        }
        if self.finished == 0 {
            self.segment = len;
        }

        self.finished += 1;
        self.start = self.buffer.len();
        if len < self.segment || len > usize::from(self.connection.limits().max_payload) {
            self.send(context, self.start);
        }
    }

    /// Sends the packets in front of offset `end`.
    fn send(&mut self, context: &ThreadContext, end: usize) {
        if let Some(packets) = self.buffer.get(..end).filter(|packets| !packets.is_empty()) {
            transmit(
                context,
                &self.connection,
                self.df,
                self.class,
                packets,
                self.segment,
            );
        }

        self.buffer.drain(..end);
        self.start -= end.min(self.start);
        self.finished = 0;
    }
}

/// Returns how many bytes of a fragment fit into a packet on `connection` that has `used` bytes
/// already.
fn fragment_room(connection: &WorkerConnection, used: usize) -> usize {
    usize::from(connection.limits().max_payload).saturating_sub(used + RECORD_HEADER_LEN + ETH_LEN)
}

/// Sends packets of `segment` bytes each to a neighbour. The last packet may be shorter.
fn transmit(
    context: &ThreadContext,
    connection: &WorkerConnection,
    df: Df,
    class: u8,
    packets: &[u8],
    segment: usize,
) {
    let count = packets.len().div_ceil(segment.max(1)) as u64;

    if connection.state.transport == SleeveTransport::Tcp {
        return if connection.peer.stream.push(packets.chunks(segment.max(1))) {
            connection
                .peer
                .traffic
                .record_sent(count, packets.len() as u64)
        } else {
            context.counters.drop_busy.add(count)
        };
    }

    let Some(remote) = connection.state.remote else {
        return context.counters.drop_no_contact.count();
    };

    let socket = context.socket(df);
    let message = |contents, segment| UdpMessage {
        remote,
        local: connection.state.local,
        contents,
        segment,
        class,
    };

    connection
        .peer
        .traffic
        .record_sent(count, packets.len() as u64);

    if count > 1 && socket.supports_gso() {
        let error = match socket.send(&[message(packets, u16::try_from(segment).ok())]) {
            Ok(_) => {
                context.counters.sent_batches.count();
                return context.counters.sent_packets.add(count);
            }
            Err(error) => error,
        };
        match error.raw_os_error() {
            Some(libc::EIO) => socket.disable_gso(),
            // Kernels also return these errors for packets longer than the path's MTU. Sending each
            // packet separately shows whether that is the cause.
            Some(libc::EINVAL | libc::EMSGSIZE) => {}
            _ => return on_send_error(context, connection, df, &error, count),
        }
    }

    for (done, packet) in packets.chunks(segment.max(1)).enumerate() {
        match socket.send(&[message(packet, None)]) {
            Ok(_) => {
                context.counters.sent_batches.count();
                context.counters.sent_packets.count();
            }
            // Drop the remaining packets too, because all but the last are just as long.
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {
                return on_send_error(context, connection, df, &error, count - done as u64);
            }
            Err(error) => on_send_error(context, connection, df, &error, 1),
        }
    }
}

fn on_send_error(
    context: &ThreadContext,
    connection: &WorkerConnection,
    df: Df,
    error: &io::Error,
    count: u64,
) {
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => {
            context.counters.drop_path_mtu.add(count);
            if df == Df::Set && connection.may_report(context.now(), ReportOrigin::Neighbour) {
                report_path_mtu(context, connection);
            }
        }
        Some(libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM) => context.counters.drop_busy.add(count),
        _ => context.counters.drop_send_error.add(count),
    }
}

/// Checks at most once a second whether the kernel's path MTU has fallen below the packet size in
/// use, and reports that. ICMP errors do not make sending fail, so they would otherwise go
/// unnoticed.
fn watch_path_mtu(context: &ThreadContext, connection: &WorkerConnection) {
    let second = context.now().as_secs();
    let checked = &connection.shared.mtu_checked;
    let is_due = checked.load(Ordering::Relaxed) != second
        && connection.state.transport == SleeveTransport::Udp;
    if !is_due {
        return;
    }
    // Only the thread that updates the time does the check.
    if checked.swap(second, Ordering::Relaxed) == second {
        return;
    }

    let Some(remote) = connection.state.remote else {
        return;
    };
    let Ok(path_mtu) = path_mtu(connection.state.local, remote) else {
        return;
    };

    let headers = SleeveHeaders {
        ipv6: remote.is_ipv6(),
        sealed: connection.sealed(),
    };
    let max_payload = connection.limits().max_payload;
    // The limit stays at `MAX_PAYLOAD` until the first MTU search, so report nothing before that.
    if path_mtu.saturating_sub(headers.ip_udp()) < max_payload && max_payload < MAX_PAYLOAD {
        (context.events)(connection.id, PathEvent::MtuHint { path_mtu });
    }
}

/// Asks the kernel for the MTU of the path to a neighbour, and reports it to the daemon's event
/// loop.
pub(crate) fn report_path_mtu(context: &ThreadContext, connection: &WorkerConnection) {
    if let Some(remote) = connection.state.remote
        && let Ok(path_mtu) = path_mtu(connection.state.local, remote)
    {
        (context.events)(connection.id, PathEvent::TooBig { path_mtu });
    }
}
