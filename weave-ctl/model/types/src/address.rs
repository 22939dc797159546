//! IPv4 addresses as numbers, half-open address ranges, and CIDRs (control.md 1.2).
//!
//! `Range` and `Cidr` are IPv4-only, as address allocation is. `IpNetwork` is used wherever an
//! address may be of either family.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

pub use ipnetwork::{IpNetwork, Ipv6Network};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// IPv4 address as a number; the first octet is the most significant one.
///
/// # Examples
/// ```
/// use std::net::Ipv4Addr;
/// use weave_types::address::Address;
///
/// let first: Address = Ipv4Addr::new(10, 32, 0, 255).into();
/// assert_eq!(Ipv4Addr::from(first + 1), Ipv4Addr::new(10, 32, 1, 0));
/// ```
pub type Address = u32;

/// Half-open range of addresses: includes `start`, excludes `end`. Displayed as `first-last`.
///
/// # Examples
/// ```
/// use weave_types::address::Cidr;
///
/// let range = "10.32.0.0/24".parse::<Cidr>()?.host_range();
/// assert_eq!(range.to_string(), "10.32.0.1-10.32.0.254");
/// assert_eq!(range.size(), 254);
/// assert!(!range.contains(range.end));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Range {
    pub start: Address,
    /// Address after the last one.
    pub end: Address,
}

/// Address with a prefix length. A *subnet* if all host bits are zero.
///
/// # Examples
/// ```
/// use weave_types::address::Cidr;
///
/// let address: Cidr = "10.32.1.7/12".parse()?;
/// let subnet = address.network();
/// assert_eq!(subnet.to_string(), "10.32.0.0/12");
/// assert!(subnet.includes("10.40.0.0/16".parse()?));
/// assert!(!subnet.overlaps("10.48.0.0/16".parse()?));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Cidr {
    /// Address, host bits included.
    pub addr: Address,
    /// Prefix length, 0 to 32.
    pub prefix_len: u8,
}

/// Error for a string that is not a valid CIDR or subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CidrError {
    #[error("invalid CIDR address: {0}")]
    Syntax(String),
    #[error("invalid Non-IPv4 address not supported: {0}")]
    NotIpv4(String),
    #[error("invalid subnet - bits after network prefix are not all zero: {0}")]
    HostBits(Cidr),
    #[error("invalid subnet - smaller than minimum size 4: {0}")]
    TooSmall(Cidr),
}

impl Range {
    /// Returns the number of addresses.
    #[must_use]
    pub fn size(self) -> u32 {
        self.end - self.start
    }

    /// Returns whether the range includes `addr`.
    #[must_use]
    pub fn contains(self, addr: Address) -> bool {
        (self.start..self.end).contains(&addr)
    }

    /// Returns the smallest list of CIDRs that cover exactly this range, ascending.
    #[must_use]
    pub fn cidrs(self) -> Vec<Cidr> {
        let mut cidrs = Vec::new();
        let mut addr = self.start;
        while addr < self.end {
            // Take the largest block that is aligned at `addr` and fits into the rest of the range.
            let bits = addr.trailing_zeros().min((self.end - addr).ilog2());
            #[expect(clippy::cast_possible_truncation, reason = "at most 32")]
            let prefix_len = 32 - bits as u8;
            cidrs.push(Cidr { addr, prefix_len });
            addr = addr.saturating_add(1 << bits);
        }

        cidrs
    }

    /// Returns whether both ranges have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Range) -> bool {
        self.start < other.end && other.start < self.end
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, last] = [self.start, self.end.wrapping_sub(1)].map(Ipv4Addr::from);
        write!(f, "{first}-{last}")
    }
}

impl Cidr {
    /// Returns whether all addresses of the subnet `inner` are in this subnet.
    #[must_use]
    pub fn includes(self, inner: Self) -> bool {
        self.prefix_len <= inner.prefix_len && (self.addr ^ inner.addr) & self.netmask() == 0
    }

