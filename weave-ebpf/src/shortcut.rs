//! Shortcut for the most common frames of containers: IP packets to a known container on another
//! host, in plain VXLAN.
//!
//! The shortcut gives the same result as `port.rs`. It leaves all other frames unchanged, for that
//! module to handle.

use core::mem::offset_of;

use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use network_types::ip::{IpProto, Ipv4Hdr, Ipv6Hdr};
use weave_common::policy::Direction;
use weave_common::{MacEntry, NextHop};

use crate::encap::{self, Tunnel};
use crate::flow_cache::{self, Entry, Key, TX_CACHE};
use crate::maps::{config, mac, source, usable_next_hop};
use crate::packet::{
    DROP, ETH_LEN, ETH_P_IP, ETH_P_IPV6, NEXT, eth_words, has_vlan_tag, header_at, ifindex,
    is_group, protocol, vni, word,
};
use crate::{allowed, host_nat, learn, networks, policy, spoof, spoof_ipv6, too_big};

// Offsets in a frame, in bytes.
const IPV4_SOURCE: usize = ETH_LEN + offset_of!(Ipv4Hdr, src_addr);
const IPV6_SOURCE: usize = ETH_LEN + offset_of!(Ipv6Hdr, src_addr);
const IPV6_NEXT: usize = ETH_LEN + offset_of!(Ipv6Hdr, next_hdr);

/// Start of a frame, up to the end of the source address of either family.
type Start = [u8; IPV6_SOURCE + 16];

/// Ports that are known to be on a frame's network, by interface index; 0 for none.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Cleared {
    pub sender: u32,
    pub receiver: u32,
}

impl Cleared {
    pub const NOTHING: Self = Self {
        sender: 0,
        receiver: 0,
    };
}

/// Cached results for the frames with one [`Key`].
#[repr(C)]
pub struct Shortcut {
    /// Tunnel to send the frames through. An MTU of 0 means that they need the full processing in
    /// `port.rs`.
    tunnel: Tunnel,
    cleared: Cleared,
}

/// Sends a frame to another host and returns the verdict, or `None` if there is no shortcut for the
/// frame. In that case it may fill in `cleared`, which saves the caller some lookups.
#[inline(always)]
pub fn send(ctx: &TcContext, cleared: &mut Cleared) -> Option<i32> {
    const TCP: u8 = IpProto::Tcp as u8;
    const UDP: u8 = IpProto::Udp as u8;

    let start = header_at::<Start>(ctx.data(), ctx.data_end(), 0)?;
    let ether_type = word(start, offset_of!(EthHdr, ether_type));
    // With netkit, a container's raw socket can claim a protocol other than that in the frame.
    if ether_type != protocol(ctx) || has_vlan_tag(ctx) {
        return None;
    }
    // Only TCP and UDP are cached: for other IPv6 packets, source validation also depends on the
    // payload.
    if ether_type == ETH_P_IPV6 && !matches!(start[IPV6_NEXT], TCP | UDP) {
        return None;
    }

    let key = Key {
        eth: eth_words(start),
        addresses: flow_cache::addresses(ctx, ether_type, ETH_LEN)?,
        neighbour: [0; 2],
        origin: u64::from(ifindex(ctx)),
    };
    let shortcut = match flow_cache::entry(&TX_CACHE, key)? {
        Entry::Hit(shortcut) => shortcut,
        Entry::Miss(shortcut) => {
            check_networks(ctx, &mut shortcut.cleared);
            if shortcut.cleared.sender == 0 || find_tunnel(ctx, &mut shortcut.tunnel).is_none() {
                shortcut.tunnel.mtu = 0;
            }
            shortcut
        }
    };

    let tunnel = &mut shortcut.tunnel;
    if tunnel.mtu == 0 {
        *cleared = shortcut.cleared;
        return None;
    }
    if too_big::packet_len(ctx, ether_type, 0) > tunnel.mtu {
        return None;
    }
    if !host_nat::may_skip_bridge(ctx, 0) {
        return None;
    }
    if !policy::allows(ctx, ifindex(ctx), Direction::Egress) {
        return Some(DROP);
    }

    Some(tunnel.send(ctx)).filter(|verdict| *verdict != NEXT)
}

/// Fills in `cleared` with the frame's source and destination ports, if they are on the frame's
/// network.
#[inline(never)]
fn check_networks(ctx: &TcContext, cleared: &mut Cleared) {
    let checked = |port| {
        if port != 0 && networks::admits(ctx, 0, port) {
            port
        } else {
            0
        }
    };
    cleared.sender = checked(ifindex(ctx));
    let to = ctx.load(offset_of!(EthHdr, dst_addr)).ok().and_then(mac);
    cleared.receiver = checked(to.map_or(0, |to| to.ifindex));
}

/// Fills in the tunnel for the frame. Returns `None` if frames with this [`Key`] need more than
/// plain encapsulation.
#[inline(never)]
fn find_tunnel(ctx: &TcContext, tunnel: &mut Tunnel) -> Option<()> {
    let start = header_at::<Start>(ctx.data(), ctx.data_end(), 0)?;
    let eth = header_at::<EthHdr>(ctx.data(), ctx.data_end(), 0)?;
    let to = mac(eth.dst_addr)
        .filter(|to| to.flags & MacEntry::LOCAL == 0 && !is_group(eth.dst_addr))?;
    let peer = u32::from(to.peer);
    let hop = usable_next_hop(peer).filter(|hop| hop.flags & NextHop::NO_BYPASS == 0)?;

    // Without a VXLAN device in the configuration, Open vSwitch forwards all frames.
    let config = config().filter(|config| config.vxlan_ifindex != 0)?;
    let port = ifindex(ctx);

    // The source address must have been learnt at this port recently, and the port must have no
    // bandwidth limit.
    mac(eth.src_addr).filter(|from| {
        from.flags == MacEntry::LOCAL && from.ifindex == port && !learn::is_stale(config, from)
    })?;

    if let Some(source) = source(port) {
        let has_ip = if eth.ether_type == ETH_P_IP {
            spoof::has_ip(source, word::<u32, _>(start, IPV4_SOURCE).to_ne_bytes())
        } else {
            let ip = [word(start, IPV6_SOURCE), word(start, IPV6_SOURCE + 8)];
            spoof_ipv6::has_ip(port, source, ip)
        };
        if !has_ip || source.mac != eth.src_addr {
            return None;
        }
    }
    if !allowed::agrees(ctx, config, peer) {
        return None;
    }

    encap::prepare(tunnel, eth, hop, vni(peer, config.short_id));
    Some(())
}
