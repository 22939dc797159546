//! `cargo xtask bench`: compares weave's overlays with the bare underlay, the kernel's VXLAN, and
//! encrypted tunnels.
//!
//! The speed of a machine changes during a measurement, so the paths are measured alternately, and
//! only ratios within a round are compared. Sender and receiver are pinned to one core each.

pub mod cluster;
pub mod cni;
pub mod compare;
pub mod control;
pub mod deploy;
pub mod dns;
pub mod docker;
pub mod instructions;
mod measure;
mod memory;
pub mod metrics;
pub mod nat;
mod page;
mod paths;
pub mod pingpong;
pub mod policy;
pub mod programs;
pub mod proxy;
mod report;
mod rivals;
pub mod scale;
pub mod services;
pub mod udp;
pub mod updates;
pub mod wide;

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;
use weave_tests::lab::{Host, Lab, Options, Plan, Underlay};
use weave_tests::process;

use self::measure::{MeasuredPath, MeasurementTimes};
use self::memory::DaemonMemory;
use self::report::{PathSeries, spread};
use self::rivals::{Rival, RivalTunnel};
use crate::released::ensure_release_build_as_root;
use crate::shell::{heading, target};

/// Options of `cargo xtask bench`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of rounds over all paths; a round takes about half a minute
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Two rounds, for a first impression
    #[arg(long, conflicts_with_all = ["rounds", "write"])]
    quick: bool,
    /// Use IPv6, between the hosts and between the containers
    #[arg(long, conflicts_with = "write")]
    ipv6: bool,
    /// Write docs/reference/bench.md and its chart, docs/images/bench.svg
    #[arg(long)]
    write: bool,
    #[arg(long, hide = true)]
    built: bool,
}

const PASSWORD: &str = "correct horse battery staple";

/// Runs the measurements, prints the results and writes target/bench.json.
pub fn run(arguments: &Arguments) -> Result<()> {
    let rounds = if arguments.quick {
        2
    } else {
        arguments.rounds.max(1)
    };
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let machine = machine()?;
    println!("{machine}");

    heading("Launch to first ping");
    let launch = spread(
        (0..rounds.min(3))
            .map(launch_to_ping)
            .collect::<Result<Vec<_>>>()?,
    );

    heading("Run time of the BPF programs");
    let programs = programs::run_times(rounds.min(3))?;

    heading("Paths");
    let underlay = if arguments.ipv6 {
        Underlay::Ipv6
    } else {
        Underlay::default()
    };
    let plain = paths::for_benchmark(Plan::mesh(2).underlay(underlay)).build("bench-plain")?;
    let has_esp = plain.host(1)?.has_esp()?;

    let (mut labs, mut tunnels, mut memory) = (Vec::new(), Vec::new(), Vec::new());
    let mut paths = vec![paths::native("native", &plain)?];
    if !arguments.ipv6 {
        paths.push(paths::kernel_vxlan(&plain)?);
    }

    for (name, plan, options, state) in overlays(arguments.ipv6, has_esp) {
        let plan = plan.underlay(underlay).options(options);
        let lab = plan.build(&format!("bench{}", labs.len()))?;
        paths.push(paths::weave(name, &lab, state)?);
        if name.contains("Kubernetes") {
            lab.hosts().iter().try_for_each(Host::prepare_node)?;
        } else if !name.contains("relayed") && !name.contains("XDP") {
            memory.push(DaemonMemory::measure(name, daemons(&lab))?);
        }
        labs.push(lab);
    }

    let rivals = match rivals::download() {
        Err(error) if !arguments.write => {
            println!("wireguard-go and Nebula are left out: {error:#}");
            None
        }
        versions => {
            let versions = versions?;
            (!arguments.ipv6).then_some(versions)
        }
    };
    if rivals.is_some() {
        for rival in [Rival::WireguardGo, Rival::Nebula] {
            let tunnel = RivalTunnel::create(rival, &plain)?;
            paths.push(tunnel.path()?);
            memory.push(DaemonMemory::measure(tunnel.name, tunnel.pids())?);
            tunnels.push(tunnel);
        }
    }

    if !arguments.ipv6 && rivals::has_kernel_wireguard(plain.host(1)?)? {
        crate::packages::install(&[rivals::WG])?;
        let tunnel = RivalTunnel::create(Rival::KernelWireguard, &plain)?;
        paths.push(tunnel.path()?);
        tunnels.push(tunnel);
    }

    let series = measure_in_turns(&paths, rounds, MeasurementTimes::PUBLISHED)?;
    memory
        .iter_mut()
        .try_for_each(DaemonMemory::measure_again)?;
    drop((paths, tunnels));
    labs.into_iter().chain([plain]).try_for_each(Lab::remove)?;

    let all = json!({"machine": machine, "throughput": report::json(&series), "launch_to_first_ping_seconds": launch, "memory": memory});
    fs::write(
        target().join("bench.json"),
        serde_json::to_string_pretty(&all)?,
    )?;
    let results = page::BenchResults {
        machine,
        rivals,
        has_esp,
        series,
        programs,
        launch,
        memory,
    };
    heading("Result; all samples are in target/bench.json");
    println!("{}", results.tables());
    if arguments.write {
        results.write()
    } else {
        Ok(())
    }
}

