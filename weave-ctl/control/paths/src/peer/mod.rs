//! One weave peer: its session and its table of paths, with or without a connection.
//!
//! An event only records what it has learnt. [`WeavePeer::advance`] then derives everything else
//! from the state: which paths exist, which are used, and what has to be sent.
//!
//! # States
//! A peer is *reachable* while the mesh can carry messages to it. Otherwise it has no session, and
//! its addresses are kept for [`LINGER`] in case its daemon is restarting. The state of an
//! unencrypted peer is dropped with its connection. In a partial mesh, the state of a peer without
//! a connection is dropped once neither end has frames for the other.
//!
//! # Invariants
//! - Frames take a path only after a reply has validated it.
//! - An encrypted peer has no unencrypted path.

mod connection;
mod kernel;
mod probes;
mod punching;
mod release;
mod selection;
mod session;
mod status;
mod tunnels;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use weave_types::Now;
use weave_types::name::{PeerName, ShortId};

pub(crate) use self::connection::announced;
use self::connection::{HopCount, PeerMeshConnection};
use self::kernel::TunnelHandover;
use self::punching::HolePunching;
use self::selection::{PathChoices, SurveySchedule};
use self::session::PeerSessions;
use self::tunnels::SessionTunnels;
use crate::adjacency::Adjacency;
use crate::esp::Encapsulation;
use crate::forwarding::{Overlay, SleevePath};
use crate::gatherer::ReflexiveAddress;
use crate::host::{LocalHostState, PathContext};
use crate::key_exchange::KeyExchange;
use crate::message::PathMessage;
use crate::prober::{KEEPALIVE, PathId, PathsInUse, Prober};
use crate::sleeve::headers::{MAX_PAYLOAD, SleeveHeaders};
use crate::sleeve::{PathState, SleeveLimits, SleeveTransport};
use crate::{PathOutput, SleeveCommand};

/// Time for which an unreachable peer is remembered. NAT routers keep a mapping for about as long.
const LINGER: Duration = Duration::from_secs(30);
/// Time for which the end with the higher name waits for the other's keepalive.
const KEEPALIVE_SLACK: Duration = Duration::from_secs(2);
/// Maximum length of a packet on a TCP stream, in bytes. It is limited because the receiver must
/// wait for a whole packet before it can decrypt any of it.
const STREAM_PAYLOAD: u16 = 16 << 10;
/// UDP payload that fits every path that carries IPv6, in bytes.
const SAFE_PAYLOAD: u16 = 1232;

/// Whether the frames for a peer are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FramePrivacy {
    Plain,
    Encrypted,
}

/// State of one peer.
pub(crate) struct WeavePeer {
    name: PeerName,
    /// Whether this host has the lower name. The leader takes the actions that only one end should
    /// take.
    is_leader: bool,
    pub(crate) is_encrypted: bool,
    short_id: Option<ShortId>,
    /// Time at which the peer is forgotten; `None` while it is reachable.
    pub(crate) expires: Option<Now>,
    /// Deadline under which the peer is currently listed in the timer queue.
    pub(crate) deadline: Option<Now>,
    connection: Option<PeerMeshConnection>,
    sessions: PeerSessions,
    pub(crate) prober: Prober,
    choices: PathChoices,
    surveys: SurveySchedule,
    punching: HolePunching,
    handover: Option<TunnelHandover>,
    /// The peer's part of the forwarding tables.
    pub(crate) adjacency: Adjacency,
    /// This host's reflexive addresses, as seen by a peer with a TCP connection.
    pub(crate) reflexive: Vec<ReflexiveAddress>,
    /// Latest [`PathOutput::DirectAddress`].
    direct_address: Option<SocketAddr>,
    overlay_since: Now,
    /// Time of the latest [`PathMessage::Idle`], while this host is idle.
    offered_release_at: Option<Now>,
}

impl WeavePeer {
    /// Creates a peer that is not reachable yet.
    pub(crate) fn new(now: Now, own_name: PeerName, name: PeerName, privacy: FramePrivacy) -> Self {
        let is_leader = own_name < name;
        let keepalive = if is_leader {
            KEEPALIVE
        } else {
            KEEPALIVE + KEEPALIVE_SLACK
        };

        Self {
            name,
            is_leader,
            is_encrypted: privacy == FramePrivacy::Encrypted,
            short_id: None,
            expires: Some(now + LINGER),
            deadline: None,
            connection: None,
            sessions: PeerSessions::new(KeyExchange::new(own_name, name)),
            prober: Prober::new(now, keepalive),
            choices: PathChoices::default(),
            surveys: SurveySchedule::default(),
            punching: HolePunching::default(),
            handover: None,
            adjacency: Adjacency::default(),
            reflexive: Vec::new(),
            direct_address: None,
            overlay_since: now,
            offered_release_at: None,
        }
    }

    pub(crate) fn is_reachable(&self) -> bool {
        self.expires.is_none()
    }

    pub(crate) fn has_connection(&self) -> bool {
        self.connection.is_some()
    }

    pub(crate) fn has_session(&self) -> bool {
        self.sessions.current.is_some()
    }

