//! Listening sockets that stay open across restarts of the daemon (control.md 8.7).
//!
//! Every part of the daemon gets its listening sockets from [`open`], which returns the previous
//! daemon's socket if there is one. Requests that arrived in between are still queued in it, and no
//! other program could take its port.
//!
//! This crate only contains the table of those sockets, which is global to the process, like the
//! descriptors in it. The daemon mirrors the table to the standby process, which outlives it. Until
//! `enable` is called, no sockets are retained.
//!
//! A socket is *claimed* while its `SocketClaim` exists. Dropping the claim doesn't close the
//! socket, because an exiting daemon drops all its claims. Call `release` to close it.

pub mod ports;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How long to wait for other processes to close their copies of a released socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(20);

static TABLE: Mutex<BTreeMap<SocketKey, KeptSocket>> = Mutex::new(BTreeMap::new());
static ON_CHANGE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// What a socket is for. The next daemon finds the socket by this key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SocketKey {
    /// TCP listener on the host.
    Tcp(SocketAddr),
    /// UDP socket on the host, and its index among the sockets that share the port.
    Udp(SocketAddr, usize),
    /// Unix stream listener.
    Unix(PathBuf),
    /// Unix stream listener of a Docker network driver.
    Plugin { path: PathBuf, has_ipam: bool },
    /// Part of the DNS server inside a container, by the inode number of its network namespace. The
    /// number can't be reused while the socket keeps the namespace alive.
    Container(u64, DnsPart),
}

/// One of the sockets of the DNS server inside a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DnsPart {
    Udp,
    Tcp,
    /// Netlink socket that owns the rule which redirects queries to the other two.
    Redirect,
}

impl SocketKey {
    /// Returns the file of a Unix socket.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Unix(path) | Self::Plugin { path, .. } => Some(path),
            Self::Tcp(_) | Self::Udp(..) | Self::Container(..) => None,
        }
    }

    fn shares_port_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Tcp(a), Self::Tcp(b)) | (Self::Udp(a, _), Self::Udp(b, _)) => {
                a.port() == b.port()
            }
            _ => false,
        }
    }

    /// Returns whether the kernel chooses the port, so that the key doesn't identify one socket.
    fn is_ephemeral(&self) -> bool {
        matches!(self, Self::Tcp(address) | Self::Udp(address, _) if address.port() == 0)
    }
}

/// File of a Unix socket.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Returns the file that is at the key's path now.
    #[must_use]
    pub fn of(key: &SocketKey) -> Option<Self> {
        let path = key.path()?.to_owned();
        let inode = path.symlink_metadata().ok()?.ino();
        Some(Self { path, inode })
    }

    /// Removes the file, unless another process has replaced it.
    pub fn remove(&self) {
        if self
            .path
            .symlink_metadata()
            .is_ok_and(|file| file.ino() == self.inode)
        {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the next listener replaces a stale socket"
            )]
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// A socket in the table, which keeps it open across restarts of the daemon.
#[derive(Clone, Debug)]
pub struct KeptSocket {
    /// Descriptor of the socket.
    pub socket: Arc<OwnedFd>,
    /// When the socket was inherited or its claim was dropped; `None` while it's claimed.
    pub unclaimed_since: Option<Instant>,
}

/// Marks a socket as in use by some part of the daemon. Keep the claim alive for as long as the
/// socket is being served.
#[derive(Debug)]
#[must_use]
pub struct SocketClaim {
    key: SocketKey,
    /// The table's copy of the descriptor, or `None` if the socket isn't in the table.
    retained: Option<Arc<OwnedFd>>,
    /// Socket file to remove on drop. It is `None` for sockets in the table, because the standby
    /// process removes their files.
    file: Option<SocketFile>,
}

impl Drop for SocketClaim {
    fn drop(&mut self) {
        if let Some(file) = &self.file {
            file.remove();
        }

        let Some(retained) = &self.retained else {
            return;
        };
        if let Some(entry) = TABLE.lock().get_mut(&self.key)
            && Arc::ptr_eq(&entry.socket, retained)
        {
            entry.unclaimed_since = Some(Instant::now());
        }
        changed();
    }
}

