//! Tasks that maintain this daemon's firewall rules.
//!
//! `follow` updates the rules when interfaces or addresses change, and `repair` restores them when
//! another program has changed them. `nft`, `iptables` and `firewall-cmd` can hang, so only these
//! tasks, and the requests that change rules, ever wait for them.

mod gateway_rules;
pub(crate) mod port_rules;
pub(crate) mod traffic_rules;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_firewall::iptables::Backends;
use weave_firewall::subscription::FirewallSubscription;
use weave_netlink::link::Link;
use weave_types::address::Cidr;

use crate::Repairs;
use crate::handle::SharedHost;
use gateway_rules::GatewayRules;
use port_rules::PortRules;
use traffic_rules::TrafficRules;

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

/// The parts of the host's state from which the rules are generated.
#[derive(Clone, Default)]
struct FirewallInputs {
    links: Arc<[Link]>,
    /// Address ranges for which traffic from outside is not masqueraded.
    ranges: Vec<Cidr>,
    /// Peers that the operator has configured.
    peers: Vec<SocketAddr>,
}

/// Rules of the host, and what they are made from.
pub(crate) struct Firewall {
    pub(crate) port_rules: PortRules,
    pub(crate) traffic_rules: TrafficRules,
    pub(crate) gateway_rules: GatewayRules,
    wanted: watch::Sender<FirewallInputs>,
    changed: watch::Sender<()>,
}

impl Firewall {
    pub(crate) fn new(port_rules: PortRules, traffic_rules: TrafficRules) -> Self {
        Self {
            port_rules,
            traffic_rules,
            gateway_rules: GatewayRules::default(),
            wanted: watch::Sender::default(),
            changed: watch::Sender::default(),
        }
    }

    /// Returns a receiver that is notified when another program may have changed the firewall.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Requests that the rules be adapted to the host's interfaces.
    pub(crate) fn adapt(&self, links: &[Link]) {
        self.wanted
            .send_modify(|wanted| wanted.links = links.into());
    }

    /// Requests that traffic from outside to these ranges not be masqueraded (`--no-masq-local`).
    pub(crate) fn set_local_ranges(&self, ranges: Vec<Cidr>) {
        self.wanted.send_modify(|wanted| wanted.ranges = ranges);
    }

    /// Requests that the mesh ports be opened on the interfaces that lead to these peers.
    pub(crate) fn set_given_peers(&self, peers: Vec<SocketAddr>) {
        self.wanted.send_modify(|wanted| wanted.peers = peers);
    }
}

/// Makes the rules follow the interfaces and ranges. Runs until aborted.
pub(crate) async fn follow(host: Arc<SharedHost>) {
    let mut wanted = host.firewall.wanted.subscribe();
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

        if let Err(error) = host.firewall.gateway_rules.install(&host).await {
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
            host.firewall.changed.send_replace(());
            host.exposure.repair_rules(&mut repairs).await;
            host.firewall.port_rules.repair(&mut repairs).await;
            host.firewall
                .gateway_rules
                .repair(&host, &mut repairs)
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
