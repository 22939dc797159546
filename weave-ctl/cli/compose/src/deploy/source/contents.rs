//! Reads trees of files, and remembers where the content for each hash is.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;

use std::path::{Path, PathBuf};

use weave_release::tree::{ContentHash, Tree, TreeEntry, resolve};

use crate::Failure;
use crate::deploy::disk::{access_of, hash_file};

pub(in crate::deploy) enum Content {
    File(PathBuf),
    /// A [`Tree`] in JSON.
    Listing(Vec<u8>),
}

#[derive(Default)]
pub(in crate::deploy) struct Contents {
    by_hash: BTreeMap<ContentHash, Content>,
    /// Several services often mount the same directory.
    hashes: BTreeMap<PathBuf, ContentHash>,
}

impl Contents {
    pub fn get(&self, hash: &ContentHash) -> Option<&Content> {
        self.by_hash.get(hash)
    }

    /// Reads a file, or a directory with the entries that `is_included` accepts by their relative paths.
    /// Like Docker, this follows a link at the root, and no other.
    pub(super) fn read_tree(
        &mut self,
        root: &Path,
        mut is_included: impl FnMut(&Path) -> bool,
    ) -> Result<Tree, Failure> {
        let mut tree = Tree::new();
        let metadata = fs::metadata(root).map_err(cannot_read(root))?;

        self.read_entry(root, Path::new(""), &metadata, &mut is_included, &mut tree)?;
        Ok(tree)
    }

    fn read_entry(
        &mut self,
        root: &Path,
        relative: &Path,
        metadata: &Metadata,
        is_included: &mut impl FnMut(&Path) -> bool,
        tree: &mut Tree,
    ) -> Result<(), Failure> {
        let path = resolve(root, relative);
        let access = access_of(metadata);

        let entry = if metadata.is_symlink() {
            TreeEntry::Link {
                target: fs::read_link(&path).map_err(cannot_read(&path))?,
            }
        } else if metadata.is_file() {
            TreeEntry::File {
                access,
                hash: self.add_file(&path)?,
            }
        } else if metadata.is_dir() {
            self.read_directory(root, relative, is_included, tree)?;
            TreeEntry::Directory { access }
        } else {
            // Sockets, pipes and devices mean nothing on another machine.
            return Ok(());
        };

        tree.insert(relative.to_owned(), entry);
        Ok(())
    }

    fn read_directory(
        &mut self,
        root: &Path,
        relative: &Path,
        is_included: &mut impl FnMut(&Path) -> bool,
        tree: &mut Tree,
    ) -> Result<(), Failure> {
        let directory = resolve(root, relative);

        for entry in fs::read_dir(&directory).map_err(cannot_read(&directory))? {
            let entry = entry.map_err(cannot_read(&directory))?;
            let child = relative.join(entry.file_name());

            if !is_included(&child) {
                continue;
            }
            if child.to_str().is_none() {
                bail!(
                    "The name of {} is not in UTF-8. Rename it.",
                    entry.path().display()
                );
            }

            let metadata = entry.metadata().map_err(cannot_read(&entry.path()))?;
            self.read_entry(root, &child, &metadata, is_included, tree)?;
        }

        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> Result<ContentHash, Failure> {
        if let Some(hash) = self.hashes.get(path) {
            return Ok(hash.clone());
        }

        let hash = hash_file(path).map_err(cannot_read(path))?;
        self.hashes.insert(path.to_owned(), hash.clone());
        self.by_hash
            .insert(hash.clone(), Content::File(path.to_owned()));
        Ok(hash)
    }

    pub(super) fn add_tree(&mut self, tree: &Tree) -> Result<ContentHash, Failure> {
        let listing = serde_json::to_vec(tree).map_err(Failure::error)?;
        let hash = ContentHash::of(&listing);

        self.by_hash.insert(hash.clone(), Content::Listing(listing));
        Ok(hash)
    }
}

pub(in crate::deploy) fn cannot_read(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| failure!("Cannot read {}: {error}", path.display())
}
