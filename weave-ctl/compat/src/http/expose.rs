//! `/expose`: addresses of the bridge (control.md 7.4).

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::post;
use weave_firewall::expose::Forwarding;
use weave_firewall::gateway::Use;
use weave_http::reply;
use weave_node::RequestError;
use weave_reconciler::HostHandle;
use weave_types::address;
use weave_types::usable;

use super::params::Params;
use super::{RouteResult, bad_request};

pub(super) fn routes() -> Router<HostHandle> {
    Router::new().route("/expose/{ip}/{len}", post(expose))
}

async fn expose(
    State(host): State<HostHandle>,
    Path((ip, len)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    let cidr = address::parse(&format!("{ip}/{len}"));
    let cidr = cidr.map_err(|error| bad_request(format!("unable to parse ip addr: {error}")))?;
    usable::interface_address(cidr).map_err(bad_request)?;

    // Validate the option before anything is exposed.
    let skip_nat = match params.first("skipNAT") {
        None | Some("") => false,
        Some(text) => weave_types::boolean(text).ok_or_else(|| {
            RequestError::BadRequest(format!(
                "unable to parse skipNAT option: strconv.ParseBool: parsing {text:?}: invalid syntax"
            ))
        })?,
    };
    let forwarding = Forwarding {
        masquerade: !skip_nat,
        is_routed: false,
    };

    let exposed = host.expose(&[cidr], Use::Expose, forwarding).await;
    exposed.map_err(expose_error)?;
    Ok(reply::no_content())
}

/// Adds the prefix that Weave Net's `weave expose` prints to internal errors, such as those from
/// the kernel.
#[must_use]
pub fn expose_error(error: RequestError) -> RequestError {
    match error {
        RequestError::Internal(why) => RequestError::Internal(format!("unable to expose: {why}")),
        other => other,
    }
}
