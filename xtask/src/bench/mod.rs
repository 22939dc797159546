//! `cargo xtask bench`: compares weave's overlays with the bare underlay, the kernel's VXLAN and a userspace tunnel.
//!
//! The speed of a machine changes during a measurement, so the paths are measured alternately, and only ratios within
//! a round are compared. Sender and receiver are pinned to one core each.

pub mod cni;
pub mod control;
pub mod dns;
pub mod docker;
pub mod instructions;
mod measure;
mod memory;
pub mod metrics;
mod paths;
pub mod pingpong;
pub mod policy;
pub mod programs;
mod report;
pub mod services;
pub mod udp;
mod wireguard;

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;
use weave_tests::lab::{Host, Lab, Options, Plan, Underlay};
use weave_tests::process;

use self::measure::{Path, Times};
use self::memory::Memory;
use self::report::{Series, Spread, spread};
use crate::released::ensure_release_build_as_root;
use crate::shell::{heading, target};

/// Runs the measurements, prints the table and writes target/bench.json.
pub fn run(rounds: usize, quick: bool, built: bool) -> Result<()> {
    let rounds = if quick { rounds.min(2) } else { rounds.max(1) };
    if !ensure_release_build_as_root(built)? {
        return Ok(());
    }
    let machine = machine()?;
    println!("{machine}");

    heading("Launch to first ping");
    let launches = (0..if quick { 1 } else { 3 })
        .map(launch_to_ping)
        .collect::<Result<Vec<_>>>()?;
    let launch = spread(launches);
    println!("{:.2} s [{:.2}, {:.2}]", launch.median, launch.min, launch.max);

    let plain = Plan::mesh(2).without_firewall().build("bench-plain")?;
    let ours = paths::for_benchmark(Plan::mesh(2)).build("bench-ours")?;
    let line = paths::for_benchmark(Plan::line(3)).build("bench-line")?;
    let no_fastdp = Options::new().no_fastdp();
    let ipv6 = |plan: Plan, name| paths::for_benchmark(plan.underlay(Underlay::Ipv6)).build(name);
    let plain6 = ipv6(Plan::mesh(2), "bench-plain6")?;
    let ours6 = ipv6(Plan::mesh(2), "bench-ours6")?;
    let line6 = ipv6(Plan::line(3), "bench-line6")?;
    let sleeve6 = ipv6(Plan::mesh(2).options(no_fastdp.clone()), "bench-sleeve6")?;
    let sealed = no_fastdp.clone().password("correct horse battery staple");
    let sleeve = paths::for_benchmark(Plan::mesh(2).options(no_fastdp)).build("bench-sleeve")?;
    let sealed = paths::for_benchmark(Plan::mesh(2).options(sealed)).build("bench-sealed")?;
    let mut paths = vec![
        paths::native("native", &plain)?,
        paths::kernel_vxlan(&plain)?,
        paths::weave(DIRECT, &ours, "established fastdp")?,
        paths::weave(RELAYED, &line, "established fastdp")?,
        paths::weave("sleeve", &sleeve, "established sleeve")?,
        paths::weave("sleeve, password", &sealed, "established encrypted sleeve")?,
    ];
    let with_password = Options::new().password("correct horse battery staple");
    let esp = paths::for_benchmark(Plan::mesh(2).options(with_password)).build("bench-esp")?;
    match esp.host(1)?.has_esp()? {
        true => paths.push(paths::weave(
            "weave, password",
            &esp,
            "established encrypted fastdp",
        )?),
        false => println!("The encrypted fast path is left out: this kernel has no ESP"),
    }
    let tunnel = wireguard::create_tunnel(&plain)?;
    if let Some(tunnel) = &tunnel {
        paths.push(tunnel.path()?);
    }
    let ipv4_paths = paths.len();
    paths.extend([
        paths::native("native, IPv6", &plain6)?,
        paths::weave("weave, IPv6", &ours6, "established fastdp")?,
        paths::weave("relayed, IPv6", &line6, "established fastdp")?,
        paths::weave("sleeve, IPv6", &sleeve6, "established sleeve")?,
    ]);
    let mut memory = vec![
        Memory::measure(DIRECT, daemons(&ours))?,
        Memory::measure("sleeve", daemons(&sleeve))?,
        Memory::measure("sleeve, password", daemons(&sealed))?,
    ];
    if let Some(tunnel) = &tunnel {
        memory.push(Memory::measure("wireguard-go", tunnel.pids())?);
    }
    let times = if quick {
        Times {
            tcp: 1,
            pingpong: 700,
            udp: 200,
        }
    } else {
        Times::PUBLISHED
    };
    let series = measure_in_turns(&paths, rounds, times)?;
    for memory in &mut memory {
        memory.measure_again()?;
    }
    let series_named = |name: &str| series.iter().find(|series| series.path == name);
    let relayed = match (series_named(RELAYED), series_named(DIRECT)) {
        (Some(relayed), Some(direct)) => report::tcp_ratio(relayed, direct),
        _ => spread([]),
    };
    heading("Result");
    println!(
        "Medians of {rounds} rounds; after = the median and [lowest, highest] of the ratios to native.\n"
    );
    let (series, series6) = series.split_at(ipv4_paths);
    println!("{}\n\n{}\n", report::table(series), report::table(series6));
    println!("- {machine}");
    println!(
        "- relayed to direct, TCP 1 stream: {:.2} [{:.2}, {:.2}]",
        relayed.median, relayed.min, relayed.max
    );
    println!(
        "- launch to first ping: {:.2} s [{:.2}, {:.2}]",
        launch.median, launch.min, launch.max
    );
    for memory in &memory {
        println!("- {memory}");
    }
    write(&machine, [series, series6], launch, relayed, &memory)?;

    drop(paths);
    drop(tunnel);
    for lab in [plain, ours, line, sleeve, sealed, plain6, ours6, line6, sleeve6] {
        lab.remove()?;
    }
    Ok(())
}

