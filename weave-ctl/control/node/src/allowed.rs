//! Derives the addresses that each host may use from the address ring, the roster and the named networks (wire.md 13.11).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use weave_ipam::allocator::Allocator;
use weave_membership::members::Members;
use weave_membership::roster::Host;
use weave_types::address::{Cidr, IpNetwork, Range, ipv4};
use weave_types::allowed::{AllowedAddresses, without};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::network::Networks;

/// State from which the table follows.
pub(crate) struct Sources<'a> {
    pub(crate) members: &'a Members,
    pub(crate) allocator: Option<&'a Allocator>,
    pub(crate) networks: &'a Networks,
    pub(crate) ipv6: Option<Ipv6Range>,
}

impl Sources<'_> {
    pub(crate) fn derive(&self) -> AllowedAddresses {
        let mut allowed = AllowedAddresses::default();
        for (range, owner) in self.allocator.into_iter().flat_map(Allocator::owned_ranges) {
            let Some(host) = self.members.get(owner) else {
                continue;
            };
            let parts = self.within_scope(host, range).into_iter();
            let prefixes = parts
                .flat_map(Range::cidrs)
                .flat_map(|cidr| self.both_families(cidr));
            allowed.owners.extend(prefixes.map(|prefix| (prefix, owner)));
        }
        for host in self.members.all() {
            let granted = host
                .grants
                .addresses
                .iter()
                .flat_map(|prefix| self.granted(*prefix));
            allowed.grants.extend(granted.map(|prefix| (host.name, prefix)));
            let hidden = self
                .foreign_subnets(host)
                .flat_map(|subnet| self.both_families(subnet));
            allowed.hidden.extend(hidden.map(|prefix| (host.name, prefix)));
        }
        allowed.broadcasts = self.broadcasts();
        allowed
    }

    /// Returns a subnet, and the IPv6 addresses that it implies.
    fn both_families(&self, subnet: Cidr) -> impl Iterator<Item = IpNetwork> + use<> {
        let implied = self
            .ipv6
            .filter(|range| subnet.prefix_len >= range.range().prefix_len);
        let first = implied.and_then(|range| range.implied(subnet));
        let implied = first.and_then(|first| IpNetwork::new(first.ip().into(), 96 + subnet.prefix_len).ok());
        std::iter::once(subnet.into()).chain(implied)
    }

    /// Returns the prefixes that a grant stands for. One for a router, such as 0.0.0.0/0, gives no address of a container.
    fn granted(&self, prefix: IpNetwork) -> Vec<IpNetwork> {
        let mut parts = vec![prefix];
        for hole in self
            .allocator
            .into_iter()
            .flat_map(|one| self.both_families(one.allocation_range()))
        {
            parts = parts.into_iter().flat_map(|part| without(part, hole)).collect();
        }
        let implied = ipv4(&parts).flat_map(|subnet| self.both_families(subnet));
        Vec::from_iter(implied.chain(parts.iter().copied()))
    }

    /// Returns the subnets of the named networks that a host may not use, ascending.
    fn foreign_subnets(&self, host: &Host) -> impl Iterator<Item = Cidr> {
        let networks = host
            .has_scope()
            .then(|| self.networks.in_force())
            .into_iter()
            .flatten();
        let foreign = networks.filter(|entry| !host.may_use_network(entry.network.name.as_str()));
        foreign.map(|entry| entry.network.subnet)
    }

    /// Returns the parts of a range that are in no network outside a host's scope.
    fn within_scope(&self, host: &Host, mut range: Range) -> Vec<Range> {
        let mut parts = Vec::new();
        for hole in self.foreign_subnets(host).map(Cidr::range) {
            if hole.overlaps(range) {
                let end = hole.start.max(range.start);
                parts.push(Range { end, ..range });
                range.start = hole.end.min(range.end);
            }
        }
        parts.push(range);
        parts
    }

    fn broadcasts(&self) -> BTreeSet<Ipv4Addr> {
        let own = self.members.credentials().own().into_iter();
        let granted = Vec::from_iter(own.flat_map(|host| host.grants.addresses.iter().copied()));
        let allocator = self.allocator.into_iter();
        let used = allocator.flat_map(|one| one.addresses_in_use().chain([one.default_subnet()]));
        let named = self.networks.in_force().filter(|entry| !entry.local.is_empty());
        let subnets = used
            .chain(named.map(|entry| entry.network.subnet))
            .chain(ipv4(&granted));
        let subnets = subnets.filter(|subnet| subnet.prefix_len <= 30);
        subnets
            .map(|subnet| Ipv4Addr::from(subnet.addr | !subnet.netmask()))
            .collect()
    }
}
