//! Limits of the address space that a member gets in a cluster with host keys (control.md 1.21). The donor checks them, as it
//! cannot know whether the member needs the addresses.

use weave_types::address::{Cidr, Range};
use weave_types::name::PeerName;
use weave_types::network;

use super::allocator::Allocator;
use super::space::span;

/// Longest prefix of a named network with a quota. Whoever has asked for a smaller one may well fill it from one host.
const MAX_PREFIX_LEN: u8 = 24;
/// Number of ring entries from which a member gets no further one.
const MAX_ENTRIES: usize = 8192;

impl Allocator {
    /// Returns the subnets of which a member owns at most half: the range, the default subnet, the pool and the named networks.
    fn subnets_with_quota(&self) -> impl Iterator<Item = Cidr> {
        let default = self.source_of(self.config.default_subnet);
        let pool = network::pool(self.config.allocation_range, default);
        let named = self.networks.in_force().map(|entry| entry.network.subnet);
        let named = named.filter(|subnet| subnet.prefix_len <= MAX_PREFIX_LEN);
        named
            .chain([default])
            .chain(pool)
            .chain([self.config.allocation_range])
    }

    /// Returns the subnet of which a host would own more than half with a further block.
    pub(super) fn exceeded_quota(&self, host: PeerName, block: Range) -> Option<Cidr> {
        self.members()?.get(host).filter(|host| host.has_quota())?;
        let owned = self.ring.owned_ranges(host);
        let is_exceeded = |subnet: &Cidr| {
            let all = subnet.range();
            let overlapping = owned.iter().chain([&block]).filter(|range| range.overlaps(all));
            let sizes =
                overlapping.map(|range| span(range.start.max(all.start), range.end.min(all.end)).size());
            sizes.map(u64::from).sum::<u64>() > subnet.size() / 2 || owned.len() >= MAX_ENTRIES
        };
        let mut concerned = self
            .subnets_with_quota()
            .filter(|subnet| subnet.range().overlaps(block));
        concerned.find(is_exceeded)
    }

    /// Returns whether a host may get a block: within its quota, and in no network outside its scope.
    pub(super) fn may_receive(&self, host: PeerName, block: Range) -> bool {
        let Some(members) = self.members() else {
            return true;
        };
        let Some(member) = members.get(host) else {
            return false;
        };
        let networks = self.networks.in_force().map(|entry| &entry.network);
        let mut concerned = networks.filter(|network| network.subnet.range().overlaps(block));
        concerned.all(|network| member.may_use_network(network.name.as_str()))
            && self.exceeded_quota(host, block).is_none()
    }
}
