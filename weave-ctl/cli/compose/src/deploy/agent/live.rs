//! Looks at and updates the files that containers may write too.
//!
//! A container could plant a link that leads out of the project, so nothing is ever read or written
//! through one. Paths are relative to the project's directory unless they are said to be located.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{AccessFlags, access};
use tempfile::{Builder, NamedTempFile};
use weave_os::file::IfFound as _;
use weave_release::data::Presence;
use weave_release::directories::Directories;
use weave_release::manifest::{self, FileChanges, Found, MAX_OTHERS, Manifest, Scan};
use weave_release::tree::{Access, ContentHash, TreeEntry, is_within, resolve, spelled};

use super::store::{Store, sync_file_system};
use crate::deploy::disk::{access_of, hash_file, set_access};
use crate::files::is_missing;
use crate::project::quoted;
use crate::{Failure, Outcome, cannot_change};

/// Bits that let the other members of Docker's group update a user's directory.
const SHARED_BITS: u32 = 0o2070;

/// A name in a directory that is held open, so that it can't be exchanged for a link meanwhile.
struct Entry {
    _directory: OwnedFd,
    /// Leads to the entry through the open directory.
    path: PathBuf,
}

impl Entry {
    /// With `creates`, makes the missing directories on the way.
    fn open(directories: &Directories, relative: &Path, creates: bool) -> io::Result<Self> {
        let (base, rest) = directories.split(relative);
        if creates {
            base.ancestors()
                .collect::<Vec<_>>()
                .into_iter()
                .rev()
                .filter(|path| !path.exists())
                .try_for_each(|path| create_directory(path, Access::DIRECTORY))?;
        }

        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut directory = nix::fcntl::open(&base, flags, Mode::empty())?;
        let through =
            |directory: &OwnedFd| PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));

        for name in rest.parent().into_iter().flatten() {
            let path = through(&directory).join(name);
            if creates && path.symlink_metadata().if_found()?.is_none() {
                create_directory(&path, Access::DIRECTORY)?;
            }
            directory = openat(&directory, name, flags | OFlag::O_NOFOLLOW, Mode::empty())?;
        }

        let path = through(&directory).join(rest.file_name().unwrap_or(".".as_ref()));
        Ok(Self {
            _directory: directory,
            path,
        })
    }
}

/// Looks at a located path.
pub(super) fn found_at(path: &Path) -> Found {
    let content = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Found::Nothing,
        Ok(metadata) if metadata.is_dir() => return Found::Directory,
        Ok(metadata) if metadata.is_file() => hash_file(path),
        Ok(metadata) if metadata.is_symlink() => {
            fs::read_link(path).map(|target| ContentHash::of_link(&target))
        }
        _ => return Found::Other,
    };

    content.map_or(Found::Other, Found::Content)
}

fn find(directories: &Directories, relative: &Path) -> Found {
    match Entry::open(directories, relative, false) {
        Ok(entry) => found_at(&entry.path),
        Err(error) if error.kind() == ErrorKind::NotFound => Found::Nothing,
        Err(_) => Found::Other,
    }
}

/// Visits each file at or below a located path, and each directory that is unreadable.
fn walk(
    path: &Path,
    relative: &Path,
    visit: &mut impl FnMut(&Path, &Path) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let entries = match fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return ControlFlow::Continue(()),
        Err(_) => return visit(path, relative),
    };

    for entry in entries {
        let relative = relative.join(entry.file_name());

        match entry.file_type() {
            Ok(kind) if kind.is_dir() => walk(&entry.path(), &relative, visit)?,
            _ => visit(&entry.path(), &relative)?,
        }
    }
    ControlFlow::Continue(())
}

