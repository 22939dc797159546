//! Fast path of this host: attached BPF programs and their maps.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aya::Ebpf;
use aya::programs::SchedClassifier;
use nix::time::ClockId;
use weave_common::multicast::{Listener, MAX_LISTENERS};
use weave_common::networks::NetworkId;
use weave_common::{
    Config, Counters, MAX_LOCAL_IPS, MAX_PORTS, MacEntry, MacKey, NeighbourTraffic, NextHop, Source, Span,
    host_ip,
};
use weave_linux::{Mac, xfrm};
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;

use super::allowed::Allowed;
use super::attach::{self, AttachError, Hook, Mode};
use super::frame_log::FrameLog;
use super::loader::{self, HostNat, LoadError};
use super::maps::{Maps, MapsError};
use super::networks::Subnets;
use super::repairs::Repairs;
use super::{netkit, xdp};
use crate::backend::{Backend, LearntMac};
use crate::forwarding::Tables;

/// Time for which the multicast filters stay in force after [`Datapath::confirm_listeners`].
const LISTENERS_LEASE: Duration = Duration::from_millis(1500);

/// Error of the fast path.
#[derive(Debug, thiserror::Error)]
pub enum DatapathError {
    /// Loading the BPF object failed.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// Attaching a program failed.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// Accessing a map failed.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// More VXLAN ports than the BPF programs support.
    #[error("more than {MAX_PORTS} VXLAN ports: {0} is not received")]
    TooManyPorts(u16),
}

/// Underlay interface to which the program is attached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// Name of the interface.
    pub name: String,
    /// MTU in bytes.
    pub mtu: u32,
    /// State of XDP on the interface.
    pub xdp: xdp::XdpStatus,
    /// Whether [`Hook::Guard`] is attached; `None` while an earlier daemon may have left it.
    guarded: Option<bool>,
}

/// Programs and maps of this host.
pub struct Datapath {
    bpf_dir: PathBuf,
    ebpf: Ebpf,
    frame_log: Option<FrameLog>,
    maps: Maps,
    allowed: Allowed,
    mode: Mode,
    xdp: xdp::XdpPolicy,
    config: Config,
    ports: BTreeMap<u32, String>,
    /// Ports whose program is attached with a filter until [`Datapath::link_next_port`] creates a TCX link.
    unlinked: BTreeSet<u32>,
    /// Ports that also have [`Hook::Netkit`].
    netkits: BTreeSet<u32>,
    /// Ports that also have [`Hook::ToPort`].
    filtered: BTreeSet<u32>,
    /// Whether this daemon has written all multicast groups.
    has_listeners: bool,
    /// Whether ports were added since the last call of [`Datapath::link_next_port`].
    has_new_ports: bool,
    underlays: BTreeMap<u32, Underlay>,
    vxlans: BTreeMap<u16, u32>,
    sleeve: Option<(String, u32)>,
    /// Interface index of the xfrm device, once it has [`Hook::Esp`].
    esp: Option<u32>,
    repairs: Repairs,
    /// Whether the programs forward frames; see [`Datapath::without_forwarding`].
    forwards: bool,
    /// Whether flows begin on the bridge, and every port needs [`Hook::ToPort`] to see which of them may leave it.
    host_nat: HostNat,
}

impl Datapath {
    /// Loads programs and maps. The contents of an earlier daemon's maps are adopted.
    ///
    /// # Errors
    /// If the kernel rejects the BPF object, or its maps cannot be pinned or opened below `bpf_dir`.
    pub fn load(
        bpf_dir: &Path,
        wanted: xdp::XdpPolicy,
        host_nat: HostNat,
        max_containers: u32,
    ) -> Result<Self, DatapathError> {
        let loaded = loader::load(bpf_dir, host_nat, max_containers)?;
        let maps = Maps::open(bpf_dir)?;
        // The TAP of an earlier daemon was removed with that daemon.
        let config = Config {
            sleeve_ifindex: 0,
            listeners_until_ns: 0,
            ..maps.config()?
        };
        Ok(Self {
            bpf_dir: bpf_dir.to_owned(),
            ebpf: loaded.ebpf,
            frame_log: None,
            allowed: Allowed::adopt(maps.allowed()),
            maps,
            mode: Mode::preferred(),
            xdp: wanted,
            config,
            ports: BTreeMap::new(),
            unlinked: BTreeSet::new(),
            netkits: BTreeSet::new(),
            filtered: BTreeSet::new(),
            has_listeners: false,
            has_new_ports: false,
            underlays: BTreeMap::new(),
            vxlans: BTreeMap::new(),
            sleeve: None,
            esp: None,
            repairs: Repairs::default(),
            forwards: true,
            host_nat,
        })
    }

