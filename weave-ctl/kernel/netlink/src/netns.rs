//! Network namespaces: opens them, identifies them and runs code inside them.
//!
//! A [`Netns`] keeps its namespace open. Code enters the namespace only on a new thread, so the
//! threads of the async runtime never change theirs.

use std::fs::File;
use std::future::Future;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sched::{CloneFlags, setns, unshare};
use tokio::sync::oneshot;
use weave_os::channel::SendOrDiscard as _;

use crate::NetError;

/// Path through which a daemon that runs in a container reaches the host's root directory.
pub const HOST_ROOT: &str = "/proc/1/root";

/// Directories in which `ip netns add` creates the files of named namespaces.
pub const NAME_DIRS: [&str; 2] = ["/run/netns", "/var/run/netns"];

/// Identity of a network namespace: device and inode number of its file.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct NetnsId {
    /// Device number of the kernel's namespace file system.
    pub dev: u64,
    /// Inode number, as in `net:[4026531840]`.
    pub ino: u64,
}

/// Socket option that reads [`Netns::cookie`].
const SO_NETNS_COOKIE: i32 = 71;

/// An open network namespace. The kernel keeps the namespace alive while this handle exists.
#[derive(Clone, Debug)]
pub struct Netns {
    file: Arc<File>,
    id: NetnsId,
}

impl NetnsId {
    /// Returns the ID of the namespace whose file has this metadata.
    pub fn of(file: &std::fs::Metadata) -> Self {
        Self {
            dev: file.dev(),
            ino: file.ino(),
        }
    }
}

impl Netns {
    /// Returns the namespace of the calling thread.
    ///
    /// # Errors
    /// [`NetError::NoNamespace`] if `/proc` is not accessible.
    pub fn current() -> Result<Self, NetError> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// Creates a namespace that ends with its last handle.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn create() -> Result<Self, NetError> {
        let create = || Ok(unshare(CloneFlags::CLONE_NEWNET).map(|()| Self::current())?);

