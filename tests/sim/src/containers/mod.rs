//! Simulation of one host's containers around the real [`ContainerTracker`], the real
//! [`PortOwner`] and the real DNS [`Zone`].
//!
//! `engine` plays Docker, with the start sequence of either generation. `daemon` executes the
//! tracker's actions against a model of the kernel, with `bridge` for named networks, and `ports`
//! those of the owner of the ports. `checks` has
//! what must hold after every happening, after the faults have ended, and after the removal of all
//! containers.
//!
//! A run has a phase of random commands and faults: lost and late events, a silent API, failed and
//! slow steps, restarts of the engine, the host's first policy, ports that another program takes
//! down, and a crash of the daemon at some step, which may lose the ports' records.
//!
//! [`ContainerTracker`]: weave_containers::ContainerTracker
//! [`PortOwner`]: weave_ports::PortOwner
//! [`Zone`]: weave_names::zone::Zone

mod bridge;
mod checks;
mod daemon;
mod engine;
mod ports;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weave_containers::{ContainerId, SavedContainer, TrackerEvent};
use weave_types::Now;

use self::daemon::{Daemon, PendingStep};
use self::engine::{Container, EngineGeneration};

/// Duration of the phase with commands and faults.
const STORM: Duration = Duration::from_secs(40);
/// Time without faults after which everything must be in order. Lost events are found by a list
/// every minute.
const CALM: Duration = Duration::from_secs(200);
const CONTAINERS: usize = 5;

/// Something that is due at a simulated time.
#[derive(Debug)]
enum ScheduledEvent {
    /// A user gives a random command.
    Command,
    /// The engine takes the next step in the start or the cleanup of this container.
    Progress(usize),
    /// The engine has restarted its containers, and begins to serve its API.
    EngineReady,
    /// The daemon with this number tries to connect to the engine.
    Connect(u32),
    /// The daemon with this number looks at all ports.
    Review(u32),
    /// An event reaches the daemon with this number.
    Deliver(u32, TrackerEvent),
    /// The step with this number ends, unless it has to wait.
    Execute(u64),
    StartDaemon,
    FirstPolicy,
    /// The host gets its lease back, or loses it.
    Lease(bool),
}

/// Probabilities of faults, which differ from seed to seed.
#[derive(Clone, Copy, Default)]
struct Faults {
    lost_event: f64,
    failed_step: f64,
    /// Probability that an operation takes seconds instead of milliseconds.
    long_delay: f64,
}

/// State of one run.
struct Host {
    rng: StdRng,
    now: Now,
    /// Happenings by their time and a serial number.
    agenda: BTreeMap<(Now, u64), ScheduledEvent>,
    next_number: u64,
    faults: Faults,
    is_verbose: bool,

    generation: EngineGeneration,
    containers: Vec<Container>,
    is_engine_ready: bool,
    /// Time until which the engine's API hangs.
    silent_until: Now,
    has_policy: bool,
    has_lease: bool,

    /// `None` after a crash.
    daemon: Option<Daemon>,
    daemon_number: u32,
    /// Number of steps after which the daemon crashes.
    steps_until_crash: Option<u32>,
    steps: BTreeMap<u64, PendingStep>,
    /// Number of the step that is being executed.
    running_step: u64,
    disk: BTreeMap<ContainerId, SavedContainer>,
}

/// Simulates one host. Runs with the same seed are identical. With `is_verbose`, each happening is
/// printed.
///
/// # Errors
/// The first violation of an invariant.
pub fn run(seed: u64, is_verbose: bool) -> Result<()> {
    simulate(Host::new(seed, is_verbose))
}

/// Like [`run`], but the daemon crashes at the step with this number.
///
/// # Errors
/// The first violation of an invariant.
pub fn run_with_crash(seed: u64, step: u32) -> Result<()> {
    let mut host = Host::new(seed, false);
    host.steps_until_crash = Some(step);

    simulate(host)
}

fn simulate(mut host: Host) -> Result<()> {
    host.run_for(STORM)?;

    host.faults = Faults::default();
    host.steps_until_crash = None;
    host.run_for(CALM)?;
    host.check_settled()
        .context("after the faults have ended")?;

    // Lost events must not keep anything from being released.
    host.faults.lost_event = 0.3;
    for index in 0..CONTAINERS {
        host.remove(index);
    }
    host.run_for(CALM)?;

    host.check_empty()
        .context("after the removal of all containers")
}

