//! Simulated TCP connections. They deliver all messages in order until they break, unless [`Faults`] are active.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use weave_mesh::ConnId;
use weave_mesh::channel::FEATURE_IMPLEMENTATION;
use weave_mesh::core::{CompletedHandshake, Input};
use weave_mesh::handshake::Features;
use weave_mesh::message::Message;
use weave_mesh::reconcile::{FEATURE, FEATURE_VALUE};
use weave_types::Now;
use weave_types::name::PeerName;

use super::world::Event;
use super::{Application, World, address, ip, name, node_at};

/// Bandwidth of a connection, in bytes per second.
const BANDWIDTH: u64 = 50_000_000;
/// Tags of messages that are not gossip: heartbeats and control messages of overlays.
const NOT_GOSSIP: [u8; 2] = [0, 7];
/// Maximum delay of a message that later ones overtake, in milliseconds.
const MAX_DELAY: u64 = 2000;

/// Probabilities of faults for each gossip message, in thousandths. Real TCP connections have no such faults, but the
/// gossip protocol tolerates them.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Faults {
    /// Messages that are lost.
    pub lost: u32,
    /// Messages that arrive twice.
    pub duplicated: u32,
    /// Messages that are delayed, so that later ones overtake them.
    pub delayed: u32,
}

/// One end of a TCP connection.
pub(super) struct End {
    pub node: usize,
    incarnation: u64,
    conn_id: u64,
    pub open: bool,
    added: bool,
    writing: bool,
    /// Messages that arrived before the mesh accepted the connection.
    inbox: Vec<Vec<u8>>,
    /// Earliest arrival time of the next message.
    arrives: Now,
}

/// TCP connection between two simulated peers.
pub(super) struct Pipe {
    pub ends: [End; 2],
    /// Address that the first end dialled.
    target: SocketAddr,
    latency: Duration,
}

impl<S: Application> World<S> {
    fn end(&mut self, pipe: usize, side: usize) -> Option<&mut End> {
        self.pipes.get_mut(&pipe).map(|pipe| &mut pipe.ends[side])
    }

    /// Returns the end if it is open and its process still runs.
    fn running_end(&mut self, pipe: usize, side: usize) -> Option<&mut End> {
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
            .is_some_and(|p| p.ends.iter().all(|end| !end.open))
        {
            self.pipes.remove(&pipe);
        }
        was_open
    }

    pub(super) fn on_dialled(&mut self, node: usize, incarnation: u64, target: SocketAddr) {
        if !self.nodes[node].up || self.nodes[node].incarnation != incarnation {
            return;
        }
        let Some(other) = node_at(target)
            .filter(|n| self.nodes.get(*n).is_some_and(|o| o.up))
            .filter(|n| self.nodes[*n].group == self.nodes[node].group)
        else {
            let error = format!("dial tcp {target}: connect: connection refused");
            let connected = false;
            self.input(
                node,
                Input::DialFailed {
                    target,
                    error,
                    connected,
                },
            );
            return;
        };
        let (a, b) = (self.rng.random(), self.rng.random());
        let end = |node: usize, conn_id, incarnation| End {
            node,
            incarnation,
            conn_id,
            open: true,
            added: false,
            writing: false,
            inbox: Vec::new(),
            arrives: Duration::ZERO,
        };
        let latency = Duration::from_micros(self.rng.random_range(200..30_000));
        let ends = [
            end(node, a, incarnation),
            end(other, b, self.nodes[other].incarnation),
        ];
        let pipe = self.next_pipe;
        self.next_pipe += 1;
        self.pipes.insert(
            pipe,
            Pipe {
                ends,
                target,
                latency,
            },
        );
        for side in 0..2 {
            let wait = self.rng.random_range(1..60);
            self.schedule_after(wait, Event::HandshakeDone { pipe, side });
        }
    }

    pub(super) fn on_handshake(&mut self, pipe: usize, side: usize) {
        let Some(node) = self.running_end(pipe, side).map(|end| end.node) else {
            return;
        };
        let handshake = self.handshake(pipe, side);
        self.input(node, Input::HandshakeDone(Box::new(handshake)));
    }

    fn handshake(&self, number: usize, side: usize) -> CompletedHandshake {
        let pipe = &self.pipes[&number];
        let (end, other) = (&pipe.ends[side], &pipe.ends[1 - side]);
        let theirs = self.nodes[other.node].mesh.own().unwrap();
        let ephemeral = SocketAddr::from((ip(other.node), 20_000 + (number % 40_000) as u16));
        let mut extra = BTreeMap::new();
        // Weave Net peers neither announce these features nor support them.
        if !self.nodes[end.node].is_weave_net && !self.nodes[other.node].is_weave_net {
            extra.insert(FEATURE.to_owned(), FEATURE_VALUE.to_owned());
            extra.insert(FEATURE_IMPLEMENTATION.to_owned(), "weave-ctl".to_owned());
        }
        CompletedHandshake {
            conn: conn_id(number, side),
            outbound: side == 0,
            dialled: (side == 0).then_some(pipe.target),
            remote: if side == 0 { pipe.target } else { ephemeral },
            features: Features {
                name: theirs.name,
                nickname: theirs.nickname.clone(),
                uid: theirs.uid,
                conn_id: other.conn_id,
                short_id: theirs.short_id,
                trusted: false,
                overlays: None,
                extra,
            },
            our_conn_id: end.conn_id,
        }
    }

