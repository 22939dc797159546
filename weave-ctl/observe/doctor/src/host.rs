//! Checks of the host itself: kernel, bridge, firewall, routes, disk space and file limits. Most of
//! them only need `HostFacts`, so they also run when there is no daemon to send a report.

use weave_api_types::{Repairs, Report};
use weave_firewall::blocking_chains::BlockingChain;
use weave_host_net::bridge::TAP;
use weave_os::unprivileged;

use super::facts::{BridgeFacts, PortRules, RouteOverlap};
use super::{Finding, FindingCode, Fix, HostFacts, list, seconds};

/// Oldest supported kernel for the fast path.
const OLDEST_KERNEL: (u32, u32) = (5, 10);
/// Oldest kernel with nftables tables that end with their owner (commit 6001a930ce03), by which WeaveDNS
/// gets the queries of Docker's containers.
const OLDEST_KERNEL_FOR_DNS: (u32, u32) = (5, 12);
/// Free disk space below which a warning is reported, in bytes.
const LOW_DISK: u64 = 64 << 20;
/// Free disk space below which the disk counts as full, in bytes.
const FULL_DISK: u64 = 4 << 20;
/// Lowest limit on open files that is suggested for a running daemon.
const RAISED_FILE_LIMIT: u64 = 8192;
/// Command that restarts the daemon.
const RESTART: &str = "weave restart";
const FIX: &str = "weave doctor --fix";

pub(super) fn check(report: Option<&Report>, facts: &HostFacts) -> Vec<Finding> {
    let mut found = Vec::new();
    if !facts.root {
        let what = "without root, the ports, BPF programs and the data file cannot be checked";
        found.push(Finding::note(FindingCode::NotRoot, what).run("sudo weave-ctl doctor"));
    }

    kernel(report, facts, &mut found);
    found.extend(report.and_then(|report| missing_container_dns(report, facts.kernel)).map(|what| {
        Finding::warning(FindingCode::OldKernel, what)
            .why("WeaveDNS answers inside containers only since Linux 5.12")
            .run("update the kernel")
            .run("or create containers with 'docker run $(weave dns-args)', or with 'dns:' in their Compose file")
    }));
    bridge(report, facts, &mut found);
    found.extend(port_rules(&facts.port_rules));
    found.extend(facts.blocking_chains.iter().map(firewall_drops));

    if facts.no_portmap {
        let what = "the directory of the CNI plugins has no plugin \"portmap\"";
        found.push(
            Finding::problem(FindingCode::NoPortmap, what)
                .why("the network configuration of weave names it, so the runtime cannot start containers")
                .run("install the standard CNI plugins (containernetworking-plugins) into that directory"),
        );
    }

    if !facts.skipped.is_empty() {
        found.push(
            Finding::note(FindingCode::StackSkipped, format!("containers' packets to and from other hosts skip {}", list(&facts.skipped)))
                .why("they bypass the host's network stack, so only heartbeats and broadcasts are limited, logged or changed there")
                .run("weave options set --no-stack-bypass, if all packets must pass there"),
        );
    }

    if let Some(repairs) = report.and_then(|report| report.repairs.as_ref()) {
        check_repairs(repairs, &mut found);
    }

    for lost in &facts.cut_off {
        let container = &lost.container;
        let subnet = &lost.subnet;
        let what = format!("{container} has no route to its subnet {subnet}, or no address in it");
        found.push(
            Finding::problem(FindingCode::ContainerDetached, what)
                .about([&lost.port])
                .why("the container is cut off: its interface is down or gone, or has lost its address or its route")
                .run(format!("ip link delete {}, after which weave recreates the interface", lost.port))
                .temporary(),
        );
    }

    for (overlap, option) in [
        (&facts.overlap, "--ipalloc-range"),
        (&facts.ipv6_overlap, "--ipalloc-range6"),
    ] {
        let Some(RouteOverlap { network, route }) = overlap else {
            continue;
        };
        found.push(
            Finding::warning(
                FindingCode::RouteOverlap,
                format!("Network {network} overlaps with existing route {route} on host"),
            )
            .why("containers may have the same addresses as hosts outside the network")
            .run(format!(
                "ip route delete {route}, if this host doesn't need that route"
            ))
            .run(format!("or create the cluster anew, with another {option}")),
        );
    }

    found.extend(low_disk(facts));
    found.extend(report.and_then(peers_in_range));
    found.extend(file_limit(report, facts));
    found
}

