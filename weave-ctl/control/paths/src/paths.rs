//! `Paths`, the state machine for all peers. It passes each event to the affected [`WeavePeer`], or
//! to the adapter for Weave Net, so the cost of an event does not grow with the number of peers.
//!
//! # States
//! The forwarding tables are *current* or *stale*: events mark them as stale, and a flush computes
//! them.
//!
//! # Invariants
//! - The timer queue contains the next deadline of each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::{NextHop, ip_addr};
use weave_mesh::ConnId;
use weave_mesh::core::Mesh;
use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::{Dialect, PeerFeatures};
use weave_mesh::secrets::SecretSource;
use weave_types::Now;
use weave_types::connection::{ConnectionError, ErrorKind};
use weave_types::fallback::Fallback;
use weave_types::name::{PeerName, ShortId};
use weave_types::path_table::{PathEntry, RelayReason};
use weave_types::socket_address::is_private;
use weave_types::trusted::TrustedSubnets;

use crate::clock::DeadlineClock;
use crate::demand::PathPrerequisite;
use crate::forwarding::Forwarding;
use crate::gatherer::CandidateGatherer;
use crate::host::{LocalHostState, PathContext};
use crate::key_exchange::ExchangeCredentials;
use crate::message::{self, PathMessage};
use crate::mtu::Mtu;
use crate::peer::{self, FramePrivacy, WeavePeer};
use crate::sleeve::{PathEvent, SLEEVE};
use crate::tables::TableSources;
use crate::weave_net::WeaveNetAdapter;
use crate::{
    FASTDP, KernelCommand, PathInput, PathOutput, PathStatus, SessionId, SleeveCommand,
    TrafficSource, feature,
};

/// Number of neighbours that are asked for this host's public address.
const MAX_OBSERVERS: usize = 2;

/// Overlays of this host.
#[derive(Debug, Clone)]
pub struct Config {
    pub name: PeerName,
    /// TCP port of the mesh.
    pub port: u16,
    /// Whether this host has a password or a key.
    pub is_encrypted: bool,
    /// Subnets in which frames are sent unencrypted, even if `is_encrypted` is set.
    pub trusted_subnets: TrustedSubnets,
    /// Reason why this host has no fast path.
    pub no_fastdp: Option<Fallback>,
    pub has_sleeve: bool,
    /// Whether the processor has instructions for AES.
    pub has_aes: bool,
    /// Whether the fast path is Open vSwitch. In that case, sleeve's threads have to enforce the
    /// MTU between two hosts and check addresses.
    pub is_open_vswitch: bool,
    /// Overlay MTU.
    pub mtu: Mtu,
    /// Age at which the keys of a session are renewed.
    pub rekey_after: Duration,
    /// Next hops that an earlier daemon has left in the kernel, by short ID.
    pub inherited: BTreeMap<u32, NextHop>,
}

impl Config {
    /// Returns the names of the available overlays, best first (wire.md 7.1).
    #[must_use]
    pub fn overlays(&self) -> Vec<&'static str> {
        let fastdp = self.no_fastdp.is_none().then_some(FASTDP);
        fastdp
            .into_iter()
            .chain(self.has_sleeve.then_some(SLEEVE))
            .collect()
    }
}

/// Connection that the mesh has accepted.
pub struct NewConnection<'a> {
    pub conn: ConnId,
    /// Number that both ends derive from the handshake, and put into heartbeats (wire.md 1.6).
    pub conn_uid: u64,
    /// Features that the peer announced.
    pub features: &'a PeerFeatures,
    /// Whether this host dialled.
    pub outbound: bool,
    /// Whether the connection runs over a punched UDP path.
    pub is_over_udp: bool,
    pub local: IpAddr,
    pub remote: SocketAddr,
    /// Key of the connection; `None` if the overlays are not encrypted. Only Weave Net's overlays
    /// use it.
    pub key: Option<SessionKey>,
}

