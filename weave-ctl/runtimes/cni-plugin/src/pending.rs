//! Requests to detach containers while the daemon does not run. The daemon executes them when it
//! starts.

use std::fs::{self, DirBuilder, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;

use super::daemon::directory;

/// Saves a request durably. The file is named after a hash of the request, so repeating a request
/// doesn't create more files.
pub(crate) fn save(body: &[u8]) -> io::Result<()> {
    let directory = directory("WEAVE_DATA_DIR", "/var/lib/weave").join("cni");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)?;

    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    let file = directory.join(format!("{:016x}.detach", hasher.finish()));
    let new = file.with_extension(format!("{}.new", std::process::id()));

    fs::write(&new, body)?;
    // Flush to disk, because containers often stop when the host is about to shut down.
    File::open(&new)?.sync_all()?;
    fs::rename(&new, &file)?;
    File::open(&directory)?.sync_all()
}
