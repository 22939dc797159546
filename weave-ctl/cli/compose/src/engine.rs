//! Asks this host's Docker engine about networks, volumes and containers.
//!
//! The functions here call Docker's HTTP API and reduce its JSON to the few fields that weave
//! needs: `DockerNetwork` for a network, and `ServiceContainer` for a container of a Compose
//! service.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;

use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::process::Command;
use weave_docker::DockerError;
use weave_docker::http::percent_encode;
use weave_docker::placement::{ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL};
use weave_docker::plugin::listing::is_automatic;

use crate::networks::{DockerNetwork, OWNER_LABEL, SETTINGS_LABEL};
use crate::{Failure, Outcome, program};

/// Container of a Compose service.
#[derive(Clone, Debug)]
pub(crate) struct ServiceContainer {
    pub id: String,
    pub name: String,
    pub service: String,
    pub state: ContainerState,
    /// Time since the latest start, in seconds.
    pub uptime: f64,
    /// Number of times that Docker has restarted the container under its restart policy.
    pub restarts: u64,
    /// IPv4 addresses.
    pub addresses: Vec<String>,
}

/// State of a container, in the detail that a deployment needs to wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ContainerState {
    /// Created or paused.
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
}

fn unanswered(error: &DockerError) -> Failure {
    failure!(
        "Cannot ask Docker: {error}\nDocker must run, and you must be root or in the group docker."
    )
}

async fn get<T: DeserializeOwned>(path: &str) -> Result<T, Failure> {
    weave_docker::get_from_default_host(path)
        .await
        .map_err(|error| unanswered(&error))
}

/// Returns false if Docker is stopped or uninstalled. An engine that hangs or refuses this user
/// counts as listening.
pub(crate) fn is_listening() -> bool {
    let host =
        std::env::var("DOCKER_HOST").unwrap_or_else(|_| "unix:///var/run/docker.sock".to_owned());
    let Some(path) = host.strip_prefix("unix://") else {
        return true;
    };

    !UnixStream::connect(path).is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::ConnectionRefused
        )
    })
}