/// Paths to all peers.
pub struct Paths {
    host: LocalHostState,
    peers: BTreeMap<PeerName, Box<WeavePeer>>,
    timers: BTreeSet<(Now, PeerName)>,
    weave_net: WeaveNetAdapter,
    forwarding: Forwarding,
    /// Connections to weave peers without sleeve. Such peers cannot relay encrypted fragments.
    without_sleeve: BTreeSet<ConnId>,
    /// Whether the cluster has moved to host keys since the last flush.
    has_new_host_keys: bool,
    /// Whether a peer has been evicted since the last flush.
    has_evicted: bool,
    /// Whether the next flush must drop the inherited next hops that don't belong to a known peer.
    distrusts_inherited: bool,
}

impl Paths {
    /// Creates the state machine. `secrets` generates probe tokens and stream tickets, and
    /// `discovery` enables hole punching.
    #[must_use]
    pub fn new(now: Now, mut config: Config, secrets: SecretSource, discovery: bool) -> Self {
        let gatherer = CandidateGatherer {
            port: config.port,
            is_hidden: !discovery,
            ..CandidateGatherer::default()
        };
        Self {
            forwarding: Forwarding::adopt(now, std::mem::take(&mut config.inherited)),
            weave_net: WeaveNetAdapter::new(config.clone()),
            host: LocalHostState::new(config, gatherer, secrets),
            peers: BTreeMap::new(),
            timers: BTreeSet::new(),
            without_sleeve: BTreeSet::new(),
            has_new_host_keys: false,
            has_evicted: false,
            distrusts_inherited: false,
        }
    }

    /// Returns the overlay MTU.
    #[must_use]
    pub fn mtu(&self) -> &Mtu {
        &self.host.config.mtu
    }

    /// Adds what this host announces about its overlays to the features of a handshake.
    pub fn features(&self, features: &mut PeerFeatures) {
        features.overlays = Some(
            self.host
                .config
                .overlays()
                .into_iter()
                .map(str::to_owned)
                .collect(),
        );
        features
            .extra
            .insert(feature::MTU.to_owned(), self.mtu().bytes().to_string());
    }

    /// Describes the path in use to a peer that has a connection or a session.
    #[must_use]
    pub fn status(&self, now: Now, peer: PeerName) -> Option<PathStatus> {
        self.weave_net
            .status(peer)
            .or_else(|| self.peers.get(&peer)?.status(now, &self.host))
    }

    /// Returns all paths to a peer. The list is empty for Weave Net peers.
    #[must_use]
    pub fn table(&self, peer: PeerName) -> Vec<PathEntry> {
        self.reachable(peer)
            .map(WeavePeer::table)
            .unwrap_or_default()
    }

    /// Returns why the frames for a peer go through another host; `None` if they do not.
    #[must_use]
    pub fn relay_reason(&self, now: Now, peer: PeerName) -> Option<RelayReason> {
        match self.reachable(peer) {
            Some(peer) => peer.relay_reason(now, &self.host),
            None if self.weave_net.status(peer).is_some() => None,
            None if self.host.is_end_to_end => Some(RelayReason::NoSession),
            None if self.host.config.is_encrypted => Some(RelayReason::NotEndToEnd),
            None => Some(RelayReason::NotEncrypted),
        }
    }

    /// Returns whether a peer is idle, which in a partial mesh means that no path is set up until
    /// there is a frame for it.
    #[must_use]
    pub fn is_idle(&self, mesh: &Mesh, peer: PeerName) -> bool {
        let has_session = self.peers.get(&peer).is_some_and(|peer| peer.has_session());
        mesh.is_partial()
            && mesh.connection_to(peer).is_none()
            && !self.host.demand.contains(peer)
            && !has_session
    }

    fn reachable(&self, peer: PeerName) -> Option<&WeavePeer> {
        self.peers
            .get(&peer)
            .map(Box::as_ref)
            .filter(|peer| peer.is_reachable())
    }

    /// Returns the addresses of this host on the interfaces that may lead to other hosts.
    #[must_use]
    pub fn own_addresses(&self) -> &[IpAddr] {
        &self.host.gatherer.addresses
    }

