//! Overlays of this host: the fast path (VXLAN in the kernel), sleeve (userspace), or both. An
//! overlay is available if it can be started.
//!
//! `Overlays` owns each overlay, or the reason why it is missing. It passes tables and addresses
//! on to them, and repairs their devices and programs when another process has changed them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use parking_lot::{RwLock, RwLockReadGuard};
use weave_common::NextHop;
use weave_firewall::weave_net_rules;
use weave_host_net::bridge::{self, PortFlags, TAP};
use weave_host_net::{migration, ovs_devices};
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netlink};
use weave_node::NodeInput;
use weave_node_handle::NodeHandle;
use weave_os::unprivileged;
use weave_overlay::fastdp::attach::{self, AttachMode, Hook, PRIORITY};
use weave_overlay::fastdp::datapath::{Datapath, vxlan_name};
use weave_overlay::fastdp::networks;
use weave_overlay::ovs::OpenVswitch;
use weave_overlay::sleeve::FrameSource;
use weave_overlay::sleeve::engine::{self, SleeveEngine};
use weave_paths::PathInput;
use weave_paths::forwarding::ForwardingTables;
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::ShortId;

use crate::devices::bridge_config;
use crate::failures::one_line;
use crate::fast_path::{
    ActiveBackend, FastPath, FastPathStarter, load_without_forwarding, port_fault, receive_vxlan,
};
use crate::shared::SharedHost;
use crate::{Config, Repairs};

/// Maximum number of sleeve threads. More gain nothing, as each flow stays on one thread.
const MAX_WORKERS: usize = 8;

/// Sleeve's engine, shared between the daemon's loop and the worker.
#[derive(Clone)]
pub(crate) struct SharedSleeve(Arc<RwLock<SleeveEngine>>);

impl SharedSleeve {
    pub(crate) fn engine(&self) -> RwLockReadGuard<'_, SleeveEngine> {
        self.0.read()
    }
}

/// Each overlay, or the reason why this host does not have it.
pub(crate) struct Overlays {
    /// BPF programs or Open vSwitch.
    pub(crate) fastdp: FastPath,
    pub(crate) sleeve: Result<SharedSleeve, String>,
    /// BPF programs that only isolate named networks, for a host whose fast path has no programs.
    /// `None` until a named network needs them.
    standalone: Option<Result<Datapath, String>>,
    short_id: ShortId,
    /// Latest forwarding tables of the fast path.
    tables: Option<ForwardingTables>,
}

/// Finds an interface by index.
fn find(links: &[Link], index: u32) -> Option<&Link> {
    links.iter().find(|link| link.index == index)
}

impl Overlays {
    /// Creates the bridge, removes the interfaces and rules of Weave Net 2, and starts both
    /// overlays.
    ///
    /// # Errors
    /// Fails if no overlay is available, or if the back end that `--datapath` names does not work.
    pub(crate) async fn start(
        config: &Config,
        nl: &Netlink,
        node: &NodeHandle,
        short_id: ShortId,
        mtu: u32,
    ) -> anyhow::Result<Self> {
        let bridge = bridge::ensure(nl, &bridge_config(config, mtu)).await?;
        match remove_weave_net(nl, &bridge).await {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => tracing::info!(
                removed = %removed.join(", "),
                "Removed interfaces and rules of Weave Net 2"
            ),
            Err(error) => tracing::warn!(%error, "interfaces of Weave Net 2 may remain"),
        }

        let start = FastPathStarter {
            config,
            nl,
            bridge: &bridge,
            node,
            short_id,
        };
        let mut fastdp = start.run().await?;
        let sleeve = start_sleeve(config, nl, &bridge, &mut fastdp, node.clone())
            .await
            .map_err(|error| one_line(&error));

        match (&fastdp, &sleeve) {
            (Err(_), Err(sleeve)) if unprivileged::is_container() => {
                bail!(
                    "weave can't carry traffic on this host: {sleeve}. To fix that, {}",
                    unprivileged::ADD_TUN
                )
            }
            (Err(fastdp), Err(sleeve)) => bail!(
                "no overlay works on this host. Fast path: {fastdp}. Sleeve: {sleeve}. Launch as root, or in a \
                 container with --privileged --net=host"
            ),
            (Ok(_), Err(why)) => {
                tracing::warn!(error = %why, "No sleeve on this host; only the fast path carries frames")
            }
            _ => {}
        }

        let kind = fastdp.as_ref().map_or("bridge", |_| "bridged_fastdp");
        tracing::info!("Bridge type is {kind}");

        let mut overlays = Self {
            fastdp,
            sleeve,
            standalone: None,
            short_id,
            tables: None,
        };

        if networks::are_pinned(&config.paths.bpf_dir) {
            overlays.load_port_programs(config);
        }
        Ok(overlays)
    }

