//! ESP tunnels, which encrypt the fast path (wire.md 14.6).

use std::net::{IpAddr, SocketAddr};

use weave_mesh::crypto::SessionKey;
use weave_types::name::{PeerName, ShortId};

use crate::SessionId;

/// Number of lanes per tunnel. A lane is an ESP state with its own key, and flows to a peer are
/// spread across the lanes.
pub const LANES: usize = 4;
/// Lowest SPI that is not reserved (RFC 4303 section 2.1).
pub const MIN_SPI: u32 = 0x100;
/// Bits that are set in every SPI used with NAT-T. They distinguish ESP packets from sleeve packets
/// on the same port, which begin with a peer name.
pub const NAT_T_SPI_BITS: u32 = 0xfff0_0000;
/// Extra bytes that NAT-T adds to a packet for its UDP header (RFC 3948).
pub(crate) const UDP_OVERHEAD: u32 = 8;

/// Values from which both ends derive one IPsec state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyParameters {
    /// Salt of the key derivation.
    pub nonce: [u8; 32],
    /// Security parameter index, in host byte order.
    pub spi: u32,
}

/// Header in front of ESP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Encapsulation {
    /// None: IP protocol 50.
    Native,
    /// UDP between the ports of sleeve: NAT-T (RFC 3948).
    Udp,
}

/// Identifies a tunnel on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TunnelId {
    pub session: SessionId,
    pub encapsulation: Encapsulation,
}

/// Endpoints and secret of a tunnel. They never change, so a new address requires a new session.
#[derive(Clone)]
pub struct EspTunnel {
    pub peer: PeerName,
    /// Short ID of the peer, to which decrypted packets are attributed.
    pub short_id: ShortId,
    /// Address of this host.
    pub local: IpAddr,
    /// Address of the peer. The port matters only with [`Encapsulation::Udp`].
    pub remote: SocketAddr,
    /// UDP destination port of the VXLAN packets that the peer sends inside ESP. Each host uses its
    /// own VXLAN port number as the destination.
    pub inbound_vxlan_port: u16,
    /// Secret from which both ends derive a key and an SPI for each encapsulation, receiver and
    /// lane.
    pub secret: SessionKey,
}

/// Change of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelEvent {
    /// This host can decrypt, and refuses unencrypted VXLAN.
    Decrypting,
    /// Next hops with this [`weave_common::NextHop::tunnel`] use the tunnel.
    Encrypting { slot: u16 },
    /// This host cannot have such a tunnel; the text says why.
    Unusable(String),
    /// The tunnel still works, but a key has encrypted so many packets that it should be replaced.
    Worn,
    /// The tunnel is broken and needs a new session, because another program has deleted its states
    /// or an SPI is already in use.
    Lost,
}
