//! Simulated network with its peers, events and time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::SocketAddr;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_mesh::channel::ChannelContext;
use weave_mesh::core::{Config, Input, Mesh, Output};
use weave_mesh::targets::ResolvedPeer;
use weave_types::Now;
use weave_types::name::ShortId;

use super::link::{Faults, Pipe, end_of};
use super::traffic::Traffic;
use super::{Application, PORT, Settings, address, name};

/// Simulated peer.
pub struct Node<S> {
    /// Mesh of the peer.
    pub mesh: Mesh,
    /// Application that runs on top of the mesh.
    pub app: S,
    /// Whether the peer's process runs.
    pub up: bool,
    /// Number of its partition. Peers with different numbers cannot reach each other.
    pub group: usize,
    /// Error of its clock, in seconds; positive if the clock is ahead.
    pub skew: i64,
    /// Whether the peer behaves like Weave Net 2.
    pub is_weave_net: bool,
    /// Number of bytes sent since the start of the simulation.
    pub sent: u64,
    pub(super) incarnation: u64,
    tick_at: Option<Now>,
    crash_point: Option<CrashPoint>,
}

/// Moment at which a peer crashes while it handles an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashPoint {
    /// Before it saves its state.
    BeforeSaving,
    /// After it saves its state, but before it sends any message.
    BeforeSending,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
/// Scheduled event.
pub(super) enum Event {
    Tick(usize),
    PeriodicTick {
        node: usize,
        incarnation: u64,
    },
    Dialled {
        node: usize,
        incarnation: u64,
        target: SocketAddr,
    },
    HandshakeDone {
        pipe: usize,
        side: usize,
    },
    Arrived {
        pipe: usize,
        side: usize,
        body: Vec<u8>,
    },
    Written {
        pipe: usize,
        side: usize,
    },
    Established {
        pipe: usize,
        side: usize,
    },
    Broken {
        pipe: usize,
        side: usize,
        error: &'static str,
    },
}

/// Simulated network with all its peers.
pub struct World<S> {
    /// Configuration of the network.
    pub settings: Settings,
    /// Simulated time since the start.
    pub now: Now,
    /// Random number generator.
    pub rng: SmallRng,
    /// Peers by index; [`name`] returns their names.
    pub nodes: Vec<Node<S>>,
    /// Faults of gossip messages.
    pub faults: Faults,
    /// Statistics of sent messages.
    pub traffic: Traffic,
    /// Number of handled events.
    pub handled: u64,
    /// Reasons why peers closed connections, and how often.
    pub closed: BTreeMap<String, usize>,
    /// Command that repeats this run, for error messages.
    pub replay: String,
    pub(super) pipes: BTreeMap<usize, Pipe>,
    pub(super) next_pipe: usize,
    events: BinaryHeap<Reverse<(Now, u64, Event)>>,
    sequence: u64,
}

impl<S: Application> World<S> {
    /// Creates the network with running peers that have no connections. `app` creates the application of each peer.
    pub fn new(settings: Settings, mut app: impl FnMut(usize) -> S) -> Self {
        let mut world = Self {
            now: Duration::ZERO,
            rng: SmallRng::seed_from_u64(settings.seed),
            nodes: Vec::new(),
            faults: Faults::default(),
            traffic: Traffic::default(),
            handled: 0,
            closed: BTreeMap::new(),
            replay: String::new(),
            pipes: BTreeMap::new(),
            next_pipe: 0,
            events: BinaryHeap::new(),
            sequence: 0,
            settings,
        };
        for n in 0..world.settings.peers {
            let mesh = world.fresh_mesh(n);
            world.nodes.push(Node {
                mesh,
                app: app(n),
                up: true,
                group: 0,
                skew: 0,
                is_weave_net: false,
                sent: 0,
                incarnation: 0,
                tick_at: None,
                crash_point: None,
            });
            world.start_timers(n);
        }
        world
    }

    fn fresh_mesh(&mut self, node: usize) -> Mesh {
        let short = if self.settings.same_short_id {
            0
        } else {
            self.rng.random_range(0..4096)
        };
        let config = Config {
            name: name(node),
            nickname: format!("host{node}"),
            uid: self.rng.random_range(1..u64::MAX),
            short_id: ShortId::new(short).unwrap(),
            port: PORT,
            conn_limit: self.settings.conn_limit,
            discovery: self.settings.discovery,
            seed: self.rng.random(),
        };
        Mesh::new(config, self.now)
    }

    fn start_timers(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        if let Some(every) = S::TICK_INTERVAL {
            let first = self.rng.random_range(0..every.as_millis() as u64);
            self.schedule_after(first, Event::PeriodicTick { node, incarnation });
        }
        self.schedule_tick(node);
    }

