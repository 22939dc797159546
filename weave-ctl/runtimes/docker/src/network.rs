//! Docker network `weave`, which the daemon creates and keeps (control.md 4.9, cli.md 4.15).
//!
//! A container refers to its network by ID, but Docker allows a network to be removed as soon as
//! none of its containers is running. The stopped containers then cannot start, even if a new
//! network has the same name. So `weave stop` keeps a network that any container refers to, and the
//! daemon's `WeaveNetworkKeeper` reconnects stopped containers when their network has been
//! replaced.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use weave_containers::{ContainerId, DockerNetworkId};
use weave_docker_client::containers::{
    self, ContainerDetails, ContainerSummary, ListedEndpoint, Selection,
};
use weave_docker_client::networks::{
    self, Network, NetworkDetails, NewIpam, NewNetwork, NewSubnet,
};
use weave_docker_client::system;
use weave_types::address::{Cidr, IpNetwork};

use crate::network_records::MULTICAST;
use crate::{DockerError, EngineUrl};

/// Name of the network.
pub const NAME: &str = "weave";
/// File in the run directory for [`NetworkLock`].
const LOCK_FILE: &str = "weave-network.lock";

/// Running container on a network.
#[derive(Debug)]
pub struct ConnectedContainer {
    /// Full ID.
    pub id: ContainerId,
    /// Name, without a leading slash.
    pub name: String,
}

/// Container that refers to a network, running or not.
pub(crate) struct NetworkUser {
    id: ContainerId,
    pub(crate) name: String,
    endpoint: ListedEndpoint,
}

fn running_on(network: &NetworkDetails) -> Vec<ConnectedContainer> {
    let members = network.containers.iter();

    members
        .map(|(id, member)| ConnectedContainer {
            id: id.clone(),
            name: member.name.clone(),
        })
        .collect()
}

/// Returns whether an endpoint is for `network`, or for an earlier network with the same name. Until
/// its container first starts, its `key` is whichever name or ID prefix the user gave.
fn refers_to(network: &Network, key: &str, network_id: Option<&DockerNetworkId>) -> bool {
    key == network.name
        || (network.id.as_str().starts_with(key) && network_id.is_none_or(|id| *id == network.id))
}

/// Checks that the engine answers.
///
/// # Errors
/// If the engine is unreachable or refuses the request.
pub async fn check(host: &EngineUrl) -> Result<(), DockerError> {
    system::version(host).await.map(drop)
}

/// Returns whether the engine has a network with the name [`NAME`].
///
/// # Errors
/// If the engine doesn't answer.
pub async fn exists(host: &EngineUrl) -> Result<bool, DockerError> {
    Ok(networks::find(host, NAME).await?.is_some())
}

