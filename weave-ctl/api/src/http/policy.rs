//! `/policy`: requests of `weave policy` (control.md 6.5).

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::routing::post;
use weave_policy::request as policy;

use super::reply;
use super::routes::RouteResult;
use crate::backend::{Backend, BackendError, Call};

/// Maximum size of a request, in bytes. It may contain several files.
const REQUEST_LIMIT: usize = 32 * 1024 * 1024;

/// Calls to the daemon about network policy.
pub trait PolicyCalls {
    /// `POST /policy`: executes a request about network policy (control.md 6.5).
    fn policy(&self, request: policy::Request) -> impl Call<policy::Reply>;
}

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
