//! Checks after a chaos test: the cluster must have recovered completely.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use weave_api_types::{Report, State};

use super::http;
use super::world::{AttachedContainer, ChaosWorld};
use crate::lab::{Host, Lab};
use crate::process::wait_for;
use crate::soak::{ProcessUsage, sample};

/// Maximum time for the daemons to agree after all faults have ended.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(240);

/// Waits until all daemons agree, and are connected to all others by the fast path. Returns how
/// long this took.
///
/// # Errors
/// With the last difference, if this does not happen within the time limit.
pub(crate) fn converged(lab: &Lab) -> Result<Duration> {
    let start = Instant::now();
    wait_for("all daemons to agree", CONVERGENCE_TIMEOUT, || {
        let reports: Vec<Report> = lab
            .hosts()
            .iter()
            .map(http::report)
            .collect::<Result<_>>()?;
        agree(lab, &reports).map(Some)
    })?;
    Ok(start.elapsed())
}

fn agree(lab: &Lab, reports: &[Report]) -> Result<()> {
    let names: BTreeSet<String> = lab.hosts().iter().map(Host::peer_name).collect();
    let first = reports.first().and_then(|report| report.ipam.as_ref());
    let ring = &first
        .context("the report contains no address allocation")?
        .entries;

    for (host, report) in lab.hosts().iter().zip(reports) {
        let others: BTreeSet<&str> = names
            .iter()
            .map(String::as_str)
            .filter(|n| *n != host.peer_name())
            .collect();
        check_report(report, ring, &names, &others)
            .with_context(|| format!("on {}", host.name()))?;
    }
    Ok(())
}

fn check_report(
    report: &Report,
    ring: &[weave_api_types::RingEntry],
    names: &BTreeSet<String>,
    others: &BTreeSet<&str>,
) -> Result<()> {
    let router = &report.router;
    let fast: Vec<&str> = router
        .connections
        .iter()
        .filter(|connection| {
            connection.state == State::Established && connection.info.contains("fastdp")
        })
        .map(|connection| connection.info.as_str())
        .collect();
    ensure!(
        fast.len() == others.len(),
        "{} of {} connections are established on fastdp: {:#?}",
        fast.len(),
        others.len(),
        router.connections
    );

    let known: BTreeSet<&str> = router.peers.iter().map(|peer| peer.name.as_str()).collect();
    ensure!(
        known == names.iter().map(String::as_str).collect(),
        "known peers: {known:?}"
    );
    for peer in &router.peers {
        let established = peer.connections.iter().filter(|c| c.established).count();
        ensure!(
            established == others.len(),
            "{} connections of {} are established",
            established,
            peer.name
        );
    }

    let routes: BTreeSet<&str> = router
        .unicast_routes
        .iter()
        .filter(|route| route.dest == route.via)
        .map(|route| route.dest.as_str())
        .filter(|dest| others.contains(dest))
        .collect();
    ensure!(routes == *others, "direct routes: {routes:?}");

    let fastdp = report
        .fast_datapath
        .as_ref()
        .context("the fast path is not in use")?;
    let hops: BTreeSet<&str> = fastdp
        .next_hops
        .iter()
        .map(|hop| hop.peer.as_str())
        .collect();
    ensure!(hops == *others, "next hops: {hops:?}");

    let ipam = report
        .ipam
        .as_ref()
        .context("the report contains no address allocation")?;
    ensure!(
        comparable_entries(&ipam.entries) == comparable_entries(ring),
        "the address rings differ: {:#?}\nand {ring:#?}",
        ipam.entries
    );

    let size: u64 = ipam.entries.iter().map(|entry| entry.size).sum();
    ensure!(
        size == ipam.range_num_ips,
        "only {size} of {} addresses have an owner",
        ipam.range_num_ips
    );

    let unknown = ipam
        .entries
        .iter()
        .find(|entry| !names.contains(&entry.peer) || !entry.is_known_peer);
    ensure!(unknown.is_none(), "an unknown peer owns {unknown:?}");
    ensure!(
        ipam.pending_claims.is_empty()
            && ipam.pending_allocates.is_empty()
            && ipam.conflicts.is_empty(),
        "unfinished requests or conflicts: {:?} {:?} {:?}",
        ipam.pending_claims,
        ipam.pending_allocates,
        ipam.conflicts
    );
    Ok(())
}

