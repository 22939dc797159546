//! IPv6 addresses of containers. `Ipv6Range` derives one IPv6 address from each IPv4 address of the
//! allocation range: the IPv4 address *implies* it. So IPv6 addresses never have to be allocated,
//! gossiped or stored (control.md 1.19).
//!
//! ```text
//! range 10.32.0.0/12, prefix fd77:6561:7665::/64
//! 10.32.0.5/12        implies fd77:6561:7665::5/64
//! 10.32.1.5/24        implies fd77:6561:7665::105/120
//! 10.48.0.5/22        implies fd77:6561:7665::10:5/118
//! ```
//!
//! The last example is outside the allocation range. Named networks get their subnets from such an
//! external pool if the default network fills the whole range, as it does after a migration.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::address::{Address, Cidr, IpNetwork, Ipv6Network, ipv4, network};
use crate::network::pool;

/// Default prefix: a unique local prefix (RFC 4193) whose global ID is "weave" in ASCII.
pub const DEFAULT_PREFIX: &str = "fd77:6561:7665::/64";

/// Allocation range and the IPv6 prefix that belongs to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Range {
    range: Cidr,
    prefix: Ipv6Network,
}

/// Reason why a text is not an IPv6 prefix for an allocation range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrefixError {
    #[error("invalid IPv6 prefix \"{0}\": write {DEFAULT_PREFIX}, for example")]
    Syntax(String),
    #[error("invalid IPv6 prefix \"{0}\": bits after the prefix length are not all zero")]
    HostBits(Ipv6Network),
    #[error(
        "the IPv6 prefix {prefix} is too small for the addresses of {range}: its length must be at most {longest}"
    )]
    TooSmall {
        prefix: Ipv6Network,
        range: Cidr,
        longest: u8,
    },
}

/// Error for an IPv6 address that can't be assigned directly, because it is derived from an IPv4
/// address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{address} belongs to the IPv4 address {ipv4}: give that address, which implies the other one"
)]
pub struct ImpliedAddress {
    address: Ipv6Addr,
    ipv4: Ipv4Addr,
}

impl Ipv6Range {
    /// Combines an allocation range with the text of an IPv6 prefix.
    ///
    /// # Errors
    /// If the prefix is invalid, or too small for the range.
    pub fn new(range: Cidr, prefix: &str) -> Result<Self, PrefixError> {
        let Some(IpNetwork::V6(found)) = network(prefix) else {
            return Err(PrefixError::Syntax(prefix.to_owned()));
        };
        if found.network() != found.ip() {
            return Err(PrefixError::HostBits(found));
        }

        let longest = ipv6_length(range.prefix_len);
        if found.prefix() > longest {
            return Err(PrefixError::TooSmall {
                prefix: found,
                range,
                longest,
            });
        }

        Ok(Self {
            range: range.network(),
            prefix: found,
        })
    }

    /// Returns the allocation range.
    #[must_use]
    pub fn range(&self) -> Cidr {
        self.range
    }

    /// Returns the IPv6 prefix.
    #[must_use]
    pub fn prefix(&self) -> Ipv6Network {
        self.prefix
    }

    /// Returns the IPv6 address derived from an IPv4 address, or `None` if the address is outside
    /// the `segments`. Each IPv4 subnet maps to an IPv6 subnet of the same size, so containers
    /// share a subnet either in both families or in neither.
    #[must_use]
    pub fn implied(&self, cidr: Cidr) -> Option<Ipv6Network> {
        let (segment, first) = self.segments().find(|(segment, _)| {
            let candidate = Cidr {
                addr: cidr.addr,
                ..*segment
            };
            candidate.network() == *segment
        })?;

        let address = first.to_bits() + u128::from(cidr.addr - segment.addr);
        let length = if segment == self.range && cidr.prefix_len <= segment.prefix_len {
            self.prefix.prefix()
        } else if cidr.prefix_len >= segment.prefix_len {
            ipv6_length(cidr.prefix_len)
        } else {
            return None;
        };

        Ipv6Network::new(address.into(), length).ok()
    }

    /// Returns the IPv4 address from which an IPv6 address is derived, if any.
    #[must_use]
    pub fn implied_by(&self, address: Ipv6Addr) -> Option<Address> {
        self.segments().find_map(|(segment, first)| {
            let offset = u32::try_from(address.to_bits().checked_sub(first.to_bits())?).ok()?;
            (u64::from(offset) < segment.size()).then(|| segment.addr + offset)
        })
    }

    /// Checks an address that a user wants to give to a container or to the bridge.
    ///
    /// # Errors
    /// If the address is an IPv6 address that is derived from an IPv4 address. Whichever container
    /// gets that IPv4 address would have it too.
    pub fn check_given(&self, address: IpNetwork) -> Result<(), ImpliedAddress> {
        let IpNetwork::V6(address) = address else {
            return Ok(());
        };

        match self.implied_by(address.ip()) {
            Some(addr) => Err(ImpliedAddress {
                address: address.ip(),
                ipv4: addr.into(),
            }),
            None => Ok(()),
        }
    }

    /// Returns the given addresses, followed by the IPv6 addresses that they imply.
    #[must_use]
    pub fn complete(&self, given: &[IpNetwork]) -> Vec<IpNetwork> {
        let implied = ipv4(given).filter_map(|cidr| self.implied(cidr));
        let mut all = given.to_vec();
        for address in implied.map(IpNetwork::V6) {
            if !all.contains(&address) {
                all.push(address);
            }
        }

        all
    }

