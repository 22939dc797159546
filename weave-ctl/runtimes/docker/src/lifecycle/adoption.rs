//! The steps of a container's start that are specific to named networks.
//!
//! On a named network, Docker creates the veth itself and attaches it to its own bridge. A
//! `VethAdoption` finds that veth and the container that gets it, and then moves the veth to the
//! weave bridge.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use weave_container_net::container_guard::ContainerGuard;
use weave_container_net::{docker_veth, plugin_pair};
use weave_containers::{AddressRequest, ContainerId, StartRefusal, StartingContainer};
use weave_endpoints::{EndpointSlot, Endpoints, InterfaceRequest, Record, Runtime, WantedAddress};
use weave_names::containers::DnsClient;
use weave_netlink::link::Link;
use weave_netlink::{Mac, Netlink, Netns};
use weave_types::address::Cidr;

use super::DockerHost;
use crate::DockerContainer;
use crate::internals::starting::{self, NetworkFilter};
use crate::internals::{self, mounts};
use crate::network_records::DockerNetworkRecord;

/// Interval at which Docker's progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time limit for Docker to create the veth and give it to a container. If that takes longer, the
/// veth is adopted later, when the running container is first inspected.
const VETH_TIMEOUT: Duration = Duration::from_secs(20);

/// State that is shared by the steps of one start on a named network.
#[derive(Clone)]
pub(super) struct VethAdoption {
    host: Arc<DockerHost>,
    request: AddressRequest,
    network: DockerNetworkRecord,
    /// The engine's data directory.
    data_root: PathBuf,
    /// Interface index of Docker's bridge.
    bridge: u32,
    /// Lock on the network, held until the veth is claimed. Docker creates a network's endpoints
    /// one at a time. So as long as no other address request is answered, the next new veth is this
    /// endpoint's.
    turn: Option<Arc<EndpointSlot>>,
    /// Interface indices of the veths that were on the bridge before.
    earlier_veths: BTreeSet<u32>,
    /// Containers that have a namespace, and don't run yet.
    starting: Vec<CandidateContainer>,
    veth: Option<Link>,
}

/// Starting container that the address request may be for.
#[derive(Clone)]
struct CandidateContainer {
    container: DockerContainer,
    facts: StartingContainer,
    ns: Netns,
}

/// Returns the key of the DNS server that a container has until it has an endpoint.
pub(super) fn starting_key(container: &ContainerId) -> String {
    format!("starting:{container}")
}

/// Locks the network with this subnet, so that only one endpoint at a time looks for its veth.
pub(super) async fn take_turn(endpoints: &Endpoints, subnet: Cidr) -> EndpointSlot {
    endpoints.lock(&format!("veths:{}", subnet.network())).await
}

/// Moves Docker's veth to the weave bridge, as the port for these addresses. Returns once the port
/// has its rules, and is up.
pub(super) async fn adopt(
    endpoints: &Endpoints,
    veth: Link,
    address: Cidr,
    mac: Mac,
    container: weave_endpoints::EndpointContainer,
) -> Result<(), weave_endpoints::Error> {
    let port = plugin_pair::port(&docker_veth::endpoint_id(address.addr.into()));

    let mut slot = endpoints.lock(&port).await;

    // Both a container's start and a later update can try to adopt the same veth. Only the first
    // has to.
    if slot
        .port()
        .await?
        .is_some_and(|port| port.index == veth.index)
    {
        return Ok(());
    }

    // If the release of this address was missed, its previous endpoint still has a record. Remove
    // that first.
    if slot.record().is_some() {
        slot.detach(None).await?;
        slot = endpoints.lock(&port).await;
    }

    let mut record = Record {
        runtime: Runtime::Plugin,
        port,
        container,
        ..Record::default()
    };
    record.interface.mac = Some(mac);

    let request = InterfaceRequest {
        veth: Some(veth),
        wanted: vec![WantedAddress::Exact(address.into())],
        ..record.into()
    };
    slot.attach(request).await?.log();

    Ok(())
}

impl VethAdoption {
    pub(super) fn new(host: Arc<DockerHost>, request: AddressRequest) -> Self {
        Self {
            network: host.networks.get(&request.network_id).unwrap_or_default(),
            host,
            request,
            data_root: PathBuf::new(),
            bridge: 0,
            turn: None,
            earlier_veths: BTreeSet::new(),
            starting: Vec::new(),
            veth: None,
        }
    }

    pub(super) fn address(&self) -> Cidr {
        self.request.address
    }

    fn netlink(&self) -> &Netlink {
        self.host.endpoints.netlink()
    }

