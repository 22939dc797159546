//! Ports: the host's ends of the interfaces of containers.
//!
//! `Ports` follows the kernel's notifications and periodic scans. For each port it attaches the BPF
//! programs, applies source validation and network isolation, and tells the node. It also repairs
//! misconfigured ports, and keeps a port down if its address has no lease or its network cannot be
//! isolated.

mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use weave_common::PortSources;
use weave_container_net::ps;
use weave_firewall::expose;
use weave_host_net::bridge::{self, HOST_END, is_port};
use weave_host_net::bridge_check::{self, NOT_IN_BRIDGE};
use weave_host_net::identity::PortIdentity;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError};
use weave_node::NodeInput;
use weave_node::policy::{FreeSources, PolicyInput, PortChange, PortInfo, SenderAddresses};
use weave_overlay::fastdp::datapath::{self, Datapath, DatapathError};
use weave_overlay::policy::FilteredPort;
use weave_process::problems::ContainerFeature;
use weave_types::Now;
use weave_types::address::IpNetwork;
use weave_types::sources::Sources;

use self::verdict::{ClosedPortReason, PortFacts, PortVerdict};
use crate::handle::SharedHost;
use crate::isolation::Isolation;
use crate::lease::LeaseGuard;
use crate::overlays::Overlays;
use crate::{Config, PortDownGuard, Repairs};

/// Time that a port may take to come up while its container is being attached.
const GRACE: Duration = Duration::from_secs(1);
/// Interval at which a closed port is checked while only its admission, the wait for its policy
/// rules, keeps it from being reopened.
const REOPEN_INTERVAL: Duration = Duration::from_millis(200);

/// Receives the name of each port that has been deleted.
pub(crate) type OnDeleted = Box<dyn Fn(&str) + Send + Sync>;

/// State of one port.
struct PortState {
    /// The port's hairpin setting. It is remembered here, because a port loses it on leaving the
    /// bridge.
    hairpin: bool,
    /// MAC address for which the bridge has a static entry at this port.
    pinned: Option<Mac>,
    /// Description of the port, if its container may send from further networks.
    with_sources: Option<PortInfo>,
    /// Refers to the port's `PortDownGuard`. While that exists, the port waits for its rules and
    /// must stay down.
    admission: Weak<()>,
    condition: PortCondition,
}

/// Condition of a port at its last check.
#[derive(Clone, Copy)]
enum PortCondition {
    Normal,
    /// Down or wrongly configured since this time.
    Misconfigured(Now),
    /// Set down by this daemon, or left without a bridge before its start.
    Closed,
}

/// Ports of the bridge.
pub(crate) struct Ports {
    by_index: BTreeMap<u32, PortState>,
    on_deleted: OnDeleted,
    /// For containers that may send from extra networks, the parts of those networks that nobody
    /// else uses. `None` until the node has reported them.
    free: Option<FreeSources>,
    /// Networks of the ports.
    pub(crate) isolation: Isolation,
    pub(crate) lease: LeaseGuard,
    /// Time at which a misconfigured or closed port must be checked again.
    deadline: Option<Now>,
}

/// Returns the interval at which to poll this many containers: one second for each, so that the
/// cost of polling does not grow with their number.
pub(crate) fn polling_interval(containers: usize) -> Duration {
    Duration::from_secs(containers as u64)
}

pub(crate) fn info(link: &Link) -> PortInfo {
    let sender = link.identity().map(
        |PortIdentity {
             mac,
             substitute,
             addrs,
             sources,
         }| SenderAddresses {
            mac: substitute.unwrap_or(mac),
            chosen_mac: substitute.and(Some(mac)),
            addresses: addrs,
            sources,
        },
    );

    PortInfo {
        ifindex: link.index,
        name: link.name.clone(),
        netns_id: link.peer_nsid,
        sender,
        was_restricted: link.has_mark(DeviceMark::Restricted),
    }
}

/// Returns the addresses of a port's container; `None` if they are not checked.
fn checked<'a>(config: &Config, port: &'a PortInfo) -> Option<&'a SenderAddresses> {
    port.sender
        .as_ref()
        .filter(|sender| !config.options.no_spoof_check && sender.sources != Sources::Any)
}

