//! Weave Net's HTTP routes (control.md 3.2).

mod addresses;
mod expose;
mod names;
mod params;
mod peers;
mod status;

use std::net::SocketAddrV4;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::header::RETRY_AFTER;
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::future::BoxFuture;
use weave_http::reply;
use weave_node::RequestError;
use weave_node_handle::NodeHandle;
use weave_reconciler::HostHandle;
use weave_types::address::Cidr;

pub use expose::expose_error;
pub use status::{ReportSource, StatusSource};

/// Maximum size of a request body, in bytes.
const BODY_LIMIT: usize = 64 * 1024;
/// Interval between checks that a container which waits for an address is still running.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);

type RouteResult = Result<Response, RouteFailure>;

/// Returns whether Docker says that the container with this ID is not running (control.md 1.10).
pub type HasEnded = Arc<dyn Fn(&str) -> BoxFuture<'static, bool> + Send + Sync>;
/// Returns the address at which containers reach WeaveDNS.
pub type DnsAddress = Arc<dyn Fn() -> SocketAddrV4 + Send + Sync>;

/// State of the routes that the node answers. Cheap to clone.
#[derive(Clone)]
pub struct ControlRouteState {
    pub node: NodeHandle,
    /// Default port of peers.
    pub port: u16,
    /// Default subnet of address allocation; `None` if that is disabled.
    pub default_subnet: Option<Cidr>,
    /// Domain of WeaveDNS; `None` if that is disabled.
    pub domain: Option<String>,
    /// Address of WeaveDNS for containers.
    pub dns_address: Option<DnsAddress>,
    /// Address of WeaveDNS for `weave dns-lookup`.
    pub dns_lookup_address: Option<DnsAddress>,
    pub has_ended: HasEnded,
}

impl ControlRouteState {
    /// Waits for `response`. With the parameter `check-alive`, fails as soon as the container is
    /// found to have ended. Docker is polled, because its event about the exit may have arrived
    /// before the request.
    async fn while_running<T>(
        &self,
        id: &str,
        params: &params::Params,
        response: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let check = params.is_true("check-alive");
        let mut response = std::pin::pin!(response);

        loop {
            if check && (self.has_ended)(id).await {
                return Err(RequestError::Cancelled);
            }
            if let Ok(answer) = tokio::time::timeout(LIVENESS_INTERVAL, &mut response).await {
                return answer;
            }
        }
    }
}

/// Returns the route that changes the host.
pub fn host_routes(host: HostHandle) -> Router {
    finish(expose::routes().with_state(host))
}

/// Returns the routes that the node answers, and `/proxyaddrs`. The routes for address allocation
/// and DNS are left out if those components are disabled.
pub fn control_routes(control: ControlRouteState, source: StatusSource) -> Router {
    let mut routes = peers::routes();
    if control.default_subnet.is_some() {
        routes = routes.merge(addresses::routes());
    }
    if control.domain.is_some() {
        routes = routes.merge(names::routes());
    }

    let proxy_addresses = get(status::proxy_addresses).with_state(source);
    finish(
        routes
            .with_state(control)
            .route("/proxyaddrs", proxy_addresses),
    )
}

/// Returns `/report` and the status pages.
pub fn status_routes(source: StatusSource) -> Router {
    finish(status::routes().with_state(source))
}

/// Returns `/metrics`. `render` writes a report in the text format of Prometheus.
pub fn metrics_routes(
    source: StatusSource,
    render: fn(&weave_api_types::Report) -> String,
) -> Router {
    finish(Router::new().route("/metrics", get(move || status::metrics(source, render))))
}

fn finish(router: Router) -> Router {
    router
        .route_layer(from_fn(refuse_head))
        .layer(DefaultBodyLimit::max(BODY_LIMIT))
}

/// Refuses HEAD, which axum would treat as GET (control.md 3.1): a route that waits, such as
/// `/ring`, would wait for a response whose body is then discarded.
async fn refuse_head(request: Request, next: Next) -> Response {
    if request.method() == Method::HEAD {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }
    next.run(request).await
}

fn parse_ip<T: FromStr>(ip: &str) -> Result<T, RequestError> {
    ip.parse()
        .map_err(|_| bad_request(format!("invalid IP Address: {ip}")))
}

fn bad_request(error: impl std::fmt::Display) -> RequestError {
    RequestError::BadRequest(error.to_string())
}

/// Failed request, as a response.
struct RouteFailure(RequestError);

impl From<RequestError> for RouteFailure {
    fn from(error: RequestError) -> Self {
        Self(error)
    }
}

impl IntoResponse for RouteFailure {
    fn into_response(self) -> Response {
        match self.0 {
            RequestError::BadRequest(text) => reply::bad_request(text),
            RequestError::Internal(text) => reply::error(StatusCode::INTERNAL_SERVER_ERROR, text),
            RequestError::Cancelled => reply::text("cancelled"),
            // Ask the client to retry, because a new daemon may be about to take over.
            RequestError::Stopping => (
                [(RETRY_AFTER, "1")],
                reply::error(StatusCode::SERVICE_UNAVAILABLE, self.0),
            )
                .into_response(),
            RequestError::NotSaved(_) => reply::error(StatusCode::SERVICE_UNAVAILABLE, self.0),
        }
    }
}