        Self::current()?
            .try_run("create a network namespace", create)
            .await?
    }

    /// Opens a namespace file such as `/run/netns/NAME` or `/proc/PID/ns/net`.
    ///
    /// # Errors
    /// [`NetError::NoNamespace`] if the file cannot be opened, or is not a network namespace.
    pub fn open(path: &Path) -> Result<Self, NetError> {
        let opened = File::open(path).and_then(Self::from_file);
        opened.map_err(|source| NetError::NoNamespace {
            path: path.display().to_string(),
            source,
        })
    }

    /// Opens a namespace file at `path` as another process sees it. `root` is that process's root
    /// directory, `/proc/PID/root`.
    ///
    /// # Errors
    /// [`NetError::NoNamespace`] if the file cannot be opened, or is not a network namespace.
    pub fn open_below(root: &Path, path: &str) -> Result<Self, NetError> {
        let missing = |source| NetError::NoNamespace {
            path: path.to_owned(),
            source,
        };

        // Absolute symbolic links, such as /var/run, must also resolve within that root.
        let how = OpenHow::new()
            .flags(OFlag::O_RDONLY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT);
        let file = match openat2(File::open(root).map_err(missing)?, path, how) {
            // The path leads through a magic link, such as /proc/PID/ns/net. `openat2` doesn't
            // follow those, and their target does not depend on a root.
            Err(Errno::EXDEV) => File::open(root.join(path.trim_start_matches('/'))),
            opened => opened.map(File::from).map_err(io::Error::from),
        };
        file.and_then(Self::from_file).map_err(missing)
    }

    fn from_file(file: File) -> io::Result<Self> {
        // SAFETY: the request takes no argument, and the descriptor is open for the whole call.
        let kind = unsafe { libc::ioctl(file.as_raw_fd(), libc::NS_GET_NSTYPE) };
        if kind != libc::CLONE_NEWNET {
            return Err(io::Error::other("the file is not a network namespace"));
        }

        let id = NetnsId::of(&file.metadata()?);
        Ok(Self {
            file: Arc::new(file),
            id,
        })
    }

    /// Returns the namespace of a socket.
    ///
    /// # Errors
    /// If the descriptor is not a socket, or the caller does not have `CAP_NET_ADMIN` in its
    /// namespace.
    pub fn of_socket(socket: &impl AsRawFd) -> Result<Self, NetError> {
        let failed = |error| NetError::kernel("find the network namespace of a socket", error);
        // SAFETY: the request takes no argument, and the descriptor is open for the whole call.
        let found = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGSKNS as _) };
        if found < 0 {
            return Err(failed(io::Error::last_os_error()));
        }

        // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
        let file = unsafe { OwnedFd::from_raw_fd(found) };
        Self::from_file(file.into()).map_err(failed)
    }

    /// Returns the namespace of a process.
    ///
    /// # Errors
    /// [`NetError::NoNamespace`] if the process has ended, or the caller may not inspect it.
    pub fn of_pid(pid: u32) -> Result<Self, NetError> {
        Self::open(Path::new(&path_of_pid(pid)))
    }

    /// Opens a namespace created with `ip netns add NAME`.
    ///
    /// # Errors
    /// [`NetError::NoNamespace`] if the name is invalid, or no namespace of that name can be
    /// opened.
    pub fn named(name: &str) -> Result<Self, NetError> {
        if name.is_empty() || name.contains('/') || name.starts_with('.') {
            return Err(NetError::NoNamespace {
                path: name.to_owned(),
                source: io::Error::from(io::ErrorKind::InvalidInput),
            });
        }

        let [first, second] = NAME_DIRS.map(|dir| Path::new(dir).join(name));
        if !first.exists() && second.exists() {
            return Self::open(&second);
        }
        Self::open(&first)
    }

    /// Returns the identity of the namespace, which is unique on this host while the namespace
    /// exists.
    #[must_use]
    pub fn id(&self) -> NetnsId {
        self.id
    }

    /// Runs `work` inside the namespace on a new thread, so that no other code runs in the wrong
    /// namespace. Child processes inherit the namespace.
    ///
    /// # Errors
    /// If the thread cannot start or enter the namespace, or `work` panics.
    pub async fn run<T, F>(&self, work: F) -> Result<T, NetError>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let (done, result) = oneshot::channel();
        let file = Arc::clone(&self.file);
        let id = self.id;
        thread::Builder::new()
            .name("netns".to_owned())
            .spawn(move || {
                // Skip `setns` if the thread is already in the right namespace, because the call
                // would still require CAP_SYS_ADMIN.
                let entered = match Self::current() {
                    Ok(own) if own.id == id => Ok(()),
                    _ => setns(file.as_fd(), CloneFlags::CLONE_NEWNET),
                };
                let value = entered.map(|()| work());
                done.send_or_discard(value);
            })
            .map_err(|e| NetError::kernel("start a thread for a network namespace", e))?;

        match result.await {
            Ok(value) => value.map_err(|e| {
                NetError::kernel(format!("enter network namespace {}", self.id.ino), e)
            }),
            Err(_) => Err(NetError::kernel(
                "work in a network namespace",
                io::Error::other("the thread panicked"),
            )),
        }
    }

    /// Runs a future inside the namespace, with a separate runtime on a new thread.
    ///
    /// # Errors
    /// If the runtime cannot start, or for the same reasons as [`Self::run`].
    pub async fn run_future<T, F, Fut>(&self, make: F) -> Result<T, NetError>
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = T>,
        T: Send + 'static,
    {
        self.try_run("start a runtime in a network namespace", move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            Ok(runtime.block_on(async { make().await }))
        })
        .await
    }

    /// Like [`Self::run`], but for work that can fail with an I/O error.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or `work` fails. In the second case, the message reads
    /// "cannot `action`: …".
    pub async fn try_run<T: Send + 'static>(
        &self,
        action: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, NetError> {
        self.run(work)
            .await?
            .map_err(|e| NetError::kernel(action, e))
    }

    /// Returns the namespace's cookie, an identifier that is never reused until the next boot
    /// (inode numbers are). Returns 0 before Linux 5.14, which has no cookies.
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub async fn cookie(&self) -> Result<u64, NetError> {
        let socket = self
            .try_run(
                "open a socket in a network namespace",
                UnixDatagram::unbound,
            )
            .await?;

        let mut cookie = 0_u64;
        let mut length = 8;
        let fd = socket.as_raw_fd();
        let value = (&raw mut cookie).cast();
        // SAFETY: the descriptor is open, and `length` is the size of `cookie`. A failure leaves
        // both unchanged.
        unsafe {
            libc::getsockopt(
                fd,
                libc::SOL_SOCKET,
                SO_NETNS_COOKIE,
                value,
                &raw mut length,
            )
        };

        Ok(cookie)
    }

    /// Writes kernel settings, given as paths below `/proc/sys/`. Missing files are ignored: IPv6
    /// may be disabled, and the settings depend on the kernel version.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or an existing setting cannot be written.
    pub async fn sysctl(&self, settings: Vec<(String, &'static str)>) -> Result<(), NetError> {
        self.run(move || {
            for (path, value) in settings {
                match std::fs::write(format!("/proc/sys/{path}"), value) {
                    Err(e) if e.kind() != io::ErrorKind::NotFound => {
                        return Err(NetError::kernel(format!("set {path} to {value}"), e));
                    }
                    _ => {}
                }
            }
            Ok(())
        })
        .await?
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Returns the path of the file under `/proc` that refers to a process's network namespace.
#[must_use]
pub fn path_of_pid(pid: u32) -> String {
    format!("/proc/{}/ns/net", live_thread(pid))
}

/// Returns the directory, relative to `/proc`, of a running thread of the process. This is usually
/// just the PID. But a process can outlive its main thread, and the kernel then shows its
/// namespaces and cgroups only under the remaining threads.
#[must_use]
pub fn live_thread(pid: u32) -> String {
    let first = pid.to_string();
    if has_namespace(&first) {
        return first;
    }

    std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| format!("{pid}/task/{}", entry.file_name().display()))
        .find(|thread| has_namespace(thread))
        .unwrap_or(first)
}

fn has_namespace(thread: &str) -> bool {
    std::fs::read_link(format!("/proc/{thread}/ns/net")).is_ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::new_netns;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn run_does_not_change_the_namespace_of_the_caller() {
        let ns = new_netns();
        let before = Netns::current().unwrap().id();

        let inside = ns.run(|| Netns::current().unwrap().id()).await.unwrap();
        let future = ns
            .run_future(|| async { Netns::current().unwrap().id() })
            .await
            .unwrap();
        let socket = ns.run(|| std::net::UdpSocket::bind("0.0.0.0:0").unwrap());

        assert_eq!(
            Netns::of_socket(&socket.await.unwrap()).unwrap().id(),
            ns.id()
        );
        assert_eq!(inside, ns.id());
        assert_eq!(future, ns.id());
        assert_ne!(inside, before);
        assert_eq!(Netns::current().unwrap().id(), before);
    }

    #[test]
    fn only_network_namespaces_open() {
        for path in ["/proc/self/ns/mnt", "/proc/self/status", "/nowhere"] {
            let error = Netns::open(Path::new(path)).unwrap_err().to_string();
            assert!(error.contains(path), "{error}");
        }

        for name in ["", "..", "a/b"] {
            assert!(Netns::named(name).is_err());
        }
    }

    #[test]
    fn a_path_is_opened_only_below_its_root() {
        let path = "/proc/thread-self/ns/net";

        let own = Netns::open_below(Path::new("/"), path).unwrap();
        assert_eq!(own.id(), Netns::current().unwrap().id());

        for root in ["/dev", "/nowhere"] {
            assert!(Netns::open_below(Path::new(root), path).is_err(), "{root}");
        }
    }
}
