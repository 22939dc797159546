//! The network paths to a peer, as the report shows them. The serialised codes are a stable API.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::name::PeerName;

/// Transport that carries frames to a peer. If two transports share a route, the one that is listed
/// first here is preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathTransport {
    /// VXLAN with stack bypass.
    Bypass,
    /// VXLAN through the host's stack.
    Vxlan,
    /// VXLAN in ESP, as IP protocol 50.
    Esp,
    /// VXLAN in ESP, with NAT-T.
    NatT,
    /// Sleeve in UDP.
    Sleeve,
    /// Sleeve in a TCP stream.
    SleeveInTcp,
    /// Sleeve through another host.
    Relay,
}

impl PathTransport {
    /// Returns the code, as in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bypass => "bypass",
            Self::Vxlan => "vxlan",
            Self::Esp => "esp",
            Self::NatT => "nat-t",
            Self::Sleeve => "sleeve",
            Self::SleeveInTcp => "sleeve-in-tcp",
            Self::Relay => "relay",
        }
    }
}

/// Health of a path, according to its probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathHealth {
    /// The probes have no result yet.
    Validating,
    Working,
    /// The path has never answered probes, although the peer answers on another path.
    Blocked,
    /// The path has stopped answering probes, although the peer still answers on another path.
    Failed,
}

impl PathHealth {
    /// Returns the code, as in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Validating => "validating",
            Self::Working => "working",
            Self::Blocked => "blocked",
            Self::Failed => "failed",
        }
    }
}

/// One row of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathEntry {
    pub transport: PathTransport,
    /// Address of the peer, or `None` if the path is relayed. Native ESP ignores the port.
    pub address: Option<SocketAddr>,
    pub relay: Option<PeerName>,
    pub health: PathHealth,
    /// Whether frames take this path.
    pub is_selected: bool,
    /// Shortest recent round trip between the daemons.
    pub round_trip: Option<Duration>,
    /// Share of the recent probes that were lost, in per cent.
    pub loss_percent: u8,
    /// Largest inner packet that has arrived, in bytes.
    pub mtu: Option<u16>,
}

/// Reason why the frames for a peer go through another host.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "kebab-case")]
pub enum RelayReason {
    #[error("a direct path without a connection needs a password or host keys")]
    NotEncrypted,
    #[error("some host runs Weave Net or has no sleeve, so relays decrypt the frames")]
    NotEndToEnd,
    #[error("the peer has not agreed on a key yet, and nothing is sent")]
    NoSession,
    #[error("no traffic; the first packet starts hole punching")]
    Idle,
    #[error("hole punching is in progress")]
    Punching,
    #[error("the direct path is slower, or loses more packets")]
    DirectIsWorse,
    #[error("this host was launched with --no-discovery")]
    Hidden,
    #[error("the peer was launched with --no-discovery")]
    PeerHidden,
    #[error("UDP is blocked between this host and all its neighbours")]
    NoUdp,
    #[error("UDP is blocked between the peer and all its neighbours")]
    PeerNoUdp,
    #[error("both hosts are behind port-changing NAT")]
    BothChangePorts,
    #[error("this host is behind port-changing NAT, and the peer's side filters")]
    ChangesPorts,
    #[error("the peer is behind port-changing NAT, and this host's side filters")]
    PeerChangesPorts,
    #[error("no UDP passes between the hosts")]
    Filtered,
    #[error("no UDP passes the NAT between the hosts")]
    FilteredByNat,
}
