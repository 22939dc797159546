//! Flooding of broadcast frames along the spanning tree of their origin (wire.md 4.4, 6.9): one
//! copy for each next hop.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use weave_common::{Config, FLOOD_SLEEVE, MAX_FLOOD_HOPS, NextHop, ROUTED};

use crate::context::RawContext as _;
use crate::encap::set_key;
use crate::maps::{FLOODS, count, usable_next_hop};
use crate::outer::TTL;
use crate::packet::{ETH_LEN, priority, set_priority, set_tc_index, tc_index, vni};
use crate::{allowed, multicast, sleeve};

/// Value of `from` that skips the check against the spanning tree, for a flood that begins on this
/// host or that userspace has already checked.
pub const CHECKED: u32 = 0;

/// Sends the copies of a flood that begins on this host. The caller must drop the frame.
#[inline(always)]
pub fn start(ctx: &TcContext, config: &Config) {
    let origin = config.short_id;
    let owner = allowed::flood_route(ctx, config);
    if owner == allowed::ALL {
        return send_copies(ctx, origin, CHECKED, TTL);
    }

    set_tc_index(ctx, ROUTED);
    // Send directly to the owner of the requested address, so that it gets the request even while
    // no daemon runs. Userspace sends all other copies.
    if owner != allowed::NOBODY {
        // SAFETY: the pointer passed is the context of the running program.
        unsafe { flood_copy(ctx.raw(), owner, origin, TTL.into()) };
    }
    copy_to_sleeve(ctx, None, origin);
}

/// Sends a copy of the frame to each next hop in the spanning tree of `origin`, provided that
/// `from` is this host's parent in that tree. Floods from any other neighbour are ignored, because
/// they could loop (wire.md 12.13).
#[inline(always)]
pub fn send_copies(ctx: &TcContext, origin: u32, from: u32, ttl: u8) {
    // SAFETY: the entry's memory stays valid; see `maps::mac`. If it changes meanwhile, at worst a
    // copy is missing or superfluous.
    let Some(hops) = (unsafe { FLOODS.get(&origin) }) else {
        return;
    };
    if from != CHECKED && from != hops.from {
        count!(flood_astray);
        return;
    }
    if ttl == 0 {
        count!(ctx, drop_ttl);
        return;
    }

    let former_mark = tc_index(ctx) as u16;
    let former_priority = priority(ctx);
    set_tc_index(ctx, ROUTED);

    for index in 0..MAX_FLOOD_HOPS {
        if index as u32 >= hops.count {
            break;
        }
        let neighbour = u32::from(hops.hops[index]);
        // SAFETY: the pointer passed is the context of the running program.
        unsafe { flood_copy(ctx.raw(), neighbour, origin, u32::from(ttl)) };
    }

    set_tc_index(ctx, former_mark);
    set_priority(ctx, former_priority);
}

/// Sends one copy to one neighbour, or to sleeve. The outer packet may be fragmented, as there is
/// no single sender who could be told that it is too long.
///
/// This is a global function, so that the verifier checks it once and not in every iteration of the
/// loop.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
pub unsafe extern "C" fn flood_copy(
    skb: *mut __sk_buff,
    neighbour: u32,
    origin: u32,
    ttl: u32,
) -> i32 {
    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };
    if neighbour == u32::from(FLOOD_SLEEVE) {
        copy_to_sleeve(&ctx, None, origin);
        return 0;
    }
    if multicast::is_unwanted(&ctx, neighbour.into()) || allowed::is_hidden(&ctx, neighbour) {
        return 0;
    }

    let Some(hop) = usable_next_hop(neighbour) else {
        count!(&ctx, drop_no_route);
        return 0;
    };
    // This neighbour has just switched to sleeve. Skip it, because userspace gets a single copy for
    // all neighbours on sleeve.
    if hop.flags & NextHop::SLEEVE != 0 {
        return 0;
    }
    if hop.flags & NextHop::MTU_LIMITED != 0 && ctx.len() > hop.mtu + ETH_LEN as u32 {
        copy_to_sleeve(&ctx, Some(neighbour), origin);
        return 0;
    }

    if set_key(&ctx, hop, vni(neighbour, origin), ttl as u8, true)
        && ctx.clone_redirect(hop.vxlan_ifindex, 0).is_ok()
    {
        count!(flood_copies);
    } else {
        count!(&ctx, drop_error);
    }

    0
}

/// Hands one copy to userspace, for one neighbour or for all that are reached by sleeve.
#[inline(always)]
fn copy_to_sleeve(ctx: &TcContext, neighbour: Option<u32>, origin: u32) {
    if sleeve::copy(ctx, neighbour, origin) {
        count!(flood_sleeve);
    } else {
        count!(ctx, drop_error);
    }
}
