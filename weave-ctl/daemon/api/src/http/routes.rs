//! Routers of the three listeners (control.md 3.1), and helpers for all routes.

use std::net::SocketAddrV4;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Request};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::future::BoxFuture;
use weave_inspect::Inspector;
use weave_node::RequestError;
use weave_node_handle::NodeHandle;
use weave_reconciler::HostHandle;
use weave_services::Services;
use weave_types::address::Cidr;

use super::status::Status;
use super::{addresses, expose, names, peers, policy, reply, services, status};

/// Maximum size of a request body, in bytes.
const BODY_LIMIT: usize = 64 * 1024;
/// Interval between checks that a container which waits for an address is still running.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type RouteResult = Result<Response, reply::Failure>;

/// Returns whether Docker says that the container with this ID is not running (control.md 1.10).
pub type HasEnded = Arc<dyn Fn(&str) -> BoxFuture<'static, bool> + Send + Sync>;
/// Returns the address at which containers reach WeaveDNS.
pub type DnsAddress = Arc<dyn Fn() -> SocketAddrV4 + Send + Sync>;

/// State of the routes that the node answers. Cheap to clone.
#[derive(Clone)]
pub struct Control {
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

impl Control {
    /// Waits for `response`. With `check`, fails as soon as the container is found to have ended. Docker is polled,
    /// because its event about the exit may have arrived before the request.
    pub(super) async fn while_running<T>(
        &self,
        id: &str,
        check: bool,
        response: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let mut response = std::pin::pin!(response);
        while !(check && (self.has_ended)(id).await) {
            if let Ok(answer) = tokio::time::timeout(LIVENESS_INTERVAL, &mut response).await {
                return answer;
            }
        }
        Err(RequestError::Cancelled)
    }
}

/// Returns the routes that change the host: exposed addresses, services and network policy; and `/inspect`, which needs
/// the same rights (control.md 9.1).
pub fn host_routes(
    node: &NodeHandle,
    host: &HostHandle,
    services: &Services,
    inspector: Inspector,
) -> Router {
    let inspect = async move |Json(request)| Ok::<_, reply::Failure>(Json(inspector.run(request).await?));
    let policy = policy::Policy {
        node: node.clone(),
        host: host.clone(),
        services: services.clone(),
    };
    let routes = expose::routes().with_state(host.clone());
    routes
        .route("/inspect", post(inspect))
        .merge(services::routes().with_state(services.clone()))
        .merge(policy::routes().with_state(policy))
}

/// Returns the routes of the control listener: those of the node, those that only read, and `others`.
pub fn control_router(control: Control, source: Status, others: Router) -> Router {
    let addresses = control.default_subnet.map(|_| addresses::routes());
    let names = control.domain.as_ref().map(|_| names::routes());
    let optional = addresses.into_iter().chain(names);
    let of_node = optional.fold(peers::routes(), Router::merge).with_state(control);
    let reading = status::routes().route("/proxyaddrs", get(status::proxy_addresses));
    finish(others.merge(of_node).merge(reading.with_state(source)))
}

/// Returns `/report`, `/status*` and `/metrics`, for the status listener.
pub fn status_router(source: Status) -> Router {
    finish(status::routes().with_state(source))
}

/// Returns `/metrics`, for the metrics listener.
pub fn metrics_router(source: Status) -> Router {
    let routes = Router::new().route("/metrics", get(status::metrics));
    finish(routes.with_state(source))
}

fn finish(router: Router) -> Router {
    router
        .route_layer(from_fn(refuse_head))
        .fallback(async || reply::not_found())
        .layer(DefaultBodyLimit::max(BODY_LIMIT))
}

/// Refuses HEAD, which axum would treat as GET (control.md 3.1): a route that waits, such as `/ring`, would wait for a
/// response whose body is then discarded.
async fn refuse_head(request: Request, next: Next) -> Response {
    if request.method() == Method::HEAD {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }
    next.run(request).await
}

pub(super) fn parse_ip<T: FromStr>(ip: &str) -> Result<T, RequestError> {
    ip.parse()
        .map_err(|_| bad_request(format!("invalid IP Address: {ip}")))
}

pub(super) fn bad_request(error: impl std::fmt::Display) -> RequestError {
    RequestError::BadRequest(error.to_string())
}