/// Returns the MAC address of a port's container; `None` if it is not checked.
pub(crate) fn checked_mac(config: &Config, link: &Link) -> Option<Mac> {
    checked(config, &info(link)).map(|sender| sender.mac)
}

/// Returns the sources that a port's container may use; `None` for all.
fn source(config: &Config, port: &PortInfo, free: &FreeSources) -> Option<PortSources> {
    let sender = checked(config, port)?;
    let further = if sender.sources != Sources::None {
        free.get(&port.ifindex)
    } else {
        None
    };
    let further = further.map_or(&[][..], Vec::as_slice);

    let mut own = sender.addresses.clone();
    if let Some(chosen) = sender.chosen_mac {
        own.push(datapath::link_local(chosen).into());
    }

    Some(datapath::source(sender.mac, &own, further))
}

/// Returns a port as the filters of network policy need it.
pub(crate) fn filtered(config: &Config, port: &PortInfo, free: &FreeSources) -> FilteredPort {
    FilteredPort {
        name: port.name.clone(),
        source: source(config, port, free),
        mac: port.sender.as_ref().map(|sender| sender.mac),
    }
}

/// Tells the fast path whether a port has a bandwidth limit.
fn set_limited(datapath: Option<&mut Datapath>, ifindex: u32, is_limited: bool) {
    if let Some(Err(error)) = datapath.map(|datapath| datapath.set_limited(ifindex, is_limited)) {
        tracing::warn!(%error, "cannot apply a bandwidth limit to the fast path");
    }
}

/// Removes a deleted interface from the fast path.
fn forget(datapath: &mut Datapath, ifindex: u32) {
    let as_port = datapath.remove_port(ifindex);
    if let Err(error) = as_port.and(datapath.remove_underlay(ifindex)) {
        tracing::warn!(%error, "cannot remove a deleted interface from the fast path");
    }
}

impl PortState {
    fn new(name: &str) -> Self {
        Self {
            hairpin: name.starts_with(HOST_END),
            pinned: None,
            with_sources: None,
            admission: Weak::new(),
            condition: PortCondition::Normal,
        }
    }

    async fn close(
        &mut self,
        host: &SharedHost,
        link: &Link,
        reason: ClosedPortReason,
    ) -> Result<(), NetError> {
        self.condition = PortCondition::Closed;
        if !link.up {
            return Ok(());
        }

        tracing::warn!(port = %link.name, %reason, "closing a port");
        match host.nl.set_down(link).await {
            // The container has ended.
            Err(error) if error.errno() == Some(libc::ENODEV) => Ok(()),
            result => result,
        }
    }

    /// Puts the port into the bridge and brings it up. If the runtime may still be setting the port
    /// up, does nothing yet, and returns the end of the grace period.
    async fn open(
        &mut self,
        host: &SharedHost,
        now: Now,
        link: &Link,
        bridge: &Link,
        repairs: &mut Repairs,
    ) -> Option<Now> {
        let before = std::mem::replace(&mut self.condition, PortCondition::Normal);
        let fault = bridge_check::port_fault(Some(link), bridge, None)?;

        let since = match before {
            PortCondition::Normal => Some(now),
            PortCondition::Misconfigured(since) => Some(since),
            PortCondition::Closed => None,
        };

        if let Some(since) = since
            && fault != NOT_IN_BRIDGE
            && now < since + GRACE
        {
            self.condition = PortCondition::Misconfigured(since);
            return Some(since + GRACE);
        }

        match bridge::reset_container_port(&host.nl, link, bridge, self.hairpin).await {
            Ok(()) if matches!(before, PortCondition::Closed) => {}
            // The container has ended.
            Err(error) if error.errno() == Some(libc::ENODEV) => {}
            result => repairs.add("container", format!("{} {fault}", link.name), result),
        }
        None
    }

    /// Leaves the port as it is. If it can be reopened once its admission ends, returns when to
    /// check it again, because that causes no notification.
    fn leave(&mut self, now: Now, facts: PortFacts) -> Option<Now> {
        if !matches!(self.condition, PortCondition::Closed) {
            self.condition = PortCondition::Normal;
            return None;
        }

        let afterwards = PortFacts {
            is_admitting: false,
            ..facts
        };
        (afterwards.verdict() == PortVerdict::Open).then_some(now + REOPEN_INTERVAL)
    }
}

