//! Gives a container its network policy while Docker waits for the answer to `Join`, and so before its first packet.
//!
//! The request names only the container's network namespace, and the API doesn't describe a container that is starting. But the
//! engine's [`internals`] do. If anything is missing, the port stays closed until the watcher describes the running container.
//! One that has, or may have, the label `weave.egress` does not start then.

use std::sync::Arc;

use anyhow::Result;
use weave_endpoints::Endpoints;
use weave_linux::plugin_pair;
use weave_policy::sandbox::LABEL;

use super::Refusal;
use super::finishing::Finisher;
use super::server::Request;
use super::starting::{Start, Starts};
use crate::known::Known;
use crate::{DockerContainer, availability, internals, lookup};

/// Whether any container that Docker may be starting is a sandbox.
enum Sandboxes {
    None,
    Some,
    Unknown,
}

/// Labels the port of an endpoint that joins a container of the engine at `docker`.
/// Returns the container, if it can be found.
///
/// # Errors
/// If that fails, and the container has or may have the label `weave.egress`, or has a bandwidth limit.
pub(super) async fn admit(
    finisher: &Finisher,
    docker: &str,
    request: &Request,
    starts: &Starts,
) -> Result<Option<DockerContainer>, Refusal> {
    if docker.is_empty() {
        return Ok(None);
    }
    let endpoints = &finisher.endpoints;
    let known = Arc::clone(&finisher.containers);
    let has_rules = endpoints.control().host.policy().may_have_rules();
    let found = internals::container(&known, docker, &request.sandbox_key).await;
    let described = found.as_ref().ok().cloned();
    let applied = match found {
        Ok(container) => {
            let start = Start {
                container,
                known,
                endpoints: endpoints.clone(),
                docker: docker.to_owned(),
                port: plugin_pair::port(&request.endpoint_id),
                netns_path: request.sandbox_key.clone(),
            };
            if start.is_sandbox() {
                confine(start, starts).await.map_err(unconfined)?;
                return Ok(described);
            }
            // The host may get its first policy or sandbox at any moment, which closes each port without labels.
            let labelled = label(&start).await;
            if start.container.has_rate()
                && let Err(error) = &labelled
            {
                return Err(Refusal::Unlimited(format!("{error:#}")));
            }
            if !has_rules {
                return Ok(described);
            }
            // A missing label is no reason to leave the other interfaces open.
            starts.add(start).await.and(labelled)
        }
        Err(error) => match find_sandboxes(&known, docker).await {
            Sandboxes::Some => return Err(unconfined(error)),
            Sandboxes::Unknown => return Err(Refusal::UnknownLabels),
            Sandboxes::None if has_rules => Err(error),
            Sandboxes::None => Ok(()),
        },
    };
    if let Err(error) = applied {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            endpoint = request.endpoint_id,
            "network policy may miss or drop the first packets of a container"
        );
    }
    Ok(described)
}

fn unconfined(error: anyhow::Error) -> Refusal {
    Refusal::Unconfined(format!("{error:#}"))
}

/// Applies the rules of an endpoint's container to the other interfaces that it has by now. Docker would ignore an error.
pub(super) async fn admit_others(endpoints: &Endpoints, endpoint: &str) {
    let port = plugin_pair::port(endpoint);
    // Without rules, Docker need not wait: the kernel's notifications lead to these interfaces too.
    if endpoints.control().host.policy().may_have_rules()
        && let Err(error) = endpoints.admit_secondary_ports(&port, Vec::new()).await
    {
        tracing::warn!(
            %error,
            endpoint,
            "network policy may miss the first packets on Docker's own interfaces of a container"
        );
    }
}

async fn find_sandboxes(known: &Known, docker: &str) -> Sandboxes {
    match availability::during_call(lookup::list_stopped(docker)).await {
        Ok(stopped) if stopped.iter().any(|one| one.labels.contains_key(LABEL)) => Sandboxes::Some,
        Ok(_) => Sandboxes::None,
        // An engine that is starting only restarts containers that have run before.
        Err(_) if !availability::is_serving() && !known.has_sandbox().await => Sandboxes::None,
        Err(_) => Sandboxes::Unknown,
    }
}

async fn confine(start: Start, starts: &Starts) -> Result<()> {
    label(&start).await?;
    starts.add(start).await
}

/// Gives the port the labels and the bandwidth limit of its container.
async fn label(start: &Start) -> Result<()> {
    let mut found = start.container.clone();
    // The API is needed only for a container that has never run.
    if !start.known.ids().await.contains(&found.id) {
        found = availability::during_call(lookup::with_image(&start.docker, found)).await?;
    }
    let mut container = weave_endpoints::Container {
        name: found.name.clone(),
        limits: found.bandwidth()?,
        ..Default::default()
    };
    found.label(&mut container)?;
    let slot = start.endpoints.lock(&start.port).await;
    Ok(slot.admit_as(container).await?)
}
