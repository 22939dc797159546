//! State of a connection to another peer, which the mesh determines and the report shows.

use std::fmt;

use serde::{Deserialize, Serialize};

/// State of a connection or an attempt, as shown by `status connections`.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ConnectionState {
    /// Data can flow.
    Established,
    /// The overlay has not received an acknowledgement of its heartbeat yet.
    Pending,
    /// A further attempt after a failure is running.
    Retrying,
    /// The latest attempt has failed; the next one is scheduled.
    Failed,
    /// The first attempt is running.
    #[default]
    Connecting,
}

impl ConnectionState {
    /// All states, in the order of the summary in `status`.
    pub const ALL: [Self; 5] = [
        Self::Established,
        Self::Pending,
        Self::Retrying,
        Self::Failed,
        Self::Connecting,
    ];

    /// Returns the text shown by `status connections`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Established => "established",
            Self::Pending => "pending",
            Self::Retrying => "retrying",
            Self::Failed => "failed",
            Self::Connecting => "connecting",
        }
    }
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Stable code of a [`ConnectionError`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorKind {
    /// Nothing listens on the TCP port, or a firewall rejects the connection.
    Refused,
    /// The TCP connection timed out, or has no route.
    Unreachable,
    /// The address belongs to this peer.
    Ourself,
    /// Another live peer has the name of one end.
    NameCollision,
    /// The two peers have another connection.
    Duplicate,
    /// This host has reached `conn-limit`.
    Limit,
    NoCommonOverlay,
    /// Only this host has a password.
    PeerHasNoPassword,
    /// Only the peer has a password.
    PeerNeedsPassword,
    WrongPassword,
    /// The dialled host has no password, and nobody has named the other one's public address to it.
    Stranger,
    /// The peer speaks another version of weave's extensions.
    IncompatibleVersion,
    /// Any other reason, or a code of a later version.
    #[default]
    #[serde(other)]
    Other,
}

/// Reason why a connection has ended, or was never made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConnectionError {
    pub kind: ErrorKind,
    /// Text for display only. It keeps Weave Net's wording, because scripts parse it (wire.md 2.7).
    message: String,
}

impl ConnectionError {
    /// Creates an error. Code should branch on `kind`, and only ever display `message`.
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
        }
    }

    /// Creates an error of the kind `Other`, for failures that have no specific advice.
    pub fn other(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Other, message)
    }
}
