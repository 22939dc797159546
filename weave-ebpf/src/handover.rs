//! Lets two containers share an address while one replaces the other (control.md 4.14).
//!
//! The *giver* keeps the flows for which it has a socket. The *taker* gets all other packets, and
//! alone answers for the address. Frames are steered at both ports, so it doesn't matter which MAC
//! address a client has cached.

use core::mem::offset_of;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use network_types::arp::ArpHdr;
use network_types::icmp::Icmpv6Hdr;
use network_types::ip::Ipv6Hdr;
use weave_common::policy::Direction;
use weave_common::{Config, Handover, Ipv6, ipv4_mapped};

use crate::context::RawContext as _;
use crate::maps::HANDOVERS;
use crate::packet::{
    DROP, ETH_LEN, ETH_P_ARP, NEXT, eth, ifindex, redirect, redirect_peer, store, store_at,
};
use crate::policy::parse::{self, Packet, PacketKind};
use crate::policy::socket::{self, Socket};
use crate::resolve;
use crate::spoof_ipv6::NEIGHBOUR_ADVERTISEMENT;

/// Returns whether any address on this host is being handed over.
#[inline(always)]
pub fn is_on(config: &Config) -> bool {
    config.flags & Config::HANDS_OVER != 0
}

/// Sends a frame to the container behind `port`, past the bridge. During a handover it passes the
/// port's filters, which [`steer`] it.
///
/// The bridge would do that too, but it also runs the host's firewall. Docker removes the rules
/// for a stopped container one by one, and in between they drop all packets to its address.
#[inline(always)]
pub fn deliver(ctx: &TcContext, config: &Config, port: u32) -> i32 {
    if is_on(config) {
        redirect(port)
    } else {
        redirect_peer(ctx, port)
    }
}

/// Returns the verdict for a frame to a container, or `None` if it is at the right port.
#[inline(always)]
pub fn steer(ctx: &TcContext, config: &Config) -> Option<i32> {
    if !is_on(config) {
        return None;
    }

    // SAFETY: the pointer passed is the context of the running program.
    Some(unsafe { steer_shared(ctx.raw()) }).filter(|verdict| *verdict != NEXT)
}

/// Keeps a giver from claiming the shared address. Returns false if its frame must be dropped.
#[inline(always)]
pub fn conceal(ctx: &TcContext, config: &Config) -> bool {
    // SAFETY: the pointer passed is the context of the running program.
    !is_on(config) || unsafe { conceal_giver(ctx.raw()) } != 0
}

#[inline(always)]
fn find(address: &Ipv6) -> Option<&'static Handover> {
    // SAFETY: a map entry stays valid while the program runs; see `maps::mac`.
    unsafe { HANDOVERS.get(address) }
}

#[inline(always)]
fn has_flow(ctx: &TcContext, packet: &Packet, handover: &Handover) -> bool {
    matches!(
        socket::find(ctx, packet, handover.giver_netns, &mut [0; _]),
        Socket::Connecting | Socket::Connected
    )
}

// The two functions below are global, so that the verifier checks them once.

/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn steer_shared(skb: *mut __sk_buff) -> i32 {
    // SAFETY: the caller passes the program's context.
    let ctx = &unsafe { TcContext::from_raw(skb) };
    let port = ifindex(ctx);

    let mut packet = Packet::new(Direction::Ingress);
    parse::frame(ctx, &mut packet);
    if matches!(packet.kind, PacketKind::Unreadable | PacketKind::Exempt) {
        return NEXT;
    }
    let Some(handover) = find(&packet.flow.local) else {
        return NEXT;
    };
    if port != handover.giver && port != handover.taker {
        return NEXT;
    }

    let mut is_old = has_flow(ctx, &packet, handover);
    if !is_old && !packet.is_ipv6 {
        // For a program that listens only on its own address, the container translates this one.
        packet.flow.local = handover.giver_address;
        is_old = has_flow(ctx, &packet, handover);
    }

    let (receiver, mac) = if is_old {
        (handover.giver, handover.giver_mac)
    } else {
        (handover.taker, handover.taker_mac)
    };
    if receiver == port {
        NEXT
    } else if store(ctx, &mac) {
        redirect(receiver)
    } else {
        DROP
    }
}

/// Returns 0 if the frame must be dropped.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn conceal_giver(skb: *mut __sk_buff) -> u32 {
    const REQUEST: [u8; 2] = [0, 1];
    const ICMP: usize = ETH_LEN + Ipv6Hdr::LEN;

    // SAFETY: the caller passes the program's context.
    let ctx = &unsafe { TcContext::from_raw(skb) };
    let is_given = |address: Ipv6| find(&address).is_some_and(|own| own.giver == ifindex(ctx));
    let Some(eth) = eth(ctx).filter(|eth| resolve::is_message(ctx, eth, 0)) else {
        return 1;
    };

    if eth.ether_type != ETH_P_ARP {
        let is_claim = ctx.load(ICMP) == Ok(NEIGHBOUR_ADVERTISEMENT)
            && ctx.load(ICMP + Icmpv6Hdr::LEN).is_ok_and(is_given);
        return (!is_claim).into();
    }

    match ctx.load::<ArpHdr>(ETH_LEN) {
        // The giver must still find its clients. A probe (RFC 5227) gets an answer, but teaches
        // nobody the sender's address.
        Ok(arp) if is_given(ipv4_mapped(arp.spa)) => (arp.oper == REQUEST
            && arp.spa != arp.tpa
            && store_at(ctx, ETH_LEN + offset_of!(ArpHdr, spa), &[0u8; 4]))
        .into(),
        _ => 1,
    }
}
