//! Requests of `weave policy` to the daemon: the JSON bodies of `POST /policy` (control.md 6.5).

use serde::{Deserialize, Serialize};

use crate::workload::Port;

/// File with documents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Name for error messages.
    pub name: String,
    pub text: String,
}

/// Request of a `weave policy` command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Request {
    Apply {
        files: Vec<File>,
        audit: bool,
    },
    /// Deletes the documents that are in the files, and those with the names `[KIND/][NAMESPACE/]NAME`.
    Delete {
        files: Vec<File>,
        names: Vec<String>,
    },
    List,
    Show {
        container: String,
    },
    Check {
        from: String,
        to: String,
        port: Port,
    },
    /// Asks for the denials since the reply with this cursor; without one, only for a cursor.
    Watch {
        cursor: Option<u64>,
    },
}

/// Answer to a [`Request`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    /// Lines for standard output.
    pub text: String,
    pub warnings: Vec<String>,
    /// For [`Request::Check`]: whether the connection is denied.
    pub denied: bool,
    /// For [`Request::Check`]: the verdict of each end, in the order in which packets meet them.
    pub sides: Vec<Side>,
    /// For [`Request::Watch`]: the cursor of the next request.
    pub cursor: u64,
}

/// Verdict of one end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Side {
    /// Whether this is the end that connects.
    pub is_egress: bool,
    /// Whether the end is a known container. No policy applies to others.
    pub is_container: bool,
    pub denied: bool,
    /// The end and the deciding rule, for people.
    pub summary: String,
    /// Rule that almost allows the connection, for people.
    pub near_miss: Option<String>,
}

impl From<String> for Reply {
    fn from(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }
}
