//! Simulated connections. They deliver all messages in order until they break, unless [`Faults`]
//! are active.
//!
//! A `Pipe` is one connection with its two ends. On a routed underlay, each message must pass the
//! links and routers between the hosts, and is retransmitted until it does or the connection times
//! out.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use weave_mesh::ConnId;
use weave_mesh::core::{CompletedHandshake, MeshInput};
use weave_mesh::message::MeshMessage;
use weave_types::Now;
use weave_types::connection::ConnectionError;

use super::underlay::Header;
use super::world::WorldEvent;
use super::{Interface, Process, Protocol, World, address};

/// Bandwidth of a connection, in bytes per second.
const BANDWIDTH: u64 = 50_000_000;
/// Tags of messages that are not gossip: heartbeats, control messages of overlays, and proofs of
/// the password.
const NOT_GOSSIP: [u8; 3] = [0, 7, 18];
/// Maximum delay of a message that later ones overtake, in milliseconds.
const MAX_DELAY: u64 = 2000;
/// Interval at which a packet without an answer is repeated, in milliseconds.
const RETRANSMISSION: u64 = 1000;
/// Number of packets after which a dial fails.
const DIAL_ATTEMPTS: u8 = 5;
/// Interval between the packets of a dial over UDP, in milliseconds.
const HELLO_INTERVAL: u64 = 300;
/// Interval between the keepalives of a connection over UDP, in milliseconds.
const KEEPALIVE: u64 = 10_000;
/// Time after which a TCP connection ends whose packets get no answer.
const TCP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a connection over UDP ends if its packets get no answer.
pub(super) const UDP_TIMEOUT: Duration = Duration::from_secs(10);

/// Probabilities of faults for each gossip message, in thousandths. Real TCP connections have no
/// such faults, but the gossip protocol tolerates them.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Faults {
    /// Messages that are lost.
    pub lost: u32,
    /// Messages that arrive twice.
    pub duplicated: u32,
    /// Messages that are delayed, so that later ones overtake them.
    pub delayed: u32,
}

/// Attempt to connect.
pub(super) struct DialAttempt {
    node: usize,
    incarnation: u64,
    header: Header,
    attempts: u8,
}

/// One end of a connection.
pub(super) struct PipeEnd {
    pub node: usize,
    incarnation: u64,
    conn_id: u64,
    pub open: bool,
    added: bool,
    /// Number of messages that are being written.
    writing: usize,
    /// Messages that arrived before the mesh accepted the connection.
    inbox: Vec<Vec<u8>>,
    /// Time at which the last message is written.
    written: Now,
    /// Address of the other end, as this one sees it.
    remote: SocketAddr,
    /// Messages for this end that the underlay has not passed yet, with the times of their first
    /// attempts.
    stalled: Vec<(Now, Vec<u8>)>,
}

/// Connection between two simulated peers.
pub(super) struct Pipe {
    pub ends: [PipeEnd; 2],
    /// Address that the first end dialled.
    target: SocketAddr,
    latency: Duration,
    protocol: Protocol,
    interface: Interface,
}

impl Pipe {
    fn timeout(&self) -> Duration {
        if self.is_over_udp() {
            UDP_TIMEOUT
        } else {
            TCP_TIMEOUT
        }
    }

    pub(super) fn is_over_udp(&self) -> bool {
        self.protocol == Protocol::Udp
    }
}

impl<P: Process> World<P> {
    fn end(&mut self, pipe: usize, side: usize) -> Option<&mut PipeEnd> {
        self.pipes.get_mut(&pipe).map(|pipe| &mut pipe.ends[side])
    }

    /// Returns the end if it is open and its process still runs.
    fn running_end(&mut self, pipe: usize, side: usize) -> Option<&mut PipeEnd> {
        let end = &self.pipes.get(&pipe)?.ends[side];
        let node = &self.nodes[end.node];
        let lives = end.open && node.up && node.incarnation == end.incarnation;
        if lives { self.end(pipe, side) } else { None }
    }

    /// Closes an end. Returns whether it was open.
    pub(super) fn close_end(&mut self, pipe: usize, side: usize) -> bool {
        let was_open = self
            .end(pipe, side)
            .is_some_and(|end| std::mem::replace(&mut end.open, false));

        if self
            .pipes
            .get(&pipe)
            .is_some_and(|pipe| pipe.ends.iter().all(|end| !end.open))
        {
            self.pipes.remove(&pipe);
        }

        was_open
    }

