//! Programs at the kernel's VXLAN device (in collect-metadata mode), the bridge's port to the
//! overlay: deliver or relay the frames that the kernel has decapsulated, and send frames from the
//! bridge to other peers.

use aya_ebpf::bindings::{BPF_F_TUNINFO_IPV6, bpf_tunnel_key};
use aya_ebpf::helpers::generated::bpf_skb_get_tunnel_key;
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use weave_common::ecn::may_mark;
use weave_common::{Config, Ipv6, NextHop, ROUTED, VXLAN_PRIORITY, ipv4_mapped};

use crate::context::RawContext as _;
use crate::esp::{self, Decrypted};
use crate::maps::{config, count, count_received, peer, sender};
use crate::packet::{
    DROP, ETH_P_IP, ETH_P_IPV6, OK, Size, eth, is_heartbeat, mark, protocol, set_priority,
    set_tc_index, tc_index, vni_peers,
};
use crate::receive::Transport;
use crate::{ecn, encap, heartbeat, receive, relay, sleeve, too_big, transmit};

/// Origin of a frame whose sender has been accepted.
#[derive(Clone, Copy, Default)]
struct Arrival {
    /// Short ID of the neighbour.
    from: u32,
    /// Address of the neighbour; zero if a tunnel has identified it.
    ip: Ipv6,
    vni: u32,
    ttl: u8,
    /// Number of packets in which the frame has arrived.
    packets: u32,
}

/// Handles a frame from an ESP tunnel, or one that the host's network stack has decapsulated: a
/// flood, ARP, or one that only the device can receive.
#[inline(always)]
pub fn ingress(ctx: &TcContext) -> i32 {
    let (Some(config), Some(eth)) = (config(), eth(ctx)) else {
        return DROP;
    };
    let mut arrival = Arrival::default();
    if !accept(ctx, config, &eth, &mut arrival) {
        return DROP;
    }
    let Arrival {
        from,
        ip,
        vni,
        ttl,
        packets,
    } = arrival;

    let (dst, src) = vni_peers(vni);
    if dst == config.short_id {
        let is_relayed = from != src && !shares_address(src, &ip);
        return receive::deliver(
            ctx,
            config,
            &eth,
            src,
            is_relayed,
            Transport::Vxlan { from, ttl, packets },
        );
    }

    let Some(hop) = relay::next_hop(ctx, from, &ip, ttl, dst) else {
        return DROP;
    };
    let bytes = ctx.len();
    count_received(from, Size { packets, bytes });

    if too_big::is_for_userspace(ctx, &eth, 0, hop) {
        count!(ctx, relay_sleeve);
        return sleeve::send(ctx, config, dst, src);
    }

    if !encap::set_key(ctx, hop, vni, ttl - 1, true) {
        count!(ctx, drop_error);
        return DROP;
    }
    count!(ctx, relay);
    encap::send_by_device(ctx, hop)
}

/// Returns whether the peer `src` is one of several neighbours at `ip`, whose packets cannot be
/// told apart.
#[inline(always)]
fn shares_address(src: u32, ip: &Ipv6) -> bool {
    peer(src).is_some_and(|hop| {
        hop.flags & NextHop::SHARED != 0 && relay::is_same_ip(&hop.remote_ip, ip)
    })
}

/// Checks the frame's sender and fills in `arrival`. Returns `false` if the frame is refused or is
/// a heartbeat.
///
/// This function is not inlined, to save stack space. It uses an out parameter because the verifier
/// would refuse the uninitialized bytes of a returned `Option`.
#[inline(never)]
fn accept(ctx: &TcContext, config: &Config, eth: &EthHdr, arrival: &mut Arrival) -> bool {
    let accepted = match tunnel_key(ctx) {
        Some((key, ip)) => accept_from_stack(ctx, config, eth, &key, ip),
        None => accept_from_tunnel(ctx, config, eth),
    };
    let Some(accepted) = accepted else {
        return false;
    };
    *arrival = accepted;
    true
}

