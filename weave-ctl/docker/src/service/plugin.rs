//! Docker network plugins: sockets, service and standby process (control.md 4.9, 4.10).

use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use weave_api::http::{Listener, serve};
use weave_endpoints::Endpoints;
use weave_types::unix_socket::{self, Access};

use super::{DOCKER_TIMEOUT, Settings, check_docker, inherited, standby, stopped};
use crate::options::{PluginOptions, driver_name};
use crate::plugin::backend::Backend as _;
use crate::plugin::container_dns::ContainerDns;
use crate::plugin::driver::{Driver, Plugin, Scope};
use crate::plugin::options::{FILE_NAME, Networks};
use crate::plugin::record::PluginRecord;
use crate::plugin::standby::take_released;
use crate::plugin::{network, server};
use crate::proxy::InheritedSocket;
use crate::watcher::Watcher;

/// Time limit for Docker to create the network `weave` before the daemon reports readiness.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(20);
/// The same limit if a service manager waits for the daemon, as Docker may be waiting too.
const SHORT_NETWORK_TIMEOUT: Duration = Duration::from_secs(1);
/// Permissions of the sockets: root and the group chosen by an administrator.
const MODE: u32 = 0o660;

/// Environment variable with the path of a file that the daemon creates once it has started. A managed plugin (v2)
/// recognises a restart by this file.
pub const RESTART_SENTINEL: &str = "WEAVE_RESTART_SENTINEL";

/// Creates the file named by [`RESTART_SENTINEL`].
pub fn write_restart_sentinel() {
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
        self.0.iter().flat_map(|socket| &socket.file).for_each(remove);
    }
}

fn remove(file: &PathBuf) {
    if let Err(error) = fs::remove_file(file)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!("cannot remove {}: {error}", file.display());
    }
}

/// Running plugins.
pub(super) struct Running {
    plugin: Arc<Plugin<Endpoints>>,
    servers: Vec<JoinHandle<()>>,
    /// Task that starts the standby process.
    standby: JoinHandle<Option<Child>>,
    files: Vec<PathBuf>,
    run_dir: PathBuf,
}

/// Checks that Docker answers, if the user has requested the plugin.
pub(super) async fn check(settings: &Settings) -> anyhow::Result<()> {
    let needs_docker = |plugin: &PluginOptions| plugin.asked && plugin.v2_multicast.is_none();
    if !settings.plugin.as_ref().is_some_and(needs_docker) || settings.api.is_empty() {
        return Ok(());
    }
    match check_docker(&settings.api, DOCKER_TIMEOUT).await {
        Err(why) if settings.managed => {
            tracing::warn!("Docker does not answer yet ({why}); its networks become available when it starts")
        }
        Err(why) => bail!("Unable to start docker client: {why}"),
        Ok(()) => {}
    }
    Ok(())
}

