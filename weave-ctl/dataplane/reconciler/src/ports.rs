//! Ports: the host's ends of the interfaces of containers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use weave_common::Source;
use weave_linux::bridge::{self, HOST_END, is_port};
use weave_linux::bridge_check::{self, NOT_IN_BRIDGE};
use weave_linux::identity::Identity;
use weave_linux::link::Link;
use weave_linux::marks::Mark;
use weave_linux::omissions::Function;
use weave_linux::{Mac, NetError, expose, ps};
use weave_node::Input;
use weave_node::policy::{FreeSources, PolicyInput, PortChange, PortInfo, Sender};
use weave_overlay::fastdp::datapath::{self, Datapath, DatapathError};
use weave_overlay::policy::FilteredPort;
use weave_types::Now;
use weave_types::address::IpNetwork;
use weave_types::sources::Sources;

use crate::handle::Shared;
use crate::isolation::Isolation;
use crate::lease::Lease;
use crate::overlays::Overlays;
use crate::{Config, PortHold, Repairs};

/// Time that a port may take to come up while its container is being attached.
const GRACE: Duration = Duration::from_secs(1);
/// Interval at which a closed port that may be opened again is checked for the end of its admission.
const REOPEN_INTERVAL: Duration = Duration::from_millis(200);

/// Receives the name of each port that has been deleted.
pub(crate) type OnDeleted = Box<dyn Fn(&str) + Send + Sync>;

/// Ports of the bridge.
pub(crate) struct Ports {
    /// Hairpin setting of each port, by interface index.
    hairpin: BTreeMap<u32, bool>,
    /// Ports that are misconfigured, with the time at which that was first seen.
    misconfigured: BTreeMap<u32, Now>,
    /// MAC address that the bridge has for good, by the interface index of its port.
    pinned: BTreeMap<u32, Mac>,
    /// Ports that wait for their rules, and so have to stay down.
    admitting: BTreeMap<u32, Weak<()>>,
    on_deleted: OnDeleted,
    /// Ports whose containers may send from further networks, by interface index.
    allowing: BTreeMap<u32, PortInfo>,
    /// Parts of these networks that are not in use; `None` until the node has told them.
    free: Option<FreeSources>,
    /// Networks of the ports.
    pub(crate) isolation: Isolation,
    pub(crate) lease: Lease,
    /// Ports that are down for lack of a lease.
    closed: BTreeSet<u32>,
    /// Time at which to try again to open those among them that only wait for their rules.
    reopen_at: Option<Now>,
}

pub(crate) fn info(link: &Link) -> PortInfo {
    let sender = link.identity().map(
        |Identity {
             mac,
             substitute,
             addrs,
             sources,
         }| Sender {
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
        was_restricted: link.marks.contains(&Mark::Restricted),
    }
}

/// Returns the addresses of a port's container; `None` if they are not checked.
fn checked<'a>(config: &Config, port: &'a PortInfo) -> Option<&'a Sender> {
    port.sender
        .as_ref()
        .filter(|sender| !config.options.no_spoof_check && sender.sources != Sources::Any)
}

/// Returns the MAC address of a port's container; `None` if it is not checked.
pub(crate) fn checked_mac(config: &Config, link: &Link) -> Option<Mac> {
    checked(config, &info(link)).map(|sender| sender.mac)
}

