//! The heartbeat frame of the fast path (wire.md 8.6).

use weave_common::{Heartbeat, NextHop};

/// Returns the UDP payload of a heartbeat: VXLAN header and inner frame (wire.md 8.6). `dst` and
/// `src` are the short IDs of the peers. `mtu` is the overlay MTU between the two hosts, in bytes:
/// the frame is as long as the longest frame of a container, and so tests that such frames arrive.
/// For `kind` see [`Heartbeat::kind`].
#[must_use]
pub fn packet(dst: u16, src: u16, conn_uid: u64, mtu: u32, kind: u16) -> Vec<u8> {
    let frame_len = (14 + mtu as usize).max(Heartbeat::HOP_OFFSET + size_of::<NextHop>());
    let mut bytes = vec![0; 8 + frame_len];

    bytes[0] = 8;
    let vni = (u32::from(dst) << 12 | u32::from(src)) << 8;
    bytes[4..8].copy_from_slice(&vni.to_be_bytes());

    bytes[22..30].copy_from_slice(&conn_uid.to_be_bytes());
    // The length field has only 16 bits, so it stores the length modulo 2^16.
    bytes[30..32].copy_from_slice(&(frame_len as u16).to_be_bytes());
    bytes[8 + Heartbeat::KIND_OFFSET] = kind as u8;
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: u64 = 0x0123_4567_89ab_cdef;

    #[test]
    fn a_heartbeat_has_the_bytes_of_the_specification() {
        let bytes = packet(0xabc, 0x123, UID, 1376, 0);

        assert_eq!(bytes.len() + 8, 0x057e, "UDP length");
        assert_eq!(bytes[..8], [8, 0, 0, 0, 0xab, 0xc1, 0x23, 0]);
        assert_eq!(bytes[8..22], [0; 14]);
        assert_eq!(
            bytes[22..32],
            [1, 0x23, 0x45, 0x67, 0x89, 0xab, 0xcd, 0xef, 5, 0x6e]
        );
        assert!(bytes[32..].iter().all(|b| *b == 0) && bytes.len() == 32 + 1366);
    }
}
