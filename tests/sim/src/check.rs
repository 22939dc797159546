//! Checks of a converged mesh: topology, short IDs, and routes.

use std::collections::{BTreeMap, BTreeSet};

use weave_types::name::PeerName;

use super::{Process, World, name};

/// Number of broadcast trees that are checked in a large mesh.
const BROADCAST_TREES: usize = 12;

impl<P: Process> World<P> {
    /// Checks that all running peers agree on the topology, and that unicast and broadcast messages
    /// find their targets.
    ///
    /// # Errors
    /// Describes the first difference in topology, duplicate short ID or wrong route.
    pub fn converged(&mut self) -> Result<(), String> {
        self.converged_among(&self.running_nodes())
    }

    /// Checks the same for a group of peers that can all reach each other.
    ///
    /// # Errors
    /// Describes the first difference in topology, duplicate short ID or wrong route.
    pub fn converged_among(&mut self, group: &[usize]) -> Result<(), String> {
        self.topology_agrees(group)?;
        self.short_ids_unique(group)?;
        self.unicast_arrives(group)?;
        self.broadcast_covers(group)
    }

    fn topology_agrees(&self, group: &[usize]) -> Result<(), String> {
        let has_weave_net = self.nodes.iter().any(|node| node.is_weave_net);
        for &here in group {
            let known: Vec<PeerName> = self.nodes[here].mesh().peers().map(|p| p.name).collect();
            let expected: Vec<PeerName> = group.iter().map(|n| name(*n)).collect();
            if known != expected {
                return Err(format!(
                    "peer {here} knows {} peers instead of {}",
                    known.len(),
                    expected.len()
                ));
            }

            for &there in group {
                let own = self.nodes[there].mesh().own().unwrap();
                let seen = self.nodes[here].mesh().peer(own.name).unwrap();
                if (seen.uid, seen.version) != (own.uid, own.version) {
                    return Err(format!(
                        "peer {here} knows version {} of peer {there} instead of {}",
                        seen.version, own.version
                    ));
                }
            }
        }

        for &here in group {
            for &there in group {
                let own = self.nodes[there].mesh().own().unwrap();
                let mut seen = self.nodes[here].mesh().peer(own.name).unwrap().clone();
                // Weave Net does not pass on a peer's addresses, its limit, or which connections
                // are on demand.
                if has_weave_net {
                    seen.addresses.clone_from(&own.addresses);
                    seen.full_mesh_limit = own.full_mesh_limit;
                    for (link, original) in seen.connections.iter_mut().zip(&own.connections) {
                        link.on_demand = original.on_demand;
                    }
                }
                assert_eq!(
                    &seen, own,
                    "two peers have different entries with the same version"
                );
            }

            for link in &self.nodes[here].mesh().own().unwrap().connections {
                let back = self.nodes[here].mesh().peer(link.name).unwrap();
                let mirrored = back.connections.iter().find(|link| link.name == name(here));
                // Both ends publish a connection over UDP as inbound.
                let mesh = self.nodes[here].mesh();
                let is_over_udp = mesh
                    .connection_to(link.name)
                    .is_some_and(|conn| mesh.is_over_udp(conn));
                let is_outbound_there = !link.outbound && !is_over_udp;
                if !link.established
                    || mirrored.is_none_or(|mirror| mirror.outbound != is_outbound_there)
                {
                    return Err(format!(
                        "peer {here} and {} do not agree on their connection",
                        link.name
                    ));
                }
            }
        }

        Ok(())
    }

    fn short_ids_unique(&self, group: &[usize]) -> Result<(), String> {
        let mut owners = BTreeMap::new();
        for &there in group {
            let own = self.nodes[there].mesh().own().unwrap();
            if let Some(other) = owners.insert(own.short_id.unwrap(), own.name) {
                return Err(format!("{other} and {} have the same short ID", own.name));
            }
        }

        for &here in group {
            for (id, owner) in &owners {
                assert_eq!(
                    self.nodes[here].mesh().short_id_owner(*id),
                    Some(*owner),
                    "table of short IDs at peer {here}"
                );
                assert_eq!(self.nodes[here].mesh().short_id_of(*owner), Some(*id));
            }
        }

        Ok(())
    }

    fn unicast_arrives(&self, group: &[usize]) -> Result<(), String> {
        let index: BTreeMap<PeerName, usize> = group.iter().map(|n| (name(*n), *n)).collect();
        for &from in group {
            for &to in group {
                let mut at = from;
                let mut hops = 0;
                while at != to {
                    let mesh = self.nodes[at].mesh();
                    let hop = mesh
                        .unicast_next_hop(name(to))
                        .ok_or(format!("peer {at} has no route to {to}"))?;
                    mesh.connection_to(hop)
                        .ok_or(format!("peer {at} is not connected to its next hop"))?;

                    at = index[&hop];
                    hops += 1;
                    if hops > group.len() {
                        return Err(format!("routing loop from peer {from} to {to}"));
                    }
                }
            }
        }

        Ok(())
    }

    fn broadcast_covers(&mut self, group: &[usize]) -> Result<(), String> {
        let index: BTreeMap<PeerName, usize> = group.iter().map(|n| (name(*n), *n)).collect();
        let step = group.len().div_ceil(BROADCAST_TREES).max(1);

        for &origin in group.iter().step_by(step) {
            let mut reached = BTreeSet::from([origin]);
            let mut worklist = vec![origin];
            while let Some(at) = worklist.pop() {
                for hop in self.nodes[at].broadcast_hops(name(origin)) {
                    if !reached.insert(index[&hop]) {
                        return Err(format!(
                            "a broadcast from peer {origin} reaches {hop} twice"
                        ));
                    }
                    worklist.push(index[&hop]);
                }
            }

            if reached.len() != group.len() {
                return Err(format!(
                    "a broadcast from peer {origin} reaches {} of {} peers",
                    reached.len(),
                    group.len()
                ));
            }
        }

        Ok(())
    }

    /// Checks that all running peers are connected to each other, and that the mesh has converged.
    ///
    /// # Errors
    /// Names a peer that lacks a connection, or fails like [`Self::converged`].
    pub fn full_mesh(&mut self) -> Result<(), String> {
        let up = self.running_nodes();
        for &node in &up {
            let links = self.nodes[node].mesh().own().unwrap().connections.len();
            if links + 1 != up.len() {
                return Err(format!("peer {node} has {links} connections"));
            }
        }

        self.converged()
    }
}
