//! Queries about the state of the mesh: peers, routes, short IDs, connections.
//!
//! These methods of `Mesh` are how the rest of the daemon reads the topology and the routing
//! tables. `ConnectionStatus` describes a connection or a dial target for `weave status
//! connections`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_types::Now;
use weave_types::connection::{ConnectionError, ConnectionState};
use weave_types::name::{PeerName, ShortId};

use super::ConnId;
use super::address_book::KnownPeer;
use super::channel::ReachablePeers;
use super::core::{Mesh, MeshCounters};
use super::routes::{BroadcastTree, Edges};
use super::summary::PeerSummary;
use super::targets::TargetState;

/// Time after which all peers know a peer that was added to the topology: one update, and one
/// recalculation of routes at each peer on the way.
const CONVERGENCE_TIME: Duration = Duration::from_millis(300);

/// Time of the next attempt after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextRetry {
    /// After this delay.
    In(Duration),
    /// Only after the target was added again as a direct peer.
    Never,
}

/// Line of `status connections`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionStatus {
    /// Address of the remote end or of the target.
    pub address: SocketAddr,
    /// True if this peer dialled or will dial.
    pub outbound: bool,
    pub state: ConnectionState,
    /// Reason why the latest attempt or connection ended. Set in the states `failed` and
    /// `retrying`.
    pub error: Option<ConnectionError>,
    /// Time of the next attempt. Set in the state `failed`.
    pub retry: Option<NextRetry>,
    /// Name and nickname of the remote. Set in the states `established` and `pending`.
    pub remote: Option<(PeerName, String)>,
    /// Local number of the connection. Set in the states `established` and `pending`.
    pub conn: Option<ConnId>,
    /// True if the connection runs in UDP (wire.md 14.8).
    pub is_over_udp: bool,
}

impl Mesh {
    /// Returns the topology record of this peer.
    #[must_use]
    pub fn own(&self) -> Option<&PeerSummary> {
        self.peers.get(self.config.name)
    }

    /// All known peers with their connections, including this one, ordered by name.
    pub fn peers(&self) -> impl Iterator<Item = &PeerSummary> {
        self.peers.iter()
    }

    /// Number of known peers, including this one.
    #[must_use]
    pub fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// Returns the record of a peer.
    #[must_use]
    pub fn peer(&self, name: PeerName) -> Option<&PeerSummary> {
        self.peers.get(name)
    }

    /// Formats a peer for the log, as `name(nickname)`.
    #[must_use]
    pub fn full_name(&self, name: PeerName) -> String {
        self.peers.full_name(name)
    }

    /// Next hop of data frames towards a peer; `None` without a route, and for the local peer.
    #[must_use]
    pub fn unicast_next_hop(&self, to: PeerName) -> Option<PeerName> {
        self.routes.next_hop(to, Edges::Established)
    }

    /// Unicast table for data frames: destination and next hop (`None` for the local peer).
    pub fn unicast_routes(&self) -> impl Iterator<Item = (PeerName, Option<PeerName>)> {
        self.routes.unicast()
    }

    /// Neighbours to which this peer forwards the data frames that `origin` broadcasts.
    pub fn broadcast_hops(&mut self, origin: PeerName) -> Vec<PeerName> {
        self.routes.data_tree(origin).unwrap_or_default().to
    }

    /// Broadcast trees for data frames, by originator.
    pub fn broadcast_routes(&mut self) -> BTreeMap<PeerName, BroadcastTree> {
        self.routes.broadcasts()
    }

    /// Returns each reachable peer with the neighbour through which floods from this peer reach it.
    /// Whatever the origin, a neighbour passes a flood only to peers that are listed with it.
    pub fn flood_branches(&self) -> impl Iterator<Item = (PeerName, PeerName)> {
        self.routes.flood_branches()
    }

    /// Peers that are reachable now.
    #[must_use]
    pub fn membership(&self, now: Now) -> ReachablePeers {
        ReachablePeers {
            peers: self.peers.iter().map(|peer| peer.name).collect(),
            neighbours: self.connections.peers().collect(),
            connecting: self.targets.has_pending_first_attempt(),
            missing: self.targets.has_unreached_direct_peer(),
            absent: !self.absent_addresses().is_empty(),
            growing: !self.timers.changed_peers.is_empty()
                || self
                    .lifecycle
                    .grew_at
                    .is_some_and(|at| now.saturating_sub(at) < CONVERGENCE_TIME),
        }
    }

    /// Returns whether a peer is a neighbour that runs Weave Net.
    #[must_use]
    pub fn is_weave_net(&self, peer: PeerName) -> bool {
        self.connection_to(peer)
            .and_then(|conn| self.neighbour(conn))
            .is_some_and(|neighbour| neighbour.is_weave_net)
    }

    /// Returns whether a peer has left the cluster for good, or was removed from it.
    #[must_use]
    pub fn has_left(&self, peer: PeerName) -> bool {
        self.address_book.has_left(peer)
    }

    /// Returns what is remembered of a peer.
    #[must_use]
    pub fn remembered(&self, peer: PeerName) -> Option<&KnownPeer> {
        self.address_book.get(peer)
    }

