//! Requests to the Docker engine, over its Unix socket or TCP.
//!
//! Requests use the engine's own API version, which `/_ping` reports: old engines refuse newer
//! versions, and new engines refuse old ones.

use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::Builder;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use weave_process::time_limit;

use super::engine::{EngineAddress, EngineUrl};
use super::http::{ConnectionTask, TransportError, exchange, handshake, read_body};

/// Docker's default socket.
pub const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";
/// API version of engines that do not report theirs in `/_ping` (before Docker 1.13).
const OLDEST_VERSION: &str = "1.25";
/// Maximum size of a response body, in bytes.
pub(crate) const MAX_RESPONSE: usize = 64 << 20;
/// Responses up to this size, in bytes, are read concurrently. Larger ones are read one at a time.
const SMALL_RESPONSE: usize = 1 << 20;
/// Time limit of each request.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct ErrorMessage {
    message: String,
}

/// Returns `DOCKER_HOST`, or the default socket.
pub(super) fn default_host() -> EngineUrl {
    std::env::var("DOCKER_HOST")
        .ok()
        .and_then(|host| EngineUrl::new(&host))
        .unwrap_or_else(EngineUrl::default_socket)
}

/// Failed request to the Docker engine.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    /// Status 404, with the engine's message.
    #[error("{0}")]
    NotFound(String),
    /// Another error status, with the engine's message; or an answer that contradicts the request.
    #[error("{0}")]
    Refused(String),
    /// No usable response.
    #[error("{0}")]
    Unreachable(TransportError),
}

impl<E: Into<TransportError>> From<E> for DockerError {
    fn from(error: E) -> Self {
        Self::Unreachable(error.into())
    }
}

/// Awaits a request with a time limit. If the limit is reached, `weave status` reports that.
pub(crate) async fn in_time<T, E: From<TransportError>>(
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    time_limit::within(TIMEOUT, "Docker", request)
        .await
        .map_err(TransportError::from)?
}

/// Sends a GET request and parses the JSON response. `path` starts after the API version.
pub(crate) async fn get<T: DeserializeOwned>(
    host: &EngineUrl,
    path: &str,
) -> Result<T, DockerError> {
    let exchange = async {
        let (response, _connection) = request(host, Method::GET, path, None, None).await?;
        Ok(parse(response).await?)
    };
    in_time(exchange).await
}

/// Sends a request with an optional JSON body, and discards the body of the response.
pub(crate) async fn send(
    host: &EngineUrl,
    method: Method,
    path: &str,
    body: Option<&serde_json::Value>,
) -> Result<(), DockerError> {
    let exchange = async {
        let (response, _connection) = request(host, method, path, body, None).await?;
        read_body(response.into_body(), MAX_RESPONSE).await?;
        Ok(())
    };
    in_time(exchange).await
}

/// Sends a GET request whose response body does not end. Returns once the response has started; the
/// body lasts as long as the connection task.
pub(super) async fn follow(
    host: &EngineUrl,
    path: &str,
) -> Result<(Incoming, ConnectionTask), DockerError> {
    let (response, connection) = in_time(request(host, Method::GET, path, None, None)).await?;
    Ok((response.into_body(), connection))
}

/// Returns the description of a container.
///
/// # Errors
/// If there is no such container, or the engine is unreachable.
pub async fn inspect_container<T: DeserializeOwned>(
    host: &EngineUrl,
    name_or_id: &str,
) -> Result<T, DockerError> {
    get(host, &format!("/containers/{name_or_id}/json")).await
}

/// Change of a container's state.
#[derive(Clone, Copy, Debug)]
pub enum ContainerAction {
    Start,
    Stop,
    /// Removes a stopped container, but not its volumes.
    Remove,
}

/// Changes the state of a container, and waits for the result.
///
/// # Errors
/// If it already has that state, or the engine refuses or is unreachable.
pub async fn act_on_container(
    host: &EngineUrl,
    name_or_id: &str,
    action: ContainerAction,
) -> Result<(), DockerError> {
    let (method, suffix) = match action {
        ContainerAction::Start => (Method::POST, "/start"),
        ContainerAction::Stop => (Method::POST, "/stop"),
        ContainerAction::Remove => (Method::DELETE, ""),
    };
    send(
        host,
        method,
        &format!("/containers/{name_or_id}{suffix}"),
        None,
    )
    .await
}

/// Returns whether a container exists, running or not.
///
/// # Errors
/// If the engine is unreachable, or answers with an error other than 404.
pub async fn has_container(host: &EngineUrl, name_or_id: &str) -> Result<bool, DockerError> {
    match inspect_container::<serde::de::IgnoredAny>(host, name_or_id).await {
        Err(DockerError::NotFound(_)) => Ok(false),
        found => found.map(|_| true),
    }
}

