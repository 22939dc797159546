//! What named networks need from the allocator (control.md 11).

use std::sync::Arc;

use weave_mesh::channel::ChannelContext;
use weave_types::address::{Address, Cidr, Range};
use weave_types::network::{self, Networks};

use super::allocator::Allocator;
use super::quota::covers;
use super::ring::Ring;

impl Allocator {
    /// Starts creating the first ring, or comparing a saved ring with the neighbours' rings. Call
    /// this repeatedly until [`Self::current_ring`] returns a ring.
    pub fn prepare_ring(&mut self, out: &mut dyn ChannelContext) {
        if self.current_ring().is_none() && self.is_synchronised(out) {
            self.start_bootstrap(out);
            self.retry_pending(out);
            self.finish();
        }
    }

    /// Returns the ring, if it exists and the neighbours' changes to it have arrived.
    #[must_use]
    pub fn current_ring(&self) -> Option<&Ring> {
        (self.has_ring() && self.gossip.initial_sync.is_done()).then_some(&self.ring)
    }

    /// Returns all addresses that may be in use on this host: allocated ones, those of pending
    /// claims, and those that another allocator has put on an interface. The subnet of the latter
    /// is unknown, so they are returned as /32.
    pub fn addresses_in_use(&self) -> impl Iterator<Item = Cidr> {
        let claimed = self.pending.claims.iter().map(|claim| claim.cidr);
        let lost = self.orphans.lost.values().map(|lost| lost.cidr);
        let recorded = self.owned.addresses().map(|(_, cidr)| cidr);
        let foreign = self
            .containers
            .attached
            .iter()
            .filter(|addr| self.owned.owner(**addr).is_none())
            .map(|&addr| Cidr {
                addr,
                prefix_len: 32,
            });

        recorded.chain(claimed).chain(lost).chain(foreign)
    }

    /// Sets the named networks. If they occupy one half of the allocation range, requests for the
    /// whole range are then served from the other half only.
    pub fn set_networks(&mut self, networks: Arc<Networks>) {
        if Arc::ptr_eq(&self.networks, &networks) {
            return;
        }

        let range = self.config.allocation_range;
        let mut subnets = networks.all().iter().map(|entry| entry.network.subnet);
        let inside = subnets.find(|subnet| range.includes(*subnet));
        self.default_half = inside.and_then(|subnet| network::free_half(range, subnet));

        let before = self.managed();
        self.networks = networks;
        if self.managed() != before && !self.lifecycle.departed {
            self.rebuild();
        }
    }

    /// Returns, in ascending order, the subnets for which this host relies on the ring to tell who
    /// uses an address: the allocation range, and the networks outside it that this host uses. The
    /// rest of the ring only matters for donating space.
    #[must_use]
    pub fn managed(&self) -> Vec<Cidr> {
        let external = self.networks.external().map(|entry| entry.network.subnet);
        let mut all: Vec<_> = external
            .chain([self.config.allocation_range.network()])
            .collect();
        all.sort_unstable();
        all
    }

    /// Returns whether an address is in [`Self::managed`].
    pub(super) fn manages(&self, addr: Address) -> bool {
        let single = Cidr {
            addr,
            prefix_len: 32,
        };
        self.config.allocation_range.includes(single)
            || (self.networks.is_external(single) && self.networks.at(single.ip()).is_some())
    }

    /// Returns whether addresses can be allocated in a subnet.
    pub(super) fn allocates_in(&self, subnet: Cidr) -> bool {
        self.config.allocation_range.overlaps(subnet)
            || self
                .networks
                .external()
                .any(|entry| entry.network.subnet.includes(subnet))
    }

    /// Returns whether a range lies in the allocation range, the network pool or a named network.
    /// With host keys, the ring also covers many addresses that no host has any use for.
    pub(super) fn is_in_demand(&self, range: Range) -> bool {
        let named = self.networks.disjoint().map(|entry| entry.network.subnet);
        let mut all = named
            .chain(self.networks.pool())
            .chain([self.config.allocation_range]);
        !self.has_host_keys() || all.any(|subnet| covers(subnet.range(), range))
    }

    /// Returns the part of a subnet from which its addresses are allocated.
    pub(super) fn source_of(&self, subnet: Cidr) -> Cidr {
        let range = self.config.allocation_range;
        match self.default_half {
            Some(half) if subnet.includes(range) => half,
            None if subnet.includes(range) && self.has_host_keys() => range,
            _ => subnet,
        }
    }
}
