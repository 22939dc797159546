//! Selection of a packet's ESP tunnel inside a host (docs/reference/encryption.md). Nothing of this
//! concerns the peer.
//!
//! The UDP source port of an outbound VXLAN packet selects an IPsec policy: it contains the
//! tunnel's *slot*, and the lane. An inbound state replaces the source address by a *label*, which
//! contains the short ID of its peer.

use bytemuck::{Pod, Zeroable};

use crate::NextHop;

/// Number of lanes of a tunnel, each with its own state.
pub const LANES: u16 = 4;
/// Number of slots for one remote address. In slot 0, the address alone selects the tunnel.
pub const SLOTS: u16 = 4096;
/// First UDP source port of the VXLAN devices, and the one after the last.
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

/// Returns the IPv4 source address of a peer's decrypted packets. Neither routes nor firewalls see
/// it.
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

/// End of a frame that sleeve's threads write to the VXLAN device, since a socket cannot choose its
/// source port freely. Such a frame has zeros as MAC addresses, as only the daemon's have. Unlike a
/// heartbeat, it has an EtherType.
#[repr(C)]
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
pub struct EspFrameTrailer {
    /// Addresses and slot of the tunnel.
    pub hop: NextHop,
    /// Destination and source address of the frame.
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
