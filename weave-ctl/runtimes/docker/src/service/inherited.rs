//! Sockets that a service manager has opened and passed to the daemon (socket activation).

use std::io;
use std::os::fd::BorrowedFd;

use crate::proxy::InheritedSocket;

/// Duplicates all inherited sockets. The originals stay open, as a daemon that restarts within the process needs them
/// again.
pub(super) fn passed() -> io::Result<Vec<InheritedSocket>> {
    let duplicate = |(number, name)| {
        // SAFETY: the service manager says that this number is an open descriptor, which this process never closes.
        let fd = unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned()?;
        Ok(InheritedSocket { name, number, fd })
    };
    sd_notify::listen_fds_with_names()?.map(duplicate).collect()
}

/// Returns whether a service manager waits for the readiness notification. During boot Docker may be waiting for it
/// too, so the daemon must not wait for Docker.
pub fn is_awaited() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}
