//! Executes each [`UpdateStep`]. The tracker chooses the steps and their order.
//!
//! An update inspects one container and brings its attachment, DNS server and filters in line with
//! what Docker reports. An `UpdateJob` carries the result of the inspection to the later steps.

mod attach;
mod inspect;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use weave_container_net::container::Container;
use weave_container_net::container_guard::ContainerGuard;
use weave_container_net::{ContainerError, docker_veth, namespaces, plugin_pair};
use weave_containers::{
    ContainerId, ContainerStatus, EndpointId, FailureKind, UpdateFailure, UpdateOutcome, UpdateStep,
};
use weave_endpoints::{Endpoints, Error};
use weave_names::containers::{self, DnsClient};
use weave_netlink::NetError;
use weave_node::ContainerLife;
use weave_process::{kill, problems, stderr};
use weave_types::address::Cidr;
use weave_types::owner::OwnerId;

use super::DockerHost;
use super::adoption::{self, starting_key};
use super::finishing::{self, FinishingTrigger};
use crate::container_dns::RESOLVER;
use crate::inspect::{DockerContainer, NetworkEndpoint};
use crate::lookup::{self, ContainerState};
use crate::network_records::DockerNetworkRecord;
use crate::weave_cidr::WeaveCidrError;
use crate::{NoEngine, internals};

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
            UpdateStep::Forget => self.forget().await,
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
        let found = self.found()?;
        let mut client = found.as_client(|endpoint| self.is_ours(endpoint));

        let names = match found.placement() {
            Ok(placement) => placement.map(|placement| placement.names),
            // Without its names, another project could answer for one of them.
            Err(_) => {
                let zone = self.endpoints().control().node.zone();
                let zone = zone.read();
                let earlier = zone
                    .containers
                    .find(DnsClient::container(&self.client_key()));
                earlier.map(|earlier| earlier.project_names.clone())
            }
        };
        client.project_names = names.unwrap_or_default();

        self.set_dns_client(Some(client));
        Ok(())
    }

    async fn forget(&self) {
        self.host.descriptions.lock().forget(self.id.as_str());
        self.endpoints().lock(self.id.as_str()).await.forget().await;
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
}
