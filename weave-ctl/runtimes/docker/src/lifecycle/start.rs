//! Executes each [`StartStep`]. The tracker chooses the steps and their order.
//!
//! A start lasts from Docker's request for an endpoint until the container's network is complete. A
//! `StartJob` carries what earlier steps have found, such as the container and its network
//! namespace, to the later ones.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{sleep, timeout};
use weave_container_net::container_guard::ContainerGuard;
use weave_container_net::{namespaces, plugin_pair};
use weave_containers::{
    AddressRequest, EndpointId, JoinRequest, JoiningContainer, Restriction, SavedContainer,
    StartOutcome, StartStep,
};
use weave_names::containers::DnsClient;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns, routes};

use super::DockerHost;
use super::adoption::{VethAdoption, starting_key};
use super::finishing::{self, FinishingTrigger};
use crate::container_dns::RESOLVER;
use crate::internals::{self, StartDelay};
use crate::network_records::DockerNetworkRecord;
use crate::{DockerContainer, availability, lookup};

/// Interval at which an older engine's progress is checked. It is short because the container's
/// first process starts only about 0.1 s after the engine has finished the network setup.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time limit for waiting for a container's interfaces. After that, they are handled when the
/// running container is first inspected.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// State that is shared by the steps of one start.
#[derive(Clone)]
pub(super) struct StartJob {
    host: Arc<DockerHost>,
    pub(super) endpoint: EndpointId,
    /// Name of the endpoint's port.
    port: String,
    /// File on which Docker mounts the network namespace.
    namespace_path: String,
    network: DockerNetworkRecord,
    container: Option<Arc<DockerContainer>>,
    /// Namespaces that were found through the container's processes, before Docker mounted one.
    unmounted: Vec<Netns>,
    delay: Option<Arc<StartDelay>>,
    /// Indices of Docker's interfaces that got their filters while still on the host. An interface
    /// keeps its index when it moves into the container.
    filtered: BTreeSet<u32>,
    has_guard: bool,
    /// `None` unless the network is a named one.
    adoption: Option<VethAdoption>,
}

impl StartJob {
    pub(super) fn new(host: Arc<DockerHost>, endpoint: EndpointId) -> Self {
        Self {
            host,
            port: plugin_pair::port(endpoint.as_str()),
            endpoint,
            namespace_path: String::new(),
            network: DockerNetworkRecord::default(),
            container: None,
            unmounted: Vec::new(),
            delay: None,
            filtered: BTreeSet::new(),
            has_guard: false,
            adoption: None,
        }
    }

    pub(super) fn of_join(host: Arc<DockerHost>, request: &JoinRequest) -> Self {
        Self {
            namespace_path: request.namespace_path.clone(),
            network: host.networks.get(&request.network_id).unwrap_or_default(),
            ..Self::new(host, request.endpoint.clone())
        }
    }

    pub(super) fn of_address_request(host: Arc<DockerHost>, request: AddressRequest) -> Self {
        let endpoint = request.endpoint.clone();

        Self {
            // Assume that the container has a guard, because any address request on this network
            // may have installed one.
            has_guard: host.may_have_rules(),
            adoption: Some(VethAdoption::new(Arc::clone(&host), request)),
            ..Self::new(host, endpoint)
        }
    }

    pub(super) async fn run(&mut self, step: StartStep) -> StartOutcome {
        self.try_run(step)
            .await
            .unwrap_or_else(|error| StartOutcome::Failed(format!("{error:#}")))
    }

    async fn try_run(&mut self, step: StartStep) -> Result<StartOutcome> {
        match step {
            StartStep::Identify { data_roots } => return self.identify(data_roots).await,
            StartStep::ListStopped => return self.list_stopped().await,
            StartStep::Label { saved } => return self.label(saved).await,
            StartStep::Guard => self.guard().await?,
            StartStep::DelayEngine => {
                self.delay = Some(Arc::new(StartDelay::begin(&self.namespace_path)?))
            }
            StartStep::HideInterface => plugin_pair::hide(self.netlink(), &self.port).await?,
            StartStep::WaitForEngine => self.wait_for_engine().await?,
            StartStep::FilterPendingInterfaces => self.filter_pending().await?,
            StartStep::ServeDns => self.serve_dns().await,
            StartStep::RevealInterface => plugin_pair::reveal(self.netlink(), &self.port).await?,
            StartStep::ResumeEngine => self.delay = None,
            StartStep::WaitForInterfaces => {
                timeout(POLL_TIMEOUT, self.wait_for_interfaces()).await??
            }
            StartStep::AdmitOtherInterfaces => self.admit_others().await?,
            StartStep::Configure => self.configure().await?,

            StartStep::OpenGateway => self.adoption()?.open_gateway().await?,
            StartStep::FindStarting { data_roots } => {
                return Ok(StartOutcome::Starting(
                    self.adoption()?.find_starting(data_roots).await?,
                ));
            }
            StartStep::FindHidden { is_api_serving } => {
                return Ok(StartOutcome::Hidden(
                    self.adoption()?.find_hidden(is_api_serving).await?,
                ));
            }
            StartStep::GuardStarting => self.adoption()?.guard_starting().await?,
            StartStep::ServeStarting => self.adoption()?.serve_starting().await,
            StartStep::ClaimVeth => self.adoption()?.claim_veth().await?,
            StartStep::FindOwner => return self.find_owner().await,
            StartStep::Adopt { saved } => self.adopt(saved).await?,
            StartStep::Announce => self.announce().await?,
        }

        Ok(StartOutcome::Done)
    }

