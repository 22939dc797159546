//! Files as they travel: addressed by their content, so that a server is sent only what it lacks.

use std::collections::BTreeMap;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// SHA-256 of a file's content, or of a [`Tree`] in JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ContentHash(String);

impl ContentHash {
    pub fn of(content: &[u8]) -> Self {
        Self::from(Sha256::new_with_prefix(content))
    }

    pub fn of_file(path: &Path) -> io::Result<Self> {
        let mut file = BufReader::with_capacity(64 << 10, File::open(path)?);
        let mut hasher = Sha256::new();

        loop {
            let part = file.fill_buf()?;
            let length = part.len();
            if length == 0 {
                return Ok(Self::from(hasher));
            }

            hasher.update(part);
            file.consume(length);
        }
    }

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
pub(super) type Tree = BTreeMap<PathBuf, TreeEntry>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TreeEntry {
    File { access: Access, hash: ContentHash },
    Directory { access: Access },
    Link { target: PathBuf },
}

/// Who may use a file or a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Access {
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

    pub fn of(metadata: &Metadata) -> Self {
        Self {
            mode: metadata.mode() & 0o7777,
            owner: Some((metadata.uid(), metadata.gid())),
        }
    }

    /// Returns whether everybody may read and execute what the owner may.
    pub fn is_public(self) -> bool {
        (self.mode >> 6) & 0o5 & !self.mode == 0
    }

    /// Only root can give a file away, so those of another user stay that user's.
    pub fn apply(self, file: &File) -> io::Result<()> {
        if let Some((user, group)) = self.owner.filter(|_| nix::unistd::geteuid().is_root()) {
            fchown(file, Some(user), Some(group))?;
        }

        file.set_permissions(Permissions::from_mode(self.mode))
    }
}

/// Drops the owners that `is_irrelevant` accepts, so that a tree is the same in a colleague's checkout.
pub(super) fn forget_owners(tree: &mut Tree, is_irrelevant: impl Fn(Access) -> bool) {
    for entry in tree.values_mut() {
        if let TreeEntry::File { access, .. } | TreeEntry::Directory { access } = entry
            && is_irrelevant(*access)
        {
            access.owner = None;
        }
    }
}

impl TreeEntry {
    /// Returns the hash of a file's content.
    pub fn file_hash(&self) -> Option<&ContentHash> {
        match self {
            Self::File { hash, .. } => Some(hash),
            Self::Directory { .. } | Self::Link { .. } => None,
        }
    }
}

/// Joins two paths, and resolves `.` and `..` as Compose does: without regard to links.
pub(super) fn resolve(base: &Path, path: impl AsRef<Path>) -> PathBuf {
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

/// Spells a path relative to the project's directory as in a Compose file.
pub(super) fn spelled(path: &Path) -> String {
    if path.as_os_str().is_empty() {
        ".".to_owned()
    } else if path.starts_with("..") || path.is_absolute() {
        path.display().to_string()
    } else {
        format!("./{}", path.display())
    }
}
