//! `/service/{port}`: exported, imported and routed ports (control.md 7.6).

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::put;
use weave_linux::service::{Kind, Service, Target};
use weave_node::RequestError::{self, BadRequest};
use weave_services::{ServiceChange, Services};

use super::params::Params;
use super::reply;
use super::routes::{RouteResult, bad_request};

pub(super) fn routes() -> Router<Services> {
    Router::new().route("/service/{port}", put(add).post(bind).delete(remove))
}

async fn add(State(services): State<Services>, Path(port): Path<String>, params: Params) -> RouteResult {
    let mut kinds = Kind::ALL.into_iter();
    let kind = kinds.find(|kind| params.first("kind") == Some(kind.name()));
    let service = Service {
        kind: kind.ok_or_else(|| BadRequest("kind must be export, import or route".to_owned()))?,
        listen: port.parse().map_err(bad_request)?,
        check: !params.is_true("no-check"),
        masquerade: params.is_true("masquerade"),
        targets: targets(params)?,
    };
    services.change(ServiceChange::Add(service)).await?;
    Ok(reply::no_content())
}

async fn bind(State(services): State<Services>, Path(port): Path<String>, params: Params) -> RouteResult {
    let change = ServiceChange::Bind(port.parse().map_err(bad_request)?, targets(params)?);
    services.change(change).await?;
    Ok(reply::no_content())
}

async fn remove(State(services): State<Services>, Path(port): Path<String>) -> RouteResult {
    let change = ServiceChange::Remove(port.parse().map_err(bad_request)?);
    services.change(change).await?;
    Ok(reply::no_content())
}

fn targets(params: Params) -> Result<Vec<Target>, RequestError> {
    let parse = |text: &String| text.parse().map_err(bad_request);
    params.all("target").iter().map(parse).collect()
}
