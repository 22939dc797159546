//! Packet counters of the sleeve overlay's worker threads: one for each verdict and each drop
//! reason.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// Number of frames (unless stated otherwise) by verdict and by drop reason.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counters {
            $($(#[doc = $doc])+ pub $name: u64,)+
        }

        impl Counters {
            /// Names of the counters, in the order of [`Counters::values`].
            pub const NAMES: [&'static str; { [$(stringify!($name)),+].len() }] = [$(stringify!($name)),+];

            /// Returns all values, in the order of [`Counters::NAMES`].
            #[must_use]
            pub fn values(&self) -> [u64; Self::NAMES.len()] {
                [$(self.$name),+]
            }
        }

        /// Counters of one thread: written by this thread only, read by others.
        #[derive(Debug, Default)]
        pub(crate) struct ThreadCounters {
            $($(#[doc = $doc])+ pub $name: Counter,)+
        }

        impl ThreadCounters {
            /// Adds the counters to a total.
            pub(crate) fn add_to(&self, total: &mut Counters) {
                $(total.$name = total.$name.wrapping_add(self.$name.get());)+
            }
        }
    };
}

/// Counter with a single writing thread.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    #[inline]
    pub(crate) fn count(&self) {
        self.add(1);
    }

    /// Adds `more`.
    #[inline]
    pub(crate) fn add(&self, more: u64) {
        // A load and a store are cheaper than an atomic addition, and sufficient for a single
        // writer.
        self.0
            .store(self.get().wrapping_add(more), Ordering::Relaxed);
    }

    /// Returns the count.
    #[inline]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

counters! {
    /// Frames of containers read from the TAP. A GSO packet counts as one.
    captured,
    /// Frames put into packets.
    sent_frames,
    /// UDP packets sent.
    sent_packets,
    /// System calls that have sent UDP packets.
    sent_batches,
    /// UDP packets received.
    received_packets,
    /// Frames in received UDP packets.
    received_frames,
    /// Frames written to the TAP. Coalesced segments count as one.
    injected,
    /// TCP segments merged into a larger frame.
    coalesced,
    /// Frames relayed between two other peers, including fragments that this host cannot read.
    relayed,
    /// Frames sent in VXLAN: relayed frames, and frames too long for the fast path.
    relayed_vxlan,
    /// Copies of broadcast frames sent to other peers.
    flood_copies,
    /// Multicast copies not sent, because nothing behind the neighbour has joined the group.
    multicast_spared,
    /// Broadcast frames received from a neighbour that is not upstream in the spanning tree.
    /// Delivered to this host only.
    flood_astray,
    /// Copies of floods not sent, as their network is outside the neighbour's scope.
    flood_hidden,
    /// Relayed floods that were dropped, because they are not meant for this host, or their origin
    /// may not use their source address.
    flood_filtered,
    /// Frames sent from an address that this host may not use, so that other peers drop them.
    sent_unallowed,
    /// Frames delivered to the container with the destination IP address, although they were for
    /// another MAC address.
    readdressed,
    /// Frames that were queued until the path to their peer was open.
    held,
    /// Frames split into IP fragments by the worker threads.
    fragmented,
    /// ICMP "too big" errors sent.
    too_big,
    /// Special frames (heartbeats, MTU and fragmentation probes) reported to the daemon.
    special,
    /// MAC addresses that have moved.
    moved,
    /// Dropped: malformed frame from the TAP.
    drop_malformed_capture,
    /// Dropped: spanning tree frame, which must not leave the host.
    drop_spanning_tree,
    /// Dropped: the destination is on this host, and the bridge has delivered the frame.
    drop_local_destination,
    /// Dropped: the source MAC address is zero or a multicast address.
    drop_bad_source_mac,
    /// Dropped: another peer used the MAC address of a container on this host.
    drop_spoofed_mac,
    /// Dropped: the sending host may not use the source address.
    drop_unallowed_source,
    /// Dropped: no host may use the destination address, or a unicast packet has a group MAC
    /// address.
    drop_unallowed_destination,
    /// Dropped: the sending host claimed to be another host.
    drop_forged_origin,
    /// Dropped: no route to the destination peer.
    drop_no_route,
    /// Dropped: the path to the destination peer took too long to open, or too many frames waited
    /// for it.
    drop_held,
    /// Dropped: the neighbour's UDP address is not known yet.
    drop_no_contact,
    /// Dropped: too long for the path, and no ICMP error possible.
    drop_too_big,
    /// Dropped: a router has marked the packet as congested, but the frame does not use ECN.
    drop_congested,
    /// Packets dropped: longer than the path's MTU known to the kernel.
    drop_path_mtu,
    /// Packets dropped: the queues of the kernel or of a TCP stream are full, or a container has
    /// used its share.
    drop_busy,
    /// Packets dropped: the kernel refused to send.
    drop_send_error,
    /// Packets dropped: the connection has used up its sequence numbers.
    drop_exhausted,
    /// Packets dropped: malformed.
    drop_malformed,
    /// Packets dropped: no connection with the sending peer.
    drop_unknown_sender,
    /// Frames and packets dropped: not encrypted, and not from the neighbour's address.
    drop_wrong_source,
    /// Packets dropped: not encrypted with the connection's key, or modified.
    drop_forged,
    /// Packets dropped: received before, or too old.
    drop_replay,
    /// Dropped: source or destination peer is not known.
    drop_unknown_peer,
    /// Dropped: the source peer is this host.
    drop_own_source,
    /// Dropped: the next hop is the neighbour from which the frame came.
    drop_returning,
    /// Dropped: a fragment has passed too many relays.
    drop_hop_limit,
    /// Dropped: special frame that is malformed, not from a neighbour, or not for this host.
    drop_special,
    /// Special frames dropped: rate limit exceeded.
    drop_special_rate,
    /// Dropped: a peer has no short ID, which VXLAN needs.
    drop_no_short_id,
    /// Dropped: writing to the TAP failed.
    drop_inject,
}

/// Traffic of sleeve with one neighbour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SleeveTraffic {
    /// UDP packets sent.
    pub packets_out: u64,
    /// UDP payload sent, in bytes.
    pub bytes_out: u64,
    /// UDP packets received.
    pub packets_in: u64,
    /// UDP payload received, in bytes.
    pub bytes_in: u64,
}

/// Atomic counters behind [`SleeveTraffic`], updated by all threads.
#[derive(Debug, Default)]
pub(crate) struct TrafficCounters {
    packets_out: AtomicU64,
    bytes_out: AtomicU64,
    packets_in: AtomicU64,
    bytes_in: AtomicU64,
}

impl TrafficCounters {
    /// Counts sent packets.
    pub(crate) fn record_sent(&self, packets: u64, bytes: u64) {
        self.packets_out.fetch_add(packets, Ordering::Relaxed);
        self.bytes_out.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts received packets.
    pub(crate) fn record_received(&self, packets: u64, bytes: u64) {
        self.packets_in.fetch_add(packets, Ordering::Relaxed);
        self.bytes_in.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the counts.
    #[must_use]
    pub(crate) fn get(&self) -> SleeveTraffic {
        SleeveTraffic {
            packets_out: self.packets_out.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
            packets_in: self.packets_in.load(Ordering::Relaxed),
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
        }
    }
}
