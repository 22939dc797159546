//! Routes that add and remove peers, and change the password (control.md 3.2).

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::routing::{delete, post};
use weave_mesh::crypto::Password;
use weave_node::policy::PolicyRequest;
use weave_node::{Request, RequestError};

use super::Control;
use super::params::Params;
use super::reply;
use super::routes::RouteResult;

/// Longest wait for the other hosts to confirm that this one leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn routes() -> Router<Control> {
    Router::new()
        .route("/connect", post(connect))
        .route("/forget", post(forget))
        .route("/peer", delete(depart))
        .route("/peer/{id}", delete(remove_peer))
        .route("/hosts", post(hosts))
        .route("/password", post(change_password).delete(finish_password))
}

async fn connect(State(control): State<Control>, params: Params) -> RouteResult {
    let (replace, peers) = (params.is_true("replace"), params.all("peer"));
    control.node.connect(&peers, replace, control.port).await?;
    Ok(reply::text(""))
}

async fn forget(State(control): State<Control>, params: Params) -> RouteResult {
    let peers = params.all("peer");
    let request = || Request::Forget(peers.clone());
    control.node.insist::<()>(request).await?;
    Ok(reply::text(""))
}

async fn depart(State(control): State<Control>) -> RouteResult {
    let departed = control.node.insist::<()>(|| Request::Depart).await;
    // The daemon is stopped next, and may take unsent messages with it. So the others confirm that the labels have ended.
    let confirmed = control.node.policy::<Vec<String>>(PolicyRequest::Leave);
    if tokio::time::timeout(LEAVE_TIMEOUT, confirmed).await.is_err() {
        tracing::warn!("some hosts have not confirmed that this one leaves: run 'weave rmpeer' for it");
    }
    departed?;
    Ok(reply::no_content())
}

async fn hosts(State(control): State<Control>, body: Bytes) -> RouteResult {
    // The parser's message could quote the recovery key.
    let request = serde_json::from_slice(&body).map_err(|_| RequestError::bad("invalid request"))?;
    ask_for_text(&control, Request::Trust(request)).await
}

async fn ask_for_text(control: &Control, request: Request) -> RouteResult {
    Ok(reply::text(control.node.ask::<String>(request).await?))
}

/// The request body is the new password, byte for byte.
async fn change_password(State(control): State<Control>, body: Bytes) -> RouteResult {
    ask_for_text(&control, Request::ChangePassword(Password::new(body.to_vec()))).await
}

async fn finish_password(State(control): State<Control>, params: Params) -> RouteResult {
    let force = params.is_true("force");
    ask_for_text(&control, Request::FinishPassword { force }).await
}

async fn remove_peer(
    State(control): State<Control>,
    Path(peer): Path<String>,
    params: Params,
) -> RouteResult {
    let count = control.node.remove_peer(&peer, params.is_true("force")).await?;
    let line = count.map(|count| format!("{count} IPs taken over from {peer}\n"));
    Ok(reply::text(line.unwrap_or_default()))
}
