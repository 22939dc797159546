//! `cargo xtask bench programs`: run time of the BPF programs for each packet, by the kernel's own
//! statistics, and the rows of `cargo xtask bench` that depend on it most.

use std::time::Duration;

use anyhow::Result;
use aya::programs::loaded_programs;
use aya::sys::{Stats, enable_stats};
use weave_tests::lab::{Options, Plan};

use super::measure::MeasurementTimes;
use super::report::{spread, table};
use super::{machine, measure_in_turns, paths};
use crate::released::ensure_release_build_as_root;

/// Programs that send frames of containers, the program that receives them, and the one that sees
/// them before it.
const COLUMNS: [&[&str]; 3] = [
    &["weave_port", "weave_netkit"],
    &["weave_underlay"],
    &["weave_xdp"],
];
/// Options of iperf3 for as many small packets as possible.
const UDP: &[&str] = &["-u", "-b", "0", "-l", "64"];

#[derive(clap::Args)]
pub struct Arguments {
    /// Number of measurements of each kind of traffic
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[arg(long, hide = true)]
    built: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let rounds = arguments.rounds.max(1);
    println!("{}\n\n{}", machine()?, run_times(rounds)?);

    let lab = paths::for_benchmark(Plan::mesh(2)).build("bench-programs")?;
    let plain = Plan::mesh(2).without_firewall().build("bench-plain")?;
    let paths = [
        paths::native("native", &plain)?,
        paths::kernel_vxlan(&plain)?,
        paths::weave("weave", &lab, "established fastdp")?,
    ];
    let series = measure_in_turns(&paths, rounds, MeasurementTimes::PUBLISHED)?;
    println!("\n{}", table(&series));

    drop(paths);
    plain.remove()?;
    lab.remove()
}

/// Returns a table of the median and [lowest, highest] time of a run of each program, in
/// nanoseconds.
pub fn run_times(rounds: usize) -> Result<String> {
    // The kernel numbers programs in the order in which they are loaded.
    let last_foreign = loaded_programs()
        .flatten()
        .map(|program| program.id())
        .max();

    let lab = paths::for_benchmark(Plan::mesh(2)).build("bench-programs")?;
    let with_xdp = Plan::mesh(2).options(Options::new().arg("--xdp=native"));
    let xdp_lab = paths::for_benchmark(with_xdp).build("bench-xdp")?;
    let overlay = paths::weave("weave", &lab, "established fastdp")?;
    let xdp = paths::weave("XDP", &xdp_lab, "established fastdp")?;
    let native = paths::native("native", &lab)?;

    // The statistics slow the programs down. They are switched off when this value is dropped.
    let _statistics = enable_stats(Stats::RunTime)?;

    let mut table =
        "| traffic | sending program | receiving program | XDP program |\n|---|---|---|---|"
            .to_owned();
    for (name, path, options) in [
        ("TCP stream and its ACKs", &overlay, &[][..]),
        ("UDP, 64 B", &overlay, UDP),
        ("UDP, 64 B, with XDP", &xdp, UDP),
        ("the host's own UDP, which is only passed on", &native, UDP),
    ] {
        let mut means = Vec::new();
        for _ in 0..rounds {
            let before = COLUMNS.map(|names| ProgramTotals::read(names, last_foreign));
            path.load(options)?;
            means.push(
                [0, 1, 2].map(|at| {
                    ProgramTotals::read(COLUMNS[at], last_foreign).mean_since(&before[at])
                }),
            );
        }

        let cells = [0, 1, 2].map(|at| {
            let times: Option<Vec<f64>> = means.iter().map(|round| round[at]).collect();
            times.map(spread).map_or_else(String::new, |time| {
                format!("{:.0} [{:.0}, {:.0}]", time.median, time.min, time.max)
            })
        });
        table += &format!("\n| {name} | {} |", cells.join(" | "));
    }

    Ok(table)
}

/// Statistics of some programs on all hosts of the lab.
#[derive(Default)]
struct ProgramTotals {
    time: Duration,
    runs: u64,
}

impl ProgramTotals {
    fn read(names: &[&str], last_foreign: Option<u32>) -> Self {
        let mut totals = Self::default();
        for program in loaded_programs().flatten() {
            if Some(program.id()) > last_foreign
                && names.contains(&program.name_as_str().unwrap_or_default())
            {
                totals.time += program.run_time();
                totals.runs += program.run_count();
            }
        }
        totals
    }

    /// Returns the mean time of a run, in nanoseconds; `None` if the programs have hardly run.
    fn mean_since(&self, before: &Self) -> Option<f64> {
        let runs = self.runs.saturating_sub(before.runs);
        (runs > 1000).then(|| self.time.saturating_sub(before.time).as_nanos() as f64 / runs as f64)
    }
}
