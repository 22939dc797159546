//! Distinguishes a Docker engine that is slow from one that is still starting. While it starts,
//! Docker calls its plugins before its API answers, so a plugin that waited for the API would
//! deadlock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use weave_http::client::TransportError;
use weave_process::problems;

use crate::DockerError;

/// Timeout for the API of an engine that does not send events yet.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// Number of times that the engine's events have begun or ended, which is odd while it sends them.
/// The daemon follows only one engine.
static CHANGES: AtomicU64 = AtomicU64::new(0);

/// Time during which the engine has not restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EngineRun(pub(crate) u64);

pub(crate) fn set_serving(is_serving: bool) {
    if is_serving != self::is_serving() {
        CHANGES.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns `None` unless the engine has finished its start.
pub(crate) fn current_run() -> Option<EngineRun> {
    let changes = CHANGES.load(Ordering::Relaxed);

    (changes % 2 == 1).then_some(EngineRun(changes))
}

/// Returns whether the engine has finished its start.
pub(crate) fn is_serving() -> bool {
    current_run().is_some()
}

/// Awaits requests to Docker's API from within a plugin call, which Docker is waiting for. Gives up
/// after a short time if the engine may be starting, and otherwise waits as long as necessary.
pub(crate) async fn during_call<T>(
    requests: impl Future<Output = Result<T, DockerError>>,
) -> Result<T, DockerError> {
    let mut requests = std::pin::pin!(requests);
    loop {
        match tokio::time::timeout(SILENCE_LIMIT, &mut requests).await {
            Ok(result) => return result,
            Err(_) if is_serving() => {}
            Err(_) => {
                return Err(
                    TransportError::Request("Docker does not answer yet".to_owned()).into(),
                );
            }
        }
    }
}

/// Tells `doctor` the outcome of a periodic request. A stopped engine is no fault, and one that hangs
/// is reported by its time limit.
pub(crate) fn report(subject: &str, outcome: Result<(), &DockerError>) {
    match outcome {
        Err(DockerError::Unreachable(error)) => {
            tracing::debug!(%error, "{subject}");
            problems::end_failure(subject);
        }
        outcome => problems::record_failure(subject, outcome),
    }
}
