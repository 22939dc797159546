//! Requests to Docker for the checks.

use std::time::Duration;

use weave_docker_client::{DockerError, EngineUrl};
use weave_process::time_limit;

/// Waits for a request to the default engine. A host without one has no containers, so the request
/// is not sent.
pub(crate) async fn ask<T: Default>(
    limit: Duration,
    request: impl Future<Output = Result<T, DockerError>>,
) -> Result<T, String> {
    if EngineUrl::from_environment().is_missing_socket() {
        return Ok(T::default());
    }

    match time_limit::within(limit, "Docker", request).await {
        Ok(reply) => reply.map_err(|error| error.to_string()),
        Err(late) => Err(late.to_string()),
    }
}
