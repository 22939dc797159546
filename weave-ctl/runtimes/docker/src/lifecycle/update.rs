//! Executes each [`UpdateStep`]. The tracker chooses the steps and their order.
//!
//! An update inspects one container and brings its attachment, DNS server and filters in line with
//! what Docker reports. An `UpdateJob` carries the result of the inspection to the later steps.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use weave_container_net::container::Container;
use weave_container_net::container_guard::{self, ContainerGuard};
use weave_container_net::{ContainerError, docker_veth, namespaces, plugin_pair};
use weave_containers::{
    ContainerId, ContainerNetwork, ContainerStatus, EndpointId, FailureKind, ImageConfig,
    RunningContainer, SavedContainer, StopSettings, UpdateFailure, UpdateOutcome, UpdateStep,
};
use weave_endpoints::{
    Endpoints, Error, InterfaceRequest, Record, Runtime, WantedAddress, qualify,
};
use weave_names::containers::{self, DnsClient};
use weave_netlink::NetError;
use weave_node::{ContainerLife, RequestError};
use weave_process::problems::{self, ContainerFeature};
use weave_process::{kill, stderr};
use weave_types::address::Cidr;
use weave_types::owner::OwnerId;

use super::adoption::{self, starting_key};
use super::finishing::{self, FinishingTrigger};
use super::{DockerHost, read_running};
use crate::container_dns::RESOLVER;
use crate::inspect::{DockerContainer, NetworkEndpoint};
use crate::lookup::{self, ContainerState};
use crate::network_records::DockerNetworkRecord;
use crate::weave_cidr::{WeaveCidr, WeaveCidrError};
use crate::{NoEngine, image, internals};

const BANDWIDTH_LIMIT: ContainerFeature = ContainerFeature {
    effect: "the bandwidth is not limited",
    advice: "correct the label, and create the container again",
};
const ALLOWED_SOURCES: ContainerFeature = ContainerFeature {
    effect: "packets from additional source addresses are dropped",
    ..BANDWIDTH_LIMIT
};

/// Reason why a step has failed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Interface(#[from] Error),
    #[error(transparent)]
    Address(#[from] WeaveCidrError),
    #[error("it has no outbound traffic or published ports: {0}")]
    GatewayBridge(Error),
    #[error("{0}")]
    Engine(String),
}

impl From<ContainerError> for StepError {
    fn from(error: ContainerError) -> Self {
        Self::Interface(error.into())
    }
}

impl From<NetError> for StepError {
    fn from(error: NetError) -> Self {
        Self::Interface(error.into())
    }
}

impl From<NoEngine> for StepError {
    fn from(error: NoEngine) -> Self {
        lookup::no_engine(error).into()
    }
}

impl StepError {
    /// Classifies the error for the tracker. `is_awaited` is whether the container's command is
    /// waiting for the failed step.
    fn into_failure(self, is_awaited: bool) -> UpdateFailure {
        let kind = match &self {
            Self::Interface(Error::Container(ContainerError::NoDocker { reason, .. })) => {
                return UpdateFailure {
                    kind: FailureKind::EngineSilent,
                    reason: reason.clone(),
                };
            }
            // Don't treat the container as stranded: the next attempt, or the next daemon, will
            // attach it.
            Self::Interface(error) if error.is_cancelled() || error.is_stopping() => {
                FailureKind::Other
            }
            _ if is_awaited => FailureKind::Stranded,
            _ => FailureKind::Other,
        };

        UpdateFailure {
            kind,
            reason: self.to_string(),
        }
    }
}

/// State that is shared by the steps of one update.
#[derive(Clone)]
pub(super) struct UpdateJob {
    host: Arc<DockerHost>,
    pub(super) id: ContainerId,
    /// The running container, once it has been inspected.
    found: Option<Arc<DockerContainer>>,
    /// The container's network namespace, unless its process has exited.
    opened: Option<Arc<Container>>,
    /// IDs of the container's endpoints that have a weave interface or are about to get one, by
    /// network name.
    ours: BTreeMap<String, EndpointId>,
}