    pub(super) async fn open_gateway(&mut self) -> Result<()> {
        let turn = take_turn(&self.host.endpoints, self.request.address).await;
        self.turn = Some(Arc::new(turn));

        self.bridge = self.host.open_gateway(self.request.address).await?.index;
        // The later steps would take each container for a restricted one.
        self.host.endpoints.control().host.policy().known().await;

        let earlier = docker_veth::waiting(self.netlink(), self.bridge).await?;
        self.earlier_veths = earlier.iter().map(|veth| veth.index).collect();

        Ok(())
    }

    async fn filter(&self) -> Result<NetworkFilter> {
        let subnet = self.request.address.network().range();
        let records = self
            .host
            .endpoints
            .records(|record: &Record| {
                weave_types::address::ipv4(&record.networks()).any(|own| subnet.contains(own.addr))
                    && docker_veth::is_adopted(&record.port)
            })
            .await;

        // A record can outlive its port if the release of its address was missed, so only count
        // records whose port still exists.
        let ports = self
            .netlink()
            .links_where(|port| docker_veth::is_adopted(&port.name))
            .await?;
        let ports: BTreeSet<String> = ports.into_iter().map(|port| port.name).collect();
        let connected = records
            .into_iter()
            .filter(|record| ports.contains(&record.port));

        Ok(NetworkFilter {
            id: self.request.network_id.clone(),
            name: self.network.name.clone().unwrap_or_default(),
            connected: connected
                .map(|record| ContainerId::new(record.container.id))
                .collect(),
        })
    }

    pub(super) async fn find_starting(
        &mut self,
        data_roots: BTreeSet<PathBuf>,
    ) -> Result<Vec<StartingContainer>> {
        self.data_root =
            internals::current_data_root(data_roots, self.host.docker.as_ref()).await?;

        let (root, filter) = (self.data_root.clone(), self.filter().await?);
        let host = Arc::clone(&self.host);
        let containers = spawn_blocking(move || {
            starting::with_namespace(&root, &filter, &mut host.descriptions.lock())
        })
        .await??;

        for container in containers {
            // Skip a container whose namespace is gone, as Docker may have given up on starting it.
            if let Some(ns) = mounts::namespace_at(&container.netns_path)? {
                let facts = self.facts_about(&container);
                self.starting.push(CandidateContainer {
                    container,
                    facts,
                    ns,
                });
            }
        }

        Ok(self
            .starting
            .iter()
            .map(|candidate| candidate.facts.clone())
            .collect())
    }

    /// Finds the containers that Docker is starting but that have no namespace yet. Only those
    /// whose start weave might have to refuse are returned.
    pub(super) async fn find_hidden(&self, is_api_serving: bool) -> Result<Vec<StartingContainer>> {
        let (root, filter) = (self.data_root.clone(), self.filter().await?);
        let host = Arc::clone(&self.host);
        let stopped = spawn_blocking(move || {
            starting::stopped(&root, &filter, &mut host.descriptions.lock())
        })
        .await??;

        let mut hidden = Vec::new();
        for container in stopped {
            let facts = self.facts_about(&container);
            let is_visible = self
                .starting
                .iter()
                .any(|candidate| candidate.container.id == container.id);
            let could_be_refused = facts.needs_guard() || facts.objection.is_some();

            // While the engine itself is starting, it only starts containers that have a restart
            // policy.
            if could_be_refused && !is_visible && (is_api_serving || container.has_restart_policy) {
                hidden.push(facts);
            }
        }

        if is_api_serving && !hidden.is_empty() {
            let ids = hidden.iter().map(|container| container.id.clone());
            let locked = internals::locked_among(self.host.engine()?, ids.collect()).await;
            hidden.retain(|container| locked.contains(&container.id));
        }

        Ok(hidden)
    }

    fn facts_about(&self, container: &DockerContainer) -> StartingContainer {
        let mut described = weave_endpoints::EndpointContainer {
            name: container.name.clone(),
            ..Default::default()
        };

        if let Err(error) = container.label(&mut described) {
            tracing::debug!(%error, "a starting container's labels count as unknown");
        }
        let workload = described
            .labels
            .as_ref()
            .map(|labels| labels.workload.as_ref());

        let policy = self.host.policy();
        let is_limited = policy.as_ref().is_none_or(|world| match workload {
            Some(workload) => world.limits_lookups_of(workload),
            None => world.closes_unknown(),
        });
        let is_restricted = policy.is_none_or(|world| world.enforced_on(workload).is_some());

        StartingContainer {
            id: container.id.clone(),
            name: container.name.clone(),
            // Detect Docker 28, which creates the namespace first, by a field that was added in
            // that release. The API can't be asked for the version, as it doesn't answer while
            // Docker restarts its containers.
            gets_namespace_first: container
                .endpoints
                .iter()
                .any(|endpoint| endpoint.gw_priority.is_some()),
            limits_lookups: container.is_sandbox() || is_limited,
            is_restricted: container.is_sandbox() || is_restricted,
            has_other_networks: container
                .endpoints
                .iter()
                .any(|endpoint| !self.host.is_weave_network(endpoint)),
            objection: self.objection_to(container),
        }
    }

