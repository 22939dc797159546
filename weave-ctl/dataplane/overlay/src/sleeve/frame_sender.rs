//! Sending side of a sleeve worker thread: chooses for each frame the DF or the fragmentable path
//! to its next hop, and fragments, rejects or drops frames that are too long (wire.md 6.8).
//!
//! Each worker has its own `FrameSender`, which looks up next hops in the current snapshot and
//! fills the thread's send queue. It also writes frames to the TAP, and queues frames whose
//! path is not open yet.

use std::io::IoSlice;
use std::sync::Arc;

use weave_common::{ip_addr, multicast};

use super::allowed;
use super::coalesce::{FrameSink, write_single};
use super::fragment::{self, IpKind};
use super::icmp::{self, IPV6_MIN_MTU};
use super::packet::{Df, ETH_LEN};
use super::reassembly::{FragmentContent, FragmentHeader};
use super::segment::TapFrames;
use super::send_queue::{PeerPair, ResolvedNextHop, SendQueue};
use super::shared::ThreadContext;
use super::snapshot::{SleeveSnapshot, SnapshotReader, WorkerConnection};
use super::tap::Tap;
use super::{FrameSource, NextHop, SleeveLimits, SleeveTransport, ecn};

/// Why frames go to a next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryKind {
    /// The frames are one copy of a broadcast.
    Flood,
    /// The next hop is on the route to the frames' destination.
    Unicast,
    /// The frames announce an address. They do not count as traffic, so they do not keep an idle
    /// path open.
    Announcement,
}

/// Handling of a frame, depending on its length and the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameHandling {
    SendDf,
    SendFragmentable,
    /// Drop the frame and send an ICMP "too big" error to its source.
    ReportTooBig,
    /// Split the packet into IP fragments here, and send them.
    Fragment,
}

/// Returns how to handle a frame of `len` bytes (wire.md 6.8).
fn handling(kind: IpKind, len: usize, limits: SleeveLimits, flooded: bool) -> FrameHandling {
    let fits_in = |mtu: u16| len <= usize::from(mtu) + ETH_LEN;
    let fits = fits_in(limits.mtu);

    match kind {
        IpKind::Ipv4 { df: true } | IpKind::Ipv6 if fits => FrameHandling::SendDf,
        // A flood is fragmented, because no ICMP error can be sent for it, and the neighbour's
        // containers may not accept a longer frame.
        IpKind::Ipv4 { .. } | IpKind::Ipv6 if flooded && !fits => FrameHandling::Fragment,
        IpKind::Ipv4 { df: true } => FrameHandling::ReportTooBig,
        // Report oversized IPv6 packets. Weave Net 2 sends them without an ICMP error, and they get
        // lost (wire.md 12.17).
        IpKind::Ipv6 if !fits_in(IPV6_MIN_MTU) => FrameHandling::ReportTooBig,
        IpKind::Ipv4 { .. } | IpKind::Ipv6 if limits.fragmentation => {
            FrameHandling::SendFragmentable
        }
        IpKind::Ipv4 { .. } if fits => FrameHandling::SendDf,
        IpKind::Ipv4 { .. } | IpKind::Ipv6 => FrameHandling::Fragment,
        IpKind::Other => FrameHandling::SendFragmentable,
    }
}

/// Returns whether a frame has a broadcast or multicast address.
pub(crate) fn is_for_group(frame: &[u8]) -> bool {
    frame.first().is_some_and(|byte| byte & 1 != 0)
}

/// Chooses how frames travel on a sleeve connection, and counts them for the sampler. Returns
/// `None` if they need a relay and there is none.
fn resolve_sleeve<'a>(
    snapshot: &'a SleeveSnapshot,
    connection: &'a Arc<WorkerConnection>,
    frames: &TapFrames<'_>,
    delivery: DeliveryKind,
    class: u8,
) -> Option<(ResolvedNextHop<'a>, SleeveLimits)> {
    // If the neighbour would discard a congestion mark, clear the ECN field, so that routers drop
    // the packets instead.
    let class = if connection.ecn {
        class
    } else {
        class & !weave_common::ecn::MASK
    };

    let count = frames.count() as u64;
    let bytes: u64 = (0..frames.count())
        .map(|index| frames.len(index) as u64)
        .sum();
    let is_traffic = match delivery {
        DeliveryKind::Unicast => true,
        // Do not count floods over a relay as traffic. Every host floods now and then, and that
        // would make all relayed pairs of hosts start hole punching.
        DeliveryKind::Flood => connection.state.transport != SleeveTransport::Relay,
        DeliveryKind::Announcement => false,
    };
    if is_traffic {
        connection.peer.frames.count_sent(count, bytes);
    }

    let resolved = match connection.state.transport {
        SleeveTransport::Udp | SleeveTransport::Tcp => ResolvedNextHop::Sleeve(connection, class),
        SleeveTransport::MtuLimited => ResolvedNextHop::Fragments(connection, connection),
        SleeveTransport::Relay => {
            let relay = snapshot.relay(connection.remote)?;
            relay.peer.frames.count_sent(count, bytes);
            ResolvedNextHop::Fragments(connection, relay)
        }
    };

    Some((resolved, connection.limits()))
}

