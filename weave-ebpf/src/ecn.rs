//! Handling of the traffic class of inner packets when they enter and leave the tunnel (RFC 6040).
//! The kernel's VXLAN device handles the ECN field of its own packets.

use core::mem::offset_of;

use aya_ebpf::bindings::BPF_F_RECOMPUTE_CSUM;
use aya_ebpf::programs::TcContext;
use network_types::ip::Ipv4Hdr;
use weave_common::{Config, ecn};

use crate::maps::config;
use crate::packet::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, header_at, protocol};

/// Returns the bits of the traffic class that this host copies to outer headers.
#[inline(always)]
pub fn copied() -> u8 {
    ecn::copied(config().is_some_and(|config| config.flags & Config::COPY_DSCP != 0))
}

/// Returns the traffic class of a frame without outer headers; 0 unless it is IP.
#[inline(always)]
pub fn class(ctx: &TcContext) -> u8 {
    let start = header_at::<u16>(ctx.data(), ctx.data_end(), ETH_LEN)
        .map_or(0, |start| u16::from_be(*start));
    match protocol(ctx) {
        ETH_P_IP => start as u8,
        ETH_P_IPV6 => (start >> ecn::shift(true)) as u8,
        _ => 0,
    }
}

/// Copies the ECN mark of the removed outer header to the inner IP packet. Returns `false` if the
/// frame must be dropped.
///
/// This function is not inlined, as few packets need it.
#[inline(never)]
pub fn decapsulate(ctx: &TcContext, outer: u8) -> bool {
    let is_ipv6 = protocol(ctx) == ETH_P_IPV6;
    let Ok(old) = ctx.load::<u16>(ETH_LEN) else {
        return false;
    };
    let Some(new) = ecn::decapsulate(u16::from_be(old), is_ipv6, outer).map(u16::to_be) else {
        return false;
    };

    // Keep the checksum that the network card computed over the whole packet valid. IPv6 needs an
    // explicit update. In IPv4, the changes to the ECN field and to the header checksum cancel out.
    if is_ipv6 {
        return ctx
            .store(ETH_LEN, &new, BPF_F_RECOMPUTE_CSUM.into())
            .is_ok();
    }

    let check = ETH_LEN + offset_of!(Ipv4Hdr, check);
    ctx.l3_csum_replace(check, old.into(), new.into(), 2)
        .is_ok()
        && ctx.store(ETH_LEN, &new, 0).is_ok()
}
