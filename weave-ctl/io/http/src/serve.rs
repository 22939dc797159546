//! HTTP server: listening sockets, time and size limits for clients, and graceful shutdown.
//!
//! [`serve`] accepts connections on a [`Listener`], and picks the router for each: the full one on
//! a Unix socket, and on TCP a read-only one, or one that refuses everything.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use nix::unistd::Group;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinSet;
use weave_api_types::v1::Access;
use weave_os::stream::Stream;
use weave_os::{sockopt, unix_socket};
use weave_sockets::{SocketClaim, SocketKey};

use super::caller::{Caller, CallerProcess};
use super::guard::{self, HttpGuard};
use super::quota::ConnectionQuota;

/// Time limit for receiving the request line and headers.
const HEADER_TIME: Duration = Duration::from_secs(30);
/// Maximum size of the request line and headers, in bytes. The request line may contain a template.
const HEADER_LIMIT: usize = 64 * 1024;
/// Time limit for pending requests after the stop signal.
const GRACE: Duration = Duration::from_secs(2);
/// Pause after a failed accept, which prevents a busy loop when the process is out of file
/// descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;
/// Maximum number of over-quota connections that are kept open to receive an error response. Any
/// further ones are closed without a response.
const MAX_OVER_QUOTA: usize = 16;
/// Time for which an over-quota connection is kept open to receive its error response.
const OVER_QUOTA_TIME: Duration = Duration::from_secs(1);

/// Failure to create a listening socket. The daemon exits on this error (cli.md 6).
#[derive(Debug, thiserror::Error)]
#[error("Unable to create http listener socket: listen {address}: {source}")]
pub struct BindError {
    address: String,
    /// The kernel's error.
    pub source: io::Error,
}

/// Mode of Unix sockets: access for root and the group.
const SOCKET_MODE: u32 = 0o660;
/// Group of Unix sockets, if it exists on the host.
pub(crate) const GROUP: &str = "weave";
/// File name of the control socket in the run directory.
pub const CONTROL_SOCKET: &str = "control.sock";

/// Listening socket. Dropping it removes the file of a Unix socket.
#[derive(Debug)]
pub struct Listener {
    socket: ListeningSocket,
    guard: Option<HttpGuard>,
}

#[derive(Debug)]
enum ListeningSocket {
    Tcp {
        listener: TcpListener,
        _claim: SocketClaim,
    },
    /// Unix socket. The path is set if this process is responsible for removing the socket's file.
    Unix(UnixListener, Option<PathBuf>),
}

impl Listener {
    /// Listens on `host:port`, on `:port` (all addresses), or on a Unix socket if the text starts
    /// with `/`. Returns `None` for a blank text.
    ///
    /// # Errors
    /// If the address is invalid or in use.
    pub async fn bind(address: &str) -> Result<Option<Self>, BindError> {
        let address = address.trim();
        if address.is_empty() {
            return Ok(None);
        }

        let socket = if address.starts_with('/') {
            bind_unix(Path::new(address))
        } else {
            let all = address
                .strip_prefix(':')
                .map(|port| format!("0.0.0.0:{port}"));
            bind_tcp(all.as_deref().unwrap_or(address)).await
        };
        let socket = socket.map_err(|source| BindError {
            address: address.to_owned(),
            source,
        })?;

        Ok(Some(Self {
            socket,
            guard: None,
        }))
    }

    /// Takes over a Unix socket that another process has created. That process remains responsible
    /// for removing the socket's file.
    ///
    /// # Errors
    /// Fails if the socket cannot be made non-blocking.
    pub fn inherited(listener: std::os::unix::net::UnixListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let socket = ListeningSocket::Unix(UnixListener::from_std(listener)?, None);
        Ok(Self {
            socket,
            guard: None,
        })
    }

    /// Refuses TCP connections from containers, and those from other hosts to a loopback address.
    #[must_use]
    pub fn guarded(mut self, guard: HttpGuard) -> Self {
        self.guard = Some(guard);
        self
    }

    /// Returns the address of a TCP socket.
    #[must_use]
    pub fn local_addr(&self) -> Option<SocketAddr> {
        match &self.socket {
            ListeningSocket::Tcp { listener, .. } => listener.local_addr().ok(),
            ListeningSocket::Unix(..) => None,
        }
    }

    /// Accepts a connection and determines its caller and access rights.
    async fn accept(&self) -> io::Result<AcceptedHttpConnection> {
        Ok(match &self.socket {
            ListeningSocket::Tcp { listener, .. } => {
                let (stream, remote) = listener.accept().await?;
                stream.set_nodelay(true)?;

                // TCP only reads, even for root: every container with the host's network can
                // connect as root, and so can the clients of any proxy that root runs.
                let caller = Caller::over_tcp(&stream, remote);
                let guard = self.guard.as_ref();
                let is_refused = guard.is_some_and(|guard| guard.is_refused(&stream, remote));
                let access = (!is_refused).then_some(Access::Reader);

                AcceptedHttpConnection {
                    stream: Box::new(stream),
                    caller,
                    process: None,
                    access,
                }
            }
            // The file's permissions already restrict who can connect, so every caller is an
            // operator.
            ListeningSocket::Unix(listener, _) => {
                let (stream, _) = listener.accept().await?;
                let caller = Caller::over_unix(&stream);
                let process = CallerProcess::over_unix(&stream);
                let access = if caller == Caller::Root {
                    Access::Root
                } else {
                    Access::Operator
                };

                AcceptedHttpConnection {
                    stream: Box::new(stream),
                    caller,
                    process,
                    access: Some(access),
                }
            }
        })
    }
}

