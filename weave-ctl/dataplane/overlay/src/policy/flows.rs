//! Tables in which the BPF programs track the flows of each container. The daemon sizes, counts and
//! removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use aya::maps::MapError;
use aya::maps::lpm_trie::Key;
use aya::maps::{Array, LpmTrie, MapData};
use weave_common::policy::{
    Direction, FLOW_LEVELS, FLOW_WAYS, FlowSet, FlowSetKey, HostSettings, mac_word,
};

use super::banks::monotonic_s;
use super::pins;
use crate::fastdp::maps::{MapsError, failed, open};

/// Tables of flows, with the settings of this host that the programs need besides the rules.
pub struct FlowTables {
    sets: LpmTrie<MapData, FlowSetKey, FlowSet>,
    map: Array<MapData, HostSettings>,
    host: HostSettings,
    /// Whether the tables were empty when they were opened, and existing connections have not been
    /// added yet.
    pub(super) is_new: bool,
}

impl FlowTables {
    /// Opens the tables, and empties them if their size is to change.
    pub(super) fn open(bpf_dir: &Path, max_flows: u32) -> Result<Self, MapsError> {
        let map: Array<MapData, HostSettings> = open(bpf_dir, pins::HOST)?;
        let host = map.get(&0, 0).map_err(failed(pins::HOST))?;
        let flow_sets = max_flows / FLOW_WAYS as u32;
        let mut flows = Self {
            sets: open(bpf_dir, pins::TRACKED)?,
            map,
            host,
            is_new: host.flow_sets != flow_sets,
        };

        if flows.is_new {
            flows.host.flow_sets = flow_sets;
            flows.host.seed = RandomState::new().hash_one(0) as u32;
            flows.write()?;

            let keys: Result<Vec<_>, _> = flows.sets.keys().collect();
            for key in keys.map_err(failed(pins::TRACKED))? {
                flows.sets.remove(&key).map_err(failed(pins::TRACKED))?;
            }
        }

        Ok(flows)
    }

    /// Sets the MAC address of the bridge, by which the BPF programs recognise frames for this
    /// host.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn set_host_mac(&mut self, mac: [u8; 6]) -> Result<(), MapsError> {
        self.host.mac = mac_word(mac);
        self.write()
    }

    pub(super) fn host_mac(&self) -> [u8; 6] {
        let [mac @ .., _, _] = self.host.mac.to_le_bytes();
        mac
    }

    /// Returns whether another program has changed the settings.
    pub(super) fn was_changed(&self) -> bool {
        self.map.get(&0, 0).ok() != Some(self.host)
    }

    fn write(&mut self) -> Result<(), MapsError> {
        self.map.set(0, &self.host, 0).map_err(failed(pins::HOST))
    }

    /// Removes the tables of a port.
    pub(super) fn remove(&mut self, ifindex: u32) -> Result<(), MapsError> {
        for origin in Direction::BOTH {
            for level in 0..FLOW_LEVELS {
                let keys = (0..self.host.sets_in(level))
                    .map(|index| FlowSetKey::new(ifindex, origin, level, index));
                let mut was_used = false;
                for key in keys {
                    match self.sets.remove(&Key::new(FlowSetKey::BITS, key)) {
                        Ok(()) => was_used = true,
                        Err(MapError::SyscallError(error))
                            if error.io_error.kind() == ErrorKind::NotFound => {}
                        Err(error) => return Err(failed(pins::TRACKED)(error)),
                    }
                }

                // Levels are filled in order, so all levels after an unused one are empty too.
                if !was_used {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the destinations of the live flows that the container behind a port has initiated.
    ///
    /// # Errors
    /// If the map cannot be read.
    pub fn destinations(&self, ifindex: u32) -> Result<BTreeSet<IpAddr>, MapsError> {
        let now = monotonic_s();
        let mut addresses = BTreeSet::new();

        for level in 0..FLOW_LEVELS {
            let sets: Vec<_> = (0..self.host.sets_in(level))
                .map(|index| FlowSetKey::new(ifindex, Direction::Egress, level, index))
                .map(|key| self.sets.get(&Key::new(FlowSetKey::BITS, key), 0))
                .filter(|set| !matches!(set, Err(MapError::KeyNotFound)))
                .collect::<Result<_, _>>()
                .map_err(failed(pins::TRACKED))?;
            if sets.is_empty() {
                break;
            }

            let live = sets
                .iter()
                .flat_map(|set| &set.ways)
                .filter(|state| state.expires_s >= now);
            addresses.extend(live.map(|state| weave_common::ip_addr(state.flow.remote)));
        }

        Ok(addresses)
    }

    /// Returns the number of live entries in the fullest table.
    #[must_use]
    pub fn fullest(&self) -> usize {
        let mut tables = BTreeMap::new();
        let now = monotonic_s();
        for (key, set) in self.sets.iter().map_while(Result::ok) {
            let live = set.ways.iter().filter(|state| state.expires_s >= now);
            *tables.entry(key.data().table()).or_default() += live.count();
        }

        tables.into_values().max().unwrap_or(0)
    }
}