    /// Leaves the forwarding to Open vSwitch or sleeve. The programs still check the frames of containers, and keep
    /// unencrypted VXLAN from leaving.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn without_forwarding(mut self) -> Result<Self, DatapathError> {
        self.forwards = false;
        self.xdp = xdp::XdpPolicy::Off;
        self.config.vxlan_ifindex = 0;
        self.set_enabled(false)?;
        Ok(self)
    }

    /// Forwards the log messages of the BPF programs to `tracing`, if the programs write any. Must be called in a
    /// tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns an error if the messages cannot be read.
    pub fn log_frames(&mut self) -> anyhow::Result<()> {
        self.frame_log = FrameLog::start(&mut self.ebpf)?;
        Ok(())
    }

    /// Returns the clock for the age of MAC addresses as stored in the maps, in seconds. A new daemon
    /// continues from there.
    #[must_use]
    pub fn clock_s(&self) -> u32 {
        self.config.clock_s
    }

    fn program(&mut self, hook: Hook) -> Result<&mut SchedClassifier, DatapathError> {
        Ok(loader::program(&mut self.ebpf, hook)?)
    }

    /// Attaches the program of a hook, for example again after another process has detached it.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach a program, for example because the interface is gone.
    pub fn attach(&mut self, hook: Hook, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        if hook == Hook::ToPort {
            return Ok(attach::attach_filter(self.program(hook)?, hook, name)?);
        }
        let bpf_dir = self.bpf_dir.clone();
        let mode = self.mode;
        self.mode = attach::attach(self.program(hook)?, &bpf_dir, hook, name, ifindex, mode)?;
        Ok(())
    }

    /// Attaches the program to the host end of a container's interface.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach a program, for example because the interface is gone.
    pub fn add_port(&mut self, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        if self.ports.get(&ifindex).is_some_and(|known| known == name) {
            return Ok(());
        }
        if self.mode == Mode::Tcx && !attach::link_pin(&self.bpf_dir, Hook::Port, ifindex).exists() {
            attach::attach_filter(self.program(Hook::Port)?, Hook::Port, name)?;
            self.unlinked.insert(ifindex);
            self.has_new_ports = true;
        } else {
            self.attach(Hook::Port, name, ifindex)?;
        }
        self.ports.insert(ifindex, name.to_owned());
        if self.host_nat == HostNat::On || self.forwards {
            self.filter_port(ifindex)?;
        }
        // The program of an earlier daemon may use maps that nobody updates any more.
        if !self.unlinked.contains(&ifindex)
            || attach::link_pin(&self.bpf_dir, Hook::Netkit, ifindex).exists()
        {
            self.link_netkit(name, ifindex)?;
        }
        Ok(())
    }

    /// Attaches the programs that count flows to a secondary port. [`attach::remove_filter`] removes them.
    ///
    /// # Errors
    /// Same as [`Self::add_port`].
    pub fn count_flows(&mut self, name: &str) -> Result<(), DatapathError> {
        for hook in [Hook::CountIn, Hook::CountOut] {
            attach::attach_filter(self.program(hook)?, hook, name)?;
        }
        Ok(())
    }

    /// As [`Self::add_port`], but makes sure that the frames of both directions are checked.
    ///
    /// # Errors
    /// Same as [`Self::add_port`].
    pub fn isolate_port(&mut self, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        self.add_port(name, ifindex)?;
        if !self.filtered.contains(&ifindex) {
            self.attach(Hook::ToPort, name, ifindex)?;
            self.filtered.insert(ifindex);
        }
        Ok(())
    }

    /// Sets the prefixes of the networks, and the interface index of the bridge, which gets their MLD reports.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be updated.
    pub fn set_networks(&mut self, bridge: u32, subnets: Subnets) -> Result<(), DatapathError> {
        self.config.bridge_ifindex = bridge;
        self.write_config()?;
        Ok(self.maps.sync_subnets(subnets)?)
    }

    /// Sets the networks of a port to the result of [`super::networks::memberships`].
    ///
    /// # Errors
    /// If the BPF map cannot be updated.
    pub fn set_memberships(
        &mut self,
        ifindex: u32,
        wanted: &BTreeSet<NetworkId>,
    ) -> Result<(), DatapathError> {
        Ok(self.maps.set_memberships(ifindex, wanted)?)
    }

    /// Sets the addresses that each host may use; `None` without host keys. Until the first call, those of an earlier daemon hold.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be updated. Frames are checked all the same.
    pub fn set_allowed(&mut self, addresses: Option<Arc<AllowedAddresses>>) -> Result<(), DatapathError> {
        let is_checked = addresses.is_some();
        self.allowed.set_addresses(addresses);
        let written = self.write_allowed();
        self.set_flag(Config::CHECKS_ADDRESSES, is_checked)?;
        written
    }

    fn write_allowed(&mut self) -> Result<(), DatapathError> {
        if !self.allowed.is_written
            && let Some(prefixes) = self.allowed.prefixes()
        {
            self.maps.sync_allowed(prefixes)?;
            self.allowed.is_written = true;
        }
        Ok(())
    }

    /// Attaches the program for netkit, if the port is such a device.
    fn link_netkit(&mut self, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        if !self.forwards || netkit::has_program(ifindex).is_none() {
            return Ok(());
        }
        self.netkits.insert(ifindex);
        self.attach(Hook::Netkit, name, ifindex)
    }

    /// Creates the TCX link of one new port, so that many containers can start at the same time without waiting for it.
    /// Does nothing if ports were added since the last call: more are likely to follow.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach a program, for example because the interface is gone.
    pub fn link_next_port(&mut self) -> Result<(), DatapathError> {
        if std::mem::take(&mut self.has_new_ports) {
            return Ok(());
        }
        let next = self.unlinked.pop_first();
        let Some((ifindex, name)) = next.and_then(|index| Some((index, self.ports.get(&index)?.clone())))
        else {
            return Ok(());
        };
        self.attach(Hook::Port, &name, ifindex)?;
        if self.mode == Mode::Tcx {
            attach::remove_filter_of(Hook::Port, &name);
        }
        self.link_netkit(&name, ifindex)
    }

    /// Sets the permitted source addresses of a container's interface, or `None` to permit all. Also records the
    /// container's MAC address as local.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn set_source(&mut self, ifindex: u32, source: Option<Source>) -> Result<(), DatapathError> {
        if self.sources().get(&ifindex) == source.as_ref() {
            return Ok(());
        }
        self.maps.set_source(ifindex, source)?;
        if let Some(source) = source {
            // The address is registered before the container sends the first frame, so that no other peer can
            // claim it.
            self.maps
                .set_mac(MacKey::new(source.mac), Some(self.maps.local_mac(ifindex)))?;
        }
        Ok(())
    }

    /// Makes a port show `substitute` to others in place of the MAC address `chosen`.
    ///
    /// # Errors
    /// Same as [`Self::add_port`], or if the BPF map cannot be updated.
    pub fn substitute_mac(
        &mut self,
        name: &str,
        ifindex: u32,
        chosen: [u8; 6],
        substitute: [u8; 6],
    ) -> Result<(), DatapathError> {
        self.maps.substitutes.set(ifindex, Some([chosen, substitute]))?;
        self.isolate_port(name, ifindex)
    }

    /// Sets whether a container's interface has a bandwidth limit, whose queues its frames must not bypass.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn set_limited(&mut self, ifindex: u32, is_limited: bool) -> Result<(), DatapathError> {
        if self.maps.limited.written().contains_key(&ifindex) == is_limited {
            return Ok(());
        }
        self.maps.limited.set(ifindex, is_limited.then_some(1))?;
        let flags = MacEntry::local_flags(is_limited);
        for (mac, entry) in self.maps.macs()? {
            if is_local(&entry) && entry.ifindex == ifindex {
                self.maps.set_mac(mac, Some(MacEntry { flags, ..entry }))?;
            }
        }
        Ok(())
    }

    /// Returns the indices of the interfaces with a bandwidth limit.
    pub fn limited(&self) -> impl Iterator<Item = &u32> {
        self.maps.limited.written().keys()
    }

    /// Returns the permitted source addresses by interface index. Interfaces without restriction are absent.
    #[must_use]
    pub fn sources(&self) -> &BTreeMap<u32, Source> {
        self.maps.sources()
    }

    /// Returns the maps, for reading.
    #[must_use]
    pub fn maps(&self) -> &Maps {
        &self.maps
    }

    /// Sets the time since boot from which the programs stop this host's frames; `None` for never.
    ///
    /// # Errors
    /// If the kernel refuses to write the map.
    pub fn set_lease_end(&mut self, end: Option<Duration>) -> Result<(), DatapathError> {
        Ok(self.maps.set_lease_end(end)?)
    }

    /// Detaches the programs from a container's interface, and removes its map entries and the MAC addresses behind it.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn remove_port(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        // An interface that vanished before its program was attached has only a source, with its MAC address.
        let is_known = self.ports.contains_key(&ifindex) || self.sources().contains_key(&ifindex);
        self.set_source(ifindex, None)?;
        self.set_limited(ifindex, false)?;
        self.maps.substitutes.set(ifindex, None)?;
        self.set_memberships(ifindex, &BTreeSet::new())?;
        self.unlinked.remove(&ifindex);
        if let Some(name) = self.ports.remove(&ifindex) {
            attach::detach(&self.bpf_dir, Hook::Port, &name, ifindex);
            if self.filtered.remove(&ifindex) {
                attach::remove_filter_of(Hook::ToPort, &name);
            }
            if self.netkits.remove(&ifindex) {
                attach::detach(&self.bpf_dir, Hook::Netkit, &name, ifindex);
            }
        }
        if is_known {
            self.maps
                .remove_macs(|_, entry| is_local(entry) && entry.ifindex == ifindex)?;
        }
        Ok(())
    }

    /// Sets the UDP ports by which the programs recognise VXLAN.
    pub(crate) fn set_vxlan_ports(&mut self, ports: Vec<u16>) -> Result<(), DatapathError> {
        self.config.ports = [0; MAX_PORTS];
        for (slot, port) in self.config.ports.iter_mut().zip(ports) {
            *slot = port;
        }
        self.write_config()
    }

    /// Detaches the programs from the TAP of sleeve. Frames for peers on sleeve are then dropped.
    pub(crate) fn clear_sleeve(&mut self) -> Result<(), DatapathError> {
        let Some((name, ifindex)) = self.sleeve.take() else {
            return Ok(());
        };
        self.config.sleeve_ifindex = 0;
        self.write_config()?;
        attach::detach(&self.bpf_dir, Hook::SleeveIn, &name, ifindex);
        attach::detach(&self.bpf_dir, Hook::SleeveOut, &name, ifindex);
        Ok(())
    }

    /// Adds an underlay interface, on which VXLAN packets arrive.
    ///
    /// # Errors
    /// If a program cannot be loaded, the tc program cannot be attached, or the configuration cannot be written.
    pub fn add_underlay(&mut self, name: &str, ifindex: u32, mtu: u32) -> Result<(), DatapathError> {
        if let Some(known) = self.underlays.get_mut(&ifindex)
            && known.name == name
        {
            known.mtu = mtu;
            return Ok(());
        }
        if self.forwards {
            self.attach(Hook::Underlay, name, ifindex)?;
        }
        let xdp = self.attach_xdp(name, ifindex)?;
        tracing::info!(
            interface = %name, mode = %self.mode, xdp = %xdp.mode, xdp_reason = %xdp.reason,
            "Underlay interface attached"
        );
        let underlay = Underlay {
            name: name.to_owned(),
            mtu,
            xdp,
            guarded: None,
        };
        self.underlays.insert(ifindex, underlay);
        self.relay_in_xdp()
    }

    /// Attaches or detaches the program that keeps unencrypted VXLAN from leaving by an underlay interface.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach a program, for example because the interface is gone.
    pub fn guard_underlay(&mut self, ifindex: u32, on: bool) -> Result<(), DatapathError> {
        let to_change = self.underlays.get(&ifindex).filter(|u| u.guarded != Some(on));
        match to_change.map(|underlay| underlay.name.clone()) {
            Some(name) if on => self.attach(Hook::Guard, &name, ifindex)?,
            Some(name) => attach::detach(&self.bpf_dir, Hook::Guard, &name, ifindex),
            None => {}
        }
        self.underlays.entry(ifindex).and_modify(|u| u.guarded = Some(on));
        Ok(())
    }

    /// Attaches the program to the xfrm device. It is loaded only now, as most hosts never need it.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach the program.
    pub fn set_esp_device(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        self.attach(Hook::Esp, xfrm::device::NAME, ifindex)?;
        self.esp = Some(ifindex);
        Ok(())
    }

    /// Returns the interface index of the xfrm device, once it has its program.
    #[must_use]
    pub fn esp_device(&self) -> Option<u32> {
        self.esp
    }

    fn attach_xdp(&mut self, name: &str, ifindex: u32) -> Result<xdp::XdpStatus, DatapathError> {
        let program = loader::xdp_program(&mut self.ebpf)?;
        Ok(xdp::attach(program, &self.bpf_dir, name, ifindex, self.xdp))
    }

    /// Returns all expected attachments: hook, name and index of the interface. New ports are missing until they have a
    /// link.
    #[must_use]
    pub fn hooks(&self) -> Vec<(Hook, String, u32)> {
        let linked = self
            .ports
            .iter()
            .filter(|(index, _)| !self.unlinked.contains(index));
        let ports = linked.map(|(index, name)| (Hook::Port, name, *index));
        let mut underlays = Vec::new();
        if self.forwards {
            for (index, underlay) in &self.underlays {
                underlays.push((Hook::Underlay, &underlay.name, *index));
            }
        }
        let sleeve = self
            .sleeve
            .iter()
            .flat_map(|(name, index)| [Hook::SleeveIn, Hook::SleeveOut].map(|hook| (hook, name, *index)));
        let guarded = self.underlays.iter().filter(|(_, u)| u.guarded == Some(true));
        let guards = guarded.map(|(index, u)| (Hook::Guard, &u.name, *index));
        let netkits = self
            .netkits
            .iter()
            .filter_map(|index| Some((Hook::Netkit, self.ports.get(index)?, *index)));
        let mut filters = Vec::new();
        if self.maps.has_networks() {
            let filtered = self
                .ports
                .iter()
                .filter(|(index, _)| self.filtered.contains(index));
            filters.extend(filtered.map(|(index, name)| (Hook::ToPort, name, *index)));
        }
        let ports = ports.chain(filters);
        let named = ports.chain(netkits).chain(underlays).chain(guards).chain(sleeve);
        let vxlans = self.vxlans.iter().flat_map(|(port, index)| {
            [Hook::VxlanIn, Hook::VxlanOut].map(|hook| (hook, vxlan_name(*port), *index))
        });
        named
            .map(|(hook, name, index)| (hook, name.clone(), index))
            .chain(vxlans)
            .chain(
                self.esp
                    .map(|index| (Hook::Esp, xfrm::device::NAME.to_owned(), index)),
            )
            .collect()
    }

    /// Restores missing pins of maps, so that the next daemon finds the maps. Returns the number of restored
    /// pins.
    ///
    /// # Errors
    /// If a map cannot be pinned.
    pub fn restore_pins(&self) -> anyhow::Result<usize> {
        loader::restore_pins(&self.ebpf, &self.bpf_dir, loader::pinned_maps())
    }

    /// Attaches the XDP program of an underlay interface again.
    ///
    /// # Errors
    /// If the program cannot be loaded, or the configuration cannot be written. A failure to attach only leaves
    /// XDP off.
    pub fn reattach_xdp(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        let Some(name) = self.underlays.get(&ifindex).map(|u| u.name.clone()) else {
            return Ok(());
        };
        let xdp = self.attach_xdp(&name, ifindex)?;
        if let Some(underlay) = self.underlays.get_mut(&ifindex) {
            underlay.xdp = xdp;
        }
        self.relay_in_xdp()
    }

    /// Forgets an underlay interface, and removes its pinned links.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn remove_underlay(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        if self.underlays.remove(&ifindex).is_some() {
            attach::remove_stale_pins(&self.bpf_dir, |other| other != ifindex);
            self.relay_in_xdp()?;
        }
        Ok(())
    }

    /// Enables relaying in XDP if all underlay interfaces permit it, because the setting applies to all
    /// interfaces.
    fn relay_in_xdp(&mut self) -> Result<(), DatapathError> {
        let relays = !self.underlays.is_empty() && self.underlays.values().all(|u| u.xdp.relays);
        self.set_flag(Config::XDP_RELAY, relays)
    }

    fn set_flag(&mut self, flag: u32, on: bool) -> Result<(), DatapathError> {
        if on {
            self.config.flags |= flag;
        } else {
            self.config.flags &= !flag;
        }
        self.write_config()
    }

    fn write_config(&mut self) -> Result<(), DatapathError> {
        Ok(self.maps.set_config(self.config)?)
    }

    /// Enables or disables the exchange of frames with other peers. Local traffic is not affected.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn set_enabled(&mut self, on: bool) -> Result<(), DatapathError> {
        self.set_flag(Config::ENABLED, on)
    }

    /// Sets whether outer headers get the DSCP of the inner packet.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn set_copy_dscp(&mut self, on: bool) -> Result<(), DatapathError> {
        self.set_flag(Config::COPY_DSCP, on)
    }

    /// Sets the multicast groups of ports (by interface index) and neighbours (by short ID). Those that are not listed, or
    /// for which the map has no room, get all groups.
    ///
    /// # Errors
    /// If a BPF map cannot be updated, or the filter cannot be attached to a port.
    pub fn set_listeners(
        &mut self,
        ports: &BTreeMap<u32, BTreeSet<IpAddr>>,
        neighbours: &BTreeMap<u32, BTreeSet<IpAddr>>,
    ) -> Result<(), DatapathError> {
        let mut wanted = BTreeMap::new();
        for (kind, lists) in [(Listener::PORT, ports), (0, neighbours)] {
            // Each kind has half of the map, in which old and new entries must fit at once. Short lists come first.
            let mut lists = Vec::from_iter(lists);
            let end = wanted.len() + MAX_LISTENERS as usize / 4;
            lists.sort_by_key(|(_, groups)| groups.len());
            for (id, groups) in lists {
                if wanted.len() + groups.len() < end {
                    let behind = kind | u64::from(*id);
                    let groups = groups.iter().copied().map(host_ip).chain([Listener::COMPLETE]);
                    wanted.extend(groups.map(|group| (Listener { group, behind }, 1)));
                }
            }
        }
        self.has_listeners = false;
        self.maps.sync_listeners(&wanted)?;
        self.has_listeners = true;
        ports.keys().try_for_each(|ifindex| self.filter_port(*ifindex))?;
        self.confirm_listeners()
    }

    /// Attaches [`Hook::ToPort`]. If that fails, the container has ended, or gets all groups until the next call.
    fn filter_port(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        if !self.filtered.contains(&ifindex)
            && let Some(name) = self.ports.get(&ifindex).cloned()
            && attach::attach_filter(self.program(Hook::ToPort)?, Hook::ToPort, &name).is_ok()
        {
            self.filtered.insert(ifindex);
        }
        Ok(())
    }

    /// Keeps the multicast filters in force. Must be called every second.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn confirm_listeners(&mut self) -> Result<(), DatapathError> {
        let now = if self.has_listeners {
            ClockId::CLOCK_MONOTONIC.now().ok()
        } else {
            None
        };
        let until = now.map(|now| Duration::from(now) + LISTENERS_LEASE);
        self.config.listeners_until_ns = until.unwrap_or_default().as_nanos() as u64;
        self.write_config()
    }

    /// Sets the underlay addresses of this host. VXLAN packets for other addresses are ignored.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn set_local_ips(&mut self, addresses: &[IpAddr]) -> Result<(), DatapathError> {
        if addresses.len() > MAX_LOCAL_IPS {
            tracing::warn!(
                limit = MAX_LOCAL_IPS,
                "this host has too many underlay addresses: the fast path uses only the first ones"
            );
        }
        let mut local_ips = [[0; 2]; MAX_LOCAL_IPS];
        for (slot, address) in local_ips.iter_mut().zip(addresses) {
            *slot = host_ip(*address);
        }
        if self.config.local_ips != local_ips {
            self.config.local_ips = local_ips;
            self.write_config()?;
        }
        Ok(())
    }

    /// Sets the clock for the age of MAC addresses, in seconds.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn set_clock(&mut self, seconds: u32) -> Result<(), DatapathError> {
        self.config.clock_s = seconds;
        self.write_config()
    }

    /// Removes MAC addresses not seen for [`MacEntry::MAX_AGE_S`], except those of local containers'
    /// interfaces. Returns their number.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn expire_macs(&mut self) -> Result<usize, DatapathError> {
        let now = self.config.clock_s;
        let sources = self.sources().iter();
        let interfaces: BTreeSet<(u32, MacKey)> = sources
            .map(|(ifindex, source)| (*ifindex, MacKey::new(source.mac)))
            .collect();
        Ok(self.maps.remove_macs(|mac, entry| {
            let old = now.wrapping_sub(entry.last_seen_s) > MacEntry::MAX_AGE_S;
            old && !(is_local(entry) && interfaces.contains(&(entry.ifindex, *mac)))
        })?)
    }

    fn move_macs(&mut self, renumbered: &[(u32, u32)]) -> Result<(), DatapathError> {
        let new: BTreeMap<u32, u32> = renumbered.iter().copied().collect();
        for (mac, entry) in self.maps.macs()? {
            if let Some(id) = new.get(&entry.peer.into())
                && !is_local(&entry)
            {
                let peer = *id as u16;
                self.maps.set_mac(mac, Some(MacEntry { peer, ..entry }))?;
            }
        }
        Ok(())
    }

    /// Repairs entries of the maps that another process has changed, if a check is due. The statistics are in
    /// [`Datapath::repairs`].
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn repair(&mut self, now: Now) -> Result<(), DatapathError> {
        if !self.repairs.take_check(now) {
            return Ok(());
        }
        for (map, entries) in self.maps.repair()? {
            self.repairs.record(now, map, entries);
        }
        Ok(())
    }

    /// Returns the statistics of repaired map entries.
    #[must_use]
    pub fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    /// Returns the method by which programs are attached.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Returns the underlay interfaces, by index.
    #[must_use]
    pub fn underlays(&self) -> &BTreeMap<u32, Underlay> {
        &self.underlays
    }

    /// Returns the names of containers' interfaces with the program, by index.
    #[must_use]
    pub fn ports(&self) -> &BTreeMap<u32, String> {
        &self.ports
    }

    /// Removes the pinned links of interfaces that were removed while no daemon was running.
    pub fn remove_stale_pins(&self, alive: impl Fn(u32) -> bool) {
        attach::remove_stale_pins(&self.bpf_dir, alive);
    }
}

