//! The containers of a Compose project on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use weave_docker::placement::{ONE_OFF_LABEL, SERVICE_LABEL, UNLISTED_SUFFIX};
use weave_docker_client::containers::{
    self as api, ContainerDetails, ContainerStatus, ContainerSummary, HealthCheck, HealthStatus,
    Mount, Selection,
};

use super::{label_of, unanswered, url, with_label};
use crate::Failure;

/// Number of containers that are inspected at the same time.
const PARALLEL_REQUESTS: usize = 8;

/// Container of a Compose service.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServiceContainer {
    pub id: String,
    pub name: String,
    pub service: String,
    /// ID of the image.
    pub image: String,
    pub labels: BTreeMap<String, String>,
    pub state: ContainerState,
    /// Time since the latest start.
    pub uptime: Duration,
    /// Number of times that Docker has restarted the container under its restart policy.
    pub restarts: u64,
    /// Time between two health checks; `None` without a check.
    pub check_period: Option<Duration>,
    /// What the latest health check has printed.
    pub check_output: String,
    pub networks: BTreeSet<String>,
    /// IPv4 addresses.
    pub addresses: BTreeSet<String>,
    /// Ports of the host that it asks for, as Docker spells them: `80` or `80-89`.
    pub host_ports: BTreeSet<String>,
    pub mounts: Vec<Mount>,
}

/// State of a container, in the detail that a deployment needs to wait for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ContainerState {
    /// Created or paused.
    #[default]
    Idle,
    /// Running, without a health check.
    Running,
    /// Running, with a health check that has not passed yet.
    Starting,
    Healthy,
    Unhealthy,
    /// Ended, and about to be started again by its restart policy.
    Restarting,
    /// Ended with this status.
    Exited(i64),
}

impl ContainerState {
    fn of(state: &api::ContainerState) -> Self {
        let health = state.health.as_ref().map(|health| health.status);

        match (state.status, health) {
            (ContainerStatus::Running, Some(HealthStatus::Starting)) => Self::Starting,
            (ContainerStatus::Running, Some(HealthStatus::Healthy)) => Self::Healthy,
            (ContainerStatus::Running, Some(HealthStatus::Unhealthy)) => Self::Unhealthy,
            (ContainerStatus::Running, _) => Self::Running,
            (ContainerStatus::Restarting, _) => Self::Restarting,
            (ContainerStatus::Exited | ContainerStatus::Dead, _) => Self::Exited(state.exit_code),
            (ContainerStatus::Paused | ContainerStatus::Other, _) => Self::Idle,
        }
    }

    pub fn is_running(self) -> bool {
        matches!(
            self,
            Self::Running | Self::Starting | Self::Healthy | Self::Unhealthy
        )
    }

    /// Returns whether the container runs, and no health check speaks against it.
    pub fn is_serving(self) -> bool {
        matches!(self, Self::Running | Self::Healthy)
    }
}

impl ServiceContainer {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    /// Returns whether WeaveDNS leaves the container out of its service.
    pub fn is_unlisted(&self) -> bool {
        self.name.ends_with(UNLISTED_SUFFIX)
    }

    fn of(details: ContainerDetails) -> Self {
        let state = &details.state;
        let started = state.started_at.parse::<Timestamp>();
        let uptime = started.map_or(Duration::ZERO, |started| {
            let uptime = Timestamp::now().duration_since(started);
            uptime.try_into().unwrap_or(Duration::ZERO)
        });

        let endpoints = details.network_settings.endpoints.iter();
        let bindings = details
            .host_config
            .port_bindings
            .values()
            .flatten()
            .flatten();
        let last_check = state.health.as_ref().and_then(|health| health.log.last());

        Self {
            id: details.id.to_string(),
            name: details.name().to_owned(),
            service: details
                .config
                .labels
                .get(SERVICE_LABEL)
                .cloned()
                .unwrap_or_default(),
            state: ContainerState::of(state),
            uptime,
            restarts: details.restart_count,
            check_period: details.config.healthcheck.as_ref().and_then(check_period),
            check_output: last_check.map_or_else(String::new, |check| check.output.clone()),
            networks: endpoints
                .clone()
                .map(|endpoint| endpoint.network.clone())
                .collect(),
            addresses: endpoints
                .filter_map(|endpoint| Some(endpoint.address?.to_string()))
                .collect(),
            host_ports: bindings.map(|binding| binding.host_port.clone()).collect(),
            image: details.image_id,
            labels: details.config.labels,
            mounts: details.mounts,
        }
    }
}

fn check_period(check: &HealthCheck) -> Option<Duration> {
    const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);

    check.test.first().filter(|kind| *kind != "NONE")?;

    Some(match check.interval {
        1.. => Duration::from_nanos(check.interval.unsigned_abs()),
        _ => DEFAULT_INTERVAL,
    })
}

/// Returns the containers of a project, except the one-off containers of `docker compose run`.
pub(crate) async fn containers(project: &str) -> Result<Vec<ServiceContainer>, Failure> {
    containers_of(project, |_| true).await
}

/// Like [`containers`], for the services that `is_wanted` accepts.
pub(crate) async fn containers_of(
    project: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<ServiceContainer>, Failure> {
    let engine = url();
    let label = label_of(project);
    let listed = api::list(&engine, Selection::Matching(with_label(&label))).await;
    let mut listed: Vec<ContainerSummary> = listed.map_err(unanswered)?;

    // The project label is not enough, because any container inherits it from an image that Compose
    // has built. Only containers that Compose created also have the one-off label.
    listed.retain(|summary| {
        let label = |key| summary.labels.get(key).map(String::as_str);
        label(ONE_OFF_LABEL) == Some("False") && label(SERVICE_LABEL).is_some_and(&is_wanted)
    });

    let inspected: Vec<Option<ContainerDetails>> = stream::iter(listed)
        .map(async |summary| api::find(&engine, summary.id.as_str()).await)
        .buffered(PARALLEL_REQUESTS)
        .try_collect()
        .await
        .map_err(unanswered)?;

    Ok(inspected
        .into_iter()
        .flatten()
        .map(ServiceContainer::of)
        .collect())
}
