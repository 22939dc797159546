//! Connections of the mesh: admission, tie-break, closing (wire.md 2.7, 2.8, 2.10).
//!
//! # States
//! The mesh learns of a connection when its handshake is complete, and *refuses* or *admits* it. An
//! admitted connection becomes *established* once an overlay works, and is forgotten when it
//! closes.
//!
//! # Invariants
//! - There is at most one connection to each peer, and none to a peer with this peer's name.
//! - Of two connections to one peer, a dead one loses; otherwise TCP wins over UDP, and then the
//!   lower connection UID, so both ends keep the same one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use weave_types::Now;
use weave_types::connection::{ConnectionError, ErrorKind};
use weave_types::name::PeerName;

use super::ConnId;
use super::connection_table::MeshConnection;
use super::core::{CompletedHandshake, GARBAGE_DELAY, Mesh, MeshCall, MeshOutput};
use super::gossip::{PendingGossip, TOPOLOGY};
use super::handshake::{Dialect, PeerFeatures};
use super::message::MeshMessage;
use super::name_claim::{ClusterStanding, NameClaimant, PeerNameClaim};
use super::peers::MAX_PEERS;
use super::queue::{QueueItem, QueueSlot, SendQueue};
use super::reconcile::pending::DigestSize;
use super::reconcile::{FEATURE, FEATURE_VALUE};
use super::routes::Edges;
use super::summary::{ConnectionSummary, PeerSummary};
use super::targets::{self, AttemptEnd, DialEffort, OpenConnection};
use super::token_bucket::TokenBucket;
use super::udp::TOPOLOGY_ADDRESS;

/// Key of the feature that lists connections which the sender has lost (wire.md 2.8).
const FEATURE_LOST: &str = "Lost";
/// Maximum number of connections in that list.
const MAX_LOST: usize = 32;

/// Reasons why a connection is not admitted to the mesh. The texts are specified in wire.md 2.7 and
/// 2.8.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ConnectionRefusal {
    #[error("Found unknown remote name: {0} at {1}")]
    UnknownName(PeerName, SocketAddr),
    #[error("local \"{0}\" and remote \"{1}\" peer names collision")]
    Collision(String, String),
    #[error("peer names collision: another live peer is \"{0}\"")]
    Taken(String),
    #[error("cannot connect to ourself")]
    Ourself,
    #[error("Multiple connections to {0} added to {1}")]
    Multiple(String, String),
    #[error("{}", targets::limit_reached(*.0))]
    Limit(usize),
    #[error("Peer limit reached ({MAX_PEERS})")]
    PeerLimit,
}

impl ConnectionRefusal {
    pub(super) fn to_error(&self) -> ConnectionError {
        let kind = match self {
            Self::Collision(..) | Self::Taken(_) => ErrorKind::NameCollision,
            Self::Ourself => ErrorKind::Ourself,
            Self::Multiple(..) => ErrorKind::Duplicate,
            Self::Limit(_) => ErrorKind::Limit,
            Self::UnknownName(..) | Self::PeerLimit => ErrorKind::Other,
        };
        ConnectionError::new(kind, self)
    }
}

impl MeshConnection {
    /// Returns the state of a connection that has just been admitted, and is not established yet.
    fn from_handshake(
        call: &MeshCall<'_>,
        handshake: &CompletedHandshake,
        dialled: Option<SocketAddr>,
        replaced_uid: Option<u64>,
    ) -> Self {
        let features = &handshake.features;
        let reconciles = features
            .extra
            .get(FEATURE)
            .is_some_and(|f| f == FEATURE_VALUE);

        Self {
            remote: features.name,
            remote_addr: targets::canonical(handshake.remote),
            remote_uid: features.uid,
            claim: PeerNameClaim::from_features(features),
            since: u64::try_from(call.unix_now).unwrap_or(0),
            last_received: call.now,
            contested_at: None,
            replaced_uid,
            outbound: handshake.outbound,
            is_over_udp: handshake.is_over_udp,
            dialled,
            uid: handshake.our_conn_id ^ features.conn_id,
            established: false,
            added_at: call.now,
            released_at: None,
            is_weave_net: features.dialect() == Dialect::WeaveNet,
            reconciles,
            heartbeat_at: call.now,
            checksum: None,
            queue: SendQueue::default(),
            relays: TokenBucket::new(call.now),
            paths_relays: TokenBucket::new(call.now),
        }
    }
}

