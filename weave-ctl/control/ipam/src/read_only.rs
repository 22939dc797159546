//! Read-only mode, used while the data directory cannot be written. The allocator answers lookups
//! and merges other peers' IPAM rings, but makes no changes of its own.
//!
//! Unsaved changes are undone, as after a crash; no other peer has seen them. Information from
//! other peers is still merged and forwarded, because those peers can send it again.

use std::mem::take;
use std::sync::Arc;

use tracing::info;
use weave_types::Now;

use super::allocator::{Allocator, AllocatorLifecycle, PersistedIpam};

impl Allocator {
    /// Restores the last saved state. Drops all requests: the caller must report their failure.
    /// Keeps volatile knowledge (dead containers, nicknames, clocks).
    pub fn undo(&mut self, saved: Option<PersistedIpam>) {
        info!("changes cannot be saved: restoring the last saved state");
        self.cancel_removals(|_| true);

        let is_on_hold = self.lifecycle.is_on_hold;
        let at_start = AllocatorLifecycle {
            is_on_hold,
            ..AllocatorLifecycle::default()
        };
        let mut undone = Self {
            containers: take(&mut self.containers),
            peers: take(&mut self.peers),
            gossip: take(&mut self.gossip),
            conflicts: take(&mut self.conflicts),
            removals: take(&mut self.removals),
            networks: take(&mut self.networks),
            default_half: self.default_half,
            lifecycle: AllocatorLifecycle {
                read_only: self.lifecycle.read_only,
                had_ring: self.lifecycle.had_ring,
                knows_attached: self.lifecycle.knows_attached,
                has_lease: self.lifecycle.has_lease,
                is_on_hold,
                ..AllocatorLifecycle::default()
            },
            ..Self::with_lifecycle(self.config.clone(), saved, at_start)
        };

        if let Some(members) = self.delegations.members() {
            undone.use_delegations(Arc::clone(members));
            undone.derive_ring();
        }
        undone.orphans.lost = take(&mut self.orphans.lost);

        // The undone changes had released the addresses of these containers, and Docker will not
        // repeat the event. Marking the containers as dead releases the addresses again.
        let released = undone
            .owned
            .records()
            .filter(|r| r.is_container && self.owned.addresses_of(&r.id).is_empty())
            .map(|r| (r.id.clone(), Now::ZERO));
        undone.containers.dead.extend(released);

        *self = undone;
    }

    /// Enters or leaves read-only mode.
    pub fn set_read_only(&mut self, read_only: bool) {
        self.lifecycle.read_only = read_only;
        self.finish();
    }

    /// Returns whether the allocator is in read-only mode.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.lifecycle.read_only
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use std::time::Duration;

    use weave_mesh::channel::Channel;

    use super::super::allocator_tests::{AllocatorNetwork, cidr, ip, some};
    use super::super::mode::InitMode;
    use super::super::sim::peer;
    use super::*;

    const ALL: &str = "10.2.0.0/24";

    /// Saved state of the first peer.
    struct Disk(Option<PersistedIpam>);

    impl Disk {
        fn save(&mut self, net: &mut AllocatorNetwork) {
            if let Some(changes) = net.allocators[0].take_changes() {
                changes.apply(&mut self.0);
            }
        }

        /// Undoes all unsaved changes and enters read-only mode.
        fn fails(&self, net: &mut AllocatorNetwork) {
            net.allocators[0].undo(self.0.clone());
            net.allocators[0].set_read_only(true);
            assert_eq!(net.allocators[0].take_changes(), None);
        }
    }

    #[test]
    fn read_only_mode_refuses_only_changes() {
        let mut net = AllocatorNetwork::new(ALL, 1, &[InitMode::default(), InitMode::default()]);
        let mut disk = Disk(None);
        for id in ["a", "b", "dead"] {
            net.allocate(0, id, ALL).unwrap();
        }
        disk.save(&mut net);

        let ring = net.allocators[0].ring().clone();
        // Unsaved changes, not yet reported to any client.
        net.allocators[0].free_all("a").unwrap();
        net.allocators[0].container_destroyed("dead");
        assert!(net.allocate(0, "late", ALL).is_some());
        disk.fails(&mut net);

        let refused = some(
            "the change cannot be saved, because writing to the data directory fails; see 'weave doctor'",
        );
        assert_eq!(net.allocators[0].lookup("a", None), [cidr("10.2.0.1/24")]);
        assert_eq!(
            net.allocate(0, "a", ALL),
            some("10.2.0.1/24"),
            "an existing address is returned"
        );
        assert_eq!(
            net.claim(0, "b", "10.2.0.2/24"),
            some("done"),
            "the ID already owns the address"
        );

        assert_eq!(net.allocate(0, "late", ALL), refused);
        assert_eq!(net.claim(0, "late", "10.2.0.9/24"), refused);
        assert_eq!(net.claim(0, "late", "192.168.0.1/24"), refused);
        assert!(net.allocators[0].free("a", ip("10.2.0.1")).is_err());
        assert!(net.allocators[0].free_all("a").is_err());

        // The other peer requests an address of this peer's space and gets neither the address nor
        // a refusal.
        assert_eq!(net.claim(1, "x", "10.2.0.7/24"), None);
        assert_eq!(net.allocators[0].ring(), &ring);

        net.allocators[0].set_read_only(false);
        net.out.now = Duration::from_secs(31);
        net.at(0, |a, out| a.tick(out));
        net.at(1, |a, out| a.tick(out));
        assert_eq!(net.answer(1), some("done"));

        disk.save(&mut net);
        let owners = disk.0.as_ref().unwrap().owned.values();
        let owners: Vec<&str> = owners.map(|record| record.id.as_str()).collect();
        assert_eq!(
            owners,
            ["a", "b"],
            "the dead container's address is released"
        );
        assert_eq!(net.allocate(0, "late", ALL), some("10.2.0.3/24"));
    }

    #[test]
    fn read_only_mode_merges_and_forwards_rings() {
        let creator = InitMode::Seed(vec![peer(1)]);
        let modes = [InitMode::default(), creator, InitMode::Observer];
        let mut net = AllocatorNetwork::new(ALL, 1, &modes);
        let disk = Disk(None);

        // An unsaved vote is undone, and no other peer has seen it.
        net.cut_off(0);
        assert_eq!(net.allocate(0, "a", ALL), None);
        disk.fails(&mut net);

        assert_eq!(
            net.allocate(0, "a", ALL),
            some(
                "the change cannot be saved, because writing to the data directory fails; see 'weave doctor'"
            )
        );

        net.cut_off.clear();
        net.at(0, |a, out| a.tick(out));
        assert!(!net.allocators[0].has_ring() && net.allocators[0].take_changes().is_none());

        let state = net.encode_state(1);
        net.at(0, |a, out| a.on_gossip(out, &state).map(drop))
            .unwrap();
        assert_eq!(
            net.allocators[0].ring().entries,
            net.allocators[1].ring().entries
        );

        let state = net.encode_state(0);
        net.at(2, |a, out| a.on_gossip(out, &state).map(drop))
            .unwrap();
        assert!(net.allocators[2].has_ring());
    }
}
