//! Enforcement of network policy in the kernel: its maps, and its filters at the containers' ports.
//!
//! The fast path reads the same maps, but neither needs the other. Maps and filters outlive the daemon.

mod banks;
mod counters;
mod flows;
pub mod pins;
pub mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use aya::Ebpf;
use weave_common::Source;
use weave_common::policy::test_run::Mode;
use weave_common::policy::{Direction, PortRules, TCP, Verdict};
use weave_policy::compile::Tables;

use crate::fastdp::attach::{self, Hook};
use crate::fastdp::loader;
use crate::fastdp::table::Table;
use banks::Banks;
pub use counters::Counters;
pub use flows::Flows;
use probe::TestFrame;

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
    pub flows: Flows,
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
            flows: Flows::open(bpf_dir)?,
            filtered: BTreeSet::new(),
        })
    }

    /// Replaces all rules at one moment; after an error the earlier ones stay. `flags` are those of
    /// [`weave_common::policy::Settings`].
    pub fn set_rules(&mut self, tables: &Tables, flags: u32) -> anyhow::Result<()> {
        let denying = tables.rules.iter().filter(|(_, name)| name.denies);
        self.counters.set_rules(denying.map(|(number, _)| *number))?;
        let before = self.banks.restricted();
        self.banks.commit(tables, flags)?;
        (&before - &self.banks.restricted())
            .into_iter()
            .for_each(|ifindex| self.flows.remove(ifindex));
        self.flows.is_new = false;
        Ok(())
    }

    /// Returns the ports that have egress rules in `tables`, and may have accepted TCP connections that the programs have
    /// not tracked. These need [`Self::track`].
    #[must_use]
    pub fn untracked(&self, tables: &Tables) -> Vec<u32> {
        let has_egress_rules = |sets: [u32; 2]| sets[Direction::Egress as usize] != PortRules::OPEN;
        let untracked = tables.ports.iter().filter(|(ifindex, new)| {
            let old = self.banks.rule_sets(**ifindex);
            has_egress_rules(new.rule_sets)
                && old.is_some_and(|old| self.flows.is_new || !has_egress_rules(old))
        });
        untracked.map(|(ifindex, _)| *ifindex).collect()
    }

    /// Enters a TCP connection that the container behind a port has accepted.
    pub fn track(&mut self, ifindex: u32, local: SocketAddr, remote: SocketAddr) -> anyhow::Result<()> {
        self.remember(ifindex, Direction::Ingress, probe::acknowledgement(remote, local))
    }

    /// Lets the reset of a TCP connection leave a port, although the rules forbid the connection.
    pub fn permit_reset(
        &mut self,
        ifindex: u32,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> anyhow::Result<()> {
        self.remember(ifindex, Direction::Egress, probe::first_frame(TCP, local, remote))
    }

    fn remember(&mut self, ifindex: u32, origin: Direction, bytes: Vec<u8>) -> anyhow::Result<()> {
        let frame = TestFrame {
            ifindex,
            bytes,
            is_from_host: false,
            mode: Mode::Remember,
        };
        self.test(origin, &frame).map(drop)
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
        let before = self.banks.restricted();
        self.banks.clear()?;
        before.into_iter().for_each(|ifindex| self.flows.remove(ifindex));
        ports.values().for_each(|port| remove_filters(&port.name));
        self.filtered.clear();
        Ok(())
    }

    /// Returns whether another process has changed the maps. The next [`Self::set_rules`] repairs them.
    pub fn was_changed(&mut self) -> anyhow::Result<bool> {
        let pins = loader::restore_pins(&self.ebpf, &self.bpf_dir, pins::MAPS)?;
        Ok(self.banks.reread()? | self.flows.was_changed() | (self.sources.take_repaired()? + pins > 0))
    }

    /// Runs a frame through the loaded program of a port, without sending it.
    pub fn test(&mut self, direction: Direction, frame: &TestFrame) -> anyhow::Result<Verdict> {
        let program = loader::program(&mut self.ebpf, HOOKS[direction as usize])?;
        frame
            .run(program, self.flows.host_mac())
            .context("cannot run the BPF program")
    }
}

/// Removes the filters of network policy from an interface, if it has them.
pub fn remove_filters(interface: &str) {
    for hook in HOOKS {
        attach::remove_filter_of(hook, interface);
    }
}
