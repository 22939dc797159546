//! The task that finds out to which multicast groups this host and its containers listen
//! (docs/reference/traffic.md).
//!
//! It reads the groups from each container's network namespace whenever the container sends a
//! membership report, and once a minute. The result lets the BPF programs and the other hosts
//! deliver multicast only where it is wanted. A container whose groups cannot be tracked receives
//! all groups.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weave_container_net::listeners::{self, MulticastReports};
use weave_container_net::namespaces::NamespaceFinder;
use weave_host_net::bridge::is_port;
use weave_host_net::device_names::PROBE_END;
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError};
use weave_node::NodeInput;
use weave_node::multicast::Groups;
use weave_process::ticks;

use crate::port_info;
use crate::shared::SharedHost;

/// A container that has joined more groups than this receives all multicast.
const MAX_GROUPS: usize = 256;
/// Maximum number of times that a container's groups are read within [`REREAD`]. Beyond that it
/// receives all multicast, so that its frequent changes cause no more gossip.
const MAX_READINGS: u32 = 200;
/// Interval at which the groups of all containers are read, to catch changes that send no
/// membership report.
const REREAD: Duration = Duration::from_secs(60);
/// Delay after which a container's groups are read again if it is new or has left a group. By then,
/// its runtime has set it up, or its restarted server has joined again, and the report of that may
/// be lost. Also the delay after an error.
const SOON: Duration = Duration::from_secs(5);
/// Shortest pause after reading the groups. Within the two limits, the pause is four times as long
/// as the reading took, which limits the work that a container can cause.
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// Longest pause after reading the groups.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// A container's port, with the multicast groups that were last read from the container.
struct MulticastPort {
    link: Link,
    /// Source MAC address of the container's membership reports; `None` if it may use any address.
    mac: Option<Mac>,
    /// Whether `groups` is up to date.
    is_current: bool,
    /// Time at which the groups are read again even without a membership report.
    due: Instant,
    /// Number of times that the groups were read since `counted_until` last expired.
    readings: u32,
    counted_until: Instant,
    /// Groups that the container has joined; `None` if it receives all groups.
    groups: Option<Groups>,
}

impl MulticastPort {
    fn new(host: &SharedHost, link: Link) -> Self {
        // A port that weave did not create, or that may use any source address, may also receive
        // multicast on behalf of others. Without a MAC address it gets all groups.
        let mac = if is_port(&link.name) {
            port_info::checked_mac(&host.config, &link)
        } else {
            None
        };

        Self {
            link,
            mac,
            is_current: false,
            due: Instant::now() + SOON,
            readings: 0,
            counted_until: ticks::next(REREAD),
            groups: None,
        }
    }

    /// Returns the ID of the container's namespace, and the index of its interface there. Returns
    /// `None` if the container's groups are not tracked, so that it receives all of them.
    fn followed_end(&self, host: &SharedHost) -> Option<(i32, u32)> {
        // A sandbox's egress rules block membership reports, so its changes would go unnoticed.
        if self.mac.is_none()
            || self.readings >= MAX_READINGS
            || host.policy.may_be_sandbox(&self.link)
        {
            return None;
        }

        self.link.peer_nsid.zip(self.link.peer)
    }

    /// Returns whether the container has a list of groups, although its reports no longer arrive.
    fn is_unheard(&self, host: &SharedHost) -> bool {
        self.groups.is_some() && host.policy.may_be_sandbox(&self.link)
    }
}

/// Tracks the multicast groups until aborted. After an error, the host receives all groups until
/// the next attempt.
pub(crate) async fn follow(host: Arc<SharedHost>) {
    loop {
        let Err(error) = follow_bridge(&host).await;
        tracing::debug!(%error, "this host gets all multicast for now");
        host.listeners
            .send_modify(|listeners| listeners.ports.clear());
        host.node.tell(NodeInput::Groups(None)).await;
        sleep(SOON).await;
    }
}

