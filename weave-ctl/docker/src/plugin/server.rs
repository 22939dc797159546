//! HTTP server of the Docker plugin: decodes requests, dispatches calls and encodes responses (control.md 4.9).

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use super::driver::{Driver, Plugin};
use super::ipam::{self, AddressBackend, Pool};
use super::ipv6_pool::Ipv6Pool;
use super::messages::{
    ActivateResponse, AddressSpaces, AllocateNetworkResponse, Capabilities, EmptyResponse, ErrorResponse,
    IpamCapabilities, OperInfo, Request,
};
use super::standby::NOT_RUNNING;

const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
const NETWORK: &str = "/NetworkDriver.";
const IPAM: &str = "/IpamDriver.";

/// Returns the router for the calls of one driver.
pub fn router<A: AddressBackend>(plugin: Plugin<A>, driver: Driver) -> Router {
    Router::new().fallback(serve::<A>).with_state((plugin, driver))
}

async fn serve<A: AddressBackend>(
    State((plugin, driver)): State<(Plugin<A>, Driver)>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Response {
    if method != Method::POST {
        return not_found();
    }
    let path = uri.path();
    tracing::debug!(
        "request for driver {}: {path} {}",
        driver.name,
        String::from_utf8_lossy(&body)
    );
    if let Some(call) = path.strip_prefix(NETWORK) {
        handle_network_call(&plugin, &driver, call, &body).await
    } else if let Some(call) = path.strip_prefix(IPAM).filter(|_| driver.ipam) {
        handle_ipam_call(&plugin, call, &body).await
    } else if path == "/Plugin.Activate" {
        let ipam = driver.ipam.then_some("IpamDriver");
        let implements = ["NetworkDriver"].into_iter().chain(ipam).collect();
        json(&ActivateResponse { implements })
    } else {
        not_found()
    }
}

async fn handle_network_call<A: AddressBackend>(
    plugin: &Plugin<A>,
    driver: &Driver,
    call: &str,
    body: &Bytes,
) -> Response {
    if call == "GetCapabilities" {
        return json(&Capabilities {
            err: "",
            scope: driver.scope.as_str(),
            connectivity_scope: "",
        });
    }
    let known = [
        "CreateNetwork",
        "DeleteNetwork",
        "AllocateNetwork",
        "FreeNetwork",
        "CreateEndpoint",
        "DeleteEndpoint",
        "EndpointOperInfo",
        "Join",
        "Leave",
    ];
    if !known.contains(&call) {
        return not_found();
    }
    let request: Request = match serde_json::from_slice(body) {
        Ok(request) => request,
        Err(error) => return bad_request(format!("Unable to decode JSON payload: {error}")),
    };
    if A::STANDBY && ["CreateNetwork", "CreateEndpoint", "Join"].contains(&call) {
        return json_or_error::<()>(Err(NOT_RUNNING.to_owned()));
    }
    match call {
        "CreateNetwork" => json_or_error(
            plugin
                .create_network(&request.network_id, request.options.as_ref())
                .map(|()| EmptyResponse {}),
        ),
        "DeleteNetwork" => {
            plugin.delete_network(&request.network_id);
            json(&EmptyResponse {})
        }
        "AllocateNetwork" => json(&AllocateNetworkResponse {
            err: "",
            options: request.options,
        }),
        "FreeNetwork" => json(&()),
        "CreateEndpoint" => json_or_error(plugin.create_endpoint(&request).await),
        "DeleteEndpoint" => {
            plugin.delete_endpoint(&request.endpoint_id).await;
            json(&EmptyResponse {})
        }
        "EndpointOperInfo" => json(&OperInfo {
            err: "",
            value: serde_json::Map::new(),
        }),
        "Join" => json_or_error(plugin.join(&request).await),
        // Leave
        _ => {
            plugin.leave(&request.endpoint_id);
            json(&EmptyResponse {})
        }
    }
}

async fn handle_ipam_call<A: AddressBackend>(plugin: &Plugin<A>, call: &str, body: &Bytes) -> Response {
    match call {
        "GetCapabilities" => {
            return json(&IpamCapabilities {
                requires_mac_address: false,
                requires_request_replay: false,
            });
        }
        "GetDefaultAddressSpaces" => {
            return json(&AddressSpaces {
                error: "",
                local_default_address_space: "weavelocal",
                global_default_address_space: "weaveglobal",
            });
        }
        "RequestPool" | "ReleasePool" | "RequestAddress" | "ReleaseAddress" => {}
        _ => return not_found(),
    }
    let Ok(request) = serde_json::from_slice::<Request>(body) else {
        return bad_request("Could not decode JSON encoded payload".to_owned());
    };
    let backend = &plugin.inner().backend;
    match call {
        "RequestPool" => {
            let default = ipam::default_subnet(backend);
            let pool = default.and_then(|default| match request.v6 {
                true => {
                    let pool = Ipv6Pool::from_request(&request, default, backend.ipv6_range());
                    pool.map(Ipv6Pool::response)
                }
                false => Pool::from_request(&request, default).map(|pool| pool.response()),
            });
            json_or_error(pool)
        }
        "RequestAddress" => json_or_error(ipam::request(backend, &request).await),
        "ReleaseAddress" => json_or_error(ipam::release(backend, &request).await.map(|()| EmptyResponse {})),
        // ReleasePool
        _ => json(&EmptyResponse {}),
    }
}

fn json<T: Serialize>(value: &T) -> Response {
    respond(StatusCode::OK, value)
}

fn json_or_error<T: Serialize>(result: Result<T, String>) -> Response {
    match result {
        Ok(value) => json(&value),
        Err(err) => {
            tracing::warn!("refused a request from Docker: {}", err.trim_end());
            respond(StatusCode::INTERNAL_SERVER_ERROR, &ErrorResponse { err })
        }
    }
}

fn respond<T: Serialize>(status: StatusCode, value: &T) -> Response {
    match serde_json::to_string(value) {
        Ok(text) => (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

fn bad_request(text: String) -> Response {
    (StatusCode::BAD_REQUEST, format!("{text}\n")).into_response()
}

fn not_found() -> Response {
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

#[cfg(test)]
mod tests;
