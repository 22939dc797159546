//! Requests to the Docker engine, over its Unix socket or TCP.
//!
//! Requests use the engine's own API version, which `/_ping` reports: old engines refuse newer
//! versions, and new engines refuse old ones.

use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use weave_http::client::{ConnectionTask, TransportError, exchange, handshake, read_body};
use weave_process::time_limit;

use crate::{EngineAddress, EngineUrl, NoEngine};

/// Maximum size of a response body, in bytes.
pub const MAX_RESPONSE: usize = 64 << 20;
/// Responses up to this size, in bytes, are read concurrently. Larger ones are read one at a time.
const SMALL_RESPONSE: usize = 1 << 20;
/// Time limit of each request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Characters that are escaped in one segment of a path, and in a query.
pub(crate) const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const JSON: &str = "application/json";

/// Reason why the engine could not tell, or has not made a change. It never means that an object
/// does not exist.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    /// An error status, with the engine's message.
    #[error("{0}")]
    Refused(String),
    /// A reply that lacks a field, or has one of another type.
    #[error("unexpected JSON: {0}")]
    Invalid(#[from] serde_json::Error),
    /// No complete response.
    #[error("{0}")]
    Unreachable(TransportError),
}

impl From<TransportError> for DockerError {
    fn from(error: TransportError) -> Self {
        Self::Unreachable(error)
    }
}

impl From<NoEngine> for DockerError {
    fn from(error: NoEngine) -> Self {
        TransportError::Connect(error.to_string()).into()
    }
}

/// Condition on the entries of a list, like `--filter KEY=VALUE` of Docker's client.
#[derive(Clone, Copy, Debug)]
pub struct Filter<'a> {
    pub key: &'a str,
    pub value: &'a str,
}

impl Filter<'_> {
    pub(crate) fn query(self) -> String {
        filters_query(&serde_json::json!({self.key: [self.value]}))
    }
}

pub(crate) fn filters_query(filters: &serde_json::Value) -> String {
    format!("filters={}", segment(&filters.to_string()))
}

pub(crate) fn segment(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, SEGMENT)
}

/// Body of a request.
pub(crate) struct Body {
    pub(crate) content_type: &'static str,
    pub(crate) bytes: Vec<u8>,
}

/// Header with the login that the engine is to use for a registry.
const REGISTRY_AUTH: &str = "X-Registry-Auth";

impl Body {
    pub(crate) const EMPTY: Self = Self {
        content_type: JSON,
        bytes: Vec::new(),
    };

    pub(crate) fn json(value: &impl Serialize) -> Result<Self, DockerError> {
        Ok(Self {
            content_type: JSON,
            bytes: serde_json::to_vec(value)?,
        })
    }
}

/// Reads something that every engine has, such as a list. `path` starts after the API version.
pub(crate) async fn get<T: DeserializeOwned>(
    engine: &EngineUrl,
    path: &str,
) -> Result<T, DockerError> {
    in_time(async {
        let (response, _connection) = request(engine, Method::GET, path, Body::EMPTY).await?;
        parse(response).await
    })
    .await
}

/// Reads an object that may not exist.
pub(crate) async fn find<T: DeserializeOwned>(
    engine: &EngineUrl,
    path: &str,
) -> Result<Option<T>, DockerError> {
    in_time(async {
        let (response, _connection) = request(engine, Method::GET, path, Body::EMPTY).await?;
        parse_if_found(response).await
    })
    .await
}

/// Makes a change, and discards the body of the response.
pub(crate) async fn send(
    engine: &EngineUrl,
    method: Method,
    path: &str,
    body: Body,
) -> Result<(), DockerError> {
    in_time(async {
        let (response, _connection) = request(engine, method, path, body).await?;
        read_body(successful_body(response).await?, MAX_RESPONSE).await?;
        Ok(())
    })
    .await
}

/// Sends a GET request whose response body does not end. Returns once the response has started; the
/// body lasts as long as the connection task.
pub(crate) async fn follow(
    engine: &EngineUrl,
    path: &str,
) -> Result<(Incoming, ConnectionTask), DockerError> {
    in_time(async {
        let (response, connection) = request(engine, Method::GET, path, Body::EMPTY).await?;
        Ok((successful_body(response).await?, connection))
    })
    .await
}

/// Sends a request for which the engine talks to a registry, and so has no time limit.
pub(crate) async fn with_login(
    engine: &EngineUrl,
    method: Method,
    path: &str,
    login: &str,
) -> Result<(Response<Incoming>, ConnectionTask), TransportError> {
    let (mut sender, connection, path) = prepare(engine, path).await?;

    let mut request = build(method, &path, Body::EMPTY)?;
    let login = login
        .parse()
        .map_err(|_| TransportError::Request("invalid login".to_owned()))?;
    request.headers_mut().insert(REGISTRY_AUTH, login);

    Ok((exchange(&mut sender, request).await?, connection))
}