/// Sends the frames of one worker thread.
pub(crate) struct FrameSender {
    /// Context of the thread.
    pub(crate) context: Arc<ThreadContext>,
    tap: Arc<Tap>,
    send_queue: SendQueue,
    scratch: Vec<u8>,
    fragment: Vec<u8>,
}

/// Writes frames to the TAP.
impl FrameSink for FrameSender {
    fn write(&mut self, parts: &[IoSlice<'_>], segments: usize) {
        let counters = &self.context.counters;
        match self.tap.write(parts) {
            Ok(()) => {
                counters.injected.count();
                counters.coalesced.add(segments.saturating_sub(1) as u64);
            }
            Err(_) => counters.drop_inject.add(segments as u64),
        }
    }
}

impl FrameSender {
    /// Creates a sender with an empty send queue.
    #[must_use]
    pub(crate) fn new(context: Arc<ThreadContext>, tap: Arc<Tap>) -> Self {
        let send_queue = SendQueue::new(Arc::clone(&context));
        Self {
            context,
            tap,
            send_queue,
            scratch: Vec::new(),
            fragment: Vec::new(),
        }
    }

    /// Sends all queued packets.
    pub(crate) fn flush(&mut self) {
        self.send_queue.flush();
    }

    /// Queues frames for one peer, through the next hop on the route there.
    pub(crate) fn unicast(
        &mut self,
        snapshot: &SleeveSnapshot,
        peers: PeerPair,
        frames: &TapFrames<'_>,
    ) {
        match snapshot.tables.unicast.get(&peers.dst) {
            Some(next_hop) => self.send(snapshot, *next_hop, peers, frames, DeliveryKind::Unicast),
            None => self.context.counters.drop_no_route.count(),
        }
    }

    /// Asks the daemon to open the path to a peer, and keeps the frames until it is open.
    pub(crate) fn enqueue(
        &mut self,
        reader: &mut SnapshotReader,
        peers: PeerPair,
        frames: &TapFrames<'_>,
    ) {
        let context = Arc::clone(&self.context);
        let now = context.now();
        let mut held = context.queued.lock();

        if held.count_demand(now, peers.dst) {
            context.counters.drop_held.add(held.expire(now));
            if let Some(on_demand) = context.on_demand.get() {
                on_demand(peers.dst);
            }
        }

        // `set_tables` publishes new tables before it sends the queued frames, so check the latest
        // tables under the lock. Otherwise this frame could be left waiting for a path that is
        // already open.
        let snapshot = reader.latest();
        if snapshot.tables.unicast.contains_key(&peers.dst) {
            drop(held);
            return self.unicast(&snapshot, peers, frames);
        }

        for index in 0..frames.count() {
            let mut frame = vec![0; frames.len(index)];
            frames.write(index, &mut frame);
            if held.push(now, peers.src, peers.dst, frame) {
                context.counters.held.count();
            } else {
                context.counters.drop_held.count();
            }
        }
    }

    /// Sends the queued frames of all peers that now have a path.
    pub(crate) fn send_queued(&mut self, snapshot: &SleeveSnapshot) {
        let mut held = self.context.queued.lock();
        let expired = held.expire(self.context.now());
        self.context.counters.drop_held.add(expired);
        let frames = held.take(|dst| snapshot.tables.unicast.contains_key(&dst));
        drop(held);

        for (dst, frame) in frames {
            let peers = PeerPair {
                src: frame.src,
                dst,
            };
            self.unicast(snapshot, peers, &TapFrames::single(&frame.bytes));
        }

        self.flush();
    }