impl UpdateJob {
    pub(super) fn new(host: Arc<DockerHost>, id: ContainerId) -> Self {
        Self {
            host,
            id,
            found: None,
            opened: None,
            ours: BTreeMap::new(),
        }
    }

    #[tracing::instrument(name = "update", skip_all, fields(container = %self.id))]
    pub(super) async fn run(&mut self, step: UpdateStep) -> UpdateOutcome {
        let is_awaited = step == UpdateStep::Attach && self.requested_addresses().is_some();

        self.try_run(step)
            .await
            .unwrap_or_else(|error| UpdateOutcome::Failed(error.into_failure(is_awaited)))
    }

    async fn try_run(&mut self, step: UpdateStep) -> Result<UpdateOutcome, StepError> {
        match step {
            UpdateStep::Inspect { saved, image } => return self.inspect(saved, image).await,
            UpdateStep::Configure => self.configure().await?,
            UpdateStep::Adopt(endpoint) => self.adopt(&endpoint).await?,
            UpdateStep::CheckRun => return self.check_run().await,
            UpdateStep::Report(status) => self.report(status).await?,
            UpdateStep::EndRun => {
                self.report_unknown_image(None);
                self.end_run().await
            }
            UpdateStep::Forget => self.endpoints().lock(self.id.as_str()).await.forget().await,
            UpdateStep::CloseInterfaces => {
                ContainerGuard::CLOSED.create(&self.opened()?.ns).await?
            }
            UpdateStep::Explain(text) => self.explain(&text),
            UpdateStep::DescribeDnsClient => self.describe_dns_client()?,
            UpdateStep::DisableRestarts => {
                lookup::disable_restarts(self.host.engine()?, &self.id).await?
            }
            UpdateStep::Attach => self.attach().await?,
            UpdateStep::ServeSandboxDns => self.serve_sandbox_dns().await?,
            UpdateStep::ServeDns(endpoint) => self.serve_endpoint_dns(&endpoint).await?,
            UpdateStep::DescribeEndpoint(endpoint) => self.describe_endpoint(&endpoint).await?,
            UpdateStep::ConfineOnGatewayBridge => self.confine_on_gateway_bridge().await?,
            UpdateStep::VerifyFiles {
                endpoint,
                data_roots,
            } => self.verify_files(&endpoint, data_roots).await?,
            UpdateStep::Kill { prevents_restart } => self.kill(prevents_restart).await,
        }

        Ok(UpdateOutcome::Done)
    }

    fn endpoints(&self) -> &Endpoints {
        &self.host.endpoints
    }

    fn found(&self) -> Result<&DockerContainer, ContainerError> {
        self.found
            .as_deref()
            .ok_or_else(|| ContainerError::NotRunning(self.id.to_string()))
    }

    fn opened(&self) -> Result<&Container, ContainerError> {
        self.opened
            .as_deref()
            .ok_or_else(|| ContainerError::NotRunning(self.id.to_string()))
    }

    fn is_ours(&self, endpoint: &NetworkEndpoint) -> bool {
        self.ours.contains_key(&endpoint.network)
    }

    fn endpoint(&self, id: &EndpointId) -> Option<&NetworkEndpoint> {
        let endpoints = &self.found.as_deref()?.endpoints;

        endpoints
            .iter()
            .find(|endpoint| self.ours.get(&endpoint.network) == Some(id))
    }

    /// Returns the address of an endpoint with the prefix length of its subnet, if it is on
    /// Docker's bridge for a named network.
    fn bridge_address(&self, endpoint: &NetworkEndpoint) -> Option<Cidr> {
        let network = self
            .host
            .networks
            .get(endpoint.network_id.as_ref()?)
            .filter(DockerNetworkRecord::is_bridge)?;

        Some(Cidr {
            addr: endpoint.address?.into(),
            ..*network.subnets.first()?
        })
    }

