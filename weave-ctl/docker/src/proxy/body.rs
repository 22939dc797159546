//! Request and response bodies that the Docker API proxy forwards frame by frame.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, TRANSFER_ENCODING, X_CONTENT_TYPE_OPTIONS};
use hyper::{HeaderMap, Response};
use tokio::sync::Notify;

use super::Failure;
use super::shared::SharedStream;
use crate::http::ConnectionTask;

/// Body of any kind.
pub(super) type AnyBody = UnsyncBoxBody<Bytes, hyper::Error>;

/// Returns a body that consists of these bytes.
pub(super) fn full_body(bytes: impl Into<Bytes>) -> AnyBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// Sets the content length of a body that the proxy has replaced.
pub(super) fn set_length(headers: &mut HeaderMap, length: usize) {
    headers.remove(TRANSFER_ENCODING);
    headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
}

/// Returns the proxy's own error response.
pub(super) fn error_response(failure: &Failure) -> Response<AnyBody> {
    let text = format!("{failure}\n");
    let mut answer = Response::new(AnyBody::default());
    *answer.status_mut() = failure.status();
    let headers = answer.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    set_length(headers, text.len());
    *answer.body_mut() = full_body(text);
    answer
}

/// Request body on its way to Docker. Dropped when hyper has read all of it; the next flush then completes the request.
pub(super) struct RequestBody {
    body: AnyBody,
    upstream: SharedStream,
    sent: Arc<Notify>,
}

impl RequestBody {
    /// Wraps a body. `sent` is notified when Docker has the whole request.
    pub(super) fn wrap(upstream: SharedStream, body: AnyBody, sent: Arc<Notify>) -> AnyBody {
        Self { body, upstream, sent }.boxed_unsync()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.upstream.when_flushed(self.sent.clone());
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Response body from Docker, with the connection that it arrives on.
pub(super) struct ResponseBody {
    pub(super) body: Incoming,
    /// Forwards the end of the client's sending side to Docker; `None` once done.
    pub(super) forward_eof: Option<BoxFuture<'static, ()>>,
    pub(super) _task: ConnectionTask,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        if let Some(forward_eof) = &mut self.forward_eof
            && forward_eof.as_mut().poll(cx).is_ready()
        {
            self.forward_eof = None;
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
