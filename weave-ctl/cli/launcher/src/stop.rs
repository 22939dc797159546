//! Ends the daemon. The bridge, the addresses and the fast path stay (cli.md 4.15).
//!
//! The [`StopPurpose`] of a stop decides what else happens: which warnings the user gets, whether
//! Docker's networks are removed, and whether traffic keeps flowing until the next launch.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::Instant;
use weave_api_types::Report;
use weave_client::env::proxy_addresses;
use weave_client::output::wording;
use weave_client::presence;
use weave_client::within;
use weave_daemon::standby;
use weave_docker::network::{
    self, ConnectedContainer, KeepFor, NAME, NetworkLock, RemovedDockerNetwork,
};
use weave_docker::network_records::DockerNetworkStore;
use weave_docker::options::{MESH_SOCKET, SOCKET};
use weave_docker::plugin::record::PluginRecord;
use weave_docker::{DEFAULT_HOST, DockerError, EngineUrl};
use weave_doctor::{HostFacts, joining};
use weave_operations::container::records_for_names;
use weave_process::exiting::is_exiting;
use weave_process::lock::DaemonLock;

use super::for_weave_net::{self, ExportDestination};
use super::losses::ClusterLeftovers;
use super::supervision::{self, supervisor};
use super::{Env, Failure, Outcome, Paths, losses, need_root, note, out};

/// Signal that ends the daemon for good. After SIGTERM it would be restarted.
const STOP: Signal = Signal::SIGINT;
/// Signal that ends the daemon but keeps traffic flowing.
const KEEP_TRAFFIC: Signal = Signal::SIGUSR1;
/// Driver of Docker's network `weave`.
const MESH_DRIVER: &str = "weavemesh";
/// Timeout for the daemon's graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the list of connections: a daemon that hangs must not delay its stop.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Range of uptimes, in seconds, in which the connections of a new daemon settle. Before its start
/// they never count as settled, and after its end they always do.
const SETTLING: std::ops::Range<u64> = 2..10;
/// Timeout for a killed daemon to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks whether the daemon has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What follows a stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopPurpose<'a> {
    /// Nothing: the daemon stays down, also after a reboot.
    Shutdown,
    /// Another launch, until which the fast path keeps forwarding.
    Relaunch,
    /// A launch of Weave Net 2. `db_prefix` is the `--db-prefix` that it will use, or `None` if its
    /// own script launches it.
    WeaveNet { db_prefix: Option<&'a str> },
    /// The removal of the package.
    Uninstall,
}

/// Stops the daemon, if one runs.
///
/// # Errors
/// If the user is not root, the daemon doesn't end, or Weave Net can't be given the state.
pub async fn stop(purpose: StopPurpose<'_>, env: &Env) -> Outcome {
    need_root()?;
    let destination = match purpose {
        StopPurpose::WeaveNet { db_prefix } => Some(ExportDestination::find(env, db_prefix).await?),
        _ => None,
    };

    if purpose == StopPurpose::Uninstall {
        warn_of_uninstall(env).await;
    }

    let mut network_lock = None;
    let is_running = DaemonLock::holder(&env.paths.run_dir).is_some();
    let report = match purpose {
        _ if !is_running => None,
        StopPurpose::Relaunch => settled_report(env).await,
        _ => within(REPORT_TIMEOUT, env.client().without_waiting().report())
            .await
            .ok(),
    };
    if let Some(report) = &report {
        warn_of_leases(purpose, report);
    }

    // Docker can only remove a network while its plugin answers, so do this before stopping the
    // daemon.
    if purpose == StopPurpose::Uninstall && (is_running || standby::is_running(&env.paths.run_dir))
    {
        network_lock = remove_all_networks(env).await;
    } else if purpose != StopPurpose::Relaunch && is_running {
        network_lock = remove_network(env, KeepFor::AnyContainer).await;
        warn_of_named_networks(env).await;
        warn_of_proxy(env).await;
    }

    let ended = match purpose {
        // A new launch follows shortly, so the service keeps its options.
        StopPurpose::Relaunch => {
            if let Some(report) = &report {
                warn_of_sleeve(report);
            }
            end_daemon(&env.paths.run_dir, KEEP_TRAFFIC, STOP_TIMEOUT).await?
        }
        _ => stop_for_good(env).await?,
    };
    drop(network_lock);

    if matches!(
        purpose,
        StopPurpose::WeaveNet { .. } | StopPurpose::Uninstall
    ) {
        supervision::free_dns_port(&env.paths);
    }
    if purpose == StopPurpose::Uninstall {
        supervision::end_standby(&env.paths.run_dir);
        super::reset::remove_plugin_sockets(env);
    }

    if !ended {
        note(wording(
            "Weave is not running (ignore on Kubernetes).",
            "weave is not running.",
        ));
    }

    match destination {
        Some(destination) => for_weave_net::prepare(env, &destination).await,
        None => Ok(()),
    }
}

