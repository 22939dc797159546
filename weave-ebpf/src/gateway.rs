//! Gateways of named networks. On each host, Docker's bridge for a network is the gateway for that
//! host's containers.
//!
//! The containers' ports are on the weave bridge, so these programs carry frames between them and
//! the gateway:
//!
//! ```text
//!            unicast, ARP for the gateway
//! port  <------------------------------------>  Docker's bridge  <-->  the host's stack
//!   ^                                               ^
//!   +-->  weave bridge  <-->  link  <---------------+   floods, and frames that wait in a queue
//! ```
//!
//! No frame is switched by Docker's bridge itself. An interface that Docker has attached to it can
//! reach neither the host nor the network until the daemon has moved it to the weave bridge.

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::generated::bpf_redirect;
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use weave_common::MacEntry;
use weave_common::networks::Gateway;
use weave_common::policy::mark;

use crate::maps::{GATEWAYS, count, mac};
use crate::packet::{
    DROP, NEXT, eth, has_socket, ifindex, ingress_ifindex, is_group, priority, redirect,
    set_priority, store_at,
};
use crate::{networks, resolve};

/// Offset of the first byte of the source MAC address.
const SOURCE: usize = core::mem::offset_of!(EthHdr, src_addr);
/// Group bit of the source MAC address, which `to_host` sets to mark a frame as checked for
/// [`gate`]. A container cannot forge it, because a bridge drops frames with a group address as
/// their source.
const VOUCHED: u8 = 1;

/// Sends a container's frame straight to its gateway. Returns `None` if the frame is for anybody
/// else.
#[inline(always)]
pub fn from_port(ctx: &TcContext, eth: &EthHdr) -> Option<i32> {
    let is_for_gateway = if is_group(eth.dst_addr) {
        resolve::is_message(ctx, eth, 0) && networks::is_to_gateway(ctx)
    } else {
        networks::is_gateway_mac(eth.dst_addr)
    };
    if !is_for_gateway {
        return None;
    }

    Some(match of_frame(ctx) {
        Some(gateway) => to_host(ctx, eth, gateway),
        None => refuse(),
    })
}

/// Handles a frame that the weave bridge sends to the link to a gateway. That link is an isolated
/// bridge port, so the frame must have come from this host.
#[inline(always)]
pub fn from_weave_bridge(ctx: &TcContext) -> i32 {
    match (eth(ctx), of_frame(ctx)) {
        (Some(eth), Some(gateway)) if gateway.link == ifindex(ctx) => to_host(ctx, &eth, gateway),
        _ => refuse(),
    }
}

/// Handles a frame that arrives at Docker's bridge for the host's stack.
#[inline(always)]
pub fn gate(ctx: &TcContext) -> i32 {
    match ctx.load::<u8>(SOURCE) {
        Ok(first) if first & VOUCHED != 0 && store_at(ctx, SOURCE, &(first & !VOUCHED)) => NEXT,
        _ => refuse(),
    }
}

/// Handles a frame that the host's stack sends through Docker's bridge.
#[inline(always)]
pub fn from_host(ctx: &TcContext) -> i32 {
    let (Some(eth), Some(gateway)) = (eth(ctx), of_frame(ctx)) else {
        return refuse();
    };
    if gateway.bridge != ifindex(ctx) {
        return refuse();
    }

    // Trust packets that this host has sent itself. Only those still have a socket, because routing
    // detaches it from forwarded packets.
    if ingress_ifindex(ctx) == 0 && has_socket(ctx) {
        set_priority(ctx, mark::TRUSTED);
    } else if priority(ctx) != mark::ANSWER && networks::is_from_container(ctx) {
        // Drop packets from outside that have a container's source address, because network policy
        // identifies containers by address. The exception is a reply that the host has given the
        // address of an imported service.
        count!(ctx, drop_spoofed_ip);
        return DROP;
    }

    match mac(eth.dst_addr) {
        Some(to) if to.flags & MacEntry::LOCAL != 0 && to.ifindex != 0 => redirect(to.ifindex),
        _ => receive_at(gateway.link),
    }
}

/// Returns this host's gateway for the network of the frame.
#[inline(always)]
fn of_frame(ctx: &TcContext) -> Option<Gateway> {
    // SAFETY: the entry consists of integers, and is copied at once.
    unsafe { GATEWAYS.get(&networks::of_frame(ctx)).copied() }
}

#[inline(always)]
fn to_host(ctx: &TcContext, eth: &EthHdr, gateway: Gateway) -> i32 {
    if !store_at(ctx, SOURCE, &(eth.src_addr[0] | VOUCHED)) {
        count!(ctx, drop_error);
        return DROP;
    }

    count!(to_gateway);
    receive_at(gateway.bridge)
}

/// Makes the frame arrive at an interface.
#[inline(always)]
fn receive_at(ifindex: u32) -> i32 {
    // SAFETY: the verifier checks the arguments of this BPF helper.
    unsafe { bpf_redirect(ifindex, BPF_F_INGRESS.into()) as i32 }
}

/// Drops a frame without counting it as a fault. Such frames are normal: each gateway link receives
/// the floods of all networks, and kernels send some frames on their own.
#[inline(always)]
fn refuse() -> i32 {
    count!(network_filtered);
    DROP
}
