//! `cargo xtask bench cluster`: the costs of many real daemons on this machine, each with one
//! container.
//!
//! For each size, with and without host keys, it launches a cluster and prints one row of a table:
//! the time to launch, the idle load, the first pings that were lost, and the time of commands that
//! ask all hosts.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use weave_tests::lab::{Container, Host, Lab, Options, Plan, netns};
use weave_tests::random::Random;
use weave_tests::soak::sample;

use super::control::cpu_seconds;
use super::{daemons, machine, paths};
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Part of the line that a daemon logs when a pair leaves the fast path.
const FALLBACK: &str = "frames go by sleeve";
/// Limit of the kernel's ARP table, which all network namespaces share.
const ARP_LIMIT: &str = "net/ipv4/neigh/default/gc_thresh3";
/// Without this option, hosts without keys would not run their checks for `doctor --all`.
const ALLOW_INSPECTION: &str = "--allow-inspection";
const HEADINGS: &str = "| host keys | hosts | launch, s | highest load | fallbacks | first pings lost \
    | all idle, % of a core | an idle host sends, B/s: mean / most | daemon, MB | `ls`, s | `doctor --all`, s |\n\
    |---|---|---|---|---|---|---|---|---|---|---|";

/// Options of the measurement.
#[derive(clap::Args)]
pub struct Arguments {
    /// Sizes of the clusters
    #[arg(long, default_value = "2,60", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(2..=250))]
    hosts: Vec<u8>,
    /// Measure clusters with host keys, without, or both
    #[arg(long, default_value = "with,without", value_delimiter = ',')]
    keys: Vec<Keys>,
    /// Seconds in which new paths come to rest before the idle cluster is measured. A partial mesh
    /// needs 200 to release the paths that it had as a full one
    #[arg(long, default_value_t = 20)]
    warm_up: u64,
    /// Seconds for which the idle cluster is measured
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    rest: u64,
    /// Measure this `weave-ctl`, and build no release
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    #[arg(long, hide = true)]
    built: bool,
}

/// Way in which a cluster is set up.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Keys {
    /// Host keys, set up by init, invite and join
    With,
    /// No encryption, set up by launch
    Without,
}

/// Costs of a cluster without traffic.
struct IdleCosts {
    /// CPU time of all daemons, their standby processes and their children, in percent of a core.
    cpu: f64,
    /// Bytes that each host sends in a second, with Ethernet headers.
    sent: Vec<f64>,
    /// Mean resident memory of a daemon, in MB.
    memory: f64,
}

/// Measures each cluster, and prints the table.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built || arguments.binary.is_some())? {
        return Ok(());
    }
    check_arp_limit(arguments.hosts.iter().copied().max().unwrap_or(0))?;

    let mut rows = Vec::new();
    for keys in &arguments.keys {
        for hosts in &arguments.hosts {
            let row = measure(arguments, *keys, *hosts)?;
            // A later cluster may be too large for this machine.
            println!("{row}");
            rows.push(row);
        }
    }

    heading("Result");
    println!("{HEADINGS}\n{}\n\n- {}", rows.join("\n"), machine()?);
    Ok(())
}

fn check_arp_limit(hosts: u8) -> Result<()> {
    let needed = usize::from(hosts).pow(2);
    // Only the first network namespace has the file.
    let Ok(limit) = fs::read_to_string(format!("/proc/sys/{ARP_LIMIT}")) else {
        return Ok(());
    };

    ensure!(
        limit.trim().parse::<usize>()? >= needed,
        "the hosts may not fit into the kernel's ARP table: run 'sysctl -w {ARP_LIMIT}={needed}'"
    );
    Ok(())
}

