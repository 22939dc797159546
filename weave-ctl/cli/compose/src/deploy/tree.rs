//! Files as they travel: addressed by their content, so that a server is sent only what it lacks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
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
    File { mode: u32, hash: ContentHash },
    Directory { mode: u32 },
    Link { target: PathBuf },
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