impl Mesh {
    /// Returns the handshake feature that lists the connections which this host has lost. Without
    /// it, a peer cannot tell that its old connection is dead after NAT has given this host another
    /// address.
    #[must_use]
    pub fn lost_connections(&self) -> Option<(String, String)> {
        let uids: Vec<_> = self
            .connections
            .lost
            .iter()
            .map(|uid| format!("{uid:x}"))
            .collect();
        (!uids.is_empty()).then(|| (FEATURE_LOST.to_owned(), uids.join(" ")))
    }

    #[tracing::instrument(name = "handshake", skip_all, fields(address = %handshake.remote))]
    pub(super) fn on_handshake(&mut self, call: &mut MeshCall<'_>, handshake: CompletedHandshake) {
        let conn = handshake.conn;
        let mut dialled = handshake.dialled.map(targets::canonical);
        if handshake.is_over_udp
            && let Some(target) = handshake.dialled
        {
            self.udp.dial_ended(target);
            // Don't record the result for the TCP target, which may be dialling the same address
            // right now.
            dialled = None;
        }

        let remote = handshake.features.name;
        let remote_uid = handshake.features.uid;
        if self.connections.contains(conn) || self.refuse_if_stranger(call.now, &handshake) {
            return;
        }

        self.connections.admitting = Some(remote);
        let replaced_uid = match self.connections.with_peer(remote) {
            Some((_, old)) if old.remote_uid == handshake.features.uid => old.replaced_uid,
            old => old.map(|(_, old)| old.remote_uid),
        };
        let verdict = self.admit(call, &handshake, dialled);
        self.connections.admitting = None;

        if let Some(target) = dialled {
            let admission = if verdict.is_ok() {
                targets::Admission::Admitted
            } else {
                targets::Admission::Refused
            };
            self.targets
                .record_answer(call.now, target, remote, admission);
        }

        if let Err(refusal) = verdict {
            self.refuse(call.now, conn, dialled, &refusal);
            self.timers.garbage.get_or_insert(call.now + GARBAGE_DELAY);
        } else {
            tracing::info!(%remote, outbound = handshake.outbound, "connection added");
            self.add_connection(call, handshake, dialled, replaced_uid);
        }

        if let Some(target) = dialled {
            self.record_responder(target, remote, remote_uid);
        }
    }

    /// Runs all admission checks in order; may close an earlier connection in favour of this one.
    fn admit(
        &mut self,
        call: &mut MeshCall<'_>,
        handshake: &CompletedHandshake,
        dialled: Option<SocketAddr>,
    ) -> Result<(), ConnectionRefusal> {
        let theirs = &handshake.features;
        let own = self.config.name;
        let may_be_unknown = !handshake.outbound
            || (handshake.is_over_udp && self.udp.is_saved(theirs.name))
            || dialled.is_some_and(|target| self.targets.is_direct(target))
            || self.address_book.may_dial(theirs.name);
        let known = self.peers.get(theirs.name).is_some();
        if !known && !may_be_unknown {
            // Forget the address, because it may belong to another cluster by now.
            if let Some(target) = dialled {
                self.address_book.remove_address(target);
            }
            let remote = targets::canonical(handshake.remote);
            return Err(ConnectionRefusal::UnknownName(theirs.name, remote));
        }

        if theirs.name == own && theirs.uid == self.config.uid {
            return Err(ConnectionRefusal::Ourself);
        }
        if theirs.name == own {
            self.on_collision(call.now, handshake);
            let remote = format!("{}({})", theirs.name, theirs.nickname);
            return Err(ConnectionRefusal::Collision(
                self.peers.full_name(own),
                remote,
            ));
        }

        let full_name = if known {
            self.peers.full_name(theirs.name)
        } else {
            format!("{}({})", theirs.name, theirs.nickname)
        };
        if self.is_contested(handshake) {
            self.report_collision(call.now, handshake);
            return Err(ConnectionRefusal::Taken(full_name));
        }

        let multiple = ConnectionRefusal::Multiple(full_name, self.peers.full_name(own));
        self.break_tie(call, handshake, multiple)?;

        self.make_room(call, handshake)?;
        if self.peers.get(theirs.name).is_none() && self.peers.is_full() {
            return Err(ConnectionRefusal::PeerLimit);
        }

        Ok(())
    }

