//! Requests to detach containers while the daemon does not run. The daemon executes them when it
//! starts.

use std::fs::{self, DirBuilder, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;

use super::daemon::directory;

/// Saves a request durably. The same request has the same file, so that repetitions take no space.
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
    // Containers often end because the host shuts down.
    File::open(&new)?.sync_all()?;
    fs::rename(&new, &file)?;
    File::open(&directory)?.sync_all()
}
