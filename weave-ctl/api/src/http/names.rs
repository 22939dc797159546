//! Routes of WeaveDNS (control.md 3.2), which do not exist if WeaveDNS is off.

use std::net::{IpAddr, SocketAddr};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, put};
use serde::Serialize;
use weave_dns::entry::{self, Id};
use weave_dns::names::Filter;

use super::params::{Params, wants_json};
use super::reply;
use super::routes::{RouteResult, internal, parse_ip};
use crate::backend::{Backend, Call};

/// Entry of `GET /name` (control.md 2.1).
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Entry<'a> {
    #[serde(rename = "ContainerID")]
    container_id: &'a str,
    origin: u64,
    addr: IpAddr,
    hostname: &'a str,
    version: u64,
    tombstone: i64,
}

impl<'a> Entry<'a> {
    fn new((id, state): &'a (Id, entry::State)) -> Self {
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

/// Domain and address of WeaveDNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsFacts {
    /// Local domain, with its final dot.
    pub domain: String,
    /// Address that WeaveDNS listens on at present; 0.0.0.0 stands for the addresses of the weave bridge. `None` if
    /// there is none.
    pub address: Option<SocketAddr>,
}

/// Calls to the daemon about WeaveDNS.
pub trait NameCalls {
    /// Returns domain and address of WeaveDNS. If `None`, its routes do not exist (404).
    fn dns(&self) -> Option<DnsFacts>;
    /// `PUT /name/{id}/{ip}`: registers a name. `check_alive` removes the name again if Docker says that the container
    /// does not run.
    fn add_name(&self, id: String, addr: IpAddr, name: String, check_alive: bool) -> impl Call<()>;
    /// `DELETE /name[/{id}[/{ip}]]`: removes the matching names that were registered on this host.
    fn remove_names(&self, filter: Filter) -> impl Call<()>;
    /// `GET /name`: returns all entries in storage order, including tombstones.
    fn names(&self) -> impl Call<Vec<(Id, entry::State)>>;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new()
        .route("/name", get(list::<B>).delete(remove_all::<B>))
        .route("/name/{id}", delete(remove_container::<B>))
        .route("/name/{id}/{ip}", put(add::<B>).delete(remove_address::<B>))
        .route("/domain", get(domain::<B>))
        .route("/dns-address", get(address::<B>))
        .route("/dns-address-port", get(address_and_port::<B>))
}

async fn add<B: Backend>(
    State(backend): State<B>,
    Path((id, ip)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    let (addr, name) = (
        parse_ip(&ip)?,
        params.first("fqdn").unwrap_or_default().to_owned(),
    );
    backend
        .add_name(id, addr, name, params.is_true("check-alive"))
        .await?;
    Ok(reply::no_content())
}

async fn remove_all<B: Backend>(State(backend): State<B>, params: Params) -> RouteResult {
    remove(backend, &params, Filter::default()).await
}

async fn remove_container<B: Backend>(
    State(backend): State<B>,
    Path(id): Path<String>,
    params: Params,
) -> RouteResult {
    let filter = Filter {
        container: Some(id),
        ..Filter::default()
    };
    remove(backend, &params, filter).await
}

async fn remove_address<B: Backend>(
    State(backend): State<B>,
    Path((id, ip)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    let filter = Filter {
        container: Some(id),
        addr: Some(parse_ip(&ip)?),
        name: None,
    };
    remove(backend, &params, filter).await
}

async fn remove<B: Backend>(backend: B, params: &Params, filter: Filter) -> RouteResult {
    let name = params.first("fqdn").filter(|name| !name.is_empty());
    let name = name.map(str::to_owned);
    backend.remove_names(Filter { name, ..filter }).await?;
    Ok(reply::no_content())
}

async fn list<B: Backend>(State(backend): State<B>, headers: HeaderMap) -> RouteResult {
    if !wants_json(&headers) {
        return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response());
    }
    let names = backend.names().await?;
    let entries: Vec<Entry<'_>> = names.iter().map(Entry::new).collect();
    let entries = (!entries.is_empty()).then_some(entries);
    Ok(match serde_json::to_string(&entries) {
        Ok(json) => reply::text(format!("{json}\n")),
        Err(e) => internal(e),
    })
}

async fn domain<B: Backend>(State(backend): State<B>) -> Response {
    match backend.dns() {
        Some(dns) => reply::text(dns.domain),
        None => reply::not_found().await,
    }
}

async fn address<B: Backend>(State(backend): State<B>) -> Response {
    match backend.dns().and_then(|dns| dns.address) {
        Some(address) => reply::text(address.ip().to_string()),
        None => reply::not_found().await,
    }
}

async fn address_and_port<B: Backend>(State(backend): State<B>) -> Response {
    match backend.dns().and_then(|dns| dns.address) {
        Some(address) => reply::text(address.to_string()),
        None => reply::not_found().await,
    }
}
