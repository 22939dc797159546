//! `/expose`: addresses of the bridge (control.md 7.4).

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::post;
use weave_types::address::{self, IpNetwork};

use super::params::Params;
use super::reply;
use super::routes::RouteResult;
use crate::backend::{Backend, BackendError, Call};

/// Calls to the daemon about addresses of the bridge.
pub trait ExposeCalls {
    /// `POST /expose/{cidr}`: adds an address to the bridge. The route puts `unable to expose: ` before the text of an
    /// `Internal`.
    fn expose(&self, cidr: IpNetwork, masquerade: bool) -> impl Call<()>;
    /// `DELETE /expose/{ip}/{len}`: removes an address from the bridge; a missing address is not an error.
    fn hide(&self, cidr: IpNetwork) -> impl Call<()>;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    Router::new().route("/expose/{ip}/{len}", post(expose::<B>).delete(hide::<B>))
}

async fn expose<B: Backend>(
    State(backend): State<B>,
    Path((ip, len)): Path<(String, String)>,
    params: Params,
) -> RouteResult {
    let cidr = address(&ip, &len)?;
    // Validate the option before anything is exposed.
    let skip_nat = match params.first("skipNAT") {
        None | Some("") => false,
        Some(text) => boolean(text).ok_or_else(|| {
            BackendError::BadRequest(format!(
                "unable to parse skipNAT option: strconv.ParseBool: parsing {text:?}: invalid syntax"
            ))
        })?,
    };
    let exposed = backend.expose(cidr, !skip_nat).await;
    exposed.map_err(|error| match error {
        BackendError::Internal(why) => BackendError::Internal(format!("unable to expose: {why}")),
        other => other,
    })?;
    Ok(reply::no_content())
}

async fn hide<B: Backend>(State(backend): State<B>, Path((ip, len)): Path<(String, String)>) -> RouteResult {
    backend.hide(address(&ip, &len)?).await?;
    Ok(reply::no_content())
}

fn address(ip: &str, len: &str) -> Result<IpNetwork, BackendError> {
    let parsed = address::parse(&format!("{ip}/{len}"));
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
