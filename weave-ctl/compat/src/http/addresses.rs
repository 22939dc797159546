//! Weave Net's HTTP routes for allocating, claiming, looking up and freeing addresses (control.md
//! 3.2).
//!
//! Each handler parses its path, sends a request to the node, and formats the result as Weave Net
//! did. The routes are not registered if address allocation is off.

use std::net::Ipv4Addr;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::{delete, get};
use serde::Serialize;
use weave_cni::interface_id::InterfaceId;
use weave_http::reply;
use weave_ipam::operations::ClaimOptions;
use weave_node::RequestError;
use weave_node_handle::AllocateOptions;
use weave_types::address::Cidr;
use weave_types::owner::OwnerId;
use weave_types::usable;

use super::ControlRouteState;
use super::params::Params;
use super::{RouteResult, bad_request, parse_ip};

/// Owners with their addresses.
type Owners = Vec<(OwnerId, Vec<Cidr>)>;
/// Owner, address and prefix length in a path.
type WithCidr = Path<(OwnerId, String, String)>;

pub(super) fn routes() -> Router<ControlRouteState> {
    Router::new()
        .route("/ip", get(owned))
        .route("/ip/{id}", get(lookup).post(allocate).delete(free_all))
        .route("/ip/{id}/{ip}", delete(free))
        .route(
            "/ip/{id}/{ip}/{len}",
            get(lookup_in).post(allocate_in).put(claim),
        )
        .route("/ring", get(prime))
        .route("/ipinfo/defaultsubnet", get(default_subnet))
        .route("/ipinfo/tracker", get(|| async { reply::text("\n") }))
}

async fn allocate(
    State(control): State<ControlRouteState>,
    Path(id): Path<OwnerId>,
    params: Params,
) -> RouteResult {
    allocate_from(&control, &id, None, &params).await
}

async fn allocate_in(
    State(control): State<ControlRouteState>,
    Path((id, ip, len)): WithCidr,
    params: Params,
) -> RouteResult {
    allocate_from(&control, &id, Some(subnet(&ip, &len)?), &params).await
}

async fn allocate_from(
    control: &ControlRouteState,
    id: &OwnerId,
    subnet: Option<Cidr>,
    params: &Params,
) -> RouteResult {
    subnet.map_or(Ok(()), usable::pool).map_err(bad_request)?;

    let allocation = AllocateOptions {
        subnet,
        is_container: params.is_true("check-alive"),
        ..AllocateOptions::default()
    };
    let allocated = control.node.allocate(id, allocation);
    let cidr = control.while_running(id, params, allocated).await?;

    Ok(reply::text(cidr.to_string()))
}

async fn claim(
    State(control): State<ControlRouteState>,
    Path((id, ip, len)): WithCidr,
    params: Params,
) -> RouteResult {
    let cidr: Cidr = format!("{ip}/{len}").parse().map_err(bad_request)?;
    usable::interface_address(cidr.into()).map_err(bad_request)?;

    let options = ClaimOptions {
        is_container: params.is_true("check-alive"),
        no_error_on_unknown: params.is_true("noErrorOnUnknown"),
    };
    let claimed = control.node.claim(&id, cidr, options);
    let claimed = control.while_running(&id, &params, claimed).await;
    claimed.map_err(|e| prefixed("Unable to claim: ", e))?;

    Ok(reply::no_content())
}

async fn lookup(State(control): State<ControlRouteState>, Path(id): Path<String>) -> RouteResult {
    lookup_all(&control, &id, None).await
}

async fn lookup_all(control: &ControlRouteState, id: &str, subnet: Option<Cidr>) -> RouteResult {
    let mut found = Vec::new();
    for (owner, _) in owners_called(control, id).await? {
        found.extend(control.node.lookup(&owner, subnet).await?);
    }
    Ok(cidrs(&found))
}

/// Returns the owners that a client means by `id`, with their addresses.
///
/// Weave Net records CNI addresses under the container's ID, while weave records them per
/// interface. So unless `id` owns addresses itself, it selects all interfaces of the container with
/// that ID.
async fn owners_called(control: &ControlRouteState, id: &str) -> Result<Owners, RequestError> {
    let node = &control.node;
    let own: Vec<Cidr> = node.addresses_of(id).await?;
    let mut owners: Owners = if own.is_empty() {
        node.owners().await?
    } else {
        Vec::new()
    };
    owners.retain(|(owner, _)| {
        InterfaceId::from_owner(owner).is_some_and(|interface| interface.container == id)
    });

    if owners.is_empty() {
        owners.push((id.into(), own));
    }

    Ok(owners)
}

async fn lookup_in(
    State(control): State<ControlRouteState>,
    Path((id, ip, len)): WithCidr,
) -> RouteResult {
    lookup_all(&control, &id, Some(subnet(&ip, &len)?)).await
}

async fn owned(State(control): State<ControlRouteState>) -> RouteResult {
    #[derive(Serialize)]
    struct Owner {
        containerid: OwnerId,
        addrs: Vec<Cidr>,
    }
    #[derive(Serialize)]
    struct Body {
        owned: Option<Vec<Owner>>,
    }

    let owners: Owners = control.node.owners().await?;
    let owned = (!owners.is_empty()).then(|| {
        owners
            .into_iter()
            .map(|(containerid, addrs)| Owner { containerid, addrs })
            .collect()
    });

    let json = serde_json::to_string(&Body { owned }).map_err(RequestError::internal)?;
    Ok(reply::json(json + "\n"))
}

async fn free(
    State(control): State<ControlRouteState>,
    Path((id, ip)): Path<(String, String)>,
) -> RouteResult {
    let addr = parse_ip::<Ipv4Addr>(&ip)?.into();
    let owners = owners_called(&control, &id).await?;
    let owner = owners
        .iter()
        .find(|(_, cidrs)| cidrs.iter().any(|cidr| cidr.addr == addr));
    let owner = owner.map_or(id.as_str(), |(owner, _)| owner);

    let released = control.node.release(owner, Some(addr)).await;
    released.map_err(|e| prefixed("Unable to free: ", e))?;
    Ok(reply::no_content())
}

async fn free_all(State(control): State<ControlRouteState>, Path(id): Path<String>) -> RouteResult {
    for (owner, _) in owners_called(&control, &id).await? {
        control.node.release(&owner, None).await?;
    }
    Ok(reply::no_content())
}

async fn prime(State(control): State<ControlRouteState>) -> RouteResult {
    control.node.prime().await?;
    Ok(reply::text(""))
}

async fn default_subnet(State(control): State<ControlRouteState>) -> Response {
    reply::optional(control.default_subnet)
}

fn subnet(ip: &str, len: &str) -> Result<Cidr, RequestError> {
    Cidr::parse_subnet(&format!("{ip}/{len}")).map_err(bad_request)
}

fn cidrs(list: &[Cidr]) -> Response {
    reply::text(
        list.iter()
            .map(Cidr::to_string)
            .collect::<Vec<_>>()
            .join(" "),
    )
}

fn prefixed(prefix: &str, error: RequestError) -> RequestError {
    match error {
        RequestError::BadRequest(text) => RequestError::BadRequest(format!("{prefix}{text}")),
        other => other,
    }
}