#[inline(always)]
fn accept_from_stack(
    ctx: &TcContext,
    config: &Config,
    eth: &EthHdr,
    key: &bpf_tunnel_key,
    ip: Ipv6,
) -> Option<Arrival> {
    let (dst, src) = vni_peers(key.tunnel_id);
    if is_heartbeat(eth) || (eth.dst_addr == [0; 6] && eth.src_addr == heartbeat::SOURCE) {
        // Report a heartbeat from an unknown address too, because a peer's address may change and
        // the daemon decides about that. Refuse the zero address, which would tell the daemon that
        // the heartbeat came through an ESP tunnel.
        if ip != [0; 2] && sender(&ip).is_none_or(|sender| receive::is_protected(ctx, sender)) {
            heartbeat::report(ctx, eth, ip, (dst, src));
        }
        return None;
    }

    let neighbour = receive::sender(ctx, config, &ip, src)?;
    // The mark of decrypted packets is cleared: it must not influence routes and firewall rules for
    // the inner packet.
    ctx.set_mark(mark(ctx) & !neighbour.mark);

    Some(Arrival {
        from: neighbour.short_id,
        ip,
        vni: key.tunnel_id,
        ttl: key.tunnel_ttl,
        packets: Size::inner(ctx).packets,
    })
}

#[inline(always)]
fn accept_from_tunnel(ctx: &TcContext, config: &Config, eth: &EthHdr) -> Option<Arrival> {
    let Some(decrypted) = Decrypted::read(ctx) else {
        count!(ctx, drop_malformed);
        return None;
    };

    let (dst, src) = vni_peers(decrypted.vni);
    if is_heartbeat(eth) {
        heartbeat::report(ctx, eth, [0; 2], (dst, decrypted.from));
        return None;
    }

    if !receive::accepts(ctx, config, src) {
        return None;
    }
    if peer(decrypted.from).is_none() {
        count!(ctx, drop_unknown_sender);
        return None;
    }

    let is_ip = matches!(protocol(ctx), ETH_P_IP | ETH_P_IPV6);
    if may_mark(decrypted.class) && is_ip && !ecn::decapsulate(ctx, decrypted.class) {
        count!(ctx, drop_congested);
        return None;
    }

    Some(Arrival {
        from: decrypted.from,
        ip: [0; 2],
        vni: decrypted.vni,
        ttl: decrypted.ttl,
        packets: decrypted.packets,
    })
}

/// Returns the tunnel key of a frame that the device has received, with the address of its sender.
#[inline(always)]
fn tunnel_key(ctx: &TcContext) -> Option<(bpf_tunnel_key, Ipv6)> {
    // SAFETY: all-zero is a valid value of this struct of integers.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    // SAFETY: `key` is valid for the size given. The kernel refuses if the packet has the other
    // family.
    let mut get = |flags| unsafe {
        bpf_skb_get_tunnel_key(ctx.raw(), &mut key, encap::SHORT_KEY_LEN, flags) == 0
    };

    if get(0) {
        // SAFETY: the active field of an IPv4 key.
        let ip = unsafe { key.__bindgen_anon_1.remote_ipv4 };
        Some((key, ipv4_mapped(ip.to_be_bytes())))
    } else if get(BPF_F_TUNINFO_IPV6 as u64) {
        // SAFETY: the active field of an IPv6 key, in network byte order.
        let ip =
            unsafe { core::mem::transmute::<[u32; 4], Ipv6>(key.__bindgen_anon_1.remote_ipv6) };
        Some((key, ip))
    } else {
        None
    }
}

/// Handles a frame that leaves through the VXLAN device. Either another program has already given
/// it a tunnel key, or the daemon has written it, or it comes from the bridge.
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
        Some(eth) if !is_routed && eth.ether_type != 0 => esp::send_for_sleeve(ctx),
        Some(eth) if !is_routed => heartbeat::send(ctx, &eth),
        _ => OK,
    }
}