/// Returns the sources that a port's container may use; `None` for all.
fn source(config: &Config, port: &PortInfo, free: &FreeSources) -> Option<Source> {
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

/// Sets a port down whose networks this host cannot isolate. [`Isolation::write`] reports the cause.
async fn close(host: &Shared, link: &Link) {
    if !link.up {
        return;
    }
    match host.nl.set_down(link).await {
        Ok(()) => tracing::warn!(port = %link.name, "closed a port, because named networks need BPF"),
        Err(error) => tracing::warn!(%error, "a port of a named network is not isolated"),
    }
}

async fn close_without_lease(host: &Shared, link: &Link) -> Result<(), NetError> {
    tracing::info!(port = %link.name, "closing a port, because this host is on hold or has no lease for its address");
    match host.nl.set_down(link).await {
        // The container has ended.
        Err(error) if error.errno() == Some(libc::ENODEV) => Ok(()),
        result => result,
    }
}

async fn tell(host: &Shared, change: PortChange) {
    host.node.tell(Input::Policy(PolicyInput::Ports(change))).await;
}

/// Looks for attached containers, whose addresses may be missing from the saved state, and tells the node.
pub(crate) async fn find_attached(host: Arc<Shared>) {
    let found = async {
        let (_, exposed) = bridge::exposed(&host.nl, &host.config.options.weave_bridge).await?;
        let containers = ps::list_attached(&host.nl, &host.config.options.weave_bridge).await?;
        let containers = containers.into_iter().map(|c| (c.id, c.cidrs));
        Ok::<_, NetError>(containers.chain([(expose::OWNER.to_owned(), exposed)]).collect())
    };
    let found = found.await;
    if let Err(error) = &found {
        tracing::warn!(%error, "cannot look for attached containers");
    }
    host.node.tell(Input::Attached(found.unwrap_or_default())).await;
}

const SOURCE_CHECK: Function = Function {
    effect: "source addresses are not checked, and traffic bypasses the fast path",
    advice: "fix the error above; the daemon keeps trying",
};

impl Ports {
    pub(crate) fn new(on_deleted: OnDeleted) -> Self {
        Self {
            hairpin: BTreeMap::new(),
            misconfigured: BTreeMap::new(),
            pinned: BTreeMap::new(),
            admitting: BTreeMap::new(),
            on_deleted,
            allowing: BTreeMap::new(),
            free: None,
            isolation: Isolation::default(),
            lease: Lease::default(),
            closed: BTreeSet::new(),
            reopen_at: None,
        }
    }

    /// Attaches the BPF program to a port. Without the program, its traffic takes the bridge, and its source addresses are not
    /// checked. A failure is reported, and the next scan tries again.
    fn attach_program(
        &mut self,
        config: &Config,
        datapath: Option<&mut Datapath>,
        port: &PortInfo,
    ) -> Result<(), DatapathError> {
        let PortInfo { ifindex, name, .. } = port;
        let has_networks = checked(config, port).is_some_and(|sender| sender.sources != Sources::None);
        if has_networks {
            self.allowing.insert(*ifindex, port.clone())
        } else {
            self.allowing.remove(ifindex)
        };
        let Some(datapath) = datapath else { return Ok(()) };
        // A floating address goes on working while the daemon restarts.
        let is_adopted = has_networks && self.free.is_none() && datapath.sources().contains_key(ifindex);
        let wanted = source(config, port, self.free.as_ref().unwrap_or(&FreeSources::new()));
        let validated = if is_adopted {
            Ok(())
        } else {
            datapath.set_source(*ifindex, wanted)
        };
        let added = match port.sender {
            Some(Sender {
                mac,
                chosen_mac: Some(chosen),
                ..
            }) => datapath.substitute_mac(name, *ifindex, chosen, mac),
            _ => datapath.add_port(name, *ifindex),
        };
        let attached = validated.and(added);
        SOURCE_CHECK.record_at(*ifindex, attached.as_ref().map(|_| ()));
        match attached {
            // A short-lived container may be gone already.
            Err(error) if nix::net::if_::if_nametoindex(name.as_str()) == Ok(*ifindex) => Err(error),
            _ => Ok(()),
        }
    }

    /// Keeps unicast for others from a container whose MAC address is known. The bridge would flood it whenever it has
    /// forgotten the receiver, which it does while the fast path carries all that the receiver sends.
    async fn pin_mac(&mut self, host: &Shared, link: &Link) {
        let wanted = checked_mac(&host.config, link);
        let earlier = self.pinned.get(&link.index).copied();
        let Some(port) = link.port else { return };
        if wanted == earlier && port.floods_unicast() == wanted.is_none() {
            return;
        }
        match bridge::pin_mac(&host.nl, link, earlier, wanted).await {
            Ok(()) => {
                self.pinned.remove(&link.index);
                self.pinned.extend(wanted.map(|mac| (link.index, mac)));
            }
            // The container has ended, or the next reconciliation tries again.
            Err(error) => tracing::debug!(%error, "a container's MAC address is not pinned to its port"),
        }
    }

    /// Sets the additional source addresses of containers.
    pub(crate) fn set_free_sources(&mut self, config: &Config, overlays: &mut Overlays, free: FreeSources) {
        self.free = Some(free);
        for port in self.allowing.clone().values() {
            let _logged = self.attach_program(config, overlays.programs_mut(), port);
        }
    }

    /// Returns the networks from which the container behind a port may send.
    pub(crate) fn allowed(&self, ifindex: u32) -> &[IpNetwork] {
        let sender = self.allowing.get(&ifindex).and_then(|port| port.sender.as_ref());
        sender.map_or(&[], |sender| sender.sources.networks())
    }

    /// Returns the time at which [`Self::repair`] has to look at a misconfigured or closed port again.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        let ends_of_grace = self.misconfigured.values().map(|since| *since + GRACE);
        ends_of_grace.chain(self.reopen_at).min()
    }

    /// Applies source validation to a port that is being attached or changed.
    pub(crate) async fn admit(
        &mut self,
        host: &Shared,
        overlays: &mut Overlays,
        link: &Link,
    ) -> Result<PortHold, DatapathError> {
        self.update(host, overlays, link).await?;
        let known = self.admitting.entry(link.index).or_default();
        let token = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&token);
        Ok(PortHold(token))
    }

    /// Applies the addresses in the alias of a port, and tells the node of them.
    async fn update(
        &mut self,
        host: &Shared,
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
        host: &Shared,
        overlays: &mut Overlays,
        ifindex: u32,
        name: &str,
    ) -> bool {
        if let Ok(datapath) = overlays.port_programs() {
            forget(datapath, ifindex);
        }
        self.isolation.remove(ifindex);
        self.allowing.remove(&ifindex);
        self.pinned.remove(&ifindex);
        // The name is checked too, because a scan that noticed the deletion first has already forgotten the port.
        let was_port = self.hairpin.remove(&ifindex).is_some() || is_port(name);
        if was_port {
            tell(host, PortChange::Deleted(ifindex)).await;
            (self.on_deleted)(name);
        }
        was_port
    }

    /// Handles a notification about a port. Returns whether a reconciliation has to follow.
    pub(crate) async fn on_change(
        &mut self,
        host: &Shared,
        overlays: &mut Overlays,
        bridge: Option<u32>,
        link: &Link,
    ) -> bool {
        if link.master.is_none() || link.master != bridge {
            // The BPF program stays attached: traffic to known addresses does not need the bridge.
            return true;
        }
        let hairpin = link.name.starts_with(HOST_END);
        self.hairpin.entry(link.index).or_insert(hairpin);
        set_limited(overlays.programs_mut(), link.index, link.bandwidth.is_set());
        // This notification may be older than the admission of the port, and must not undo it.
        if link.up || link.alias.is_some() {
            let _logged = self.update(host, overlays, link).await;
        }
        // The reconciliation also updates the source validation of sleeve and Open vSwitch.
        !link.up || !overlays.is_bpf()
    }

    /// Attaches the BPF programs to all ports, and forgets deleted ones. `links` are all interfaces of the host.
    pub(crate) async fn scan(&mut self, host: &Shared, overlays: &mut Overlays, bridge: u32, links: &[Link]) {
        let alive: BTreeSet<u32> = links.iter().map(|link| link.index).collect();
        let present = links
            .iter()
            .filter(|link| link.master == Some(bridge) && is_port(&link.name));
        let present: BTreeMap<u32, &Link> = present.map(|link| (link.index, link)).collect();
        self.hairpin.retain(|index, _| alive.contains(index));
        self.allowing.retain(|index, _| alive.contains(index));
        self.pinned.retain(|index, _| alive.contains(index));
        let hairpin = |link: &&Link| (link.index, link.port.is_some_and(|port| port.hairpin));
        self.hairpin.extend(present.values().map(hairpin));
        let ports: Vec<PortInfo> = present.values().map(|link| info(link)).collect();
        let senders = ports.iter().filter_map(|port| checked(&host.config, port));
        let all = ports.iter().filter_map(|port| port.sender.as_ref());
        let by_address = all.flat_map(|sender| sender.addresses.iter().map(|address| (*address, sender.mac)));
        overlays.set_container_macs(senders.map(|sender| sender.mac).collect(), by_address.collect());
        self.isolation.set_ports(bridge, &ports);
        if let Ok(datapath) = overlays.port_programs() {
            datapath.remove_stale_pins(|index| alive.contains(&index));
            // Includes interfaces that an earlier daemon knew.
            let known = datapath.ports().keys().chain(datapath.sources().keys());
            let known = known
                .chain(datapath.limited())
                .chain(datapath.maps().member_ports());
            for index in BTreeSet::from_iter(known.filter(|index| !present.contains_key(index)).copied()) {
                forget(datapath, index);
            }
        }
        for (port, link) in ports.iter().zip(present.values()) {
            set_limited(overlays.programs_mut(), link.index, link.bandwidth.is_set());
            let _logged = self.attach_program(&host.config, overlays.programs_mut(), port);
            self.pin_mac(host, link).await;
        }
        tell(host, PortChange::Scanned(ports, alive.into_iter().collect())).await;
    }

    /// Sets the ports down whose addresses this ephemeral host may not use, and takes such addresses from the bridge.
    pub(crate) async fn close_forbidden(&mut self, host: &Shared) -> anyhow::Result<()> {
        for link in host.nl.links().await? {
            let is_open = link.up && self.hairpin.contains_key(&link.index);
            if is_open && self.lease.forbids(&link) == Some(true) {
                self.closed.insert(link.index);
                close_without_lease(host, &link).await?;
            }
        }
        if let Some(allowed) = self.lease.allowed() {
            host.exposure.follow_lease(allowed.clone()).await?;
        }
        Ok(())
    }

    /// Puts ports back into the bridge and brings them up. Those that this daemon has never seen in the bridge are
    /// recognised by name. Without the BPF programs, the ports of named networks are kept down instead.
    pub(crate) async fn repair(
        &mut self,
        host: &Shared,
        overlays: &mut Overlays,
        now: Now,
        bridge: &Link,
        links: &[Link],
        repairs: &mut Repairs,
    ) {
        self.admitting.retain(|_, token| token.strong_count() > 0);
        let can_isolate = overlays.port_programs().is_ok();
        let mut misconfigured = std::mem::take(&mut self.misconfigured);
        let closed = std::mem::take(&mut self.closed);
        self.reopen_at = None;
        for link in links.iter().filter(|link| !link.is_unfinished) {
            let was_closed = closed.contains(&link.index);
            let is_forbidden = self.lease.forbids(link);
            if self.admitting.contains_key(&link.index) {
                if was_closed {
                    self.closed.insert(link.index);
                }
                // The end of an admission causes no notification.
                if was_closed && is_forbidden == Some(false) {
                    self.reopen_at = Some(now + REOPEN_INTERVAL);
                }
                continue;
            }
            let known = self.hairpin.get(&link.index).copied();
            let is_ours = known.is_some()
                || is_port(&link.name) && link.master.is_none_or(|master| master == bridge.index);
            if !is_ours {
                continue;
            }
            match is_forbidden {
                Some(true) => {
                    self.closed.insert(link.index);
                    if link.up
                        && let Err(error) = close_without_lease(host, link).await
                    {
                        repairs.add(
                            "container",
                            format!("{} is up without a lease", link.name),
                            Err(error),
                        );
                    }
                    continue;
                }
                // An earlier daemon may have closed it.
                None if !link.up => continue,
                Some(false) | None => {}
            }
            if !can_isolate {
                match self.isolation.is_needed_for(&info(link)) {
                    Some(true) => {
                        close(host, link).await;
                        continue;
                    }
                    // An earlier daemon may have closed it.
                    None if !link.up => continue,
                    Some(false) | None => {}
                }
            }
            let Some(fault) = bridge_check::port_fault(Some(link), bridge, None) else {
                continue;
            };
            let since = misconfigured.remove(&link.index).unwrap_or(now);
            if fault != NOT_IN_BRIDGE && !was_closed && now < since + GRACE {
                self.misconfigured.insert(link.index, since);
                continue;
            }
            let hairpin = known.unwrap_or_else(|| link.name.starts_with(HOST_END));
            let result = bridge::reset_container_port(&host.nl, link, bridge, hairpin).await;
            if was_closed && result.is_ok() {
                continue;
            }
            // The container may have ended meanwhile.
            if result.as_ref().err().and_then(NetError::errno) != Some(libc::ENODEV) {
                repairs.add("container", format!("{} {fault}", link.name), result);
            }
        }
    }
}
