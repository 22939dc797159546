//! Release of the surplus connections of a partial mesh (wire.md 5.5).
//!
//! A peer with too many neighbours *releases* connections: it tells the other end that it does not
//! need them. The other end closes a released connection if it can do without it too.
//!
//! # Invariants
//! - Pruning never divides the mesh, however many peers prune at once. Peers are ranked by their
//!   number of connections. A peer releases only neighbours of lower rank, and keeps one in each
//!   part of the mesh that those of lower rank form among themselves. So no two peers rely on each
//!   other's connections.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use weave_types::Now;
use weave_types::connection::ConnectionError;
use weave_types::name::PeerName;

use super::ConnId;
use super::connection_table::MeshConnection;
use super::core::{Mesh, MeshCall, MeshOutput};
use super::message::MeshMessage;
use super::neighbours::{MAX_NEIGHBOURS, MIN_NEIGHBOURS};
use super::summary::PeerSummary;

/// Age after which all peers are assumed to know about a connection. Pruning ignores younger
/// connections.
pub(crate) const SETTLED_AFTER: Duration = Duration::from_secs(10);
/// Minimum time between two rounds of pruning. The actual time is random, up to twice this, so that
/// peers do not all prune at once.
const INTERVAL: Duration = Duration::from_secs(3);
/// If the other end keeps a released connection open, this end waits this long before releasing it
/// again.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// A connection that closes within this time after being released counts as closed by agreement.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// Reason given for closing a released connection.
pub const NOT_NEEDED: &str = "neither host needs the connection";

impl MeshConnection {
    fn is_settled(&self, now: Now) -> bool {
        self.added_at + SETTLED_AFTER <= now
    }

    /// Returns whether a connection that ends now does so by agreement.
    pub(super) fn is_released(&self, now: Now) -> bool {
        self.released_at.is_some_and(|at| now < at + ANSWER_TIME)
    }
}

impl Mesh {
    /// Returns whether the cluster is large enough for pruning. It must be well above the full-mesh
    /// limit, so that a few departures do not turn it back into a full mesh.
    fn may_prune(&self) -> bool {
        let limit = self.peers.full_mesh_limit();
        self.config.discovery && self.peers.len() > limit.saturating_add(limit / 4)
    }

    /// Schedules a round of pruning, if one may be needed.
    pub(super) fn schedule_pruning(&mut self, now: Now) {
        if self.timers.prune.is_none()
            && self.connections.len() > MAX_NEIGHBOURS
            && self.may_prune()
        {
            self.timers.prune = Some(now + self.rng.random_range(INTERVAL..INTERVAL * 2));
        }
    }

    /// Returns the working connections that serve only gossip, as far as this end knows.
    fn spare_connections(&self, now: Now) -> impl Iterator<Item = (ConnId, &MeshConnection)> {
        self.connections.iter().filter(move |(_, c)| {
            let is_kept = c.released_at.is_some_and(|at| now < at + KEPT_FOR);
            c.established && !is_kept && !self.neighbours.needed.contains(&c.remote)
        })
    }

    /// Returns whether either end has opened the connection with a neighbour for its traffic.
    fn is_on_demand(&self, neighbour: PeerName) -> bool {
        let own = self.config.name;
        self.reports_on_demand(own, neighbour) || self.reports_on_demand(neighbour, own)
    }

    /// Returns whether the record of `from` marks its connection with `to` as opened for traffic.
    fn reports_on_demand(&self, from: PeerName, to: PeerName) -> bool {
        self.peers
            .get(from)
            .and_then(|peer| peer.connection_with(to))
            .is_some_and(|link| link.on_demand)
    }

