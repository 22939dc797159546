//! Isolation of named networks: each frame belongs to one network, and only that network's ports
//! send or receive it.
//!
//! The network follows from the frame's IP addresses alone, so all hosts agree on it, whatever path
//! the frame takes:
//!
//! | source and destination | network |
//! |---|---|
//! | both in one network | that one |
//! | in two networks | nobody's |
//! | one in a network, one outside the allocation range | that network; nobody's if it is internal, unless the other address is confined to the link |
//! | both outside the range, or none | the default network |
//!
//! A frame with a gateway's IP address as its source also belongs to no network, unless it has the
//! gateway's MAC address too. No container or peer can send from that MAC address (`learn.rs`).

use core::mem::offset_of;

use aya_ebpf::bindings::{__sk_buff, BPF_F_INGRESS};
use aya_ebpf::btf_maps::lpm_trie::Key;
use aya_ebpf::helpers::generated::bpf_redirect;
use aya_ebpf::programs::TcContext;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;
use network_types::icmp::Icmpv6Hdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use weave_common::networks::{
    DEFAULT, GATEWAY, GATEWAY_MAC_PREFIX, INTERNAL, NOBODY, NetworkId, NetworkMemberKey,
    gateway_mac,
};
use weave_common::policy::{ICMPV6, mac_word};
use weave_common::{Config, Ipv6, ipv4_mapped};

use crate::context::RawContext as _;
use crate::maps::{MEMBERS, SUBNETS, count};
use crate::packet::{DROP, ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, is_group, store};
use crate::spoof::skip_tags;
use crate::spoof_ipv6::{HOP_BY_HOP, NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION};

/// Pseudo-network of addresses outside the allocation range.
const OUTSIDE: NetworkId = NOBODY - 1;
/// Pseudo-network of addresses that never leave the link: multicast, broadcast, link-local and
/// unspecified.
const ON_LINK: NetworkId = NOBODY - 2;

/// Offset of the next header's type in an untagged IPv6 frame, in bytes.
const IPV6_NEXT: usize = ETH_LEN + offset_of!(Ipv6Hdr, next_hdr);

/// Networks of a frame's two addresses, as [`address_network`] returns them.
#[derive(Clone, Copy)]
struct Ends {
    source: NetworkId,
    destination: NetworkId,
}

/// Returns the network of the frame.
#[inline(always)]
pub fn of_frame(ctx: &TcContext) -> NetworkId {
    // SAFETY: the pointer passed is the context of the running program.
    unsafe { frame_network(ctx.raw(), 0) }
}

/// Returns whether the frame is addressed to a gateway's IP address, or is an ARP or neighbour
/// request for one.
#[inline(always)]
pub fn is_to_gateway(ctx: &TcContext) -> bool {
    // SAFETY: the pointer passed is the context of the running program.
    is_gateway(unsafe { end_network(ctx.raw(), 1) })
}

/// Returns whether the frame's source is an address of the allocation range or of a named network,
/// and no gateway.
#[inline(always)]
pub fn is_from_container(ctx: &TcContext) -> bool {
    // SAFETY: the pointer passed is the context of the running program.
    let source = unsafe { end_network(ctx.raw(), 0) };

    !matches!(source, OUTSIDE | ON_LINK) && !is_gateway(source)
}

/// Returns whether a MAC address is that of any network's gateway.
#[inline(always)]
pub fn is_gateway_mac(mac: [u8; 6]) -> bool {
    is_gateway_word(mac_word(mac))
}

/// As [`is_gateway_mac`], for the result of [`mac_word`].
#[inline(always)]
pub fn is_gateway_word(mac: u64) -> bool {
    if mac as u16 != u16::from_le_bytes(GATEWAY_MAC_PREFIX) {
        return false;
    }

    let first_address = ((mac >> 16) as u32).to_le_bytes();
    let [high, low] = ipv4_mapped(first_address);

    address_network(high, low) & !INTERNAL == u32::from_be_bytes(first_address)
}

/// Returns whether a result of [`address_network`] denotes a gateway.
#[inline(always)]
fn is_gateway(network: NetworkId) -> bool {
    network < ON_LINK && network & GATEWAY != 0
}

/// Returns whether `port` is on the network of the frame at byte `start`.
#[inline(always)]
pub fn admits(ctx: &TcContext, start: u32, port: u32) -> bool {
    // SAFETY: the pointer passed is the context of the running program.
    unsafe { has_member(frame_network(ctx.raw(), start), port) != 0 }
}

/// Returns whether the container behind `port` may receive the frame. A refusal is counted
/// separately from drops, because every flood causes some.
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
    of_frame(ctx) == common_network(address_network(ip[0], ip[1]), ON_LINK)
}

