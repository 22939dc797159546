//! Routers of the control, status and metrics listeners (control.md 3.1).

#[cfg(test)]
mod tests;

use axum::Router;
use axum::http::Uri;
use axum::response::Response;
use weave_api_types::v1::{ErrorCode, VERSION};
use weave_compat::http::{self as compat, ControlRouteState, StatusSource};
use weave_http::reply;

pub use crate::v1::health::{HealthState, Readiness};
pub use crate::v1::host::HostApiState;
use crate::{metrics, v1};

/// Returns the router of the metrics listener.
pub fn metrics_router(source: StatusSource) -> Router {
    compat::metrics_routes(source, metrics::render).fallback(not_found)
}

/// Returns the router of the status listener, which changes nothing.
pub fn status_router(health: HealthState) -> Router {
    metrics_router(health.status.clone())
        .merge(compat::status_routes(health.status.clone()))
        .merge(v1::health::routes().into_router(health))
}

/// Returns the router of the control listener, without [`host_routes`].
pub fn control_router(control: ControlRouteState, health: HealthState) -> Router {
    status_router(health.clone())
        .merge(v1::cluster::routes().into_router(control.node.clone()))
        .merge(compat::control_routes(control, health.status))
}

/// Returns the routes of the control listener that need the kernel.
pub fn host_routes(host: HostApiState) -> Router {
    compat::host_routes(host.kernel.clone()).merge(v1::host::routes().into_router(host.into()))
}

/// Path of the reader socket within the run directory of a Kubernetes node. Its directory contains
/// nothing else, so that it can be mounted into an unprivileged pod.
pub const READER_SOCKET: &str = "reader/reader.sock";

/// Returns the router of [`READER_SOCKET`].
pub fn reader_router(host: HostApiState) -> Router {
    v1::host::reader_routes()
        .into_router(host.into())
        .fallback(not_found)
}

async fn not_found(uri: Uri) -> Response {
    if weave_api_types::v1::contains(uri.path()) {
        reply::json_error(&ErrorCode::NotFound.error("this listener has no such route"))
    } else if let Some(version) = version_in(uri.path()) {
        let advice = format!(
            "this daemon has API version {VERSION}, not {version}: use /v{VERSION}, or upgrade weave"
        );
        reply::json_error(&ErrorCode::NotFound.error(advice))
    } else {
        reply::not_found()
    }
}

/// Returns the number in a path such as `/v2/ready`.
fn version_in(path: &str) -> Option<u32> {
    path.strip_prefix("/v")?.split('/').next()?.parse().ok()
}