/// Returns the containers that refer to a network, running or not.
pub(crate) async fn users(
    host: &EngineUrl,
    network: &Network,
) -> Result<Vec<NetworkUser>, DockerError> {
    let as_user = |container: ContainerSummary<IgnoredAny>| {
        let mut endpoints = container.endpoints.iter();
        let (_, endpoint) = endpoints
            .find(|(key, endpoint)| refers_to(network, key, endpoint.network_id.as_ref()))?;

        Some(NetworkUser {
            id: container.id.clone(),
            name: container.name().to_owned(),
            endpoint: endpoint.clone(),
        })
    };

    let all = containers::list(host, Selection::All).await?;
    Ok(all.into_iter().filter_map(as_user).collect())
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
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the lock ends with the last descriptor anyway"
        )]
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
    Subnet(IpNetwork),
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

        let network = match networks::find(&self.host, NAME).await? {
            Some(found) if found.network.driver != self.driver => {
                return Err(WeaveNetworkProblem::Driver(found.network.driver));
            }
            Some(found) if self.should_replace(&found).await? => {
                networks::remove(&self.host, found.network.id.as_str()).await?;
                self.create().await?
            }
            Some(found) => Some(found),
            None => self.create().await?,
        };
        // If it has just been removed again, that event leads to another round.
        let Some(NetworkDetails { network, .. }) = network else {
            return Ok(());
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
    fn former_subnet(&self, network: &Network) -> Option<IpNetwork> {
        let [config] = network.ipam.subnets.as_slice() else {
            return None;
        };

        let is_standard = network.ipam.driver == self.driver
            && network
                .options
                .get(MULTICAST)
                .is_some_and(|value| value == "true")
            && config.range.is_none()
            && !network.internal;

        config
            .subnet
            .filter(|subnet| is_standard && *subnet != self.subnet.into())
    }

    /// Returns whether to recreate the network with the current default subnet. This only happens
    /// when the daemon starts; later, a network may look unused merely because a container is
    /// restarting.
    async fn should_replace(&self, found: &NetworkDetails) -> Result<bool, DockerError> {
        if self.known.is_some()
            || self.former_subnet(&found.network).is_none()
            || !found.containers.is_empty()
        {
            return Ok(false);
        }

        let users = users(&self.host, &found.network).await?;
        Ok(users
            .iter()
            .filter_map(|user| user.endpoint.given.as_ref()?.ipv4)
            .all(|address| IpNetwork::from(self.subnet).contains(address)))
    }

    async fn create(&self) -> Result<Option<NetworkDetails>, DockerError> {
        let ipam = NewIpam {
            driver: self.driver.clone(),
            subnets: vec![NewSubnet::new(&self.subnet)],
        };
        let mut network = NewNetwork::new(NAME, &self.driver, ipam);
        network
            .options
            .insert(MULTICAST.to_owned(), "true".to_owned());

        networks::create(&self.host, &network).await?;
        tracing::info!(subnet = %self.subnet, "created Docker's network \"{NAME}\"");

        networks::find(&self.host, NAME).await
    }

    async fn reconnect_all(&self, network: &Network) -> Result<(), DockerError> {
        for NetworkUser { id, endpoint, .. } in users(&self.host, network).await? {
            if endpoint.network_id.is_some_and(|id| id != network.id) {
                self.reconnect(&id, network).await?;
            }
        }

        Ok(())
    }

    /// Connects a stopped container to `network` with its previous settings. This takes a single
    /// request, so that an interruption cannot lose the settings.
    async fn reconnect(&self, id: &ContainerId, network: &Network) -> Result<(), DockerError> {
        // Inspect the container, because Docker's container list omits the aliases.
        let found: Option<ContainerDetails<IgnoredAny>> =
            containers::find(&self.host, id.as_str()).await?;
        let mut endpoints = found
            .into_iter()
            .flat_map(|found| found.network_settings.endpoints);
        let Some(earlier) =
            endpoints.find(|own| refers_to(network, &own.network, own.network_id.as_ref()))
        else {
            return Ok(());
        };

        match networks::connect(&self.host, NAME, id, &earlier).await {
            Ok(()) => tracing::info!(
                container = %id,
                "connected a container to Docker's new network \"{NAME}\""
            ),
            Err(DockerError::Refused(why)) => tracing::warn!(
                error = %why,
                container = %id,
                "a container does not fit Docker's new network \"{NAME}\", and must be created again"
            ),
            Err(unreachable) => return Err(unreachable),
        }

        Ok(())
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
    let found = match networks::find(host, NAME).await {
        Ok(Some(found)) if found.network.driver == driver => found,
        Ok(_) | Err(DockerError::Unreachable(_)) => return Ok(Vec::new()),
        Err(refused) => return Err(refused),
    };

    let running = running_on(&found);
    if running.is_empty()
        && (keep_for == KeepFor::RunningContainers || users(host, &found.network).await?.is_empty())
    {
        networks::remove(host, found.network.id.as_str()).await?;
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
    let Some(found) = networks::find(host, id.as_str()).await? else {
        return Ok(None);
    };

    let mut disconnected = Vec::new();
    for member in found.containers.into_values() {
        networks::disconnect(host, id, &member.name).await?;
        disconnected.push(member.name);
    }

    networks::remove(host, id.as_str()).await?;
    Ok(Some(RemovedDockerNetwork {
        name: found.network.name,
        disconnected,
    }))
}
