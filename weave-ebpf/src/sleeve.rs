//! Programs at the TAP device of sleeve, the userspace overlay (wire.md 6): hand frames for other
//! peers to the daemon, and deliver the frames that the daemon has received.
//!
//! To send a frame by sleeve, a program stores the source and destination peers in `skb->priority`,
//! encoded like a VNI, and marks the frame in `skb->tc_index`. At the TAP device these become a
//! prefix that userspace reads. In the other direction, userspace puts the short ID of the source
//! peer into an 802.1Q tag.

use aya_ebpf::helpers::generated::{bpf_skb_change_head, bpf_skb_vlan_pop};
use aya_ebpf::programs::TcContext;
use weave_common::{Config, LEAF_TAG, RELAYED_TAG, ROUTED, SleevePrefix};

use crate::context::RawContext as _;
use crate::maps::{config, count};
use crate::packet::{
    DROP, OK, eth, has_vlan_tag, ifindex, priority, redirect, set_priority, set_tc_index, store,
    tc_index, vni, vni_peers,
};
use crate::receive::{self, Transport};
use crate::transmit;

/// Sends a frame from peer `src` to userspace, which sends it to peer `dst`.
#[inline(always)]
pub fn send(ctx: &TcContext, config: &Config, dst: u32, src: u32) -> i32 {
    if config.sleeve_ifindex == 0 {
        count!(ctx, drop_no_route);
        return DROP;
    }
    if config.sleeve_ifindex == ifindex(ctx) {
        return add_prefix(ctx, dst, src);
    }

    set_priority(ctx, vni(dst, src));
    set_tc_index(ctx, ROUTED);
    redirect(config.sleeve_ifindex)
}

/// Sends a copy of a flood to userspace, for one neighbour or for all that are reached by sleeve.
/// This overwrites `skb->priority` of the original frame, which the caller must restore.
#[inline(always)]
pub fn copy(ctx: &TcContext, neighbour: Option<u32>, origin: u32) -> bool {
    let Some(config) = config().filter(|config| config.sleeve_ifindex != 0) else {
        return false;
    };
    // This host's own short ID as the destination means "all neighbours".
    set_priority(ctx, vni(neighbour.unwrap_or(config.short_id), origin));
    ctx.clone_redirect(config.sleeve_ifindex, 0).is_ok()
}

/// Handles a frame that leaves through the TAP: one that a program has marked, or one from the
/// bridge.
#[inline(always)]
pub fn egress(ctx: &TcContext) -> i32 {
    if tc_index(ctx) != u32::from(ROUTED) {
        return transmit::from_bridge(ctx);
    }

    let (dst, src) = vni_peers(priority(ctx));
    set_tc_index(ctx, 0);
    set_priority(ctx, 0);
    add_prefix(ctx, dst, src)
}

/// Prepends the `SleevePrefix` to the frame. Checksum and segmentation offsets stay valid, because
/// the kernel stores them relative to the buffer.
#[inline(always)]
fn add_prefix(ctx: &TcContext, dst: u32, src: u32) -> i32 {
    let prefix = SleevePrefix {
        magic: SleevePrefix::MAGIC,
        flags: if has_vlan_tag(ctx) {
            SleevePrefix::TAGGED
        } else {
            0
        },
        dst: dst as u16,
        src: src as u16,
    };

    // SAFETY: the verifier checks the arguments of this BPF helper.
    let error = unsafe { bpf_skb_change_head(ctx.raw(), size_of::<SleevePrefix>() as u32, 0) };
    if error != 0 || !store(ctx, &prefix) {
        count!(ctx, drop_error);
        return DROP;
    }

    OK
}

/// Handles a frame that userspace writes: it comes from another peer, for this host.
#[inline(always)]
pub fn ingress(ctx: &TcContext) -> i32 {
    // The kernel has moved the tag from the packet to the context. A frame without a tag comes from
    // a peer that has no short ID: only the bridge can deliver it.
    if !has_vlan_tag(ctx) {
        return OK;
    }

    // SAFETY: the context pointer is valid while the program runs.
    let tag = unsafe { (*ctx.raw()).vlan_tci };
    let src = tag & 0xfff;
    let leaf = tag & u32::from(LEAF_TAG) != 0;
    let is_relayed = tag & u32::from(RELAYED_TAG) != 0;

    // SAFETY: the helper needs only a valid context. If the frame has a VLAN tag of its own, the
    // kernel now moves that tag into the context.
    if unsafe { bpf_skb_vlan_pop(ctx.raw()) } != 0 {
        count!(ctx, drop_error);
        return DROP;
    }

    let (Some(config), Some(eth)) = (config(), eth(ctx)) else {
        return DROP;
    };
    if !receive::accepts(ctx, config, src) {
        return DROP;
    }

    receive::deliver(
        ctx,
        config,
        &eth,
        src,
        is_relayed,
        Transport::Sleeve { leaf },
    )
}