impl Backend for Datapath {
    fn add_vxlan(&mut self, name: &str, ifindex: u32, port: u16) -> anyhow::Result<()> {
        if self.vxlans.get(&port) == Some(&ifindex) {
            return Ok(());
        }
        if self.vxlans.len() >= MAX_PORTS && !self.vxlans.contains_key(&port) {
            return Err(DatapathError::TooManyPorts(port).into());
        }
        self.attach(Hook::VxlanIn, name, ifindex)?;
        self.attach(Hook::VxlanOut, name, ifindex)?;
        let replaced = self.vxlans.insert(port, ifindex);
        if self.vxlans.len() == 1 || replaced == Some(self.config.vxlan_ifindex) {
            self.config.vxlan_ifindex = ifindex;
        }
        Ok(self.set_vxlan_ports(self.vxlans.keys().copied().collect())?)
    }

    fn vxlans(&self) -> &BTreeMap<u16, u32> {
        &self.vxlans
    }

    /// Sets the TAP through which frames of peers on sleeve are exchanged with userspace. To be called before
    /// the TAP becomes a port of the bridge, because the program adds a prefix to each frame.
    fn set_sleeve(&mut self, name: &str, ifindex: u32) -> anyhow::Result<()> {
        let wanted = Some((name.to_owned(), ifindex));
        if self.sleeve == wanted {
            return Ok(());
        }
        self.clear_sleeve()?;
        self.attach(Hook::SleeveIn, name, ifindex)?;
        self.attach(Hook::SleeveOut, name, ifindex)?;
        self.sleeve = wanted;
        self.config.sleeve_ifindex = ifindex;
        Ok(self.write_config()?)
    }