/// Tells the user what uninstalling weave will break. Package scripts discard standard error, so
/// this prints to standard output.
async fn warn_of_uninstall(env: &Env) {
    let warnings = losses::warnings(env).await;
    let advice = losses::advice(env, ClusterLeftovers::KeyAndAddresses);

    for line in warnings.iter().chain(&advice) {
        out(&format!("{line}\n"));
    }
}

/// Stops the daemon, and records that the stop was deliberate. Returns whether a daemon was
/// running.
async fn stop_for_good(env: &Env) -> Result<bool, Failure> {
    let ended = stop_daemon(&env.paths, STOP_TIMEOUT).await?;

    // Ignore errors: the run directory is missing if no daemon has run since the boot.
    if presence::has_data(&env.paths).unwrap_or(true)
        && let Err(error) = std::fs::write(env.paths.run_dir.join(weave_daemon::STOP_FILE), "")
    {
        note(&format!(
            "WARNING: cannot record that weave was stopped: {error}"
        ));
    }
    Ok(ended)
}

/// What ends the old daemon in a restart.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EndedBy {
    Signal,
    Systemd,
}

/// Prepares for a launch that follows immediately. Ends the daemon like `stop --keep-traffic`,
/// unless systemd is going to end it.
pub(super) async fn before_restart(env: &Env, ended_by: EndedBy) -> Outcome {
    if let Some(report) = settled_report(env).await {
        warn_of_sleeve(&report);
    }
    if ended_by == EndedBy::Signal {
        end_daemon(&env.paths.run_dir, KEEP_TRAFFIC, STOP_TIMEOUT).await?;
    }
    Ok(())
}

/// Warns if this host is ephemeral, or is the lease server of ephemeral hosts.
fn warn_of_leases(purpose: StopPurpose<'_>, report: &Report) {
    let Some(cluster) = &report.cluster else {
        return;
    };

    if cluster.lease.is_some() && purpose != StopPurpose::Relaunch {
        note(
            "NOTE: this ephemeral host leaves the cluster, and disconnects its containers, also from each other.",
        );
    }

    let lessees = cluster.lessees_of(&cluster.key);
    if !lessees.is_empty() {
        note(&format!(
            "WARNING: these ephemeral hosts disconnect their containers if weave stays stopped here for most of their absence: {}",
            lessees.join(", ")
        ));
    }
}

/// Returns the daemon's report. If the daemon has only just started, this first waits for its
/// connections to move to the fast path, because they all begin on sleeve, the userspace transport.
async fn settled_report(env: &Env) -> Option<Report> {
    let client = env.client().without_waiting();
    while let Ok(report) = within(REPORT_TIMEOUT, client.report()).await {
        let process = report.process.as_ref();
        let uptime = process.map_or(u64::MAX, |process| process.uptime_seconds);
        let is_settling = uptime < SETTLING.start
            || (SETTLING.contains(&uptime)
                && !joining::describe(&report, &HostFacts::default()).is_settled);
        if is_settling {
            tokio::time::sleep(5 * POLL_INTERVAL).await;
            continue;
        }
        return Some(report);
    }
    None
}

/// Warns about traffic that is forwarded in userspace, and so pauses while the daemon is stopped.
fn warn_of_sleeve(report: &Report) {
    let neighbours = report
        .router
        .remotes()
        .map(|(_, remote)| remote)
        .filter(|remote| remote.needs_daemon)
        .map(|remote| remote.nick_name.as_str());
    let indirect = report
        .router
        .indirect_peers
        .iter()
        .filter(|peer| peer.needs_daemon)
        .map(|peer| &*peer.nick_name);
    let mut hosts: Vec<_> = neighbours.chain(indirect).collect();
    let has_idle_peers = !report.router.idle_peers.is_empty();
    hosts.extend(has_idle_peers.then_some("all that 'weave hosts' shows as idle"));

    if !hosts.is_empty() {
        note(&format!(
            "WARNING: traffic to these hosts needs the daemon, and pauses while it is stopped: {}",
            hosts.join(", ")
        ));
    }

    let relayed = report
        .sleeve
        .as_ref()
        .and_then(|sleeve| sleeve.counters.get("relayed"));
    if relayed > Some(&0) {
        note(
            "WARNING: traffic that this host relays for others needs the daemon, and pauses while it is stopped.",
        );
    }
}