    async fn inspect(
        &mut self,
        saved: Option<SavedContainer>,
        image: Option<ImageConfig>,
    ) -> Result<UpdateOutcome, StepError> {
        let found = self.find(saved, image).await?;
        self.report_unknown_image(found.as_ref());

        let found = match found {
            Some(found) if found.running => Arc::new(found),
            Some(found) if found.is_restarting && self.would_escape(&found)? => {
                return Ok(UpdateOutcome::Escaping);
            }
            Some(_) => return Ok(UpdateOutcome::Stopped),
            None => return Ok(UpdateOutcome::Missing),
        };

        self.ours = self.endpoints_with_record(&found).await;
        self.opened = match found.open(self.id.as_str()) {
            Ok(opened) => Some(Arc::new(opened)),
            // The process has exited although the engine says that it runs, as a busy engine is
            // slow to notice.
            Err(
                ContainerError::Died(_)
                | ContainerError::NotRunning(_)
                | ContainerError::OtherHost { .. },
            ) if self.would_escape(&found)? => {
                return Ok(UpdateOutcome::Escaping);
            }
            Err(
                error @ (ContainerError::Died(_)
                | ContainerError::NotRunning(_)
                | ContainerError::OtherHost { .. }),
            ) => {
                tracing::debug!(%error, "skipping container");
                None
            }
            Err(error) => return Err(error.into()),
        };
        self.found = Some(Arc::clone(&found));

        let network = match self.opened.clone() {
            Some(opened) => Some(self.inspect_network(&found, &opened).await?),
            None => None,
        };

        Ok(UpdateOutcome::Running(Box::new(RunningContainer {
            name: found.name.clone(),
            pid: found.pid.unwrap_or_default(),
            directory: internals::directory(&found),
            image: found.image.clone().map(image::without_other_variables),
            stop: StopSettings {
                stop_signal: found.stop_signal,
                stop_timeout: found.stop_timeout,
            },
            is_unready: found.is_unready,
            is_sandbox: found.is_sandbox(),
            obstacle: found.sandbox_obstacle(),
            waits_for_weave: found.waits_for_weave(),
            has_restart_policy: found.has_restart_policy,
            network,
        })))
    }

    /// Returns whether Docker would restart an exited sandbox (a container with the label
    /// `weave.egress`) without weave confining it. This matters for one that exits at once, which
    /// is never seen running.
    fn would_escape(&self, found: &DockerContainer) -> Result<bool, StepError> {
        let is_confined_at_start = found.network_mode == "none"
            || found.waits_for_weave()
            || found
                .endpoints
                .iter()
                .any(|endpoint| self.host.is_weave_network(endpoint));

        let would_escape = found.is_sandbox() && found.has_restart_policy && !is_confined_at_start;

        // The consequence, the end of its restart policy, cannot be undone.
        if would_escape && !self.host.networks.is_complete() {
            return Err(StepError::Engine(
                "weave's Docker networks are unknown".to_owned(),
            ));
        }
        Ok(would_escape)
    }

    fn explain(&self, text: &str) {
        let Some(found) = &self.found else {
            return;
        };

        tracing::warn!(
            name = found.name,
            reason = text,
            "a sandbox cannot run as it was created"
        );

        if let Some(pid) = found.pid
            && let Err(error) = stderr::write_line(pid, &format!("weave: {text}"))
        {
            tracing::debug!(%error, "cannot write to the standard error of a container");
        }
    }

    /// Describes the container; `None` if it doesn't exist.
    async fn find(
        &self,
        saved: Option<SavedContainer>,
        image: Option<ImageConfig>,
    ) -> Result<Option<DockerContainer>, ContainerError> {
        if let Some(saved) = saved
            && let Some(found) = read_running(self.id.clone(), saved).await
        {
            return Ok(Some(found));
        }

        let _permit = self.host.inspections.acquire().await;
        let docker = self.host.engine().map_err(lookup::no_engine)?;
        lookup::find_at(docker, self.id.as_str(), image).await
    }

