//! Updates the files that containers may write too.
//!
//! A [`Manifest`] records what deployments have put there. Anything else was written by a container
//! or a person, and is never replaced or deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use tempfile::{Builder, NamedTempFile};

use super::Agent;
use super::model::Directories;
use super::store::Store;
use crate::deploy::data::Presence;
use crate::deploy::share::MountedTree;
use crate::deploy::tree::{Access, ContentHash, Tree, TreeEntry, resolve, spelled};
use crate::project::{Services, quoted};
use crate::{Failure, Outcome, cannot_change};

/// Bits that let the other members of Docker's group update a user's directory.
const SHARED_BITS: u32 = 0o2070;

/// Files that deployments manage, by their paths relative to the project's directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest(BTreeMap<PathBuf, ManagedFile>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ManagedFile {
    /// Hashes of the contents that deployments have written. While the file is being replaced, both
    /// the old and the new hash are listed.
    hashes: BTreeSet<ContentHash>,
    /// Whether a deployment created the file. Files that already existed are never deleted.
    is_created: bool,
    /// Mode that a deployment last gave it. One that a container has set since then stays.
    mode: Option<u32>,
}

/// Kind and content of the file at a path.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    Nothing,
    Directory,
    /// A file or a link, with the hash that a manifest would have for it.
    Content(ContentHash),
    /// Something that no deployment can have written, or that this user cannot read.
    Other,
}

impl Found {
    fn at(path: &Path) -> Self {
        let content = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Self::Nothing,
            Ok(metadata) if metadata.is_dir() => return Self::Directory,
            Ok(metadata) if metadata.is_file() => ContentHash::of_file(path),
            Ok(metadata) if metadata.is_symlink() => {
                fs::read_link(path).map(|target| link_hash(&target))
            }
            _ => return Self::Other,
        };

        content.map_or(Self::Other, Self::Content)
    }
}

fn link_hash(target: &Path) -> ContentHash {
    ContentHash::of(&[b"link to ", target.as_os_str().as_bytes()].concat())
}

fn content_hash(entry: &TreeEntry) -> Option<ContentHash> {
    match entry {
        TreeEntry::File { hash, .. } => Some(hash.clone()),
        TreeEntry::Link { target } => Some(link_hash(target)),
        TreeEntry::Directory { .. } => None,
    }
}

impl Manifest {
    fn has(&self, relative: &Path, hash: &ContentHash) -> bool {
        self.0
            .get(relative)
            .is_some_and(|file| file.hashes.contains(hash))
    }

    /// Notes that a deployment knows of a server's own file. Returns whether that is news.
    pub fn acknowledge(&mut self, relative: &Path, hash: &ContentHash) -> bool {
        self.0
            .entry(relative.to_owned())
            .or_default()
            .hashes
            .insert(hash.clone())
    }

    /// Returns whether anything at or below a path came from elsewhere than a deployment.
    pub fn presence(&self, path: &Path, relative: &Path) -> Presence {
        let is_foreign = |path: &Path, relative: &Path| {
            !self.0.contains_key(relative)
                || !matches!(Found::at(path), Found::Content(hash) if self.has(relative, &hash))
        };

        match path.try_exists() {
            Ok(false) => Presence::Missing,
            _ if any_file(path, relative, &is_foreign) => Presence::Data,
            _ => Presence::Unused,
        }
    }

    /// Returns whether a directory has files that neither a deployment has written nor a tree has.
    pub fn has_extra_files(&self, path: &Path, relative: &Path, tree: &Tree) -> bool {
        let is_extra = |_: &Path, file: &Path| {
            let in_tree = file
                .strip_prefix(relative)
                .is_ok_and(|entry| tree.contains_key(entry));
            !in_tree && !self.0.contains_key(file) && !file.iter().any(|name| name == ".git")
        };

        any_file(path, relative, &is_extra)
    }
}

