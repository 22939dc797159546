//! Enforcement of network policy in the kernel: its maps, and its filters at the containers' ports.
//!
//! The fast path reads the same maps, but policy and fast path each work without the other. Maps
//! and filters outlive the daemon.
//!
//! `Enforcer` loads the programs, commits compiled rules to the maps atomically, and attaches the
//! filters. It also gives access to the counters of denials, the tracked connections and the names
//! that containers have resolved.

mod banks;
mod counters;
mod flows;
mod names;
pub mod pins;
pub mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use weave_os::file::IfFound as _;

use anyhow::Context as _;
use aya::Ebpf;
use aya::programs::SchedClassifier;
use nix::net::if_::{if_indextoname, if_nameindex};
use weave_common::PortSources;
use weave_common::policy::test_run::Mode;
use weave_common::policy::{AddressIdentity, Direction, PortRules, TCP, Verdict, mac_word, mark};
use weave_policy::block::AddressBlock;
use weave_policy::compile::PolicyTables;
use weave_policy::world::World;

use crate::fastdp::attach::{self, Hook};
use crate::fastdp::loader::{self, HostNat};
use crate::fastdp::table::MirroredMap;
use banks::PolicyBanks;
pub use counters::DenialCounters;
pub use flows::FlowTables;
pub use names::{NameMaps, UseEvidence};
use probe::TestFrame;

/// Hooks of the filters, for each [`Direction`].
pub const HOOKS: [Hook; 2] = [Hook::PodIn, Hook::PodOut];

/// Filter that checks packets after NAT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    pub hook: Hook,
    /// Index of the filter's interface.
    pub ifindex: u32,
    /// Name of the filter's interface.
    pub name: String,
}

/// Container's port that needs the filters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilteredPort {
    /// Name of the host end of the container's interface.
    pub name: String,
    /// Permitted source addresses; `None` for all.
    pub source: Option<PortSources>,
    /// MAC address that the container was given.
    pub mac: Option<[u8; 6]>,
}

/// Loaded programs and maps of network policy.
pub struct Enforcer {
    bpf_dir: PathBuf,
    ebpf: Ebpf,
    banks: PolicyBanks,
    sources: MirroredMap<u32, PortSources>,
    /// Counts and samples of denied packets.
    pub counters: DenialCounters,
    /// Tables of tracked connections.
    pub flows: FlowTables,
    /// Names that containers have resolved.
    pub names: NameMaps,
    senders: MirroredMap<u64, u32>,
    /// Attached filters, with the index of their interface.
    filters: BTreeSet<(u32, Hook)>,
}

impl Enforcer {
    /// Loads the programs, and adopts the maps of the fast path or of an earlier daemon. For
    /// `host_nat` see [`loader::load`].
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn load(bpf_dir: &Path, host_nat: HostNat, max_flows: u32) -> anyhow::Result<Self> {
        Ok(Self {
            ebpf: loader::load_policy(bpf_dir, host_nat)?,
            bpf_dir: bpf_dir.to_owned(),
            banks: PolicyBanks::open(bpf_dir)?,
            sources: MirroredMap::open(bpf_dir, pins::SOURCES)?,
            counters: DenialCounters::open(bpf_dir)?,
            flows: FlowTables::open(bpf_dir, max_flows)?,
            names: NameMaps::open(bpf_dir)?,
            senders: MirroredMap::open(bpf_dir, pins::SENDERS)?,
            filters: BTreeSet::new(),
        })
    }

    /// Replaces all rules atomically. After an error the earlier rules still apply. `flags` are the
    /// flags of [`weave_common::policy::Settings`].
    ///
    /// # Errors
    /// If the rules do not fit into the BPF maps, or the kernel refuses an update.
    pub fn set_rules(
        &mut self,
        world: &World,
        tables: &PolicyTables,
        flags: u32,
    ) -> anyhow::Result<()> {
        let denying = tables.rules.iter().filter(|(_, name)| name.denies);
        self.counters
            .set_rules(denying.map(|(number, _)| *number))?;

        let before = self.banks.restricted();
        let named = self.names.prepare(world, tables)?;
        self.banks.commit(tables, flags)?;
        self.names.retain(named)?;

        for ifindex in &before - &self.banks.restricted() {
            self.flows.remove(ifindex)?;
        }
        self.flows.is_new = false;
        Ok(())
    }

    /// Changes single addresses in the rules in force; `None` removes one.
    ///
    /// # Errors
    /// If the kernel refuses an update, for example because the map is full.
    pub fn set_addresses(
        &mut self,
        changes: &[(AddressBlock, Option<AddressIdentity>)],
    ) -> anyhow::Result<()> {
        Ok(self.banks.set_addresses(changes)?)
    }

