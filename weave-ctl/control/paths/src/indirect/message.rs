//! Messages between indirect peers (wire.md 14.2, 14.4). They travel as gossip unicasts, in JSON.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weave_membership::roster::Hex;

/// Public X25519 key, made for one session.
pub(crate) type Public = Hex<32>;

/// Message to an indirect peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Message {
    /// Proposes a session.
    Offer(SessionParams),
    /// Accepts the offer with this key. The sender can decrypt.
    Answer(Public, SessionParams),
    /// Confirms the answer with this key. The sender can decrypt.
    Confirm(Public),
    /// Step towards a direct path.
    Candidates(PunchStep, Candidates),
}

/// One end's part of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionParams {
    pub key: Public,
    /// UID of the daemon. Its session is of no use once the topology has another.
    pub uid: u64,
    /// Whether the processor has instructions for AES.
    pub aes: bool,
    /// Overlay MTU, in bytes.
    pub mtu: u16,
}

/// Progress of the sender of [`Message::Candidates`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PunchStep {
    /// The sender has traffic, and has sent nothing yet.
    Call,
    /// The sender has opened its routers with packets that do not reach the receiver's.
    Ready,
    /// The sender sends probes.
    Go,
}

/// The UDP addresses at which a host may be reached, and its kind of NAT.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidates {
    /// Its own addresses, then those at which its neighbours see it; the best first.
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
    /// The host was launched with `--no-discovery`, and neither sends probes nor tells its addresses.
    Hidden,
}

impl Nat {
    /// Returns the likely reason why no probe has passed between this host and a peer.
    pub(crate) fn explain(self, theirs: Self) -> &'static str {
        match (self, theirs) {
            (Self::Hidden, _) => "this host was launched with --no-discovery",
            (_, Self::Hidden) => "the peer was launched with --no-discovery",
            (Self::NoUdp, _) => "UDP is blocked between this host and all its neighbours",
            (_, Self::NoUdp) => "UDP is blocked between the peer and all its neighbours",
            (Self::PortChanging, Self::PortChanging) => "both hosts are behind port-changing NAT",
            (Self::PortChanging, _) => "this host is behind port-changing NAT, and the peer's side filters",
            (_, Self::PortChanging) => "the peer is behind port-changing NAT, and this host's side filters",
            (Self::None, Self::None) => "no UDP passes between the hosts",
            _ => "no UDP passes the NAT between the hosts",
        }
    }
}
