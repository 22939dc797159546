//! Traffic class of the frames that sleeve carries (RFC 6040, wire.md 6.8). No I/O.

use std::ops::Range;

use weave_common::ecn;

use super::checksum;
use super::packet::{self, ETH_LEN};

/// Offset of the checksum of an IPv4 header in a frame, in bytes.
const IPV4_CHECKSUM: usize = ETH_LEN + 10;

/// Start of an IP header.
struct IpStart {
    /// The first 16 bits, which contain the traffic class.
    start: u16,
    is_ipv6: bool,
}

/// Returns the first 16 bits of a frame's IP header, and whether it is IPv6; `None` for other
/// protocols.
fn ip_start(frame: &[u8]) -> Option<IpStart> {
    match *frame.get(ETH_LEN - 2..)?.first_chunk()? {
        [0x08, 0, high, low] => Some(IpStart {
            start: u16::from_be_bytes([high, low]),
            is_ipv6: false,
        }),
        [0x86, 0xdd, high, low] => Some(IpStart {
            start: u16::from_be_bytes([high, low]),
            is_ipv6: true,
        }),
        _ => None,
    }
}

/// Returns the traffic class of a frame; 0 unless it is IP.
pub(super) fn class(frame: &[u8]) -> u8 {
    ip_start(frame).map_or(0, |IpStart { start, is_ipv6 }| {
        (start >> ecn::shift(is_ipv6)) as u8
    })
}

/// Returns whether a frame must be dropped because its outer packet is marked as congested, but the
/// frame does not support ECN.
pub(super) fn refuses(frame: &[u8], outer: u8) -> bool {
    outer == ecn::CE
        && ip_start(frame).is_some_and(|IpStart { start, is_ipv6 }| {
            ecn::decapsulate(start, is_ipv6, outer).is_none()
        })
}

/// Copies the ECN mark of an outer packet to all the frames that it carries.
pub(super) fn mark_all(records: &mut [u8], outer: u8) {
    let frames: Vec<Range<usize>> = packet::records(records)
        .flatten()
        .map(|record| {
            let start = record.frame.as_ptr().addr() - records.as_ptr().addr();
            start..start + record.frame.len()
        })
        .collect();

    for frame in frames {
        if let Some(frame) = records.get_mut(frame) {
            mark(frame, outer);
        }
    }
}

fn mark(frame: &mut [u8], outer: u8) -> Option<()> {
    let IpStart {
        start: old,
        is_ipv6,
    } = ip_start(frame)?;
    let new = ecn::decapsulate(old, is_ipv6, outer)?;

    if !is_ipv6 {
        // Incremental update of the checksum (RFC 1624, equation 3).
        let check = frame.get_mut(IPV4_CHECKSUM..)?.first_chunk_mut()?;
        let sum = u64::from(!u16::from_be_bytes(*check)) + u64::from(!old) + u64::from(new);
        *check = (!checksum::fold(sum)).to_be_bytes();
    }

    *frame.get_mut(ETH_LEN..)?.first_chunk_mut()? = new.to_be_bytes();
    Some(())
}