/// Checks the free space on the disk of the data directory.
fn low_disk(facts: &HostFacts) -> Option<Finding> {
    let disk = facts.disk.as_ref().filter(|disk| disk.free < LOW_DISK)?;
    let free = disk.free >> 20;
    let total = disk.total >> 20;
    let path = &disk.path;

    let what = format!("{free} MB of {total} MB are free on the disk that holds {path}");
    let finding = if disk.free < FULL_DISK {
        Finding::problem(FindingCode::DiskFull, what)
    } else {
        Finding::warning(FindingCode::DiskFull, what)
    };

    Some(
        finding
            .why("addresses can be allocated only if they can be saved")
            .run("free some disk space, or stop weave, move the data, and run 'weave launch --resume --data-dir DIRECTORY'"),
    )
}

/// Checks whether other hosts have addresses that containers may get.
fn peers_in_range(report: &Report) -> Option<Finding> {
    let ipam = report.ipam.as_ref()?;
    let ranges: Vec<_> = ipam
        .ipv6_prefix
        .iter()
        .chain([&ipam.range])
        .filter_map(|range| weave_types::address::network(range))
        .collect();
    let mut peers = report.peer_addresses();
    peers.retain(|peer| ranges.iter().any(|range| range.contains(*peer)));
    if peers.is_empty() {
        return None;
    }

    let peers = list(&peers.iter().map(ToString::to_string).collect::<Vec<_>>());
    Some(
        Finding::warning(FindingCode::PeerInRange, format!("the containers' range includes addresses of hosts: {peers}"))
            .why("containers cannot reach these hosts, and neither can a host that has an address on the weave network")
            .run("connect the hosts at addresses outside the range, or choose a different range on all hosts"),
    )
}

/// Checks how near the daemon is to its limit on open files.
fn file_limit(report: Option<&Report>, facts: &HostFacts) -> Option<Finding> {
    // Use either source: only root can count the daemon's files directly, but a daemon that has
    // reached its limit can't send a report.
    let process = report.and_then(|report| report.process.as_ref());
    let reported = process.map(|process| (process.open_files, process.open_files_limit));
    let (open, limit) = facts.open_files.or(reported)?;

    let what = format!("the daemon has {open} of at most {limit} files open");
    let finding = match facts.lock_holder {
        Some(pid) if facts.is_out_of_files() => {
            let raised = open.saturating_mul(2).max(RAISED_FILE_LIMIT);
            Finding::problem(FindingCode::OutOfFiles, what).run(format!("prlimit --pid {pid} --nofile={raised}"))
        }
        _ if limit > 0 && open.saturating_mul(10) >= limit.saturating_mul(8) => {
            Finding::warning(FindingCode::FileLimit, what).run(
                "raise the limit (ulimit -n 65536, or LimitNOFILE= in the systemd unit), then: weave restart",
            )
        }
        _ => return None,
    };

    Some(finding.why("at the limit the daemon accepts no new connections, commands fail, and new policies are not enforced"))
}

/// Checks the firewall rules that keep containers and users of this host away from weave's TCP and
/// UDP ports.
fn port_rules(rules: &PortRules) -> Option<Finding> {
    match rules {
        PortRules::Unknown | PortRules::Dropped(0) => None,
        PortRules::Unchecked(why) => Some(
            Finding::warning(FindingCode::FirewallUnchecked, format!("the firewall was not checked: {why}"))
                .why("the daemon cannot change or repair its rules while the program hangs or fails")
                .run("nft list ruleset, to see whether it answers now"),
        ),
        PortRules::Absent => Some(
            Finding::warning(
                FindingCode::NoFence,
                "no firewall rules protect the ports of weave from containers and users of this host",
            )
            .why("containers and users can impersonate this host, and send any traffic to containers of other hosts; all containers can reach the servers of this host")
            .run("install nftables (Debian: apt-get install nftables); if it is installed, see the daemon's log for the reason")
            .temporary(),
        ),
        PortRules::Dropped(packets) => Some(
            Finding::note(
                FindingCode::FencedOff,
                format!("weave dropped {packets} packets sent to its ports by containers, users or networks behind this host"),
            )
            .why("only root and other hosts may use these ports")
            .run("if a peer sent the packets: weave options set --peers-behind ADDRESS/32"),
        ),
    }
}

/// Finding about a firewall that drops traffic of containers.
fn firewall_drops(blocking: &BlockingChain) -> Finding {
    let chain = &blocking.chain;
    let traffic = &blocking.traffic;
    let what = format!("the firewall's chain '{chain}' drops {traffic}");
    let why = "weave does not change firewall tables of other programs, and cannot accept packets that they drop";

    let found = if blocking.routed {
        Finding::warning(FindingCode::FirewallDrops, what)
            .why("weave cannot accept packets that another firewall table drops; no change is needed if you want to keep other machines out")
    } else {
        Finding::problem(FindingCode::FirewallDrops, what).why(why)
    };

    let found = found.run(&blocking.remedy);
    if blocking.is_remedy_permanent {
        return found;
    }
    found
        .run("add the rule to the firewall's configuration file as well (often /etc/nftables.conf)")
}

