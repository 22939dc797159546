//! State machine of all neighbours. An event costs time for its own neighbour only.
//!
//! # States
//! Each connection has a neighbour, whose overlay switch holds the state of its paths. The forwarding tables
//! are *current* or *stale*: events mark them as stale, and a flush computes them.
//!
//! # Invariants
//! - The timer queue holds the next deadline of each neighbour.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_common::{Heartbeat, NextHop, ip_addr};
use weave_mesh::ConnId;
use weave_mesh::core::Mesh;
use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::Features;
use weave_mesh::secrets::SecretSource;
use weave_types::Now;
use weave_types::connection::ConnectionError;
use weave_types::fallback::Fallback;
use weave_types::name::{PeerName, ShortId};

use crate::esp::Message;
use crate::forwarding::Forwarding;
use crate::heartbeat::{self, ReceivedHeartbeat};
use crate::indirect::gatherer::{LOW_TTLS, ReflexiveAddress};
use crate::indirect::{self, FIRST_SESSION, Indirect, IndirectStatus};
use crate::mtu::Mtu;
use crate::neighbour::Neighbour;
use crate::sleeve::forwarder::Forwarder;
use crate::sleeve::stream::Step;
use crate::sleeve::{PathEvent, Probe, SLEEVE, Session, SleeveConnection};
use crate::switch::{Action, FASTDP, NativeEsp, Switch};
use crate::tables::Sources;
use crate::{
    KernelCommand, PathCommand, PathInput, PathOutput, PathStatus, SendError, SleeveCommand, TunnelEvent,
    UnderlayRoute, feature,
};

/// Time for which a notification about traffic outweighs a report without traffic, which may have been read earlier.
const TRAFFIC_RACE: Duration = Duration::from_secs(1);

/// Interval at which the topology is asked for the UID of a restarted indirect peer: that alone changes no route.
const RECHECK: Duration = Duration::from_millis(250);

/// Overlays of this host.
#[derive(Debug, Clone)]
pub struct Config {
    pub name: PeerName,
    /// TCP port of the mesh.
    pub port: u16,
    /// Whether this host has a password or a key.
    pub is_encrypted: bool,
    /// Reason why this host has no fast path.
    pub no_fastdp: Option<Fallback>,
    pub has_sleeve: bool,
    /// Whether the processor has instructions for AES.
    pub has_aes: bool,
    /// Whether the fast path leaves it to sleeve's threads to enforce the MTU of a pair of hosts, as Open vSwitch does.
    pub sleeve_enforces_mtu: bool,
    /// Overlay MTU.
    pub mtu: Mtu,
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
    pub features: &'a Features,
    /// Whether this host dialled.
    pub outbound: bool,
    pub local: IpAddr,
    pub remote: SocketAddr,
    /// Key of the overlays; `None` if they are not encrypted.
    pub key: Option<SessionKey>,
}

/// Paths to all neighbours.
pub struct Paths {
    config: Config,
    neighbours: BTreeMap<ConnId, Neighbour>,
    /// Next deadline of each neighbour.
    timers: BTreeSet<(Now, ConnId)>,
    forwarding: Forwarding,
    indirect: Indirect,
    /// Whether frames for indirect peers go in their sessions, and not from neighbour to neighbour.
    is_end_to_end: bool,
    /// Whether the keys of sessions are signed.
    is_signed: bool,
    /// Time at which the tables are computed again, as a session waits for the topology to have its daemon.
    recheck_at: Option<Now>,
    /// Number of neighbours that know nothing of indirect peers.
    older: usize,
    /// Whether [`Self::flush`] has to compute the tables.
    is_stale: bool,
    /// Whether a peer has been evicted since then.
    has_evicted: bool,
    out: Vec<PathOutput>,
}

