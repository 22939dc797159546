//! HTTP client for the daemon's control interface, over TCP or a Unix socket (cli.md 1.2).
//!
//! `DaemonClient` sends requests, waits for a daemon that is still starting, and turns errors into
//! messages for the user.
//!
//! The daemon takes changes only on its Unix socket, and any user can listen on a free TCP port and
//! pose as the daemon. The client therefore prefers the socket, never sends secrets over TCP, and only talks to a local server after the
//! kernel has confirmed that it runs as root.

use std::io;
use std::io::ErrorKind::{AddrNotAvailable, ConnectionRefused, InvalidInput, NotFound};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue, RETRY_AFTER};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::net::{TcpStream, UnixStream};
use weave_api_types::v1::{self, Method, Operation, Route};
use weave_http::client as http;
use weave_os::stream::Stream;
use weave_process::helper::STANDBY;
use weave_process::lock::DaemonLock;

use super::advice::how_to_start;
use super::failure::Failure;
use super::output::wording;
use super::presence;
use weave_api::launched::LaunchedOptions;
use weave_http::{CONTROL_SOCKET, Caller};

/// Time limit for connecting. There is none for the response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial interval between checks of whether a local server has accepted the connection. The
/// daemon only accepts once it has finished starting, so the interval doubles up to [`START_POLL`].
const ACCEPT_POLL: Duration = Duration::from_millis(5);
/// Maximum wait for a running daemon that does not listen yet.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for a crashed daemon that is about to be restarted.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between attempts to connect.
const START_POLL: Duration = Duration::from_millis(50);
/// Maximum length of a response, in bytes.
const BODY_LIMIT: usize = 64 * 1024 * 1024;
// Content types of request bodies.
const JSON: &str = "application/json";
const FORM: &str = "application/x-www-form-urlencoded";
/// Error message for interactive users when no daemon is running.
pub const NOT_RUNNING: &str =
    "weave is not running on this host. 'weave status' says how to start it.";
const UNKNOWN_ROUTE: &str = "The daemon does not know this request. 'weave version' shows whether it is Weave Net, or needs 'weave restart'.";
/// Delay before a command at a terminal tells the user what it is waiting for.
const MESSAGE_AFTER: Duration = Duration::from_secs(1);
/// Like `MESSAGE_AFTER`, for commands that run in a script.
const SCRIPT_MESSAGE_AFTER: Duration = Duration::from_secs(10);
/// Exit status if the requested component of the daemon is disabled (HTTP status 404).
pub const DISABLED: u8 = 4;

/// Client of the daemon's control interface.
#[derive(Debug, Clone)]
pub struct DaemonClient {
    address: String,
    run_dir: PathBuf,
    waits_for_start: bool,
    /// Whether the request contains keys, tokens or passwords, and so must never use TCP.
    has_secrets: bool,
    /// Whether to switch to the daemon's actual address if it turns out to listen somewhere else.
    /// This is false if the user has chosen the address.
    pub(super) follows_daemon: bool,
}

/// Body of a request, with its content type.
type Body = (Bytes, &'static str);
/// Value of the header `Accept`.
type Accept = Option<&'static str>;
/// Outcome of a request.
type Response = Result<HttpReply, RequestError>;

/// HTTP response of any status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpReply {
    pub status: u16,
    /// Whether the response has the header `Retry-After`.
    pub asks_for_retry: bool,
    pub body: String,
}

/// Failure to get a response from the daemon.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The connection failed.
    #[error("cannot connect to {address}: {source}")]
    Connect { address: String, source: io::Error },
    /// An unprivileged user's program listens in the daemon's place. Nothing was sent to it.
    #[error(
        "{address} is occupied by a process of user {uid}, not by weave. Find it with 'ss -lp', and stop it"
    )]
    Impostor { address: String, uid: u32 },
    /// The connection broke, or the response was not valid HTTP.
    #[error("no answer from {address}: {reason}")]
    Answer { address: String, reason: String },
}

impl RequestError {
    /// Returns the exit status that `curl` uses for this error. Weave Net's shell script called
    /// `curl`, so existing scripts expect these values.
    #[must_use]
    pub fn code(&self) -> u8 {
        match self {
            Self::Connect { source, .. } if source.kind() == io::ErrorKind::TimedOut => 28,
            Self::Connect { .. } | Self::Impostor { .. } => 7,
            Self::Answer { .. } => 1,
        }
    }
}

