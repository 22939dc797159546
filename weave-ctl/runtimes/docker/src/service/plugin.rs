//! Docker network plugins: sockets and service (control.md 4.9, 4.10).
//!
//! `bind` opens one socket for each driver, and `start` serves them. It also spawns the background
//! tasks that follow Docker's networks and work off the backlog of the standby process.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use weave_endpoints::Endpoints;
use weave_http::{Listener, serve};
use weave_os::unix_socket::{self, SocketAccess};
use weave_process::problems;
use weave_sockets::{SocketClaim, SocketKey};

use super::{DOCKER_TIMEOUT, DockerSettings, check_docker, inherited, stopped, until};
use crate::lifecycle::LifecycleHandle;
use crate::network;
use crate::options::{PluginOptions, driver_name};
use crate::plugin::backlog::{Backlog, ContainerRestarter};
use crate::plugin::driver::{ContainerServices, DriverScope, NetworkDriver, Plugin};
use crate::plugin::record::PluginRecord;
use crate::plugin::server;

/// Time limit for Docker to create the network `weave` before the daemon reports readiness.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(20);
/// Shorter time limit that applies if a service manager is waiting for the daemon, because Docker's
/// start may depend on the daemon being ready.
const SHORT_NETWORK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping daemon waits for containers that are still starting.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the daemon looks for work that the standby process has left.
const BACKLOG_INTERVAL: Duration = Duration::from_secs(2);
/// Permissions of the sockets, which admit root and a group that an administrator may set.
const MODE: u32 = 0o660;

/// Environment variable with the path of a file that the daemon creates once it has started. A
/// managed plugin (v2) recognises a restart by this file.
pub const RESTART_SENTINEL: &str = "WEAVE_RESTART_SENTINEL";

/// Creates the file named by [`RESTART_SENTINEL`].
pub fn write_restart_sentinel() {
    let Some(sentinel) = std::env::var_os(RESTART_SENTINEL) else {
        return;
    };
    if let Err(error) = fs::write(&sentinel, "") {
        tracing::warn!(%error, path = %Path::new(&sentinel).display(), "cannot write the restart sentinel");
    }
}

/// Listening socket of a driver.
pub(super) struct DriverSocket {
    listener: UnixListener,
    driver: NetworkDriver,
    path: PathBuf,
    claim: SocketClaim,
}

/// Running plugins.
pub(super) struct RunningPlugins {
    tasks: JoinSet<()>,
    lifecycle: LifecycleHandle,
}

/// Checks that Docker answers, if the user has requested the plugin.
pub(super) async fn check(settings: &DockerSettings) -> anyhow::Result<()> {
    let needs_docker = settings
        .plugin
        .as_ref()
        .is_some_and(|plugin| plugin.asked && plugin.v2_multicast.is_none());
    let Some(api) = settings.api.as_ref().filter(|_| needs_docker) else {
        return Ok(());
    };

    match check_docker(api, DOCKER_TIMEOUT).await {
        Err(why) if settings.managed => {
            tracing::warn!(
                error = %why,
                "Docker does not answer yet; its networks become available when it starts"
            )
        }
        Err(why) => bail!("Unable to start docker client: {why}"),
        Ok(()) => {}
    }

    Ok(())
}

/// Opens the sockets of the drivers.
pub(super) fn bind(options: &PluginOptions) -> anyhow::Result<Vec<DriverSocket>> {
    let mut sockets = Vec::new();

    for (path, has_ipam) in [(&options.socket, false), (&options.mesh_socket, true)] {
        let Some(path) = path.clone() else { continue };
        let mut driver = NetworkDriver::at(&path, has_ipam);
        if options.v2_multicast.is_some() {
            driver.scope = DriverScope::Global;
            driver.ipam = None;
        }

        let key = SocketKey::Plugin {
            path: path.clone(),
            has_ipam,
        };
        let opened = weave_sockets::open(key, || create_socket(&path));
        let (listener, claim) =
            opened.with_context(|| format!("cannot listen on {}", path.display()))?;

        sockets.push(DriverSocket {
            listener,
            driver,
            path,
            claim,
        });
    }

    Ok(sockets)
}

/// Creates a Unix socket and replaces a stale one.
pub(super) fn create_socket(path: &Path) -> io::Result<UnixListener> {
    match UnixStream::connect(path) {
        Ok(_) => {
            let why = "another plugin listens there";
            return Err(io::Error::new(ErrorKind::AddrInUse, why));
        }
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::ConnectionRefused
            ) => {}
        Err(error) => return Err(error),
    }

    fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    let access = SocketAccess {
        user: None,
        group: None,
        mode: MODE,
    };
    unix_socket::listen(path, access)
}

