//! Receives frames from other peers, over VXLAN or sleeve: checks the sender, and delivers the
//! frame on this host.

use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use weave_common::{Config, Ipv6, MacEntry, VxlanSender};

use crate::maps::{self, count, is_enabled, mac};
use crate::outer::TTL;
use crate::packet::{DROP, OK, Size, is_group, mark};
use crate::{allowed, flood, handover, host_nat, learn, networks, resolve};

/// Returns whether this host may receive frames of peer `src`. A refusal is counted.
#[inline(always)]
pub fn accepts(ctx: &TcContext, config: &Config, src: u32) -> bool {
    if !is_enabled(ctx, config) {
        return false;
    }
    if src == config.short_id {
        count!(ctx, drop_own_source);
        return false;
    }

    true
}

/// Returns the neighbour at `ip`, if it may send frames of peer `src` to this host by VXLAN. A
/// refusal is counted.
#[inline(always)]
pub fn sender(
    ctx: &TcContext,
    config: &Config,
    ip: &Ipv6,
    src: u32,
) -> Option<&'static VxlanSender> {
    if !accepts(ctx, config, src) {
        return None;
    }

    let Some(sender) = maps::sender(ip) else {
        count!(ctx, drop_unknown_sender);
        return None;
    };
    is_protected(ctx, sender).then_some(sender)
}

/// Returns false, and counts a drop, if the connection requires encryption but the packet wasn't
/// decrypted by IPsec.
#[inline(always)]
pub fn is_protected(ctx: &TcContext, sender: &VxlanSender) -> bool {
    let protected = sender.mark & !mark(ctx) == 0;
    if !protected {
        count!(ctx, drop_unencrypted);
    }
    protected
}

/// Transport by which a frame arrived.
#[derive(Clone, Copy)]
pub enum Transport {
    /// VXLAN, from the neighbour with short ID `from`, with this TTL, in this number of packets.
    Vxlan { from: u32, ttl: u8, packets: u32 },
    /// Sleeve. A `leaf` of the spanning tree does not pass floods on.
    Sleeve { leaf: bool },
}

/// Delivers a frame of peer `src` that has no outer headers: to its container if that is known,
/// else to the bridge. A flood also goes on along the spanning tree of `src`. `is_relayed` is set
/// if another peer has relayed the frame.
#[inline(always)]
pub fn deliver(
    ctx: &TcContext,
    config: &Config,
    eth: &EthHdr,
    src: u32,
    is_relayed: bool,
    transport: Transport,
) -> i32 {
    let is_checked = allowed::is_on(config);
    let is_for_group = is_group(eth.dst_addr);
    if is_checked && is_relayed && !(is_for_group && allowed::relays_floods(config)) {
        count!(ctx, drop_forged_origin);
        return DROP;
    }

    let authority = allowed::admit(ctx, config, src, is_relayed);
    match authority {
        Some(authority) if !learn::remote(ctx, config, eth.src_addr, src, authority) => {
            return DROP;
        }
        Some(_) if resolve::is_message(ctx, eth, 0) => resolve::learn_owner(ctx, eth),
        // Drop a refused unicast frame now. A refused flood is still relayed, because the hosts
        // behind this one check it themselves.
        None if !is_for_group => return DROP,
        _ => {}
    }

    if let Transport::Vxlan { from, packets, .. } = transport {
        let bytes = ctx.len();
        maps::count_received(from, Size { packets, bytes });
    }

    let mut to = None;
    if !is_for_group {
        to = mac(eth.dst_addr).filter(|to| to.flags & MacEntry::LOCAL != 0);
        if to.is_none() && is_checked {
            to = allowed::readdress(ctx);
        }
    }

    if let Some(to) = to {
        if to.skips_bridge() && host_nat::may_skip_bridge(ctx, 0) {
            let port = to.ifindex;
            if !networks::may_receive(ctx, port) {
                return DROP;
            }
            match transport {
                Transport::Vxlan { .. } => count!(decap_device),
                Transport::Sleeve { .. } => count!(from_sleeve),
            }
            return handover::deliver(ctx, config, port);
        }
    } else if !is_checked || (is_for_group && allowed::flood_route(ctx, config) == allowed::ALL) {
        count!(flood_relay);
        match transport {
            // The TTL decreases, so that a loop ends (wire.md 12.13).
            Transport::Vxlan { from, ttl, .. } => {
                flood::send_copies(ctx, src, from, ttl.saturating_sub(1))
            }
            Transport::Sleeve { leaf: false } => flood::send_copies(ctx, src, flood::CHECKED, TTL),
            Transport::Sleeve { leaf: true } => count!(flood_astray),
        }
    }

    if authority.is_none() {
        return DROP;
    }

    count!(bridge_in);
    OK
}
