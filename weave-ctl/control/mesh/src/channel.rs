//! Interface between gossip channels (IP allocation, DNS) and the mesh.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use weave_types::Now;
use weave_types::name::PeerName;

use super::reconcile::Reconcile;
use super::records::ChannelLimits;
use super::signing::MemberKeys;

/// Data that a channel hands to the mesh for sending. Pending data may be merged with later data
/// before [`Channel::encode`] turns it into bytes (wire.md 4.5). Shared, because the same item is
/// queued for several neighbours.
pub type GossipData = Arc<dyn Any + Send + Sync>;

/// Error of a channel that rejects a neighbour's message. The connection is closed with this text
/// as its reason, as Weave Net does.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RejectedMessage(pub String);

/// Result of handling gossip or a broadcast on a channel: the data to forward to other peers, if
/// any.
pub type Relayed = Result<Option<GossipData>, RejectedMessage>;

/// Name of the channel for messages about paths (wire.md 14.2), which has a relay limit of its own.
pub const PATHS_CHANNEL: &str = "weave-paths";

/// Reasons why a unicast cannot be sent (wire.md 4.6).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnicastError {
    /// No route leads to the destination.
    #[error("unknown relay destination: {0}")]
    NoRoute(PeerName),
    /// The next hop is not connected.
    #[error("unable to find connection to relay peer {0}")]
    NotConnected(PeerName),
}

/// Feature that contains a peer's program and version; Weave Net does not send it.
pub const FEATURE_IMPLEMENTATION: &str = "Implementation";

/// Neighbour whose message is being handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbour {
    pub name: PeerName,
    /// True for Weave Net, which closes a connection over gossip that it cannot merge.
    pub is_weave_net: bool,
}

/// Peers that are reachable now, for decisions that need all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReachablePeers {
    /// Names of all peers in the topology, including this one.
    pub peers: BTreeSet<PeerName>,
    /// Names of the directly connected peers.
    pub neighbours: BTreeSet<PeerName>,
    /// True while the first attempt to connect to a direct peer (one named by the user) or a
    /// remembered peer is pending.
    pub connecting: bool,
    /// True if a peer named by the user was never reached. That peer may belong to a cluster that
    /// this peer cannot see yet.
    pub missing: bool,
    /// True if a remembered peer is unreachable, and has neither left nor been forgotten.
    pub absent: bool,
    /// True if a peer joined very recently. Other peers may not know it yet, and more may be about
    /// to join.
    pub growing: bool,
}

/// Services of the mesh that a channel can use during a call.
pub trait ChannelContext {
    /// Monotonic time.
    fn now(&self) -> Now;
    /// Unix time in seconds.
    fn unix_now(&self) -> i64;
    /// Returns whether the topology contains the peer. This is always true for the local peer.
    fn is_known(&self, peer: PeerName) -> bool;
    /// Returns whether the peer is a neighbour that runs Weave Net.
    fn is_weave_net(&self, _peer: PeerName) -> bool {
        false
    }
    /// Nickname from the topology.
    fn nickname(&self, peer: PeerName) -> Option<String>;
    /// Number of peers named by the user that may still be dialled. IPAM derives its quorum from
    /// this (control.md 1.11).
    fn active_targets(&self) -> usize;
    /// Peers that are reachable now.
    fn membership(&self) -> ReachablePeers;
    /// Neighbour that sent the message being handled; `None` outside of message handling.
    fn neighbour(&self) -> Option<Neighbour> {
        None
    }
    /// Host keys; `None` if this host has none.
    fn keys(&self) -> Option<&dyn MemberKeys> {
        None
    }
    /// Returns the host keys if the cluster is locked, that is, if it accepts only signed records.
    fn locked_keys(&self) -> Option<&dyn MemberKeys> {
        self.keys().filter(|keys| keys.is_locked())
    }
    /// Sends to one peer on this channel. Messages are queued when the current call returns.
    ///
    /// # Errors
    /// Fails if there is no route to the peer, or no connection to the next hop.
    fn unicast(&mut self, to: PeerName, payload: Vec<u8>) -> Result<(), UnicastError>;
    /// Sends to all peers along the local broadcast tree.
    fn broadcast(&mut self, data: GossipData);
    /// Sends to random neighbours, which forward new data in turn.
    fn gossip(&mut self, data: GossipData);
}

/// Named gossip channel (wire.md 4.1). It does no I/O, and gets the time from the
/// [`ChannelContext`].
///
/// Anything that a channel receives may be forged. A channel that stores records should use the
/// version rules and size limits in [`crate::records`], and needs a forgery test in
/// `tests/sim/tests/sim_forged.rs`.
pub trait Channel {
    /// Returns the size limits of the channel.
    fn limits(&self) -> ChannelLimits;
    /// Handles a unicast (tag 5) addressed to this peer. In a cluster that requires host keys,
    /// `from` is authenticated. The sender of a broadcast never is.
    ///
    /// # Errors
    /// Fails if the channel rejects the message, which closes the connection.
    fn on_unicast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Result<(), RejectedMessage>;
    /// Handles a broadcast (tag 6) and returns the data to forward along the tree of its originator
    /// `from`.
    ///
    /// # Errors
    /// Fails if the channel rejects the message, which closes the connection.
    fn on_broadcast(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Relayed;
    /// Handles gossip (tag 4) from a neighbour and returns the new data in it, to forward to random
    /// neighbours.
    ///
    /// # Errors
    /// Fails if the channel rejects the message, which closes the connection.
    fn on_gossip(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> Relayed;
    /// Returns the full state, which is sent every 30 s and to a new neighbour.
    fn full_state(&mut self, out: &mut dyn ChannelContext) -> Option<GossipData>;
    /// Merges two queued items.
    fn merge(&self, old: GossipData, new: GossipData) -> GossipData;
    /// Encodes a queued item when it is sent. `unix_now` is in seconds.
    fn encode(&mut self, unix_now: i64, data: &GossipData) -> Vec<u8>;
    /// Encodes a queued item for one neighbour, for channels whose format depends on the neighbour.
    fn encode_for(&mut self, neighbour: Neighbour, unix_now: i64, data: &GossipData) -> Vec<u8> {
        let _ = neighbour;
        self.encode(unix_now, data)
    }
    /// Returns whether gossip and broadcasts may go to this neighbour now. Called just before
    /// [`Channel::encode_for`].
    fn wants_gossip(&self, neighbour: Neighbour) -> bool {
        let _ = neighbour;
        true
    }
    /// Interface for synchronising single records with peers that support it; `None` if the channel
    /// cannot reconcile now and sends its full state instead.
    fn reconcile(&mut self) -> Option<&mut dyn Reconcile> {
        None
    }
    /// Handles the removal of a peer from the topology (wire.md 4.2.6). `nickname` is the last one
    /// that the topology had for the peer; empty if it had none.
    fn on_peer_removed(&mut self, out: &mut dyn ChannelContext, peer: PeerName, nickname: &str);
}

/// Channels of one peer, by name. Messages on unknown channels are relayed (see
/// `relayed_channels`).
pub trait Channels {
    /// Names of all channels, for periodic gossip.
    fn names(&self) -> Vec<&'static str>;
    /// Returns the channel with this name.
    fn get(&mut self, name: &str) -> Option<&mut dyn Channel>;
}
