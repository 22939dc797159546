//! Docker's network `docker_gwbridge`, through which the containers of plugins reach the outside; see [`gwbridge`].

use hyper::Method;
use serde_json::{Value, json};
use weave_linux::gwbridge::{self, NAME};
use weave_linux::{NetError, Netns, parse_mac};
use weave_types::address::network;

use crate::client::{self, DockerError};

/// Minor API version of Docker 27, the first engine that allocates, masquerades and filters IPv6 by default.
const IPV6_API: u32 = 46;

async fn inspect(docker: &str) -> Result<Value, DockerError> {
    client::get(docker, &format!("/networks/{NAME}")).await
}

async fn create(docker: &str, network: &Value) -> Result<(), DockerError> {
    client::send(docker, Method::POST, "/networks/create", Some(network)).await
}

/// Confines the container with the full ID `id` to the addresses that the engine at `docker` has recorded for it. They replace
/// those that were read in the starting container.
pub(crate) async fn confine(docker: &str, id: &str, ns: &Netns) -> Result<(), NetError> {
    let Some(port) = gwbridge::Port::find(ns).await? else {
        return Ok(());
    };
    let described = inspect(docker).await.map_err(|error| {
        NetError::kernel(
            "inspect docker_gwbridge",
            std::io::Error::other(error.to_string()),
        )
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

/// Gives the network IPv6, which Docker itself never does. An existing one is created again with its other settings, unless it
/// has containers. Does nothing on older engines.
pub(super) async fn enable_ipv6(docker: &str) -> Result<(), DockerError> {
    let existing = match inspect(docker).await {
        Ok(found) if found["EnableIPv6"] == true || found["Containers"] != json!({}) => return Ok(()),
        Err(DockerError::NotFound(_)) => None,
        found => Some(found?),
    };
    if !routes_ipv6(&client::get(docker, "/version").await?) {
        return Ok(());
    }
    let mut network = json!({
        "Name": NAME,
        "Driver": "bridge",
        "EnableIPv6": true,
        "Options": {
            "com.docker.network.bridge.name": NAME,
            "com.docker.network.bridge.enable_icc": "false",
            "com.docker.network.bridge.enable_ip_masquerade": "true",
        },
    });
    let Some(existing) = existing else {
        return create(docker, &network).await;
    };
    for setting in ["Driver", "IPAM", "Internal", "Labels", "Options"] {
        network[setting] = existing[setting].clone();
    }
    client::send(docker, Method::DELETE, &format!("/networks/{NAME}"), None).await?;
    let created = create(docker, &network).await;
    if created.is_err() {
        network["EnableIPv6"] = false.into();
        create(docker, &network).await?;
    }
    created
}

fn routes_ipv6(version: &Value) -> bool {
    let minor = version["ApiVersion"]
        .as_str()
        .and_then(|text| text.strip_prefix("1."));
    minor.and_then(|minor| minor.parse().ok()) >= Some(IPV6_API)
}