    pub(crate) fn set_reachable(&mut self, now: Now) {
        if self.expires.take().is_some() {
            self.prober.check_all(now);
        }
    }

    pub(crate) fn set_unreachable(&mut self, cx: &mut PathContext<'_>) {
        if self.is_reachable() {
            self.expires = Some(cx.now() + LINGER);
            self.end_sessions(cx.host);
        }
    }

    /// Returns whether the peer has to [advance](Self::advance) after a change of the topology.
    pub(crate) fn depends_on_topology(&self, now: Now, short_id: Option<ShortId>) -> bool {
        self.short_id != short_id
            || (self.is_encrypted && (self.tcp().is_none() || self.needs_relay(now)))
    }

    /// Releases all of the peer's resources in the data path.
    pub(crate) fn close(mut self, host: &mut LocalHostState) {
        self.disconnect(host);
        self.end_sessions(host);
        host.relays.remove(&self.name);
        host.is_stale = true;
        if self.direct_address.is_some() {
            host.out.push(PathOutput::DirectAddress(self.name, None));
        }
    }

    fn on_message(&mut self, cx: &mut PathContext<'_>, message: PathMessage) {
        match message {
            PathMessage::Flight(flight) => self.on_flight(cx, flight),
            PathMessage::Probe(probe) => self.on_probe(cx, PathId::Mesh, probe),
            PathMessage::Candidates(step, theirs) => self.on_candidates(cx, step, theirs),
            PathMessage::StreamRequest => self.on_stream_request(cx.now()),
            PathMessage::StreamTicket(ticket) => self.on_stream_ticket(cx.host, ticket),
            PathMessage::Idle => self.on_idle(cx),
            PathMessage::Released => self.on_released(cx),
        }
    }

    /// Does all work that is due, and records the next deadline in `cx.clock`.
    pub(crate) fn advance(&mut self, cx: &mut PathContext<'_>) {
        self.short_id = cx.mesh.short_id_of(self.name);
        if self.sessions.current.is_some() {
            self.seek_silent_neighbour(cx);
            self.list_addresses(cx);
            self.list_kernel_paths(cx);
            self.select(cx.now());
            self.list_relays(cx);
            self.survey(cx);
            self.send_due_probes(cx);

            // Select again, because the probes above may have concluded an MTU search.
            self.select(cx.now());
            self.maintain_tunnels(cx);
            self.finish_handover(cx);
            self.seek_direct_path(cx);
            self.seek_stream(cx);
            self.offer_release(cx);
        }

        self.maintain_sessions(cx);
        if self.sessions.current.is_none() {
            self.prober.in_use = PathsInUse::default();
        }

        self.publish(cx);
        self.watch_connection(cx);
    }

    fn has_sleeve(&self, host: &LocalHostState) -> bool {
        host.config.has_sleeve
            && self
                .sessions
                .current
                .as_ref()
                .is_some_and(|session| session.theirs.has_sleeve)
    }

    /// Returns the smaller of both hosts' overlay MTUs, in bytes.
    fn pair_mtu(&self, host: &LocalHostState) -> u16 {
        let theirs = self
            .sessions
            .current
            .as_ref()
            .map(|session| session.theirs.mtu);
        host.mtu().min(theirs.unwrap_or(u16::MAX))
    }

    /// Returns the path that frames take.
    fn selected(&self) -> Option<PathId> {
        self.handover
            .as_ref()
            .map(|handover| handover.id)
            .or(self.prober.in_use.frames)
    }

    /// Returns the length of sleeve's UDP payload for an inner packet of `mtu` bytes.
    fn sleeve_payload(&self, mtu: u16) -> u16 {
        let headers = SleeveHeaders {
            ipv6: false,
            sealed: self.is_encrypted,
        };
        mtu.saturating_add(headers.mtu_overhead() - headers.ip_udp())
            .min(MAX_PAYLOAD)
    }

    /// Returns the addresses, size limits and transport that sleeve's threads use for this peer.
    fn sleeve_state(&self, host: &LocalHostState) -> PathState {
        let in_use = self.prober.in_use;
        // Fall back to any known address, even if it is not validated yet. Sleeve accepts
        // unencrypted frames only from `remote`, and the peer may start sending first.
        let remote = in_use
            .direct
            .or(in_use.sleeve)
            .and_then(PathId::udp_address)
            .or_else(|| self.prober.iter().find_map(|(id, _)| id.udp_address()));

        let full = self.pair_mtu(host);
        let (transport, mtu, max_payload) = match in_use
            .sleeve
            .and_then(|id| Some((id, self.prober.get(id)?)))
        {
            None => (SleeveTransport::Udp, full, self.sleeve_payload(full)),
            Some((PathId::Tcp, _)) => (
                SleeveTransport::Tcp,
                full,
                self.sleeve_payload(full).max(STREAM_PAYLOAD),
            ),
            Some((PathId::Relay(_), _)) => {
                (SleeveTransport::Relay, full, self.sleeve_payload(full))
            }
            Some((_, path)) if self.tcp().is_some() || path.mtu.found() == Some(full) => (
                SleeveTransport::Udp,
                path.mtu.expected(),
                self.sleeve_payload(path.mtu.expected()),
            ),
            // Keep the full MTU, which containers already had through the relay, but limit the size
            // of the UDP packets.
            Some((_, path)) => (
                SleeveTransport::MtuLimited,
                full,
                self.sleeve_payload(path.mtu.expected()).min(SAFE_PAYLOAD),
            ),
        };

        PathState {
            local: remote.map_or(Ipv4Addr::UNSPECIFIED.into(), |remote| {
                self.local_for(remote)
            }),
            remote,
            limits: SleeveLimits {
                mtu,
                max_payload,
                fragmentation: false,
            },
            transport,
        }
    }

