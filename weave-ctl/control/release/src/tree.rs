//! Files as they travel: addressed by their content, so that a server is sent only what it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::text::quoted;

/// Number of paths that a message names.
const LISTED_PATHS: usize = 8;
const GROUP_WRITE: u32 = 0o020;

/// SHA-256 of a file's content, or of a [`Tree`] in JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContentHash(String);

impl ContentHash {
    #[must_use]
    pub fn of(content: &[u8]) -> Self {
        Self::from(Sha256::new_with_prefix(content))
    }

    /// Returns the hash that stands for a symbolic link.
    #[must_use]
    pub fn of_link(target: &Path) -> Self {
        Self::of(&[b"link to ", target.as_os_str().as_encoded_bytes()].concat())
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<Sha256> for ContentHash {
    fn from(hasher: Sha256) -> Self {
        Self(HEXLOWER.encode(&hasher.finalize()))
    }
}

/// A file, or a directory with all that it contains. The root has the empty path, and a directory
/// precedes its entries.
pub type Tree = BTreeMap<PathBuf, TreeEntry>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TreeEntry {
    File { access: Access, hash: ContentHash },
    Directory { access: Access },
    Link { target: PathBuf },
}

impl TreeEntry {
    /// Returns the hash of a file's content.
    #[must_use]
    pub fn file_hash(&self) -> Option<&ContentHash> {
        match self {
            Self::File { hash, .. } => Some(hash),
            Self::Directory { .. } | Self::Link { .. } => None,
        }
    }

    /// Returns the hash of a file or a link.
    #[must_use]
    pub fn content_hash(&self) -> Option<ContentHash> {
        match self {
            Self::File { hash, .. } => Some(hash.clone()),
            Self::Link { target } => Some(ContentHash::of_link(target)),
            Self::Directory { .. } => None,
        }
    }

    #[must_use]
    pub fn access(&self) -> Option<Access> {
        match self {
            Self::File { access, .. } | Self::Directory { access } => Some(*access),
            Self::Link { .. } => None,
        }
    }
}

/// Who may use a file or a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub mode: u32,
    /// IDs of the user and the group; `None` if they make no difference to a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<(u32, u32)>,
}

impl Access {
    /// As Docker creates a directory for a mount.
    pub const DIRECTORY: Self = Self {
        mode: 0o755,
        owner: None,
    };
    pub const FILE: Self = Self {
        mode: 0o644,
        owner: None,
    };

    /// Returns whether everybody may read and execute what the owner may.
    #[must_use]
    pub fn is_public(self) -> bool {
        (self.mode >> 6) & 0o5 & !self.mode == 0
    }

