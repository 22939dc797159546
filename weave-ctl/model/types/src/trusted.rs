//! Subnets in which traffic needs no encryption: `--trusted-subnets` (wire.md 2.7).

use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::address::network;

/// Error for a list element that is not a subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid CIDR address: {0}")]
pub struct InvalidSubnet(String);

/// IPv4 and IPv6 subnets in which traffic needs no encryption.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TrustedSubnets(Vec<IpNetwork>);

impl TrustedSubnets {
    /// Returns whether a subnet contains `address`. An IPv4-mapped IPv6 address counts as IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|subnet| subnet.contains(address))
    }

    /// Returns the subnets in CIDR notation, for example `10.0.0.0/8`.
    pub fn texts(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(ToString::to_string)
    }
}

impl FromStr for TrustedSubnets {
    type Err = InvalidSubnet;

    /// Parses a comma-separated list of CIDRs; an empty text is an empty list.
    fn from_str(text: &str) -> Result<Self, InvalidSubnet> {
        if text.is_empty() {
            return Ok(Self::default());
        }

        text.split(',')
            .map(|part| parse_subnet(part).ok_or_else(|| InvalidSubnet(part.to_owned())))
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

/// Parses a CIDR, and clears its host bits.
fn parse_subnet(text: &str) -> Option<IpNetwork> {
    let given = network(text.trim())?;
    IpNetwork::new(given.network(), given.prefix()).ok()
}

impl TryFrom<String> for TrustedSubnets {
    type Error = InvalidSubnet;

    fn try_from(text: String) -> Result<Self, InvalidSubnet> {
        text.parse()
    }
}

impl From<TrustedSubnets> for String {
    fn from(subnets: TrustedSubnets) -> Self {
        subnets.texts().collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn contains_the_addresses_of_each_subnet() {
        let subnets: TrustedSubnets = "10.1.2.3/16, 192.0.2.7/32,2001:db8::/33".parse().unwrap();

        for (address, trusted) in [
            ("10.1.255.255", true),
            ("10.2.0.0", false),
            ("::ffff:10.1.0.1", true),
            ("192.0.2.7", true),
            ("192.0.2.6", false),
            ("2001:db8:7fff::1", true),
            ("2001:db8:8000::1", false),
            ("::", false),
        ] {
            assert_eq!(
                subnets.contains(address.parse().unwrap()),
                trusted,
                "{address}"
            );
        }

        let texts: Vec<_> = subnets.texts().collect();
        assert_eq!(texts, ["10.1.0.0/16", "192.0.2.7/32", "2001:db8::/33"]);

        let all: TrustedSubnets = "0.0.0.0/0".parse().unwrap();
        assert!(all.contains("203.0.113.1".parse().unwrap()));
        assert!(!all.contains("2001:db8::1".parse().unwrap()));

        let none: TrustedSubnets = "".parse().unwrap();
        assert!(!none.contains("0.0.0.0".parse().unwrap()));
    }

    #[test]
    fn invalid_subnets_are_refused() {
        for (text, part) in [
            ("10.0.0.0", "10.0.0.0"),
            ("10.0.0.0/33", "10.0.0.0/33"),
            ("10.0.0.0/+8", "10.0.0.0/+8"),
            ("10.0.0.0/", "10.0.0.0/"),
            ("10.0.0.0/8,", ""),
            ("::/129", "::/129"),
            ("10.0.0.0/8,host/8", "host/8"),
        ] {
            let error = text.parse::<TrustedSubnets>().unwrap_err();
            assert_eq!(error.to_string(), format!("invalid CIDR address: {part}"));
        }
    }
}
