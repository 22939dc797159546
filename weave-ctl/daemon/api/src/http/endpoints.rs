//! `/endpoints` and `/cni`: requests of commands and of the CNI plugin about the interfaces of containers (control.md 3.2).

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Extension, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use weave_cni::execute::Cni;
use weave_endpoints::{Endpoints, Error};

use super::caller::{Caller, CallerProcess};
use super::reply;

/// Maximum size of a request, in bytes. One of CNI may list all containers of the host.
const REQUEST_LIMIT: usize = 16 * 1024 * 1024;

/// Returns the routes, for the control listener.
pub fn routes(endpoints: Endpoints, cni: Cni) -> Router {
    type With = State<Endpoints>;
    let find = async |State(all): With, Json(target)| answer(all.find(&target).await);
    let attach = async |State(all): With, Json(request)| answer(all.attach(request).await);
    let detach = async |State(all): With, Json(request)| answer(all.detach(request).await);
    let name = async |State(all): With, Json(request)| answer(all.name(request).await);
    Router::new()
        .route("/endpoints/name", post(name))
        .route("/endpoints/find", post(find))
        .route("/endpoints/attach", post(attach))
        .route("/endpoints/detach", post(detach))
        .with_state(endpoints)
        .route("/cni", post(run_plugin).with_state(cni))
        .route_layer(from_fn(only_root))
        .layer(DefaultBodyLimit::max(REQUEST_LIMIT))
}

/// Refuses all users but root, because the daemon opens the namespaces and files that a request names.
async fn only_root(Extension(caller): Extension<Caller>, request: Request, next: Next) -> Response {
    if caller != Caller::Root {
        let text = "only root may run the CNI plugin, or attach containers";
        return reply::error(StatusCode::FORBIDDEN, text);
    }
    next.run(request).await
}

fn answer(result: Result<impl serde::Serialize, Error>) -> Response {
    match result {
        Ok(value) => Json(value).into_response(),
        // With this text, a command asks the next daemon.
        Err(error) if error.is_stopping() => {
            reply::Failure::from(weave_node::RequestError::Stopping).into_response()
        }
        Err(error) if error.is_temporary() => reply::error(StatusCode::SERVICE_UNAVAILABLE, error),
        Err(error) => reply::bad_request(error),
    }
}

async fn run_plugin(
    State(cni): State<Cni>,
    Extension(process): Extension<Option<CallerProcess>>,
    call: Bytes,
) -> Response {
    match cni.run(&call, process.map(|process| process.0)).await {
        Ok(result) => reply::json(result),
        Err(refusal) => reply::body(StatusCode::BAD_REQUEST, reply::JSON, refusal.json),
    }
}
