//! Measures a cluster of real daemons: time to convergence and load at rest.

use std::fmt;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use weave_tests::lab::{Host, Lab, netns};
use weave_tests::load::{self, CONTROL};
use weave_tests::process::{self, LIMIT};
use weave_tests::soak::sample;

/// Limit for the convergence of the cluster.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);

/// Load of all peers at rest.
#[derive(Debug, Clone, Copy)]
pub struct IdleLoad {
    /// Bytes per minute that one peer sends on its control connections, with TCP and IP headers;
    /// mean of all peers.
    pub sent: f64,
    /// CPU seconds per minute of all daemons.
    pub cpu: f64,
    /// Mean resident memory of a daemon, in MB.
    pub memory_mean: f64,
    /// Resident memory of the largest daemon, in MB.
    pub memory_max: f64,
}

impl fmt::Display for IdleLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "at rest: {:.1} KB sent a peer and minute, {:.2} s CPU of all a minute, memory {:.1} MB mean, {:.1} MB most",
            self.sent / 1024.0,
            self.cpu,
            self.memory_mean,
            self.memory_max
        )
    }
}

/// Launches all hosts at once, each with all others as peers. Returns the seconds until all
/// connections are established and all hosts have the same IPAM ring.
pub fn converge(lab: &Lab) -> Result<f64> {
    let addresses: Vec<String> = lab
        .hosts()
        .iter()
        .map(|host| host.address().to_string())
        .collect();

    let start = Instant::now();
    std::thread::scope(|scope| {
        let launches: Vec<_> = lab
            .hosts()
            .iter()
            .map(|host| {
                let others = addresses
                    .iter()
                    .filter(|address| **address != host.address().to_string());
                let args: Vec<&str> = others.map(String::as_str).collect();
                scope.spawn(move || {
                    host.launch(&args)?;
                    // This request triggers the first division of the address range.
                    get(host, "/ring").map(drop)
                })
            })
            .collect();
        launches
            .into_iter()
            .try_for_each(|launch| launch.join().map_err(|_| anyhow!("a launch panicked"))?)
    })?;

    process::wait_for("all peers to converge", CONVERGENCE_TIMEOUT, || {
        let mut rings = Vec::new();
        for host in lab.hosts() {
            rings.push(ring_when_connected(host, lab.hosts().len() - 1)?);
        }
        let first = rings.first().context("no hosts")?;
        ensure!(rings.iter().all(|ring| ring == first), "the rings differ");
        Ok(Some(()))
    })?;

    Ok(start.elapsed().as_secs_f64())
}

fn get(host: &Host, path: &str) -> Result<String> {
    let address: std::net::SocketAddr = CONTROL.parse()?;
    netns::inside(host.netns(), || load::get(address, path, LIMIT))
}

/// Returns the IPAM ring entries (start, owner, version) of a host with the given number of
/// established connections.
fn ring_when_connected(host: &Host, connections: usize) -> Result<Vec<(String, String, u64)>> {
    let report: Value = serde_json::from_str(&get(host, "/report")?)?;
    let all = report["Router"]["Connections"]
        .as_array()
        .map_or(&[][..], Vec::as_slice);
    let established = all
        .iter()
        .filter(|connection| connection["State"] == "established")
        .count();
    ensure!(
        established == connections,
        "{} has {established} of {connections} connections",
        host.name()
    );

    let entries = report["IPAM"]["Entries"].as_array().context("no ring")?;
    let ring: Option<Vec<_>> = entries.iter().map(ring_entry).collect();
    let ring = ring.context("the IPAM ring has an invalid entry")?;
    ensure!(!ring.is_empty(), "{} has no ring", host.name());
    Ok(ring)
}

/// Parses the start, owner and version of a ring entry in a report.
fn ring_entry(entry: &Value) -> Option<(String, String, u64)> {
    let start = entry["Token"].as_str()?.to_owned();
    let owner = entry["Peer"].as_str()?.to_owned();
    Some((start, owner, entry["Version"].as_u64()?))
}

/// Time for new connections to come to rest: they start with frequent heartbeats and path MTU
/// discovery.
const WARM_UP: Duration = Duration::from_secs(20);

/// Measures the load of the cluster at rest for the given number of seconds.
pub fn measure_idle_load(lab: &Lab, seconds: u64) -> Result<IdleLoad> {
    for host in lab.hosts() {
        count_control_traffic(host)?;
    }

    let pids: Vec<i32> = lab.hosts().iter().flat_map(Host::daemon_pids).collect();
    std::thread::sleep(WARM_UP);

    let (cpu, sent) = (cpu_seconds(&pids)?, bytes_sent(lab)?);
    let start = Instant::now();
    // The measurement needs a period of fixed length.
    std::thread::sleep(Duration::from_secs(seconds));
    let (cpu, sent) = (cpu_seconds(&pids)? - cpu, bytes_sent(lab)? - sent);
    let minutes = start.elapsed().as_secs_f64() / 60.0;

    let memory = pids
        .iter()
        .map(|pid| Ok(sample(*pid)?.memory))
        .collect::<Result<Vec<f64>>>()?;
    Ok(IdleLoad {
        sent: sent / minutes / lab.hosts().len() as f64,
        cpu: cpu / minutes,
        memory_mean: memory.iter().sum::<f64>() / memory.len() as f64,
        memory_max: memory.into_iter().fold(0.0, f64::max),
    })
}

/// Adds a firewall counter for packets sent from or to the port of control connections.
fn count_control_traffic(host: &Host) -> Result<()> {
    for rule in [
        "add table inet bench",
        "add chain inet bench out { type filter hook output priority 0 ; }",
        "add rule inet bench out tcp sport 6783 counter",
        "add rule inet bench out tcp dport 6783 counter",
    ] {
        let mut args = vec!["nft"];
        args.extend(rule.split(' '));
        netns::run_in(host.netns(), &args)?.ok()?;
    }
    Ok(())
}

fn bytes_sent(lab: &Lab) -> Result<f64> {
    let mut sum = 0.0;
    for host in lab.hosts() {
        let list = netns::run_in(host.netns(), &["nft", "list", "table", "inet", "bench"])?.ok()?;
        sum += list
            .split(" bytes ")
            .skip(1)
            .filter_map(|rest| rest.split_whitespace().next())
            .filter_map(|word| word.parse::<f64>().ok())
            .sum::<f64>();
    }

    Ok(sum)
}

/// Returns the user and system time of all given processes, with that of their ended children.
pub fn cpu_seconds(pids: &[i32]) -> Result<f64> {
    // SAFETY: sysconf has no memory effects.
    let per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) } as f64;

    let mut ticks = 0.0;
    for pid in pids {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The process name, in parentheses, may contain any characters.
        let after_name = stat.rsplit(") ").next().unwrap_or_default();
        let times = after_name.split(' ').skip(11).take(4);
        ticks += times
            .filter_map(|word| word.parse::<f64>().ok())
            .sum::<f64>();
    }

    Ok(ticks / per_second)
}
