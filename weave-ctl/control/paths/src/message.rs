//! JSON messages that weave peers exchange about their paths (wire.md 14.4). They are sent on the
//! connection between the two peers, or as gossip unicasts if there is none.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weave_types::path_table::RelayReason;

use crate::key_exchange::Flight;
use crate::sleeve::Probe;

/// Index and tag of the overlay control message that carries a [`PathMessage`] (wire.md 7.4).
pub(crate) const CONTROL: (u8, u8) = (0, 0x40);
/// Maximum length of a message, in bytes.
const MAX_LEN: usize = 4096;

/// Message to a weave peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathMessage {
    /// Step of the key exchange.
    Flight(Flight),
    /// A probe that tests whether the daemon responds, or the reply to such a probe.
    Probe(Probe),
    /// A step of hole punching, with the sender's candidate addresses.
    Candidates(PunchStep, PunchCandidates),
    /// The end that has dialled the connection needs a TCP stream for frames.
    StreamRequest,
    /// The other end accepts one stream with this ticket.
    StreamTicket(u64),
    /// The sender no longer needs the session, and offers to release it.
    Idle,
    /// The sender has no session, and wants none.
    Released,
}

impl PathMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        weave_types::to_json(self).into_bytes()
    }

    pub(crate) fn decode(data: &[u8]) -> Option<Self> {
        if data.len() > MAX_LEN {
            return None;
        }
        serde_json::from_slice(data).ok()
    }
}

/// Progress of the sender of [`PathMessage::Candidates`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PunchStep {
    /// The sender wants a direct path, and has sent nothing yet.
    Call,
    /// The sender has opened ports in its own NAT routers, using packets whose TTL is too low to
    /// reach the receiver's routers.
    Ready,
    /// The sender sends probes.
    Go,
}

/// The UDP addresses at which a host may be reached, and its kind of NAT.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PunchCandidates {
    /// The host's own addresses, followed by those at which its neighbours see it, best first.
    pub addresses: Vec<SocketAddr>,
    pub nat: Nat,
}

/// The kind of NAT between a host and its neighbours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Nat {
    /// Neighbours see the host at its own addresses.
    None,
    /// Neighbours see the host at another address, with its own port.
    #[serde(rename = "same-port")]
    PortPreserving,
    /// Neighbours see the host at another address and port.
    #[serde(rename = "random-ports")]
    PortChanging,
    /// No neighbour gets the host's UDP packets.
    NoUdp,
    /// The host was launched with `--no-discovery`, and neither sends probes nor tells its
    /// addresses.
    Hidden,
}

impl Nat {
    /// Returns the likely reason why no probe has passed between this host and a peer.
    pub(crate) fn explain(self, theirs: Self) -> RelayReason {
        match (self, theirs) {
            (Self::Hidden, _) => RelayReason::Hidden,
            (_, Self::Hidden) => RelayReason::PeerHidden,
            (Self::NoUdp, _) => RelayReason::NoUdp,
            (_, Self::NoUdp) => RelayReason::PeerNoUdp,
            (Self::PortChanging, Self::PortChanging) => RelayReason::BothChangePorts,
            (Self::PortChanging, _) => RelayReason::ChangesPorts,
            (_, Self::PortChanging) => RelayReason::PeerChangesPorts,
            (Self::None, Self::None) => RelayReason::Filtered,
            _ => RelayReason::FilteredByNat,
        }
    }
}
