//! Candidate addresses, at which a peer might be reachable (wire.md 5.1). This module picks the
//! addresses that this peer announces for itself, and collects the known addresses of other peers.
//!
//! Candidates come from the peer's own announcement, from the connections that other peers report,
//! and from the address book. They are filtered for plausibility and ordered for dialling.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_types::Now;
use weave_types::address::IpNetwork;
use weave_types::name::PeerName;
use weave_types::socket_address::{canonical, is_private};

use super::address_book::MAX_PEERS as MAX_REMEMBERED;
use super::core::Mesh;
use super::reconcile::mix;
use super::summary::{ConnectionSummary, PeerSummary};
use super::targets::{dialable_address, is_plausible};

/// Maximum number of addresses that a peer announces.
pub const MAX_ANNOUNCED: usize = 8;
/// Maximum number of announced addresses that are public addresses of a NAT router.
const MAX_TRANSLATED: usize = 2;
/// Maximum number of a peer's addresses that are taken from the connections of others.
const MAX_REPORTED: usize = 4;
/// Maximum number of candidates for one peer.
const MAX_CANDIDATES: usize = 16;
/// Ports below this one belong to well-known services.
const FIRST_USER_PORT: u16 = 1024;

/// Addresses at which peers are connected to others, by peer.
pub(super) type Reported = BTreeMap<PeerName, BTreeSet<SocketAddr>>;

/// Settings that decide which addresses this peer announces, and which it accepts from other peers.
#[derive(Debug, Clone, Default)]
pub struct AddressSettings {
    /// Addresses from `--advertise-address`.
    pub advertised: Vec<SocketAddr>,
    /// Address ranges used by containers. An address in these ranges is never treated as a peer's.
    pub container_ranges: Vec<IpNetwork>,
    /// Whether peers must authenticate with a password or a key. Only authenticated peers are
    /// trusted to announce a port that no other peer uses.
    pub is_authenticated: bool,
}

/// Addresses of this host.
#[derive(Debug, Clone, Default)]
pub struct OwnAddresses {
    /// Addresses of the interfaces on which this host listens.
    pub interfaces: Vec<IpAddr>,
    /// Addresses at which peers on the other side of a NAT router see this host.
    pub translated: BTreeSet<IpAddr>,
}

/// Returns the first `limit` different addresses.
pub fn distinct(addresses: impl IntoIterator<Item = SocketAddr>, limit: usize) -> Vec<SocketAddr> {
    let mut list = Vec::new();
    for address in addresses {
        if list.len() < limit && !list.contains(&address) {
            list.push(address);
        }
    }
    list
}

impl Mesh {
    /// Sets the rules for addresses. Must precede the first input.
    pub fn configure_addresses(&mut self, settings: AddressSettings) {
        self.address_settings = settings;
    }

    /// Returns the known addresses of a peer with its listening port: at most 16, the most
    /// promising first.
    #[must_use]
    pub fn addresses_of(&self, peer: PeerName) -> Vec<SocketAddr> {
        let ports = self.targets.ports(&self.links());
        let reported = self.reported_addresses_of(peer, &ports);
        let in_use = self
            .connections
            .with_peer(peer)
            .filter(|(_, c)| !c.is_over_udp)
            .map(|(_, c)| self.listen_address(c.remote_addr, c.outbound))
            .filter(|address| is_plausible(address.ip()));
        let others = self.candidates(peer, Some(&reported), &ports);
        distinct(in_use.into_iter().chain(others), MAX_CANDIDATES)
    }

    /// Returns the addresses at which this host or other peers have been connected to `peer`. These
    /// are harder for `peer` to forge than the addresses that it announces.
    #[must_use]
    pub fn observed_addresses_of(&self, peer: PeerName) -> Vec<SocketAddr> {
        let ports = self.targets.ports(&self.links());
        let mut all: Vec<_> = self
            .reported_addresses_of(peer, &ports)
            .into_iter()
            .collect();
        if let Some(known) = self.address_book.get(peer) {
            all.extend(known.dialled);
            all.extend(&known.addresses);
        }

        distinct(all, MAX_CANDIDATES)
    }