/// Accepted connection, together with the caller's identity as reported by the kernel.
struct AcceptedHttpConnection {
    stream: Box<dyn Stream>,
    caller: Caller,
    process: Option<CallerProcess>,
    /// `None` if every request is refused.
    access: Option<Access>,
}

/// Resolves `host:port` and listens on the first address, preferring IPv4.
async fn bind_tcp(address: &str) -> io::Result<ListeningSocket> {
    let resolved = tokio::net::lookup_host(address)
        .await?
        .min_by_key(SocketAddr::is_ipv6);
    let address = resolved.ok_or(io::ErrorKind::AddrNotAvailable)?;
    let (listener, claim) = weave_sockets::open(SocketKey::Tcp(address), || listen_on(address))?;
    Ok(ListeningSocket::Tcp {
        listener: TcpListener::from_std(listener)?,
        _claim: claim,
    })
}

/// Listens even if this host does not have the address yet.
fn listen_on(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    if address.is_ipv6() && address.ip().is_unspecified() {
        sockopt::set(&socket, libc::IPPROTO_IPV6, libc::IPV6_V6ONLY, 0)?;
    }
    socket.set_reuseaddr(true)?;
    sockopt::set_freebind(&socket)?;
    socket.bind(address)?;

    socket.listen(BACKLOG)?.into_std()
}

fn bind_unix(path: &Path) -> io::Result<ListeningSocket> {
    let group = Group::from_name(GROUP).ok().flatten();
    let access = unix_socket::SocketAccess {
        user: None,
        group: group.map(|group| group.gid.as_raw()),
        mode: SOCKET_MODE,
    };
    let listener = UnixListener::from_std(unix_socket::listen(path, access)?)?;
    Ok(ListeningSocket::Unix(listener, Some(path.to_owned())))
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let ListeningSocket::Unix(_, Some(path)) = &self.socket {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the next listener replaces a stale socket"
            )]
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Serves until `stop` completes, then waits up to two seconds for pending requests. If a client
/// disconnects, its pending call to the daemon is cancelled.
pub async fn serve(listener: Listener, router: Router, stop: impl Future<Output = ()> + Send) {
    let router = guard::refuse_web_pages(router, listener.local_addr());
    let refused = guard::refuse_all();
    let over_quota = guard::refuse_over_quota();
    let mut refusals = JoinSet::new();
    let read_only = guard::read_only(router.clone());

    let (stopping, stopped) = watch::channel(());
    let mut quota = ConnectionQuota::default();
    let mut connections = JoinSet::new();
    let mut stop = std::pin::pin!(stop);

    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => quota.remove_ended(),
            Some(_) = refusals.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok(accepted) => {
                    let caller = accepted.caller;
                    let busy = Arc::<AtomicBool>::default();
                    if !quota.make_room(caller) {
                        tracing::debug!(?caller, "refusing an HTTP connection: too many connections");
                        if refusals.len() < MAX_OVER_QUOTA {
                            let refusal = connection(accepted, over_quota.clone(), stopped.clone(), busy);
                            refusals.spawn(tokio::time::timeout(OVER_QUOTA_TIME, refusal));
                        }
                        continue;
                    }
                    let router = match accepted.access {
                        Some(Access::Root | Access::Operator) => &router,
                        Some(Access::Reader) => &read_only,
                        None => &refused,
                    };
                    let connection = connection(accepted, router.clone(), stopped.clone(), busy.clone());
                    quota.add(caller, busy, connections.spawn(connection));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection to the HTTP interface");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    drop(listener);
    stopping.send_replace(());
    let all_ended = async { while connections.join_next().await.is_some() {} };
    #[expect(
        clippy::let_underscore_must_use,
        reason = "connections that outlast the grace period are cut off"
    )]
    let _ = tokio::time::timeout(GRACE, all_ended).await;
}

/// Serves one connection. `busy` is true while a request is pending.
async fn connection(
    accepted: AcceptedHttpConnection,
    router: Router,
    mut stopped: watch::Receiver<()>,
    busy: Arc<AtomicBool>,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: hyper::Request<_>| {
        if let Some(access) = accepted.access {
            request.extensions_mut().insert(access);
        }
        if let Some(process) = accepted.process {
            request.extensions_mut().insert(process);
        }

        busy.store(true, Ordering::Relaxed);
        let response = router.call(request);
        let busy = busy.clone();
        async move {
            let response = response.await;
            busy.store(false, Ordering::Relaxed);
            response
        }
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIME)
        .max_buf_size(HEADER_LIMIT)
        .serve_connection(TokioIo::new(accepted.stream), service);
    let mut connection = std::pin::pin!(connection);

    let ended = tokio::select! {
        ended = &mut connection => ended,
        _ = stopped.changed() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };

    if let Err(error) = ended {
        tracing::debug!(%error, "HTTP connection failed");
    }
}
