//! Waits for the end of the hold on a restored host, and tells the user what came of it.

use std::time::{Duration, Instant};

use weave_api_types::v1::restore::{ConfirmRestore, RestoreProgress};
use weave_client::output::progress;
use weave_host_net::bridge::is_port;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::Netlink;

use crate::{Env, Failure, Outcome, out};

/// Exit status if the host is still on hold.
const ON_HOLD: u8 = 2;
/// Time for which the command waits for other hosts, which the user may just have started. Those
/// that dial this one do so every 6 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that the daemon gets to end the hold by itself after the last answer.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Time that the daemon gets to reconnect the containers after the hold.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

/// What the user vouches for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreConfirmation {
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
/// If no daemon answers, this host is revoked or a clone, it stays on hold, or a container stays
/// disconnected.
pub async fn finish(confirmation: RestoreConfirmation, env: &Env) -> Outcome {
    let mut env = env.clone();
    env.follow_daemon();

    progress("Waiting for the other hosts to answer...");
    if let Some(hold) = wait(&env).await? {
        let force = confirmation == RestoreConfirmation::MembersAndLosses;
        let is_enough =
            force || (confirmation == RestoreConfirmation::Members && !hold.needs_force());
        if !is_enough {
            let text = format!(
                "WARNING: {hold}.\nMeanwhile its containers are disconnected.\nNext: {}.",
                hold.advice()
            );
            return Err(Failure::new(ON_HOLD, text));
        }
        env.client().send(&ConfirmRestore { force }).await?;
    }

    wait_for_containers().await?;
    out("This host is back in service.\n");
    Ok(())
}

/// Waits until the ports of all containers are up again.
async fn wait_for_containers() -> Outcome {
    let netlink = Netlink::current().await?;
    let deadline = Instant::now() + RECONNECT_TIMEOUT;

    while Instant::now() < deadline {
        let links = netlink.links().await?;
        let mut ports = links
            .iter()
            .filter(|link| is_port(&link.name) && !link.is_unfinished());
        if ports.all(|port| port.up) {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }

    bail!("The hold has ended, but some containers are still disconnected. Run 'weave doctor'.")
}

/// Returns the state of the hold once no further answer is likely; `None` if it has ended.
async fn wait(env: &Env) -> Result<Option<RestoreProgress>, Failure> {
    let started = Instant::now();
    let mut last_awaited = started;

    loop {
        let report = env.client().report().await?;
        if let Some(why) = report.cluster.and_then(|cluster| cluster.exclusion) {
            bail!("ERROR: {why}");
        }
        let Some(hold) = report.process.unwrap_or_default().restore else {
            return Ok(None);
        };

        // Hosts that have joined since the backup may still dial one that knows nobody.
        if hold.needs_force() {
            last_awaited = Instant::now();
        }
        if started.elapsed() >= ANSWER_TIMEOUT || last_awaited.elapsed() >= SETTLE_TIME {
            return Ok(Some(hold));
        }
        tokio::time::sleep(POLL).await;
    }
}