/// Serves the plugins until `stop` is set.
pub(super) async fn start(
    settings: &DockerSettings,
    options: &PluginOptions,
    sockets: Vec<DriverSocket>,
    endpoints: Endpoints,
    containers: ContainerServices,
    stop: &watch::Sender<bool>,
) -> anyhow::Result<RunningPlugins> {
    let paths = settings.paths.clone();
    let lifecycle = containers.lifecycle.clone();
    let mesh = driver_name(options.mesh_socket.as_deref());
    let plugin = Arc::new(Plugin {
        backend: endpoints,
        backlog: Backlog::new(&paths.data_dir, &paths.run_dir),
        docker: settings.api.clone(),
        drivers: vec![driver_name(options.socket.as_deref()), mesh.clone()],
        networks: Arc::clone(&containers.host.networks),
        changes: Default::default(),
        promised: Default::default(),
        unreleased: Default::default(),
        latest: Default::default(),
        v2_multicast: options.v2_multicast,
        containers: Some(containers),
    });
    catch_up(&plugin).await;

    let mut tasks = JoinSet::new();
    let mut files = Vec::new();
    for DriverSocket {
        listener,
        driver,
        path,
        claim,
    } in sockets
    {
        tracing::info!(driver = %driver.name, "Docker plugin is listening");
        files.push(path);

        let plugin = plugin.clone();
        let router = server::router(move || plugin.clone(), driver);
        let server = serve(Listener::inherited(listener)?, router, stopped(stop));
        tasks.spawn(async move {
            server.await;
            drop(claim);
        });
    }

    let record = PluginRecord {
        docker: settings.api.clone(),
        driver: mesh,
        bridge_ipam: driver_name(options.socket.as_deref()),
        sockets: files,
    };
    if let Err(error) = record.write(&paths.run_dir) {
        tracing::warn!(%error, "cannot write the record of plugin sockets, which 'weave reset' needs");
    }

    if plugin.can_look_up() {
        spawn_network_checks(&plugin, &mut tasks, stop);
    } else {
        // Nothing can restore a damaged list.
        plugin.networks.mark_complete();
    }

    // If the disk is full or broken, the standby process may have refused a container without being
    // able to record it. So look for refused containers whenever Docker has weave networks.
    let may_have_refused = super::standby::has_networks(&paths.data_dir);
    tasks.spawn(until(
        stopped(stop),
        follow_backlog(plugin, may_have_refused),
    ));

    Ok(RunningPlugins { tasks, lifecycle })
}

/// Spawns the tasks that periodically compare the plugin's state with Docker's containers and
/// networks.
fn spawn_network_checks(
    plugin: &Arc<Plugin<Endpoints>>,
    tasks: &mut JoinSet<()>,
    stop: &watch::Sender<bool>,
) {
    let checker = plugin.clone();
    tasks.spawn(until(stopped(stop), async move {
        checker.cut_off_strays().await
    }));

    let follower = plugin.clone();
    tasks.spawn(until(stopped(stop), async move {
        follower.follow_networks().await
    }));
}

/// Periodically carries out the work in the backlog. New work can appear while this daemon runs,
/// because the standby process also answers Docker when the daemon is merely slow.
async fn follow_backlog(plugin: Arc<Plugin<Endpoints>>, mut has_refused: bool) {
    let mut restarter = ContainerRestarter::default();

    loop {
        weave_process::ticks::wait(BACKLOG_INTERVAL).await;
        catch_up(&plugin).await;

        has_refused |= plugin.backlog.take_refusal().await;
        if has_refused && let Some(docker) = &plugin.docker {
            has_refused = !matches!(restarter.run(docker).await, Ok(true));
        }
    }
}

async fn catch_up(plugin: &Plugin<Endpoints>) {
    let outcome = plugin.catch_up().await;

    problems::record_failure("containers on Docker's networks get no address", outcome);
}

/// Waits for a limited time until Docker has created the network `weave`.
pub(super) async fn wait_for_network(creating: oneshot::Receiver<()>) {
    let message = "Docker is slow to create the network; continuing without waiting";

    if inherited::is_awaited() {
        if timeout(SHORT_NETWORK_TIMEOUT, creating).await.is_err() {
            // Docker often needs longer while the host boots.
            tracing::info!(network = network::NAME, "{message}");
        }
    } else if timeout(NETWORK_TIMEOUT, creating).await.is_err() {
        tracing::warn!(network = network::NAME, "{message}");
    }
}

impl RunningPlugins {
    /// Waits until the pending calls are answered.
    pub(super) async fn stop(self) {
        self.tasks.join_all().await;

        // Let containers that are starting finish, because they would fail without this daemon.
        if timeout(STOP_TIMEOUT, self.lifecycle.wait_for_starts())
            .await
            .is_err()
        {
            tracing::info!("stopping while containers are still starting");
        }
    }
}

/// Returns a path as text, which is empty if there is no path.
fn path_text(path: Option<&Path>) -> String {
    path.map(|path| path.display().to_string())
        .unwrap_or_default()
}

/// Returns the plugin section of the report.
pub(super) fn report(
    options: &PluginOptions,
    settings: &weave_endpoints::EndpointSettings,
) -> weave_api_types::Plugin {
    let is_v2 = options.v2_multicast.is_some();

    weave_api_types::Plugin {
        config: weave_api_types::PluginConfig {
            socket: path_text(options.socket.as_deref()),
            mesh_socket: path_text(options.mesh_socket.as_deref()),
            enable: !is_v2,
            enable_v2: is_v2,
            enable_v2_multicast: options.v2_multicast.unwrap_or(false),
            dns: !is_v2 && settings.domain.is_some(),
            default_subnet: settings
                .default_subnet
                .iter()
                .map(ToString::to_string)
                .collect(),
            proc_path: "/proc".to_owned(),
        },
        driver_name: driver_name(options.socket.as_deref()),
        mesh_driver_name: driver_name(options.mesh_socket.as_deref()),
    }
}
