//! Source validation for IPv6: checks containers' source addresses, and their claims in neighbour
//! discovery (RFC 4861).
//!
//! A container may not send router advertisements, because other containers would believe them. Nor
//! may it claim another container's address in a neighbour advertisement. So that extension headers
//! and fragments cannot hide such messages (RFC 7113, RFC 6980), a packet that might be ICMPv6 but
//! cannot be parsed is dropped.

use core::mem::offset_of;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use network_types::icmp::Icmpv6Hdr;
use network_types::ip::{IpProto, Ipv6Hdr};
use weave_common::{Ipv6, MAX_SOURCE_IPS, PortSources};

use crate::context::RawContext as _;
use crate::maps::{self, count};
use crate::packet::ifindex;

/// Number of extension headers that are skipped. Ordinary packets have at most two.
const MAX_HEADERS: usize = 8;
/// Minimum length of an extension header, and of an ICMPv6 message, in bytes.
const MIN_HEADER: usize = 8;
/// A neighbour discovery message with this many options or more is refused. Ordinary ones have at
/// most two.
const MAX_OPTIONS: usize = 4;
/// Number of address ranges that are searched inline. Nearly all containers have no more, and a
/// container's own addresses come first.
const USUAL_RANGES: usize = 4;

pub const HOP_BY_HOP: u8 = IpProto::HopOpt as u8;
const TCP: u8 = IpProto::Tcp as u8;
const UDP: u8 = IpProto::Udp as u8;
pub const ROUTING: u8 = IpProto::Ipv6Route as u8;
pub const FRAGMENT: u8 = IpProto::Ipv6Frag as u8;
const ICMPV6: u8 = IpProto::Ipv6Icmp as u8;
pub const DESTINATION: u8 = IpProto::Ipv6Opts as u8;

// Types of ICMPv6 messages: multicast listener discovery (RFC 2710, RFC 3810) and neighbour
// discovery.
const LISTENER_REPORT: u8 = 131;
const LISTENER_DONE: u8 = 132;
pub const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
pub const NEIGHBOUR_SOLICITATION: u8 = 135;
pub const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
const LISTENER_REPORT_V2: u8 = 143;

/// Start of an IPv6 header.
#[repr(C)]
struct Start {
    class: [u8; 4],
    payload_len: [u8; 2],
    next: u8,
    hop_limit: u8,
    source: Ipv6,
}

const _: () = assert!(offset_of!(Start, source) == offset_of!(Ipv6Hdr, src_addr));

/// Result of a check. Only `is_genuine` updates the counters, because the debug build logs with
/// each count and has hardly any stack left in the functions below it.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Verdict {
    Genuine,
    SpoofedIp,
    SpoofedMac,
    Router,
}

/// Returns whether the IPv6 packet at this offset has a source address of the container. Refusals
/// are counted.
#[inline(always)]
pub fn is_genuine(ctx: &TcContext, source: &PortSources, at: usize) -> bool {
    match check(ctx, source, at) {
        Verdict::Genuine => return true,
        Verdict::SpoofedIp => count!(ctx, drop_spoofed_ip),
        Verdict::SpoofedMac => count!(ctx, drop_spoofed_mac),
        Verdict::Router => count!(ctx, drop_router_advertisement),
    }
    false
}

/// Returns whether the IPv6 packet at this offset could be a neighbour advertisement hidden behind
/// extension headers. Even a container that may use any address must not send those, because
/// `networks.rs` would miss a claim to a gateway's address.
#[inline(always)]
pub fn hides_advertisement(ctx: &TcContext, at: usize) -> bool {
    let Ok(ip) = ctx.load::<Start>(at) else {
        return false;
    };
    if !matches!(ip.next, HOP_BY_HOP | ROUTING | DESTINATION | FRAGMENT) {
        return false;
    }

    let payload_len = u16::from_be_bytes(ip.payload_len);
    // SAFETY: the pointer passed is the context of the running program.
    unsafe { check_payload(ctx.raw(), at, ip.next, payload_len, false) != Verdict::Genuine }
}

#[inline(never)]
fn check(ctx: &TcContext, source: &PortSources, at: usize) -> Verdict {
    let Ok(ip) = ctx.load::<Start>(at) else {
        return Verdict::SpoofedIp;
    };

    // An interface without an address yet has the unspecified one.
    let unspecified = ip.source == [0; 2];
    if !unspecified && !has_ip(ifindex(ctx), source, ip.source) {
        return Verdict::SpoofedIp;
    }

    // Most packets end here.
    if !unspecified && matches!(ip.next, TCP | UDP) {
        return Verdict::Genuine;
    }

    let payload_len = u16::from_be_bytes(ip.payload_len);
    // SAFETY: the pointer passed is the context of the running program.
    unsafe { check_payload(ctx.raw(), at, ip.next, payload_len, unspecified) }
}

/// Returns whether the container behind `port`, whose entry is `source`, may send from this
/// address.
///
/// Most verifiers unroll a loop once for every path that reaches it, and a loop over all ranges
/// costs them 15,000 instructions each time. So only the first ranges are searched inline, and
/// longer lists in a global function.
#[inline(always)]
pub fn has_ip(port: u32, source: &PortSources, ip: Ipv6) -> bool {
    if is_among_first(USUAL_RANGES, source, ip) {
        return true;
    }
    usize::from(source.count_ipv6) > USUAL_RANGES && port_has_ipv6(port, ip[0], ip[1]) != 0
}

/// Returns 1 if any range of the port has the address with these two halves. The entry is looked up
/// again, because global functions of Linux 5.10 take no pointers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_has_ipv6(port: u32, high: u64, low: u64) -> u32 {
    let Some(source) = maps::source(port) else {
        return 0;
    };
    is_among_first(MAX_SOURCE_IPS, source, [high, low]).into()
}

