//! Sockets that a service manager has opened and passed to the daemon (socket activation).

use std::io;

use crate::proxy::InheritedSocket;

/// Duplicates all inherited sockets.
pub(super) fn passed() -> io::Result<Vec<InheritedSocket>> {
    let passed = weave_os::descriptors::passed_sockets()?.into_iter();
    Ok(passed
        .map(|(number, name, fd)| InheritedSocket { name, number, fd })
        .collect())
}

/// Returns whether a service manager is waiting for the daemon's readiness notification. During
/// boot, Docker's start may depend on that notification, so the daemon must not wait for Docker in
/// turn.
pub fn is_awaited() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}
