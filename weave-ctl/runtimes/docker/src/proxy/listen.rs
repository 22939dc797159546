//! Listening sockets of the Docker API proxy (control.md 4.2). Their files are removed when the
//! proxy ends.
//!
//! `ProxyListeners` opens TCP and Unix sockets, or takes over those of the service manager. All
//! Unix addresses share one socket, to which the other paths are symbolic links.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt as _};
use std::path::{Path, PathBuf};

use socket2::Socket;
use tokio::net::{TcpListener, UnixListener};
use weave_docker_client::EngineAddress;
use weave_os::stream::Stream;
use weave_os::unix_socket::{self, SocketAccess};
use weave_sockets::{SocketClaim, SocketKey};

use crate::listen_address::ListenAddress;

/// Permissions of the proxy's socket if they cannot be copied from Docker's own socket.
const SOCKET_MODE: u32 = 0o660;
/// File name in the run directory.
const SOCKET: &str = "weave.sock";
/// Run directory that clients use by default.
const DEFAULT_RUN_DIR: &str = "/var/run/weave";

/// Failure to listen on an address.
#[derive(Debug, thiserror::Error)]
#[error("Cannot listen on {address}: {source}")]
pub struct ListenError {
    address: String,
    source: io::Error,
}

impl ListenError {
    /// Returns whether a user other than root occupies the port.
    pub(crate) fn is_caused_by_user(&self) -> bool {
        weave_sockets::ports::is_tcp_conflict_with_user(&self.address, &self.source)
    }

    /// Returns a function that wraps an I/O error with `address`, for use with `map_err`.
    fn at(address: impl ToString) -> impl FnOnce(io::Error) -> Self {
        let address = address.to_string();
        |source| Self { address, source }
    }
}

/// Socket passed by a service manager.
#[derive(Debug)]
pub struct InheritedSocket {
    /// Name that the service manager gives the socket.
    pub name: String,
    /// Number of the file descriptor.
    pub number: i32,
    pub fd: OwnedFd,
}

impl InheritedSocket {
    /// Duplicates the file descriptor.
    ///
    /// # Errors
    /// Fails if the process has too many file descriptors.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self {
            name: self.name.clone(),
            number: self.number,
            fd: self.fd.try_clone()?,
        })
    }
}

/// Listening socket.
#[derive(Debug)]
pub(super) enum ProxyListener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// All listening sockets. Dropping them removes the files that the proxy has created.
#[derive(Debug, Default)]
pub struct ProxyListeners {
    pub(super) listeners: Vec<ProxyListener>,
    /// Addresses for clients, in the form of `DOCKER_HOST`.
    pub addresses: Vec<String>,
    claims: Vec<SocketClaim>,
    links: Vec<CreatedLink>,
}

/// Symbolic link created by the proxy.
#[derive(Debug)]
struct CreatedLink {
    path: PathBuf,
    to: PathBuf,
}

impl Drop for CreatedLink {
    fn drop(&mut self) {
        // Another process may have replaced the file.
        if fs::read_link(&self.path).is_ok_and(|target| target == self.to)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove a link to the proxy's socket");
        }
    }
}

impl ProxyListener {
    /// Accepts a connection.
    pub(super) async fn accept(&self) -> io::Result<Box<dyn Stream>> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream))
            }
            Self::Unix(listener) => Ok(Box::new(listener.accept().await?.0)),
        }
    }
}

impl ProxyListeners {
    /// Listens on all addresses. All Unix addresses share one socket in `run_dir`, which gets the
    /// owner and mode of Docker's socket; the other paths become symbolic links to it. `inherited`
    /// are the sockets of the service manager.
    ///
    /// # Errors
    /// Fails at the first address that cannot be listened on.
    pub async fn bind(
        addresses: &[(String, ListenAddress)],
        mut inherited: Vec<InheritedSocket>,
        run_dir: &Path,
        docker: &EngineAddress,
    ) -> Result<Self, ListenError> {
        let mut listening = Self::default();
        let mut unix = Vec::new();

        for (text, address) in addresses {
            let failed = ListenError::at(text);
            match address {
                ListenAddress::Tcp(address) => listening.tcp(address).await.map_err(failed)?,
                ListenAddress::Inherited(name) => {
                    listening.inherit(name, &mut inherited).map_err(failed)?
                }
                ListenAddress::Unix(path) => unix.push((text, path)),
            }
        }

        if unix.is_empty() {
            return Ok(listening);
        }

        let access = access_like(docker);
        let socket = run_dir.join(SOCKET);
        let bound = listening.unix(&socket, access);
        bound.map_err(ListenError::at(socket.display()))?;

        for (text, path) in unix {
            if !same_file(path, &socket) {
                let link = link(path, &socket, access, docker);
                listening.links.push(link.map_err(ListenError::at(text))?);
                listening
                    .addresses
                    .push(format!("unix://{}", path.display()));
            }
        }

        let default_path = Path::new(DEFAULT_RUN_DIR).join(SOCKET);
        let is_default = same_file(&default_path, &socket);
        let shown = if is_default { default_path } else { socket };
        listening
            .addresses
            .push(format!("unix://{}", shown.display()));

        Ok(listening)
    }

