//! Tells the files that deployments have put on a server from those that a container or a person wrote.
//!
//! Paths are relative to the project's directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::tree::{ContentHash, TreeEntry};

/// Length at which [`Scan::others`] ends.
pub const MAX_OTHERS: usize = 1000;

/// The files that deployments manage.
pub type Manifest = BTreeMap<PathBuf, ManagedFile>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ManagedFile {
    /// Hashes of the contents that deployments have brought. While the file is being replaced, both
    /// the old and the new hash are listed.
    pub hashes: BTreeSet<ContentHash>,
    /// Whether a deployment created the file. Files that already existed are never deleted.
    pub is_created: bool,
    /// Whether Git didn't track it, so that it may be a part of somebody's data.
    pub is_untracked: bool,
    /// Mode that a deployment last gave it. One that a container has set since then stays.
    pub mode: Option<u32>,
}

/// Returns whether a deployment has brought this content to this path.
#[must_use]
pub fn has(manifest: &Manifest, path: &Path, hash: &ContentHash) -> bool {
    manifest
        .get(path)
        .is_some_and(|file| file.hashes.contains(hash))
}

/// Kind and content of the file at a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Found {
    Nothing,
    Directory,
    /// A file or a link.
    Content(ContentHash),
    /// Something that no deployment can have written, that lies behind a link, or that is unreadable.
    Other,
}

/// What a server has at and below a mounted path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    /// What is at the paths that were asked for, and at those of the manifest.
    pub found: BTreeMap<PathBuf, Found>,
    /// Files at any other path, up to [`MAX_OTHERS`].
    pub others: BTreeSet<PathBuf>,
    /// Those of the paths in `found` that the user can neither create, replace nor delete.
    pub unwritable: BTreeSet<PathBuf>,
    /// The part of the server's manifest that lies below the path.
    pub manifest: Manifest,
}

/// Update of one path that containers may write too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileChanges {
    pub root: PathBuf,
    /// The tree that the path has received afterwards.
    pub tree: Option<ContentHash>,
    /// Files to delete if they still have this content.
    pub deletions: BTreeMap<PathBuf, ContentHash>,
    /// Entries to write, each with what it may replace; `None` for anything.
    pub writes: BTreeMap<PathBuf, (TreeEntry, Option<Found>)>,
    /// Changed entries of the manifest; `None` for a file that deployments no longer manage.
    pub manifest: BTreeMap<PathBuf, Option<ManagedFile>>,
}

impl FileChanges {
    /// Returns whether the mounted file or directory itself is a new one afterwards.
    #[must_use]
    pub fn replaces_root(&self) -> bool {
        self.writes.get(&self.root).is_some_and(is_new_content)
    }

    /// Returns whether it replaces what a container or a person wrote.
    #[must_use]
    pub fn overwrites(&self) -> bool {
        self.writes.values().any(|(_, expected)| expected.is_none())
    }

    /// Returns whether anything but modes is written.
    #[must_use]
    pub fn has_new_content(&self) -> bool {
        self.writes.values().any(is_new_content)
    }

    /// Records what is about to be written, so that it counts as weave's after an interruption.
    pub fn announce(&self, manifest: &mut Manifest) {
        for (path, file) in self
            .manifest
            .iter()
            .filter(|(path, _)| self.writes.contains_key(*path))
        {
            if let Some(new) = file {
                let file = manifest.entry(path.clone()).or_default();
                file.hashes.extend(new.hashes.iter().cloned());
                (file.is_created, file.is_untracked) = (new.is_created, new.is_untracked);
            }
        }
    }

    /// Records that all was written.
    pub fn settle(&self, manifest: &mut Manifest) {
        for (path, file) in &self.manifest {
            match file {
                Some(file) => manifest.insert(path.clone(), file.clone()),
                None => manifest.remove(path),
            };
        }
    }
}

pub(crate) fn is_new_content((entry, found): &(TreeEntry, Option<Found>)) -> bool {
    found.is_none() || entry.content_hash().map(Found::Content) != *found
}
