//! Queries to the Docker engine: state and description of containers.
//!
//! Most functions take the address of the engine; the others use `DOCKER_HOST` or the default
//! socket. This module also has the few requests that change a container, such as killing it.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::Method;
use serde::Deserialize;
use serde_json::Value;
use weave_container_net::ContainerError;
use weave_containers::{ContainerId, ContainerList};

use super::client::{self, DockerError, default_host};
use super::image::{BoundedImageConfig, ImageResponse};
use super::inspect::DockerContainer;
use crate::{EngineUrl, NoEngine};

/// State of a container, as the Docker engine reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// Running, with this process ID; 0 while the engine does not know it.
    Running(u32),
    /// Stopped; may be started again.
    Stopped,
    /// No such container.
    Missing,
    /// The engine did not answer.
    Unknown,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerSummary {
    id: ContainerId,
    names: Option<Vec<String>>,
    #[serde(default, deserialize_with = "crate::labels::bounded")]
    labels: Option<BTreeMap<String, String>>,
    #[serde(rename = "ImageID")]
    image_id: Option<String>,
    state: Option<String>,
    #[serde(default)]
    network_settings: Value,
}

impl ContainerSummary {
    fn is_running(&self) -> bool {
        matches!(self.state.as_deref(), Some("running" | "paused"))
    }
}

/// Inspects a container by name, ID or beginning of its ID, at `DOCKER_HOST` or the default socket.
///
/// # Errors
/// [`ContainerError::Inspect`] if there is no such container, or the engine refuses;
/// [`ContainerError::NoDocker`] if it is unreachable.
pub async fn resolve(name_or_id: &str) -> Result<DockerContainer, ContainerError> {
    resolve_at(&default_host(), name_or_id).await
}

/// Sends a GET request to the engine at `DOCKER_HOST` or the default socket. `path` starts after
/// the API version.
///
/// # Errors
/// The engine's message, or the reason why there is no answer.
pub async fn get_from_default_host<T: serde::de::DeserializeOwned>(
    path: &str,
) -> Result<T, DockerError> {
    client::get(&default_host(), path).await
}

/// Like [`get_from_default_host`], for a POST request whose response doesn't matter.
///
/// # Errors
/// The engine's message, or the reason why there is no answer.
pub async fn post_to_default_host(path: &str, body: &Value) -> Result<(), DockerError> {
    client::send(&default_host(), Method::POST, path, Some(body)).await
}

/// Like [`get_from_default_host`], for a DELETE request.
///
/// # Errors
/// The engine's message, or the reason why there is no answer.
pub async fn delete_from_default_host(path: &str) -> Result<(), DockerError> {
    client::send(&default_host(), Method::DELETE, path, None).await
}

/// Returns the IDs of the running containers that match a filter of `docker ps`, such as `status`
/// and `paused`.
///
/// # Errors
/// The engine's message, or the reason why there is no answer.
pub async fn ids_matching(
    host: &EngineUrl,
    key: &str,
    value: &str,
) -> Result<Vec<String>, DockerError> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct ListedContainerId {
        id: String,
    }

    let filters = crate::http::percent_encode(&serde_json::json!({key: [value]}).to_string(), b"");
    let listed: Vec<ListedContainerId> =
        client::get(host, &format!("/containers/json?filters={filters}")).await?;

    Ok(listed.into_iter().map(|container| container.id).collect())
}

/// True if the engine at `host` says that the container does not exist or does not run; false if
/// the engine does not answer.
pub async fn has_ended(host: &EngineUrl, name_or_id: &str) -> bool {
    let state = container_state(host, name_or_id).await;
    matches!(state, ContainerState::Stopped | ContainerState::Missing)
}

/// Returns the state of a container at the engine `host`.
pub async fn container_state(host: &EngineUrl, name_or_id: &str) -> ContainerState {
    match inspect_alone(host, name_or_id).await {
        Ok(found) if found.running => ContainerState::Running(found.pid.unwrap_or_default()),
        Ok(_) => ContainerState::Stopped,
        Err(DockerError::NotFound(_)) => ContainerState::Missing,
        Err(DockerError::Refused(_) | DockerError::Unreachable(_)) => ContainerState::Unknown,
    }
}