/// Returns the fields of a ring's entries that must be equal on all hosts.
fn comparable_entries(ring: &[weave_api_types::RingEntry]) -> Vec<(String, u64, String, u64)> {
    ring.iter()
        .map(|entry| {
            (
                entry.token.clone(),
                entry.size,
                entry.peer.clone(),
                entry.version,
            )
        })
        .collect()
}

/// Checks that no address has two owners, and that all containers and clients still have their
/// addresses.
///
/// # Errors
/// If an address has the wrong owner.
pub fn addresses(lab: &Lab, world: &ChaosWorld<'_>) -> Result<()> {
    let mut owners: BTreeMap<Ipv4Addr, String> = BTreeMap::new();
    for host in lab.hosts() {
        for (id, address) in http::owned(host)? {
            let owner = format!("{id} on {}", host.name());
            if let Some(other) = owners.insert(address, owner.clone()) {
                return Err(anyhow!("{address} is owned by {other} and by {owner}"));
            }
        }
    }

    for AttachedContainer { host, address, .. } in &world.members {
        let name = lab.host(host + 1)?.name();
        let owner = owners.get(address);
        ensure!(
            owner.is_some_and(|owner| owner.ends_with(&format!(" on {name}"))),
            "{address} was attached on {name}, but is owned by {owner:?}"
        );
    }

    for ((host, id), address) in &world.allocations {
        let wanted = format!("{id} on {}", lab.host(host + 1)?.name());
        let owner = owners.get(address);
        ensure!(
            owner == Some(&wanted),
            "{address} was allocated to {wanted}, but is owned by {owner:?}"
        );
    }

    Ok(())
}

/// Waits until each container has reached all others by ping. The hosts are checked in parallel.
/// Returns the number of pairs.
///
/// # Errors
/// If a ping is not answered within the time limit.
pub(crate) fn reachability(lab: &Lab, members: &[AttachedContainer]) -> Result<usize> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..lab.hosts().len())
            .map(|host| {
                scope.spawn(move || {
                    for from in members.iter().filter(|member| member.host == host) {
                        for to in members.iter().filter(|to| to.address != from.address) {
                            from.container.wait_ping(to.address).with_context(|| {
                                format!("from {} on h{}", from.address, host + 1)
                            })?;
                        }
                    }
                    anyhow::Ok(())
                })
            })
            .collect();
        threads.into_iter().try_for_each(|thread| {
            thread
                .join()
                .map_err(|_| anyhow!("a pinging thread panicked"))?
        })
    })?;

    Ok(members.len() * members.len().saturating_sub(1))
}

/// Resources that a host uses, without those of its containers.
#[derive(Debug, Clone, Copy)]
pub struct HostUsage {
    /// Resource usage of the daemon.
    pub usage: ProcessUsage,
    /// Number of files below `WEAVE_BPF_DIR`, without those for ports of existing containers.
    pins: usize,
    /// Number of ports of the bridge, without those of containers.
    ports: usize,
    /// Length of the nftables rules, in bytes.
    rules: usize,
    /// Size of the database, in bytes.
    pub database: u64,
}

/// Returns the resources that each host uses now.
///
/// # Errors
/// If a daemon does not run.
pub fn measure(lab: &Lab, members: &[AttachedContainer]) -> Result<Vec<HostUsage>> {
    lab.hosts()
        .iter()
        .enumerate()
        .map(|(index, host)| {
            let containers = members.iter().filter(|member| member.host == index).count();
            host_usage(host, containers)
        })
        .collect()
}

