//! Routers of the three listeners (control.md 3.1), and helpers for all routes.

use std::str::FromStr;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;

use super::{addresses, expose, names, peers, policy, reply, services, status};
use crate::backend::{Backend, BackendError};

/// Maximum size of a request body, in bytes.
const BODY_LIMIT: usize = 64 * 1024;

pub(super) type RouteResult = Result<Response, BackendError>;

/// Returns all routes, for the control listener.
pub fn control_router<B: Backend>(backend: B) -> Router {
    let mut router = status::routes::<B>()
        .merge(peers::routes())
        .route("/proxyaddrs", get(status::proxy_addresses::<B>))
        .merge(expose::routes())
        .merge(services::routes())
        .merge(policy::routes());
    if backend.ipam_enabled() {
        router = router.merge(addresses::routes());
    }
    if backend.dns().is_some() {
        router = router.merge(names::routes());
    }
    finish(router, backend)
}

/// Returns `/report`, `/status*` and `/metrics`, for the status listener.
pub fn status_router<B: Backend>(backend: B) -> Router {
    finish(status::routes(), backend)
}

/// Returns `/metrics`, for the metrics listener.
pub fn metrics_router<B: Backend>(backend: B) -> Router {
    finish(
        Router::new().route("/metrics", get(status::metrics::<B>)),
        backend,
    )
}

fn finish<B: Backend>(router: Router<B>, backend: B) -> Router {
    router
        .route_layer(from_fn(refuse_head))
        .fallback(reply::not_found)
        .layer(DefaultBodyLimit::max(BODY_LIMIT))
        .with_state(backend)
}

/// Refuses HEAD, which axum would treat as GET (control.md 3.1): a route that waits, such as `/ring`, would wait for a
/// response whose body is then discarded.
async fn refuse_head(request: Request, next: Next) -> Response {
    if request.method() == Method::HEAD {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }
    next.run(request).await
}

pub(super) fn parse_ip<T: FromStr>(ip: &str) -> Result<T, BackendError> {
    ip.parse()
        .map_err(|_| bad_request(format!("invalid IP Address: {ip}")))
}

pub(super) fn bad_request(error: impl std::fmt::Display) -> BackendError {
    BackendError::BadRequest(error.to_string())
}

pub(super) fn internal(error: impl std::fmt::Display) -> Response {
    reply::error(StatusCode::INTERNAL_SERVER_ERROR, error)
}
