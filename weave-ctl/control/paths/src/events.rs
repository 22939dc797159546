//! Inputs and outputs of [`Paths`](crate::Paths).

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::{Heartbeat, NextHop};
use weave_mesh::ConnId;
use weave_mesh::crypto::SessionKey;
use weave_types::connection::ConnectionError;
use weave_types::name::{PeerName, ShortId};

use crate::{esp, forwarding, sleeve, weave_net};

/// Interval at which the data path reports [`PathInput::Traffic`] while there is any.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Identifies a session on this host. A session is the set of keys, if any, that two hosts use to
/// exchange frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SessionId {
    /// The session lasts as long as this connection: it is unencrypted, or the peer runs Weave Net.
    Connection(ConnId),
    /// The session comes from the key exchange with this serial number.
    Exchange(u64),
}

/// Observation of the data path.
#[derive(Debug)]
pub enum PathInput {
    /// The fast path has received a heartbeat, which is a probe, a reply, or a Weave Net heartbeat.
    Heartbeat(Heartbeat),
    /// Result of [`PathCommand::Heartbeat`].
    HeartbeatSent(SessionId, Result<(), SendError>),
    /// Sleeve has received a control packet.
    Sleeve(SessionId, sleeve::PathEvent),
    /// The TCP stream to a peer is open, or has ended.
    Stream { peer: PeerName, is_open: bool },
    /// Traffic counts since the previous sample, reported at most [`SAMPLE_INTERVAL`] after a frame
    /// was sent. Idle peers are left out.
    Traffic(Vec<TrafficSample>),
    /// Sleeve has a frame for a peer in [`sleeve::SleeveTables::on_demand`].
    Demand(PeerName),
    /// The underlay route of [`KernelCommand::Open`] is new or has changed.
    Route(SessionId, UnderlayRoute),
    /// There is no such route; the text says why.
    NoRoute(SessionId, String),
    /// Addresses of this host on the interfaces that may lead to other hosts.
    Addresses(Vec<IpAddr>),
    /// An ESP tunnel to a weave peer has changed.
    Tunnel(esp::TunnelId, esp::TunnelEvent),
    /// The ESP tunnel to a Weave Net peer has changed.
    WeaveNetTunnel(ConnId, weave_net::TunnelEvent),
}

/// The counters that a [`TrafficSample`] comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficSource {
    /// The fast path's counters for the next hop with this short ID.
    Kernel(ShortId),
    /// Sleeve's counters for all sessions with this peer. They include fragments that either host
    /// relays.
    Sleeve(PeerName),
}

/// Frames exchanged with one peer in one interval. Probes, their replies, and fragments of either
/// are not counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrafficSample {
    pub source: TrafficSource,
    pub sent_packets: u64,
    pub sent_bytes: u64,
    pub received_packets: u64,
}

/// Failure to send a heartbeat on the fast path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SendError {
    /// The kernel knows that the path's MTU is smaller.
    TooBig,
    /// Any other error, as the system describes it.
    Other(String),
}

/// Route through the host's network to a neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayRoute {
    /// Source address: that of [`NewPath::local`], or the kernel's choice.
    pub local: IpAddr,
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
    pub bypass: StackBypass,
}

/// Whether the packets from and to a neighbour may skip this host's stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StackBypass {
    Allowed,
    /// The back end of the fast path cannot do that.
    Unsupported,
    /// The host's configuration rules out a bypass, for the given reason.
    Forbidden(String),
}

impl StackBypass {
    pub(crate) fn is_allowed(&self) -> bool {
        *self == Self::Allowed
    }
}

impl UnderlayRoute {
    /// Returns the event that tells sleeve the MTU of this route.
    pub(crate) fn limit(&self) -> sleeve::PathEvent {
        let path_mtu = u16::try_from(self.mtu).unwrap_or(u16::MAX);
        sleeve::PathEvent::TooBig { path_mtu }
    }
}

/// Protection of the VXLAN packets on a [`NewPath`].
#[derive(Clone)]
pub enum VxlanProtection {
    /// No encryption. Leftover tunnels to the address are removed, unless a session still has them
    /// open.
    None,
    /// Tunnels that [`KernelCommand::OpenTunnel`] provides.
    Tunnels,
    /// Weave Net's tunnel, which opens with the path. Its keys are derived from this one (wire.md
    /// 8.9).
    WeaveNet(SessionKey),
}

