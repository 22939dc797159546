//! The addresses that each host may use in a cluster with host keys, like WireGuard's allowed IPs
//! (wire.md 13.11).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use crate::address::{Cidr, IpNetwork};
use crate::name::PeerName;

/// Allowed addresses of all hosts, including this one. All prefixes are without host bits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedAddresses {
    /// Owner of each part of the allocation range, and of the IPv6 addresses derived from that
    /// part. The prefixes are disjoint, and need not cover the range.
    pub owners: BTreeMap<IpNetwork, PeerName>,
    /// Additional prefixes that an admin has granted to hosts. A prefix may be granted to several
    /// hosts, and may also have an owner. If a grant is wider than the allocation range, that range
    /// is cut out.
    pub grants: BTreeSet<(PeerName, IpNetwork)>,
    /// Broadcast addresses of the subnets that this host uses, or was granted.
    pub broadcasts: BTreeSet<Ipv4Addr>,
    /// For each host, the prefixes of named networks whose flooded frames must not be sent to it.
    /// These are the networks outside the host's scope, and the external networks that it doesn't
    /// use.
    pub hidden: BTreeSet<(PeerName, IpNetwork)>,
}

impl AllowedAddresses {
    /// Returns the host that owns the part of the allocation range that contains `address`.
    #[must_use]
    pub fn owner(&self, address: IpAddr) -> Option<PeerName> {
        let (prefix, owner) = self.owners.range(..=IpNetwork::from(address)).next_back()?;
        prefix.contains(address).then_some(*owner)
    }

    /// Returns whether an admin has granted an address to a host.
    #[must_use]
    pub fn is_granted(&self, host: PeerName, address: IpAddr) -> bool {
        prefixes_of(&self.grants, host).any(|prefix| prefix.contains(address))
    }

    /// Returns whether a host may send from an address, and receive for it.
    #[must_use]
    pub fn allows(&self, host: PeerName, address: IpAddr) -> bool {
        self.owner(address) == Some(host) || self.is_granted(host, address)
    }

    /// Returns all hosts that may use an address.
    #[must_use]
    pub fn users(&self, address: IpAddr) -> BTreeSet<PeerName> {
        self.grants
            .iter()
            .filter(|(_, prefix)| prefix.contains(address))
            .map(|(host, _)| *host)
            .chain(self.owner(address))
            .collect()
    }

    /// Returns whether flooded frames with this source address must not be sent to `host`.
    #[must_use]
    pub fn is_hidden(&self, host: PeerName, source: IpAddr) -> bool {
        prefixes_of(&self.hidden, host).any(|prefix| prefix.contains(source))
    }
}

fn prefixes_of(
    all: &BTreeSet<(PeerName, IpNetwork)>,
    host: PeerName,
) -> impl Iterator<Item = &IpNetwork> {
    let lowest = IpNetwork::from(Cidr {
        addr: 0,
        prefix_len: 0,
    });

    all.range((host, lowest)..)
        .map_while(move |(other, prefix)| (*other == host).then_some(prefix))
}

/// Returns the fewest prefixes that cover `prefix` without `hole`. A prefix that does not strictly
/// contain the hole is returned as it is.
#[must_use]
pub fn without(prefix: IpNetwork, hole: IpNetwork) -> Vec<IpNetwork> {
    if prefix.prefix() >= hole.prefix() || !prefix.contains(hole.ip()) {
        return vec![prefix];
    }

    // At each prefix length on the way down to the hole, keep the half that the hole is not in.
    (prefix.prefix() + 1..=hole.prefix())
        .filter_map(|length| sibling_prefix(hole.ip(), length))
        .collect()
}

/// Returns the prefix of this length that differs from the one containing `address` only in its
/// last bit.
fn sibling_prefix(address: IpAddr, length: u8) -> Option<IpNetwork> {
    let flipped: IpAddr = match address {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() ^ (1 << (32 - length))).into(),
        IpAddr::V6(ip) => {
            std::net::Ipv6Addr::from_bits(ip.to_bits() ^ (1 << (128 - length))).into()
        }
    };

    let half = IpNetwork::new(flipped, length).ok()?;
    IpNetwork::new(half.network(), length).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn prefix(text: &str) -> IpNetwork {
        text.parse().unwrap()
    }

    #[test]
    fn a_host_has_its_own_addresses_and_its_grants() {
        let [owner, grantee] = [1, 2].map(|number| PeerName::from_u64(number).unwrap());
        let range = prefix("10.32.0.0/12");
        let everything = without(prefix("0.0.0.0/0"), range);
        assert_eq!(everything.len(), 12);

        let allowed = AllowedAddresses {
            owners: [
                (prefix("10.32.0.0/24"), owner),
                (prefix("fd00::/120"), owner),
            ]
            .into(),
            grants: everything.into_iter().map(|part| (grantee, part)).collect(),
            ..AllowedAddresses::default()
        };

        for (address, hosts) in [
            ("10.32.0.0", [true, false]),
            ("10.32.0.255", [true, false]),
            ("10.32.1.0", [false, false]),
            ("10.48.0.0", [false, true]),
            ("1.1.1.1", [false, true]),
            ("fd00::5", [true, false]),
            ("fd00::100", [false, false]),
        ] {
            let found = [owner, grantee].map(|host| allowed.allows(host, address.parse().unwrap()));
            assert_eq!(found, hosts, "{address}");
        }
    }
}