    /// Returns the indexes of all running peers.
    #[must_use]
    pub fn running_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].up).collect()
    }

    /// Gives a peer new targets, like `weave connect`.
    pub fn connect(&mut self, node: usize, to: &[usize]) {
        let resolved = |n: &usize| ResolvedPeer {
            text: address(*n).ip().to_string(),
            addr: SocketAddr::new(address(*n).ip(), 0),
            port_given: false,
        };
        let peers = to.iter().map(resolved).collect();
        let replace = false;
        self.input(node, Input::Connect { peers, replace });
    }

    /// Ends a peer's process. The other ends of its connections notice this within three seconds.
    pub fn crash(&mut self, node: usize) {
        self.nodes[node].up = false;
        self.nodes[node].crash_point = None;
        let ends = self.pipes.iter().flat_map(|(pipe, p)| {
            let sides = (0..2).filter(|side| p.ends[*side].node == node);
            sides.map(|side| (*pipe, side))
        });
        for (pipe, side) in ends.collect::<Vec<_>>() {
            self.close_end(pipe, side);
            let wait = self.rng.random_range(0..3000);
            let event = Event::Broken {
                pipe,
                side: 1 - side,
                error: "connection reset by peer",
            };
            self.schedule_after(wait, event);
        }
    }

    /// Makes a peer crash while it handles its next event.
    pub(crate) fn crash_during_event(&mut self, node: usize, moment: CrashPoint) {
        self.nodes[node].crash_point = Some(moment);
    }

    /// Stops a peer in the same way as SIGTERM.
    pub fn stop(&mut self, node: usize) {
        self.input(node, Input::Shutdown);
        self.crash(node);
    }

    /// Starts a new process with the state in `app` and the targets `direct`.
    pub fn restart(&mut self, node: usize, app: S, direct: &[usize]) {
        let mesh = self.fresh_mesh(node);
        let entry = &mut self.nodes[node];
        entry.mesh = mesh;
        entry.app = app;
        (entry.up, entry.tick_at, entry.incarnation) = (true, None, entry.incarnation + 1);
        self.start_timers(node);
        self.connect(node, direct);
    }

    /// Partitions the network. `group` returns the partition of each peer.
    pub fn partition(&mut self, group: impl Fn(usize) -> usize) {
        for (n, node) in self.nodes.iter_mut().enumerate() {
            node.group = group(n);
        }
        let apart =
            |ends: &[super::link::End; 2]| self.nodes[ends[0].node].group != self.nodes[ends[1].node].group;
        let cut = self.pipes.iter().filter(|(_, p)| apart(&p.ends)).map(|(n, _)| *n);
        for pipe in cut.collect::<Vec<_>>() {
            self.break_connection(pipe, 20_000, "i/o timeout");
        }
    }

    /// Breaks one in `one_in` connections, on average.
    pub fn lose_connections(&mut self, one_in: usize) {
        for pipe in self.pipes.keys().copied().collect::<Vec<_>>() {
            if self.rng.random_range(0..one_in) == 0 {
                self.break_connection(pipe, 1000, "connection reset by peer");
            }
        }
    }

    /// Breaks a connection. Each end notices this within `within` milliseconds.
    fn break_connection(&mut self, pipe: usize, within: u64, error: &'static str) {
        for side in 0..2 {
            let wait = self.rng.random_range(0..within);
            self.schedule_after(wait, Event::Broken { pipe, side, error });
        }
    }

    pub(super) fn schedule_after(&mut self, millis: u64, event: Event) {
        self.schedule_at(self.now + Duration::from_millis(millis), event);
    }

    pub(super) fn schedule_at(&mut self, when: Now, event: Event) {
        self.sequence += 1;
        self.events.push(Reverse((when, self.sequence, event)));
    }

    /// Runs the simulation until `condition` holds, and returns the time this took. The condition is checked every
    /// second; after `limit` seconds, the run fails.
    pub fn run_until(
        &mut self,
        what: &str,
        limit: u64,
        condition: impl Fn(&mut Self) -> Result<(), String>,
    ) -> Duration {
        let start = self.now;
        for _ in 0..limit {
            if condition(self).is_ok() {
                return self.now - start;
            }
            self.run(1);
        }
        match condition(self) {
            Ok(()) => self.now - start,
            Err(why) => self.fail(&format!(
                "{what}: not reached within {limit} s: {why}; closed connections: {:?}",
                self.closed
            )),
        }
    }

    /// Panics with the command that repeats this run.
    #[allow(clippy::panic, reason = "ends a failed run")]
    pub fn fail(&self, why: &str) -> ! {
        let at = self.now.as_secs_f64();
        panic!("seed {} at {at:.3} s: {why}\n{}", self.settings.seed, self.replay)
    }

    /// Runs the simulation for the given number of seconds.
    pub fn run(&mut self, seconds: u64) {
        self.run_for(Duration::from_secs(seconds));
    }

    /// Runs the simulation for the given time.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.events.peek().is_some_and(|Reverse((when, ..))| *when <= end) {
            let Reverse((when, _, event)) = self.events.pop().unwrap();
            self.now = when;
            self.handled += 1;
            self.handle_event(event);
        }
        self.now = end;
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Tick(node) => {
                if self.nodes[node].up && self.nodes[node].tick_at == Some(self.now) {
                    self.nodes[node].tick_at = None;
                    self.input(node, Input::Tick);
                    let due = self.nodes[node].app.next_deadline();
                    if self.nodes[node].up && due.is_some_and(|at| at <= self.now) {
                        self.act(node, |app, out| app.on_deadline(out));
                    }
                }
            }
            Event::PeriodicTick { node, incarnation } => {
                if self.nodes[node].up && self.nodes[node].incarnation == incarnation {
                    self.act(node, |app, out| app.on_tick(out));
                    let every = S::TICK_INTERVAL.unwrap_or(Duration::MAX);
                    self.schedule_at(self.now + every, Event::PeriodicTick { node, incarnation });
                }
            }
            Event::Dialled {
                node,
                incarnation,
                target,
            } => self.on_dialled(node, incarnation, target),
            Event::HandshakeDone { pipe, side } => self.on_handshake(pipe, side),
            Event::Arrived { pipe, side, body } => self.on_arrived(pipe, side, body),
            Event::Written { pipe, side } => self.on_written(pipe, side),
            Event::Established { pipe, side } => self.on_established(pipe, side),
            Event::Broken { pipe, side, error } => self.on_broken(pipe, side, error),
        }
    }

    /// Returns the time that a peer's clock shows, in seconds since 1970.
    #[must_use]
    pub fn unix_time(&self, node: usize) -> i64 {
        1_700_000_000 + self.now.as_secs() as i64 + self.nodes[node].skew
    }

    /// Passes an event to a peer's mesh, and handles the results.
    pub fn input(&mut self, node: usize, input: Input) {
        let unix_time = self.unix_time(node);
        let entry = &mut self.nodes[node];
        let outputs = entry.mesh.handle(self.now, unix_time, input, &mut entry.app);
        self.finish_event(node, outputs);
    }

    /// Runs `act` on the application of a peer, and handles the results.
    pub fn act<R>(&mut self, node: usize, act: impl FnOnce(&mut S, &mut dyn ChannelContext) -> R) -> R {
        let unix_time = self.unix_time(node);
        let entry = &mut self.nodes[node];
        let (result, outputs) = entry
            .mesh
            .with_context(self.now, unix_time, S::CHANNEL, &mut entry.app, act);
        self.finish_event(node, outputs);
        result
    }

    /// Handles the results of an event: saves the state, sends responses, and then executes the mesh's actions.
    fn finish_event(&mut self, node: usize, outputs: Vec<Output>) {
        let entry = &mut self.nodes[node];
        match entry.crash_point.take() {
            Some(CrashPoint::BeforeSaving) => return self.crash(node),
            Some(CrashPoint::BeforeSending) => {
                entry.app.save();
                return self.crash(node);
            }
            None => {}
        }
        entry.app.save();
        entry.app.answer(self.now);
        for output in outputs {
            match output {
                Output::Dial { target } => {
                    let wait = self.rng.random_range(1..50);
                    let incarnation = self.nodes[node].incarnation;
                    let event = Event::Dialled {
                        node,
                        incarnation,
                        target,
                    };
                    self.schedule_after(wait, event);
                }
                Output::Added { conn, remote, .. } => self.on_added(conn, remote),
                Output::Close { conn, reason } => {
                    // The reason is cut off at its first digit, so that reasons that differ only in names or numbers
                    // are counted together.
                    let end = reason.find(|c: char| c.is_ascii_digit()).unwrap_or(reason.len());
                    let text = reason.get(..end).unwrap_or_default().to_owned();
                    *self.closed.entry(text).or_default() += 1;
                    self.on_closed_by_mesh(conn);
                }
                Output::Ready { conn } => {
                    let (pipe, side) = end_of(conn);
                    self.write(pipe, side);
                }
                Output::PeerRemoved(_)
                | Output::Removed { .. }
                | Output::OverlayControlReceived { .. }
                | Output::RoutesChanged
                | Output::ShortIdsChanged
                | Output::SendAndClose { .. }
                | Output::Resolve { .. }
                | Output::NameTaken(_)
                | Output::OwnShortIdChanged(_) => {}
            }
        }
        self.schedule_tick(node);
    }

    fn schedule_tick(&mut self, node: usize) {
        let deadlines = [
            self.nodes[node].mesh.next_deadline(),
            self.nodes[node].app.next_deadline(),
        ];
        let deadline = deadlines.into_iter().flatten().min();
        let planned = self.nodes[node].tick_at;
        if let Some(at) = deadline.map(|at| at.max(self.now))
            && planned.is_none_or(|planned| at < planned)
        {
            self.nodes[node].tick_at = Some(at);
            self.schedule_at(at, Event::Tick(node));
        }
    }
}
