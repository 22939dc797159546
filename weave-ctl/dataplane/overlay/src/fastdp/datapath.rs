//! Fast path of this host: attached BPF programs and their maps.
//!
//! `Datapath` owns the loaded BPF object. It tracks which programs are attached to which
//! interfaces, and stores the configuration that they read. The submodules add its methods for
//! container ports, underlay interfaces, gateways and multicast.

mod backend;
mod gateways;
mod listeners;
mod ports;
mod underlays;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aya::Ebpf;
use aya::programs::SchedClassifier;
use weave_common::networks::NetworkId;
use weave_common::{
    Config, MAX_LOCAL_IPS, MAX_PORTS, MacEntry, MacKey, PortSources, Span, host_ip,
};
use weave_host_net::xfrm;
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;

use super::allowed::AllowedMapInput;
use super::attach::{self, AttachError, AttachMode, Hook};
use super::frame_log::FrameLog;
use super::loader::{self, HostNat, LoadError};
use super::maps::{FastPathMaps, MapsError};
use super::networks::Subnets;
use super::repairs::RepairStatistics;
use super::xdp;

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
pub struct AttachedUnderlay {
    /// Name of the interface.
    pub name: String,
    /// MTU in bytes.
    pub mtu: u32,
    /// State of XDP on the interface.
    pub xdp: xdp::XdpStatus,
    /// Whether [`Hook::Guard`] is attached. `None` means unknown, as an earlier daemon may have
    /// attached it.
    guarded: Option<bool>,
}

/// Programs and maps of this host.
pub struct Datapath {
    bpf_dir: PathBuf,
    ebpf: Ebpf,
    frame_log: Option<FrameLog>,
    maps: FastPathMaps,
    allowed: AllowedMapInput,
    mode: AttachMode,
    xdp: xdp::XdpPolicy,
    config: Config,
    ports: BTreeMap<u32, String>,
    /// Ports whose program is attached with a filter until [`Datapath::link_next_port`] creates a
    /// TCX link.
    unlinked: BTreeSet<u32>,
    /// Ports that also have [`Hook::Netkit`].
    netkits: BTreeSet<u32>,
    /// Ports that also have [`Hook::ToPort`].
    filtered: BTreeSet<u32>,
    /// Whether the map of multicast listeners is complete. Multicast is only filtered while it is.
    has_listeners: bool,
    /// Whether ports were added since the last call of [`Datapath::link_next_port`].
    has_new_ports: bool,
    underlays: BTreeMap<u32, AttachedUnderlay>,
    vxlans: BTreeMap<u16, u32>,
    sleeve: Option<(String, u32)>,
    /// Interface index of the xfrm device, once it has [`Hook::Esp`].
    esp: Option<u32>,
    repairs: RepairStatistics,
    /// Whether the programs forward frames; see [`Datapath::without_forwarding`].
    forwards: bool,
    /// Whether the host applies NAT to connections between containers. If so, new flows must pass
    /// the bridge, and every port needs [`Hook::ToPort`] to detect which of them can bypass it
    /// later.
    host_nat: HostNat,
}

impl Datapath {
    /// Loads programs and maps. The contents of an earlier daemon's maps are adopted.
    ///
    /// # Errors
    /// If the kernel rejects the BPF object, or its maps cannot be pinned or opened below
    /// `bpf_dir`.
    pub fn load(
        bpf_dir: &Path,
        wanted: xdp::XdpPolicy,
        host_nat: HostNat,
        max_containers: u32,
    ) -> Result<Self, DatapathError> {
        let loaded = loader::load(bpf_dir, host_nat, max_containers)?;
        let maps = FastPathMaps::open(bpf_dir)?;

        // The previous daemon's TAP device disappeared when that daemon exited, so forget its
        // index.
        let config = Config {
            sleeve_ifindex: 0,
            listeners_until_ns: 0,
            ..maps.config()?
        };

        Ok(Self {
            bpf_dir: bpf_dir.to_owned(),
            ebpf: loaded.ebpf,
            frame_log: None,
            allowed: AllowedMapInput::adopt(maps.allowed()),
            maps,
            mode: AttachMode::preferred(),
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
            repairs: RepairStatistics::default(),
            forwards: true,
            host_nat,
        })
    }

    /// Leaves the forwarding to Open vSwitch or sleeve. The programs still check the frames of
    /// containers, and keep unencrypted VXLAN from leaving.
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

    /// Forwards the log messages of the BPF programs to `tracing`, if the programs write any. Must
    /// be called in a tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns an error if the messages cannot be read.
    pub fn log_frames(&mut self) -> anyhow::Result<()> {
        self.frame_log = FrameLog::start(&mut self.ebpf)?;
        Ok(())
    }

    /// Returns the clock for the age of MAC addresses as stored in the maps, in seconds. A new
    /// daemon continues from there.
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
    /// If the kernel refuses to load or attach a program, for example because the interface is
    /// gone.
    pub fn attach(&mut self, hook: Hook, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        if hook == Hook::ToPort {
            return Ok(attach::attach_filter(self.program(hook)?, hook, name)?);
        }

        let bpf_dir = self.bpf_dir.clone();
        let mode = self.mode;
        self.mode = attach::attach(self.program(hook)?, &bpf_dir, hook, name, ifindex, mode)?;
        Ok(())
    }

