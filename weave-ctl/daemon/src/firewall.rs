//! Background task that restores the firewall rules of this daemon. The rules are checked when nftables reports a
//! change, and periodically for legacy iptables, which reports none.

use std::time::{Duration, Instant};

use weave_net::Netlink;
use weave_net::firewall::subscription::Subscription;

use super::event::{CallPhase, Event, Events};
use super::exposure::Exposure;
use super::port_rules::PortRules;
use super::repairs::Repairs;
use super::service::ServiceManager;
use super::traffic_rules::TrafficRules;

/// Delay between a notification and the check, as rules usually change in groups.
const PAUSE: Duration = Duration::from_millis(500);
/// Minimum pause after a check, as a multiple of its duration: listing the rules of thousands of services is slow.
const PAUSE_FACTOR: u32 = 20;
/// Minimum delay after a repair, so that a conflict with another program does not cause a busy loop.
const REPAIR_DELAY: Duration = Duration::from_secs(5);
/// Interval between checks without a notification.
const INTERVAL: Duration = Duration::from_secs(5);

/// Restores rules that another program has changed or deleted, and admits container traffic in a firewall that was
/// started later. Runs until aborted.
pub(crate) async fn watch(
    nl: Netlink,
    exposure: Exposure,
    port_rules: PortRules,
    traffic_rules: TrafficRules,
    services: ServiceManager,
    events: Events,
) {
    let mut subscription = None;
    loop {
        let is_poll = subscription.is_some();
        if !is_poll {
            // Subscribed before the check, so that no change is missed.
            subscription = match Subscription::subscribe(nl.ns()).await {
                Ok(subscription) => Some(subscription),
                Err(error) => {
                    tracing::debug!("{error}");
                    None
                }
            };
        }
        let began = Instant::now();
        let mut repairs = Repairs::default();
        traffic_rules.repair(is_poll, &mut repairs).await;
        if !is_poll {
            services.check_rules();
            events
                .send(Event::Call(
                    CallPhase::AtOnce,
                    Box::new(|daemon| daemon.check_policy_firewall()),
                ))
                .await;
            exposure.repair_rules(&mut repairs).await;
            port_rules.repair(&mut repairs).await;
        }
        let mut pause = PAUSE.max(began.elapsed() * PAUSE_FACTOR);
        if !repairs.is_empty() {
            pause = pause.max(REPAIR_DELAY);
            events.send(Event::Repaired(repairs)).await;
        }
        if wait_for_change(subscription.as_ref(), &traffic_rules).await {
            subscription = None;
        }
        tokio::time::sleep(pause).await;
    }
}

/// Waits until the rules may have changed. Returns `true` if all rules have to be checked, and `false` if only legacy
/// iptables is due for its periodic check.
async fn wait_for_change(subscription: Option<&Subscription>, traffic_rules: &TrafficRules) -> bool {
    let Some(subscription) = subscription else {
        tokio::time::sleep(INTERVAL).await;
        return true;
    };
    loop {
        match tokio::time::timeout(INTERVAL, subscription.wait()).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => {
                tracing::debug!("{error}");
                return true;
            }
            Err(_) if traffic_rules.needs_polling().await => return false,
            Err(_) => {}
        }
    }
}
