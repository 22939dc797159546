//! Heartbeats of connections, which arrive as VXLAN packets (wire.md 8.6): the daemon gets them as events.

use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use weave_common::{Heartbeat, Ipv6, MIN_HEARTBEAT_LEN};

use crate::maps::{EVENTS, count, sender};
use crate::packet::{DROP, ETH_LEN};
use crate::receive::is_protected;

/// Passes a heartbeat on to the daemon. The heartbeat's frame begins with `eth`, after `outer_len` bytes of outer
/// headers. An unknown source address `outer_src` is accepted here and left to the daemon, because the address of a
/// peer may change. `dst` and `src` are the short IDs of the peers. The packet itself is always dropped.
#[inline(always)]
pub fn report(ctx: &TcContext, eth: &EthHdr, outer_len: u32, outer_src: Ipv6, (dst, src): (u32, u32)) -> i32 {
    if sender(&outer_src).is_some_and(|sender| !is_protected(ctx, sender)) {
        return DROP;
    }
    let frame_len = ctx.len() - outer_len;
    if eth.ether_type != 0 || frame_len < MIN_HEARTBEAT_LEN {
        count!(ctx, drop_malformed);
        return DROP;
    }
    let payload = outer_len as usize + ETH_LEN;
    let (Ok(uid), Ok(claimed)) = (ctx.load::<[u8; 8]>(payload), ctx.load::<[u8; 2]>(payload + 8)) else {
        count!(ctx, drop_malformed);
        return DROP;
    };
    let event = Heartbeat {
        conn_uid: u64::from_be_bytes(uid),
        frame_len,
        claimed_len: u32::from(u16::from_be_bytes(claimed)),
        outer_src,
        src,
        dst,
    };
    if EVENTS.output(event, 0).is_ok() {
        count!(heartbeat);
    } else {
        count!(ctx, drop_events_full);
    }
    DROP
}
