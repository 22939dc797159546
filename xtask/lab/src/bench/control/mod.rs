//! `cargo xtask bench control`: performance, memory and traffic of the control plane.
//!
//! Uses real daemons on hosts of labs. For comparison, the table also shows results of Weave Net on
//! a similar machine.

mod cluster;
pub mod disk;
mod rates;
mod simulated;
mod table;

use std::fs;

use anyhow::Result;
use serde_json::json;
use weave_tests::lab::{Options, Plan};

pub use self::cluster::cpu_seconds;
pub use self::rates::load;
use self::table::Row;
use crate::released::ensure_release_build_as_root;
use crate::shell::{heading, target};

/// Results of Weave Net 2.8.1 on two cores, medians of three runs.
mod weave_net {
    /// Requests per second.
    pub const ALLOCATIONS: f64 = 1470.0;
    pub const FREES: f64 = 1420.0;
    /// Latency of an allocation, in microseconds.
    pub const P50: f64 = 570.0;
    pub const P99: f64 = 3600.0;
    /// Resident memory in MB, without addresses and with 1000.
    pub const MEMORY: f64 = 52.0;
    pub const MEMORY_1000: f64 = 61.0;
    /// Seconds until one daemon answers, and until three have converged.
    pub const LAUNCH: f64 = 0.28;
    pub const THREE_PEERS: f64 = 1.4;
    /// CPU seconds per minute.
    pub const IDLE_CPU: f64 = 0.02;
}

/// Options of the measurement.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Number of hosts in the large cluster
    #[arg(long, default_value_t = 30)]
    pub peers: u8,
    /// Seconds for which traffic, memory and CPU of the cluster at rest are measured
    #[arg(long, default_value_t = 60)]
    pub rest: u64,
    /// Measure only the rates and latencies of requests
    #[arg(long)]
    pub rates_only: bool,
    /// Numbers of peers in the simulated clusters
    #[arg(long, value_delimiter = ',', default_values_t = [100, 500])]
    pub simulated: Vec<usize>,
    #[arg(long, hide = true)]
    pub built: bool,
}

/// Runs the measurements, prints the table and writes target/bench-control.json.
pub fn run(arguments: Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let machine = super::machine()?;
    println!("{machine}");

    let mut rows = rates()?;
    if !arguments.rates_only {
        rows.extend(three_peers()?);
        rows.extend(many_peers(arguments.peers, arguments.rest)?);
        for peers in arguments.simulated {
            heading(&format!("{peers} simulated peers"));
            rows.extend(simulated::rows(peers)?);
        }
    }

    heading("Result");
    println!("{}\n", table::render(&rows));
    println!("- {machine}");

    let path = target().join("bench-control.json");
    let all = json!({ "machine": machine, "rows": rows });
    fs::write(&path, serde_json::to_string_pretty(&all)?)?;
    println!("\n{}", path.display());

    Ok(())
}

fn rates() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (addresses, connections) in [(1000, 1), (1000, 32), (10_000, 1), (10_000, 32)] {
        heading(&format!("{addresses} addresses, {connections} connections"));
        let name = format!("bench-rate{addresses}x{connections}");
        let lab = super::paths::for_benchmark(Plan::mesh(1)).build(&name)?;
        let host = lab.host(1)?;
        let found = rates::measure(host, addresses, connections)?;
        println!("{found}");

        let what = |text: &str| format!("{text}, {addresses} over {connections} connections");
        let baseline = |figure| (connections == 1).then_some(figure);
        if rows.is_empty() {
            rows.push(Row::lower_is_better(
                "launch to HTTP up, s",
                found.launch,
                Some(weave_net::LAUNCH),
            ));
            rows.push(Row::lower_is_better(
                "memory of a daemon alone, MB",
                found.memory_before,
                Some(weave_net::MEMORY),
            ));
        }

        rows.extend([
            Row::higher_is_better(
                &what("allocations a second"),
                found.allocate.rate,
                Some(weave_net::ALLOCATIONS),
            ),
            Row::lower_is_better(
                &what("allocation p50, us"),
                found.allocate.p50,
                baseline(weave_net::P50),
            ),
            Row::lower_is_better(
                &what("allocation p99, us"),
                found.allocate.p99,
                baseline(weave_net::P99),
            ),
            Row::higher_is_better(
                &what("frees a second"),
                found.free.rate,
                Some(weave_net::FREES),
            ),
            Row::lower_is_better(&what("free p50, us"), found.free.p50, None),
            Row::lower_is_better(&what("free p99, us"), found.free.p99, None),
            Row::without_baseline("disk meanwhile: fdatasync of 4 KB p50, us", found.disk.p50),
            Row::without_baseline("disk meanwhile: fdatasync of 4 KB p99, us", found.disk.p99),
            Row::lower_is_better(
                &what("memory with the addresses, MB"),
                found.memory_full,
                (addresses == 1000).then_some(weave_net::MEMORY_1000),
            ),
        ]);

        lab.remove()?;
    }

    Ok(rows)
}

fn three_peers() -> Result<Vec<Row>> {
    heading("Three peers");

    let mut seconds = Vec::new();
    for attempt in 0..3 {
        let lab =
            super::paths::for_benchmark(Plan::mesh(3)).build(&format!("bench-three{attempt}"))?;
        let took = cluster::converge(&lab)?;
        println!("{took:.2} s to converge");
        seconds.push(took);
        lab.remove()?;
    }

    seconds.sort_by(f64::total_cmp);
    let median = seconds.get(seconds.len() / 2).copied().unwrap_or(f64::NAN);
    Ok(vec![Row::lower_is_better(
        "3 peers from launch to converged, s",
        median,
        Some(weave_net::THREE_PEERS),
    )])
}

fn many_peers(peers: u8, rest: u64) -> Result<Vec<Row>> {
    heading(&format!("{peers} peers"));
    let plan = super::paths::for_benchmark(Plan::mesh(peers).options(Options::new()));
    let lab = plan.build("bench-many")?;
    let what = |text: &str| format!("{peers} peers: {text}");

    let seconds = cluster::converge(&lab)?;
    println!("{seconds:.2} s to converge");
    let idle = cluster::measure_idle_load(&lab, rest)?;
    println!("{idle}");

    let peers = f64::from(peers);
    let rows = vec![
        Row::without_baseline(&what("from launch to converged, s"), seconds),
        Row::without_baseline(
            &what("control traffic a peer at rest, KB a minute"),
            idle.sent / 1024.0,
        ),
        Row::lower_is_better(
            &what("CPU a peer at rest, s a minute"),
            idle.cpu / peers,
            Some(weave_net::IDLE_CPU),
        ),
        Row::without_baseline(
            &what("CPU of all at rest, % of a core"),
            idle.cpu / 60.0 * 100.0,
        ),
        Row::lower_is_better(
            &what("memory of a daemon, MB, the largest"),
            idle.memory_max,
            Some(weave_net::MEMORY),
        ),
        Row::lower_is_better(
            &what("memory of a daemon, MB, mean"),
            idle.memory_mean,
            Some(weave_net::MEMORY),
        ),
    ];

    lab.remove()?;
    Ok(rows)
}
