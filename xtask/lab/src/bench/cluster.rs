//! `cargo xtask bench cluster`: the costs of many real daemons on this machine, each with one container.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::random::Random;
use weave_tests::soak::sample;

use super::control::cpu_seconds;
use super::{daemons, machine, paths};
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Time for new connections to come to rest: they start with frequent heartbeats and path MTU discovery.
const WARM_UP: Duration = Duration::from_secs(20);

/// Options of the measurement.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of hosts
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u8).range(2..=250))]
    hosts: u8,
    /// Seconds for which the CPU time of the idle daemons is measured
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    rest: u64,
    /// Measure this `weave-ctl`, and build no release
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    #[arg(long, hide = true)]
    built: bool,
}

/// Measurements of one cluster.
struct Costs {
    launch: Duration,
    /// Highest load average of one minute during the launch.
    load: f64,
    /// Number of first pings that were answered, and of those sent.
    pings: (usize, usize),
    /// CPU time of all idle daemons, in percent of a core.
    cpu: f64,
    /// Mean resident memory of a daemon, in MB.
    memory: f64,
}

/// Measures a cluster of two hosts and the large one, and prints the table.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built || arguments.binary.is_some())? {
        return Ok(());
    }
    let hosts = arguments.hosts;
    let pair = measure(arguments, 2, 1)?;
    let all = measure(arguments, hosts, arguments.rest)?;
    heading("Result");
    println!(
        "| | |\n|---|---|\n\
         | launch {hosts} hosts | {:.1} s, load average up to {:.1} |\n\
         | first pings between random pairs | {} of {} |\n\
         | {hosts} idle daemons together | {:.1} % of a core |\n\
         | resident memory of a daemon, in a cluster of 2 / of {hosts} | {:.1} / {:.1} MB |\n\n- {}",
        all.launch.as_secs_f64(),
        all.load,
        all.pings.0,
        all.pings.1,
        all.cpu,
        pair.memory,
        all.memory,
        machine()?
    );
    Ok(())
}

fn measure(arguments: &Arguments, hosts: u8, rest: u64) -> Result<Costs> {
    heading(&format!("{hosts} hosts"));
    let mut plan = paths::for_benchmark(Plan::mesh(hosts));
    if let Some(binary) = &arguments.binary {
        // The lab recognises daemons by the name of their process.
        ensure!(binary.ends_with("weave-ctl"), "the file must be called weave-ctl");
        plan = plan.binary(
            binary
                .canonicalize()
                .with_context(|| binary.display().to_string())?,
        );
    }
    let lab = plan.build(&format!("bench-cluster{hosts}"))?;
    let start = Instant::now();
    let (containers, load) = with_highest_load(|| launch(&lab));
    let (containers, launch) = (containers?, start.elapsed());
    let pings = first_pings(&containers)?;
    println!("{} of {} first pings were answered", pings.0, pings.1);

    let pids = daemons(&lab);
    ensure!(
        pids.len() == containers.len(),
        "{} of {hosts} daemons run",
        pids.len()
    );
    // The measurement needs periods of fixed length.
    std::thread::sleep(WARM_UP);
    let (before, start) = (cpu_seconds(&pids)?, Instant::now());
    std::thread::sleep(Duration::from_secs(rest));
    let cpu = (cpu_seconds(&pids)? - before) / start.elapsed().as_secs_f64() * 100.0;
    let memory = pids.iter().map(|pid| Ok(sample(*pid)?.memory));
    let memory = memory.sum::<Result<f64>>()? / f64::from(hosts);
    lab.remove()?;
    Ok(Costs {
        launch,
        load,
        pings,
        cpu,
        memory,
    })
}

/// Launches one host after the other, each with the first as its peer, and attaches a container to each.
fn launch(lab: &Lab) -> Result<Vec<(Container, Ipv4Addr)>> {
    let (start, first) = (Instant::now(), lab.host(1)?.address().to_string());
    let join = |(index, host): (usize, &Host)| {
        host.launch(&[first.as_str()][..index.min(1)])?;
        let attached = host.attached("c")?;
        if (index + 1) % 10 == 0 {
            println!("{} hosts after {:.1} s", index + 1, start.elapsed().as_secs_f64());
        }
        Ok(attached)
    };
    lab.hosts().iter().enumerate().map(join).collect()
}

/// Runs `work`, and returns its result with the highest load average that the machine had meanwhile.
fn with_highest_load<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let load = || {
        fs::read_to_string("/proc/loadavg")
            .ok()?
            .split(' ')
            .next()?
            .parse()
            .ok()
    };
    let (working, ended) = channel::<()>();
    std::thread::scope(|scope| {
        let highest = scope.spawn(move || {
            let mut highest = 0.0_f64;
            loop {
                let wait = ended.recv_timeout(Duration::from_secs(1));
                highest = highest.max(load().unwrap_or(0.0));
                if wait != Err(RecvTimeoutError::Timeout) {
                    return highest;
                }
            }
        });
        let result = work();
        drop(working);
        (result, highest.join().unwrap_or(f64::NAN))
    })
}

/// Sends one ping each between random pairs that have not talked yet: twice as many pairs as hosts, if there are so
/// many. Returns the numbers of answers and of pings.
fn first_pings(containers: &[(Container, Ipv4Addr)]) -> Result<(usize, usize)> {
    let mut pairs: Vec<_> = (0..containers.len())
        .flat_map(|a| (0..a).map(move |b| (a, b)))
        .collect();
    let (mut random, count, mut answered) = (Random::new(1), pairs.len().min(2 * containers.len()), 0);
    for _ in 0..count {
        let (a, b) = pairs.swap_remove(random.below(pairs.len() as u64) as usize);
        let (from, to) = if random.chance(50) { (a, b) } else { (b, a) };
        let ping = ["ping", "-n", "-c", "1", "-W", "2", &containers[to].1.to_string()];
        match containers[from].0.exec(&ping)?.ok() {
            Ok(_) => answered += 1,
            Err(_) => println!("no answer from host {} to host {}", to + 1, from + 1),
        }
    }
    Ok((answered, count))
}