    /// Decides between a new connection and an existing one to the same peer. Closes the existing
    /// one unless it wins, and fails with `multiple` unless the new one wins.
    fn break_tie(
        &mut self,
        call: &mut MeshCall<'_>,
        handshake: &CompletedHandshake,
        multiple: ConnectionRefusal,
    ) -> Result<(), ConnectionRefusal> {
        let theirs = &handshake.features;
        let uid = handshake.our_conn_id ^ theirs.conn_id;
        let Some((old_conn, old)) = self.connections.with_peer(theirs.name) else {
            return Ok(());
        };

        // A dead connection always loses. Otherwise TCP wins, and then the lower connection UID.
        let mut lost = theirs
            .extra
            .get(FEATURE_LOST)
            .into_iter()
            .flat_map(|uids| uids.split(' '));
        let is_dead = old.remote_uid != theirs.uid
            || lost.any(|uid| u64::from_str_radix(uid, 16) == Ok(old.uid));

        let order = (handshake.is_over_udp, uid).cmp(&(old.is_over_udp, old.uid));
        let loses = order.is_gt() && !is_dead;
        let wins = order.is_lt() || is_dead;
        if !loses {
            self.close(call, old_conn, multiple.to_error());
        }
        if !wins {
            return Err(multiple);
        }

        Ok(())
    }

    /// Returns whether the remote has the same name as another live neighbour. A restarted peer
    /// also finds its name in use, by the leftover connection of its earlier process, but that is
    /// not a collision. It is recognised by an equal instance number, as long as the earlier
    /// process does not connect again.
    fn is_contested(&self, handshake: &CompletedHandshake) -> bool {
        let theirs = &handshake.features;
        let Some((_, old)) = self.connections.with_peer(theirs.name) else {
            return false;
        };
        let (Some(existing), Some(new)) = (old.claim, PeerNameClaim::from_features(theirs)) else {
            return false;
        };
        existing.uid != new.uid
            && (existing.instance != new.instance || old.replaced_uid == Some(new.uid))
    }

    /// Tells two peers with the same name about each other, so that both agree on which one must
    /// give it up (see `name_claim`). The existing connection stays open in the meantime.
    fn report_collision(&mut self, now: Now, handshake: &CompletedHandshake) {
        let theirs = &handshake.features;
        let nickname = self.peers.get(theirs.name).map(|p| p.nickname.clone());
        let Some((old_conn, old)) = self.connections.with_peer(theirs.name) else {
            return;
        };

        // The existing peer sent its claim before it was connected. Update the claim, because that
        // peer is now a member of this cluster.
        let existing = old.claim.map(|claim| PeerNameClaim {
            standing: claim.standing.min(ClusterStanding::Member(old.since)),
            ..claim
        });

        let new = PeerNameClaim::from_features(theirs);
        let newcomer_yields = new.is_some_and(|new| new.yields_to(existing.as_ref()));
        let first = existing.map(|claim| NameClaimant {
            yields: newcomer_yields,
            alive: old.contested_at.is_some_and(|at| old.last_received > at),
            name: theirs.name,
            nickname: nickname.unwrap_or_default(),
            address: Some(self.listen_address(old.remote_addr, old.outbound)),
            claim,
        });
        let second = new.map(|claim| NameClaimant {
            yields: existing.is_some_and(|existing| existing.yields_to(Some(&claim))),
            alive: true,
            name: theirs.name,
            nickname: theirs.nickname.clone(),
            address: Some(self.listen_address(handshake.remote, handshake.outbound)),
            claim,
        });

        if let Some((first, second)) = first.zip(second) {
            let conn = handshake.conn;
            let body = MeshMessage::NameTaken(Box::new(first)).encode();
            self.out.push(MeshOutput::SendAndClose { conn, body });
            if let Some(connection) = self.connections.get_mut(old_conn) {
                connection.contested_at.get_or_insert(now);
            }
            self.send(old_conn, MeshMessage::NameTaken(Box::new(second)).encode());
        }
    }

