//! The containers of a Compose project on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use procfs::Current as _;
use procfs::net::{TcpNetEntry, TcpState};
use procfs::process::Process;
use weave_docker::placement::{ONE_OFF_LABEL, REVISION_LABEL, SERVICE_LABEL, UNLISTED_SUFFIX};
use weave_docker_client::containers::{
    self as api, ContainerDetails, ContainerStatus, ContainerSummary, HealthCheck, HealthStatus,
    Mount, MountKind, Selection,
};
use weave_release::container::{Container, ContainerState, WritableMount};
use weave_release::model::port_range;

use super::{label_of, unanswered, url, with_label};
use crate::Failure;

/// Number of containers that are inspected at the same time.
const PARALLEL_REQUESTS: usize = 8;
/// Label with the number of a container among its service's replicas.
const NUMBER_LABEL: &str = "com.docker.compose.container-number";
/// Number of hexadecimal digits in a name that Docker makes up for a volume.
const ANONYMOUS_NAME_LENGTH: usize = 64;
/// Start of the range from which the kernel chooses ports by default.
const FIRST_EPHEMERAL_PORT: u16 = 32768;
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Container of a Compose service.
#[derive(Clone, Debug)]
pub(crate) struct ServiceContainer {
    /// The planner's view of the container, so far without its addresses and the ports on which it listens.
    pub facts: Container,
    pub labels: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    /// What the latest health check has printed.
    pub check_output: String,
    /// Program and arguments of the health check.
    pub check_command: Vec<String>,
    /// Time between its stop signal and its being killed.
    pub grace_period: Duration,
    pid: u32,
}

impl ServiceContainer {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    /// Returns the facts with the ports, which only count for a container without a health check. They
    /// stay empty if `/proc` hides the container from this user.
    pub fn with_ports(&self) -> Container {
        let mut facts = self.facts.clone();

        if facts.state == ContainerState::Running
            && let Some(sockets) = self.sockets()
        {
            let addresses = sockets
                .into_iter()
                .filter(|socket| socket.state == TcpState::Listen)
                .map(|socket| socket.local_address);
            let public = addresses.filter(|address| {
                !address.ip().to_canonical().is_loopback() && address.port() < FIRST_EPHEMERAL_PORT
            });
            facts.listening = public.map(|address| address.port()).collect();
        }
        facts
    }

    /// Returns whether the container has accepted a connection that stopping it would cut, or `/proc`
    /// doesn't tell.
    pub fn may_have_clients(&self) -> bool {
        let Some(sockets) = self.sockets() else {
            return self.facts.state.is_running();
        };

        let (listeners, connections): (Vec<_>, Vec<_>) =
            (sockets.iter()).partition(|socket| socket.state == TcpState::Listen);
        connections.into_iter().any(|socket| {
            let (local, remote) = (socket.local_address, socket.remote_address.ip());

            // The last two states only remember a connection whose data has all arrived.
            listeners
                .iter()
                .any(|own| own.local_address.port() == local.port())
                && !remote.to_canonical().is_loopback()
                && remote != local.ip()
                && !matches!(socket.state, TcpState::FinWait2 | TcpState::TimeWait)
        })
    }

    fn sockets(&self) -> Option<Vec<TcpNetEntry>> {
        let process = Process::new(self.pid.cast_signed()).ok()?;

        // The second file is missing if the kernel has no IPv6.
        let mut sockets = process.tcp().ok()?;
        sockets.extend(process.tcp6().into_iter().flatten());
        Some(sockets)
    }

    fn of(details: ContainerDetails) -> Self {
        let (state, labels) = (&details.state, &details.config.labels);
        let endpoints = details.network_settings.endpoints.iter();
        let bindings = details
            .host_config
            .port_bindings
            .values()
            .flatten()
            .flatten();
        let last_check = state.health.as_ref().and_then(|health| health.log.last());

        let facts = Container {
            id: details.id.to_string(),
            name: details.name().to_owned(),
            service: labels.get(SERVICE_LABEL).cloned().unwrap_or_default(),
            number: labels
                .get(NUMBER_LABEL)
                .and_then(|number| number.parse().ok())
                .unwrap_or(1),
            revision: labels.get(REVISION_LABEL).cloned(),
            image_id: details.image_id.clone(),
            image_name: details.config.image.clone(),
            state: state_of(state),
            uptime: uptime(state),
            restarts: details.restart_count,
            check_period: details.config.healthcheck.as_ref().and_then(check_period),
            listening: BTreeSet::new(),
            is_unlisted: details.name().ends_with(UNLISTED_SUFFIX),
            has_lost_files: false,
            networks: endpoints.map(|endpoint| endpoint.network.clone()).collect(),
            addresses: BTreeSet::new(),
            host_ports: bindings
                .filter_map(|binding| port_range(&binding.host_port))
                .collect(),
            override_files: Vec::new(),
            mounts: details.mounts.iter().filter_map(writable).collect(),
        };

        Self {
            facts,
            check_output: last_check.map_or_else(String::new, |check| check.output.clone()),
            check_command: check_command(&details.config),
            grace_period: (details.config.stop_timeout).map_or(DEFAULT_GRACE_PERIOD, |seconds| {
                Duration::from_secs(seconds.try_into().unwrap_or(u64::MAX))
            }),
            pid: state.pid,
            labels: details.config.labels,
            mounts: details.mounts,
        }
    }
}