    /// Returns whether this host should connect to `peer`. Discovery must be on, the connection
    /// limit must not be reached, and in a partial mesh `peer` must be a chosen neighbour. The last
    /// two conditions don't apply to a remembered peer that is otherwise unreachable.
    #[must_use]
    pub fn wants_connection(&self, peer: PeerName) -> bool {
        let is_lost = self.peers.get(peer).is_none() && self.address_book.may_dial(peer);
        let is_chosen = !self.peers.is_partial() || self.neighbours.wants(peer);
        self.config.discovery
            && (is_lost || (is_chosen && self.targets.room(self.connections.len()) > 0))
    }

    /// Returns this host's public addresses that are not on any of its interfaces, as behind NAT.
    /// Addresses at which neighbours have dialled this host come first, then those from which they
    /// see it connect.
    #[must_use]
    pub fn public_addresses(&self) -> Vec<SocketAddr> {
        let dialled = self
            .connections
            .peers()
            .filter_map(|name| self.peers.get(name))
            .filter_map(|peer| peer.connection_with(self.config.name))
            .filter(|link| link.outbound)
            .filter_map(|link| link.remote_addr.parse().ok());

        let mut all: Vec<_> = dialled
            .map(canonical)
            .chain(self.translated_addresses())
            .collect();
        all.retain(|address| is_plausible(address.ip()) && !is_private(address.ip()));
        all.retain(|address| !self.own_addresses.interfaces.contains(&address.ip()));
        distinct(all, MAX_TRANSLATED)
    }