impl DaemonClient {
    /// Creates a client. `address` is `host:port` or the path of a Unix socket. If it is a
    /// comma-separated list, the first entry is used. `run_dir` contains the lock file that shows
    /// whether a daemon is running.
    #[must_use]
    pub fn new(address: &str, run_dir: &Path) -> Self {
        let address = address
            .split(',')
            .map(str::trim)
            .find(|address| !address.is_empty())
            .unwrap_or(address);
        let address = match address.strip_prefix(':') {
            Some(port) => format!("127.0.0.1:{port}"),
            None => address.to_owned(),
        };

        Self {
            address,
            run_dir: run_dir.to_owned(),
            waits_for_start: true,
            has_secrets: false,
            follows_daemon: false,
        }
    }

    /// Makes requests fail immediately instead of waiting for a daemon that is still starting.
    #[must_use]
    pub fn without_waiting(mut self) -> Self {
        self.waits_for_start = false;
        self
    }

    /// Sends a request to `/v1`, and returns its response.
    ///
    /// # Errors
    /// If the daemon does not answer, or answers with an error.
    ///
    /// # Examples
    /// ```no_run
    /// use weave_api_types::v1::networks::ListNetworks;
    /// use weave_client::{Env, block_on};
    ///
    /// let client = Env::from_process().client();
    /// let list = block_on(client.send(&ListNetworks))?;
    /// assert!(!list.networks.is_empty(), "the default network always exists");
    /// # Ok::<(), weave_client::Failure>(())
    /// ```
    pub async fn send<O: Operation>(&self, operation: &O) -> Result<O::Response, Failure> {
        self.try_send(operation).await?.map_err(Failure::error)
    }

    /// Like [`Self::send`], but returns the daemon's error, so that the caller can act on its code.
    ///
    /// # Errors
    /// If the daemon does not answer, or its response is invalid.
    pub async fn try_send<O: Operation>(
        &self,
        operation: &O,
    ) -> Result<Result<O::Response, v1::Error>, Failure> {
        let body = serde_json::to_vec(operation).map_err(Failure::error)?;
        let reply = self.request_route(O::ROUTE, body).await?;

        let parsed = match reply.status {
            200 => serde_json::from_str(&reply.body).map(Ok),
            _ => serde_json::from_str(&reply.body).map(Err),
        };

        parsed.map_err(|error| {
            // A newer daemon may send an error code that we don't know. Fall back to its message.
            let body: serde_json::Value = reply.body.parse().unwrap_or(serde_json::Value::Null);
            match body["message"].as_str() {
                Some(message) => Failure::error(message),
                None => failure!("invalid reply from the daemon: {error}. See 'weave version'."),
            }
        })
    }