    /// Returns the addresses at which neighbours see this host, if they are not its own.
    #[must_use]
    pub fn translated_addresses(&self) -> BTreeSet<SocketAddr> {
        self.host.gatherer.translated().collect()
    }

    /// Returns whether any neighbour is unable to relay encrypted fragments. Relays then have to
    /// decrypt frames and forward them hop by hop.
    #[must_use]
    pub fn has_older_neighbour(&self) -> bool {
        !self.weave_net.is_empty() || !self.without_sleeve.is_empty()
    }

    /// Returns whether frames for peers without a connection are encrypted end to end.
    #[must_use]
    pub fn is_end_to_end(&self) -> bool {
        self.host.is_end_to_end
    }

    /// Enables or disables end-to-end sessions. `is_possible` says whether all hosts can relay
    /// encrypted fragments.
    pub fn set_end_to_end(&mut self, is_possible: bool) {
        let is_end_to_end =
            is_possible && self.host.config.is_encrypted && self.host.config.has_sleeve;
        self.host.is_stale |= self.host.is_end_to_end != is_end_to_end;
        self.host.is_end_to_end = is_end_to_end;
    }

    /// Sets what authenticates key exchanges from now on.
    pub fn set_credentials(&mut self, credentials: ExchangeCredentials) {
        let had_host_keys = self
            .host
            .credentials
            .as_ref()
            .is_some_and(ExchangeCredentials::has_host_keys);
        if credentials.has_host_keys() && !had_host_keys && !self.peers.is_empty() {
            self.has_new_host_keys = true;
            self.host.is_stale = true;
        }
        self.host.credentials = Some(credentials);
    }

    /// Returns the outputs since the last call.
    pub fn take_outputs(&mut self) -> Vec<PathOutput> {
        std::mem::take(&mut self.host.out)
    }

