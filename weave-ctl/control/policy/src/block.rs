//! Address blocks of both families in one space of 128 bits, where IPv4 addresses are IPv4-mapped.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;

use weave_types::address::IpNetwork;
use weave_types::ipv6_range::Ipv6Range;

/// Addresses with a common prefix. When blocks are sorted, each comes directly before the blocks
/// inside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressBlock {
    /// First address.
    pub start: u128,
    /// Prefix length in bits. For an IPv4 block, this is 96 plus the IPv4 prefix length.
    pub len: u8,
}

impl AddressBlock {
    /// All IPv4 addresses.
    pub(crate) const IPV4: Self = Self {
        start: 0xffff << 32,
        len: 96,
    };
    /// All IPv6 addresses.
    pub(crate) const IPV6: Self = Self { start: 0, len: 0 };

    /// Link-local IPv6 addresses.
    pub(crate) const LINK_LOCAL: Self = Self {
        start: 0xfe80 << 112,
        len: 10,
    };

    /// Parses `ADDRESS/LENGTH`. Bits behind the prefix are ignored, as Kubernetes does.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (ip, len) = text.split_once('/')?;
        let network = IpNetwork::new(ip.parse().ok()?, len.parse().ok()?).ok()?;
        Some(network.into())
    }

    /// Returns the enclosing block whose prefix has `len` bits.
    pub(crate) fn widen(self, len: u8) -> Self {
        let start = self.start & !u128::MAX.unbounded_shr(len.into());
        Self { start, len }
    }

    /// Returns the last address.
    pub(crate) fn last(self) -> Self {
        let start = self.start | u128::MAX.unbounded_shr(self.len.into());
        Self { start, len: 128 }
    }

    /// Returns whether `inner` lies in this block. `::/0` does not contain IPv4 addresses.
    pub(crate) fn contains(self, inner: Self) -> bool {
        self.len <= inner.len && inner.widen(self.len) == self && self.is_ipv4() == inner.is_ipv4()
    }

    /// Returns the IPv6 blocks that correspond to this IPv4 block. Each container's IPv6 address is
    /// derived from its IPv4 address.
    pub(crate) fn implied(self, range: Ipv6Range) -> impl Iterator<Item = Self> {
        range.segments().filter_map(move |(segment, first)| {
            let all = Self::from(IpNetwork::from(segment));
            let shared = if self.contains(all) { all } else { self };
            all.contains(shared).then(|| Self {
                start: first.to_bits() + (shared.start - all.start),
                len: shared.len,
            })
        })
    }

    /// Returns those of `blocks` that overlap this one, sorted, and without any that lies inside
    /// another. [`Self::is_in_any`] and [`Self::without`] need that form.
    pub(crate) fn exceptions(self, mut blocks: Vec<Self>) -> Vec<Self> {
        blocks.retain(|block| self.contains(*block) || block.contains(self));
        blocks.sort_unstable();
        blocks.dedup_by(|later, earlier| earlier.contains(*later));
        blocks
    }

    /// Returns whether this block lies in one of some [`Self::exceptions`].
    pub(crate) fn is_in_any(self, exceptions: &[Self]) -> bool {
        let before = &exceptions[..exceptions.partition_point(|block| *block <= self)];
        before.last().is_some_and(|block| block.contains(self))
    }

    /// Returns the ranges that remain of this block without its [`Self::exceptions`].
    pub(crate) fn without(self, exceptions: &[Self]) -> Vec<RangeInclusive<u128>> {
        let mut ranges = Vec::new();
        let mut first = Some(self.start);
        for exception in exceptions {
            let before = first.filter(|first| *first < exception.start);
            ranges.extend(before.map(|first| first..=exception.start - 1));
            first = exception.last().start.checked_add(1);
        }

        let rest = first.map(|first| first..=self.last().start);
        ranges.extend(rest.filter(|rest| !rest.is_empty()));
        ranges
    }

    pub(crate) fn is_ipv4(self) -> bool {
        self.len >= Self::IPV4.len && self.widen(Self::IPV4.len) == Self::IPV4
    }
}

/// Returns the fewest ranges that cover the same numbers, in ascending order.
pub(crate) fn merged(mut ranges: Vec<RangeInclusive<u128>>) -> Vec<RangeInclusive<u128>> {
    ranges.sort_unstable_by_key(|range| *range.start());
    ranges.dedup_by(|later, earlier| {
        let is_joined = *later.start() <= earlier.end().saturating_add(1);
        if is_joined {
            *earlier = *earlier.start()..=*earlier.end().max(later.end());
        }
        is_joined
    });

    ranges
}

impl From<IpAddr> for AddressBlock {
    fn from(ip: IpAddr) -> Self {
        let start = u128::from_be_bytes(weave_common::ip_bytes(weave_common::host_ip(ip)));
        Self { start, len: 128 }
    }
}

impl From<IpNetwork> for AddressBlock {
    fn from(network: IpNetwork) -> Self {
        let len = network.prefix() + if network.is_ipv4() { Self::IPV4.len } else { 0 };
        Self::from(network.ip()).widen(len)
    }
}

impl fmt::Display for AddressBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len = self.len - if self.is_ipv4() { Self::IPV4.len } else { 0 };
        write!(f, "{}/{len}", Ipv6Addr::from(self.start).to_canonical())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Blocks among the last 256 addresses, where an overflow would show.
    fn blocks() -> impl Strategy<Value = AddressBlock> {
        (any::<u8>(), 120..=128u8).prop_map(|(last, len)| {
            let start = u128::MAX - u128::from(last);
            AddressBlock { start, len: 128 }.widen(len)
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn ranges_cover_exactly_the_addresses_that_are_not_excepted(
            outer in blocks(),
            other in blocks(),
            listed in prop::collection::vec(blocks(), 0..8),
        ) {
            let exceptions = outer.exceptions(listed.clone());
            let ranges = merged([outer.without(&exceptions), other.without(&[])].concat());

            for start in u128::MAX - 255..=u128::MAX {
                let address = AddressBlock { start, len: 128 };
                let is_left = outer.contains(address) && !listed.iter().any(|one| one.contains(address));
                let covering = ranges.iter().filter(|range| range.contains(&start));

                prop_assert_eq!(outer.contains(address) && !address.is_in_any(&exceptions), is_left);
                prop_assert_eq!(covering.count(), usize::from(is_left || other.contains(address)));
            }
        }
    }
}
