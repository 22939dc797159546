//! Docker's remote driver protocol: decodes requests, dispatches calls and encodes responses
//! (control.md 4.9).
//!
//! `router` serves the socket of one driver. Docker holds locks while it waits for a plugin, so
//! calls have a timeout, and end early if the daemon hangs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use weave_containers::{DockerNetworkId, EndpointId};
use weave_docker_client::networks::Subnet;
use weave_types::address::network;

use super::PluginRefusal;
use super::backend::PluginBackend;
use super::driver::{IpamDriver, NetworkDriver, Plugin};
use super::ipam::{AddressPool, parse_address};
use crate::internals::mounts;

const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
/// The calls after which weave looks for a container's namespace.
const CONNECTING_CALLS: [&str; 2] = ["/IpamDriver.RequestAddress", "/NetworkDriver.Join"];
/// Time after which Docker is told that a removal is done, even if that is unfinished. Docker holds
/// locks while it waits.
const REMOVAL_TIMEOUT: Duration = Duration::from_millis(4500);
/// Time limit for all other calls, as long as the daemon stays responsive. Docker sets no limit of
/// its own, except for 30 s on calls to a managed plugin.
const CALL_TIMEOUT: Duration = Duration::from_secs(100);
/// Interval at which the daemon's event loop is pinged during a call.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of intervals without an answer to a ping after which the daemon counts as hung.
const MAX_SILENT_CHECKS: u32 = 8;

/// Body of any request; each call uses some of the fields.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct PluginRequest {
    #[serde(rename = "NetworkID")]
    pub(super) network_id: DockerNetworkId,
    #[serde(rename = "EndpointID")]
    pub(super) endpoint_id: EndpointId,
    /// `Join`: path of the container's network namespace, which may not exist yet.
    pub(super) sandbox_key: String,
    /// `CreateEndpoint`: addresses that Docker has chosen.
    pub(super) interface: Option<RequestInterface>,
    /// Options by name.
    pub(super) options: Option<Map<String, Value>>,
    /// `CreateNetwork`: subnets of the network.
    #[serde(rename = "IPv4Data")]
    pub(super) ipv4_data: Option<Vec<RequestSubnet>>,
    #[serde(rename = "IPv6Data")]
    pub(super) ipv6_data: Option<Vec<RequestSubnet>>,
    /// `RequestPool`: subnet, or empty.
    pub(super) pool: String,
    /// `RequestPool`: range to allocate from, or empty.
    pub(super) sub_pool: String,
    /// `RequestPool`: true for IPv6.
    pub(super) v6: bool,
    /// ID from the response to `RequestPool`.
    #[serde(rename = "PoolID")]
    pub(super) pool_id: String,
    /// `RequestAddress`: requested address, or empty for any. `ReleaseAddress`: address to release.
    pub(super) address: String,
}

impl PluginRequest {
    pub(super) fn decode(body: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(body)
    }

    pub(super) fn option(&self, name: &str) -> Option<&Value> {
        self.options.as_ref()?.get(name)
    }
}

/// Subnet of a network.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct RequestSubnet {
    pub(super) address_space: String,
    pub(super) pool: String,
    gateway: String,
    /// Addresses by name.
    aux_addresses: Option<BTreeMap<String, String>>,
}

impl From<&RequestSubnet> for Subnet {
    fn from(given: &RequestSubnet) -> Self {
        let bare = |text: &String| text.split('/').next()?.parse().ok();
        let auxiliary = given.aux_addresses.iter().flat_map(BTreeMap::values);

        Self {
            subnet: network(&given.pool),
            range: None,
            gateway: bare(&given.gateway),
            auxiliary: auxiliary.filter_map(bare).collect(),
        }
    }
}

/// Addresses of an endpoint; IP addresses have their prefix length.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct RequestInterface {
    pub(super) address: String,
    #[serde(rename = "AddressIPv6")]
    pub(super) address_ipv6: String,
    pub(super) mac_address: String,
}

/// Returns the router for the calls to one driver. Each call invokes `plugin` to get the plugin
/// that handles it.
pub fn router<B: PluginBackend>(
    plugin: impl Fn() -> Arc<Plugin<B>> + Clone + Send + Sync + 'static,
    driver: NetworkDriver,
) -> Router {
    Router::new().fallback(async move |head: Parts, body: Bytes| {
        let path = if head.method == Method::POST {
            head.uri.path()
        } else {
            ""
        };
        tracing::debug!(
            driver = %driver.name,
            path,
            body = %String::from_utf8_lossy(&body),
            "request from Docker"
        );

        if CONNECTING_CALLS.contains(&path)
            && let Some(engine) = head.extensions.get()
        {
            mounts::note_engine(*engine);
        }

        let plugin = plugin();
        let has_body = !body.is_empty();
        let result = match call_in_time(&plugin, &driver, path, body).await {
            Err(PluginRefusal::Json(_)) if !has_body => Err(PluginRefusal::Interrupted),
            result => result,
        };
        let response = into_http_response(&plugin, path, result);

        // Close the connection after each call. If the daemon hangs later, Docker's next call then
        // opens a new connection, which the standby process can accept.
        ([(header::CONNECTION, "close")], response)
    })
}