/// Returns the table's row for one cluster.
fn measure(arguments: &Arguments, keys: Keys, hosts: u8) -> Result<String> {
    let has_keys = if keys == Keys::With {
        "with"
    } else {
        "without"
    };
    heading(&format!("{hosts} hosts {has_keys} keys"));

    let lab = plan(arguments, hosts)?.build(&format!("bench-cluster{hosts}"))?;
    let start = Instant::now();
    let (containers, load) = with_highest_load(|| launch(&lab, keys));
    let launch = start.elapsed().as_secs_f64();
    let containers = containers?;

    let logs = lab.hosts().iter().map(Host::log);
    let fallbacks: usize = logs.map(|log| log.matches(FALLBACK).count()).sum();

    // The measurement needs periods of fixed length. The pings follow it, as their paths would not
    // be idle.
    std::thread::sleep(Duration::from_secs(arguments.warm_up));
    let IdleCosts { cpu, sent, memory } = idle(&lab, Duration::from_secs(arguments.rest))?;
    let mean = sent.iter().sum::<f64>() / f64::from(hosts);
    let most = sent.into_iter().fold(0.0, f64::max);

    let (answered, pings) = first_pings(&containers)?;
    let lost = pings - answered;
    let ls = query(&lab, &["ls", "--json"])?;
    let doctor = query(&lab, &["doctor", "--all", "--json"])?;
    lab.remove()?;

    Ok(format!(
        "| {has_keys} | {hosts} | {launch:.1} | {load:.1} | {fallbacks} | {lost} of {pings} | {cpu:.1} \
         | {mean:.0} / {most:.0} | {memory:.1} | {ls} | {doctor} |"
    ))
}

fn plan(arguments: &Arguments, hosts: u8) -> Result<Plan> {
    let plan =
        paths::for_benchmark(Plan::mesh(hosts)).options(Options::new().arg(ALLOW_INSPECTION));
    let Some(binary) = &arguments.binary else {
        return Ok(plan);
    };

    // The lab recognises daemons by the name of their process.
    ensure!(
        binary.ends_with("weave-ctl"),
        "the file must be called weave-ctl"
    );

    let path = binary.canonicalize();
    Ok(plan.binary(path.with_context(|| binary.display().to_string())?))
}

/// Starts one host after the other, each with the first as its peer, and attaches a container to
/// each.
fn launch(lab: &Lab, keys: Keys) -> Result<Vec<(Container, Ipv4Addr)>> {
    let start = Instant::now();
    let creator = lab.host(1)?;
    let address = creator.address().to_string();
    let token = if keys == Keys::With {
        start_with_keys(creator, &["init"])?;
        let uses = lab.hosts().len().to_string();
        let invite = [
            "invite",
            "--token-only",
            "--uses",
            &uses,
            "--address",
            &address,
        ];
        Some(creator.weave(&invite)?.ok()?)
    } else {
        creator.launch(&[])?;
        None
    };

    let mut containers = vec![creator.attached("c")?];
    for host in lab.hosts().iter().skip(1) {
        match &token {
            Some(token) => start_with_keys(host, &["join", token.trim()])?,
            None => host.launch(&[&address])?,
        }
        containers.push(host.attached("c")?);
        if containers.len() % 10 == 0 {
            println!(
                "{} hosts after {:.1} s",
                containers.len(),
                start.elapsed().as_secs_f64()
            );
        }
    }

    Ok(containers)
}

/// Runs `init` or `join` with the options that [`Host::launch`] gives.
fn start_with_keys(host: &Host, command: &[&str]) -> Result<()> {
    let name = host.peer_name();
    let nickname = host.name();
    let options = ["--no-restart", "--name", &name, "--nickname", &nickname];
    host.weave(&[command, &options].concat())?.ok().map(drop)
}