    /// Returns the IPv4 subnets that map to IPv6, each with the IPv6 address at which its mapping
    /// starts. These are the allocation range, and the external `pool` if the prefix has room for
    /// it.
    pub fn segments(&self) -> impl Iterator<Item = (Cidr, Ipv6Addr)> + use<> {
        let first = self.prefix.ip();
        let external = pool(self.range, self.range, true).and_then(|pool| {
            let offset = pool.size().max(self.range.size());
            let start = Ipv6Addr::from(first.to_bits().checked_add(offset.into())?);
            self.prefix.contains(start).then_some((pool, start))
        });

        std::iter::once((self.range, first)).chain(external)
    }
}

/// Returns the length of the IPv6 prefix that has as many addresses as an IPv4 subnet.
fn ipv6_length(prefix_len: u8) -> u8 {
    96 + prefix_len.min(32)
}

impl fmt::Display for Ipv6Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.range, self.prefix)
    }
}

impl FromStr for Ipv6Range {
    type Err = PrefixError;

    /// Parses the result of the `Display` implementation.
    fn from_str(text: &str) -> Result<Self, PrefixError> {
        let (range, prefix) = text
            .split_once(' ')
            .and_then(|(range, prefix)| Some((range.parse().ok()?, prefix)))
            .ok_or_else(|| PrefixError::Syntax(text.to_owned()))?;
        Self::new(range, prefix)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cidr(text: &str) -> Cidr {
        text.parse().unwrap()
    }

    fn range() -> Ipv6Range {
        Ipv6Range::new(cidr("10.32.0.0/12"), DEFAULT_PREFIX).unwrap()
    }

    #[test]
    fn addresses_of_the_range_imply_ipv6_addresses() {
        for (given, implied) in [
            ("10.32.0.5/12", Some("fd77:6561:7665::5/64")),
            ("10.47.255.254/12", Some("fd77:6561:7665::f:fffe/64")),
            ("10.32.1.5/24", Some("fd77:6561:7665::105/120")),
            ("10.32.1.5/32", Some("fd77:6561:7665::105/128")),
            ("10.32.0.5/8", Some("fd77:6561:7665::5/64")),
            ("10.48.0.5/22", Some("fd77:6561:7665::10:5/118")),
            ("10.48.0.1/12", None),
            ("10.56.0.1/22", None),
            ("10.31.255.255/12", None),
        ] {
            let found = range()
                .implied(cidr(given))
                .map(|address| address.to_string());
            assert_eq!(found.as_deref(), implied, "{given}");
        }
    }

    #[test]
    fn only_the_prefix_itself_leads_back() {
        for outside in [
            "fd77:6561:7665::18:0",
            "fd77:6561:7664::5",
            "::",
            "fd77:6561:7665:0:1::",
        ] {
            assert_eq!(
                range().implied_by(outside.parse().unwrap()),
                None,
                "{outside}"
            );
        }

        let all = Ipv6Range::new(cidr("0.0.0.0/0"), "fd00::/96").unwrap();
        assert_eq!(
            all.implied_by("fd00::ffff:ffff".parse().unwrap()),
            Some(u32::MAX)
        );
        assert_eq!(all.implied_by("fd00::1:0:0".parse().unwrap()), None);
    }

    #[test]
    fn implied_addresses_cannot_be_given() {
        let check = |text: &str| range().check_given(text.parse().unwrap());
        let error = check("fd77:6561:7665::5/64").unwrap_err().to_string();
        assert!(
            error.contains("belongs to the IPv4 address 10.32.0.5"),
            "{error}"
        );

        for free in ["fd77:6561:7665::1:0:5/64", "fd00:1::5/64", "10.32.0.5/12"] {
            assert_eq!(check(free), Ok(()));
        }
    }

    #[test]
    fn invalid_prefixes_are_refused() {
        for (prefix, error) in [
            ("fd00::", "write fd77"),
            ("10.0.0.0/8", "write fd77"),
            ("fd00::1/64", "not all zero"),
            ("fd00::/109", "must be at most 108"),
        ] {
            let refused = Ipv6Range::new(cidr("10.32.0.0/12"), prefix).unwrap_err();
            assert!(refused.to_string().contains(error), "{refused}");
        }

        assert!(Ipv6Range::new(cidr("10.32.0.0/12"), "fd00::/108").is_ok());
    }

    #[test]
    fn lists_are_completed_once() {
        let list = |texts: &[&str]| {
            texts
                .iter()
                .map(|text| network(text).unwrap())
                .collect::<Vec<_>>()
        };
        let given = list(&["10.32.0.5/12", "fd00:1::5/64", "10.2.1.1/24"]);
        let complete = range().complete(&given);

        assert_eq!(complete[..3], given);
        assert_eq!(complete[3..], list(&["fd77:6561:7665::5/64"]));
        assert_eq!(range().complete(&complete), complete);
    }

    proptest! {
        #[test]
        fn every_address_leads_to_its_own_and_back(addr: u32, length in 1_u8..=32, inner in 1_u8..=32, other: u32) {
            let network = Cidr { addr, prefix_len: length }.network();
            let range = Ipv6Range::new(network, "fd00:0:0:1::/64").unwrap();
            prop_assert_eq!(range.to_string().parse::<Ipv6Range>().unwrap(), range);
            let inside = Cidr { addr, prefix_len: inner };
            let implied = range.implied(inside).unwrap();
            prop_assert!(range.prefix().contains(implied.ip()));
            prop_assert_eq!(range.implied_by(implied.ip()), Some(addr));
            // Two addresses share a subnet in both families or in none.
            if inner > length && let Some(neighbour) = range.implied(Cidr { addr: other, prefix_len: inner }) {
                let same = Cidr { addr: other, prefix_len: inner }.network() == inside.network();
                prop_assert_eq!(implied.contains(neighbour.ip()), same);
            }
        }
    }
}
