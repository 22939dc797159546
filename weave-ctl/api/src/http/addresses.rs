//! Routes of address allocation (control.md 3.2), which do not exist if allocation is off.

use std::net::Ipv4Addr;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{delete, get, post};
use serde::Serialize;
use weave_ipam::adopt::Adopted;
use weave_types::address::{Address, Cidr};

use super::params::Params;
use super::reply;
use super::routes::{RouteResult, bad_request, internal, parse_ip};
use crate::backend::{Backend, BackendError, Call};

/// Owners of addresses with their addresses, in order of allocation.
pub type OwnedList = Vec<(String, Vec<Cidr>)>;

/// Calls to the daemon about address allocation.
pub trait AddressCalls {
    /// True if address allocation is enabled. Otherwise its routes do not exist (404).
    fn ipam_enabled(&self) -> bool;
    /// `GET /ipinfo/defaultsubnet`: returns the default subnet.
    fn default_subnet(&self) -> Option<Cidr>;
    /// `POST /ip/{id}[/{subnet}]`: allocates an address in `subnet`, or else in the default subnet, and waits until one
    /// is available. `check_alive` marks the owner as a container, whose addresses are released when it ends.
    fn allocate(&self, id: String, subnet: Option<Cidr>, check_alive: bool) -> impl Call<Cidr>;
    /// `PUT /ip/{id}/{cidr}`: claims an address. With `no_error_on_unknown`, the call succeeds at once if the peer that
    /// owns the address is unknown or cannot be asked, and the claim stays pending. The route puts `Unable to claim: `
    /// before the text of a `BadRequest`.
    fn claim(&self, id: String, cidr: Cidr, check_alive: bool, no_error_on_unknown: bool) -> impl Call<()>;
    /// `GET /ip/{id}[/{subnet}]`: returns the addresses of an owner, limited to a subnet.
    fn lookup(&self, id: String, subnet: Option<Cidr>) -> impl Call<Vec<Cidr>>;
    /// `GET /ip`: returns all owners with their addresses.
    fn owned(&self) -> impl Call<OwnedList>;
    /// `DELETE /ip/{id}/{ip}`: releases an address. The route puts `Unable to free: ` before the text of a
    /// `BadRequest`.
    fn free(&self, id: String, addr: Address) -> impl Call<()>;
    /// `DELETE /ip/{id}`: releases all addresses of an owner.
    fn free_all(&self, id: String) -> impl Call<()>;
    /// `GET /ring`: returns once the address ring exists.
    fn prime(&self) -> impl Call<()>;
    /// `POST /ipam/adopt`: resolves a conflict between two separately created address rings by adopting the other
    /// cluster's ring.
    fn adopt(&self, peer: Option<String>) -> impl Call<Adopted>;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new()
        .route("/ip", get(owned::<B>))
        .route(
            "/ip/{id}",
            get(lookup::<B>).post(allocate::<B>).delete(free_all::<B>),
        )
        .route("/ip/{id}/{ip}", delete(free::<B>))
        .route(
            "/ip/{id}/{ip}/{len}",
            get(lookup_in::<B>).post(allocate_in::<B>).put(claim::<B>),
        )
        .route("/ring", get(prime::<B>))
        .route("/ipam/adopt", post(adopt::<B>))
        .route("/ipinfo/defaultsubnet", get(default_subnet::<B>))
        .route("/ipinfo/tracker", get(|| async { reply::text("\n") }))
}

async fn allocate<B: Backend>(
    State(backend): State<B>,
    Path(id): Path<String>,
    params: Params,
) -> RouteResult {
    let cidr = backend.allocate(id, None, params.is_true("check-alive")).await?;
    Ok(reply::text(cidr.to_string()))
}

async fn allocate_in<B: Backend>(
    State(backend): State<B>,
    Path((id, ip, len)): Path<(String, String, String)>,
    params: Params,
) -> RouteResult {
    let subnet = subnet(&ip, &len)?;
    let cidr = backend
        .allocate(id, Some(subnet), params.is_true("check-alive"))
        .await?;
    Ok(reply::text(cidr.to_string()))
}

