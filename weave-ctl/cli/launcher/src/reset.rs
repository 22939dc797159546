//! Leaves the cluster, and removes everything that weave created on this host (cli.md 4.16).
//!
//! [`reset`] hands this host's addresses to a peer, stops the daemon, and then deletes its devices,
//! firewall rules and files. Containers that policies restrict are cut off first. Any other removal
//! that fails only causes a warning, so that a half-broken host can still be cleaned up.

use std::net::IpAddr;

use std::time::{Duration, Instant};

use weave_api_types::Report;
use weave_api_types::network::NamedNetwork;
use weave_client::client::DaemonClient;
use weave_client::presence::{has_data, is_standby_file, our_files};
use weave_container_net::container::Container;
use weave_container_net::restricted;
use weave_daemon::standby;
use weave_docker::network::KeepFor;
use weave_docker::plugin::record::is_in_use;
use weave_docker::wait_directories::WaitDirectories;
use weave_firewall::gateway;
use weave_host_net::bridge;
use weave_host_net::weave_link::WeaveLink;
use weave_host_net::xfrm::Xfrm;
use weave_netlink::{NetError, Netlink};
use weave_os::file::remove;
use weave_overlay::fastdp::attach;
use weave_overlay::fastdp::datapath::vxlan_name;
use weave_process::lock::DaemonLock;
use weave_types::address::IpNetwork;

use super::launch::saved;
use super::losses::ClusterLeftovers;
use super::{Env, Failure, Outcome, Paths, losses, need_root, note, stop};

/// How long to wait for another host to confirm that it has taken over this host's addresses.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks for that confirmation.
const HANDOVER_POLL: Duration = Duration::from_millis(20);
/// Timeout for the daemon's graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Precautions of a reset.
pub struct ResetSettings {
    /// Whether to go on without a daemon, although nobody then takes over this host's addresses.
    pub force: bool,
    /// Whether the user must confirm what will be lost.
    pub asks_first: bool,
}

/// Resets this host. Whatever can't be removed causes only a warning.
///
/// # Errors
/// If a precaution stops the reset, or the daemon can't be stopped.
pub async fn reset(settings: &ResetSettings, env: &Env) -> Outcome {
    need_root()?;
    let paths = &env.paths;
    let running = DaemonLock::holder(&paths.run_dir).is_some();
    if !running && !settings.force && has_data(paths).unwrap_or(true) {
        let text = "ERROR: weave is not running; unable to remove from cluster.\n\
                    Re-launch weave before reset or use --force to override.";
        let for_people = "weave is not running, so it cannot hand this host's addresses to another one.\n\
            Run 'weave launch --resume' first; or 'weave reset --force', and then 'weave rmpeer' on another host.";
        return Err(Failure::error(weave_client::output::wording(
            text, for_people,
        )));
    }

    if settings.asks_first {
        losses::confirm(env).await?;
    } else {
        losses::report(env).await;
    }

    let networks = leave_cluster(env, running).await;

    let mut network_lock = None;
    // Docker can only remove the network while its plugin answers, so do this before stopping the
    // daemon.
    if running || standby::is_running(&paths.run_dir) {
        network_lock = stop::remove_network(env, KeepFor::RunningContainers).await;
    }
    stop::stop_daemon(paths, STOP_TIMEOUT).await?;
    drop(network_lock);
    super::supervision::free_dns_port(paths);

    end_standby_unless_needed(env);
    remove_plugin_sockets(env);

    // The lock prevents a launch during the removal.
    let lock = DaemonLock::acquire(&paths.run_dir).map_err(Failure::error)?;
    let closed = restricted::cut_off(&Netlink::current().await?).await.map_err(|error| {
        failure!("cannot cut off the containers that policies restrict, so their rules stay: {error}. Stop them, and run 'weave reset --force'")
    })?;
    end_restarts(&closed, env).await;
    warn_on_error(disconnect_members(&networks).await);
    remove_all(paths, &env.bridge).await;
    warn_on_error(saved::forget(paths));
    drop(lock);
    Ok(())
}

/// Keeps Docker from restarting containers that are cut off, as they would come back open.
async fn end_restarts(containers: &[Container], env: &Env) {
    let Some(engine) = stop::plugin_record(env).docker else {
        return;
    };

    for container in containers {
        let ending = weave_docker::service::standby::end_restarts(&engine, &container.id);
        match tokio::time::timeout(STOP_TIMEOUT, ending).await {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(name))) => note(&format!(
                "NOTE: Docker no longer restarts {name}, which would run without its rules. 'docker update --restart' changes that."
            )),
            Ok(Err(_)) | Err(_) => note(&format!(
                "WARNING: Docker may restart {} without its rules: stop it.",
                container.display
            )),
        }
    }
}

