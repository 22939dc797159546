//! Explicit congestion notification (ECN) in a tunnel, by RFC 6040 (wire.md 8.1). The *traffic
//! class* of an IP header consists of the DSCP and, in its two lowest bits, the ECN field.

/// Bits of the ECN field.
pub const MASK: u8 = 0b11;
/// Not ECN-capable: the sender does not react to congestion marks.
pub const NOT_ECT: u8 = 0b00;
/// ECN-capable, ECT(1). Some networks also use this value to signal mild congestion.
pub const ECT_1: u8 = 0b01;
/// ECN-capable, ECT(0): the sender reacts to congestion marks.
pub const ECT_0: u8 = 0b10;
/// Congestion experienced: a congested router has marked the packet.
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

/// Returns whether the outer header's ECN field is [`ECT_1`] or [`CE`]. Only these two values can
/// change the inner packet on decapsulation.
#[must_use]
#[inline(always)]
pub const fn may_mark(outer: u8) -> bool {
    outer & 1 != 0
}

/// Merges the outer header's ECN field into the first 16 bits of the inner IP header, and returns
/// the new bits (RFC 6040, figure 4).
///
/// Returns `None` if the packet must be dropped: it met congestion, and its sender does not support
/// ECN, so packet loss is the only way to signal that.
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