    /// Tells `doctor` whether the labels of a running container on a weave network can't count.
    fn report_unknown_image(&self, found: Option<&DockerContainer>) {
        let notice = found
            .filter(|found| found.running && found.may_inherit() && found.image.is_none())
            .filter(|found| {
                found
                    .endpoints
                    .iter()
                    .any(|endpoint| self.host.is_weave_network(endpoint))
            })
            .map(|found| weave_api_types::Notice::ImageUnknown(found.name.clone()));
        problems::set_notice(&format!("image of {}", self.id), notice);
    }

    async fn endpoints_with_record(&self, found: &DockerContainer) -> BTreeMap<String, EndpointId> {
        let mut ours = BTreeMap::new();

        for endpoint in &found.endpoints {
            if let Some(id) = self.id_with_record(endpoint).await {
                ours.insert(endpoint.network.clone(), id);
            }
        }

        ours
    }

    async fn id_with_record(&self, endpoint: &NetworkEndpoint) -> Option<EndpointId> {
        if let Some(id) = &endpoint.id {
            let port = plugin_pair::port(id.as_str());
            let records = self.endpoints().records(|record| record.port == port).await;
            if !records.is_empty() {
                return Some(id.clone());
            }
        }

        // Compare the MAC address too, as the IP address may have been reassigned since the
        // inspection.
        let id = docker_veth::endpoint_id(endpoint.address?);
        let port = plugin_pair::port(&id);
        let records = self
            .endpoints()
            .records(|record: &Record| {
                record.port == port && record.interface.mac == endpoint.mac()
            })
            .await;

        (!records.is_empty()).then(|| EndpointId::new(id))
    }

    async fn inspect_network(
        &mut self,
        found: &DockerContainer,
        opened: &Container,
    ) -> Result<ContainerNetwork, NetError> {
        let mut has_lost_endpoint = false;
        let mut unadopted = Vec::new();
        for endpoint in &found.endpoints {
            if self.is_ours(endpoint) {
                continue;
            }

            if let Some(address) = self.bridge_address(endpoint)
                && docker_veth::waiting_for(self.endpoints().netlink(), address, &opened.ns)
                    .await?
                    .is_some()
            {
                let id = EndpointId::new(docker_veth::endpoint_id(address.addr.into()));
                self.ours.insert(endpoint.network.clone(), id.clone());
                unadopted.push(id);
            } else {
                has_lost_endpoint |= self.has_lost_interface(endpoint).await?;
            }
        }

        // If the slot is locked, a `weave attach` is in progress, which counts as an attachment.
        self.endpoints().adopted().await;
        let slot = self.endpoints().try_lock(self.id.as_str());
        let has_attachment = slot.is_none_or(|slot| slot.record().is_some());

        let netlink = self.endpoints().netlink();
        let has_abandoned_guard =
            self.ours.is_empty() && container_guard::is_left_behind(netlink, &opened.ns).await?;

        Ok(ContainerNetwork {
            endpoints: self.ours.values().cloned().collect(),
            unadopted,
            has_lost_endpoint,
            has_docker_network: found
                .endpoints
                .iter()
                .any(|endpoint| endpoint.network != "none"),
            has_attachment,
            has_abandoned_guard,
            is_unguarded_sandbox: found.is_sandbox()
                && !matches!(container_guard::exists(&opened.ns).await, Ok(true)),
        })
    }

