//! How a host selects the ESP tunnel for a packet (docs/reference/encryption.md). These conventions
//! are local to the host, and peers do not need to know them.
//!
//! The UDP source port of an outbound VXLAN packet selects an IPsec policy. The port encodes the
//! *slot*, which tells apart tunnels to the same remote address, and the *lane*, which is one of
//! the tunnel's parallel IPsec states. On inbound packets, the IPsec state replaces the source
//! address with a *label*: a made-up address that encodes the peer's short ID.

use bytemuck::{Pod, Zeroable};

use crate::NextHop;

/// Number of lanes of a tunnel, each with its own IPsec state.
pub const LANES: u16 = 4;
/// Number of slots for one remote address. In slot 0, the address alone selects the tunnel.
pub const SLOTS: u16 = 4096;
/// Range of UDP source ports that the VXLAN devices use, as start and exclusive end.
pub const SOURCE_PORTS: (u16, u16) = (0x8000, 0x8000 + SLOTS * LANES);

/// Returns the UDP source port of a lane in a slot.
#[must_use]
#[inline(always)]
pub const fn source_port(slot: u16, lane: u16) -> u16 {
    SOURCE_PORTS.0 + slot % SLOTS * LANES + lane % LANES
}

/// Returns the slot of a [`source_port`].
#[must_use]
pub const fn slot_of(port: u16) -> u16 {
    port / LANES % SLOTS
}

/// Returns the packet hash from which the VXLAN device computes a source port in `slot`. The low
/// bits of `flow_hash` choose the lane, and stay in the result, so that flows still spread over
/// queues.
///
/// The kernel (`udp_flow_src_port`) scales `hash ^ hash << 16` to the range of ports, and ignores a
/// hash of zero.
#[must_use]
#[inline(always)]
pub const fn packet_hash(slot: u16, flow_hash: u32) -> u32 {
    let flow = flow_hash & 0xffff | 0x8000;
    let offset = (source_port(slot, flow as u16) - SOURCE_PORTS.0) as u32;
    (offset << (u32::BITS - (SLOTS * LANES).ilog2())) ^ (flow << 16) | flow
}

/// Returns the made-up IPv4 source address that identifies a peer's decrypted packets. It never
/// reaches the routing table or the firewall.
#[must_use]
pub const fn label(short_id: u16) -> [u8; 4] {
    let [high, low] = short_id.to_be_bytes();
    [240, 0, high, low]
}

/// Returns the short ID in a [`label`].
#[must_use]
#[inline(always)]
pub const fn short_id_of(label: [u8; 4]) -> Option<u16> {
    match label {
        [240, 0, high, low] => Some(u16::from_be_bytes([high, low])),
        _ => None,
    }
}

/// Trailer that tells the BPF programs which ESP tunnel a frame from userspace must take.
///
/// Sleeve's threads write such frames to the VXLAN device, because a UDP socket cannot choose its
/// source port freely. The programs recognize them by their all-zero MAC addresses, which only the
/// daemon uses, and by their EtherType, which heartbeats do not have.
#[repr(C)]
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
pub struct EspFrameTrailer {
    /// Addresses and slot of the tunnel.
    pub hop: NextHop,
    /// The real destination and source MAC addresses of the frame.
    pub macs: [u8; 12],
    /// VNI of the packet.
    pub vni: u32,
}

impl EspFrameTrailer {
    /// Returns the bytes that the BPF programs read.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        bytemuck::bytes_of(self)
    }
}
