//! Requests and responses of Docker's remote driver protocol, with the fields in the order of Weave Net's plugin
//! (control.md 4.9).

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Body of any request; each call uses some of the fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Request {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
    /// `Join`: path of the container's network namespace, which may not exist yet.
    pub(crate) sandbox_key: String,
    /// `CreateEndpoint`: addresses that Docker has chosen.
    pub(crate) interface: Option<Interface>,
    /// Options by name.
    pub(crate) options: Option<Map<String, Value>>,
    /// `RequestPool`: subnet, or empty.
    pub(crate) pool: String,
    /// `RequestPool`: range to allocate from, or empty.
    pub(crate) sub_pool: String,
    /// `RequestPool`: true for IPv6.
    #[serde(rename = "V6")]
    pub(crate) v6: bool,
    /// ID from the response to `RequestPool`.
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: String,
    /// `RequestAddress`: requested address, or empty for any. `ReleaseAddress`: address to release.
    pub(crate) address: String,
}

/// Addresses of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Interface {
    /// IPv4 address with prefix length.
    pub(crate) address: String,
    /// IPv6 address with prefix length.
    #[serde(rename = "AddressIPv6")]
    pub(crate) address_ipv6: String,
    pub(crate) mac_address: String,
}

/// Response to `/Plugin.Activate`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ActivateResponse {
    pub(crate) implements: Vec<&'static str>,
}

/// Response to `/NetworkDriver.GetCapabilities`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Capabilities {
    pub(crate) err: &'static str,
    /// `global` or `local`.
    pub(crate) scope: &'static str,
    pub(crate) connectivity_scope: &'static str,
}

/// Response to `/NetworkDriver.AllocateNetwork`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AllocateNetworkResponse {
    pub(crate) err: &'static str,
    /// Options of the request, unchanged.
    pub(crate) options: Option<Map<String, Value>>,
}

/// Response to `/NetworkDriver.CreateEndpoint`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CreateEndpointResponse {
    pub(crate) err: &'static str,
    /// Addresses that Docker has not chosen itself.
    pub(crate) interface: Interface,
}

/// Response to `/NetworkDriver.EndpointOperInfo`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct OperInfo {
    pub(crate) err: &'static str,
    pub(crate) value: Map<String, Value>,
}

/// Response to `/NetworkDriver.Join`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct JoinResponse {
    pub(crate) err: &'static str,
    /// Interface to be moved into the container.
    pub(crate) interface_name: InterfaceName,
    pub(crate) gateway: &'static str,
    #[serde(rename = "GatewayIPv6")]
    pub(crate) gateway_ipv6: &'static str,
    /// `null` if there are none.
    pub(crate) static_routes: Option<Vec<StaticRoute>>,
    /// False: Docker adds an interface with a default route to the container.
    pub(crate) disable_gateway_service: bool,
}

/// Names of an endpoint's interface.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct InterfaceName {
    /// Name on the host.
    pub(crate) src_name: String,
    /// Name in the container; if empty, Docker appends a number to the prefix.
    pub(crate) dst_name: &'static str,
    pub(crate) dst_prefix: &'static str,
}

/// Static route in the container.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct StaticRoute {
    pub(crate) destination: &'static str,
    /// 1: directly connected, without a gateway.
    pub(crate) route_type: u8,
    pub(crate) next_hop: &'static str,
}

/// Response to `/IpamDriver.GetCapabilities`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct IpamCapabilities {
    /// False: the allocator does not use the MAC address.
    #[serde(rename = "RequiresMACAddress")]
    pub(crate) requires_mac_address: bool,
    /// False: allocated addresses survive a restart of Docker.
    pub(crate) requires_request_replay: bool,
}

/// Response to `/IpamDriver.GetDefaultAddressSpaces`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddressSpaces {
    pub(crate) error: &'static str,
    pub(crate) local_default_address_space: &'static str,
    pub(crate) global_default_address_space: &'static str,
}

/// Response to `/IpamDriver.RequestPool`.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct RequestPoolResponse {
    pub(crate) error: &'static str,
    /// ID for later requests.
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: String,
    pub(crate) pool: String,
    pub(crate) data: PoolData,
}

/// Additional data of a pool.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct PoolData {
    /// The subnet in place of a gateway, so that Docker does not allocate an address for the gateway.
    #[serde(rename = "com.docker.network.gateway")]
    pub(crate) gateway: String,
}

/// Response to `/IpamDriver.RequestAddress`.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct RequestAddressResponse {
    pub(crate) error: &'static str,
    /// Address with prefix length.
    pub(crate) address: String,
    pub(crate) data: Option<()>,
}

/// Error response of both drivers.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ErrorResponse {
    pub(crate) err: String,
}

/// Response `{}`.
#[derive(Debug, Serialize)]
pub(crate) struct EmptyResponse {}
