//! Simulated network with its peers, events and time.
//!
//! `World` holds the hosts and a queue of events in simulated time. Each host runs a `Process`, to
//! which the world passes messages and timers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weave_mesh::ConnId;
use weave_mesh::core::{CompletedHandshake, Mesh, MeshInput};
use weave_mesh::handshake::PeerFeatures;
use weave_types::Now;
use weave_types::name::PeerName;

use super::Settings;
use super::link::{DialAttempt, Faults, Pipe, UDP_TIMEOUT};
use super::traffic::Traffic;
use super::underlay::Underlay;

/// Program that runs on each host, as the network sees it.
pub trait Process: Sized {
    /// Event that the process schedules for itself, or for the process of another host.
    type Event;
    /// Record of what the clients of all hosts have been told.
    type Ledger: Default;

    /// Returns the mesh.
    fn mesh(&self) -> &Mesh;
    /// Returns the neighbours to which the host relays broadcasts of `origin`.
    fn broadcast_hops(&mut self, origin: PeerName) -> Vec<PeerName>;
    /// Returns what the process announces in a handshake.
    fn features(&self) -> PeerFeatures;
    /// Handles a completed handshake.
    fn on_connected(world: &mut World<Self>, node: usize, handshake: CompletedHandshake);
    /// Handles a received message, a failed dial, or the end of a connection.
    fn on_input(world: &mut World<Self>, node: usize, input: MeshInput);
    /// Handles the end of a write.
    fn on_written(world: &mut World<Self>, node: usize, conn: ConnId);
    /// Handles the expiry of the host's timer.
    fn on_timer(world: &mut World<Self>, node: usize);
    /// Handles a scheduled event.
    fn on_event(world: &mut World<Self>, node: usize, event: Self::Event);
}

/// Simulated host. It dereferences to its process.
pub struct Host<P> {
    /// Process of the host; the last one, while the host is down.
    pub process: P,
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
}

impl<P> Deref for Host<P> {
    type Target = P;

    fn deref(&self) -> &P {
        &self.process
    }
}

impl<P> DerefMut for Host<P> {
    fn deref_mut(&mut self) -> &mut P {
        &mut self.process
    }
}

/// Scheduled event.
pub(super) enum WorldEvent<E> {
    Timer(usize),
    Process {
        node: usize,
        incarnation: u64,
        event: E,
    },
    /// Event that happens whether or not the host's process runs.
    Host {
        node: usize,
        event: E,
    },
    Dialled(DialAttempt),
    Keepalive {
        pipe: usize,
        side: usize,
    },
    Retransmitted {
        pipe: usize,
        side: usize,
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
    Broken {
        pipe: usize,
        side: usize,
        error: &'static str,
    },
}

/// Simulated network with all its peers.
pub struct World<P: Process> {
    /// Configuration of the network.
    pub settings: Settings,
    /// Simulated time since the start.
    pub now: Now,
    /// Random number generator.
    pub rng: SmallRng,
    /// Peers by index; [`name`](crate::name) returns their names.
    pub nodes: Vec<Host<P>>,
    /// Record of what clients have been told.
    pub ledger: P::Ledger,
    /// Addresses, routers and links.
    pub underlay: Underlay,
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
    /// `--full-mesh-limit` of the daemons that are launched from now on.
    pub full_mesh_limit: usize,
    pub(super) pipes: BTreeMap<usize, Pipe>,
    pub(super) next_pipe: usize,
    /// Time, sequence number and slot of each scheduled event.
    queue: BinaryHeap<Reverse<(Now, u64, usize)>>,
    slots: Vec<Option<WorldEvent<P::Event>>>,
    free_slots: Vec<usize>,
    sequence: u64,
}

impl<P: Process> World<P> {
    /// Creates a network without hosts.
    pub(super) fn empty(settings: Settings) -> Self {
        Self {
            now: Duration::ZERO,
            rng: SmallRng::seed_from_u64(settings.seed),
            nodes: Vec::new(),
            ledger: P::Ledger::default(),
            underlay: Underlay::default(),
            faults: Faults::default(),
            traffic: Traffic::default(),
            handled: 0,
            closed: BTreeMap::new(),
            replay: String::new(),
            full_mesh_limit: 32,
            pipes: BTreeMap::new(),
            next_pipe: 0,
            queue: BinaryHeap::new(),
            slots: Vec::new(),
            free_slots: Vec::new(),
            sequence: 0,
            settings,
        }
    }

