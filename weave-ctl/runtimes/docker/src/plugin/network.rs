//! Docker network `weave`, which the daemon creates and keeps (control.md 4.9, cli.md 4.15).
//!
//! A container refers to its network by ID, but Docker allows a network to be removed as soon as
//! none of its containers is running. The stopped containers then cannot start, even if a new
//! network has the same name. So `weave stop` keeps a network that any container refers to, and the
//! daemon's `WeaveNetworkKeeper` reconnects stopped containers when their network has been
//! replaced.

pub mod named;

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use hyper::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use weave_containers::{ContainerId, DockerNetworkId};
use weave_types::address::{Cidr, IpNetwork};

use super::options::MULTICAST;
use crate::EngineUrl;
use crate::client::{self, DockerError};

/// Name of the network.
pub const NAME: &str = "weave";
/// File in the run directory for [`NetworkLock`].
const LOCK_FILE: &str = "weave-network.lock";
/// Endpoint settings that the user chooses. They are carried over when a container is reconnected.
const CHOSEN: [&str; 6] = [
    "IPAMConfig",
    "Links",
    "Aliases",
    "DriverOpts",
    "MacAddress",
    "GwPriority",
];

/// Docker network, as the engine describes it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedNetwork {
    id: DockerNetworkId,
    name: String,
    driver: String,
    internal: bool,
    options: Value,
    #[serde(rename = "IPAM")]
    ipam: Value,
    /// Running containers by their IDs.
    containers: Option<BTreeMap<ContainerId, Value>>,
}

/// Running container on a network.
#[derive(Debug)]
pub struct ConnectedContainer {
    /// Full ID.
    pub id: ContainerId,
    /// Name, without a leading slash.
    pub name: String,
}

impl InspectedNetwork {
    fn running(&self) -> Vec<ConnectedContainer> {
        self.containers
            .iter()
            .flatten()
            .map(|(id, endpoint)| ConnectedContainer {
                id: id.clone(),
                name: endpoint["Name"].as_str().unwrap_or(id.as_str()).to_owned(),
            })
            .collect()
    }

    /// Returns whether a container's `endpoint`, which is listed under `key`, refers to this
    /// network by a prefix of its ID.
    fn has_id(&self, key: &str, endpoint: &Value) -> bool {
        self.id.as_str().starts_with(key)
            && network_id(endpoint).is_none_or(|id| id == self.id.as_str())
    }
}

/// Container, as the engine lists or describes it.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkUser {
    id: ContainerId,
    /// Names with a leading slash; only in a list.
    names: Vec<String>,
    network_settings: Value,
}

impl NetworkUser {
    /// Returns the container's own name. Docker also lists the names of its links, which contain a
    /// second slash.
    fn name(&self) -> &str {
        self.names
            .iter()
            .map(|name| name.trim_start_matches('/'))
            .find(|name| !name.contains('/'))
            .unwrap_or(self.id.as_str())
    }

    /// Returns the container's settings for `network`, or for an earlier network with the same
    /// name. Until the container first starts, Docker keys them by whichever name or ID prefix the
    /// user gave.
    fn endpoint(&self, network: &InspectedNetwork) -> Option<&Value> {
        let all = self.network_settings["Networks"].as_object()?;

        all.iter()
            .find(|(key, endpoint)| **key == network.name || network.has_id(key, endpoint))
            .map(|(_, endpoint)| endpoint)
    }

    /// Returns the address that was given with `--ip`.
    fn fixed_address(&self, network: &InspectedNetwork) -> Option<IpAddr> {
        self.endpoint(network)?["IPAMConfig"]["IPv4Address"]
            .as_str()?
            .parse()
            .ok()
    }
}

fn network_id(endpoint: &Value) -> Option<&str> {
    endpoint["NetworkID"].as_str().filter(|id| !id.is_empty())
}

/// Checks that the engine answers.
///
/// # Errors
/// If the engine is unreachable or refuses the request.
pub async fn check(host: &EngineUrl) -> Result<(), DockerError> {
    client::get::<Value>(host, "/version").await.map(drop)
}

/// Returns whether the engine has a network with the name [`NAME`].
///
/// # Errors
/// If the engine doesn't answer.
pub async fn exists(host: &EngineUrl) -> Result<bool, DockerError> {
    Ok(find(host).await?.is_some())
}

async fn find(host: &EngineUrl) -> Result<Option<InspectedNetwork>, DockerError> {
    match client::get(host, &format!("/networks/{NAME}")).await {
        Err(DockerError::NotFound(_)) => Ok(None),
        found => found.map(Some),
    }
}