/// Writes a file of root with mode 0600 into a directory of a container, like `docker cp`. `name`
/// has at most 100 bytes.
///
/// # Errors
/// If the container or the directory does not exist, or the engine refuses or is unreachable.
pub async fn copy_into(
    host: &EngineUrl,
    container: &str,
    directory: &str,
    name: &str,
    content: &[u8],
) -> Result<(), DockerError> {
    const BLOCK: usize = 512;

    // Build a tar header: name, mode, owner, group, size, time, checksum and type. The checksum is
    // computed with its own field filled with spaces.
    let mode = 0o600;
    let zero = 0;
    let size = content.len();
    let start =
        format!("{name:\0<100}{mode:07o}\0{zero:07o}\0{zero:07o}\0{size:011o}\0{zero:011o}\0");
    let sum: u32 = start.bytes().chain(*b"        0").map(u32::from).sum();
    let mut archive = format!("{start}{sum:06o}\0 0").into_bytes();

    archive.resize(BLOCK, 0);
    archive.extend(content);
    archive.resize(archive.len().next_multiple_of(BLOCK) + 2 * BLOCK, 0);

    let path = format!("/containers/{container}/archive?path={directory}");
    in_time(request(host, Method::PUT, &path, None, Some(archive))).await?;
    Ok(())
}

/// Returns a successful response with its body unread. A tar `archive` replaces the JSON `body`.
async fn request(
    host: &EngineUrl,
    method: Method,
    path: &str,
    body: Option<&serde_json::Value>,
    archive: Option<Vec<u8>>,
) -> Result<(Response<Incoming>, ConnectionTask), DockerError> {
    let engine = EngineAddress::parse(host.as_str()).ok_or_else(|| {
        TransportError::Connect("the address must begin with unix:// or tcp://".to_owned())
    })?;
    let stream = engine
        .connect()
        .await
        .map_err(|e| TransportError::Connect(e.to_string()))?;
    let (mut sender, connection) = handshake(&Builder::new(), stream).await?;

    let ping = exchange(&mut sender, json_request(Method::GET, "/_ping", None)?).await?;
    let path = format!("/v{}{path}", read_version(ping).await?);
    let mut request = json_request(method, &path, body)?;
    if let Some(archive) = archive {
        let kind = HeaderValue::from_static("application/x-tar");
        request.headers_mut().insert(CONTENT_TYPE, kind);
        *request.body_mut() = archive.into();
    }

    let response = exchange(&mut sender, request).await?;
    Ok((check_status(response).await?, connection))
}

/// Builds a request with an optional JSON body.
pub(crate) fn json_request(
    method: Method,
    path: &str,
    body: Option<&serde_json::Value>,
) -> Result<Request<Full<Bytes>>, TransportError> {
    Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, HeaderValue::from_static("docker"))
        .header(CONTENT_TYPE, HeaderValue::from_static("application/json"))
        .body(Full::from(
            body.map(ToString::to_string).unwrap_or_default(),
        ))
        .map_err(|e| TransportError::Request(e.to_string()))
}

/// Reads the API version from the response to `/_ping`.
async fn read_version(ping: Response<Incoming>) -> Result<String, TransportError> {
    let version = ping
        .headers()
        .get("Api-Version")
        .and_then(|v| v.to_str().ok())
        .filter(|v| v.bytes().all(|b| b.is_ascii_digit() || b == b'.'))
        .unwrap_or(OLDEST_VERSION)
        .to_owned();

    read_body(ping.into_body(), MAX_RESPONSE).await?;
    Ok(version)
}

/// Passes successful responses through.
///
/// # Errors
/// The engine's message, for every other status.
pub(crate) async fn check_status(
    response: Response<Incoming>,
) -> Result<Response<Incoming>, DockerError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }

    let body = read_body(response.into_body(), MAX_RESPONSE).await?;
    let message = serde_json::from_slice::<ErrorMessage>(&body)
        .map_or_else(|_| status.to_string(), |error| error.message);
    Err(match status {
        StatusCode::NOT_FOUND => DockerError::NotFound(message),
        _ => DockerError::Refused(message),
    })
}

/// Parses the JSON body of a response.
pub(crate) async fn parse<T: DeserializeOwned>(
    response: Response<Incoming>,
) -> Result<T, TransportError> {
    // An image can make the descriptions of its containers huge. To bound memory use, read only one
    // large response at a time.
    static LARGE_RESPONSE: Mutex<()> = Mutex::const_new(());

    let mut body = response.into_body();
    let mut bytes = Vec::new();
    let mut turn = None;

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| TransportError::Body(error.to_string()))?;
        bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data.as_ref()));

        if bytes.len() > MAX_RESPONSE {
            return Err(TransportError::TooLong(MAX_RESPONSE));
        }
        if bytes.len() > SMALL_RESPONSE && turn.is_none() {
            turn = Some(LARGE_RESPONSE.lock().await);
        }
    }

    Ok(serde_json::from_slice(&bytes)?)
}
