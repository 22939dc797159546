//! Decides on which network a requested address must be. No I/O.
//!
//! A container's addresses decide which networks it is on, and a subnet can be reassigned to
//! another network while the container is stopped. So a record stores the names of its networks,
//! and each new address is checked against the intended one. Throughout, `None` means the default
//! network.

use std::net::IpAddr;

use weave_types::address::{IpNetwork, ipv4};
use weave_types::network::{self, NetworkName, NetworkStanding, Networks};

use crate::{Assigned, Error, Record, WantedAddress};

/// Returns the name of the network that an address is on.
pub(crate) fn name_at(networks: &Networks, ip: IpAddr) -> Option<&NetworkName> {
    networks.at(ip).map(|entry| &entry.network.name)
}

/// Checks that an address is on the intended network `meant`; `None` is the default network.
///
/// # Errors
/// [`Error::OtherNetwork`], which names both.
pub fn check_network(
    networks: &Networks,
    ip: IpAddr,
    meant: Option<&NetworkName>,
) -> Result<(), Error> {
    let found = name_at(networks, ip);
    if found == meant {
        return Ok(());
    }

    Err(Error::OtherNetwork {
        ip,
        found: display_name(found),
        meant: display_name(meant),
    })
}

fn display_name(name: Option<&NetworkName>) -> String {
    name.map_or(network::DEFAULT, NetworkName::as_str)
        .to_owned()
}

impl WantedAddress {
    /// Returns the named network that the request currently resolves to.
    pub(crate) fn network(&self, networks: &Networks) -> Option<NetworkName> {
        match self {
            Self::Exact(address) => name_at(networks, address.ip()).cloned(),
            Self::Any(subnet) => {
                let subnet = (*subnet)?;
                let found = &networks.at(subnet.ip())?.network;
                (found.subnet.prefix_len <= subnet.prefix_len).then(|| found.name.clone())
            }
            Self::Network(name) => Some(name.clone()),
        }
    }

    /// Returns whether the request resolves to a named network, or lies in the pool for named
    /// networks, where a future network could include the address.
    pub(crate) fn may_be_named(&self, networks: &Networks) -> bool {
        let is_in_pool = networks
            .pool()
            .map(IpNetwork::from)
            .is_some_and(|pool| match self {
                Self::Exact(address) => pool.contains(address.ip()),
                Self::Any(Some(subnet)) => {
                    pool.contains(subnet.ip()) && pool.prefix() <= subnet.prefix_len
                }
                Self::Any(None) | Self::Network(_) => false,
            });

        is_in_pool || self.network(networks).is_some()
    }
}

impl Record {
    /// Returns the network that an address was given for.
    pub(crate) fn network_of(&self, address: IpNetwork) -> Option<&NetworkName> {
        self.network_names.get(&address.ip())
    }

    /// Returns the addresses that fulfil a request for a certain address, subnet or network.
    pub(crate) fn fulfilling(&self, wanted: &WantedAddress) -> Vec<Assigned> {
        self.addresses
            .iter()
            .copied()
            .filter(|own| match wanted {
                WantedAddress::Exact(address) => own.cidr == *address,
                WantedAddress::Any(subnet) => {
                    ipv4(&[own.cidr]).any(|own| Some(own.network()) == *subnet)
                }
                WantedAddress::Network(name) => self.network_of(own.cidr) == Some(name),
            })
            .collect()
    }

    /// Returns whether an address is no longer on the active network that it was assigned for.
    pub(crate) fn is_outdated(&self, address: IpNetwork, networks: &Networks) -> bool {
        let Some(entry) = networks.at(address.ip()) else {
            return self.network_of(address).is_some();
        };
        entry.state != NetworkStanding::Active
            || self.network_of(address) != Some(&entry.network.name)
    }

    /// Records the networks that the addresses are on now.
    pub(crate) fn note_networks(&mut self, networks: &Networks) {
        self.network_names = self
            .addresses
            .iter()
            .filter_map(|own| Some((own.cidr.ip(), name_at(networks, own.cidr.ip())?.clone())))
            .collect();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use weave_types::network::{Network, NetworkEntry, NetworkReference};

    use super::*;

    fn table(name: &str, state: NetworkStanding) -> Networks {
        let entry = NetworkEntry {
            network: Network {
                name: name.parse().unwrap(),
                subnet: "10.40.0.0/22".parse().unwrap(),
                internal: false,
                gateway: None,
            },
            state,
            created: 0,
            users: Vec::new(),
            local: BTreeSet::from([NetworkReference::Addresses]),
        };
        Networks::new("10.40.0.0/13".parse().ok(), None, vec![entry])
    }

    #[test]
    fn names_subnets_and_addresses_can_lead_to_a_named_network() {
        let networks = table("shop", NetworkStanding::Active);
        let may_be_named = |text: &str| {
            text.parse::<WantedAddress>()
                .unwrap()
                .may_be_named(&networks)
        };

        for text in [
            "network:any",
            "net:10.40.1.0/24",
            "10.40.0.9/12",
            "10.44.0.9/22",
            "net:10.40.0.0/13",
        ] {
            assert!(may_be_named(text), "{text}");
        }

        for text in [
            "network:weave",
            "net:default",
            "net:10.32.0.0/12",
            "10.32.0.9/13",
            "192.168.0.1/24",
        ] {
            assert!(!may_be_named(text), "{text}");
        }
    }

    #[test]
    fn an_address_is_outdated_when_its_network_has_changed() {
        let address: IpNetwork = "10.40.0.9/22".parse().unwrap();
        let shop = table("shop", NetworkStanding::Active);
        let mut record = Record::default();
        record.assign(Assigned::given(address));

        assert!(!record.is_outdated(address, &Networks::default()));
        assert!(record.is_outdated(address, &shop));
        assert!(check_network(&shop, address.ip(), None).is_err());

        record.note_networks(&shop);
        let record = Record::from_saved("c", serde_json::to_value(record).unwrap()).unwrap();
        assert!(!record.is_outdated(address, &shop));
        assert_eq!(
            record.fulfilling(&"network:shop".parse().unwrap()),
            record.addresses
        );

        for changed in [
            Networks::default(),
            table("blog", NetworkStanding::Active),
            table("shop", NetworkStanding::Superseded),
            table("shop", NetworkStanding::Blocked),
        ] {
            assert!(record.is_outdated(address, &changed), "{changed:?}");
        }
    }
}
