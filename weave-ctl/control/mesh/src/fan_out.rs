//! Choice of the neighbours that receive gossip (wire.md 4.3).

use rand::RngExt;
use weave_types::name::PeerName;

use super::core::{Mesh, MeshCall};
use super::gossip::TOPOLOGY;

impl Mesh {
    /// Chooses the neighbours to which new gossip is forwarded: a random selection, plus every
    /// weave peer with few connections. Random choices would often miss such peers, for example
    /// hosts behind NAT that are connected only to one public host.
    pub(super) fn neighbours_for_news(&mut self, except: PeerName) -> Vec<PeerName> {
        let mut chosen = self.random_neighbours(except);
        let few = self.fan_out();

        for connection in self.connections.values().filter(|c| c.reconciles) {
            let name = connection.remote;
            let has_few = self
                .peers
                .get(name)
                .is_some_and(|peer| peer.connections.len() <= few);
            if has_few && name != except && !chosen.contains(&name) {
                chosen.push(name);
            }
        }

        chosen
    }

    /// Chooses random neighbours for the periodic gossip of a channel. A neighbour whose latest
    /// checksum equals the local one is left out, and is reported to the channel as up to date.
    pub(super) fn neighbours_to_compare(
        &mut self,
        call: &mut MeshCall<'_>,
        channel: &str,
    ) -> Vec<PeerName> {
        let mut chosen = self.random_neighbours(self.config.name);

        if let Some(records) = call.channels.get(channel).and_then(|c| c.reconcile()) {
            for name in chosen.extract_if(.., |name| self.has_same_checksum(*name)) {
                records.up_to_date(name);
            }
        } else if channel == TOPOLOGY {
            chosen.retain(|name| !self.has_same_checksum(*name));
        }

        chosen
    }

    /// Returns whether a neighbour's latest heartbeat had the same checksum as this peer's records.
    fn has_same_checksum(&self, neighbour: PeerName) -> bool {
        self.connections
            .with_peer(neighbour)
            .is_some_and(|(_, c)| c.checksum == Some(self.checksum))
    }

    fn fan_out(&self) -> usize {
        (2.0 * (self.routes.gossip_entries().max(1) as f64).log2()) as usize
    }

    /// Chooses up to `2·log2 n` random neighbours, where `n` is the number of reachable peers. Each
    /// neighbour is weighted by the number of peers behind it (wire.md 4.3).
    fn random_neighbours(&mut self, except: PeerName) -> Vec<PeerName> {
        let mut left = self.routes.weights().to_vec();
        left.retain(|(name, _)| *name != except);

        let wanted = self.fan_out();
        let mut total: u32 = left.iter().map(|(_, weight)| weight).sum();
        let mut chosen = Vec::new();
        while chosen.len() < wanted && total > 0 {
            let mut ticket = self.rng.random_range(0..total);
            let drawn = left.iter().position(|(_, weight)| {
                let hit = ticket < *weight;
                ticket = ticket.saturating_sub(*weight);
                hit
            });
            let Some(drawn) = drawn else { break };

            let (name, weight) = left.swap_remove(drawn);
            total -= weight;
            chosen.push(name);
        }

        chosen
    }
}
