//! Where a project's sources come from.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    Repository {
        /// `None` in a shallow clone.
        first_commit: Option<String>,
        subdirectory: PathBuf,
    },
    Directory {
        machine: String,
        path: PathBuf,
    },
}

impl Origin {
    /// Returns whether two origins are the same sources; `None` if that can't be told.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> Option<bool> {
        match (self, other) {
            (
                Self::Repository {
                    first_commit,
                    subdirectory,
                },
                Self::Repository {
                    first_commit: other_commit,
                    subdirectory: other_subdirectory,
                },
            ) => {
                if subdirectory != other_subdirectory {
                    return Some(false);
                }
                Some(first_commit.as_ref()? == other_commit.as_ref()?)
            }
            (
                Self::Directory { machine, path },
                Self::Directory {
                    machine: other_machine,
                    path: other_path,
                },
            ) => (machine == other_machine).then(|| path == other_path),
            _ => None,
        }
    }

    #[must_use]
    pub fn is_repository(&self) -> bool {
        matches!(self, Self::Repository { .. })
    }
}

/// Commit that was checked out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    pub id: String,
    /// Time of the commit, in seconds since 1970.
    pub time: i64,
    /// Whether tracked files were edited.
    pub has_edits: bool,
}

impl Commit {
    /// Returns the start of the ID, by which people know a commit.
    #[must_use]
    pub fn short_id(&self) -> &str {
        self.id.get(..7).unwrap_or(&self.id)
    }
}

impl std::fmt::Display for Commit {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let edits = if self.has_edits { " with edits" } else { "" };

        write!(formatter, "{}{edits}", self.short_id())
    }
}