    pub(super) fn on_arrived(&mut self, pipe: usize, side: usize, body: Vec<u8>) {
        let Some(sender) = self.end(pipe, 1 - side).map(|end| end.node) else {
            return;
        };
        let Some(end) = self.running_end(pipe, side) else {
            return;
        };
        let (node, added) = (end.node, end.added);
        if !added {
            end.inbox.push(body);
        } else if self.nodes[sender].group == self.nodes[node].group {
            let conn = conn_id(pipe, side);
            let message = Message::decode(&body)
                .expect("messages of simulated peers can be decoded")
                .expect("messages of simulated peers have known tags");
            self.input(node, Input::Received { conn, message });
        }
    }

    pub(super) fn on_established(&mut self, pipe: usize, side: usize) {
        let both = self
            .pipes
            .get(&pipe)
            .is_some_and(|p| p.ends.iter().all(|end| end.open));
        if let Some(node) = self.running_end(pipe, side).filter(|_| both).map(|end| end.node) {
            let conn = conn_id(pipe, side);
            self.input(node, Input::Established { conn });
        }
    }

    pub(super) fn on_broken(&mut self, pipe: usize, side: usize, error: &'static str) {
        let Some(end) = self.running_end(pipe, side) else {
            return;
        };
        let (node, added) = (end.node, end.added);
        let target = self.pipes[&pipe].target;
        self.close_end(pipe, side);
        let error = error.to_owned();
        let input = match (added, side) {
            (true, _) => Input::Closed {
                conn: conn_id(pipe, side),
                error,
            },
            (false, 0) => Input::DialFailed {
                target,
                error,
                connected: true,
            },
            (false, _) => Input::AcceptFailed {
                remote: address(0),
                error,
            },
        };
        self.input(node, input);
    }

    /// Handles a connection that a mesh has closed.
    pub(super) fn on_closed_by_mesh(&mut self, conn: ConnId) {
        let (pipe, side) = end_of(conn);
        if let Some(latency) = self.pipes.get(&pipe).map(|pipe| pipe.latency) {
            self.close_end(pipe, side);
            let event = Event::Broken {
                pipe,
                side: 1 - side,
                error: "connection reset by peer",
            };
            self.schedule_at(self.now + latency, event);
        }
    }

    pub(super) fn on_added(&mut self, conn: ConnId, remote: PeerName) {
        let (pipe, side) = end_of(conn);
        let Some(ends) = self.pipes.get_mut(&pipe).map(|pipe| &mut pipe.ends) else {
            return;
        };
        assert_eq!(remote, name(ends[1 - side].node));
        ends[side].added = true;
        let inbox = std::mem::take(&mut ends[side].inbox);
        let both = ends.iter().all(|end| end.added);
        for body in inbox {
            self.schedule_after(0, Event::Arrived { pipe, side, body });
        }
        if both {
            for side in 0..2 {
                let wait = self.rng.random_range(1..700);
                self.schedule_after(wait, Event::Established { pipe, side });
            }
        }
    }

    /// Handles the end of a write: the next message can be sent.
    pub(super) fn on_written(&mut self, pipe: usize, side: usize) {
        if let Some(end) = self.end(pipe, side) {
            end.writing = false;
        }
        self.write(pipe, side);
    }

    pub(super) fn write(&mut self, pipe: usize, side: usize) {
        let Some(node) = self
            .running_end(pipe, side)
            .filter(|end| !end.writing)
            .map(|end| end.node)
        else {
            return;
        };
        let unix_time = self.unix_time(node);
        let entry = &mut self.nodes[node];
        let Some(body) = entry
            .mesh
            .poll_send(conn_id(pipe, side), unix_time, &mut entry.app)
        else {
            return;
        };
        entry.sent += body.len() as u64;
        self.traffic.count(&body);
        let written = self.now + Duration::from_micros(20 + body.len() as u64 * 1_000_000 / BANDWIDTH);
        let latency = self.pipes[&pipe].latency;
        let end = &mut self.pipes.get_mut(&pipe).unwrap().ends[side];
        end.writing = true;
        end.arrives = end.arrives.max(written + latency);
        let arrives = end.arrives;
        self.send(pipe, 1 - side, arrives, body);
        self.schedule_at(written, Event::Written { pipe, side });
    }

    fn send(&mut self, pipe: usize, side: usize, mut arrives: Now, body: Vec<u8>) {
        let faults = self.faults;
        if faults != Faults::default() && !NOT_GOSSIP.iter().any(|tag| body.first() == Some(tag)) {
            let mut happens = |of_thousand| self.rng.random_range(0..1000) < of_thousand;
            if happens(faults.lost) {
                return;
            }
            let (duplicated, delayed) = (happens(faults.duplicated), happens(faults.delayed));
            if duplicated {
                let body = body.clone();
                self.schedule_at(arrives, Event::Arrived { pipe, side, body });
            }
            if delayed {
                arrives += Duration::from_millis(self.rng.random_range(0..MAX_DELAY));
            }
        }
        self.schedule_at(arrives, Event::Arrived { pipe, side, body });
    }
}

pub(super) fn conn_id(pipe: usize, side: usize) -> ConnId {
    (pipe * 2 + side) as ConnId
}

pub(super) fn end_of(conn: ConnId) -> (usize, usize) {
    (conn as usize / 2, conn as usize % 2)
}
