//! Weave Net's state file on a Kubernetes node while weave runs there (control.md 5.6).
//!
//! A single `kubectl rollout undo` starts Weave Net on every node. With its outdated file, it would
//! hand out the addresses of newer pods again, and without a file, the addresses of all pods. weave
//! therefore replaces the file with a placeholder whose format Weave Net rejects before it changes
//! anything. Only [`super::ExportedStateFile`] makes the file usable again.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use weave_os::file::IfFound as _;
use weave_os::file::replace_private;

use super::ImportFailure;
use super::{BUCKET, KUBERNETES_FILE, boltdb, bytes};

/// Format version of the placeholder. It makes Weave Net exit with the error `mismatched version
/// 0300`.
const VERSION: [u8; 2] = [3, 0];

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(KUBERNETES_FILE)
}

/// Returns the content of the placeholder.
fn content() -> Vec<u8> {
    let items = BTreeMap::from([(&b"version"[..], VERSION.to_vec())]);
    boltdb::write(BUCKET, &items)
}

/// Writes the placeholder, overwriting any state file. The caller must already have imported that
/// file.
///
/// # Errors
/// If the file cannot be written; the old one then remains.
pub fn install(data_dir: &Path) -> io::Result<()> {
    replace_private(&path(data_dir), &content())
}

/// Returns whether the placeholder keeps Weave Net from starting.
///
/// # Errors
/// If the file cannot be read.
pub fn is_installed(data_dir: &Path) -> io::Result<bool> {
    match bytes(&path(data_dir)) {
        Err(ImportFailure::Io(error)) if error.kind() != io::ErrorKind::NotFound => Err(error),
        read => Ok(read.is_ok_and(|file| file == content())),
    }
}

/// Returns whether Weave Net's daemon is still running, by testing the lock that it holds on its
/// state file.
///
/// # Errors
/// If the lock cannot be tested.
pub fn is_weave_net_running(data_dir: &Path) -> io::Result<bool> {
    let Some(file) = File::open(path(data_dir)).if_found()? else {
        return Ok(false);
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
