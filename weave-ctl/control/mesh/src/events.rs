//! Inputs, outputs and counters of the mesh.
//!
//! The *driver* is the code that does the mesh's I/O. It reports events as `MeshInput`, and carries
//! out each `MeshOutput` that it gets back. A *direct peer* is one that the user has named.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use weave_types::connection::ConnectionError;
use weave_types::name::{PeerName, ShortId};

use super::ConnId;
use super::candidates::OwnAddresses;
use super::handshake::PeerFeatures;
use super::message::MeshMessage;
use super::targets::{HostAddressFamilies, ResolvedPeer};

/// Configuration of a mesh.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of this peer.
    pub name: PeerName,
    /// Display name of this peer.
    pub nickname: String,
    /// Random identifier of this process, not zero (wire.md 1.2).
    pub uid: u64,
    /// Initial short ID: random, or the one of the last run.
    pub short_id: ShortId,
    /// Local TCP port; also assumed for peers whose port is unknown.
    pub port: u16,
    /// Maximum number of connections; 0 for no limit.
    pub conn_limit: usize,
    /// Whether to dial peers learnt from other peers.
    pub discovery: bool,
    /// Seed of the random numbers.
    pub seed: u64,
}

/// Connection that has completed its handshake (wire.md 2.2 to 2.5).
#[derive(Debug, Clone)]
pub struct CompletedHandshake {
    /// Number assigned by the driver.
    pub conn: ConnId,
    /// True if this peer dialled.
    pub outbound: bool,
    /// Target of the [`MeshOutput::Dial`] that led to the connection.
    pub dialled: Option<SocketAddr>,
    /// Address of the remote end.
    pub remote: SocketAddr,
    /// Features sent by the remote.
    pub features: PeerFeatures,
    /// `ConnID` in the features sent by this peer.
    pub our_conn_id: u64,
    /// True if the byte stream runs in UDP (wire.md 14.8).
    pub is_over_udp: bool,
}

/// Events that the driver reports to the mesh.
#[derive(Debug, Clone)]
pub enum MeshInput {
    /// A deadline has passed.
    Tick,
    /// A connection has completed its handshake. Answered by [`MeshOutput::Added`], or by
    /// [`MeshOutput::Close`] with the reason for the refusal.
    HandshakeDone(Box<CompletedHandshake>),
    /// A message was received and decoded.
    Received { conn: ConnId, message: MeshMessage },
    /// The connection has ended, or its overlay has failed. Ignored if the mesh closed the
    /// connection itself.
    Closed {
        conn: ConnId,
        /// Reason, shown by `status connections`.
        error: ConnectionError,
    },
    /// An [`MeshOutput::Dial`] has failed.
    DialFailed {
        /// Address dialled.
        target: SocketAddr,
        error: ConnectionError,
        /// True if TCP connected but the handshake failed; counts as a termination.
        connected: bool,
    },
    /// An [`MeshOutput::DialUdp`] has failed.
    UdpDialFailed { target: SocketAddr },
    /// The UDP address at which a peer answers probes has changed; `None` if there is none.
    DirectAddress {
        peer: PeerName,
        address: Option<SocketAddr>,
    },
    /// The handshake of an accepted connection has failed.
    AcceptFailed {
        remote: SocketAddr,
        error: ConnectionError,
    },
    /// Peers to connect to, from `weave connect` or `weave launch`.
    Connect {
        /// Peers with resolved addresses.
        peers: Vec<ResolvedPeer>,
        /// Whether to forget all earlier direct peers first.
        replace: bool,
    },
    /// Names from `weave connect` that are not resolved yet; answered by [`MeshOutput::Resolve`].
    ConnectByName {
        /// Names as given by the user.
        names: Vec<String>,
    },
    /// A direct peer's name resolves to a new address, or to its first one.
    Resolved(ResolvedPeer),
    /// A direct peer's name could not be resolved.
    ResolveFailed {
        /// Name as given by the user.
        name: String,
        error: String,
    },
    /// An address or a link of this host has changed: failed targets are retried soon.
    NetworkChanged,
    /// Address families of this host. Discovered and remembered addresses of another family are not
    /// dialled.
    Families(HostAddressFamilies),
    /// Current addresses of this host, which are announced to all peers.
    OwnAddresses(OwnAddresses),
    /// Direct peers to forget (`weave forget`), as given by the user. Closes no connection.
    Forget {
        /// Unknown peers are ignored.
        peers: Vec<String>,
    },
    /// The overlay has received an acknowledgement of its heartbeat on this connection (wire.md
    /// 2.10).
    Established { conn: ConnId },
    /// Message for the remote: data of an overlay (wire.md 7.4), or the proof of a password or of a
    /// host key.
    Send { conn: ConnId, message: MeshMessage },
    /// Replaces the set of peers that are excluded from the topology. Their addresses are
    /// forgotten.
    Exclude(BTreeSet<PeerName>),
    /// Stops dialling these peers, because they are no longer members according to [`Self::Keys`].
    ForgetAddresses(BTreeSet<PeerName>),
    /// This host has received a key, or the members have changed.
    Keys(std::sync::Arc<dyn crate::signing::MemberKeys>),
    /// Compares all channels with all neighbours now, to fetch records that were refused earlier
    /// but may be acceptable now.
    Reconcile,
    /// Closes all connections and stops dialling.
    Shutdown,
}