    pub(super) fn on_dialled(&mut self, mut dial: DialAttempt) {
        let node = dial.node;
        if !self.nodes[node].up || self.nodes[node].incarnation != dial.incarnation {
            return;
        }

        let Header {
            protocol,
            to: target,
            ..
        } = dial.header;
        dial.attempts += 1;
        let reached = self.underlay.connect(self.now, node, &dial.header);
        let is_silent = self.underlay.is_routed && (reached.is_err() || protocol == Protocol::Udp);

        match reached {
            Ok((other, source))
                if self.nodes[other].up && self.nodes[other].group == self.nodes[node].group =>
            {
                self.open_pipe(&dial, other, source)
            }
            _ if is_silent && dial.attempts < DIAL_ATTEMPTS => {
                let wait = if protocol == Protocol::Udp {
                    HELLO_INTERVAL
                } else {
                    RETRANSMISSION
                };
                self.schedule_after(wait, WorldEvent::Dialled(dial));
            }
            _ if protocol == Protocol::Udp => self.input(node, MeshInput::UdpDialFailed { target }),
            _ => {
                let why = if is_silent {
                    "i/o timeout"
                } else {
                    "connect: connection refused"
                };
                let error = ConnectionError::other(format!("dial tcp {target}: {why}"));
                self.input(
                    node,
                    MeshInput::DialFailed {
                        target,
                        error,
                        connected: false,
                    },
                );
            }
        }
    }

    fn open_pipe(&mut self, dial: &DialAttempt, other: usize, mut source: SocketAddr) {
        let Header {
            protocol,
            to: target,
            ..
        } = dial.header;
        if protocol == Protocol::Tcp {
            source.set_port(source.port() + (self.next_pipe % 40_000) as u16);
        }

        let a = self.rng.random();
        let b = self.rng.random();
        let end = |node: usize, conn_id, incarnation, remote| PipeEnd {
            node,
            incarnation,
            conn_id,
            open: true,
            added: false,
            writing: 0,
            inbox: Vec::new(),
            written: Duration::ZERO,
            remote,
            stalled: Vec::new(),
        };

        let interface = self.underlay.interface(dial.node, target.ip());
        let latency = if self.underlay.is_routed {
            self.underlay.link(dial.node, other, interface).delay
        } else {
            Duration::from_micros(self.rng.random_range(200..30_000))
        };
        let ends = [
            end(dial.node, a, dial.incarnation, target),
            end(other, b, self.nodes[other].incarnation, source),
        ];

        let pipe = self.next_pipe;
        self.next_pipe += 1;
        self.pipes.insert(
            pipe,
            Pipe {
                ends,
                target,
                latency,
                protocol,
                interface,
            },
        );

        for side in 0..2 {
            let wait = self.rng.random_range(1..60);
            self.schedule_after(wait, WorldEvent::HandshakeDone { pipe, side });
            if protocol == Protocol::Udp {
                self.schedule_after(KEEPALIVE, WorldEvent::Keepalive { pipe, side });
            }
        }
    }

    /// Sends an empty message, which the other end's process never sees.
    pub(super) fn on_keepalive(&mut self, pipe: usize, side: usize) {
        if self.running_end(pipe, side).is_some() {
            self.on_arrived(pipe, 1 - side, Vec::new());
            self.schedule_after(KEEPALIVE, WorldEvent::Keepalive { pipe, side });
        }
    }

    pub(super) fn on_handshake(&mut self, pipe: usize, side: usize) {
        let Some(node) = self.running_end(pipe, side).map(|end| end.node) else {
            return;
        };
        let handshake = self.handshake(pipe, side);
        P::on_connected(self, node, handshake);
    }

    fn handshake(&self, number: usize, side: usize) -> CompletedHandshake {
        let pipe = &self.pipes[&number];
        let end = &pipe.ends[side];
        let other = &pipe.ends[1 - side];
        let mut features = self.nodes[other.node].features();
        features.conn_id = other.conn_id;

        // Weave Net peers neither announce further features nor support them.
        if self.nodes[end.node].is_weave_net || self.nodes[other.node].is_weave_net {
            features.extra.clear();
        }

        CompletedHandshake {
            conn: conn_id(number, side),
            outbound: side == 0,
            dialled: (side == 0).then_some(pipe.target),
            remote: end.remote,
            is_over_udp: pipe.is_over_udp(),
            features,
            our_conn_id: end.conn_id,
        }
    }

