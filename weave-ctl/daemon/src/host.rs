//! Reactions to changes of the host's network: bridge ports, underlay interfaces, addresses, routes and MTU.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use futures_util::FutureExt as _;
use weave_mesh::ConnId;
use weave_mesh::core::Input;
use weave_mesh::targets::Families;
use weave_net::bridge::{HOST_END, is_port};
use weave_net::expose::OWNER as EXPOSE;
use weave_net::identity::Identity;
use weave_net::link::{Link, container_bridges};
use weave_net::openvswitch::devices::DATAPATH;
use weave_net::watch::{Change, Watcher};
use weave_net::{NetError, Netlink, bridge, ps, underlay};
use weave_overlay::fastdp::datapath::Datapath;
use weave_types::Now;
use weave_types::socket_address::is_link_local;

use super::core::Daemon;
use super::event::Event;
use super::fast_path::receive_vxlan;
use super::mtu::Mtu;
use super::neighbours::FEATURE_MTU;

/// Maximum number of changes that are handled in one iteration of the event loop.
const CHANGES_PER_ITERATION: usize = 64;

impl Daemon {
    /// Handles the changes that the kernel has already reported.
    pub(super) async fn on_waiting_changes(&mut self, watcher: &mut Watcher) -> Result<(), NetError> {
        for _ in 0..CHANGES_PER_ITERATION {
            let Some(change) = watcher.next().now_or_never() else {
                break;
            };
            self.on_change(change?).await;
        }
        Ok(())
    }

    pub(super) async fn on_change(&mut self, change: Change) {
        match change {
            Change::Link {
                index,
                name,
                gone: true,
                ..
            } => {
                if is_port(&name) {
                    self.endpoints.port_vanished(&name);
                }
                self.policy.ports.remove(index);
                // The name is checked too, because a reconciliation that noticed the deletion first has already removed
                // the port from `ports`.
                if self.host.ports.remove(&index).is_some() || name.starts_with(HOST_END) {
                    self.update_claim();
                    self.reconcile_soon();
                } else if self.is_ours(index, &name) {
                    self.reconcile_soon();
                }
                if let Some(datapath) = self.datapath()
                    && let Err(error) = datapath.remove_port(index).and(datapath.remove_underlay(index))
                {
                    tracing::warn!("cannot remove a deleted interface from the fast path: {error}");
                }
            }
            Change::Link {
                index,
                name,
                up,
                master,
                alias,
                peer_nsid,
                bandwidth,
                ..
            } if is_port(&name) => {
                if master.is_some() && master == self.host.bridge {
                    if let Entry::Vacant(new) = self.host.ports.entry(index) {
                        new.insert(name.starts_with(HOST_END));
                        self.update_claim();
                    }
                    self.set_limited(index, bandwidth.is_set());
                    // This notification may be older than the admission of the port, and must not undo it.
                    if up || alias.is_some() {
                        self.set_namespace(index, peer_nsid);
                        self.add_port(&name, index, alias.as_deref());
                        self.policy.ports.seen(index, &name, alias.as_deref(), peer_nsid);
                    }
                    if !self.overlays.is_bpf() {
                        // The reconciliation also updates the source validation of sleeve and Open vSwitch.
                        self.reconcile_soon();
                    }
                }
                // The BPF program stays attached: traffic to known addresses does not need the bridge.
                if !up || master != self.host.bridge {
                    self.reconcile_soon();
                }
            }
            Change::Link { index, name, .. } => {
                if self.is_ours(index, &name) {
                    self.reconcile_soon();
                }
                let underlay = |datapath: &mut Datapath| datapath.underlays().contains_key(&index);
                let is_routed = self
                    .neighbours
                    .iter()
                    .any(|(_, n)| n.route.as_ref().is_some_and(|route| route.ifindex == index));
                if is_routed && self.overlays.fastdp.is_ok() || self.datapath().is_some_and(underlay) {
                    self.deadlines.resolve = Now::ZERO;
                    // The interface may have regained its carrier.
                    self.mesh_input(Input::NetworkChanged);
                }
            }
            Change::Address | Change::Lost => {
                self.reconcile_soon();
                self.close_stale_connections().await;
                self.update_dns_addresses().await;
                self.deadlines.resolve = Now::ZERO;
            }
            Change::Route => {
                self.reconcile_soon();
                self.deadlines.resolve = Now::ZERO;
                if self.neighbours.iter().next().is_none() {
                    self.mesh_input(Input::NetworkChanged);
                }
            }
            Change::Neighbour { ip, oif, mac } => {
                self.forwarding.is_stale |= self.neighbours.on_neighbour(ip, oif, mac);
            }
        }
    }

