//! Sections of the status report that describe the host's health: the daemon's process, its
//! neighbours, repairs, dropped packets and address conflicts. `weave doctor` derives its findings
//! from them. Weave Net's report has none of these sections, and empty ones are omitted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_types::connection::ErrorKind;
use weave_types::fallback::Fallback;
use weave_types::units;

use crate::traffic::Traffic;
use crate::v1::restore::RestoreProgress;

/// State of the daemon's process.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProcessStatus {
    /// Process ID.
    #[serde(rename = "PID")]
    pub pid: u32,
    /// Time since the start, in seconds.
    pub uptime_seconds: u64,
    /// Number of consecutive unexpected exits of the daemon before this start.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u32,
    /// Directory of the persistent data.
    pub data_dir: String,
    /// Reason why nothing can be saved, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved: Option<String>,
    /// Whether the host has lost its saved data, and is waiting for a peer to tell it how the
    /// address range is divided.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_data_lost: bool,
    /// What the host is waiting for, while it is paused after a restore from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreProgress>,
    /// Number of open file descriptors.
    pub open_files: u64,
    /// Maximum number of open file descriptors.
    pub open_files_limit: u64,
    /// Maximum number of connections in the mesh, or 0 for no limit.
    pub connection_limit: u64,
    /// Operations that currently fail on this host, or features that are missing. The daemon keeps
    /// retrying them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

impl ProcessStatus {
    /// Returns a text with the reason why nothing can be saved; `None` while the disk works.
    #[must_use]
    pub fn disk_failure(&self) -> Option<String> {
        Some(format!("nothing can be saved: {}", self.unsaved.as_ref()?))
    }

    /// Returns a text with the number and the time of restarts.
    #[must_use]
    pub fn restarted(&self) -> String {
        let times = match self.restarts {
            1 => "once".to_owned(),
            times => format!("{times} times"),
        };
        let ago = units::duration(self.uptime_seconds);
        format!("{times} after the daemon had ended unexpectedly, last {ago} ago")
    }
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Properties of a neighbour and of the path to it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RemotePeerStatus {
    /// Name of the peer.
    pub name: String,
    /// Nickname of the peer.
    pub nick_name: String,
    /// Program and version; `None` for Weave Net, which does not send them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub implementation: Option<String>,
    /// MTU of the neighbour's overlay in bytes, if known.
    #[serde(rename = "MTU", default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// MTU of the path to the neighbour, in bytes of an underlay packet.
    #[serde(rename = "PathMTU", default, skip_serializing_if = "Option::is_none")]
    pub path_mtu: Option<u32>,
    /// Prefix of the IPv6 addresses of the neighbour's containers; `None` for IPv4 only.
    #[serde(
        rename = "IPv6Prefix",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub ipv6_prefix: Option<String>,
    /// Overlay in use.
    pub overlay: OverlayInUse,
    /// Time since the last change of the overlay, in seconds.
    pub overlay_seconds: u64,
    /// Whether sleeve's frames go over TCP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_over_tcp: bool,
    /// Whether frames pass only while the daemon runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_daemon: bool,
    /// Reason why the fast path is not in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<Fallback>,
    /// Reason why no overlay works any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Host that relays the frames, if they don't go directly even though there is a connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<crate::Relay>,
    /// Address to which frames are sent, if it has a different IP address than the control
    /// connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_address: Option<std::net::SocketAddr>,
    /// Shortest recent round-trip time, in microseconds. It is measured on the TCP connection, or
    /// with probes if frames take a different route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_micros: Option<u64>,
    /// Traffic to and from the neighbour, by overlay.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub traffic: BTreeMap<String, Traffic>,
}

/// Repairs of devices, addresses, routes, rules and programs after changes by other programs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Repairs {
    /// Number of repairs since the start, by kind of object.
    pub counts: BTreeMap<String, u64>,
    /// Description of the latest repair.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub latest: String,
    /// Time since the latest repair, in seconds.
    pub seconds_ago: u64,
    /// Objects that cannot be repaired, with the reason. The daemon keeps trying.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// Overlay that carries the frames to a neighbour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OverlayInUse {
    /// The fast path, in the kernel.
    Fastdp,
    /// Sleeve, in userspace.
    Sleeve,
    /// No overlay works.
    #[default]
    None,
}

impl OverlayInUse {
    /// Returns the name, as in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Fastdp => "fastdp",
            Self::Sleeve => "sleeve",
            Self::None => "none",
        }
    }
}

/// Packets that an overlay keeps dropping for one reason.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RisingDrops {
    /// `fastdp` or `sleeve`.
    pub overlay: String,
    /// Name of the counter, without `drop_`.
    pub reason: String,
    /// Number of packets in the last minute.
    pub packets: u64,
}

