//! The first step of an update: finds out what Docker and the kernel know of a container.

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_container_net::container::Container;
use weave_container_net::{ContainerError, container_guard, docker_veth, plugin_pair};
use weave_containers::{
    ContainerNetwork, EndpointId, ImageConfig, RunningContainer, SavedContainer, StopSettings,
    UpdateOutcome,
};
use weave_endpoints::Record;
use weave_netlink::NetError;
use weave_process::problems;

use super::{StepError, UpdateJob};
use crate::inspect::{DockerContainer, NetworkEndpoint};
use crate::lifecycle::read_running;
use crate::{image, internals, lookup};

impl UpdateJob {
    pub(super) async fn inspect(
        &mut self,
        saved: Option<SavedContainer>,
        image: Option<ImageConfig>,
    ) -> Result<UpdateOutcome, StepError> {
        let found = self.find(saved, image).await?;
        let lacks_image = found.as_ref().is_some_and(|found| self.lacks_image(found));
        self.report_unknown_image(found.as_ref().filter(|_| lacks_image));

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
            lacks_image,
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

    /// Returns whether the labels of a running container on a weave network can't count, because
    /// its image is unknown.
    fn lacks_image(&self, found: &DockerContainer) -> bool {
        let mut endpoints = found.endpoints.iter();

        found.running
            && found.may_inherit()
            && found.image.is_none()
            && endpoints.any(|endpoint| self.host.is_weave_network(endpoint))
    }

    /// Tells `doctor` that the container's image is unknown, or with `None` that this has ended.
    pub(super) fn report_unknown_image(&self, found: Option<&DockerContainer>) {
        let notice = found.map(|found| weave_api_types::Notice::ImageUnknown(found.name.clone()));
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
}
