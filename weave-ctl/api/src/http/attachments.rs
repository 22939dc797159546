//! `/attachment/{id}`: records of `weave attach`, from which restarted Docker containers are attached again.

use std::net::IpAddr;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{get, put};
use weave_docker::attachment::{AttachedAddress, Attachment, Limits};

use super::params::Params;
use super::reply;
use super::routes::RouteResult;
use crate::backend::{Backend, BackendError, Call};

/// Calls to the daemon about attached containers.
pub trait AttachmentCalls {
    /// `PUT /attachment/{id}`: records how a Docker container was attached, to attach it again after a restart.
    fn attached(&self, id: String, attachment: Attachment) -> impl Call<()>;
    /// `DELETE /attachment/{id}`: removes addresses from the record of a container.
    fn detached(&self, id: String, addrs: Vec<IpAddr>) -> impl Call<()>;
    /// `GET /vanished/{name}`: returns the ID of a container whose network interface no longer exists. `name` is
    /// `pid:N`, as the user gave it to `weave attach`.
    fn vanished(&self, name: String) -> impl Call<Option<String>>;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new()
        .route("/attachment/{id}", put(attached::<B>).delete(detached::<B>))
        .route("/vanished/{name}", get(vanished::<B>))
}

async fn vanished<B: Backend>(State(backend): State<B>, Path(name): Path<String>) -> RouteResult {
    Ok(match backend.vanished(name).await? {
        Some(id) => reply::text(id),
        None => reply::not_found().await,
    })
}

async fn attached<B: Backend>(
    State(backend): State<B>,
    Path(id): Path<String>,
    params: Params,
) -> RouteResult {
    let bad = |text: &str| BackendError::BadRequest(format!("invalid address: {text}"));
    let words = |name| params.first(name).unwrap_or_default().split_whitespace();
    let addresses: Vec<AttachedAddress> = words("addr")
        .map(|text| AttachedAddress::parse(text).ok_or_else(|| bad(text)))
        .collect::<Result<_, _>>()?;
    let bandwidth = params
        .first("rate")
        .map(|rate| Limits::parse(rate, params.first("burst")));
    let attachment = Attachment {
        bandwidth: bandwidth.transpose().map_err(BackendError::BadRequest)?,
        addresses,
        multicast_route: params.is_true("multicast-route"),
        dns: params.is_true("dns"),
        nameserver: params.is_true("nameserver"),
        rewrite_hosts: params.is_true("rewrite-hosts"),
        add_hosts: words("add-host").map(str::to_owned).collect(),
    };
    backend.attached(id, attachment).await?;
    Ok(reply::no_content())
}

async fn detached<B: Backend>(
    State(backend): State<B>,
    Path(id): Path<String>,
    params: Params,
) -> RouteResult {
    let given = params.first("addr").unwrap_or_default().split_whitespace();
    let addrs: Vec<IpAddr> = given.filter_map(|text| text.parse().ok()).collect();
    backend.detached(id, addrs).await?;
    Ok(reply::no_content())
}
