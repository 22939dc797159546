//! Program at an underlay interface: decapsulates or relays the VXLAN packets that arrive from
//! other hosts.
//!
//! Most packets hit the flow cache and go straight into their container. `look_up` validates the
//! rest. Whatever this program cannot handle continues through the host's stack to the VXLAN device
//! (`vxlan.rs`).

use core::mem::offset_of;
use core::ops::ControlFlow::{self, Break, Continue};

use aya_ebpf::programs::TcContext;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use network_types::udp::UdpHdr;
use network_types::vxlan::{VXLAN_I_FLAG_MASK, VxlanHdr};
use weave_common::allowed::MacAuthority;
use weave_common::{Config, MacEntry};

use crate::decap::{self, Delivery};
use crate::encap::Egress;
use crate::flow_cache::{self, Entry, Key, RX_CACHE};
use crate::maps::{config, count, count_received, mac};
use crate::outer::{Outer, OuterIp, can_relay_directly};
use crate::packet::{
    DROP, ETH_LEN, ETH_P_IP, ETH_P_IPV6, NEXT, Size, eth_words, header_at, ifindex, is_group,
    is_heartbeat, protocol, store, store_at, vni_peers, word,
};
use crate::{
    allowed, handover, heartbeat, host_nat, learn, networks, receive, relay, resolve, too_big,
};

#[inline(always)]
pub fn ingress(ctx: &TcContext) -> i32 {
    match protocol(ctx) {
        ETH_P_IP => handle_packet::<Ipv4Hdr>(ctx),
        ETH_P_IPV6 => handle_packet::<Ipv6Hdr>(ctx),
        _ => NEXT,
    }
}

#[inline(always)]
fn handle_packet<I: OuterIp>(ctx: &TcContext) -> i32 {
    let outer_len = size_of::<Outer<I>>() as u32;
    if ctx.len() < outer_len {
        return NEXT;
    }
    let Some(config) = config() else {
        return NEXT;
    };

    let outer = match header_at::<Outer<I>>(ctx.data(), ctx.data_end(), 0) {
        Some(outer) => outer,
        None => {
            // The headers are not in the linear part. Pulling them in is slow, so do it only for
            // packets to the overlay's UDP ports.
            let Ok(port) = ctx.load::<[u8; 2]>(offset_of!(Outer<I>, udp) + offset_of!(UdpHdr, dst))
            else {
                return NEXT;
            };

            // The flow cache also reads the inner IP header.
            let headers_len = ctx.len().min(outer_len + Ipv6Hdr::LEN as u32);
            if !config.ports.contains(&u16::from_be_bytes(port))
                || ctx.pull_data(headers_len).is_err()
            {
                return NEXT;
            }

            match header_at::<Outer<I>>(ctx.data(), ctx.data_end(), 0) {
                Some(outer) => outer,
                None => return NEXT,
            }
        }
    };

    if !relay::is_vxlan_for_this_host(config, outer) {
        return NEXT;
    }
    handle_vxlan(ctx, config, outer)
}

#[inline(always)]
fn handle_vxlan<I: OuterIp>(ctx: &TcContext, config: &Config, outer: &Outer<I>) -> i32 {
    if may_hide_discovery(ctx, config, outer) {
        count!(to_stack);
        return NEXT;
    }

    let delivery = match cache_entry(ctx, config, outer) {
        Some(delivery) if delivery.port != 0 && delivery.underlay == ifindex(ctx) => *delivery,
        slot => match look_up(ctx, config, outer) {
            Break(verdict) => return verdict,
            Continue(delivery) => {
                if let Some(slot) = slot {
                    *slot = delivery;
                }
                delivery
            }
        },
    };

    // Leave two kinds of frames to the program at the VXLAN device: neighbour discovery, from which
    // it learns the owners of addresses, and frames that must cross the bridge for NAT.
    if resolve::is_message(ctx, &outer.inner, Outer::<I>::LEN as usize)
        || !host_nat::may_skip_bridge(ctx, Outer::<I>::LEN)
    {
        count!(to_stack);
        return NEXT;
    }

    decap::deliver(ctx, outer, delivery)
}

/// In a cluster with host keys, returns whether the inner packet could be neighbour discovery, even
/// behind extension headers. Such packets must skip the flow cache, because their admission depends
/// on more than its key.
#[inline(always)]
fn may_hide_discovery<I: OuterIp>(ctx: &TcContext, config: &Config, outer: &Outer<I>) -> bool {
    let hop_limit = size_of::<Outer<I>>() + offset_of!(Ipv6Hdr, hop_limit);
    allowed::is_on(config)
        && outer.inner.ether_type == ETH_P_IPV6
        && ctx.load(hop_limit) == Ok(allowed::DISCOVERY_HOP_LIMIT)
}

