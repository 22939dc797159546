//! Finds out who occupies a port.
//!
//! Any user can bind weave's ports while they're free, and that must not prevent the daemon from
//! starting. A port that root occupies is different: that is the administrator's decision, and the
//! program may be another instance of weave.

use std::io;

use weave_os::socket_table;

/// Returns whether `error` means that a user other than root occupies the TCP port at the end of
/// `address`.
#[must_use]
pub fn is_tcp_conflict_with_user(address: &str, error: &io::Error) -> bool {
    let Some(Ok(port)) = address.rsplit(':').next().map(str::parse::<u16>) else {
        return false;
    };

    // Check that root isn't listening, instead of looking for the user's socket. The kernel doesn't
    // list TCP sockets that are bound but not listening.
    error.kind() == io::ErrorKind::AddrInUse
        && socket_table::tcp().is_ok_and(|sockets| {
            !sockets.iter().any(|socket| {
                socket.address.port() == port && socket.is_listening && socket.uid == 0
            })
        })
}

/// Returns the ID of a user other than root who has a socket on a UDP port in the calling thread's
/// network namespace.
///
/// # Errors
/// If the sockets cannot be listed.
pub fn unprivileged_udp_user(port: u16) -> io::Result<Option<u32>> {
    let mut sockets = socket_table::udp()?.into_iter();
    let found = sockets.find(|socket| socket.address.port() == port && socket.uid != 0);
    Ok(found.map(|socket| socket.uid))
}
