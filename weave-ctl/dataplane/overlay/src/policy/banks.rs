//! Atomic update of the network policy maps, which contain two copies (banks) of ports, addresses
//! and rules: writes the differences into the bank that is not in use, then switches.
//!
//! States: bank 0 or bank 1 is *in use*, as the lowest bit of the generation says; the other is
//! *spare*.
//!
//! Invariants: the switch is a commit's last write, so a failed commit leaves the earlier rules in
//! force. The spare bank is not written until its readers have had time to finish. Only single
//! addresses change in the bank in use. Each completed change advances the generation, which
//! invalidates cached verdicts.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use aya::maps::{Array, MapData};
use nix::time::ClockId;
use weave_common::policy::{
    AddressIdentity, AddressKey, GRACE_S, PortKey, PortRules, RuleKey, Settings, Verdict,
};
use weave_policy::block::AddressBlock;
use weave_policy::compile::PolicyTables;

use super::pins;
use crate::fastdp::maps::{MapsError, failed, open};
use crate::fastdp::table::{MirroredMap, MirroredTrie};

/// Time after a switch during which the old bank is not written, because running BPF programs may
/// still read it. They only need microseconds.
const SWITCH_GRACE: Duration = Duration::from_millis(2);

pub(super) struct PolicyBanks {
    map: Array<MapData, Settings>,
    settings: Settings,
    switched: Instant,
    ports: MirroredMap<PortKey, PortRules>,
    addresses: MirroredTrie<AddressKey, AddressIdentity>,
    rules: MirroredTrie<RuleKey, Verdict>,
}

impl PolicyBanks {
    pub(super) fn open(bpf_dir: &Path) -> Result<Self, MapsError> {
        let mut banks = Self {
            map: open(bpf_dir, pins::SETTINGS)?,
            settings: Settings::default(),
            switched: Instant::now(),
            ports: MirroredMap::open(bpf_dir, pins::PORTS)?,
            addresses: MirroredTrie::open(bpf_dir, pins::ADDRESSES)?,
            rules: MirroredTrie::open(bpf_dir, pins::RULES)?,
        };

        banks.reread()?;
        Ok(banks)
    }

    /// Reads all maps back, and repairs the map of ports. Returns whether any map differed from
    /// what was written.
    pub(super) fn reread(&mut self) -> Result<bool, MapsError> {
        let found = self.map.get(&0, 0).map_err(failed(pins::SETTINGS))?;
        let has_other_settings = std::mem::replace(&mut self.settings, found) != found;
        Ok(has_other_settings
            | (self.ports.take_repaired()? > 0)
            | self.addresses.reread()?
            | self.rules.reread()?)
    }

    /// Returns the rule sets that apply to a port now. Returns `None` if the port is unknown and
    /// unknown ports are blocked.
    pub(super) fn rule_sets(&self, ifindex: u32) -> Option<[u32; 2]> {
        let bank = self.settings.generation & 1;
        let rules = self.ports.written().get(&PortKey { bank, ifindex });
        let is_open = self.settings.flags & Settings::CLOSE_UNKNOWN == 0;
        rules
            .map(|rules| rules.rule_sets)
            .or(is_open.then_some([PortRules::OPEN; 2]))
    }

    /// Returns the ports that have rules now.
    pub(super) fn restricted(&self) -> BTreeSet<u32> {
        let ports = self.ports.written().iter().filter(|(key, rules)| {
            key.bank == self.settings.generation & 1 && rules.rule_sets != [PortRules::OPEN; 2]
        });
        ports.map(|(key, _)| key.ifindex).collect()
    }

    /// Writes the tables into the unused bank, and switches to that bank. Blocks for up to
    /// [`SWITCH_GRACE`] first.
    pub(super) fn commit(&mut self, tables: &PolicyTables, flags: u32) -> Result<(), MapsError> {
        let settings = Settings {
            generation: self.settings.generation.wrapping_add(1),
            flags,
        };
        let bank = settings.generation & 1;

        let addresses = tables
            .addresses
            .iter()
            .map(|(block, identity)| (address_key(bank, *block), *identity));
        let rules = tables.verdicts.iter().map(|(prefix, verdict)| {
            let key = RuleKey {
                rule_set: prefix.rule_set,
                identity: prefix.identity,
                bank: bank as u8,
                protocol: prefix.first.protocol,
                port: prefix.first.number.to_be_bytes(),
            };
            (
                (key, RuleKey::FIXED_BITS + u32::from(prefix.bits)),
                *verdict,
            )
        });

        std::thread::sleep(SWITCH_GRACE.saturating_sub(self.switched.elapsed()));
        self.addresses
            .replace(addresses.collect(), |key| key.bank == bank)?;
        self.rules
            .replace(rules.collect(), |key| u32::from(key.bank) == bank)?;

        let mut ports = self.ports.written().clone();
        ports.retain(|key, _| key.bank != bank);
        for (&ifindex, rules) in &tables.ports {
            let key = |bank| PortKey { bank, ifindex };
            let grace_until_s = match ports.get(&key(bank ^ 1)) {
                _ if rules.rule_sets == [PortRules::OPEN; 2] => 0,
                Some(before) if before.rule_sets != [PortRules::OPEN; 2] => before.grace_until_s,
                None if self.settings.flags & Settings::CLOSE_UNKNOWN != 0 => 0,
                _ => monotonic_s() + GRACE_S,
            };
            let rules = PortRules {
                grace_until_s,
                ..*rules
            };
            ports.insert(key(bank), rules);
        }
        self.ports.replace(&ports)?;

        self.map
            .set(0, &settings, 0)
            .map_err(failed(pins::SETTINGS))?;

        self.settings = settings;
        self.switched = Instant::now();
        Ok(())
    }

    /// Changes addresses in the bank in use. The next [`Self::commit`] brings the other bank up to
    /// date.
    pub(super) fn set_addresses(
        &mut self,
        changes: &[(AddressBlock, Option<AddressIdentity>)],
    ) -> Result<(), MapsError> {
        for (block, identity) in changes {
            self.addresses
                .set(address_key(self.settings.generation & 1, *block), *identity)?;
        }

        // A new generation invalidates the programs' cache. Adding 2 keeps the same bank in use.
        self.settings.generation = self.settings.generation.wrapping_add(2);
        self.map
            .set(0, &self.settings, 0)
            .map_err(failed(pins::SETTINGS))
    }

    /// Switches the policy off, and empties both banks.
    pub(super) fn clear(&mut self) -> Result<(), MapsError> {
        self.commit(&PolicyTables::default(), 0)?;
        self.commit(&PolicyTables::default(), 0)
    }
}

fn address_key(bank: u32, block: AddressBlock) -> (AddressKey, u32) {
    let address = block.start.to_be_bytes();
    let bits = AddressKey::FIXED_BITS + u32::from(block.len);
    (AddressKey { bank, address }, bits)
}

/// Returns the clock of the BPF programs, in seconds.
pub(super) fn monotonic_s() -> u32 {
    // This clock always exists.
    ClockId::CLOCK_MONOTONIC
        .now()
        .map_or(0, |now| now.tv_sec() as u32)
}