    /// Releases the connections beyond [`MAX_NEIGHBOURS`] that the mesh can do without.
    pub(super) fn prune(&mut self, now: Now) {
        self.schedule_pruning(now);

        let mut spare: Vec<_> = self
            .spare_connections(now)
            .filter(|(_, c)| c.is_settled(now))
            .map(|(conn, c)| (conn, c.remote))
            .collect();
        let surplus = spare.len().saturating_sub(MAX_NEIGHBOURS);
        if surplus == 0 || !self.may_prune() {
            return;
        }

        // Unless there are too many long-lived connections, release only those opened on demand for
        // traffic. The spanning tree for floods is built on the long-lived ones.
        let lasting = spare.iter().filter(|(_, name)| !self.is_on_demand(*name));
        if lasting.count() <= MAX_NEIGHBOURS {
            spare.retain(|(_, name)| self.is_on_demand(*name));
        }
        spare.retain(|(_, name)| {
            self.peers
                .get(*name)
                .is_some_and(|peer| peer.connections.len() > MIN_NEIGHBOURS)
        });
        if spare.is_empty() {
            return;
        }

        spare.shuffle(&mut self.rng);
        // Release connections of the flooding tree last, because floods are lost until all peers
        // know the new tree.
        spare.sort_by_key(|(_, name)| {
            (
                self.routes.is_in_shared_tree(*name),
                !self.is_on_demand(*name),
            )
        });

        // Rank this peer by its settled connections only. Other peers see at least that many in its
        // record, so two peers can never both rank themselves above each other.
        let settled = self.connections.values().filter(|c| c.is_settled(now));
        let rank = (settled.count(), self.config.name);
        let parts = self.parts_among(|peer| (peer.connections.len(), peer.name) < rank);

        let mut links: BTreeMap<PeerName, usize> = BTreeMap::new();
        let staying = self
            .connections
            .values()
            .filter(|c| c.established && !c.is_released(now));
        for part in staying.filter_map(|c| parts.get(&c.remote)) {
            *links.entry(*part).or_default() += 1;
        }

        spare.retain(|(_, name)| {
            // Keep at least one connection into each part.
            match parts.get(name).and_then(|part| links.get_mut(part)) {
                Some(left) if *left > 1 => {
                    *left -= 1;
                    true
                }
                _ => false,
            }
        });

        for (conn, _) in spare.into_iter().take(surplus) {
            self.mark_released(now, conn);
            self.send(conn, MeshMessage::Release.encode());
        }
    }

    /// Groups the neighbours that pass the filter into connected components, using only paths
    /// through peers that also pass it. Maps each of these neighbours to its component, identified
    /// by the name of one member.
    pub(super) fn parts_among(
        &self,
        passes: impl Fn(&PeerSummary) -> bool,
    ) -> BTreeMap<PeerName, PeerName> {
        let member = |name: PeerName| {
            self.peers
                .get(name)
                .filter(|p| p.name != self.config.name && passes(p))
        };

        let mut reached = BTreeSet::new();
        let mut parts = BTreeMap::new();
        for first in self.connections.peers().filter_map(member) {
            if !reached.insert(first.name) {
                continue;
            }

            let mut worklist = vec![first];
            while let Some(peer) = worklist.pop() {
                if self.connections.id_of(peer.name).is_some() {
                    parts.insert(peer.name, first.name);
                }

                let established = peer.connections.iter().filter(|link| link.established);
                let others = established.filter_map(|link| member(link.name));
                worklist.extend(
                    others.filter(|p| p.is_established_with(peer.name) && reached.insert(p.name)),
                );
            }
        }

        parts
    }

    fn mark_released(&mut self, now: Now, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(conn) {
            connection.released_at = Some(now);
        }
    }

    /// Closes a connection that the other end has released, unless this end needs it or has too few
    /// others.
    pub(super) fn on_release(&mut self, call: &mut MeshCall<'_>, conn: ConnId) {
        let spare: Vec<_> = self
            .spare_connections(call.now)
            .map(|(conn, _)| conn)
            .collect();
        if self.may_prune() && spare.contains(&conn) && spare.len() > MIN_NEIGHBOURS {
            self.mark_released(call.now, conn);
            let reason = NOT_NEEDED.to_owned();
            self.out.push(MeshOutput::Close { conn, reason });
            self.remove_connection(call, conn, ConnectionError::other(NOT_NEEDED));
        }
    }
}
