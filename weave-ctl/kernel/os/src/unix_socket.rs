//! Creates listening Unix sockets. The owner and mode of the socket file are set before listening
//! starts, so an unauthorised client never has a chance to connect.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown};
use std::os::unix::net::UnixListener;
use std::path::Path;

use socket2::{Domain, SockAddr, Socket, Type};

/// Maximum number of connections that the kernel queues while they wait to be accepted.
const BACKLOG: i32 = 1024;

/// Owner and mode of a socket file. `None` keeps the user or group of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketAccess {
    /// ID of the user who owns the socket file.
    pub user: Option<u32>,
    /// ID of the group that owns the socket file.
    pub group: Option<u32>,
    /// Permission bits, e.g. `0o660`.
    pub mode: u32,
}

/// Listens at a path, after removing the socket that an earlier process left there. The listener is
/// non-blocking.
///
/// # Errors
/// `AlreadyExists` if there is a file that is not a socket; otherwise the kernel's error.
pub fn listen(path: &Path, access: SocketAccess) -> io::Result<UnixListener> {
    remove_stale(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;

    let prepared = chown(path, access.user, access.group)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(access.mode)))
        .and_then(|()| socket.listen(BACKLOG))
        .and_then(|()| socket.set_nonblocking(true));
    if let Err(error) = prepared {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the first error is the one to report"
        )]
        let _ = fs::remove_file(path);
        return Err(error);
    }

    Ok(socket.into())
}

/// Removes a socket file; a missing file is not an error.
///
/// # Errors
/// `AlreadyExists` if the file is not a socket; otherwise the kernel's error.
pub fn remove_stale(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => fs::remove_file(path),
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "exists and is not a socket",
        )),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
