//! Sends frames from containers' ports and from the bridge to other peers, choosing between VXLAN
//! and sleeve.

use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use weave_common::{Config, MacEntry, NextHop, VXLAN_PRIORITY};

use crate::maps::{config, count, is_enabled, mac, usable_next_hop};
use crate::outer::TTL;
use crate::packet::{
    DROP, ETH_P_IP, ETH_P_IPV6, NEXT, OK, SPANNING_TREE, eth, has_vlan_tag, ifindex, is_group,
    priority, set_priority, vni,
};
use crate::too_big::Fit;
use crate::{allowed, encap, flood, host_nat, learn, lease, policy, resolve, sleeve, too_big};

/// Handles a frame that the bridge sends to the overlay, through the VXLAN device or the TAP of
/// sleeve.
#[inline(always)]
pub fn from_bridge(ctx: &TcContext) -> i32 {
    if lease::has_ended(ctx) {
        return DROP;
    }
    if host_nat::is_on() && !policy::may_leave(ctx, policy::Exit::Interface(0)) {
        return DROP;
    }

    host_nat::observe(ctx, priority(ctx));
    // The firewall uses this priority to tell weave's VXLAN packets from ones that a local user has
    // forged.
    set_priority(ctx, VXLAN_PRIORITY);

    let (Some(config), Some(mut eth)) = (config(), eth(ctx)) else {
        return DROP;
    };
    if !is_enabled(ctx, config) || !learn::is_valid_source(ctx, eth.src_addr) {
        return DROP;
    }

    learn::local(config, eth.src_addr, 0);
    // Handle this host's own ARP and neighbour requests. Those of containers were already handled
    // in `port`.
    if resolve::is_message(ctx, &eth, 0) {
        resolve::handle_local_message(ctx, &mut eth, false);
    }
    if eth.dst_addr == SPANNING_TREE {
        count!(ctx, drop_spanning_tree);
        return DROP;
    }

    let mut by_mac = allowed::ALL;
    if !is_group(eth.dst_addr) {
        match mac(eth.dst_addr) {
            Some(to) if to.flags & MacEntry::LOCAL != 0 => {
                count!(ctx, drop_local_destination);
                return DROP;
            }
            Some(to) => by_mac = to.peer.into(),
            // The bridge has learnt that the address is behind sleeve, so userspace may know it as
            // well.
            None if ifindex(ctx) == config.sleeve_ifindex => return OK,
            None => {}
        }
    } else if ifindex(ctx) != config.vxlan_ifindex {
        // The bridge sends the host's own broadcasts to every port. Flood only the copy at the
        // VXLAN device, and drop the others.
        return DROP;
    }

    match allowed::route(ctx, config, by_mac) {
        // Only the copies are sent; the original is dropped.
        allowed::ALL => {
            count!(flood);
            flood::start(ctx, config);
        }
        allowed::NOBODY => {}
        peer if peer == config.short_id => count!(ctx, drop_local_destination),
        peer => return send_to_peer(ctx, config, &eth, peer, Origin::Bridge),
    }

    DROP
}

/// Leaves a container's frame to the bridge by returning `verdict`, which is `NEXT` if a bandwidth
/// limit has to queue the frame first. The MTU is checked here, because an ICMP error cannot be
/// returned to the sender later. `peer` may be [`allowed::ALL`].
#[inline(always)]
pub fn pass_to_bridge(ctx: &TcContext, eth: &EthHdr, peer: u32, verdict: i32) -> i32 {
    if peer != allowed::ALL
        && let Some(hop) = usable_next_hop(peer)
        && !has_vlan_tag(ctx)
        && too_big::check(ctx, eth, hop.mtu) == Fit::Refuse
    {
        return too_big::refuse(ctx, eth, hop.mtu);
    }

    count!(to_bridge);
    verdict
}

/// Origin of a frame on this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Port of a container, which can be sent an ICMP error. The frame may still go to the bridge.
    Port,
    /// Bridge. Only userspace can tell the sender that the frame is too long.
    Bridge,
}

/// Sends a frame to peer `dst`.
#[inline(always)]
pub fn send_to_peer(
    ctx: &TcContext,
    config: &Config,
    eth: &EthHdr,
    dst: u32,
    origin: Origin,
) -> i32 {
    let from_port = origin == Origin::Port;
    let Some(hop) = usable_next_hop(dst) else {
        if from_port {
            // The bridge may know another path.
            count!(to_bridge);
            return OK;
        }
        count!(ctx, drop_no_route);
        return DROP;
    };

    let by_sleeve = hop.flags & NextHop::SLEEVE != 0;
    // Leave a tagged frame to the bridge. Its VLAN tag is in the context and not in the packet, so
    // direct encapsulation would lose it.
    if from_port && has_vlan_tag(ctx) && !by_sleeve {
        count!(to_bridge);
        return OK;
    }

    let fit = too_big::check(ctx, eth, hop.mtu);
    if from_port && fit == Fit::Refuse {
        return too_big::refuse(ctx, eth, hop.mtu);
    }
    if by_sleeve || (fit != Fit::Fits && hop.flags & NextHop::MTU_LIMITED != 0) {
        count!(to_sleeve);
        return sleeve::send(ctx, config, dst, config.short_id);
    }
    if fit == Fit::Refuse {
        count!(ctx, drop_too_big);
        return DROP;
    }

    let fragment = fit == Fit::Fragment;
    let is_ip = matches!(eth.ether_type, ETH_P_IP | ETH_P_IPV6);
    if from_port && is_ip && !fragment && hop.flags & NextHop::NO_BYPASS == 0 {
        match encap::send(ctx, eth, hop, vni(dst, config.short_id)) {
            // The kernel has refused to add the headers. The VXLAN device, used below, can send
            // such frames.
            NEXT => {}
            verdict => return verdict,
        }
    }

    if !encap::set_key(ctx, hop, vni(dst, config.short_id), TTL, fragment) {
        count!(ctx, drop_error);
        return DROP;
    }
    if from_port {
        count!(encap_device);
    } else {
        count!(bridge_out);
        if hop.vxlan_ifindex == ifindex(ctx) {
            return OK;
        }
    }

    encap::send_by_device(ctx, hop)
}
