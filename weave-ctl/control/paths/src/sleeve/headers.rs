//! Lengths of the headers of sleeve's packets (wire.md 6.2).

/// Length of a peer's name, in bytes.
pub const NAME_LEN: usize = 6;
/// Length of the header in front of each frame, in bytes: source peer, destination peer, frame
/// length.
pub const RECORD_HEADER_LEN: usize = 14;
/// Length of an Ethernet header without VLAN tag, in bytes: the minimum length of a frame.
pub const ETH_LEN: usize = 14;
/// Length of the packet number in front of encrypted records, in bytes.
pub const NUMBER_LEN: usize = 8;
/// Length of the authentication tag of either cipher, in bytes.
const TAG_LEN: usize = 16;
/// Bytes in front of the first record of an unencrypted packet.
pub const PLAIN_OVERHEAD: usize = NAME_LEN;
/// Bytes in front of the first record of an encrypted packet: name, packet number, authentication
/// tag.
pub const SEALED_OVERHEAD: usize = NAME_LEN + NUMBER_LEN + TAG_LEN;
/// Maximum UDP payload over IPv4, in bytes; also used over IPv6.
pub const MAX_PAYLOAD: u16 = 65507;

/// Returns the number of bytes in front of the first record.
#[must_use]
pub const fn packet_overhead(sealed: bool) -> usize {
    if sealed {
        SEALED_OVERHEAD
    } else {
        PLAIN_OVERHEAD
    }
}

/// Kind of the headers of a path's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SleeveHeaders {
    /// The two hosts have IPv6 between them.
    pub ipv6: bool,
    /// The packets are encrypted.
    pub sealed: bool,
}

impl SleeveHeaders {
    /// Returns the length of IP and UDP header, in bytes.
    #[must_use]
    pub const fn ip_udp(self) -> u16 {
        if self.ipv6 { 48 } else { 28 }
    }

    /// Returns the difference between a path's MTU and the overlay MTU, in bytes. Over IPv4: 62
    /// unencrypted, 86 encrypted.
    #[must_use]
    pub const fn mtu_overhead(self) -> u16 {
        self.ip_udp() + (packet_overhead(self.sealed) + RECORD_HEADER_LEN + ETH_LEN) as u16
    }
}
