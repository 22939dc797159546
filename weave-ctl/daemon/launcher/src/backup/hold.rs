//! Waits for the end of the hold on a restored host, and tells the user what came of it.

use std::time::{Duration, Instant};

use weave_api_types::v1::restore::{ConfirmRestore, RestoreProgress};
use weave_client::output::progress;

use crate::{Env, Failure, Outcome, out};

/// Exit status if the host is still on hold.
const ON_HOLD: u8 = 2;
/// Age of the daemon, in seconds, until which hosts are waited for. Those that dial it do so every 6 s.
const WAIT_SECONDS: u64 = 15;
/// Time that the daemon gets to end the hold by itself after the last answer.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// What the user vouches for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confirmation {
    /// Nothing: only other hosts can end the hold.
    None,
    /// No host that this one trusts was revoked.
    Members,
    /// Moreover, the hosts that don't answer are lost.
    MembersAndLosses,
}

/// Waits for the other hosts, and ends the hold if the user's confirmation is enough for that.
///
/// # Errors
/// If no daemon answers, this host is revoked or a clone, or it stays on hold.
pub async fn finish(confirmation: Confirmation, env: &Env) -> Outcome {
    let mut env = env.clone();
    env.follow_daemon();
    progress("Waiting for the other hosts to answer...");
    if let Some(hold) = wait(&env).await? {
        let force = confirmation == Confirmation::MembersAndLosses;
        let is_enough = force || confirmation == Confirmation::Members && !hold.needs_force();
        if !is_enough {
            let text = format!(
                "WARNING: {hold}.\nMeanwhile its containers are disconnected.\nNext: {}.",
                hold.advice()
            );
            return Err(Failure::new(ON_HOLD, text));
        }
        env.client().send(&ConfirmRestore { force }).await?;
    }
    out("This host is back in service.\n");
    Ok(())
}

/// Returns the state of the hold once no further answer is likely; `None` if it has ended.
async fn wait(env: &Env) -> Result<Option<RestoreProgress>, Failure> {
    let mut last_awaited = Instant::now();
    loop {
        let report = env.client().report().await?;
        if let Some(why) = report.cluster.and_then(|cluster| cluster.shut_out) {
            bail!("ERROR: {why}");
        }
        let process = report.process.unwrap_or_default();
        let Some(hold) = process.restore else {
            return Ok(None);
        };
        // Hosts that have joined since the backup may still dial one that knows nobody.
        if hold.needs_force() {
            last_awaited = Instant::now();
        }
        if process.uptime_seconds >= WAIT_SECONDS || last_awaited.elapsed() >= SETTLE_TIME {
            return Ok(Some(hold));
        }
        tokio::time::sleep(POLL).await;
    }
}
