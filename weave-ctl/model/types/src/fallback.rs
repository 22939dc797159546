//! Reasons why the traffic to a peer does not take the fast path. The report has their codes, which
//! are stable.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Reason why heartbeats do not validate a path.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "kebab-case")]
pub enum HeartbeatProblem {
    #[error("no heartbeat acknowledged yet")]
    Unacknowledged,
    #[error("no heartbeats arrive any more")]
    Ceased,
    /// A Weave Net peer, which sends heartbeats less often, has stopped sending them.
    #[error("no heartbeat received for 60 s")]
    TimedOut,
}

/// Reason for a fallback to sleeve. MTUs are in bytes.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(
    tag = "Code",
    rename_all = "kebab-case",
    rename_all_fields = "PascalCase"
)]
pub enum Fallback {
    #[error("--no-fastdp")]
    Disabled,
    #[error("this host has no fast path: see weave status")]
    Unavailable,
    #[error("the peer does not offer fastdp")]
    NotOffered,
    #[error("fastdp cannot use link-local addresses")]
    LinkLocal,
    #[error("fastdp cannot encrypt: {error}")]
    CannotEncrypt { error: String },
    #[error("Open vSwitch cannot check addresses, which host keys require")]
    CannotCheckAddresses,
    #[error("the fast path's route is slower, or loses more packets")]
    Outranked,
    #[error("the fast path carries packets of {mtu} bytes only, and sleeve longer ones")]
    TooNarrow { mtu: u32 },
    #[error("frames go through a relay: {reason}")]
    Relayed {
        reason: crate::path_table::RelayReason,
    },
    #[error("the peer has sent no keys for ESP")]
    AwaitingKeys,
    #[error("the peer has no short ID")]
    NoShortId,
    #[error("{error}")]
    NoRoute { error: String },
    #[error("cannot send heartbeats to {address}: {error}")]
    SendFailed { address: IpAddr, error: String },
    #[error("{heartbeats}")]
    VxlanBlocked { heartbeats: HeartbeatProblem },
    #[error("{heartbeats}; ESP (IP protocol 50) does not pass{}", if *.tries_udp { ", and is about to switch to NAT-T" } else { "" })]
    NativeEspBlocked {
        heartbeats: HeartbeatProblem,
        tries_udp: bool,
    },
    #[error(
        "{heartbeats}; neither native ESP nor NAT-T gets through, or a host's own firewall drops outgoing VXLAN"
    )]
    EspBlocked { heartbeats: HeartbeatProblem },
    #[error("UDP does not reach the peer, so frames go over TCP")]
    UdpBlocked,
    #[error("the path to {address} cannot carry an overlay MTU of {mtu}")]
    MtuTooLarge { address: IpAddr, mtu: u32 },
    #[error("{symptom}; the path's MTU is being measured")]
    MeasuringMtu { symptom: Box<Self> },
    #[error("{symptom}; the path's MTU of {mtu} is less than Weave Net 2 needs")]
    MtuBelowWeaveNet { symptom: Box<Self>, mtu: u32 },
    #[error("{symptom}; the path carries packets of {mtu} bytes only")]
    MtuLimited { symptom: Box<Self>, mtu: u32 },
    /// A code from a later version of weave, which this version doesn't know.
    #[error("reason unknown")]
    #[serde(other)]
    Unknown,
}

impl Fallback {
    /// Returns the underlying reason, stripped of any added information about the path's MTU.
    #[must_use]
    pub fn symptom(&self) -> &Self {
        match self {
            Self::MeasuringMtu { symptom }
            | Self::MtuBelowWeaveNet { symptom, .. }
            | Self::MtuLimited { symptom, .. } => symptom,
            _ => self,
        }
    }

    /// Returns whether the fast path has simply not answered yet, which is normal for a new
    /// connection.
    #[must_use]
    pub fn is_initial(&self) -> bool {
        match self.symptom() {
            Self::AwaitingKeys => true,
            Self::VxlanBlocked { heartbeats }
            | Self::NativeEspBlocked { heartbeats, .. }
            | Self::EspBlocked { heartbeats } => *heartbeats == HeartbeatProblem::Unacknowledged,
            _ => false,
        }
    }
}
