//! Typed access to the BPF maps.
//!
//! `FastPathMaps` has a handle for each pinned map. Changes that affect forwarding also advance
//! the generation number, which invalidates the flow cache of the programs. A periodic check
//! restores the entries that another process has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use aya::maps::{Array, Map, MapData, MapError, PerCpuArray, PerCpuValues, RingBuf};
use weave_common::allowed::{self, MAX_PREFIXES};
use weave_common::multicast::GroupListenerKey;
use weave_common::networks::{DEFAULT, Gateway, NOBODY, NetworkId, NetworkMemberKey};
use weave_common::{
    AddressOwnerEntry, Config, Counters, FloodHops, Handover, Ipv6, MAX_LOCAL_IPS, MAX_PEERS,
    MAX_SOURCES, MacEntry, MacKey, NeighbourTraffic, NextHop, PortSources, RefusedFrame,
    VxlanSender,
};

use super::allowed::Prefixes;
use super::loader::pin_path;
use super::networks::Subnets;
use super::table::{BpfHashMap, MirroredMap, MirroredTrie};

/// Average number of `ALLOWED` entries that one repair check may read. Reading an entry takes two
/// system calls, so a larger map is checked less often.
const PREFIXES_PER_CHECK: usize = 256;

/// Handles of the pinned maps.
pub struct FastPathMaps {
    generation: Array<MapData, u64>,
    /// Value last written to `generation`, each change of which invalidates the flow cache of the
    /// BPF programs. It starts at the Unix time in nanoseconds, so that it differs from all values
    /// of earlier daemons.
    last_generation: u64,
    lease: Array<MapData, u64>,
    config: Array<MapData, Config>,
    /// Configuration as this daemon last wrote it; `None` while the previous daemon's is still in
    /// use.
    written_config: Option<Config>,
    /// Number of repairs of the configuration since the last report.
    config_repaired: usize,
    macs: BpfHashMap<MacKey, MacEntry>,
    peers: MirroredMap<u32, NextHop>,
    floods: MirroredMap<u32, FloodHops>,
    listeners: MirroredMap<GroupListenerKey, u32>,
    senders: MirroredMap<Ipv6, VxlanSender>,
    sources: MirroredMap<u32, PortSources>,
    refused: BpfHashMap<u32, RefusedFrame>,
    /// For each port, the MAC address that the user chose and the address that replaces it on the
    /// bridge.
    pub(super) substitutes: MirroredMap<u32, [[u8; 6]; 2]>,
    pub(super) handovers: MirroredMap<Ipv6, Handover>,
    /// Ports that the fast path must not bypass.
    pub(super) limited: MirroredMap<u32, u32>,
    subnets: MirroredTrie<Ipv6, NetworkId>,
    members: MirroredMap<NetworkMemberKey, u32>,
    pub(super) gateways: MirroredMap<NetworkId, Gateway>,
    allowed: MirroredTrie<allowed::AllowedKey, allowed::AllowedEntry>,
    /// Number of checks for repairs since `allowed` was last read.
    skipped_checks: usize,
    unallowed: BpfHashMap<u32, RefusedFrame>,
    owners: BpfHashMap<Ipv6, AddressOwnerEntry>,
    counters: PerCpuArray<MapData, Counters>,
    neighbours: PerCpuArray<MapData, NeighbourTraffic>,
}

/// Error while opening, reading or writing a map.
#[derive(Debug, thiserror::Error)]
#[error("BPF map {name}: {}", weave_types::error_chain(error))]
pub struct MapsError {
    /// Name of the map.
    pub(crate) name: &'static str,
    pub(crate) error: MapError,
}

pub(crate) fn failed(name: &'static str) -> impl Fn(MapError) -> MapsError {
    move |error| MapsError { name, error }
}

pub(crate) fn open<T: TryFrom<Map, Error = MapError>>(
    bpf_dir: &Path,
    name: &'static str,
) -> Result<T, MapsError> {
    MapData::from_pin(pin_path(bpf_dir, name))
        .and_then(Map::from_map_data)
        .and_then(T::try_from)
        .map_err(failed(name))
}

/// Opens the ring buffer with heartbeats. There must be only one reader.
///
/// # Errors
/// If a pin is missing or inaccessible, or refers to a map of another type.
pub fn open_events(bpf_dir: &Path) -> Result<RingBuf<MapData>, MapsError> {
    open(bpf_dir, "EVENTS")
}

