//! Networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use weave_containers::{ContainerId, DockerNetworkId};
use weave_types::address::{Cidr, IpNetwork, ipv4};

use crate::containers::NetworkEndpoint;
use crate::fields::{bare_address, named_addresses, nullable, parsed};
use crate::request::{self, Body, segment};
use crate::{DockerError, EngineUrl, Labels};

/// Docker's driver for networks that end at their host.
pub const BRIDGE: &str = "bridge";

/// Network in the engine's list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Network {
    pub id: DockerNetworkId,
    pub name: String,
    pub driver: String,
    /// `local`, `global` or `swarm`.
    pub scope: String,
    pub internal: bool,
    /// Options of the driver.
    #[serde(deserialize_with = "nullable")]
    pub options: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    pub labels: Labels,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
}

/// Source of a network's addresses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Ipam {
    pub driver: String,
    #[serde(rename = "Config", deserialize_with = "nullable")]
    pub subnets: Vec<Subnet>,
}

/// Subnet of a network. Docker leaves out what is not set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Subnet {
    #[serde(deserialize_with = "parsed")]
    pub subnet: Option<IpNetwork>,
    #[serde(rename = "IPRange", deserialize_with = "parsed")]
    pub range: Option<IpNetwork>,
    #[serde(deserialize_with = "bare_address")]
    pub gateway: Option<IpAddr>,
    #[serde(rename = "AuxiliaryAddresses", deserialize_with = "named_addresses")]
    pub auxiliary: Vec<IpAddr>,
}

impl Subnet {
    /// Returns the subnet, if it is one of IPv4 addresses.
    #[must_use]
    pub fn ipv4(&self) -> Option<Cidr> {
        ipv4(self.subnet.as_slice()).next()
    }
}

/// Inspected network.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkDetails {
    #[serde(flatten)]
    pub network: Network,
    /// The running containers.
    #[serde(deserialize_with = "nullable")]
    pub containers: BTreeMap<ContainerId, NetworkMember>,
}

/// Endpoint of a running container, as its network lists it.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkMember {
    /// Name of the container.
    pub name: String,
    pub mac_address: String,
    #[serde(rename = "IPv4Address", deserialize_with = "parsed")]
    pub ipv4: Option<IpNetwork>,
    #[serde(rename = "IPv6Address", deserialize_with = "parsed")]
    pub ipv6: Option<IpNetwork>,
}

/// Request to create a network. The placement of a Compose project stores it in this form.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NewNetwork {
    pub name: String,
    /// Without this, engines before Docker 25 create a second network with the same name.
    check_duplicate: bool,
    pub driver: String,
    pub internal: bool,
    /// `None` leaves it to the engine's configuration.
    #[serde(rename = "EnableIPv6", skip_serializing_if = "Option::is_none")]
    pub enable_ipv6: Option<bool>,
    #[serde(rename = "IPAM")]
    pub ipam: NewIpam,
    pub options: BTreeMap<String, String>,
    pub labels: Labels,
}

/// Source of a new network's addresses.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NewIpam {
    pub driver: String,
    #[serde(rename = "Config")]
    pub subnets: Vec<NewSubnet>,
}

/// Subnet of a new network. Its values are texts, because they may be the user's, which Docker
/// checks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NewSubnet {
    pub subnet: Option<String>,
    pub gateway: Option<String>,
    #[serde(rename = "IPRange")]
    pub range: Option<String>,
    /// Addresses that no container gets, by their names.
    #[serde(rename = "AuxiliaryAddresses")]
    pub auxiliary: Option<BTreeMap<String, String>>,
}

impl NewNetwork {
    /// Describes a network without options or labels.
    #[must_use]
    pub fn new(name: &str, driver: &str, ipam: NewIpam) -> Self {
        Self {
            name: name.to_owned(),
            check_duplicate: true,
            driver: driver.to_owned(),
            internal: false,
            enable_ipv6: None,
            ipam,
            options: BTreeMap::new(),
            labels: Labels::new(),
        }
    }
}

impl NewSubnet {
    /// Describes a subnet without other settings.
    pub fn new(subnet: &impl ToString) -> Self {
        Self {
            subnet: Some(subnet.to_string()),
            ..Self::default()
        }
    }
}

/// Lists all networks.
///
/// # Errors
/// If the engine could not tell.
pub async fn list(engine: &EngineUrl) -> Result<Vec<Network>, DockerError> {
    request::get(engine, "/networks").await
}

/// Inspects a network, given its name, its ID or the beginning of that.
///
/// # Errors
/// If the engine could not tell.
pub async fn find(
    engine: &EngineUrl,
    name_or_id: &str,
) -> Result<Option<NetworkDetails>, DockerError> {
    request::find(engine, &format!("/networks/{}", segment(name_or_id))).await
}

/// Creates a network.
///
/// # Errors
/// If the engine refuses or is unreachable.
pub async fn create(engine: &EngineUrl, network: &NewNetwork) -> Result<(), DockerError> {
    request::send(
        engine,
        Method::POST,
        "/networks/create",
        Body::json(network)?,
    )
    .await
}

/// Removes a network.
///
/// # Errors
/// If it does not exist, or the engine refuses or is unreachable.
pub async fn remove(engine: &EngineUrl, name_or_id: &str) -> Result<(), DockerError> {
    let path = format!("/networks/{}", segment(name_or_id));

    request::send(engine, Method::DELETE, &path, Body::EMPTY).await
}

/// Connects a container to a network, with the settings that its user chose for an `earlier`
/// endpoint.
///
/// # Errors
/// If either does not exist, or the engine refuses or is unreachable.
pub async fn connect(
    engine: &EngineUrl,
    network: &str,
    container: &ContainerId,
    earlier: &NetworkEndpoint,
) -> Result<(), DockerError> {
    let body = Body::json(&json!({
        "Container": container.as_str(),
        "EndpointConfig": {
            "IPAMConfig": earlier.given,
            "Links": earlier.links,
            "Aliases": earlier.aliases,
            "DriverOpts": earlier.driver_opts,
            "MacAddress": earlier.mac_address,
            "GwPriority": earlier.gw_priority,
        },
    }))?;

    let path = format!("/networks/{}/connect", segment(network));
    request::send(engine, Method::POST, &path, body).await
}

/// Disconnects a container from a network, even if the engine has lost track of the container.
///
/// # Errors
/// If either does not exist, or the engine refuses or is unreachable.
pub async fn disconnect(
    engine: &EngineUrl,
    network: &DockerNetworkId,
    container: &str,
) -> Result<(), DockerError> {
    let body = Body::json(&json!({"Container": container, "Force": true}))?;

    request::send(
        engine,
        Method::POST,
        &format!("/networks/{network}/disconnect"),
        body,
    )
    .await
}
