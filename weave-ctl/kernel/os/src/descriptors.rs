//! Operations on file descriptors that need `unsafe`, for the crates that forbid it.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a descriptor with the tokio runtime, which then tells when it is readable.
///
/// # Errors
/// If the kernel refuses to watch it.
pub fn watch_readable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the descriptor is owned, and lives as long as the registration.
    Ok(unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?)
}

/// Returns the number, the name and a duplicate of each socket that a service manager has passed to
/// this process. The originals stay open, as a daemon that restarts within the process needs them
/// again.
///
/// # Errors
/// If the service manager's variables are invalid, or no descriptor is left.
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
