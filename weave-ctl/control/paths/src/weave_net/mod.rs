//! Paths to neighbours that run Weave Net 2, using its heartbeats, MTU tests and control messages
//! (wire.md 6 to 8). This protocol is frozen. `WeaveNetAdapter` passes each event to the affected
//! neighbour only.
//!
//! # States
//! Each connection has a neighbour, whose overlay switch stores the state of its paths.
//!
//! # Invariants
//! - The timer queue contains the next deadline of each neighbour.

pub mod forwarder;
mod heartbeat;
mod heartbeat_timing;
pub mod key_message;
mod liveness;
mod neighbour;
pub mod pmtu;
mod switch;

use std::collections::{BTreeMap, BTreeSet};

use weave_common::ip_addr;
use weave_mesh::ConnId;
use weave_mesh::core::Mesh;
use weave_types::Now;
use weave_types::connection::ConnectionError;
use weave_types::fallback::Fallback;
use weave_types::name::PeerName;

use self::forwarder::Forwarder;
use self::heartbeat::{HeartbeatPath, ReceivedHeartbeat};
use self::neighbour::WeaveNetNeighbour;
use self::switch::{OverlaySwitch, SwitchAction};
use crate::adjacency::{Adjacency, PathStatus};
use crate::esp::KeyParameters;
use crate::sleeve::{PathEvent, SleeveConnection, SleeveEncryption};
use crate::{
    Config, KernelCommand, NewConnection, PathCommand, PathInput, PathOutput, SendError, SessionId,
    SleeveCommand, TrafficSource, UnderlayRoute,
};

/// Change of the ESP tunnel to a Weave Net peer (wire.md 8.9).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelEvent {
    /// This host can decrypt with this key.
    Offer(KeyParameters),
    /// This host encrypts with the neighbour's key.
    Encrypting,
    /// The tunnel cannot be used on this connection; the text says why.
    Unusable(String),
    /// Another program has deleted the IPsec states. Only a new connection brings new keys.
    Deleted,
}

/// Paths to all neighbours that run Weave Net.
pub(crate) struct WeaveNetAdapter {
    config: Config,
    neighbours: BTreeMap<ConnId, WeaveNetNeighbour>,
    /// Next deadline of each neighbour.
    timers: BTreeSet<(Now, ConnId)>,
    is_changed: bool,
    out: Vec<PathOutput>,
}

