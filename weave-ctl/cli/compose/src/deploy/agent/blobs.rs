//! Receives files by their hashes, and unpacks trees of them.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use jiff::Timestamp;
use sha2::{Digest as _, Sha256};
use weave_os::file::IfFound as _;
use weave_release::tree::{ContentHash, TreeEntry, resolve};

use super::store::Store;
use crate::deploy::disk::set_access;
use crate::deploy::frames::Frame;
use crate::deploy::link::Link;
use crate::{Failure, Outcome, cannot_change};

const BLOB_MODE: u32 = 0o660;

/// Returns those of the trees whose listings are missing, and the missing files of the others.
pub(super) fn missing<'a>(
    store: &Store,
    trees: impl IntoIterator<Item = &'a ContentHash>,
) -> Result<BTreeSet<ContentHash>, Failure> {
    let mut missing = BTreeSet::new();

    for hash in trees {
        match store.listing(hash)? {
            Some(tree) => missing.extend(
                tree.values()
                    .filter_map(TreeEntry::file_hash)
                    .filter(|file| !store.blob(file).exists())
                    .cloned(),
            ),
            None => missing.extend([hash.clone()]),
        }
    }

    Ok(missing)
}

/// Fails unless files of this size fit twice: as they arrive, and where containers see them. Finding that
/// out by trying would leave a database beside them without room.
pub(super) fn check_room(store: &Store, bytes: u64) -> Outcome {
    let disk = nix::sys::statvfs::statvfs(&store.root)
        .map_err(|errno| cannot_change(&store.root)(errno.into()))?;
    let (needed, free) = (2 * bytes, disk.blocks_available() * disk.fragment_size());

    // Some file systems don't know their size.
    if needed > free && disk.blocks() > 0 {
        bail!(
            "The release's files need {:.1} MB in {}, and {:.1} MB are free.",
            needed as f64 / 1e6,
            store.root.display(),
            free as f64 / 1e6
        );
    }
    Ok(())
}

/// Returns the next part of a file or an image; `None` at its end.
pub(super) async fn next_data(link: &mut Link) -> Result<Option<Vec<u8>>, Failure> {
    match link.receive().await {
        Some(Frame::Data(part)) => Ok(Some(part)),
        Some(Frame::EndOfData) => Ok(None),
        _ => bail!("The transfer has ended early."),
    }
}

/// Stores the content that follows for each hash. What has arrived is kept even if the link fails, so
/// that the next attempt sends only the rest.
pub(super) async fn receive(store: &Store, hashes: &[ContentHash], link: &mut Link) -> Outcome {
    let directory = store.temporary_directory()?;
    let mut received = Vec::new();

    let outcome = async {
        for hash in hashes {
            let path = directory.path().join(hash.as_str());
            if receive_file(&path, link).await? != *hash {
                bail!("A file has changed while it was being sent. Repeat this command.");
            }
            received.push((path, store.blob(hash)));
        }
        Ok(())
    };
    let outcome = outcome.await;

    store.sync()?;
    for (path, blob) in received {
        fs::rename(path, &blob).map_err(cannot_change(&blob))?;
    }
    outcome
}

async fn receive_file(path: &Path, link: &mut Link) -> Result<ContentHash, Failure> {
    let mut file = File::create(path).map_err(cannot_change(path))?;
    file.set_permissions(Permissions::from_mode(BLOB_MODE))
        .map_err(cannot_change(path))?;

    let mut hasher = Sha256::new();
    while let Some(part) = next_data(link).await? {
        hasher.update(&part);
        file.write_all(&part).map_err(cannot_change(path))?;
    }

    Ok(hasher.into())
}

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
    let tree = store
        .listing(hash)?
        .ok_or_else(|| cannot_change(&store.blob(hash))(io::ErrorKind::NotFound.into()))?;

    for (relative, entry) in &tree {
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