/// Runs until the bridge is gone.
async fn follow_bridge(host: &SharedHost) -> Result<Infallible, NetError> {
    let bridge = host.nl.link(&host.config.options.weave_bridge).await?;
    let reports = MulticastReports::open(host.nl.ns(), bridge.index).await?;
    let mut ports = BTreeMap::new();
    let mut containers = NamespaceFinder::default();
    let mut policy = host.policy.enforced().subscribe();

    loop {
        let began = Instant::now();
        let found = host.nl.link_by_index(bridge.index).await?;
        found.ok_or_else(|| NetError::NoBridge(bridge.name.clone()))?;
        read(host, bridge.index, &mut ports, &mut containers).await?;

        let due = ports
            .values()
            .map(|port| port.due)
            .fold(ticks::next(REREAD), Instant::min);
        sleep((4 * began.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE)).await;

        // Wait for a report from this host or one of its containers. Reports from the containers of
        // other hosts pass the bridge too, and are ignored.
        loop {
            let senders = tokio::select! {
                senders = reports.senders() => senders,
                () = host.links_changed.notified() => break,
                () = sleep_until(due) => break,
                Ok(()) = policy.changed() => Some(BTreeSet::new()),
            };

            // If messages were lost, any port may have sent one.
            let has_sent = |mac: Option<Mac>| {
                mac.is_some_and(|mac| senders.as_ref().is_none_or(|all| all.contains(&mac)))
            };
            for port in ports.values_mut() {
                port.is_current &= !has_sent(port.mac) || port.readings > MAX_READINGS;
            }

            if has_sent(bridge.mac)
                || ports
                    .values()
                    .any(|port| !port.is_current || port.is_unheard(host))
            {
                break;
            }
            sleep(MIN_PAUSE).await;
        }
    }
}

/// Reads the groups of the ports that are new or out of date, and passes the result to the node and
/// the worker.
async fn read(
    host: &SharedHost,
    bridge: u32,
    ports: &mut BTreeMap<u32, MulticastPort>,
    containers: &mut NamespaceFinder,
) -> Result<(), NetError> {
    let mut links = host.nl.ports(bridge).await?;
    // Skip the overlays' own ports, which are the ones with the bridge's "isolated" flag.
    links.retain(|link| link.running && !link.port.is_some_and(|port| port.isolated));
    links.retain(|link| !link.name.starts_with(PROBE_END));

    let mut earlier = std::mem::take(ports);
    for link in links {
        let known = earlier.remove(&link.index).filter(|port| port.link == link);
        let mut port = known.unwrap_or_else(|| MulticastPort::new(host, link));
        if port.due <= Instant::now() {
            port.due = ticks::next(REREAD);
            port.is_current = false;
        }
        if port.counted_until <= Instant::now() {
            port.counted_until = ticks::next(REREAD);
            port.readings = 0;
        }
        port.is_current &= !port.is_unheard(host);
        ports.insert(port.link.index, port);
    }

    containers.refresh();
    for port in ports.values_mut().filter(|port| !port.is_current) {
        let before = port.groups.take();
        if let Some((nsid, index)) = port.followed_end(host)
            && let Some(ns) = containers.open(&host.nl, nsid).await?
        {
            let groups = listeners::joined_by_container(&ns, index).await;
            port.groups = groups.filter(|groups| groups.len() <= MAX_GROUPS);
        }
        if before
            .zip(port.groups.as_ref())
            .is_some_and(|(before, now)| !before.is_subset(now))
        {
            port.due = port.due.min(Instant::now() + SOON);
        }

        port.readings += 1;
        port.is_current = true;
    }

    let listed: BTreeMap<u32, Groups> = ports
        .iter()
        .filter_map(|(index, port)| Some((*index, port.groups.clone()?)))
        .collect();

    let mut all = listeners::joined(host.nl.ns(), bridge).await;
    if listed.len() != ports.len() {
        all = None;
    }
    if let Some(all) = &mut all {
        all.extend(listed.values().flatten());
    }

    host.listeners
        .send_modify(|listeners| listeners.ports = listed);
    host.node.tell(NodeInput::Groups(all)).await;
    Ok(())
}
