//! Routes that add and remove peers, and change the password (control.md 3.2).

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::routing::{delete, post};
use weave_mesh::crypto::Password;

use super::params::Params;
use super::reply;
use super::routes::RouteResult;
use crate::backend::{Backend, Call};

/// Calls to the daemon about peers and the password.
pub trait PeerCalls {
    /// `POST /connect`: adds or replaces targets, the addresses that the daemon dials. If some are invalid, the error
    /// has one line for each of them; the valid ones are still applied.
    fn connect(&self, peers: Vec<String>, replace: bool) -> impl Call<()>;
    /// `POST /forget`: removes targets.
    fn forget(&self, peers: Vec<String>) -> impl Call<()>;
    /// `DELETE /peer`: transfers this peer's address space to other peers before it leaves for good.
    fn depart(&self) -> impl Call<()>;
    /// `DELETE /peer/{id}`: takes over the address space of a removed peer. Returns the number of addresses, or `None`
    /// without address allocation. With `force`, the space is taken even if the peer is reachable.
    fn remove_peer(&self, peer: String, force: bool) -> impl Call<Option<u32>>;
    /// `POST /password`: starts to change the network's password. Returns the remaining steps for the user.
    fn change_password(&self, new: Password) -> impl Call<String>;
    /// `DELETE /password`: stops accepting the previous password. Without `force`, the call fails while neighbours
    /// still use that password.
    fn finish_password(&self, force: bool) -> impl Call<String>;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new()
        .route("/connect", post(connect::<B>))
        .route("/forget", post(forget::<B>))
        .route("/peer", delete(depart::<B>))
        .route("/peer/{id}", delete(remove_peer::<B>))
        .route(
            "/password",
            post(change_password::<B>).delete(finish_password::<B>),
        )
}

async fn connect<B: Backend>(State(backend): State<B>, params: Params) -> RouteResult {
    let replace = params.is_true("replace");
    backend.connect(params.all("peer"), replace).await?;
    Ok(reply::text(""))
}

async fn forget<B: Backend>(State(backend): State<B>, params: Params) -> RouteResult {
    backend.forget(params.all("peer")).await?;
    Ok(reply::text(""))
}

async fn depart<B: Backend>(State(backend): State<B>) -> RouteResult {
    backend.depart().await?;
    Ok(reply::no_content())
}

/// The request body is the new password, byte for byte.
async fn change_password<B: Backend>(State(backend): State<B>, body: Bytes) -> RouteResult {
    let new = Password::new(body.to_vec());
    Ok(reply::text(backend.change_password(new).await?))
}

async fn finish_password<B: Backend>(State(backend): State<B>, params: Params) -> RouteResult {
    Ok(reply::text(
        backend.finish_password(params.is_true("force")).await?,
    ))
}

async fn remove_peer<B: Backend>(
    State(backend): State<B>,
    Path(peer): Path<String>,
    params: Params,
) -> RouteResult {
    Ok(
        match backend.remove_peer(peer.clone(), params.is_true("force")).await? {
            Some(count) => reply::text(format!("{count} IPs taken over from {peer}\n")),
            None => reply::text(""),
        },
    )
}