    /// Returns whether the interface is the bridge or an overlay's port.
    fn is_ours(&self, index: u32, name: &str) -> bool {
        let fastdp = self.overlays.fastdp.as_ref().ok();
        let sleeve = self.overlays.sleeve.as_ref().ok();
        self.host.bridge == Some(index)
            || name == self.options.bridge
            || name == DATAPATH
            || fastdp.is_some_and(|datapath| datapath.vxlans().values().any(|vxlan| *vxlan == index))
            || sleeve.is_some_and(|engine| engine.ifindex() == index)
    }

    /// Closes connections whose local address was removed from this host. The peers are dialled again from another
    /// address, without waiting for a TCP timeout.
    pub(super) async fn close_stale_connections(&mut self) {
        let current = match underlay::addresses(&self.host.nl).await {
            Ok(current) => current,
            // The next address change triggers another check, and TCP detects the loss by itself.
            Err(error) => return tracing::warn!("cannot list the addresses of this host: {error}"),
        };
        self.update_families(&current).await;
        let current: BTreeSet<IpAddr> = current.into_iter().map(|(_, address)| address).collect();
        // A new address may make further peers reachable.
        if !current.is_subset(&self.host.addresses) {
            self.mesh_input(Input::NetworkChanged);
        }
        self.host.addresses.clone_from(&current);
        self.policy.touch();
        for (conn, local) in self.neighbours.local_addresses() {
            if !current.contains(&local) && !is_link_local(local) {
                self.transport.connections.close(conn);
                let error = format!("this host no longer has the address {local}");
                self.mesh_input(Input::Closed { conn, error });
            }
        }
    }

    /// Tells the mesh whether this host has IPv4 and IPv6 towards other hosts. `addresses` are all addresses of the
    /// host, with the index of their interface.
    async fn update_families(&mut self, addresses: &BTreeSet<(u32, IpAddr)>) {
        let links = self.host.nl.links().await.unwrap_or_default();
        let bridges = container_bridges(&links, &self.options.docker_bridge).map(|bridge| bridge.index);
        let internal: BTreeSet<u32> = bridges.chain(self.host.bridge).collect();
        let external = addresses
            .iter()
            .filter(|(index, ip)| !internal.contains(index) && !ip.is_loopback());
        // `--host ::` stands for all addresses, including IPv4.
        let sources: Vec<IpAddr> = match self.options.host.filter(|host| *host != Ipv6Addr::UNSPECIFIED) {
            Some(host) => vec![host],
            None => external.map(|(_, ip)| *ip).collect(),
        };
        self.mesh_input(Input::Families(Families {
            ipv4: sources.iter().any(IpAddr::is_ipv4),
            ipv6: sources.iter().any(IpAddr::is_ipv6),
        }));
    }