/// Returns whether `test` accepts any file at or below a path, or a directory is unreadable.
fn any_file(path: &Path, relative: &Path, test: &impl Fn(&Path, &Path) -> bool) -> bool {
    match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotADirectory => test(path, relative),
        Err(_) => true,
        Ok(mut entries) => entries.any(|entry| {
            entry.map_or(true, |entry| {
                let relative = relative.join(entry.file_name());
                match entry.file_type() {
                    Ok(kind) if kind.is_dir() => any_file(&entry.path(), &relative, test),
                    _ => test(&entry.path(), &relative),
                }
            })
        }),
    }
}

/// Difference between a tree and the live path that it is for. Paths are relative to the project.
#[derive(Debug, Default)]
pub(super) struct LiveChanges {
    /// The tree's entries, each with whether it has to be written.
    entries: BTreeMap<PathBuf, (TreeEntry, bool)>,
    deleted: BTreeSet<PathBuf>,
    /// Entries that are not written, because the server has its own version of them.
    pub kept: BTreeSet<PathBuf>,
}

/// A project's live files on this server.
pub(super) struct LiveFiles<'a> {
    pub directories: &'a Directories,
    pub manifest: &'a Manifest,
    /// All live paths. Each is updated by itself, even if it lies in another.
    pub roots: &'a BTreeSet<PathBuf>,
}

impl LiveFiles<'_> {
    pub fn compare(&self, root: &Path, tree: &Tree) -> LiveChanges {
        let mut changes = LiveChanges::default();
        let is_in = |path: &Path, outer: &Path| {
            path.strip_prefix(outer)
                .is_ok_and(|rest| !rest.starts_with(".."))
        };
        let inner: Vec<&PathBuf> = self
            .roots
            .iter()
            .filter(|other| *other != root && is_in(other, root))
            .collect();
        let is_own =
            |path: &Path| is_in(path, root) && !inner.iter().any(|other| is_in(path, other));

        let wanted: BTreeMap<PathBuf, &TreeEntry> = tree
            .iter()
            .map(|(path, entry)| (resolve(root, path), entry))
            .collect();

        for (path, file) in self
            .manifest
            .0
            .iter()
            .filter(|(path, file)| is_own(path) && file.is_created)
        {
            let is_obsolete = wanted
                .get(path)
                .is_none_or(|entry| content_hash(entry).is_none());
            if is_obsolete
                && matches!(self.find(path), Found::Content(hash) if file.hashes.contains(&hash))
            {
                changes.deleted.insert(path.clone());
            }
        }

        for (path, entry) in wanted.into_iter().filter(|(path, _)| is_own(path)) {
            let is_cleared = path.ancestors().any(|path| changes.deleted.contains(path));
            let found = if is_cleared {
                Found::Nothing
            } else {
                self.find(&path)
            };

            let needs_writing = match (found, content_hash(entry)) {
                (Found::Nothing, _) => true,
                (Found::Directory, None) => false,
                (Found::Content(present), Some(new)) if present == new => false,
                (Found::Content(present), Some(_)) if self.manifest.has(&path, &present) => true,
                (Found::Directory, Some(_))
                    if self.manifest.presence(&self.directories.live(&path), &path)
                        == Presence::Unused =>
                {
                    true
                }
                _ => {
                    changes.kept.insert(path);
                    continue;
                }
            };
            changes.entries.insert(path, (entry.clone(), needs_writing));
        }

        changes
    }

    /// Looks at a path. A container could plant a link that leads out of the project, so nothing is
    /// ever written through one.
    fn find(&self, relative: &Path) -> Found {
        let (base, rest) = self.directories.split(relative);
        let mut parents = rest
            .ancestors()
            .skip(1)
            .filter(|parent| !parent.as_os_str().is_empty());

        if parents.any(|parent| base.join(parent).is_symlink()) {
            return Found::Other;
        }
        if rest.as_os_str().is_empty() && base.is_dir() {
            return Found::Directory;
        }
        Found::at(&resolve(&base, rest))
    }
}

impl LiveChanges {
    fn has_edits(&self) -> bool {
        !self.deleted.is_empty()
            || self
                .entries
                .values()
                .any(|(_, needs_writing)| *needs_writing)
    }

