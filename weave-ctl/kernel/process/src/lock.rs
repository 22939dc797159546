//! Lock file that allows one daemon per host: `weave.lock` in the run directory.
//!
//! A `DaemonLock` locks two bytes of the file. The lock on byte 1 keeps other daemons out, and the
//! lock on byte 0 signals that the PID in the file is valid. The kernel releases both when the
//! process exits, so no stale lock remains.
//!
//! Any user may read the file, and could block the daemon by putting a read lock on it. weave
//! itself takes only write locks, so when it finds a read lock it deletes the file and creates a
//! new one. The new file becomes readable for other users only after it is locked.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

use crate::exiting::is_exiting;

/// Offset of the byte that is locked once the file contains the holder's PID.
const PID_VALID: libc::off_t = 0;
/// Offset of the byte that is locked to keep other daemons out.
const EXCLUSION: libc::off_t = 1;

/// The lock that makes this process the only daemon on the host. Dropping it releases the lock.
#[derive(Debug)]
pub struct DaemonLock {
    /// Holds the locks; closing the file releases them.
    file: File,
}

/// Reason why the lock was not acquired.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock. Contains that process's PID, if it has been written yet.
    #[error("weave is already running; you can stop it with 'weave stop'.")]
    Held(Option<i32>),
    /// The lock file cannot be used.
    #[error("cannot use {path}: {source}")]
    File {
        /// Path of the lock file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Borrows the lock file. The lock is held until all duplicates of the descriptor are closed, even
/// in other processes.
impl AsFd for DaemonLock {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl DaemonLock {
    /// Acquires the lock and writes the PID into the file. Creates the directory if missing.
    ///
    /// # Errors
    /// [`LockError::Held`] if another process has the lock; [`LockError::File`] if the file cannot
    /// be created, locked or written.
    pub fn acquire(run_dir: &Path) -> Result<Self, LockError> {
        let path = lock_path(run_dir);
        let failed = |source| LockError::File {
            path: path.clone(),
            source,
        };
        fs::create_dir_all(run_dir).map_err(failed)?;

        loop {
            let mut file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(&path)
                .map_err(failed)?;

            match fcntl(&file, FcntlArg::F_OFD_SETLK(&byte(EXCLUSION))) {
                Ok(_) => {}
                // The obstacle is a read lock, which no daemon takes. Start again with a new file.
                Err(Errno::EAGAIN | Errno::EACCES) if !is_locked(&file, EXCLUSION) => {
                    fs::remove_file(&path).map_err(failed)?;
                    continue;
                }
                Err(Errno::EAGAIN | Errno::EACCES) => {
                    return Err(LockError::Held(Self::holder(run_dir)));
                }
                Err(e) => return Err(failed(e.into())),
            }

            // `weave reset` may have deleted the file since we opened it. A lock on a deleted file
            // keeps nobody out, so start again in that case.
            let is_same_file = match (fs::metadata(&path), file.metadata()) {
                (Ok(a), Ok(b)) => (a.dev(), a.ino()) == (b.dev(), b.ino()),
                _ => false,
            };
            if !is_same_file {
                continue;
            }

            // Overwrite the old PID before truncating, so that this also works on a full disk.
            let number = format!("{}\n", std::process::id());
            file.write_all(number.as_bytes())
                .and_then(|()| file.set_len(number.len() as u64))
                .map_err(failed)?;

            match fcntl(&file, FcntlArg::F_OFD_SETLK(&byte(PID_VALID))) {
                Ok(_) => {}
                Err(Errno::EAGAIN | Errno::EACCES) => {
                    fs::remove_file(&path).map_err(failed)?;
                    continue;
                }
                Err(e) => return Err(failed(e.into())),
            }

            file.set_permissions(fs::Permissions::from_mode(0o644))
                .map_err(failed)?;
            return Ok(Self { file });
        }
    }

    /// Returns the PID of the process that holds the lock.
    #[must_use]
    pub fn holder(run_dir: &Path) -> Option<i32> {
        let file = File::open(lock_path(run_dir)).ok()?;
        if !is_locked(&file, PID_VALID) {
            return None;
        }

        read_pid(file)
    }

    /// Returns whether the process with this PID has the lock file open.
    #[must_use]
    pub fn is_open_in(run_dir: &Path, pid: i32) -> bool {
        let lock = file_identity(lock_path(run_dir));
        let mut open = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();

        lock.is_some() && open.any(|descriptor| file_identity(descriptor.path()) == lock)
    }

    /// Returns the PID of the lock's last holder if it was killed but has not finished exiting.
    /// Such a process may still be using its ports and the database after the lock has been
    /// released.
    #[must_use]
    pub fn exiting_holder(run_dir: &Path) -> Option<i32> {
        let last = read_pid(File::open(lock_path(run_dir)).ok()?);
        last.filter(|pid| is_exiting(*pid))
    }
}

/// Returns the device and inode numbers of a file.
fn file_identity(path: PathBuf) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

fn read_pid(file: File) -> Option<i32> {
    let mut text = String::new();
    file.take(32).read_to_string(&mut text).ok()?;
    text.trim().parse().ok().filter(|pid| *pid > 0)
}

fn lock_path(run_dir: &Path) -> PathBuf {
    run_dir.join("weave.lock")
}

/// Describes a write lock on the single byte at offset `at`.
fn byte(at: libc::off_t) -> libc::flock {
    libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: at,
        l_len: 1,
        l_pid: 0,
    }
}

/// Returns whether the byte at offset `at` has a write lock that was taken through another open
/// file.
fn is_locked(file: impl AsFd, at: libc::off_t) -> bool {
    // Ask whether a read lock could be taken, because only write locks conflict with one.
    let mut lock = libc::flock {
        l_type: libc::F_RDLCK as libc::c_short,
        ..byte(at)
    };
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok()
        && lock.l_type != libc::F_UNLCK as libc::c_short
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_is_held_until_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let run = dir.path().join("run");
        assert_eq!(DaemonLock::holder(&run), None);

        let lock = DaemonLock::acquire(&run).unwrap();
        let ours = i32::try_from(std::process::id()).unwrap();
        assert_eq!(DaemonLock::holder(&run), Some(ours));
        assert!(
            matches!(DaemonLock::acquire(&run), Err(LockError::Held(Some(pid))) if pid == ours)
        );

        drop(lock);
        assert_eq!(DaemonLock::holder(&run), None);
        drop(DaemonLock::acquire(&run).unwrap());
    }

    #[test]
    fn a_readers_lock_does_not_keep_the_daemon_out() {
        for position in [PID_VALID, EXCLUSION] {
            let dir = tempfile::tempdir().unwrap();
            drop(DaemonLock::acquire(dir.path()).unwrap());
            let reader = File::open(lock_path(dir.path())).unwrap();
            let shared = libc::flock {
                l_type: libc::F_RDLCK as libc::c_short,
                ..byte(position)
            };
            fcntl(&reader, FcntlArg::F_OFD_SETLKW(&shared)).unwrap();

            let _lock = DaemonLock::acquire(dir.path()).unwrap();
            assert!(matches!(
                DaemonLock::acquire(dir.path()),
                Err(LockError::Held(Some(_)))
            ));
        }
    }

    #[test]
    fn a_stale_pid_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("weave.lock"), "1\n").unwrap();

        assert_eq!(DaemonLock::holder(dir.path()), None);
    }

    #[test]
    fn the_error_names_the_lock_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();

        let error = DaemonLock::acquire(&file).unwrap_err().to_string();
        assert!(error.contains("weave.lock"), "{error}");
    }
}