/// Says so if the kernel with this version keeps WeaveDNS from answering in Docker's containers.
#[must_use]
pub fn missing_container_dns(report: &Report, kernel: Option<(u32, u32)>) -> Option<String> {
    let (major, minor) = kernel.filter(|kernel| *kernel < OLDEST_KERNEL_FOR_DNS)?;

    (report.dns.is_some() && report.plugin.is_some()).then(|| {
        format!("on Linux {major}.{minor}, containers on Docker's networks don't resolve the names of other hosts' containers")
    })
}

/// Checks that the kernel has what the daemon needs. This is skipped while a daemon is running,
/// because the daemon reports missing features itself.
fn kernel(report: Option<&Report>, facts: &HostFacts, found: &mut Vec<Finding>) {
    if report.is_some() {
        return;
    }

    if let Some((major, minor)) = facts.kernel.filter(|kernel| *kernel < OLDEST_KERNEL) {
        found.push(
            Finding::warning(FindingCode::OldKernel, format!("this host runs Linux {major}.{minor}"))
                .why("the fast path needs Linux 5.10 or later; without it traffic goes through userspace, which is slower")
                .run("update the kernel"),
        );
    }

    if facts.is_unprivileged {
        found.push(Finding::note(FindingCode::NoFastPath, unprivileged::NO_BPF));
    } else if let Some(dir) = &facts.no_bpffs {
        found.push(
            Finding::warning(
                FindingCode::NoBpffs,
                format!("{dir} is not in a BPF file system"),
            )
            .why("without it traffic goes through Open vSwitch or userspace, which are slower")
            .run("mount -t bpf bpf /sys/fs/bpf"),
        );
    }

    if facts.no_tun {
        found.push(
            Finding::warning(FindingCode::NoTun, "there is no /dev/net/tun")
                .why("without it the fallback overlay, sleeve, does not work: peers that the fast path cannot reach are disconnected")
                .run(if facts.is_unprivileged { unprivileged::ADD_TUN } else { "modprobe tun" }),
        );
    }

    if let Some(why) = &facts.no_object {
        found.push(
            Finding::warning(FindingCode::NoBpfObject, why.clone())
                .why("without it traffic goes through Open vSwitch or userspace, which are slower")
                .run("cargo xtask build-ebpf"),
        );
    }
}

/// Checks for other programs that change weave's interfaces, and for failed repairs.
fn check_repairs(repairs: &Repairs, found: &mut Vec<Finding>) {
    /// Age in seconds after which a repair is not reported any more.
    const RECENT: u64 = 600;

    if !repairs.problems.is_empty() {
        found.push(
            Finding::problem(
                FindingCode::NotRepaired,
                format!("the daemon cannot repair the network of this host: {}", repairs.problems.join("; ")),
            )
            .why("another program has changed or deleted parts of the network; containers may be disconnected until they are restored")
            .run("fix the error above; the daemon keeps trying")
            .temporary(),
        );
    }

    if !repairs.latest.is_empty() && repairs.seconds_ago < RECENT {
        found.push(
            Finding::note(
                FindingCode::ChangedByOthers,
                format!(
                    "parts of the network were changed or missing, and the daemon has repaired them (repairs so far: {}); most recently {} ago: {}",
                    repairs.counts.values().sum::<u64>(),
                    seconds(repairs.seconds_ago),
                    repairs.latest
                ),
            )
            .why("containers are disconnected for a moment each time; the cause is often a network manager or the reload of a firewall, but one such repair is normal after 'weave reset', 'weave restore' and a crash of the daemon")
            .run("if another program is the cause, configure it to leave weave's interfaces, firewall tables and IPsec states alone: see docs/reference/repair.md"),
        );
    }
}

/// Checks that the bridge exists and is up, and that its ports are attached and have their
/// programs.
fn bridge(report: Option<&Report>, facts: &HostFacts, found: &mut Vec<Finding>) {
    let name = &facts.bridge_name;

    if let Some(report) = report.filter(|report| report.process.is_some()) {
        let Some(bridge) = &facts.bridge else {
            let what = format!("the daemon is running, but there is no bridge {name}");
            found.push(
                Finding::problem(FindingCode::BridgeMissing, what)
                    .why("containers of this host are disconnected from the network")
                    .run(RESTART)
                    .run("or set WEAVE_BRIDGE, if weave was launched with a different --weave-bridge")
                    .temporary(),
            );
            return;
        };

        if !bridge.up {
            found.push(
                Finding::problem(
                    FindingCode::BridgeDown,
                    format!("the bridge {name} is down"),
                )
                .why("containers of this host are disconnected from the network")
                .run(format!("ip link set {name} up"))
                .temporary(),
            );
        }

        missing_overlay_ports(report, bridge, name, found);
    }

    unplugged_containers(report, facts, found);
    if report.is_some() {
        detached_programs(facts, found);
    }
}

