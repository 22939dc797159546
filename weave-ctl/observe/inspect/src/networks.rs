//! The networks that containers are on. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_types::address::IpNetwork;
use weave_types::network::{DEFAULT, Networks};

use crate::messages::{Container, Membership};

impl Membership {
    fn includes(&self, other: &Container) -> bool {
        // A host, or a plain address from the user, has no list of networks, so compare its
        // addresses with the subnet instead.
        if other.networks.is_empty()
            && let Some(subnet) = self.subnet
        {
            let subnet = IpNetwork::from(subnet);
            return other
                .addresses
                .iter()
                .any(|address| subnet.contains(*address));
        }

        other
            .networks
            .iter()
            .any(|theirs| theirs.name == self.name && theirs.subnet == self.subnet)
    }
}

impl Container {
    /// Derives the networks from the addresses.
    pub(crate) fn set_networks(&mut self, table: &Networks) {
        let mut found = BTreeMap::<_, Vec<IpAddr>>::new();
        for address in &self.addresses {
            let key = match table.at(*address) {
                Some(entry) => (entry.network.name.to_string(), Some(entry.network.subnet)),
                None => (DEFAULT.to_owned(), None),
            };
            found.entry(key).or_default().push(*address);
        }

        self.networks = found
            .into_iter()
            .map(|((name, subnet), addresses)| Membership {
                name,
                subnet,
                addresses,
            })
            .collect();
    }

    /// Returns whether the container is on a network with this name.
    #[must_use]
    pub fn is_on(&self, network: &str) -> bool {
        self.networks.iter().any(|own| own.name == network)
    }

    /// Returns whether the networks of both containers are known, and they share none.
    #[must_use]
    pub fn is_apart_from(&self, other: &Self) -> bool {
        let are_known = !self.networks.is_empty() && !other.networks.is_empty();
        are_known && !self.networks.iter().any(|own| own.includes(other))
    }

    /// Returns a copy with its addresses reordered for talking to `other`. Addresses on a network
    /// that both share come first, or else those on the default network.
    #[must_use]
    pub fn facing(&self, other: &Self) -> Self {
        let mut copy = self.clone();
        if let Some(best) = self
            .networks
            .iter()
            .min_by_key(|own| (!own.includes(other), own.name != DEFAULT))
        {
            copy.addresses
                .sort_by_key(|address| !best.addresses.contains(address));
        }
        copy
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_types::network::{Network, NetworkEntry, NetworkStanding};

    use super::*;

    /// Returns a container with an address in each of these /24 subnets of 10.40.0.0/16.
    fn container(subnets: &[u8]) -> Container {
        let networks = [
            ("front", 1, NetworkStanding::Active),
            ("back", 2, NetworkStanding::Active),
            ("back", 3, NetworkStanding::Superseded),
        ];
        let entries = networks.map(|(name, number, state)| NetworkEntry {
            network: Network {
                name: name.parse().unwrap(),
                subnet: format!("10.40.{number}.0/24").parse().unwrap(),
                internal: false,
                gateway: None,
            },
            state,
            created: 0,
            users: Vec::new(),
            local: [].into(),
        });

        let mut container = Container {
            addresses: subnets
                .iter()
                .map(|number| IpAddr::from([10, 40, *number, 1]))
                .collect(),
            ..Container::default()
        };
        container.set_networks(&Networks::new(None, None, entries.into()));
        container
    }

    #[test]
    fn a_shared_network_is_chosen() {
        let own = container(&[1, 2, 9]);
        for number in [1, 2, 9] {
            let mut other = container(&[number]);
            assert!(!own.is_apart_from(&other));
            assert_eq!(own.facing(&other).addresses[0], other.addresses[0]);

            other.networks.clear();
            assert!(!own.is_apart_from(&other));
            assert_eq!(own.facing(&other).addresses[0], other.addresses[0]);
        }
    }

    #[test]
    fn a_superseded_network_is_another_network() {
        assert!(container(&[2]).is_apart_from(&container(&[1, 3, 9])));
    }
}