/// Kills a container through the engine, after which Docker's restart policy does not start the
/// container again.
pub(crate) async fn kill(host: &EngineUrl, id: &ContainerId) -> Result<(), ContainerError> {
    let killed = client::send(host, Method::POST, &format!("/containers/{id}/kill"), None).await;
    killed.map_err(|failure| inspect_error(host, id.as_str(), failure))
}

/// Sets the restart policy of a container to `no`.
pub(crate) async fn disable_restarts(
    host: &EngineUrl,
    id: &ContainerId,
) -> Result<(), ContainerError> {
    const ATTEMPTS: usize = 40;
    const INTERVAL: Duration = Duration::from_millis(250);

    let path = format!("/containers/{id}/update");
    let update = serde_json::json!({"RestartPolicy": {"Name": "no"}});

    // Retry, because Docker refuses the update until it has noticed that the container's process
    // has exited.
    for _ in 1..ATTEMPTS {
        match client::send(host, Method::POST, &path, Some(&update)).await {
            Err(DockerError::Refused(_)) => tokio::time::sleep(INTERVAL).await,
            result => return result.map_err(|failure| inspect_error(host, id.as_str(), failure)),
        }
    }

    let updated = client::send(host, Method::POST, &path, Some(&update)).await;
    updated.map_err(|failure| inspect_error(host, id.as_str(), failure))
}

/// Inspects a container and its image. An image that the engine does not describe, for example a
/// deleted one, stays unknown.
pub(crate) async fn inspect(
    host: &EngineUrl,
    name_or_id: &str,
) -> Result<DockerContainer, DockerError> {
    with_image(Some(host), inspect_alone(host, name_or_id).await?).await
}

/// Adds the settings of a container's image, if the container may have inherited anything from it.
pub(crate) async fn with_image(
    host: Option<&EngineUrl>,
    mut container: DockerContainer,
) -> Result<DockerContainer, DockerError> {
    if container.may_inherit() && container.image.is_none() {
        match client::get::<ImageResponse<BoundedImageConfig>>(
            host.ok_or(NoEngine)?,
            &format!("/images/{}/json", container.image_id),
        )
        .await
        {
            Ok(image) => container.image = Some(image.config.unwrap_or_default().into()),
            Err(DockerError::NotFound(why) | DockerError::Refused(why)) => {
                let name = &container.name;
                tracing::warn!(
                    error = %why,
                    container = %name,
                    "a container's labels grant nothing, because its image cannot be inspected"
                );
            }
            Err(failure) => return Err(failure),
        }
    }

    Ok(container)
}

/// Inspects a container. The name becomes part of a URL, so characters that Docker does not allow
/// in names are refused.
pub(crate) async fn inspect_alone(
    host: &EngineUrl,
    name_or_id: &str,
) -> Result<DockerContainer, DockerError> {
    let is_plain = name_or_id
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if name_or_id.bytes().all(|b| b == b'.') || !is_plain {
        return Err(DockerError::NotFound("no such container".to_owned()));
    }

    client::get(host, &format!("/containers/{name_or_id}/json")).await
}

/// Inspects a container at the engine `host`.
async fn resolve_at(host: &EngineUrl, name_or_id: &str) -> Result<DockerContainer, ContainerError> {
    let found = inspect(host, name_or_id).await;
    found.map_err(|failure| inspect_error(host, name_or_id, failure))
}

/// Inspects a container at the engine `host`, and its image unless its settings are given. Returns
/// `None` if there is no such container.
///
/// # Errors
/// [`ContainerError::Inspect`] if the engine refuses; [`ContainerError::NoDocker`] if it is
/// unreachable.
pub(crate) async fn find_at(
    host: &EngineUrl,
    name_or_id: &str,
    image: Option<weave_containers::ImageConfig>,
) -> Result<Option<DockerContainer>, ContainerError> {
    let found = async {
        let found = inspect_alone(host, name_or_id).await?;
        with_image(Some(host), DockerContainer { image, ..found }).await
    };

    match found.await {
        Ok(found) => Ok(Some(found)),
        Err(DockerError::NotFound(_)) => Ok(None),
        Err(failure) => Err(inspect_error(host, name_or_id, failure)),
    }
}