    /// Returns whether an endpoint is on a weave network, and its port is gone.
    async fn has_lost_interface(&self, endpoint: &NetworkEndpoint) -> Result<bool, NetError> {
        // An endpoint has no ID until Docker has created it.
        let (Some(id), Some(network_id)) = (&endpoint.id, &endpoint.network_id) else {
            return Ok(false);
        };
        if !self.host.networks.contains(network_id) {
            return Ok(false);
        }

        let port = match self.bridge_address(endpoint) {
            Some(address) => plugin_pair::port(&docker_veth::endpoint_id(address.addr.into())),
            None => plugin_pair::port(id.as_str()),
        };
        Ok(self.endpoints().netlink().find_link(&port).await?.is_none())
    }

    async fn report(&self, status: ContainerStatus) -> Result<(), Error> {
        let control = self.endpoints().control();
        let id = OwnerId::from(&self.id);

        match status {
            ContainerStatus::Running => control.tell(ContainerLife::Started(id)).await?,
            ContainerStatus::Stopped => control.tell(ContainerLife::Died(id)).await?,
            ContainerStatus::Removed => {
                control.tell(ContainerLife::Died(id.clone())).await?;
                control.tell(ContainerLife::Destroyed(id)).await?;
            }
        }

        Ok(())
    }

    /// Returns the container's key among the clients of WeaveDNS. It has a prefix, because the bare
    /// ID is already the key of one of the container's interfaces.
    fn client_key(&self) -> String {
        format!("docker:{}", self.id)
    }

    /// Returns the key of the DNS server in a sandbox that doesn't use the plugin.
    fn sandbox_key(&self) -> String {
        format!("sandbox:{}", self.id)
    }

    fn set_dns_client(&self, client: Option<containers::Container>) {
        let zone = self.endpoints().control().node.zone();
        zone.write().containers.set(&self.client_key(), client);
    }

    fn describe_dns_client(&self) -> Result<(), ContainerError> {
        let client = self.found()?.as_client(|endpoint| self.is_ours(endpoint));
        self.set_dns_client(Some(client));

        Ok(())
    }

    async fn end_run(&self) {
        problems::end_failure(&self.not_killed());
        self.set_dns_client(None);
        self.host.dns.leave(&self.sandbox_key()).await;
        self.host.dns.leave(&starting_key(&self.id)).await;
    }

    async fn serve_sandbox_dns(&self) -> Result<(), ContainerError> {
        let Some(record) = self.endpoints().lock(self.id.as_str()).await.record() else {
            return Ok(());
        };

        let key = self.sandbox_key();
        self.host
            .dns
            .leave_except(&key, Some(self.opened()?.ns.id()))
            .await;

        self.serve_dns(&key, &record.port).await
    }

    async fn serve_endpoint_dns(&self, endpoint: &EndpointId) -> Result<(), ContainerError> {
        // Removing an endpoint deletes its record before it stops its DNS server. Start a server
        // only while the record exists, so that none is leaked.
        let port = plugin_pair::port(endpoint.as_str());
        let slot = self.endpoints().lock(&port).await;
        if slot.record().is_none() {
            return Ok(());
        }

        self.serve_dns(endpoint.as_str(), &port).await?;
        self.host.dns.leave(&starting_key(&self.id)).await;

        Ok(())
    }

    async fn serve_dns(&self, key: &str, port: &str) -> Result<(), ContainerError> {
        let client = DnsClient::container(&self.client_key());
        let served = self
            .host
            .dns
            .serve(key, self.opened()?.ns.clone(), client)
            .await;

        // A container created with `weave dns-args` uses the DNS server on the host, so a failure
        // to serve DNS inside it is not a problem.
        let on_host = self.endpoints().control().dns_address();
        let servers = &self.found()?.dns;
        let asks_host = on_host.is_some_and(|server| servers.contains(&server.ip().to_string()));
        RESOLVER.record(port, if asks_host { Ok(()) } else { served });

        Ok(())
    }