    /// Returns the remembered peer that most recently listened at an address.
    #[must_use]
    pub fn remembered_at(&self, address: SocketAddr) -> Option<PeerName> {
        self.address_book.last_at(address)
    }

    /// Returns the owner of a short ID.
    #[must_use]
    pub fn short_id_owner(&self, id: ShortId) -> Option<PeerName> {
        self.peers.short_ids().owner(id)
    }

    /// Returns a peer's short ID, but only if the peer owns it. If another peer owns the same ID,
    /// frames sent to it would reach that peer instead.
    #[must_use]
    pub fn short_id_of(&self, peer: PeerName) -> Option<ShortId> {
        let id = self.peers.get(peer)?.short_id?;
        (self.short_id_owner(id) == Some(peer)).then_some(id)
    }

    /// Returns the connection to a neighbour.
    #[must_use]
    pub fn connection_to(&self, peer: PeerName) -> Option<ConnId> {
        self.connections.id_of(peer)
    }

    /// Direct peers as given by the user.
    pub fn targets(&self) -> impl Iterator<Item = &str> {
        self.targets.direct()
    }

    /// Addresses of the direct peers, as far as their names are resolved.
    pub fn target_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.targets.direct_addresses()
    }

    /// Direct peers whose names are not resolved, with the error of the latest lookup.
    pub fn unresolved(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.targets
            .unresolved
            .iter()
            .map(|lookup| (lookup.text.as_str(), lookup.error.as_deref()))
    }

    /// Names, as given by the user, of the direct peers at this address.
    pub fn direct_at(&self, addr: SocketAddr) -> impl Iterator<Item = &str> {
        self.targets.direct_at(addr)
    }

    /// Addresses of known peers: direct peers, peers that were connected, established neighbours
    /// and, with `include_indirect`, peers known only from others.
    pub fn peer_addresses(&self, include_indirect: bool) -> impl Iterator<Item = IpAddr> {
        let neighbours = self.connections.values().filter(|c| c.established);
        let others = include_indirect
            .then(|| self.peers.iter())
            .into_iter()
            .flatten();
        let direct = self.target_addresses().map(|address| address.ip());

        direct
            .chain(self.address_book.peer_addresses(include_indirect))
            .chain(neighbours.map(|c| c.remote_addr.ip()))
            .chain(others.filter_map(move |peer| self.address_seen_by_neighbour(peer)))
    }

    /// Returns a peer's address as its first TCP neighbour reports it. One neighbour is enough to
    /// learn the address.
    fn address_seen_by_neighbour(&self, peer: &PeerSummary) -> Option<IpAddr> {
        let over_tcp = peer
            .connections
            .iter()
            .find(|link| link.remote_addr != crate::udp::TOPOLOGY_ADDRESS)?;
        let neighbour = self.peers.get(over_tcp.name)?;
        let link = neighbour.connection_with(peer.name)?;
        Some(link.remote_addr.parse::<SocketAddr>().ok()?.ip())
    }

    /// Number of connections that ended, except those to this peer itself.
    #[must_use]
    pub fn termination_count(&self) -> u64 {
        self.statistics.terminations
    }

    /// Counters of refused and dropped items.
    #[must_use]
    pub fn counters(&self) -> MeshCounters {
        self.statistics.counters
    }

    /// Lists the connections, then the pending and failed attempts.
    #[must_use]
    pub fn connections_status(&self, now: Now) -> Vec<ConnectionStatus> {
        let connections = self.connections.iter().map(|(conn, c)| ConnectionStatus {
            address: c.remote_addr,
            outbound: c.outbound,
            state: if c.established {
                ConnectionState::Established
            } else {
                ConnectionState::Pending
            },
            error: None,
            retry: None,
            remote: Some((c.remote, self.peers.nickname(c.remote).to_owned())),
            conn: Some(conn),
            is_over_udp: c.is_over_udp,
        });

        // Remembered and announced addresses are guesses, and listed only while this host has no
        // connection at all.
        let targets = self.targets.iter().filter(|(address, _)| {
            self.connections.is_empty() || !self.is_guessed_address(*address)
        });
        let targets = targets.filter_map(|(address, target)| {
            let state = match (target.state, &target.error) {
                (TargetState::Waiting, Some(_)) => ConnectionState::Failed,
                (TargetState::Attempting, Some(_)) => ConnectionState::Retrying,
                (TargetState::Attempting | TargetState::Waiting, None) => {
                    ConnectionState::Connecting
                }
                (TargetState::Connected | TargetState::Suspended, _) => return None,
            };

            let next = target
                .try_at
                .map_or(NextRetry::Never, |at| NextRetry::In(at.saturating_sub(now)));
            Some(ConnectionStatus {
                address,
                outbound: true,
                state,
                error: target.error.clone(),
                retry: (state == ConnectionState::Failed).then_some(next),
                remote: None,
                conn: None,
                is_over_udp: false,
            })
        });

        let strangers = self.strangers.status(now);
        connections.chain(targets).chain(strangers).collect()
    }

    /// Returns whether a dial target is neither a direct peer nor an address at which other peers
    /// are connected.
    fn is_guessed_address(&self, address: SocketAddr) -> bool {
        !self.targets.is_direct(address) && !self.dialling.reported.contains(&address)
    }
}