/// Returns the verdict on a frame that a container has sent to a network that it is not on.
#[inline(always)]
pub fn refuse(ctx: &TcContext, config: &Config, eth: &EthHdr) -> i32 {
    if !is_group(eth.dst_addr) {
        count!(ctx, drop_other_network);
        return DROP;
    }

    // Don't count multicast as a fault, because kernels send such frames on their own, for example
    // router solicitations.
    count!(network_filtered);

    // MLD reports use no address of the network, but the daemon's socket on the bridge must still
    // see them. Redirect them there with a zero destination MAC address, so that they get no
    // further than that socket.
    let is_report = eth.ether_type == ETH_P_IPV6 && ctx.load(IPV6_NEXT) == Ok(HOP_BY_HOP);
    if is_report && store(ctx, &[0u8; 6]) {
        // SAFETY: the verifier checks the arguments of this BPF helper.
        return unsafe { bpf_redirect(config.bridge_ifindex, BPF_F_INGRESS.into()) as i32 };
    }

    DROP
}

// The `no_mangle` functions below are global BPF functions, which the verifier checks once instead
// of at every call.

/// Returns 1 if the port is on the network.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_member(network: NetworkId, port: u32) -> u32 {
    let is_listed = MEMBERS
        .get_ptr(&NetworkMemberKey { port, network })
        .is_some();
    u32::from(is_listed != (network == DEFAULT))
}

/// Returns the network of the frame at byte `start`.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn frame_network(skb: *mut __sk_buff, start: u32) -> NetworkId {
    // SAFETY: the caller passes the program's context.
    let ctx = &unsafe { TcContext::from_raw(skb) };
    let start = start as usize;
    let Some(Ends {
        source,
        destination,
    }) = read_ends(ctx, start)
    else {
        return DEFAULT;
    };

    if is_gateway(source)
        && ctx.load(start + offset_of!(EthHdr, src_addr)) != Ok(gateway_mac(source))
    {
        return NOBODY;
    }

    common_network(without_flag(source), without_flag(destination))
}

/// Returns the network of the frame's source (0) or destination (1), as [`address_network`] does.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn end_network(skb: *mut __sk_buff, end: u32) -> NetworkId {
    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };
    match read_ends(&ctx, 0) {
        Some(ends) if end == 0 => ends.source,
        Some(ends) => ends.destination,
        None => ON_LINK,
    }
}

#[inline(always)]
fn without_flag(network: NetworkId) -> NetworkId {
    if is_gateway(network) {
        network & !GATEWAY
    } else {
        network
    }
}

/// Returns the networks of the frame's source and destination, or `None` if it has no IP addresses.
#[inline(always)]
fn read_ends(ctx: &TcContext, start: usize) -> Option<Ends> {
    let ether_type = ctx.load(start + offset_of!(EthHdr, ether_type)).ok()?;
    let (protocol, at) = skip_tags(ctx, ether_type, start + ETH_LEN);

    let [source, destination] = match protocol {
        ETH_P_IP => [offset_of!(Ipv4Hdr, src_addr), offset_of!(Ipv4Hdr, dst_addr)],
        ETH_P_ARP => [offset_of!(ArpHdr, spa), offset_of!(ArpHdr, tpa)],
        // For a multicast solicitation, use its target address as the destination. The host
        // solicits from its link-local address, so the IP header alone wouldn't identify a network.
        ETH_P_IPV6 if at == ETH_LEN && is_group_solicitation(ctx) => {
            [offset_of!(Ipv6Hdr, src_addr), Ipv6Hdr::LEN + Icmpv6Hdr::LEN]
        }
        // An advertisement claims its target address regardless of its source, so treat a gateway's
        // address in the target as the source.
        ETH_P_IPV6 if advertises_gateway(ctx, at) => {
            [Ipv6Hdr::LEN + Icmpv6Hdr::LEN, offset_of!(Ipv6Hdr, dst_addr)]
        }
        ETH_P_IPV6 => [offset_of!(Ipv6Hdr, src_addr), offset_of!(Ipv6Hdr, dst_addr)],
        _ => return None,
    };

    let source = network_at(ctx, protocol, at + source)?;
    let destination = network_at(ctx, protocol, at + destination).unwrap_or(OUTSIDE);
    Some(Ends {
        source,
        destination,
    })
}

/// Returns whether the IPv6 packet at byte `at` is a neighbour advertisement for the address of a
/// gateway.
#[inline(always)]
fn advertises_gateway(ctx: &TcContext, at: usize) -> bool {
    ctx.load(at + offset_of!(Ipv6Hdr, next_hdr)) == Ok(ICMPV6)
        && ctx.load(at + Ipv6Hdr::LEN) == Ok(NEIGHBOUR_ADVERTISEMENT)
        && network_at(ctx, ETH_P_IPV6, at + Ipv6Hdr::LEN + Icmpv6Hdr::LEN).is_some_and(is_gateway)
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

/// Returns the network of the address with these two halves, or [`OUTSIDE`] or [`ON_LINK`]. A
/// gateway has the flag [`GATEWAY`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn address_network(high: u64, low: u64) -> NetworkId {
    if let Some(network) = SUBNETS.get(&Key::new(128, [high, low])) {
        return *network;
    }

    let is_on_link = if high == 0 {
        matches!(
            u64::from_be(low) as u32,
            0 | 0xe000_0000..=0xefff_ffff | u32::MAX
        )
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