    fn adoption(&mut self) -> Result<&mut VethAdoption> {
        self.adoption
            .as_mut()
            .context("the network is not a named one")
    }

    fn netlink(&self) -> &Netlink {
        self.host.endpoints.netlink()
    }

    async fn link(&self) -> Result<Link, NetError> {
        self.netlink().link(&self.port).await
    }

    fn is_sandbox(&self) -> bool {
        self.container
            .as_ref()
            .is_some_and(|container| container.is_sandbox())
    }

    async fn is_restricted(&self) -> Result<bool> {
        let ifindex = self.link().await?.index;

        Ok(self.is_sandbox()
            || self
                .host
                .policy()
                .is_some_and(|world| world.restricts_port(ifindex)))
    }

    fn mounted_namespace(&self) -> Result<Option<Netns>, NetError> {
        internals::mounts::namespace_at(&self.namespace_path)
    }

    /// Returns the container's network namespaces. Some runtimes have a second one for their own
    /// use.
    async fn namespaces(&mut self) -> Result<Vec<Netns>> {
        if let Some(ns) = self.mounted_namespace()? {
            return Ok(vec![ns]);
        }

        if let Some(container) = &self.container
            && self.unmounted.is_empty()
        {
            let host = self.netlink().ns().id();
            self.unmounted = namespaces::of_container(container.id.as_str()).await?;
            self.unmounted.retain(|ns| ns.id() != host);
        }

        Ok(self.unmounted.clone())
    }

    async fn identify(&mut self, data_roots: BTreeSet<PathBuf>) -> Result<StartOutcome> {
        let container =
            internals::container(data_roots, self.host.docker.as_ref(), &self.namespace_path)
                .await?;
        let container = Arc::clone(self.container.insert(Arc::new(container)));

        // Searching for the namespace reads all of `/proc`, so only do it if the container may have
        // rules. Other containers can start without it.
        let may_be_restricted = container.is_sandbox() || self.host.may_have_rules();
        let has_namespace = may_be_restricted && !self.namespaces().await?.is_empty();

        Ok(identified(&container, has_namespace))
    }

    async fn find_owner(&mut self) -> Result<StartOutcome> {
        let container = Arc::new(self.adoption()?.find_owner().await?);
        self.namespace_path.clone_from(&container.netns_path);
        self.container = Some(Arc::clone(&container));

        Ok(identified(&container, self.mounted_namespace()?.is_some()))
    }

    async fn list_stopped(&self) -> Result<StartOutcome> {
        let stopped = availability::during_call(lookup::list_stopped(self.host.engine()?)).await?;

        Ok(StartOutcome::StoppedSandboxes(
            stopped.iter().any(DockerContainer::is_sandbox),
        ))
    }

    /// Describes the container for its port. Without `saved`, the image comes from the API.
    async fn describe(
        &self,
        saved: Option<SavedContainer>,
    ) -> Result<weave_endpoints::EndpointContainer> {
        let mut found = self
            .container
            .as_deref()
            .context("the container is unknown")?
            .clone();

        match saved {
            Some(saved) => found.image = saved.image,
            None => {
                found =
                    availability::during_call(lookup::with_image(self.host.docker.as_ref(), found))
                        .await?
            }
        }

        Ok(found.for_port()?)
    }

    async fn adopt(&mut self, saved: Option<SavedContainer>) -> Result<()> {
        let container = self.describe(saved).await?;

        // Correct the hosts file first. Docker may be waiting for this port, and would then start
        // the container's first process right after the adoption.
        self.correct_hosts();

        // A container with a static address would otherwise refuse its clients until it is described.
        if let Some(ns) = self.mounted_namespace()?
            && let Err(error) = self.host.endpoints.hold_starting(&container, &ns).await
        {
            tracing::warn!(%error, "cannot hold the connections of a starting container");
        }

        self.adoption()?.adopt(container).await
    }

    /// Corrects the line for the new address on a named network in the hosts file, if Docker has
    /// written it yet.
    fn correct_hosts(&self) {
        if let (Some(adoption), Some(container)) = (&self.adoption, &self.container) {
            finishing::correct_hosts_early(container, adoption.address().ip());
        }
    }

    async fn announce(&self) -> Result<()> {
        let ns = self
            .mounted_namespace()?
            .context("the network namespace is not visible")?;
        let has_ipv6_off = self.container.as_ref().is_some_and(|own| own.has_ipv6_off);
        let ipv6 = self
            .host
            .endpoints
            .settings()
            .ipv6
            .filter(|_| !has_ipv6_off);

        Ok(plugin_pair::set_up(&ns, &self.link().await?, ipv6).await?)
    }