    /// Ends the exchange of frames with other hosts.
    pub(crate) fn stop(self) -> anyhow::Result<()> {
        self.fastdp.map_or(Ok(()), |mut backend| backend.stop())
    }

    /// Returns the back end of the fast path, if there is one.
    pub(crate) fn backend(&self) -> Option<&ActiveBackend> {
        self.fastdp.as_ref().ok()
    }

    /// Returns the threads of sleeve, if this host has them.
    pub(crate) fn engine(&self) -> Option<RwLockReadGuard<'_, SleeveEngine>> {
        Some(self.sleeve.as_ref().ok()?.engine())
    }

    /// Returns the BPF programs, if this host has them.
    pub(crate) fn programs(&self) -> Option<&Datapath> {
        self.fastdp.as_ref().ok()?.programs().ok()
    }

    /// Returns the BPF programs, if this host has them.
    pub(crate) fn programs_mut(&mut self) -> Option<&mut Datapath> {
        self.fastdp.as_mut().ok()?.programs_mut()
    }

    /// Loads programs for the ports of containers, unless the fast path has them. This is tried
    /// once.
    pub(crate) fn load_port_programs(&mut self, config: &Config) {
        if self.programs().is_none() && self.standalone.is_none() {
            self.standalone = Some(load_without_forwarding(config));
        }
    }

    /// Returns the programs for the ports of containers, with or without a fast path, or the reason
    /// why there are none.
    pub(crate) fn port_programs(&mut self) -> Result<&mut Datapath, &str> {
        match &mut self.standalone {
            Some(Ok(datapath)) => Ok(datapath),
            Some(Err(why)) => Err(why.as_str()),
            None => {
                let backend = self.fastdp.as_mut().map_err(|why| why.as_str())?;
                backend.programs_mut().ok_or("the programs are not loaded")
            }
        }
    }

    /// Returns whether BPF programs forward the frames of containers.
    pub(crate) fn is_bpf(&self) -> bool {
        matches!(self.fastdp, Ok(ActiveBackend::Bpf(_)))
    }

    /// Returns the fast path if it is Open vSwitch.
    pub(crate) fn open_vswitch(&self) -> Option<&OpenVswitch> {
        match self.backend()? {
            ActiveBackend::Ovs(switch) => Some(switch),
            ActiveBackend::Bpf(_) => None,
        }
    }

    /// Returns whether the interface with this index is a VXLAN device, the xfrm device or the TAP.
    pub(crate) fn has_device(&self, index: u32) -> bool {
        self.backend()
            .is_some_and(|backend| backend.vxlans().values().any(|vxlan| *vxlan == index))
            || self.programs().and_then(Datapath::esp_device) == Some(index)
            || self
                .engine()
                .is_some_and(|engine| engine.ifindex() == index)
    }

    pub(crate) fn set_short_id(&mut self, id: ShortId) -> anyhow::Result<()> {
        self.short_id = id;
        self.fastdp
            .as_mut()
            .map_or(Ok(()), |backend| backend.set_short_id(id.get()))
    }

    /// Makes the fast path forward by these tables.
    pub(crate) fn set_tables(&mut self, tables: ForwardingTables) -> anyhow::Result<()> {
        // Most changes of the topology leave this host's tables as they are.
        if self.tables.as_ref() == Some(&tables) {
            return Ok(());
        }

        let tables = self.tables.insert(tables);
        self.fastdp
            .as_mut()
            .map_or(Ok(()), |backend| backend.apply(tables))?;
        tables.renumbered.clear();
        Ok(())
    }

    /// Sets the addresses that each host may use, if BPF programs forward the frames. Otherwise
    /// sleeve checks them.
    pub(crate) fn set_allowed(
        &mut self,
        allowed: Option<Arc<AllowedAddresses>>,
    ) -> anyhow::Result<()> {
        if self.is_bpf()
            && let Some(datapath) = self.programs_mut()
        {
            datapath.set_allowed(allowed)?;
        }
        Ok(())
    }

    /// Writes the short ID and the tables again, after a failure.
    pub(crate) fn write_again(&mut self) -> anyhow::Result<()> {
        self.set_short_id(self.short_id)?;
        self.tables
            .take()
            .map_or(Ok(()), |tables| self.set_tables(tables))
    }

    /// Sets the MAC addresses of this host's containers. No other peer may claim those in `macs`.
    /// `by_address` maps the IP addresses of all containers, including those not in `macs`.
    pub(crate) fn set_container_macs(
        &mut self,
        macs: BTreeSet<Mac>,
        by_address: BTreeMap<IpAddr, Mac>,
    ) {
        if let Ok(backend) = &mut self.fastdp {
            backend.set_container_macs(&macs);
        }
        if let Ok(sleeve) = &self.sleeve {
            sleeve.engine().set_container_macs(macs);
            sleeve.engine().set_containers(by_address);
        }
    }

    /// Restores entries of the BPF maps that another program has changed, and replaces one port's
    /// clsact filter by a link.
    pub(crate) fn check_maps(&mut self, now: Now) -> anyhow::Result<()> {
        let Ok(datapath) = self.port_programs() else {
            return Ok(());
        };

        let checked = datapath.confirm_listeners().and(datapath.repair(now));

        if let Err(error) = datapath.link_next_port() {
            // The container may have ended. Otherwise the next reconciliation attaches the program.
            tracing::debug!(%error, "a new port has no BPF link yet");
        }

        checked.context("cannot check the BPF maps")
    }

    /// Creates the VXLAN device that receives on a UDP port, if missing (wire.md 8.2).
    pub(crate) async fn ensure_vxlan(
        &mut self,
        host: &SharedHost,
        port: u16,
    ) -> anyhow::Result<()> {
        if let Ok(backend) = &mut self.fastdp
            && !backend.vxlans().contains_key(&port)
        {
            let bridge = host.nl.link(&host.config.options.weave_bridge).await?;
            receive_vxlan(backend, &host.nl, &bridge, &host.config, port).await?;
        }
        Ok(())
    }

    /// Lets NAT-T arrive at sleeve's port, in the family of `local`, or returns the reason why it
    /// cannot.
    pub(crate) fn receive_esp(&self, local: IpAddr) -> Result<(), String> {
        let sleeve = self.sleeve.as_ref().map_err(String::clone)?;
        sleeve
            .0
            .write()
            .receive_esp(local)
            .map_err(|error| error.to_string())
    }

    /// Restores the VXLAN devices. Returns whether any was broken, and may have another index now.
    pub(crate) async fn repair_vxlans(
        &mut self,
        host: &SharedHost,
        bridge: &Link,
        links: &[Link],
        repairs: &mut Repairs,
    ) -> bool {
        let Ok(backend) = &mut self.fastdp else {
            return false;
        };

        let mut was_broken = false;
        for (port, index) in backend.vxlans().clone() {
            let found = find(links, index);
            let flags = PortFlags {
                isolated: true,
                flood: port == host.config.vxlan_port(),
            };
            let Some(fault) = port_fault(Some(backend), found, bridge, flags, links) else {
                continue;
            };

            let result = async {
                match found {
                    Some(link) if matches!(backend, ActiveBackend::Ovs(_)) => {
                        ovs_devices::prepare_port(&host.nl, link).await?
                    }
                    Some(link) if link.master != Some(bridge.index) => {
                        bridge::remove_port(&host.nl, link).await?
                    }
                    _ => {}
                }
                receive_vxlan(backend, &host.nl, bridge, &host.config, port).await
            };

            repairs.add(
                "overlay",
                format!("{} {fault}", vxlan_name(port)),
                result.await,
            );
            was_broken = true;
        }

        was_broken
    }

    /// Disables GSO on the VXLAN devices while any ESP tunnel leads to a peer with a low short ID,
    /// because some kernels drop GSO packets for such IDs; see [`ShortId::PREFERRED`]. Only Weave
    /// Net peers have them.
    pub(crate) async fn limit_gso(&self, nl: &Netlink, links: &[Link]) -> Result<(), NetError> {
        let (Some(backend), Some(tables)) = (self.backend(), &self.tables) else {
            return Ok(());
        };

        let mut low = tables.peers.range(..u32::from(ShortId::PREFERRED.start));
        let refuses = low.any(|(_, hop)| hop.flags & NextHop::ENCRYPTED != 0);

        let vxlans = backend
            .vxlans()
            .values()
            .filter_map(|index| find(links, *index));
        for link in vxlans.filter(|link| link.refuses_gso != refuses) {
            nl.refuse_gso(link, refuses).await?;
        }

        Ok(())
    }

    /// Restores the TAP device of sleeve.
    pub(crate) async fn repair_tap(
        &mut self,
        host: &SharedHost,
        bridge: &Link,
        links: &[Link],
        repairs: &mut Repairs,
    ) {
        let Ok(sleeve) = &self.sleeve else { return };
        let found = find(links, sleeve.engine().ifindex());
        let fault = port_fault(
            self.backend(),
            found,
            bridge,
            tap_flags(&self.fastdp),
            links,
        );

        let error = sleeve.engine().error();
        let (fault, renew) = match (fault, error) {
            (Some(fault), _) if found.is_none() => (fault.to_owned(), true),
            (_, Some(error)) => (format!("did not work ({error})"), true),
            (Some(fault), None) => (fault.to_owned(), false),
            (None, None) => return,
        };

        let result = async {
            if renew {
                sleeve.0.write().restart()?;
            }
            let ifindex = sleeve.engine().ifindex();
            add_tap_port(&host.config, ifindex, &mut self.fastdp, &host.nl, bridge).await
        };

        repairs.add("overlay", format!("{TAP} {fault}"), result.await);
    }

    /// Restores missing map pins, and reattaches the programs that another program has detached.
    /// There are many container ports, so they are only checked if `are_ports_due`, or if something
    /// else has needed a repair.
    pub(crate) async fn repair_programs(
        &mut self,
        nl: &Netlink,
        links: &[Link],
        are_ports_due: bool,
        repairs: &mut Repairs,
    ) {
        let Ok(datapath) = self.port_programs() else {
            return;
        };

        let pinned = datapath.restore_pins();
        if !matches!(pinned, Ok(0)) {
            repairs.add("program", "the BPF maps were not pinned", pinned.map(drop));
        }

        let mode = datapath.mode();
        let mut hooks = datapath.hooks();
        hooks.sort_by_key(|(_, name, _)| bridge::is_port(name));
        for (hook, name, index) in hooks {
            if bridge::is_port(&name) && !are_ports_due && repairs.is_empty() {
                break;
            }

            let is_filter =
                hook == Hook::ToPort || (mode == AttachMode::Clsact && hook != Hook::Netkit);
            let is_attached = if is_filter {
                nl.has_filter(index, hook.direction(), PRIORITY).await.ok()
            } else {
                attach::is_attached(hook, &name)
            };

            // Only repair an interface that still exists, as its container may have ended
            // meanwhile.
            if is_attached == Some(false) && nix::net::if_::if_nametoindex(name.as_str()).is_ok() {
                let what = format!("{} was not attached to {name}", hook.program());
                repairs.add("program", what, datapath.attach(hook, &name, index));
            }
        }

        let lost: Vec<(u32, String)> = datapath
            .underlays()
            .iter()
            .filter_map(|(index, underlay)| {
                let link = find(links, *index)?;
                (underlay.xdp.is_attached() && !link.xdp).then(|| (*index, underlay.name.clone()))
            })
            .collect();
        for (index, name) in lost {
            let what = format!("the XDP program was not attached to {name}");
            repairs.add("program", what, datapath.reattach_xdp(index));
        }
    }
}

