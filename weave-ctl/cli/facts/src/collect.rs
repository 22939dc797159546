//! Collects the input of the checks: the daemon's report and the state of the host.
//!
//! A part that cannot be examined is listed as unchecked. Nothing on the host is changed.
//!
//! `collect` fetches the report, and fills in the facts one topic at a time. Some need root, and
//! some can be checked only while no daemon runs.

use std::collections::BTreeMap;
use std::fmt::Display;

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use procfs::process::{LimitValue, Process};
use weave_api_types::{Connection, Dns, Report};
use weave_client::Failure;
use weave_client::client::RequestError;
use weave_client::peers::resolve;
use weave_client::presence;
use weave_daemon::store::{self, Store, StoreError};
use weave_dns_server::server::PORT;
use weave_doctor::HostFacts;
use weave_doctor::facts::{
    AddressOwnerFacts, BridgeFacts, ControlResponse, CutOff, DataFileState, DiskSpace,
    FailedAttempt, PortRules, PortUser, RouteOverlap,
};
use weave_endpoints::{Record, Runtime};
use weave_firewall::{AcceptedTraffic, blocking_chains, mesh_ports};
use weave_host_net::bridge::{HOST_END, TAP};
use weave_host_net::overlap;
use weave_netlink::link::Link;
use weave_netlink::neighbours::{self, SilentNeighbour};
use weave_netlink::{NetError, Netlink, routes, underlay};
use weave_operations::container;
use weave_os::socket_table;
use weave_os::unprivileged;
use weave_overlay::fastdp::attach::{self, Hook};
use weave_process::lock::DaemonLock;
use weave_process::time_limit;
use weave_types::sources::Sources;

use super::listeners;
use crate::{Env, Paths};

/// Time limit for the daemon's report, and for the firewall's rules.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Input of the checks.
pub struct Observations {
    /// Report of the daemon, if it responded.
    pub report: Option<Report>,
    /// State of the host.
    pub facts: HostFacts,
}

pub(super) async fn collect(env: &Env) -> Observations {
    let (report, answer) = fetch_report(env).await;
    let lock_holder = DaemonLock::holder(&env.paths.run_dir);
    let root = nix::unistd::geteuid().is_root();
    let no_daemon = lock_holder.is_none() && report.is_none();

    let mut facts = HostFacts {
        version: weave_types::VERSION.to_owned(),
        root,
        address: env.http_addr.clone(),
        answer,
        lock_holder,
        open_files: lock_holder.and_then(open_files),
        restarting: no_daemon && presence::is_restart_pending(&env.paths.run_dir),
        last_error: weave_daemon::last_error::read(&env.paths.run_dir),
        is_set_up: weave_client::advice::is_set_up(&env.paths),
        kernel: weave_os::kernel_version(),
        no_bpffs: (!in_bpffs(&env.paths.bpf_dir)).then(|| env.paths.bpf_dir.display().to_string()),
        is_unprivileged: unprivileged::is_container(),
        no_tun: !Path::new("/dev/net/tun").exists(),
        no_portmap: weave_cni::directories::missing_portmap(),
        no_object: crate::build::missing_bpf(),
        bridge_name: env.bridge.clone(),
        disk: disk(report.as_ref(), &env.paths),
        resolved: resolve(report.as_ref()).await,
        ..HostFacts::default()
    };

    if let Some(dns) = report.as_ref().and_then(|report| report.dns.as_ref()) {
        add_docker_facts(&mut facts, dns).await;
    }

    if no_daemon && root {
        facts.data = data(&env.paths.data_dir);
    }

    let network = add_network_facts(&mut facts, env, report.as_ref(), no_daemon).await;
    checked(&mut facts, "the host's network", network);

    Observations { report, facts }
}

/// Returns what a check has found, or records why `what` could not be checked.
fn checked<T: Default>(
    facts: &mut HostFacts,
    what: &'static str,
    found: Result<T, impl Display>,
) -> T {
    found.unwrap_or_else(|error| {
        facts.unchecked.push((what, error.to_string()));
        T::default()
    })
}

