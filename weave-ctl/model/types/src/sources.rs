//! Source addresses that a container may use besides its own (`attach --allow-source`).
//!
//! `Sources` parses the option, and converts it to the address ranges that the container may use.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// Container label that has the same effect as `--allow-source`.
pub const LABEL: &str = "weave.allow-source";
/// Maximum length of the networks as text, in bytes: they must fit into the alias of the
/// container's port.
const MAX_TEXT: usize = 180;

/// Additional source addresses. The text is `none`, `any`, or networks with commas between them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Sources {
    #[default]
    None,
    /// Any IP address in these networks that isn't assigned to someone else.
    Networks(Vec<IpNetwork>),
    /// All IP and MAC addresses: the container's packets are not checked.
    Any,
}

/// Reason why a text does not describe [`Sources`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSources {
    #[error(
        "{0:?} is not an address or a network: give for example 10.47.255.10, 192.168.7.0/24, or only 'any' or 'none'"
    )]
    Syntax(String),
    #[error("{0} has bits after its prefix: write {ip} for this one address, or {net}/{len} for the whole network",
        ip = .0.ip(), net = .0.network(), len = .0.prefix())]
    HostBits(IpNetwork),
    #[error("no packet can have a source address in {0}")]
    NoSource(IpNetwork),
    #[error("the list of networks has more than {MAX_TEXT} characters: give fewer and larger ones")]
    TooLong,
}

impl FromStr for Sources {
    type Err = InvalidSources;

    fn from_str(text: &str) -> Result<Self, InvalidSources> {
        let sources = match text {
            "none" => Self::None,
            "any" => Self::Any,
            _ => {
                let networks = text.split(',').map(str::trim).map(parse_network);
                Self::Networks(networks.collect::<Result<_, _>>()?)
            }
        };

        (sources.to_string().len() <= MAX_TEXT)
            .then_some(sources)
            .ok_or(InvalidSources::TooLong)
    }
}

/// Parses an address or a network from which packets can come.
fn parse_network(word: &str) -> Result<IpNetwork, InvalidSources> {
    // The parser of `IpNetwork` is avoided, because it would also accept `10.1` and netmasks.
    let (ip, prefix) = word.split_once('/').unzip();
    let ip: Option<IpAddr> = ip.unwrap_or(word).parse().ok();
    let network = ip
        .and_then(|ip| match prefix {
            Some(prefix) => IpNetwork::new(ip, prefix.parse().ok()?).ok(),
            None => Some(ip.into()),
        })
        .ok_or_else(|| InvalidSources::Syntax(word.chars().take(80).collect()))?;

    if network.ip() != network.network() {
        return Err(InvalidSources::HostBits(network));
    }
    if network.ip().is_multicast() || network.ip().is_loopback() {
        return Err(InvalidSources::NoSource(network));
    }

    Ok(network)
}

impl fmt::Display for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Any => f.write_str("any"),
            Self::Networks(all) => f.write_str(
                &all.iter()
                    .map(IpNetwork::to_string)
                    .collect::<Vec<_>>()
                    .join(","),
            ),
        }
    }
}

impl TryFrom<String> for Sources {
    type Error = InvalidSources;

    fn try_from(text: String) -> Result<Self, InvalidSources> {
        text.parse()
    }
}

impl From<Sources> for String {
    fn from(sources: Sources) -> Self {
        sources.to_string()
    }
}