async fn start_sleeve(
    config: &Config,
    nl: &Netlink,
    bridge: &Link,
    fastdp: &mut FastPath,
    node: NodeHandle,
) -> anyhow::Result<SharedSleeve> {
    let source = match fastdp {
        Ok(ActiveBackend::Ovs(_)) => FrameSource::Ovs,
        Ok(ActiveBackend::Bpf(_)) => FrameSource::Bpf,
        Err(_) => FrameSource::Bridge,
    };

    let workers = std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_WORKERS);

    // If another user occupies sleeve's UDP port, bind a free loopback port instead. Sleeve also
    // works over TCP, so this only costs speed. The status report mentions the conflict.
    let (host, port) = match config.udp_port_user {
        Some(_) => (Some(std::net::Ipv4Addr::LOCALHOST.into()), 0),
        None => (config.options.host, config.options.port),
    };

    let for_demand = node.clone();
    let engine = SleeveEngine::start(
        engine::Config {
            own_name: config.name,
            port,
            host,
            tap: TAP.to_owned(),
            source,
            workers,
            copy_dscp: config.options.copy_dscp,
        },
        Arc::new(move |conn, arrived| {
            node.offer(NodeInput::Path(PathInput::Sleeve(conn, arrived)))
        }),
    )?;

    engine.on_demand(move |peer| for_demand.offer(NodeInput::Path(PathInput::Demand(peer))));
    add_tap_port(config, engine.ifindex(), fastdp, nl, bridge).await?;
    Ok(SharedSleeve(Arc::new(RwLock::new(engine))))
}