    fn translated_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let translated = self.own_addresses.translated.iter().take(MAX_TRANSLATED);
        translated.map(|ip| SocketAddr::new(*ip, self.config.port))
    }

    /// Announces the addresses of this host, if they have changed.
    pub(super) fn set_own_addresses(&mut self, now: Now, own: OwnAddresses) {
        // Keep the translated addresses when no peer reports any: they are needed most once the
        // peers that saw them are gone.
        if !own.translated.is_empty() || own.interfaces != self.own_addresses.interfaces {
            self.own_addresses = own;
        }

        let mut all = self.address_settings.advertised.clone();
        if self.config.discovery {
            let mut interfaces = self.own_addresses.interfaces.clone();
            interfaces.retain(|ip| self.may_be_peer(*ip));
            interfaces.truncate(MAX_ANNOUNCED.saturating_sub(all.len() + MAX_TRANSLATED));
            all.extend(
                interfaces
                    .iter()
                    .map(|ip| SocketAddr::new(*ip, self.config.port)),
            );
            all.extend(self.translated_addresses());
        }

        let addresses = distinct(all, MAX_ANNOUNCED);
        if self
            .own()
            .is_some_and(|record| record.addresses != addresses)
        {
            self.peers.change_own(|record| record.addresses = addresses);
            self.schedule_update(now, None);
        }
    }

    fn may_be_peer(&self, ip: IpAddr) -> bool {
        let ranges = &self.address_settings.container_ranges;
        is_plausible(ip) && !ranges.iter().any(|range| range.contains(ip))
    }

    fn reported_address(
        &self,
        link: &ConnectionSummary,
        ports: &BTreeSet<u16>,
    ) -> Option<SocketAddr> {
        let address = dialable_address(&link.remote_addr, link.outbound, self.config.port, ports)?;
        self.may_be_peer(address.ip()).then_some(address)
    }

    /// Returns the plausible addresses in a peer's own record.
    fn announced_addresses(&self, peer: &PeerSummary, ports: &BTreeSet<u16>) -> Vec<SocketAddr> {
        let is_authenticated = self.address_settings.is_authenticated;

        peer.addresses
            .iter()
            .copied()
            .map(canonical)
            .filter(|address| self.may_be_peer(address.ip()))
            .filter(|address| {
                ports.contains(&address.port())
                    || (is_authenticated && address.port() >= FIRST_USER_PORT)
            })
            .collect()
    }

    /// Returns the addresses of `peer` in the order in which to dial them. Addresses that
    /// connections already use come before addresses that the peer only announces, so that new
    /// connections stay on the network that the user has chosen.
    pub(super) fn candidates(
        &self,
        peer: PeerName,
        reported: Option<&BTreeSet<SocketAddr>>,
        ports: &BTreeSet<u16>,
    ) -> Vec<SocketAddr> {
        let mut all: Vec<_> = reported
            .into_iter()
            .flatten()
            .take(MAX_REPORTED)
            .copied()
            .collect();
        if let Some(record) = self.peers.get(peer) {
            all.extend(self.announced_addresses(record, ports));
        }

        let mut proven = None;
        if let Some(known) = self.address_book.get(peer) {
            proven = known
                .dialled
                .filter(|address| all.is_empty() || all.contains(address));
            all.extend(&known.addresses);
            all.extend(&known.announced);
        }

        all.sort_by_key(|address| !self.targets.is_direct(*address));

        // Skip this host's own addresses, which a peer can have too if its site uses the same
        // private subnet.
        let all = proven.into_iter().chain(all).filter(|address| {
            address.port() != self.config.port
                || !self.own_addresses.interfaces.contains(&address.ip())
        });
        distinct(all, MAX_CANDIDATES)
    }

    /// Returns the addresses at which other peers are connected to a peer.
    fn reported_addresses_of(&self, peer: PeerName, ports: &BTreeSet<u16>) -> BTreeSet<SocketAddr> {
        let reporters: Vec<&PeerSummary> = match self.peers.get(peer) {
            // In a partial mesh, the peer's record lists its neighbours, so check only their
            // records.
            Some(record) if self.peers.is_partial() => record
                .connections
                .iter()
                .filter_map(|link| self.peers.get(link.name))
                .collect(),
            _ => self.peers.iter().collect(),
        };

        reporters
            .into_iter()
            .filter_map(|other| self.reported_address(other.connection_with(peer)?, ports))
            .collect()
    }

    /// Returns the peers to which this host should connect but has no TCP connection, each with the
    /// addresses at which other peers are connected to it.
    pub(super) fn reported_addresses(&self, ports: &BTreeSet<u16>) -> Reported {
        if self.peers.is_partial() {
            let wanted = self
                .neighbours
                .wanted()
                .filter(|peer| self.peers.get(*peer).is_some() && !self.has_tcp_connection(*peer));
            return wanted
                .map(|peer| (peer, self.reported_addresses_of(peer, ports)))
                .collect();
        }

        let mut reported = Reported::new();
        let over_tcp = self.connections.iter().filter(|(_, c)| !c.is_over_udp);
        if over_tcp.count() + 1 >= self.peers.len() {
            return reported;
        }

        for link in self.peers.iter().flat_map(|peer| &peer.connections) {
            let is_indirect = link.name != self.config.name && !self.has_tcp_connection(link.name);
            if is_indirect && self.peers.get(link.name).is_some() {
                let address = self.reported_address(link, ports);
                reported.entry(link.name).or_default().extend(address);
            }
        }

        reported
    }

    /// Copies the addresses in the topology to the address book.
    pub(super) fn remember_addresses(
        &mut self,
        reported: &Reported,
        ports: &BTreeSet<u16>,
        unix_now: i64,
    ) {
        let is_partial = self.peers.is_partial();
        // Skip placeholder records (UID 0), which have no nickname yet.
        let mut peers: Vec<_> = self.peers.iter().filter(|peer| peer.uid != 0).collect();
        if is_partial {
            // Each host remembers a different pseudo-random subset, so that a single failure is
            // unlikely to take out all peers that it knows.
            let own = self.config.name.as_u64();
            peers.sort_by_cached_key(|peer| {
                let is_remembered = self.address_book.get(peer.name).is_some();
                (!is_remembered, mix(mix(own) ^ peer.name.as_u64()))
            });
            peers.truncate(MAX_REMEMBERED);
        }

        for peer in peers {
            let is_indirect = peer.name != self.config.name && !self.has_tcp_connection(peer.name);
            let own_list =
                (is_partial && is_indirect).then(|| self.reported_addresses_of(peer.name, ports));
            if let Some(addresses) = own_list.as_ref().or(reported.get(&peer.name)) {
                self.address_book
                    .record_reported(peer.name, &peer.nickname, addresses, unix_now);
            }
            let announced = self.announced_addresses(peer, ports);
            self.address_book.record_announced(peer.name, announced);
        }
    }

    /// Updates the remembered peers from the topology, and removes those that have expired.
    pub(super) fn update_address_book(&mut self, unix_now: i64) {
        let checksum = Some(self.peers.checksum());
        if self.dialling.remembered_topology != checksum {
            self.dialling.remembered_topology = checksum;
            let ports = self.targets.ports(&self.links());
            let reported = self.reported_addresses(&ports);
            self.remember_addresses(&reported, &ports, unix_now);
        }

        let names: Vec<_> = self.address_book.names().collect();
        for name in names {
            if self.peers.get(name).is_some() {
                self.address_book.mark_seen(name, unix_now);
            }
        }
        self.address_book.expire(unix_now);
    }
}
