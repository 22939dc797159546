//! Docker support for times when the daemon isn't running (control.md 4.9, 8.7).
//!
//! `serve` answers Docker's plugin calls from the standby process. The other functions find the
//! networks and containers that depend on weave, without the help of a daemon.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;

use weave_container_net::ContainerError;
use weave_docker_client::containers::{self, Selection};
use weave_http::Listener;
use weave_sockets::SocketKey;
use weave_types::file_names::DOCKER_NETWORKS;

pub use crate::container_dns::end_redirect;
use crate::inspect::DockerContainer;
use crate::network_records::DockerNetworkStore;
use crate::options::{MESH_SOCKET, SOCKET};
use crate::placement::SavedPlacement;
use crate::plugin::backlog::Backlog;
use crate::plugin::driver::{NetworkDriver, Plugin};
use crate::plugin::server;
use crate::plugin::standby::StandbyBackend;
use crate::{DockerError, EngineUrl};
use crate::{internals, lookup};

/// Returns whether Docker has networks that use weave's drivers. A damaged or unreadable list
/// counts as true.
#[must_use]
pub fn has_networks(data_dir: &Path) -> bool {
    match std::fs::read(data_dir.join(DOCKER_NETWORKS)) {
        Ok(text) => text != b"{}",
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Returns Docker's networks of weave's drivers, each as `NAME (ID)` or `ID`; none if the list is
/// damaged.
#[must_use]
pub fn describe_networks(data_dir: &Path) -> Vec<String> {
    DockerNetworkStore::load(data_dir.join(DOCKER_NETWORKS)).descriptions()
}

/// Returns the names of the bridge devices that Docker creates for named networks. These devices
/// survive both the daemon's exit and a reset.
#[must_use]
pub fn bridge_names(data_dir: &Path) -> Vec<String> {
    let mut networks = DockerNetworkStore::load(data_dir.join(DOCKER_NETWORKS)).all();
    networks.retain(|_, known| known.is_bridge());

    networks
        .into_iter()
        .map(|(id, known)| known.device.unwrap_or_else(|| format!("br-{id:.12}")))
        .collect()
}

/// Returns whether a running container of the engine at `host` was started with a `--dns` that
/// `is_wanted` accepts.
///
/// # Errors
/// If the engine runs, but could not tell.
pub async fn uses_nameserver(
    host: &EngineUrl,
    is_wanted: impl Fn(Ipv4Addr) -> bool,
) -> Result<bool, DockerError> {
    let running = inspect_all(host, Selection::Running).await?;

    Ok(running
        .iter()
        .any(|container| has_nameserver(container, &is_wanted)))
}

/// Describes what containers would lose without weave. This covers containers that use the proxy or
/// `weave dns-args`, Compose projects, and sandboxes. `is_ours` recognizes the addresses of weave's
/// DNS server.
///
/// # Errors
/// If the engine runs, but could not tell.
pub async fn container_losses(
    host: &EngineUrl,
    is_ours: impl Fn(Ipv4Addr) -> bool,
) -> Result<Vec<String>, DockerError> {
    let mut losses = Vec::new();

    for container in inspect_all(host, Selection::All).await? {
        losses.extend(describe_loss(&container, &is_ours));
        losses.extend(project_loss(&container));
    }

    Ok(losses)
}

/// Inspects the selected containers; none if the engine is stopped.
async fn inspect_all(
    host: &EngineUrl,
    selection: Selection<'_>,
) -> Result<Vec<DockerContainer>, DockerError> {
    let mut all = Vec::new();
    // Don't send a request to a stopped engine, because systemd's socket activation would start it.
    if host.is_missing_socket() || !may_engine_run() {
        return Ok(all);
    }

    for id in containers::ids(host, selection).await? {
        all.extend(containers::find::<DockerContainer>(host, id.as_str()).await?);
    }

    Ok(all)
}

/// Inspects the container with this full ID. Returns `None` if it is not one of Docker's.
async fn find_by_id(host: &EngineUrl, id: &str) -> Result<Option<DockerContainer>, ContainerError> {
    if host.is_missing_socket() {
        return Ok(None);
    }

    let found = lookup::find_at(host, id, None).await?;
    Ok(found.filter(|container| container.id.as_str() == id))
}

/// Returns the name of a container, if Docker knows it.
pub async fn name_of(host: &EngineUrl, id: &str) -> Option<String> {
    Some(find_by_id(host, id).await.ok()??.name)
}

/// Ends the restart policy of a container. Returns its name if it is one of Docker's and had one.
///
/// # Errors
/// If the engine does not answer, or refuses the change.
pub async fn end_restarts(host: &EngineUrl, id: &str) -> Result<Option<String>, ContainerError> {
    let found = find_by_id(host, id).await?;
    let Some(container) = found.filter(|container| container.has_restart_policy) else {
        return Ok(None);
    };

    lookup::disable_restarts(host, &container.id).await?;
    Ok(Some(container.name))
}

fn project_loss(container: &DockerContainer) -> Option<String> {
    let directory = SavedPlacement::of(container)?.directory;
    Some(format!(
        "the networks of the Compose project in {directory:?}"
    ))
}

fn describe_loss(
    container: &DockerContainer,
    is_ours: impl Fn(Ipv4Addr) -> bool,
) -> Option<String> {
    let name = &container.name;
    if container.waits_for_weave() {
        Some(format!(
            "weave's DNS in the container {name}, and its ability to start: recreate it without the proxy"
        ))
    } else if has_nameserver(container, is_ours) {
        Some(format!(
            "DNS in the container {name}, also for outside names: recreate it without 'weave dns-args'"
        ))
    } else {
        None
    }
}

fn has_nameserver(container: &DockerContainer, is_wanted: impl Fn(Ipv4Addr) -> bool) -> bool {
    container
        .dns
        .iter()
        .any(|server| server.parse::<Ipv4Addr>().is_ok_and(&is_wanted))
}

/// Returns false if no process of the engine exists.
fn may_engine_run() -> bool {
    !internals::engine_processes(Path::new("/")).is_ok_and(|processes| processes.is_empty())
}

/// Returns the key of a driver's socket that has its default name.
#[must_use]
pub fn default_key(path: &Path) -> SocketKey {
    SocketKey::Plugin {
        path: path.to_owned(),
        has_ipam: path.ends_with(MESH_SOCKET),
    }
}

/// Opens the drivers' default sockets, skipping any on which another process already listens.
#[must_use]
pub fn open_missing_sockets(plugin_dir: &Path) -> Vec<(SocketKey, OwnedFd)> {
    let mut opened = Vec::new();
    for name in [SOCKET, MESH_SOCKET] {
        let path = plugin_dir.join(name);
        if let Ok(listener) = super::plugin::create_socket(&path) {
            opened.push((default_key(&path), listener.into()));
        }
    }

    opened
}

/// Answers Docker on the socket of a driver until `stop` completes.
///
/// # Errors
/// If the socket cannot be registered with the async runtime.
pub async fn serve(
    listener: UnixListener,
    path: &Path,
    has_ipam: bool,
    paths: &weave_types::paths::Paths,
    stop: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let backlog = Backlog::new(&paths.data_dir, &paths.run_dir);
    let data_dir = paths.data_dir.clone();

    // Each call reads the networks again, because the other driver and the daemon change them too.
    let plugin = move || {
        Arc::new(Plugin {
            backend: StandbyBackend(backlog.clone()),
            backlog: backlog.clone(),
            docker: None,
            drivers: Vec::new(),
            networks: Arc::new(DockerNetworkStore::load(data_dir.join(DOCKER_NETWORKS))),
            changes: Default::default(),
            promised: Default::default(),
            unreleased: Default::default(),
            latest: Default::default(),
            v2_multicast: None,
            containers: None,
        })
    };

    let router = server::router(plugin, NetworkDriver::at(path, has_ipam));
    weave_http::serve(Listener::inherited(listener)?, router, stop).await;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_containers_that_depend_on_weave_are_named() {
        let is_ours = |ip: Ipv4Addr| ip == Ipv4Addr::new(172, 17, 0, 1);
        let mut container = DockerContainer {
            name: "web".to_owned(),
            dns: vec!["192.0.2.53".to_owned()],
            ..DockerContainer::default()
        };
        assert_eq!(describe_loss(&container, is_ours), None);

        container.dns = vec!["172.17.0.1".to_owned()];
        let loss = describe_loss(&container, is_ours).unwrap();
        assert!(loss.contains("web") && loss.contains("dns-args"), "{loss}");

        container.entrypoint = vec!["/w/w".to_owned()];
        container.has_wait_mount = true;
        let loss = describe_loss(&container, is_ours).unwrap();
        assert!(loss.contains("web") && loss.contains("proxy"), "{loss}");
    }
}