    /// Returns the address at which the remote end of a connection presumably listens. The port is
    /// known only if this host dialled. Otherwise the remote is assumed to use the same port as
    /// this host.
    pub(super) fn listen_address(&self, remote: SocketAddr, outbound: bool) -> SocketAddr {
        let port = if outbound {
            remote.port()
        } else {
            self.config.port
        };
        SocketAddr::new(remote.ip().to_canonical(), port)
    }

    fn refuse(
        &mut self,
        now: Now,
        conn: ConnId,
        dialled: Option<SocketAddr>,
        refusal: &ConnectionRefusal,
    ) {
        tracing::info!(target: crate::sanitize::STRANGER, %refusal, "connection refused");
        let outcome = match refusal {
            ConnectionRefusal::Ourself => AttemptEnd::Permanent,
            ConnectionRefusal::Collision(..) if !self.collision_may_end() => AttemptEnd::Permanent,
            _ => AttemptEnd::Failed,
        };

        if let Some(target) = dialled {
            self.targets
                .record_end(now, target, outcome, refusal.to_error(), &mut self.rng);
        }

        self.statistics.terminations += u64::from(*refusal != ConnectionRefusal::Ourself);
        self.timers.dial = Some(now);
        let reason = refusal.to_string();
        self.out.push(MeshOutput::Close { conn, reason });
    }

    fn add_connection(
        &mut self,
        call: &mut MeshCall<'_>,
        handshake: CompletedHandshake,
        dialled: Option<SocketAddr>,
        replaced_uid: Option<u64>,
    ) {
        let CompletedHandshake { conn, outbound, .. } = handshake;
        let remote = handshake.features.name;
        let remote_uid = handshake.features.uid;

        self.record_in_address_book(call.unix_now, &handshake, dialled);
        self.add_to_topology(call.now, &handshake.features);

        let restarted = self.peers.get(remote).is_some_and(|p| p.uid != remote_uid);
        // A peer that was added to the topology just now does not count as restarted, but has no
        // route yet.
        let unreached = self.routes.next_hop(remote, Edges::Established).is_none();

        let mut connection =
            MeshConnection::from_handshake(call, &handshake, dialled, replaced_uid);
        let uid = connection.uid;
        let reconciles = connection.reconciles;
        connection.start_heartbeats(call.now);
        self.connections.insert(conn, connection);
        self.publish_connection(&handshake);

        self.out.push(MeshOutput::Added {
            conn,
            conn_uid: uid,
            features: Box::new(handshake.features),
            outbound,
        });

        if reconciles {
            self.begin_reconciling(call, conn, outbound);
        } else if restarted || unreached {
            self.send_full_state(call, conn);
        }

        self.topology_changed(call.now);
        self.schedule_update(call.now, Some(remote));
    }

    /// Remembers the address of a newly connected peer.
    fn record_in_address_book(
        &mut self,
        unix_now: i64,
        handshake: &CompletedHandshake,
        dialled: Option<SocketAddr>,
    ) {
        if handshake.is_over_udp {
            // A UDP address cannot be dialled over TCP, but `forget` and `rmpeer` still need an
            // entry for the peer.
            self.update_address_book(unix_now);
            return;
        }

        let remote = handshake.features.name;
        let nickname = &handshake.features.nickname;
        let listen_addr =
            self.listen_address(targets::canonical(handshake.remote), handshake.outbound);
        let requested = dialled.is_some_and(|target| self.targets.is_direct(target));

        self.address_book
            .record_connection(remote, nickname, listen_addr, requested, unix_now);
        if let Some(target) = dialled {
            self.address_book.record_dialled(remote, target);
        }
    }

