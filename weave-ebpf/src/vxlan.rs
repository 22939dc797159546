//! Programs at the kernel's VXLAN device (in collect-metadata mode), the bridge's port to the overlay: deliver or relay
//! the frames that the kernel has decapsulated, and send frames from the bridge to other peers.

use aya_ebpf::bindings::{BPF_F_TUNINFO_IPV6, bpf_tunnel_key};
use aya_ebpf::helpers::generated::bpf_skb_get_tunnel_key;
use aya_ebpf::programs::TcContext;
use weave_common::{Ipv6, ROUTED, VXLAN_PRIORITY, ipv4_mapped};

use crate::maps::{config, count, count_received};
use crate::packet::{
    DROP, OK, Size, eth, is_heartbeat, mark, set_priority, set_tc_index, tc_index, vni, vni_peers,
};
use crate::receive::Transport;
use crate::{encap, heartbeat, receive, relay, sleeve, too_big, transmit};

/// Handles a frame that the host's network stack has decapsulated: a flood, ARP, or one that only the device can
/// receive.
#[inline(always)]
pub fn ingress(ctx: &TcContext) -> i32 {
    let (Some(config), Some(eth)) = (config(), eth(ctx)) else {
        return DROP;
    };
    let Some((key, ip)) = tunnel_key(ctx) else {
        count!(ctx, drop_malformed);
        return DROP;
    };
    let (dst, src) = vni_peers(key.tunnel_id);
    if is_heartbeat(&eth) || eth.dst_addr == [0; 6] && eth.src_addr == heartbeat::SOURCE {
        return heartbeat::report(ctx, &eth, ip, (dst, src));
    }
    let Some(neighbour) = receive::sender(ctx, config, &ip, src) else {
        return DROP;
    };
    // The mark of decrypted packets is cleared: it must not influence routes and firewall rules for the inner packet.
    ctx.set_mark(mark(ctx) & !neighbour.mark);
    if dst != config.short_id {
        let Some(hop) = relay::next_hop(ctx, neighbour, &ip, key.tunnel_ttl, dst) else {
            return DROP;
        };
        count_received(neighbour.short_id, Size::inner(ctx));
        if too_big::is_for_userspace(ctx, &eth, 0, hop) {
            count!(ctx, relay_sleeve);
            return sleeve::send(ctx, config, dst, src);
        }
        if !encap::set_key(ctx, hop, vni(dst, src), key.tunnel_ttl - 1, true) {
            count!(ctx, drop_error);
            return DROP;
        }
        count!(ctx, relay);
        return encap::send_by_device(ctx, hop);
    }
    let transport = Transport::Vxlan {
        from: neighbour.short_id,
        ttl: key.tunnel_ttl,
    };
    receive::deliver(ctx, config, &eth, src, transport)
}

/// Returns the tunnel key of a frame that the device has received, with the address of its sender.
#[inline(always)]
fn tunnel_key(ctx: &TcContext) -> Option<(bpf_tunnel_key, Ipv6)> {
    // SAFETY: all-zero is a valid value of this struct of integers.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    // SAFETY: `key` is valid for the size given. The kernel refuses if the packet has the other family.
    let mut get =
        |flags| unsafe { bpf_skb_get_tunnel_key(ctx.skb.skb, &mut key, encap::SHORT_KEY_LEN, flags) == 0 };
    if get(0) {
        // SAFETY: the active field of an IPv4 key.
        let ip = unsafe { key.__bindgen_anon_1.remote_ipv4 };
        Some((key, ipv4_mapped(ip.to_be_bytes())))
    } else if get(BPF_F_TUNINFO_IPV6 as u64) {
        // SAFETY: the active field of an IPv6 key, in network byte order.
        let ip = unsafe { core::mem::transmute::<[u32; 4], Ipv6>(key.__bindgen_anon_1.remote_ipv6) };
        Some((key, ip))
    } else {
        None
    }
}

/// Handles a frame that leaves through the device: one that already has a tunnel key, a heartbeat, or one from the bridge.
#[inline(always)]
pub fn egress(ctx: &TcContext) -> i32 {
    let is_routed = tc_index(ctx) == u32::from(ROUTED);
    let heartbeat = eth(ctx).filter(is_heartbeat);
    if !is_routed && heartbeat.is_none() {
        return transmit::from_bridge(ctx);
    }
    set_priority(ctx, VXLAN_PRIORITY);
    set_tc_index(ctx, 0);
    match heartbeat {
        Some(eth) if !is_routed => heartbeat::send(ctx, &eth),
        _ => OK,
    }
}
