//! The trees that containers mount read-only.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use weave_os::file::IfFound as _;
use weave_release::manifest::Found;
use weave_release::tree::{ContentHash, Tree, TreeEntry, resolve};

use super::live::found_at;
use super::store::Store;
use crate::deploy::disk::set_access;
use crate::files::is_missing;
use crate::{Failure, Outcome, cannot_change};

/// Creates the snapshot of a tree.
pub(super) fn unpack(store: &Store, hash: &ContentHash) -> Outcome {
    link_snapshot(&store.snapshot(hash), |path| {
        unpack_to(store, hash, path).and_then(|()| store.sync())
    })
}

/// Has `create` put a snapshot under a name that says nothing, and links to that. Every local user can
/// read the real path of a mount, and a hash there would let them confirm a guess of a secret.
pub(super) fn link_snapshot(link: &Path, create: impl FnOnce(&Path) -> Outcome) -> Outcome {
    let name = Timestamp::now().as_nanosecond().to_string();
    create(&link.with_file_name(&name))?;

    fs::remove_file(link)
        .if_found()
        .and_then(|_| symlink(name, link))
        .map_err(cannot_change(link))
}

pub(super) fn unpack_to(store: &Store, hash: &ContentHash, root: &Path) -> Outcome {
    write(store, &listing(store, hash)?, root)
}

fn listing(store: &Store, hash: &ContentHash) -> Result<Tree, Failure> {
    store
        .listing(hash)?
        .ok_or_else(|| cannot_change(&store.blob(hash))(io::ErrorKind::NotFound.into()))
}

/// A file that exists keeps its inode, which a container may have mounted.
fn write(store: &Store, tree: &Tree, root: &Path) -> Outcome {
    for (relative, entry) in tree {
        let path = resolve(root, relative);
        let created = match entry {
            TreeEntry::Directory { .. } => fs::create_dir(&path),
            TreeEntry::File { hash, .. } => fs::copy(store.blob(hash), &path).map(drop),
            TreeEntry::Link { target } => symlink(target, &path),
        };
        created.map_err(cannot_change(&path))?;
    }

    for (relative, access) in tree
        .iter()
        .rev()
        .filter_map(|(relative, entry)| Some((relative, entry.access()?)))
    {
        let path = resolve(root, relative);
        File::open(&path)
            .and_then(|file| set_access(&file, access))
            .map_err(cannot_change(&path))?;
    }

    Ok(())
}

/// Returns the edited paths of each snapshot that some shares have.
pub(super) fn edited<'a>(
    store: &Store,
    trees: impl Iterator<Item = &'a ContentHash>,
) -> Result<BTreeMap<ContentHash, BTreeSet<PathBuf>>, Failure> {
    let mut edited = BTreeMap::new();

    for hash in trees.collect::<BTreeSet<_>>() {
        let paths = edits(store, hash)?;
        edited.extend((!paths.is_empty()).then(|| (hash.clone(), paths)));
    }
    Ok(edited)
}

/// Returns the paths at which a snapshot differs from its tree. What this user can't read counts as unchanged.
fn edits(store: &Store, hash: &ContentHash) -> Result<BTreeSet<PathBuf>, Failure> {
    let link = store.snapshot(hash);
    let (Ok(made), Ok(root)) = (link.symlink_metadata(), link.canonicalize()) else {
        return Ok(BTreeSet::new());
    };

    // The link was made last, so only what is no older has to be read.
    let touched = changed_since(&made, &root);
    let Some(tree) = (!touched.is_empty())
        .then(|| store.listing(hash))
        .transpose()?
        .flatten()
    else {
        return Ok(BTreeSet::new());
    };

    let mut edits = BTreeSet::new();
    for (relative, file) in touched {
        let is_edited = match (
            tree.get(&relative).map(TreeEntry::content_hash),
            found_at(&resolve(&root, &relative)),
        ) {
            // Docker creates empty files and directories for the mounts inside a mount.
            (None, _) => file.is_file() && file.len() > 0,
            (Some(released), Found::Content(present)) => released != Some(present),
            (Some(released), Found::Directory) => released.is_some(),
            (Some(_), Found::Nothing | Found::Other) => false,
        };
        edits.extend(is_edited.then_some(relative));
    }

    edits.extend(
        tree.into_keys()
            .filter(|relative| is_missing(&resolve(&root, relative))),
    );
    Ok(edits)
}

/// Returns the entries at and below `root`, relative to it, whose inodes have changed no earlier than `mark`.
fn changed_since(mark: &Metadata, root: &Path) -> Vec<(PathBuf, Metadata)> {
    let time = |file: &Metadata| (file.ctime(), file.ctime_nsec());
    let (mut waiting, mut changed) = (vec![PathBuf::new()], Vec::new());

    while let Some(relative) = waiting.pop() {
        let path = resolve(root, &relative);
        let Ok(file) = path.symlink_metadata() else {
            continue;
        };

        if file.is_dir() {
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            waiting.extend(entries.map(|entry| relative.join(entry.file_name())));
        }
        changed.extend((time(&file) >= time(mark)).then_some((relative, file)));
    }
    changed
}

/// Gives a snapshot its content back, in the place at which containers have mounted it.
pub(super) fn restore(store: &Store, hash: &ContentHash) -> Outcome {
    let link = store.snapshot(hash);
    let root = link.canonicalize().map_err(cannot_change(&link))?;
    let (mut tree, edits) = (listing(store, hash)?, edits(store, hash)?);
    tree.retain(|relative, _| edits.contains(relative));

    for relative in edits.iter().rev() {
        let path = resolve(&root, relative);
        let removed = match (path.symlink_metadata(), tree.get(relative)) {
            (Ok(file), Some(TreeEntry::File { .. })) if file.is_file() => Ok(()),
            (Ok(file), _) if file.is_dir() => fs::remove_dir(&path),
            (Ok(_), _) => fs::remove_file(&path),
            (Err(_), _) => Ok(()),
        };
        removed.map_err(cannot_change(&path))?;
    }

    write(store, &tree, &root)?;
    store.sync()
}
