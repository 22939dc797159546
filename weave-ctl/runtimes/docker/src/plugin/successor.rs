//! Finds the container for which Docker asks the IPAM driver for an address, so that it gets that of its predecessor.
//!
//! The request does not name the container. But Docker locks a container while it starts it, so the one that cannot be
//! inspected meanwhile is the one. If several start at once, this stays unknown, and the watcher gives them their
//! predecessors' addresses as second ones.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use tokio::time::timeout;
use weave_endpoints::Endpoints;
use weave_types::address::{Address, Cidr};

use crate::{DockerContainer, lookup};

/// Time limit for the search. An engine that is starting answers no requests, but asks for addresses.
const LIMIT: Duration = Duration::from_millis(700);
/// Time without an answer after which the remaining containers count as locked.
const SILENCE: Duration = Duration::from_millis(100);
/// Number of containers that are inspected at the same time.
const MAX_CONCURRENT: usize = 16;

/// Returns the address in `range` that waits for the container which the engine at `docker` is starting.
pub(super) async fn address(endpoints: &Endpoints, docker: &str, range: Cidr) -> Option<Address> {
    let awaited = endpoints.awaited_names(range);
    if docker.is_empty() || awaited.is_empty() {
        return None;
    }
    let found = timeout(LIMIT, starting(docker, &awaited)).await.ok()??;
    let mut container = weave_endpoints::Container {
        name: found.name.clone(),
        ..Default::default()
    };
    found.label(&mut container).ok()?;
    let workload = container.labels?.workload;
    let inherited = endpoints.inherited_addresses(&workload, range).await;
    inherited.ok()?.first().copied()
}

/// Returns the only container that is being started, if it has one of these names.
async fn starting(docker: &str, names: &BTreeSet<String>) -> Option<DockerContainer> {
    let mut silent = lookup::list_stopped(docker).await.ok()?;
    let ids = Vec::from_iter(silent.iter().map(|one| one.id.clone()));
    let probe = |id: String| async move {
        lookup::container_state(docker, &id).await;
        id
    };
    let mut answers = stream::iter(ids).map(probe).buffer_unordered(MAX_CONCURRENT);
    while silent.iter().any(|one| names.contains(&one.name)) {
        match timeout(SILENCE, answers.next()).await {
            Ok(answered) => silent.retain(|one| answered.as_ref().is_some_and(|id| *id != one.id)),
            Err(_) if silent.len() == 1 => return lookup::with_image(docker, silent.pop()?).await.ok(),
            Err(_) => break,
        }
    }
    None
}
