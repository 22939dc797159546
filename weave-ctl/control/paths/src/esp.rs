//! ESP tunnels, which encrypt the fast path (wire.md 14.6).

use std::net::{IpAddr, SocketAddr};

use weave_mesh::crypto::SessionKey;
use weave_types::name::{PeerName, ShortId};

use crate::SessionId;

/// Number of *lanes*: flows to a peer are spread over them, and each has its own key.
pub const LANES: usize = 4;
/// Lowest SPI that is not reserved (RFC 4303 section 2.1).
pub const MIN_SPI: u32 = 0x100;
/// Bits that are set in the SPIs of NAT-T. They tell its packets from those of sleeve, which begin
/// with a name.
pub const NAT_T_SPI_BITS: u32 = 0xfff0_0000;
/// Bytes that NAT-T needs in addition: the UDP header (RFC 3948).
pub(crate) const UDP_OVERHEAD: u32 = 8;

/// Values from which both ends create one state.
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

/// Ends and secret of a tunnel. None of them ever changes: another address needs another session.
#[derive(Clone)]
pub struct EspTunnel {
    pub peer: PeerName,
    /// Short ID of the peer, to which decrypted packets are attributed.
    pub short_id: ShortId,
    /// Address of this host.
    pub local: IpAddr,
    /// Address of the peer. The port matters only with [`Encapsulation::Udp`].
    pub remote: SocketAddr,
    /// UDP destination port of the VXLAN packets that the peer sends inside ESP. Each host sends to
    /// the number of its own port.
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
    /// The tunnel still works, but a key has protected enough packets.
    Worn,
    /// Only a new session can help: another program has deleted the states, or an SPI is taken.
    Lost,
}