/// Returns the traffic with a neighbour, summed over the CPUs.
pub(crate) fn sum_traffic(
    neighbours: &PerCpuArray<MapData, NeighbourTraffic>,
    short_id: u32,
) -> Result<NeighbourTraffic, MapsError> {
    let cpus = neighbours.get(&short_id, 0).map_err(failed("NEIGHBOURS"))?;
    let mut sum = NeighbourTraffic::default();
    for cpu in cpus.iter() {
        sum.add(cpu);
    }
    Ok(sum)
}

/// Usage of a map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapUsage {
    /// Name of the map.
    pub name: &'static str,
    /// Number of entries.
    pub entries: usize,
    /// Maximum number of entries.
    pub capacity: u32,
}

impl FastPathMaps {
    /// Opens the pinned maps.
    ///
    /// # Errors
    /// If a pin is missing or inaccessible, or refers to a map of another type.
    pub fn open(bpf_dir: &Path) -> Result<Self, MapsError> {
        let mut subnets = MirroredTrie::open(bpf_dir, "SUBNETS")?;
        subnets.reread()?;
        let mut allowed = MirroredTrie::open(bpf_dir, "ALLOWED")?;
        allowed.reread()?;

        Ok(Self {
            generation: open(bpf_dir, "GENERATION")?,
            last_generation: UNIX_EPOCH.elapsed().unwrap_or(Duration::ZERO).as_nanos() as u64,
            lease: open(bpf_dir, "LEASE")?,
            config: open(bpf_dir, "CONFIG")?,
            written_config: None,
            config_repaired: 0,
            macs: BpfHashMap::open(bpf_dir, "MACS")?,
            peers: MirroredMap::open(bpf_dir, "PEERS")?,
            floods: MirroredMap::open(bpf_dir, "FLOODS")?,
            listeners: MirroredMap::open(bpf_dir, "LISTENERS")?,
            senders: MirroredMap::open(bpf_dir, "SENDERS")?,
            sources: MirroredMap::open(bpf_dir, "SOURCES")?,
            refused: BpfHashMap::open(bpf_dir, "REFUSED")?,
            substitutes: MirroredMap::open(bpf_dir, "SUBSTITUTES")?,
            handovers: MirroredMap::open(bpf_dir, "HANDOVERS")?,
            limited: MirroredMap::open(bpf_dir, "LIMITED")?,
            subnets,
            members: MirroredMap::open(bpf_dir, "MEMBERS")?,
            gateways: MirroredMap::open(bpf_dir, "GATEWAYS")?,
            allowed,
            skipped_checks: 0,
            unallowed: BpfHashMap::open(bpf_dir, "UNALLOWED")?,
            owners: BpfHashMap::open(bpf_dir, "OWNERS")?,
            counters: open(bpf_dir, "COUNTERS")?,
            neighbours: open(bpf_dir, "NEIGHBOURS")?,
        })
    }