/// Measures all paths in each round, and prints the progress.
fn measure_in_turns(paths: &[Path], rounds: usize, times: Times) -> Result<Vec<Series>> {
    let mut series: Vec<Series> = paths
        .iter()
        .map(|path| Series {
            path: path.name,
            rounds: Vec::new(),
        })
        .collect();
    for round in 1..=rounds {
        heading(&format!("Round {round} of {rounds}"));
        for (path, series) in paths.iter().zip(&mut series) {
            let sample = path.sample(times)?;
            println!(
                "{:<16} TCP {:5.1} / {:5.1} Gb/s   {:6.1} us   {:4.0} kpps   {:5.1} ms CPU per Gb",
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

const DIRECT: &str = "weave";
const RELAYED: &str = "weave, relayed";

fn daemons(lab: &Lab) -> Vec<i32> {
    lab.hosts().iter().flat_map(Host::daemon_pids).collect()
}

fn write(
    machine: &str,
    [ipv4, ipv6]: [&[Series]; 2],
    launch: Spread,
    relayed: Spread,
    memory: &[Memory],
) -> Result<()> {
    let all = json!({
        "machine": machine,
        "throughput": report::json(ipv4),
        "throughput_ipv6": report::json(ipv6),
        "launch_to_first_ping_seconds": launch,
        "relayed_to_direct_tcp": relayed,
        "memory": memory,
    });
    let path = target().join("bench.json");
    fs::write(&path, serde_json::to_string_pretty(&all)?)?;
    println!("\n{}", path.display());
    Ok(())
}

/// Returns the seconds from the first launch until two containers reach each other. Hosts and containers exist
/// before.
fn launch_to_ping(attempt: usize) -> Result<f64> {
    let lab = paths::for_benchmark(Plan::mesh(2)).build(&format!("bench-launch{attempt}"))?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    let (one, two) = (first.container("c1")?, second.container("c2")?);
    let start = Instant::now();
    first.launch(&[])?;
    second.launch(&[&first.address().to_string()])?;
    first.attach(&one, &[])?;
    let address = second
        .attach(&two, &[])?
        .first()
        .copied()
        .context("attach printed no address")?;
    process::wait_for(
        &format!("an answer from {address}"),
        Duration::from_secs(60),
        || {
            // `-W 1` would add up to a second after a lost first packet.
            let ping = one.exec(&[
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
    let iperf3 = iperf3.split_whitespace().take(2).collect::<Vec<_>>().join(" ");
    Ok(format!(
        "kernel {}, {cores} cores, {model}, {iperf3}",
        kernel.trim()
    ))
}