async fn claim<B: Backend>(
    State(backend): State<B>,
    Path((id, ip, len)): Path<(String, String, String)>,
    params: Params,
) -> RouteResult {
    let cidr: Cidr = format!("{ip}/{len}").parse().map_err(bad_request)?;
    let (check_alive, lenient) = (params.is_true("check-alive"), params.is_true("noErrorOnUnknown"));
    backend
        .claim(id, cidr, check_alive, lenient)
        .await
        .map_err(|e| prefixed("Unable to claim: ", e))?;
    Ok(reply::no_content())
}

async fn lookup<B: Backend>(State(backend): State<B>, Path(id): Path<String>) -> RouteResult {
    Ok(cidrs(&backend.lookup(id, None).await?))
}

async fn lookup_in<B: Backend>(
    State(backend): State<B>,
    Path((id, ip, len)): Path<(String, String, String)>,
) -> RouteResult {
    let subnet = subnet(&ip, &len)?;
    Ok(cidrs(&backend.lookup(id, Some(subnet)).await?))
}

async fn owned<B: Backend>(State(backend): State<B>) -> RouteResult {
    #[derive(Serialize)]
    struct Owner {
        containerid: String,
        addrs: Vec<Cidr>,
    }
    #[derive(Serialize)]
    struct Body {
        owned: Option<Vec<Owner>>,
    }
    let owners: Vec<Owner> = backend
        .owned()
        .await?
        .into_iter()
        .map(|(containerid, addrs)| Owner { containerid, addrs })
        .collect();
    let body = Body {
        owned: (!owners.is_empty()).then_some(owners),
    };
    Ok(match serde_json::to_string(&body) {
        Ok(json) => reply::body(StatusCode::OK, reply::JSON, format!("{json}\n")),
        Err(e) => internal(e),
    })
}

async fn free<B: Backend>(State(backend): State<B>, Path((id, ip)): Path<(String, String)>) -> RouteResult {
    let addr = parse_ip::<Ipv4Addr>(&ip)?.into();
    backend
        .free(id, addr)
        .await
        .map_err(|e| prefixed("Unable to free: ", e))?;
    Ok(reply::no_content())
}

async fn free_all<B: Backend>(State(backend): State<B>, Path(id): Path<String>) -> RouteResult {
    backend.free_all(id).await?;
    Ok(reply::no_content())
}

async fn prime<B: Backend>(State(backend): State<B>) -> RouteResult {
    backend.prime().await?;
    Ok(reply::text(""))
}

/// Returns one line per address in use on this host: `kept`, `lost` or `waiting`, the owner and the address.
async fn adopt<B: Backend>(State(backend): State<B>, params: Params) -> RouteResult {
    let adopted = backend.adopt(params.all("peer").into_iter().next()).await?;
    let Adopted { kept, lost, waiting } = adopted;
    let lists = [("kept", kept), ("lost", lost), ("waiting", waiting)];
    let lines = lists.into_iter().flat_map(|(what, list)| {
        list.into_iter()
            .map(move |(id, cidr)| format!("{what} {id} {cidr}\n"))
    });
    Ok(reply::text(lines.collect::<String>()))
}

async fn default_subnet<B: Backend>(State(backend): State<B>) -> Response {
    match backend.default_subnet() {
        Some(subnet) => reply::text(subnet.to_string()),
        None => reply::not_found().await,
    }
}

fn subnet(ip: &str, len: &str) -> Result<Cidr, BackendError> {
    Cidr::parse_subnet(&format!("{ip}/{len}")).map_err(bad_request)
}

fn cidrs(list: &[Cidr]) -> Response {
    reply::text(list.iter().map(Cidr::to_string).collect::<Vec<_>>().join(" "))
}

fn prefixed(prefix: &str, error: BackendError) -> BackendError {
    match error {
        BackendError::BadRequest(text) => BackendError::BadRequest(format!("{prefix}{text}")),
        other => other,
    }
}
