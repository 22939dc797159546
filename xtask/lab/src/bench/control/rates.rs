//! Measures allocations and frees per second over persistent HTTP connections.

use std::fmt;
use std::process::Command;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use weave_tests::lab::{Host, netns};
use weave_tests::load::{self, Request};
use weave_tests::process;
use weave_tests::soak::sample;

use super::disk::{self, DiskLatency, percentile};

/// Maximum duration of one series.
const LIMIT: Duration = Duration::from_secs(300);

/// Results of one series of requests.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RequestSeries {
    /// Requests per second.
    pub rate: f64,
    /// Median latency, in microseconds.
    pub p50: f64,
    /// 99th percentile of the latency, in microseconds.
    pub p99: f64,
}

/// Results of one daemon.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct DaemonRates {
    /// Duration of `launch` in seconds, after which the HTTP server answers.
    pub launch: f64,
    pub allocate: RequestSeries,
    pub free: RequestSeries,
    /// Latency of the disk, measured before and after the series: the mean of both medians, and the
    /// worse 99th percentile.
    pub disk: DiskLatency,
    /// Resident memory before the first and after the last allocation, in MB.
    pub memory_before: f64,
    pub memory_full: f64,
}

impl fmt::Display for DaemonRates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (what, series) in [("allocations", self.allocate), ("frees", self.free)] {
            writeln!(
                f,
                "{:6.0} {what} a second, p50 {:.0} us, p99 {:.0} us",
                series.rate, series.p50, series.p99
            )?;
        }

        let DiskLatency { p50, p99 } = self.disk;
        writeln!(f, "fdatasync p50 {p50:.0} us, p99 {p99:.0} us")?;
        write!(
            f,
            "{:.1} MB before, {:.1} MB with all addresses",
            self.memory_before, self.memory_full
        )
    }
}

/// Launches a daemon on the host, then allocates and frees addresses.
pub fn measure(host: &Host, addresses: usize, connections: usize) -> Result<DaemonRates> {
    let start = Instant::now();
    host.launch(&[])?;
    let launch = start.elapsed().as_secs_f64();
    let pids = host.daemon_pids();
    let pid = *pids.first().context("no daemon")?;

    // Triggers the creation of the IPAM ring and warms up the connection handling.
    run_load_client(host, "allocate", 1, 1)?;
    run_load_client(host, "free", 1, 1)?;

    let memory_before = sample(pid)?.memory;
    let before = disk::measure(&host.data_dir())?;
    let allocate = run_load_client(host, "allocate", addresses, connections)?;
    let memory_full = sample(pid)?.memory;
    let free = run_load_client(host, "free", addresses, connections)?;
    let after = disk::measure(&host.data_dir())?;

    Ok(DaemonRates {
        launch,
        allocate,
        free,
        disk: DiskLatency {
            p50: before.p50.midpoint(after.p50),
            p99: before.p99.max(after.p99),
        },
        memory_before,
        memory_full,
    })
}

/// Runs [`load()`] in a new process in the host's network namespace, pinned to the last core.
fn run_load_client(
    host: &Host,
    task: &str,
    addresses: usize,
    connections: usize,
) -> Result<RequestSeries> {
    let current_exe = std::env::current_exe()?;
    let core = std::thread::available_parallelism().map_or(0, |cores| cores.get() - 1);
    let mut command = Command::new("taskset");
    command.args(["-c", &core.to_string()]).arg(current_exe);
    command.args([
        "http-load",
        task,
        &addresses.to_string(),
        &connections.to_string(),
    ]);
    command.arg(host.run_dir().join("control.sock"));

    netns::enter(&mut command, host.netns())?;
    let printed = process::run(&mut command, LIMIT)?.ok()?;
    Ok(serde_json::from_str(&printed)?)
}

/// Sends the requests to the daemon's socket and prints [`RequestSeries`]
/// as JSON.
pub fn load(
    task: &str,
    addresses: usize,
    connections: usize,
    socket: &std::path::Path,
) -> Result<()> {
    let request = match task {
        "allocate" => Request::allocate,
        _ => Request::free,
    };
    ensure!(connections > 0, "at least one connection is required");

    // Container IDs have 64 digits.
    let scripts: Vec<Vec<Request>> = (0..connections)
        .map(|first| {
            (first..addresses)
                .step_by(connections)
                .map(|number| request(&format!("{number:064x}")))
                .collect()
        })
        .collect();

    let load = load::run(
        socket2::SockAddr::unix(socket)?,
        &scripts,
        LIMIT,
        &AtomicUsize::new(0),
    )?;
    let mut times = Vec::with_capacity(addresses);
    for answer in load.answers.iter().flatten() {
        ensure!(answer.status < 300, "{answer:?}");
        times.push(answer.microseconds);
    }
    ensure!(
        times.len() == addresses,
        "{} answers to {addresses} requests",
        times.len()
    );

    times.sort_by(f64::total_cmp);
    let series = RequestSeries {
        rate: addresses as f64 / load.seconds,
        p50: percentile(&times, 50),
        p99: percentile(&times, 99),
    };
    println!("{}", serde_json::to_string(&series)?);
    Ok(())
}