fn state_of(state: &api::ContainerState) -> ContainerState {
    let health = state.health.as_ref().map(|health| health.status);

    match (state.status, health) {
        (ContainerStatus::Running, Some(HealthStatus::Starting)) => ContainerState::Starting,
        (ContainerStatus::Running, Some(HealthStatus::Healthy)) => ContainerState::Healthy,
        (ContainerStatus::Running, Some(HealthStatus::Unhealthy)) => ContainerState::Unhealthy,
        (ContainerStatus::Running, _) => ContainerState::Running,
        (ContainerStatus::Restarting, _) => ContainerState::Restarting,
        (ContainerStatus::Exited | ContainerStatus::Dead, _) => {
            ContainerState::Exited(state.exit_code)
        }
        (ContainerStatus::Paused, _) => ContainerState::Paused,
        (ContainerStatus::Other, _) => ContainerState::Created,
    }
}

/// Returns the age of a container's process, which no change of the clock affects. If `/proc` hides
/// the process, Docker's record has to do.
fn uptime(state: &api::ContainerState) -> Duration {
    let by_kernel = || {
        let ticks = Process::new(state.pid.cast_signed())
            .ok()?
            .stat()
            .ok()?
            .starttime;
        let started = Duration::from_millis(ticks * 1000 / procfs::ticks_per_second());
        procfs::Uptime::current()
            .ok()?
            .uptime_duration()
            .checked_sub(started)
    };
    let by_docker = || {
        Some(
            Timestamp::now()
                .duration_since(state.started_at.parse().ok()?)
                .unsigned_abs(),
        )
    };

    if state.running && !state.restarting {
        by_kernel().or_else(by_docker).unwrap_or_default()
    } else {
        Duration::ZERO
    }
}

fn writable(mount: &Mount) -> Option<WritableMount> {
    let is_anonymous = |name: &str| {
        name.len() == ANONYMOUS_NAME_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit())
    };

    match &mount.volume {
        _ if !mount.is_writable => None,
        Some(name) if is_anonymous(name) => Some(WritableMount::Anonymous {
            name: name.clone(),
            target: mount.destination.clone(),
        }),
        Some(name) => Some(WritableMount::Volume(name.clone())),
        None => (mount.kind == MountKind::Bind).then(|| WritableMount::Path(mount.source.clone())),
    }
}

fn check_command<L>(config: &api::ContainerConfig<L>) -> Vec<String> {
    let test = config
        .healthcheck
        .as_ref()
        .map(|check| check.test.as_slice());

    match test {
        Some([kind, command @ ..]) if kind == "CMD" => command.to_vec(),
        Some([_, script @ ..]) if config.shell.is_empty() => {
            [&["/bin/sh".to_owned(), "-c".to_owned()], script].concat()
        }
        Some([_, script @ ..]) => [&config.shell, script].concat(),
        _ => Vec::new(),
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

/// Returns the containers of those services of a project that `is_wanted` accepts.
async fn list(
    project: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<ContainerSummary>, Failure> {
    let label = label_of(project);
    let listed = api::list(&url(), Selection::Matching(with_label(&label))).await;
    let mut listed: Vec<ContainerSummary> = listed.map_err(unanswered)?;

    // The project label is not enough, because any container inherits it from an image that Compose
    // has built. Only containers that Compose created also have the one-off label.
    listed.retain(|summary| {
        let label = |key| summary.labels.get(key).map(String::as_str);
        label(ONE_OFF_LABEL) == Some("False") && label(SERVICE_LABEL).is_some_and(&is_wanted)
    });
    Ok(listed)
}

pub(crate) async fn container_ids(
    project: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<BTreeSet<String>, Failure> {
    Ok(list(project, is_wanted)
        .await?
        .iter()
        .map(|summary| summary.id.to_string())
        .collect())
}

/// Like [`containers`], for the services that `is_wanted` accepts.
pub(crate) async fn containers_of(
    project: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<ServiceContainer>, Failure> {
    let engine = url();
    let listed = list(project, is_wanted).await?;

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