fn idle(lab: &Lab, time: Duration) -> Result<IdleCosts> {
    let hosts = lab.hosts().len();
    let daemons = daemons(lab);
    ensure!(
        daemons.len() == hosts,
        "{} of {hosts} daemons run",
        daemons.len()
    );

    let mut processes: Vec<_> = lab
        .hosts()
        .iter()
        .flat_map(|host| netns::pids(host.netns()))
        .collect();
    // A daemon's child may end at any time, and then counts for the daemon.
    processes.retain(|pid| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with("weave"))
    });

    let sent_before = sent_bytes(lab)?;
    let cpu_before = cpu_seconds(&processes)?;
    let start = Instant::now();
    std::thread::sleep(time);
    let cpu = cpu_seconds(&processes)? - cpu_before;
    let sent = sent_bytes(lab)?.into_iter().zip(sent_before);
    let seconds = start.elapsed().as_secs_f64();

    let memory = daemons.iter().map(|pid| Ok(sample(*pid)?.memory));
    Ok(IdleCosts {
        cpu: cpu / seconds * 100.0,
        sent: sent.map(|(now, before)| (now - before) / seconds).collect(),
        memory: memory.sum::<Result<f64>>()? / hosts as f64,
    })
}

/// Returns the bytes that the underlay has received from each host.
fn sent_bytes(lab: &Lab) -> Result<Vec<f64>> {
    let devices = netns::run_in(&lab.underlay(), &["cat", "/proc/net/dev"])?.ok()?;

    devices
        .lines()
        .filter(|line| line.trim_start().starts_with('p'))
        .map(|line| received_bytes(line).with_context(|| format!("no counter in {line:?}")))
        .collect()
}

/// Parses the first counter in a line of `/proc/net/dev`.
fn received_bytes(line: &str) -> Option<f64> {
    let (_, counters) = line.split_once(':')?;
    counters.split_whitespace().next()?.parse().ok()
}

/// Runs a command that asks all hosts on the last one. Returns its time, with the number of hosts
/// that did not answer.
fn query(lab: &Lab, command: &[&str]) -> Result<String> {
    let host = lab.host(lab.hosts().len())?;
    let start = Instant::now();
    // `doctor` fails if it has findings.
    let output = host.weave(command)?;
    let seconds = start.elapsed().as_secs_f64();

    let answer: serde_json::Value =
        serde_json::from_str(&output.stdout).with_context(|| output.to_string())?;
    for finding in answer["findings"].as_array().into_iter().flatten().take(5) {
        println!("doctor: {}", finding["what"]);
    }

    let silent = answer["silent"]
        .as_array()
        .with_context(|| output.to_string())?;
    Ok(match silent.len() {
        0 => format!("{seconds:.1}"),
        silent => format!("{seconds:.1}, {silent} silent"),
    })
}

/// Runs `work`, and returns its result with the highest load average that the machine had
/// meanwhile.
fn with_highest_load<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let (working, ended) = channel::<()>();

    std::thread::scope(|scope| {
        let highest = scope.spawn(move || {
            let mut highest = 0.0_f64;
            loop {
                let wait = ended.recv_timeout(Duration::from_secs(1));
                highest = highest.max(load_average().unwrap_or(0.0));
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

fn load_average() -> Option<f64> {
    let text = fs::read_to_string("/proc/loadavg").ok()?;
    text.split(' ').next()?.parse().ok()
}

/// Sends one ping each between random pairs that have not talked yet: twice as many pairs as hosts,
/// if there are so many. Returns the numbers of answers and of pings.
fn first_pings(containers: &[(Container, Ipv4Addr)]) -> Result<(usize, usize)> {
    let mut pairs: Vec<_> = (0..containers.len())
        .flat_map(|a| (0..a).map(move |b| (a, b)))
        .collect();
    let mut random = Random::new(1);
    let count = pairs.len().min(2 * containers.len());
    let mut answered = 0;

    for _ in 0..count {
        let (a, b) = pairs.swap_remove(random.below(pairs.len() as u64) as usize);
        let (from, to) = if random.chance(50) { (a, b) } else { (b, a) };
        let ping = [
            "ping",
            "-n",
            "-c",
            "1",
            "-W",
            "2",
            &containers[to].1.to_string(),
        ];
        match containers[from].0.exec(&ping)?.ok() {
            Ok(_) => answered += 1,
            Err(_) => println!("no answer from host {} to host {}", to + 1, from + 1),
        }
    }

    Ok((answered, count))
}