    async fn configure(&self) -> Result<(), Error> {
        match finishing::complete(
            &self.host,
            &self.opened()?.ns,
            self.found()?,
            FinishingTrigger::Update,
        )
        .await
        {
            // Docker is removing an interface. An event will follow and trigger another update.
            Err(Error::Net(NetError::NotAttached)) => Ok(()),
            completed => completed,
        }
    }

    /// Adopts a veth that the container's start has left on Docker's bridge.
    async fn adopt(&self, id: &EndpointId) -> Result<(), StepError> {
        let endpoint = self.endpoint(id).ok_or(NetError::NotAttached)?;
        let address = self.bridge_address(endpoint).ok_or(NetError::NotAttached)?;
        let mac = endpoint.mac().ok_or(NetError::NotAttached)?;

        let opened = self.host.open_gateway(address).await;
        opened.map_err(|error| StepError::Engine(format!("{error:#}")))?;

        // Take the network's lock, so that a start that is still in progress can't mistake a later
        // veth for this one.
        let _turn = adoption::take_turn(self.endpoints(), address).await;
        let waiting =
            docker_veth::waiting_for(self.endpoints().netlink(), address, &self.opened()?.ns)
                .await?;

        if let Some(veth) = waiting {
            let container = self.found()?.for_port()?;
            adoption::adopt(self.endpoints(), veth, address, mac, container).await?;
        }

        Ok(())
    }

    async fn confine_on_gateway_bridge(&self) -> Result<(), StepError> {
        let confined = finishing::confine(&self.host, &self.id, &self.opened()?.ns);

        match confined.await {
            Err(error @ Error::Container(ContainerError::NoDocker { .. })) => Err(error.into()),
            confined => confined.map_err(StepError::GatewayBridge),
        }
    }

    async fn verify_files(
        &self,
        endpoint: &EndpointId,
        data_roots: BTreeSet<PathBuf>,
    ) -> Result<(), StepError> {
        let verified =
            internals::verify(data_roots, self.host.docker.as_ref(), self.found()?).await;
        let verified = verified.map_err(|error| error.to_string());

        internals::EARLY_RULES.record(&plugin_pair::port(endpoint.as_str()), verified.clone());
        verified.map_err(StepError::Engine)
    }

    async fn check_run(&self) -> Result<UpdateOutcome, StepError> {
        let id = self.id.as_str();
        let found = self.found.as_ref();

        if found.is_some_and(|found| matches!(found.open(id), Err(ContainerError::Died(_)))) {
            return Ok(UpdateOutcome::Stopped);
        }

        match lookup::container_state(self.host.engine()?, id).await {
            ContainerState::Running(pid) if found.is_none_or(|found| found.pid == Some(pid)) => {
                Ok(UpdateOutcome::Done)
            }
            ContainerState::Unknown => Err(StepError::Engine("Docker does not answer".to_owned())),
            _ => Ok(UpdateOutcome::Stopped),
        }
    }

    async fn kill(&self, prevents_restart: bool) {
        let id = self.id.as_str();
        let Some(pid) = self.found.as_ref().and_then(|found| found.pid) else {
            return;
        };

        let killed = if prevents_restart {
            match self.host.engine() {
                Ok(docker) => lookup::kill(docker, &self.id).await,
                Err(error) => Err(lookup::no_engine(error)),
            }
        } else {
            // `kill_if` opens the process before the check, so it never kills another process that
            // reuses the PID.
            let killed = kill::kill_if(pid, || async {
                namespaces::belongs_to(pid, id).map_err(std::io::Error::other)
            })
            .await;
            killed.map_err(|error| {
                NetError::kernel("kill the container's first process", error).into()
            })
        };

        problems::record_failure(&self.not_killed(), killed);
    }

    /// Returns the subject of a failure to kill the container. The tracker tries again.
    fn not_killed(&self) -> String {
        format!(
            "container {:.12} must not run, but cannot be killed",
            self.id
        )
    }