    /// Returns the time at which [`Self::tick`] has to be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        let timers = [
            self.timers.first().map(|(at, _)| *at),
            self.forwarding.next_deadline(),
            self.host.demand.next_deadline(),
            self.weave_net.next_deadline(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Adds a connection, or closes it if the two hosts have no overlay in common.
    pub fn add(&mut self, now: Now, mesh: &Mesh, new: NewConnection<'_>) {
        let name = new.features.name;
        let is_encrypted = new.key.is_some();
        let theirs = peer::announced(&self.host, &new);
        self.host.is_stale = true;

        // Drop the old next hops to this peer if their encryption differs from the new
        // connection's. The peer may have been relaunched with different trusted subnets.
        let vxlan = SocketAddr::new(new.remote.ip(), theirs.port.wrapping_add(1));
        self.forwarding.forget_next_hops(|hop| {
            SocketAddr::new(ip_addr(hop.remote_ip), hop.port) == vxlan
                && (hop.flags & NextHop::ENCRYPTED != 0) != is_encrypted
        });

        if new.features.dialect() == Dialect::WeaveNet {
            self.forget(name);
            return self.with_weave_net(|adapter| adapter.add(now, mesh, &new));
        }

        if !(self.host.config.has_sleeve && theirs.has_sleeve) {
            if self.host.config.no_fastdp.is_some() || !theirs.has_fast_path {
                let error = ConnectionError::new(
                    ErrorKind::NoCommonOverlay,
                    "no overlays in common with peer",
                );
                return self.host.out.push(PathOutput::Close(new.conn, error));
            }
            self.without_sleeve.insert(new.conn);
        }

        if !is_encrypted || self.peers.get(&name).is_some_and(|peer| !peer.is_encrypted) {
            self.forget(name);
        }

        let privacy = if is_encrypted {
            FramePrivacy::Encrypted
        } else {
            FramePrivacy::Plain
        };
        self.ensure(now, name, privacy);
        self.drive(now, mesh, name, |peer, cx| peer.connect(cx, &new));
    }

    /// Removes a connection that has ended. An encrypted session goes on while the mesh has another
    /// route to the peer.
    pub fn remove(&mut self, conn: ConnId) {
        self.host.is_stale = true;
        self.without_sleeve.remove(&conn);
        if self.weave_net.has(conn) {
            return self.with_weave_net(|adapter| adapter.remove(conn));
        }

        let Some(name) = self.owner(SessionId::Connection(conn)) else {
            return;
        };
        match self.peers.get_mut(&name) {
            Some(peer) if peer.is_encrypted => peer.disconnect(&mut self.host),
            _ => self.forget(name),
        }
    }

    /// Removes all state for a peer that is banned from the cluster. Call this after removing its
    /// connection. `addresses` are the peer's known addresses, which identify the next hops
    /// inherited from an earlier daemon.
    pub fn evict(&mut self, peer: PeerName, addresses: &[SocketAddr]) {
        self.forwarding.forget_next_hops(|hop| {
            addresses
                .iter()
                .any(|address| address.ip() == ip_addr(hop.remote_ip))
        });
        self.forwarding.forget_peer(peer);
        self.forget(peer);
        self.host.is_stale = true;
        self.has_evicted = true;
    }

    /// Drops the next hops inherited from an earlier daemon, unless they lead to a known peer. The
    /// rest might belong to a peer that was evicted after that daemon stopped, and whose address
    /// was never saved.
    pub fn distrust_inherited(&mut self) {
        self.distrusts_inherited = true;
        self.host.is_stale = true;
    }

    /// Ends the forwarding to absent peers, because their keys stem from a password that this host
    /// has replaced. `has_closed` says whether it has just closed connections for that reason.
    pub fn stop_awaiting(&mut self, now: Now, has_closed: bool) {
        self.forwarding.stop_awaiting(now, has_closed);
        self.host.is_stale = true;
    }

    /// In a partial mesh, requests a connection to a peer and keeps it open for a few minutes.
    pub fn require_connection(&mut self, now: Now, mesh: &Mesh, peer: PeerName) {
        if mesh.is_partial() && mesh.connection_to(peer).is_none() {
            self.host.demand.require_connection(now, peer);
        }
    }

    /// Notes that routes or short IDs of the mesh have changed.
    pub fn topology_changed(&mut self) {
        self.host.is_stale = true;
    }

    /// Handles a unicast of a peer that is in the topology.
    pub fn on_message(&mut self, now: Now, mesh: &Mesh, from: PeerName, message: PathMessage) {
        if self.host.config.is_encrypted && from != self.host.config.name {
            self.ensure(now, from, FramePrivacy::Encrypted);
            let is_routed = self.is_routed(mesh, from);
            self.drive(now, mesh, from, |peer, cx| {
                if is_routed {
                    peer.set_reachable(now);
                }
                peer.on_unicast(cx, message);
            });
        }
    }

    /// Handles a control message of an overlay, given by its index and tag, that arrived on a
    /// connection.
    pub fn on_control(&mut self, now: Now, mesh: &Mesh, conn: ConnId, kind: (u8, u8), data: &[u8]) {
        if self.weave_net.has(conn) {
            let (index, tag) = kind;
            self.with_weave_net(|adapter| adapter.on_control(now, mesh, conn, index, tag, data));
        } else if kind == message::CONTROL
            && let Some(name) = self.owner(SessionId::Connection(conn))
            && let Some(message) = PathMessage::decode(data)
        {
            self.drive(now, mesh, name, |peer, cx| peer.on_control(cx, message));
        }
    }

    /// Handles an observation of the data path.
    pub fn handle(&mut self, now: Now, mesh: &Mesh, input: PathInput) {
        match input {
            PathInput::Addresses(addresses) => self.host.gatherer.addresses = addresses,
            PathInput::Traffic(samples) => {
                for sample in samples {
                    let name = match sample.source {
                        TrafficSource::Kernel(id) => mesh.short_id_owner(id),
                        TrafficSource::Sleeve(name) => Some(name),
                    };
                    if let Some(name) = name
                        && sample.sent_packets > 0
                    {
                        self.on_frames(now, mesh, name);
                    }
                    self.dispatch(now, mesh, name, PathInput::Traffic(vec![sample]));
                }
            }
            PathInput::Demand(name) => self.on_frames(now, mesh, name),
            PathInput::Heartbeat(heartbeat) => {
                let name =
                    ShortId::new(heartbeat.src.into()).and_then(|id| mesh.short_id_owner(id));
                self.dispatch(now, mesh, name, input);
            }
            PathInput::Stream { peer, .. } => self.dispatch(now, mesh, Some(peer), input),
            PathInput::Tunnel(id, _) => self.dispatch(now, mesh, self.owner(id.session), input),
            PathInput::WeaveNetTunnel(conn, _) => {
                self.with_weave_net(|adapter| adapter.handle(now, mesh, conn, input))
            }
            PathInput::HeartbeatSent(id, _)
            | PathInput::Sleeve(id, _)
            | PathInput::Route(id, _)
            | PathInput::NoRoute(id, _) => match id {
                SessionId::Connection(conn) if self.weave_net.has(conn) => {
                    self.with_weave_net(|adapter| adapter.handle(now, mesh, conn, input));
                }
                _ => self.dispatch(now, mesh, self.owner(id), input),
            },
        }
    }

    /// Notes that this host has frames for a peer, and opens a path unless there is one.
    fn on_frames(&mut self, now: Now, mesh: &Mesh, name: PeerName) {
        if self.host.demand.refresh(now, name) || mesh.peer(name).is_none() {
            return;
        }

        let config = &self.host.config;
        let may_be_plain = !config.is_encrypted
            || mesh
                .addresses_of(name)
                .iter()
                .any(|address| config.trusted_subnets.contains(address.ip()));
        if may_be_plain && mesh.connection_to(name).is_some() {
            // Don't record demand for this peer, or flooded frames would keep every connection of
            // their broadcast tree open. If the connection is closed, the next frame causes it to
            // be dialled again.
            return;
        }

        let need = if may_be_plain {
            PathPrerequisite::Connection
        } else {
            PathPrerequisite::Session
        };
        self.host.demand.insert(now, name, need);
        self.host.is_stale |= mesh.is_partial();
    }

    fn dispatch(&mut self, now: Now, mesh: &Mesh, name: Option<PeerName>, input: PathInput) {
        let Some(name) = name else { return };
        if let Some(conn) = mesh
            .connection_to(name)
            .filter(|conn| self.weave_net.has(*conn))
        {
            return self.with_weave_net(|adapter| adapter.handle(now, mesh, conn, input));
        }

        self.drive(now, mesh, name, |peer, cx| match input {
            PathInput::Heartbeat(heartbeat) => peer.on_heartbeat(cx, &heartbeat),
            PathInput::HeartbeatSent(id, result) => peer.on_heartbeat_sent(id, result),
            PathInput::Sleeve(_, PathEvent::Probe(probe, route)) => {
                peer.on_probe(cx, route.into(), probe)
            }
            PathInput::Sleeve(_, PathEvent::TooBig { .. }) => peer.prober.on_too_big(),
            PathInput::Stream { is_open: true, .. } => peer.on_stream_opened(now),
            PathInput::Stream { is_open: false, .. } => peer.on_stream_ended(),
            PathInput::Traffic(samples) => {
                for sample in &samples {
                    peer.prober.on_traffic(now, sample);
                }
            }
            PathInput::Route(id, route) => peer.on_route(now, id, Ok(route)),
            PathInput::NoRoute(id, why) => peer.on_route(now, id, Err(why)),
            PathInput::Tunnel(id, event) => peer.on_tunnel(now, id, event),
            PathInput::Sleeve(..)
            | PathInput::Addresses(_)
            | PathInput::Demand(_)
            | PathInput::WeaveNetTunnel(..) => {}
        });
    }

    /// Handles expired timers.
    pub fn tick(&mut self, now: Now, mesh: &Mesh) {
        let due: Vec<_> = self
            .timers
            .iter()
            .take_while(|(at, _)| *at <= now)
            .map(|(_, name)| *name)
            .collect();
        for name in due {
            self.drive(now, mesh, name, |_, _| {});
        }

        self.with_weave_net(|adapter| adapter.tick(now, mesh));
        self.host.is_stale |= self.host.demand.expire(now, mesh) && mesh.is_partial();
        self.host.is_stale |= self.forwarding.next_deadline().is_some_and(|at| at <= now);
    }

    /// Replaces the forwarding tables, once for all changes since the last call. `has_addresses`
    /// tells whether the cluster still leaves a peer the addresses of its containers.
    pub fn flush(&mut self, now: Now, mesh: &mut Mesh, has_addresses: impl Fn(PeerName) -> bool) {
        if std::mem::take(&mut self.host.lacks_address) {
            self.seek_public_address(now, mesh);
        }
        for relay in std::mem::take(&mut self.host.suspect_relays) {
            self.drive(now, mesh, relay, |peer, _| peer.prober.check_in_use(now));
        }
        for (peer, is_needed) in self.host.demand.take_connection_changes() {
            mesh.set_needed(now, peer, is_needed);
        }

        if !self.host.is_stale {
            return;
        }

        if std::mem::take(&mut self.has_new_host_keys) {
            self.drive_all(now, mesh, WeavePeer::reauthenticate);
        }
        self.gather_addresses(now, mesh);
        self.follow_topology(now, mesh);
        self.host.is_stale = false;

        for peer in std::mem::take(&mut self.host.released) {
            self.forwarding.release(now, peer);
        }

        let floods = mesh.broadcast_routes();
        let reachable = self.peers.iter().filter(|(_, peer)| peer.is_reachable());
        let adjacencies = reachable.map(|(name, peer)| (*name, peer.adjacency.clone()));
        let sources = TableSources {
            host: &self.host,
            mesh,
            adjacencies: adjacencies.chain(self.weave_net.adjacencies()).collect(),
        };
        let view = sources.view(floods);
        let tables = sources.sleeve_tables(&view);

        // Sleeve needs the new tables before a probe through a new relay, and the sessions before
        // the tables. Queued relayed probes therefore move behind the tables.
        let relayed_probes: Vec<_> = self
            .host
            .out
            .extract_if(.., |output| output.is_relayed_probe())
            .collect();
        self.host.sleeve(SleeveCommand::Tables(Box::new(tables)));
        self.host.out.extend(relayed_probes);

        if std::mem::take(&mut self.distrusts_inherited) {
            self.forwarding.forget_unidentified(&view);
        }
        if self.host.config.no_fastdp.is_none() {
            self.forwarding.renew(
                now,
                |hop| neighbour_of(mesh, hop),
                |peer| mesh.peer(peer).is_none() && !mesh.has_left(peer) && has_addresses(peer),
            );
            let tables = self.forwarding.update(now, &view);
            self.host.kernel(KernelCommand::Tables(tables));
        }

        let connected = std::mem::take(&mut self.host.connected);
        for peer in connected.iter().filter_map(|name| self.peers.get(name)) {
            peer.request_route(&mut self.host);
        }
        if std::mem::take(&mut self.has_evicted) {
            self.host.kernel(KernelCommand::DropUnusedTunnels);
        }
    }

    /// Probes the public addresses of some neighbours, to learn this host's own public address.
    /// Behind a cloud's 1:1 NAT, only packets sent to a public address reveal it.
    fn seek_public_address(&mut self, now: Now, mesh: &Mesh) {
        let observers: Vec<_> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_private_neighbour())
            .map(|(name, _)| *name)
            .filter(|name| {
                mesh.addresses_of(*name)
                    .iter()
                    .any(|address| !is_private(address.ip()))
            })
            .take(MAX_OBSERVERS)
            .collect();

        for name in observers {
            self.drive(now, mesh, name, |peer, cx| peer.try_public_addresses(cx));
        }
    }