/// Sockets at which Docker finds the network plugins.
pub(super) fn plugin_sockets(env: &Env) -> [PathBuf; 2] {
    [SOCKET, MESH_SOCKET].map(|name| env.plugin_dir.join(name))
}

/// Warns if `DOCKER_HOST` of this shell, set by `eval "$(weave env)"`, points at the proxy that is
/// about to end.
async fn warn_of_proxy(env: &Env) {
    if let Ok(Some(addresses)) = proxy_addresses(env).await
        && let Some(client) = &env.docker.client
        && addresses.contains(client)
    {
        out(
            "WARNING: It appears that your environment is configured to use the Weave Docker API proxy. Stopping it \
             will break this and subsequent docker invocations. To restore your environment, run 'eval $(weave env \
             --restore)'.\n",
        );
    }
}

/// Returns Docker's address and the driver of the last daemon, or the defaults.
pub(super) fn plugin_record(env: &Env) -> PluginRecord {
    let record = PluginRecord::read(&env.paths.run_dir).unwrap_or_else(|error| {
        note(&format!("WARNING: cannot read the record of weave's Docker plugin, so its defaults apply: {error}"));
        None
    });

    record.unwrap_or_else(|| PluginRecord {
        bridge_ipam: String::new(),
        docker: EngineUrl::new(env.docker_host.as_deref().unwrap_or(DEFAULT_HOST)),
        driver: MESH_DRIVER.to_owned(),
        sockets: Vec::new(),
    })
}

/// Removes Docker's network `weave` unless containers need it. The daemon does not create it again
/// while the returned lock is held.
pub(super) async fn remove_network(env: &Env, keep_for: KeepFor) -> Option<NetworkLock> {
    let record = plugin_record(env);
    let docker = record.docker.as_ref()?;
    if record.driver.is_empty() {
        return None;
    }

    let mut lock = None;
    let removing = async {
        lock = lock_network(&env.paths.run_dir).await;
        network::remove(docker, &record.driver, keep_for).await
    };
    let removed = tokio::time::timeout(STOP_TIMEOUT, removing).await;

    match removed.unwrap_or_else(|_| Err(DockerError::Refused("no answer".to_owned()))) {
        Ok(attached) if attached.is_empty() => {}
        Ok(attached) => warn_of_attached(&attached),
        Err(why) => note(&format!(
            "WARNING: cannot remove Docker's network \"{NAME}\": {why}"
        )),
    }
    lock
}

/// Removes all networks of weave's drivers. Without the plugin, Docker would wait for them at each
/// start, and delay all other containers. Returns the lock like [`remove_network`].
async fn remove_all_networks(env: &Env) -> Option<NetworkLock> {
    let docker = plugin_record(env).docker?;
    if !standby::is_needed_by_docker(&env.paths) {
        return None;
    }

    let lock = tokio::time::timeout(STOP_TIMEOUT, lock_network(&env.paths.run_dir)).await;
    let networks = DockerNetworkStore::load(
        env.paths
            .data_dir
            .join(weave_types::file_names::DOCKER_NETWORKS),
    );
    for id in networks.ids() {
        // Package scripts discard standard error, so all messages go to standard output.
        match network::remove_by_force(&docker, &id).await {
            Ok(Some(RemovedDockerNetwork { name, disconnected })) => {
                for container in disconnected {
                    out(&format!(
                        "Disconnected the container {container} from the network {name}. Once weave runs and that \
                         network exists again, 'docker network connect {name} {container}' restores the connection.\n"
                    ));
                }
                out(&format!("Removed Docker's network {name}.\n"));
            }
            Ok(None) => {}
            Err(error) => out(&format!(
                "WARNING: Docker will start slowly until you run 'docker network rm {id:.12}': {error}\n"
            )),
        }
    }

    lock.ok().flatten()
}

