//! The containers of a Compose project on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use weave_docker::placement::{ONE_OFF_LABEL, SERVICE_LABEL, UNLISTED_SUFFIX};

use super::{filter, find, get, text};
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
    pub mounts: Vec<ContainerMount>,
}

/// Volume or path of the host in a container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerMount {
    /// `None` unless this is a volume.
    #[serde(rename = "Name")]
    pub volume: Option<String>,
    pub driver: String,
    pub source: PathBuf,
    pub destination: String,
    #[serde(rename = "RW")]
    pub is_writable: bool,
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
    /// Reads the field `State` of an inspection.
    fn of(state: &Value) -> Self {
        match (state["Status"].as_str(), state["Health"]["Status"].as_str()) {
            (Some("running"), Some("starting")) => Self::Starting,
            (Some("running"), Some("healthy")) => Self::Healthy,
            (Some("running"), Some("unhealthy")) => Self::Unhealthy,
            (Some("running"), _) => Self::Running,
            (Some("restarting"), _) => Self::Restarting,
            (Some("exited" | "dead"), _) => Self::Exited(state["ExitCode"].as_i64().unwrap_or(-1)),
            _ => Self::Idle,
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

    fn of(details: &Value) -> Result<Self, Failure> {
        let state = &details["State"];
        let started = text(&state["StartedAt"]).parse::<Timestamp>();
        let uptime = started.map(|started| Timestamp::now().duration_since(started));

        let endpoints = details["NetworkSettings"]["Networks"].as_object();
        let endpoints = endpoints.into_iter().flatten();

        let bindings = details["HostConfig"]["PortBindings"].as_object();
        let bindings = bindings.into_iter().flatten();
        let bindings = bindings.filter_map(|(_, list)| list.as_array()).flatten();

        let checks = state["Health"]["Log"].as_array();
        let last_check = checks.and_then(|checks| checks.last());

        Ok(Self {
            id: text(&details["Id"]),
            name: text(&details["Name"]).trim_start_matches('/').to_owned(),
            service: text(&details["Config"]["Labels"][SERVICE_LABEL]),
            image: text(&details["Image"]),
            labels: Deserialize::deserialize(&details["Config"]["Labels"])
                .map_err(Failure::error)?,
            state: ContainerState::of(state),
            uptime: uptime.map_or(Duration::ZERO, |time| time.try_into().unwrap_or_default()),
            restarts: details["RestartCount"].as_u64().unwrap_or_default(),
            check_period: check_period(&details["Config"]["Healthcheck"]),
            check_output: last_check.map_or_else(String::new, |check| text(&check["Output"])),
            networks: endpoints.clone().map(|(name, _)| name.clone()).collect(),
            addresses: endpoints
                .map(|(_, endpoint)| text(&endpoint["IPAddress"]))
                .filter(|address| !address.is_empty())
                .collect(),
            host_ports: bindings.map(|binding| text(&binding["HostPort"])).collect(),
            mounts: Option::deserialize(&details["Mounts"])
                .map_err(Failure::error)?
                .unwrap_or_default(),
        })
    }
}

fn check_period(check: &Value) -> Option<Duration> {
    const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);

    check["Test"][0].as_str().filter(|kind| *kind != "NONE")?;
    let interval = check["Interval"].as_u64().filter(|time| *time > 0);

    Some(interval.map_or(DEFAULT_INTERVAL, Duration::from_nanos))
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
    let listed: Vec<Value> = get(&format!("/containers/json?all=true&{}", filter(project))).await?;

    // The project label is not enough, because any container inherits it from an image that Compose
    // has built. Only containers that Compose created also have the one-off label.
    let paths = listed
        .iter()
        .filter(|summary| summary["Labels"][ONE_OFF_LABEL] == "False")
        .filter(|summary| is_wanted(&text(&summary["Labels"][SERVICE_LABEL])))
        .map(|summary| format!("/containers/{}/json", text(&summary["Id"])));

    let inspected: Vec<Option<Value>> = stream::iter(paths)
        .map(async |path| find(&path).await)
        .buffered(PARALLEL_REQUESTS)
        .try_collect()
        .await?;

    inspected
        .iter()
        .flatten()
        .map(ServiceContainer::of)
        .collect()
}