/// Returns whether anything at or below a located path came from elsewhere than a deployment.
pub(super) fn presence(manifest: &Manifest, path: &Path, relative: &Path) -> Presence {
    let mut stop_at_data = |path: &Path, relative: &Path| {
        let is_own = manifest.contains_key(relative)
            && matches!(found_at(path), Found::Content(hash) if manifest::has(manifest, relative, &hash));
        if is_own {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };

    match path.try_exists() {
        Ok(false) => Presence::Missing,
        _ if walk(path, relative, &mut stop_at_data).is_break() => Presence::Data,
        _ => Presence::Unused,
    }
}

pub(super) fn scan(
    manifest: &Manifest,
    directories: &Directories,
    root: &Path,
    mut paths: BTreeSet<PathBuf>,
) -> Scan {
    let own = manifest.iter().filter(|(path, _)| is_within(path, root));
    let manifest: Manifest = own
        .map(|(path, file)| (path.clone(), file.clone()))
        .collect();
    paths.extend(manifest.keys().cloned());

    // A checkout's own records are nobody's data. Paths travel as text.
    let mut others = BTreeSet::new();
    let _is_cut_short = walk(&directories.live(root), root, &mut |_, relative| {
        if !paths.contains(relative) && !relative.iter().any(|name| name == ".git") {
            others.insert(PathBuf::from(relative.to_string_lossy().as_ref()));
        }
        if others.len() < MAX_OTHERS {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });

    let is_unwritable = |path: &&PathBuf| {
        let located = directories.live(path);
        let directory = located
            .ancestors()
            .skip(1)
            .find(|directory| !is_missing(directory));
        directory
            .is_some_and(|directory| access(directory, AccessFlags::W_OK) == Err(Errno::EACCES))
    };

    Scan {
        unwritable: paths.iter().filter(is_unwritable).cloned().collect(),
        found: paths
            .into_iter()
            .map(|path| (path.clone(), find(directories, &path)))
            .collect(),
        others,
        manifest,
    }
}

pub(super) fn update(store: &Store, directories: &Directories, changes: &FileChanges) -> Outcome {
    let mut state = store.state()?;
    changes.announce(&mut state.manifest);
    state.installed.remove(&changes.root);
    store.write_state(&state)?;

    for (relative, hash) in &changes.deletions {
        delete(directories, relative, hash).map_err(cannot_change(&directories.live(relative)))?;
    }
    remove_emptied_directories(store, directories, changes)?;

    for (relative, (content, expected)) in &changes.writes {
        let located = directories.live(relative);
        let entry = Entry::open(directories, relative, true).map_err(cannot_change(&located))?;

        // A container may have written since the plan was made.
        let found = found_at(&entry.path);
        let is_in_place = found
            == content
                .content_hash()
                .map_or(Found::Directory, Found::Content);
        if !is_in_place
            && found != Found::Nothing
            && expected.as_ref().is_some_and(|expected| *expected != found)
        {
            bail!(
                "{} has just changed on the server. Repeat this command.",
                quoted(&spelled(relative))
            );
        }

        let written = if is_in_place {
            set_mode(&entry.path, content)
        } else {
            write(&entry.path, content, store)
        };
        written.map_err(cannot_change(&located))?;
    }

    if !changes.writes.is_empty() {
        sync_file_system(&directories.split(&changes.root).0)?;
    }
    changes.settle(&mut state.manifest);
    state
        .installed
        .insert(changes.root.clone(), changes.tree.clone());
    store.write_state(&state)
}

/// Deletes a file if it still has the content that a deployment gave it.
fn delete(directories: &Directories, relative: &Path, hash: &ContentHash) -> io::Result<()> {
    match Entry::open(directories, relative, false).if_found()? {
        Some(entry) if found_at(&entry.path) == Found::Content(hash.clone()) => {
            fs::remove_file(&entry.path)
        }
        _ => Ok(()),
    }
}

/// Removes the directories that deletions have left empty, unless the tree has them.
fn remove_emptied_directories(
    store: &Store,
    directories: &Directories,
    changes: &FileChanges,
) -> Outcome {
    if changes.deletions.is_empty() {
        return Ok(());
    }

    let tree = changes
        .tree
        .as_ref()
        .map(|hash| store.listing(hash))
        .transpose()?
        .flatten()
        .unwrap_or_default();
    let wanted: BTreeSet<PathBuf> = tree
        .iter()
        .filter(|(_, entry)| entry.content_hash().is_none())
        .map(|(path, _)| resolve(&changes.root, path))
        .collect();
    let parents = changes
        .deletions
        .keys()
        .flat_map(|path| path.ancestors().skip(1));
    let parents: BTreeSet<&Path> = parents
        .filter(|parent| {
            *parent != changes.root && is_within(parent, &changes.root) && !wanted.contains(*parent)
        })
        .collect();

    for parent in parents.into_iter().rev() {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a directory with other files stays"
        )]
        let _ =
            Entry::open(directories, parent, false).and_then(|entry| fs::remove_dir(&entry.path));
    }
    Ok(())
}