    fn set_short_id(&mut self, id: u16) -> anyhow::Result<()> {
        self.config.short_id = id.into();
        Ok(self.write_config()?)
    }

    /// The programs know these addresses from [`Datapath::set_source`].
    fn set_container_macs(&mut self, _: &BTreeSet<Mac>) {}

    fn inherited_next_hops(&self) -> anyhow::Result<BTreeMap<u32, NextHop>> {
        if self.config.flags & Config::ENABLED == 0 {
            return Ok(BTreeMap::new());
        }
        Ok(self.maps.peers()?)
    }

    /// Writes next hops, broadcast trees and permitted senders. If a peer has a new short ID, its MAC
    /// addresses move to that ID. The addresses of removed peers are removed. The traffic counters of all
    /// these short IDs are reset.
    fn apply(&mut self, tables: &Tables) -> anyhow::Result<()> {
        if let Some(name) = tables.own_name {
            self.config.bridge_mac = name.to_bytes();
            self.set_flag(Config::SHARES_TREE, tables.shares_tree)?;
        }
        // A short ID loses the addresses of its former peer before it leads to another one. Next hops are written in any case.
        self.allowed.set_hosts(tables);
        let allowed = self.write_allowed();
        if !tables.renumbered.is_empty() {
            self.move_macs(&tables.renumbered)?;
        }
        self.maps.sync_senders(&tables.senders)?;
        let removed = self.maps.sync_peers(&tables.peers)?;
        self.maps.sync_floods(&tables.floods)?;
        let renumbered = tables.renumbered.iter().flat_map(|(old, new)| [*old, *new]);
        for id in removed.iter().copied().chain(renumbered) {
            self.maps.reset_neighbour(id)?;
            self.maps.forget_unallowed(id)?;
        }
        if !removed.is_empty() {
            self.maps
                .remove_macs(|_, entry| !is_local(entry) && removed.contains(&entry.peer.into()))?;
        }
        Ok(allowed?)
    }