/// Fails if the user's `docker` command talks to a different engine than the one that weave serves.
/// This can happen with Docker contexts.
pub(crate) async fn check_is_served() -> Outcome {
    let mut command = Command::new("docker");
    command.args(["info", "--format", "{{.ID}} {{.SecurityOptions}}"]);

    // Compose can be installed without the `docker` command, so a failure to run it is ignored.
    let described = program::output(command)
        .await
        .map(|output| output.text)
        .unwrap_or_default();
    let (id, security) = described.split_once(' ').unwrap_or_default();

    if security.contains("name=rootless") {
        bail!(
            "weave doesn't work with rootless Docker, whose containers have no access to the host's network devices.\n\
             Use the system's Docker instead: unset DOCKER_HOST, and run 'docker context use default'."
        );
    }

    let info: Value = get("/info").await?;
    if !id.is_empty() && info["ID"] != id {
        bail!(
            "Your 'docker' command uses another engine than this host's, such as Docker Desktop. Run 'docker context use default'."
        );
    }

    Ok(())
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns the query string that selects what belongs to a project.
fn filter(project: &str) -> String {
    let filters = json!({"label": [format!("{PROJECT_LABEL}={project}")]});

    format!("filters={}", percent_encode(&filters.to_string(), b""))
}

/// Returns the engine's networks by their names. `allocators` are the names of weave's IPAM
/// drivers.
pub(crate) async fn networks(
    allocators: &[&String],
) -> Result<BTreeMap<String, DockerNetwork>, Failure> {
    let listed: Vec<Value> = get("/networks").await?;
    let containers: Vec<Value> = get("/containers/json?all=true").await?;
    let info: Value = get("/info").await?;

    let endpoints = containers
        .iter()
        .filter_map(|container| container["NetworkSettings"]["Networks"].as_object());
    let used: BTreeSet<&String> = endpoints.flat_map(|by_name| by_name.keys()).collect();

    let mut networks = BTreeMap::new();
    for network in &listed {
        let name = text(&network["Name"]);
        let mut configs = network["IPAM"]["Config"].as_array().into_iter().flatten();
        let ipv4 = configs
            .find(|config| !text(&config["Subnet"]).contains(':'))
            .unwrap_or(&Value::Null);

        let described = DockerNetwork {
            driver: text(&network["Driver"]),
            is_on_weave: allocators.contains(&&text(&network["IPAM"]["Driver"])),
            is_internal: network["Internal"] == true,
            subnet: text(&ipv4["Subnet"]).parse().ok(),
            gateway: text(&ipv4["Gateway"]).parse().ok(),
            has_automatic_subnet: is_automatic(ipv4, &info),
            project: text(
                network["Labels"]
                    .get(OWNER_LABEL)
                    .unwrap_or(&network["Labels"][PROJECT_LABEL]),
            ),
            settings: text(&network["Labels"][SETTINGS_LABEL]),
            has_containers: used.contains(&name),
        };
        networks.insert(name, described);
    }

    Ok(networks)
}

/// Creates a network from the body of a request to `/networks/create`.
pub(crate) async fn create_network(request: &Value) -> Outcome {
    let created = weave_docker::post_to_default_host("/networks/create", request).await;

    created.map_err(|error| {
        failure!(
            "Docker cannot create the network {}: {error}",
            request["Name"]
        )
    })
}

pub(crate) async fn remove_network(name: &str) -> Outcome {
    let path = format!("/networks/{}", percent_encode(name, b""));
    let removed = weave_docker::delete_from_default_host(&path).await;

    removed.map_err(|error| failure!("Docker cannot remove the network {name}: {error}"))
}

/// Returns the keys of the volumes that Compose has created for a project.
pub(crate) async fn volumes(project: &str) -> Result<BTreeSet<String>, Failure> {
    let listed: Value = get(&format!("/volumes?{}", filter(project))).await?;
    let volumes = listed["Volumes"].as_array().into_iter().flatten();

    Ok(volumes
        .map(|volume| text(&volume["Labels"]["com.docker.compose.volume"]))
        .collect())
}

/// Returns the containers of a project, except the one-off containers of `docker compose run`.
pub(crate) async fn containers(project: &str) -> Result<Vec<ServiceContainer>, Failure> {
    let listed: Vec<Value> = get(&format!("/containers/json?all=true&{}", filter(project))).await?;
    let mut containers = Vec::new();

    // The project label is not enough, because any container inherits it from an image that Compose
    // has built. Only containers that Compose created also have the one-off label.
    for summary in listed
        .iter()
        .filter(|summary| summary["Labels"][ONE_OFF_LABEL] == "False")
    {
        let path = format!("/containers/{}/json", text(&summary["Id"]));

        match weave_docker::get_from_default_host(&path).await {
            Ok(details) => containers.push(describe(&details)),
            Err(DockerError::NotFound(_)) => {}
            Err(error) => return Err(unanswered(&error)),
        }
    }

    Ok(containers)
}

fn describe(details: &Value) -> ServiceContainer {
    let started = text(&details["State"]["StartedAt"]).parse::<Timestamp>();
    let endpoints = details["NetworkSettings"]["Networks"]
        .as_object()
        .into_iter()
        .flatten();

    ServiceContainer {
        id: text(&details["Id"]),
        name: text(&details["Name"]).trim_start_matches('/').to_owned(),
        service: text(&details["Config"]["Labels"][SERVICE_LABEL]),
        state: ContainerState::of(&details["State"]),
        uptime: started.map_or(0.0, |started| {
            Timestamp::now().duration_since(started).as_secs_f64()
        }),
        restarts: details["RestartCount"].as_u64().unwrap_or_default(),
        addresses: endpoints
            .map(|(_, endpoint)| text(&endpoint["IPAddress"]))
            .filter(|address| !address.is_empty())
            .collect(),
    }
}

/// Returns the paths at which an image declares volumes, or none if the image is not on this host.
pub(crate) async fn declared_volumes(image: &str) -> Result<BTreeSet<String>, Failure> {
    if image.is_empty() {
        return Ok(BTreeSet::new());
    }

    let path = format!("/images/{}/json", percent_encode(image, b"-._/:@"));
    let described: Value = match weave_docker::get_from_default_host(&path).await {
        Ok(described) => described,
        Err(DockerError::NotFound(_)) => Value::Null,
        Err(error) => return Err(unanswered(&error)),
    };

    let volumes = described["Config"]["Volumes"]
        .as_object()
        .into_iter()
        .flatten();

    Ok(volumes.map(|(path, _)| path.clone()).collect())
}
