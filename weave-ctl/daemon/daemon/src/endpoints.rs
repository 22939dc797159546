//! Starts the management of container interfaces (`weave-endpoints`), and the adapters for the
//! container runtimes.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio::task::JoinSet;
use weave_cni::execute::Cni;
use weave_docker::service::{PreparedDockerServices, RunningDockerServices};
use weave_endpoints::control::ControlPlane;
use weave_endpoints::{EndpointSettings, Endpoints};

use crate::options::LaunchOptions;

/// Interfaces of containers, and the adapters of their runtimes.
pub(crate) struct ContainerAdapters {
    pub(crate) endpoints: Endpoints,
    pub(crate) cni: Cni,
    docker: PreparedDockerServices,
    dns: Option<weave_dns_server::server::DnsServerHandle>,
}

/// Returns the launch options that concern Docker.
pub(crate) fn docker_settings(options: &LaunchOptions) -> weave_docker::service::DockerSettings {
    weave_docker::service::DockerSettings {
        api: options.docker_api.clone(),
        plugin: options.plugin.clone(),
        proxy: options.proxy.clone(),
        bridge: options.config.docker_bridge.clone(),
        managed: options.managed,
        standby: options.standby,
        paths: options.paths.clone(),
    }
}

impl ContainerAdapters {
    /// Starts with the records that an earlier daemon has `saved`. Requests wait for
    /// [`Self::start`].
    pub(crate) fn new(
        options: &LaunchOptions,
        control: ControlPlane,
        saved: BTreeMap<String, Value>,
        docker: PreparedDockerServices,
    ) -> Self {
        let settings = EndpointSettings {
            bridge: options.config.weave_bridge.clone(),
            default_subnet: options.ipam.as_ref().map(|ipam| ipam.default_subnet),
            ipv6: options.ipv6(),
            domain: options.dns.as_ref().map(|dns| dns.domain.clone()),
            is_dns_address_chosen: options.dns.as_ref().is_some_and(|dns| dns.listen.is_some()),
            is_kubernetes: options.policy.kubernetes,
            allows_ip_annotation: options.config.ip_annotation,
            follows_docker: options.docker_api.is_some(),
        };

        let dns = control.dns.clone();
        let endpoints = Endpoints::new(settings, control, saved);
        let cni = Cni::new(endpoints.clone(), options.paths.saved_requests());
        Self {
            endpoints,
            cni,
            docker,
            dns,
        }
    }

    /// Starts all tasks. Call this once the loop answers requests. The tasks in the returned set
    /// end when it is dropped.
    pub(crate) async fn start(self) -> anyhow::Result<(RunningDockerServices, JoinSet<()>)> {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.endpoints.clone().run());
        tasks.spawn(self.cni.clone().collect_gateways());
        tasks.spawn(self.cni.detach_pending());
        Ok((self.docker.start(self.endpoints, self.dns).await?, tasks))
    }
}