/// Encodes the result of a call. Also logs refusals, and records temporary ones in the backlog so
/// that the affected container is started again.
fn into_http_response<B: PluginBackend>(
    plugin: &Plugin<B>,
    path: &str,
    result: Result<Option<Value>, PluginRefusal>,
) -> Response {
    match result {
        Ok(Some(answer)) => respond(StatusCode::OK, &answer),
        Ok(None) => (StatusCode::NOT_FOUND, "404 page not found\n").into_response(),
        Err(error @ PluginRefusal::Json(_)) => {
            (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response()
        }
        Err(refusal) => {
            if refusal.is_temporary() {
                plugin.backlog.add_refusal();
            }

            let why = crate::printable(&refusal);
            tracing::warn!(
                error = why.trim_end(),
                path,
                "refused a request from Docker"
            );
            respond(StatusCode::INTERNAL_SERVER_ERROR, &json!({"Err": why}))
        }
    }
}

fn respond(status: StatusCode, answer: &Value) -> Response {
    (
        status,
        [(header::CONTENT_TYPE, CONTENT_TYPE)],
        answer.to_string(),
    )
        .into_response()
}

/// Completes once the daemon's event loop stops answering pings. It counts short intervals instead
/// of using one deadline, so that a pause of the whole process isn't mistaken for a hung loop.
async fn hung(backend: &impl PluginBackend) {
    loop {
        sleep(CHECK_INTERVAL).await;

        let silence = async {
            for _ in 0..MAX_SILENT_CHECKS {
                sleep(CHECK_INTERVAL).await;
            }
        };

        tokio::select! {
            biased;
            () = backend.ping() => {}
            () = silence => return,
        }
    }
}

/// Executes a call, but stops waiting at the time limit or when the daemon hangs. A late removal is
/// then reported as done and continues in the background. A late creation is refused, and an
/// endpoint that it still creates is deleted again.
async fn call_in_time<B: PluginBackend>(
    plugin: &Arc<Plugin<B>>,
    driver: &NetworkDriver,
    path: &str,
    body: Bytes,
) -> Result<Option<Value>, PluginRefusal> {
    let name = path.rsplit('.').next().unwrap_or_default();
    if name == "RequestAddress" {
        // Apply pending releases first, because Docker may be requesting an address that it
        // returned while the daemon was down. No timeout is needed here, as allocation has its own.
        plugin.catch_up().await?;
        return call(plugin, driver, path, &body).await;
    }

    let creates_endpoint = name == "CreateEndpoint";
    let (answer, answered) = oneshot::channel();
    let backend = &plugin.backend;
    let plugin = Arc::clone(plugin);
    let driver = driver.clone();
    let path = path.to_owned();

    tokio::spawn(async move {
        let result = call(&plugin, &driver, &path, &body).await;
        let is_late = answer.send(result).is_err();
        if is_late
            && creates_endpoint
            && let Ok(request) = PluginRequest::decode(&body)
        {
            plugin.delete_endpoint(&request.endpoint_id).await;
        }
    });

    let is_removal = matches!(
        name,
        "Leave" | "DeleteEndpoint" | "DeleteNetwork" | "ReleaseAddress" | "ReleasePool"
    );
    let limit = if is_removal {
        REMOVAL_TIMEOUT
    } else {
        CALL_TIMEOUT
    };

    tokio::select! {
        biased;
        Ok(result) = answered => result,
        _ = timeout(limit, hung(backend)) => {
            if is_removal || name == "EndpointOperInfo" {
                Ok(Some(json!({})))
            } else {
                Err(PluginRefusal::TimedOut)
            }
        }
    }
}

/// Executes a call, and returns its answer; `None` if the driver has no such call.
async fn call<B: PluginBackend>(
    plugin: &Plugin<B>,
    driver: &NetworkDriver,
    path: &str,
    body: &[u8],
) -> Result<Option<Value>, PluginRefusal> {
    Ok(Some(match path.split_once('.').unwrap_or_default() {
        ("/Plugin", "Activate") if driver.ipam.is_some() => {
            json!({"Implements": ["NetworkDriver", "IpamDriver"]})
        }
        ("/Plugin", "Activate") => json!({"Implements": ["NetworkDriver"]}),
        ("/NetworkDriver", call) => return call_network_driver(plugin, driver, call, body).await,
        ("/IpamDriver", "GetDefaultAddressSpaces") if driver.ipam.is_some() => {
            json!({"Error": "", "LocalDefaultAddressSpace": "weavelocal", "GlobalDefaultAddressSpace": "weaveglobal"})
        }
        ("/IpamDriver", call) if driver.ipam == Some(IpamDriver::Bridge) => {
            return plugin.call_bridge_ipam(call, body).await;
        }
        ("/IpamDriver", call) if driver.ipam == Some(IpamDriver::Mesh) => {
            return call_mesh_ipam(plugin, call, body).await;
        }
        _ => return Ok(None),
    }))
}

/// Executes a call to the network driver, and returns its answer; `None` if there is no such call.
async fn call_network_driver<B: PluginBackend>(
    plugin: &Plugin<B>,
    driver: &NetworkDriver,
    call: &str,
    body: &[u8],
) -> Result<Option<Value>, PluginRefusal> {
    Ok(Some(match call {
        "GetCapabilities" => {
            json!({"Err": "", "Scope": driver.scope.as_str(), "ConnectivityScope": ""})
        }
        "CreateNetwork" | "CreateEndpoint" | "Join" if B::STANDBY => {
            return Err(PluginRefusal::NotRunning);
        }
        "CreateNetwork" => {
            plugin.create_network(&PluginRequest::decode(body)?)?;
            json!({})
        }
        "DeleteNetwork" => {
            let request = PluginRequest::decode(body)?;
            plugin.delete_network(&request.network_id).await;
            json!({})
        }
        "AllocateNetwork" => json!({"Err": "", "Options": PluginRequest::decode(body)?.options}),
        "FreeNetwork" => Value::Null,
        "CreateEndpoint" => {
            plugin
                .create_endpoint(&PluginRequest::decode(body)?)
                .await?
        }
        "DeleteEndpoint" => {
            let request = PluginRequest::decode(body)?;
            plugin.delete_endpoint(&request.endpoint_id).await;
            json!({})
        }
        "EndpointOperInfo" => {
            if let Ok(request) = PluginRequest::decode(body) {
                plugin.finish_endpoint(&request.endpoint_id).await;
            }
            json!({"Err": "", "Value": {}})
        }
        "Join" => plugin.join(&PluginRequest::decode(body)?).await?,
        "Leave" => {
            let request = PluginRequest::decode(body)?;
            plugin.leave(&request.endpoint_id).await;
            json!({})
        }
        _ => return Ok(None),
    }))
}

/// Executes a call to Weave Net's IPAM driver, and returns its answer; `None` if there is no such
/// call.
async fn call_mesh_ipam<B: PluginBackend>(
    plugin: &Plugin<B>,
    call: &str,
    body: &[u8],
) -> Result<Option<Value>, PluginRefusal> {
    Ok(Some(match call {
        // Allocated addresses survive a restart of Docker, so it need not repeat its requests.
        "GetCapabilities" => {
            json!({"RequiresMACAddress": false, "RequiresRequestReplay": false})
        }
        "RequestPool" => {
            let pool = plugin.request_pool(&PluginRequest::decode(body)?)?;
            let id = pool.to_string();
            let subnet = pool.subnet().to_string();

            // Report the subnet's own address as the gateway, so that Docker doesn't allocate one.
            json!({"Error": "", "PoolID": id, "Pool": subnet, "Data": {"com.docker.network.gateway": subnet}})
        }
        "ReleasePool" => {
            plugin.release_pool(&PluginRequest::decode(body)?.pool_id);
            json!({})
        }
        "RequestAddress" => {
            let request = PluginRequest::decode(body)?;
            let pool = pool_of(plugin, &request)?;
            let taken = plugin.request_address(pool, &request.address).await?;
            json!({"Error": "", "Address": taken.to_string(), "Data": null})
        }
        "ReleaseAddress" => {
            let request = PluginRequest::decode(body)?;

            // Without a pool ID, Docker is returning the IPv6 address that `CreateEndpoint` gave
            // it. That address was never allocated, so there is nothing to release.
            if !request.pool_id.is_empty() {
                let pool = pool_of(plugin, &request)?;
                if let Some(ip) = parse_address(&request.address)? {
                    plugin.release_address(pool, ip).await?;
                }
            }
            json!({})
        }
        _ => return Ok(None),
    }))
}

/// Returns the pool that a request names by its ID.
fn pool_of<B: PluginBackend>(
    plugin: &Plugin<B>,
    request: &PluginRequest,
) -> Result<AddressPool, PluginRefusal> {
    let default = plugin
        .backend
        .default_subnet()
        .ok_or(PluginRefusal::NoAllocation)?;
    AddressPool::from_id(&request.pool_id, default)
}

#[cfg(test)]
mod tests;
