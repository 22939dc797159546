//! Messages between the daemon and the standby process: JSON over a `SOCK_SEQPACKET` socket that
//! only root can open, each with at most one descriptor.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::Shutdown;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, getsockopt, recvmsg, sendmsg, sockopt,
};
use nix::unistd::Pid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, Socket, Type};
use weave_sockets::SocketKey;
use weave_types::file_names::STANDBY_SOCKET;

/// Timeout for a client's reads and writes.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a message, in bytes. A message has at most one path.
const MAX_MESSAGE: usize = 8192;

/// Message to the standby process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StandbyRequest {
    /// A daemon's first message. The answer is a [`StandbyReply::Socket`] for each socket that the
    /// standby process keeps, followed by [`StandbyReply::Welcome`].
    Hello {
        /// Whether another daemon follows if this one crashes.
        is_supervised: bool,
        data_dir: PathBuf,
    },
    /// Keep the attached socket open. `is_served` says whether the daemon answers its requests.
    Hold {
        key: SocketKey,
        is_served: bool,
    },
    Release(SocketKey),
    /// The daemon is alive and making progress.
    Heartbeat,
    /// Whether another daemon follows when this connection ends.
    ExpectRestart(bool),
    /// Answer with [`StandbyReply::Synced`] once all earlier messages have taken effect.
    Sync,
}

/// Message from the standby process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StandbyReply {
    /// One of the sockets that the standby process keeps, attached to this message.
    Socket(SocketKey),
    /// Ends the list of sockets. `program` identifies the standby process's executable, and
    /// `is_service` says whether systemd restarts the process when it exits.
    Welcome {
        program: Option<FileId>,
        is_service: bool,
    },
    Synced,
}

/// Identity of a file, which changes when the file is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub(super) fn of(path: &Path) -> Option<Self> {
        let file = path.metadata().ok()?;
        Some(Self {
            device: file.dev(),
            inode: file.ino(),
        })
    }

    pub(super) fn of_this_program() -> Option<Self> {
        Self::of(Path::new("/proc/self/exe"))
    }
}

/// Returns the path at which the standby process listens.
pub(super) fn path(run_dir: &Path) -> PathBuf {
    run_dir.join(STANDBY_SOCKET)
}

/// Opens the listening socket of the standby process.
pub(super) fn listen(run_dir: &Path) -> io::Result<Socket> {
    let path = path(run_dir);
    weave_os::unix_socket::remove_stale(&path)?;
    let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    socket.bind(&SockAddr::unix(&path)?)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    socket.listen(16)?;
    Ok(socket)
}

/// Blocking connection.
pub(super) struct StandbyChannel(pub(super) Socket);

impl StandbyChannel {
    pub(super) fn connect(run_dir: &Path) -> io::Result<Self> {
        let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        socket.connect(&SockAddr::unix(path(run_dir))?)?;
        Ok(Self(socket))
    }

    /// Returns the process at the other end, if it's visible in this PID namespace.
    pub(super) fn peer(&self) -> Option<Pid> {
        let pid = getsockopt(&self.0, sockopt::PeerCredentials).ok()?.pid();
        (pid > 0).then_some(Pid::from_raw(pid))
    }

    pub(super) fn send(
        &self,
        message: &impl Serialize,
        socket: Option<&OwnedFd>,
    ) -> io::Result<()> {
        let text = serde_json::to_vec(message)?;
        let data = [IoSlice::new(&text)];
        let descriptor = socket.map(|socket| [socket.as_raw_fd()]);
        let rights = descriptor
            .as_ref()
            .map(|descriptors| ControlMessage::ScmRights(descriptors));

        loop {
            match sendmsg::<()>(
                self.0.as_raw_fd(),
                &data,
                rights.as_slice(),
                MsgFlags::MSG_NOSIGNAL,
                None,
            ) {
                Err(Errno::EINTR) => {}
                sent => return Ok(sent.map(drop)?),
            }
        }
    }

    /// Waits for a message. The end of the connection is the error `UnexpectedEof`.
    pub(super) fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Option<OwnedFd>)> {
        let mut text = [0; MAX_MESSAGE];
        let mut control = nix::cmsg_space!(RawFd);
        loop {
            let mut data = [IoSliceMut::new(&mut text)];
            let flags = MsgFlags::MSG_CMSG_CLOEXEC;
            let received =
                match recvmsg::<()>(self.0.as_raw_fd(), &mut data, Some(&mut control), flags) {
                    Err(Errno::EINTR) => continue,
                    received => received?,
                };

            let mut socket = None;
            // If this process has no free descriptor, the message arrives without its socket.
            for message in received.cmsgs().into_iter().flatten() {
                if let ControlMessageOwned::ScmRights(descriptors) = message {
                    for descriptor in descriptors {
                        // SAFETY: the kernel has just created this descriptor, and nothing else
                        // owns it.
                        socket = Some(unsafe { OwnedFd::from_raw_fd(descriptor) });
                    }
                }
            }

            let length = received.bytes;
            return Ok((serde_json::from_slice(&text[..length])?, socket));
        }
    }

    /// Ends the connection, and waits until the standby process has acted on that.
    pub(super) fn close(self) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the other end may have gone"
        )]
        let _ = self.0.shutdown(Shutdown::Write);
        while self.receive::<StandbyReply>().is_ok() {}
    }
}
