//! Hijacked connections, which carry a raw stream in both directions after the HTTP headers. Docker
//! uses them for attach and exec.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper::body::{Body as _, Buf as _, Bytes, Incoming};
use hyper::ext::ReasonPhrase;
use hyper::{Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWriteExt as _, ReadBuf};
use weave_http::client::ConnectionTask;
use weave_os::stream::Stream;

use super::ProxyFailure;
use super::shared::SharedStream;

/// Buffer size per direction, in bytes.
const BUFFER: usize = 64 << 10;

/// Connection to Docker that continues as a stream.
pub(super) struct HijackedConnection {
    /// Encoded head of Docker's response.
    head: Vec<u8>,
    upstream: Box<dyn Stream>,
    _task: ConnectionTask,
}

impl HijackedConnection {
    /// Takes over the connection on which a response has arrived.
    pub(super) async fn new(
        mut response: Response<Incoming>,
        stream: SharedStream,
        task: ConnectionTask,
    ) -> Result<Self, ProxyFailure> {
        let head = head(&response);
        let upstream: Box<dyn Stream> = if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let upgraded = hyper::upgrade::on(&mut response).await;
            let upgraded = upgraded.map_err(|e| ProxyFailure::Request(e.to_string()))?;
            Box::new(TokioIo::new(upgraded))
        } else {
            // Without an upgrade, hyper treats the rest of the connection as the response body and
            // stops writing. So read through hyper's body, but write to the stream directly.
            let body = response.into_body();
            let rest = Bytes::new();
            Box::new(tokio::io::join(BodyReader { body, rest }, stream))
        };

        Ok(Self {
            head,
            upstream,
            _task: task,
        })
    }

    /// Copies data in both directions until both have ended. The end of one direction is forwarded
    /// at once.
    pub(super) async fn run(mut self, mut client: SharedStream) -> io::Result<()> {
        client.write_all(&self.head).await?;
        client.flush().await?;

        let copied = tokio::io::copy_bidirectional_with_sizes(
            &mut client,
            &mut self.upstream,
            BUFFER,
            BUFFER,
        )
        .await;

        // Tells the client that Docker has closed the connection.
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the client may have closed it first"
        )]
        let _ = client.shutdown().await;
        copied.map(drop)
    }
}

/// Encodes the status line and headers of a response. Header names are capitalized as Go's HTTP
/// server, and therefore Docker, writes them.
fn head(response: &Response<Incoming>) -> Vec<u8> {
    let status = response.status();
    let is_old = response.version() == Version::HTTP_10;
    let version = if is_old { "1.0" } else { "1.1" };

    let mut head = format!("HTTP/{version} {} ", status.as_str()).into_bytes();
    head.extend_from_slice(match response.extensions().get::<ReasonPhrase>() {
        Some(reason) => reason.as_bytes(),
        None => status.canonical_reason().unwrap_or_default().as_bytes(),
    });
    head.extend_from_slice(b"\r\n");

    for (name, value) in response.headers() {
        let mut first = true;
        for byte in name.as_str().bytes() {
            head.push(if first {
                byte.to_ascii_uppercase()
            } else {
                byte
            });
            first = byte == b'-';
        }

        head.extend_from_slice(b": ");
        head.extend_from_slice(value.as_bytes());
        head.extend_from_slice(b"\r\n");
    }

    head.extend_from_slice(b"\r\n");
    head
}

/// Reading side of a stream without an upgrade, which hyper treats as the response body.
struct BodyReader {
    body: Incoming,
    rest: Bytes,
}

impl AsyncRead for BodyReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => return Poll::Ready(Ok(())),
                Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
                Some(Ok(frame)) => self.rest = frame.data_ref().cloned().unwrap_or_default(),
            }
        }

        let count = self.rest.len().min(buf.remaining());
        buf.put_slice(self.rest.split_to(count).chunk());
        Poll::Ready(Ok(()))
    }
}
