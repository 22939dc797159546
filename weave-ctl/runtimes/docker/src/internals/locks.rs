//! Identifies the container that Docker is starting, before it has even saved a network namespace
//! for it. The engine locks a container while starting it, so it is the one whose inspection hangs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt as _};
use tokio::time::timeout;
use weave_containers::ContainerId;
use weave_docker_client::containers::{self, Selection};

use crate::lookup::ContainerState;
use crate::{EngineUrl, lookup};

/// Least time without an answer after which a container counts as locked.
const SILENCE: Duration = Duration::from_millis(300);
/// Number of containers that are inspected at the same time.
const MAX_CONCURRENT: usize = 16;

/// Returns the containers among `ids` that Docker is starting. A container whose inspection is
/// merely slow, or fails, is included too.
pub(crate) async fn locked_among(
    docker: &EngineUrl,
    mut ids: BTreeSet<ContainerId>,
) -> BTreeSet<ContainerId> {
    // Time a request that needs no lock, so that the timeout grows with the load of the engine.
    let began = Instant::now();
    if containers::ids(docker, Selection::Running).await.is_err() {
        return ids;
    }
    let patience = SILENCE + began.elapsed() * 10;

    let answers = stream::iter(ids.clone())
        .map(|id: ContainerId| async move {
            let state = timeout(patience, lookup::container_state(docker, id.as_str())).await;
            let is_answered = state.is_ok_and(|state| !matches!(state, ContainerState::Unknown));
            is_answered.then_some(id)
        })
        .buffer_unordered(MAX_CONCURRENT);

    for id in answers.collect::<Vec<_>>().await.into_iter().flatten() {
        ids.remove(&id);
    }

    ids
}