/// Address that a host may not use, as it is neither in its part of the allocation range nor
/// granted to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UnallowedAddress {
    /// Peer name of the host.
    pub host: String,
    /// Source address of a packet from that host, or destination address of a packet to it.
    pub address: std::net::IpAddr,
    /// Peer name of the host that owns the address.
    pub owner: Option<String>,
    /// Whether the address is the gateway of a named network. No grant can allow the use of a
    /// gateway.
    #[serde(default)]
    pub is_gateway: bool,
    pub seconds_ago: u64,
}

/// Problem with a container or network that the user should know about. Unless a variant says
/// otherwise, its string is a human-readable description.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Notice {
    /// A service, name or exposed subnet was lost with the saved data.
    Lost(String),
    /// A running Docker container cannot be attached.
    NotAttached(String),
    /// The daemon has removed a container's interface, as its network or address is in conflict.
    #[serde(rename_all = "PascalCase")]
    Disconnected {
        name: String,
        /// Name of Docker's network.
        network: String,
        reason: String,
    },
    /// The container with this name has the label `weave.egress`, but is on no weave network.
    SandboxCutOff(String),
    /// A container with the label `weave.egress` was stopped, because weave cannot confine it.
    #[serde(rename_all = "PascalCase")]
    SandboxStopped {
        name: String,
        /// The obstacle, and what to change.
        advice: String,
    },
    /// The container with this name had policy rules, and has lost its last weave interface.
    CutOff(String),
    /// The container with this name is on one of Docker's weave networks, but has no interface
    /// there.
    InterfaceLost(String),
    /// Some containers are running without a feature that weave failed to provide.
    #[serde(rename_all = "PascalCase")]
    Degraded {
        /// Names of the containers.
        containers: Vec<String>,
        /// What happens without the feature.
        effect: String,
        /// Why the feature is missing.
        reason: String,
        /// What the user can do.
        advice: String,
    },
    /// Docker's network `weave` is missing, or doesn't match the configuration.
    DockerNetwork(String),
    /// A Docker network other than `weave` is faulty, and must be recreated.
    FaultyNetwork(String),
    /// Some of Docker's local bridge networks have the same names as weave's named networks.
    LocalBridges(String),
    /// A subnet overlaps the default subnet.
    NotIsolated(String),
    /// A network that Docker marks as internal is part of weave's default network, so it isn't
    /// isolated.
    NotInternal(String),
    /// The Docker API proxy did not attach a container, because it is on one of Docker's own
    /// networks.
    PassedOver(String),
    /// Weave's own firewall rules drop the packets of a sender that may be a peer.
    PeerDropped(String),
    /// WeaveDNS has recently ignored a member's name, because this outside name exists.
    NameWithheld(String),
    /// The engine no longer describes the image of the container with this name.
    ImageUnknown(String),
}

/// State of an attempt to connect.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConnectionAttempt {
    /// Error of the latest failed attempt.
    pub error: String,
    /// Stable code of that error.
    #[serde(default)]
    pub code: ErrorKind,
    /// Name of the peer that last listened at the address, if this host remembers one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Seconds until the next attempt. `None` if an attempt is running or, in state `failed`, if
    /// none will follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_seconds: Option<u64>,
}

/// Peer that uses the name of this peer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PeerNameCollision {
    /// Name used by both peers.
    pub name: String,
    /// Nickname of the other peer.
    pub nick_name: String,
    /// Address of the other peer, `ip:port`.
    pub address: String,
    /// Time since the last contact, in seconds.
    pub seconds_ago: u64,
    /// Human-readable description of what the daemon is doing about the collision.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub outcome: String,
    /// Whether one of the two hosts will rename itself automatically.
    #[serde(default)]
    pub resolves_itself: bool,
}

/// Neighbour whose address ring cannot be merged with this peer's.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct IpamConflict {
    /// Name of the neighbour.
    pub peer: String,
    /// Nickname of the neighbour.
    pub nickname: String,
    /// Reason, in the words of Weave Net (control.md 1.7, 1.8).
    pub text: String,
    /// Human-readable advice on how to resolve the conflict.
    pub remedy: String,
    /// Whether the allocation ranges differ, which adopting a ring cannot resolve.
    #[serde(default)]
    pub ranges_differ: bool,
    /// Duration of the conflict, in seconds.
    pub since_seconds: u64,
}

/// Address in use on this host and on another one: another peer took over its range, or both hosts
/// allocated it while they were disconnected.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LostAddress {
    /// ID of the container on this host.
    pub ident: String,
    pub address: String,
    /// Name of the peer that owns the address.
    pub peer: String,
    /// Nickname of the peer that owns the address.
    pub nickname: String,
    /// Shortened ID of the container on the other host; empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub their_ident: String,
    /// Whether the container is kept disconnected, so that it doesn't use the address. Only
    /// ephemeral hosts and Kubernetes nodes do this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disconnected: bool,
    /// Time since the detection, in seconds.
    pub since_seconds: u64,
}

/// Clock offset of a neighbour.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClockSkew {
    /// Name of the neighbour.
    pub peer: String,
    /// Nickname of the neighbour.
    pub nickname: String,
    /// Offset from this host's clock, in seconds; positive if the neighbour's clock is ahead.
    pub seconds: i64,
}
