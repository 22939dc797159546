//! State of a connection to another peer, which the mesh determines and the report shows.

use std::fmt;

use serde::{Deserialize, Serialize};

/// State of a connection or an attempt, as shown by `status connections`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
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
