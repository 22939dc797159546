//! Types that the control plane exchanges with the threads of sleeve, the userspace overlay
//! (wire.md 6).
//!
//! The threads are configured with a `SleeveConnection` and a `PathState` per session, and with
//! `SleeveTables` for forwarding. They report what they observe as `PathEvent`s.

pub mod headers;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weave_mesh::crypto::SessionKey;
use weave_types::name::PeerName;

use crate::SessionId;

/// Name of the overlay in the feature `Overlays` (wire.md 7.1).
pub const SLEEVE: &str = "sleeve";

/// A frame that two neighbours exchange to test their path. Its MAC addresses and EtherType are
/// zero (wire.md 6.4). All are sent with DF set, except the fragmentation test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecialFrame {
    /// Heartbeat: 22 bytes.
    Heartbeat {
        /// UID of the connection.
        conn_uid: u64,
    },
    /// Test whether IP fragments arrive: 60001 bytes, without DF.
    FragmentationTest,
    /// Frame of 60000 bytes that makes the kernel report the path's MTU (wire.md 6.5).
    MtuProvocation,
    /// Test whether a packet of this size arrives: `mtu` + 14 bytes.
    MtuTest {
        /// Overlay MTU under test, in bytes.
        mtu: u16,
    },
    /// Test of an address, or the reply.
    Probe(Probe),
}

/// Test of a path between two weave peers, or the reply to one (wire.md 14.4).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Number that the reply repeats.
    pub token: u64,
    pub is_reply: bool,
    /// Overlay MTU to which the frame is padded, in bytes; 0 for no padding. Receivers ignore it.
    pub mtu: u16,
    /// Status bits of the sender's ESP tunnels on this path. The data path passes them on without
    /// interpreting them.
    pub tunnels: u8,
    /// In a reply over UDP: the source address of the request.
    pub observed: Option<SocketAddr>,
}

/// Route of one of sleeve's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SleeveRoute {
    /// UDP, to or from this address.
    Udp(SocketAddr),
    /// The peer's TCP stream.
    Tcp,
    /// Fragments, handed to or received from this peer.
    Relay(PeerName),
}

/// Transport of the frames of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SleeveTransport {
    Udp,
    /// The peer's TCP stream.
    Tcp,
    /// Fragments, through the next hop in [`SleeveTables::relays`].
    Relay,
    /// Fragments over direct UDP, for a hole-punched path that cannot carry full-size packets.
    MtuLimited,
}

/// Event on a connection, reported by the worker threads to the daemon's event loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathEvent {
    /// A heartbeat has arrived.
    Heartbeat {
        /// Connection UID in the heartbeat.
        conn_uid: u64,
        /// UDP source address.
        from: SocketAddr,
    },
    /// A probe or a reply has arrived by this route.
    Probe(Probe, SleeveRoute),
    /// An undamaged fragmentation test has arrived.
    FragmentationTest,
    /// An MTU test of `mtu` + 14 bytes has arrived.
    MtuTest {
        /// Overlay MTU that was tested, in bytes.
        mtu: u16,
    },
    /// A packet with DF set was longer than the path's MTU (EMSGSIZE).
    TooBig {
        /// Path MTU as known to the kernel, in bytes of IP packet.
        path_mtu: u16,
    },
    /// The kernel believes that the path has this MTU. A forged ICMP error could be the cause, so
    /// the value is tested before it is used.
    MtuHint {
        /// Path MTU in bytes of IP packet.
        path_mtu: u16,
    },
}

/// Size limits on the path to one neighbour. They change as the path is measured (wire.md 6.7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SleeveLimits {
    /// Overlay MTU: maximum inner IP packet size, in bytes.
    pub mtu: u16,
    /// Maximum UDP payload with DF set, in bytes. Frames are aggregated up to this size.
    pub max_payload: u16,
    /// IP fragments arrive at the neighbour (wire.md 6.6).
    pub fragmentation: bool,
}

/// Encryption parameters of one connection (wire.md 6.3).
#[derive(Clone)]
pub struct SleeveEncryption {
    /// Session key (wire.md 2.4).
    pub key: SessionKey,
    /// This host dialled the connection, which decides the direction bit of the nonces.
    pub outbound: bool,
    /// Both peers have announced AES-GCM, which then replaces XSalsa20-Poly1305.
    pub aes_gcm: bool,
}