/// Hands this host's addresses to a peer if possible, and tells the user what else the cluster
/// needs. Returns the named networks that the daemon knew.
async fn leave_cluster(env: &Env, running: bool) -> Vec<NamedNetwork> {
    let client = env.client().without_waiting();
    let mut report = Report::default();
    if running {
        match weave_client::within(STOP_TIMEOUT, client.report()).await {
            Ok(current) => report = current,
            Err(_) => note(
                "WARNING: the daemon does not answer, so containers on named networks keep their interfaces: stop them before the next launch",
            ),
        }
    }
    let is_on_hold = report.restore().is_some();

    // A host that the cluster rejects has nothing to hand over. It is either revoked, or a clone
    // whose addresses belong to the original.
    let is_rejected = report
        .cluster
        .is_some_and(|cluster| cluster.exclusion.is_some());
    let remains = if is_rejected {
        ClusterLeftovers::Nothing
    } else if running {
        ClusterLeftovers::Key
    } else {
        ClusterLeftovers::KeyAndAddresses
    };
    for line in losses::advice(env, remains) {
        note(&line);
    }

    if is_on_hold && !is_rejected {
        note(
            "WARNING: a restored host that is on hold hands no addresses over. If it will not return, run 'weave rmpeer' for it on another one",
        );
    } else if running
        && !is_rejected
        && let Err(why) = hand_over(&env.client()).await
    {
        note(&format!(
            "WARNING: this host's addresses cannot be handed over ({why}): run 'weave rmpeer' for this host on another one"
        ));
    }

    report.networks
}

/// Ends the standby process, unless Docker still has weave networks and needs it to answer for
/// them.
fn end_standby_unless_needed(env: &Env) {
    let paths = &env.paths;

    // Foreground mode means that we run in a container, where the process could not outlive this
    // command.
    if standby::is_needed_by_docker(paths) && !env.foreground {
        note(
            "NOTE: Docker still has weave networks, so weave-standby keeps running for it. \
             Remove them with 'docker network rm', and run 'weave reset' again.",
        );
        for network in weave_docker::service::standby::describe_networks(&paths.data_dir) {
            note(&format!("  {network}"));
        }
    } else {
        super::supervision::end_standby(&paths.run_dir);
    }
}

/// Removes the sockets of Docker's plugins, except those on which systemd or the standby process
/// listens.
pub(super) fn remove_plugin_sockets(env: &Env) {
    let recorded = stop::plugin_record(env).sockets;
    for socket in recorded.into_iter().chain(stop::plugin_sockets(env)) {
        if !is_in_use(&socket) {
            warn_on_error(remove(&socket));
        }
    }
}

/// Deletes the containers' interfaces on named networks. Otherwise the next launch would reconnect
/// the interfaces of Docker's plugin, although their subnets may belong to other networks by then.
async fn disconnect_members(networks: &[NamedNetwork]) -> Result<(), NetError> {
    let nl = Netlink::current().await?;
    for link in nl.links().await? {
        let identity = link.identity();
        if bridge::is_port(&link.name)
            && identity.is_some_and(|identity| {
                identity.addrs.iter().any(|ip| is_on_network(networks, *ip))
            })
        {
            nl.delete(&link).await?;
        }
    }
    Ok(())
}

fn is_on_network(networks: &[NamedNetwork], ip: IpAddr) -> bool {
    networks
        .iter()
        .any(|network| IpNetwork::from(network.subnet).contains(ip))
}

/// Gives this host's addresses to another host, and waits for its confirmation.
async fn hand_over(client: &DaemonClient) -> Result<(), String> {
    let reply = client
        .request("DELETE", "/peer", &[])
        .await
        .map_err(|error| error.to_string())?;
    if reply.status >= 400 {
        return Err(reply.body.trim_end().to_owned());
    }

    let until = Instant::now() + HANDOVER_TIMEOUT;
    loop {
        let report = client.report().await.map_err(|failure| failure.text)?;
        let Some(heir) = report.ipam.and_then(|ipam| ipam.unconfirmed_heir) else {
            return Ok(());
        };
        if Instant::now() > until {
            return Err(format!("{heir} does not confirm it"));
        }
        tokio::time::sleep(HANDOVER_POLL).await;
    }
}

/// Removes everything that a daemon leaves behind. A failed step does not prevent the next ones, so
/// that an incomplete state can be cleared.
pub(super) async fn remove_all(paths: &Paths, bridge: &str) {
    let network = async {
        let nl = Netlink::current().await?;
        let withdrawn = withdraw(&nl, bridge).await;
        bridge::delete_all(&nl, bridge).await?;
        withdrawn
    };
    warn_on_error(network.await);
    remove_files(paths);
}

