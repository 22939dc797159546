//! BPF programs of the fast path. Each function with `#[classifier]` or `#[xdp]` is attached to one
//! kind of interface; each other file has one task.
//!
//! ```text
//! netkit device     --transmit-> weave_netkit      frames of containers to other hosts, before any queue
//! container's port  --ingress--> weave_port        frames of containers: to known unicast addresses, else to the bridge
//! container's port  --ingress--> weave_pod_out     network policy, for frames that weave_port has not checked
//! container's port  --egress---> weave_to_port     steers a shared address, counts aggregates, drops frames of other networks and unwanted multicast
//! container's port  --egress---> weave_pod_in      network policy, for frames from the bridge and from this host
//! secondary port    --ingress--> weave_count_out   counts aggregates; weave_pod_out follows while policies exist
//! secondary port    --egress---> weave_count_in    the same, before weave_pod_in
//! Docker's bridge   --ingress--> weave_gate        drops the frames of interfaces that are not on the weave bridge yet
//! Docker's bridge   --egress---> weave_from_gw     frames of this host and from outside, to the containers of a named network
//! link to it        --egress---> weave_to_gw       floods and queued frames of containers, to their gateway
//! bridge            --ingress--> weave_to_host     Kubernetes: egress rules, for translated frames to this host and beyond
//! other interfaces  --egress---> weave_exit        Kubernetes: the same, for overlays without BPF, and behind IPVS
//! underlay device   --ingress--> weave_underlay    VXLAN packets for this host or for others
//! underlay device   --egress---> weave_guard       only with ESP: drops VXLAN packets that should be encrypted
//! xfrm device       --ingress--> weave_esp         only with ESP: decapsulates decrypted packets for weave_vxlan_in
//! VXLAN device      --ingress--> weave_vxlan_in    frames that the host's stack has decapsulated: floods, ARP, heartbeats
//! VXLAN device      --egress---> weave_vxlan_out   frames that the bridge floods or sends to the overlay, heartbeats
//! TAP of sleeve     --ingress--> weave_sleeve_in   frames that userspace has received for this host
//! TAP of sleeve     --egress---> weave_sleeve_out  frames for peers that only userspace reaches
//! underlay device   --XDP------> weave_xdp         drops packets of unknown senders early, relays where it pays
//! ```
#![no_std]
#![no_main]
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]

mod aggregates;
mod allowed;
mod answer;
mod context;
mod decap;
mod ecn;
mod encap;
mod esp;
mod flood;
mod flow_cache;
mod gateway;
mod guard;
mod handover;
mod heartbeat;
mod host_nat;
mod learn;
mod lease;
#[cfg(feature = "log")]
mod log;
mod maps;
mod multicast;
mod networks;
mod outer;
mod packet;
mod policy;
mod port;
mod receive;
mod relay;
mod resolve;
mod shortcut;
mod sleeve;
mod spoof;
mod spoof_ipv6;
mod substitute;
mod too_big;
mod transmit;
mod underlay;
mod vxlan;
mod xdp;

use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};
use weave_common::policy::Direction;

use crate::shortcut::Cleared;

/// Ingress of a container's port.
#[classifier]
fn weave_port(ctx: TcContext) -> i32 {
    if lease::has_ended(&ctx) {
        return packet::DROP;
    }
    let mut cleared = Cleared::NOTHING;
    shortcut::send(&ctx, &mut cleared).unwrap_or_else(|| port::ingress(&ctx, cleared))
}

/// Transmit path of a container's netkit device. Frames without a shortcut reach [`weave_port`]
/// through a queue.
#[classifier]
fn weave_netkit(ctx: TcContext) -> i32 {
    if lease::has_ended(&ctx) {
        return packet::DROP;
    }
    let mut cleared = Cleared::NOTHING;
    shortcut::send(&ctx, &mut cleared).unwrap_or(packet::NEXT)
}

/// Ingress of a container's port, while network policies exist.
#[classifier]
fn weave_pod_out(ctx: TcContext) -> i32 {
    policy::filter(&ctx, Direction::Egress)
}

/// Ingress of the bridge of a Kubernetes node, while network policies exist.
#[classifier]
fn weave_to_host(ctx: TcContext) -> i32 {
    leave(&ctx, policy::Exit::Host)
}