/// Opens the sockets of the drivers.
pub(super) fn bind(options: &PluginOptions, passed: &mut Vec<InheritedSocket>) -> anyhow::Result<Sockets> {
    let scope = match options.v2_multicast {
        Some(_) => Scope::Global,
        None => Scope::GlobalIfClusterStore,
    };
    let mut sockets = Sockets::default();
    for (path, scope, ipam) in [
        (&options.socket, scope, false),
        (&options.mesh_socket, Scope::Local, true),
    ] {
        let Some(path) = path else { continue };
        let name = driver_name(Some(path));
        let (listener, file) = match inherited::take_at(passed, path) {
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

/// Serves the plugins until `stop` is set.
pub(super) async fn start(
    settings: &Settings,
    options: &PluginOptions,
    mut sockets: Sockets,
    endpoints: Endpoints,
    container_dns: ContainerDns,
    stop: &watch::Sender<bool>,
) -> anyhow::Result<Running> {
    let paths = settings.paths.clone();
    let mesh = driver_name(options.mesh_socket.as_deref());
    for addr in take_released(&paths.data_dir) {
        if let Err(error) = endpoints.release(addr).await {
            tracing::info!(
                "cannot release an address that Docker returned while weave was not running: {error}"
            );
        }
    }
    let subnet = endpoints.default_subnet();
    let plugin = Arc::new(Plugin {
        backend: endpoints,
        docker: settings.api.clone(),
        drivers: vec![driver_name(options.socket.as_deref()), mesh.clone()],
        networks: Networks::load(paths.data_dir.join(FILE_NAME)),
        v2_multicast: options.v2_multicast,
        container_dns,
    });
    let (mut servers, mut files, mut copies) = (Vec::new(), Vec::new(), Vec::new());
    for socket in std::mem::take(&mut sockets.0) {
        tracing::info!("Docker plugin \"{}\" is listening", socket.driver.name);
        copies.push((socket.listener.try_clone()?, socket.driver.clone()));
        files.extend(socket.file);
        let router = server::router(plugin.clone(), socket.driver);
        let listener = Listener::inherited(socket.listener)?;
        servers.push(tokio::spawn(serve(listener, router, stopped(stop))));
    }
    let record = PluginRecord {
        docker: settings.api.clone(),
        driver: mesh,
        sockets: files.clone(),
    };
    if let Err(error) = record.write(&paths.run_dir) {
        tracing::warn!("cannot write the record of plugin sockets, which 'weave reset' needs: {error}");
    }
    // A managed plugin cannot leave a process behind.
    let is_needed =
        settings.standby && options.v2_multicast.is_none() && !settings.api.is_empty() && !copies.is_empty();
    let (served, systemd_owns_sockets, run_dir) = (plugin.clone(), files.is_empty(), paths.run_dir.clone());
    let standby = tokio::spawn(async move {
        is_needed.then_some(())?;
        served.networks.wait_for_one().await;
        let sockets = copies.iter().map(|(fd, driver)| (fd.as_raw_fd(), driver.clone()));
        let argument = standby::Argument {
            sockets: sockets.collect(),
            systemd_owns_sockets,
            subnet,
            data_dir: paths.data_dir,
        };
        let started = standby::start(argument, &paths.run_dir);
        let warn = |error: &_| {
            tracing::warn!(
                "cannot start the standby process; Docker's plugin calls fail while weave is not running: {error}"
            )
        };
        started.inspect_err(warn).ok()
    });
    Ok(Running {
        plugin,
        servers,
        standby,
        files,
        run_dir,
    })
}

/// Has Docker create the network `weave`, and waits for that for a limited time.
pub(super) async fn wait_for_network(watcher: Arc<Watcher>) {
    // The task outlives the wait: Docker would finish a cancelled request, and the next one would collide with it.
    let creating = tokio::spawn(async move { watcher.ensure_network().await });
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

impl Running {
    /// Stops serving. The standby process takes over if Docker has networks of this plugin, and ends otherwise.
    pub(super) async fn stop(self) {
        for server in self.servers {
            let _ = server.await;
        }
        self.standby.abort();
        let standby = self.standby.await.ok().flatten();
        // Dropping `standby` closes its standard input, which activates it.
        if standby.is_none() || self.plugin.networks.is_empty() {
            standby::end(&self.run_dir);
            self.files.iter().for_each(remove);
        }
    }
}

/// Returns the plugin section of the report.
pub(super) fn report(options: &PluginOptions, settings: &weave_endpoints::Settings) -> weave_report::Plugin {
    let text = |path: &Option<PathBuf>| path.iter().map(|path| path.display().to_string()).collect();
    let is_v2 = options.v2_multicast.is_some();
    weave_report::Plugin {
        config: weave_report::PluginConfig {
            socket: text(&options.socket),
            mesh_socket: text(&options.mesh_socket),
            enable: !is_v2,
            enable_v2: is_v2,
            enable_v2_multicast: options.v2_multicast.unwrap_or(false),
            dns: !is_v2 && settings.domain.is_some(),
            default_subnet: settings.default_subnet.iter().map(ToString::to_string).collect(),
            proc_path: "/proc".to_owned(),
        },
        driver_name: driver_name(options.socket.as_deref()),
        mesh_driver_name: driver_name(options.mesh_socket.as_deref()),
    }
}