    /// Records what is about to be written, so that it counts as weave's after an interruption.
    fn announce(&self, manifest: &mut Manifest, directories: &Directories) {
        for (path, (entry, needs_writing)) in &self.entries {
            if let Some(hash) = content_hash(entry) {
                let file = manifest.0.entry(path.clone()).or_default();
                file.hashes.insert(hash);
                file.is_created |= *needs_writing && !directories.live(path).is_file();
            }
        }
    }

    fn apply(&self, manifest: &mut Manifest, directories: &Directories, store: &Store) -> Outcome {
        for relative in &self.deleted {
            let path = directories.live(relative);
            fs::remove_file(&path).map_err(cannot_change(&path))?;
            manifest.0.remove(relative);

            // Directories that are now empty go too, up to one that the tree has.
            let parents = relative
                .ancestors()
                .skip(1)
                .take_while(|parent| !self.entries.contains_key(*parent));
            for parent in parents.filter(|_| !self.entries.is_empty()) {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "a directory with other files stays"
                )]
                let _ = fs::remove_dir(directories.live(parent));
            }
        }

        for (relative, (entry, needs_writing)) in &self.entries {
            let path = directories.live(relative);
            if *needs_writing {
                write_entry(&path, entry, store).map_err(cannot_change(&path))?;
            }

            let (Some(file), Some(hash)) = (manifest.0.get_mut(relative), content_hash(entry))
            else {
                continue;
            };
            file.hashes = [hash].into();

            if let TreeEntry::File {
                access: Access { mode, .. },
                ..
            } = entry
                && file.mode.replace(*mode) != Some(*mode)
                && path
                    .metadata()
                    .is_ok_and(|present| Access::of(&present).mode != *mode)
            {
                write_entry(&path, entry, store).map_err(cannot_change(&path))?;
            }
        }

        Ok(())
    }
}

/// Puts an entry in place atomically.
fn write_entry(path: &Path, entry: &TreeEntry, store: &Store) -> io::Result<()> {
    let parent = path.parent().unwrap_or(path);
    create_directory(parent, Access::DIRECTORY)?;

    match entry {
        TreeEntry::Directory { access } => create_directory(path, *access),
        TreeEntry::Link { target } => {
            let link = Builder::new().make_in(parent, |draft| symlink(target, draft))?;
            Ok(link.persist(path)?)
        }
        TreeEntry::File { access, hash } => {
            let mut file = NamedTempFile::new_in(parent)?;
            io::copy(&mut fs::File::open(store.blob(hash))?, file.as_file_mut())?;

            // An owner that a container or an admin has chosen stays.
            let present = path
                .symlink_metadata()
                .ok()
                .filter(|file| file.is_file() && file.uid() != 0);
            let owner = present
                .and_then(|file| Access::of(&file).owner)
                .or(access.owner);
            Access { owner, ..*access }.apply(file.as_file())?;

            // Docker creates a directory for a mount whose file was missing.
            #[expect(
                clippy::let_underscore_must_use,
                reason = "if something is in the way, the next call says so"
            )]
            let _ = fs::remove_dir(path);
            Ok(file.persist(path).map(drop)?)
        }
    }
}

fn create_directory(path: &Path, mut access: Access) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    create_directory(path.parent().unwrap_or(path), Access::DIRECTORY)?;

    if !nix::unistd::geteuid().is_root() {
        access.mode |= SHARED_BITS;
    }
    fs::create_dir(path)?;

    // A container may write to the parent, and so replace the directory with a link.
    let flags = OFlag::O_NOFOLLOW | OFlag::O_DIRECTORY;
    access.apply(
        &fs::File::options()
            .read(true)
            .custom_flags(flags.bits())
            .open(path)?,
    )
}

