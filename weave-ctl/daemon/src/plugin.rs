//! Docker network plugins: sockets, service and standby process (control.md 4.9, 4.10).

use std::fs;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use weave_api::http::addresses::AddressCalls as _;
use weave_api::http::{Listener, serve};
use weave_docker::plugin::container_dns::ContainerDns;
use weave_docker::plugin::containers::ContainerWatcher;
use weave_docker::plugin::driver::{Context, Driver, Plugin, Scope};
use weave_docker::plugin::options::{FILE_NAME, Networks};
use weave_docker::plugin::record::PluginRecord;
use weave_docker::plugin::standby::take_released;
use weave_docker::plugin::{network, server};
use weave_net::Netlink;
use weave_types::unix_socket::{self, Access};

use super::core::{Daemon, ExitReason};
use super::handle::Handle;
use super::inherited;
use crate::options::{LaunchOptions, PluginOptions, driver_name};
use crate::standby;

/// Time limit for Docker to create the network `weave` before the daemon reports readiness.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(20);
/// The same limit if a service manager waits for the daemon, as Docker may be waiting too.
const SHORT_NETWORK_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for the first reply of Docker.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);
/// Permissions of the sockets: root and the group chosen by an administrator.
const MODE: u32 = 0o660;

/// Environment variable with the path of a file that the daemon creates once it has started. A managed plugin (v2)
/// recognises a restart by this file.
pub const RESTART_SENTINEL: &str = "WEAVE_RESTART_SENTINEL";

/// Creates the file named by [`RESTART_SENTINEL`].
pub(super) fn write_restart_sentinel() {
    let Some(sentinel) = std::env::var_os(RESTART_SENTINEL) else {
        return;
    };
    if let Err(error) = fs::write(&sentinel, "") {
        tracing::warn!("cannot write {}: {error}", Path::new(&sentinel).display());
    }
}

/// Listening socket of a driver.
struct Socket {
    listener: UnixListener,
    driver: Driver,
    /// Socket file to remove at the end; `None` if systemd owns it.
    file: Option<PathBuf>,
}

/// Sockets of the plugin. Dropping them removes their files.
#[derive(Default)]
pub(super) struct Sockets(Vec<Socket>);

impl Drop for Sockets {
    fn drop(&mut self) {
        self.0
            .iter()
            .filter_map(|socket| socket.file.as_ref())
            .for_each(remove);
    }
}

fn remove(file: &PathBuf) {
    if let Err(error) = fs::remove_file(file)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!("cannot remove {}: {error}", file.display());
    }
}

/// Plugin before its sockets are served.
#[derive(Clone)]
pub(super) struct Service {
    plugin: Plugin<Handle>,
    /// Follows Docker's containers; `None` without access to Docker's API.
    pub(crate) watcher: Option<ContainerWatcher<Handle>>,
    /// Record for `weave reset`, without sockets.
    record: PluginRecord,
    /// Whether to start a standby process, which answers Docker while the daemon is not running.
    standby: bool,
    run_dir: PathBuf,
    data_dir: PathBuf,
}

/// Running plugin.
pub(super) struct RunningPlugin {
    service: Service,
    servers: Vec<JoinHandle<()>>,
    starting: JoinHandle<()>,
    standby: Arc<Mutex<Option<Child>>>,
    files: Vec<PathBuf>,
}

/// Takes the plugin's sockets out of those that the service manager has passed.
pub(super) fn take_inherited(
    options: &LaunchOptions,
    inherited: &mut inherited::Sockets,
) -> inherited::Sockets {
    let plugin = options.plugin.iter();
    let paths = plugin.flat_map(|plugin| [plugin.socket.as_deref(), plugin.mesh_socket.as_deref()]);
    inherited.split_off(&paths.flatten().collect::<Vec<_>>())
}

/// Checks that Docker answers, if the user has requested the plugin.
pub(super) async fn check(options: &LaunchOptions) -> anyhow::Result<()> {
    let needs_docker = |plugin: &PluginOptions| plugin.asked && plugin.v2_multicast.is_none();
    if !options.plugin.as_ref().is_some_and(needs_docker) || options.docker_api.is_empty() {
        return Ok(());
    }
    let checked = timeout(DOCKER_TIMEOUT, network::check(&options.docker_api)).await;
    let why = match checked {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(why)) => why,
        Err(_) => "no answer".to_owned(),
    };
    if options.managed {
        tracing::warn!("Docker does not answer yet ({why}); its networks become available when it starts");
        return Ok(());
    }
    bail!("Unable to start docker client: {why}")
}

