//! Enforcement of network policy in the kernel: its maps, and its filters at the containers' ports.
//!
//! The fast path reads the same maps, but neither needs the other. Maps and filters outlive the daemon.

mod banks;
mod counters;
pub mod pins;
pub mod probe;
mod resets;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use aya::Ebpf;
use weave_common::Source;
use weave_common::policy::{Direction, Verdict};
use weave_policy::compile::Tables;

use crate::fastdp::attach::{self, Hook};
use crate::fastdp::loader;
use crate::fastdp::table::Table;
use banks::Banks;
pub use counters::Counters;
use probe::TestFrame;
pub use resets::permit_reset;

/// Hooks of the filters, for each [`Direction`].
pub const HOOKS: [Hook; 2] = [Hook::PodIn, Hook::PodOut];

/// Container's port that needs the filters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilteredPort {
    pub name: String,
    /// Permitted source addresses; `None` for all.
    pub source: Option<Source>,
}

/// Loaded programs and maps of network policy.
pub struct Enforcer {
    bpf_dir: PathBuf,
    ebpf: Ebpf,
    banks: Banks,
    sources: Table<u32, Source>,
    pub counters: Counters,
    /// Interface indices of the ports that have the filters.
    filtered: BTreeSet<u32>,
}

impl Enforcer {
    /// Loads the programs, and adopts the maps of the fast path or of an earlier daemon.
    ///
    /// # Errors
    /// Fails if the kernel refuses. So do the other functions.
    pub fn load(bpf_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            ebpf: loader::load_policy(bpf_dir)?,
            bpf_dir: bpf_dir.to_owned(),
            banks: Banks::open(bpf_dir)?,
            sources: Table::open(bpf_dir, pins::SOURCES)?,
            counters: Counters::open(bpf_dir)?,
            filtered: BTreeSet::new(),
        })
    }

    /// Replaces all rules at one moment; after an error the earlier ones stay. `flags` are those of
    /// [`weave_common::policy::Settings`].
    pub fn set_rules(&mut self, tables: &Tables, flags: u32) -> anyhow::Result<()> {
        let denying = tables.rules.iter().filter(|(_, name)| name.denies);
        self.counters.set_rules(denying.map(|(number, _)| *number))?;
        Ok(self.banks.commit(tables, flags)?)
    }

    /// Attaches the filters to these ports, by interface index. Returns the ports for which that failed, with the reason.
    pub fn set_ports(
        &mut self,
        ports: &BTreeMap<u32, FilteredPort>,
    ) -> anyhow::Result<BTreeMap<u32, String>> {
        let sources = ports
            .iter()
            .filter_map(|(ifindex, port)| Some((*ifindex, port.source?)));
        self.sources.replace(&sources.collect())?;
        self.filtered.retain(|ifindex| ports.contains_key(ifindex));
        let mut failed = BTreeMap::new();
        for (ifindex, FilteredPort { name, .. }) in ports {
            if self.filtered.contains(ifindex) {
                continue;
            }
            let attach = |hook| {
                anyhow::Ok(attach::attach_filter(
                    loader::program(&mut self.ebpf, hook)?,
                    hook,
                    name,
                )?)
            };
            match HOOKS.into_iter().try_for_each(attach) {
                Ok(()) => drop(self.filtered.insert(*ifindex)),
                // The container has ended.
                Err(_) if nix::net::if_::if_nametoindex(name.as_str()) != Ok(*ifindex) => {}
                Err(error) => drop(failed.insert(*ifindex, error.to_string())),
            }
        }
        Ok(failed)
    }

    /// Returns the interface indices of the ports that have the filters.
    #[must_use]
    pub fn ports(&self) -> BTreeSet<u32> {
        self.filtered.clone()
    }

    /// Makes the next [`Self::set_ports`] attach the filters of a port again.
    pub fn forget_port(&mut self, ifindex: u32) {
        self.filtered.remove(&ifindex);
    }

    /// Lets all packets pass, and removes the filters from the ports.
    pub fn disable(&mut self, ports: &BTreeMap<u32, FilteredPort>) -> anyhow::Result<()> {
        self.counters.set_rules(std::iter::empty())?;
        self.banks.clear()?;
        ports.values().for_each(|port| remove_filters(&port.name));
        self.filtered.clear();
        Ok(())
    }

    /// Returns whether another process has changed the maps. The next [`Self::set_rules`] repairs them.
    pub fn was_changed(&mut self) -> anyhow::Result<bool> {
        let pins = loader::restore_pins(&self.ebpf, &self.bpf_dir, pins::MAPS)?;
        Ok(self.banks.reread()? | (self.sources.take_repaired()? + pins > 0))
    }

    /// Runs a frame through the loaded program of a port, without sending it.
    pub fn test(&mut self, direction: Direction, frame: &TestFrame) -> anyhow::Result<Verdict> {
        let program = loader::program(&mut self.ebpf, HOOKS[direction as usize])?;
        frame.run(program).context("cannot run the BPF program")
    }
}

/// Removes the filters of network policy from an interface, if it has them.
pub fn remove_filters(interface: &str) {
    for hook in HOOKS {
        attach::remove_filter_of(hook, interface);
    }
}
