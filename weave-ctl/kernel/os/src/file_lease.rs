//! Read leases (fcntl(2)), which make another process wait when it opens a file for writing.
//!
//! The kernel unblocks the waiting process when the lease is released or its owner exits, and at
//! the latest after `fs.lease-break-time`, normally 45 s.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// `F_SETSIG` of `asm-generic/fcntl.h`.
const SET_SIGNAL: i32 = 10;

/// A read lease on a file. Dropping it releases the lease.
#[derive(Debug)]
pub struct FileLease(File);

impl FileLease {
    /// Leases a file, and creates it if it is missing.
    ///
    /// # Errors
    /// If the file can't be opened, already has a writer, or its file system has no leases.
    pub fn take(path: &Path) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_CREAT | libc::O_NOFOLLOW)
            .mode(0o644)
            .open(path)?;
        let lease = Self(file);

        // The kernel signals us when a writer opens the file. The default signal, SIGIO, would
        // terminate this process, so switch to SIGURG, which is ignored by default.
        lease.control(SET_SIGNAL, libc::SIGURG)?;
        lease.control(libc::F_SETLEASE, libc::F_RDLCK)?;
        Ok(lease)
    }

    /// Returns whether another process has tried to open the file for writing since it was leased.
    #[must_use]
    pub fn has_writer(&self) -> bool {
        !matches!(self.control(libc::F_GETLEASE, 0), Ok(libc::F_RDLCK))
    }

    fn control(&self, command: i32, argument: i32) -> io::Result<i32> {
        // SAFETY: the descriptor is open, and these commands take no pointer.
        let result = unsafe { libc::fcntl(self.0.as_raw_fd(), command, argument) };
        Ok(nix::Error::result(result)?)
    }
}

impl Drop for FileLease {
    fn drop(&mut self) {
        // Release the lease explicitly. Closing the file is not enough, because a forked child
        // shares the descriptor until it calls `exec`.
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the lease ends with the last descriptor anyway"
        )]
        let _ = self.control(libc::F_SETLEASE, libc::F_UNLCK);
    }
}