/// Returns the overlays to measure. Each has a name, a plan, its options, and the state that its
/// connections must reach.
fn overlays(ipv6: bool, has_esp: bool) -> Vec<(&'static str, Plan, Options, &'static str)> {
    let defaults = if ipv6 {
        Options::new().arg("--ipv6")
    } else {
        Options::new()
    };
    let with_keys = Plan::mesh(2).without_firewall();
    let open = paths::for_benchmark(Plan::mesh(2));
    let line = paths::for_benchmark(Plan::line(3));
    let (sleeve, fast) = ("established sleeve", "established fastdp");

    let mut overlays = Vec::new();
    let mut without_esp = defaults.clone();
    if has_esp {
        overlays.push((
            page::INIT_ESP,
            with_keys.clone(),
            defaults.clone(),
            "established encrypted fastdp",
        ));
        without_esp = without_esp.arg("--no-esp");
    }

    overlays.extend([
        (
            page::INIT_SLEEVE,
            with_keys,
            without_esp,
            "established encrypted sleeve",
        ),
        ("weave", open.clone(), defaults.clone(), fast),
        (
            "weave, Kubernetes",
            open.clone(),
            defaults.clone().kubernetes(),
            fast,
        ),
        ("weave, relayed", line, defaults.clone(), fast),
        (
            "weave, XDP on veth",
            open.clone(),
            defaults.clone().arg("--xdp=native"),
            fast,
        ),
        ("sleeve", open, defaults.no_fastdp(), sleeve),
    ]);
    overlays
}

/// Measures all paths in each round, and prints the progress.
fn measure_in_turns(
    paths: &[MeasuredPath],
    rounds: usize,
    times: MeasurementTimes,
) -> Result<Vec<PathSeries>> {
    let mut series: Vec<PathSeries> = paths
        .iter()
        .map(|path| PathSeries {
            path: path.name,
            rounds: Vec::new(),
        })
        .collect();

    for round in 1..=rounds {
        heading(&format!("Round {round} of {rounds}"));
        for (path, series) in paths.iter().zip(&mut series) {
            let sample = path.sample(times)?;
            println!(
                "{:<18} TCP {:5.1} / {:5.1} Gb/s   {:6.1} us   {:4.0} kpps   {:5.1} ms CPU per Gb",
                path.name,
                sample.tcp1,
                sample.tcp4,
                sample.p50,
                sample.udp / 1000.0,
                sample.cpu
            );
            series.rounds.push(sample);
        }
    }

    Ok(series)
}

fn daemons(lab: &Lab) -> Vec<i32> {
    lab.hosts().iter().flat_map(Host::daemon_pids).collect()
}

/// Returns the seconds from the first launch until two containers reach each other. Hosts and
/// containers exist before.
fn launch_to_ping(attempt: usize) -> Result<f64> {
    let lab = paths::for_benchmark(Plan::mesh(2)).build(&format!("bench-launch{attempt}"))?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    let (client, server) = (first.container("c1")?, second.container("c2")?);

    let start = Instant::now();
    first.launch(&[])?;
    second.launch(&[&first.address().to_string()])?;
    first.attach(&client, &[])?;
    let address = second
        .attach(&server, &[])?
        .first()
        .copied()
        .context("attach printed no address")?;

    process::wait_for(
        &format!("an answer from {address}"),
        Duration::from_secs(60),
        || {
            // `-W 1` would add up to a second after a lost first packet.
            let ping = client.exec(&[
                "ping",
                "-n",
                "-c",
                "1",
                "-i",
                "0.01",
                "-W",
                "0.05",
                &address.to_string(),
            ])?;
            ping.ok().map(Some)
        },
    )?;

    Ok(start.elapsed().as_secs_f64())
}

/// Describes the machine on which the measurement runs.
fn machine() -> Result<String> {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus
        .lines()
        .find_map(|line| line.strip_prefix("model name"))
        .unwrap_or("unknown CPU");
    let model = model.trim_start_matches([' ', '\t', ':']);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);

    let iperf3 = process::run(Command::new("iperf3").arg("--version"), process::LIMIT)?.ok()?;
    let iperf3 = iperf3
        .split_whitespace()
        .take(2)
        .collect::<Vec<_>>()
        .join(" ");

    Ok(format!(
        "kernel {}, {cores} cores, {model}, {iperf3}",
        kernel.trim()
    ))
}
