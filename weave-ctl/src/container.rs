//! Finds the container that a user names: by `netns:` or `pid:`, through Docker, in the daemon's records, which know
//! the names of Compose and Kubernetes, or through podman (cli.md 4.8).

use serde::de::DeserializeOwned;
use weave_docker::DockerContainer;
use weave_endpoints::command::Target;
use weave_endpoints::{Error, Record};
use weave_net::NetError;
use weave_net::container::{self, Container};

use super::client::Client;
use super::relocate::podman;
use super::{Context, Failure};

/// Running container.
pub(super) struct Running {
    /// Its network namespace.
    pub opened: Container,
    /// Description by Docker, if Docker runs it.
    pub docker: Option<DockerContainer>,
}

impl Running {
    /// Returns the record for the container's first interface.
    pub async fn record(&self) -> Result<Record, Error> {
        match &self.docker {
            Some(docker) => docker.record(&self.opened).await,
            None => Ok(Record::of_namespace(&self.opened).await?),
        }
    }

    /// Returns the container as the daemon's requests name it. Its labels do not matter, and so need not be valid.
    pub async fn target(&self) -> Result<Target, NetError> {
        Ok(Target::Running(Box::new(
            Record::of_namespace(&self.opened).await?,
        )))
    }
}

/// Sends a request about containers to the daemon, and returns its answer.
pub(super) async fn request<T: DeserializeOwned>(
    client: &Client,
    verb: &str,
    body: &impl serde::Serialize,
) -> Result<T, Failure> {
    let response = client.request_json(&format!("/endpoints/{verb}"), body).await;
    if response.as_ref().is_ok_and(|reply| reply.status == 404) {
        return Err(Failure::new(
            1,
            "the daemon is older than this command: run 'weave restart'",
        ));
    }
    let answer = serde_json::from_str(&client.outcome(response)?);
    answer.map_err(|error| Failure::new(1, format!("cannot read the daemon's answer: {error}")))
}

/// Returns a container that does not run as the daemon's requests name it.
pub(super) fn named(text: &str) -> Target {
    Target::Named(
        text.strip_prefix("netns:")
            .map_or_else(|| text.to_owned(), container::netns_id_text),
    )
}

/// Finds a running container. The inner error is the reason why there is none.
///
/// # Errors
/// If the name stands for several containers.
pub(super) async fn find(text: &str, context: &Context) -> Result<Result<Running, NetError>, Failure> {
    if let Some(opened) = container::resolve(text) {
        return Ok(opened.map(|opened| Running { opened, docker: None }));
    }
    let of_docker = |found: DockerContainer| {
        Ok(Running {
            opened: found.open(text)?,
            docker: Some(found),
        })
    };
    let guess = match weave_docker::container::resolve(text).await {
        Ok(found) if found.has_name_or_id(text) => return Ok(of_docker(found)),
        // Docker accepts any beginning of an ID, so a name like `db` may match another container by chance.
        guess => guess,
    };
    let by_path = |path: String| {
        let opened = Container {
            display: text.to_owned(),
            ..container::resolve(&path)?.ok()?
        };
        Some(Running { opened, docker: None })
    };
    let client = context.env.client();
    let records = match client.request_json("/endpoints/find", &named(text)).await {
        Ok(reply) if reply.status == 400 => return Err(Failure::new(1, reply.body)),
        reply => reply
            .ok()
            .and_then(|reply| serde_json::from_str::<Vec<Record>>(&reply.body).ok()),
    };
    for known in records.into_iter().flatten().map(|record| record.container) {
        if let Ok(found) = weave_docker::container::resolve(&known.id).await
            && found.id == known.id
        {
            return Ok(of_docker(found));
        }
        if let Some(namespace) = known.namespace
            && namespace.open().await.is_some()
            && let Some(running) = by_path(format!("netns:{}", namespace.path))
        {
            return Ok(Ok(running));
        }
    }
    let of_podman = podman::process_of(text)
        .await
        .and_then(|pid| by_path(format!("pid:{pid}")));
    Ok(of_podman.map_or_else(|| guess.and_then(of_docker), Ok))
}

/// Returns the records of a running container; none if it does not run, or without a daemon.
pub(super) async fn records(text: &str, context: &Context) -> Result<Vec<Record>, Failure> {
    match find(text, context).await? {
        Ok(running)
            if running
                .docker
                .as_ref()
                .is_none_or(|docker| docker.has_name_or_id(text) || docker.is_service(text)) =>
        {
            Ok(request(&context.env.client(), "find", &running.target().await?)
                .await
                .unwrap_or_default())
        }
        _ => Ok(Vec::new()),
    }
}
