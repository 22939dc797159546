//! Identifies the container that Docker is starting, before it has even saved a network namespace
//! for it. The engine locks a container while starting it, so it is the one whose inspection hangs.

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

/// Returns the containers among `ids` that Docker is starting. A container whose inspection is
/// merely slow is included too.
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
