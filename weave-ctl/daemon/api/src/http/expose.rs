//! `/expose`: addresses of the bridge (control.md 7.4).

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::post;
use weave_linux::expose::Masquerade;
use weave_linux::gateway::Use;
use weave_node::RequestError;
use weave_reconciler::HostHandle;
use weave_types::address::{self, IpNetwork};
use weave_types::usable;

use super::params::Params;
use super::reply;
use super::routes::{RouteResult, bad_request};

pub(super) fn routes() -> Router<HostHandle> {
    Router::new().route("/expose/{ip}/{len}", post(expose).delete(hide))
}

async fn expose(
    State(host): State<HostHandle>,
    Path((ip, len)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    let cidrs = addresses(&ip, &len, &params)?;
    for cidr in &cidrs {
        usable::interface_address(*cidr).map_err(bad_request)?;
    }
    // Validate the option before anything is exposed.
    let skip_nat = match params.first("skipNAT") {
        None | Some("") => false,
        Some(text) => weave_types::boolean(text).ok_or_else(|| {
            RequestError::BadRequest(format!(
                "unable to parse skipNAT option: strconv.ParseBool: parsing {text:?}: invalid syntax"
            ))
        })?,
    };
    let purpose = purpose(&params)?.unwrap_or(Use::Expose);
    let masquerade = if skip_nat { Masquerade::Off } else { Masquerade::On };
    let exposed = host.expose(&cidrs, purpose, masquerade).await;
    exposed.map_err(|error| match error {
        RequestError::Internal(why) => RequestError::Internal(format!("unable to expose: {why}")),
        other => other,
    })?;
    Ok(reply::no_content())
}

async fn hide(
    State(host): State<HostHandle>,
    Path((ip, len)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    host.hide(&addresses(&ip, &len, &params)?, purpose(&params)?)
        .await?;
    Ok(reply::no_content())
}

/// Reads the parameter `use`.
fn purpose(params: &Params) -> Result<Option<Use>, RequestError> {
    let parse = |text| {
        let found = Use::ALL.into_iter().find(|purpose| purpose.name() == text);
        found.ok_or_else(|| bad_request(format!("unknown use {text:?}: give service, gateway or expose")))
    };
    params.first("use").map(parse).transpose()
}

/// Reads the address in the path, and those of the parameter `with`, which are changed together with it or not at all.
fn addresses(ip: &str, len: &str, params: &Params) -> Result<Vec<IpNetwork>, RequestError> {
    let first = format!("{ip}/{len}");
    let others = params.first("with").unwrap_or_default().split_whitespace();
    let parsed: Result<_, _> = [&*first].into_iter().chain(others).map(address::parse).collect();
    parsed.map_err(|e| RequestError::BadRequest(format!("unable to parse ip addr: {e}")))
}