impl Host {
    fn new(seed: u64, is_verbose: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let levels = [0.0, 0.03, 0.2];
        let faults = Faults {
            lost_event: levels[rng.random_range(0..3)],
            failed_step: levels[rng.random_range(0..3)] / 2.0,
            long_delay: levels[rng.random_range(0..3)] / 2.0,
        };

        let mut host = Self {
            now: Now::ZERO,
            agenda: BTreeMap::new(),
            next_number: 0,
            faults,
            is_verbose,
            generation: [EngineGeneration::Docker20, EngineGeneration::Docker28]
                [rng.random_range(0..2)],
            containers: (0..CONTAINERS)
                .map(|index| Container::random(index, &mut rng))
                .collect(),
            is_engine_ready: true,
            silent_until: Now::ZERO,
            has_policy: false,
            has_lease: true,
            daemon: None,
            daemon_number: 0,
            steps_until_crash: rng.random_bool(0.7).then(|| rng.random_range(0..600)),
            steps: BTreeMap::new(),
            running_step: 0,
            disk: BTreeMap::new(),
            rng,
        };

        host.schedule(Duration::ZERO, ScheduledEvent::StartDaemon);
        host.schedule(Duration::ZERO, ScheduledEvent::Command);

        if host.rng.random_bool(0.6) {
            let delay = host.rng.random_range(Duration::ZERO..STORM / 2);
            host.schedule(delay, ScheduledEvent::FirstPolicy);
        }
        if host.rng.random_bool(0.3) {
            let [start, length] =
                [(); 2].map(|()| host.rng.random_range(Duration::ZERO..STORM / 2));
            host.schedule(start, ScheduledEvent::Lease(false));
            host.schedule(start + length, ScheduledEvent::Lease(true));
        }

        host
    }

    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn schedule(&mut self, delay: Duration, happening: ScheduledEvent) {
        let number = self.number();
        self.agenda.insert((self.now + delay, number), happening);
    }

    /// Returns the time that a piece of work takes: some milliseconds, or seconds on an overloaded
    /// host.
    fn delay(&mut self) -> Duration {
        let limit = if self.rng.random_bool(self.faults.long_delay) {
            2500
        } else {
            20
        };

        Duration::from_millis(self.rng.random_range(1..limit))
    }

    fn run_for(&mut self, duration: Duration) -> Result<()> {
        let end = self.now + duration;

        loop {
            let happening_at = self
                .agenda
                .first_key_value()
                .map_or(end, |((time, _), _)| *time);
            let deadline = self
                .daemon
                .as_ref()
                .and_then(|daemon| daemon.tracker.next_deadline());
            let next = deadline.map_or(happening_at, |deadline| deadline.min(happening_at));

            if next >= end {
                self.now = end;
                return Ok(());
            }
            self.now = self.now.max(next);

            if next < happening_at {
                self.tell(TrackerEvent::Timeout);
            } else if let Some((_, happening)) = self.agenda.pop_first() {
                self.happen(happening);
            }

            self.check_always()
                .with_context(|| format!("at {:?}", self.now))?;
        }
    }

    fn happen(&mut self, happening: ScheduledEvent) {
        match happening {
            ScheduledEvent::Command if self.now < STORM => {
                self.command();

                let pause = Duration::from_millis(self.rng.random_range(0..2000));
                self.schedule(pause, ScheduledEvent::Command);
            }
            ScheduledEvent::Progress(index) => self.progress(index),
            ScheduledEvent::EngineReady => self.finish_engine_start(),
            ScheduledEvent::Connect(daemon) if daemon == self.daemon_number => self.connect(),
            ScheduledEvent::Review(daemon) if daemon == self.daemon_number => self.review_ports(),
            ScheduledEvent::Deliver(daemon, event) if daemon == self.daemon_number => {
                self.tell(event)
            }
            ScheduledEvent::Execute(number) => self.execute(number),
            ScheduledEvent::StartDaemon => self.start_daemon(),
            ScheduledEvent::FirstPolicy if self.daemon.is_none() => {
                self.schedule(Duration::from_secs(1), ScheduledEvent::FirstPolicy)
            }
            ScheduledEvent::FirstPolicy => {
                self.has_policy = true;
                self.attach_filters();
            }
            ScheduledEvent::Lease(has_lease) => self.has_lease = has_lease,
            ScheduledEvent::Command
            | ScheduledEvent::Connect(_)
            | ScheduledEvent::Review(_)
            | ScheduledEvent::Deliver(..) => {}
        }
    }

    fn log(&self, text: std::fmt::Arguments<'_>) {
        if self.is_verbose {
            println!("{:>10.3} {text}", self.now.as_secs_f64());
        }
    }

    /// Returns whether network policy has any rule, so that each port without labels is closed.
    fn has_rules(&self) -> bool {
        self.has_policy
            || self
                .containers
                .iter()
                .any(|container| container.is_sandbox && container.is_labelled())
    }
}
