//! Candidate gathering for NAT traversal: this host's own addresses, and its reflexive addresses
//! (wire.md 14.4).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weave_types::socket_address::{is_link_local, is_private};

use crate::message::{Nat, PunchCandidates};

/// Maximum number of addresses that a host announces.
pub(crate) const MAX_CANDIDATES: usize = 8;
/// Possible TTLs for hole-punching packets, which only need to open this host's own NAT routers.
/// They pass one, two and three routers respectively.
pub(crate) const LOW_TTLS: [u8; 3] = [2, 3, 4];
/// Maximum number of candidates that are addresses of NAT routers.
const MAX_TRANSLATED: usize = 2;

/// This host's address as one neighbour sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReflexiveAddress {
    /// Address of this host in the connection.
    pub(crate) local: IpAddr,
    /// Source address of this host's UDP packets as the neighbour receives them; `None` while none
    /// arrive.
    pub(crate) mapped: Option<SocketAddr>,
    /// Number of routers on the way to the neighbour, if it is small enough to be measured.
    pub(crate) routers: Option<u8>,
    /// Whether replies that show the address or the routers are still expected.
    pub(crate) is_pending: bool,
}

/// Collects the addresses at which this host may be reachable.
#[derive(Default)]
pub(crate) struct CandidateGatherer {
    /// UDP port of sleeve.
    pub(crate) port: u16,
    /// See [`Nat::Hidden`].
    pub(crate) is_hidden: bool,
    /// Addresses of this host on interfaces that lead to other hosts.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) reflexive_addresses: Vec<ReflexiveAddress>,
}

impl CandidateGatherer {
    /// Returns the addresses at which neighbours see this host through NAT.
    pub(crate) fn translated(&self) -> impl Iterator<Item = SocketAddr> {
        self.reflexive_addresses.iter().filter_map(|reflexive| {
            reflexive.mapped.filter(|mapped| {
                mapped.ip() != reflexive.local && !self.addresses.contains(&mapped.ip())
            })
        })
    }

    fn own(&self) -> impl Iterator<Item = IpAddr> {
        let in_use = self
            .reflexive_addresses
            .iter()
            .map(|reflexive| reflexive.local);
        in_use.chain(self.addresses.iter().copied())
    }

    pub(crate) fn nat(&self) -> Nat {
        if self.is_hidden {
            Nat::Hidden
        } else if self.translated().any(|mapped| mapped.port() != self.port) {
            Nat::PortChanging
        } else if self.translated().next().is_some() {
            Nat::PortPreserving
        } else if self
            .reflexive_addresses
            .iter()
            .any(|reflexive| reflexive.mapped.is_some())
        {
            Nat::None
        } else {
            Nat::NoUdp
        }
    }

    /// Returns whether the candidates or [`Self::low_ttl`] are likely to change soon.
    pub(crate) fn is_gathering(&self) -> bool {
        let all = &self.reflexive_addresses;
        all.iter().any(|reflexive| reflexive.is_pending)
            && all.iter().all(|reflexive| reflexive.routers.is_none())
    }

    /// Returns the candidate addresses and NAT type that this host announces to a peer.
    pub(crate) fn candidates(&self) -> PunchCandidates {
        let own = self.own().map(|ip| SocketAddr::new(ip, self.port));
        let mut addresses = first_reachable(own, MAX_CANDIDATES - MAX_TRANSLATED);
        addresses.sort_by_key(|address| !is_private(address.ip()));

        // Also offer each public address with the original port. A router may have changed the port
        // only because another host was using it, and may preserve it for the next destination.
        let guesses = self
            .translated()
            .map(|mapped| SocketAddr::new(mapped.ip(), self.port));
        addresses.extend(first_reachable(
            self.translated().chain(guesses),
            MAX_TRANSLATED,
        ));

        addresses.retain(|_| !self.is_hidden);
        PunchCandidates {
            addresses,
            nat: self.nat(),
        }
    }

    /// Returns whether this host sends probes to an address that a peer has named.
    pub(crate) fn may_probe(&self, address: &SocketAddr) -> bool {
        !self.is_hidden && is_reachable(address) && self.own().all(|own| own != address.ip())
    }

    /// Returns the TTL of a packet that passes this host's routers, but not the last one before a
    /// neighbour beyond them.
    pub(crate) fn low_ttl(&self) -> u8 {
        let [lowest, .., highest] = LOW_TTLS;
        let routers = self
            .reflexive_addresses
            .iter()
            .filter_map(|reflexive| reflexive.routers)
            .min();
        routers.unwrap_or(highest).max(lowest)
    }
}

/// Returns the first `limit` different addresses that another host could reach.
fn first_reachable(addresses: impl Iterator<Item = SocketAddr>, limit: usize) -> Vec<SocketAddr> {
    weave_mesh::candidates::distinct(addresses.filter(is_reachable), limit)
}

/// Returns whether an address could be the unicast address of another host.
fn is_reachable(address: &SocketAddr) -> bool {
    let ip = address.ip();
    let is_special =
        ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST;
    !is_special && !is_link_local(ip) && ip == ip.to_canonical() && address.port() != 0
}