fn host_usage(host: &Host, containers: usize) -> Result<HostUsage> {
    let pids = host.daemon_pids();
    let [pid] = pids.as_slice() else {
        return Err(anyhow!("{} daemons run on {}", pids.len(), host.name()));
    };

    let bridge_ports = host
        .exec(&["ip", "-o", "link", "show", "master", "weave"])?
        .ok()?;
    // The counters of rules are omitted, because they grow.
    let rules = host
        .exec(&["nft", "--stateless", "list", "ruleset"])?
        .ok()?;

    // The pinned BPF links of ports are counted instead of assuming one for each container: older
    // kernels have no such links, and a new port has none in its first seconds.
    let mut pins = files(host.bpf_dir())?.0;
    for prefix in ["port-", "netkit-"] {
        let links = fs::read_dir(host.bpf_dir().join("links"))
            .into_iter()
            .flatten();
        let ports = links
            .flatten()
            .filter(|link| link.file_name().to_string_lossy().starts_with(prefix))
            .count();
        ensure!(
            ports <= containers,
            "links of {ports} ports for {containers} containers"
        );
        pins = pins.wrapping_sub(ports);
    }

    Ok(HostUsage {
        usage: sample(*pid)?,
        pins,
        ports: bridge_ports.lines().count().wrapping_sub(containers),
        rules: rules.trim().len(),
        database: files(&host.data_dir())?.1,
    })
}

/// Returns the number of files below `dir`, and the total size of databases in bytes.
fn files(dir: &Path) -> Result<(usize, u64)> {
    let (mut count, mut bytes) = (0, 0);
    for entry in fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            let (files, more) = files(&entry.path())?;
            count += files;
            bytes += more;
            continue;
        }

        count += 1;
        if entry.path().extension().is_some_and(|ext| ext == "redb") {
            bytes += entry.metadata()?.len();
        }
    }

    Ok((count, bytes))
}

/// Maximum growth of a daemon's memory, in MB, in addition to 25 % of its initial size.
const MAX_GROWTH: f64 = 8.0;
/// Maximum size of the database, in bytes.
const MAX_DATABASE: u64 = 8 << 20;

/// Checks that no resources have leaked. `before` and `after` contain the usage of each host at the
/// start and now.
///
/// # Errors
/// If a host uses more than at the start, beyond the tolerances for memory, descriptors, threads
/// and the database.
pub fn leaks(lab: &Lab, before: &[HostUsage], after: &[HostUsage]) -> Result<()> {
    for (host, (before, after)) in lab.hosts().iter().zip(before.iter().zip(after)) {
        check_leaks(before, after)
            .with_context(|| format!("on {}: {before:?}, later {after:?}", host.name()))?;
    }
    Ok(())
}

fn check_leaks(before: &HostUsage, after: &HostUsage) -> Result<()> {
    let (early, late) = (before.usage, after.usage);
    ensure!(
        late.memory <= early.memory * 1.25 + MAX_GROWTH,
        "memory grows"
    );
    late.check_released(early)?;
    ensure!(
        after.pins == before.pins,
        "BPF maps or links were not removed"
    );
    ensure!(
        after.ports == before.ports,
        "ports of the bridge were not removed"
    );
    ensure!(
        after.rules == before.rules,
        "nftables rules were not removed"
    );
    ensure!(
        after.database <= before.database.max(MAX_DATABASE),
        "the database grows"
    );
    Ok(())
}

/// Checks that no daemon has panicked or logged an error.
///
/// # Errors
/// With the lines in question.
pub fn logs(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let log = host.log();
        let bad: Vec<&str> = log
            .lines()
            .filter(|line| line.contains("panicked") || line.starts_with("ERRO: "))
            .take(10)
            .collect();
        ensure!(bad.is_empty(), "the log of {}: {bad:#?}", host.name());
    }
    Ok(())
}