    /// Attaches the BPF programs to existing container interfaces and forgets deleted ones.
    pub(super) fn scan_ports(&mut self, links: &[Link]) {
        let alive: BTreeSet<u32> = links.iter().map(|link| link.index).collect();

        let present: BTreeMap<u32, &Link> = links
            .iter()
            .filter(|link| link.master.is_some() && link.master == self.host.bridge && is_port(&link.name))
            .map(|link| (link.index, link))
            .collect();
        let count = self.host.ports.len();
        self.host.ports.retain(|index, _| alive.contains(index));
        let hairpin = |link: &Link| link.port.is_some_and(|port| port.hairpin);
        self.host
            .ports
            .extend(present.values().map(|link| (link.index, hairpin(link))));
        if self.host.ports.len() != count {
            self.update_claim();
        }
        for link in present.values() {
            self.policy
                .ports
                .seen(link.index, &link.name, link.alias.as_deref(), link.peer_nsid);
        }
        self.policy.ports.retain(&alive);
        self.update_interfaces(present.values().copied());
        let Some(datapath) = self.datapath() else {
            return;
        };
        datapath.remove_stale_pins(|index| alive.contains(&index));
        // Includes interfaces that an earlier daemon knew.
        let known = datapath.ports().keys().chain(datapath.sources().keys());
        let known = known
            .chain(datapath.namespaces().keys())
            .chain(datapath.limited());
        let deleted: Vec<u32> = known.filter(|i| !present.contains_key(i)).copied().collect();
        for index in deleted {
            if let Err(error) = datapath.remove_port(index) {
                tracing::warn!("cannot remove a deleted interface from the fast path: {error}");
            }
        }
        for (index, link) in present {
            self.set_namespace(index, link.peer_nsid);
            self.set_limited(index, link.bandwidth.is_set());
            self.add_port(&link.name, index, link.alias.as_deref());
        }
    }

    /// Tells the BPF programs the network namespace behind a container interface.
    pub(super) fn set_namespace(&mut self, index: u32, id: Option<i32>) {
        if let Some(Err(error)) = self.datapath().map(|datapath| datapath.set_namespace(index, id)) {
            tracing::warn!(
                "cannot record the namespace of a container; its traffic takes the bridge: {error}"
            );
        }
    }

    /// Tells the fast path whether a container interface has a bandwidth limit.
    fn set_limited(&mut self, index: u32, is_limited: bool) {
        if let Some(datapath) = self.datapath()
            && let Err(error) = datapath.set_limited(index, is_limited)
        {
            tracing::warn!("cannot apply a bandwidth limit to the fast path: {error}");
        }
    }