async fn delete(host: &EngineUrl, network: &InspectedNetwork) -> Result<(), DockerError> {
    client::send(
        host,
        Method::DELETE,
        &format!("/networks/{}", network.id),
        None,
    )
    .await
}

/// Returns the containers that refer to the network, running or not.
async fn users(
    host: &EngineUrl,
    network: &InspectedNetwork,
) -> Result<Vec<NetworkUser>, DockerError> {
    let mut all: Vec<NetworkUser> = client::get(host, "/containers/json?all=true").await?;
    all.retain(|container| container.endpoint(network).is_some());
    Ok(all)
}

/// File lock that is required to create or remove the network. `weave stop` holds it until the
/// daemon has exited, so that the daemon cannot create the network again.
#[derive(Debug)]
pub struct NetworkLock(File);

impl NetworkLock {
    /// Takes the lock; `None` while another process has it.
    ///
    /// # Errors
    /// If its file cannot be opened.
    pub fn try_acquire(run_dir: &Path) -> io::Result<Option<Self>> {
        // Anyone who can open the file can lock it, so make it accessible only to its owner.
        let file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(run_dir.join(LOCK_FILE))?;

        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl Drop for NetworkLock {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file isn't enough, because a forked child shares it until
        // it calls `exec`.
        let _ = self.0.unlock();
    }
}

/// Reason why the Docker network doesn't match the daemon's options.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WeaveNetworkProblem {
    #[error("Docker's network \"{NAME}\" has the driver {0}, which is not this daemon's")]
    Driver(String),
    #[error(
        "Docker's network \"{NAME}\" keeps the former default subnet {0}, because containers have addresses in it"
    )]
    Subnet(String),
    #[error("cannot set up Docker's network \"{NAME}\": {0}")]
    Docker(#[from] DockerError),
}

/// Creates the Docker network, and keeps it consistent with the daemon's options.
pub(crate) struct WeaveNetworkKeeper {
    /// Address of the engine.
    host: EngineUrl,
    /// Network driver and IPAM driver.
    driver: String,
    subnet: Cidr,
    run_dir: PathBuf,
    /// ID of the network to which the stopped containers have been connected.
    known: Option<DockerNetworkId>,
}

impl WeaveNetworkKeeper {
    pub(crate) fn new(host: EngineUrl, driver: String, subnet: Cidr, run_dir: PathBuf) -> Self {
        Self {
            host,
            driver,
            subnet,
            run_dir,
            known: None,
        }
    }

    /// Creates the network if it is missing, and connects the containers of an earlier one to it.
    pub(crate) async fn reconcile(&mut self) -> Result<(), WeaveNetworkProblem> {
        // Skip this round only if another process holds the lock. If the lock file cannot be
        // created, as on a full disk, continue without it so that Docker still gets its network.
        let lock = NetworkLock::try_acquire(&self.run_dir);
        if matches!(lock, Ok(None)) {
            return Ok(());
        }

        let network = match find(&self.host).await? {
            Some(found) if found.driver != self.driver => {
                return Err(WeaveNetworkProblem::Driver(found.driver));
            }
            Some(found) if self.should_replace(&found).await? => {
                delete(&self.host, &found).await?;
                self.create().await?
            }
            Some(found) => found,
            None => self.create().await?,
        };

        if self.known.as_ref() != Some(&network.id) {
            self.reconnect_all(&network).await?;
            self.known = Some(network.id.clone());
        }

        self.former_subnet(&network)
            .map_or(Ok(()), |subnet| Err(WeaveNetworkProblem::Subnet(subnet)))
    }

    /// Returns the network's subnet if weave or Weave Net created it for a different default
    /// subnet. Returns `None` for a network with non-standard settings, which the user created and
    /// which is never replaced.
    fn former_subnet(&self, network: &InspectedNetwork) -> Option<String> {
        let [config] = network.ipam["Config"].as_array()?.as_slice() else {
            return None;
        };

        let is_standard = network.ipam["Driver"] == self.driver
            && network.options[MULTICAST] == "true"
            && config["IPRange"].as_str().is_none_or(str::is_empty)
            && !network.internal;
        let subnet = config["Subnet"].as_str()?;

        (is_standard && subnet != self.subnet.to_string()).then(|| subnet.to_owned())
    }

    /// Returns whether to recreate the network with the current default subnet. This only happens
    /// when the daemon starts; later, a network may look unused merely because a container is
    /// restarting.
    async fn should_replace(&self, network: &InspectedNetwork) -> Result<bool, DockerError> {
        if self.known.is_some()
            || self.former_subnet(network).is_none()
            || !network.running().is_empty()
        {
            return Ok(false);
        }

        let users = users(&self.host, network).await?;
        Ok(users
            .iter()
            .filter_map(|user| user.fixed_address(network))
            .all(|address| IpNetwork::from(self.subnet).contains(address)))
    }