    /// Runs `change`, and then invalidates the flow cache of the BPF programs. The cache is
    /// invalidated even if `change` fails, because it may have been partly applied.
    fn change<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<T, MapsError>,
    ) -> Result<T, MapsError> {
        let result = change(self);
        self.last_generation += 1;
        self.generation
            .set(0, &self.last_generation, 0)
            .map_err(failed("GENERATION"))?;

        result
    }

    /// Returns when this host's membership lease ends, as a time since boot. From then on the BPF
    /// programs drop this host's frames. `None` means that the lease never ends.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn lease_end(&self) -> Result<Option<Duration>, MapsError> {
        let nanos = self.lease.get(&0, 0).map_err(failed("LEASE"))?;
        Ok((nanos != 0).then(|| Duration::from_nanos(nanos)))
    }

    pub(super) fn set_lease_end(&mut self, end: Option<Duration>) -> Result<(), MapsError> {
        let nanos = end.map_or(0, |end| {
            u64::try_from(end.as_nanos()).unwrap_or(u64::MAX).max(1)
        });
        self.lease.set(0, &nanos, 0).map_err(failed("LEASE"))
    }

    /// Returns the configuration as the BPF programs see it.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn config(&self) -> Result<Config, MapsError> {
        self.config.get(&0, 0).map_err(failed("CONFIG"))
    }

    /// Replaces the configuration.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn set_config(&mut self, config: Config) -> Result<(), MapsError> {
        self.config_repaired += usize::from(self.is_config_changed()?);
        self.change(|maps| maps.config.set(0, &config, 0).map_err(failed("CONFIG")))?;
        self.written_config = Some(config);
        Ok(())
    }

    /// Returns whether another process has changed the configuration.
    fn is_config_changed(&self) -> Result<bool, MapsError> {
        let found = self.config()?;
        Ok(self.written_config.is_some_and(|written| written != found))
    }

    /// Returns all known MAC addresses.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn macs(&self) -> Result<Vec<(MacKey, MacEntry)>, MapsError> {
        self.macs.entries()
    }

    /// Writes or deletes one MAC address.
    ///
    /// # Errors
    /// If the kernel refuses an update, for example because the map is full.
    pub fn set_mac(&mut self, mac: MacKey, entry: Option<MacEntry>) -> Result<(), MapsError> {
        self.change(|maps| maps.macs.set(mac, entry))
    }

    /// Removes the MAC addresses for which `unwanted` returns true, and returns their number.
    pub(crate) fn remove_macs(
        &mut self,
        unwanted: impl Fn(&MacKey, &MacEntry) -> bool,
    ) -> Result<usize, MapsError> {
        let mut count = 0;
        for (mac, entry) in self.macs()? {
            if unwanted(&mac, &entry) {
                self.set_mac(mac, None)?;
                count += 1;
            }
        }

        Ok(count)
    }

    /// Returns all next hops, by short ID.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn peers(&self) -> Result<BTreeMap<u32, NextHop>, MapsError> {
        Ok(self.peers.entries()?.into_iter().collect())
    }

    /// Replaces the next hops. Returns the short IDs that were removed.
    ///
    /// # Errors
    /// If the kernel refuses an update, for example because the map is full.
    pub fn sync_peers(&mut self, wanted: &BTreeMap<u32, NextHop>) -> Result<Vec<u32>, MapsError> {
        self.change(|maps| maps.peers.replace(wanted))
    }

    /// Replaces the broadcast trees.
    pub(crate) fn sync_floods(
        &mut self,
        wanted: &BTreeMap<u32, FloodHops>,
    ) -> Result<(), MapsError> {
        self.floods.replace(wanted).map(drop)
    }

    /// Replaces the multicast groups. A `COMPLETE` entry enables filtering for a port or neighbour.
    /// Stale ones are removed first, so that no filter is active with only some of its groups.
    pub(crate) fn sync_listeners(
        &mut self,
        wanted: &BTreeMap<GroupListenerKey, u32>,
    ) -> Result<(), MapsError> {
        let ended: Vec<GroupListenerKey> = self
            .listeners
            .written()
            .keys()
            .filter(|key| key.group == GroupListenerKey::COMPLETE && !wanted.contains_key(key))
            .copied()
            .collect();
        for key in ended {
            self.listeners.set(key, None)?;
        }

        self.listeners.replace(wanted).map(drop)
    }

    /// Replaces the permitted senders.
    ///
    /// # Errors
    /// If the kernel refuses an update, for example because the map is full.
    pub fn sync_senders(&mut self, wanted: &BTreeMap<Ipv6, VxlanSender>) -> Result<(), MapsError> {
        self.change(|maps| maps.senders.replace(wanted)).map(drop)
    }

    /// Returns the permitted source addresses by interface index, as last written.
    #[must_use]
    pub(crate) fn sources(&self) -> &BTreeMap<u32, PortSources> {
        self.sources.written()
    }

    /// Sets the permitted source addresses of a container's interface, or `None` to permit all.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn set_source(
        &mut self,
        ifindex: u32,
        source: Option<PortSources>,
    ) -> Result<(), MapsError> {
        self.change(|maps| maps.sources.set(ifindex, source))?;
        // Forget the last refusal, because its address may be permitted now.
        self.refused.set(ifindex, None)
    }

    /// Like [`Self::has_networks`], for pins that may be missing or incomplete.
    pub(super) fn has_pinned_networks(bpf_dir: &Path) -> anyhow::Result<bool> {
        if !pin_path(bpf_dir, "SUBNETS").try_exists()? {
            return Ok(false);
        }
        let mut subnets = MirroredTrie::<Ipv6, NetworkId>::open(bpf_dir, "SUBNETS")?;
        subnets.reread()?;
        Ok(!subnets.written().is_empty())
    }

    /// Returns whether any named network exists.
    pub(super) fn has_networks(&self) -> bool {
        !self.subnets.written().is_empty()
    }

    /// Returns the prefixes of the networks.
    #[must_use]
    pub fn subnets(&self) -> &Subnets {
        self.subnets.written()
    }

    /// Replaces the prefixes of the networks.
    ///
    /// # Errors
    /// If the kernel refuses an update.
    pub fn sync_subnets(&mut self, wanted: Subnets) -> Result<(), MapsError> {
        self.change(|maps| maps.subnets.replace(wanted, |_| true))
    }

    /// Returns the interface indices of the ports that are on any named network, or not on the
    /// default one. A port may appear more than once.
    pub fn member_ports(&self) -> impl Iterator<Item = &u32> {
        self.members.written().keys().map(|member| &member.port)
    }

    /// Replaces the entries of a port by the result of [`super::networks::memberships`].
    ///
    /// # Errors
    /// If the kernel refuses an update, for example because the map is full.
    pub fn set_memberships(
        &mut self,
        port: u32,
        wanted: &BTreeSet<NetworkId>,
    ) -> Result<(), MapsError> {
        let key = |network| NetworkMemberKey { port, network };
        let written: BTreeSet<_> = self
            .members
            .written()
            .range(key(DEFAULT)..=key(NOBODY))
            .map(|(member, _)| member.network)
            .collect();

        for network in written.symmetric_difference(wanted) {
            let value = wanted.contains(network).then_some(1);
            self.change(|maps| maps.members.set(key(*network), value))?;
        }

        Ok(())
    }

    /// Returns the latest frame that source validation has dropped at each port since its addresses
    /// were set.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn refusals(&self) -> Result<Vec<(u32, RefusedFrame)>, MapsError> {
        self.refused.entries()
    }

    /// Returns the addresses that each host may use, as last written.
    pub(super) fn allowed(&self) -> &Prefixes {
        self.allowed.written()
    }

    /// Replaces the addresses that each host may use. New entries are written before old ones are
    /// deleted, so that an address stays allowed while its prefix is split into smaller ones.
    pub(super) fn sync_allowed(&mut self, wanted: Prefixes) -> Result<(), MapsError> {
        self.change(|maps| {
            #[expect(clippy::let_underscore_must_use, reason = "if the map is full, the deletions make room, and `replace` writes the rest")]
let _ = wanted
                .iter()
                .try_for_each(|(key, entry)| maps.allowed.set(*key, Some(*entry)));
            maps.allowed.replace(wanted, |_| true)
        })
    }

    /// Returns, for each host's short ID, the last source address that the host used without
    /// permission.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn unallowed(&self) -> Result<Vec<(u32, RefusedFrame)>, MapsError> {
        self.unallowed.entries()
    }

    /// Forgets the last refused address of a short ID, so that the next peer with this ID is not
    /// blamed.
    pub(super) fn forget_unallowed(&mut self, short_id: u32) -> Result<(), MapsError> {
        self.unallowed.set(short_id, None)
    }

    /// Repairs `ALLOWED`, but skips more checks the larger the map is. Returns whether there was
    /// anything to repair.
    fn repair_allowed(&mut self) -> Result<bool, MapsError> {
        self.skipped_checks += 1;
        if self.skipped_checks * PREFIXES_PER_CHECK < self.allowed.written().len() {
            return Ok(false);
        }

        self.skipped_checks = 0;
        self.allowed.repair()
    }

    /// Repairs entries that another process has changed, deleted or added. Returns the number of
    /// repaired entries by map.
    pub(crate) fn repair(&mut self) -> Result<[(&'static str, usize); 14], MapsError> {
        self.change(|maps| {
            if let Some(config) = maps.written_config
                && maps.is_config_changed()?
            {
                maps.set_config(config)?;
            }

            Ok([
                ("CONFIG", std::mem::take(&mut maps.config_repaired)),
                ("PEERS", maps.peers.take_repaired()?),
                ("FLOODS", maps.floods.take_repaired()?),
                ("LISTENERS", maps.listeners.take_repaired()?),
                ("SENDERS", maps.senders.take_repaired()?),
                ("SOURCES", maps.sources.take_repaired()?),
                ("SUBSTITUTES", maps.substitutes.take_repaired()?),
                ("HANDOVERS", maps.handovers.take_repaired()?),
                ("LIMITED", maps.limited.take_repaired()?),
                ("SUBNETS", usize::from(maps.subnets.repair()?)),
                ("MEMBERS", maps.members.take_repaired()?),
                ("GATEWAYS", maps.gateways.take_repaired()?),
                ("ALLOWED", usize::from(maps.repair_allowed()?)),
                ("MACS", maps.repair_macs()?),
            ])
        })
    }

    /// Restores the MAC addresses of this host's containers, which no other peer may claim. The
    /// programs learn all other addresses again from the next frame.
    fn repair_macs(&mut self) -> Result<usize, MapsError> {
        let sources = self.sources.written();
        let mut repaired = 0;
        for (port, source) in sources {
            let key = MacKey::new(source.mac);
            // Several containers may share a MAC address, so the entry may point to any of their
            // ports.
            let is_correct = self.macs.get(key).is_some_and(|entry| {
                let mac_at_port = sources.get(&entry.ifindex).map(|other| other.mac);
                entry.flags == self.local_mac(entry.ifindex).flags
                    && mac_at_port == Some(source.mac)
            });

            if !is_correct {
                self.macs.set(key, Some(self.local_mac(*port)))?;
                repaired += 1;
            }
        }

        Ok(repaired)
    }

    /// Returns the entry of a MAC address that is behind a port of this host.
    pub(super) fn local_mac(&self, ifindex: u32) -> MacEntry {
        MacEntry {
            ifindex,
            peer: 0,
            flags: MacEntry::local_flags(self.limited.written().contains_key(&ifindex)),
            last_seen_s: self.written_config.unwrap_or_default().clock_s,
        }
    }

    /// Returns the traffic with a neighbour, summed over the CPUs.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn neighbour(&self, short_id: u32) -> Result<NeighbourTraffic, MapsError> {
        sum_traffic(&self.neighbours, short_id)
    }

    /// Resets the traffic counters of a short ID, so that they start at zero for the next peer with
    /// this ID.
    pub(crate) fn reset_neighbour(&mut self, short_id: u32) -> Result<(), MapsError> {
        let zeros = aya::util::nr_cpus()
            .map_err(|(_, error)| MapError::from(error))
            .and_then(|cpus| {
                let zeros = vec![NeighbourTraffic::default(); cpus.get() as usize];
                PerCpuValues::try_from(zeros).map_err(MapError::from)
            })
            .map_err(failed("NEIGHBOURS"))?;

        self.neighbours
            .set(short_id, zeros, 0)
            .map_err(failed("NEIGHBOURS"))
    }

    /// Returns the usage of the maps with a variable number of entries.
    ///
    /// # Errors
    /// If the kernel refuses to read one of the maps.
    pub fn usage(&self) -> Result<[MapUsage; 8], MapsError> {
        let usage = |name, entries, capacity: u32| MapUsage {
            name,
            entries,
            capacity,
        };

        let local_ips = self
            .config()?
            .local_ips
            .into_iter()
            .filter(|ip| *ip != [0; 2]);

        Ok([
            usage("LOCAL_IPS", local_ips.count(), MAX_LOCAL_IPS as u32),
            usage("MACS", self.macs.entries()?.len(), self.macs.capacity()),
            usage("PEERS", self.peers.entries()?.len(), MAX_PEERS),
            usage("FLOODS", self.floods.entries()?.len(), MAX_PEERS),
            usage("SENDERS", self.senders.entries()?.len(), MAX_PEERS),
            usage("SOURCES", self.sources.entries()?.len(), MAX_SOURCES),
            usage("ALLOWED", self.allowed.written().len(), MAX_PREFIXES),
            usage(
                "OWNERS",
                self.owners.entries()?.len(),
                self.owners.capacity(),
            ),
        ])
    }

    /// Returns the counters, summed over the CPUs.
    ///
    /// # Errors
    /// If the kernel refuses to read the map.
    pub fn counters(&self) -> Result<Counters, MapsError> {
        let mut sum = Counters::default();
        for cpu in self.counters.get(&0, 0).map_err(failed("COUNTERS"))?.iter() {
            sum.add(cpu);
        }
        Ok(sum)
    }
}