    fn compute_adjacency(&self, host: &LocalHostState) -> Adjacency {
        let tries_fast_path = self.fast_path_obstacle(host).is_none()
            && self.tunnels().and_then(SessionTunnels::refusal).is_none();

        let first_choice = if self.is_encrypted {
            PathId::Esp(Encapsulation::Native)
        } else {
            PathId::Vxlan
        };
        let kernel = self
            .selected()
            .filter(|id| id.is_kernel())
            .unwrap_or(first_choice);
        let fast_path = match &self.handover {
            Some(handover) => Some(handover.path),
            None if tries_fast_path => self.fast_path(host, kernel),
            None => None,
        };

        let mtu = fast_path.map_or(0, |path| path.mtu);
        // Frames that this host relays may be longer than those of its own containers.
        let may_exceed = mtu == u32::from(host.mtu()) && !host.config.is_open_vswitch;
        let sleeve = self.prober.in_use.sleeve;
        let session = self.sessions.current.as_ref();

        Adjacency {
            overlay: self.selected().map(|id| {
                if id.is_kernel() {
                    Overlay::Fastdp
                } else {
                    Overlay::Sleeve
                }
            }),
            tries_fast_path,
            fast_path,
            vxlan_limit: if may_exceed {
                self.route_limit(kernel).unwrap_or(mtu)
            } else {
                mtu
            },
            sleeve: session.map(|session| {
                (
                    session.id,
                    SleevePath {
                        mtu: session.state.limits.mtu.into(),
                        usable: sleeve.is_some(),
                    },
                )
            }),
            first_hop: sleeve.map(|id| id.relay().unwrap_or(self.name)),
        }
    }

    fn compute_reflexive(&self, host: &LocalHostState) -> Vec<ReflexiveAddress> {
        let Some(connection) = self.tcp() else {
            return Vec::new();
        };

        let mut seen: Vec<_> = self
            .prober
            .iter()
            .filter(|(_, path)| path.is_working() && path.observed.is_some())
            .map(|(_, path)| path.observed)
            .collect();
        if seen.is_empty() {
            seen.push(None);
        }

        let is_pending = self.is_encrypted
            && connection.hop_count != HopCount::Done
            && (self.sessions.current.is_none() || !self.lacks_udp(host));
        seen.into_iter()
            .map(|mapped| ReflexiveAddress {
                local: connection.local,
                mapped,
                routers: connection.routers,
                is_pending,
            })
            .collect()
    }

    /// Tells sleeve's threads what has changed.
    fn update_sleeve(&mut self, host: &mut LocalHostState) {
        let state = self.sleeve_state(host);
        if let Some(session) = self
            .sessions
            .current
            .as_mut()
            .filter(|session| session.state != state)
        {
            tracing::debug!(peer = %self.name, ?state, "sleeve changed");
            session.state = state;
            host.sleeve(SleeveCommand::Update(session.id, state));
        }
    }

    /// Tells the rest of the daemon what has changed.
    fn publish(&mut self, cx: &mut PathContext<'_>) {
        self.update_sleeve(cx.host);

        let adjacency = self.compute_adjacency(cx.host);
        let before = std::mem::replace(&mut self.adjacency, adjacency);
        cx.host.is_stale |= before != self.adjacency;
        if before.overlay != self.adjacency.overlay {
            self.overlay_since = cx.now();
            // Don't log changes for a peer that has left the topology. It loses its fast path just
            // before its session, which would look like a fallback.
            if cx.mesh.peer(self.name).is_some() {
                self.log_overlay_change(cx, before.overlay);
            }
        }

        let reflexive = self.compute_reflexive(cx.host);
        cx.host.is_stale |= reflexive != self.reflexive;
        self.reflexive = reflexive;

        let direct = self.prober.in_use.sleeve.filter(|id| id.is_direct());
        match direct.and_then(|id| self.prober.get(id)?.quality.shortest()) {
            Some(round_trip) if self.is_reachable() => cx.host.relays.insert(self.name, round_trip),
            _ => cx.host.relays.remove(&self.name),
        };

        let address = self.prober.in_use.direct.and_then(PathId::udp_address);
        if self.is_encrypted && self.direct_address != address {
            self.direct_address = address;
            cx.host
                .out
                .push(PathOutput::DirectAddress(self.name, address));
        }
    }
}
