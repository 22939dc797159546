//! Remembers recently deleted ports. A short-lived container is gone before its flows are read, but
//! the flows should still show its name.

use std::collections::BTreeMap;

use weave_policy::world::{LocalPort, World};

use super::Policy;

/// Number of ports that are remembered besides the existing ones.
const MAX_ENDED: usize = 256;

impl Policy {
    /// Remembers a port of the weave bridge after it has been labelled.
    pub(super) fn remember_port(&mut self, ifindex: u32) {
        let Some(port) = self.ports.get(ifindex) else {
            return;
        };

        let holder = port
            .endpoint
            .as_ref()
            .and_then(|own| self.cluster.owner(own));
        let local = LocalPort {
            workload: holder.map(|holder| holder.workload),
            addresses: port.addresses(),
            ..LocalPort::default()
        };

        self.recent.insert(ifindex, local);
        self.remember_secondary_ports();
    }

    /// Remembers the secondary ports, and forgets the oldest ports that are gone.
    pub(super) fn remember_secondary_ports(&mut self) {
        let mut world = World::default();
        self.add_secondary_ports(&mut world);
        // A container's weave port may be deleted first. Its secondary ports then keep the labels
        // that are remembered.
        world
            .ports
            .retain(|ifindex, port| port.workload.is_some() || !self.recent.contains_key(ifindex));
        self.recent.extend(world.ports);

        let oldest: Vec<_> = self
            .recent
            .keys()
            .rev()
            .copied()
            .filter(|ifindex| self.has_ended(*ifindex))
            .skip(MAX_ENDED)
            .collect();
        for ifindex in oldest {
            self.recent.remove(&ifindex);
        }
    }

    fn has_ended(&self, ifindex: u32) -> bool {
        self.ports.get(ifindex).is_none() && !self.others.ports.contains_key(&ifindex)
    }

    /// Returns the remembered ports that are missing from `world`, or have no labels there.
    pub(super) fn ended_ports(&self, world: &World) -> BTreeMap<u32, LocalPort> {
        self.recent
            .iter()
            .filter(|(ifindex, _)| {
                world
                    .ports
                    .get(*ifindex)
                    .is_none_or(|port| port.workload.is_none())
            })
            .map(|(ifindex, port)| (*ifindex, port.clone()))
            .collect()
    }
}
