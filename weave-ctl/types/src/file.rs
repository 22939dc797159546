//! Atomic replacement of small state files.

use std::path::Path;
use std::{fs, io};

/// Replaces a file, so that readers see either the old or the new content. The content is first written to the same
/// path with the extension `new`. It is not flushed to disk, and may be lost in a power failure.
///
/// # Errors
/// Fails if the file cannot be written; the old file then remains.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    let new = path.with_extension("new");
    fs::write(&new, content)?;
    fs::rename(new, path)
}