/// Ends the standby process of an earlier daemon, and opens the plugin's sockets. If that fails, a plugin that the user
/// has not requested is disabled.
pub(super) fn listen(
    options: &mut LaunchOptions,
    inherited: &mut inherited::Sockets,
) -> anyhow::Result<Sockets> {
    let Some(plugin) = &options.plugin else {
        return Ok(Sockets::default());
    };
    standby::end(&options.paths.run_dir);
    match bind(plugin, inherited) {
        Err(error) if !plugin.asked => {
            tracing::warn!("the Docker plugin is disabled: {error:#}");
            options.plugin = None;
            Ok(Sockets::default())
        }
        bound => bound,
    }
}

fn bind(options: &PluginOptions, inherited: &mut inherited::Sockets) -> anyhow::Result<Sockets> {
    let is_v2 = options.v2_multicast.is_some();
    let scope = if is_v2 {
        Scope::Global
    } else {
        Scope::GlobalIfClusterStore
    };
    let mut sockets = Sockets::default();
    for (path, scope, ipam) in [
        (&options.socket, scope, false),
        (&options.mesh_socket, Scope::Local, true),
    ] {
        let Some(path) = path else { continue };
        let name = driver_name(Some(path));
        let (listener, file) = match inherited.take_at(path) {
            Some(socket) => (socket.into(), None),
            None => (create_socket(path)?, Some(path.clone())),
        };
        sockets.0.push(Socket {
            listener,
            driver: Driver { name, scope, ipam },
            file,
        });
    }
    Ok(sockets)
}

/// Creates a Unix socket and replaces a stale one.
fn create_socket(path: &Path) -> anyhow::Result<UnixListener> {
    if UnixStream::connect(path).is_ok() {
        bail!("another plugin listens on {}", path.display());
    }
    let folder = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let access = Access {
        user: None,
        group: None,
        mode: MODE,
    };
    unix_socket::listen(path, access).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => anyhow!("{} {error}", path.display()),
        _ => anyhow::Error::new(error).context(format!("cannot listen on {}", path.display())),
    })
}

impl Service {
    /// Creates the plugin; `None` if it is disabled.
    pub(super) fn new(
        options: &LaunchOptions,
        nl: &Netlink,
        handle: &Handle,
        dns: Option<weave_dns::server::Handle>,
    ) -> Option<Self> {
        let plugin_options = options.plugin.as_ref()?;
        let is_v2 = plugin_options.v2_multicast.is_some();
        let mesh = driver_name(plugin_options.mesh_socket.as_deref());
        let plugin = Plugin::new(Context {
            backend: handle.clone(),
            nl: nl.clone(),
            bridge: options.bridge.clone(),
            docker: options.docker_api.clone(),
            drivers: vec![driver_name(plugin_options.socket.as_deref()), mesh.clone()],
            networks: Networks::load(options.paths.data_dir.join(FILE_NAME)),
            v2_multicast: plugin_options.v2_multicast,
            // As a managed plugin, the daemon leaves DNS to Docker.
            container_dns: ContainerDns::new(dns.filter(|_| !is_v2)),
        });
        let watcher = (!is_v2 && !options.docker_api.is_empty())
            .then(|| ContainerWatcher::new(plugin.clone(), mesh.clone()));
        Some(Self {
            plugin,
            watcher,
            record: PluginRecord {
                docker: options.docker_api.clone(),
                driver: mesh,
                sockets: Vec::new(),
            },
            standby: options.standby,
            run_dir: options.paths.run_dir.clone(),
            data_dir: options.paths.data_dir.clone(),
        })
    }