    /// Returns the ports that are about to get rules from `tables`, and whose existing TCP
    /// connections the BPF programs may not have tracked. To keep those connections working, pass
    /// them to [`Self::track`], and for secondary ports also to [`Self::track_opened`].
    #[must_use]
    pub fn untracked(&self, tables: &PolicyTables) -> Vec<u32> {
        let untracked = tables.ports.iter().filter(|(ifindex, new)| {
            let old = self.banks.rule_sets(**ifindex);
            let gains_rules = |direction: Direction| {
                let has_rules = |sets: [u32; 2]| sets[direction as usize] != PortRules::OPEN;
                has_rules(new.rule_sets)
                    && old.is_some_and(|old| self.flows.is_new || !has_rules(old))
            };

            gains_rules(Direction::Egress)
                || (new.is_secondary != 0 && gains_rules(Direction::Ingress))
        });

        untracked.map(|(ifindex, _)| *ifindex).collect()
    }

    /// Starts tracking an existing TCP connection that the container behind a port has accepted.
    ///
    /// # Errors
    /// If the BPF program that records the connection cannot be loaded or run.
    pub fn track(
        &mut self,
        ifindex: u32,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> anyhow::Result<()> {
        self.remember(
            ifindex,
            Direction::Ingress,
            probe::acknowledgement(remote, local),
        )
    }

    /// Starts tracking an existing TCP connection that the container behind a port has opened.
    ///
    /// # Errors
    /// As [`Self::track`].
    pub fn track_opened(
        &mut self,
        ifindex: u32,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> anyhow::Result<()> {
        self.remember(
            ifindex,
            Direction::Egress,
            probe::acknowledgement(local, remote),
        )
    }

    /// Lets the reset of a TCP connection leave a port, although the rules forbid the connection.
    ///
    /// # Errors
    /// If the BPF program that records the connection cannot be loaded or run.
    pub fn permit_reset(
        &mut self,
        ifindex: u32,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> anyhow::Result<()> {
        self.remember(
            ifindex,
            Direction::Egress,
            probe::first_frame(TCP, local, remote),
        )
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

    /// Attaches the filters to these ports, by interface index. Returns the ports for which that
    /// failed, with the reason.
    ///
    /// # Errors
    /// If the BPF maps of source addresses and senders cannot be updated.
    pub fn set_ports(
        &mut self,
        ports: &BTreeMap<u32, FilteredPort>,
    ) -> anyhow::Result<BTreeMap<u32, String>> {
        let sources = ports
            .iter()
            .filter_map(|(ifindex, port)| Some((*ifindex, port.source?)));
        self.sources.replace(&sources.collect())?;

        // When the verdict on a frame is deferred until after NAT, the sending port is looked up in
        // this map. List every port, even one without rules, so that the lookup cannot fail after a
        // change.
        let senders = ports
            .iter()
            .filter(|(ifindex, _)| **ifindex <= mark::MAX_SENDER)
            .filter_map(|(ifindex, port)| Some((mac_word(port.mac?), *ifindex)));
        self.senders.replace(&senders.collect())?;

        let unwanted = self.filters.extract_if(.., |(ifindex, hook)| {
            HOOKS.contains(hook) && !ports.contains_key(ifindex)
        });
        for (ifindex, hook) in unwanted {
            // The interface may still exist: a secondary port stays after its container is
            // detached.
            if let Ok(name) = if_indextoname(ifindex) {
                attach::remove_filter_of(hook, &name.to_string_lossy());
            }
        }

        let mut failed = BTreeMap::new();
        for (ifindex, FilteredPort { name, .. }) in ports {
            let attached = HOOKS
                .into_iter()
                .try_for_each(|hook| self.attach(hook, *ifindex, name));
            if let Err(error) = attached {
                failed.insert(*ifindex, error.to_string());
            }
        }

        Ok(failed)
    }

    /// Attaches the filters that check packets after NAT ([`Settings::AFTER_NAT`]).
    ///
    /// [`Settings::AFTER_NAT`]: weave_common::policy::Settings::AFTER_NAT
    ///
    /// # Errors
    /// If a program cannot be loaded, pinned or attached.
    pub fn set_exits(&mut self, exits: &[Exit]) -> anyhow::Result<()> {
        if !self.filters.iter().any(|(_, hook)| *hook == Hook::ToHost) {
            let program = loader::program(&mut self.ebpf, Hook::Exit)?;
            let path = exit_pin(&self.bpf_dir);
            // Replace the pin in one step, because `guard_exit` takes a missing one for no policy.
            let new = path.with_file_name(format!("{}_new", pins::EXIT_PROGRAM));
            std::fs::remove_file(&new).if_found()?;
            program.pin(&new)?;
            std::fs::rename(new, path)?;
        }

        self.filters.retain(|(ifindex, hook)| {
            HOOKS.contains(hook) || exits.iter().any(|exit| exit.ifindex == *ifindex)
        });
        exits
            .iter()
            .try_for_each(|exit| self.attach(exit.hook, exit.ifindex, &exit.name))
    }

    fn attach(&mut self, hook: Hook, ifindex: u32, name: &str) -> anyhow::Result<()> {
        if !self.filters.contains(&(ifindex, hook)) {
            match attach::attach_filter(loader::program(&mut self.ebpf, hook)?, hook, name) {
                Ok(()) => drop(self.filters.insert((ifindex, hook))),
                Err(_) if is_gone(ifindex) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns the attached filters, with the index of their interface.
    #[must_use]
    pub fn filters(&self) -> BTreeSet<(u32, Hook)> {
        self.filters.clone()
    }

    /// Forgets that a filter is attached, so that the next change attaches it again.
    pub fn forget_filter(&mut self, filter: (u32, Hook)) {
        self.filters.remove(&filter);
    }

    /// Lets all packets pass, and removes the filters from these interfaces.
    ///
    /// # Errors
    /// If the BPF maps cannot be cleared. The filters then stay attached.
    pub fn disable<'a>(
        &mut self,
        interfaces: impl Iterator<Item = &'a String>,
    ) -> anyhow::Result<()> {
        self.counters.set_rules(std::iter::empty())?;

        let before = self.banks.restricted();
        self.banks.clear()?;
        self.names.clear()?;
        for ifindex in before {
            self.flows.remove(ifindex)?;
        }

        for name in interfaces {
            remove_filters(name);
        }

        std::fs::remove_file(exit_pin(&self.bpf_dir)).if_found()?;
        self.filters.clear();
        Ok(())
    }

    /// Returns whether another process has changed the maps. The next [`Self::set_rules`] repairs
    /// them.
    ///
    /// # Errors
    /// If a map cannot be read, repaired or pinned again.
    pub fn was_changed(&mut self) -> anyhow::Result<bool> {
        let pins = loader::restore_pins(&self.ebpf, &self.bpf_dir, pins::MAPS)?;
        Ok(self.banks.reread()?
            | self.flows.was_changed()
            | self.names.repair()?
            | (self.sources.take_repaired()? + self.senders.take_repaired()? + pins > 0))
    }

    /// Runs a frame through the loaded program of a port, without sending it.
    ///
    /// # Errors
    /// If the kernel refuses to load or run the program.
    pub fn test(&mut self, direction: Direction, frame: &TestFrame) -> anyhow::Result<Verdict> {
        let program = loader::program(&mut self.ebpf, HOOKS[direction as usize])?;
        frame
            .run(program, self.flows.host_mac())
            .context("cannot run the BPF program")
    }
}

/// Returns whether no interface has this index for certain. One that was renamed still exists.
fn is_gone(ifindex: u32) -> bool {
    if_nameindex().is_ok_and(|all| all.iter().all(|interface| interface.index() != ifindex))
}

fn exit_pin(bpf_dir: &Path) -> PathBuf {
    pins::dir(bpf_dir).join(pins::EXIT_PROGRAM)
}

/// Attaches the filter for packets after NAT to a new overlay port, if the current policy needs it.
///
/// # Errors
/// Fails if the kernel refuses. The interface must then not become a port.
pub fn guard_exit(bpf_dir: &Path, interface: &str) -> anyhow::Result<()> {
    let path = exit_pin(bpf_dir);
    if path.try_exists()? {
        attach::attach_filter(&mut SchedClassifier::from_pin(path)?, Hook::Exit, interface)?;
    }
    Ok(())
}

/// Removes the filters of network policy from an interface, if it has them.
pub fn remove_filters(interface: &str) {
    // This also removes the filters for packets after NAT, which have the same directions and
    // priority.
    for hook in HOOKS {
        attach::remove_filter_of(hook, interface);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn no_port_is_admitted_while_the_pin_of_the_exit_filter_is_unknown() {
        let dir = tempfile::tempdir().unwrap();
        guard_exit(dir.path(), "absent").unwrap();

        std::fs::write(pins::dir(dir.path()), "not a directory").unwrap();
        assert!(guard_exit(dir.path(), "absent").is_err());
    }
}
