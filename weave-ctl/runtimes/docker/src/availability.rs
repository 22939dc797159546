//! Distinguishes a Docker engine that is slow from one that is still starting. While it starts,
//! Docker calls its plugins before its API answers, so a plugin that waited for the API would
//! deadlock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use weave_http::client::TransportError;

use crate::DockerError;

/// Timeout for the API of an engine that does not send events yet.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// Whether the engine sends events. The daemon follows only one engine.
static IS_SERVING: AtomicBool = AtomicBool::new(false);

pub(crate) fn set_serving(is_serving: bool) {
    IS_SERVING.store(is_serving, Ordering::Relaxed);
}

/// Returns whether the engine has finished its start.
pub(crate) fn is_serving() -> bool {
    IS_SERVING.load(Ordering::Relaxed)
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