    /// Serves the plugin until the daemon stops, and creates Docker's network `weave` if Docker is running.
    pub(super) async fn start(
        self,
        handle: &Handle,
        mut sockets: Sockets,
        stopped: &watch::Receiver<Option<ExitReason>>,
    ) -> anyhow::Result<RunningPlugin> {
        for addr in take_released(&self.data_dir) {
            let addr = std::net::Ipv4Addr::from(addr).to_string();
            if let Err(error) = handle.free_all(addr).await {
                tracing::info!(
                    "cannot release an address that Docker returned while weave was not running: {error}"
                );
            }
        }
        let (mut servers, mut files, mut copies) = (Vec::new(), Vec::new(), Vec::new());
        for Socket {
            listener,
            driver,
            file,
        } in std::mem::take(&mut sockets.0)
        {
            tracing::info!("Docker plugin \"{}\" is listening", driver.name);
            copies.push((OwnedFd::from(listener.try_clone()?), driver.clone()));
            files.extend(file);
            let mut stopped = stopped.clone();
            let stop = async move {
                let _ = stopped.wait_for(Option::is_some).await;
            };
            let router = server::router(self.plugin.clone(), driver);
            servers.push(tokio::spawn(serve(Listener::inherited(listener)?, router, stop)));
        }
        let record = PluginRecord {
            sockets: files.clone(),
            ..self.record.clone()
        };
        if let Err(error) = record.write(&self.run_dir) {
            tracing::warn!("cannot write the record of plugin sockets, which 'weave reset' needs: {error}");
        }
        let standby = Arc::new(Mutex::new(None));
        // A managed plugin cannot leave a process behind.
        let needs_standby = self.standby && self.watcher.is_some() && !copies.is_empty();
        let starting = tokio::spawn(start_standby(
            self.clone(),
            handle.clone(),
            copies,
            files.is_empty(),
            needs_standby,
            standby.clone(),
        ));
        if let Some(watcher) = &self.watcher {
            wait_for_network(watcher.clone()).await;
        }
        Ok(RunningPlugin {
            service: self,
            servers,
            starting,
            standby,
            files,
        })
    }
}

/// Has Docker create the network `weave`, and waits for that for a limited time.
async fn wait_for_network(watcher: ContainerWatcher<Handle>) {
    // The task outlives the wait: Docker would finish a cancelled request, and the next one would collide with it.
    let creating = tokio::spawn(async move { watcher.ensure_network_if_docker_answers().await });
    let name = network::NAME;
    let message = format!("Docker is slow to create the network \"{name}\"; continuing without waiting");
    if inherited::is_awaited() {
        if timeout(SHORT_NETWORK_TIMEOUT, creating).await.is_err() {
            // Docker often needs longer while the host boots.
            tracing::info!("{message}");
        }
    } else if timeout(NETWORK_TIMEOUT, creating).await.is_err() {
        tracing::warn!("{message}");
    }
}

/// Starts the standby process as soon as Docker has a network of this plugin.
async fn start_standby(
    service: Service,
    handle: Handle,
    sockets: Vec<(OwnedFd, Driver)>,
    systemd_owns_sockets: bool,
    is_needed: bool,
    started: Arc<Mutex<Option<Child>>>,
) {
    if !is_needed {
        return;
    }
    service.plugin.networks().wait_for_one().await;
    match standby::start(
        &sockets,
        systemd_owns_sockets,
        handle.default_subnet(),
        &service.run_dir,
        &service.data_dir,
    ) {
        Ok(child) => *started.lock().unwrap_or_else(PoisonError::into_inner) = Some(child),
        Err(error) => tracing::warn!(
            "cannot start the standby process; Docker's plugin calls fail while weave is not running: {error}"
        ),
    }
}

impl RunningPlugin {
    /// Stops serving. The standby process takes over if Docker has networks of this plugin, and ends otherwise.
    pub(super) async fn stop(self) {
        for server in self.servers {
            let _ = server.await;
        }
        self.starting.abort();
        let _ = self.starting.await;
        let standby = self.standby.lock().unwrap_or_else(PoisonError::into_inner).take();
        if standby.is_some() && !self.service.plugin.networks().is_empty() {
            // Dropping `standby` closes its standard input, which activates it.
            return;
        }
        standby::end(&self.service.run_dir);
        self.files.iter().for_each(remove);
    }
}

impl Daemon {
    /// Returns the plugin section of the report.
    pub(super) fn plugin(&self) -> Option<weave_report::Plugin> {
        let options = self.options.plugin.as_ref()?;
        let text = |path: &Option<PathBuf>| {
            let path = path.as_ref().map(|path| path.display().to_string());
            path.unwrap_or_default()
        };
        let is_v2 = options.v2_multicast.is_some();
        let ipam = self.options.ipam.as_ref();
        Some(weave_report::Plugin {
            config: weave_report::PluginConfig {
                socket: text(&options.socket),
                mesh_socket: text(&options.mesh_socket),
                enable: !is_v2,
                enable_v2: is_v2,
                enable_v2_multicast: options.v2_multicast.unwrap_or(false),
                dns: !is_v2 && self.options.dns.is_some(),
                default_subnet: ipam
                    .map(|ipam| ipam.default_subnet.to_string())
                    .unwrap_or_default(),
                proc_path: "/proc".to_owned(),
            },
            driver_name: driver_name(options.socket.as_deref()),
            mesh_driver_name: driver_name(options.mesh_socket.as_deref()),
        })
    }
}
