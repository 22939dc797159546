//! `/service/{port}`: exported, imported and routed ports (control.md 7.6).

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::put;
use weave_net::service::{Kind, Listen, Service, Target};

use super::params::Params;
use super::reply;
use super::routes::{RouteResult, bad_request};
use crate::backend::BackendError::{self, BadRequest};
use crate::backend::{Backend, Call};

/// Change of the services of this host (control.md 7.6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceChange {
    /// Adds a service; adding an identical one again is not an error.
    Add(Service),
    /// Replaces the targets of a service.
    Bind(Listen, Vec<Target>),
    Remove(Listen),
}

/// Calls to the daemon about services.
pub trait ServiceCalls {
    /// `PUT`, `POST` and `DELETE /service/{port}`: adds, binds or removes a service.
    fn change_service(&self, change: ServiceChange) -> impl Call<()>;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new().route(
        "/service/{port}",
        put(add::<B>).post(bind::<B>).delete(remove::<B>),
    )
}

async fn add<B: Backend>(State(backend): State<B>, Path(port): Path<String>, params: Params) -> RouteResult {
    let kind = Kind::ALL
        .into_iter()
        .find(|kind| params.first("kind") == Some(kind.name()));
    let service = Service {
        kind: kind.ok_or_else(|| BadRequest("kind must be export, import or route".to_owned()))?,
        listen: port.parse().map_err(bad_request)?,
        check: !params.is_true("no-check"),
        masquerade: params.is_true("masquerade"),
        targets: targets(params)?,
    };
    backend.change_service(ServiceChange::Add(service)).await?;
    Ok(reply::no_content())
}

async fn bind<B: Backend>(State(backend): State<B>, Path(port): Path<String>, params: Params) -> RouteResult {
    let change = ServiceChange::Bind(port.parse().map_err(bad_request)?, targets(params)?);
    backend.change_service(change).await?;
    Ok(reply::no_content())
}

async fn remove<B: Backend>(State(backend): State<B>, Path(port): Path<String>) -> RouteResult {
    backend
        .change_service(ServiceChange::Remove(port.parse().map_err(bad_request)?))
        .await?;
    Ok(reply::no_content())
}

fn targets(params: Params) -> Result<Vec<Target>, BackendError> {
    params
        .all("target")
        .iter()
        .map(|text| text.parse().map_err(bad_request))
        .collect()
}
