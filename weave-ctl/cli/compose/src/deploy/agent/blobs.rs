//! Receives files by their hashes.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use sha2::{Digest as _, Sha256};
use weave_release::tree::{ContentHash, TreeEntry};

use super::store::Store;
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
    let needed = 2 * bytes;

    match free_space(store) {
        Some(free) if needed > free => bail!(
            "The release's files need {} kB in {}, and {} kB are free.",
            needed.div_ceil(1000),
            store.root.display(),
            free / 1000
        ),
        _ => Ok(()),
    }
}

/// Returns the bytes that are free in the store; `None` before there is one, or if its file system
/// doesn't know its size.
pub(super) fn free_space(store: &Store) -> Option<u64> {
    let disk = nix::sys::statvfs::statvfs(&store.root)
        .ok()
        .filter(|disk| disk.blocks() > 0)?;

    Some(disk.blocks_available() * disk.fragment_size())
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
