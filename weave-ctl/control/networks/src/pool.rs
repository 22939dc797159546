//! The pool, divided into equal *slots*: the subnets that networks get unless the user gives one.

use std::collections::BTreeMap;

use weave_mesh::reconcile::{hash, mix};
use weave_types::address::{Address, Cidr};
use weave_types::network::NetworkName;

/// Returns whether `subnet` has usable addresses, and no host bits.
pub(crate) fn is_subnet(subnet: Cidr) -> bool {
    subnet == subnet.network() && subnet.prefix_len <= 30
}

/// Addresses for automatic subnets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubnetPool(pub(crate) Cidr);

impl SubnetPool {
    /// Returns the prefix length of a slot. A pool has 512 slots, or as few as 8 to keep them from
    /// getting smaller than a /24.
    pub(crate) fn slot_len(self) -> u8 {
        24.clamp(self.0.prefix_len + 3, self.0.prefix_len + 9)
    }

    /// Returns the slot in which an address lies.
    pub(crate) fn slot_at(self, addr: Address) -> Cidr {
        let prefix_len = self.slot_len();
        Cidr { addr, prefix_len }.network()
    }

    /// Returns the parts of the pool with this prefix length, ascending.
    pub(crate) fn parts(self, prefix_len: u8) -> impl Iterator<Item = Cidr> {
        let all = self.0.range();
        let starts = (all.start..all.end).step_by(1 << (32 - prefix_len));
        starts.map(move |addr| Cidr { addr, prefix_len })
    }

    /// Returns all slots, in the order in which every host tries them for this name.
    pub(crate) fn slots_for(self, name: &NetworkName) -> Vec<Cidr> {
        let seed = hash(name.as_str().as_bytes());
        let mut slots: Vec<_> = self.parts(self.slot_len()).collect();
        slots.sort_by_cached_key(|slot| mix(seed ^ u64::from(slot.addr)));
        slots
    }
}

/// Union of subnets. Only the outermost subnets are stored, as a map from start address to end
/// address.
#[derive(Debug, Default)]
pub(crate) struct SubnetUnion(BTreeMap<Address, Address>);

impl SubnetUnion {
    pub(crate) fn overlaps(&self, subnet: Cidr) -> bool {
        let range = subnet.range();
        let last = self.0.range(..range.end).next_back();
        last.is_some_and(|(_, end)| *end > range.start)
    }

    /// Returns whether this is one of the outermost subnets.
    pub(crate) fn has(&self, subnet: Cidr) -> bool {
        self.0.get(&subnet.addr) == Some(&subnet.range().end)
    }

    /// Adds a subnet that overlaps none of the others.
    pub(crate) fn insert(&mut self, subnet: Cidr) {
        let range = subnet.range();
        self.0.insert(range.start, range.end);
    }
}

impl FromIterator<Cidr> for SubnetUnion {
    fn from_iter<I: IntoIterator<Item = Cidr>>(subnets: I) -> Self {
        // Two subnets overlap only if one contains the other, so the larger ones go first.
        let mut sorted: Vec<_> = subnets.into_iter().collect();
        sorted.sort_by_key(|subnet| subnet.prefix_len);

        let mut union = Self::default();
        for subnet in sorted {
            if !union.overlaps(subnet) {
                union.insert(subnet);
            }
        }
        union
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn small_pools_have_fewer_slots() {
        for (pool, count, prefix_len) in [
            ("10.40.0.0/13", 512, 22),
            ("10.0.128.0/17", 128, 24),
            ("10.0.0.128/25", 8, 28),
        ] {
            let slots = SubnetPool(pool.parse().unwrap()).slots_for(&"shop".parse().unwrap());
            assert_eq!(
                (slots.len(), slots[0].prefix_len),
                (count, prefix_len),
                "{pool}"
            );
        }
    }

    #[test]
    fn a_nested_subnet_does_not_hide_the_outer_one() {
        let subnets: SubnetUnion = ["10.40.1.0/24", "10.40.0.0/16"]
            .into_iter()
            .map(|text| text.parse::<Cidr>().unwrap())
            .collect();

        assert!(subnets.overlaps("10.40.8.0/22".parse().unwrap()));
        assert!(!subnets.overlaps("10.41.0.0/22".parse().unwrap()));
    }
}
