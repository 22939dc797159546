//! Reads and writes host files that are bind-mounted into a container. Such files must be changed
//! in place: a container does not see a new file of the same name.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Maximum file size, in bytes. Neither weave nor Docker writes files this large, so they are
/// refused.
const MAX_LENGTH: u64 = 64 * 1024;

/// Reads a file.
///
/// # Errors
/// If the file is not a regular file, is not UTF-8, is too long, or cannot be read.
pub fn read(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    open(path, OpenOptions::new().read(true))?
        .take(MAX_LENGTH + 1)
        .read_to_string(&mut text)?;
    if text.len() as u64 > MAX_LENGTH {
        return Err(io::Error::other("the file is larger than 64 KiB"));
    }
    Ok(text)
}

/// Overwrites a file. A concurrent reader sees the beginning of the new text, never an empty file.
///
/// # Errors
/// If the file is not a regular file, or cannot be written.
pub(super) fn write(path: &Path, text: &str) -> io::Result<Metadata> {
    let mut file = open(path, OpenOptions::new().write(true))?;
    file.write_all(text.as_bytes())?;
    let end = file.stream_position()?;
    file.set_len(end)?;
    file.metadata()
}

/// Opens a regular file without following a symbolic link, because other users may be able to
/// write to the directory.
fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)?;
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(io::Error::other("not a regular file"))
    }
}