/// Returns an address as a number.
#[must_use]
pub fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl Sources {
    /// Returns the listed networks. The list is empty for `None` and `Any`.
    #[must_use]
    pub fn networks(&self) -> &[IpNetwork] {
        match self {
            Self::Networks(all) => all,
            Self::None | Self::Any => &[],
        }
    }

    /// Returns the address ranges that remain after removing the addresses in `given` from the
    /// networks. If there is an IPv4 network, 0.0.0.0 is included too, because DHCP clients send
    /// from it (RFC 2131, 4.1).
    ///
    /// Only a limited number of ranges can be enforced, so the most useful come first: whole
    /// networks, and then the other ranges by decreasing size.
    #[must_use]
    pub fn ranges(&self, given: &BTreeSet<IpAddr>) -> Vec<RangeInclusive<IpAddr>> {
        let unspecified = IpNetwork::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let has_ipv4 = self.networks().iter().any(IpNetwork::is_ipv4);
        let dhcp = has_ipv4.then_some(&unspecified);

        let mut ranges: Vec<SourceRange> = Vec::new();
        for network in self.networks().iter().chain(dhcp) {
            ranges.extend(SourceRange::remaining_in(*network, given));
        }

        ranges.sort_by_key(|range| std::cmp::Reverse((range.is_whole_network, range.size)));
        ranges.into_iter().map(|range| range.addresses).collect()
    }
}

/// Range of allowed source addresses, with the properties by which ranges are ranked.
struct SourceRange {
    addresses: RangeInclusive<IpAddr>,
    is_whole_network: bool,
    /// Distance between the first and the last address.
    size: u128,
}

impl SourceRange {
    /// Splits a network into the ranges between the addresses in `given`.
    fn remaining_in(network: IpNetwork, given: &BTreeSet<IpAddr>) -> Vec<Self> {
        let first = network.network();
        let last = network.broadcast();

        let mut ranges = Vec::new();
        let mut start = Some(bits(first));
        for hole in given.range(first..=last).copied().map(bits) {
            ranges.extend(Self::between(network, start, hole.checked_sub(1)));
            start = hole.checked_add(1);
        }
        ranges.extend(Self::between(network, start, Some(bits(last))));
        ranges
    }

    /// Returns the part of `network` from `start` to `end`, or `None` if that is empty.
    fn between(network: IpNetwork, start: Option<u128>, end: Option<u128>) -> Option<Self> {
        let (start, end) = start.zip(end).filter(|(start, end)| start <= end)?;
        let [first, last] = [start, end].map(|number| match network {
            IpNetwork::V4(_) => IpAddr::V4(Ipv4Addr::from_bits(number as u32)),
            IpNetwork::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(number)),
        });

        Some(Self {
            addresses: first..=last,
            is_whole_network: first == network.network() && last == network.broadcast(),
            size: end - start,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn texts_are_read_or_refused() {
        for (text, read) in [
            ("any", "any"),
            ("10.0.0.1, fd00::/64", "10.0.0.1/32,fd00::/64"),
        ] {
            assert_eq!(text.parse::<Sources>().unwrap().to_string(), read);
        }

        let many = ["10.100.100.100"; 20].join(",");
        for bad in [
            "",
            "all",
            "10.1",
            "10.0.0.1/33",
            "10.0.0.1/24",
            "any,10.0.0.1",
            "224.0.0.18",
            "::1",
            &many,
        ] {
            assert!(bad.parse::<Sources>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_ends_of_the_address_space_may_be_given() {
        let given = [Ipv6Addr::UNSPECIFIED, Ipv6Addr::from_bits(u128::MAX)].map(IpAddr::V6);
        let [first, last] = [1, u128::MAX - 1].map(|bits| IpAddr::V6(Ipv6Addr::from_bits(bits)));

        assert_eq!(
            "::/0".parse::<Sources>().unwrap().ranges(&given.into()),
            [first..=last]
        );
    }

    proptest! {
        #[test]
        fn ranges_have_all_addresses_but_the_given_ones(given in prop::collection::btree_set(0..48u8, 0..48)) {
            let address = |last: u8| IpAddr::from([10, 0, 0, last]);
            let sources: Sources = "10.0.0.16/28,10.0.0.40".parse().unwrap();
            let ranges = sources.ranges(&given.iter().copied().map(address).collect());
            for last in 0..48 {
                let is_allowed = matches!(last, 16..32 | 40) && !given.contains(&last);
                prop_assert_eq!(ranges.iter().any(|range| range.contains(&address(last))), is_allowed);
            }
        }
    }
}
