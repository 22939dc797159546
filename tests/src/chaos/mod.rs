//! Chaos test: daemons are killed, hosts leave and join, links fail, and the underlay is
//! partitioned, while pings and allocations continue. Afterwards, the cluster must recover
//! completely.
//!
//! # What is checked
//!
//! **The chaos test** (`cargo xtask soak --only chaos`, and a short version among the tests)
//! derives random failures from a seed: daemons are killed, stopped, frozen and restarted; hosts
//! join, leave and disappear; links and the fast path are blocked; containers and addresses are
//! added and removed. Pings run all the time. In the end all rings must be equal, no address may
//! have two owners, all hosts must reach each other directly, nothing may have leaked, and each
//! lost ping must have a known cause. A failure prints its seed, the events, and the command to
//! repeat the run.
//!
//! The chaos test also runs on README's set-up (`--only packaged`): the .deb, systemd, Docker,
//! `init` and `join`. The daemon is restarted, upgraded, killed, frozen, stopped, and kept from
//! starting. nginx with `resolver`, an open connection to Redis and a kept UDP socket must recover
//! each time. Only `stop` may cause a wrong DNS answer, and a container on Docker's bridge must
//! answer every request.

pub mod check;
mod clients;
pub mod http;
pub mod installed;
pub mod packaged;
pub mod pings;
pub mod plan;
pub mod steady;
pub mod world;

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use check::HostUsage;
use pings::{KnownFaults, PingResult};
use world::ChaosWorld;

use crate::lab::{Lab, Plan};
use crate::process::{LIMIT, wait_for};
use crate::soak::ProcessUsage;

/// Minimum time between two steps of the plan.
const STEP: Duration = Duration::from_millis(1500);
/// Percentage of pings that may be lost without a known fault, because the machine is busy.
const TOLERATED_LOSS_PERCENT: usize = 2;
/// Number of pings that each pair may lose without a known fault. Changes of the path take longer
/// on a busy machine.
const TOLERATED_LOSSES: usize = 25;

/// Configuration of a test run.
#[derive(Debug, Clone)]
pub struct Chaos {
    /// Seed that determines all actions.
    pub seed: u64,
    /// Number of hosts.
    pub hosts: u8,
    /// Duration of the actions.
    pub time: Duration,
    /// Command that repeats the test run. It is printed after a failure.
    pub replay: String,
}

/// Result of a successful test run.
#[derive(Debug)]
pub struct ChaosSummary {
    seed: u64,
    hosts: u8,
    actions: usize,
    refused: usize,
    /// Time until all daemons agreed, after the launch and after the last fault.
    converged: (Duration, Duration),
    pairs: usize,
    sent: u32,
    lost: usize,
    unexplained: usize,
    before: Vec<HostUsage>,
    after: Vec<HostUsage>,
}

impl fmt::Display for ChaosSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seed,
            hosts,
            actions,
            ..
        } = self;
        let (launch, end) = self.converged;

        writeln!(f, "chaos, seed {seed}: {actions} actions on {hosts} hosts")?;
        writeln!(
            f,
            "  converged in {:.1} s after launch, in {:.1} s after the last fault; {} pairs of containers reach each other",
            launch.as_secs_f64(),
            end.as_secs_f64(),
            self.pairs
        )?;
        writeln!(
            f,
            "  {} pings: {} lost, {} of them without a known fault; {} attachments or allocations were postponed",
            self.sent, self.lost, self.unexplained, self.refused
        )?;
        write!(
            f,
            "  largest daemon: memory {:.1} MB, later {:.1} MB; file descriptors {}, later {}; threads {}, later {}; database {} kB, later {} kB",
            most(&self.before, |u| u.memory),
            most(&self.after, |u| u.memory),
            most(&self.before, |u| u.descriptors as f64),
            most(&self.after, |u| u.descriptors as f64),
            most(&self.before, |u| u.threads as f64),
            most(&self.after, |u| u.threads as f64),
            largest_database(&self.before) >> 10,
            largest_database(&self.after) >> 10,
        )
    }
}