    async fn tcp(&mut self, address: &str) -> io::Result<()> {
        let resolved = tokio::net::lookup_host(address)
            .await?
            .min_by_key(SocketAddr::is_ipv6);
        let (listener, claim) =
            weave_sockets::listen_tcp(resolved.ok_or(io::ErrorKind::AddrNotAvailable)?)?;
        let listener = TcpListener::from_std(listener)?;

        self.claims.push(claim);
        self.addresses
            .push(format!("tcp://{}", listener.local_addr()?));
        self.listeners.push(ProxyListener::Tcp(listener));

        Ok(())
    }

    fn inherit(
        &mut self,
        wanted: &Option<String>,
        sockets: &mut Vec<InheritedSocket>,
    ) -> io::Result<()> {
        let taken: Vec<_> = sockets
            .extract_if(.., |socket| {
                wanted.as_ref().is_none_or(|wanted| {
                    *wanted == socket.name || *wanted == socket.number.to_string()
                })
            })
            .collect();
        if taken.is_empty() {
            let why = "no such socket was passed to us";
            return Err(io::Error::new(io::ErrorKind::NotFound, why));
        }

        for InheritedSocket { fd, .. } in taken {
            let socket = Socket::from(fd);
            socket.set_nonblocking(true)?;
            let address = socket.local_addr()?;

            let listener = if let Some(address) = address.as_socket() {
                self.addresses.push(format!("tcp://{address}"));
                ProxyListener::Tcp(TcpListener::from_std(socket.into())?)
            } else {
                let path = address.as_pathname().unwrap_or(Path::new(""));
                self.addresses.push(format!("unix://{}", path.display()));
                ProxyListener::Unix(UnixListener::from_std(socket.into())?)
            };
            self.listeners.push(listener);
        }

        Ok(())
    }

    fn unix(&mut self, path: &Path, access: SocketAccess) -> io::Result<()> {
        let (listener, claim) = weave_sockets::open(SocketKey::Unix(path.to_owned()), || {
            remove_stale(path)?;
            unix_socket::listen(path, access)
        })?;
        self.claims.push(claim);

        // The socket may be inherited from the previous daemon, and the permissions of Docker's
        // socket may have changed since then. Apply them again.
        std::os::unix::fs::chown(path, access.user, access.group)?;
        fs::set_permissions(path, fs::Permissions::from_mode(access.mode))?;

        self.listeners
            .push(ProxyListener::Unix(UnixListener::from_std(listener)?));
        Ok(())
    }
}

/// Returns the owner and mode of Docker's own socket, so that the same users can use the proxy.
fn access_like(docker: &EngineAddress) -> SocketAccess {
    let found = match docker {
        EngineAddress::Unix(path) => fs::metadata(path).ok(),
        EngineAddress::Tcp(_) => None,
    };

    SocketAccess {
        user: Some(found.as_ref().map_or(0, MetadataExt::uid)),
        group: Some(found.as_ref().map_or(0, MetadataExt::gid)),
        mode: found.map_or(SOCKET_MODE, |meta| meta.permissions().mode() & 0o777),
    }
}

/// True if both paths refer to the same file, which need not exist.
fn same_file(a: &Path, b: &Path) -> bool {
    a == b || with_real_parent(a).is_some_and(|a| with_real_parent(b) == Some(a))
}

/// Resolves the symbolic links in the directory of a path, but not in its last component.
fn with_real_parent(path: &Path) -> Option<PathBuf> {
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

/// Removes a socket or symbolic link that an earlier proxy left.
fn remove_stale(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return fs::remove_file(path);
    }
    unix_socket::remove_stale(path)
}

