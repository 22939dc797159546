//! Docker network `weave`, which the daemon creates (control.md 4.9, cli.md 4.15).

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use weave_types::address::Cidr;

use super::options::{self, MULTICAST};
use crate::client::{self, DockerError};

/// Name of the network.
pub const NAME: &str = "weave";

/// Docker network, as the engine describes it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Network {
    driver: String,
    options: Option<BTreeMap<String, String>>,
    containers: Option<BTreeMap<String, Value>>,
}

/// Checks that the engine answers.
///
/// # Errors
/// The reason why not.
pub async fn check(host: &str) -> Result<(), DockerError> {
    client::get::<Value>(host, "/version").await.map(drop)
}

/// Asks the engine at `host` whether a network has a multicast route.
///
/// # Errors
/// Fails if Docker does not know the network, or the network belongs to another driver.
pub(crate) async fn multicast(host: &str, id: &str, weave_drivers: &[String]) -> Result<bool, DockerError> {
    if id.is_empty() || !id.bytes().all(|b| b.is_ascii_alphanumeric()) {
        return Err(DockerError::NotFound(format!("no such network: {id}")));
    }
    let network: Network = client::get(host, &format!("/networks/{id}")).await?;
    if !weave_drivers.contains(&network.driver) {
        return Err(DockerError::Refused(format!("its driver is {}", network.driver)));
    }
    let all = network.options.iter().flatten();
    options::multicast_of_options(all.map(|(name, value)| (name.as_str(), value.clone())))
        .map_err(|error| DockerError::Refused(error.to_string()))
}

/// Creates the network `weave` unless it exists. `driver` is both its network driver and its IPAM driver.
///
/// # Errors
/// Fails if a network of that name has another driver, or a request to the engine fails.
pub(crate) async fn ensure(host: &str, driver: &str, subnet: Cidr) -> Result<(), DockerError> {
    match client::get::<Network>(host, &format!("/networks/{NAME}")).await {
        Ok(found) if found.driver == driver => return Ok(()),
        Ok(Network { driver, .. }) => {
            let why = format!("there is one already, with the driver {driver}");
            return Err(DockerError::Refused(why));
        }
        Err(DockerError::NotFound(_)) => {}
        Err(failure) => return Err(failure),
    }
    let network = json!({
        "Name": NAME,
        "CheckDuplicate": true,
        "Driver": driver,
        "IPAM": {"Driver": driver, "Config": [{"Subnet": subnet.to_string()}]},
        "Options": {MULTICAST: "true"},
    });
    client::send(host, hyper::Method::POST, "/networks/create", Some(&network)).await
}

/// Removes the network `weave` if it belongs to `driver`. Returns the full IDs of the containers that prevent the
/// removal. Does nothing if the engine does not answer.
///
/// # Errors
/// The engine's message.
pub async fn remove(host: &str, driver: &str) -> Result<Vec<String>, DockerError> {
    match client::get::<Network>(host, &format!("/networks/{NAME}")).await {
        Ok(found) if found.driver == driver => {
            let attached: Vec<String> = found.containers.into_iter().flatten().map(|(id, _)| id).collect();
            if !attached.is_empty() {
                return Ok(attached);
            }
        }
        Ok(_) | Err(DockerError::NotFound(_) | DockerError::Unreachable(_)) => return Ok(Vec::new()),
        Err(refused) => return Err(refused),
    }
    let removed = client::send(host, hyper::Method::DELETE, &format!("/networks/{NAME}"), None).await;
    removed.map(|()| Vec::new())
}