impl Agent<'_> {
    /// Returns the target's live paths, except those that only services that are left alone have.
    pub(super) fn live_mounts(&self) -> BTreeMap<PathBuf, MountedTree> {
        let mounts = self
            .target
            .managed()
            .flat_map(|(_, service)| service.files.clone());

        mounts.filter(|(_, mount)| mount.is_live).collect()
    }

    /// Returns what has to change at a live path; `None` if it has received its tree in full.
    pub(super) fn live_changes(
        &self,
        root: &Path,
        mount: &MountedTree,
    ) -> Result<Option<LiveChanges>, Failure> {
        let is_missing = matches!(self.directories.live(root).try_exists(), Ok(false));
        if !is_missing && self.state.installed.get(root) == Some(&mount.tree) {
            return Ok(None);
        }

        let tree = match &mount.tree {
            Some(hash) => self.store.tree(hash)?,
            None if is_missing || (mount.is_vetted && !mount.is_file) => {
                let access = mount.empty.unwrap_or(Access::DIRECTORY);
                Tree::from([(PathBuf::new(), TreeEntry::Directory { access })])
            }
            None => return Ok(None),
        };

        let mounts = self
            .target
            .services
            .values()
            .flat_map(|service| &service.files);
        let roots = mounts
            .filter(|(_, mount)| mount.is_live)
            .map(|(path, _)| path.clone())
            .collect();

        let files = LiveFiles {
            directories: &self.directories,
            manifest: &self.state.manifest,
            roots: &roots,
        };
        let mut changes = files.compare(root, &tree);
        if mount.tree.is_none() {
            // Nothing is lost if, say, an admin has replaced the directory with a link.
            changes.kept.clear();
        }
        Ok(Some(changes))
    }

    /// Gives the container of `run` the target's live files, without changing what a running
    /// container sees.
    pub(super) fn provide_live_files(&mut self, run: &str) -> Outcome {
        for (root, mount) in self.live_mounts() {
            let path = self.directories.live(&root);
            let mut running = self
                .containers
                .iter()
                .filter(|container| container.state.is_running());
            let viewer = running.find(|container| {
                let mut sources = container.mounts.iter().map(|mount| &mount.source);
                sources.any(|source| {
                    source.starts_with(&path)
                        || (path.starts_with(source)
                            && source.starts_with(&self.directories.project))
                })
            });

            let has_edits = self
                .live_changes(&root, &mount)?
                .is_some_and(|changes| changes.has_edits());
            let (Some(viewer), Some(tree)) = (viewer.filter(|_| has_edits), &mount.tree) else {
                continue;
            };

            if self.state.manifest.presence(&path, &root) == Presence::Data {
                bail!(
                    "Your edits in {} would reach {} at once, and a copy would lack what containers have written there. Mount code \
                     with ':ro' and data separately, or run 'weave compose stop {1}' first.",
                    quoted(&spelled(&root)),
                    viewer.service
                );
            }

            let copy = self
                .store
                .root
                .join(format!("shares/{run}.{}", self.private_copies.len()));
            self.store.unpack_to(tree, &copy)?;
            self.say(&format!(
                "The command gets its own copy of {}, which is kept for a day: {}",
                quoted(&spelled(&root)),
                copy.display()
            ));
            self.private_copies.insert(root, copy);
        }

        self.update_live_files(
            &self
                .target
                .managed()
                .map(|(name, _)| name.clone())
                .collect(),
        )
    }

    /// Updates the live paths that some services see. Their old containers see the new files at
    /// once, so this happens as late as possible.
    pub(super) fn update_live_files(&mut self, services: &Services) -> Outcome {
        let own = services
            .iter()
            .filter_map(|name| self.target.services.get(name));
        let seen: Vec<PathBuf> = own
            .flat_map(|service| service.files.keys())
            .map(|path| self.directories.live(path))
            .collect();

        for (root, mount) in self.live_mounts() {
            let is_seen = !self.private_copies.contains_key(&root)
                && seen
                    .iter()
                    .any(|outer| self.directories.live(&root).starts_with(outer));
            let Some(changes) = is_seen
                .then(|| self.live_changes(&root, &mount))
                .transpose()?
                .flatten()
            else {
                continue;
            };

            changes.announce(&mut self.state.manifest, &self.directories);
            self.state.installed.remove(&root);
            self.store.write_state(&self.state)?;

            changes.apply(&mut self.state.manifest, &self.directories, &self.store)?;
            if changes.kept.is_empty() {
                self.state.installed.insert(root, mount.tree);
            }
            self.store.sync()?;
            self.store.write_state(&self.state)?;
        }

        Ok(())
    }
}