fn inspect_error(host: &EngineUrl, name_or_id: &str, failure: DockerError) -> ContainerError {
    match failure {
        DockerError::NotFound(reason) | DockerError::Refused(reason) => ContainerError::Inspect {
            name: name_or_id.to_owned(),
            reason,
        },
        DockerError::Unreachable(error) => ContainerError::NoDocker {
            host: host.to_string(),
            reason: error.to_string(),
        },
    }
}

/// Containers to list.
pub(crate) enum ContainerSelection {
    Running,
    All,
}

/// Returns the full IDs of the selected containers at the engine `host`.
pub(crate) async fn list(
    host: &EngineUrl,
    selection: ContainerSelection,
) -> Result<Vec<ContainerId>, DockerError> {
    let all = matches!(selection, ContainerSelection::All);
    let found: Vec<ContainerSummary> =
        client::get(host, &format!("/containers/json?all={all}")).await?;
    Ok(found.into_iter().map(|container| container.id).collect())
}

/// Returns all containers of the engine at `host`.
pub(crate) async fn list_by_state(host: &EngineUrl) -> Result<ContainerList, DockerError> {
    let all: Vec<ContainerSummary> = client::get(host, "/containers/json?all=true").await?;
    let mut list = ContainerList::default();

    for container in all {
        if container.is_running() {
            list.running.insert(container.id);
        } else {
            list.stopped.insert(container.id);
        }
    }

    Ok(list)
}

/// Returns the ID, name and labels of the containers that aren't running. Unlike an inspection,
/// this also works for containers that the engine has locked because it is starting them.
pub(crate) async fn list_stopped(host: &EngineUrl) -> Result<Vec<DockerContainer>, DockerError> {
    list_stopped_on(host, |_| true).await
}