impl EngineAddress {
    /// Reads the object at a path that is already escaped, in the engine's newest API version. This
    /// is for the API proxy, which takes names from the paths of its clients.
    ///
    /// # Errors
    /// If the engine could not tell.
    pub async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, DockerError> {
        in_time(async {
            let (mut sender, _connection) = open(self).await?;
            let request = build(Method::GET, path, Body::EMPTY)?;
            parse_if_found(exchange(&mut sender, request).await?).await
        })
        .await
    }
}

/// Awaits a request with a time limit. If the limit is reached, `weave status` reports that.
async fn in_time<T>(
    request: impl Future<Output = Result<T, DockerError>>,
) -> Result<T, DockerError> {
    time_limit::within(TIMEOUT, "Docker", request)
        .await
        .map_err(|timeout| TransportError::Request(timeout.to_string()))?
}

async fn open(
    address: &EngineAddress,
) -> Result<(SendRequest<Full<Bytes>>, ConnectionTask), TransportError> {
    handshake(&Builder::new(), address.connect().await?).await
}

/// Returns a response of any status, with its body unread.
async fn request(
    engine: &EngineUrl,
    method: Method,
    path: &str,
    body: Body,
) -> Result<(Response<Incoming>, ConnectionTask), TransportError> {
    let (mut sender, connection, path) = prepare(engine, path).await?;

    let response = exchange(&mut sender, build(method, &path, body)?).await?;
    Ok((response, connection))
}

/// Connects, and puts the engine's API version in front of a path.
async fn prepare(
    engine: &EngineUrl,
    path: &str,
) -> Result<(SendRequest<Full<Bytes>>, ConnectionTask, String), TransportError> {
    let address = EngineAddress::parse(engine.as_str()).ok_or_else(|| {
        TransportError::Connect("the address must begin with unix:// or tcp://".to_owned())
    })?;
    let (mut sender, connection) = open(&address).await?;

    let ping = exchange(&mut sender, build(Method::GET, "/_ping", Body::EMPTY)?).await?;
    let path = format!("/v{}{path}", read_version(ping).await?);

    Ok((sender, connection, path))
}

fn build(method: Method, path: &str, body: Body) -> Result<Request<Full<Bytes>>, TransportError> {
    Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, "docker")
        .header(CONTENT_TYPE, body.content_type)
        .body(Full::from(body.bytes))
        .map_err(|error| TransportError::Request(error.to_string()))
}

/// Reads the API version from the response to `/_ping`. Another server has none, and its status 404
/// must not be taken for the engine's word that an object is gone.
async fn read_version(ping: Response<Incoming>) -> Result<String, TransportError> {
    let version = ping
        .headers()
        .get("Api-Version")
        .map(|version| String::from_utf8_lossy(version.as_bytes()).into_owned())
        .filter(|version| version.bytes().all(|b| b.is_ascii_digit() || b == b'.'));
    let version = version.ok_or_else(|| {
        let status = ping.status();
        TransportError::Request(format!(
            "/_ping has the status {status}, and no API version"
        ))
    })?;

    read_body(ping.into_body(), MAX_RESPONSE).await?;
    Ok(version)
}

/// Returns the body of a successful response, and the engine's message for every other status.
pub(crate) async fn successful_body(response: Response<Incoming>) -> Result<Incoming, DockerError> {
    #[derive(Deserialize)]
    struct ErrorReply {
        message: String,
    }

    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }

    let body = read_body(response.into_body(), MAX_RESPONSE).await?;
    let message = serde_json::from_slice::<ErrorReply>(&body)
        .map_or_else(|_| status.to_string(), |reply| reply.message);
    Err(DockerError::Refused(message))
}

async fn parse_if_found<T: DeserializeOwned>(
    response: Response<Incoming>,
) -> Result<Option<T>, DockerError> {
    if response.status() == StatusCode::NOT_FOUND {
        return Ok(None);
    }

    parse(response).await.map(Some)
}

/// Parses the JSON body of a successful response.
async fn parse<T: DeserializeOwned>(response: Response<Incoming>) -> Result<T, DockerError> {
    // An image can make the descriptions of its containers huge. To bound memory use, read only one
    // large response at a time.
    static LARGE_RESPONSE: Mutex<()> = Mutex::const_new(());

    let mut body = successful_body(response).await?;
    let mut bytes = Vec::new();
    let mut turn = None;

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| TransportError::Body(error.to_string()))?;
        bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data.as_ref()));

        if bytes.len() > MAX_RESPONSE {
            return Err(TransportError::TooLong(MAX_RESPONSE).into());
        }
        if bytes.len() > SMALL_RESPONSE && turn.is_none() {
            turn = Some(LARGE_RESPONSE.lock().await);
        }
    }

    Ok(serde_json::from_slice(&bytes)?)
}
