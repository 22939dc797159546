//! Connections and indirect peers in the report.

use std::collections::BTreeMap;
use std::net::SocketAddrV6;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weave_types::fallback::Fallback;
use weave_types::path_table::RelayReason;

use super::{ConnectionAttempt, OverlayInUse, RemotePeerStatus, State};

/// Connection of this peer, or an attempt to connect.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Connection {
    /// Address of the remote peer, `ip:port`.
    pub address: String,
    /// Whether this peer opened the connection.
    pub outbound: bool,
    pub state: State,
    /// Human-readable description of the connection, as produced by `Connection::peer_info` or
    /// `Connection::failed_info` (cli.md 4.12).
    pub info: String,
    /// Attributes `name`, `mtu` and `encrypted`; absent for attempts.
    pub attrs: Option<BTreeMap<String, Value>>,
    /// Properties of the neighbour, once it is connected. Weave Net's report has no such field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemotePeerStatus>,
    /// Last error and next retry, after a failed attempt. Weave Net's report has no such field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<ConnectionAttempt>,
}

impl Connection {
    /// Returns the description of a pending or established connection. `encrypted` is `None`
    /// without a password; `overlay` is `fastdp`, `sleeve` or `none`; `peer` is `NAME(NICK)`.
    #[must_use]
    pub fn peer_info(encrypted: Option<bool>, overlay: &str, peer: &str) -> String {
        let encryption = match encrypted {
            None => "",
            Some(true) => "encrypted   ",
            Some(false) => "unencrypted ",
        };
        format!("{encryption}{overlay:<6} {peer}")
    }

    /// Returns the value of an attribute, if it is present and a string.
    #[must_use]
    pub fn attr(&self, name: &str) -> Option<&str> {
        self.attrs.as_ref()?.get(name)?.as_str()
    }

    /// Returns the name of the overlay in use.
    #[must_use]
    pub fn overlay(&self) -> Option<&str> {
        self.attr("name")
    }

    /// Returns whether sleeve is in use, or is the only overlay that is tried.
    #[must_use]
    pub fn is_on_sleeve(&self) -> bool {
        self.overlay() == Some(OverlayInUse::Sleeve.as_str())
    }

    /// Returns whether the peer's address is an IPv6 address.
    #[must_use]
    pub fn is_over_ipv6(&self) -> bool {
        self.address.parse::<SocketAddrV6>().is_ok()
    }

    /// Returns whether the frames of containers are encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.attrs
            .as_ref()
            .is_some_and(|attrs| attrs.contains_key("encrypted"))
    }

    /// Returns whether frames skip this host's network stack.
    #[must_use]
    pub fn bypasses_stack(&self) -> bool {
        self.attr(Transport::ATTRIBUTE) == Some(Transport::Bypass.as_str())
    }

    /// Returns the description of a failed attempt; `retry` is `None` if no further attempt
    /// follows.
    #[must_use]
    pub fn failed_info(error: &str, retry: Option<std::time::SystemTime>) -> String {
        let retry = retry.map_or_else(|| "never".to_owned(), weave_types::calendar::with_zone);
        format!("{error}, retry: {retry}")
    }
}

/// How frames on the fast path leave this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// Frames bypass the network stack.
    Bypass,
    /// Frames pass through the network stack.
    Stack,
}

impl Transport {
    /// Key in [`Connection::attrs`].
    pub const ATTRIBUTE: &str = "transport";

    /// Returns the value of the attribute.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bypass => "bypass",
            Self::Stack => "stack",
        }
    }
}

/// Peer to which this host has a route, but no TCP connection.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct IndirectPeer {
    pub name: String,
    pub nick_name: String,
    /// Whether the hosts have a mesh connection over UDP.
    pub is_connected: bool,
    /// Host that relays the frames, or `None` if the path is direct or no path works.
    pub relay: Option<Relay>,
    /// Address of the direct path; `None` while frames are relayed, or no path works.
    pub address: Option<std::net::SocketAddr>,
    /// Reason why frames are relayed.
    pub reason: Option<RelayReason>,
    /// Whether the direct path uses the fast path.
    pub is_fast: bool,
    /// Reason why the fast path is not in use.
    pub fallback: Option<Fallback>,
    /// Reason why no overlay works any more.
    pub failure: Option<String>,
    /// Whether frames pass only while the daemon runs.
    pub needs_daemon: bool,
    /// Shortest recent round trip on the selected path, in microseconds.
    pub round_trip_micros: Option<u64>,
    /// Whether frames are encrypted with a key that no relay has.
    pub is_end_to_end: bool,
    /// Size of the largest inner packet, in bytes. Only known once the hosts share an end-to-end
    /// key.
    #[serde(rename = "MTU")]
    pub mtu: Option<u32>,
}

impl IndirectPeer {
    /// Returns a human-readable reason why frames don't take a direct fast path.
    #[must_use]
    pub fn explanation(&self) -> Option<String> {
        match (&self.failure, self.reason) {
            (Some(why), _) => Some(format!("no overlay works: {why}")),
            (None, Some(reason)) => Some(reason.to_string()),
            (None, None) if self.is_fast => None,
            (None, None) => self.fallback.as_ref().map(ToString::to_string),
        }
    }
}

/// Host that passes on the frames for a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Relay {
    pub name: String,
    pub nick_name: String,
}