    /// Adds a host that is down.
    pub(super) fn add_host(&mut self, process: P) {
        self.underlay.add_host(self.settings.seed);
        self.nodes.push(Host {
            process,
            up: false,
            group: 0,
            skew: 0,
            is_weave_net: false,
            sent: 0,
            incarnation: 0,
            tick_at: None,
        });
    }

    /// Notes that a new process runs on a host. Events for the earlier one are dropped.
    pub(super) fn mark_started(&mut self, node: usize) {
        let host = &mut self.nodes[node];
        host.up = true;
        host.tick_at = None;
        host.incarnation += 1;
    }

    /// Returns the indexes of all running peers.
    #[must_use]
    pub fn running_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|n| self.nodes[*n].up)
            .collect()
    }

    /// Ends a peer's process. The other ends of its connections notice this within three seconds.
    pub fn crash(&mut self, node: usize) {
        self.end_process(node, 3000);
    }

    /// Ends a peer's process, whose kernel resets its TCP connections at once.
    pub fn kill(&mut self, node: usize) {
        self.end_process(node, 20);
    }

    /// Ends a peer's process. The other ends of its TCP connections notice this within `within`
    /// milliseconds.
    pub(super) fn end_process(&mut self, node: usize, within: u64) {
        self.nodes[node].up = false;

        let ends = self.pipes.iter().flat_map(|(pipe, p)| {
            let sides = (0..2).filter(|side| p.ends[*side].node == node);
            sides.map(|side| (*pipe, side))
        });

        for (pipe, side) in ends.collect::<Vec<_>>() {
            // No kernel resets a connection over UDP.
            let is_over_udp = self.pipes.get(&pipe).is_some_and(Pipe::is_over_udp);
            self.close_end(pipe, side);

            let wait = if is_over_udp {
                UDP_TIMEOUT.as_millis() as u64
            } else {
                self.rng.random_range(0..within)
            };
            let event = WorldEvent::Broken {
                pipe,
                side: 1 - side,
                error: "connection reset by peer",
            };
            self.schedule_after(wait, event);
        }
    }

    /// Partitions the network. `group` returns the partition of each peer.
    pub fn partition(&mut self, group: impl Fn(usize) -> usize) {
        for (n, node) in self.nodes.iter_mut().enumerate() {
            node.group = group(n);
        }

        let cut: Vec<_> = self
            .pipes
            .iter()
            .filter(|(_, pipe)| {
                let [a, b] = &pipe.ends;
                self.nodes[a.node].group != self.nodes[b.node].group
            })
            .map(|(number, _)| *number)
            .collect();

        for pipe in cut {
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
    pub(super) fn break_connection(&mut self, pipe: usize, within: u64, error: &'static str) {
        for side in 0..2 {
            let wait = self.rng.random_range(0..within);
            self.schedule_after(wait, WorldEvent::Broken { pipe, side, error });
        }
    }

    /// Counts the reason why a peer has closed a connection. It is cut off at its first digit, so
    /// that reasons that differ only in names or numbers are counted together.
    pub(super) fn count_closed(&mut self, reason: &str) {
        let text = reason
            .split(|c: char| c.is_ascii_digit())
            .next()
            .unwrap_or_default();
        *self.closed.entry(text.to_owned()).or_default() += 1;
    }

    pub(super) fn schedule_after(&mut self, millis: u64, event: WorldEvent<P::Event>) {
        self.schedule_at(self.now + Duration::from_millis(millis), event);
    }

    pub(super) fn schedule_at(&mut self, when: Now, event: WorldEvent<P::Event>) {
        let slot = if let Some(slot) = self.free_slots.pop() {
            slot
        } else {
            self.slots.push(None);
            self.slots.len() - 1
        };

        self.slots[slot] = Some(event);
        self.sequence += 1;
        self.queue.push(Reverse((when, self.sequence, slot)));
    }

    /// Schedules an event for the process that runs on a host now.
    pub(super) fn post(&mut self, node: usize, delay: Duration, event: P::Event) {
        let incarnation = self.nodes[node].incarnation;
        let event = WorldEvent::Process {
            node,
            incarnation,
            event,
        };
        self.schedule_at(self.now + delay, event);
    }

    /// Schedules an event that does not end with the process.
    pub(super) fn post_to_host(&mut self, node: usize, delay: Duration, event: P::Event) {
        self.schedule_at(self.now + delay, WorldEvent::Host { node, event });
    }

    /// Sets a host's timer, unless it expires earlier anyway.
    pub(super) fn wake_at(&mut self, node: usize, at: Now) {
        let at = at.max(self.now);
        if self.nodes[node].tick_at.is_none_or(|planned| at < planned) {
            self.nodes[node].tick_at = Some(at);
            self.schedule_at(at, WorldEvent::Timer(node));
        }
    }

    /// Runs the simulation until `condition` holds, and returns the time this took. The condition
    /// is checked every second; after `limit` seconds, the run fails.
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
        panic!(
            "seed {} at {at:.3} s: {why}\n{}",
            self.settings.seed, self.replay
        )
    }

    /// Runs the simulation for the given number of seconds.
    pub fn run(&mut self, seconds: u64) {
        self.run_for(Duration::from_secs(seconds));
    }

    /// Runs the simulation for the given time.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self
            .queue
            .peek()
            .is_some_and(|Reverse((when, ..))| *when <= end)
        {
            let Reverse((when, _, slot)) = self.queue.pop().unwrap();
            let event = self.slots[slot].take().unwrap();
            self.free_slots.push(slot);

            self.now = when;
            self.handled += 1;
            self.handle_event(event);
        }

        self.now = end;
    }

    fn handle_event(&mut self, event: WorldEvent<P::Event>) {
        match event {
            WorldEvent::Timer(node) => {
                if self.nodes[node].up && self.nodes[node].tick_at == Some(self.now) {
                    self.nodes[node].tick_at = None;
                    P::on_timer(self, node);
                }
            }
            WorldEvent::Process {
                node,
                incarnation,
                event,
            } => {
                if self.nodes[node].up && self.nodes[node].incarnation == incarnation {
                    P::on_event(self, node, event);
                }
            }
            WorldEvent::Host { node, event } => P::on_event(self, node, event),
            WorldEvent::Dialled(dial) => self.on_dialled(dial),
            WorldEvent::Keepalive { pipe, side } => self.on_keepalive(pipe, side),
            WorldEvent::Retransmitted { pipe, side } => self.on_retransmitted(pipe, side),
            WorldEvent::HandshakeDone { pipe, side } => self.on_handshake(pipe, side),
            WorldEvent::Arrived { pipe, side, body } => self.on_arrived(pipe, side, body),
            WorldEvent::Written { pipe, side } => self.on_written(pipe, side),
            WorldEvent::Broken { pipe, side, error } => self.on_broken(pipe, side, error),
        }
    }

    /// Returns the time that a peer's clock shows, in seconds since 1970.
    #[must_use]
    pub fn unix_time(&self, node: usize) -> i64 {
        1_700_000_000 + self.now.as_secs() as i64 + self.nodes[node].skew
    }

    /// Gives a peer new targets, like `weave connect`.
    pub fn connect(&mut self, node: usize, to: &[usize]) {
        let peers = self.underlay.targets(node, to);
        let replace = false;
        self.input(node, MeshInput::Connect { peers, replace });
    }

    /// Passes an event to a peer's mesh, and handles the results.
    pub fn input(&mut self, node: usize, input: MeshInput) {
        P::on_input(self, node, input);
    }
}
