//! Time limits for calls to other programs.

use std::time::Duration;

use crate::problems;

/// A program has not answered in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{program} has not answered within {} s", limit.as_secs())]
pub struct TimedOut {
    program: String,
    limit: Duration,
}

/// Waits for a call to another program. `program` is the subject of the error's text, such as `nft`
/// or `Docker`; it must come from a fixed set.
///
/// # Errors
/// Fails after `limit`. That is one of the [`problems`] until a call of the program ends in time.
pub async fn within<T>(
    limit: Duration,
    program: &str,
    call: impl Future<Output = T>,
) -> Result<T, TimedOut> {
    let result = tokio::time::timeout(limit, call)
        .await
        .map_err(|_| TimedOut {
            program: program.to_owned(),
            limit,
        });

    problems::set_timeout(program, result.as_ref().err().cloned());
    result
}
