//! XDP: early decisions about VXLAN packets, before the kernel allocates a buffer for them. Packets
//! from unknown senders are dropped. Packets for other peers are relayed if the daemon has set
//! `Config::XDP_RELAY`. It sets that only where packets reach XDP complete and not merged with
//! others.

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_TX};
use aya_ebpf::helpers::generated::bpf_redirect;
use aya_ebpf::programs::XdpContext;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::{Config, NextHop};

use crate::maps::{config, count, count_received, count_sent, peer, sender};
use crate::outer::{Outer, OuterIp, can_relay_directly};
use crate::packet::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, Size, header_at, is_heartbeat, vni_peers};
use crate::relay::{self, Headers};

#[inline(always)]
pub fn run(ctx: &XdpContext) -> u32 {
    match header_at::<EthHdr>(ctx.data(), ctx.data_end(), 0).map(|eth| eth.ether_type) {
        Some(ETH_P_IP) => handle_packet::<Ipv4Hdr>(ctx),
        Some(ETH_P_IPV6) => handle_packet::<Ipv6Hdr>(ctx),
        _ => XDP_PASS,
    }
}

#[inline(always)]
fn handle_packet<I: OuterIp>(ctx: &XdpContext) -> u32 {
    let (Some(config), Some(outer)) = (
        config(),
        header_at::<Outer<I>>(ctx.data(), ctx.data_end(), 0),
    ) else {
        return XDP_PASS;
    };
    if !relay::is_vxlan_for_this_host(config, outer) || is_heartbeat(&outer.inner) {
        return XDP_PASS;
    }

    let ip = outer.ip.src();
    let Some(neighbour) = sender(&ip) else {
        count!(ctx, drop_xdp_unknown_sender);
        return XDP_DROP;
    };

    let (dst, src) = vni_peers(outer.vxlan.vni());
    let relays =
        config.flags & (Config::XDP_RELAY | Config::ENABLED) == Config::XDP_RELAY | Config::ENABLED;
    // Everything else passes to the tc program, which also counts refusals.
    if !relays || dst == config.short_id || src == config.short_id || !outer.vxlan.vni_present() {
        return XDP_PASS;
    }

    let Some(hop) = peer(dst) else {
        return XDP_PASS;
    };
    // SAFETY: the context pointer is valid while the program runs.
    let arrived_at = unsafe { (*ctx.ctx).ingress_ifindex };
    let wanted = NextHop::USABLE | NextHop::HAS_MACS;
    if hop.flags & wanted != wanted
        || neighbour.mark != 0
        || neighbour.ifindex != arrived_at
        || !can_relay_directly::<I>(hop)
        || relay::is_same_ip(&hop.remote_ip, &ip)
        || outer.ip.ttl() <= 1
    {
        return XDP_PASS;
    }

    let frame_len = (ctx.data_end() - ctx.data()) as u32 - Outer::<I>::LEN;
    if hop.flags & NextHop::MTU_LIMITED != 0 && frame_len > hop.mtu + ETH_LEN as u32 {
        return XDP_PASS;
    }

    let headers = relay::rewrite(outer, hop);
    let start = ctx.data();
    if start + size_of::<Headers<I>>() > ctx.data_end() {
        return XDP_PASS;
    }
    // SAFETY: the bounds were checked, and no other reference to these bytes is used any more.
    unsafe { *(start as *mut Headers<I>) = headers };

    count!(ctx, xdp_relay);
    let size = Size {
        packets: 1,
        bytes: frame_len,
    };
    count_received(neighbour.short_id, size);
    count_sent(hop.via, size);

    if hop.ifindex == arrived_at {
        return XDP_TX;
    }
    // SAFETY: the verifier checks the arguments of this BPF helper.
    unsafe { bpf_redirect(hop.ifindex, 0) as u32 }
}