    /// Collects the addresses at which neighbours see this host. If a new public address appears,
    /// hole punching resumes for all peers.
    fn gather_addresses(&mut self, now: Now, mesh: &Mesh) {
        let gatherer = &mut self.host.gatherer;
        let before: BTreeSet<_> = gatherer.translated().map(|mapped| mapped.ip()).collect();
        gatherer.reflexive_addresses = self
            .peers
            .values()
            .flat_map(|peer| &peer.reflexive)
            .copied()
            .collect();

        if gatherer
            .translated()
            .any(|mapped| !before.contains(&mapped.ip()))
        {
            self.drive_all(now, mesh, |peer, _| peer.resume_punching(now));
        }
    }

    /// Returns whether a peer can have a session without a connection.
    fn is_routed(&self, mesh: &Mesh, peer: PeerName) -> bool {
        self.host.is_end_to_end && mesh.unicast_next_hop(peer).is_some()
    }

    /// Creates state for each routed peer that needs a session, and ends the sessions of
    /// unreachable peers.
    fn follow_topology(&mut self, now: Now, mesh: &Mesh) {
        if self.host.is_end_to_end {
            for (to, via) in mesh
                .unicast_routes()
                .filter_map(|(to, via)| Some((to, via?)))
            {
                if to != via && self.host.wants_session(mesh, to) {
                    self.ensure(now, to, FramePrivacy::Encrypted);
                }
            }
        }

        let affected: Vec<_> = self
            .peers
            .iter()
            .filter(|(name, peer)| peer.depends_on_topology(now, mesh.short_id_of(**name)))
            .map(|(name, _)| *name)
            .collect();
        for name in affected {
            let is_routed = self.is_routed(mesh, name);
            self.drive(now, mesh, name, |peer, cx| {
                if peer.has_connection() || is_routed {
                    peer.set_reachable(now);
                } else {
                    peer.set_unreachable(cx);
                }
            });
        }
    }

