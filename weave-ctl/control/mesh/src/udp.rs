//! Decides when to open and close mesh connections over UDP, which link peers behind different NATs
//! (wire.md 14.8). A *coordinator* is a third host, connected to both peers, through which they can
//! arrange hole punching.
//!
//! # States
//! A peer in the topology is dialled at its *direct address*, where it answers probes. The address
//! of a working connection is *saved*, and is tried while the peer is not in the topology.
//!
//! # Invariants
//! - At most one dial to an address is in progress.
//! - No datagram reaches a saved address while one of its coordinators is in the topology.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_types::Now;
use weave_types::connection::ConnectionError;
use weave_types::name::PeerName;

use super::ConnId;
use super::core::{Mesh, MeshCall, MeshOutput};
use super::peers::MAX_PEERS;

/// Address under which a connection over UDP appears in the topology. It is not a valid socket
/// address, so no peer dials it.
pub const TOPOLOGY_ADDRESS: &str = "udp";
/// How long the peer with the lower name waits for a TCP connection before it dials over UDP.
const DIAL_DELAY: Duration = Duration::from_secs(2);
/// Longer [`DIAL_DELAY`] for the peer with the higher name, which dials only if the other peer has
/// not.
const SECOND_DIAL_DELAY: Duration = Duration::from_secs(6);
/// Longest delay between dials. A connection that lasts this long resets the back-off.
const MAX_DIAL_DELAY: Duration = Duration::from_secs(60);
/// A new connection is closed if its peer has not answered a UDP probe within this time.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a coordinator to connect before a saved address is tried.
const SEARCH_DELAY: Duration = Duration::from_millis(500);
/// Interval between attempts at a saved address, during [`FAST_SEARCH`].
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
const FAST_SEARCH: Duration = Duration::from_secs(60);
/// Interval between later attempts, in seconds. They follow the wall clock, so that both ends keep
/// in step.
const STEP: i64 = 5;
/// Interval, in seconds, at which this host refreshes its NAT mapping while a coordinator is
/// reachable.
const OPEN_STEP: i64 = 20;
/// Time for which one end dials and the other only opens its NAT, in seconds. Then they swap.
const TURN: i64 = 50;
/// Part of its turn during which the dialling end may stay silent, in seconds. A datagram that
/// arrives too early can occupy this host's port in a Linux router, and that entry expires only
/// after 30 s of silence.
const SILENCE: i64 = 40;
/// For this long, a host that has restarted since the last connection stays silent in every turn.
/// After that its port on the router is free, and its own datagrams keep the mapping alive.
const SILENT_AFTER_START: Duration = Duration::from_secs(300);
/// A host that has not restarted keeps its port on the router unless the router restarts. It
/// therefore stays silent only once in this many seconds.
const RARE_SILENCE: i64 = 3600;
/// Maximum number of saved addresses.
const MAX_SAVED: usize = 256;
/// Maximum number of coordinators of one saved address.
const MAX_COORDINATORS: usize = 8;
/// Resolution of the age of a saved address, in seconds. Coarse, because each change is written to
/// disk.
const DAY: i64 = 24 * 3600;
/// Age at which a saved address is forgotten, in days.
const RETENTION: i64 = 14;

/// Address at which a peer has had a connection over UDP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedAddress {
    peer: PeerName,
    address: SocketAddr,
    /// Hosts with which the peer last had TCP connections, and through which it will return.
    coordinators: Vec<PeerName>,
    /// Last day with a connection, since the Unix epoch.
    day: i64,
    /// Whether this process has had the connection.
    #[serde(skip)]
    is_from_this_run: bool,
}

/// Address at which a peer answers probes.
struct DirectUdpAddress {
    address: SocketAddr,
    /// Number of dials since the last long-lived connection. It determines the back-off.
    dials: u32,
    dial_at: Option<Now>,
}

/// Attempts at the saved address of an absent peer.
struct SavedAddressSearch {
    since: Now,
    due: Now,
}

/// State of all peers that have, or may get, a connection over UDP.
#[derive(Default)]
pub(super) struct UdpPeers {
    direct: BTreeMap<PeerName, DirectUdpAddress>,
    saved: BTreeMap<PeerName, SavedAddress>,
    has_unsaved: bool,
    searches: BTreeMap<PeerName, SavedAddressSearch>,
    dialling: BTreeSet<SocketAddr>,
    /// Connections whose remote UID has appeared in the topology. After that, a different UID in
    /// the topology means that the peer has restarted. Before, it is just the record of an earlier
    /// process.
    published: BTreeSet<ConnId>,
    /// Time at which [`Mesh::poll_udp`] is due.
    pub(super) deadline: Option<Now>,
}

impl UdpPeers {
    pub(super) fn is_saved(&self, peer: PeerName) -> bool {
        self.saved.contains_key(&peer)
    }