/// Returns the highest value that `pick` finds for any daemon.
fn most(hosts: &[HostUsage], pick: fn(&ProcessUsage) -> f64) -> f64 {
    hosts
        .iter()
        .map(|host| pick(&host.usage))
        .fold(0.0, f64::max)
}

/// Returns the size of the largest database, in bytes.
fn largest_database(hosts: &[HostUsage]) -> u64 {
    hosts.iter().map(|host| host.database).max().unwrap_or(0)
}

impl Chaos {
    /// Returns the lab's configuration.
    pub fn plan(&self) -> Plan {
        Plan::mesh(self.hosts).trusted().dual_stack()
    }

    /// Runs the test in a new lab of [`Chaos::plan`].
    ///
    /// # Errors
    /// If the cluster has not recovered. The error contains the seed and all actions.
    pub fn run(&self, lab: &Lab) -> Result<ChaosSummary> {
        let start = Instant::now();
        lab.launch_all(&[])?;
        // By default, the address range is divided only when the first address is requested.
        lab.host(1)?.weave(&["prime"])?.ok()?;
        check::converged(lab).context("before the first fault")?;
        let launched = start.elapsed();

        let mut world = ChaosWorld::new(lab)?;
        let result = self.run_plan(lab, &mut world, launched);
        result.with_context(|| {
            format!(
                "seed {}; to repeat: {}\n{}",
                self.seed, self.replay, world.journal
            )
        })
    }

    fn run_plan(
        &self,
        lab: &Lab,
        world: &mut ChaosWorld<'_>,
        launched: Duration,
    ) -> Result<ChaosSummary> {
        check::reachability(lab, &world.members)?;
        let before = check::measure(lab, &world.members)?;
        world.start_pings()?;

        let steps = (self.time.as_millis() / STEP.as_millis()).max(2) as usize;
        let mut actions = 0;
        for step in plan::plan(self.seed, self.hosts.into(), steps) {
            let start = Instant::now();
            for action in &step {
                world.act(action)?;
            }
            actions += step.len();
            std::thread::sleep(STEP.saturating_sub(start.elapsed()));
        }

        let recovery_time = check::converged(lab)?;
        world.restore_containers_and_pings()?;
        check::addresses(lab, world)?;
        let pairs = check::reachability(lab, &world.members)?;

        world.end_pings(|_| true)?;
        world.free_all()?;
        let after = wait_for("the hosts to release what they have used", LIMIT, || {
            let after = check::measure(lab, &world.members)?;
            check::leaks(lab, &before, &after)?;
            Ok(Some(after))
        })?;

        check::logs(lab)?;
        let unexplained = check_pings(&world.ping_results, &world.known_faults)?;

        Ok(ChaosSummary {
            seed: self.seed,
            hosts: self.hosts,
            actions,
            refused: world.refused,
            converged: (launched, recovery_time),
            pairs,
            sent: world.ping_results.iter().map(|ping| ping.sent).sum(),
            lost: world.ping_results.iter().map(|ping| ping.lost.len()).sum(),
            unexplained,
            before,
            after,
        })
    }
}

/// Returns the number of pings that were lost without a known fault. Fails if a pair of hosts has
/// lost more than is tolerated.
fn check_pings(ping_results: &[PingResult], known_faults: &KnownFaults) -> Result<usize> {
    ensure!(
        ping_results.iter().any(|ping| ping.sent > 0),
        "no ping was sent"
    );

    let mut total = 0;
    for ping in ping_results {
        let mut unexplained = ping.lost.clone();
        unexplained.retain(|at| !known_faults.explain(ping.pair, *at));

        let tolerated = TOLERATED_LOSSES.max(ping.sent as usize * TOLERATED_LOSS_PERCENT / 100);
        ensure!(
            unexplained.len() <= tolerated,
            "h{} to h{}: {} of {} pings were lost without a known fault, {:.1} s to {:.1} s before the end",
            ping.pair.0 + 1,
            ping.pair.1 + 1,
            unexplained.len(),
            ping.sent,
            pings::now() - unexplained.first().copied().unwrap_or_default(),
            pings::now() - unexplained.last().copied().unwrap_or_default(),
        );
        total += unexplained.len();
    }

    Ok(total)
}
