//! What named networks need from the allocator (control.md 11).

use std::sync::Arc;

use weave_mesh::channel::ChannelContext;
use weave_types::address::Cidr;
use weave_types::network::{self, Networks};

use super::allocator::Allocator;
use super::ring::Ring;

impl Allocator {
    /// Starts the creation of the first ring, or the comparison of a saved one with the neighbours'. Has to be repeated
    /// until [`Self::current_ring`] returns it.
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

    /// Returns the addresses that are recorded on this host, that a claim waits for, or that another allocator has
    /// given to an interface. The last have the prefix length 32.
    pub fn addresses_in_use(&self) -> impl Iterator<Item = Cidr> {
        let claimed = self.pending.claims.iter().map(|claim| claim.cidr);
        let lost = self.orphans.lost.values().map(|lost| lost.cidr);
        let recorded = self.owned.addresses().map(|(_, cidr)| cidr);
        let foreign = self
            .containers
            .attached
            .iter()
            .filter(|addr| self.owned.owner(**addr).is_none());
        let foreign = foreign.map(|&addr| Cidr { addr, prefix_len: 32 });
        recorded.chain(claimed).chain(lost).chain(foreign)
    }

    /// Sets the named networks, and the half of the allocation range that has them. Subnets that span both halves get no
    /// addresses there.
    pub fn set_networks(&mut self, networks: Arc<Networks>, half: Option<Cidr>) {
        self.networks = networks;
        self.default_half = half.and_then(|half| network::pool(self.config.allocation_range, half));
    }

    /// Returns the part of a subnet from which its addresses are allocated.
    pub(super) fn source_of(&self, subnet: Cidr) -> Cidr {
        self.default_half
            .filter(|half| subnet.prefix_len < half.prefix_len)
            .unwrap_or(subnet)
    }
}