    async fn request_route(&self, route: Route, body: Vec<u8>) -> Result<HttpReply, Failure> {
        let client = Self {
            has_secrets: route.is_secret,
            ..self.clone()
        };
        let body = (route.method == Method::Post).then(|| (body.into(), JSON));

        let response = client.request_with_retry(route.method.as_str(), route.path, body, None);
        match response.await {
            Ok(HttpReply { status: 404, .. }) => Err(Failure::new(DISABLED, UNKNOWN_ROUTE)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(Failure::new(error.code(), client.explain(&error))),
        }
    }

    /// Sends a request to Weave Net's legacy HTTP API, with `form` as the URL-encoded body.
    ///
    /// # Errors
    /// If no response arrives, or a process other than the daemon listens.
    pub async fn request(&self, method: &str, path: &str, form: &[(&str, &str)]) -> Response {
        self.request_accepting(method, path, form, None).await
    }

    /// Sends a request with an `Accept` header.
    ///
    /// If the daemon is still starting, or is restarting because its peer name collides with
    /// another host's, this waits for it. That lets systemd units and scripts attach containers at
    /// boot without polling first.
    ///
    /// # Errors
    /// If no response arrives, or a process other than the daemon listens.
    pub async fn request_accepting(
        &self,
        method: &str,
        path: &str,
        form: &[(&str, &str)],
        accept: Accept,
    ) -> Response {
        let body = (!form.is_empty()).then(|| (Bytes::from(form_body(form)), FORM));
        self.request_with_retry(method, path, body, accept).await
    }

    async fn request_with_retry(
        &self,
        method: &str,
        path: &str,
        body: Option<Body>,
        accept: Accept,
    ) -> Response {
        let started = Instant::now();
        let mut message = wording(None, Some("Waiting for the weave daemon to start..."));
        loop {
            let answer = self.request_once(method, path, body.clone(), accept).await;
            if !self.waits_for_start || !is_starting(&answer) || started.elapsed() > START_TIMEOUT {
                return answer;
            }

            match self.other_address() {
                Some(other) if self.follows_daemon && !other.is_empty() => {
                    let other = Self {
                        has_secrets: self.has_secrets,
                        ..Self::new(&other, &self.run_dir)
                    };
                    return Box::pin(other.request_with_retry(method, path, body, accept)).await;
                }
                Some(_) => return answer,
                None => {}
            }

            if started.elapsed() > MESSAGE_AFTER
                && let Some(message) = message.take()
            {
                super::note(message);
            }

            tokio::time::sleep(START_POLL).await;
            if DaemonLock::holder(&self.run_dir).is_none() {
                let is_restarting = started.elapsed() < RESTART_TIMEOUT
                    && presence::is_restart_pending(&self.run_dir);
                if !is_restarting {
                    return answer;
                }
            }
        }
    }

    /// Returns the control address of the latest daemon, if it is known. [`crate::Env`] has already
    /// warned of a file that is unreadable.
    fn launched_address(&self) -> Option<String> {
        LaunchedOptions::read(&self.run_dir).ok()??.http_addr
    }

    /// Returns the address at which the running daemon listens, if it differs from this client's.
    /// The string is empty if the daemon was launched without a control interface.
    fn other_address(&self) -> Option<String> {
        DaemonLock::holder(&self.run_dir)?;
        let listens = self.launched_address()?;

        // Compare only the ports, because the daemon may be bound to the wildcard address. A daemon
        // that refuses connections at the right port is probably just restarting.
        let is_socket =
            !listens.is_empty() && Path::new(&self.address) == self.run_dir.join(CONTROL_SOCKET);
        let is_same = is_socket
            || listens
                .split(',')
                .any(|address| port_of(address) == port_of(&self.address));
        (!is_same).then_some(listens)
    }

    async fn request_once(
        &self,
        method: &str,
        path: &str,
        body: Option<Body>,
        accept: Accept,
    ) -> Response {
        let stream = self.connect().await?;

        let (body, kind) = body.unzip();
        let mut request = Request::new(Full::new(body.unwrap_or_default()));
        *request.method_mut() = method
            .parse()
            .map_err(|_| self.no_answer("bad method".to_owned()))?;
        *request.uri_mut() = path
            .parse()
            .map_err(|e| self.no_answer(format!("bad path: {e}")))?;

        let headers = request.headers_mut();
        headers.insert(HOST, HeaderValue::from_static("weave"));
        if let Some(kind) = kind {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        if let Some(accept) = accept {
            headers.insert(hyper::header::ACCEPT, HeaderValue::from_static(accept));
        }

        let exchange = async {
            let (mut sender, _connection) = http::handshake(&http1::Builder::new(), stream).await?;
            let response = http::exchange(&mut sender, request).await?;
            let status = response.status().as_u16();
            let asks_for_retry = response.headers().contains_key(RETRY_AFTER);
            let body = http::read_body(response.into_body(), BODY_LIMIT).await?;
            let body = String::from_utf8_lossy(&body).into_owned();
            Ok(HttpReply {
                status,
                asks_for_retry,
                body,
            })
        };
        let reply: Result<_, http::TransportError> = exchange.await;
        reply.map_err(|e| self.no_answer(e.to_string()))
    }

    /// Returns the error for a request that was not answered.
    fn no_answer(&self, reason: String) -> RequestError {
        RequestError::Answer {
            address: self.address.clone(),
            reason,
        }
    }

    /// Returns whether this user is known to lack the right to change anything.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        let socket = self.run_dir.join(CONTROL_SOCKET);

        nix::unistd::access(&socket, nix::unistd::AccessFlags::W_OK)
            == Err(nix::errno::Errno::EACCES)
    }

    /// Connects to the daemon, and checks that a local server runs as root.
    async fn connect(&self) -> Result<Box<dyn Stream>, RequestError> {
        if self.address.starts_with('/') {
            return verify(&self.address, connect_unix(&self.address).await);
        }

        let is_own = self.is_for_own_daemon();
        let socket = self.run_dir.join(CONTROL_SOCKET).display().to_string();
        if is_own {
            let connected = connect_unix(&socket).await;
            if connected.is_ok() || self.has_secrets {
                return verify(&socket, connected);
            }
        }

        let connected = if self.has_secrets {
            Err(io::Error::other(
                "this command sends a secret, and needs the daemon's Unix socket: unset WEAVE_HTTP_ADDR, or set it to that socket",
            ))
        } else if is_own
            && DaemonLock::holder(&self.run_dir).is_none()
            && STANDBY.pid(&self.run_dir).is_some()
        {
            // No daemon runs, but the standby process keeps the port open for the next one. A
            // connection would hang, so report it as refused.
            Err(io::Error::from_raw_os_error(libc::ECONNREFUSED))
        } else {
            connect_tcp(&self.address).await
        };

        // A starting daemon inherits its port, and so has accepted this connection only now. By
        // now it also has its socket, without which it would refuse all changes.
        if is_own
            && connected.is_ok()
            && let Ok(local) = connect_unix(&socket).await
        {
            return verify(&socket, Ok(local));
        }
        verify(&self.address, connected)
    }

    /// Returns whether the address refers to the local daemon that uses our run directory, rather
    /// than to another daemon that the user has chosen.
    fn is_for_own_daemon(&self) -> bool {
        let listens = self.launched_address();
        let is_loopback = ["127.0.0.1:", "localhost:", "[::1]:"]
            .iter()
            .any(|host| self.address.starts_with(host));

        self.follows_daemon
            || listens.unwrap_or_default().split(',').any(|listens| {
                listens.trim() == self.address
                    || (is_loopback && port_of(listens) == port_of(&self.address))
            })
    }

    /// Sends a request and returns the body of a 2xx response; anything else becomes a [`Failure`]
    /// (cli.md 1.2).
    ///
    /// # Errors
    /// If no response arrives, or its status is not 2xx.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        form: &[(&str, &str)],
    ) -> Result<String, Failure> {
        self.outcome(self.request(method, path, form).await)
    }

