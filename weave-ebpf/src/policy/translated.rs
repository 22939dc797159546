//! Egress rules on a host that translates destinations ([`Settings::AFTER_NAT`], control.md 6.6).
//!
//! A frame for the gateway passes its sender's port unchecked. br_netfilter translates it inside
//! the bridge, and the rules are applied where it leaves the bridge: at another port, or on its way
//! up to the host. Its source MAC address identifies the sender. No firewall rule is involved, so a
//! missing rule cannot let a frame through.

use aya_ebpf::programs::TcContext;
use weave_common::policy::Direction::Egress;
use weave_common::policy::{PortRules, Settings, Verdict, mac_word, mark};

use super::maps::{POLICY_SENDERS, Scratch};
use super::parse::PacketKind;
use super::{EGRESS, LEAVING, rules, settings, verdict};
use crate::packet::{eth, is_group, priority, set_priority};

/// Returns whether checking the egress rules must be postponed until the packet has been
/// translated.
#[inline(never)]
pub fn is_deferred(ctx: &TcContext, scratch: &Scratch) -> bool {
    scratch.settings.flags & Settings::AFTER_NAT != 0
        && scratch.packet.direction == Egress
        && !scratch.is_leaving
        && scratch.to_mac == scratch.host.mac
        && scratch.packet.kind != PacketKind::Unreadable
        && rules::rule_set(scratch, Egress) != PortRules::OPEN
        && eth(ctx).and_then(|eth| sender(eth.src_addr)) == Some(scratch.packet.flow.ifindex)
}

/// Marks a packet for the gateway as either checked or deferred. Replies must be recognised here at
/// the port, because the flow table has their addresses as they are before translation.
#[inline(always)]
pub fn mark(ctx: &TcContext, scratch: &Scratch, is_reply: bool) {
    let is_checked = is_reply && scratch.packet.kind != PacketKind::Fragment;
    set_priority(
        ctx,
        if is_checked {
            mark::CHECKED
        } else {
            mark::DEFERRED
        },
    );
}

#[inline(always)]
fn sender(mac: [u8; 6]) -> Option<u32> {
    // SAFETY: reads an integer of the map.
    POLICY_SENDERS
        .get_ptr(&mac_word(mac))
        .map(|port| unsafe { *port })
}

/// Way out of the bridge or the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Interface with this index.
    Interface(u32),
    /// The host's stack. IPVS may translate the packet there, so it is marked to be checked again.
    Host,
}

/// Returns whether the egress rules of a frame's sender allow it to leave through `exit`.
#[inline(always)]
pub fn may_leave(ctx: &TcContext, exit: Exit) -> bool {
    let Some(settings) = settings() else {
        return true;
    };
    if bytemuck::cast::<u64, Settings>(settings).flags & Settings::AFTER_NAT == 0 {
        return true;
    }
    let Some(port) = unjudged_sender(ctx).filter(|port| exit != Exit::Interface(*port)) else {
        return true;
    };

    let action = verdict(ctx, settings, port, EGRESS | LEAVING).action;
    if action == Verdict::DENY {
        crate::aggregates::count(ctx, port, Egress, true);
    }
    if exit == Exit::Host {
        set_priority(ctx, mark::sent_by(port));
    }

    action != Verdict::DENY
}

/// Returns the port of the container that has sent the frame, unless the verdict at that port was
/// final.
#[inline(never)]
fn unjudged_sender(ctx: &TcContext) -> Option<u32> {
    match priority(ctx) {
        mark::CHECKED | mark::ANSWER | mark::TRACKED => None,
        // Ignore frames to a group address, because a translated frame always has a unicast
        // destination.
        other => mark::sender(other)
            .or_else(|| sender(eth(ctx).filter(|eth| !is_group(eth.dst_addr))?.src_addr)),
    }
}