impl Paths {
    /// Creates the paths of a host. `secrets` provides keys and tickets. `discovery`: hole punching is enabled.
    #[must_use]
    pub fn new(now: Now, mut config: Config, secrets: SecretSource, discovery: bool) -> Self {
        Self {
            indirect: Indirect::new(&config, secrets, !discovery),
            is_end_to_end: false,
            is_signed: false,
            recheck_at: None,
            older: 0,
            forwarding: Forwarding::adopt(now, std::mem::take(&mut config.inherited)),
            config,
            neighbours: BTreeMap::new(),
            timers: BTreeSet::new(),
            is_stale: true,
            has_evicted: false,
            out: Vec::new(),
        }
    }

    /// Returns the overlay MTU.
    #[must_use]
    pub fn mtu(&self) -> &Mtu {
        &self.config.mtu
    }

    /// Adds what this host announces about its overlays to the features of a handshake.
    pub fn features(&self, features: &mut Features) {
        features.overlays = Some(self.config.overlays().into_iter().map(str::to_owned).collect());
        let mtu = self.mtu().bytes().to_string();
        let aes = self.config.has_aes.then_some(feature::AES);
        let all = std::iter::once((feature::MTU, mtu.as_str())).chain(aes);
        features
            .extra
            .extend(all.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    /// Describes the path of a connection.
    #[must_use]
    pub fn status(&self, conn: ConnId) -> Option<PathStatus> {
        Some(self.neighbours.get(&conn)?.status(self.mtu().bytes()))
    }

    /// Describes the path to a peer that is reached through others.
    #[must_use]
    pub fn indirect_status(&self, now: Now, peer: PeerName) -> IndirectStatus {
        let why = match () {
            () if self.is_end_to_end => return self.indirect.status(now, peer),
            () if self.config.is_encrypted => {
                "some host runs Weave Net or has no sleeve, so relays decrypt the frames"
            }
            () => "a direct path without a connection needs a password or host keys",
        };
        IndirectStatus {
            direct: Err(why),
            mtu: None,
        }
    }

    /// Returns the addresses at which neighbours see this host, if they are not its own.
    #[must_use]
    pub fn translated_addresses(&self) -> BTreeSet<SocketAddr> {
        self.indirect.gatherer.translated().collect()
    }

    /// Returns whether a neighbour knows nothing of indirect peers, and so needs relays that decrypt.
    #[must_use]
    pub fn has_older_neighbour(&self) -> bool {
        self.older > 0
    }

    /// Returns whether frames for indirect peers go in their sessions.
    #[must_use]
    pub fn is_end_to_end(&self) -> bool {
        self.is_end_to_end
    }

    /// Sets whether all hosts know sessions, and whether the caller checks the signatures of their messages.
    pub fn set_end_to_end(&mut self, now: Now, is_possible: bool, is_signed: bool) {
        let is_end_to_end = is_possible && self.config.is_encrypted && self.config.has_sleeve;
        self.is_stale |= std::mem::replace(&mut self.is_end_to_end, is_end_to_end) != is_end_to_end;
        if !std::mem::replace(&mut self.is_signed, is_signed) && is_signed {
            self.indirect.renew(now);
        }
    }

    /// Handles a message of a peer that is in the topology.
    pub fn on_message(&mut self, now: Now, from: PeerName, message: indirect::message::Message) {
        if self.config.is_encrypted && self.config.has_sleeve {
            self.indirect.on_message(now, from, message);
        }
    }

    /// Returns the outputs since the last call.
    pub fn take_outputs(&mut self) -> Vec<PathOutput> {
        self.out.append(&mut self.indirect.out);
        std::mem::take(&mut self.out)
    }

    /// Returns the time at which [`Self::tick`] has to be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Now> {
        let timers = [
            self.timers.first().map(|(at, _)| *at),
            self.forwarding.next_deadline(),
            self.indirect.next_deadline(),
            self.recheck_at,
        ];
        timers.into_iter().flatten().min()
    }

    /// Starts the overlays of a connection, or closes it if none can be used.
    pub fn add(&mut self, now: Now, mesh: &Mesh, new: NewConnection<'_>) {
        let conn = new.conn;
        let mtu = self.mtu().bytes();
        let mut neighbour = match Neighbour::new(now, &self.config, &new) {
            Ok(neighbour) => neighbour,
            Err(error) => return self.out.push(PathOutput::Close(conn, error.into())),
        };
        if let Some(state) = neighbour.sleeve_state(mtu) {
            let aes_gcm = self.config.has_aes && feature::has(&new.features.extra, feature::AES);
            let connection = SleeveConnection {
                conn,
                remote: neighbour.remote,
                session: new.key.clone().map(|key| Session {
                    key,
                    outbound: new.outbound,
                    aes_gcm,
                }),
                session_ids: None,
                strict_source: !neighbour.is_weave_net(),
                ecn: !neighbour.is_weave_net(),
            };
            self.sleeve(SleeveCommand::Add(connection, state));
        }
        let remote = neighbour.path.remote;
        // The kernel has one tunnel for each address, which a second host behind the same router must not take over.
        let has_tunnel =
            |path: &crate::NewPath| path.remote == remote && path.has_fast_path && path.key.is_some();
        let mut others = self
            .neighbours
            .values()
            .filter(|other| other.remote != neighbour.remote);
        let may_use_udp =
            has_tunnel(&neighbour.path) && neighbour.switch.has_transports() && remote.is_ipv4();
        if may_use_udp && others.any(|other| has_tunnel(&other.path)) {
            neighbour.switch.downgrade_native_esp(NativeEsp::Taken);
            neighbour.path.has_fast_path = false;
        }
        // The neighbour may have been launched again with other trusted subnets.
        self.forwarding.forget_next_hops(|hop| {
            SocketAddr::new(ip_addr(hop.remote_ip), hop.port) == remote
                && (hop.flags & NextHop::ENCRYPTED != 0) != new.key.is_some()
        });
        self.kernel(KernelCommand::Open(conn, neighbour.path.clone()));
        self.older += usize::from(!neighbour.switch.has_transports());
        self.neighbours.insert(conn, neighbour);
        self.is_stale = true;
        // This starts the neighbour's timer.
        self.drive(now, mesh, conn, |_| Vec::new());
    }

    /// Stops the overlays of a connection that has ended.
    pub fn remove(&mut self, conn: ConnId) {
        if let Some(neighbour) = self.neighbours.remove(&conn) {
            self.older -= usize::from(!neighbour.switch.has_transports());
            self.timers.remove(&(neighbour.deadline, conn));
            self.kernel(KernelCommand::Close(conn));
            self.sleeve(SleeveCommand::Remove(conn));
        }
        self.is_stale = true;
    }

    /// Keeps nothing for a peer that must not return, once its connection has been removed. `addresses` are those that it is
    /// known to have had, by which the next hops of an earlier daemon are recognised.
    pub fn evict(&mut self, peer: PeerName, addresses: &[SocketAddr]) {
        let is_at = |hop: &NextHop| {
            addresses
                .iter()
                .any(|address| address.ip() == ip_addr(hop.remote_ip))
        };
        self.forwarding.forget_next_hops(is_at);
        self.forwarding.forget_peer(peer);
        self.indirect.forget(peer);
        self.is_stale = true;
        self.has_evicted = true;
    }

    /// Notes that routes or short IDs of the mesh have changed.
    pub fn topology_changed(&mut self) {
        self.is_stale = true;
    }

    /// Handles a control message of an overlay that arrived over TCP.
    pub fn on_control(&mut self, now: Now, mesh: &Mesh, conn: ConnId, (index, tag): (u8, u8), data: &[u8]) {
        let neighbour = self.neighbours.get_mut(&conn);
        if let Some(bytes) =
            neighbour.and_then(|neighbour| neighbour.validated_length(now, (index, tag), data))
        {
            self.kernel(KernelCommand::Carries(conn, bytes));
        }
        self.drive(now, mesh, conn, |switch| switch.on_control(now, index, tag, data));
    }

    /// Handles an observation of the data path.
    pub fn handle(&mut self, now: Now, mesh: &Mesh, input: PathInput) {
        match input {
            PathInput::Heartbeat(heartbeat) => self.on_heartbeat(now, mesh, &heartbeat),
            PathInput::HeartbeatSent(conn, result) => self.on_heartbeat_sent(conn, result),
            PathInput::Sleeve(conn, event) if conn >= FIRST_SESSION => {
                self.indirect.on_sleeve(now, conn, event)
            }
            PathInput::Sleeve(conn, PathEvent::Probe(probe, from)) => self.on_probe(conn, probe, from),
            PathInput::Addresses(addresses) => self.indirect.gatherer.addresses = addresses,
            PathInput::Sleeve(conn, PathEvent::TooBig { path_mtu }) => {
                // The kernel believes any ICMP error, so only the route's own MTU is certain.
                let route = self.neighbours.get(&conn).and_then(|n| n.route.as_ref());
                let certain = route.map_or(PathEvent::TooBig { path_mtu }, UnderlayRoute::limit);
                for event in [certain, PathEvent::MtuHint { path_mtu }] {
                    self.drive(now, mesh, conn, |switch| switch.on_sleeve(now, event));
                }
            }
            PathInput::Sleeve(conn, event) => {
                self.drive(now, mesh, conn, |switch| switch.on_sleeve(now, event))
            }
            PathInput::Traffic(used) => self.on_traffic(now, mesh, &used),
            PathInput::Route(conn, route) => {
                let Some(neighbour) = self.neighbours.get_mut(&conn) else {
                    return;
                };
                self.is_stale = true;
                let limit = route.limit();
                let needs_stack = route.needs_stack.is_some();
                let is_measured = neighbour.switch.sleeve().is_some_and(Forwarder::established);
                let earlier = neighbour.route.replace(route);
                if is_measured && earlier.as_ref().map(UnderlayRoute::limit) != Some(limit) {
                    self.drive(now, mesh, conn, |switch| switch.on_sleeve(now, limit));
                }
                if earlier.is_none_or(|old| old.needs_stack.is_some() != needs_stack) {
                    self.drive(now, mesh, conn, |switch| switch.fastdp_heartbeat());
                }
            }
            PathInput::NoRoute(conn, why) => {
                self.neighbours.entry(conn).and_modify(|n| {
                    n.route = None;
                    n.problem = Some(Fallback::NoRoute { error: why });
                });
                self.is_stale = true;
            }
            PathInput::Tunnel(conn, event) => self.on_tunnel(now, mesh, conn, event),
        }
    }

    /// Handles expired timers.
    pub fn tick(&mut self, now: Now, mesh: &Mesh) {
        let due: Vec<ConnId> = self
            .timers
            .range(..=(now, ConnId::MAX))
            .map(|(_, conn)| *conn)
            .collect();
        for conn in due {
            self.drive(now, mesh, conn, |switch| switch.tick(now));
        }
        self.indirect.tick(now);
        self.is_stale |= self.next_deadline().is_some_and(|at| at <= now);
    }

    /// Replaces the forwarding tables, once for all changes since the last call.
    pub fn flush(&mut self, now: Now, mesh: &mut Mesh) {
        if !(std::mem::take(&mut self.is_stale) | std::mem::take(&mut self.indirect.is_changed)) {
            return;
        }
        let reflexive_addresses = self.neighbours.values().map(|n| ReflexiveAddress {
            mapped: if n.switch.is_over_tcp() {
                None
            } else {
                n.reflexive.mapped
            },
            ..n.reflexive
        });
        self.indirect.params.uid = mesh.own().map_or(0, |own| own.uid);
        self.indirect
            .set_reflexive_addresses(now, reflexive_addresses.collect());
        let indirect = mesh
            .unicast_routes()
            .filter(|(to, via)| self.is_end_to_end && via.is_some_and(|via| via != *to));
        let indirect: BTreeSet<PeerName> = indirect.map(|(to, _)| to).collect();
        self.indirect.set_peers(now, &indirect);
        let mut sessions = indirect
            .iter()
            .filter(|name| self.indirect.session(**name).is_some())
            .filter_map(|name| mesh.peer(*name));
        self.recheck_at = sessions
            .any(|peer| !self.indirect.is_with(peer.name, peer.uid))
            .then(|| now + RECHECK);
        // Sleeve must know a session before a table names it.
        self.out.append(&mut self.indirect.out);
        let floods = mesh.broadcast_routes();
        let sources = Sources {
            config: &self.config,
            mesh,
            neighbours: &self.neighbours,
            indirect: self.is_end_to_end.then_some(&self.indirect),
            mtu: self.mtu().bytes(),
        };
        let view = sources.view(floods);
        self.sleeve(SleeveCommand::Tables(Box::new(sources.sleeve_tables(&view))));
        if self.config.no_fastdp.is_none() {
            let tables = self.forwarding.update(now, &view);
            self.kernel(KernelCommand::Tables(tables));
        }
        if std::mem::take(&mut self.has_evicted) {
            self.kernel(KernelCommand::DropUnusedTunnels);
        }
    }

    fn kernel(&mut self, command: KernelCommand) {
        self.out.push(PathOutput::Command(PathCommand::Kernel(command)));
    }

    fn sleeve(&mut self, command: SleeveCommand) {
        self.out.push(PathOutput::Command(PathCommand::Sleeve(command)));
    }

    /// Passes an event to the switch of a connection, if that still exists, and carries out its actions.
    fn drive(&mut self, now: Now, mesh: &Mesh, conn: ConnId, event: impl FnOnce(&mut Switch) -> Vec<Action>) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };
        let mtu = self.config.mtu.bytes();
        if let Some(limits) = neighbour.udp_limits(mtu) {
            neighbour
                .switch
                .set_sleeve_mtu(u32::from(limits.mtu).min(mtu) as u16);
        }
        let actions = event(&mut neighbour.switch);
        self.timers.remove(&(neighbour.deadline, conn));
        neighbour.deadline = neighbour.switch.next_deadline();
        self.timers.insert((neighbour.deadline, conn));
        for action in actions {
            self.act(now, mesh, conn, action);
        }
    }

    fn act(&mut self, now: Now, mesh: &Mesh, conn: ConnId, action: Action) {
        let mtu = self.mtu().bytes();
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };
        let fastdp = neighbour.switch.fastdp().map(heartbeat::Path::remote);
        match action {
            // An acknowledged heartbeat moves frames to the path, and their next hop needs the route.
            Action::FastdpHeartbeat if neighbour.route.is_none() => {}
            Action::FastdpHeartbeat => match (
                neighbour.fast_path(mtu),
                mesh.short_id_of(neighbour.remote),
                mesh.short_id_of(self.config.name),
            ) {
                (Some(path), Some(dst), Some(src)) => {
                    let ids = (dst.get(), src.get());
                    let uid = neighbour.switch.conn_uid();
                    self.out.extend(neighbour.heartbeat_kinds().iter().map(|kind| {
                        PathOutput::Command(PathCommand::Heartbeat {
                            conn,
                            hop: path.next_hop(dst),
                            // The heartbeat has the maximum size, so that it also tests the MTU.
                            packet: heartbeat::packet(ids, uid, neighbour.mtu(mtu), *kind),
                        })
                    }));
                }
                (Some(_), None, _) => neighbour.problem = Some(Fallback::NoShortId),
                _ => {}
            },
            Action::FastdpMoved => {
                let Some(remote) = fastdp else { return };
                tracing::info!(address = %remote, "peer IP address changed");
                self.kernel(KernelCommand::Reroute(conn, remote));
                self.is_stale = true;
            }
            // This host's own reason stands, whether it is known before or after the peer's refusal.
            Action::Esp(Message::Refused) if fastdp.is_none() => {}
            Action::Esp(Message::Refused) => {
                self.give_up_esp(now, mesh, conn, "the peer cannot use ESP; its status shows why")
            }
            Action::StartNatT | Action::Esp(Message::NatT) => {
                let Some(alias) = mesh.short_id_of(neighbour.remote).map(crate::esp::alias) else {
                    return;
                };
                let Some(mut actions) = neighbour.switch.restart_in_udp(now, alias) else {
                    return;
                };
                if action == Action::StartNatT {
                    actions.extend(neighbour.switch.send_esp(&Message::NatT));
                }
                neighbour.path.remote.set_ip(alias);
                neighbour.path.outer = neighbour.switch.esp_outer();
                neighbour.path.has_fast_path = true;
                let path = neighbour.path.clone();
                self.kernel(KernelCommand::Open(conn, path));
                self.drive(now, mesh, conn, |_| actions);
            }
            Action::Esp(message) => self.kernel(KernelCommand::Keys(conn, message)),
            Action::Sleeve(special) => self.sleeve(SleeveCommand::Send(conn, special)),
            Action::Stream(Step::Dial(ticket)) => {
                let dial = neighbour
                    .dialled
                    .map(|to| SleeveCommand::Dial(conn, neighbour.path.local, to, ticket));
                if let Some(dial) = dial {
                    self.sleeve(dial);
                }
            }
            Action::Stream(step) => {
                let ticket = (step == Step::Offer).then(|| self.indirect.random());
                if let Some(ticket) = ticket {
                    self.sleeve(SleeveCommand::Expect(conn, ticket));
                }
                self.drive(now, mesh, conn, |switch| switch.send_ticket(ticket));
            }
            Action::ReflexiveAddress(mapped) => {
                neighbour.reflexive.mapped = Some(mapped);
                neighbour.reflexive.routers = None;
                self.is_stale = true;
                // The replies show how many routers lie between this host and one beyond its NAT.
                let is_translated = neighbour.is_encrypted() && mapped.ip() != neighbour.path.local;
                if is_translated {
                    neighbour.switch.downgrade_native_esp(NativeEsp::Translated);
                }
                if is_translated && let Some(to) = neighbour.switch.sleeve().and_then(Forwarder::remote) {
                    for ttl in LOW_TTLS {
                        let probe = Probe::request(ttl.into(), 0);
                        self.sleeve(SleeveCommand::Probe(conn, to, probe, Some(ttl)));
                    }
                }
            }
            Action::SleeveChanged => {
                if let Some(state) = neighbour.sleeve_state(mtu) {
                    tracing::debug!(peer = %neighbour.remote, ?state, "sleeve changed");
                    self.sleeve(SleeveCommand::Update(conn, state));
                }
                self.is_stale = true;
            }
            Action::Control { index, tag, data } => self.out.push(PathOutput::Control {
                conn,
                index,
                tag,
                data,
            }),
            Action::Established => self.out.push(PathOutput::Established(conn)),
            Action::Changed => {
                neighbour.log_overlay_change(now);
                self.is_stale = true;
            }
            Action::Close => {
                let reason = format!("no working forwarders to {}", neighbour.remote);
                self.out
                    .push(PathOutput::Close(conn, ConnectionError::other(reason)));
            }
        }
    }

    /// Handles a neighbour's probe. Its token is the TTL with which it was sent.
    fn on_probe(&mut self, conn: ConnId, probe: Probe, from: SocketAddr) {
        if !probe.is_reply {
            self.sleeve(SleeveCommand::Probe(conn, from, Probe::reply(probe.token), None));
        } else if let Some(Neighbour { reflexive, .. }) = self.neighbours.get_mut(&conn) {
            let routers = u8::try_from(probe.token.saturating_sub(1)).ok();
            reflexive.routers = routers.into_iter().chain(reflexive.routers).min();
            self.is_stale = true;
        }
    }

    fn on_heartbeat(&mut self, now: Now, mesh: &Mesh, heartbeat: &Heartbeat) {
        let is_traffic = heartbeat.frame_len == 0;
        let id = ShortId::new(if is_traffic { heartbeat.dst } else { heartbeat.src }.into());
        let Some(conn) = id.and_then(|id| mesh.connection_to(mesh.short_id_owner(id)?)) else {
            return;
        };
        if is_traffic {
            self.neighbours
                .entry(conn)
                .and_modify(|n| n.traffic_at = Some(now));
            return self.drive(now, mesh, conn, |switch| switch.on_traffic(now, true));
        }
        let received = ReceivedHeartbeat {
            conn_uid: heartbeat.conn_uid,
            frame_len: heartbeat.frame_len,
            claimed_len: heartbeat.claimed_len,
            kind: heartbeat.kind,
            from: ip_addr(heartbeat.outer_src),
        };
        self.drive(now, mesh, conn, |switch| switch.on_heartbeat(now, received));
    }

    fn on_heartbeat_sent(&mut self, conn: ConnId, result: Result<(), SendError>) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };
        let Some(remote) = neighbour.switch.fastdp().map(heartbeat::Path::remote) else {
            return;
        };
        let remote = neighbour.switch.esp_outer().map_or(remote, |outer| outer.ip());
        let mtu = neighbour.mtu(self.config.mtu.bytes());
        let problem = result.as_ref().err().map(|error| match error {
            SendError::TooBig => Fallback::MtuTooLarge { address: remote, mtu },
            SendError::Other(error) => Fallback::SendFailed {
                address: remote,
                error: error.clone(),
            },
        });
        if std::mem::replace(&mut neighbour.problem, problem) != neighbour.problem
            && result == Err(SendError::TooBig)
        {
            // The route has the path's new MTU.
            self.kernel(KernelCommand::Reroute(conn, remote));
        }
    }

    /// Slows down the heartbeats of paths that have become idle, and speeds up those whose notification was lost.
    fn on_traffic(&mut self, now: Now, mesh: &Mesh, used: &BTreeSet<u16>) {
        let changed = self.neighbours.iter().filter_map(|(conn, neighbour)| {
            let had_traffic = neighbour.switch.fastdp()?.has_traffic()?;
            let has_traffic = mesh
                .short_id_of(neighbour.remote)
                .is_some_and(|id| used.contains(&id.get()))
                || neighbour.traffic_at.is_some_and(|at| now < at + TRAFFIC_RACE);
            (has_traffic != had_traffic).then_some((*conn, has_traffic))
        });
        for (conn, has_traffic) in Vec::from_iter(changed) {
            self.drive(now, mesh, conn, |switch| switch.on_traffic(now, has_traffic));
        }
    }

    fn on_tunnel(&mut self, now: Now, mesh: &Mesh, conn: ConnId, event: TunnelEvent) {
        match event {
            TunnelEvent::Offer(keys) => self.send_esp(now, mesh, conn, &keys),
            TunnelEvent::Encrypting => {
                self.send_esp(now, mesh, conn, &Message::InUse);
                self.drive(now, mesh, conn, Switch::on_keys);
            }
            TunnelEvent::Unusable(why) => self.give_up_esp(now, mesh, conn, &why),
            TunnelEvent::Deleted => {
                let reason = "another program has deleted the IPsec states of a connection";
                tracing::warn!(error = %reason, "connecting again for new keys");
                self.out
                    .push(PathOutput::Close(conn, ConnectionError::other(reason)));
            }
        }
    }

    fn send_esp(&mut self, now: Now, mesh: &Mesh, conn: ConnId, message: &Message) {
        if matches!(message, Message::Keys(_))
            || self.neighbours.get(&conn).is_some_and(|n| !n.is_weave_net())
        {
            self.drive(now, mesh, conn, |switch| switch.send_esp(message));
        }
    }

    /// Falls back to sleeve for the rest of the connection.
    fn give_up_esp(&mut self, now: Now, mesh: &Mesh, conn: ConnId, why: &str) {
        self.send_esp(now, mesh, conn, &Message::Refused);
        self.kernel(KernelCommand::Keys(conn, Message::Refused));
        self.drive(now, mesh, conn, |switch| {
            switch.disable_fastdp(
                now,
                Fallback::CannotEncrypt {
                    error: why.to_owned(),
                },
            )
        });
    }
}
