//! Routes of WeaveDNS (control.md 3.2), which do not exist if WeaveDNS is off.

use std::net::IpAddr;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, put};
use serde::Serialize;
use weave_http::reply::{self, wants_json};
use weave_names::entry::{self, DnsEntryId};
use weave_names::names::NameFilter;
use weave_node::RequestError;
use weave_node_handle::IfRemoved;
use weave_types::owner::OwnerId;

use super::ControlRouteState;
use super::params::Params;
use super::{RouteResult, parse_ip};

/// Entry of `GET /name` (control.md 2.1).
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NameListEntry<'a> {
    #[serde(rename = "ContainerID")]
    container_id: &'a str,
    origin: u64,
    addr: IpAddr,
    hostname: &'a str,
    version: u64,
    tombstone: i64,
}

impl<'a> NameListEntry<'a> {
    fn new((id, state): &'a (DnsEntryId, entry::DnsEntryState)) -> Self {
        Self {
            container_id: id.container(),
            origin: id.origin().as_u64(),
            addr: id.ip(),
            hostname: id.hostname(),
            version: state.version,
            tombstone: state.tombstone,
        }
    }
}

pub(super) fn routes() -> Router<ControlRouteState> {
    Router::new()
        .route("/name", get(list).delete(remove_all))
        .route("/name/{id}", delete(remove_container))
        .route("/name/{id}/{ip}", put(add).delete(remove_address))
        .route("/domain", get(domain))
        .route("/dns-address", get(address))
        .route("/dns-address-port", get(address_and_port))
}

async fn add(
    State(control): State<ControlRouteState>,
    Path((id, ip)): Path<(OwnerId, String)>,
    params: Params,
) -> RouteResult {
    let addr = parse_ip(&ip)?;
    let name = params.first("fqdn").unwrap_or_default().to_owned();
    weave_types::usable::destination(addr).map_err(super::bad_request)?;

    control
        .node
        .add_name(&id, None, addr, &name, IfRemoved::Restore)
        .await?;

    // Remove the name again if the container has ended. Its exit event may have been handled before
    // the name existed, in which case nothing else would remove it.
    if params.is_true("check-alive") && (control.has_ended)(&id).await {
        let filter = NameFilter {
            container: Some(id),
            addr: Some(addr),
            name: Some(name),
        };
        control.node.remove_names(filter).await?;
    }

    Ok(reply::no_content())
}

async fn remove_all(State(control): State<ControlRouteState>, params: Params) -> RouteResult {
    remove(control, &params, NameFilter::default()).await
}

async fn remove_container(
    State(control): State<ControlRouteState>,
    Path(id): Path<OwnerId>,
    params: Params,
) -> RouteResult {
    let filter = NameFilter {
        container: Some(id),
        ..NameFilter::default()
    };
    remove(control, &params, filter).await
}

async fn remove_address(
    State(control): State<ControlRouteState>,
    Path((id, ip)): Path<(OwnerId, String)>,
    params: Params,
) -> RouteResult {
    let filter = NameFilter {
        container: Some(id),
        addr: Some(parse_ip(&ip)?),
        name: None,
    };
    remove(control, &params, filter).await
}

async fn remove(control: ControlRouteState, params: &Params, filter: NameFilter) -> RouteResult {
    let name = params
        .first("fqdn")
        .filter(|name| !name.is_empty())
        .map(str::to_owned);
    control
        .node
        .remove_names(NameFilter { name, ..filter })
        .await?;
    Ok(reply::no_content())
}

async fn list(State(control): State<ControlRouteState>, headers: HeaderMap) -> RouteResult {
    if !wants_json(&headers) {
        return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response());
    }

    let names = control.node.names().await?;
    let entries: Vec<NameListEntry<'_>> = names.iter().map(NameListEntry::new).collect();
    let entries = (!entries.is_empty()).then_some(entries);
    let json = serde_json::to_string(&entries).map_err(RequestError::internal)?;
    Ok(reply::text(json + "\n"))
}

async fn domain(State(control): State<ControlRouteState>) -> Response {
    reply::optional(control.domain)
}

async fn address(State(control): State<ControlRouteState>) -> Response {
    reply::optional(control.dns_address.map(|address| *address().ip()))
}

async fn address_and_port(State(control): State<ControlRouteState>) -> Response {
    reply::optional(control.dns_lookup_address.map(|address| address()))
}
