//! Simulated threads of sleeve: sessions, probes, and the fragments that relays pass on.
//!
//! `Sleeve` holds the sessions and tables that the node has commanded. Nothing is really encrypted:
//! a packet carries its seal, and the receiver accepts it if one of its sessions matches.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use weave_node::NodeInput;
use weave_paths::sleeve::headers::{ETH_LEN, RECORD_HEADER_LEN, packet_overhead};
use weave_paths::sleeve::{
    self, NextHop, PathEvent, PathState, Probe, SleeveConnection, SleeveRoute, SleeveTables,
    SleeveTransport, SpecialFrame,
};
use weave_paths::{PathInput, SessionId, SleeveCommand, TrafficSource};
use weave_types::Now;
use weave_types::name::PeerName;

use super::packets::{Frame, FrameContent, Packet, PacketWrapping};
use crate::underlay::{Dropped, Header, INTERFACE_MTU};
use crate::{Daemon, Protocol, World, name, node_of};

/// Length of the headers of IP and UDP, in bytes.
const IP_UDP: usize = 28;
/// Length of the headers of IP and TCP, and of a packet's prefix in a stream, in bytes.
const IP_TCP: usize = 54;
/// Length of a probe's frame without padding, in bytes.
const PROBE_LEN: usize = 16;
/// Length of the observed address in a reply, in bytes.
const OBSERVED_LEN: usize = 6;
/// Time for which a frame waits for its path.
const HOLD_TIME: Duration = Duration::from_secs(5);

/// Session ID or name with which a packet begins, and its encryption.
#[derive(Clone)]
pub(super) struct SleeveSeal {
    id: PeerName,
    cipher: Option<sleeve::SleeveEncryption>,
}

impl SleeveSeal {
    /// Returns the bytes that a packet has in addition to its frame.
    fn overhead(&self) -> usize {
        packet_overhead(self.cipher.is_some()) + RECORD_HEADER_LEN
    }
}

/// Protection of one of sleeve's packets.
pub(super) struct SleeveSeals {
    outer: SleeveSeal,
    /// Seal of the packet whose fragments this one carries.
    inner: Option<SleeveSeal>,
}

pub(super) struct Session {
    pub peer: usize,
    pub seal: SleeveSeal,
    received_id: PeerName,
    strict_source: bool,
    state: PathState,
}

impl Session {
    fn new(own: PeerName, connection: SleeveConnection, state: PathState) -> Self {
        let (id, received_id) = connection.session_ids.unwrap_or((own, connection.remote));
        Self {
            peer: node_of(connection.remote),
            strict_source: connection.strict_source && connection.session.is_none(),
            seal: SleeveSeal {
                id,
                cipher: connection.session,
            },
            received_id,
            state,
        }
    }

    fn accepts(&self, seal: &SleeveSeal) -> bool {
        if self.received_id != seal.id {
            return false;
        }

        match (&self.seal.cipher, &seal.cipher) {
            (Some(ours), Some(theirs)) => {
                ours.key == theirs.key
                    && ours.aes_gcm == theirs.aes_gcm
                    && ours.outbound != theirs.outbound
            }
            (None, None) => true,
            _ => false,
        }
    }