    /// Returns the access that an entry would have in any clone. `checkout` is the access of the
    /// Compose file, which shows the umask and the user that the clone was made with.
    #[must_use]
    pub fn in_any_clone(self, checkout: Self) -> Self {
        let plain = checkout.mode & 0o666;
        let executable = plain | (plain & 0o444) >> 2;

        let mode = match self.mode & 0o1777 {
            mode if mode == plain => Self::FILE.mode,
            mode if mode == executable => Self::DIRECTORY.mode,
            _ => self.mode & !GROUP_WRITE,
        };
        let owner = self
            .owner
            .filter(|owner| checkout.owner.is_some_and(|usual| usual != *owner));
        Self { mode, owner }
    }
}

/// Returns whether two trees differ only in the umask and the user of their checkouts.
#[must_use]
pub fn is_same_in_any_clone(one: (&Tree, Access), other: (&Tree, Access)) -> bool {
    let has_same_access = |mine: Access, theirs: Access| {
        let (my_usual, their_usual) = (mine.in_any_clone(one.1), theirs.in_any_clone(other.1));
        let is_hidden = mine.is_public() != theirs.is_public() && one.1.mode == other.1.mode;

        (mine.mode == theirs.mode || (my_usual.mode == their_usual.mode && !is_hidden))
            && (mine.owner == theirs.owner || my_usual.owner == their_usual.owner)
    };

    one.0.len() == other.0.len()
        && one
            .0
            .iter()
            .zip(other.0)
            .all(|((my_path, mine), (their_path, theirs))| {
                let accesses = mine.access().zip(theirs.access());

                my_path == their_path
                    && mine.content_hash() == theirs.content_hash()
                    && accesses.is_none_or(|(mine, theirs)| has_same_access(mine, theirs))
            })
}

/// Replaces the access of each file and directory.
pub fn change_access(tree: &mut Tree, change: impl Fn(Access) -> Access) {
    for entry in tree.values_mut() {
        if let TreeEntry::File { access, .. } | TreeEntry::Directory { access } = entry {
            *access = change(*access);
        }
    }
}

/// Joins two paths, and resolves `.` and `..` as Compose does: without regard to links.
pub fn resolve(base: &Path, path: impl AsRef<Path>) -> PathBuf {
    use std::path::Component::{CurDir, Normal, ParentDir, RootDir};

    let mut resolved = PathBuf::new();
    for component in base.join(path).components() {
        match (component, resolved.components().next_back()) {
            (CurDir, _) | (ParentDir, Some(RootDir)) => {}
            (ParentDir, Some(Normal(_))) => drop(resolved.pop()),
            _ => resolved.push(component),
        }
    }

    resolved
}

/// Returns whether a path is `outer` or lies in it. Both are relative to the project's directory.
#[must_use]
pub fn is_within(path: &Path, outer: &Path) -> bool {
    path.strip_prefix(outer)
        .is_ok_and(|rest| !rest.starts_with(".."))
}

/// Returns a path of a share relative to the project's directory; `None` if it is the server's.
#[must_use]
pub fn in_project(path: &str) -> Option<PathBuf> {
    (!path.starts_with(['/', '~'])).then(|| resolve(Path::new(""), path))
}

/// Spells a path relative to the project's directory as in a Compose file.
#[must_use]
pub fn spelled(path: &Path) -> String {
    if path.as_os_str().is_empty() {
        ".".to_owned()
    } else if path.starts_with("..") || path.is_absolute() {
        path.display().to_string()
    } else {
        format!("./{}", path.display())
    }
}

/// Names the first few of some paths in the project.
#[must_use]
pub fn list_paths(paths: &BTreeSet<PathBuf>) -> String {
    let listed = paths.iter().take(LISTED_PATHS);
    let names: Vec<String> = listed.map(|path| quoted(&spelled(path))).collect();

    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_or_an_owner_is_a_change_unless_the_whole_checkout_has_it() {
        let access = |(mode, user)| Access {
            mode,
            owner: Some((user, user)),
        };
        let tree = |file| {
            let hash = ContentHash::of(b"");
            Tree::from([(
                PathBuf::new(),
                TreeEntry::File {
                    access: access(file),
                    hash,
                },
            )])
        };

        // Mode and user of a file and of its Compose file, before and after.
        for (before, after, is_same) in [
            (
                [(0o644, 0), (0o644, 0)],
                [(0o664, 1001), (0o664, 1001)],
                true,
            ),
            ([(0o755, 0), (0o644, 0)], [(0o700, 0), (0o600, 0)], true),
            ([(0o600, 0), (0o644, 0)], [(0o600, 7), (0o600, 7)], true),
            ([(0o644, 0), (0o644, 0)], [(0o755, 0), (0o644, 0)], false),
            ([(0o644, 0), (0o644, 0)], [(0o600, 0), (0o644, 0)], false),
            ([(0o600, 0), (0o600, 0)], [(0o644, 0), (0o600, 0)], false),
            ([(0o600, 0), (0o644, 0)], [(0o600, 999), (0o644, 0)], false),
        ] {
            let found = is_same_in_any_clone(
                (&tree(before[0]), access(before[1])),
                (&tree(after[0]), access(after[1])),
            );
            assert_eq!(found, is_same, "{before:?} {after:?}");
        }
    }
}
