//! Reading and atomic replacement of small state files.

use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::{fs, io};

/// Tells a missing file from a failure to access it.
///
/// ```
/// use weave_os::file::IfFound as _;
///
/// assert_eq!(std::fs::read("/no/such/file").if_found()?, None);
/// assert!(std::fs::read("/").if_found().is_err());
/// # Ok::<(), std::io::Error>(())
/// ```
pub trait IfFound<T> {
    /// Turns "not found" into `None`.
    ///
    /// # Errors
    /// Every other error.
    fn if_found(self) -> io::Result<Option<T>>;
}

impl<T> IfFound<T> for io::Result<T> {
    fn if_found(self) -> io::Result<Option<T>> {
        match self {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some),
        }
    }
}

/// Reads and parses a JSON file. Returns `None` if the file is missing.
///
/// # Errors
/// If the file cannot be read, or cannot be parsed.
pub fn read_json_if_present<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let content = fs::read(path).if_found()?;
    Ok(content
        .map(|json| serde_json::from_slice(&json))
        .transpose()?)
}

/// Replaces a file, so that readers see either the old or the new content. The content is first
/// written to the same path with the extension `new`. It is not flushed to disk, and may be lost in
/// a power failure.
///
/// ```no_run
/// use std::path::Path;
///
/// let path = Path::new("/run/weave/ports.json");
/// weave_os::file::replace(path, "[6783, 6784]")?;
///
/// let ports: Option<Vec<u16>> = weave_os::file::read_json_if_present(path)?;
/// assert_eq!(ports, Some(vec![6783, 6784]));
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// # Errors
/// Fails if the file cannot be written; the old file then remains.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    let new = path.with_extension("new");
    fs::write(&new, content)?;
    fs::rename(new, path)
}

/// Like [`replace`], for a file that only its owner may read and that must survive a power failure.
/// Creates the directory if necessary. If the file already has this content, nothing is written, so
/// the call succeeds even on a full or read-only disk.
///
/// # Errors
/// Fails if the file cannot be written; the old file then remains.
pub fn replace_private(path: &Path, content: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    fs::create_dir_all(directory_of(path))?;
    replace_durably(path, content, 0o600)
}

/// Removes a file, or a directory with its content, if it exists.
///
/// # Errors
/// If it may exist, and cannot be removed. The message contains the path.
pub fn remove(path: &Path) -> io::Result<()> {
    // Look for the file first, because on a read-only disk even removing a missing file fails.
    let removed = fs::symlink_metadata(path).and_then(|found| {
        if found.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
    });

    removed.if_found().map(drop).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot remove {}: {error}", path.display()),
        )
    })
}

/// Removes a directory if it exists and is empty.
///
/// # Errors
/// If it cannot be removed for another reason.
pub fn remove_dir_if_empty(path: &Path) -> io::Result<()> {
    match fs::remove_dir(path).if_found() {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed.map(drop),
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

/// Like [`replace`], but flushes the file to disk so that it survives a power failure. The file's
/// permissions are set to `mode`, regardless of the umask.
///
/// # Errors
/// Fails if the file cannot be written; the old file then remains.
pub fn replace_durably(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    // No file of anybody else has this name.
    let new = path.with_added_extension("weave-new");
    // Don't reuse a leftover file, which may have wider permissions.
    fs::remove_file(&new).if_found()?;

    let mut file = fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&new)?;
    file.write_all(content)?;
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.sync_all()?;

    // Close the file before the rename, because a program cannot be run while it is open for
    // writing.
    drop(file);
    fs::rename(new, path)?;
    fs::File::open(directory_of(path))?.sync_all()
}
