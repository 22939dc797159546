//! Relaying VXLAN packets for other peers: the outer addresses change, the VNI stays (wire.md
//! 8.11).

use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use network_types::udp::UdpHdr;
use weave_common::{Config, Ipv6, NextHop};

use crate::maps::{count, usable_next_hop};
use crate::outer::{Outer, OuterIp, outer_eth};

/// Returns the next hop towards peer `dst`. Returns `None` and counts a drop if the packet cannot
/// be relayed. `from` is the short ID of the neighbour at `ip` that sent the packet with this
/// `ttl`.
#[inline(always)]
pub fn next_hop(
    ctx: &TcContext,
    from: u32,
    ip: &Ipv6,
    ttl: u8,
    dst: u32,
) -> Option<&'static NextHop> {
    let Some(hop) = usable_next_hop(dst) else {
        count!(ctx, drop_no_route);
        return None;
    };

    // Never send a packet back to where it came from. Peers with different views of the topology
    // could otherwise bounce it back and forth (wire.md 12.13).
    if leads_back(hop, from, ip) {
        count!(ctx, drop_returning);
        return None;
    }
    if ttl <= 1 {
        count!(ctx, drop_ttl);
        return None;
    }

    Some(hop)
}

#[inline(always)]
fn leads_back(hop: &NextHop, from: u32, ip: &Ipv6) -> bool {
    if hop.flags & NextHop::SLEEVE != 0 || hop.tunnel != 0 {
        hop.via == from
    } else {
        hop.flags & NextHop::SHARED == 0 && is_same_ip(&hop.remote_ip, ip)
    }
}

/// Headers that a relay rewrites.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Headers<I> {
    eth: EthHdr,
    ip: I,
    udp: UdpHdr,
}

/// Returns the outer headers for the next hop. The TTL decreases, so that a loop ends (wire.md
/// 12.13).
#[inline(always)]
pub fn rewrite<I: OuterIp>(outer: &Outer<I>, hop: &NextHop) -> Headers<I> {
    Headers {
        eth: outer_eth::<I>(hop),
        ip: outer.ip.relayed(hop),
        udp: UdpHdr {
            dst: hop.port.to_be_bytes(),
            check: [0; 2],
            ..outer.udp
        },
    }
}

/// Returns whether the packet is VXLAN for this host, at one of the overlay's ports.
#[inline(always)]
pub fn is_vxlan_for_this_host<I: OuterIp>(config: &Config, outer: &Outer<I>) -> bool {
    outer.eth.ether_type == I::ETHER_TYPE
        && outer.ip.is_udp()
        && is_vxlan_port(config, outer.udp.dst_port())
        && is_local_ip(config, &outer.ip.dst())
}

/// Returns whether VXLAN is received on the UDP port `port`.
#[inline(always)]
pub fn is_vxlan_port(config: &Config, port: u16) -> bool {
    port != 0 && config.ports.contains(&port)
}

/// Compares two addresses. It starts with the second half, because the first is identical for all
/// IPv4 addresses and many IPv6 addresses.
#[inline(always)]
pub fn is_same_ip(a: &Ipv6, b: &Ipv6) -> bool {
    a[1] == b[1] && a[0] == b[0]
}

#[inline(always)]
fn is_local_ip(config: &Config, ip: &Ipv6) -> bool {
    *ip != [0; 2] && config.local_ips.iter().any(|local| is_same_ip(local, ip))
}