/// Returns whether one of the first `ranges` ranges of `source` has the address.
#[inline(always)]
fn is_among_first(ranges: usize, source: &PortSources, ip: Ipv6) -> bool {
    let high = u64::from_be(ip[0]);
    let low = u64::from_be(ip[1]);
    let mut i = 0;
    while i < ranges && i < source.count_ipv6 as usize {
        let [upper, lower] = &source.ipv6[i];
        if low.wrapping_sub(lower[0]) <= lower[1] && high.wrapping_sub(upper[0]) <= upper[1] {
            return true;
        }
        i += 1;
    }
    false
}

/// Checks everything else in the IPv6 packet at offset `at`. `unspecified` is set if the packet has
/// no source address. The function is global, so that the verifier checks it once and not for each
/// number of VLAN tags.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn check_payload(
    skb: *mut __sk_buff,
    at: usize,
    mut next: u8,
    payload_len: u16,
    unspecified: bool,
) -> Verdict {
    // SAFETY: the caller passes the program's context.
    let ctx = unsafe { TcContext::from_raw(skb) };
    let mut at = at + Ipv6Hdr::LEN;
    let mut is_fragment = false;
    let end = match payload_len {
        // Longer than 65535 bytes (RFC 2675).
        0 => ctx.len() as usize,
        len => at + len as usize,
    };

    let mut i = 0;
    while i < MAX_HEADERS {
        if !matches!(next, ICMPV6 | HOP_BY_HOP | ROUTING | DESTINATION | FRAGMENT) {
            break;
        }

        // The header must lie within the IP packet's stated length. In a fragment, the receiver
        // overwrites any bytes beyond that with the next fragment.
        let header = ctx
            .load::<[u8; 4]>(at)
            .ok()
            .filter(|_| at + MIN_HEADER <= end);
        let Some([after, len, offset, more]) = header else {
            return Verdict::SpoofedIp;
        };

        if next == ICMPV6 {
            // SAFETY: the pointer passed is the context of the running program.
            return unsafe { check_icmp(skb, at, unspecified, is_fragment) };
        }
        if next == FRAGMENT {
            if (offset, more >> 3) != (0, 0) {
                // Stop at a non-first fragment. Only the first one shows what the packet is, and it
                // is checked itself (RFC 7112).
                break;
            }
            is_fragment = true;
            at += MIN_HEADER;
        } else {
            at += (len as usize + 1) * 8;
        }
        next = after;
        i += 1;
    }

    if i == MAX_HEADERS || unspecified {
        return Verdict::SpoofedIp;
    }
    Verdict::Genuine
}

/// Checks the ICMPv6 message at this offset. The function is global, so that the verifier checks it
/// once and not for each sequence of extension headers.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn check_icmp(
    skb: *mut __sk_buff,
    at: usize,
    unspecified: bool,
    is_fragment: bool,
) -> Verdict {
    // SAFETY: the caller passes the program's context.
    let ctx = &unsafe { TcContext::from_raw(skb) };
    let port = ifindex(ctx);
    let (source, kind) = match (maps::source(port), ctx.load::<u8>(at)) {
        (Some(source), Ok(kind)) => (source, kind),
        // A port has no entry only if the call came from `hides_advertisement`, which refuses
        // nothing but advertisements.
        (None, Ok(kind)) if kind != NEIGHBOUR_ADVERTISEMENT => return Verdict::Genuine,
        _ => return Verdict::SpoofedIp,
    };

    let options = match kind {
        ROUTER_ADVERTISEMENT | REDIRECT => return Verdict::Router,
        ROUTER_SOLICITATION => at + Icmpv6Hdr::LEN,
        NEIGHBOUR_SOLICITATION | NEIGHBOUR_ADVERTISEMENT => {
            // A solicitation without a source address asks whether anybody else has the container's
            // new address (RFC 4862 section 5.4). Such a probe for another container's address
            // would prevent the owner from using it.
            let is_own = (kind == NEIGHBOUR_SOLICITATION && !unspecified)
                || ctx
                    .load::<Ipv6>(at + Icmpv6Hdr::LEN)
                    .is_ok_and(|target| has_ip(port, source, target));
            if is_fragment || !is_own {
                return Verdict::SpoofedIp;
            }
            at + Icmpv6Hdr::LEN + size_of::<Ipv6>()
        }
        LISTENER_REPORT | LISTENER_DONE | LISTENER_REPORT_V2 => return Verdict::Genuine,
        _ if unspecified => return Verdict::SpoofedIp,
        _ => return Verdict::Genuine,
    };

    if has_own_mac(ctx, source, options) {
        Verdict::Genuine
    } else {
        Verdict::SpoofedMac
    }
}

/// Returns whether all link-layer address options contain the container's MAC address. This matters
/// because receivers use the option, and not the Ethernet header.
#[inline(always)]
fn has_own_mac(ctx: &TcContext, source: &PortSources, options: usize) -> bool {
    const SOURCE_MAC: u8 = 1;
    const TARGET_MAC: u8 = 2;

    let mut at = options;
    let mut i = 0;
    while i < MAX_OPTIONS {
        // Accept a message with a truncated or zero-length option, because receivers discard it
        // anyway (RFC 4861 section 4.6).
        let Ok([kind, len, mac @ ..]) = ctx.load::<[u8; 8]>(at) else {
            return true;
        };
        if len == 0 {
            return true;
        }
        if matches!(kind, SOURCE_MAC | TARGET_MAC) && mac != source.mac {
            return false;
        }

        at += len as usize * 8;
        i += 1;
    }

    false
}
