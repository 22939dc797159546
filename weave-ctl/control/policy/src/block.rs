//! Address blocks of both families in one space of 128 bits, where IPv4 addresses are IPv4-mapped.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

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

    pub(crate) fn is_ipv4(self) -> bool {
        self.len >= Self::IPV4.len && self.widen(Self::IPV4.len) == Self::IPV4
    }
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
