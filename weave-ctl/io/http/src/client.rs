//! HTTP/1.1 client on any byte stream, for requests to Docker and for those of the command line to
//! the daemon.

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::task::JoinHandle;
use weave_os::stream::Stream;

/// Error between the request and a usable response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// No connection.
    #[error("{0}")]
    Connect(String),
    /// Broken connection, or no HTTP response.
    #[error("{0}")]
    Request(String),
    /// Body longer than this limit, in bytes.
    #[error("length limit exceeded")]
    TooLong(usize),
    /// Incomplete body.
    #[error("{0}")]
    Body(String),
}

/// Background task that drives a connection; dropping it closes the connection.
pub struct ConnectionTask(JoinHandle<()>);

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Starts HTTP/1.1 on a connected stream.
///
/// # Errors
/// [`TransportError::Connect`] if the HTTP connection cannot be set up.
pub async fn handshake<B>(
    http: &Builder,
    stream: impl Stream + 'static,
) -> Result<(SendRequest<B>, ConnectionTask), TransportError>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let handshake = http.handshake(TokioIo::new(stream)).await;
    let (sender, connection) = handshake.map_err(|e| TransportError::Connect(e.to_string()))?;

    let task = tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "HTTP connection failed");
        }
    });

    Ok((sender, ConnectionTask(task)))
}

/// Sends one request over a connection.
///
/// # Errors
/// [`TransportError::Request`] if the connection breaks, or the response is not HTTP.
pub async fn exchange(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, TransportError> {
    let failed = |e: hyper::Error| TransportError::Request(e.to_string());
    sender.ready().await.map_err(failed)?;
    sender.send_request(request).await.map_err(failed)
}

/// Reads a whole body of at most `limit` bytes.
///
/// # Errors
/// [`TransportError::TooLong`] if the body exceeds the limit; [`TransportError::Body`] if it is
/// incomplete.
pub async fn read_body(body: Incoming, limit: usize) -> Result<Bytes, TransportError> {
    match Limited::new(body, limit).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(TransportError::TooLong(limit)),
        Err(error) => Err(TransportError::Body(error.to_string())),
    }
}