/// Adds the facts about Docker's containers.
async fn add_docker_facts(facts: &mut HostFacts, dns: &Dns) {
    let mut found = super::dns_conflicts::find(dns, &mut facts.dns_conflicts).await;
    if found.is_ok() && dns.entries.iter().any(|entry| entry.namespace.is_some()) {
        found = super::volumes::find()
            .await
            .map(|volumes| facts.volumes = volumes);
    }

    // Other users usually have no access to Docker.
    if facts.root {
        checked(facts, "Docker's containers", found);
    }
}

/// Adds the facts about interfaces, containers, the firewall and routes.
async fn add_network_facts(
    facts: &mut HostFacts,
    env: &Env,
    report: Option<&Report>,
    no_daemon: bool,
) -> Result<(), NetError> {
    let nl = Netlink::current().await?;
    let links = nl.links().await?;

    interfaces(facts, report, &links);
    if let Some(bridge) = &mut facts.bridge {
        accept_filters(bridge, &nl, &links).await;
    }

    if report.is_some() && facts.root {
        let records = container::all_records(&env.client(), TIMEOUT).await;
        let records = checked(
            facts,
            "the containers",
            records.map_err(|failure| failure.text),
        );
        facts.owners = owners(&records);
        facts.failed_attempts = failed_attempts(&records).await;
        for record in records {
            let lost = cut_off(record).await;
            let lost = checked(facts, "a container's addresses", lost);
            facts.cut_off.extend(lost);
        }
    }

    // Skip the firewall if the report has no `process`. It then comes from Weave Net, which does
    // not create the rules that are checked here.
    if facts.root && report.is_some_and(|report| report.process.is_some()) {
        let examined = firewall(facts, env, &nl, &links, report);
        match time_limit::within(TIMEOUT, "nft", examined).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => facts.port_rules = PortRules::Unchecked(error.to_string()),
            Err(late) => facts.port_rules = PortRules::Unchecked(late.to_string()),
        }
    }

    if no_daemon {
        let stale = attach::stale_pins(&env.paths.bpf_dir, |index| {
            links.iter().any(|link| link.index == index)
        });
        facts.stale_pins = stale.map(|pin| pin.display().to_string()).collect();
        facts.port_users = checked(
            facts,
            "the daemon's ports",
            port_users(env).map_err(|failure| failure.text),
        );
    }

    if let Some(ipam) = report.and_then(|report| report.ipam.as_ref()) {
        let bridges =
            own_bridges(env, report).map_err(|error| NetError::kernel("list the routes", error))?;
        let ours: Vec<&str> = bridges.iter().map(String::as_str).collect();
        facts.overlap = route_overlap(&nl, Some(&ipam.range), &ours).await?;
        facts.ipv6_overlap = route_overlap(&nl, ipam.ipv6_prefix.as_deref(), &ours).await?;
    }
    Ok(())
}

/// Removes from `without_program` the ports whose BPF program is attached as a tc filter.
async fn accept_filters(bridge: &mut BridgeFacts, nl: &Netlink, links: &[Link]) {
    // A new container starts out with a tc filter instead of a TCX link. The daemon converts only
    // one filter per second, so finding one is not a fault.
    for link in links {
        if bridge.without_program.contains(&link.name)
            && let Ok(true) = nl
                .has_filter(
                    link.index,
                    weave_netlink::TcDirection::Ingress,
                    attach::PRIORITY,
                )
                .await
        {
            bridge.without_program.retain(|name| *name != link.name);
        }
    }
}

async fn route_overlap(
    nl: &Netlink,
    range: Option<&str>,
    own_bridges: &[&str],
) -> Result<Option<RouteOverlap>, NetError> {
    let Some(range) = range.and_then(|range| range.parse().ok()) else {
        return Ok(None);
    };
    match overlap::check_network(nl, range, own_bridges).await {
        Err(NetError::NetworkOverlap { network, route }) => {
            Ok(Some(RouteOverlap { network, route }))
        }
        other => other.map(|_| None),
    }
}