/// Describes a path to a peer. The host watches the underlay route to its address for changes.
#[derive(Clone)]
pub struct NewPath {
    pub peer: PeerName,
    /// Address of this host. If it is unspecified, the route decides.
    pub local: IpAddr,
    /// Address of the peer, with the UDP port of VXLAN (wire.md 8.2).
    pub remote: SocketAddr,
    /// Index of the interface, if the peer's address is link-local.
    pub zone: Option<u32>,
    /// Whether the fast path is tried, which needs a VXLAN device for the port.
    pub has_fast_path: bool,
    pub protection: VxlanProtection,
}

/// Command that changes kernel state. Commands may be slow, and are carried out in order.
pub enum KernelCommand {
    /// Looks up and follows a route. Answered by [`PathInput::Route`] or [`PathInput::NoRoute`].
    Open(SessionId, NewPath),
    /// Looks up the route again, for the given peer address. Used when the peer's heartbeats come
    /// from a new address, or the route may be outdated.
    Reroute(SessionId, IpAddr),
    /// Reports that an IP packet of this length in bytes has reached the peer, which disproves any
    /// ICMP error that claimed a smaller MTU.
    Carries(SessionId, u32),
    /// Prepares to decrypt. Answered by [`esp::TunnelEvent::Decrypting`]. No tunnel is opened
    /// twice.
    OpenTunnel(esp::TunnelId, Box<esp::EspTunnel>),
    /// Starts encrypting, now that the peer can decrypt. Answered by
    /// [`esp::TunnelEvent::Encrypting`].
    ActivateTunnel(esp::TunnelId),
    /// Encrypts with the key that a Weave Net peer has announced.
    WeaveNetKey(ConnId, esp::KeyParameters),
    /// Stops following the route, and closes the session's tunnels. The kernel keeps a closed
    /// tunnel while a next hop uses it, and for a grace period.
    Close(SessionId),
    /// Replaces the forwarding tables of the fast path.
    Tables(forwarding::ForwardingTables),
    /// Deletes at once the closed tunnels that no next hop uses.
    DropUnusedTunnels,
    /// Sets the short ID of this host.
    ShortId(ShortId),
}

/// Command for sleeve's threads.
pub enum SleeveCommand {
    /// Accepts the packets of a session. A peer may have several while its keys are renewed.
    Add(sleeve::SleeveConnection, sleeve::PathState),
    Update(SessionId, sleeve::PathState),
    /// Sends one of Weave Net's special frames.
    Send(SessionId, sleeve::SpecialFrame),
    /// Sends a probe or a reply on `route`, regardless of the route that the session's frames take.
    Probe {
        session: SessionId,
        route: sleeve::SleeveRoute,
        /// Source address in UDP; `None` leaves it to the kernel.
        local: Option<IpAddr>,
        /// TTL in UDP; `None` for the usual one.
        ttl: Option<u8>,
        probe: sleeve::Probe,
    },
    /// Opens a TCP stream to a peer from the given local address, and presents the ticket that the
    /// peer expects. The stream replaces any earlier one, and carries the packets of all sessions
    /// with that peer.
    Dial(PeerName, IpAddr, SocketAddr, u64),
    /// Accepts one TCP stream with this ticket.
    Expect(PeerName, u64),
    /// Closes the TCP stream to a peer, and forgets the ticket. No [`PathInput::Stream`] follows.
    CloseStream(PeerName),
    Remove(SessionId),
    Tables(Box<sleeve::SleeveTables>),
    /// Forgets the MAC addresses of a peer that has left the topology.
    ForgetPeer(PeerName),
}

/// Command for the data path.
pub enum PathCommand {
    /// Sends a heartbeat on the fast path, which must not be fragmented. Answered by
    /// [`PathInput::HeartbeatSent`].
    Heartbeat {
        session: SessionId,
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
    /// Sends a control message of an overlay over a connection (wire.md 7.4).
    Control {
        conn: ConnId,
        index: u8,
        tag: u8,
        data: Vec<u8>,
    },
    /// Sends a message to a peer without a connection. It may get lost.
    Unicast(PeerName, crate::message::PathMessage),
    /// A direct path to the peer of this connection works for the first time.
    Established(ConnId),
    /// The connection has to be closed.
    Close(ConnId, ConnectionError),
    /// The UDP address at which a peer answers probes has changed; `None` if it no longer does at
    /// any.
    DirectAddress(PeerName, Option<SocketAddr>),
}

impl PathOutput {
    pub(crate) fn is_relayed_probe(&self) -> bool {
        let Self::Command(PathCommand::Sleeve(SleeveCommand::Probe { route, .. })) = self else {
            return false;
        };
        matches!(route, sleeve::SleeveRoute::Relay(_))
    }
}