    fn stop(&mut self) -> anyhow::Result<()> {
        self.set_enabled(false)?;
        self.apply(&Tables::default())
    }

    fn next_hops(&self) -> anyhow::Result<BTreeMap<u32, NextHop>> {
        Ok(self.maps.peers()?)
    }

    fn learnt_macs(&self) -> anyhow::Result<Vec<LearntMac>> {
        let macs = self.maps.macs()?.into_iter().map(|(key, entry)| LearntMac {
            mac: key.mac,
            peer: (!is_local(&entry)).then_some(entry.peer.into()),
            age: Duration::from_secs(self.clock_s().wrapping_sub(entry.last_seen_s).into()),
        });
        Ok(macs.collect())
    }

    fn traffic(&self, short_id: u16) -> anyhow::Result<NeighbourTraffic> {
        Ok(self.maps.neighbour(short_id.into())?)
    }

    fn verdicts(&self) -> anyhow::Result<BTreeMap<&'static str, u64>> {
        let values = self.maps.counters()?.values();
        Ok(Counters::NAMES.into_iter().zip(values).collect())
    }
}

/// Returns the name of the VXLAN device for a UDP port.
#[must_use]
pub fn vxlan_name(port: u16) -> String {
    format!("vxlan-{port}")
}

/// Converts the addresses of a container, and the further ranges that it may use, to the format of the BPF programs.
#[must_use]
pub fn source(mac: [u8; 6], addresses: &[IpAddr], further: &[RangeInclusive<IpAddr>]) -> Source {
    let mut source = Source {
        mac,
        ..Source::default()
    };
    let own = addresses.iter().copied().chain([link_local(mac).into()]);
    let own = own.map(|address| address..=address);
    for range in own.chain(further.iter().cloned()) {
        match range.into_inner() {
            (IpAddr::V4(first), IpAddr::V4(last)) if first <= last => {
                let entry = [first.to_bits(), last.to_bits() - first.to_bits()];
                add(&mut source.ipv4, &mut source.count, entry);
            }
            (IpAddr::V6(first), IpAddr::V6(last)) if first <= last => {
                for entry in halves(first.to_bits(), last.to_bits()) {
                    add(&mut source.ipv6, &mut source.count_ipv6, entry);
                }
            }
            _ => {}
        }
    }
    source
}

