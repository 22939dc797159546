//! Admission of connections when the connection limit is reached.
//!
//! A full cluster must not lock out a peer that knows only this one, and unknown peers must not
//! displace neighbours that carry traffic. So a new connection is admitted above the limit, and a
//! neighbour is disconnected in exchange only once the new connection is established. A connection
//! that does not become established makes room for the next one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use weave_types::name::PeerName;

use super::ConnId;
use super::connection_table::MeshConnection;
use super::connections::ConnectionRefusal;
use super::core::{CompletedHandshake, Mesh, MeshCall};
use super::routes::Edges;
use super::targets::canonical;

/// Time that a connection has to become established before one from another address may replace it.
const ESTABLISH_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Number of connections admitted above the limit until they are established.
fn extra_connections(limit: usize) -> usize {
    limit.div_ceil(16)
}

/// Returns the number of connections from `ip` in `counts`.
fn count_at(counts: &BTreeMap<IpAddr, usize>, ip: IpAddr) -> usize {
    counts.get(&ip).copied().unwrap_or_default()
}

impl Mesh {
    /// Enforces the connection limit for a new connection; may close one that is not established.
    pub(super) fn make_room(
        &mut self,
        call: &mut MeshCall<'_>,
        handshake: &CompletedHandshake,
    ) -> Result<(), ConnectionRefusal> {
        let limit = self.config.conn_limit;
        if limit == 0 || self.connections.len() < limit {
            return Ok(());
        }

        if let Some(conn) = self.find_replaceable(call, canonical(handshake.remote).ip()) {
            self.close(call, conn, ConnectionRefusal::Limit(limit).to_error());
            return Ok(());
        }

        let newcomer = handshake.features.name;
        let known_to_others = self.routes.next_hop(newcomer, Edges::All).is_some();
        let has_extra_room = self.connections.len() < limit + extra_connections(limit);
        if known_to_others || !has_extra_room || self.least_needed(newcomer).is_none() {
            return Err(ConnectionRefusal::Limit(limit));
        }

        Ok(())
    }

    /// Closes one connection if a newly established one exceeds the limit.
    pub(super) fn enforce_limit(&mut self, call: &mut MeshCall<'_>, newcomer: ConnId) {
        let limit = self.config.conn_limit;
        let Some(remote) = self.connections.get(newcomer).map(|c| c.remote) else {
            return;
        };

        if limit > 0 && self.connections.len() > limit {
            let conn = self.least_needed(remote).unwrap_or(newcomer);
            self.close(call, conn, ConnectionRefusal::Limit(limit).to_error());
        }
    }

    /// Returns a connection that is not established and may be closed for a new one from the
    /// address `newcomer`. Either it has exceeded [`ESTABLISH_GRACE_PERIOD`], or its address has at
    /// least two more unestablished connections than `newcomer` has.
    fn find_replaceable(&self, call: &MeshCall<'_>, newcomer: IpAddr) -> Option<ConnId> {
        let counts = self.count_by_address(|c| !c.established);
        let candidates = self.connections.iter().filter(|(_, c)| {
            let crowded = count_at(&counts, c.remote_addr.ip()) > count_at(&counts, newcomer) + 1;
            !c.established && (crowded || c.added_at + ESTABLISH_GRACE_PERIOD <= call.now)
        });

        // Pick a connection from the address that has the most. Ties go to the oldest connection.
        let (conn, _) =
            candidates.min_by_key(|(_, c)| Reverse(count_at(&counts, c.remote_addr.ip())))?;
        Some(conn)
    }

    /// Returns the connection to close in favour of `newcomer`, a peer that is reachable in no
    /// other way.
    ///
    /// Normally this is the connection to the best-connected neighbour that stays reachable through
    /// another neighbour. But an attacker could invent any number of isolated peers like
    /// `newcomer`. Once isolated peers use more than half of the limit, the newest of them from the
    /// busiest address is closed instead.
    fn least_needed(&self, newcomer: PeerName) -> Option<ConnId> {
        let counts = self.count_by_address(|c| self.is_isolated(c, newcomer));
        if counts.values().sum::<usize>() > self.config.conn_limit / 2 {
            let (conn, _) = self
                .connections
                .iter()
                .filter(|(_, c)| self.is_isolated(c, newcomer))
                .max_by_key(|(_, c)| count_at(&counts, c.remote_addr.ip()))?;
            return Some(conn);
        }

        let present = self
            .connections
            .iter()
            .filter(|(_, c)| c.established && c.remote != newcomer);
        let parts = self.parts_among(|peer| peer.name != newcomer);
        let spare = present.filter(|(_, c)| {
            // The neighbour stays reachable if its part of the mesh contains another neighbour.
            let own = parts.get(&c.remote);
            parts.values().filter(|part| Some(*part) == own).count() > 1
        });

        let (_, conn) = spare.map(|(conn, c)| (self.remote_degree(c), conn)).max()?;
        Some(conn)
    }

    /// Returns the number of connections that the remote peer has.
    fn remote_degree(&self, connection: &MeshConnection) -> usize {
        self.peers
            .get(connection.remote)
            .map_or(0, |peer| peer.connections.len())
    }

    /// Returns whether `connection` is established and is the remote peer's only connection. Always
    /// false for the connection to `newcomer`.
    fn is_isolated(&self, connection: &MeshConnection, newcomer: PeerName) -> bool {
        connection.established
            && connection.remote != newcomer
            && self.remote_degree(connection) <= 1
    }

    fn count_by_address(
        &self,
        matches: impl Fn(&MeshConnection) -> bool,
    ) -> BTreeMap<IpAddr, usize> {
        let mut counts = BTreeMap::new();
        for connection in self.connections.values().filter(|c| matches(c)) {
            *counts.entry(connection.remote_addr.ip()).or_default() += 1;
        }
        counts
    }
}
