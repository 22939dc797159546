//! Quotas on the address space that one member may own in a cluster with host keys (control.md
//! 1.21). The peer that gives space away enforces them, because it cannot tell whether the
//! requesting member really needs the addresses.

use weave_mesh::channel::ChannelContext;
use weave_types::address::{Cidr, Range, ipv4};
use weave_types::name::PeerName;
use weave_types::network::{Network, NetworkEntry};

use super::allocator::Allocator;
use super::space::{single, span};

/// A named network with this prefix length or a shorter one has a quota even if only one host uses
/// it.
const MAX_PREFIX_LEN: u8 = 24;
/// Maximum number of ring entries per member. A member at this limit gets no more blocks.
const MAX_ENTRIES: usize = 8192;

/// Returns whether one range includes all of another.
pub(super) fn covers(outer: Range, inner: Range) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

/// Returns whether `host` has a quota in a named network, which is the case if the network is large
/// or has other users.
fn has_quota(entry: &NetworkEntry, host: PeerName) -> bool {
    entry.network.subnet.prefix_len <= MAX_PREFIX_LEN
        || entry.users.iter().any(|user| user.peer != host)
}

/// Returns whether adding `block` to a member's `owned` ranges would give it more than half of
/// `subnet`, or too many ring entries.
fn exceeds_quota(owned: &[Range], block: Range, subnet: Cidr) -> bool {
    let all = subnet.range();
    let total: u64 = owned
        .iter()
        .chain([&block])
        .filter(|range| range.overlaps(all))
        .map(|range| span(range.start.max(all.start), range.end.min(all.end)).size())
        .map(u64::from)
        .sum();

    total > subnet.size() / 2 || owned.len() >= MAX_ENTRIES
}

impl Allocator {
    /// Returns the subnets in which `host` may own at most half of the addresses: the named
    /// networks that have a quota, the default subnet, the pool for named networks, and the
    /// allocation range.
    fn subnets_with_quota(&self, host: PeerName) -> impl Iterator<Item = Cidr> {
        let default = self.source_of(self.config.default_subnet);
        let pool = self.networks.pool();
        let named = self
            .networks
            .disjoint()
            .filter(move |entry| has_quota(entry, host))
            .map(|entry| entry.network.subnet);
        named
            .chain([default])
            .chain(pool)
            .chain([self.config.allocation_range])
    }

    /// Returns the first subnet in which `host` would exceed its quota if it received `block`.
    pub(super) fn exceeded_quota(&self, host: PeerName, block: Range) -> Option<Cidr> {
        self.members()?.get(host).filter(|host| host.has_quota())?;
        let owned = self.ring.owned_ranges(host);

        let mut concerned = self
            .subnets_with_quota(host)
            .filter(|subnet| subnet.range().overlaps(block));
        concerned.find(|subnet| exceeds_quota(&owned, block, *subnet))
    }

    /// Returns the subnets in which this host's next allocation fails because of its quota.
    pub(super) fn subnets_at_quota(&self) -> impl Iterator<Item = Cidr> {
        let named = self.networks.disjoint().map(|entry| entry.network.subnet);
        let all = named.chain([self.source_of(self.config.default_subnet)]);
        let full = all.filter(|subnet| self.space.count_free(subnet.host_range()) == 0);
        full.filter(|subnet| {
            self.exceeded_quota(self.config.name, single(subnet.range().start))
                .is_some()
        })
    }

    /// Returns whether `host` may request space in `range`. A host that is restricted to certain
    /// networks (a scope) may pick specific addresses only inside them. Elsewhere it could pick the
    /// address that another project's DNS name or exported port points to.
    pub(super) fn may_choose(&self, host: PeerName, range: Range) -> bool {
        let Some(host) = self
            .members()
            .and_then(|members| members.get(host))
            .filter(|host| host.has_scope())
        else {
            return true;
        };

        let default = self.source_of(self.config.default_subnet);
        let own = self
            .networks
            .disjoint()
            .filter(|entry| host.may_use_network(entry.network.name.as_str()));
        let granted: Vec<_> = host.grants.addresses.iter().copied().collect();
        let mut chosen = own.map(|entry| entry.network.subnet).chain(ipv4(&granted));

        // Requests for a large block of the pool are allowed, because the host needs such a block
        // to create a network.
        covers(range, default.range())
            || chosen.any(|subnet| covers(subnet.range(), range))
            || self
                .networks
                .pool()
                .is_some_and(|pool| range.size() >= 256 && covers(pool.range(), range))
    }

    /// Returns whether this host has too few free addresses left after taking `block` out of its
    /// space. Applies only while no admin host is reachable to give it more. Without this reserve,
    /// one member could take all free addresses and stop containers from starting on the other
    /// hosts.
    pub(super) fn needs_reserve(&self, out: &dyn ChannelContext, block: Range) -> bool {
        if !self.has_host_keys()
            || self.is_admin(self.config.name)
            || self.is_ephemeral()
            || self.reachable_admin(out).is_some()
        {
            return false;
        }

        let named = self.networks.disjoint().map(|entry| entry.network.subnet);
        let mut subnets = named.chain([self.source_of(self.config.default_subnet)]);
        let subnet = subnets.find(|subnet| subnet.range().overlaps(block));
        subnet.is_some_and(|subnet| {
            self.space.count_free(subnet.range()) < self.block_size(subnet) / 4
        })
    }

    /// Returns the named networks that the member `host` is not allowed to use.
    pub(super) fn networks_out_of_scope(&self, host: PeerName) -> impl Iterator<Item = &Network> {
        let member = self.members().and_then(|members| members.get(host));
        let networks = self.networks.disjoint().map(|entry| &entry.network);
        networks.filter(move |network| {
            member.is_some_and(|member| !member.may_use_network(network.name.as_str()))
        })
    }

    /// Returns whether `host` may receive `block`. The host must be a member, stay within its
    /// quota, and be allowed to use every network that the block overlaps.
    pub(super) fn may_receive(&self, host: PeerName, block: Range) -> bool {
        let Some(members) = self.members() else {
            return true;
        };

        let mut forbidden = self.networks_out_of_scope(host);
        members.get(host).is_some()
            && !forbidden.any(|network| network.subnet.range().overlaps(block))
            && self.exceeded_quota(host, block).is_none()
    }
}