fn link(
    path: &Path,
    socket: &Path,
    access: SocketAccess,
    docker: &EngineAddress,
) -> io::Result<CreatedLink> {
    if matches!(docker, EngineAddress::Unix(docker) if same_file(docker, path)) {
        let why = "Docker itself listens there";
        return Err(io::Error::new(io::ErrorKind::AddrInUse, why));
    }

    remove_stale(path)?;
    std::os::unix::fs::symlink(socket, path)?;
    let created = CreatedLink {
        path: path.to_owned(),
        to: socket.to_owned(),
    };
    std::os::unix::fs::lchown(path, access.user, access.group)?;

    Ok(created)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::Permissions;

    use super::*;

    fn parse_all(texts: &[&str]) -> Vec<(String, ListenAddress)> {
        texts
            .iter()
            .map(|t| ((*t).to_owned(), t.parse().unwrap()))
            .collect()
    }

    #[tokio::test]
    async fn one_socket_with_links_is_created_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let run = dir.path().join("run");
        fs::create_dir(&run).unwrap();
        let docker = dir.path().join("docker.sock");
        let _docker = UnixListener::bind(&docker).unwrap();
        fs::set_permissions(&docker, Permissions::from_mode(0o640)).unwrap();
        let engine = EngineAddress::Unix(docker.clone());

        let (link, socket) = (dir.path().join("other.sock"), run.join("weave.sock"));
        fs::write(&link, "").unwrap();
        let requested = parse_all(&[
            "tcp://127.0.0.1:0",
            socket.to_str().unwrap(),
            &format!("unix://{}", link.display()),
        ]);

        let error = ProxyListeners::bind(&requested, Vec::new(), &run, &engine)
            .await
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            format!(
                "Cannot listen on unix://{}: exists and is not a socket",
                link.display()
            )
        );
        assert!(!socket.exists(), "left behind");

        fs::remove_file(&link).unwrap();
        // Create the stale link and socket that a killed daemon leaves behind.
        std::os::unix::fs::symlink("/nowhere", &link).unwrap();
        drop(UnixListener::bind(&socket).unwrap());
        let listening = ProxyListeners::bind(&requested, Vec::new(), &run, &engine)
            .await
            .unwrap();

        assert_eq!(listening.listeners.len(), 2);
        assert!(listening.addresses[0].starts_with("tcp://127.0.0.1:"));
        assert_eq!(
            listening.addresses[1..],
            [link.as_path(), &socket].map(|path| format!("unix://{}", path.display()))
        );
        assert_eq!(fs::read_link(&link).unwrap(), socket);
        assert_eq!(
            fs::metadata(&socket).unwrap().permissions().mode() & 0o777,
            0o640
        );

        drop(listening);
        assert!(fs::symlink_metadata(&link).is_err() && !socket.exists());
        assert!(docker.exists());

        for (address, text) in [
            (docker.to_str().unwrap(), "Docker itself listens there"),
            ("fd://", "no such socket was passed to us"),
            ("tcp://192.0.2.1:1", ""),
        ] {
            let error = ProxyListeners::bind(&parse_all(&[address]), Vec::new(), &run, &engine)
                .await
                .unwrap_err();
            let expected = format!("Cannot listen on {address}: {text}");
            assert!(error.to_string().starts_with(&expected), "{error}");
        }

        assert!(docker.exists() && !socket.exists());
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_file_that_replaced_the_socket_stays() {
        let dir = tempfile::tempdir().unwrap();
        let engine = EngineAddress::Unix(dir.path().join("none"));
        let socket = dir.path().join("weave.sock");
        let requested = parse_all(&[socket.to_str().unwrap()]);
        let listening = ProxyListeners::bind(&requested, Vec::new(), dir.path(), &engine)
            .await
            .unwrap();

        let moved = dir.path().join("moved.sock");
        fs::rename(&socket, &moved).unwrap();
        let _other = UnixListener::bind(&socket).unwrap();
        drop(listening);
        assert!(socket.exists(), "the socket of another process was removed");
    }

    #[tokio::test]
    async fn sockets_of_a_service_manager_are_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.sock");
        let unix = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();

        let passed = || {
            let socket = |name: &str, number, fd| InheritedSocket {
                name: name.to_owned(),
                number,
                fd,
            };
            vec![
                socket("docker", 3, OwnedFd::from(unix.try_clone().unwrap())),
                socket("web", 4, OwnedFd::from(tcp.try_clone().unwrap())),
            ]
        };
        let (unix_url, tcp_url) = (
            format!("unix://{}", path.display()),
            format!("tcp://{address}"),
        );
        let engine = EngineAddress::Tcp(String::new());

        for (address, addresses) in [
            ("fd://", vec![unix_url.clone(), tcp_url.clone()]),
            ("fd://docker", vec![unix_url]),
            ("fd://4", vec![tcp_url]),
        ] {
            let listening =
                ProxyListeners::bind(&parse_all(&[address]), passed(), dir.path(), &engine)
                    .await
                    .unwrap();
            assert_eq!(listening.addresses, addresses, "{address}");
        }

        assert!(path.exists(), "the service manager's socket was removed");
    }
}