async fn firewall(
    facts: &mut HostFacts,
    env: &Env,
    nl: &Netlink,
    links: &[Link],
    report: Option<&Report>,
) -> Result<(), NetError> {
    facts.port_rules = match mesh_ports::list(nl.ns()).await? {
        Some(shown) => PortRules::Dropped(mesh_ports::dropped_packets(&shown)),
        None => PortRules::Absent,
    };

    let dns = report.and_then(|report| report.dns.as_ref());
    let mut traffic = AcceptedTraffic {
        bridge: env.bridge.clone(),
        dns: dns.map(|dns| port_of(&dns.address).unwrap_or(PORT)),
        ..AcceptedTraffic::default()
    };
    traffic.set_dns_bridges(links, &env.docker_bridge);
    facts.blocking_chains = blocking_chains::find(nl, &traffic).await?;

    let Some(report) = report.filter(|report| {
        report
            .router
            .connections
            .iter()
            .any(Connection::bypasses_stack)
    }) else {
        return Ok(());
    };

    let chains = blocking_chains::watching(nl, report.router.port.wrapping_add(1)).await?;
    for chain in chains {
        facts
            .skipped
            .push(format!("the firewall's chain '{chain}'"));
    }

    for underlay in report.fast_datapath.iter().flat_map(|fast| &fast.underlay) {
        let Some(link) = links.iter().find(|link| link.name == underlay.name) else {
            continue;
        };
        // Look for filters that run after weave's program. If weave has no filter here it uses a
        // TCX link, which runs before all filters.
        let filters = nl
            .filter_priorities(link.index, weave_netlink::TcDirection::Ingress)
            .await?;
        let own = filters.iter().copied().find(|at| *at == attach::PRIORITY);
        if filters.iter().any(|at| Some(*at) > own) {
            let name = &link.name;
            facts
                .skipped
                .push(format!("the ingress filters of tc on {name}"));
        }
    }
    Ok(())
}

/// Returns the port of an address `HOST:PORT`.
fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

async fn fetch_report(env: &Env) -> (Option<Report>, ControlResponse) {
    let had_daemon = DaemonLock::holder(&env.paths.run_dir).is_some();
    let client = env.client().without_waiting();
    let answer = match tokio::time::timeout(TIMEOUT, client.request_report()).await {
        Err(_) => ControlResponse::Timeout,
        Ok(Err(RequestError::Connect { source, .. }))
            if source.kind() == std::io::ErrorKind::TimedOut =>
        {
            ControlResponse::Timeout
        }
        Ok(Err(error @ RequestError::Connect { .. })) => {
            ControlResponse::NoConnection(error.to_string())
        }
        Ok(Err(error @ RequestError::Impostor { .. })) => ControlResponse::Other(error.to_string()),
        // The daemon has ended while it was answering.
        Ok(Err(RequestError::Answer { reason, .. })) if had_daemon => {
            ControlResponse::NoConnection(reason)
        }
        Ok(Err(RequestError::Answer { reason, .. })) => ControlResponse::Other(reason),
        Ok(Ok(reply)) if reply.status / 100 != 2 => {
            ControlResponse::Other(format!("the response has HTTP status {}", reply.status))
        }
        Ok(Ok(reply)) => match serde_json::from_str(&reply.body) {
            Ok(report) => return (Some(report), ControlResponse::Report),
            Err(error) => ControlResponse::Other(format!("the response is not a report: {error}")),
        },
    };

    (None, answer)
}

/// Returns the number of files that a process has open, and its soft limit. This is read from
/// `/proc` because a daemon that is out of descriptors cannot serve its report.
fn open_files(pid: i32) -> Option<(u64, u64)> {
    let process = Process::new(pid).ok()?;
    let LimitValue::Value(limit) = process.limits().ok()?.max_open_files.soft_limit else {
        return None;
    };
    Some((process.fd_count().ok()? as u64, limit))
}

/// The directory, or its nearest parent that exists.
fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(path)
}

fn in_bpffs(dir: &Path) -> bool {
    let bpf = nix::sys::statfs::FsType(libc::BPF_FS_MAGIC as _);
    nix::sys::statfs::statfs(nearest_existing(dir)).is_ok_and(|fs| fs.filesystem_type() == bpf)
}

fn disk(report: Option<&Report>, paths: &Paths) -> Option<DiskSpace> {
    let process = report.and_then(|report| report.process.as_ref());
    let dir = process.map_or(paths.data_dir.as_path(), |process| {
        Path::new(&process.data_dir)
    });
    let fs = nix::sys::statvfs::statvfs(nearest_existing(dir)).ok()?;
    let unit = fs.fragment_size();
    Some(DiskSpace {
        path: dir.display().to_string(),
        free: fs.blocks_available().saturating_mul(unit),
        total: fs.blocks().saturating_mul(unit),
    })
}