/// Reports the overlays' interfaces that should be attached to the bridge `name`, but are not.
fn missing_overlay_ports(
    report: &Report,
    bridge: &BridgeFacts,
    name: &str,
    found: &mut Vec<Finding>,
) {
    let vxlan = format!("vxlan-{}", report.router.port.wrapping_add(1));
    let fast = report.fast_datapath.as_ref();
    let ovs = fast.and_then(|fast| fast.open_vswitch.as_ref());
    let fast = fast.is_some_and(|fast| fast.program.loaded);
    let sleeve = matches!(&report.sleeve, Some(sleeve) if sleeve.problem.is_none());
    let wanted = match ovs {
        Some(ovs) => vec![(true, ovs.datapath.as_str())],
        None => vec![(fast, vxlan.as_str()), (sleeve, TAP)],
    };

    for (_, port) in wanted
        .iter()
        .filter(|(wanted, port)| *wanted && !bridge.ports.iter().any(|own| own == *port))
    {
        let what = format!("the interface {port} is not attached to the bridge {name}");
        found.push(
            Finding::problem(FindingCode::PortMissing, what)
                .about([port])
                .why("traffic to other hosts does not leave this host")
                .run(format!("ip link set {port} master {name}"))
                .run(format!("if the interface {port} does not exist: {RESTART}"))
                .temporary(),
        );
    }
}

/// Reports containers' interfaces that are not attached to the bridge.
fn unplugged_containers(report: Option<&Report>, facts: &HostFacts, found: &mut Vec<Finding>) {
    let name = &facts.bridge_name;
    if !facts.off_bridge.is_empty() {
        let ports = list(&facts.off_bridge);
        let what =
            format!("interfaces of containers are not attached to the bridge {name}: {ports}");
        let mut finding = Finding::problem(FindingCode::ContainerUnplugged, what)
            .about(&facts.off_bridge)
            .why("these containers are disconnected from the network");
        if report.is_none() {
            // Only the daemon can tell whether a port's rules are in force.
            return found.push(finding.run("weave launch --resume"));
        }

        for port in &facts.off_bridge {
            finding = finding.fix(Fix::Replug { port: port.clone() });
        }
        // The daemon repairs this by itself, unless it cannot enforce the rules.
        let finding = finding.run(FIX).temporary();
        found.push(finding);
    }
}

/// Reports ports of the bridge that have lost their BPF program.
fn detached_programs(facts: &HostFacts, found: &mut Vec<Finding>) {
    let bridge = facts.bridge.as_ref();
    let Some(bridge) = bridge.filter(|bridge| !bridge.without_program.is_empty()) else {
        return;
    };

    let ports = list(&bridge.without_program);
    let what = format!("weave's BPF program is no longer attached to {ports}");
    let mut finding = Finding::warning(FindingCode::ProgramDetached, what).about(&bridge.without_program).why(
        "traffic on these interfaces does not use the fast path; a VXLAN interface receives nothing at all",
    );

    let (containers, others): (Vec<_>, Vec<_>) = bridge
        .without_program
        .iter()
        .partition(|port| is_container(port));
    if !containers.is_empty() {
        finding = finding.run(FIX);
    }
    if !others.is_empty() {
        finding = finding.run(RESTART);
    }
    for port in containers {
        finding = finding.fix(Fix::Replug { port: port.clone() });
    }
    found.push(finding.temporary());
}

/// Returns whether the interface is the host end of a container's interface.
pub(super) fn is_container(port: &str) -> bool {
    port.starts_with(weave_host_net::bridge::HOST_END)
}

/// Reports the checks that could not be made, so that their silence is not taken for health.
pub(crate) fn unchecked(facts: &HostFacts) -> impl Iterator<Item = Finding> {
    facts.unchecked.iter().map(|(what, why)| {
        Finding::warning(
            FindingCode::NotChecked,
            format!("{what} could not be checked: {why}"),
        )
        .why("a fault there would go unnoticed")
        .run("weave doctor, once that cause is removed")
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_check_that_could_not_be_made_is_a_finding() {
        let facts = HostFacts {
            unchecked: vec![("the containers", "no answer".to_owned())],
            ..HostFacts::default()
        };

        let found = crate::findings(None, &facts);
        let finding = found
            .iter()
            .find(|finding| finding.id == FindingCode::NotChecked)
            .unwrap();
        assert_eq!(
            finding.what,
            "the containers could not be checked: no answer"
        );
    }
}
