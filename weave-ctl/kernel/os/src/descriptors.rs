//! Safe wrappers for operations on file descriptors, so that other crates can forbid `unsafe`.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a descriptor with the tokio runtime, so that a task can wait for it to be readable.
///
/// # Errors
/// If the kernel refuses to watch it.
pub fn watch_readable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the descriptor is owned, and lives as long as the registration.
    Ok(unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?)
}

/// Returns the sockets that a service manager such as systemd has passed to this process. Each
/// entry has the original descriptor number, the socket's name and a duplicate of the descriptor.
/// The originals stay open, because the daemon needs them again if it restarts within this process.
///
/// # Errors
/// If the service manager's environment variables are invalid, or a descriptor cannot be
/// duplicated.
pub fn passed_sockets() -> io::Result<Vec<(RawFd, String, OwnedFd)>> {
    let mut sockets = Vec::new();
    for (number, name) in sd_notify::listen_fds_with_names()? {
        // SAFETY: the service manager says that this number is an open descriptor, which this
        // process never closes.
        let fd = unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned()?;
        sockets.push((number, name, fd));
    }
    Ok(sockets)
}