fn changed() {
    if let Some(on_change) = ON_CHANGE.get() {
        on_change();
    }
}

/// Starts retaining sockets, beginning with those inherited from the previous daemon. `on_change`
/// is called after each change of the table, and must not block.
pub fn enable(inherited: Vec<(SocketKey, OwnedFd)>, on_change: impl Fn() + Send + Sync + 'static) {
    for (key, socket) in inherited {
        let entry = KeptSocket {
            socket: Arc::new(socket),
            unclaimed_since: Some(Instant::now()),
        };
        TABLE.lock().insert(key, entry);
    }
    ON_CHANGE.get_or_init(|| Box::new(on_change));
}

/// Returns a copy of the table.
#[must_use]
pub fn snapshot() -> BTreeMap<SocketKey, KeptSocket> {
    TABLE.lock().clone()
}

/// Claims the retained socket with this key, or creates one with `bind`.
///
/// # Errors
/// The error of `bind`, or that the process has no free descriptor.
pub fn open<S>(key: SocketKey, bind: impl Fn() -> io::Result<S>) -> io::Result<(S, SocketClaim)>
where
    S: From<OwnedFd> + Into<OwnedFd>,
{
    if ON_CHANGE.get().is_none() || key.is_ephemeral() {
        let socket = bind()?;
        let file = SocketFile::of(&key);
        return Ok((
            socket,
            SocketClaim {
                key,
                retained: None,
                file,
            },
        ));
    }

    let retained = match claim(&key) {
        Some(retained) => retained,
        None => {
            let retained = Arc::new(bind_in_place_of_unclaimed(&key, bind)?.into());
            let entry = KeptSocket {
                socket: Arc::clone(&retained),
                unclaimed_since: None,
            };
            TABLE.lock().insert(key.clone(), entry);
            retained
        }
    };
    changed();

    let copy = retained.try_clone();
    let claim = SocketClaim {
        key,
        retained: Some(retained),
        file: None,
    };
    Ok((copy?.into(), claim))
}

/// Like [`open`], for a non-blocking TCP listener without further options.
///
/// # Errors
/// If the address is not available.
pub fn listen_tcp(address: SocketAddr) -> io::Result<(TcpListener, SocketClaim)> {
    open(SocketKey::Tcp(address), || {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    })
}

fn claim(key: &SocketKey) -> Option<Arc<OwnedFd>> {
    // Don't reuse a Unix socket whose file was deleted, because nobody can connect to it.
    if key.path().is_some_and(|path| !path.exists()) {
        return None;
    }

    let mut table = TABLE.lock();
    let entry = table.get_mut(key)?;
    entry.unclaimed_since.take()?;
    Some(Arc::clone(&entry.socket))
}

/// Binds a socket. After a configuration change, an unclaimed socket with the old address may still
/// occupy the port. In that case, releases the old socket and retries until the port is free.
fn bind_in_place_of_unclaimed<S>(
    key: &SocketKey,
    bind: impl Fn() -> io::Result<S>,
) -> io::Result<S> {
    let mut deadline = Instant::now();
    loop {
        let error = match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => error,
            result => return result,
        };

        if !release(|other, _| key.shares_port_with(other)).is_empty() {
            deadline = Instant::now() + CLOSE_TIMEOUT;
        }
        if Instant::now() >= deadline {
            return Err(error);
        }
        std::thread::sleep(CLOSE_POLL_INTERVAL);
    }
}

/// Removes the unclaimed sockets that `is_obsolete` selects from the table, and returns them. The
/// predicate's second argument is how long the socket has been unclaimed.
pub fn release(is_obsolete: impl Fn(&SocketKey, Duration) -> bool) -> Vec<(SocketKey, KeptSocket)> {
    let released: Vec<_> = TABLE
        .lock()
        .extract_if(.., |key, entry| {
            entry
                .unclaimed_since
                .is_some_and(|since| is_obsolete(key, since.elapsed()))
        })
        .collect();

    if !released.is_empty() {
        changed();
    }
    released
}