    /// Returns whether two subnets have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.includes(other) || other.includes(self)
    }

    /// Returns the address without the prefix length.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        Ipv4Addr::from(self.addr).into()
    }

    /// Parses a subnet of at least four addresses (control.md 1.2).
    ///
    /// # Errors
    /// Fails if the text is not in CIDR notation, the prefix is longer than 30 bits, or host bits
    /// are set.
    ///
    /// # Examples
    /// ```
    /// use weave_types::address::{Cidr, CidrError};
    ///
    /// assert_eq!(Cidr::parse_subnet("10.2.0.0/24")?.size(), 256);
    /// assert!(matches!(Cidr::parse_subnet("10.2.0.1/24"), Err(CidrError::HostBits(_))));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn parse_subnet(text: &str) -> Result<Self, CidrError> {
        let cidr: Self = text.parse()?;
        if cidr.prefix_len > 30 {
            return Err(CidrError::TooSmall(cidr));
        }
        if cidr.network().addr != cidr.addr {
            return Err(CidrError::HostBits(cidr));
        }

        Ok(cidr)
    }

    /// Returns the number of addresses, 2³² for a /0.
    #[must_use]
    pub fn size(self) -> u64 {
        1 << (32 - u32::from(self.prefix_len))
    }

    /// Returns the netmask, in which the first `prefix_len` bits are set.
    #[must_use]
    pub fn netmask(self) -> Address {
        u32::MAX
            .checked_shl(32 - u32::from(self.prefix_len))
            .unwrap_or(0)
    }

    /// Returns the CIDR with all host bits set to zero.
    #[must_use]
    pub fn network(self) -> Self {
        Self {
            addr: self.addr & self.netmask(),
            ..self
        }
    }

    /// Returns all addresses of the network. 255.255.255.255 is always left out, because the end of
    /// such a range would not fit into 32 bits.
    #[must_use]
    pub fn range(self) -> Range {
        let start = self.network().addr;
        let end = u32::try_from(u64::from(start) + self.size()).unwrap_or(u32::MAX);
        Range { start, end }
    }

    /// Returns all addresses of the network except the first and the last, which are never
    /// allocated.
    #[must_use]
    pub fn host_range(self) -> Range {
        let all = self.range();
        Range {
            start: all.start + 1,
            end: all.end - 1,
        }
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", Ipv4Addr::from(self.addr), self.prefix_len)
    }
}

impl Serialize for Cidr {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Cidr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl FromStr for Cidr {
    type Err = CidrError;

    /// Parses `A.B.C.D/L` and keeps the host bits.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = ipv4(&[parse(text)?]).next();
        found.ok_or_else(|| CidrError::NotIpv4(text.to_owned()))
    }
}

impl From<Cidr> for IpNetwork {
    fn from(cidr: Cidr) -> Self {
        let address = IpAddr::V4(cidr.addr.into());
        // Every `Cidr` has a valid prefix length.
        Self::new(address, cidr.prefix_len).unwrap_or_else(|_| address.into())
    }
}

/// Returns the IPv4 addresses of a list.
///
/// # Examples
/// ```
/// use weave_types::address::{self, Cidr};
///
/// let both = [address::parse("fd00::1/64")?, address::parse("10.32.0.1/12")?];
/// let found: Vec<Cidr> = address::ipv4(&both).collect();
/// assert_eq!(found, ["10.32.0.1/12".parse::<Cidr>()?]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn ipv4(addresses: &[IpNetwork]) -> impl Iterator<Item = Cidr> {
    addresses.iter().filter_map(|address| match address {
        IpNetwork::V4(found) => Some(Cidr {
            addr: found.ip().into(),
            prefix_len: found.prefix(),
        }),
        IpNetwork::V6(_) => None,
    })
}

