//! Reconciliation of the host's network with its expected state: bridge, ports, TAP and VXLAN devices, BPF programs and
//! exposed addresses. Runs at start, after netlink notifications, and periodically. Restores whatever another program
//! (a network manager, for example) has changed or deleted.

use std::time::Duration;

use weave_ipam::allocator::Allocator;
use weave_net::bridge::TAP;
use weave_net::bridge::{self, BridgeConfig, HOST_END, PortFlags, is_port};
use weave_net::bridge_check::{self, NOT_IN_BRIDGE};
use weave_net::link::Link;
use weave_net::openvswitch::devices;
use weave_net::{NetError, bandwidth, pair};
use weave_overlay::fastdp::attach::{self, Hook, Mode, PRIORITY};
use weave_overlay::fastdp::datapath::vxlan_name;
use weave_types::Now;
use weave_types::address::Range;

use super::core::Daemon;
use super::fast_path::{is_main, port_fault, receive_vxlan};
use super::host::set_guest_mtu;
use super::overlays::{add_tap_port, tap_flags};
use super::repairs::{REPAIR_LIMIT, Repairs};

/// Interval between reconciliations if no notification arrives. The kernel does not report detached programs.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the bridge's kernel settings are written again.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after a notification, as changes usually come in groups.
const DELAY: Duration = Duration::from_millis(200);
/// Time that a port may take to come up while its container is being attached.
const GRACE: Duration = Duration::from_secs(1);

/// Finds an interface by index.
fn find(links: &[Link], index: u32) -> Option<&Link> {
    links.iter().find(|link| link.index == index)
}

impl Daemon {
    /// Schedules a reconciliation soon.
    pub(super) fn reconcile_soon(&mut self) {
        self.deadlines.reconcile = self.deadlines.reconcile.min(self.now() + DELAY);
    }

    /// Compares the host's network with its expected state and repairs differences. Failures are recorded and retried.
    pub(super) async fn reconcile(&mut self) {
        let now = self.now();
        self.deadlines.reconcile = now + INTERVAL;
        if !self.host.repair_log.allows_repair(now) {
            self.deadlines.reconcile = now + REPAIR_LIMIT.every;
            return;
        }
        let mut repairs = Repairs::default();
        if let Err(error) = self.repair_devices(now, &mut repairs).await {
            repairs.add("devices", "the state of the network".to_owned(), Err(error));
        }
        self.host.exposure.repair_addresses(&mut repairs).await;
        if self.options.no_masq_local {
            let ours = self.channels.ipam.as_ref().map(Allocator::our_ranges);
            let ours = ours.unwrap_or_default().into_iter().flat_map(Range::cidrs);
            self.host
                .exposure
                .set_local_ranges(ours.collect(), &mut repairs)
                .await;
        }
        self.host.repair_log.record(now, &repairs);
    }

    async fn repair_devices(&mut self, now: Now, repairs: &mut Repairs) -> Result<(), NetError> {
        let bridge = self.reconcile_bridge(repairs).await?;
        let chosen = self.choose_pairs(&bridge).await;
        let mut links = self.host.nl.links().await?;
        self.host.port_rules.adapt(&links).await;
        self.host.traffic_rules.adapt(&links).await;
        self.reconcile_vxlans(&bridge, &links, repairs).await;
        self.reconcile_tap(&bridge, &links, repairs).await;
        self.reconcile_containers(now, &bridge, &links, repairs).await;
        if !repairs.is_empty() {
            links = self.host.nl.links().await?;
        }
        self.scan_ports(&links);
        self.reconcile_programs(&links, repairs).await;
        for port in bandwidth::reconcile(&self.host.nl, &links).await? {
            repairs.add(
                "container",
                format!("{port} had lost its bandwidth limit"),
                Ok::<_, NetError>(()),
            );
        }
        chosen
    }

