//! Program at a container's port: validates and forwards the frames that the container sends.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use weave_common::MacEntry;
use weave_common::policy::Direction;

use crate::context::RawContext as _;
use crate::maps::{config, count, mac, source};
use crate::packet::{DROP, NEXT, OK, eth, ifindex, is_group, redirect};
use crate::shortcut::Cleared;
use crate::transmit::{Origin, pass_to_bridge, send_to_peer};
use crate::{
    allowed, answer, gateway, handover, host_nat, learn, networks, policy, resolve, spoof,
    substitute,
};

/// Handles a frame that a container sends, and returns its verdict. `cleared` lists the ports that
/// the caller has already found to be on the frame's network.
#[inline(always)]
pub fn ingress(ctx: &TcContext, cleared: Cleared) -> i32 {
    substitute::apply(ctx);
    let (Some(config), Some(mut eth)) = (config(), eth(ctx)) else {
        return OK;
    };

    if !learn::is_valid_source(ctx, eth.src_addr) || !spoof::has_consistent_protocol(ctx, &eth) {
        return DROP;
    }

    // SAFETY: the pointer passed is the context of the running program.
    if unsafe { check_source(ctx.raw()) } == 0 {
        return DROP;
    }

    let port = ifindex(ctx);
    if cleared.sender != port && !networks::admits(ctx, 0, port) {
        return networks::refuse(ctx, config, &eth);
    }

    if !handover::conceal(ctx, config) {
        return DROP;
    }

    // Without a VXLAN device, leave the frame to the bridge, which forwards it to Open vSwitch or
    // sleeve. Return `NEXT` so that the filters for network policy and bandwidth limits still run.
    if config.vxlan_ifindex == 0 {
        return NEXT;
    }
    if !policy::allows(ctx, port, Direction::Egress) {
        return DROP;
    }

    let is_limited = learn::local(config, eth.src_addr, port);
    if resolve::is_message(ctx, &eth, 0)
        && resolve::handle_local_message(ctx, &mut eth, true)
        && answer::write(ctx, &eth)
    {
        return redirect(port);
    }

    let to = if is_group(eth.dst_addr) {
        None
    } else {
        mac(eth.dst_addr)
    };
    if to.is_none()
        && !is_limited
        && let Some(verdict) = gateway::from_port(ctx, &eth)
    {
        return verdict;
    }

    let peer = match to {
        Some(to) if to.flags & MacEntry::LOCAL == 0 => allowed::route(ctx, config, to.peer.into()),
        _ => allowed::ALL,
    };
    if peer == allowed::NOBODY {
        return DROP;
    }

    if is_limited {
        return pass_to_bridge(ctx, &eth, peer, NEXT);
    }
    if to.is_some() && !host_nat::may_skip_bridge(ctx, 0) {
        return pass_to_bridge(ctx, &eth, peer, OK);
    }
    if peer != allowed::ALL {
        return send_to_peer(ctx, config, &eth, peer, Origin::Port);
    }

    match to {
        // A frame addressed to its own port is left to the bridge, whose hairpin mode decides.
        Some(to) if to.skips_bridge() && to.ifindex != port => {
            let receiver = to.ifindex;
            if cleared.receiver != receiver && !networks::may_receive(ctx, receiver) {
                return DROP;
            }
            count!(local);
            handover::deliver(ctx, config, receiver)
        }
        _ => {
            count!(to_bridge);
            OK
        }
    }
}

/// Returns 1 if the frame's port may send from its source addresses. The function is global, so that
/// the verifier checks it once.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn check_source(skb: *mut __sk_buff) -> u32 {
    // SAFETY: the caller passes the program's context.
    let ctx = &unsafe { TcContext::from_raw(skb) };
    let Some(eth) = eth(ctx) else {
        return 0;
    };

    let Some(source) = source(ifindex(ctx)) else {
        return spoof::is_plain(ctx, &eth).into();
    };

    let is_genuine = spoof::is_genuine(ctx, &eth, source);
    if !is_genuine {
        spoof::record_refusal(ctx, &eth);
    }
    is_genuine.into()
}
