//! Docker's network `docker_gwbridge`, through which the containers of plugins reach the outside; see [`gwbridge`].

use std::net::Ipv4Addr;

use hyper::Method;
use serde_json::{Value, json};
use weave_linux::gwbridge::{self, NAME};
use weave_linux::{NetError, Netlink, Netns, parse_mac};
use weave_types::address::{Cidr, network};

use crate::client::{self, DockerError};

async fn inspect(docker: &str) -> Result<Value, DockerError> {
    client::get(docker, &format!("/networks/{NAME}")).await
}

async fn create(docker: &str, network: &Value) -> Result<(), DockerError> {
    client::send(docker, Method::POST, "/networks/create", Some(network)).await
}

/// Confines the container with the full ID `id` to the addresses that the engine at `docker` has recorded for it. They replace
/// those that were read in the starting container.
pub(crate) async fn confine(host: &Netlink, docker: &str, id: &str, ns: &Netns) -> Result<(), NetError> {
    let Some(port) = gwbridge::Port::find(host, ns).await? else {
        return Ok(());
    };
    let described = inspect(docker).await.map_err(|error| NetError::NoDocker {
        host: docker.to_owned(),
        reason: error.to_string(),
    })?;
    let field = |name: &str| described["Containers"][id][name].as_str();
    let Some(mac) = field("MacAddress").and_then(parse_mac) else {
        // The container has left meanwhile.
        return Ok(());
    };
    let addresses = [field("IPv4Address"), field("IPv6Address")];
    let addresses = Vec::from_iter(addresses.into_iter().flatten().filter_map(network));
    port.confine(mac, &addresses).await
}

/// Creates the network unless it exists, in a subnet that overlaps none of `taken`. Docker would take 172.18.0.0/16, which many
/// Compose files want for themselves, and doesn't know the subnets of weave's networks.
pub(super) async fn create_missing(docker: &str, taken: &[Cidr]) -> Result<(), DockerError> {
    match inspect(docker).await {
        Err(DockerError::NotFound(_)) => {}
        found => return found.map(drop),
    }
    let info: Value = client::get(docker, "/info").await?;
    let has_own_pools = info["DefaultAddressPools"]
        .as_array()
        .is_some_and(|pools| !pools.is_empty());
    let mut network = json!({
        "Name": NAME,
        "Driver": "bridge",
        "CheckDuplicate": true,
        "Options": {
            "com.docker.network.bridge.name": NAME,
            "com.docker.network.bridge.enable_icc": "false",
            "com.docker.network.bridge.enable_ip_masquerade": "true",
        },
    });
    if !has_own_pools && let Some(subnet) = free_subnet(taken) {
        network["IPAM"] = json!({"Driver": "default", "Config": [{"Subnet": subnet}]});
    }
    create(docker, &network).await
}

/// Returns a part of Docker's default address pools that users rarely choose.
fn free_subnet(taken: &[Cidr]) -> Option<Cidr> {
    let candidates = [27, 26, 24, 23].map(|second| Cidr {
        addr: Ipv4Addr::new(172, second, 208, 0).to_bits(),
        prefix_len: 20,
    });
    let is_free = |subnet: &Cidr| !taken.iter().any(|other| other.overlaps(*subnet));
    candidates.into_iter().find(is_free)
}