    /// Like [`Self::call`], but returns `None` if the requested component of the daemon is
    /// disabled.
    ///
    /// # Errors
    /// If no response arrives, or its status is neither 2xx nor 404.
    pub async fn call_optional(&self, method: &str, path: &str) -> Result<Option<String>, Failure> {
        match self.call(method, path, &[]).await {
            Err(failure) if failure.code == DISABLED => Ok(None),
            body => body.map(Some),
        }
    }

    /// Runs a request that may block until the daemon can allocate addresses. Meanwhile, tells the
    /// user why the daemon is waiting, and fails with that reason once `limit` has passed.
    ///
    /// # Errors
    /// If the request fails, or `limit` passes.
    pub async fn waiting_for_addresses<T>(
        &self,
        limit: Option<Duration>,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        let mut printed_reason = String::new();
        let explain = async {
            loop {
                tokio::time::sleep(MESSAGE_AFTER).await;
                let is_late = limit.is_some_and(|limit| started.elapsed() >= limit);
                if !is_late && started.elapsed() < wording(SCRIPT_MESSAGE_AFTER, MESSAGE_AFTER) {
                    continue;
                }

                let reason = match tokio::time::timeout(CONNECT_TIMEOUT, self.report()).await {
                    Ok(Ok(report)) => report.address_wait().reason,
                    _ => "the daemon does not answer; see 'weave logs'".to_owned(),
                };
                if is_late {
                    return failure!(
                        "No address after {} s: {reason}",
                        started.elapsed().as_secs()
                    );
                }

                if reason != printed_reason {
                    super::note(&format!("Waiting for an address: {reason}"));
                    printed_reason = reason;
                }
            }
        };

        tokio::select! {
            result = request => result,
            failure = explain => Err(failure),
        }
    }

    /// Requests the daemon's report as JSON.
    ///
    /// # Errors
    /// If no response arrives, or a process other than the daemon listens.
    pub async fn request_report(&self) -> Response {
        self.request_accepting("GET", "/report", &[], Some(JSON))
            .await
    }

    /// Returns the daemon's report.
    ///
    /// # Errors
    /// If the daemon does not answer, or its report cannot be parsed.
    pub async fn report(&self) -> Result<weave_api_types::Report, Failure> {
        let text = self.outcome(self.request_report().await)?;
        serde_json::from_str(&text).map_err(|e| failure!("cannot read the daemon's report: {e}"))
    }

    /// Converts a response into the result of a command: the body for a 2xx status, and otherwise a
    /// failure with the exit status that scripts expect (cli.md 1.2).
    ///
    /// # Errors
    /// If no response arrives, or its status is not 2xx.
    pub fn outcome(&self, response: Response) -> Result<String, Failure> {
        match response {
            Ok(reply) if reply.status / 100 == 2 => Ok(reply.body),
            Ok(HttpReply { status: 404, .. }) => Err(Failure::silent(DISABLED)),
            Ok(HttpReply { body, .. }) => Err(Failure::error(body)),
            Err(error) => {
                let mut text = self.explain(&error);
                if matches!(error, RequestError::Answer { .. }) {
                    text += "\nThe request had been sent, and may have taken effect.";
                }
                Err(Failure::new(error.code(), text))
            }
        }
    }

