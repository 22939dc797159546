//! Request and response bodies that the Docker API proxy forwards frame by frame.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};
use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::header::{
    CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, TRANSFER_ENCODING, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{HeaderMap, Response};
use tokio::sync::Notify;

use super::ProxyFailure;
use super::shared::SharedStream;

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
pub(super) fn error_response(failure: &ProxyFailure) -> Response<AnyBody> {
    let text = format!("{}\n", crate::printable(failure));
    let mut answer = Response::new(AnyBody::default());
    *answer.status_mut() = failure.status();

    let headers = answer.headers_mut();
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    headers.insert(CONTENT_TYPE, kind);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    set_length(headers, text.len());

    *answer.body_mut() = full_body(text);
    answer
}

/// Wraps a request body that is forwarded to Docker, so that `sent` is notified once the whole
/// request has been written.
pub(super) fn request_body(upstream: SharedStream, body: AnyBody, sent: Arc<Notify>) -> AnyBody {
    let sending = SendGuard { upstream, sent };
    let passed = RelayedBody {
        body,
        alongside: None,
        _kept: sending,
    };
    passed.boxed_unsync()
}

/// Dropped when hyper has read all of a request body; the next flush then completes the request.
struct SendGuard {
    upstream: SharedStream,
    sent: Arc<Notify>,
}

impl Drop for SendGuard {
    fn drop(&mut self) {
        self.upstream.when_flushed(self.sent.clone());
    }
}

/// Body that is passed on unchanged.
pub(super) struct RelayedBody<B, K> {
    pub(super) body: B,
    /// Work that is done while the body is read; `None` once done.
    pub(super) alongside: Option<BoxFuture<'static, ()>>,
    /// Value that lives as long as the body, such as the connection that it arrives on.
    pub(super) _kept: K,
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin, K: Unpin> Body for RelayedBody<B, K> {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        if let Some(alongside) = &mut self.alongside
            && alongside.as_mut().poll(cx).is_ready()
        {
            self.alongside = None;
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
