//! Reads the configuration file from disk.

use std::io::ErrorKind;
use std::path::Path;

use weave_config::file::{error_at, parse};
use weave_config::{ConfigProblem, Error, Layer};
use weave_os::trusted_path::find_untrusted;
use weave_types::paths::absolute;

/// Maximum size of the file, in bytes.
const MAX_SIZE: u64 = 1 << 20;

/// Reads the file of this host. A missing file sets nothing.
///
/// # Errors
/// As [`read`], or if a user other than root can change the file or a directory above it.
pub(crate) fn load(path: &Path) -> Result<Layer, Error> {
    match path.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => {
            return Ok(Layer::default());
        }
        // A loop of symbolic links ends up here too, so `find_untrusted` never recurses endlessly.
        Err(error) => return Err(unreadable(path, error)),
        Ok(_) => {}
    }

    match find_untrusted(&absolute(path)) {
        Ok(None) => read(path),
        Ok(Some(part)) => Err(error_at(path, 0, ConfigProblem::Untrusted(part))),
        Err(error) => Err(unreadable(path, error)),
    }
}

/// Reads any file, whoever owns it.
///
/// # Errors
/// The first problem in the file, with its line.
pub(crate) fn read(path: &Path) -> Result<Layer, Error> {
    if path
        .metadata()
        .is_ok_and(|file| !file.is_file() || file.len() > MAX_SIZE)
    {
        return Err(unreadable(
            path,
            "it must be a regular file of at most 1 MiB",
        ));
    }

    let text = std::fs::read_to_string(path).map_err(|error| unreadable(path, error))?;
    parse(&text, path)
}

fn unreadable(path: &Path, reason: impl ToString) -> Error {
    error_at(path, 0, ConfigProblem::Unreadable(reason.to_string()))
}
