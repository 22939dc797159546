//! Finds the container that Docker is starting, while it has not even saved a network namespace for
//! it: the engine locks that container, so it is the one that cannot be inspected.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt as _};
use tokio::time::timeout;
use weave_containers::ContainerId;

use crate::{DockerContainer, EngineUrl, lookup};

/// Time without an answer after which the remaining containers count as locked.
const SILENCE: Duration = Duration::from_millis(100);
/// Number of containers that are inspected at the same time.
const MAX_CONCURRENT: usize = 16;

/// Returns those of these containers that Docker is starting. If in doubt, a container counts.
pub(crate) async fn locked_among(
    docker: &EngineUrl,
    mut ids: BTreeSet<ContainerId>,
) -> BTreeSet<ContainerId> {
    // Time a request that needs no lock, so that the timeout grows with the load of the engine.
    let began = Instant::now();
    let _ = lookup::list(docker, lookup::ContainerSelection::Running).await;
    let patience = SILENCE * 3 + began.elapsed() * 10;

    let answers = stream::iter(ids.clone())
        .map(|id: ContainerId| async move {
            let is_answered = timeout(patience, lookup::container_state(docker, id.as_str()))
                .await
                .is_ok();
            is_answered.then_some(id)
        })
        .buffer_unordered(MAX_CONCURRENT);

    for id in answers.collect::<Vec<_>>().await.into_iter().flatten() {
        ids.remove(&id);
    }

    ids
}

/// Returns the only container that is being started, if it has one of these names.
pub(crate) async fn locked_container(
    docker: &EngineUrl,
    names: &BTreeSet<String>,
) -> Option<DockerContainer> {
    let mut silent = lookup::list_stopped(docker).await.ok()?;
    let ids: Vec<_> = silent
        .iter()
        .map(|container| container.id.clone())
        .collect();
    let mut answers = stream::iter(ids)
        .map(|id: ContainerId| async move {
            lookup::container_state(docker, id.as_str()).await;
            id
        })
        .buffer_unordered(MAX_CONCURRENT);

    while silent
        .iter()
        .any(|container| names.contains(&container.name))
    {
        match timeout(SILENCE, answers.next()).await {
            Ok(answered) => {
                silent.retain(|container| answered.as_ref().is_some_and(|id| *id != container.id))
            }
            Err(_) if silent.len() == 1 => {
                return lookup::with_image(Some(docker), silent.pop()?).await.ok();
            }
            Err(_) => break,
        }
    }

    None
}
