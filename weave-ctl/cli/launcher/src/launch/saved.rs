//! The configuration of the last launch, which outlives `weave stop` (control.md 8.3).

use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_client::presence::OPTIONS_FILE;
use weave_daemon::saved_password::SavedPassword;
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
pub(super) fn load(directories: &[PathBuf]) -> Result<Option<ConfigLayers>, Failure> {
    let mut result = Ok(None);
    let paths = directories
        .iter()
        .map(|directory| directory.join(OPTIONS_FILE));

    for path in paths.filter(|path| path.exists()) {
        match fs::read(&path).and_then(|text| parse(&text)) {
            Ok(layers) => return Ok(Some(layers)),
            Err(error) => {
                result = Err(failure!(
                    "cannot read the options of the last launch from {}: {error}",
                    path.display()
                ))
            }
        }
    }

    result
}

fn parse(text: &[u8]) -> io::Result<ConfigLayers> {
    serde_json::from_slice(text).map_err(|error| {
        io::Error::other(format!(
            "the file is damaged ({error}): restore a backup, or run 'weave reset --force'"
        ))
    })
}

/// Returns the saved configuration; `None` if there is none.
pub(crate) fn read(paths: &Paths) -> Result<Option<ConfigLayers>, Failure> {
    load(&directories(paths, None))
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
        let _ = write(paths, &layers);
    }
}

/// Removes the saved options, the password and the key. The configuration file stays.
pub(crate) fn forget(paths: &Paths) -> io::Result<()> {
    let directories = read(paths)
        .ok()
        .flatten()
        .unwrap_or_default()
        .directories(paths);

    for directory in &directories {
        for name in [OPTIONS_FILE, file_names::CREDENTIALS] {
            crate::reset::remove(&directory.join(name))?;
        }
    }

    SavedPassword { directories }.forget()
}