impl WeaveNetAdapter {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            config,
            neighbours: BTreeMap::new(),
            timers: BTreeSet::new(),
            is_changed: false,
            out: Vec::new(),
        }
    }

    pub(crate) fn has(&self, conn: ConnId) -> bool {
        self.neighbours.contains_key(&conn)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.neighbours.is_empty()
    }

    /// Returns the outputs since the last call.
    pub(crate) fn take_outputs(&mut self) -> Vec<PathOutput> {
        std::mem::take(&mut self.out)
    }

    /// Returns whether [`Self::adjacencies`] may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Returns the time at which [`Self::tick`] has to be called.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(crate) fn adjacencies(&self) -> impl Iterator<Item = (PeerName, Adjacency)> {
        self.neighbours.iter().map(|(conn, neighbour)| {
            let session = SessionId::Connection(*conn);
            (neighbour.remote, neighbour.adjacency(session, &self.config))
        })
    }

    pub(crate) fn status(&self, peer: PeerName) -> Option<PathStatus> {
        let neighbour = self
            .neighbours
            .values()
            .find(|neighbour| neighbour.remote == peer)?;
        Some(neighbour.status(self.config.mtu.bytes()))
    }

    /// Starts the overlays of a connection, or closes it if none can be used.
    pub(crate) fn add(&mut self, now: Now, mesh: &Mesh, new: &NewConnection<'_>) {
        let conn = new.conn;
        let id = SessionId::Connection(conn);
        let neighbour = match WeaveNetNeighbour::new(now, &self.config, new) {
            Ok(neighbour) => neighbour,
            Err(error) => return self.out.push(PathOutput::Close(conn, error.into())),
        };

        if let Some(state) = neighbour.sleeve_state(self.config.mtu.bytes()) {
            let connection = SleeveConnection {
                id,
                remote: neighbour.remote,
                session: new.key.clone().map(|key| SleeveEncryption {
                    key,
                    outbound: new.outbound,
                    aes_gcm: false,
                }),
                session_ids: None,
                strict_source: false,
                ecn: false,
            };
            self.sleeve(SleeveCommand::Add(connection, state));
        }

        self.kernel(KernelCommand::Open(id, neighbour.path.clone()));
        self.neighbours.insert(conn, neighbour);
        self.is_changed = true;

        // Drive the switch without an event, to schedule the neighbour's first timer.
        self.drive(now, mesh, conn, |_| Vec::new());
    }

    /// Stops the overlays of a connection that has ended.
    pub(crate) fn remove(&mut self, conn: ConnId) {
        if let Some(neighbour) = self.neighbours.remove(&conn) {
            self.timers.remove(&(neighbour.deadline, conn));
            self.kernel(KernelCommand::Close(SessionId::Connection(conn)));
            self.sleeve(SleeveCommand::Remove(SessionId::Connection(conn)));
            self.is_changed = true;
        }
    }

    /// Handles a control message of an overlay that arrived over TCP.
    pub(crate) fn on_control(
        &mut self,
        now: Now,
        mesh: &Mesh,
        conn: ConnId,
        index: u8,
        tag: u8,
        data: &[u8],
    ) {
        if let Some(neighbour) = self.neighbours.get_mut(&conn)
            && let Some(bytes) = neighbour.validated_length(now, index, tag, data)
        {
            self.kernel(KernelCommand::Carries(SessionId::Connection(conn), bytes));
        }

        self.drive(now, mesh, conn, |switch| {
            switch.on_control(now, index, tag, data)
        });
    }

    /// Handles an observation of the data path that concerns this connection.
    pub(crate) fn handle(&mut self, now: Now, mesh: &Mesh, conn: ConnId, input: PathInput) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };

        match input {
            PathInput::Heartbeat(heartbeat) => {
                let received = ReceivedHeartbeat {
                    conn_uid: heartbeat.conn_uid,
                    frame_len: heartbeat.frame_len,
                    claimed_len: heartbeat.claimed_len,
                    from: ip_addr(heartbeat.outer_src),
                };
                self.drive(now, mesh, conn, |switch| switch.on_heartbeat(now, received));
            }
            PathInput::HeartbeatSent(_, result) => self.on_heartbeat_sent(conn, result),
            PathInput::Sleeve(_, event @ PathEvent::TooBig { path_mtu }) => {
                // The kernel believes any ICMP error, so trust only the route's own MTU. Pass the
                // reported value on as a hint.
                let certain = neighbour.route.as_ref().map_or(event, UnderlayRoute::limit);
                for event in [certain, PathEvent::MtuHint { path_mtu }] {
                    self.drive(now, mesh, conn, |switch| switch.on_sleeve(now, event));
                }
            }
            PathInput::Sleeve(_, event) => {
                self.drive(now, mesh, conn, |switch| switch.on_sleeve(now, event))
            }
            PathInput::Traffic(samples) => {
                let source = TrafficSource::Sleeve(neighbour.remote);
                if samples
                    .iter()
                    .any(|sample| sample.source == source && sample.sent_packets > 0)
                {
                    neighbour.switch.on_sleeve_traffic(now);
                    self.drive(now, mesh, conn, |_| Vec::new());
                }
            }
            PathInput::Route(_, route) => {
                self.is_changed = true;
                let limit = route.limit();
                let may_bypass = route.bypass.is_allowed();
                let is_measured = neighbour
                    .switch
                    .sleeve()
                    .is_some_and(Forwarder::established);

                let earlier = neighbour.route.replace(route);
                if is_measured && earlier.as_ref().map(UnderlayRoute::limit) != Some(limit) {
                    self.drive(now, mesh, conn, |switch| switch.on_sleeve(now, limit));
                }
                if earlier.is_none_or(|old| old.bypass.is_allowed() != may_bypass) {
                    self.drive(now, mesh, conn, |switch| switch.fastdp_heartbeat());
                }
            }
            PathInput::NoRoute(_, error) => {
                neighbour.route = None;
                neighbour.problem = Some(Fallback::NoRoute { error });
                self.is_changed = true;
            }
            PathInput::WeaveNetTunnel(_, event) => self.on_tunnel(now, mesh, conn, event),
            PathInput::Stream { .. }
            | PathInput::Addresses(_)
            | PathInput::Tunnel(..)
            | PathInput::Demand(_) => {}
        }
    }

    /// Handles expired timers.
    pub(crate) fn tick(&mut self, now: Now, mesh: &Mesh) {
        let due: Vec<_> = self
            .timers
            .range(..=(now, ConnId(u64::MAX)))
            .map(|(_, conn)| *conn)
            .collect();
        for conn in due {
            self.drive(now, mesh, conn, |switch| switch.tick(now));
        }
    }

    fn kernel(&mut self, command: KernelCommand) {
        self.out
            .push(PathOutput::Command(PathCommand::Kernel(command)));
    }

    fn sleeve(&mut self, command: SleeveCommand) {
        self.out
            .push(PathOutput::Command(PathCommand::Sleeve(command)));
    }

    /// Passes an event to the switch of a connection, if that still exists, and carries out its
    /// actions.
    fn drive(
        &mut self,
        now: Now,
        mesh: &Mesh,
        conn: ConnId,
        event: impl FnOnce(&mut OverlaySwitch) -> Vec<SwitchAction>,
    ) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };

        let mtu = self.config.mtu.bytes();
        if let Some(limits) = neighbour.sleeve_limits(mtu) {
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

    fn act(&mut self, now: Now, mesh: &Mesh, conn: ConnId, action: SwitchAction) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };
        let mtu = self.config.mtu.bytes();
        let session = SessionId::Connection(conn);

        match action {
            // Send no heartbeat until the route is known. An acknowledgement would move frames to
            // this path, and their next hop needs the route.
            SwitchAction::FastdpHeartbeat if neighbour.route.is_none() => {}
            SwitchAction::FastdpHeartbeat => match (
                neighbour.fast_path(mtu),
                mesh.short_id_of(neighbour.remote),
                mesh.short_id_of(self.config.name),
            ) {
                (Some(path), Some(dst), Some(src)) => {
                    let uid = neighbour.switch.conn_uid();
                    self.out.push(PathOutput::Command(PathCommand::Heartbeat {
                        session,
                        hop: path.next_hop(dst),
                        // The heartbeat has the maximum size, so that it also tests the MTU.
                        packet: crate::heartbeat::packet(
                            dst.get(),
                            src.get(),
                            uid,
                            neighbour.mtu(mtu),
                            0,
                        ),
                    }));
                }
                (Some(_), None, _) => neighbour.problem = Some(Fallback::NoShortId),
                _ => {}
            },
            SwitchAction::FastdpMoved => {
                let Some(remote) = neighbour.switch.fastdp().map(HeartbeatPath::remote) else {
                    return;
                };
                tracing::info!(address = %remote, "peer IP address changed");
                self.kernel(KernelCommand::Reroute(session, remote));
                self.is_changed = true;
            }
            SwitchAction::UseKey(key) => self.kernel(KernelCommand::WeaveNetKey(conn, key)),
            SwitchAction::Sleeve(special) => self.sleeve(SleeveCommand::Send(session, special)),
            SwitchAction::SleeveChanged => {
                if let Some(state) = neighbour.sleeve_state(mtu) {
                    tracing::debug!(peer = %neighbour.remote, ?state, "sleeve changed");
                    self.sleeve(SleeveCommand::Update(session, state));
                }
                self.is_changed = true;
            }
            SwitchAction::Control { index, tag, data } => self.out.push(PathOutput::Control {
                conn,
                index,
                tag,
                data,
            }),
            SwitchAction::Established => self.out.push(PathOutput::Established(conn)),
            SwitchAction::Changed => {
                neighbour.log_overlay_change(now, mesh);
                self.is_changed = true;
            }
            SwitchAction::Close => {
                let reason = format!("no working forwarders to {}", neighbour.remote);
                self.out
                    .push(PathOutput::Close(conn, ConnectionError::other(reason)));
            }
        }
    }

    fn on_heartbeat_sent(&mut self, conn: ConnId, result: Result<(), SendError>) {
        let Some(neighbour) = self.neighbours.get_mut(&conn) else {
            return;
        };
        let Some(address) = neighbour.switch.fastdp().map(HeartbeatPath::remote) else {
            return;
        };

        let mtu = neighbour.mtu(self.config.mtu.bytes());
        let is_too_big = result == Err(SendError::TooBig);
        let problem = result.err().map(|error| match error {
            SendError::TooBig => Fallback::MtuTooLarge { address, mtu },
            SendError::Other(error) => Fallback::SendFailed { address, error },
        });

        let is_new = problem != neighbour.problem;
        neighbour.problem = problem;
        if is_new && is_too_big {
            // Look the route up again to learn the path's new MTU.
            self.kernel(KernelCommand::Reroute(SessionId::Connection(conn), address));
        }
    }

    fn on_tunnel(&mut self, now: Now, mesh: &Mesh, conn: ConnId, event: TunnelEvent) {
        match event {
            TunnelEvent::Offer(key) => self.drive(now, mesh, conn, |switch| switch.send_key(&key)),
            TunnelEvent::Encrypting => self.drive(now, mesh, conn, OverlaySwitch::on_keys),
            TunnelEvent::Unusable(error) => {
                let why = Fallback::CannotEncrypt { error };
                self.drive(now, mesh, conn, |switch| switch.disable_fastdp(now, why));
            }
            TunnelEvent::Deleted => {
                let reason = "another program has deleted the IPsec states of a connection";
                tracing::warn!(error = %reason, "connecting again for new keys");
                self.out
                    .push(PathOutput::Close(conn, ConnectionError::other(reason)));
            }
        }
    }
}
