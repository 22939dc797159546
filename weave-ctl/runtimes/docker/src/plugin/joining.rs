//! Gives a container its network policy while Docker waits for the answer to `Join`, and so before its first packet.
//!
//! The request names only the container's network namespace, and the API doesn't describe a container that is starting. But the
//! engine's [`database`] does. If anything is missing, the port stays closed until the watcher describes the running container.
//! One with the label `weave.egress` does not start then.

use std::time::Duration;

use anyhow::Result;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};
use weave_endpoints::Endpoints;
use weave_linux::plugin_pair;
use weave_policy::sandbox::LABEL;

use super::server::Request;
use super::starting::{Start, Starts};
use super::{Refusal, database};
use crate::known::Known;
use crate::lookup;

/// Time for which Docker is kept waiting.
const LIMIT: Duration = Duration::from_secs(3);
/// Further time for the list of containers, after a failure.
const LIST_LIMIT: Duration = Duration::from_millis(700);

/// Labels the port of an endpoint that joins a container of the engine at `docker`, if any rule may apply to it.
///
/// # Errors
/// If that fails, and the container has or may have the label `weave.egress`.
pub(super) async fn admit(
    endpoints: &Endpoints,
    docker: &str,
    request: &Request,
    starts: &Starts,
) -> Result<(), Refusal> {
    if docker.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + LIMIT;
    let unconfined = |error: anyhow::Error| Refusal::Unconfined(format!("{error:#}"));
    let has_rules = endpoints.control().host.policy().may_have_rules();
    let applied = match until(deadline, describe(endpoints, docker, request)).await {
        Ok(start) if start.is_sandbox() => return apply_rules(start, starts).await.map_err(unconfined),
        Err(error) if may_have_label(docker).await => return Err(unconfined(error)),
        _ if !has_rules => Ok(()),
        Ok(start) => apply_rules_until(deadline, start, starts).await,
        Err(error) => Err(error),
    };
    if let Err(error) = applied {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            endpoint = request.endpoint_id,
            "network policy may miss or drop the first packets of a container"
        );
    }
    Ok(())
}

/// Applies the rules of an endpoint's container to the other interfaces that it has by now. Docker would ignore an error.
pub(super) async fn admit_others(endpoints: &Endpoints, endpoint: &str) {
    let port = plugin_pair::port(endpoint);
    let admitted = async { Ok(endpoints.admit_secondary_ports(&port, Vec::new()).await?) };
    if let Err(error) = until(Instant::now() + LIMIT + LIST_LIMIT, admitted).await
        && endpoints.control().host.policy().may_have_rules()
    {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            endpoint,
            "network policy may miss the first packets on Docker's own interfaces of a container"
        );
    }
}

async fn until<T>(deadline: Instant, work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout_at(deadline, work).await?
}

/// Returns whether any container that Docker may be starting has the label `weave.egress`.
async fn may_have_label(docker: &str) -> bool {
    let listed = timeout(LIST_LIMIT, lookup::list_stopped(docker)).await;
    listed
        .into_iter()
        .flatten()
        .flatten()
        .any(|container| container.labels.contains_key(LABEL))
}

async fn describe(endpoints: &Endpoints, docker: &str, request: &Request) -> Result<Start> {
    let owned = endpoints.clone();
    let known = spawn_blocking(move || Known::restore(owned)).await?;
    Ok(Start {
        container: database::container(&known, docker, &request.sandbox_key).await?,
        known,
        endpoints: endpoints.clone(),
        docker: docker.to_owned(),
        port: plugin_pair::port(&request.endpoint_id),
        netns_path: request.sandbox_key.clone(),
    })
}

async fn apply_rules(start: Start, starts: &Starts) -> Result<()> {
    label(&start).await?;
    starts.add(start).await
}

/// A late label is no reason to refuse the container, or to leave its other interfaces open.
async fn apply_rules_until(deadline: Instant, start: Start, starts: &Starts) -> Result<()> {
    let labelled = until(deadline, label(&start)).await;
    starts.add(start).await?;
    labelled
}

async fn label(start: &Start) -> Result<()> {
    let mut found = start.container.clone();
    // The API is needed only for a container that has never run.
    if !start.known.ids().await.contains(&found.id) {
        found = lookup::with_image(&start.docker, found).await?;
    }
    let mut container = weave_endpoints::Container {
        name: found.name.clone(),
        ..Default::default()
    };
    found.label(&mut container)?;
    let slot = start.endpoints.lock(&start.port).await;
    Ok(slot.admit_as(container).await?)
}
