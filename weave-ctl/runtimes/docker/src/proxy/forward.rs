//! Forwards one request to Docker and the response to the client.

use std::future::pending;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HOST, HeaderValue, UPGRADE};
use hyper::{HeaderMap, Request, Response, Uri};
use tokio::sync::{Notify, mpsc};
use weave_os::channel::QueueOrDiscard as _;

use super::body::{AnyBody, RelayedBody, error_response, request_body};
use super::hijack::HijackedConnection;
use super::intercept::{AfterResponse, can_fill_in_address, with_warning};
use super::shared::SharedStream;
use super::upstream::is_stream;
use super::{Proxy, ProxyFailure};

/// Connection of the client that sent the request.
#[derive(Clone)]
pub(super) struct ProxyClient {
    pub(super) stream: SharedStream,
    /// Sends a hijacked Docker connection to the task that serves this client. That task then takes
    /// the client's connection over from hyper, and joins the two as a raw stream.
    pub(super) hijacks: mpsc::Sender<HijackedConnection>,
}

impl Proxy {
    /// Returns the response to a request. Does not return if the connection becomes a stream.
    pub(super) async fn respond(
        self: Arc<Self>,
        client: ProxyClient,
        request: Request<Incoming>,
    ) -> Response<AnyBody> {
        self.exchange(client, request)
            .await
            .unwrap_or_else(|failure| {
                tracing::debug!(error = %failure, "answered by the proxy");
                error_response(&failure)
            })
    }

    async fn exchange(
        &self,
        client: ProxyClient,
        request: Request<Incoming>,
    ) -> Result<Response<AnyBody>, ProxyFailure> {
        // If the connection may become a raw stream (attach, exec), the bytes after the request
        // belong to that stream. The proxy must then not read ahead to detect that the client has
        // disconnected.
        let is_streaming = may_become_stream(&request);
        let (ready, after) = self.intercept(request).await?;

        let mut upstream = self.open::<AnyBody>().await?;
        let sent = Arc::new(Notify::new());
        let request = ready.map(|body| request_body(upstream.stream.clone(), body, sent.clone()));

        let mut forward_eof: BoxFuture<'static, ()> = Box::pin(forward_disconnect(
            client.stream.clone(),
            upstream.stream.clone(),
            sent,
            is_streaming,
        ));

        let mut ended = false;
        let response = {
            let response = upstream.sender.send_request(adapt_for_docker(request));
            let mut response = std::pin::pin!(response);
            loop {
                tokio::select! {
                    biased;
                    response = &mut response => break response,
                    () = &mut forward_eof, if !ended => ended = true,
                }
            }
        };
        let response = response.map_err(|e| ProxyFailure::Request(weave_types::error_chain(&e)))?;

        if is_stream(&response) {
            let hijack = HijackedConnection::new(response, upstream.stream, upstream.task).await?;
            client.hijacks.send_or_discard(hijack).await;
            return pending().await;
        }

        match after {
            AfterResponse::WaitForAttachment(expected) if response.status().is_success() => {
                tokio::select! {
                    attached = expected.wait_for_attachment() => attached.map_err(ProxyFailure::Other)?,
                    // The client has disconnected.
                    () = &mut forward_eof, if !ended => ended = true,
                }
            }
            AfterResponse::FillInAddress(inspected) if can_fill_in_address(&response) => {
                let disconnected = async {
                    if ended {
                        pending::<()>().await;
                    }
                    forward_eof.await;
                };
                return self.with_address(inspected, response, disconnected).await;
            }
            AfterResponse::Warn(text) if response.status().is_success() => {
                return with_warning(response, text).await;
            }
            _ => {}
        }

        let task = upstream.task;
        Ok(response.map(|body| {
            let relayed = RelayedBody {
                body,
                alongside: (!ended).then_some(forward_eof),
                _kept: task,
            };
            relayed.boxed_unsync()
        }))
    }
}

/// Waits until the request has been `sent` and the client has disconnected, and then half-closes
/// the connection to Docker so that it cancels the operation. Never completes if `is_streaming`.
async fn forward_disconnect(
    client: SharedStream,
    docker: SharedStream,
    sent: Arc<Notify>,
    is_streaming: bool,
) {
    if is_streaming {
        pending::<()>().await;
    }

    sent.notified().await;
    client.wait_for_end().await;
    docker.close_write().await;
}

/// True for requests with an upgrade, and for old clients that attach without one.
fn may_become_stream(request: &Request<Incoming>) -> bool {
    let path = request.uri().path();
    request.headers().contains_key(UPGRADE)
        || path.ends_with("/attach")
        || (path.ends_with("/start") && path.contains("/exec/"))
}

/// Adapts a request to what Docker's server accepts.
fn adapt_for_docker(mut request: Request<AnyBody>) -> Request<AnyBody> {
    // Clients may send an absolute URI, as for other proxies.
    if let Some(path) = request.uri().path_and_query()
        && let Ok(uri) = path.as_str().parse::<Uri>()
    {
        *request.uri_mut() = uri;
    }

    fix_host(request.headers_mut());
    request
}

/// Blanks a `Host` header that contains a socket path. Old clients send that, and Docker's server
/// refuses it.
fn fix_host(headers: &mut HeaderMap) {
    let host = headers.get(HOST);
    if host.is_some_and(|host| host.as_bytes().starts_with(b"/")) {
        headers.insert(HOST, HeaderValue::from_static(""));
        headers.append(CONNECTION, HeaderValue::from_static("close"));
    }
}