    /// Chooses the kind of interface that new containers get.
    async fn choose_pairs(&mut self, bridge: &Link) -> Result<(), NetError> {
        if self.host.has_netkit.is_none() && self.reason_for_veth().is_none() {
            self.host.has_netkit = Some(pair::has_netkit(&self.host.nl).await);
        }
        pair::choose(&self.host.nl, bridge, self.reason_for_veth().is_none()).await
    }

    /// Returns the reason why new containers get veth pairs; `None` if they get netkit pairs.
    pub(crate) fn reason_for_veth(&self) -> Option<&'static str> {
        if self.options.no_netkit {
            Some("--no-netkit")
        } else if !self.overlays.is_bpf() {
            Some("netkit is faster only with BPF")
        } else if self.encryption.has_password() && self.options.trusted_subnets.texts().next().is_none() {
            Some("netkit is not faster with encryption")
        } else {
            (self.host.has_netkit == Some(false)).then_some("netkit needs Linux 6.10 with CONFIG_NETKIT")
        }
    }

    /// Restores the bridge and its settings.
    async fn reconcile_bridge(&mut self, repairs: &mut Repairs) -> Result<Link, NetError> {
        let config = BridgeConfig {
            name: self.options.bridge.clone(),
            mac: self.local.name.to_bytes(),
            mtu: self.mtu.bytes,
            ipv6: self.options.ipv6(),
        };
        let mut found = self.host.nl.find_link(&config.name).await?;
        if found.is_none()
            && let Some(index) = self.host.bridge
            && let Some(renamed) = self.host.nl.link_by_index(index).await?
        {
            // A second bridge would have the same addresses.
            bridge::rename(&self.host.nl, &renamed, &config.name).await?;
            found = self.host.nl.find_link(&config.name).await?;
        }
        let fault = bridge_check::bridge_fault(&config, found.as_ref());
        if let Some(fault) = fault {
            let result = bridge::ensure(&self.host.nl, &config).await;
            found = result.as_ref().ok().cloned().or(found);
            repairs.add(
                "bridge",
                format!("the bridge {} {fault}", config.name),
                result.map(drop),
            );
        } else if self.deadlines.kernel_settings <= self.now() {
            // The kernel does not report changed settings.
            self.deadlines.kernel_settings = self.now() + SETTINGS_INTERVAL;
            bridge::apply_sysctls(&self.host.nl, &config.name).await?;
        }
        let bridge = found.ok_or(NetError::NoBridge(config.name))?;
        self.host.bridge = Some(bridge.index);
        Ok(bridge)
    }

    async fn reconcile_vxlans(&mut self, bridge: &Link, links: &[Link], repairs: &mut Repairs) {
        let Ok(datapath) = &mut self.overlays.fastdp else {
            return;
        };
        for (port, index) in datapath.vxlans().clone() {
            let found = find(links, index);
            let flags = PortFlags {
                isolated: true,
                flood: is_main(&self.options, port),
            };
            let Some(fault) = port_fault(Some(datapath.as_ref()), found, (bridge, flags), links) else {
                continue;
            };
            let result = async {
                match found {
                    Some(link) if datapath.open_vswitch().is_some() => {
                        devices::prepare_port(&self.host.nl, link).await?
                    }
                    Some(link) if link.master != Some(bridge.index) => {
                        bridge::remove_port(&self.host.nl, link).await?
                    }
                    _ => {}
                }
                receive_vxlan(datapath.as_mut(), &self.host.nl, bridge, &self.options, port).await
            };
            repairs.add("overlay", format!("{} {fault}", vxlan_name(port)), result.await);
            self.forwarding.is_stale = true;
        }
    }

    async fn reconcile_tap(&mut self, bridge: &Link, links: &[Link], repairs: &mut Repairs) {
        let Ok(engine) = &mut self.overlays.sleeve else {
            return;
        };
        let found = find(links, engine.ifindex());
        let flags = tap_flags(&self.overlays.fastdp);
        let (fault, renew) = match (
            port_fault(
                self.overlays.fastdp.as_deref().ok(),
                found,
                (bridge, flags),
                links,
            ),
            engine.error(),
        ) {
            (Some(fault), _) if found.is_none() => (fault.to_owned(), true),
            (_, Some(error)) => (format!("did not work ({error})"), true),
            (Some(fault), None) => (fault.to_owned(), false),
            (None, None) => return,
        };
        let renewed = match renew {
            true => engine.restart().map_err(anyhow::Error::from),
            false => Ok(()),
        };
        let result = match renewed {
            Ok(()) => add_tap_port(engine, &mut self.overlays.fastdp, &self.host.nl, bridge).await,
            failed => failed,
        };
        repairs.add("overlay", format!("{TAP} {fault}"), result);
    }

    /// Restores the host ends of container interfaces as ports of the bridge. Interfaces that this daemon has never
    /// seen in the bridge are recognised by name.
    async fn reconcile_containers(&mut self, now: Now, bridge: &Link, links: &[Link], repairs: &mut Repairs) {
        let mut any_restored = false;
        let mut misconfigured = std::mem::take(&mut self.host.misconfigured);
        for link in links {
            let known = self.host.ports.get(&link.index).copied();
            let lost = is_port(&link.name) && link.master.is_none_or(|m| m == bridge.index);
            if known.is_none() && !lost || self.policy.is_admitting(link.index) {
                continue;
            }
            let Some(fault) = bridge_check::port_fault(Some(link), bridge, None) else {
                continue;
            };
            let since = misconfigured.remove(&link.index).unwrap_or(now);
            if fault != NOT_IN_BRIDGE && now.saturating_sub(since) < GRACE {
                self.host.misconfigured.insert(link.index, since);
                self.deadlines.reconcile = self.deadlines.reconcile.min(since + GRACE);
                continue;
            }
            let hairpin = known.unwrap_or_else(|| link.name.starts_with(HOST_END));
            let result = bridge::reset_container_port(&self.host.nl, link, bridge, hairpin).await;
            if result
                .as_ref()
                .is_err_and(|error| error.errno() == Some(libc::ENODEV))
            {
                // The container has ended meanwhile.
                continue;
            }
            any_restored |= result.is_ok();
            repairs.add("container", format!("{} {fault}", link.name), result);
        }
        if any_restored {
            // The MTU may have changed while the port was unplugged.
            set_guest_mtu(&self.host.nl, &self.options.bridge, self.mtu.bytes);
        }
    }

    async fn reconcile_programs(&mut self, links: &[Link], repairs: &mut Repairs) {
        let Some(datapath) = self.overlays.programs_mut() else {
            return;
        };
        let pinned = datapath.restore_pins();
        if !matches!(pinned, Ok(0)) {
            repairs.add(
                "program",
                "the BPF maps were not pinned".to_owned(),
                pinned.map(drop),
            );
        }
        let mode = datapath.mode();
        for (hook, name, index) in datapath.hooks() {
            let is_attached = match mode {
                Mode::Clsact if hook != Hook::Netkit => self
                    .host
                    .nl
                    .has_filter(index, hook.is_egress(), PRIORITY)
                    .await
                    .ok(),
                _ => attach::is_attached(hook, &name),
            };
            if is_attached == Some(false) {
                let what = format!("{} was not attached to {name}", hook.program());
                repairs.add("program", what, datapath.reattach(hook, &name, index));
            }
        }
        let lost = |(index, underlay): (&u32, &weave_overlay::fastdp::datapath::Underlay)| {
            let link = find(links, *index)?;
            (underlay.xdp.mode != "off" && !link.xdp).then(|| (*index, underlay.name.clone()))
        };
        let lost: Vec<(u32, String)> = datapath.underlays().iter().filter_map(lost).collect();
        for (index, name) in lost {
            let what = format!("the XDP program was not attached to {name}");
            repairs.add("program", what, datapath.reattach_xdp(index));
        }
    }
}
