//! `/expose`: addresses of the bridge (control.md 7.4).

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::post;
use weave_net::gateway::Use;
use weave_types::address::{self, IpNetwork};

use super::params::Params;
use super::reply;
use super::routes::RouteResult;
use crate::backend::{Backend, BackendError, Call};

/// Calls to the daemon about addresses of the bridge.
pub trait ExposeCalls {
    /// `POST /expose/{cidr}`: adds an address to the bridge, or a use to the address. The route puts `unable to expose: `
    /// before the text of an `Internal`.
    fn expose(&self, cidrs: Vec<IpNetwork>, purpose: Use, masquerade: bool) -> impl Call<()>;
    /// `DELETE /expose/{ip}/{len}`: removes a use of an address, as [`weave_net::expose::remove_use`] does; a missing
    /// address is not an error.
    fn hide(&self, cidrs: Vec<IpNetwork>, purpose: Option<Use>) -> impl Call<()>;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new().route("/expose/{ip}/{len}", post(expose::<B>).delete(hide::<B>))
}

async fn expose<B: Backend>(
    State(backend): State<B>,
    Path((ip, len)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    let cidrs = addresses(&ip, &len, &params)?;
    // Validate the option before anything is exposed.
    let skip_nat = match params.first("skipNAT") {
        None | Some("") => false,
        Some(text) => boolean(text).ok_or_else(|| {
            BackendError::BadRequest(format!(
                "unable to parse skipNAT option: strconv.ParseBool: parsing {text:?}: invalid syntax"
            ))
        })?,
    };
    let exposed = backend
        .expose(cidrs, purpose(&params)?.unwrap_or(Use::Expose), !skip_nat)
        .await;
    exposed.map_err(|error| match error {
        BackendError::Internal(why) => BackendError::Internal(format!("unable to expose: {why}")),
        other => other,
    })?;
    Ok(reply::no_content())
}

async fn hide<B: Backend>(
    State(backend): State<B>,
    Path((ip, len)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    backend
        .hide(addresses(&ip, &len, &params)?, purpose(&params)?)
        .await?;
    Ok(reply::no_content())
}

/// Reads the parameter `use`.
fn purpose(params: &Params) -> Result<Option<Use>, BackendError> {
    let parse = |text| {
        let found = Use::ALL.into_iter().find(|purpose| purpose.name() == text);
        found.ok_or_else(|| {
            BackendError::BadRequest(format!("unknown use {text:?}: give service, gateway or expose"))
        })
    };
    params.first("use").map(parse).transpose()
}

/// Reads the address in the path, and those of the parameter `with`, which are changed together with it or not at all.
fn addresses(ip: &str, len: &str, params: &Params) -> Result<Vec<IpNetwork>, BackendError> {
    let all = std::iter::once(format!("{ip}/{len}")).chain(
        params
            .first("with")
            .unwrap_or_default()
            .split_whitespace()
            .map(str::to_owned),
    );
    let parsed: Result<_, _> = all.map(|text| address::parse(&text)).collect();
    parsed.map_err(|e| BackendError::BadRequest(format!("unable to parse ip addr: {e}")))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}