    /// Adds a newly connected peer to the topology, and marks it as a neighbour.
    fn add_to_topology(&mut self, now: Now, features: &PeerFeatures) {
        let known = self.peers.len();
        let record = PeerSummary::unpublished(
            features.name,
            &features.nickname,
            features.uid,
            features.short_id,
        );
        let effect = self.peers.add_connected(record);
        if self.peers.len() > known {
            self.lifecycle.grew_at = Some(now);
        }

        let near = self.peers.set_neighbour(features.name, true);
        self.short_ids_changed(now, effect.as_slice());
        self.short_ids_changed(now, &[near]);
    }

    /// Lists a new connection in this peer's own topology record.
    fn publish_connection(&mut self, handshake: &CompletedHandshake) {
        let remote = handshake.features.name;
        let remote_addr = targets::canonical(handshake.remote);
        let on_demand = self.peers.is_partial() && self.neighbours.needed.contains(&remote);

        self.peers.change_own(|own| {
            own.connections.push(ConnectionSummary {
                name: remote,
                remote_addr: if handshake.is_over_udp {
                    TOPOLOGY_ADDRESS.to_owned()
                } else {
                    // Drop the zone of a link-local address, which means nothing on other hosts.
                    SocketAddr::new(remote_addr.ip(), remote_addr.port()).to_string()
                },
                // Report a UDP connection as inbound, because Weave Net would dial the placeholder
                // address of an outbound one.
                outbound: handshake.outbound && !handshake.is_over_udp,
                established: false,
                on_demand,
            });
        });
    }

    /// Sends the full state of all channels to a neighbour that may know nothing (wire.md 2.10).
    fn send_full_state(&mut self, call: &mut MeshCall<'_>, conn: ConnId) {
        self.put(
            call,
            conn,
            (TOPOLOGY.into(), QueueSlot::Gossip),
            QueueItem::AllPeers,
        );
        self.send_full_channels(call, conn);
    }

    pub(super) fn send_full_channels(&mut self, call: &mut MeshCall<'_>, conn: ConnId) {
        for name in call.channels.names() {
            if let Some(data) = self.full_state(call, name) {
                self.put(
                    call,
                    conn,
                    (Arc::from(name), QueueSlot::Gossip),
                    QueueItem::Data(data),
                );
            }
        }
    }

    /// Sends digests (checksums of the gossip state) to a neighbour that supports reconciliation.
    /// Only the end that dialled sends the digest of the topology, because one digest starts an
    /// exchange in both directions.
    fn begin_reconciling(&mut self, call: &mut MeshCall<'_>, conn: ConnId, outbound: bool) {
        if outbound {
            let digest = Some(DigestSize::Long);
            self.queue_reconcile(conn, &TOPOLOGY.into(), |pending| pending.digest = digest);
        }
        self.send_full_channels(call, conn);
    }

    /// Sends the full state of a channel to a neighbour that has requested it because it cannot
    /// reconcile.
    pub(super) fn send_full(&mut self, call: &mut MeshCall<'_>, conn: ConnId, channel: &Arc<str>) {
        if let Some(data) = self.full_state(call, channel) {
            let key = (Arc::clone(channel), QueueSlot::Gossip);
            self.put_item(conn, key, QueueItem::Data(data), call.channels.get(channel));
        }
    }

    pub(super) fn on_established(&mut self, call: &mut MeshCall<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_mut(conn).filter(|c| !c.established) else {
            return;
        };

        connection.established = true;
        // Count this host as a cluster member only once a connection is established. Until then,
        // the neighbour may still refuse it.
        let unix = u64::try_from(call.unix_now).unwrap_or(0);
        self.lifecycle.member_since.get_or_insert(unix);

        let remote = connection.remote;
        self.peers.change_own(|own| {
            if let Some(link) = own.connections.iter_mut().find(|l| l.name == remote) {
                link.established = true;
            }
        });

        let delay = self.routes_delay();
        self.timers.routes.get_or_insert(call.now + delay);
        self.schedule_update(call.now, None);
        self.enforce_limit(call, conn);
    }

