//! Checks that no user other than root can change a file that weave trusts, such as its
//! configuration or its password.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use weave_types::paths::absolute;

/// Checks that only root can modify the file at `path`, or redirect the path to another file.
///
/// # Errors
/// If the path does not exist, or [`ErrorKind::PermissionDenied`] if another user can change a
/// component of the path. The message names that component.
pub fn check_trusted(path: &Path) -> io::Result<()> {
    // Fail early on a loop of symbolic links, which `find_untrusted` would follow endlessly.
    path.metadata()?;
    let Some(part) = find_untrusted(absolute(path).components().as_path())? else {
        return Ok(());
    };

    let why = format!(
        "a user other than root can change {}: run 'chown root' and 'chmod go-w' on it",
        part.display()
    );
    Err(io::Error::new(ErrorKind::PermissionDenied, why))
}

/// Returns the first file, directory or symbolic link along `path` that a user other than root can
/// change, or `None` if there is none. The path must be absolute.
///
/// # Errors
/// If a part of the path cannot be read.
pub fn find_untrusted(path: &Path) -> io::Result<Option<PathBuf>> {
    // Check from the root down, so that nobody can replace a part after its check.
    let ancestors: Vec<_> = path.ancestors().collect();
    for part in ancestors.into_iter().rev() {
        let metadata = part.symlink_metadata()?;
        if !is_protected(&metadata) {
            return Ok(Some(part.to_owned()));
        }

        if metadata.is_symlink() {
            // Strip any trailing slash from the target with `components`. If the target is itself a
            // link, the slash would make the kernel follow it before we could check it.
            let target = part.with_file_name(part.read_link()?);
            if let Some(untrusted) = find_untrusted(target.components().as_path())? {
                return Ok(Some(untrusted));
            }
        }
    }

    Ok(None)
}

/// Returns whether only root can change the file, directory or link with this metadata.
fn is_protected(metadata: &Metadata) -> bool {
    let mode = metadata.mode();
    let others_can_write = mode & 0o002 != 0 || (metadata.gid() != 0 && mode & 0o020 != 0);
    // Write permission for others is harmless in two cases: a sticky directory such as /tmp, where
    // only an entry's owner can replace it, and a symbolic link, whose mode the kernel ignores.
    let is_sticky = metadata.is_dir() && mode & 0o1000 != 0;
    metadata.uid() == 0 && (!others_can_write || is_sticky || metadata.is_symlink())
}
