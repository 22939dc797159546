//! Progress of a change of the cluster's password.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Comparison of a neighbour's password with this peer's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordMatch {
    Same,
    /// Password that this peer's current one has replaced.
    Previous,
    /// Neither the current nor the previous password.
    Different,
}

impl PasswordMatch {
    /// Returns the text for `weave status connections`, `None` for the same password.
    #[must_use]
    pub fn as_str(self) -> Option<&'static str> {
        match self {
            Self::Same => None,
            Self::Previous => Some("previous"),
            Self::Different => Some("different"),
        }
    }
}

/// Password change in progress on this host or at neighbours. Neighbours are given as `name(nickname)`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct PasswordChange {
    /// Whether this host has a new password and still accepts the previous one.
    pub begun: bool,
    /// Neighbours that still have the previous password.
    pub previous: Vec<String>,
    /// Neighbours with a password that this host does not know.
    pub different: Vec<String>,
}

impl PasswordChange {
    /// Returns whether all neighbours have the password of this host.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.previous.is_empty() && self.different.is_empty()
    }

    /// Returns the remaining steps, one line each.
    #[must_use]
    pub fn steps(&self) -> Vec<String> {
        let previous = self.previous.join(", ");
        let different = self.different.join(", ");
        let mut steps = Vec::new();

        if !self.begun {
            steps.push(format!(
                "These hosts have a new password already: {different}. Run 'weave password change' on this host, too."
            ));
            return steps;
        }

        if !previous.is_empty() {
            steps.push(format!(
                "These hosts still have the previous password: {previous}. Run 'weave password change' there."
            ));
        }
        if !different.is_empty() {
            steps.push(format!(
                "These hosts have a different new password: {different}. Run 'weave password change' again, there or \
                 here, with the right one."
            ));
        }

        if steps.is_empty() {
            steps.push(
                "This host and all its neighbours have the new password. Once every host reports this, run 'weave \
                 password finish' on each."
                    .to_owned(),
            );
        }

        steps
    }

    /// Returns the remaining steps as a text, or a note that no change is in progress.
    #[must_use]
    pub fn text(change: Option<&Self>) -> String {
        match change {
            None => "No password change is in progress.\n".to_owned(),
            Some(change) => change
                .steps()
                .iter()
                .map(|step| format!("{step}\n"))
                .collect(),
        }
    }
}
