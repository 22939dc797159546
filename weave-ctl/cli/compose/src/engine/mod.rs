//! Asks this host's Docker engine about networks, volumes, containers and images.
//!
//! The functions here call Docker's HTTP API and reduce its JSON to the few fields that weave
//! needs.

mod containers;
mod images;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::process::Command;
use weave_docker::DockerError;
use weave_docker::http::percent_encode;
use weave_docker::placement::PROJECT_LABEL;
use weave_docker::plugin::listing::is_automatic;

pub(crate) use self::containers::{ContainerState, ServiceContainer, containers, containers_of};
pub(crate) use self::images::{Image, architecture, image, tags};
use crate::networks::{DockerNetwork, OWNER_LABEL, SETTINGS_LABEL};
use crate::{Failure, Outcome, program};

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

/// Like [`get`], but returns `None` if the engine has no such object.
async fn find<T: DeserializeOwned>(path: &str) -> Result<Option<T>, Failure> {
    match weave_docker::get_from_default_host(path).await {
        Ok(found) => Ok(Some(found)),
        Err(DockerError::NotFound(_)) => Ok(None),
        Err(error) => Err(unanswered(&error)),
    }
}

/// Returns the URL of the engine that weave serves.
pub(crate) fn url() -> String {
    std::env::var("DOCKER_HOST").unwrap_or_else(|_| "unix:///var/run/docker.sock".to_owned())
}

/// Returns false if Docker is stopped or uninstalled. An engine that hangs or refuses this user
/// counts as listening.
pub(crate) fn is_listening() -> bool {
    let host = url();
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

    let mut users = BTreeMap::<&String, BTreeSet<String>>::new();
    for container in &containers {
        let endpoints = container["NetworkSettings"]["Networks"].as_object();

        for (network, _) in endpoints.into_iter().flatten() {
            users
                .entry(network)
                .or_default()
                .insert(text(&container["Id"]));
        }
    }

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
            containers: users.remove(&name).unwrap_or_default(),
        };
        networks.insert(name, described);
    }

    Ok(networks)
}

/// Creates a network from the body of a request to `/networks/create`.
pub(crate) async fn create_network(request: &Value) -> Outcome {
    let created = weave_docker::post_to_default_host("/networks/create", request).await;

    created.map_err(|error| {
        // Docker asks a plugin only once what it can do.
        let is_stale = error
            .to_string()
            .contains("does not implement the requested driver");
        let advice = if is_stale {
            ". Restart Docker, which remembers an earlier plugin"
        } else {
            ""
        };
        failure!(
            "Docker cannot create the network {}: {error}{advice}",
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

/// Returns whether the engine has a volume of this name, whoever has created it.
pub(crate) async fn has_volume(name: &str) -> Result<bool, Failure> {
    let found: Option<Value> = find(&format!("/volumes/{}", percent_encode(name, b"-._"))).await?;

    Ok(found.is_some())
}
