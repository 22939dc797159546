//! Brings a restored host back into service, and tells the user the outcome.
//!
//! A backup may be out of date, so a restored host is *on hold*: its containers stay disconnected
//! until the other hosts have brought it up to date, or the user confirms that this is not needed.

use std::time::{Duration, Instant};

use weave_api_types::v1::restore::{ConfirmRestore, RestoreProgress};
use weave_client::output::progress;
use weave_host_net::bridge::is_port;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::Netlink;

use crate::{Env, Failure, Outcome, out};

/// Exit status if the host is still on hold.
const ON_HOLD: u8 = 2;
/// How long the command waits for other hosts, which the user may have only just started. Hosts
/// that dial this one retry every 6 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that the daemon gets to resume service by itself after the last host has answered.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Time that the daemon gets to reconnect the containers after the hold.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

/// What the user confirms about the cluster, so that a restored host can resume service without
/// hearing from all other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreConfirmation {
    /// Nothing is confirmed, so the host has to wait for answers from other hosts.
    None,
    /// None of the hosts that the backup trusts has been revoked since.
    Members,
    /// As `Members`, and the hosts that don't answer are permanently gone.
    MembersAndLosses,
}

/// Waits for the other hosts to answer, and then puts this host back into service if the user's
/// confirmation covers what is still unknown.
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

/// Waits until no further host is likely to answer, and returns the progress of the restore.
/// Returns `None` if the host is already back in service.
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

        // Keep waiting while answers are missing. Even if this host knows no peers, hosts that
        // joined after the backup may still dial it.
        if hold.needs_force() {
            last_awaited = Instant::now();
        }
        if started.elapsed() >= ANSWER_TIMEOUT || last_awaited.elapsed() >= SETTLE_TIME {
            return Ok(Some(hold));
        }
        tokio::time::sleep(POLL).await;
    }
}
