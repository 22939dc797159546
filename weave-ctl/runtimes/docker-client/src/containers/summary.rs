//! Reply to `GET /containers/json`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Deserializer};
use weave_containers::{ContainerId, DockerNetworkId, EndpointId};

use super::{ContainerStatus, GivenAddresses, Mount};
use crate::Labels;
use crate::fields::{non_empty, nullable, parsed};

/// Container in the engine's list.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", bound = "L: Deserialize<'de> + Default")]
pub struct ContainerSummary<L = Labels> {
    pub id: ContainerId,
    #[serde(deserialize_with = "nullable")]
    names: Vec<String>,
    /// Labels of the container and of its image.
    #[serde(deserialize_with = "nullable")]
    pub labels: L,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    #[serde(rename = "State")]
    pub status: ContainerStatus,
    /// Endpoints by the name of their network. Until the container first starts, that is whichever
    /// name or ID the user gave.
    #[serde(rename = "NetworkSettings", deserialize_with = "endpoints")]
    pub endpoints: BTreeMap<String, ListedEndpoint>,
    #[serde(deserialize_with = "nullable")]
    pub mounts: Vec<Mount>,
}

/// Endpoint of a listed container on one network.
#[derive(Clone, Debug, Deserialize)]
pub struct ListedEndpoint {
    /// `None` unless the container runs.
    #[serde(rename = "EndpointID", deserialize_with = "non_empty")]
    pub id: Option<EndpointId>,
    /// `None` before the container's first start.
    #[serde(rename = "NetworkID", deserialize_with = "non_empty")]
    pub network_id: Option<DockerNetworkId>,
    #[serde(rename = "IPAddress", deserialize_with = "parsed")]
    pub address: Option<Ipv4Addr>,
    #[serde(rename = "IPPrefixLen")]
    pub prefix_len: u8,
    #[serde(rename = "GlobalIPv6Address", deserialize_with = "parsed")]
    pub ipv6_address: Option<IpAddr>,
    #[serde(rename = "IPAMConfig")]
    pub given: Option<GivenAddresses>,
}

impl<L> ContainerSummary<L> {
    /// Returns the container's name without its slash, or its ID if the engine gives none.
    pub fn name(&self) -> &str {
        // The list also has the names of links, such as `/web/db`.
        self.names
            .iter()
            .map(|name| name.trim_start_matches('/'))
            .find(|name| !name.contains('/'))
            .unwrap_or(self.id.as_str())
    }

    /// Returns whether the container has a process, which may be paused.
    pub fn is_running(&self) -> bool {
        matches!(
            self.status,
            ContainerStatus::Running | ContainerStatus::Paused
        )
    }
}

fn endpoints<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, ListedEndpoint>, D::Error> {
    #[derive(Deserialize)]
    struct NetworkSettings {
        #[serde(rename = "Networks", deserialize_with = "nullable")]
        networks: BTreeMap<String, ListedEndpoint>,
    }

    Ok(NetworkSettings::deserialize(deserializer)?.networks)
}
