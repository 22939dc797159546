//! Sends and receives the heartbeats that validate a path between hosts (wire.md 8.6).
//!
//! To be a realistic test, heartbeats leave through the same code as containers' frames. They count
//! only once they have reached the receiver's VXLAN device, which is the longest route that a frame
//! can take.

use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use weave_common::{Heartbeat, Ipv6, MAX_PEERS, MIN_HEARTBEAT_LEN, NextHop};

use crate::encap;
use crate::maps::{EVENTS, config, count, usable_next_hop};
use crate::outer::TTL;
use crate::packet::{DROP, ETH_LEN, NEXT, OK, store_at, vni};

/// Source address that a heartbeat may get on its way to the receiver's VXLAN device.
pub const SOURCE: [u8; 6] = [2, 0, 0, 0, 0, 0];

/// Sends a heartbeat that the daemon has written to the VXLAN device. Containers cannot forge one,
/// because ports and the bridge drop frames with a zero source address.
///
/// The frame itself contains the next hop to test, because a path must be validated before it is
/// added to the map. Once the path is in use ([`NextHop::USABLE`]), the map's entry is tested
/// instead, unless that entry still refers to another tunnel.
#[inline(never)]
pub fn send(ctx: &TcContext, eth: &EthHdr) -> i32 {
    let (Some(config), Ok(mut hop), Ok(kind)) = (
        config(),
        ctx.load::<NextHop>(Heartbeat::HOP_OFFSET),
        ctx.load::<u8>(Heartbeat::KIND_OFFSET),
    ) else {
        return DROP;
    };

    let neighbour = hop.via;
    if hop.flags & NextHop::USABLE != 0
        && let Some(in_use) = usable_next_hop(neighbour)
        && in_use.via == neighbour
        && in_use.flags & NextHop::SLEEVE == 0
        && in_use.tunnel == hop.tunnel
    {
        hop = *in_use;
    }

    // Use a short ID that no neighbour has, so that the heartbeat isn't counted as traffic.
    hop.via = MAX_PEERS;
    if !store_at(
        ctx,
        Heartbeat::HOP_OFFSET,
        &[0_u64; size_of::<NextHop>() / 8],
    ) {
        return DROP;
    }

    let vni = vni(neighbour, config.short_id);
    if u16::from(kind) != Heartbeat::BYPASS {
        return if encap::set_key(ctx, &hop, vni, TTL, false) {
            OK
        } else {
            DROP
        };
    }

    match encap::send(ctx, eth, &hop, vni) {
        NEXT => DROP,
        verdict => verdict,
    }
}

/// Passes a heartbeat that the VXLAN device has received on to the daemon. `dst` and `src` are the
/// short IDs of the peers.
#[inline(always)]
pub fn report(ctx: &TcContext, eth: &EthHdr, outer_src: Ipv6, (dst, src): (u32, u32)) {
    let frame_len = ctx.len();
    if eth.ether_type != 0 || frame_len < MIN_HEARTBEAT_LEN {
        count!(ctx, drop_malformed);
        return;
    }

    let (Ok(uid), Ok(claimed)) = (
        ctx.load::<[u8; 8]>(ETH_LEN),
        ctx.load::<[u8; 2]>(ETH_LEN + 8),
    ) else {
        count!(ctx, drop_malformed);
        return;
    };

    let event = Heartbeat {
        conn_uid: u64::from_be_bytes(uid),
        frame_len,
        claimed_len: u16::from_be_bytes(claimed),
        kind: ctx.load::<u8>(Heartbeat::KIND_OFFSET).unwrap_or(0).into(),
        outer_src,
        src,
        dst,
    };
    if EVENTS.output(&event, 0).is_ok() {
        count!(heartbeat);
    } else {
        count!(ctx, drop_events_full);
    }
}
