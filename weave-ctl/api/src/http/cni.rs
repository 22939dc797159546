//! `/cni`: calls that the CNI plugin forwards to the daemon (control.md 5).

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::post;

use super::caller::{Caller, CallerProcess};
use super::reply;
use crate::backend::Backend;

/// Maximum size of a call, in bytes. It may list all containers of the host.
const CALL_LIMIT: usize = 16 * 1024 * 1024;

/// Calls to the daemon from the CNI plugin.
pub trait CniCalls {
    /// `POST /cni`: executes a call of the CNI plugin (control.md 5). Returns what the plugin prints: the result, or
    /// the error. `process` is the process ID of the plugin, if known.
    fn run_plugin(
        &self,
        call: Vec<u8>,
        process: Option<u32>,
    ) -> impl Future<Output = Result<String, String>> + Send;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new().route("/cni", post(run::<B>).layer(DefaultBodyLimit::max(CALL_LIMIT)))
}

async fn run<B: Backend>(
    State(backend): State<B>,
    Extension(caller): Extension<Caller>,
    Extension(process): Extension<Option<CallerProcess>>,
    call: Bytes,
) -> Response {
    // The daemon opens the network namespace that the call names.
    if caller != Caller::Root {
        return reply::error(StatusCode::FORBIDDEN, "only root may run the CNI plugin");
    }
    match backend
        .run_plugin(call.to_vec(), process.map(|process| process.0))
        .await
    {
        Ok(result) => reply::body(StatusCode::OK, reply::JSON, result),
        Err(error) => reply::body(StatusCode::BAD_REQUEST, reply::JSON, error),
    }
}