    /// Returns whether the underlay passes a packet to an end, and its acknowledgement.
    fn passes(&mut self, pipe: usize, side: usize) -> bool {
        let pipe = &self.pipes[&pipe];
        let sender = &pipe.ends[1 - side];
        let receiver = &pipe.ends[side];
        if !pipe.is_over_udp() {
            return self
                .underlay
                .tcp_link(sender.node, receiver.node, pipe.interface)
                .is_ok();
        }

        let header = Header::new(Protocol::Udp, sender.remote);
        self.underlay.connect(self.now, sender.node, &header)
            == Ok((receiver.node, receiver.remote))
    }

    pub(super) fn on_arrived(&mut self, pipe: usize, side: usize, body: Vec<u8>) {
        if !self.underlay.is_routed {
            return self.receive(pipe, side, body);
        }

        let now = self.now;
        if let Some(end) = self.end(pipe, side) {
            end.stalled.push((now, body));
            if end.stalled.len() == 1 {
                self.on_retransmitted(pipe, side);
            }
        }
    }

    pub(super) fn on_retransmitted(&mut self, pipe: usize, side: usize) {
        let Some(since) = self.end(pipe, side).map(|end| end.stalled[0].0) else {
            return;
        };

        if self.passes(pipe, side) {
            let stalled = std::mem::take(&mut self.end(pipe, side).unwrap().stalled);
            for (_, body) in stalled {
                self.receive(pipe, side, body);
            }
        } else if self.now < since + self.pipes[&pipe].timeout() {
            self.schedule_after(RETRANSMISSION, WorldEvent::Retransmitted { pipe, side });
        } else {
            self.break_connection(pipe, RETRANSMISSION, "i/o timeout");
        }
    }

    fn receive(&mut self, pipe: usize, side: usize, body: Vec<u8>) {
        let Some(sender) = self.end(pipe, 1 - side).map(|end| end.node) else {
            return;
        };
        let Some(end) = self.running_end(pipe, side) else {
            // A daemon resets a connection over UDP that it does not know.
            if self.pipes[&pipe].is_over_udp() && self.nodes[self.pipes[&pipe].ends[side].node].up {
                self.close(conn_id(pipe, side));
            }
            return;
        };

        if body.is_empty() {
            return;
        }

        let node = end.node;
        let added = end.added;
        if !added {
            end.inbox.push(body);
        } else if self.nodes[sender].group == self.nodes[node].group {
            let conn = conn_id(pipe, side);
            let message = MeshMessage::decode(&body)
                .expect("messages of simulated peers can be decoded")
                .expect("messages of simulated peers have known tags");
            self.input(node, MeshInput::Received { conn, message });
        }
    }

    /// Returns the hosts at this end of a connection and at the other; `None` if either has closed
    /// it.
    pub(super) fn hosts_of(&self, conn: ConnId) -> Option<[usize; 2]> {
        let (pipe, side) = end_of(conn);
        let ends = &self.pipes.get(&pipe)?.ends;
        ends.iter()
            .all(|end| end.open)
            .then(|| [ends[side].node, ends[1 - side].node])
    }

    /// Starts to dial, in TCP or in UDP.
    pub(super) fn dial(&mut self, node: usize, protocol: Protocol, target: SocketAddr) {
        let wait = self.rng.random_range(1..50);
        let dial = DialAttempt {
            node,
            incarnation: self.nodes[node].incarnation,
            header: Header::new(protocol, target),
            attempts: 0,
        };
        self.schedule_after(wait, WorldEvent::Dialled(dial));
    }

