//! Decapsulation: VXLAN packets for containers on this host.

use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_ADJ_ROOM_NO_CSUM_RESET, bpf_adj_room_mode,
};
use aya_ebpf::programs::TcContext;
use weave_common::ecn::may_mark;

use crate::ecn;
use crate::maps::{count, count_received};
use crate::outer::{Outer, OuterIp};
use crate::packet::{DROP, NEXT, Size, eth_words, redirect_peer, set_eth_words, start_mut};

/// Flags of `adjust_room`: segments keep their size, and a verified checksum stays so.
pub const FLAGS: u64 = BPF_F_ADJ_ROOM_FIXED_GSO as u64 | BPF_F_ADJ_ROOM_NO_CSUM_RESET as u64;

/// Destination and sender of a VXLAN packet that goes straight into a container.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Delivery {
    /// Interface index of the container's port; 0 in the flow cache if there is no such delivery.
    pub port: u32,
    /// Short ID of the neighbour that has sent the packet.
    pub neighbour: u32,
    /// Index of the interface at which the packet must have arrived.
    pub underlay: u32,
}

/// Removes the outer headers of an IP frame, and sends it into the container.
#[inline(always)]
pub fn deliver<I: OuterIp>(ctx: &TcContext, outer: &Outer<I>, delivery: Delivery) -> i32 {
    let inner = eth_words(&outer.inner);
    let mark = outer.ip.ecn();
    let other = if outer.inner.ether_type == I::ETHER_TYPE {
        0
    } else {
        I::DECAP_OTHER
    };
    let size = Size::outer(ctx, Outer::<I>::LEN);

    if ctx
        .adjust_room(
            -(Outer::<I>::LEN as i32),
            bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
            FLAGS | other,
        )
        .is_err()
    {
        // The kernel cannot change the protocol between IPv4 and IPv6 (before 6.3), or the inner
        // packet is shorter than its header. The VXLAN device removes the headers instead.
        count!(to_stack);
        return NEXT;
    }

    let Some(eth) = start_mut(ctx) else {
        count!(ctx, drop_error);
        return DROP;
    };
    set_eth_words(eth, inner);

    if may_mark(mark) && !ecn::decapsulate(ctx, mark) {
        count!(ctx, drop_congested);
        return DROP;
    }

    count!(decap);
    count_received(delivery.neighbour, size);
    redirect_peer(ctx, delivery.port)
}
