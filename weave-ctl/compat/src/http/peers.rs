//! Routes that add and remove peers (control.md 3.2).

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{delete, post};
use weave_http::reply;
use weave_node_handle::{ExistingTargets, RemovalMode};

use super::ControlRouteState;
use super::RouteResult;
use super::params::Params;

/// Longest wait for the other hosts to confirm that this one leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn routes() -> Router<ControlRouteState> {
    Router::new()
        .route("/connect", post(connect))
        .route("/forget", post(forget))
        .route("/peer", delete(depart))
        .route("/peer/{id}", delete(remove_peer))
}

async fn connect(State(control): State<ControlRouteState>, params: Params) -> RouteResult {
    let existing = if params.is_true("replace") {
        ExistingTargets::Replace
    } else {
        ExistingTargets::Keep
    };

    control
        .node
        .connect(&params.all("peer"), existing, control.port)
        .await?;
    Ok(reply::text(""))
}

async fn forget(State(control): State<ControlRouteState>, params: Params) -> RouteResult {
    control.node.forget(&params.all("peer")).await?;
    Ok(reply::text(""))
}

async fn depart(State(control): State<ControlRouteState>) -> RouteResult {
    let departed = control.node.depart().await;

    // Wait until the other hosts confirm that this host's policy labels are withdrawn. The daemon
    // is stopped next, which could drop unsent messages.
    let confirmed = control.node.withdraw_labels();
    if tokio::time::timeout(LEAVE_TIMEOUT, confirmed)
        .await
        .is_err()
    {
        tracing::warn!(
            "some hosts have not confirmed that this one leaves: run 'weave rmpeer' for it"
        );
    }

    departed?;
    Ok(reply::no_content())
}

async fn remove_peer(
    State(control): State<ControlRouteState>,
    Path(peer): Path<String>,
    params: Params,
) -> RouteResult {
    let removal = if params.is_true("force") {
        RemovalMode::Forced
    } else {
        RemovalMode::Checked
    };

    let count = control.node.remove_peer(&peer, removal).await?;
    let line = count.map(|count| format!("{count} IPs taken over from {peer}\n"));
    Ok(reply::text(line.unwrap_or_default()))
}
