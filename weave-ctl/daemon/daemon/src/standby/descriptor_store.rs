//! systemd's file descriptor store (sd_notify(3)), in which the sockets survive even if the daemon
//! and the standby process are killed together. Without systemd, these functions do nothing.

use std::io;
use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd};

use data_encoding::BASE64URL_NOPAD;
use sd_notify::NotifyState;
use weave_sockets::SocketKey;

/// Sockets that systemd has passed to this process.
#[derive(Default)]
pub(super) struct PassedSockets {
    /// Sockets that an earlier standby process has stored.
    pub(super) stored: Vec<(SocketKey, OwnedFd)>,
    /// Sockets from the socket unit `weave-plugin.socket`.
    pub(super) activated: Vec<OwnedFd>,
}

/// Takes the passed sockets. Must be called only once.
pub(super) fn take_passed() -> io::Result<PassedSockets> {
    let mut passed = PassedSockets::default();
    for (descriptor, name) in sd_notify::listen_fds_with_names()? {
        // SAFETY: systemd has opened this descriptor for this process, and nothing else takes it.
        let socket = unsafe { OwnedFd::from_raw_fd(descriptor) };
        match decode(&name) {
            Some(key) => passed.stored.push((key, socket)),
            None => passed.activated.push(socket),
        }
    }
    Ok(passed)
}

pub(super) fn add(key: &SocketKey, socket: &OwnedFd) {
    let name = encode(key);
    // Turn off polling, or systemd would close a UDP socket when an ICMP error arrives for it.
    let message = [
        NotifyState::FdStore,
        NotifyState::FdName(&name),
        NotifyState::Custom("FDPOLL=0"),
    ];
    if let Err(error) = sd_notify::notify_with_fds(&message, &[socket.as_fd()]) {
        tracing::warn!(%error, "cannot store a socket in systemd");
    }
}

pub(super) fn remove(key: &SocketKey) {
    if let Err(error) = sd_notify::notify(&[
        NotifyState::FdStoreRemove,
        NotifyState::FdName(&encode(key)),
    ]) {
        tracing::warn!(%error, "cannot remove a socket from systemd's store");
    }
}

/// Returns the name of a socket in the store, which must not contain a colon.
fn encode(key: &SocketKey) -> String {
    BASE64URL_NOPAD.encode(&weave_types::to_json(key).into_bytes())
}

fn decode(name: &str) -> Option<SocketKey> {
    serde_json::from_slice(&BASE64URL_NOPAD.decode(name.as_bytes()).ok()?).ok()
}