    /// Sends a datagram that passes only the host's own router.
    pub(super) fn open_udp(&mut self, node: usize, target: SocketAddr) {
        let header = Header {
            ttl: Some(2),
            ..Header::new(Protocol::Udp, target)
        };
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the datagram is not meant to arrive"
        )]
        let _ = self.underlay.depart(self.now, node, &header);
    }

    pub(super) fn on_broken(&mut self, pipe: usize, side: usize, error: &'static str) {
        let Some(end) = self.running_end(pipe, side) else {
            return;
        };

        let node = end.node;
        let added = end.added;
        let target = self.pipes[&pipe].target;
        let is_over_udp = self.pipes[&pipe].is_over_udp();
        self.close_end(pipe, side);

        let error = ConnectionError::other(error);
        let input = match (added, side) {
            (true, _) => MeshInput::Closed {
                conn: conn_id(pipe, side),
                error,
            },
            (false, 0) if is_over_udp => MeshInput::UdpDialFailed { target },
            (false, 0) => MeshInput::DialFailed {
                target,
                error,
                connected: true,
            },
            (false, _) => MeshInput::AcceptFailed {
                remote: address(0),
                error,
            },
        };
        self.input(node, input);
    }

    /// Closes one end of a connection.
    pub(super) fn close(&mut self, conn: ConnId) {
        let (pipe, side) = end_of(conn);
        if let Some(latency) = self.pipes.get(&pipe).map(|pipe| pipe.latency) {
            let delay = if self.passes(pipe, 1 - side) {
                latency
            } else {
                self.pipes[&pipe].timeout()
            };
            self.close_end(pipe, side);

            let event = WorldEvent::Broken {
                pipe,
                side: 1 - side,
                error: "connection reset by peer",
            };
            self.schedule_at(self.now + delay, event);
        }
    }

    /// Starts to read from a connection that a mesh has accepted. Returns the hosts at both ends,
    /// the dialler first, if the other end has been accepted too.
    pub(super) fn start_reading(&mut self, conn: ConnId) -> Option<[usize; 2]> {
        let (pipe, side) = end_of(conn);
        let ends = &mut self.pipes.get_mut(&pipe)?.ends;
        ends[side].added = true;
        let inbox = std::mem::take(&mut ends[side].inbox);
        let both = ends
            .iter()
            .all(|end| end.added)
            .then(|| [ends[0].node, ends[1].node]);

        for body in inbox {
            self.schedule_after(0, WorldEvent::Arrived { pipe, side, body });
        }

        both
    }

    pub(super) fn on_written(&mut self, pipe: usize, side: usize) {
        if let Some(end) = self.running_end(pipe, side) {
            end.writing -= 1;
            let node = end.node;
            P::on_written(self, node, conn_id(pipe, side));
        }
    }

    /// Returns whether an end is open, and has written all its messages.
    pub(super) fn is_idle(&mut self, conn: ConnId) -> bool {
        let (pipe, side) = end_of(conn);
        self.running_end(pipe, side)
            .is_some_and(|end| end.writing == 0)
    }

    /// Writes a message after the earlier ones, unless this end is closed.
    pub(super) fn write(&mut self, conn: ConnId, body: Vec<u8>) {
        let (pipe, side) = end_of(conn);
        let now = self.now;
        let Some(end) = self.running_end(pipe, side) else {
            return;
        };

        end.writing += 1;
        end.written = end.written.max(now)
            + Duration::from_micros(20 + body.len() as u64 * 1_000_000 / BANDWIDTH);
        let node = end.node;
        let written = end.written;

        self.nodes[node].sent += body.len() as u64;
        self.traffic.count(&body);
        self.send(pipe, 1 - side, written + self.pipes[&pipe].latency, body);
        self.schedule_at(written, WorldEvent::Written { pipe, side });
    }

    /// Sends a message of which the process knows nothing.
    pub(super) fn inject(&mut self, conn: ConnId, message: &MeshMessage) {
        let (pipe, side) = end_of(conn);
        if self.running_end(pipe, side).is_some() {
            self.send(
                pipe,
                1 - side,
                self.now + self.pipes[&pipe].latency,
                message.encode(),
            );
        }
    }

    fn send(&mut self, pipe: usize, side: usize, mut arrives: Now, body: Vec<u8>) {
        let faults = self.faults;
        if faults != Faults::default() && !NOT_GOSSIP.iter().any(|tag| body.first() == Some(tag)) {
            let mut happens = |of_thousand| self.rng.random_range(0..1000) < of_thousand;
            if happens(faults.lost) {
                return;
            }

            let duplicated = happens(faults.duplicated);
            let delayed = happens(faults.delayed);
            if duplicated {
                let body = body.clone();
                self.schedule_at(arrives, WorldEvent::Arrived { pipe, side, body });
            }
            if delayed {
                arrives += Duration::from_millis(self.rng.random_range(0..MAX_DELAY));
            }
        }

        self.schedule_at(arrives, WorldEvent::Arrived { pipe, side, body });
    }
}

pub(super) fn conn_id(pipe: usize, side: usize) -> ConnId {
    ConnId((pipe * 2 + side) as u64)
}

pub(super) fn end_of(conn: ConnId) -> (usize, usize) {
    (conn.0 as usize / 2, conn.0 as usize % 2)
}
