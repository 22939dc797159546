//! Inputs and outputs of [`Paths`](crate::Paths).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weave_common::{Heartbeat, NextHop};
use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_types::connection::ConnectionError;
use weave_types::name::{PeerName, ShortId};

use crate::{esp, forwarding, sleeve};

/// Observation of the data path.
#[derive(Debug)]
pub enum PathInput {
    /// The fast path has received a heartbeat, or has sent the first frame to a neighbour after a pause.
    Heartbeat(Heartbeat),
    /// Result of [`PathCommand::Heartbeat`].
    HeartbeatSent(ConnId, Result<(), SendError>),
    /// Sleeve has received a control packet.
    Sleeve(ConnId, sleeve::PathEvent),
    /// Short IDs of the neighbours to which the fast path has sent frames since the last such input.
    Traffic(BTreeSet<u16>),
    /// The underlay route to a neighbour is new or has changed.
    Route(ConnId, UnderlayRoute),
    /// A neighbour has no underlay route; the text says why.
    NoRoute(ConnId, String),
    /// Addresses of this host on the interfaces that may lead to other hosts.
    Addresses(Vec<IpAddr>),
    /// The ESP tunnel of a connection has changed.
    Tunnel(ConnId, TunnelEvent),
}

/// Failure to send a heartbeat on the fast path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SendError {
    /// The kernel knows that the path's MTU is smaller.
    TooBig,
    /// Any other error, as the system describes it.
    Other(String),
}

/// Change of an ESP tunnel (wire.md 8.9).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelEvent {
    /// This host can decrypt with new keys, which the message announces.
    Offer(esp::Message),
    /// This host encrypts with the neighbour's latest keys.
    Encrypting,
    /// The tunnel cannot be used on this connection; the text says why.
    Unusable(String),
    /// Another program has deleted the IPsec states. Only a new connection brings new keys.
    Deleted,
}

/// Route through the host's network to a neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayRoute {
    /// Index of the underlay interface.
    pub ifindex: u32,
    /// Name of the underlay interface.
    pub device: String,
    /// MTU of the interface or of the route, in bytes. ICMP errors do not change it.
    pub mtu: u32,
    /// Ethernet address of the next hop, once resolved.
    pub dst_mac: Option<[u8; 6]>,
    /// Ethernet address of the underlay interface, if it has one.
    pub src_mac: Option<[u8; 6]>,
    /// Index of the VXLAN device for the neighbour's port; `None` without the fast path.
    pub vxlan_ifindex: Option<u32>,
    /// Reason why packets from and to the neighbour must not skip the host's stack; empty if none ever do.
    pub needs_stack: Option<String>,
}

impl UnderlayRoute {
    /// Returns the event that tells sleeve the MTU of this route.
    pub(crate) fn limit(&self) -> sleeve::PathEvent {
        let path_mtu = u16::try_from(self.mtu).unwrap_or(u16::MAX);
        sleeve::PathEvent::TooBig { path_mtu }
    }
}

/// Addresses and key of a new neighbour, for which the host sets up a route and a tunnel.
#[derive(Clone)]
pub struct NewPath {
    pub peer: PeerName,
    /// Address of this host in the TCP connection.
    pub local: IpAddr,
    /// Address of the neighbour in the TCP connection, with the UDP port of VXLAN (wire.md 8.2).
    pub remote: SocketAddr,
    /// UDP address of the neighbour's sleeve, if ESP goes there. `remote` is then an alias.
    pub outer: Option<SocketAddr>,
    /// Index of the interface, if the neighbour's address is link-local.
    pub zone: Option<u32>,
    /// Whether the connection tries the fast path, which needs a VXLAN device for the port.
    pub has_fast_path: bool,
    /// Key from which those of ESP are derived; `None` if the overlays are not encrypted.
    pub key: Option<SessionKey>,
    /// Whether the neighbour runs Weave Net 2, which has one key for each direction and never replaces it.
    pub is_weave_net: bool,
}

/// Change of the kernel's state, which may take its time.
pub enum KernelCommand {
    /// Looks up and follows the route to a neighbour, and opens its tunnel.
    Open(ConnId, NewPath),
    /// The neighbour's heartbeats come from another address, or the route has to be looked up again.
    Reroute(ConnId, IpAddr),
    /// An IP packet of this length in bytes has reached the neighbour, so an ICMP error that said otherwise was false.
    Carries(ConnId, u32),
    /// Carries out a message of the neighbour about keys. [`esp::Message::Refused`] ends the exchange.
    Keys(ConnId, esp::Message),
    /// The connection has ended.
    Close(ConnId),
    /// Replaces the forwarding tables of the fast path.
    Tables(forwarding::Tables),
    /// Deletes at once the tunnels that neither a connection nor a next hop uses.
    DropUnusedTunnels,
    /// Sets the short ID of this host.
    ShortId(ShortId),
}

/// Command for sleeve's threads.
pub enum SleeveCommand {
    Add(sleeve::SleeveConnection, sleeve::PathState),
    Update(ConnId, sleeve::PathState),
    Send(ConnId, sleeve::SpecialFrame),
    /// Sends a probe to an address, with the usual TTL or this one.
    Probe(ConnId, SocketAddr, sleeve::Probe, Option<u8>),
    /// Opens the TCP stream of a connection from a local address, with a ticket. It replaces an earlier one.
    Dial(ConnId, IpAddr, SocketAddr, u64),
    /// Accepts one TCP stream with this ticket.
    Expect(ConnId, u64),
    Remove(ConnId),
    Tables(Box<sleeve::Tables>),
    /// Forgets the MAC addresses of a peer that has left the topology.
    ForgetPeer(PeerName),
}

/// Command for the data path.
pub enum PathCommand {
    /// Sends a heartbeat on the fast path, which must not be fragmented. Answered by [`PathInput::HeartbeatSent`].
    Heartbeat {
        conn: ConnId,
        /// Next hop to test. It has [`NextHop::USABLE`] if it is in use.
        hop: NextHop,
        /// UDP payload.
        packet: Vec<u8>,
    },
    Sleeve(SleeveCommand),
    Kernel(KernelCommand),
}

/// Output of [`Paths`](crate::Paths).
pub enum PathOutput {
    Command(PathCommand),
    /// Sends a control message of an overlay over TCP (wire.md 7.4).
    Control {
        conn: ConnId,
        index: u8,
        tag: u8,
        data: Vec<u8>,
    },
    /// Sends a message to an indirect peer. It may get lost.
    Unicast(PeerName, crate::indirect::message::Message),
    /// An overlay of the connection carries frames for the first time.
    Established(ConnId),
    /// The connection has to be closed.
    Close(ConnId, ConnectionError),
}