/// Removes unpinned BPF programs from all interfaces, the VXLAN devices, and weave's rules from
/// IPsec and the packet filter.
pub(super) async fn withdraw(nl: &Netlink, bridge: &str) -> Result<(), NetError> {
    remove_tunnels(nl, bridge).await?;
    remove_filters_and_rules(nl, bridge).await
}

/// Removes the devices and IPsec settings by which the kernel reaches other hosts.
pub(super) async fn remove_tunnels(nl: &Netlink, bridge: &str) -> Result<(), NetError> {
    // Delete the VXLAN devices first, because without IPsec policies and firewall rules they would
    // send unencrypted packets.
    weave_host_net::ovs_devices::remove(nl).await?;
    if let Some(bridge) = nl.find_link(bridge).await? {
        bridge::delete_vxlans(nl, &bridge).await?;
    }

    let xfrm = match Xfrm::open(nl.ns()).await {
        // The kernel has no IPsec.
        Err(NetError::Kernel { source, .. })
            if source.raw_os_error() == Some(libc::EPROTONOSUPPORT) =>
        {
            None
        }
        opened => Some(opened?),
    };
    if let Some(xfrm) = xfrm {
        // Also delete VXLAN devices that were detached from the bridge. They were missed above, but
        // the BPF programs still send through them.
        for (policy, _) in xfrm.policies()? {
            let device = nl.find_link(&vxlan_name(policy.remote.port())).await?;
            if let Some(device) = device.filter(|device| device.master.is_none()) {
                nl.delete(&device).await?;
            }
        }
        warn_on_error(xfrm.clear());
    }

    warn_on_error(weave_host_net::xfrm::device::remove(nl).await);
    Ok(())
}

/// Removes unpinned BPF programs from all interfaces, and weave's rules from the packet filter.
pub(super) async fn remove_filters_and_rules(nl: &Netlink, bridge: &str) -> Result<(), NetError> {
    for link in nl.links().await? {
        // Leave the qdisc on containers' ports. It is slow to delete, and disappears with the port
        // anyway.
        if bridge::is_port(&link.name) {
            remove_bpf_filters(&link.name);
        } else {
            warn_on_error(
                nl.remove_filters(&link, || remove_bpf_filters(&link.name))
                    .await,
            );
            warn_on_error(weave_container_net::secondary::release(nl, &link).await);
        }
    }

    warn_on_error(weave_firewall::barrier::remove(nl, bridge).await);
    let rules = gateway::clear(nl.ns()).await;
    let others = weave_firewall::clear(nl.ns(), bridge).await;
    let joined = weave_firewall::joined_bridges::clear(nl.ns()).await;
    let services = weave_container_net::reply_route::clear_services(nl).await;
    rules.and(others).and(joined).and(services)
}

fn remove_bpf_filters(device: &str) {
    attach::remove_filter(device);
    weave_overlay::policy::remove_filters(device);
}

/// Removes weave's files. Removing the BPF pins also makes the kernel detach the programs.
fn remove_files(paths: &Paths) {
    warn_on_error(remove(&paths.bpf_dir));
    warn_on_error(remove(&WaitDirectories::root(&paths.data_dir)));
    warn_on_error(remove(&paths.saved_requests()));

    let has_standby = standby::is_running(&paths.run_dir);
    for dir in [&paths.data_dir, &paths.run_dir] {
        let files = our_files(dir).unwrap_or_else(|error| {
            note(&format!("WARNING: cannot list {}: {error}", dir.display()));
            Vec::new()
        });
        for file in files {
            if has_standby && is_standby_file(&file) {
                continue;
            }
            warn_on_error(remove(&file));
        }
    }
}

/// Warns if something could not be removed; the reset continues.
pub(super) fn warn_on_error(removed: Result<(), impl std::fmt::Display>) {
    if let Err(e) = removed {
        note(&format!("WARNING: {e}"));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_weave_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [data_dir, run_dir, bpf_dir] = ["data", "run", "bpf"].map(|d| dir.path().join(d));
        let paths = Paths {
            data_dir: data_dir.clone(),
            run_dir: run_dir.clone(),
            bpf_dir: bpf_dir.clone(),
        };
        assert!(!has_data(&paths).unwrap());

        for path in [
            "data/weave.redb",
            "data/weavedata.db",
            "data/other",
            "data/wait/w/w",
            "run/weave.log",
            "bpf/maps/peers",
        ] {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "x").unwrap();
        }
        assert!(has_data(&paths).unwrap());

        remove_files(&paths);
        assert!(!has_data(&paths).unwrap() && !bpf_dir.exists());
        assert_eq!(std::fs::read_dir(&run_dir).unwrap().count(), 0);
        assert!(data_dir.join("other").exists() && !data_dir.join("wait").exists());
    }
}