/// Properties of a connection that do not change.
#[derive(Clone)]
pub struct SleeveConnection {
    pub id: SessionId,
    /// Name of the neighbour, as packets carry it.
    pub remote: PeerName,
    /// Encryption, or `None` for unencrypted packets.
    pub session: Option<SleeveEncryption>,
    /// Session IDs for outgoing and incoming packets, in that order. After a key exchange, they
    /// replace the sender's name in the packet header.
    pub session_ids: Option<(PeerName, PeerName)>,
    /// Unencrypted data is accepted from the neighbour's own IP address only (wire.md 12.14). Off
    /// for Weave Net 2, which may send packets without DF from another address.
    pub strict_source: bool,
    /// Whether the neighbour copies congestion marks to the inner frames. Only then may the outer
    /// packets carry the frames' ECN bits (wire.md 6.8).
    pub ecn: bool,
}

/// Addresses and limits of a connection, which may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathState {
    /// Outer source address.
    pub local: IpAddr,
    /// UDP address of the neighbour, once known (wire.md 6.5).
    pub remote: Option<SocketAddr>,
    /// Size limits.
    pub limits: SleeveLimits,
    pub transport: SleeveTransport,
}

/// Next hop of a frame: the neighbour, and the overlay in use towards that neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    /// Sleeve, in this session.
    Sleeve(SessionId),
    /// VXLAN (wire.md 8.1), with DF set. Worker threads write VXLAN packets when they relay frames
    /// from sleeve to the fast path, and for frames too long for the fast path. The VNI consists of
    /// the short IDs of the frame's source and destination peer.
    Vxlan {
        /// Outer destination address.
        remote: SocketAddr,
        /// Outer source address.
        local: IpAddr,
        /// Maximum inner IP packet size that arrives, in bytes.
        mtu: u16,
        /// See [`weave_common::NextHop::tunnel`].
        tunnel: u16,
    },
}

/// Forwarding tables of the worker threads, replaced as a whole when they change.
#[derive(Debug, Clone, Default)]
pub struct SleeveTables {
    /// MTU of this host's containers, in bytes, or 0 for no limit. Neighbours may send longer
    /// packets, because sleeve carries longer packets than the fast path.
    pub mtu: u16,
    /// Names of the peers that own a short ID, including this host.
    pub by_id: BTreeMap<u16, PeerName>,
    /// Short IDs by peer name: the inverse of `by_id`.
    pub ids: HashMap<PeerName, u16>,
    /// All known peers, including this host and peers without a short ID. Frames of unknown peers
    /// are dropped.
    pub known: HashSet<PeerName>,
    /// Next hop by destination peer. Peers without a route are absent.
    pub unicast: HashMap<PeerName, NextHop>,
    /// Peers whose path opens at the first frame. Such a frame is reported as
    /// [`crate::PathInput::Demand`], and waits until the peer is in `unicast`.
    pub on_demand: HashSet<PeerName>,
    /// For each peer, the session in which to send its fragments: the session with that peer
    /// itself, or with a relay. The session's transport is never [`SleeveTransport::Relay`].
    pub relays: HashMap<PeerName, SessionId>,
    /// Broadcast trees by origin (wire.md 4.4), including the tree of this host. If the BPF
    /// programs are in use, they serve the next hops on the fast path: see `FrameSource`.
    pub floods: HashMap<PeerName, FloodTree>,
    /// Whether all origins share one tree, as in a partial mesh. Hosts with host keys only forward
    /// other hosts' floods in that case.
    pub shares_tree: bool,
}

/// Position of this host in the broadcast tree of one origin.
#[derive(Debug, Clone, Default)]
pub struct FloodTree {
    /// Neighbour from which broadcasts arrive along the tree. Broadcasts from other neighbours are
    /// not relayed.
    pub from: Option<PeerName>,
    /// Neighbours to which broadcasts are relayed, with their next hops.
    pub hops: Vec<(PeerName, NextHop)>,
}
