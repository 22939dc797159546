//! The configuration of the last launch, which outlives `weave stop` (control.md 8.3).

use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_client::presence::OPTIONS_FILE;
use weave_daemon::saved_password::SavedPassword;
use weave_os::file::IfFound as _;
use weave_os::file::replace_private;
use weave_types::file_names;
use weave_types::paths::absolute;

use super::layers::ConfigLayers;
use crate::{Failure, Paths};

/// Returns the directories that each store a copy of the options and the password.
///
/// The run directory comes first, because it stays writable when the disk is not. The environment's
/// data directory is always included, because a launch without options looks there.
pub(crate) fn directories(paths: &Paths, data_dir: Option<&Path>) -> Vec<PathBuf> {
    let mut directories = vec![paths.run_dir.clone()];
    directories.extend(data_dir.map(absolute));
    directories.push(paths.data_dir.clone());
    directories.dedup();
    directories
}

/// Returns the first copy that can be read; `None` if there is no copy.
pub(super) fn load(directories: &[PathBuf]) -> Result<Option<ConfigLayers>, UnusableOptions> {
    let mut result = Ok(None);
    for directory in directories {
        let path = directory.join(OPTIONS_FILE);
        match fs::read(&path).if_found() {
            Ok(None) => {}
            Ok(Some(text)) => match serde_json::from_slice(&text) {
                Ok(layers) => return Ok(Some(layers)),
                Err(error) => result = result.and(Err(UnusableOptions::Damaged(path, error))),
            },
            Err(error) => result = Err(UnusableOptions::Unreadable(path, error)),
        }
    }
    result
}

/// Why no saved copy of the options can be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableOptions {
    /// The options may still be there, so nothing may replace them.
    #[error("cannot read the options of the last launch from {}: {}", .0.display(), .1)]
    Unreadable(PathBuf, io::Error),
    #[error("cannot read the options of the last launch from {}: the file is damaged ({}): restore a backup, or run 'weave reset --force'", .0.display(), .1)]
    Damaged(PathBuf, serde_json::Error),
}

/// Returns the saved configuration; `None` if there is none.
pub(crate) fn read(paths: &Paths) -> Result<Option<ConfigLayers>, Failure> {
    load(&directories(paths, None)).map_err(Failure::error)
}

/// Writes the configuration to every directory that keeps a copy. If one write fails, the others
/// are still attempted before the error is returned.
pub(crate) fn write(paths: &Paths, layers: &ConfigLayers) -> Result<(), Failure> {
    let text = serde_json::to_vec(layers).map_err(Failure::error)?;

    let mut result = Ok(());
    for directory in layers.directories(paths) {
        if let Err(error) = replace_private(&directory.join(OPTIONS_FILE), &text) {
            result = Err(failure!(
                "cannot save the options in {}: {error}",
                directory.display()
            ));
        }
    }
    result
}

/// Lets the next start try the configuration file again, even if an earlier start has failed with
/// the same content.
pub(crate) fn retry_file(paths: &Paths) {
    if let Ok(Some(mut layers)) = read(paths)
        && layers.failed_file.is_some()
    {
        layers.failed_file = None;
        // A full disk must not prevent a start, and the copy in the run directory is enough.
        if let Err(failure) = write(paths, &layers) {
            crate::note(&format!("WARNING: {}", failure.text));
        }
    }
}

/// Removes the saved options, the password and the key. The configuration file stays.
pub(crate) fn forget(paths: &Paths) -> io::Result<()> {
    let layers = read(paths).unwrap_or_else(|failure| {
        crate::note(&format!(
            "WARNING: a key or password in a --data-dir of its own stays: {}",
            failure.text
        ));
        None
    });
    let directories = layers.unwrap_or_default().directories(paths);

    for directory in &directories {
        for name in [OPTIONS_FILE, file_names::CREDENTIALS] {
            weave_os::file::remove(&directory.join(name))?;
        }
    }

    SavedPassword { directories }.forget()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn unreadable_options_are_neither_missing_nor_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["run", "data"].map(|name| dir.path().join(name));
        let load = || load(&[first.clone(), second.clone()]);
        assert!(matches!(load(), Ok(None)));

        replace_private(&second.join(OPTIONS_FILE), b"{").unwrap();
        assert!(matches!(load(), Err(UnusableOptions::Damaged(..))));

        fs::write(&first, "not a directory").unwrap();
        assert!(matches!(load(), Err(UnusableOptions::Unreadable(..))));
    }
}