/// Egress of the other interfaces through which a translated packet can leave a Kubernetes node.
#[classifier]
fn weave_exit(ctx: TcContext) -> i32 {
    leave(&ctx, policy::Exit::Interface(0))
}

#[inline(always)]
fn leave(ctx: &TcContext, exit: policy::Exit) -> i32 {
    if policy::may_leave(ctx, exit) {
        packet::NEXT
    } else {
        packet::DROP
    }
}

/// Egress of a container's port.
#[classifier]
fn weave_to_port(ctx: TcContext) -> i32 {
    if let Some(verdict) = maps::config().and_then(|config| handover::steer(&ctx, config)) {
        return verdict;
    }
    if !networks::may_receive(&ctx, packet::ifindex(&ctx)) {
        return packet::DROP;
    }

    host_nat::observe(&ctx, packet::priority(&ctx));
    let verdict = multicast::egress(&ctx);
    if verdict != packet::DROP {
        count_unless_filtered(&ctx, Direction::Ingress);
        substitute::revert(&ctx);
    }

    verdict
}

/// Egress of a container's port, while network policies exist.
#[classifier]
fn weave_pod_in(ctx: TcContext) -> i32 {
    policy::filter(&ctx, Direction::Ingress)
}

/// Ingress of a container's secondary port.
#[classifier]
fn weave_count_out(ctx: TcContext) -> i32 {
    count_unless_filtered(&ctx, Direction::Egress);
    packet::NEXT
}

/// Egress of a container's secondary port.
#[classifier]
fn weave_count_in(ctx: TcContext) -> i32 {
    count_unless_filtered(&ctx, Direction::Ingress);
    packet::NEXT
}

/// Counts a frame, unless network policies exist. In that case the policy filter counts it,
/// together with its verdict.
#[inline(always)]
fn count_unless_filtered(ctx: &TcContext, direction: Direction) {
    if !policy::is_enabled() {
        aggregates::count(ctx, packet::ifindex(ctx), direction, false);
    }
}

/// Ingress of Docker's bridge for a named network.
#[classifier]
fn weave_gate(ctx: TcContext) -> i32 {
    gateway::gate(&ctx)
}

/// Egress of Docker's bridge for a named network.
#[classifier]
fn weave_from_gw(ctx: TcContext) -> i32 {
    gateway::from_host(&ctx)
}

/// Egress of the port that links the weave bridge to Docker's bridge for a named network.
#[classifier]
fn weave_to_gw(ctx: TcContext) -> i32 {
    gateway::from_weave_bridge(&ctx)
}

/// Ingress of an underlay device.
#[classifier]
#[inline(always)]
fn weave_underlay(ctx: TcContext) -> i32 {
    underlay::ingress(&ctx)
}

/// Egress of an underlay device that carries ESP.
#[classifier]
fn weave_guard(ctx: TcContext) -> i32 {
    guard::egress(&ctx)
}

/// Ingress of the xfrm device.
#[classifier]
fn weave_esp(ctx: TcContext) -> i32 {
    esp::ingress(&ctx)
}

/// Ingress of a VXLAN device.
#[classifier]
fn weave_vxlan_in(ctx: TcContext) -> i32 {
    vxlan::ingress(&ctx)
}

/// Egress of a VXLAN device.
#[classifier]
fn weave_vxlan_out(ctx: TcContext) -> i32 {
    vxlan::egress(&ctx)
}

/// Ingress of the TAP of sleeve: frames that userspace writes.
#[classifier]
fn weave_sleeve_in(ctx: TcContext) -> i32 {
    sleeve::ingress(&ctx)
}

/// Egress of the TAP of sleeve: frames that userspace reads.
#[classifier]
fn weave_sleeve_out(ctx: TcContext) -> i32 {
    sleeve::egress(&ctx)
}

/// XDP on an underlay device.
#[xdp]
pub fn weave_xdp(ctx: XdpContext) -> u32 {
    xdp::run(&ctx)
}

#[cfg(not(test))]
#[panic_handler]
fn panic(_info: &core::panic::PanicInfo) -> ! {
    loop {}
}

#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
