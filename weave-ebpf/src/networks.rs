//! Isolation of named networks: each frame belongs to one network, and only that network's ports send or receive it.
//!
//! The network follows from the frame's IP addresses alone, so all hosts agree on it, whatever path the frame takes:
//!
//! | source and destination | network |
//! |---|---|
//! | both in one network | that one |
//! | in two networks | nobody's |
//! | one in a network, one outside the allocation range | that network; nobody's if it is internal, unless the other address is confined to the link |
//! | both outside the range, or none | the default network |

use core::mem::offset_of;

use aya_ebpf::bindings::{__sk_buff, BPF_F_INGRESS};
use aya_ebpf::btf_maps::lpm_trie::Key;
use aya_ebpf::helpers::generated::bpf_redirect;
use aya_ebpf::programs::TcContext;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;
use network_types::icmp::Icmpv6Hdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::networks::{DEFAULT, INTERNAL, Member, NOBODY, NetworkId};
use weave_common::policy::ICMPV6;
use weave_common::{Config, Ipv6, ipv4_mapped};

use crate::maps::{MEMBERS, SUBNETS, count};
use crate::packet::{DROP, ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, is_group, store};
use crate::spoof::skip_tags;
use crate::spoof_ipv6::{HOP_BY_HOP, NEIGHBOUR_SOLICITATION};

/// Stands for the network of an address that is outside the allocation range.
const OUTSIDE: NetworkId = NOBODY - 1;
/// As [`OUTSIDE`], for an address that leads no further than the link: multicast, broadcast, link-local or unspecified.
const ON_LINK: NetworkId = NOBODY - 2;

/// Offset of the next header's type in an untagged IPv6 frame, in bytes.
const IPV6_NEXT: usize = ETH_LEN + offset_of!(Ipv6Hdr, next_hdr);

/// Returns whether `port` is on the network of the frame at byte `start`.
#[inline(always)]
pub fn admits(ctx: &TcContext, start: u32, port: u32) -> bool {
    // SAFETY: calls within BPF, with the context of this program.
    unsafe { has_member(frame_network(ctx.skb.skb, start), port) != 0 }
}

/// Returns whether the container behind `port` may get the frame. A refusal is counted, but not as a drop: every flood
/// causes some.
#[inline(always)]
pub fn may_receive(ctx: &TcContext, port: u32) -> bool {
    let is_admitted = admits(ctx, 0, port);
    if !is_admitted {
        count!(network_filtered);
    }
    is_admitted
}

/// Returns whether an address is in the frame's network.
#[inline(always)]
pub fn includes(ctx: &TcContext, ip: Ipv6) -> bool {
    // SAFETY: a call within BPF, with the context of this program.
    let network = unsafe { frame_network(ctx.skb.skb, 0) };
    network == common_network(address_network(ip[0], ip[1]), ON_LINK)
}

/// Returns the verdict on a frame that a container has sent to a network that it is not on.
#[inline(always)]
pub fn refuse(ctx: &TcContext, config: &Config, eth: &EthHdr) -> i32 {
    if !is_group(eth.dst_addr) {
        count!(ctx, drop_other_network);
        return DROP;
    }
    // Kernels send such frames by themselves: router solicitations, for example.
    count!(network_filtered);
    // MLD has no address of the network, but the daemon's socket at the bridge must see it. Without a destination, the frame
    // gets no further than that socket.
    let is_report = eth.ether_type == ETH_P_IPV6 && ctx.load(IPV6_NEXT) == Ok(HOP_BY_HOP);
    if is_report && store(ctx, &[0u8; 6]) {
        // SAFETY: plain helper call.
        return unsafe { bpf_redirect(config.bridge_ifindex, BPF_F_INGRESS.into()) as i32 };
    }
    DROP
}

// The functions without mangled names are global, so that the verifier checks them once and not at each call.

/// Returns 1 if the port is on the network.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_member(network: NetworkId, port: u32) -> u32 {
    let is_listed = MEMBERS.get_ptr(Member { port, network }).is_some();
    u32::from(is_listed != (network == DEFAULT))
}

/// Returns the network of the frame at byte `start`.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn frame_network(skb: *mut __sk_buff, start: u32) -> NetworkId {
    read_network(&TcContext::new(skb), start as usize).unwrap_or(DEFAULT)
}

/// Returns `None` if the frame has no IP addresses.
#[inline(always)]
fn read_network(ctx: &TcContext, start: usize) -> Option<NetworkId> {
    let ether_type = ctx.load(start + offset_of!(EthHdr, ether_type)).ok()?;
    let (protocol, at) = skip_tags(ctx, ether_type, start + ETH_LEN);
    let [source, destination] = match protocol {
        ETH_P_IP => [offset_of!(Ipv4Hdr, src_addr), offset_of!(Ipv4Hdr, dst_addr)],
        ETH_P_ARP => [offset_of!(ArpHdr, spa), offset_of!(ArpHdr, tpa)],
        // The target takes the place of the group, as the host solicits from its link-local address.
        ETH_P_IPV6 if at == ETH_LEN && is_group_solicitation(ctx) => {
            [offset_of!(Ipv6Hdr, src_addr), Ipv6Hdr::LEN + Icmpv6Hdr::LEN]
        }
        ETH_P_IPV6 => [offset_of!(Ipv6Hdr, src_addr), offset_of!(Ipv6Hdr, dst_addr)],
        _ => return None,
    };
    let source = network_at(ctx, protocol, at + source)?;
    let destination = network_at(ctx, protocol, at + destination).unwrap_or(OUTSIDE);
    Some(common_network(source, destination))
}

/// Returns whether an untagged IPv6 frame is a neighbour solicitation to a multicast group.
#[inline(always)]
fn is_group_solicitation(ctx: &TcContext) -> bool {
    ctx.load(IPV6_NEXT) == Ok(ICMPV6)
        && ctx.load(ETH_LEN + offset_of!(Ipv6Hdr, dst_addr)) == Ok(0xffu8)
        && ctx.load(ETH_LEN + Ipv6Hdr::LEN) == Ok(NEIGHBOUR_SOLICITATION)
}

/// Returns the network of the address at byte `at` of a frame with this EtherType.
#[inline(always)]
fn network_at(ctx: &TcContext, protocol: u16, at: usize) -> Option<NetworkId> {
    let ip: Ipv6 = if protocol == ETH_P_IPV6 {
        ctx.load(at).ok()?
    } else {
        ipv4_mapped(ctx.load(at).ok()?)
    };
    Some(address_network(ip[0], ip[1]))
}

/// Returns the network of the address with these two halves, or [`OUTSIDE`] or [`ON_LINK`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn address_network(high: u64, low: u64) -> NetworkId {
    if let Some(network) = SUBNETS.get(&Key::new(128, [high, low])) {
        return *network;
    }
    let is_on_link = if high == 0 {
        matches!(u64::from_be(low) as u32, 0 | 0xe000_0000..=0xefff_ffff | u32::MAX)
    } else {
        matches!(u64::from_be(high) >> 48, 0xfe80 | 0xff00..)
    };
    if is_on_link { ON_LINK } else { OUTSIDE }
}

/// Returns the network of a frame, given those of its two addresses.
#[inline(always)]
fn common_network(source: NetworkId, destination: NetworkId) -> NetworkId {
    match (source, destination) {
        (OUTSIDE | ON_LINK, OUTSIDE | ON_LINK) => DEFAULT,
        (network, ON_LINK) | (ON_LINK, network) => network,
        (network, OUTSIDE) | (OUTSIDE, network) if network & INTERNAL == 0 => network,
        _ if source == destination => source,
        _ => NOBODY,
    }
}