    fn owner(&self, id: SessionId) -> Option<PeerName> {
        self.host.owners.get(&id).copied()
    }

    fn ensure(&mut self, now: Now, name: PeerName, privacy: FramePrivacy) {
        let own_name = self.host.config.name;
        self.peers
            .entry(name)
            .or_insert_with(|| Box::new(WeavePeer::new(now, own_name, name, privacy)));
    }

    fn forget(&mut self, name: PeerName) {
        let Some(peer) = self.peers.remove(&name) else {
            return;
        };
        if let Some(at) = peer.deadline {
            self.timers.remove(&(at, name));
        }
        peer.close(&mut self.host);
    }

    /// Passes an event to a peer, if it exists, then advances the peer and updates its timer.
    fn drive(
        &mut self,
        now: Now,
        mesh: &Mesh,
        name: PeerName,
        event: impl FnOnce(&mut WeavePeer, &mut PathContext<'_>),
    ) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };

        let mut cx = PathContext {
            clock: DeadlineClock::new(now),
            mesh,
            host: &mut self.host,
        };
        event(peer, &mut cx);

        if peer.expires.is_some_and(|at| cx.clock.has_reached(at)) {
            return self.forget(name);
        }

        peer.advance(&mut cx);
        if peer.is_spent(&cx) {
            return self.forget(name);
        }

        if let Some(at) = std::mem::replace(&mut peer.deadline, cx.clock.deadline) {
            self.timers.remove(&(at, name));
        }
        self.timers.extend(peer.deadline.map(|at| (at, name)));
    }

    fn drive_all(
        &mut self,
        now: Now,
        mesh: &Mesh,
        event: impl Fn(&mut WeavePeer, &mut PathContext<'_>),
    ) {
        let names: Vec<_> = self.peers.keys().copied().collect();
        for name in names {
            self.drive(now, mesh, name, &event);
        }
    }

    fn with_weave_net(&mut self, event: impl FnOnce(&mut WeaveNetAdapter)) {
        event(&mut self.weave_net);
        self.host.out.extend(self.weave_net.take_outputs());
        self.host.is_stale |= self.weave_net.take_changed();
    }
}

/// Returns the remembered peer at the address of a next hop. VXLAN uses the port after the mesh's.
fn neighbour_of(mesh: &Mesh, hop: &NextHop) -> Option<PeerName> {
    let port = hop.port.checked_sub(1)?;

    mesh.remembered_at(SocketAddr::new(ip_addr(hop.remote_ip), port))
}
