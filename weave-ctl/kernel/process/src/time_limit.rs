//! Time limits for calls to other programs.

use std::time::Duration;

use crate::problems;

/// The error returned when another program does not answer in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{program} has not answered within {} s", limit.as_secs())]
pub struct TimedOut {
    program: String,
    limit: Duration,
}

/// Waits at most `limit` for a call to another program. `program` names it in the error message,
/// for example `nft` or `Docker`. The name is also a key in the problem registry, so it must come
/// from a fixed set.
///
/// # Errors
/// If the call takes longer than `limit`. The timeout is also recorded in [`problems`], and a later
/// call to the same program that finishes in time clears it.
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
