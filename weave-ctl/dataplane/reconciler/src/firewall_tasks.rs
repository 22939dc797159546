//! Tasks that maintain this daemon's firewall rules.
//!
//! `follow` updates the rules when interfaces or addresses change, and `repair` restores them when
//! another program has changed them. `nft`, `iptables` and `firewall-cmd` can hang, so only these
//! tasks, and the requests that change rules, ever wait for them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_firewall::iptables::Backends;
use weave_firewall::subscription::FirewallSubscription;

use crate::Repairs;
use crate::firewall::FirewallInputs;
use crate::shared::SharedHost;

/// Delay between a notification and the check, as rules usually change in groups.
const PAUSE: Duration = Duration::from_millis(500);
/// Minimum pause after a check, as a multiple of its duration: listing the rules of thousands of
/// services is slow.
const PAUSE_FACTOR: u32 = 20;
/// Maximum pause after a check. Without it, a check that waited for a hanging program would cause a
/// very long pause.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Minimum delay after a repair, so that a conflict with another program does not cause a busy
/// loop.
const REPAIR_DELAY: Duration = Duration::from_secs(5);
/// Interval between checks without a notification.
const INTERVAL: Duration = Duration::from_secs(5);

/// Makes the rules follow the interfaces and ranges. Runs until aborted.
pub(crate) async fn follow(host: Arc<SharedHost>) {
    let mut wanted = host.firewall.inputs();
    let mut gateways = host.firewall.gateway_rules.changes();

    loop {
        let FirewallInputs {
            links,
            ranges,
            peers,
        } = wanted.borrow_and_update().clone();

        if !links.is_empty() {
            if let Err(error) = host.exposure.adapt(&links).await {
                let fault = "the firewall rules between weave and other bridges are out of date";
                host.repairs.add("rules", fault, Err(error));
            }
            host.firewall.port_rules.adapt(&links, peers).await;
            host.firewall.traffic_rules.adapt(&links).await;
        }

        if let Err(error) = host.exposure.set_local_ranges(ranges).await {
            let fault = "the firewall rules of --no-masq-local are out of date";
            host.repairs.add("rules", fault, Err(error));
        }

        if let Err(error) = host.install_gateway_rules().await {
            let fault = "the firewall rules of Docker's bridges are out of date";
            host.repairs.add("rules", fault, Err(error));
        }

        tokio::select! {
            _ = wanted.changed() => {}
            _ = gateways.changed() => {}
        }
    }
}

/// Restores rules that another program has changed or deleted, and admits container traffic in a
/// firewall that was started later. The rules are checked when nftables reports a change, and
/// periodically for legacy iptables, which reports none. A failed installation is retried, with a
/// delay that doubles up to [`MAX_PAUSE`]. Runs until aborted.
pub(crate) async fn repair(host: Arc<SharedHost>) {
    let traffic_rules = &host.firewall.traffic_rules;
    let mut subscription = None;
    let mut retry_delay = INTERVAL;
    let mut retry_at = Instant::now();

    loop {
        let is_poll = subscription.is_some();
        if !is_poll {
            // Subscribe before checking, so that no change is missed.
            let subscribed = FirewallSubscription::subscribe(host.nl.ns()).await;
            match subscribed {
                Ok(subscribed) => subscription = Some(subscribed),
                Err(error) => tracing::debug!(%error, "polling the firewall for changes"),
            }
        }

        let began = Instant::now();
        let mut repairs = Repairs::default();
        let backends = if is_poll {
            Backends::Legacy
        } else {
            Backends::All
        };
        traffic_rules.repair(backends, &mut repairs).await;

        if !is_poll {
            host.firewall.announce_change();
            host.exposure.repair_rules(&mut repairs).await;
            host.firewall.port_rules.repair(&mut repairs).await;
            host.firewall
                .gateway_rules
                .repair(&host.nl, &mut repairs)
                .await;
        }

        let mut pause = (began.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
        if !repairs.is_empty() {
            pause = pause.max(REPAIR_DELAY);
            host.repairs.record(&repairs);
        }

        if !has_failed(&host).await {
            retry_delay = INTERVAL;
            retry_at = Instant::now();
        } else if !is_poll {
            pause = pause.min(retry_delay);
            retry_at = Instant::now() + retry_delay;
            retry_delay = (retry_delay * 2).min(MAX_PAUSE);
        }

        // Count the pause from now, not from the next change. A flush leaves the host unprotected,
        // so one that follows a quiet period must be repaired at once.
        let checked = Instant::now();
        if wait_for_change(subscription.as_ref(), &host, retry_at).await {
            subscription = None;
        }
        tokio::time::sleep(pause.saturating_sub(checked.elapsed()).max(PAUSE)).await;
    }
}

/// Returns whether the last installation of any rules has failed and needs a retry. The rules for
/// the mesh ports are not included, because [`follow`] retries those.
async fn has_failed(host: &SharedHost) -> bool {
    host.exposure.has_failed() || host.firewall.traffic_rules.has_failed().await
}

/// Waits until the rules may have changed, or a retry is due. Returns `true` if all rules have to
/// be checked, and `false` if only legacy iptables is due for its periodic check.
async fn wait_for_change(
    subscription: Option<&FirewallSubscription>,
    host: &SharedHost,
    retry_at: Instant,
) -> bool {
    let Some(subscription) = subscription else {
        tokio::time::sleep(INTERVAL).await;
        return true;
    };

    loop {
        match tokio::time::timeout_at(weave_process::ticks::next(INTERVAL), subscription.wait())
            .await
        {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => {
                tracing::debug!(%error, "the subscription to firewall changes has failed");
                return true;
            }
            Err(_) if retry_at <= Instant::now() && has_failed(host).await => return true,
            Err(_) if host.firewall.traffic_rules.needs_polling().await => return false,
            Err(_) => {}
        }
    }
}