    /// Returns the header of the packets that carry frames; `None` if they go in the stream.
    fn header(&self) -> Result<Option<Header>, Dropped> {
        match self.state.transport {
            SleeveTransport::Tcp => Ok(None),
            SleeveTransport::Relay => Err("the session with the relay is relayed itself"),
            SleeveTransport::Udp | SleeveTransport::MtuLimited => {
                let to = self.state.remote.ok_or("the session has no address")?;
                Ok(Some(Header {
                    local: Some(self.state.local),
                    ..Header::new(Protocol::Udp, to)
                }))
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Sleeve {
    pub sessions: BTreeMap<SessionId, Session>,
    pub tables: Box<SleeveTables>,
    /// Frames that wait for a path, with the times at which they are dropped.
    held: Vec<(Now, Frame)>,
}

impl Sleeve {
    /// Returns the session that accepts a packet.
    pub fn open(&self, seal: &SleeveSeal) -> Result<SessionId, Dropped> {
        let found = self
            .sessions
            .iter()
            .rfind(|(_, session)| session.accepts(seal));
        found
            .map(|(id, _)| *id)
            .ok_or("the receiver has no such session")
    }
}

impl World<Daemon> {
    fn session(&self, node: usize, id: SessionId) -> Result<&Session, Dropped> {
        self.nodes[node]
            .data_path
            .sleeve
            .sessions
            .get(&id)
            .ok_or("the sender has no such session")
    }

    /// Returns the session that a command names, which must exist.
    fn commanded_session(&self, node: usize, id: SessionId) -> &Session {
        self.session(node, id).unwrap_or_else(|_| {
            self.fail(&format!(
                "peer {node} uses {id:?}, which sleeve does not have"
            ))
        })
    }

    pub(super) fn command_sleeve(&mut self, node: usize, command: SleeveCommand) {
        let sleeve = &mut self.nodes[node].data_path.sleeve;
        match command {
            SleeveCommand::Add(connection, state) => {
                sleeve
                    .sessions
                    .insert(connection.id, Session::new(name(node), connection, state));
            }
            SleeveCommand::Update(id, state) => match sleeve.sessions.get_mut(&id) {
                Some(session) => session.state = state,
                None => self.fail(&format!(
                    "peer {node} updates {id:?}, which sleeve does not have"
                )),
            },
            SleeveCommand::Remove(id) => drop(sleeve.sessions.remove(&id)),
            SleeveCommand::Send(id, special) => self.send_special(node, id, special),
            SleeveCommand::Probe {
                session,
                route,
                local,
                ttl,
                probe,
            } => self.send_probe(node, session, route, local, ttl, probe),
            SleeveCommand::Dial(peer, local, target, ticket) => {
                self.dial_stream(node, node_of(peer), local, target, ticket)
            }
            SleeveCommand::Expect(peer, ticket) => self.expect_stream(node, node_of(peer), ticket),
            SleeveCommand::CloseStream(peer) => self.close_stream(node, node_of(peer)),
            SleeveCommand::Tables(tables) => {
                sleeve.tables = tables;
                self.send_held(node);
            }
            SleeveCommand::ForgetPeer(_) => {}
        }
    }

    fn send_special(&mut self, node: usize, id: SessionId, special: SpecialFrame) {
        let session = self.commanded_session(node, id);
        let Ok(header) = session.header() else {
            self.fail(&format!(
                "peer {node} sends {special:?} before sleeve has an address"
            ));
        };

        let len = match special {
            SpecialFrame::MtuTest { mtu } => ETH_LEN + usize::from(mtu),
            SpecialFrame::MtuProvocation => 60_000,
            // IP fragments pass every link, so their test counts as short.
            _ => 22,
        };

        let frame = Frame::new(node, session.peer, len, FrameContent::Special(special));
        let result = self.send_sealed(node, id, header, None, frame);
        self.log_unsent(node, frame, result);
    }

    fn send_probe(
        &mut self,
        node: usize,
        id: SessionId,
        route: SleeveRoute,
        local: Option<IpAddr>,
        ttl: Option<u8>,
        probe: Probe,
    ) {
        let session = self.commanded_session(node, id);

        // A turn takes no time here, but a real peer's frames can arrive between two commands.
        let invites_frames = probe.is_reply && matches!(route, SleeveRoute::Udp(_));
        if invites_frames && session.strict_source && session.state.remote.is_none() {
            self.fail(&format!(
                "peer {node} answers a probe before sleeve accepts frames in {id:?}"
            ));
        }

        let seal = session.seal.clone();
        let unpadded = PROBE_LEN + probe.observed.map_or(0, |_| OBSERVED_LEN);
        let len = unpadded.max(ETH_LEN + usize::from(probe.mtu));
        let content = FrameContent::Special(SpecialFrame::Probe(Probe { mtu: 0, ..probe }));
        let frame = Frame::new(node, session.peer, len, content);

        let result = match route {
            SleeveRoute::Udp(to) => {
                let header = Header {
                    protocol: Protocol::Udp,
                    local,
                    to,
                    ttl,
                };
                self.send_sealed(node, id, Some(header), None, frame)
            }
            SleeveRoute::Tcp => self.send_sealed(node, id, None, None, frame),
            SleeveRoute::Relay(relay) => self.send_fragments(node, relay, seal, frame),
        };
        self.log_unsent(node, frame, result);
    }

    /// Sends a container's frame by sleeve's tables, or holds it until its path is open.
    pub(super) fn send_by_sleeve(&mut self, node: usize, frame: Frame) -> Result<(), Dropped> {
        self.check_threads(node)?;

        let peer = name(frame.to);
        if self.nodes[node]
            .data_path
            .sleeve
            .tables
            .on_demand
            .contains(&peer)
        {
            self.report(node, PathInput::Demand(peer));
            let held = &mut self.nodes[node].data_path.sleeve.held;
            held.push((self.now + HOLD_TIME, frame));
            return Ok(());
        }

        self.send_to_next_hop(node, frame)
    }

    fn send_held(&mut self, node: usize) {
        let now = self.now;
        let Sleeve { tables, held, .. } = &mut self.nodes[node].data_path.sleeve;
        held.retain(|(until, _)| now < *until);

        let ready = held.extract_if(.., |(_, frame)| {
            tables.unicast.contains_key(&name(frame.to))
        });
        let ready: Vec<_> = ready.collect();

        for (_, frame) in ready {
            let result = self.send_to_next_hop(node, frame);
            self.log_unsent(node, frame, result);
        }
    }

    fn send_to_next_hop(&mut self, node: usize, mut frame: Frame) -> Result<(), Dropped> {
        let id = match self.nodes[node]
            .data_path
            .sleeve
            .tables
            .unicast
            .get(&name(frame.to))
        {
            None => return Err("no next hop in sleeve"),
            Some(&NextHop::Sleeve(id)) => id,
            // The kernel's table lags behind.
            Some(&NextHop::Vxlan {
                remote,
                local,
                mtu,
                tunnel,
            }) => {
                let flags = if self.nodes[node].launch.has_password {
                    weave_common::NextHop::ENCRYPTED
                } else {
                    weave_common::NextHop::STACK
                };
                let hop = weave_common::NextHop {
                    flags,
                    remote_ip: weave_common::host_ip(remote.ip()),
                    local_ip: weave_common::host_ip(local),
                    port: remote.port(),
                    tunnel,
                    ..Default::default()
                };
                frame.len = frame.len.min(ETH_LEN + usize::from(mtu));
                return self.send_vxlan(node, &hop, frame);
            }
        };

        let session = self.session(node, id)?;
        let peer = name(session.peer);
        let seal = session.seal.clone();
        let header = session.header();
        let state = session.state;

        frame.len = frame.len.min(ETH_LEN + usize::from(state.limits.mtu));
        self.count_sent(node, TrafficSource::Sleeve(peer), &frame);

        match state.transport {
            SleeveTransport::Relay => self.send_fragments(node, peer, seal, frame),
            SleeveTransport::MtuLimited => self.send_sealed(node, id, header?, Some(seal), frame),
            SleeveTransport::Udp | SleeveTransport::Tcp => {
                self.send_sealed(node, id, header?, None, frame)
            }
        }
    }

    fn send_fragments(
        &mut self,
        node: usize,
        towards: PeerName,
        inner: SleeveSeal,
        frame: Frame,
    ) -> Result<(), Dropped> {
        let relays = &self.nodes[node].data_path.sleeve.tables.relays;
        let id = *relays.get(&towards).ok_or("no entry in Tables::relays")?;
        let session = self.session(node, id)?;
        let header = session.header()?;

        let source = TrafficSource::Sleeve(name(session.peer));
        self.count_sent(node, source, &frame);
        self.send_sealed(node, id, header, Some(inner), frame)
    }

    /// Sends a packet of a session in UDP, or without a header in the stream. The longest fragment
    /// stands for all.
    fn send_sealed(
        &mut self,
        node: usize,
        id: SessionId,
        header: Option<Header>,
        inner: Option<SleeveSeal>,
        frame: Frame,
    ) -> Result<(), Dropped> {
        let session = self.session(node, id)?;
        let peer = session.peer;
        let outer = session.seal.clone();
        if outer.cipher.is_none() && self.nodes[node].launch.has_password {
            self.fail(&format!("peer {node} sends unencrypted packets in {id:?}"));
        }

        let mut payload = outer.overhead() + frame.len;
        if let Some(inner) = &inner {
            payload += ETH_LEN + inner.overhead();
            payload = payload.min(usize::from(session.state.limits.max_payload));
        }

        let wrapping = PacketWrapping::Sleeve(SleeveSeals { outer, inner });
        let packet = |header, len| Packet {
            sender: node,
            header,
            len,
            wrapping,
            frame,
        };

        match header {
            Some(_) if IP_UDP + payload > usize::from(INTERFACE_MTU) => {
                self.report(
                    node,
                    PathInput::Sleeve(
                        id,
                        PathEvent::TooBig {
                            path_mtu: INTERFACE_MTU,
                        },
                    ),
                );
                return Err("longer than the interface's MTU");
            }
            Some(header) => self.send_datagram(packet(header, IP_UDP + payload)),
            None => {
                let stream = self.stream(node, peer).ok_or("no TCP stream")?;
                let header = Header::new(Protocol::Tcp, stream.target);
                self.send_in_stream(packet(header, IP_TCP + payload), peer, stream);
            }
        }

        Ok(())
    }

    fn check_threads(&self, node: usize) -> Result<(), Dropped> {
        if !self.nodes[node].up || self.nodes[node].is_paused() {
            return Err("sleeve's threads do not run");
        }
        Ok(())
    }

    pub(super) fn receive_sleeve(
        &mut self,
        node: usize,
        packet: &Packet,
        seals: &SleeveSeals,
        mut route: SleeveRoute,
    ) -> Result<(), Dropped> {
        if !self.nodes[node].up {
            return Err("the receiver's daemon is down");
        }

        let frame = packet.frame;
        let mut id = self.nodes[node].data_path.sleeve.open(&seals.outer)?;
        let session = self.session(node, id)?;
        let neighbour = session.peer;

        // Special frames for a paused daemon wait in its socket.
        if frame.is_ping() || frame.to != node {
            self.check_threads(node)?;
            if let SleeveRoute::Udp(source) = route
                && session.strict_source
                && session
                    .state
                    .remote
                    .is_some_and(|remote| remote.ip() != source.ip())
            {
                return Err("unencrypted, and from another address");
            }
        }

        self.count_received(node, TrafficSource::Sleeve(name(neighbour)), &frame);

        if let Some(inner) = &seals.inner {
            if frame.to != node {
                return self.send_fragments(
                    node,
                    name(frame.to),
                    inner.clone(),
                    frame.relayed_by(node)?,
                );
            }

            id = self.nodes[node].data_path.sleeve.open(inner)?;
            route = SleeveRoute::Relay(name(neighbour));
            if neighbour != frame.from {
                self.count_received(node, TrafficSource::Sleeve(name(frame.from)), &frame);
            }
        }

        let FrameContent::Special(special) = frame.content else {
            if !self.nodes[node]
                .data_path
                .sleeve
                .tables
                .known
                .contains(&name(frame.from))
            {
                return Err("the source is not in Tables::known");
            }
            return self.receive_ping(node, packet);
        };

        let event = match (special, route) {
            (SpecialFrame::Probe(probe), _) => PathEvent::Probe(probe, route),
            (SpecialFrame::Heartbeat { conn_uid }, SleeveRoute::Udp(from)) => {
                PathEvent::Heartbeat { conn_uid, from }
            }
            (SpecialFrame::FragmentationTest, _) => PathEvent::FragmentationTest,
            (SpecialFrame::MtuTest { mtu }, _) => PathEvent::MtuTest { mtu },
            (SpecialFrame::Heartbeat { .. } | SpecialFrame::MtuProvocation, _) => {
                return Err("ignored");
            }
        };

        self.tell(node, NodeInput::Path(PathInput::Sleeve(id, event)));
        Ok(())
    }
}