    pub(super) fn dial_ended(&mut self, target: SocketAddr) {
        self.dialling.remove(&target);
    }

    fn wake_at(&mut self, at: Now) {
        self.deadline = Some(self.deadline.map_or(at, |earlier| earlier.min(at)));
    }
}

impl Mesh {
    /// Restores the addresses that an earlier run has saved.
    pub fn restore_udp_addresses(&mut self, addresses: Vec<SavedAddress>) {
        for saved in addresses.into_iter().take(MAX_SAVED) {
            self.udp.saved.insert(saved.peer, saved);
            self.udp.wake_at(Now::ZERO);
        }
    }

    /// Returns all addresses to save for the next run, or `None` if nothing has changed since the
    /// last call.
    pub fn take_udp_addresses(&mut self) -> Option<Vec<SavedAddress>> {
        let has_unsaved = std::mem::take(&mut self.udp.has_unsaved);
        has_unsaved.then(|| self.udp.saved.values().cloned().collect())
    }

    /// Returns whether a connection runs in UDP.
    #[must_use]
    pub fn is_over_udp(&self, conn: ConnId) -> bool {
        self.connections.get(conn).is_some_and(|c| c.is_over_udp)
    }

    /// Returns whether this host has a TCP connection to `peer`. A peer that is connected only over
    /// UDP is still dialled over TCP.
    pub(super) fn has_tcp_connection(&self, peer: PeerName) -> bool {
        self.connections
            .with_peer(peer)
            .is_some_and(|(_, c)| !c.is_over_udp)
    }

    pub(super) fn on_direct_address(
        &mut self,
        call: &mut MeshCall<'_>,
        peer: PeerName,
        address: Option<SocketAddr>,
    ) {
        let earlier = self.udp.direct.get(&peer).map(|direct| direct.address);
        if earlier == address {
            return;
        }

        self.udp.direct.remove(&peer);
        if let Some(address) = address
            && self.udp.direct.len() < MAX_PEERS
        {
            let direct = DirectUdpAddress {
                address,
                dials: 0,
                dial_at: None,
            };
            self.udp.direct.insert(peer, direct);
        }

        // Keep the saved address up to date. If no relay exists, the peer leaves the topology when
        // its connection closes, and the saved address is then the only one to dial.
        if let Some((saved, address)) = self.udp.saved.get_mut(&peer).zip(address) {
            self.udp.has_unsaved |= saved.address != address;
            saved.address = address;
        }

        if let Some((conn, connection)) = self.connections.with_peer(peer)
            && connection.is_over_udp
            && earlier.is_some()
            && address != Some(connection.remote_addr)
        {
            self.close(
                call,
                conn,
                ConnectionError::other("the direct UDP path has ended"),
            );
        }

        self.udp.wake_at(call.now);
    }

    /// Acts on expired timers and on changes of the topology.
    pub(super) fn poll_udp(&mut self, call: &mut MeshCall<'_>) {
        self.udp
            .published
            .retain(|conn| self.connections.contains(*conn));

        let over_udp: Vec<_> = self
            .connections
            .iter()
            .filter(|(_, c)| c.is_over_udp)
            .map(|(conn, _)| conn)
            .collect();
        for conn in over_udp {
            self.check_udp_connection(call, conn);
        }

        let direct: Vec<_> = self.udp.direct.keys().copied().collect();
        for peer in direct {
            self.try_direct_address(call.now, peer);
        }

        let saved: Vec<_> = self.udp.saved.keys().copied().collect();
        for peer in saved {
            self.try_saved_address(call, peer);
        }
    }

    fn check_udp_connection(&mut self, call: &mut MeshCall<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };

        let peer = connection.remote;
        let added_at = connection.added_at;
        if self
            .peers
            .get(peer)
            .is_some_and(|record| record.uid == connection.remote_uid)
        {
            self.udp.published.insert(conn);
        } else if self.udp.published.contains(&conn) {
            // Unlike with TCP, the remote kernel does not reset the connection of a killed process,
            // so it is closed here.
            return self.close(call, conn, ConnectionError::other("the peer has restarted"));
        }

