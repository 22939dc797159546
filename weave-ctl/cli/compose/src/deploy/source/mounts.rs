//! Decides what travels of each path that a service mounts.
//!
//! A read-only path travels whole. Where a container can write, whatever Git ignores is taken for
//! the data of a developer's own runs, and stays behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;

use std::path::{Path, PathBuf};

use serde_json::Value;

use weave_release::share::MountedTree;
use weave_release::tree::{Access, ContentHash, Tree, change_access, in_project, resolve, spelled};

use super::contents::{Contents, cannot_read};
use super::git::Listing;
use crate::Failure;
use crate::deploy::disk::{access_of, is_unreadable};
use crate::deploy::references::path_references;
use crate::project::Project;

/// What reading the mounts has found, besides the mounts themselves.
#[derive(Default)]
pub(super) struct MountedFiles {
    pub listings: BTreeMap<ContentHash, Tree>,
    /// Read-only files that Git doesn't track, relative to the project's directory.
    pub private: BTreeSet<PathBuf>,
    /// Paths that don't travel, because they are a developer's data.
    pub withheld: BTreeSet<PathBuf>,
}

pub(super) struct MountReader<'a> {
    directory: &'a Path,
    /// Mode and owner of the Compose file.
    checkout: Access,
    /// Absolute paths that some service mounts writable.
    writable: BTreeSet<PathBuf>,
    /// Paths that volumes are bound to, relative to the project's directory. A volume can't follow a snapshot.
    bound: BTreeSet<PathBuf>,
    known: BTreeMap<PathBuf, MountedTree>,
    contents: &'a mut Contents,
    pub found: MountedFiles,
}

impl<'a> MountReader<'a> {
    pub fn new(
        directory: &'a Path,
        project: &Project,
        checkout: Access,
        contents: &'a mut Contents,
    ) -> Result<Self, Failure> {
        let mounts = project
            .services
            .values()
            .flat_map(|service| &service.volumes);
        let sources = mounts
            .filter(|mount| mount.is_writable())
            .filter_map(|mount| mount.source())
            .map(|source| {
                project
                    .volumes
                    .get(source)
                    .and_then(|volume| volume.as_ref()?.device())
                    .unwrap_or(source)
            });
        let devices = project
            .volumes
            .values()
            .flatten()
            .filter_map(|volume| volume.device());
        let relative: BTreeSet<PathBuf> = sources
            .filter(|source| source.starts_with('.'))
            .filter_map(in_project)
            .collect();

        // A server keeps each level above the project's directory apart.
        for outer in relative.iter().filter(|path| path.ends_with("..")) {
            if let Some(inner) = relative.iter().find(|path| depth(path) < depth(outer)) {
                bail!(
                    "Services write to both {} and {}, which lies in it. Run weave with '--project-directory {}', and adapt the paths.",
                    spelled(outer),
                    spelled(inner),
                    outer.display()
                );
            }
        }

        Ok(Self {
            directory,
            writable: relative
                .iter()
                .map(|path| resolve(directory, path))
                .collect(),
            bound: devices.filter_map(in_project).collect(),
            known: BTreeMap::new(),
            checkout,
            contents,
            found: MountedFiles::default(),
        })
    }

    /// Reads all that a service's model mounts of the project.
    pub fn read_all(&mut self, model: &Value) -> Result<BTreeMap<PathBuf, MountedTree>, Failure> {
        let mut files = BTreeMap::new();

        for reference in path_references(model) {
            let Some(relative) = reference.in_project() else {
                continue;
            };

            let mut mount = match self.known.get(&relative) {
                Some(mount) => mount.clone(),
                None => self.read(&relative)?,
            };
            self.known.insert(relative.clone(), mount.clone());

            mount.is_file |= reference.is_file;
            files.insert(relative, mount);
        }

        Ok(files)
    }

    fn read(&mut self, relative: &Path) -> Result<MountedTree, Failure> {
        let root = resolve(self.directory, relative);
        let listing = Listing::of(&root)?;
        let mut mount = MountedTree {
            is_live: true,
            ..MountedTree::default()
        };

        let metadata = match fs::metadata(&root) {
            Ok(metadata) if metadata.is_file() || metadata.is_dir() => metadata,
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(cannot_read(&root)(error));
            }
            _ => return Ok(mount),
        };
        mount.is_file = metadata.is_file();
        mount.is_live = self.is_writable(&root)
            || self.bound.contains(relative)
            || self.writable.iter().any(|path| path.starts_with(&root));

        // A secret beside writable code has to arrive, although Git ignores it.
        let is_ignored = listing
            .as_ref()
            .is_some_and(|listing| !listing.covers(&root));
        if mount.is_file && is_ignored && !self.writable.contains(&root) {
            mount.is_live = false;
        }

        let is_data =
            mount.is_live && self.is_writable(&root) && (is_ignored || is_unreadable(&root));
        if is_data && (metadata.is_dir() || metadata.len() > 0) {
            mount.empty = metadata.is_dir().then(|| access_of(&metadata));
            if !is_empty_directory(&root) {
                self.found.withheld.insert(relative.to_owned());
            }
            return Ok(mount);
        }

        let mut withheld = Vec::new();
        let writable = &self.writable;
        let mut tree = self.contents.read_tree(&root, |entry| {
            let path = root.join(entry);
            let is_ignored = listing
                .as_ref()
                .is_some_and(|listing| !listing.covers(&path));
            let is_writable = writable.iter().any(|outer| path.starts_with(outer));

            if entry.ends_with(".git") {
                false
            } else if is_writable
                && (is_ignored || is_unreadable(&path))
                && !is_empty_directory(&path)
            {
                withheld.push(relative.join(entry));
                false
            } else {
                true
            }
        })?;
        self.found.withheld.extend(withheld);

        let is_untracked = |entry: &Path| {
            listing
                .as_ref()
                .is_none_or(|listing| !listing.is_tracked(&resolve(&root, entry)))
        };
        let files = tree
            .iter()
            .filter(|(entry, kind)| kind.content_hash().is_some() && is_untracked(entry));

        for (entry, _) in files {
            if mount.is_live && self.is_writable(&resolve(&root, entry)) {
                mount.untracked.insert(resolve(relative, entry));
            } else if listing.is_some() || mount.is_file {
                self.found.private.insert(resolve(relative, entry));
            }
        }

        if mount.is_live && metadata.is_dir() && tree.len() == 1 {
            mount.empty = Some(access_of(&metadata));
            return Ok(mount);
        }
        if !mount.is_live {
            change_access(&mut tree, |access| Access {
                owner: access.owner.filter(|_| !access.is_public()),
                ..access
            });
        }

        let hash = self.contents.add_tree(&tree)?;
        self.found.listings.insert(hash.clone(), tree);
        Ok(MountedTree {
            tree: Some(hash),
            checkout: Some(self.checkout),
            ..mount
        })
    }

    fn is_writable(&self, path: &Path) -> bool {
        self.writable.iter().any(|outer| path.starts_with(outer))
    }
}

/// Returns how many levels above the project's directory a relative path starts.
fn depth(path: &Path) -> usize {
    path.iter().take_while(|name| *name == "..").count()
}

fn is_empty_directory(path: &Path) -> bool {
    path.read_dir()
        .is_ok_and(|mut entries| entries.next().is_none())
}