    /// Explains why a request received no response, and what the user can do about it.
    fn explain(&self, e: &RequestError) -> String {
        match DaemonLock::holder(&self.run_dir) {
            _ if matches!(e, RequestError::Impostor { .. }) => e.to_string(),
            _ if self.has_secrets
                && !self.address.starts_with('/')
                && !self.is_for_own_daemon() =>
            {
                e.to_string()
            }
            None if presence::is_restart_pending(&self.run_dir) => crate::output::shared_wording(
                format!("weave container is restarting.\n({e}; 'weave doctor' shows the reason)"),
                "weave has crashed and is about to start again. 'weave logs' shows why.".to_owned(),
            ),
            None => crate::output::shared_wording(
                format!(
                    "weave container is not present. Have you launched it?\n({e})\n{}",
                    how_to_start()
                ),
                format!("weave is not running on this host. {}", how_to_start()),
            ),
            Some(_) => match self.other_address().as_deref() {
                None => e.to_string(),
                Some("") => format!(
                    "{e}\nThe weave daemon accepts no commands, because it was launched with an empty --http-addr."
                ),
                Some(at) => {
                    format!("{e}\nThe weave daemon listens at {at}: set WEAVE_HTTP_ADDR={at}")
                }
            },
        }
    }
}

/// Returns the part of an address after its last colon.
fn port_of(address: &str) -> Option<&str> {
    address.trim().rsplit(':').next()
}

/// Result of connecting: the stream, and the user who runs the server.
type Connected = io::Result<(Box<dyn Stream>, Caller)>;

/// Returns the stream, unless the server is a local process of an unprivileged user.
fn verify(address: &str, connected: Connected) -> Result<Box<dyn Stream>, RequestError> {
    let address = address.to_owned();
    match connected {
        Ok((stream, Caller::Root | Caller::Remote(_))) => Ok(stream),
        Ok((_, Caller::User(uid))) => Err(RequestError::Impostor { address, uid }),
        Err(source) => Err(RequestError::Connect { address, source }),
    }
}

async fn connect_unix(path: &str) -> Connected {
    let stream = UnixStream::connect(path).await?;
    let server = Caller::over_unix(&stream);
    Ok((Box::new(stream), server))
}

async fn connect_tcp(address: &str) -> Connected {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = connected.map_err(|_| timed_out("no connection within 3 seconds"))??;

    let remote = stream.peer_addr()?;
    // Find out whether the server is local by binding to its address, which fails for remote and
    // link-local ones.
    let is_local = match std::net::UdpSocket::bind((remote.ip().to_canonical(), 0)) {
        Ok(_) => true,
        Err(error) if matches!(error.kind(), AddrNotAvailable | InvalidInput) => {
            remote.ip() == stream.local_addr()?.ip()
        }
        Err(error) => return Err(error),
    };

    let deadline = Instant::now() + START_TIMEOUT;
    let mut pause = ACCEPT_POLL;
    loop {
        let server = Caller::over_tcp(&stream, remote);
        if !is_local || !matches!(server, Caller::Remote(_)) {
            return Ok((Box::new(stream), server));
        }

        if Instant::now() > deadline {
            return Err(timed_out("the connection is not accepted"));
        }

        // The daemon never sends first, so a readable socket means that the connection was closed.
        if tokio::time::timeout(pause, stream.peek(&mut [0]))
            .await
            .is_ok()
        {
            return Err(ConnectionRefused.into());
        }

        pause = (pause * 2).min(START_POLL);
    }
}

fn timed_out(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Returns whether the answer could come from a daemon that does not listen yet or is restarting.
fn is_starting(answer: &Response) -> bool {
    match answer {
        Err(RequestError::Connect { source, .. }) => {
            matches!(source.kind(), ConnectionRefused | NotFound)
        }
        Ok(reply) => reply.status == 503 && reply.asks_for_retry,
        // Root retries, because the real daemon may be about to open its Unix socket.
        Err(RequestError::Impostor { .. }) => nix::unistd::geteuid().is_root(),
        Err(RequestError::Answer { .. }) => false,
    }
}

/// Percent-encodes text for use as one segment of a URL path, or as a query or form value.
#[must_use]
pub fn segment(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'~')
        .remove(b':');

    utf8_percent_encode(text, ESCAPED).to_string()
}

fn form_body(form: &[(&str, &str)]) -> String {
    let pairs: Vec<_> = form
        .iter()
        .map(|(name, value)| format!("{}={}", segment(name), segment(value)))
        .collect();
    pairs.join("&")
}