/// Returns the IPv6 addresses of a list.
pub fn ipv6(addresses: &[IpNetwork]) -> impl Iterator<Item = Ipv6Network> {
    addresses.iter().filter_map(|address| match address {
        IpNetwork::V6(found) => Some(*found),
        IpNetwork::V4(_) => None,
    })
}

/// Parses an address of either family with its prefix length.
///
/// # Errors
/// If the text has another form.
pub fn parse(text: &str) -> Result<IpNetwork, CidrError> {
    network(text).ok_or_else(|| CidrError::Syntax(text.to_owned()))
}

/// Parses `ADDRESS/LENGTH` for IPv4 and IPv6. The parser of `ipnetwork` is not used, because it
/// accepts forms that Weave Net refuses: no length, a netmask, or a length with a sign.
#[must_use]
pub fn network(text: &str) -> Option<IpNetwork> {
    let (address, length) = text.split_once('/')?;
    let digits = (1..=3).contains(&length.len()) && length.bytes().all(|b| b.is_ascii_digit());
    let length = digits.then(|| length.parse().ok())??;
    IpNetwork::new(address.parse().ok()?, length).ok()
}

/// Returns the smallest list of networks that covers exactly `range`. The list is empty if the ends
/// of the range are of different address families.
#[must_use]
pub fn networks_in(range: &RangeInclusive<IpAddr>) -> Vec<IpNetwork> {
    let (mut first, last, width) = match (*range.start(), *range.end()) {
        (IpAddr::V4(first), IpAddr::V4(last)) => (
            first.to_bits().into(),
            last.to_bits().into(),
            Ipv4Addr::BITS,
        ),
        (IpAddr::V6(first), IpAddr::V6(last)) => (first.to_bits(), last.to_bits(), Ipv6Addr::BITS),
        _ => return Vec::new(),
    };

    let mut networks = Vec::new();

    while first <= last {
        let fitting = (last - first)
            .checked_add(1)
            .map_or(u128::BITS, u128::ilog2);
        let host_bits = first.trailing_zeros().min(fitting);

        let address = match u32::try_from(first) {
            Ok(bits) if range.start().is_ipv4() => IpAddr::V4(bits.into()),
            _ => IpAddr::V6(first.into()),
        };
        networks.extend(IpNetwork::new(address, (width - host_bits) as u8));

        match 1_u128
            .checked_shl(host_bits)
            .and_then(|size| first.checked_add(size))
        {
            Some(next) => first = next,
            None => break,
        }
    }

    networks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::unwrap_used)]
    fn networks_cover_a_range_of_either_family_exactly() {
        for (first, last, expected) in [
            (
                "10.0.0.1",
                "10.0.0.8",
                "10.0.0.1/32 10.0.0.2/31 10.0.0.4/30 10.0.0.8/32",
            ),
            ("0.0.0.0", "255.255.255.255", "0.0.0.0/0"),
            ("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "::/0"),
            ("::2", "::4", "::2/127 ::4/128"),
            ("10.0.0.2", "10.0.0.1", ""),
        ] {
            let networks = networks_in(&(first.parse().unwrap()..=last.parse().unwrap()));
            let texts: Vec<String> = networks.iter().map(IpNetwork::to_string).collect();

            assert_eq!(texts.join(" "), expected);
        }
    }

    #[test]
    fn ranges_as_cidrs() {
        let cidrs = |start, end| {
            let cidrs = Range { start, end }.cidrs();
            cidrs.iter().map(Cidr::to_string).collect::<Vec<_>>()
        };
        assert_eq!(cidrs(0x0a20_0000, 0x0a30_0000), ["10.32.0.0/12"]);
        assert_eq!(
            cidrs(0x0a20_0001, 0x0a20_0009),
            [
                "10.32.0.1/32",
                "10.32.0.2/31",
                "10.32.0.4/30",
                "10.32.0.8/32"
            ]
        );
        assert_eq!(cidrs(5, 5), [] as [&str; 0]);
        assert_eq!(cidrs(0, u32::MAX).len(), 32);
    }
}