    /// Closes a connection from this end.
    pub(super) fn close(&mut self, call: &mut MeshCall<'_>, conn: ConnId, reason: ConnectionError) {
        if self.connections.contains(conn) {
            self.out.push(MeshOutput::Close {
                conn,
                reason: reason.to_string(),
            });
            self.remove_connection(call, conn, reason);
        }
    }

    pub(super) fn remove_connection(
        &mut self,
        call: &mut MeshCall<'_>,
        conn: ConnId,
        error: ConnectionError,
    ) {
        let Some(connection) = self.connections.remove(conn) else {
            return;
        };

        let remote = connection.remote;
        let is_released = connection.is_released(call.now);
        if is_released {
            tracing::info!(%remote, "connection released");
            self.timers.dial = Some(call.now);
        } else {
            tracing::info!(%remote, %error, "connection removed");
            self.statistics.terminations += 1;
            self.neighbours.hurry(call.now);
        }

        let lost = &mut self.connections.lost;
        lost.extend((connection.established && !connection.is_weave_net).then_some(connection.uid));
        lost.drain(..lost.len().saturating_sub(MAX_LOST));

        let indirect = self.peers.set_neighbour(remote, false);
        self.short_ids_changed(call.now, &[indirect]);
        self.peers
            .change_own(|own| own.connections.retain(|l| l.name != remote));
        self.out.push(MeshOutput::Removed { conn, remote });

        match connection.dialled {
            Some(target) if is_released => self.targets.record_release(call.now, target),
            Some(target) => {
                self.targets
                    .record_end(call.now, target, AttemptEnd::Lost, error, &mut self.rng)
            }
            None => {}
        }

        self.collect_garbage(call);
        self.topology_changed(call.now);
        if connection.is_over_udp || is_released {
            // Recalculate routes without the usual delay. The messages that repair a UDP path need
            // a relay immediately, and closing an unneeded connection must not interrupt relayed
            // traffic.
            self.timers.routes = Some(call.now);
        }

        self.schedule_update(call.now, None);
    }

    pub(super) fn dial_failed(
        &mut self,
        call: &mut MeshCall<'_>,
        target: SocketAddr,
        error: ConnectionError,
        connected: bool,
    ) {
        let target = targets::canonical(target);
        if connected || self.targets.effort(target) == DialEffort::Full {
            tracing::info!(%target, %error, "dial failed");
        }

        self.statistics.terminations += u64::from(connected);
        let how = if connected {
            AttemptEnd::Failed
        } else {
            AttemptEnd::Unanswered
        };

        self.targets
            .record_end(call.now, target, how, error, &mut self.rng);
        self.timers.dial.get_or_insert(call.now);
    }

    pub(super) fn shutdown(&mut self, call: &mut MeshCall<'_>) {
        self.lifecycle.stopped = true;
        let all: Vec<ConnId> = self.connections.iter().map(|(conn, _)| conn).collect();
        for conn in all {
            self.close(call, conn, ConnectionError::other("weave is stopping"));
        }

        self.pending_gossip = PendingGossip::default();
    }

    pub(super) fn links(&self) -> Vec<OpenConnection> {
        self.connections
            .values()
            .filter(|c| !c.is_over_udp)
            .map(|c| OpenConnection {
                addr: c.remote_addr,
                outbound: c.outbound,
                remote: c.remote,
            })
            .collect()
    }

    /// Former addresses of the remembered peers that are not in the topology.
    pub(super) fn absent_addresses(&self) -> BTreeSet<SocketAddr> {
        self.address_book
            .absent_addresses(|name| self.peers.get(name).is_some())
    }

    /// Stops dialling the remembered peers at the given addresses, which are written as for `weave
    /// connect`.
    pub(super) fn forget_peers(&mut self, texts: &[String]) {
        for text in texts {
            let given = text
                .parse()
                .or_else(|_| text.parse().map(|addr: SocketAddr| addr.ip()));
            let direct = self.targets.address_of(text).map(|addr| addr.ip());
            if let Some(ip) = direct.or(given.ok()) {
                self.address_book.forget(ip);
            }
        }
    }
}
