//! Queries to the Docker engine that yield a [`DockerContainer`], and the requests that end a
//! container's run.

use std::time::Duration;

use serde::de::IgnoredAny;
use weave_container_net::ContainerError;
use weave_containers::{ContainerId, ContainerList, ImageConfig};
use weave_docker_client::containers::{
    self, ContainerAction, ContainerDetails, ContainerSummary, Selection,
};
use weave_docker_client::images;

use crate::image::BoundedImageConfig;
use crate::labels::BoundedLabels;
use crate::{DockerContainer, DockerError, EngineUrl, NoEngine};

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

/// Inspects a container by name, ID or beginning of its ID, at `DOCKER_HOST` or the default socket.
///
/// # Errors
/// [`ContainerError::Inspect`] if there is no such container, or the engine refuses;
/// [`ContainerError::NoDocker`] if it is unreachable.
pub async fn resolve(name_or_id: &str) -> Result<DockerContainer, ContainerError> {
    resolve_at(&EngineUrl::from_environment(), name_or_id).await
}

/// True if the engine at `host` says that the container does not exist or does not run; false if
/// the engine does not answer.
pub async fn has_ended(host: &EngineUrl, name_or_id: &str) -> bool {
    let state = container_state(host, name_or_id).await;
    matches!(state, ContainerState::Stopped | ContainerState::Missing)
}

/// Returns the state of a container at the engine `host`.
pub async fn container_state(host: &EngineUrl, name_or_id: &str) -> ContainerState {
    match containers::find::<ContainerDetails<IgnoredAny>>(host, name_or_id).await {
        Ok(Some(ContainerDetails { state, .. })) if state.running && !state.restarting => {
            ContainerState::Running(state.pid)
        }
        Ok(Some(_)) => ContainerState::Stopped,
        Ok(None) => ContainerState::Missing,
        Err(_) => ContainerState::Unknown,
    }
}

/// Kills a container through the engine, after which Docker's restart policy does not start the
/// container again.
pub(crate) async fn kill(host: &EngineUrl, id: &ContainerId) -> Result<(), ContainerError> {
    let killed = containers::act(host, id.as_str(), ContainerAction::Kill).await;
    killed.map_err(|failure| inspect_error(host, id.as_str(), failure))
}

/// Sets the restart policy of a container to `no`.
pub(crate) async fn disable_restarts(
    host: &EngineUrl,
    id: &ContainerId,
) -> Result<(), ContainerError> {
    const ATTEMPTS: usize = 40;
    const INTERVAL: Duration = Duration::from_millis(250);

    // Retry, because Docker refuses the update until it has noticed that the container's process
    // has exited.
    for _ in 1..ATTEMPTS {
        match containers::disable_restarts(host, id).await {
            Err(DockerError::Refused(_))
                if container_state(host, id.as_str()).await == ContainerState::Missing =>
            {
                return Ok(());
            }
            Err(DockerError::Refused(_)) => tokio::time::sleep(INTERVAL).await,
            result => return result.map_err(|failure| inspect_error(host, id.as_str(), failure)),
        }
    }

    let updated = containers::disable_restarts(host, id).await;
    updated.map_err(|failure| inspect_error(host, id.as_str(), failure))
}

/// Returns the settings of an image, or `None` if the engine no longer has it.
pub(crate) async fn image_config(
    host: &EngineUrl,
    id: &str,
) -> Result<Option<ImageConfig>, DockerError> {
    let image = images::find::<BoundedImageConfig>(host, id).await?;

    Ok(image.map(|image| image.config.into()))
}

/// Adds the settings of a container's image, if the container may have inherited anything from it.
/// An image that the engine does not describe, for example a deleted one, stays unknown.
pub(crate) async fn with_image(
    host: Option<&EngineUrl>,
    mut container: DockerContainer,
) -> Result<DockerContainer, DockerError> {
    if !container.may_inherit() || container.image.is_some() {
        return Ok(container);
    }

    let why = match image_config(host.ok_or(NoEngine)?, &container.image_id).await {
        Ok(Some(image)) => {
            container.image = Some(image);
            return Ok(container);
        }
        Ok(None) => "the image no longer exists".to_owned(),
        // The containerd image store lastingly refuses an image whose contents are incomplete. Its
        // container must still be attached, with the least rights.
        Err(DockerError::Refused(why)) => why,
        Err(failure) => return Err(failure),
    };

    tracing::info!(
        error = %why,
        container = %container.name,
        "a container's labels grant nothing, because its image cannot be inspected"
    );
    Ok(container)
}

/// Inspects a container at the engine `host`.
async fn resolve_at(host: &EngineUrl, name_or_id: &str) -> Result<DockerContainer, ContainerError> {
    let found = find_at(host, name_or_id, None).await?;

    found.ok_or_else(|| ContainerError::Inspect {
        name: name_or_id.to_owned(),
        reason: format!("No such container: {name_or_id}"),
    })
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
    image: Option<ImageConfig>,
) -> Result<Option<DockerContainer>, ContainerError> {
    let found = async {
        let Some(found) = containers::find(host, name_or_id).await? else {
            return Ok(None);
        };
        let found = with_image(Some(host), DockerContainer { image, ..found });
        found.await.map(Some)
    };

    let found = found.await;
    found.map_err(|failure| inspect_error(host, name_or_id, failure))
}

fn inspect_error(host: &EngineUrl, name_or_id: &str, failure: DockerError) -> ContainerError {
    let reason = failure.to_string();

    match failure {
        DockerError::Refused(_) | DockerError::Invalid(_) => ContainerError::Inspect {
            name: name_or_id.to_owned(),
            reason,
        },
        DockerError::Unreachable(_) => ContainerError::NoDocker {
            host: host.to_string(),
            reason,
        },
    }
}

/// Returns the error for a container that cannot be inspected, because the daemon has no engine.
pub(crate) fn no_engine(error: NoEngine) -> ContainerError {
    ContainerError::NoDocker {
        host: "any address".to_owned(),
        reason: error.to_string(),
    }
}

/// Returns all containers of the engine at `host`.
pub(crate) async fn list_by_state(host: &EngineUrl) -> Result<ContainerList, DockerError> {
    let mut list = ContainerList::default();

    for container in containers::list::<IgnoredAny>(host, Selection::All).await? {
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
    list_stopped_if(host, |_| true).await
}

/// Like [`list_stopped`], for the containers that `is_wanted` accepts.
pub(crate) async fn list_stopped_if(
    host: &EngineUrl,
    is_wanted: impl Fn(&ContainerSummary<BoundedLabels>) -> bool,
) -> Result<Vec<DockerContainer>, DockerError> {
    let mut all = containers::list(host, Selection::All).await?;
    all.retain(|container| !container.is_running() && is_wanted(container));

    Ok(all.into_iter().map(describe_summary).collect())
}

/// Describes a container by the few fields that the engine's list has.
fn describe_summary(summary: ContainerSummary<BoundedLabels>) -> DockerContainer {
    DockerContainer {
        name: summary.name().to_owned(),
        id: summary.id,
        labels: summary.labels.0,
        image_id: summary.image_id,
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
            Json(crate::inspect::tests::inspection(answer)).into_response()
        };

        let ping = ([("Api-Version", "1.41")], "OK");
        let router = Router::new()
            .route("/_ping", get(ping))
            .route("/v1.41/containers/{name}/json", get(inspect));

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
                "unable to inspect container a/../b: No such container: a/../b",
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