/// Checks the data file by opening it as a daemon would. Only possible while no daemon runs.
fn data(dir: &Path) -> DataFileState {
    let path = dir.join(store::FILE_NAME);
    match path.try_exists() {
        Ok(true) => {}
        Ok(false) => return DataFileState::Absent,
        Err(error) => return DataFileState::Bad(format!("cannot use {}: {error}", path.display())),
    }
    match Store::open(&path).and_then(|store| store.load()) {
        Ok(_) => DataFileState::Good,
        Err(StoreError::Locked(_)) => DataFileState::Unknown,
        Err(error @ StoreError::Version(..)) => DataFileState::Incompatible(error.to_string()),
        Err(error) => DataFileState::Bad(error.to_string()),
    }
}

fn interfaces(facts: &mut HostFacts, report: Option<&Report>, links: &[Link]) {
    let bridge = links.iter().find(|link| link.name == facts.bridge_name);
    facts.off_bridge = links
        .iter()
        .filter(|link| link.name.starts_with(HOST_END) && link.master.is_none())
        .map(|link| link.name.clone())
        .collect();
    let Some(bridge) = bridge else { return };

    let ports: Vec<String> = links
        .iter()
        .filter(|link| link.master == Some(bridge.index))
        .map(|link| link.name.clone())
        .collect();

    let fast = report.and_then(|report| report.fast_datapath.as_ref());
    let without_program = fast
        // Only check programs attached with TCX. Per-interface clsact filters are not inspected.
        .filter(|fast| facts.root && fast.program.loaded && fast.attach == "tcx")
        .map(|fast| {
            let mut missing: Vec<_> = ports
                .iter()
                .filter(|name| lacks_program(name, hooks_of_port(name)))
                .cloned()
                .collect();
            if fast.open_vswitch.is_none() {
                let underlays = fast.underlay.iter().map(|underlay| underlay.name.clone());
                missing.extend(underlays.filter(|name| lacks_program(name, &[Hook::Underlay])));
            }
            missing
        });

    facts.bridge = Some(BridgeFacts {
        up: bridge.up,
        without_program: without_program.unwrap_or_default(),
        ports,
    });
}

/// Finds a subnet in which a running container has lost its address or its route.
///
/// The route is a good indicator: the kernel removes it when the interface or address is deleted or
/// the interface goes down. It survives if a container deliberately moves its address to a bridge
/// of its own.
async fn cut_off(record: Record) -> Result<Option<CutOff>, NetError> {
    let Some(namespace) = &record.container.namespace else {
        return Ok(None);
    };
    let Some(ns) = namespace.open().await? else {
        return Ok(None);
    };
    let routes = routes::list(&ns, None).await?;
    let present = underlay::addresses(&Netlink::open(&ns).await?).await?;

    let addresses = record.networks();
    let lost = addresses.iter().find(|own| {
        // A container that is allowed to use other source addresses may have removed its own on
        // purpose, so only check its route.
        let lacks_address = *record.sources() == Sources::None
            && !record.inherited.contains(own)
            && present.iter().all(|(_, ip)| *ip != own.ip());
        let subnet = (own.network(), own.prefix());
        lacks_address || routes.iter().all(|route| route.destination != subnet)
    });

    Ok(lost.map(|lost| CutOff {
        subnet: format!("{}/{}", lost.network(), lost.prefix()),
        port: record.port,
        container: record.container.name,
    }))
}

/// Finds the addresses that Docker containers on weave's networks have tried and failed to reach.
async fn failed_attempts(records: &[Record]) -> Vec<FailedAttempt> {
    let now = UNIX_EPOCH.elapsed().unwrap_or(Duration::ZERO);
    let mut found = Vec::new();

    for record in records
        .iter()
        .filter(|record| record.runtime == Runtime::Plugin)
    {
        for neighbour in silent_neighbours(record).await.unwrap_or_default() {
            let address = IpAddr::V4(neighbour.address);

            if record.networks().iter().any(|own| own.contains(address)) {
                found.push(FailedAttempt {
                    container: record.container.name.clone(),
                    address,
                    seconds_ago: neighbour.age.as_secs(),
                    time: now.saturating_sub(neighbour.age).as_secs().cast_signed(),
                });
            }
        }
    }

    found
}

