//! Derives the addresses that each host may use from the address ring, the roster and the named
//! networks (wire.md 13.11).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use weave_ipam::allocator::Allocator;
use weave_membership::members::Members;
use weave_membership::roster::{HostRole, RosterHost};
use weave_types::address::{Cidr, IpNetwork, Range, ipv4};
use weave_types::allowed::{AllowedAddresses, without};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::network::Networks;

/// A grant with at least this prefix length reserves floating addresses for the hosts that have it.
/// A wider grant is for a router, so the hosts that own those addresses may still use them.
const FLOATING_PREFIX_LEN: u8 = 28;

/// State from which the allowed addresses are derived.
pub(crate) struct AllowedAddressSources<'a> {
    pub(crate) members: &'a Members,
    pub(crate) allocator: Option<&'a Allocator>,
    pub(crate) networks: &'a Networks,
    pub(crate) ipv6: Option<Ipv6Range>,
}

impl AllowedAddressSources<'_> {
    pub(crate) fn derive(&self) -> AllowedAddresses {
        let mut allowed = AllowedAddresses::default();
        let floating = self.floating();

        for (range, owner) in self.allocator.into_iter().flat_map(Allocator::owned_ranges) {
            let Some(host) = self.members.get(owner) else {
                continue;
            };
            let parts = self.usable(host, range, &floating).into_iter();
            let prefixes = parts
                .flat_map(Range::cidrs)
                .flat_map(|cidr| self.both_families(cidr));
            allowed
                .owners
                .extend(prefixes.map(|prefix| (prefix, owner)));
        }

        for host in self.members.all() {
            let granted = host
                .grants
                .addresses
                .iter()
                .flat_map(|prefix| self.granted(*prefix));
            allowed
                .grants
                .extend(granted.map(|prefix| (host.name, prefix)));

            let hidden = self
                .foreign_subnets(host)
                .chain(self.unused_subnets(host))
                .flat_map(|subnet| self.both_families(subnet));
            allowed
                .hidden
                .extend(hidden.map(|prefix| (host.name, prefix)));
        }

        allowed.broadcasts = self.broadcasts();
        allowed
    }

    /// Returns `subnet`, followed by the IPv6 prefix that is derived from it, if there is one.
    fn both_families(&self, subnet: Cidr) -> impl Iterator<Item = IpNetwork> + use<> {
        let implied = self.ipv6.filter(|range| {
            range
                .segments()
                .any(|(segment, _)| segment.includes(subnet))
        });
        let first = implied.and_then(|range| range.implied(subnet));
        let implied =
            first.and_then(|first| IpNetwork::new(first.ip().into(), 96 + subnet.prefix_len).ok());
        std::iter::once(subnet.into()).chain(implied)
    }

    /// Returns the prefixes that a grant of `prefix` allows. Subnets managed by IPAM are cut out,
    /// so that a wide grant for a router, such as 0.0.0.0/0, does not include the addresses of
    /// containers.
    fn granted(&self, prefix: IpNetwork) -> Vec<IpNetwork> {
        let mut parts = vec![prefix];
        for hole in self
            .allocator
            .into_iter()
            .flat_map(Allocator::managed)
            .flat_map(|subnet| self.both_families(subnet))
        {
            parts = parts
                .into_iter()
                .flat_map(|part| without(part, hole))
                .collect();
        }

        let implied = ipv4(&parts).flat_map(|subnet| self.both_families(subnet));
        implied.chain(parts.iter().copied()).collect()
    }

    /// Returns the subnets of the named networks that a host may not use, ascending.
    fn foreign_subnets(&self, host: &RosterHost) -> impl Iterator<Item = Cidr> {
        let networks = host
            .has_scope()
            .then(|| self.networks.in_force())
            .into_iter()
            .flatten();
        let foreign = networks.filter(|entry| !host.may_use_network(entry.network.name.as_str()));
        foreign.map(|entry| entry.network.subnet)
    }

    /// Returns the subnets of this host's networks outside the allocation range that `host` does
    /// not use. That host would not isolate them from other traffic.
    fn unused_subnets(&self, host: &RosterHost) -> impl Iterator<Item = Cidr> {
        self.networks
            .external()
            .filter(|entry| entry.users.iter().all(|user| user.peer != host.name))
            .map(|entry| entry.network.subnet)
    }

    /// Returns the floating addresses, which are small grants that can move between hosts. Only a
    /// host with the grant may use such an address, no matter which member owns it in the ring.
    fn floating(&self) -> BTreeSet<Cidr> {
        let granted: Vec<_> = self
            .members
            .all()
            .flat_map(|host| host.grants.addresses.iter().copied())
            .collect();

        ipv4(&granted)
            .filter(|prefix| {
                prefix.prefix_len >= FLOATING_PREFIX_LEN && !self.is_whole_network(*prefix)
            })
            .collect()
    }

    /// Returns whether a prefix covers all of the named network at its address.
    fn is_whole_network(&self, prefix: Cidr) -> bool {
        self.networks
            .at(prefix.ip())
            .is_some_and(|entry| entry.network.subnet.prefix_len >= prefix.prefix_len)
    }

    /// Returns the parts of a host's range without floating addresses, and without the networks
    /// outside its scope.
    fn usable(&self, host: &RosterHost, mut range: Range, floating: &BTreeSet<Cidr>) -> Vec<Range> {
        let mut holes: BTreeSet<_> = self.foreign_subnets(host).map(Cidr::range).collect();
        if host.role != HostRole::Admin {
            holes.extend(floating.iter().map(|subnet| subnet.range()));
        }

        let mut parts = Vec::new();
        for hole in holes {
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
        let granted: Vec<_> = own
            .flat_map(|host| host.grants.addresses.iter().copied())
            .collect();
        let used = self.allocator.into_iter().flat_map(|allocator| {
            allocator
                .addresses_in_use()
                .chain([allocator.default_subnet()])
        });
        let named = self
            .networks
            .in_force()
            .filter(|entry| !entry.local.is_empty());

        used.chain(named.map(|entry| entry.network.subnet))
            .chain(ipv4(&granted))
            .filter(|subnet| subnet.prefix_len <= 30)
            .map(|subnet| Ipv4Addr::from(subnet.addr | !subnet.netmask()))
            .collect()
    }
}