        if let Some(direct) = self.udp.direct.get_mut(&peer) {
            if added_at + MAX_DIAL_DELAY <= call.now {
                direct.dials = 0;
            }
            let address = direct.address;
            self.save_udp_address(call.unix_now, peer, address);
            self.udp.wake_at(call.now + MAX_DIAL_DELAY);
        } else if call.now < added_at + VALIDATION_TIMEOUT {
            self.udp.wake_at(added_at + VALIDATION_TIMEOUT);
        } else {
            self.close(
                call,
                conn,
                ConnectionError::other("the peer answers no probe in UDP"),
            );
        }
    }

    fn save_udp_address(&mut self, unix_now: i64, peer: PeerName, address: SocketAddr) {
        let mut coordinators: Vec<_> = self
            .peers
            .get(peer)
            .into_iter()
            .flat_map(|record| &record.connections)
            .filter(|link| link.remote_addr != TOPOLOGY_ADDRESS && link.name != self.config.name)
            .map(|link| link.name)
            .take(MAX_COORDINATORS)
            .collect();

        let earlier = self.udp.saved.get(&peer);
        match earlier {
            Some(earlier)
                if coordinators
                    .iter()
                    .all(|name| earlier.coordinators.contains(name)) =>
            {
                coordinators.clone_from(&earlier.coordinators);
            }
            None if self.udp.saved.len() >= MAX_SAVED => return,
            _ => {}
        }

        let saved = SavedAddress {
            peer,
            address,
            coordinators,
            day: unix_now / DAY,
            is_from_this_run: true,
        };
        self.udp.has_unsaved |= earlier != Some(&saved);
        self.udp.saved.insert(peer, saved);
    }

    fn try_direct_address(&mut self, now: Now, peer: PeerName) {
        let is_indirect = self.connections.id_of(peer).is_none() && self.peers.get(peer).is_some();
        let is_wanted = is_indirect && self.wants_connection(peer);
        let Some(direct) = self.udp.direct.get_mut(&peer) else {
            return;
        };
        if !is_wanted {
            direct.dial_at = None;
            return;
        }

        let is_due = direct.dial_at.is_some_and(|at| at <= now);
        if is_due {
            direct.dials = direct.dials.saturating_add(1);
            direct.dial_at = None;
        }

        let first = if self.config.name < peer {
            DIAL_DELAY
        } else {
            SECOND_DIAL_DELAY
        };
        let delay = first.saturating_mul(2_u32.saturating_pow(direct.dials));
        let next = *direct
            .dial_at
            .get_or_insert(now + delay.min(MAX_DIAL_DELAY));
        let target = direct.address;
        self.udp.wake_at(next);

        if is_due {
            self.dial_udp(target);
        }
    }

    fn is_obsolete(&self, saved: &SavedAddress, unix_now: i64) -> bool {
        let peer = saved.peer;
        if self.peers.get(peer).is_some() {
            return self.has_tcp_connection(peer);
        }

        let is_forbidden =
            self.address_book.get(peer).is_some() && !self.address_book.may_dial(peer);
        is_forbidden || !self.peers.is_welcome(peer) || saved.day < unix_now / DAY - RETENTION
    }

    fn try_saved_address(&mut self, call: &MeshCall<'_>, peer: PeerName) {
        let search = self.udp.searches.remove(&peer);
        let Some(saved) = self.udp.saved.get(&peer) else {
            return;
        };

        if self.is_obsolete(saved, call.unix_now) {
            self.udp.saved.remove(&peer);
            self.udp.has_unsaved = true;
            return;
        }
        if self.peers.get(peer).is_some() || !self.wants_connection(peer) {
            return;
        }

        let target = saved.address;
        let has_coordinator = saved
            .coordinators
            .iter()
            .any(|name| self.peers.get(*name).is_some());
        let mut search = search.unwrap_or(SavedAddressSearch {
            since: call.now,
            due: call.now + SEARCH_DELAY,
        });

        if search.due <= call.now {
            let has_just_started =
                !saved.is_from_this_run && call.now < search.since + SILENT_AFTER_START;
            let may_have_lost_port =
                has_just_started || call.unix_now.rem_euclid(RARE_SILENCE) < 2 * TURN;
            let is_fast = call.now < search.since + FAST_SEARCH;
            let is_first_turn = call.unix_now.rem_euclid(2 * TURN) < TURN;
            let is_own_turn = is_first_turn == (self.config.name < peer);
            let is_silent = may_have_lost_port && call.unix_now.rem_euclid(TURN) < SILENCE;

            // If a coordinator is reachable or it is the peer's turn to dial, only keep the NAT
            // mapping open. That also lets the peer in if it cannot reach the coordinator.
            if has_coordinator || (!is_fast && !is_own_turn) {
                self.out.push(MeshOutput::OpenUdp { target });
            } else if is_fast || !is_silent {
                self.dial_udp(target);
            }

            let step = if has_coordinator { OPEN_STEP } else { STEP };
            let until_step = Duration::from_secs(step.abs_diff(call.unix_now.rem_euclid(step)));
            search.due = call.now + if is_fast { SEARCH_INTERVAL } else { until_step };
        }

        self.udp.wake_at(search.due);
        self.udp.searches.insert(peer, search);
    }

    fn dial_udp(&mut self, target: SocketAddr) {
        if self.udp.dialling.insert(target) {
            self.out.push(MeshOutput::DialUdp { target });
        }
    }
}