async fn silent_neighbours(record: &Record) -> Option<Vec<SilentNeighbour>> {
    let ns = record.container.namespace.as_ref()?.open().await.ok()??;

    neighbours::silent(&Netlink::open(&ns).await.ok()?)
        .await
        .ok()
}

fn owners(records: &[Record]) -> BTreeMap<IpAddr, AddressOwnerFacts> {
    let mut owners = BTreeMap::new();
    for record in records
        .iter()
        .filter(|record| !record.container.name.is_empty())
    {
        let holder = AddressOwnerFacts {
            name: record.container.name.clone(),
            needs_restart: record.runtime == Runtime::Plugin,
        };
        owners.extend(
            record
                .networks()
                .iter()
                .map(|own| (own.ip(), holder.clone())),
        );
    }

    owners
}

/// Returns the BPF programs that a port of the bridge should have.
fn hooks_of_port(name: &str) -> &'static [Hook] {
    match name {
        TAP => &[Hook::SleeveIn, Hook::SleeveOut],
        _ if name.starts_with("vxlan-") => &[Hook::VxlanIn, Hook::VxlanOut],
        _ if name.starts_with(HOST_END) => &[Hook::Port],
        _ => &[],
    }
}

/// Returns whether one of these BPF programs is missing from an interface.
fn lacks_program(name: &str, hooks: &[Hook]) -> bool {
    // A program whose state is unknown does not count as missing.
    hooks
        .iter()
        .any(|hook| attach::is_attached(*hook, name) == Some(false))
}

/// Returns the names of the weave bridge, and of Docker's bridges for named networks.
fn own_bridges(env: &Env, report: Option<&Report>) -> std::io::Result<Vec<String>> {
    let networks = report
        .map(|report| report.networks.as_slice())
        .unwrap_or_default();

    let mut routes = weave_os::route_table::read()?;
    let named = weave_docker::service::standby::bridge_names(&env.paths.data_dir);
    routes.retain(|route| route.device.starts_with("br-") || named.contains(&route.device));
    routes.retain(|route| {
        networks
            .iter()
            .any(|network| network.subnet == route.destination)
    });

    let devices = routes.into_iter().map(|route| route.device);
    Ok(devices.chain([env.bridge.clone()]).collect())
}

/// Processes that use ports which the daemon needs.
fn port_users(env: &Env) -> Result<Vec<PortUser>, Failure> {
    let standby = weave_daemon::standby::pid(&env.paths.run_dir);
    let config = weave_launcher::options::best_known(env)?;

    let mesh = config.port;
    let tcp = [
        Some(mesh),
        port_of(&config.http_addr),
        port_of(&config.status_addr),
    ];
    let mut users = listeners::users(
        "TCP",
        &socket_table::tcp().map_err(Failure::error)?,
        tcp.into_iter().flatten(),
        standby,
    );
    users.extend(listeners::users(
        "UDP",
        &socket_table::udp().map_err(Failure::error)?,
        [mesh],
        standby,
    ));
    Ok(users)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn damaged_and_missing_data_files() {
        let dir = tempfile::tempdir().unwrap();

        assert_eq!(data(dir.path()), DataFileState::Absent);
        assert!(
            !dir.path().join(store::FILE_NAME).exists(),
            "the check must not create the file"
        );

        drop(Store::open(dir.path().join(store::FILE_NAME)).unwrap());
        assert_eq!(data(dir.path()), DataFileState::Good);

        fs::write(dir.path().join(store::FILE_NAME), "this is not a database").unwrap();
        assert!(matches!(data(dir.path()), DataFileState::Bad(why) if why.contains("damaged")));
    }

    #[test]
    fn pins_of_removed_interfaces() {
        let dir = tempfile::tempdir().unwrap();
        let links_dir = weave_overlay::fastdp::loader::links_dir(dir.path());
        fs::create_dir_all(&links_dir).unwrap();
        for name in ["port-7", "underlay-8", "other"] {
            fs::write(links_dir.join(name), "").unwrap();
        }

        let stale: Vec<_> = attach::stale_pins(dir.path(), |index| index == 8).collect();

        assert_eq!(stale, [links_dir.join("port-7")]);
    }
}