/// Divides a range of IPv6 addresses into at most three entries of [`Source::ipv6`].
fn halves(first: u128, last: u128) -> Vec<[Span<u64>; 2]> {
    let [(high, low), (last_high, last_low)] = [first, last].map(|bits| ((bits >> 64) as u64, bits as u64));
    if high == last_high {
        return vec![[[high, 0], [low, last_low - low]]];
    }
    let between = (last_high - high)
        .checked_sub(2)
        .map(|more| [[high + 1, more], [0, u64::MAX]]);
    let ends = [
        [[high, 0], [low, u64::MAX - low]],
        [[last_high, 0], [0, last_low]],
    ];
    between.into_iter().chain(ends).collect()
}

/// Adds an entry to a list with `count` entries. A container's own addresses always fit; a further range that does not
/// stays forbidden.
fn add<T>(list: &mut [T], count: &mut u8, addr: T) {
    if let Some(slot) = list.get_mut(usize::from(*count)) {
        *slot = addr;
        *count += 1;
    }
}

/// Returns the link-local IPv6 address that an interface gets from its Ethernet address (RFC 4291, appendix A).
#[must_use]
pub fn link_local([a, b, c, d, e, f]: [u8; 6]) -> Ipv6Addr {
    let words = [[a ^ 2, b], [c, 0xff], [0xfe, d], [e, f]].map(u16::from_be_bytes);
    Ipv6Addr::new(0xfe80, 0, 0, 0, words[0], words[1], words[2], words[3])
}

/// Returns whether a MAC address is on this host.
#[must_use]
pub fn is_local(entry: &MacEntry) -> bool {
    entry.flags & MacEntry::LOCAL != 0
}
