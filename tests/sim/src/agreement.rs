//! Checks of simulated daemons against each other, and against what their clients have been told.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weave_paths::forwarding::Overlay;
use weave_types::address::Address;

use super::daemon::{DOMAIN, document};
use super::{Daemon, Process, World, name, node_of};

impl World<Daemon> {
    /// Checks that all running peers have the same address ring.
    ///
    /// # Errors
    /// Describes the first two rings that differ.
    pub fn rings_agree(&self) -> Result<(), String> {
        let up = self.running_nodes();
        let Some((first, others)) = up.split_first() else {
            return Ok(());
        };

        let ring = self.nodes[*first].allocator().ring();
        for other in others {
            let theirs = self.nodes[*other].allocator().ring();
            if theirs.entries != ring.entries {
                let both = ring.entries.iter().zip(&theirs.entries);
                let differ = both.clone().filter(|(a, b)| a != b).count();
                let example = both.clone().find(|(a, b)| a != b);
                return Err(format!(
                    "the address rings of peers {first} and {other} differ: {} and {} entries, {differ} of them: {example:?}",
                    ring.entries.len(),
                    theirs.entries.len()
                ));
            }
        }

        Ok(())
    }

    /// Checks that all running peers still know the addresses that their clients own.
    pub(crate) fn check_addresses_kept(&self) -> Result<(), String> {
        for node in self.running_nodes() {
            let owned = self.nodes[node].allocator().owned();
            let owned: BTreeSet<(Address, &str)> = owned
                .iter()
                .flat_map(|(id, cidrs)| cidrs.iter().map(move |cidr| (cidr.addr, id.as_str())))
                .collect();

            for user in self.ledger.addresses_owned_at(node) {
                if !owned.contains(&user) {
                    return Err(format!("peer {node} has lost {:#x} of {}", user.0, user.1));
                }
            }
        }

        Ok(())
    }

    /// Checks that the forwarding tables of a converged mesh lead to all peers, on the fast path
    /// wherever both ends of the first hop have it.
    pub(crate) fn paths_are_best(&self) -> Result<(), String> {
        let up = self.running_nodes();
        for &from in &up {
            for &to in up.iter().filter(|to| **to != from) {
                if self.is_on_demand(from, to)
                    && self.nodes[from].mesh().connection_to(name(to)).is_none()
                {
                    continue;
                }

                let via = self.nodes[from]
                    .mesh()
                    .unicast_next_hop(name(to))
                    .map_or(to, node_of);
                let is_end_to_end = self.nodes[from].launch.has_password
                    && up.iter().all(|node| !self.nodes[*node].is_weave_net);
                if via != to && is_end_to_end {
                    match self.shares_session(from, to) {
                        Some(true) => continue,
                        shared => {
                            return Err(format!(
                                "peer {from} has no key in common with {to}: {shared:?}"
                            ));
                        }
                    }
                }

                let is_fast = [from, via]
                    .iter()
                    .all(|node| self.nodes[*node].launch.has_fast_path);
                let best = if is_fast {
                    Overlay::Fastdp
                } else {
                    Overlay::Sleeve
                };

                let overlay = self.overlay(from, to);
                if overlay != Some(best) {
                    return Err(format!(
                        "peer {from} reaches {to} by {overlay:?} instead of {best:?}"
                    ));
                }
            }
        }

        Ok(())
    }

    /// Returns whether the DNS server of a host answers for a name.
    pub(crate) fn resolves(&self, node: usize, name: &str) -> bool {
        let answers = self.nodes[node]
            .zone()
            .lookup(name, DOMAIN)
            .unwrap_or_default();
        answers.iter().any(|answer| answer.reachable)
    }

    /// Checks that all DNS servers have the acknowledged names, and agree with the owner on the
    /// others.
    pub(crate) fn names_agree(&self) -> Result<(), String> {
        self.names_agree_at(&self.running_nodes())
    }

    /// Checks the same for the DNS servers of some hosts.
    pub(crate) fn names_agree_at(&self, up: &[usize]) -> Result<(), String> {
        for (name, (owner, promised)) in &self.ledger.names {
            let exists = promised.unwrap_or_else(|| self.resolves(*owner, name));
            if let Some(node) = up.iter().find(|node| self.resolves(**node, name) != exists) {
                return Err(format!(
                    "peer {node} is wrong about the name {name}; it exists: {exists}"
                ));
            }
        }

        Ok(())
    }

    /// Returns the running peers with network policy, which Weave Net lacks.
    pub(crate) fn policy_hosts(&self) -> Vec<usize> {
        let mut hosts = self.running_nodes();
        hosts.retain(|node| !self.nodes[*node].is_weave_net);
        hosts
    }

    /// Returns whether the kernel of a host enforces this edition of a document, or none for
    /// `None`.
    #[must_use]
    pub fn enforces(&self, node: usize, name: &str, edition: Option<u16>) -> bool {
        let mut documents = self.nodes[node]
            .containers
            .enforced
            .iter()
            .flat_map(|world| &world.documents);
        let found = documents.find(|document| document.id.name == name);
        found.map(|found| &**found) == edition.map(|edition| document(name, edition)).as_ref()
    }

    /// Checks that all kernels enforce the same documents, among them the acknowledged ones, and
    /// know exactly the containers that exist.
    pub(crate) fn policies_agree(&self) -> Result<(), String> {
        let hosts = self.policy_hosts();
        let Some(&first) = hosts.first() else {
            return Ok(());
        };

        for (name, (_, promised)) in &self.ledger.documents {
            if promised.is_some_and(|edition| !self.enforces(first, name, edition)) {
                return Err(format!(
                    "peer {first} does not enforce edition {promised:?} of {name}"
                ));
            }
        }

        let ports = hosts
            .iter()
            .flat_map(|node| &self.nodes[*node].containers.ports);
        let holders: BTreeMap<IpAddr, &String> = ports
            .map(|(id, (_, addr))| (Ipv4Addr::from(*addr).into(), id))
            .collect();

        let first_rules = self.nodes[first].containers.enforced.as_ref();

        for node in hosts {
            let rules = self.nodes[node].containers.enforced.as_ref();
            if rules.map(|world| &world.documents) != first_rules.map(|world| &world.documents) {
                return Err(format!(
                    "peers {first} and {node} enforce different documents"
                ));
            }

            let containers = &self.nodes[node].containers;
            let Some(world) = &containers.enforced else {
                continue;
            };
            let known: BTreeMap<_, _> = world
                .owners
                .iter()
                .map(|(addr, holder)| (*addr, &holder.workload.name))
                .collect();
            if known != holders {
                return Err(format!(
                    "peer {node} enforces rules for {known:?} instead of {holders:?}"
                ));
            }

            let indexes: BTreeSet<_> = containers
                .ports
                .values()
                .map(|(ifindex, _)| ifindex)
                .collect();
            if !world.ports.keys().eq(indexes) {
                return Err(format!("peer {node} enforces rules at the wrong ports"));
            }
        }

        Ok(())
    }
}
