//! What every command needs to reach the daemon: the environment, the HTTP client, and errors with
//! exit statuses.
//!
//! `Env` contains the settings from environment variables and creates a `DaemonClient`. Commands
//! return a `Failure`, which pairs a message with an exit status. This crate only reads the state
//! of the host. It never starts or stops the daemon.

#[macro_use]
mod failure;

pub mod advice;
pub mod client;
pub mod env;
pub mod output;
pub mod peers;
pub mod presence;
pub mod shell;
pub mod systemctl;

use std::time::Duration;

pub use env::Env;
pub use failure::{Failure, Outcome, suggestion};
use output::note;

/// Runs an asynchronous command to completion.
///
/// # Errors
/// If the command fails, or the runtime can't be started.
pub fn block_on<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| failure!("cannot start the runtime: {e}"))?;
    let result = runtime.block_on(future);

    // Dropping the runtime would wait for blocked DNS lookups, and so exceed the command's time
    // limit.
    runtime.shutdown_timeout(Duration::from_secs(5));
    result
}

/// Runs a read-only request, and abandons it after `limit`.
///
/// # Errors
/// If the request fails or times out.
pub async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(limit, request).await {
        Ok(result) => result,
        Err(_) => bail!(
            "Timed out after {} s: the daemon or Docker is not responding. Run 'weave doctor'.",
            limit.as_secs()
        ),
    }
}

/// Fails unless the user is root.
///
/// # Errors
/// If the effective user is not root.
pub fn need_root() -> Outcome {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::error(output::shared_wording(
        "weave must be run as 'root' when run locally",
        "This command needs root: run it with sudo.",
    )))
}