    /// Queues copies of the frames for all next hops in the broadcast tree of `peers.src`, except
    /// the neighbour `peers.dst`, from which they came. For frames of this host, `peers.dst` is
    /// this host.
    pub(crate) fn flood(
        &mut self,
        snapshot: &SleeveSnapshot,
        peers: PeerPair,
        frames: &TapFrames<'_>,
    ) {
        let Some(tree) = snapshot.tables.floods.get(&peers.src) else {
            return;
        };
        if allowed::bypasses_tree(snapshot, frames.head()) {
            return;
        }

        let group = multicast::group(frames.head()).map(ip_addr);
        // Only filter floods by the neighbour's scope if there is no shared spanning tree. On such
        // a tree the neighbour passes floods on, so it needs all of them.
        let scopes = if snapshot.tables.shares_tree {
            None
        } else {
            snapshot.allowed.as_ref()
        };
        let scopes =
            scopes.map(|allowed| (allowed, ip_addr(allowed::parse(frames.head()).source())));

        for (neighbour, next_hop) in &tree.hops {
            // If there is a fast path, it has already sent the copies for its own next hops.
            let in_userspace = self.context.source == FrameSource::Bridge
                || matches!(next_hop, NextHop::Sleeve(_));
            if !in_userspace || *neighbour == peers.dst {
                continue;
            }

            let has_no_listener = group.is_some_and(|group| {
                snapshot
                    .groups
                    .get(neighbour)
                    .is_some_and(|needed| !needed.contains(&group))
            });
            if has_no_listener {
                self.context.counters.multicast_spared.count();
                continue;
            }
            if scopes.is_some_and(|(allowed, source)| allowed.is_hidden(*neighbour, source)) {
                self.context.counters.flood_hidden.count();
                continue;
            }

            self.context.counters.flood_copies.count();
            let peers = PeerPair {
                src: peers.src,
                dst: *neighbour,
            };
            self.send(snapshot, *next_hop, peers, frames, DeliveryKind::Flood);
        }
    }

    /// Queues frames for one next hop.
    pub(crate) fn send(
        &mut self,
        snapshot: &SleeveSnapshot,
        next_hop: NextHop,
        peers: PeerPair,
        frames: &TapFrames<'_>,
        delivery: DeliveryKind,
    ) {
        let Some((resolved, limits)) = self.resolve(snapshot, next_hop, peers, frames, delivery)
        else {
            return;
        };

        let kind = fragment::kind(frames.head());
        let flooded = delivery == DeliveryKind::Flood || is_for_group(frames.head());

        for index in 0..frames.count() {
            let len = frames.len(index);
            let handling = handling(kind, len, limits, flooded);
            match handling {
                FrameHandling::SendDf | FrameHandling::SendFragmentable => {
                    let Some(out) = self.send_queue.reserve(
                        &resolved,
                        Df::from(handling == FrameHandling::SendDf),
                        peers,
                        len,
                    ) else {
                        return;
                    };
                    frames.write(index, out);
                }
                FrameHandling::ReportTooBig | FrameHandling::Fragment => {
                    let mut frame = std::mem::take(&mut self.scratch);
                    frame.resize(len, 0);
                    frames.write(index, &mut frame);
                    if handling == FrameHandling::Fragment {
                        self.fragment_and_queue(&resolved, peers, &frame, limits.mtu);
                    } else {
                        self.report_too_big(snapshot, peers, &frame, limits.mtu);
                    }
                    self.scratch = frame;
                    if handling == FrameHandling::ReportTooBig {
                        return;
                    }
                }
            }
        }
    }

    /// Chooses how frames travel to a next hop, and returns the size limits of that path. Returns
    /// `None`, and counts a drop, if the next hop cannot be used.
    fn resolve<'a>(
        &self,
        snapshot: &'a SleeveSnapshot,
        next_hop: NextHop,
        peers: PeerPair,
        frames: &TapFrames<'_>,
        delivery: DeliveryKind,
    ) -> Option<(ResolvedNextHop<'a>, SleeveLimits)> {
        let class = ecn::class(frames.head()) & self.context.copied;

        match next_hop {
            NextHop::Sleeve(id) => {
                let resolved = snapshot.connections.get(&id).and_then(|connection| {
                    resolve_sleeve(snapshot, connection, frames, delivery, class)
                });
                if resolved.is_none() {
                    self.context.counters.drop_no_route.count();
                }
                resolved
            }
            NextHop::Vxlan { mtu, .. } => {
                let ids = &snapshot.tables.ids;
                let (Some(&src), Some(&dst)) = (ids.get(&peers.src), ids.get(&peers.dst)) else {
                    self.context.counters.drop_no_short_id.count();
                    return None;
                };

                let vni = u32::from(dst) << 12 | u32::from(src);
                let limits = SleeveLimits {
                    mtu,
                    max_payload: u16::MAX,
                    fragmentation: false,
                };
                Some((ResolvedNextHop::Vxlan(next_hop, vni, class), limits))
            }
        }
    }

