//! Explicit congestion notification (ECN) in a tunnel, by RFC 6040 (wire.md 8.1). The *traffic
//! class* of an IP header consists of the DSCP and, in its two lowest bits, the ECN field.

/// Bits of the ECN field.
pub const MASK: u8 = 0b11;
/// The sender does not understand marks.
pub const NOT_ECT: u8 = 0b00;
/// The sender understands marks. Some networks also use this value as a mild mark.
pub const ECT_1: u8 = 0b01;
/// The sender understands marks.
pub const ECT_0: u8 = 0b10;
/// A router has marked the packet as having met congestion.
pub const CE: u8 = 0b11;

/// Returns the bits of the traffic class that are copied to the outer header.
#[must_use]
#[inline(always)]
pub const fn copied(copies_dscp: bool) -> u8 {
    if copies_dscp { u8::MAX } else { MASK }
}

/// Returns the position of the traffic class in the first 16 bits of an IP header.
#[must_use]
#[inline(always)]
pub const fn shift(is_ipv6: bool) -> u32 {
    if is_ipv6 { 4 } else { 0 }
}

/// Returns whether the traffic class of an outer header may change the inner packet: with [`ECT_1`]
/// and [`CE`].
#[must_use]
#[inline(always)]
pub const fn may_mark(outer: u8) -> bool {
    outer & 1 != 0
}

/// Returns the first 16 bits of an IP header after its packet has left the tunnel (RFC 6040, figure
/// 4). `None`: the packet must be dropped, as that is the only sign of congestion that its sender
/// understands.
#[must_use]
#[inline(always)]
pub const fn decapsulate(start: u16, is_ipv6: bool, outer: u8) -> Option<u16> {
    let shift = shift(is_ipv6);
    let outer = outer & MASK;

    match ((start >> shift) as u8 & MASK, outer) {
        (NOT_ECT, CE) => None,
        (_, CE) | (ECT_0, ECT_1) => {
            Some(start & !((MASK as u16) << shift) | (outer as u16) << shift)
        }
        _ => Some(start),
    }
}