/// Acquires the lock on Docker's network, waiting while the daemon works on it. Returns `None` if
/// the lock file cannot be opened.
async fn lock_network(run_dir: &Path) -> Option<NetworkLock> {
    loop {
        if let Some(lock) = NetworkLock::try_acquire(run_dir).ok()? {
            return Some(lock);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn warn_of_attached(attached: &[ConnectedContainer]) {
    note(&format!(
        "WARNING: the following containers are still attached to network \"{NAME}\":"
    ));
    for ConnectedContainer { id, name } in attached {
        note(&wording(format!("  {id:.12} {name}"), format!("  {name}")));
    }
    note("Docker operations involving those containers may pause or fail");
    note("while Weave is not running");
}

async fn warn_of_named_networks(env: &Env) {
    let mut members = BTreeMap::<String, BTreeSet<String>>::new();
    for record in records_for_names(&env.client().without_waiting(), REPORT_TIMEOUT).await {
        if record.port.is_empty() {
            continue;
        }
        for network in record.network_names.values() {
            members
                .entry(network.to_string())
                .or_default()
                .insert(record.container.name.clone());
        }
    }

    for (network, names) in members {
        let names = names.into_iter().collect::<Vec<_>>().join("\n  ");
        note(&format!(
            "WARNING: the following containers are still attached to network \"{network}\":\n  {names}"
        ));
    }
}

/// Stops the daemon and prevents its restart, also at boot. Returns whether one was running.
pub(super) async fn stop_daemon(paths: &Paths, timeout: Duration) -> Result<bool, Failure> {
    let ended = end_daemon(&paths.run_dir, STOP, timeout).await?;
    Ok(supervision::cancel(paths, supervision::AtBoot::Disable) || ended)
}

/// Ends the daemon and its supervisor, which would start it again. A daemon that still runs after
/// `timeout` is killed. Returns whether either was running.
async fn end_daemon(
    run_dir: &Path,
    first_signal: Signal,
    timeout: Duration,
) -> Result<bool, Failure> {
    let mut ended = supervisor::is_running(run_dir);
    supervisor::prevent_restart(run_dir);

    let until = Instant::now() + timeout;
    loop {
        ended |= end_process(run_dir, first_signal, timeout).await?;
        // Repeat until the supervisor is gone, because a daemon that it was just starting may not
        // hold the lock yet.
        if !supervisor::is_running(run_dir) || Instant::now() > until {
            return Ok(ended);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the process ID of the daemon.
///
/// # Errors
/// If the daemon runs in another PID namespace, because the PID in its lock file would then refer
/// to an unrelated process here.
pub(super) fn own_daemon(run_dir: &Path) -> Result<Option<i32>, Failure> {
    match DaemonLock::holder(run_dir) {
        Some(pid) if is_foreign(run_dir, pid) => Err(Failure::error(
            "the daemon runs in another PID namespace, such as a container: run this command there, or stop that container",
        )),
        pid => Ok(pid),
    }
}

/// Returns whether the lock file names a process that, in this PID namespace, does not have the
/// file open.
fn is_foreign(run_dir: &Path, pid: i32) -> bool {
    !DaemonLock::is_open_in(run_dir, pid)
        && !is_exiting(pid)
        && DaemonLock::holder(run_dir) == Some(pid)
}

async fn end_process(
    run_dir: &Path,
    first_signal: Signal,
    timeout: Duration,
) -> Result<bool, Failure> {
    let Some(pid) = own_daemon(run_dir)? else {
        return Ok(false);
    };

    for (signal, limit) in [(first_signal, timeout), (Signal::SIGKILL, KILL_TIMEOUT)] {
        match kill(Pid::from_raw(pid), signal) {
            Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
            Err(e) => {
                bail!("cannot stop the daemon (process {pid}): {e}");
            }
        }

        let until = Instant::now() + limit;
        while Instant::now() < until {
            if DaemonLock::holder(run_dir) != Some(pid) && !is_exiting(pid) {
                return Ok(true);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    Err(failure!(
        "the daemon (process {pid}) is still running after SIGKILL"
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::fd::AsFd as _;
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// Process that holds the lock as a daemon would.
    fn daemon(run_dir: &Path, script: &str) -> Child {
        let lock = DaemonLock::acquire(run_dir).unwrap();
        let child = Command::new("sh")
            .args(["-c", script])
            .stdin(lock.as_fd().try_clone_to_owned().unwrap())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        std::fs::write(run_dir.join("weave.lock"), format!("{}\n", child.id())).unwrap();
        child
    }

    #[tokio::test]
    async fn a_process_that_ignores_sigterm_is_killed() {
        for script in ["echo; exec sleep 600", "trap '' TERM; echo; exec sleep 600"] {
            let dir = tempfile::tempdir().unwrap();
            let mut child = daemon(dir.path(), script);
            // The line of output shows that the trap is set.
            let mut line = [0];
            std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut line).unwrap();

            let stopped = end_daemon(dir.path(), Signal::SIGTERM, Duration::from_millis(200)).await;
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the test does not depend on the result"
            )]
            let _ = child.kill();
            child.wait().unwrap();

            assert_eq!(stopped, Ok(true), "{script}");
            assert_eq!(
                end_daemon(dir.path(), Signal::SIGTERM, STOP_TIMEOUT).await,
                Ok(false)
            );
        }
    }
}