    /// Tells the overlays the MAC addresses of this host's containers, which no other peer may claim.
    fn update_interfaces<'a>(&mut self, ports: impl Iterator<Item = &'a Link>) {
        let identities = ports.filter_map(|link| Identity::from_alias(link.alias.as_deref()?));
        let checked = identities.filter(|_| self.options.spoof_check);
        let macs = checked.map(|identity| identity.mac).collect();
        if let Ok(datapath) = &mut self.overlays.fastdp {
            datapath.set_container_macs(&macs);
        }
        if let Ok(sleeve) = &self.overlays.sleeve {
            sleeve.set_container_macs(macs);
        }
    }

    /// Attaches the BPF program to a container interface. Without the program, traffic takes the bridge. The interface
    /// alias contains the addresses that the container may send from.
    pub(super) fn add_port(&mut self, name: &str, index: u32, alias: Option<&str>) {
        let spoof_check = self.options.spoof_check;
        let Some(datapath) = self.datapath() else { return };
        let identity = alias.filter(|_| spoof_check).and_then(Identity::from_alias);
        if let Err(error) = datapath.set_source(index, identity.as_ref()) {
            tracing::warn!("cannot enable source validation for {name}: {error}");
        }
        // A short-lived container may be gone already.
        if let Err(error) = datapath.add_port(name, index)
            && nix::net::if_::if_nametoindex(name) == Ok(index)
        {
            tracing::warn!("cannot attach the fast path to {name}; its traffic takes the bridge: {error}");
        }
    }

    /// Starts a background search for attached containers, because their addresses may be missing from the saved state.
    /// The result arrives as [`Event::ContainersFound`].
    pub(super) fn find_attached(&mut self) {
        if self.channels.ipam.is_none() {
            return self.on_containers_found();
        }
        let (nl, bridge, events) = (
            self.host.nl.clone(),
            self.options.bridge.clone(),
            self.events.clone(),
        );
        tokio::spawn(async move {
            let found = async {
                let (_, exposed) = bridge::exposed(&nl, &bridge).await?;
                let containers = ps::list_attached(&nl, &bridge).await?.into_iter();
                let found = containers.map(|c| (c.id, c.cidrs));
                Ok::<_, NetError>(found.chain([(EXPOSE.to_owned(), exposed)]).collect())
            };
            let found = found.await.unwrap_or_else(|error| {
                tracing::warn!("cannot look for attached containers: {error}");
                Vec::new()
            });
            events.send(Event::ContainersFound(found)).await;
        });
    }

    /// Creates the VXLAN device that receives on a UDP port, if missing (wire.md 8.2).
    pub(super) async fn ensure_vxlan(&mut self, port: u16) -> anyhow::Result<()> {
        let Ok(datapath) = &mut self.overlays.fastdp else {
            return Ok(());
        };
        if datapath.vxlans().contains_key(&port) {
            return Ok(());
        }
        let bridge = self.host.nl.link(&self.options.bridge).await?;
        receive_vxlan(datapath.as_mut(), &self.host.nl, &bridge, &self.options, port).await
    }

    /// Looks up the underlay route of one neighbour (`Some`) or of all, then updates the underlay interfaces and the
    /// MTU.
    pub(super) async fn resolve(&mut self, only: Option<ConnId>) -> anyhow::Result<()> {
        let changed = self.neighbours.resolve(&self.host.nl, only).await;
        let has_tunnels = self.has_tunnels();
        for conn in changed {
            self.forwarding.is_stale = true;
            let Some(neighbour) = self.neighbours.get(conn) else {
                continue;
            };
            let Some(route) = neighbour.route.clone() else {
                continue;
            };
            if neighbour.switch.fastdp().is_some()
                && let Some(datapath) = self.datapath()
                && let Err(error) = datapath
                    .add_underlay(&route.device, route.ifindex, route.mtu)
                    .and_then(|()| datapath.guard_underlay(route.ifindex, has_tunnels))
            {
                tracing::warn!(
                    "cannot attach the fast path to interface {}; VXLAN packets take the kernel's path: {error}",
                    route.device
                );
            }
        }
        let local_ips = self.neighbours.local_ips();
        if let Some(datapath) = self.datapath() {
            datapath.set_local_ips(&local_ips)?;
        }
        if self.mtu.adapt(self.now(), &self.neighbours) {
            self.change_mtu().await;
        }
        Ok(())
    }

    /// Applies the current overlay MTU to the bridge and the containers, and announces it to the neighbours.
    pub(super) async fn change_mtu(&mut self) {
        let Mtu { bytes, reason, .. } = &self.mtu;
        tracing::info!("overlay MTU is now {bytes} ({reason})");
        let (bytes, bridge) = (*bytes, self.options.bridge.clone());
        self.local.update_features(|features| {
            features.extra.insert(FEATURE_MTU.to_owned(), bytes.to_string());
        });
        let messages = self.neighbours.mtu_messages(None, bytes);
        self.apply_actions(messages);
        let changed = async {
            self.host
                .nl
                .set_mtu(&self.host.nl.link(&bridge).await?, bytes)
                .await
        };
        if let Err(error) = changed.await {
            // The reconciliation restores the bridge and sets the MTU.
            tracing::warn!("{error}");
            self.reconcile_soon();
        }
        self.forwarding.is_stale = true;
        set_guest_mtu(&self.host.nl, &bridge, bytes);
    }
}

/// Sets the MTU of the interfaces inside all attached containers, in bytes, in the background.
pub(super) fn set_guest_mtu(nl: &Netlink, bridge: &str, bytes: u32) {
    let (nl, bridge) = (nl.clone(), bridge.to_owned());
    tokio::spawn(async move {
        if let Err(error) = ps::set_guest_mtu(&nl, &bridge, bytes).await {
            tracing::warn!("cannot set the MTU of all containers to {bytes}: {error}");
        }
    });
}
