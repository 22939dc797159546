//! Confirmation that returns a host to service after it was restored from a backup (control.md
//! 8.8).

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Access, Done, Route};
use crate::operation;

/// Puts a restored host back into service. The caller vouches that no host which it trusts was revoked since the backup.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmRestore {
    /// Whether to go on although hosts have not answered. Their addresses may then be given out twice.
    #[serde(default)]
    pub force: bool,
}
operation!(ConfirmRestore => Done, Route::post("/v1/restore/confirm", Access::Operator));

/// Progress of a host that is paused after a restore. `Display` says what the host is waiting for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RestoreProgress {
    /// Nicknames of the hosts that agree with this one on the members and on its addresses.
    pub answered: Vec<String>,
    /// Nicknames of the hosts that have not answered yet.
    pub awaited: Vec<String>,
}

impl RestoreProgress {
    /// Returns whether confirming the restore requires `--force`, because some host may have taken over
    /// this host's addresses. That may be a known host that hasn't answered or, if no host has
    /// answered, one that joined after the backup.
    #[must_use]
    pub fn needs_force(&self) -> bool {
        !self.awaited.is_empty() || self.answered.is_empty()
    }

    /// Returns what the user can do to return the host to service.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        if !self.awaited.is_empty() {
            "start those hosts. If this host has a new address, run 'weave connect NEW-ADDRESS' on them. Only if they are gone \
             for good, repeat all revocations since the backup, and run 'weave restore --confirm --force'"
        } else if self.answered.is_empty() {
            "if hosts have joined since the backup, run 'weave connect ADDRESS' with the address of one. If this is the only \
             host, run 'weave restore --confirm --force'"
        } else {
            "check 'weave hosts', repeat any revocation, grant or password change that is missing, and run 'weave restore --confirm'"
        }
    }
}

impl fmt::Display for RestoreProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this host was restored from a backup, and is on hold ")?;
        if self.awaited.is_empty() {
            f.write_str("because too few other hosts can tell it what has changed since")
        } else {
            write!(f, "until these hosts answer: {}", self.awaited.join(", "))
        }
    }
}
