//! Contents of the maps that keep named networks apart (`weave-ebpf/src/networks.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use weave_common::networks::{DEFAULT, GATEWAY, INTERNAL, NOBODY, NetworkId};
use weave_common::{Config, Ipv6, host_ip, ip_addr};
use weave_types::address::{Address, Cidr};
use weave_types::network::{Network, NetworkEntry, NetworkReference, NetworkStanding, Networks};

use super::attach::{Hook, link_pin};
use super::loader::links_dir;
use super::maps::FastPathMaps;

/// Length of the prefix that all IPv4-mapped addresses have, in bits.
const MAPPED_BITS: u32 = 96;

/// The network that each prefix belongs to. A prefix is given as an address and a length in bits.
pub type Subnets = BTreeMap<(Ipv6, u32), NetworkId>;

/// Returns the ID by which the BPF programs know a network.
#[must_use]
pub fn id(entry: &NetworkEntry) -> NetworkId {
    let first = entry.network.subnet.addr;
    if entry.state == NetworkStanding::Blocked {
        NOBODY
    } else if entry.network.internal {
        first | INTERNAL
    } else {
        first
    }
}

/// Returns the MAC address of a network's gateway.
#[must_use]
pub fn gateway_mac(entry: &NetworkEntry) -> [u8; 6] {
    weave_common::networks::gateway_mac(entry.network.subnet.addr)
}

/// Returns the prefixes of the named networks, and those of the allocation range `range` for the
/// default network. Without named networks the result is empty.
#[must_use]
pub fn subnets(networks: &Networks, range: Option<Cidr>) -> Subnets {
    let mut all: Vec<_> = networks
        .in_force()
        .map(|entry| (entry.network.subnet, id(entry)))
        .collect();
    for entry in networks
        .in_force()
        .filter(|entry| entry.state != NetworkStanding::Blocked)
    {
        if let Some(gateway) = entry.network.gateway_address() {
            let address = Cidr {
                prefix_len: 32,
                ..gateway
            };
            all.push((address, id(entry) | GATEWAY));
        }
    }

    if !all.is_empty() {
        all.extend(range.map(|range| (range.network(), DEFAULT)));
    }

    let mut subnets = Subnets::new();
    for (subnet, network) in all {
        let bits = MAPPED_BITS + u32::from(subnet.prefix_len);
        subnets.insert((host_ip(subnet.ip()), bits), network);
        if let Some(implied) = networks.ipv6().and_then(|ipv6| ipv6.implied(subnet)) {
            subnets.insert((host_ip(implied.ip().into()), bits), network);
        }
    }

    subnets
}

/// Returns the networks for which a port with these addresses needs a
/// [`weave_common::networks::NetworkMemberKey`]. The entry for `DEFAULT` is inverted: it means that
/// the port is not on the default network.
#[must_use]
pub fn memberships(networks: &Networks, addresses: &[IpAddr]) -> BTreeSet<NetworkId> {
    let mut listed: BTreeSet<_> = addresses
        .iter()
        .map(|ip| networks.at(*ip).map_or(DEFAULT, id))
        .collect();

    let is_on_default = listed.remove(&DEFAULT) || addresses.is_empty();
    if !is_on_default {
        listed.insert(DEFAULT);
    }

    listed.remove(&NOBODY);
    listed
}

fn is_gateway(value: NetworkId) -> bool {
    value != NOBODY && value & GATEWAY != 0
}

fn gateway_of(subnets: &Subnets, network: NetworkId) -> Option<Address> {
    subnets
        .iter()
        .filter(|(_, value)| is_gateway(**value) && **value == network | GATEWAY)
        .map(|((address, _), _)| ip_addr(*address))
        .find_map(|address| match address {
            IpAddr::V4(address) => Some(address.into()),
            IpAddr::V6(_) => None,
        })
}

/// Reconstructs the named networks from the result of [`subnets`]. The map stores no names, so each
/// network is named after its first address.
pub fn entries(subnets: &Subnets) -> impl Iterator<Item = NetworkEntry> {
    let named = subnets
        .iter()
        .filter(|(_, id)| **id != DEFAULT && !is_gateway(**id));
    named.filter_map(|((first, bits), id)| {
        let IpAddr::V4(first) = ip_addr(*first) else {
            return None;
        };

        let network = Network {
            name: first.to_string().parse().ok()?,
            subnet: Cidr {
                addr: first.into(),
                prefix_len: bits.checked_sub(MAPPED_BITS)?.try_into().ok()?,
            },
            internal: id & INTERNAL != 0,
            gateway: gateway_of(subnets, *id),
        };

        Some(NetworkEntry {
            network,
            state: if *id == NOBODY {
                NetworkStanding::Blocked
            } else {
                NetworkStanding::Active
            },
            created: 0,
            users: Vec::new(),
            local: [NetworkReference::Addresses].into(),
        })
    })
}

/// Returns whether an earlier daemon may have left named networks in the pinned maps. A map that
/// cannot be read counts, so that nobody removes the programs that isolate the networks.
#[must_use]
pub fn are_pinned(bpf_dir: &Path) -> bool {
    FastPathMaps::has_pinned_networks(bpf_dir).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the pinned named networks; assuming that there are some");
        true
    })
}

/// Stops the previous daemon's programs from forwarding. The programs on `ports` (interface
/// indices) stay attached, so that networks remain isolated from each other.
///
/// # Errors
/// If a map cannot be written, or a link cannot be removed.
pub fn end_forwarding(bpf_dir: &Path, ports: &[u32]) -> anyhow::Result<()> {
    let mut maps = FastPathMaps::open(bpf_dir)?;
    let config = Config {
        bridge_ifindex: maps.config()?.bridge_ifindex,
        ..Config::default()
    };
    maps.set_config(config)?;

    maps.sync_listeners(&BTreeMap::new())?;
    maps.remove_macs(|_, _| true)?;
    let source_ports: Vec<_> = maps.sources().keys().copied().collect();
    for port in source_ports {
        maps.set_source(port, None)?;
    }

    let kept: BTreeSet<_> = ports
        .iter()
        .map(|port| link_pin(bpf_dir, Hook::Port, *port))
        .collect();
    for pin in fs::read_dir(links_dir(bpf_dir))? {
        let path = pin?.path();
        if !kept.contains(&path) {
            fs::remove_file(path)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_map_that_cannot_be_read_may_have_networks() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!are_pinned(dir.path()));

        fs::create_dir_all(crate::fastdp::loader::maps_dir(dir.path()).join("SUBNETS")).unwrap();
        assert!(are_pinned(dir.path()));
    }
}