/// Returns the packet's entry in the flow cache; `None` if the packet is for another peer, or
/// cannot be cached.
///
/// This function is not inlined, to save stack space.
#[inline(never)]
fn cache_entry<I: OuterIp>(
    ctx: &TcContext,
    config: &Config,
    outer: &Outer<I>,
) -> Option<&'static mut Delivery> {
    if vni_peers(outer.vxlan.vni()).0 != config.short_id {
        return None;
    }

    let key = Key {
        eth: eth_words(&outer.inner),
        addresses: flow_cache::addresses(ctx, outer.inner.ether_type, size_of::<Outer<I>>())?,
        neighbour: outer.ip.src(),
        origin: word(&outer.vxlan, 0),
    };

    Some(match flow_cache::entry(&RX_CACHE, key)? {
        Entry::Hit(delivery) => delivery,
        Entry::Miss(delivery) => {
            delivery.port = 0;
            delivery
        }
    })
}

/// Validates the sender and learns the source address. For an IP frame to a local container,
/// returns `Continue` with the delivery, which depends only on the packet's [`Key`] and so can be
/// cached. Handles any other packet completely, and returns `Break` with its verdict.
#[inline(always)]
fn look_up<I: OuterIp>(
    ctx: &TcContext,
    config: &Config,
    outer: &Outer<I>,
) -> ControlFlow<i32, Delivery> {
    if !is_valid(&outer.vxlan) {
        count!(ctx, drop_malformed);
        return Break(DROP);
    }

    let (dst, src) = vni_peers(outer.vxlan.vni());
    let ip = outer.ip.src();
    if is_heartbeat(&outer.inner) {
        // Give the heartbeat a non-zero source MAC address, because the VXLAN device of some 2024
        // kernels drops frames without one (commit f58f45c1e5b9).
        if outer.udp.check == [0; 2] {
            store_at(ctx, size_of::<Outer<I>>() - ETH_LEN + 6, &heartbeat::SOURCE);
        }
        return Break(NEXT);
    }

    let Some(sender) = receive::sender(ctx, config, &ip, src) else {
        return Break(DROP);
    };
    // Leave two cases to the host's stack. With ESP offload, decrypted packets arrive here a second
    // time, and the stack checks them against the IPsec policy. Packets at an unexpected interface
    // go through its reverse-path filter.
    if sender.mark != 0 || sender.ifindex != ifindex(ctx) {
        count!(to_stack);
        return Break(NEXT);
    }

    if dst != config.short_id {
        let Some(hop) = relay::next_hop(ctx, sender.short_id, &ip, outer.ip.ttl(), dst) else {
            return Break(DROP);
        };
        if !can_relay_directly::<I>(hop)
            || too_big::is_for_userspace(ctx, &outer.inner, Outer::<I>::LEN as usize, hop)
        {
            // Send the packet through the host's stack and the VXLAN device, which can convert
            // between IPv4 and IPv6, reassemble fragments, merge segments, and use IPsec.
            count!(to_stack);
            return Break(NEXT);
        }

        let headers = relay::rewrite(outer, hop);
        if !store(ctx, &headers) {
            count!(ctx, drop_error);
            return Break(DROP);
        }

        count!(ctx, relay);
        let size = Size::outer(ctx, Outer::<I>::LEN);
        count_received(sender.short_id, size);
        return Break(Egress::from_next_hop(hop).send(size));
    }

    let inner = &outer.inner;
    let authority = if !allowed::is_on(config) {
        MacAuthority::Unchecked
    } else if sender.short_id == src
        && let Some(authority) = allowed::admit_by_address(ctx, Outer::<I>::LEN, src)
    {
        authority
    } else {
        // The source address alone doesn't justify admission, so leave the decision to the program
        // at the VXLAN device.
        count!(to_stack);
        return Break(NEXT);
    };
    if !learn::remote(ctx, config, inner.src_addr, src, authority) {
        return Break(DROP);
    }

    if !is_group(inner.dst_addr)
        && matches!(inner.ether_type, ETH_P_IP | ETH_P_IPV6)
        && let Some(to) = mac(inner.dst_addr)
        && to.flags & MacEntry::LOCAL != 0
        && to.skips_bridge()
        && !handover::is_on(config)
        && networks::admits(ctx, Outer::<I>::LEN, to.ifindex)
    {
        return Continue(Delivery {
            port: to.ifindex,
            neighbour: sender.short_id,
            underlay: sender.ifindex,
        });
    }

    count!(to_stack);
    Break(NEXT)
}

/// Returns whether the header has a VNI, and otherwise zeros (RFC 7348 section 5).
#[inline(always)]
pub fn is_valid(vxlan: &VxlanHdr) -> bool {
    let [a, b, c] = vxlan._reserved1;
    // Comparing one integer takes fewer instructions than comparing four bytes.
    let start = u32::from_ne_bytes([vxlan.flags, a, b, c]);
    start == u32::from_ne_bytes([VXLAN_I_FLAG_MASK, 0, 0, 0]) && vxlan._reserved2 == 0
}
