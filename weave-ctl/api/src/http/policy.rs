//! `/policy`: requests of `weave policy` (control.md 6.5).

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::routing::post;

use super::reply;
use super::routes::RouteResult;
use crate::backend::{Backend, BackendError};

/// Maximum size of a request, in bytes. It may contain several files.
const REQUEST_LIMIT: usize = 32 * 1024 * 1024;

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new().route(
        "/policy",
        post(run::<B>).layer(DefaultBodyLimit::max(REQUEST_LIMIT)),
    )
}

async fn run<B: Backend>(State(backend): State<B>, body: Bytes) -> RouteResult {
    let request = serde_json::from_slice(&body)
        .map_err(|error| BackendError::BadRequest(format!("invalid request: {error}")))?;
    let answer = serde_json::to_string(&backend.policy(request).await?).unwrap_or_default();
    Ok(reply::body(StatusCode::OK, reply::JSON, answer))
}
