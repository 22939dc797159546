//! Hijacked connections: after the HTTP heads they carry streams in both directions, as for attach and exec.

use std::fmt::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{future::poll_fn, io};

use hyper::body::{Body as _, Buf as _, Bytes, Incoming};
use hyper::ext::ReasonPhrase;
use hyper::{Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use weave_types::stream::Stream;

use super::Failure;
use super::shared::SharedStream;
use crate::http::ConnectionTask;

/// Buffer size per direction, in bytes.
const BUFFER: usize = 64 << 10;

/// Connection to Docker that continues as a stream.
pub(super) struct Hijack {
    /// Encoded head of Docker's response.
    head: Vec<u8>,
    upstream: Box<dyn Stream>,
    _task: ConnectionTask,
}

impl Hijack {
    /// Takes over the connection on which a response has arrived.
    pub(super) async fn new(
        mut response: Response<Incoming>,
        stream: SharedStream,
        task: ConnectionTask,
    ) -> Result<Self, Failure> {
        let head = head(&response);
        let upstream: Box<dyn Stream> = if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let upgraded = hyper::upgrade::on(&mut response).await;
            Box::new(TokioIo::new(
                upgraded.map_err(|e| Failure::Request(e.to_string()))?,
            ))
        } else {
            // Without an upgrade, hyper reads the body until the connection ends, but does not write any more.
            Box::new(Raw {
                body: response.into_body(),
                rest: Bytes::new(),
                stream,
            })
        };
        Ok(Self {
            head,
            upstream,
            _task: task,
        })
    }

    /// Copies data in both directions until both have ended. The end of one direction is forwarded at once.
    pub(super) async fn run(mut self, mut client: SharedStream) -> io::Result<()> {
        client.write_all(&self.head).await?;
        client.flush().await?;
        let copied =
            tokio::io::copy_bidirectional_with_sizes(&mut client, &mut self.upstream, BUFFER, BUFFER).await;
        // Tells the client that Docker has closed the connection.
        let _ = client.shutdown().await;
        copied.map(drop)
    }
}

/// Encodes the head of a response. Header names get the letter case that Go, and so Docker, writes.
fn head(response: &Response<Incoming>) -> Vec<u8> {
    let version = if response.version() == Version::HTTP_10 {
        "1.0"
    } else {
        "1.1"
    };
    let reason = response.extensions().get::<ReasonPhrase>();
    let reason = reason.map_or_else(
        || {
            response
                .status()
                .canonical_reason()
                .unwrap_or_default()
                .as_bytes()
        },
        |reason| reason.as_bytes(),
    );
    let mut line = String::new();
    let _infallible = write!(line, "HTTP/{version} {} ", response.status().as_str());
    let mut head = line.into_bytes();
    head.extend_from_slice(reason);
    head.extend_from_slice(b"\r\n");
    for (name, value) in response.headers() {
        let mut first = true;
        for byte in name.as_str().bytes() {
            head.push(if first { byte.to_ascii_uppercase() } else { byte });
            first = byte == b'-';
        }
        head.extend_from_slice(b": ");
        head.extend_from_slice(value.as_bytes());
        head.extend_from_slice(b"\r\n");
    }
    head.extend_from_slice(b"\r\n");
    head
}

/// Stream without an upgrade: hyper reads the response body, and the request side is written directly.
struct Raw {
    body: Incoming,
    rest: Bytes,
    stream: SharedStream,
}

impl AsyncRead for Raw {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => return Poll::Ready(Ok(())),
                Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
            }
        }
        let count = self.rest.len().min(buf.remaining());
        buf.put_slice(self.rest.split_to(count).chunk());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Raw {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Never returns.
pub(super) async fn never<T>() -> T {
    poll_fn(|_| Poll::Pending).await
}