    /// Sets the prefixes of the networks, and the interface index of the bridge, which gets their
    /// MLD reports.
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

    /// Sets the source addresses that each host may use; `None` in a cluster without host keys.
    /// Until the first call, the addresses written by the previous daemon apply.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be updated. The address check is enabled even then.
    pub fn set_allowed(
        &mut self,
        addresses: Option<Arc<AllowedAddresses>>,
    ) -> Result<(), DatapathError> {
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

    /// Returns the maps, for reading.
    #[must_use]
    pub fn maps(&self) -> &FastPathMaps {
        &self.maps
    }

    /// Sets when this host's membership lease ends, as a time since boot. From then on the BPF
    /// programs drop this host's frames. `None` means that the lease never ends.
    ///
    /// # Errors
    /// If the kernel refuses to write the map.
    pub fn set_lease_end(&mut self, end: Option<Duration>) -> Result<(), DatapathError> {
        Ok(self.maps.set_lease_end(end)?)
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

    /// Returns the attachments that should exist, each as a hook, an interface name and an
    /// interface index. `Hook::Port` is left out for new ports that still wait for their TCX link.
    #[must_use]
    pub fn hooks(&self) -> Vec<(Hook, String, u32)> {
        let mut hooks = Vec::new();

        for (index, name) in &self.ports {
            if !self.unlinked.contains(index) {
                hooks.push((Hook::Port, name.clone(), *index));
            }
        }
        if self.maps.has_networks() {
            for (index, name) in &self.ports {
                if self.filtered.contains(index) {
                    hooks.push((Hook::ToPort, name.clone(), *index));
                }
            }
        }
        for index in &self.netkits {
            if let Some(name) = self.ports.get(index) {
                hooks.push((Hook::Netkit, name.clone(), *index));
            }
        }

        if self.forwards {
            for (index, underlay) in &self.underlays {
                hooks.push((Hook::Underlay, underlay.name.clone(), *index));
            }
        }
        for (index, underlay) in &self.underlays {
            if underlay.guarded == Some(true) {
                hooks.push((Hook::Guard, underlay.name.clone(), *index));
            }
        }

        if let Some((name, index)) = &self.sleeve {
            hooks
                .extend([Hook::SleeveIn, Hook::SleeveOut].map(|hook| (hook, name.clone(), *index)));
        }
        for (port, index) in &self.vxlans {
            hooks.extend(
                [Hook::VxlanIn, Hook::VxlanOut].map(|hook| (hook, vxlan_name(*port), *index)),
            );
        }
        if let Some(index) = self.esp {
            hooks.push((Hook::Esp, xfrm::device::NAME.to_owned(), index));
        }

        hooks
    }

    /// Restores missing pins of maps, so that the next daemon finds the maps. Returns the number of
    /// restored pins.
    ///
    /// # Errors
    /// If a map cannot be pinned.
    pub fn restore_pins(&self) -> anyhow::Result<usize> {
        loader::restore_pins(&self.ebpf, &self.bpf_dir, loader::pinned_maps())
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
        // The entries may be those of an earlier daemon.
        self.config.flags &= !Config::HANDS_OVER;
        if self.has_handovers() {
            self.config.flags |= Config::HANDS_OVER;
        }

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

    /// Removes MAC addresses not seen for [`MacEntry::MAX_AGE_S`], except those of local
    /// containers' interfaces. Returns their number.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn expire_macs(&mut self) -> Result<usize, DatapathError> {
        let now = self.config.clock_s;
        let interfaces: BTreeSet<(u32, MacKey)> = self
            .sources()
            .iter()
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

    /// Repairs entries of the maps that another process has changed, if a check is due. The
    /// statistics are in [`Datapath::repairs`].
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
    pub fn repairs(&self) -> &RepairStatistics {
        &self.repairs
    }

    /// Returns the method by which programs are attached.
    #[must_use]
    pub fn mode(&self) -> AttachMode {
        self.mode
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

/// Returns the name of the VXLAN device for a UDP port.
#[must_use]
pub fn vxlan_name(port: u16) -> String {
    format!("vxlan-{port}")
}

/// Converts the addresses of a container, and the further ranges that it may use, to the format of
/// the BPF programs.
#[must_use]
pub fn source(
    mac: [u8; 6],
    addresses: &[IpAddr],
    further: &[RangeInclusive<IpAddr>],
) -> PortSources {
    let mut source = PortSources {
        mac,
        ..PortSources::default()
    };

    let own = addresses
        .iter()
        .copied()
        .chain([link_local(mac).into()])
        .map(|address| address..=address);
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

/// Divides a range of IPv6 addresses into at most three entries of [`PortSources::ipv6`].
fn halves(first: u128, last: u128) -> Vec<[Span<u64>; 2]> {
    let [(high, low), (last_high, last_low)] =
        [first, last].map(|bits| ((bits >> 64) as u64, bits as u64));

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

/// Appends an entry to a fixed-size list that has `count` entries, unless the list is full. A
/// container's own addresses always fit. An extra range that does not fit is simply not permitted.
fn add<T>(list: &mut [T], count: &mut u8, addr: T) {
    if let Some(slot) = list.get_mut(usize::from(*count)) {
        *slot = addr;
        *count += 1;
    }
}

/// Returns the link-local IPv6 address that an interface gets from its Ethernet address (RFC 4291,
/// appendix A).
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
