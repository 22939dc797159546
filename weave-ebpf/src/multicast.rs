//! Withholds multicast frames from ports and neighbours that have no listener for the group
//! (wire.md 6.12).

use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::multicast::{GroupListenerKey, group};
use weave_common::policy::ICMPV6;

use crate::context::RawContext as _;
use crate::maps::{LISTENERS, config, count};
use crate::packet::{DROP, ETH_LEN, ETH_P_IP, ETH_P_IPV6, NEXT, header_at, ifindex, is_group};

/// Handles a frame that the bridge sends to a container.
#[inline(always)]
pub fn egress(ctx: &TcContext) -> i32 {
    let eth = header_at::<EthHdr>(ctx.data(), ctx.data_end(), 0);
    if !eth.is_some_and(|eth| is_group(eth.dst_addr)) {
        return NEXT;
    }

    let group = GroupListenerKey::COMPLETE;
    let behind = GroupListenerKey::PORT | u64::from(ifindex(ctx));
    // Withhold old-style membership reports from containers, where they would suppress the
    // container's own report. Multicast routers still get them, and are recognised by their port
    // having no list of groups.
    let suppresses = || {
        is_old_report(ctx) == Some(true)
            && LISTENERS
                .get_ptr(&GroupListenerKey { group, behind })
                .is_some()
    };
    if is_unwanted(ctx, behind) || suppresses() {
        return DROP;
    }

    NEXT
}

/// Returns whether the frame is an IGMPv1, IGMPv2 or MLDv1 report. A new listener that hears such a
/// report suppresses its own (RFC 2236 section 3), so the daemon would not learn of that listener.
#[inline(always)]
fn is_old_report(ctx: &TcContext) -> Option<bool> {
    let byte = |at: usize| ctx.load::<u8>(ETH_LEN + at).ok();
    Some(match ctx.load::<u16>(ETH_LEN - 2).ok()? {
        ETH_P_IP => byte(9)? == 2 && matches!(byte(usize::from(byte(0)? & 0xf) * 4)?, 0x12 | 0x16),
        ETH_P_IPV6 => {
            byte(6)? == 0 && byte(Ipv6Hdr::LEN)? == ICMPV6 && byte(Ipv6Hdr::LEN + 8)? == 131
        }
        _ => false,
    })
}

/// Returns whether the frame is for a multicast group that is known to have no listener behind the
/// port or neighbour `behind`. If so, counts the frame.
///
/// This function is not inlined, to save stack space.
#[inline(never)]
pub fn is_unwanted(ctx: &TcContext, behind: u64) -> bool {
    let mut start = [0u8; ETH_LEN + Ipv6Hdr::LEN];
    // SAFETY: `start` has room for both lengths.
    let mut load = |len: usize| unsafe {
        bpf_skb_load_bytes(ctx.raw().cast(), 0, start.as_mut_ptr().cast(), len as u32) == 0
    };
    if !load(ETH_LEN + Ipv6Hdr::LEN) && !load(ETH_LEN + Ipv4Hdr::LEN) {
        return false;
    }

    let (Some(group), Some(config)) = (group(&start), config()) else {
        return false;
    };

    let is_listed = |group| {
        LISTENERS
            .get_ptr(&GroupListenerKey { group, behind })
            .is_some()
    };
    // SAFETY: the verifier checks the arguments of this BPF helper.
    let is_current = unsafe { bpf_ktime_get_ns() } < config.listeners_until_ns;
    let is_unwanted = is_current && is_listed(GroupListenerKey::COMPLETE) && !is_listed(group);
    if is_unwanted {
        count!(multicast_spared);
    }

    is_unwanted
}
