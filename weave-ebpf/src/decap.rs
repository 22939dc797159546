//! Decapsulates VXLAN packets that are addressed to containers on this host.

use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_ADJ_ROOM_NO_CSUM_RESET, bpf_adj_room_mode,
};
use aya_ebpf::programs::TcContext;
use weave_common::ecn::may_mark;

use crate::ecn;
use crate::maps::{count, count_received};
use crate::outer::{Outer, OuterIp};
use crate::packet::{DROP, NEXT, Size, eth_words, redirect_peer, set_eth_words, start_mut};

/// Flags for `adjust_room`: GSO segments keep their size, and a checksum that was already verified
/// stays marked as verified.
pub const FLAGS: u64 = BPF_F_ADJ_ROOM_FIXED_GSO as u64 | BPF_F_ADJ_ROOM_NO_CSUM_RESET as u64;

/// Destination and sender of a VXLAN packet that goes straight into a container.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Delivery {
    /// Interface index of the container's port. In the flow cache, 0 means that the packet cannot
    /// be delivered directly.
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
        // This fails if the inner and outer IP versions differ (before Linux 6.3), or if the inner
        // packet is shorter than its header. Leave it to the kernel's VXLAN device to remove the
        // headers then.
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