/// Like [`list_stopped`], for the containers whose `NetworkSettings.Networks` are accepted by
/// `is_wanted`.
pub(crate) async fn list_stopped_on(
    host: &EngineUrl,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<Vec<DockerContainer>, DockerError> {
    let mut all: Vec<ContainerSummary> = client::get(host, "/containers/json?all=true").await?;
    all.retain(|container| is_wanted(&container.network_settings["Networks"]));
    all.retain(|container| !container.is_running());

    Ok(all.into_iter().map(describe_summary).collect())
}

/// Describes a container by the few fields that the engine's list has.
fn describe_summary(summary: ContainerSummary) -> DockerContainer {
    // The list also contains link names such as `/web/db`. The container's own name has no second
    // slash.
    let names = summary.names.unwrap_or_default();
    let name = names
        .iter()
        .map(|name| name.trim_start_matches('/'))
        .find(|name| !name.contains('/'));

    DockerContainer {
        name: name.unwrap_or_default().to_owned(),
        id: summary.id,
        labels: summary.labels.unwrap_or_default(),
        image_id: summary.image_id.unwrap_or_default(),
        ..DockerContainer::default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::http::StatusCode;
    use axum::response::IntoResponse;
    use axum::{Json, Router, extract::Path, routing::get};
    use serde_json::json;

    use super::*;

    /// Serves a Docker engine with the containers `web` (running), `again` (restarting) and `done`
    /// (stopped).
    fn engine(directory: &std::path::Path) -> String {
        let inspect = |Path(name): Path<String>| async move {
            let id = "0123456789abcdef".repeat(4);
            let answer = match name.as_str() {
                "web" => json!({"Id": id, "State": {"Running": true, "Pid": 4711},
                    "Config": {"Hostname": "web", "Domainname": "weave.local", "Env": ["WEAVE_CIDR=none"],
                        "Entrypoint": ["/w/w", "sh"], "Labels": {"app": "web"}},
                    "HostConfig": {"NetworkMode": "bridge", "ExtraHosts": ["db:10.0.0.1"], "Dns": null},
                    "HostsPath": "/d/hosts", "ResolvConfPath": ""}),
                "again" => {
                    json!({"Id": id, "State": {"Running": true, "Restarting": true, "Pid": 0}})
                }
                "done" => json!({"Id": id, "State": {"Running": false, "Pid": 0},
                    "Config": {"Hostname": "done", "Domainname": "", "Env": null, "Entrypoint": "sh"}}),
                _ => {
                    let text = json!({"message": format!("No such container: {name}")});
                    return (StatusCode::NOT_FOUND, Json(text)).into_response();
                }
            };
            Json(answer).into_response()
        };

        let ping = ([("Api-Version", "1.41")], "OK");
        let list = Json(json!([{"Id": "a".repeat(64)}, {"Id": "b".repeat(64)}]));
        let router = Router::new()
            .route("/_ping", get(ping))
            .route("/v1.41/containers/{name}/json", get(inspect))
            .route("/v1.41/containers/json", get(list));

        let socket = directory.join("docker.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });
        format!("unix://{}", socket.display())
    }

    #[tokio::test]
    async fn containers_are_inspected_at_an_older_engine() {
        let directory = tempfile::tempdir().unwrap();
        let host = EngineUrl::new(&engine(directory.path())).unwrap();

        let web = resolve_at(&host, "web").await.unwrap();
        assert_eq!(web.id.as_str().len(), 64);
        assert_eq!((web.running, web.pid), (true, Some(4711)));
        assert!(web.uses_wait_program() && !web.waits_for_weave());
        assert!(
            web.inherited_labels().contains("app"),
            "the engine does not describe the image"
        );
        assert_eq!(web.hostname.as_deref(), Some("web"));
        assert_eq!(web.domain.as_deref(), Some("weave.local"));
        assert_eq!(web.fqdn().as_deref(), Some("web.weave.local"));
        assert_eq!(
            (web.hosts_file, web.resolv_conf),
            (Some("/d/hosts".into()), None)
        );
        assert_eq!(
            (web.network_mode.as_str(), web.env),
            ("bridge", vec!["WEAVE_CIDR=none".to_owned()])
        );
        assert_eq!(
            (web.extra_hosts, web.dns),
            (vec!["db:10.0.0.1".to_owned()], vec![])
        );

        let done = resolve_at(&host, "done").await.unwrap();
        assert_eq!((done.running, done.pid, &done.domain), (false, None, &None));
        assert!(!done.uses_wait_program() && done.entrypoint == ["sh"]);

        assert_eq!(
            list(&host, ContainerSelection::Running)
                .await
                .unwrap()
                .len(),
            2
        );

        for (name, gone) in [
            ("web", false),
            ("again", true),
            ("done", true),
            ("nope", true),
            ("a/../b", true),
        ] {
            assert_eq!(has_ended(&host, name).await, gone, "{name}");
            if name == "done" {
                assert_eq!(container_state(&host, name).await, ContainerState::Stopped);
            }
        }

        for (name, text) in [
            (
                "nope",
                "unable to inspect container nope: No such container: nope",
            ),
            (
                "a/../b",
                "unable to inspect container a/../b: no such container",
            ),
        ] {
            assert_eq!(resolve_at(&host, name).await.unwrap_err().to_string(), text);
        }
    }

    #[tokio::test]
    async fn error_without_docker_names_the_alternatives() {
        let directory = tempfile::tempdir().unwrap();
        let host = format!("unix://{}/none.sock", directory.path().display());
        let host = EngineUrl::new(&host).unwrap();
        assert!(!has_ended(&host, "web").await, "Docker does not answer");
        let error = resolve_at(&host, "web").await.unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("cannot reach Docker at {host}: ")),
            "{error}"
        );
        assert!(
            error.ends_with("netns:NAME, netns:/path or pid:N"),
            "{error}"
        );
    }
}