    /// Queues another peer's fragment for a neighbour.
    pub(crate) fn relay_fragment(
        &mut self,
        next: &Arc<WorkerConnection>,
        peers: PeerPair,
        fragment: FragmentHeader,
        data: &[u8],
    ) {
        if fragment.content == FragmentContent::Frames {
            next.peer.frames.count_sent(1, data.len() as u64);
        }
        self.send_queue.push_fragments(next, peers, fragment, data);
    }

    fn fragment_and_queue(
        &mut self,
        resolved: &ResolvedNextHop<'_>,
        peers: PeerPair,
        frame: &[u8],
        mtu: u16,
    ) {
        let send_queue = &mut self.send_queue;
        let fragments = fragment::split(frame, mtu, &mut self.fragment, |fragment| {
            if let Some(out) = send_queue.reserve(resolved, Df::Set, peers, fragment.len())
                && out.len() == fragment.len()
            {
                out.copy_from_slice(fragment);
            }
        });

        match fragments {
            0 => self.context.counters.drop_too_big.count(),
            _ => self.context.counters.fragmented.count(),
        }
    }

    /// Handles a frame for this host that exceeds the containers' MTU, which the bridge would drop
    /// silently: fragments the packet, or sends an ICMP error to its source. Returns false if the
    /// frame fits or cannot be handled, and must be delivered as it is.
    pub(crate) fn handle_oversized(
        &mut self,
        snapshot: &SleeveSnapshot,
        peers: PeerPair,
        frame: &[u8],
        tag: Option<u16>,
    ) -> bool {
        let mtu = snapshot.tables.mtu;
        if mtu == 0 || frame.len() <= usize::from(mtu) + ETH_LEN {
            return false;
        }

        match fragment::kind(frame) {
            IpKind::Ipv6 if mtu < IPV6_MIN_MTU => return false,
            IpKind::Other => return false,
            IpKind::Ipv4 { df: true } | IpKind::Ipv6 if !is_for_group(frame) => {
                self.report_too_big(snapshot, peers, frame, mtu)
            }
            IpKind::Ipv4 { .. } | IpKind::Ipv6 => {
                let mut fragment = std::mem::take(&mut self.fragment);
                let fragments = fragment::split(frame, mtu, &mut fragment, |fragment| {
                    write_single(fragment, 0, tag, self)
                });
                self.fragment = fragment;
                match fragments {
                    0 => self.context.counters.drop_too_big.count(),
                    _ => self.context.counters.fragmented.count(),
                }
            }
        }

        true
    }

    /// Sends an ICMP "too big" error from the destination peer back to the source peer.
    fn report_too_big(
        &mut self,
        snapshot: &SleeveSnapshot,
        peers: PeerPair,
        frame: &[u8],
        mtu: u16,
    ) {
        let Some(answer) = icmp::too_big(frame, mtu) else {
            return self.context.counters.drop_too_big.count();
        };

        self.context.counters.too_big.count();
        let back = PeerPair {
            src: peers.dst,
            dst: peers.src,
        };
        if back.dst == self.context.own_name {
            let tag = self.tag(snapshot, back.src);
            write_single(&answer, 0, tag, self);
        } else {
            self.unicast(snapshot, back, &TapFrames::single(&answer));
        }
    }

    /// Returns the VLAN ID that marks the source peer of a frame on the TAP: its short ID. `None`
    /// if there is no fast path or the peer has no short ID.
    #[must_use]
    pub(crate) fn tag(
        &self,
        snapshot: &SleeveSnapshot,
        src: weave_types::name::PeerName,
    ) -> Option<u16> {
        match self.context.source {
            FrameSource::Bpf | FrameSource::Ovs => snapshot
                .tables
                .ids
                .get(&src)
                .copied()
                .filter(|id| *id < 4096),
            FrameSource::Bridge => None,
        }
    }
}
