//! Sockets that a service manager has opened and passed to the daemon (socket activation).

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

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

/// Takes the Unix socket at a path. Returns `None` if the socket file was deleted, as no client can connect to it.
pub(super) fn take_at(sockets: &mut Vec<InheritedSocket>, path: &Path) -> Option<OwnedFd> {
    let socket = sockets.extract_if(.., |socket| socket.is_at(path)).next()?;
    if !path.exists() {
        tracing::warn!(
            "the service manager's socket {} was deleted and is replaced; restart its socket unit to restore it",
            path.display()
        );
    }
    path.exists().then_some(socket.fd)
}

/// Returns whether a service manager waits for the readiness notification. During boot Docker may be waiting for it
/// too, so the daemon must not wait for Docker.
pub fn is_awaited() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn sockets_are_assigned_by_path() {
        let dir = tempfile::tempdir().unwrap();
        let socket = |name: &str, number| InheritedSocket {
            name: name.to_owned(),
            number,
            fd: UnixListener::bind(dir.path().join(name)).unwrap().into(),
        };
        let mut sockets = vec![socket("plugin", 3), socket("gone", 4), socket("proxy", 5)];
        let path = |name: &str| dir.path().join(name);

        std::fs::remove_file(path("gone")).unwrap();
        assert!(take_at(&mut sockets, &path("plugin")).is_some());
        assert!(take_at(&mut sockets, &path("plugin")).is_none(), "twice");
        assert!(take_at(&mut sockets, &path("gone")).is_none());
        assert_eq!(Vec::from_iter(sockets.iter().map(|socket| socket.number)), [5]);
    }
}
