//! Tells an engine that is slow from one that is starting. Docker calls its plugins before its API
//! answers, so a call that waits for the API would then never end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::DockerError;
use crate::http::TransportError;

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

/// Waits for requests to the API while Docker waits for the plugin: briefly if the engine may be
/// starting, and otherwise for as long as they take.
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