    /// Returns the addresses for which the container's command waits, if it was created through the
    /// API proxy.
    fn requested_addresses(&self) -> Option<WeaveCidr> {
        let found = self
            .found
            .as_ref()
            .filter(|found| found.waits_for_weave())?;

        found
            .requested_addresses(self.host.proxy.default_ipalloc)
            .ok()
    }

    /// Attaches a container that asks for addresses, or that was attached before.
    async fn attach(&self) -> Result<(), StepError> {
        let found = self.found()?;
        if found.waits_for_weave()
            && let Err(reason) = found.requested_addresses(self.host.proxy.default_ipalloc)
        {
            tracing::info!(%reason, "not attaching container");
        }

        let requested = self.requested_addresses();
        let slot = self.endpoints().lock(found.id.as_str()).await;
        let has_port = slot.port().await?.is_some();

        // Reuse the record of a `weave attach`, which applies to every run of the container. Don't
        // reuse the proxy's record, because its options are read again for each run.
        let earlier = slot.record().filter(|earlier| {
            earlier.runtime == Runtime::Docker || (has_port && requested.is_none())
        });
        if requested.is_none() && earlier.is_none() {
            return Ok(());
        }

        let record = self.attachment_record(earlier, requested.is_some()).await?;
        let words = requested
            .as_ref()
            .map_or(Ok(Vec::new()), WeaveCidr::requests)?;
        if found.inherits_addresses() {
            self.check_addresses_of_image(&words).await?;
        }

        let request = InterfaceRequest {
            wanted: words.iter().map(|(_, wanted)| wanted.clone()).collect(),
            is_from_image: found.inherits_addresses(),
            // Wait without a time limit, because scripts written for Weave Net start containers
            // before the other hosts are up.
            timeout: None,
            ..record.into()
        };

        match slot.attach(request).await {
            Ok(attached) => {
                attached.log();
                Ok(())
            }
            Err(Error::Address { position, source }) => Err(blame_word(
                words.get(position).map(|(word, _)| *word),
                *source,
            )),
            Err(error) => Err(error.into()),
        }
    }

    async fn attachment_record(
        &self,
        earlier: Option<Record>,
        is_proxied: bool,
    ) -> Result<Record, Error> {
        let found = self.found()?;
        let mut record = found.record(self.opened()?).await?;

        match earlier {
            Some(earlier) => record.options = earlier.options,
            None => record.runtime = Runtime::Proxy,
        }

        if record.options.bandwidth.is_none() {
            record.container.limits = found.bandwidth()?;
        }
        record.container.sources = found.sources()?;

        if is_proxied {
            let proxy = &self.host.proxy;
            record.options.multicast_route |= proxy.multicast_route;
            record.options.rewrite_hosts |= proxy.rewrite_hosts;
            record.options.dns |= proxy.dns && found.wants_dns();
        }

        Ok(record)
    }

    /// Checks that an image doesn't take an address that is in use.
    async fn check_addresses_of_image(
        &self,
        words: &[(&str, WantedAddress)],
    ) -> Result<(), StepError> {
        for (word, wanted) in words {
            if let WantedAddress::Exact(address) = wanted {
                let checked = self
                    .endpoints()
                    .check_unused(self.id.as_str(), address.ip())
                    .await;
                checked.map_err(|error| blame_word(Some(word), error))?;
            }
        }

        Ok(())
    }

