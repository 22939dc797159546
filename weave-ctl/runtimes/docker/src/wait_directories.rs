//! Host directories with the wait helper, which the Docker API proxy mounts into containers at `/w`
//! (control.md 4.4). The helper delays a container's command until the container is attached.
//!
//! The directories are in the data directory and not below /run, for three reasons. A container
//! mounts them for its whole life, Docker starts containers before weave when the host boots, and
//! /run may be mounted `noexec`.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Directory below the data directory.
const DIRECTORY: &str = "wait";
/// File name of the wait helper in each directory.
const PROGRAM: &str = "w";
/// File beside the wait helper that limits what the helper waits for. Without the file, the helper
/// waits for the interface and the multicast route.
const MODE_FILE: &str = "way";
/// Content of the mode file that makes the helper wait for the interface only.
const NO_MULTICAST: &str = "nomcast";

/// Host directories to be mounted read-only at `/w`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitDirectories {
    /// Directory whose helper waits for the interface, and for the multicast route if containers
    /// currently get one.
    pub(crate) wait: PathBuf,
    /// Directory whose helper waits for the interface only.
    pub(crate) wait_nomcast: PathBuf,
    /// Directory whose helper doesn't wait at all.
    pub(crate) noop: PathBuf,
}

impl WaitDirectories {
    /// Returns the paths of the directories, which may not exist yet.
    #[must_use]
    pub(crate) fn paths(data_dir: &Path) -> Self {
        let root = Self::root(data_dir);

        Self {
            wait: root.join("w"),
            wait_nomcast: root.join("w-nomcast"),
            noop: root.join("w-noop"),
        }
    }

    /// Creates or updates the directories with the wait helper of this release. Containers that
    /// start meanwhile find either the old or the new helper. `multicast` tells whether containers
    /// get a multicast route; it applies to existing containers as well.
    ///
    /// # Errors
    /// Fails if this build doesn't include the wait helper, or a file cannot be written. The error
    /// names the file.
    pub fn prepare(data_dir: &Path, multicast: bool) -> io::Result<Self> {
        let helper = weave_embedded::WAIT_HELPER
            .bytes()
            .map_err(io::Error::other)?;
        Self::prepare_from(&helper, data_dir, multicast)
    }

    fn prepare_from(program: &[u8], data_dir: &Path, multicast: bool) -> io::Result<Self> {
        let directories = Self::paths(data_dir);
        let modes = [
            (&directories.wait, (!multicast).then_some(NO_MULTICAST)),
            (&directories.wait_nomcast, Some(NO_MULTICAST)),
            (&directories.noop, Some("noop")),
        ];

        for (directory, mode_file) in modes {
            let created = DirBuilder::new()
                .recursive(true)
                .mode(0o755)
                .create(directory);
            // Set the mode again explicitly, because the umask may have masked it at creation.
            let opened = created.and_then(|()| set_mode(directory, 0o755));
            opened.map_err(|e| with_path(directory, &e))?;

            match mode_file {
                Some(mode_file) => {
                    replace(&directory.join(MODE_FILE), mode_file.as_bytes(), 0o444)?
                }
                None => remove(&directory.join(MODE_FILE))?,
            }
            replace(&directory.join(PROGRAM), program, 0o555)?;
        }

        // A container in a user namespace accesses the parent directories as "others". Let it
        // traverse them, without allowing it to list them.
        for directory in [data_dir.to_owned(), data_dir.join(DIRECTORY)] {
            let opened = fs::metadata(&directory)
                .and_then(|meta| set_mode(&directory, meta.permissions().mode() | 0o011));
            opened.map_err(|e| with_path(&directory, &e))?;
        }

        Ok(directories)
    }

    /// Returns the parent of all directories.
    #[must_use]
    pub fn root(data_dir: &Path) -> PathBuf {
        data_dir.join(DIRECTORY)
    }
}

/// Sets the mode only if it differs, so that a correct mode causes no error on a read-only file
/// system.
fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    if fs::metadata(path)?.permissions().mode() & 0o777 == mode & 0o777 {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Writes a file atomically. A file with the right content and mode is left alone, because running
/// containers share its inode. If writing fails for any reason but permissions (a full disk, for
/// example), keeps an existing file and only logs a warning.
fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let same = fs::read(path).is_ok_and(|old| old == content);
    if same && fs::metadata(path).is_ok_and(|meta| meta.permissions().mode() & 0o777 == mode) {
        return Ok(());
    }

    let new = path.with_extension("new");
    let written = fs::write(&new, content)
        .and_then(|()| fs::set_permissions(&new, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::rename(&new, path));

    match written {
        Err(error) if path.exists() && error.kind() != io::ErrorKind::PermissionDenied => {
            tracing::warn!(%error, path = %path.display(), "a file of the wait helper stays as it was");
            #[expect(
                clippy::let_underscore_must_use,
                reason = "it may not have been created, and the next attempt overwrites it"
            )]
            let _ = fs::remove_file(&new);
            Ok(())
        }
        written => written.map_err(|e| with_path(path, &e)),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(with_path(path, &error)),
        _ => Ok(()),
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn inode(directory: &Path) -> u64 {
        fs::metadata(directory.join("w")).unwrap().ino()
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn directories_are_kept_and_replaced_at_an_upgrade() {
        let dir = tempfile::tempdir().unwrap();
        let (helper, data) = (b"one", dir.path().join("data"));
        DirBuilder::new().mode(0o700).create(&data).unwrap();

        let directories = WaitDirectories::prepare_from(helper, &data, true).unwrap();
        let before = inode(&directories.wait);
        assert_eq!(
            WaitDirectories::prepare_from(helper, &data, true).unwrap(),
            directories
        );
        assert_eq!(
            inode(&directories.wait),
            before,
            "the same helper in another file"
        );

        let helper = b"two";
        WaitDirectories::prepare_from(helper, &data, true).unwrap();
        for (directory, mode_file) in [
            (&directories.wait, None),
            (&directories.wait_nomcast, Some("nomcast")),
            (&directories.noop, Some("noop")),
        ] {
            assert_eq!(fs::read(directory.join("w")).unwrap(), b"two");
            assert_eq!(
                fs::read_to_string(directory.join("way")).ok().as_deref(),
                mode_file
            );
            assert_eq!(
                (mode(directory), mode(&directory.join("w"))),
                (0o755, 0o555)
            );
            assert_eq!(mode(&data), 0o711, "others get through, and see nothing");
            let files = fs::read_dir(directory).unwrap().count();
            assert_eq!(
                files,
                1 + usize::from(mode_file.is_some()),
                "left over in {directory:?}"
            );
        }

        // Existing containers follow a changed --no-multicast-route.
        let mode_file = || fs::read_to_string(directories.wait.join("way")).ok();
        WaitDirectories::prepare_from(helper, &data, false).unwrap();
        assert_eq!(mode_file().as_deref(), Some("nomcast"));
        WaitDirectories::prepare_from(helper, &data, true).unwrap();
        assert_eq!(mode_file(), None);
    }
}