/// Deletes the files of the live paths in which no container has written anything. Returns the others that
/// hold files of a deployment, which may be part of the data by now.
pub(super) fn remove_unused(
    store: &Store,
    directories: &Directories,
) -> Result<BTreeSet<PathBuf>, Failure> {
    let mut state = store.state()?;
    let is_unused = |root: &&PathBuf| {
        presence(&state.manifest, &directories.live(root), root) != Presence::Data
    };
    let unused: Vec<PathBuf> = state.installed.keys().filter(is_unused).cloned().collect();

    for (relative, file) in state.manifest.extract_if(.., |path, file| {
        file.is_created && unused.iter().any(|root| is_within(path, root))
    }) {
        for hash in &file.hashes {
            delete(directories, &relative, hash)
                .map_err(cannot_change(&directories.live(&relative)))?;
        }
    }

    state
        .installed
        .retain(|root, _| !unused.iter().any(|unused| is_within(root, unused)));
    if !unused.is_empty() {
        store.write_state(&state)?;
    }

    let has_deployed = |root: &&PathBuf| {
        state
            .manifest
            .iter()
            .any(|(path, file)| file.is_created && is_within(path, root))
    };
    Ok(state
        .installed
        .keys()
        .filter(has_deployed)
        .map(|root| directories.live(root))
        .collect())
}

fn open_without_following(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .custom_flags((OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits())
        .open(path)
}

fn set_mode(path: &Path, content: &TreeEntry) -> io::Result<()> {
    match content {
        TreeEntry::File { access, .. }
            if access_of(&path.symlink_metadata()?).mode != access.mode =>
        {
            set_access(
                &open_without_following(path)?,
                Access {
                    owner: None,
                    ..*access
                },
            )
        }
        _ => Ok(()),
    }
}

/// Puts an entry in place atomically.
fn write(path: &Path, content: &TreeEntry, store: &Store) -> io::Result<()> {
    let parent = path.parent().unwrap_or(path);
    let present = path.symlink_metadata().if_found()?;

    match (content, &present) {
        (TreeEntry::Directory { .. }, Some(_)) => fs::remove_file(path)?,
        // Docker creates a directory for a mount whose file was missing. One with content stays.
        (_, Some(present)) if present.is_dir() => fs::remove_dir(path)?,
        _ => {}
    }

    match content {
        TreeEntry::Directory { access } => create_directory(path, *access),
        TreeEntry::Link { target } => Ok(Builder::new()
            .make_in(parent, |draft| symlink(target, draft))?
            .persist(path)?),
        TreeEntry::File { access, hash } => {
            let mut file = NamedTempFile::new_in(parent)?;
            io::copy(&mut File::open(store.blob(hash))?, file.as_file_mut())?;

            // An owner that a container or an admin has chosen stays.
            let chosen = present
                .filter(|file| file.is_file() && file.uid() != 0)
                .and_then(|file| access_of(&file).owner);
            set_access(
                file.as_file(),
                Access {
                    owner: chosen.or(access.owner),
                    ..*access
                },
            )?;
            Ok(file.persist(path).map(drop)?)
        }
    }
}

fn create_directory(path: &Path, mut access: Access) -> io::Result<()> {
    // A private directory stays so, as programs such as sshd and PostgreSQL demand.
    if !nix::unistd::geteuid().is_root() && access.is_public() {
        access.mode |= SHARED_BITS;
    }

    fs::create_dir(path)?;
    set_access(&open_without_following(path)?, access)
}