    async fn label(&self, saved: Option<SavedContainer>) -> Result<StartOutcome> {
        let container = self.describe(saved).await?;
        self.host
            .endpoints
            .lock(&self.port)
            .await
            .admit_as(container)
            .await?;

        let restriction = if self.is_restricted().await? {
            Restriction::Restricted
        } else {
            Restriction::Open
        };

        Ok(StartOutcome::Labelled(restriction))
    }

    /// Installs the container's guard, which blocks its traffic until its rules are in place.
    /// Network policy takes over the guard as soon as the port leads into the container's
    /// namespace.
    async fn guard(&mut self) -> Result<()> {
        let namespaces = self.namespaces().await?;
        ensure!(
            !namespaces.is_empty(),
            "no process of the container is visible"
        );

        let ifindex = self.link().await?.index;
        let world = self.host.policy();
        let is_sandbox = self.is_sandbox();
        let guard = ContainerGuard {
            interfaces: self.filtered.clone(),
            is_sandbox,
            limits_lookups: is_sandbox || world.is_none_or(|world| world.limits_lookups(ifindex)),
        };

        for ns in namespaces {
            guard.create(&ns).await?;
        }
        self.has_guard = true;

        Ok(())
    }

    /// Waits until the engine opens the leased namespace file, or has moved the interface. Fails if
    /// the engine gives up first, for example because a published port is taken.
    async fn wait_for_engine(&self) -> Result<()> {
        let delay = self.delay.as_ref().context("the engine is not delayed")?;

        while !delay.is_reached() && self.link().await?.peer_nsid.is_none() {
            sleep(POLL_INTERVAL).await;
        }

        Ok(())
    }

    async fn filter_pending(&mut self) -> Result<()> {
        let container = self
            .container
            .as_ref()
            .context("the container is unknown")?;
        let pending = internals::other_interfaces(container, &self.port).await?;

        for interface in &pending {
            if let Some(link) = self.netlink().find_link(&interface.name).await?
                && link.is_pair()
                && link.peer_nsid.is_none()
            {
                self.filtered.insert(link.index);
            }
        }

        Ok(self
            .host
            .endpoints
            .admit_secondary_ports(&self.port, pending, Vec::new())
            .await?)
    }

    async fn serve_dns(&mut self) {
        // If the container has several namespaces, only Docker's mount shows which one needs the
        // DNS server. Skip it for now, as a later step tries again.
        let Ok(Ok([ns])) = self.namespaces().await.map(<[Netns; 1]>::try_from) else {
            return;
        };

        // Removing an endpoint deletes its record before it stops its DNS server. Start a server
        // only while the record exists, so that none is leaked.
        let slot = self.host.endpoints.lock(&self.port).await;
        if slot.record().is_none() {
            return;
        }

        // Without an engine to describe the container, its interface is all that is known about it.
        let client = if self.host.docker.is_none() {
            DnsClient::container(&self.port)
        } else {
            DnsClient::Unknown
        };

        let served = self
            .host
            .dns
            .serve(self.endpoint.as_str(), ns, client)
            .await;
        RESOLVER.record(&self.port, served);

        if let Some(container) = &self.container {
            self.host.dns.leave(&starting_key(&container.id)).await;
        }
    }

    async fn wait_for_interfaces(&self) -> Result<()> {
        // The port gets its carrier when Docker sets the other end up.
        while !self.link().await?.running {
            self.correct_hosts();
            sleep(POLL_INTERVAL).await;
        }

        // Docker writes the hosts file before it sets the interface up.
        if self.adoption.is_some() {
            self.correct_hosts();
            return Ok(());
        }

        let ns = self
            .mounted_namespace()?
            .context("the network namespace is not visible")?;
        let guest = Netlink::open(&ns).await?;

        // Wait for the default route, because adding it is Docker's last step.
        while !self.network.internal && !routes::has_default(&guest).await? {
            sleep(POLL_INTERVAL).await;
        }

        Ok(())
    }

    async fn admit_others(&mut self) -> Result<()> {
        // Network policy doesn't know of a guard whose rules were removed before it could see the
        // namespace.
        let guarded = if self.has_guard {
            self.namespaces().await?
        } else {
            Vec::new()
        };

        let endpoints = &self.host.endpoints;
        Ok(endpoints
            .admit_secondary_ports(&self.port, Vec::new(), guarded)
            .await?)
    }

    async fn configure(&self) -> Result<()> {
        let ns = self
            .mounted_namespace()?
            .context("the network namespace is not visible")?;
        let container = self.container.clone().unwrap_or_default();

        Ok(finishing::complete(&self.host, &ns, &container, FinishingTrigger::Join).await?)
    }
}

fn identified(container: &DockerContainer, has_namespace: bool) -> StartOutcome {
    StartOutcome::Identified(JoiningContainer {
        id: container.id.clone(),
        directory: internals::directory(container),
        is_sandbox: container.is_sandbox(),
        obstacle: container.sandbox_obstacle(),
        has_rate: container.has_rate(),
        is_running: container.open(&container.name).is_ok(),
        has_namespace,
    })
}