/// Actions and notifications for the driver, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshOutput {
    /// Dial and perform the handshake; answered by exactly one `HandshakeDone` or `DialFailed` with
    /// this target.
    Dial { target: SocketAddr },
    /// Dial over UDP; answered by exactly one `HandshakeDone` or `UdpDialFailed` with this target.
    DialUdp { target: SocketAddr },
    /// Send a datagram with a low TTL. It opens a mapping in this host's NAT without reaching the
    /// target.
    OpenUdp { target: SocketAddr },
    /// Resolve a direct peer's name; answered by `Resolved` or `ResolveFailed`.
    Resolve {
        /// Name as given by the user.
        name: String,
    },
    /// The connection is part of the mesh: prepare and confirm its overlay, then start reading.
    Added {
        conn: ConnId,
        /// Connection identifier, the same at both ends (wire.md 1.6).
        conn_uid: u64,
        /// Features of the remote.
        features: Box<PeerFeatures>,
        /// True if this peer dialled.
        outbound: bool,
    },
    /// Send a final message on a refused connection, then close it; [`MeshOutput::Close`] follows.
    SendAndClose { conn: ConnId, body: Vec<u8> },
    /// Close the TCP connection; no `Closed` is expected in return.
    Close { conn: ConnId, reason: String },
    /// A connection of the mesh has ended: stop its overlay.
    Removed { conn: ConnId, remote: PeerName },
    /// Messages are ready to send: call [`super::core::Mesh::poll_send`] whenever the writer is
    /// free, until it returns `None`.
    Ready { conn: ConnId },
    /// An overlay control message (tag 7) has arrived.
    OverlayControlReceived {
        conn: ConnId,
        /// Index into the list of common overlays, not validated.
        index: u8,
        /// Message tag, defined by the overlay.
        tag: u8,
        /// Payload, defined by the overlay.
        data: Vec<u8>,
    },
    /// Next hops of data frames may have changed, or a reachable peer has restarted.
    RoutesChanged,
    /// The answers of [`super::core::Mesh::wants_connection`] have changed, although the routes
    /// have not.
    WantedChanged,
    /// Owners of short IDs have changed.
    ShortIdsChanged,
    /// The short ID of this peer has changed.
    OwnShortIdChanged(ShortId),
    /// Another live peer has the same name, and this peer must choose a new one; contains the
    /// reason. Repeated while the collision lasts.
    NameTaken(String),
    /// A peer was removed from the topology.
    PeerRemoved(PeerName),
}

/// Counters of refused and dropped items since the start.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct MeshCounters {
    /// Entries of topology updates that could not be decoded.
    pub(crate) topology_entries_skipped: u64,
    /// Topology messages that could not be decoded, or were unicasts.
    pub topology_messages_skipped: u64,
    /// Entries of topology updates refused because a limit was reached.
    pub(crate) topology_entries_refused: u64,
    /// Unicasts that could not be forwarded: no route, or no connection to the next hop.
    pub(crate) unicasts_unroutable: u64,
    /// Unicasts and broadcasts that returned to their originator, or would have returned to their
    /// sender.
    pub(crate) loops_cut: u64,
    /// Relayed messages dropped because a queue was full.
    pub(crate) relays_dropped: u64,
    /// Relayed messages dropped by the rate limit.
    pub relays_limited: u64,
    /// Messages that are too long for their channel, or on unknown channels beyond the maximum
    /// number of relayed ones.
    pub(crate) channels_refused: u64,
    /// Messages of this peer above the maximum frame size.
    pub(crate) oversized: u64,
    /// Reconcile messages that could not be decoded.
    pub reconcile_skipped: u64,
    /// Records not requested because too many requests are pending.
    pub(crate) asks_refused: u64,
    /// Relayed unicasts that were not signed by their source, were meant for an earlier process, or
    /// arrived twice.
    pub(crate) unicasts_refused: u64,
}

/// Number and size of messages of one kind.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct MessageCount {
    pub messages: u64,
    /// Size of the payloads.
    pub bytes: u64,
}

impl MessageCount {
    pub(super) fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes as u64;
    }
}

impl MeshCounters {
    /// Returns all counters with their names.
    #[must_use]
    pub fn named(&self) -> [(&'static str, u64); 12] {
        [
            ("topology_entries_skipped", self.topology_entries_skipped),
            ("topology_messages_skipped", self.topology_messages_skipped),
            ("topology_entries_refused", self.topology_entries_refused),
            ("unicasts_unroutable", self.unicasts_unroutable),
            ("loops_cut", self.loops_cut),
            ("relays_dropped", self.relays_dropped),
            ("relays_limited", self.relays_limited),
            ("channels_refused", self.channels_refused),
            ("oversized", self.oversized),
            ("reconcile_skipped", self.reconcile_skipped),
            ("asks_refused", self.asks_refused),
            ("unicasts_refused", self.unicasts_refused),
        ]
    }
}