/// Adds the TAP device of sleeve to the bridge, or to the datapath of Open vSwitch.
async fn add_tap_port(
    config: &Config,
    ifindex: u32,
    fastdp: &mut FastPath,
    nl: &Netlink,
    bridge: &Link,
) -> anyhow::Result<()> {
    let tap = nl.link(TAP).await?;
    match fastdp {
        Ok(backend @ ActiveBackend::Ovs(_)) => {
            ovs_devices::prepare_port(nl, &tap).await?;
            return backend.set_sleeve(TAP, ifindex);
        }
        // Attach the programs before the TAP joins the bridge, so that every frame gets its prefix.
        Ok(backend) => backend.set_sleeve(TAP, ifindex)?,
        Err(_) => weave_overlay::policy::guard_exit(&config.paths.bpf_dir, TAP)?,
    }

    bridge::add_overlay_port(nl, &tap, bridge, tap_flags(fastdp)).await?;
    Ok(())
}

/// Returns the bridge port flags of the TAP device.
fn tap_flags(fastdp: &FastPath) -> PortFlags {
    PortFlags {
        isolated: true,
        // Only let the bridge flood to the TAP if there is no fast path. Otherwise the VXLAN
        // device's program copies floods to sleeve.
        flood: fastdp.is_err(),
    }
}

/// Removes the devices and IPsec settings that only Weave Net 2 uses. Returns the names of the
/// removed devices.
async fn remove_weave_net(nl: &Netlink, bridge: &Link) -> Result<Vec<&'static str>, NetError> {
    let mut removed = Vec::new();

    if migration::remove_datapath(nl).await? {
        removed.push(bridge::WEAVE_NET_DATAPATH);
        if let Err(error) = weave_net_rules::remove_ipsec(nl.ns()).await {
            tracing::warn!(%error, "IPsec settings of Weave Net 2 remain");
        }
    }

    if migration::take_over_bridge(nl, bridge).await? {
        removed.push(migration::CAPTURE);
    }
    Ok(removed)
}