    fn objection_to(&self, container: &DockerContainer) -> Option<StartRefusal> {
        if let Some(refusal) = container.misplacement() {
            return Some(refusal);
        }

        if let Some(obstacle) = container.sandbox_obstacle() {
            return Some(StartRefusal::Obstacle(obstacle));
        }

        let error = container.bandwidth().err()?;
        Some(StartRefusal::Unlimited(error.to_string()))
    }

    /// Blocks all traffic of each starting container that has policy rules. Network policy unblocks
    /// its interfaces once their ports have their filters.
    pub(super) async fn guard_starting(&self) -> Result<()> {
        for candidate in self
            .starting
            .iter()
            .filter(|candidate| candidate.facts.is_restricted)
        {
            let guard = ContainerGuard {
                interfaces: BTreeSet::new(),
                is_sandbox: candidate.container.is_sandbox(),
                limits_lookups: candidate.facts.limits_lookups,
            };
            guard.create(&candidate.ns).await?;
        }

        Ok(())
    }

    pub(super) async fn serve_starting(&self) {
        for CandidateContainer { container, ns, .. } in &self.starting {
            // The later step that serves DNS for the container's endpoint reports a failure.
            let key = starting_key(&container.id);
            if let Err(error) = self
                .host
                .dns
                .serve(&key, ns.clone(), DnsClient::Unknown)
                .await
            {
                tracing::debug!(%error, "a starting container has no DNS server yet");
            }
        }
    }

    pub(super) async fn claim_veth(&mut self) -> Result<()> {
        let waited = timeout(VETH_TIMEOUT, self.wait_for_veth()).await;
        let veth = waited.context("Docker has made no interface")??;

        docker_veth::hold(self.netlink(), &veth).await?;
        self.veth = Some(veth);
        self.turn = None;

        Ok(())
    }

    async fn wait_for_veth(&self) -> Result<Link> {
        loop {
            let waiting = docker_veth::waiting(self.netlink(), self.bridge).await?;

            // Wait until the veth is up, because that is the last thing Docker does to the host
            // end.
            let new_veth = waiting
                .into_iter()
                .find(|veth| veth.up && !self.earlier_veths.contains(&veth.index));
            if let Some(veth) = new_veth {
                return Ok(veth);
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes the container that gets the veth. Its `netns_path` is set, but nothing may be
    /// mounted there yet.
    pub(super) async fn find_owner(&mut self) -> Result<DockerContainer> {
        let waited = timeout(VETH_TIMEOUT, self.wait_for_owner()).await;
        self.starting.clear();

        waited.context("Docker's files do not name the container")?
    }

    async fn wait_for_owner(&self) -> Result<DockerContainer> {
        let index = self
            .veth
            .as_ref()
            .context("the interface is unknown")?
            .index;

        loop {
            let Some(veth) = self.netlink().link_by_index(index).await? else {
                bail!("Docker has removed the interface");
            };

            // Docker 28 creates the veth inside the container. Older engines save the endpoint
            // first, and move the veth later.
            let owner = match veth.peer_nsid {
                Some(nsid) => self.owner_of_namespace(nsid).await?,
                None => self.saved_owner().await?,
            };
            if let Some(owner) = owner {
                return Ok(owner);
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    async fn owner_of_namespace(&self, nsid: i32) -> Result<Option<DockerContainer>> {
        for candidate in &self.starting {
            if self.netlink().nsid_of(&candidate.ns).await? == Some(nsid) {
                return Ok(Some(candidate.container.clone()));
            }
        }

        // The owner isn't among the starting containers: it is already running, or an older engine
        // created its namespace in the meantime. Search all of Docker's namespaces.
        let root = self.data_root.clone();
        for (id, path) in spawn_blocking(move || starting::namespaces(&root)).await?? {
            if let Some(ns) = mounts::namespace_at(&path)?
                && self.netlink().nsid_of(&ns).await? == Some(nsid)
            {
                return internals::container_in(self.data_root.clone(), id, path)
                    .await
                    .map(Some);
            }
        }

        Ok(None)
    }

    async fn saved_owner(&self) -> Result<Option<DockerContainer>> {
        let AddressRequest { address, mac, .. } = self.request;

        internals::container_with(self.data_root.clone(), address, mac).await
    }

    /// Adopts the veth for its container.
    pub(super) async fn adopt(&self, container: weave_endpoints::EndpointContainer) -> Result<()> {
        let veth = self.veth.clone().context("the interface is unknown")?;
        let AddressRequest { address, mac, .. } = self.request;

        Ok(adopt(&self.host.endpoints, veth, address, mac, container).await?)
    }
}
