//! Replaces user-chosen MAC addresses with random substitutes.
//!
//! All networks share the bridge and the MAC tables, so two containers with the same address would
//! receive each other's frames. A chosen address is therefore translated at the container's port,
//! and everything beyond that sees only the substitute.

use core::mem::offset_of;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;
use network_types::icmp::Icmpv6Hdr;
use network_types::ip::Ipv6Hdr;
use weave_common::Ipv6;
use weave_common::policy::ICMPV6;

use crate::context::RawContext as _;
use crate::maps::SUBSTITUTES;
use crate::packet::{ETH_LEN, ETH_P_ARP, ETH_P_IPV6, ifindex, protocol, store_at};
use crate::spoof_ipv6::{NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION, ROUTER_SOLICITATION};

/// MAC address as 16-bit words, the unit in which checksums are updated.
type Words = [u16; 3];

/// Value of `SUBSTITUTES`.
#[repr(C)]
pub struct Pair {
    chosen: Words,
    substitute: Words,
}

/// Offset of an ICMPv6 message without extension headers, in bytes.
const ICMP: usize = ETH_LEN + Ipv6Hdr::LEN;

/// Replaces the chosen address in a frame that a container sends.
#[inline(always)]
pub fn apply(ctx: &TcContext) {
    // SAFETY: `ctx` is the context of the running program. `black_box` keeps the compiler from
    // removing the return value, which the verifier requires.
    core::hint::black_box(unsafe { substitute_source(ctx.raw()) });
}

/// Restores the chosen address in a frame for a container. Frames that are redirected past the port
/// don't need this, because they are marked as addressed to the container.
#[inline(always)]
pub fn revert(ctx: &TcContext) {
    if let Some(Pair { chosen, substitute }) = addresses(ctx) {
        replace(ctx, offset_of!(EthHdr, dst_addr), substitute, chosen);
    }
}

#[inline(always)]
fn addresses(ctx: &TcContext) -> Option<&'static Pair> {
    // SAFETY: an element of a hash map stays valid while the program runs.
    unsafe { SUBSTITUTES.get(&ifindex(ctx)) }
}

/// Returns 1 if it has changed the frame. The function is global, so that the verifier checks it
/// once.
///
/// # Safety
/// `skb` is the context of the running program.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn substitute_source(skb: *mut __sk_buff) -> u32 {
    // SAFETY: the caller passes the program's context.
    let ctx = &unsafe { TcContext::from_raw(skb) };
    let Some(Pair { chosen, substitute }) = addresses(ctx) else {
        return 0;
    };
    if !replace(ctx, offset_of!(EthHdr, src_addr), chosen, substitute) {
        return 0;
    }

    if protocol(ctx) == ETH_P_ARP {
        replace(ctx, ETH_LEN + offset_of!(ArpHdr, sha), chosen, substitute);
    } else if let Some(at) = discovery_option(ctx)
        && replace(ctx, at, chosen, substitute)
    {
        for (old, new) in chosen.iter().zip(substitute) {
            // Ignore a failure. The checksum is then wrong, and the receiver discards the message.
            let _ = ctx.l4_csum_replace(
                ICMP + offset_of!(Icmpv6Hdr, check),
                (*old).into(),
                (*new).into(),
                2,
            );
        }
    }

    1
}

/// Returns the offset of the value of the first option in neighbour discovery, where Linux puts its
/// MAC address.
#[inline(always)]
fn discovery_option(ctx: &TcContext) -> Option<usize> {
    const VALUE: usize = ICMP + Icmpv6Hdr::LEN + 2;
    if protocol(ctx) != ETH_P_IPV6
        || ctx.load(ETH_LEN + offset_of!(Ipv6Hdr, next_hdr)) != Ok(ICMPV6)
    {
        return None;
    }

    match ctx.load::<u8>(ICMP).ok()? {
        ROUTER_SOLICITATION => Some(VALUE),
        NEIGHBOUR_SOLICITATION | NEIGHBOUR_ADVERTISEMENT => Some(VALUE + size_of::<Ipv6>()),
        _ => None,
    }
}

#[inline(always)]
fn replace(ctx: &TcContext, at: usize, old: &Words, new: &Words) -> bool {
    ctx.load::<Words>(at).is_ok_and(|found| found == *old) && store_at(ctx, at, new)
}