async fn tell(host: &SharedHost, change: PortChange) {
    host.node
        .tell(NodeInput::Policy(PolicyInput::Ports(change)))
        .await;
}

/// Looks for attached containers, whose addresses may be missing from the saved state, and tells
/// the node.
pub(crate) async fn find_attached(host: Arc<SharedHost>) {
    /// Pause before a failed search is repeated.
    const RETRY: Duration = Duration::from_secs(1);

    // The node allocates nothing meanwhile, because the addresses that it has no record of would
    // count as free.
    loop {
        match attached_addresses(&host).await {
            Ok(found) => return host.node.tell(NodeInput::Attached(found)).await,
            Err(error) => {
                tracing::warn!(%error, "cannot look for attached containers; trying again")
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn attached_addresses(
    host: &SharedHost,
) -> Result<Vec<(weave_types::owner::OwnerId, Vec<weave_types::address::Cidr>)>, NetError> {
    let (_, exposed) = bridge::exposed(&host.nl, &host.config.options.weave_bridge).await?;
    let containers = ps::list_attached(&host.nl, &host.config.options.weave_bridge).await?;

    let containers = containers
        .into_iter()
        .map(|container| (container.id.into(), container.cidrs));
    Ok(containers
        .chain([(expose::OWNER.into(), exposed)])
        .collect())
}

const SOURCE_CHECK: ContainerFeature = ContainerFeature {
    effect: "source addresses are not checked, and traffic bypasses the fast path",
    advice: "fix the error above; the daemon keeps trying",
};

impl Ports {
    pub(crate) fn new(on_deleted: OnDeleted) -> Self {
        Self {
            by_index: BTreeMap::new(),
            on_deleted,
            free: None,
            isolation: Isolation::default(),
            lease: LeaseGuard::default(),
            deadline: None,
        }
    }

    fn entry(&mut self, ifindex: u32, name: &str) -> &mut PortState {
        self.by_index
            .entry(ifindex)
            .or_insert_with(|| PortState::new(name))
    }

    /// Attaches the BPF program to a port. Without the program, its traffic takes the bridge, and
    /// its source addresses are not checked. A failure is reported, and the next scan tries again.
    fn attach_program(
        &mut self,
        config: &Config,
        datapath: Option<&mut Datapath>,
        port: &PortInfo,
    ) -> Result<(), DatapathError> {
        let PortInfo { ifindex, name, .. } = port;
        let has_networks =
            checked(config, port).is_some_and(|sender| sender.sources != Sources::None);
        self.entry(*ifindex, name).with_sources = has_networks.then(|| port.clone());

        let Some(datapath) = datapath else {
            return Ok(());
        };

        // Keep an earlier daemon's sources until the node has reported the free ones, so that a
        // floating address works throughout a restart.
        let is_adopted =
            has_networks && self.free.is_none() && datapath.sources().contains_key(ifindex);
        let wanted = source(
            config,
            port,
            self.free.as_ref().unwrap_or(&FreeSources::new()),
        );
        let validated = if is_adopted {
            Ok(())
        } else {
            datapath.set_source(*ifindex, wanted)
        };

        let added = match port.sender {
            Some(SenderAddresses {
                mac,
                chosen_mac: Some(chosen),
                ..
            }) => datapath.substitute_mac(name, *ifindex, chosen, mac),
            _ => datapath.add_port(name, *ifindex),
        };

        let attached = validated.and(added);
        SOURCE_CHECK.record_at(*ifindex, attached.as_ref().map(|_| ()));
        match attached {
            // Only fail if the interface still exists, as a short-lived container may be gone
            // already.
            Err(error) if nix::net::if_::if_nametoindex(name.as_str()) == Ok(*ifindex) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Gives the bridge a static entry for a container's MAC address, and stops it from flooding
    /// unknown unicast to that port. The bridge forgets addresses whose traffic takes the fast
    /// path, and would otherwise flood frames for them to every container.
    async fn pin_mac(&mut self, host: &SharedHost, link: &Link) {
        let wanted = checked_mac(&host.config, link);
        let known = self.entry(link.index, &link.name);
        let earlier = known.pinned;
        let Some(port) = link.port else { return };
        if wanted == earlier && port.floods_unicast == wanted.is_none() {
            return;
        }

        match bridge::pin_mac(&host.nl, link, earlier, wanted).await {
            Ok(()) => known.pinned = wanted,
            // Either the container has ended, or the next reconciliation tries again.
            Err(error) => {
                tracing::debug!(%error, "a container's MAC address is not pinned to its port")
            }
        }
    }

    /// Sets the additional source addresses of containers.
    pub(crate) fn set_free_sources(
        &mut self,
        config: &Config,
        overlays: &mut Overlays,
        free: FreeSources,
    ) {
        self.free = Some(free);
        let affected: Vec<_> = self
            .by_index
            .values()
            .filter_map(|port| port.with_sources.clone())
            .collect();
        for port in &affected {
            let _logged = self.attach_program(config, overlays.programs_mut(), port);
        }
    }

    /// Returns the networks from which the container behind a port may send.
    pub(crate) fn allowed(&self, ifindex: u32) -> &[IpNetwork] {
        let sender = self
            .by_index
            .get(&ifindex)
            .and_then(|port| port.with_sources.as_ref()?.sender.as_ref());
        sender.map_or(&[], |sender| sender.sources.networks())
    }

    /// Returns the time at which [`Self::repair`] has to look at a misconfigured or closed port
    /// again.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.deadline
    }

    /// Applies source validation to a port that is being attached or changed.
    pub(crate) async fn admit(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        link: &Link,
    ) -> Result<PortDownGuard, DatapathError> {
        self.update(host, overlays, link).await?;

        let known = &mut self.entry(link.index, &link.name).admission;
        let token = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&token);
        Ok(PortDownGuard(token))
    }

    /// Applies the addresses in the alias of a port, and tells the node of them.
    async fn update(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        link: &Link,
    ) -> Result<(), DatapathError> {
        let port = info(link);
        let attached = self.attach_program(&host.config, overlays.programs_mut(), &port);
        self.isolation.update(overlays, &port);
        self.pin_mac(host, link).await;
        tell(host, PortChange::Seen(port)).await;
        attached
    }

    /// Handles the deletion of any interface. Returns whether it was a port.
    pub(crate) async fn on_deleted(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        ifindex: u32,
        name: &str,
    ) -> bool {
        if let Ok(datapath) = overlays.port_programs() {
            forget(datapath, ifindex);
        }
        self.isolation.remove(ifindex);

        // The name is checked too, because a scan that noticed the deletion first has already
        // forgotten the port.
        let was_port = self.by_index.remove(&ifindex).is_some() || is_port(name);
        if was_port {
            tell(host, PortChange::Deleted(ifindex)).await;
            (self.on_deleted)(name);
        }
        was_port
    }

    /// Handles a notification about a port. Returns whether a reconciliation has to follow.
    pub(crate) async fn on_change(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        bridge: Option<u32>,
        link: &Link,
    ) -> bool {
        if link.master.is_none() || link.master != bridge {
            // The BPF program stays attached: traffic to known addresses does not need the bridge.
            return true;
        }

        self.entry(link.index, &link.name);
        set_limited(
            overlays.programs_mut(),
            link.index,
            link.bandwidth().is_set(),
        );

        // A notification for a port that is down and has no alias may predate the port's admission.
        // Ignore it, so that it does not undo the admission.
        if link.up || link.alias.is_some() {
            let _logged = self.update(host, overlays, link).await;
        }

        // Without BPF, always ask for a reconciliation, because that is what updates the source
        // validation of sleeve and Open vSwitch.
        !link.up || !overlays.is_bpf()
    }

    /// Attaches the BPF programs to all ports, and forgets deleted ones. `links` are all interfaces
    /// of the host.
    pub(crate) async fn scan(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        bridge: u32,
        links: &[Link],
    ) {
        let alive: BTreeSet<u32> = links.iter().map(|link| link.index).collect();
        let present: BTreeMap<u32, &Link> = links
            .iter()
            .filter(|link| link.master == Some(bridge) && is_port(&link.name))
            .map(|link| (link.index, link))
            .collect();

        self.by_index.retain(|index, _| alive.contains(index));
        for link in present.values() {
            self.entry(link.index, &link.name).hairpin = link.port.is_some_and(|port| port.hairpin);
        }

        let ports: Vec<PortInfo> = present.values().map(|link| info(link)).collect();
        let senders = ports.iter().filter_map(|port| checked(&host.config, port));
        let all = ports.iter().filter_map(|port| port.sender.as_ref());
        let by_address = all.flat_map(|sender| {
            sender
                .addresses
                .iter()
                .map(|address| (*address, sender.mac))
        });

        let mut protected: BTreeSet<Mac> = senders.map(|sender| sender.mac).collect();
        protected.extend(
            links
                .iter()
                .filter(|link| link.is_gateway())
                .filter_map(|link| link.mac),
        );
        overlays.set_container_macs(protected, by_address.collect());

        self.isolation.set_ports(bridge, &ports);
        if let Ok(datapath) = overlays.port_programs() {
            datapath.remove_stale_pins(|index| alive.contains(&index));

            // Collect the deleted ports from the maps too, so that those of an earlier daemon are
            // removed.
            let gone: BTreeSet<_> = datapath
                .ports()
                .keys()
                .chain(datapath.sources().keys())
                .chain(datapath.limited())
                .chain(datapath.maps().member_ports())
                .filter(|index| !present.contains_key(index))
                .copied()
                .collect();
            for index in gone {
                forget(datapath, index);
            }
        }

        for (port, link) in ports.iter().zip(present.values()) {
            set_limited(
                overlays.programs_mut(),
                link.index,
                link.bandwidth().is_set(),
            );
            let _logged = self.attach_program(&host.config, overlays.programs_mut(), port);
            self.pin_mac(host, link).await;
        }

        tell(
            host,
            PortChange::Scanned(ports, alive.into_iter().collect()),
        )
        .await;
    }

    /// Brings down the ports whose addresses this ephemeral host may no longer use, and removes
    /// such addresses from the bridge.
    pub(crate) async fn close_forbidden(&mut self, host: &SharedHost) -> anyhow::Result<()> {
        for link in host.nl.links().await? {
            if let Some(port) = self.by_index.get_mut(&link.index)
                && link.up
                && self.lease.forbids(&link) == Some(true)
            {
                port.close(host, &link, ClosedPortReason::NoLease).await?;
            }
        }

        if let Some(allowed) = self.lease.allowed() {
            host.exposure.follow_lease(allowed.clone()).await?;
        }
        Ok(())
    }

    /// Takes over the ports that `weave reset` has left without a bridge, so that connecting them
    /// is not reported as a repair.
    pub(crate) fn inherit(&mut self, links: &[Link]) {
        for link in links
            .iter()
            .filter(|link| is_port(&link.name) && link.master.is_none())
        {
            self.entry(link.index, &link.name).condition = PortCondition::Closed;
        }
    }

    /// Puts ports back into the bridge and brings them up. Those that this daemon has never seen in
    /// the bridge are recognised by name. Without the BPF programs, the ports of named networks are
    /// kept down instead.
    pub(crate) async fn repair(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        now: Now,
        bridge: &Link,
        links: &[Link],
        repairs: &mut Repairs,
    ) {
        let can_isolate = overlays.port_programs().is_ok();
        let mut deadlines = Vec::new();

        for link in links.iter().filter(|link| !link.is_unfinished()) {
            let looks_ours =
                is_port(&link.name) && link.master.is_none_or(|master| master == bridge.index);
            if !looks_ours && !self.by_index.contains_key(&link.index) {
                continue;
            }

            let lacks_lease = self.lease.forbids(link);
            let lacks_isolation = if can_isolate {
                Some(false)
            } else {
                self.isolation.is_needed_for(&info(link))
            };

            let port = self.entry(link.index, &link.name);
            let facts = PortFacts {
                is_up: link.up,
                is_admitting: port.admission.strong_count() > 0,
                lacks_lease,
                lacks_isolation,
            };

            match facts.verdict() {
                PortVerdict::Open => {
                    deadlines.extend(port.open(host, now, link, bridge, repairs).await)
                }
                PortVerdict::Leave => deadlines.extend(port.leave(now, facts)),
                PortVerdict::Closed(reason) => {
                    if let Err(error) = port.close(host, link, reason).await {
                        repairs.add(
                            "container",
                            format!("{} is up, although {reason}", link.name),
                            Err(error),
                        );
                    }
                }
            }
        }

        self.deadline = deadlines.into_iter().min();
    }
}
