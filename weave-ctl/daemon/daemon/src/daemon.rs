//! The daemon's event loop. `Daemon` feeds inputs to the [`Node`] and hands its outputs to other
//! tasks. It never waits for anything but the next event.
//!
//! The loop is *running* until a signal or a new peer name gives it an [`ExitReason`], and then
//! *stopping* until the node has ended. Only the first reason is kept. In both states, all outputs
//! are carried out before the loop waits again.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use nix::time::{ClockId, clock_gettime};
use weave_node::{Node, NodeInput, NodeOutput, Reply, Time};
use weave_node_handle::NodeInbox;
use weave_paths::PathInput;
use weave_reconciler::PathDriver;
use weave_store::Store;

use crate::connections::{ConnectionTaskEvent, Connections};
use crate::saver::{NodeStorage, Saver};
use crate::watchdog::{self, Watchdog};

/// Maximum number of events of one queue in one turn, so that saving and answering are not delayed
/// for long.
const BATCH: usize = 256;

/// Reason why the daemon ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitReason {
    /// The overlay stops; containers on this host still reach each other.
    Stop,
    /// The kernel keeps forwarding until the next daemon takes over.
    HandOver,
    /// The host has a new peer name; the next daemon starts at once.
    Renamed,
}

/// Returns the time for a node whose monotonic clock began at `started`.
pub(crate) fn time_since(started: Instant) -> Time {
    let unix = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    Time {
        now: started.elapsed(),
        // The fallback is never used, because Linux has had this clock since 2.6.39.
        since_boot: clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from),
        unix_ms: u64::try_from(unix.as_millis()).unwrap_or(u64::MAX),
    }
}

/// The node, and everything that carries out its outputs.
pub(crate) struct Daemon {
    node: Node,
    started: Instant,
    inbox: NodeInbox,
    connections: Connections,
    paths: PathDriver,
    saver: Saver,
    store: Arc<Store>,
    /// The disk failure that was last reported to the node.
    disk_failure: Option<String>,
    /// Set once the node has been told to stop.
    exit: Option<ExitReason>,
}

impl Daemon {
    pub(crate) fn new(
        node: Node,
        started: Instant,
        inbox: NodeInbox,
        connections: Connections,
        paths: PathDriver,
        storage: NodeStorage,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            node,
            started,
            inbox,
            connections,
            paths,
            store: Arc::clone(&storage.store),
            saver: Saver::start(storage)?,
            disk_failure: None,
            exit: None,
        })
    }

    /// Runs until `stop` completes or the host takes a new peer name, and everything is saved.
    pub(crate) async fn run(
        mut self,
        watchdog: Watchdog,
        stop: impl Future<Output = ExitReason>,
    ) -> anyhow::Result<ExitReason> {
        let mut stop = std::pin::pin!(stop);
        let mut timer = std::pin::pin!(tokio::time::sleep_until(self.started.into()));
        let mut heartbeat = tokio::time::interval_at(self.started.into(), watchdog::INTERVAL);
        heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);

        loop {
            self.finish_turn();
            if let Some(reason) = self.exit
                && self.node.has_ended()
            {
                return Ok(reason);
            }

            let deadline = self
                .node
                .next_deadline()
                .map(|at| (self.started + at).into());
            if let Some(deadline) = deadline.filter(|at| *at != timer.deadline()) {
                timer.as_mut().reset(deadline);
            }

            let mut heartbeats = Vec::new();
            tokio::select! {
                reason = &mut stop, if self.exit.is_none() => self.stop(reason),
                Some(input) = self.inbox.next() => {
                    self.check_disk();
                    self.handle(input);
                    for _ in 1..BATCH {
                        let Some(input) = self.inbox.try_next() else { break };
                        self.handle(input);
                    }
                }
                events = self.connections.next(BATCH) => {
                    for event in events {
                        self.on_connection(event);
                    }
                }
                arrived = self.paths.heartbeats() => heartbeats = arrived.context("cannot wait for heartbeats")?,
                result = self.saver.saved() => {
                    self.check_disk();
                    self.handle(NodeInput::Saved(result?));
                }
                _ = heartbeat.tick() => watchdog.feed(),
                () = &mut timer, if deadline.is_some() => {}
            }

            // Collect the fast path's heartbeats on every turn. A busy runtime polls descriptors
            // late, while sleeve's threads wake this task at once. If sleeve's probes overtook the
            // fast path's, both ends would count the fast path's as lost.
            heartbeats.extend(self.paths.take_heartbeats());
            for heartbeat in heartbeats {
                self.handle(NodeInput::Path(PathInput::Heartbeat(heartbeat)));
            }
        }
    }

    fn handle(&mut self, input: NodeInput) {
        self.node.handle(time_since(self.started), input);
    }

    fn on_connection(&mut self, event: ConnectionTaskEvent) {
        // The memory of a received message stays reserved until the message has been handled.
        if let Some((input, _reservation)) = self.connections.register(event, |ticket, stream| {
            self.paths.accept_stream(ticket, stream)
        }) {
            self.handle(input);
        }
    }

    fn stop(&mut self, reason: ExitReason) {
        self.exit.get_or_insert(reason);
        self.handle(NodeInput::Stop {
            will_restart: reason == ExitReason::Renamed,
        });
    }

    /// Tells the node if the disk has failed or works again. The node cannot tell from its own
    /// saves alone, because other parts of the daemon write to the store too.
    fn check_disk(&mut self) {
        let failure = self.store.write_failure();
        if failure != self.disk_failure {
            self.disk_failure.clone_from(&failure);
            self.handle(NodeInput::Disk(failure));
        }
    }

    /// Carries out everything that follows from the inputs so far.
    fn finish_turn(&mut self) {
        let mut has_new_inputs = true;
        while std::mem::take(&mut has_new_inputs) {
            self.node.flush(time_since(self.started));
            for output in self.node.take_outputs() {
                has_new_inputs |= self.execute(output);
            }
        }
    }

    /// Carries out an output. Returns whether that has given the node another input.
    fn execute(&mut self, output: NodeOutput) -> bool {
        match output {
            NodeOutput::Connection(command) => self.connections.execute(command),
            NodeOutput::Path(command) => {
                if let Some(input) = self.paths.execute(command) {
                    self.handle(input);
                    return true;
                }
            }
            NodeOutput::Policy(command) => self.paths.enforce(command),
            NodeOutput::Zone(update) => self.inbox.update_zone(update),
            NodeOutput::Shortage(range) => self.inbox.report_shortage(range),
            NodeOutput::Networks(networks) => self.inbox.update_networks(networks),
            NodeOutput::Save(save) => self.saver.save(save),
            NodeOutput::Answer(id, mut result) => {
                if let Ok(Reply::Report(report)) = &mut result {
                    self.connections.add_round_trips(report);
                }
                self.inbox.answer(id, result);
            }
            NodeOutput::FindAttached => self.paths.find_attached(),
            NodeOutput::AllowedAddresses(allowed) => self.paths.set_allowed(allowed),
            NodeOutput::AddressUse(allowed) => self.paths.set_address_use(allowed),
            NodeOutput::GivenPeers(peers) => self.paths.set_given_peers(peers),
            NodeOutput::OwnRanges(ranges) => self.paths.set_own_ranges(ranges),
            NodeOutput::Multicast(filters) => self.paths.set_filters(&filters),
            NodeOutput::Unicast(from, message) => self.inbox.deliver(from, message),
            NodeOutput::Renamed => {
                self.stop(ExitReason::Renamed);
                return true;
            }
        }
        false
    }
}
