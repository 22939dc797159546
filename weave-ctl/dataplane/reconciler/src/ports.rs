//! Ports: the host's ends of the interfaces of containers.
//!
//! `Ports` follows the kernel's notifications and periodic scans. For each port it attaches the BPF
//! programs, applies source validation and network isolation, and tells the node. Whether a port is
//! up is left to [`crate::admission`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weave_container_net::ps;
use weave_firewall::expose;
use weave_host_net::bridge::{self, HOST_END, is_port};
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError};
use weave_node::NodeInput;
use weave_node::policy::{FreeSources, PolicyInput, PortChange, PortInfo, SenderAddresses};
use weave_overlay::fastdp::datapath::{Datapath, DatapathError};
use weave_ports::ClosedPortReason;
use weave_process::problems::ContainerFeature;
use weave_types::address::IpNetwork;
use weave_types::sources::Sources;

use crate::Config;
use crate::handovers::{self, MarkedPort};
use crate::isolation::Isolation;
use crate::lease::LeaseGuard;
use crate::overlays::Overlays;
use crate::port_info::{checked, checked_mac, info, source};
use crate::shared::SharedHost;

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
}

/// Ports of the bridge.
pub(crate) struct Ports {
    by_index: BTreeMap<u32, PortState>,
    on_deleted: OnDeleted,
    /// For containers that may send from extra networks, the parts of those networks that nobody
    /// else uses. `None` until the node has reported them.
    free: Option<FreeSources>,
    /// Input of [`handovers::find`], by interface index.
    marked: BTreeMap<u32, MarkedPort>,
    /// Networks of the ports.
    pub(crate) isolation: Isolation,
    pub(crate) lease: LeaseGuard,
}

/// Returns the interval at which to poll this many containers: one second for each, so that the
/// cost of polling does not grow with their number.
pub(crate) fn polling_interval(containers: usize) -> Duration {
    Duration::from_secs(containers as u64)
}

/// Tells the fast path whether a port has a bandwidth limit.
fn set_limited(overlays: &mut Overlays, port: &Link) {
    if let Some(datapath) = overlays.programs_mut()
        && let Err(error) = datapath.set_limited(port.index, port.bandwidth().is_set())
    {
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
        }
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
            marked: BTreeMap::new(),
            isolation: Isolation::default(),
            lease: LeaseGuard::default(),
        }
    }

    fn entry(&mut self, ifindex: u32, name: &str) -> &mut PortState {
        self.by_index
            .entry(ifindex)
            .or_insert_with(|| PortState::new(name))
    }

    /// Remembers whether a port gives its addresses away.
    fn note(&mut self, link: &Link, port: &PortInfo) {
        let is_yielding = link.has_mark(DeviceMark::Yielding);
        self.marked.insert(link.index, (port.clone(), is_yielding));
    }

    /// Makes the BPF programs steer the addresses that two ports share.
    fn steer(&self, overlays: &mut Overlays) -> Result<(), DatapathError> {
        let Ok(datapath) = overlays.port_programs() else {
            return Ok(());
        };

        let handovers = handovers::find(&self.marked);
        let sharing = handovers.values().flat_map(|own| [own.giver, own.taker]);
        for (port, _) in sharing.filter_map(|ifindex| self.marked.get(&ifindex)) {
            datapath.isolate_port(&port.name, port.ifindex)?;
        }
        datapath.set_handovers(&handovers)
    }

    /// Like [`Self::steer`], for callers with nobody to tell. The next scan tries again.
    fn steer_or_warn(&self, overlays: &mut Overlays) {
        if let Err(error) = self.steer(overlays) {
            tracing::warn!(%error, "cannot steer an address that two containers share");
        }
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

    /// Returns whether an interface is one of the ports. One that this daemon has never seen in the
    /// bridge is recognised by its name.
    pub(crate) fn includes(&self, link: &Link, bridge: Option<&Link>) -> bool {
        let is_elsewhere = link.master.is_some() && link.master != bridge.map(|own| own.index);
        self.by_index.contains_key(&link.index) || (is_port(&link.name) && !is_elsewhere)
    }

    /// Returns whether the bridge has to send a port's frames back to it.
    pub(crate) fn has_hairpin(&self, ifindex: u32) -> bool {
        self.by_index.get(&ifindex).is_some_and(|port| port.hairpin)
    }

    /// Returns whether the node has reported all that [`Self::barrier`] depends on.
    pub(crate) fn knows_barriers(&self) -> bool {
        self.lease.allowed().is_some() && self.isolation.networks().is_some()
    }

    /// Returns why a port must be down whatever its rules are, as far as that is known.
    pub(crate) fn barrier(&self, overlays: &mut Overlays, port: &Link) -> Option<ClosedPortReason> {
        if self.lease.forbids(port) == Some(true) {
            return Some(ClosedPortReason::NoLease);
        }

        let lacks_isolation = overlays.port_programs().is_err()
            && self.isolation.is_needed_for(&info(port)) == Some(true);
        lacks_isolation.then_some(ClosedPortReason::NoIsolation)
    }

    /// Applies the addresses and the limit that are recorded on a port, and tells the node.
    pub(crate) async fn update(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        link: &Link,
    ) -> Result<(), DatapathError> {
        let port = info(link);
        self.note(link, &port);
        set_limited(overlays, link);

        let attached = self.attach_program(&host.config, overlays.programs_mut(), &port);
        let steered = self.steer(overlays);
        self.isolation.update(overlays, &port);
        self.pin_mac(host, link).await;
        tell(host, PortChange::Seen(port)).await;
        attached.and(steered)
    }

    /// Handles the deletion of any interface. Returns whether it was a port.
    pub(crate) async fn on_deleted(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        ifindex: u32,
        name: &str,
    ) -> bool {
        if self.marked.remove(&ifindex).is_some() {
            self.steer_or_warn(overlays);
        }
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
            // removed. A port that has only left the bridge keeps its rules for its return.
            let gone: BTreeSet<_> = datapath
                .ports()
                .keys()
                .chain(datapath.sources().keys())
                .chain(datapath.limited())
                .chain(datapath.maps().member_ports())
                .filter(|index| !self.by_index.contains_key(index))
                .copied()
                .collect();
            for index in gone {
                forget(datapath, index);
            }
        }

        self.marked.clear();
        for (port, link) in ports.iter().zip(present.values()) {
            self.note(link, port);
        }
        self.steer_or_warn(overlays);

        for (port, link) in ports.iter().zip(present.values()) {
            set_limited(overlays, link);
            let _logged = self.attach_program(&host.config, overlays.programs_mut(), port);
            self.pin_mac(host, link).await;
        }

        tell(
            host,
            PortChange::Scanned(ports, alive.into_iter().collect()),
        )
        .await;
    }
}