    async fn create(&self) -> Result<InspectedNetwork, DockerError> {
        let subnet = self.subnet.to_string();
        let network = json!({
            "Name": NAME,
            "CheckDuplicate": true,
            "Driver": self.driver,
            "IPAM": {"Driver": self.driver, "Config": [{"Subnet": subnet}]},
            "Options": {MULTICAST: "true"},
        });

        client::send(&self.host, Method::POST, "/networks/create", Some(&network)).await?;
        tracing::info!(%subnet, "created Docker's network \"{NAME}\"");

        client::get(&self.host, &format!("/networks/{NAME}")).await
    }

    async fn reconnect_all(&self, network: &InspectedNetwork) -> Result<(), DockerError> {
        for user in users(&self.host, network).await? {
            if user
                .endpoint(network)
                .and_then(network_id)
                .is_none_or(|id| id == network.id.as_str())
            {
                continue;
            }

            let id = &user.id;
            match self.reconnect(id, network).await {
                Ok(()) => tracing::info!(
                    container = %id,
                    "connected a container to Docker's new network \"{NAME}\""
                ),
                Err(DockerError::NotFound(_)) => {}
                Err(DockerError::Refused(why)) => tracing::warn!(
                    error = %why,
                    container = %id,
                    "a container does not fit Docker's new network \"{NAME}\", and must be created again"
                ),
                Err(unreachable) => return Err(unreachable),
            }
        }

        Ok(())
    }

    /// Connects a stopped container to `network` with its previous settings. This takes a single
    /// request, so that an interruption cannot lose the settings.
    async fn reconnect(
        &self,
        id: &ContainerId,
        network: &InspectedNetwork,
    ) -> Result<(), DockerError> {
        // Inspect the container, because Docker's container list omits the aliases.
        let container: NetworkUser =
            client::get(&self.host, &format!("/containers/{id}/json")).await?;
        let Some(endpoint) = container.endpoint(network) else {
            return Ok(());
        };

        let chosen = Map::from_iter(CHOSEN.map(|key| (key.to_owned(), endpoint[key].clone())));
        let request = json!({"Container": id.as_str(), "EndpointConfig": chosen});
        client::send(
            &self.host,
            Method::POST,
            &format!("/networks/{NAME}/connect"),
            Some(&request),
        )
        .await
    }
}

/// Containers for which [`remove`] leaves the network in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepFor {
    /// All containers, including those that are stopped or have never run.
    AnyContainer,
    /// Only running ones.
    RunningContainers,
}

/// Removes the network `weave` if it belongs to `driver`. Returns the running containers that
/// prevent the removal. Does nothing if the engine does not answer.
///
/// # Errors
/// If the engine refuses a request.
pub async fn remove(
    host: &EngineUrl,
    driver: &str,
    keep_for: KeepFor,
) -> Result<Vec<ConnectedContainer>, DockerError> {
    let network = match find(host).await {
        Ok(Some(found)) if found.driver == driver => found,
        Ok(_) | Err(DockerError::Unreachable(_)) => return Ok(Vec::new()),
        Err(refused) => return Err(refused),
    };

    let running = network.running();
    if running.is_empty()
        && (keep_for == KeepFor::RunningContainers || users(host, &network).await?.is_empty())
    {
        delete(host, &network).await?;
    }

    Ok(running)
}

/// Network that [`remove_by_force`] has removed.
#[derive(Debug)]
pub struct RemovedDockerNetwork {
    pub name: String,
    /// Names of the containers that were running on it.
    pub disconnected: Vec<String>,
}

/// Disconnects the running containers of a network, and removes it. Returns `None` if there is no
/// such network.
///
/// # Errors
/// If the engine refuses a request or is unreachable.
pub async fn remove_by_force(
    host: &EngineUrl,
    id: &DockerNetworkId,
) -> Result<Option<RemovedDockerNetwork>, DockerError> {
    let network: InspectedNetwork = match client::get(host, &format!("/networks/{id}")).await {
        Err(DockerError::NotFound(_)) => return Ok(None),
        found => found?,
    };

    let mut disconnected = Vec::new();
    for ConnectedContainer { name, .. } in network.running() {
        let request = json!({"Container": name, "Force": true});
        client::send(
            host,
            Method::POST,
            &format!("/networks/{id}/disconnect"),
            Some(&request),
        )
        .await?;
        disconnected.push(name);
    }

    delete(host, &network).await?;
    Ok(Some(RemovedDockerNetwork {
        name: network.name,
        disconnected,
    }))
}
