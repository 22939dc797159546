//! Finds the container that a user names (cli.md 4.8).
//!
//! The name is tried in this order: as a `netns:` or `pid:` path, in Docker, in the daemon's
//! records (which know Compose and Kubernetes names), and in podman.

use std::collections::BTreeSet;

use weave_api_types::v1::ErrorCode;
use weave_client::client::DaemonClient;
use weave_container_net::ContainerError;
use weave_container_net::container::{self, Container};
use weave_docker::DockerContainer;
use weave_endpoints::command::{Find, Target};
use weave_endpoints::{Error, Record};
use weave_policy::sandbox;

use super::podman;
use super::{Env, Failure};

/// Running container.
pub(super) struct ResolvedContainer {
    /// Its network namespace.
    pub opened: Container,
    /// Description by Docker, if Docker runs it.
    pub docker: Option<DockerContainer>,
}

impl ResolvedContainer {
    /// Opens the namespace of the Docker container that the user has called `text`.
    fn of_docker(found: DockerContainer, text: &str) -> Result<Self, ContainerError> {
        Ok(Self {
            opened: found.open(text)?,
            docker: Some(found),
        })
    }

    /// Opens the namespace at `path`, which begins with `netns:` or `pid:`. Messages will call the
    /// container `text`.
    fn by_path(path: &str, text: &str) -> Option<Self> {
        let opened = Container {
            display: text.to_owned(),
            ..container::resolve(path)?.ok()?
        };
        Some(Self {
            opened,
            docker: None,
        })
    }

    /// Returns the record for the container's first interface.
    pub async fn record(&self) -> Result<Record, Error> {
        match &self.docker {
            Some(docker) => docker.record(&self.opened).await,
            None => Ok(Record::of_namespace(&self.opened).await?),
        }
    }

    /// Returns the container as the target of a request to the daemon. Only the label
    /// `weave.egress` is passed on, so that an invalid value of another label cannot make the
    /// request fail.
    pub async fn target(&self) -> Result<Target, Error> {
        let mut record = Record::of_namespace(&self.opened).await?;

        if self
            .docker
            .as_ref()
            .is_some_and(DockerContainer::is_sandbox)
        {
            let labels = [(sandbox::LABEL.to_owned(), String::new())];
            record
                .container
                .set_labels(labels.into(), &BTreeSet::new())?;
        }

        Ok(Target::Running(Box::new(record)))
    }
}

/// Returns the records of a container's interfaces.
pub(super) async fn records_of(
    client: &DaemonClient,
    target: &Target,
) -> Result<Vec<Record>, Failure> {
    let target = target.clone();
    Ok(client.send(&Find { target }).await?.records)
}

/// Returns the records of all interfaces.
///
/// # Errors
/// If the daemon does not answer in time.
pub async fn all_records(
    client: &DaemonClient,
    limit: std::time::Duration,
) -> Result<Vec<Record>, Failure> {
    weave_client::within(limit, records_of(client, &Target::All)).await
}

/// Like [`all_records`], for a caller that only wants to show names, and can do without them.
pub async fn records_for_names(client: &DaemonClient, limit: std::time::Duration) -> Vec<Record> {
    all_records(client, limit)
        .await
        .unwrap_or_else(|_| Vec::new())
}

/// Returns the request target for a container that is not running.
fn named(text: &str) -> Target {
    let namespace = text.strip_prefix("netns:").map(container::netns_id_text);
    Target::Named(namespace.unwrap_or_else(|| text.to_owned()))
}

/// Converts the result of [`find`] into the target of a request to the daemon.
pub(super) async fn target(
    found: &Result<ResolvedContainer, ContainerError>,
    text: &str,
) -> Result<Target, Error> {
    match found {
        Ok(running) => running.target().await,
        Err(_) => Ok(named(text)),
    }
}

/// Finds a running container. The inner error is the reason why there is none.
///
/// # Errors
/// If the name matches several containers.
pub(super) async fn find(
    text: &str,
    env: &Env,
) -> Result<Result<ResolvedContainer, ContainerError>, Failure> {
    if let Some(opened) = container::resolve(text) {
        return Ok(opened.map(|opened| ResolvedContainer {
            opened,
            docker: None,
        }));
    }

    let guess = match weave_docker::container::resolve(text).await {
        Ok(found) if found.has_name_or_id(text) => {
            return Ok(ResolvedContainer::of_docker(found, text));
        }
        // Keep this result only as a last resort. Docker accepts any prefix of an ID, so a name
        // like `db` may match an unrelated container.
        guess => guess,
    };

    let client = env.client();
    let records = match client
        .try_send(&Find {
            target: named(text),
        })
        .await
    {
        Ok(Ok(found)) => found.records,
        Ok(Err(error)) if error.code == ErrorCode::Rejected => return Err(Failure::error(error)),
        _ => Vec::new(),
    };

    for known in records.into_iter().map(|record| record.container) {
        if let Ok(found) = weave_docker::container::resolve(&known.id).await
            && found.id.as_str() == known.id
        {
            return Ok(ResolvedContainer::of_docker(found, text));
        }
        if let Some(namespace) = known.namespace
            && namespace.open().await?.is_some()
            && let Some(running) =
                ResolvedContainer::by_path(&format!("netns:{}", namespace.path), text)
        {
            return Ok(Ok(running));
        }
    }

    if let Some(pid) = podman::process_of(text).await
        && let Some(running) = ResolvedContainer::by_path(&format!("pid:{pid}"), text)
    {
        return Ok(Ok(running));
    }

    Ok(guess.and_then(|found| ResolvedContainer::of_docker(found, text)))
}

/// Returns the records of a running container; none if it does not run.
///
/// # Errors
/// If the name is ambiguous, the container's namespace can't be read, or the daemon doesn't answer.
pub async fn records(text: &str, env: &Env) -> Result<Vec<Record>, Failure> {
    match find(text, env).await? {
        Ok(running)
            if running
                .docker
                .as_ref()
                .is_none_or(|docker| is_meant(docker, text)) =>
        {
            records_of(&env.client(), &running.target().await?).await
        }
        _ => Ok(Vec::new()),
    }
}

/// Returns whether `text` names this container, rather than matching the start of its ID by chance.
fn is_meant(docker: &DockerContainer, text: &str) -> bool {
    docker.has_name_or_id(text) || docker.is_service(text)
}
