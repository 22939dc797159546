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

use weave_os::file::replace_private;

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
#[must_use]
pub fn is_installed(data_dir: &Path) -> bool {
    bytes(&path(data_dir)).is_ok_and(|file| file == content())
}

/// Returns whether Weave Net's daemon is still running, by testing the lock that it holds on its
/// state file.
#[must_use]
pub fn is_weave_net_running(data_dir: &Path) -> bool {
    let Ok(file) = File::open(path(data_dir)) else {
        return false;
    };

    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
}
