//! Asks this host's Docker engine about networks, volumes, containers and images.
//!
//! The functions here reduce the replies of Docker's API to the few facts that weave needs.

mod containers;
mod images;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use serde::de::IgnoredAny;
use tokio::process::Command;
use weave_docker::placement::PROJECT_LABEL;
use weave_docker_client::containers::Selection;
use weave_docker_client::networks::NewNetwork;
use weave_docker_client::{self as api, DockerError, EngineAddress, EngineUrl, Filter};

pub(crate) use self::containers::{ServiceContainer, container_ids, containers, containers_of};
pub(crate) use self::images::{architecture, common_layers, image, layers, tag_age, tags};
use crate::networks::{DockerNetwork, FENCE, KEY_LABEL, OWNER_LABEL, SETTINGS_LABEL};
use crate::{Failure, Outcome, TIMEOUT};

fn unanswered(error: DockerError) -> Failure {
    failure!(
        "Cannot ask Docker: {error}\nDocker must run, and you must be root or in the group docker."
    )
}

/// Returns the URL of the engine that weave serves.
pub(crate) fn url() -> EngineUrl {
    EngineUrl::from_environment()
}

/// Returns false if Docker is stopped or uninstalled. An engine that hangs or refuses this user
/// counts as listening.
pub(crate) fn is_listening() -> bool {
    let Some(EngineAddress::Unix(path)) = EngineAddress::parse(url().as_str()) else {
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
    let described = engine_of_command().await;
    let text = described.as_deref().unwrap_or("");
    let (id, security) = text.split_once(' ').unwrap_or_default();

    if security.contains("name=rootless") {
        bail!(
            "weave doesn't work with rootless Docker, whose containers have no access to the host's network devices.\n\
             Use the system's Docker instead: unset DOCKER_HOST, and run 'docker context use default'."
        );
    }

    let info = api::system::info(&url()).await.map_err(unanswered)?;
    if !id.is_empty() && info.id != id {
        bail!(
            "Your 'docker' command uses another engine than this host's, such as Docker Desktop. Run 'docker context use default'."
        );
    }

    described.map(drop)
}

/// Returns the ID and the security options of the engine that the `docker` command uses. The text is
/// empty without that command, which Compose does not need.
async fn engine_of_command() -> Result<String, Failure> {
    let mut command = Command::new("docker");
    command.args(["info", "--format", "{{.ID}} {{.SecurityOptions}}"]);
    command.stdin(Stdio::null()).kill_on_drop(true);

    let why = match tokio::time::timeout(TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => return Ok(String::new()),
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {} s", TIMEOUT.as_secs()),
    };

    bail!("'docker info' fails: {why}\nCheck DOCKER_HOST and 'docker context ls'.")
}

/// Returns the label of everything that belongs to a project, as `KEY=VALUE`.
fn label_of(project: &str) -> String {
    format!("{PROJECT_LABEL}={project}")
}

fn with_label(label: &str) -> Filter<'_> {
    Filter {
        key: "label",
        value: label,
    }
}

/// Returns the engine's networks by their names. `allocators` are the names of weave's IPAM
/// drivers.
pub(crate) async fn networks(
    allocators: &[&String],
) -> Result<BTreeMap<String, DockerNetwork>, Failure> {
    let engine = url();
    let listed = api::networks::list(&engine).await.map_err(unanswered)?;
    let containers = api::containers::list::<IgnoredAny>(&engine, Selection::All)
        .await
        .map_err(unanswered)?;
    let info = api::system::info(&engine).await.map_err(unanswered)?;

    let mut users = BTreeMap::<&String, BTreeSet<String>>::new();
    for container in &containers {
        for network in container.endpoints.keys() {
            users
                .entry(network)
                .or_default()
                .insert(container.id.to_string());
        }
    }

    let mut networks = BTreeMap::new();
    for network in listed {
        let ipv4 = network
            .ipam
            .subnets
            .iter()
            .find(|config| config.ipv4().is_some());
        let label = |key| network.labels.get(key).cloned();

        let described = DockerNetwork {
            is_on_weave: allocators.contains(&&network.ipam.driver),
            is_internal: network.internal,
            is_fenced: label(KEY_LABEL).is_some_and(|key| key == FENCE),
            subnet: ipv4.and_then(|config| config.ipv4()),
            gateway: match ipv4.and_then(|config| config.gateway) {
                Some(IpAddr::V4(gateway)) => Some(gateway),
                _ => None,
            },
            has_automatic_subnet: ipv4.is_some_and(|config| info.has_chosen(config)),
            project: label(OWNER_LABEL)
                .or(label(PROJECT_LABEL))
                .unwrap_or_default(),
            settings: label(SETTINGS_LABEL).unwrap_or_default(),
            containers: users.remove(&network.name).unwrap_or_default(),
            driver: network.driver,
        };
        networks.insert(network.name, described);
    }

    Ok(networks)
}

pub(crate) async fn create_network(request: &NewNetwork) -> Outcome {
    let created = api::networks::create(&url(), request).await;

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
            "Docker cannot create the network {:?}: {error}{advice}",
            request.name
        )
    })
}

pub(crate) async fn remove_network(name: &str) -> Outcome {
    let removed = api::networks::remove(&url(), name).await;

    removed.map_err(|error| failure!("Docker cannot remove the network {name}: {error}"))
}

/// Returns the volumes that Compose has created for a project: the key of each, by its name.
pub(crate) async fn volumes(project: &str) -> Result<BTreeMap<String, String>, Failure> {
    let listed = api::volumes::list(&url(), with_label(&label_of(project))).await;
    let volumes = listed.map_err(unanswered)?.into_iter();

    Ok(volumes
        .filter_map(|mut volume| {
            Some((
                volume.name,
                volume.labels.remove("com.docker.compose.volume")?,
            ))
        })
        .collect())
}

/// Returns whether the engine has a volume of this name, whoever has created it.
pub(crate) async fn has_volume(name: &str) -> Result<bool, Failure> {
    let found = api::volumes::find(&url(), name).await;

    Ok(found.map_err(unanswered)?.is_some())
}