    /// Adds the container's details to the record of a plugin interface. Docker doesn't tell the
    /// plugin which container an endpoint is for.
    async fn describe_endpoint(&self, id: &EndpointId) -> Result<(), Error> {
        let found = self.found()?;
        let port = plugin_pair::port(id.as_str());

        let slot = self.endpoints().lock(&port).await;
        let Some(endpoint) = self.endpoint(id).filter(|_| slot.record().is_some()) else {
            return Ok(());
        };

        let mut record = found.record(self.opened()?).await?;
        record.runtime = Runtime::Plugin;
        record.options.dns = true;
        record.container.has_fixed_address = endpoint.has_fixed_address();
        record
            .container
            .dns_names
            .extend(self.dns_names(found, endpoint));

        // The container is already running, so an invalid label can't prevent its start. Report it
        // instead.
        let limited = found
            .bandwidth()
            .map(|limits| record.container.limits = limits);
        BANDWIDTH_LIMIT.record(&port, limited);
        let allowed = found
            .sources()
            .map(|sources| record.container.sources = sources);
        ALLOWED_SOURCES.record(&port, allowed);

        match slot.attach(record.into()).await {
            Ok(attached) => drop(attached.log()),
            // Docker has taken the interface back, and is about to remove it.
            Err(Error::Net(NetError::NotAttached) | Error::Control(RequestError::Stopping)) => {
                return Ok(());
            }
            Err(error) => return Err(error),
        }

        let zone = self.endpoints().control().node.zone();
        zone.write().containers.mark_described(&port);

        Ok(())
    }

    /// Returns the names that WeaveDNS gets for an endpoint.
    fn dns_names(&self, found: &DockerContainer, endpoint: &NetworkEndpoint) -> Vec<String> {
        let Some(domain) = &self.endpoints().settings().domain else {
            return Vec::new();
        };
        let mut all: Vec<String> = names(found, endpoint, domain).into_iter().collect();

        // On a named network, register the host name even if it has a domain. The default network
        // only does that for names in the local domain.
        if let Some(hostname) = &found.hostname
            && self.is_on_named_network(endpoint)
        {
            all.push(qualify(hostname, domain));
        }

        all
    }

    fn is_on_named_network(&self, endpoint: &NetworkEndpoint) -> bool {
        let networks = self.endpoints().control().node.networks();

        endpoint
            .address
            .is_some_and(|address| networks.at(address.into()).is_some())
    }
}

/// Attributes an error to the word of `WEAVE_CIDR` that has caused it.
fn blame_word(word: Option<&str>, error: Error) -> StepError {
    match word {
        Some(word) if !error.is_stopping() && !error.is_cancelled() => {
            StepError::Address(WeaveCidrError {
                word: word.to_owned(),
                reason: error.to_string(),
            })
        }
        _ => error.into(),
    }
}

/// Returns the names of a container on one network in the local domain: its name, its host name and
/// its aliases.
fn names(
    container: &DockerContainer,
    endpoint: &NetworkEndpoint,
    domain: &str,
) -> BTreeSet<String> {
    let hostname = container
        .hostname
        .as_ref()
        .filter(|_| container.fqdn().is_none());
    let aliases = endpoint.aliases.iter().flatten();

    // Skip the short ID, which Docker uses as the default host name and adds as an alias by itself.
    let short_id = container.id.as_str().get(..12);

    aliases
        .chain(hostname)
        .chain([&container.name])
        .filter(|name| !name.is_empty() && Some(name.as_str()) != short_id)
        .map(|name| qualify(name, domain))
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Docker 26 no longer lists the host name among the aliases.
    #[test]
    fn names_come_from_name_hostname_and_aliases() {
        let id = "db23456789abcdef".repeat(4);
        let container = crate::inspect::tests::container(json!({
            "Id": id, "Name": "/web", "Config": {"Hostname": "front", "Domainname": ""},
            "NetworkSettings": {"Networks": {"gone": null, "weave": {
                "Aliases": ["db", "a.sub.Weave.local", "db.example.com", &id[..12]], "EndpointID": "e"}}}}));

        let expected = [
            "a.sub.Weave.local",
            "db.example.com.weave.local.",
            "db.weave.local.",
            "front.weave.local.",
            "web.weave.local.",
        ];

        assert_eq!(
            names(&container, &container.endpoints[0], "weave.local.")
                .into_iter()
                .collect::<Vec<_>>(),
            expected
        );
    }
}
