//! Sockets that a service manager has opened and passed to the daemon (socket activation).

use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

use crate::proxy::InheritedSocket;
use anyhow::Context;

/// Inherited sockets that no part of the daemon has taken yet.
#[derive(Default)]
pub(super) struct Sockets(Vec<InheritedSocket>);

impl Sockets {
    /// Duplicates all inherited sockets. The originals stay open, as a daemon that restarts within the process needs
    /// them again.
    pub(super) fn passed() -> anyhow::Result<Self> {
        let passed = sd_notify::listen_fds_with_names()
            .context("cannot read the sockets passed by the service manager")?;
        let sockets = passed.map(|(number, name)| {
            // SAFETY: the service manager says that this number is an open descriptor, which this process never closes.
            let fd = unsafe { BorrowedFd::borrow_raw(number) };
            Ok(InheritedSocket {
                name,
                number,
                fd: fd.try_clone_to_owned()?,
            })
        });
        sockets.collect::<anyhow::Result<_>>().map(Self)
    }

    /// Removes and returns the sockets at these paths.
    pub(super) fn split_off(&mut self, paths: &[&Path]) -> Self {
        let wanted = |socket: &mut InheritedSocket| paths.iter().any(|path| socket.is_at(path));
        Self(self.0.extract_if(.., wanted).collect())
    }

    /// Takes the Unix socket at a path. Returns `None` if the socket file was deleted, as no client can connect to it.
    pub(super) fn take_at(&mut self, path: &Path) -> Option<OwnedFd> {
        let index = self.0.iter().position(|socket| socket.is_at(path))?;
        let socket = self.0.swap_remove(index);
        if path.exists() {
            return Some(socket.fd);
        }
        tracing::warn!(
            "the service manager's socket {} was deleted and is replaced; restart its socket unit to restore it",
            path.display()
        );
        None
    }

    /// Returns the remaining sockets.
    pub(super) fn rest(self) -> Vec<InheritedSocket> {
        self.0
    }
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
        let mut sockets = Sockets(vec![socket("plugin", 3), socket("gone", 4), socket("proxy", 5)]);
        let path = |name: &str| dir.path().join(name);
        let mut ours = sockets.split_off(&[&path("plugin"), &path("gone"), &path("other")]);
        let rest: Vec<i32> = sockets.rest().iter().map(|socket| socket.number).collect();
        assert_eq!(rest, [5]);
        std::fs::remove_file(path("gone")).unwrap();
        assert!(ours.take_at(&path("plugin")).is_some());
        assert!(ours.take_at(&path("plugin")).is_none(), "twice");
        assert!(ours.take_at(&path("gone")).is_none());
    }
}
