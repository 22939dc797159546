//! Start and stop of the daemon. Steps that may fail come first; changes to the host are undone if
//! a later step fails.
//!
//! `run` sets up the process, and calls `run_once` for each life of the daemon, because a new peer
//! name or a first password restarts it within the same process. `run_once` loads the saved state,
//! opens sockets and devices, starts all tasks, waits for a reason to end, and stops the tasks in
//! order.

mod listeners;
mod saved_state;
mod settings;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::FutureExt as _;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use weave_api::http;
use weave_api::launched::LaunchedOptions;
use weave_compat::http::StatusSource;
use weave_dns_server::server::DnsServer;
use weave_docker::service::RunningDockerServices;
use weave_endpoints::control::ControlPlane;
use weave_inspect::Inspector;
use weave_membership::passwords::Passwords;
use weave_mesh::crypto::Password;
use weave_netlink::Netlink;
use weave_node::{HostKey, Node};
use weave_node_handle::{NodeHandle, NodeInbox};
use weave_reconciler::{GuardedHost, HostHandle, PathDriver, RunningHost};
use weave_services::Services;
use weave_store::Store;

pub(crate) use listeners::PortConflicts;
use listeners::{Listeners, Pending};
pub(crate) use saved_state::STOPPED;
use saved_state::{InitialPeers, SavedState};
pub use saved_state::{STOP_FILE, check_options};

use crate::connections::Connections;
use crate::daemon::{Daemon, ExitReason, time_since};
use crate::endpoints::{ContainerAdapters, docker_settings};
use crate::option_warnings::{absent_addresses, absent_resolv_conf};
use crate::options::LaunchOptions;
use crate::report::Reporter;
use crate::saver::NodeStorage;
use crate::standby::{ServingGuard, StandbyLink};
use crate::watchdog::Watchdog;

/// Limit of open files for this process.
const MAX_OPEN_FILES: u64 = 65_536;
/// Lowest limit on open files that the daemon accepts. With far fewer, BPF programs fail to load,
/// and containers are left without policy.
const MIN_OPEN_FILES: u64 = 1024;
/// Time for which an ephemeral host tries to give up its lease when it stops.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the daemon in the foreground until SIGINT or SIGTERM. After SIGUSR1 the daemon ends, but
/// the kernel keeps forwarding all traffic.
///
/// # Errors
/// If the daemon cannot start, for example because a port is in use, the store is damaged, or the
/// options contradict the saved state; or if its loop or a task that manages the host fails later.
pub fn run(mut options: LaunchOptions) -> anyhow::Result<()> {
    crate::logging::init(
        options.log_level,
        options.config.log_format,
        Some(options.paths.run_dir.clone()),
    );
    crate::last_error::record_panics(&options.paths.run_dir);
    if let Some(error) = &options.file_error {
        tracing::warn!(%error, "the configuration file is refused");
    }

    raise_file_limit()?;
    #[cfg(target_env = "gnu")]
    crate::memory::limit_retention();

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start")?;
    #[cfg(target_env = "gnu")]
    runtime.spawn(crate::memory::release_regularly());

    let is_service =
        std::env::var_os("INVOCATION_ID").is_some() && std::os::unix::process::parent_id() == 1;
    let is_supervised = is_service || options.launch.is_some();
    let ended = runtime.block_on(run_with_restarts(&mut options, is_supervised));

    // Don't wait long for the runtime's threads, because a blocked name lookup may keep one busy.
    runtime.shutdown_timeout(Duration::from_millis(100));

    // `weave stop` sends SIGINT. After SIGTERM, the supervisor or systemd must see that signal as
    // the cause of the end: they then restart the daemon, unless they are stopping it themselves.
    if ended? {
        // SAFETY: the default action runs no code of this process.
        unsafe {
            libc::signal(libc::SIGTERM, libc::SIG_DFL);
            libc::raise(libc::SIGTERM);
        }
    }
    Ok(())
}

/// Runs the daemon, and restarts it within this process after a new peer name or a first password.
/// Returns whether it ended on SIGTERM under a supervisor, which must then see that signal.
async fn run_with_restarts(
    options: &mut LaunchOptions,
    is_supervised: bool,
) -> anyhow::Result<bool> {
    let mut signals = SignalHandlers::new(options)?;
    let (standby, connect) = StandbyLink::new(options.paths.clone(), is_supervised);
    let watchdog = Watchdog::start(standby.clone())?;
    if options.standby {
        watchdog
            .cover_start(tokio::task::spawn_blocking(connect))
            .await??;
    } else {
        drop(connect);
    }

    let store = Arc::new(Store::open(
        options.paths.data_dir.join(weave_store::FILE_NAME),
    )?);
    let mut passwords = take_passwords(options)?;

    loop {
        let daemon = run_once(
            options.clone(),
            &mut passwords,
            &store,
            &mut signals,
            &standby,
            &watchdog,
        );
        let reason = watchdog.cover_start(Box::pin(daemon)).await?;

        options.password = signals.first_password.take();
        if options.password.is_some() {
            tracing::info!("=== restarting with a password ===");
            passwords = take_passwords(options)?;
        } else if reason == ExitReason::Renamed {
            tracing::info!("=== restarting with another peer name ===");
        } else {
            let is_restarted = signals.is_terminated && is_supervised;
            standby
                .exit(is_restarted || reason == ExitReason::HandOver)
                .await;
            crate::last_error::clear(&options.paths.run_dir);
            return Ok(is_restarted);
        }
        options.resume = true;
    }
}

/// File in the run directory that exists until a daemon has dropped the next hops from before a new
/// password.
const NEW_PASSWORD_MARKER: &str = "new-password";

/// Moves the password out of the options, because it may change at run time, and saves it for the
/// next start. If there is no password, the saved one is removed. `launch` has already checked that
/// the user intends this.
fn take_passwords(options: &mut LaunchOptions) -> std::io::Result<Option<Passwords>> {
    let saved = &options.saved_password;
    let given = options.password.take();
    let passwords = given
        .map(|current| saved.starting_with(current))
        .transpose()?;

    // Saving hides the change from the next start, which must still see it if this one fails.
    let marker = options.paths.run_dir.join(NEW_PASSWORD_MARKER);
    if passwords
        .as_ref()
        .is_some_and(|now| saved.may_differ_from(now))
    {
        weave_os::file::replace(&marker, "")?;
    }
    options.has_new_password = marker.try_exists()?;

    let updated = match &passwords {
        Some(passwords) => saved.save(passwords),
        None => saved.forget(),
    };
    if let Err(error) = updated {
        tracing::warn!(%error, "cannot update the saved password");
    }
    Ok(passwords)
}

/// Raises the limit on open files, as the default of 1024 can be exhausted by incoming connections.
///
/// # Errors
/// If the hard limit is too low for the daemon.
pub fn raise_file_limit() -> anyhow::Result<()> {
    let (soft, hard) =
        getrlimit(Resource::RLIMIT_NOFILE).context("cannot read the limit on open files")?;
    anyhow::ensure!(
        hard >= MIN_OPEN_FILES,
        "weave may open only {hard} files, and needs at least {MIN_OPEN_FILES}. Raise the limit: 'ulimit -n {MAX_OPEN_FILES}' \
         in a shell, LimitNOFILE= in a systemd unit, --ulimit nofile= for a container."
    );

    if let Err(error) = setrlimit(
        Resource::RLIMIT_NOFILE,
        soft.max(hard.min(MAX_OPEN_FILES)),
        hard,
    ) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
    Ok(())
}

/// Signal handlers, registered once so that no signal is lost.
struct SignalHandlers {
    hand_over: Signal,
    interrupt: Signal,
    terminate: Signal,
    /// Meaning of SIGTERM. Kubernetes sends it for every update, during which the pods keep
    /// running.
    sigterm_reason: ExitReason,
    /// Whether SIGTERM has been received.
    is_terminated: bool,
    /// Queue for the first password, if the Kubernetes cluster sets one after the daemon has
    /// started.
    password_sender: mpsc::Sender<Password>,
    password_receiver: mpsc::Receiver<Password>,
    /// Password with which the daemon has to start again.
    first_password: Option<Password>,
}

impl SignalHandlers {
    fn new(options: &LaunchOptions) -> anyhow::Result<Self> {
        let (password_sender, password_receiver) = mpsc::channel(1);
        Ok(Self {
            hand_over: signal(SignalKind::user_defined1())?,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            is_terminated: false,
            password_sender,
            password_receiver,
            first_password: None,
            sigterm_reason: match options.kubernetes {
                Some(_) => ExitReason::HandOver,
                None => ExitReason::Stop,
            },
        })
    }

    async fn next(&mut self) -> ExitReason {
        tokio::select! {
            _ = self.interrupt.recv() => ExitReason::Stop,
            _ = self.terminate.recv() => {
                self.is_terminated = true;
                self.sigterm_reason
            }
            _ = self.hand_over.recv() => ExitReason::HandOver,
            Some(password) = self.password_receiver.recv() => {
                self.first_password = Some(password);
                ExitReason::HandOver
            }
        }
    }
}

/// Sockets and devices of the daemon, whose creation may fail.
struct DaemonResources {
    listeners: Listeners,
    docker: weave_docker::service::PreparedDockerServices,
    host: weave_reconciler::PreparedHost,
    dns: Option<DnsServer>,
}

impl DaemonResources {
    /// Opens all resources. If that fails on a host without a weave bridge, the host is left as it
    /// was.
    async fn open(
        options: &LaunchOptions,
        guarded: &GuardedHost,
        node: &NodeHandle,
        store: &Arc<Store>,
        saved: &SavedState,
        port_conflicts: &PortConflicts,
    ) -> anyhow::Result<Self> {
        let mut has_devices = false;
        let opened = async {
            let listeners = Listeners::open(options, port_conflicts).await?;
            let mut docker =
                weave_docker::service::PreparedDockerServices::new(docker_settings(options))
                    .await?;

            // Open the plugin socket before loading the BPF programs, which is slow on a busy host.
            // Docker disables a managed plugin whose socket appears late.
            if options.config.plugin_v2 {
                docker.listen()?;
            }

            has_devices = true;
            let host = guarded
                .prepare(node, store, saved.short_id, &saved.stored.exposed)
                .await?;
            let dns = listeners::start_dns(options, node)?;
            docker.listen()?;
            if let Err(error) = saved_state::take_over_legacy_rules(options).await {
                tracing::warn!(%error, "firewall rules of Weave Net remain until the next start");
            }
            anyhow::Ok(Self {
                listeners,
                docker,
                host,
                dns,
            })
        };

        let opened = opened.await;
        if opened.is_err() {
            guarded.undo(has_devices).await;
        }
        opened
    }
}

/// Runs the daemon once, from startup to shutdown. On return, `passwords` reflects any password
/// change made meanwhile.
async fn run_once(
    mut options: LaunchOptions,
    passwords: &mut Option<Passwords>,
    store: &Arc<Store>,
    signals: &mut SignalHandlers,
    standby: &StandbyLink,
    watchdog: &Watchdog,
) -> anyhow::Result<ExitReason> {
    tracing::info!("weave  {}", weave_types::VERSION);
    // A full disk must not prevent the start, so failed writes are delayed instead of refused.
    store.set_strict(false);
    write_launch_file(&options.paths.run_dir, LaunchedOptions::begin);

    let nl = Netlink::current().await?.with_link_table().await?;
    let bridge = nl.find_link(&options.config.weave_bridge).await?;

    let host_key = crate::host_key::at_start(&options, store, passwords.is_some())?;
    let mut tasks = JoinSet::new();
    let is_encrypted = passwords.is_some() || matches!(host_key, HostKey::Saved(_));
    apply_host_key(&mut options, &host_key, &nl).await;

    let saved = SavedState::load(&options, store, &nl, bridge.as_ref(), is_encrypted).await?;
    let initial =
        InitialPeers::choose(&mut options, &saved, matches!(host_key, HostKey::Saved(_)))?;
    warn_about_options(&options);

    let (handle, mut inbox) = weave_node_handle::channel();
    let port_conflicts = PortConflicts::default();
    let mut config = settings::host(&options, saved.identity.name, is_encrypted);
    config.udp_port_user = port_conflicts.check_udp(options.config.port);
    let guarded = GuardedHost::new(config, nl, bridge).await;
    let DaemonResources {
        listeners,
        docker,
        host: prepared,
        dns,
    } = DaemonResources::open(&options, &guarded, &handle, store, &saved, &port_conflicts).await?;

    let host = prepared.handle().clone();
    let dns_handle = dns.as_ref().map(DnsServer::handle);
    if let Some(ipam) = &mut options.ipam {
        ipam.ipv6 = host.config().ipv6;
    }
    initial.save(store, &options.paths.run_dir)?;

    let started = weave_process::ticks::start();
    let docker_status = docker.status();

    let is_ephemeral = host_key.is_ephemeral();
    let config = settings::node(
        &options,
        &initial,
        passwords.clone(),
        host_key,
        prepared.paths(),
    );
    let mut node = Node::new(time_since(started), config, store.saved(saved.identity)?)
        .map_err(|error| store.damaged(&error))?;

    let control = ControlPlane {
        node: handle.clone(),
        host: host.clone(),
        store: Arc::clone(store),
        dns: dns_handle.clone(),
    };
    let containers = ContainerAdapters::new(&options, control, saved.stored.attached, docker);

    let endpoints = containers.endpoints.clone();
    let starting = prepared.run(started, dns_handle.clone(), move |port| {
        endpoints.port_vanished(port)
    });
    let (mut host_tasks, paths) = start_host(starting, &mut node, &mut inbox, started).await?;

    let trusted = options.config.trusted_subnets.clone();
    let mut connections = Connections::new(
        node.handshake_config(),
        trusted,
        options.config.host,
        options.config.port,
    );
    let handshake_config = connections.handshake_config();
    let udp = if is_encrypted {
        paths.open_udp_endpoint()
    } else {
        None
    };
    tasks.spawn(connections.accept(listeners.mesh, udp));

    let storage = node_storage(&options, store, is_encrypted);
    let daemon = Daemon::new(node, started, inbox, connections, paths, storage)?;
    let (stop, stopped) = watch::channel(None);
    let running = tokio::spawn(daemon.run(watchdog.clone(), reason(stopped.clone())));

    let domain = options.dns.as_ref().map(|dns| dns.domain.as_str());
    let endpoints = containers.endpoints.clone();
    let (services, task) = Services::new(
        &handle,
        &host,
        store,
        endpoints,
        domain,
        saved.stored.services,
    );
    tasks.spawn(task);

    let inventory = crate::inventory::InventoryKeeper::new(store, &options.paths)?;
    tasks.spawn(Arc::clone(&inventory).run());
    let reporter = Reporter {
        inventory: Arc::clone(&inventory),
        options: options.clone(),
        started,
        restarts: initial.restarts,
        standby: standby.clone(),
        watchdog: watchdog.clone(),
        port_conflicts,
        node: handle.clone(),
        host: host.clone(),
        services,
        endpoints: containers.endpoints.clone(),
        docker: docker_status,
        dns: dns_handle,
    };

    let (readiness, joined) = watch::channel(match options.kubernetes {
        Some(_) => Err("the node is starting".to_owned()),
        None => Ok(()),
    });
    let (status, servers) = serve_http(
        listeners.http,
        reporter,
        joined,
        &containers,
        &stopped,
        &mut tasks,
        is_encrypted,
    );

    if let Some(settings) = options.kubernetes.clone() {
        let password = passwords
            .as_ref()
            .map(|passwords| passwords.current.clone());
        tasks.spawn(crate::kubernetes::run(crate::kubernetes::KubeTaskContext {
            settings,
            node: handle.clone(),
            host: host.clone(),
            endpoints: containers.endpoints.clone(),
            status: status.clone(),
            readiness,
            secret: options
                .follows_secret
                .then(|| (password, signals.password_sender.clone())),
        }));
    }

    let launched = LaunchedOptions {
        bridge: options.config.weave_bridge.clone(),
        http_addr: Some(options.config.http_addr.clone()),
    };
    write_launch_file(&options.paths.run_dir, |run_dir| launched.write(run_dir));

    // If this request fails, the loop has already ended by itself, and its reason is picked up
    // below.
    let mut docker = None;
    let mut serving = None;
    if handle.started().await.is_ok() {
        serving = Some(standby.start_serving().await);
        docker = Some(containers.start().await?);
        let marker = options.paths.run_dir.join(NEW_PASSWORD_MARKER);
        if let Err(error) = weave_os::file::remove(&marker) {
            tracing::warn!(%error, "the next restart will interrupt the fast path");
        }

        store.set_strict(true);
        status.is_ready.store(true, Ordering::Release);
        if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
            tracing::warn!(%error, "cannot notify systemd");
        }
        weave_docker::service::write_restart_sentinel();
    }

    let stop_sequence = StopSequence {
        is_ephemeral,
        host: &host,
        node: &handle,
        serving,
        stop: &stop,
        docker: docker.as_ref().map(|(docker, _)| docker),
    };
    let reason = wait_for_exit(running, &mut host_tasks, signals, stop_sequence).await?;
    save_final_state(store);
    inventory.update();

    let host_stopped = host_tasks.stop(reason == ExitReason::HandOver).await;
    servers.join_all().await;
    if let Some((docker, _tasks)) = docker {
        docker.stop().await;
    }
    if let Some(dns) = dns {
        dns.stop().await;
    }

    // Wait for the tasks to end, so that the mesh port is closed before the next daemon opens it.
    tasks.shutdown().await;
    tracing::info!("*** exiting");
    passwords.clone_from(&handshake_config.borrow().passwords);
    host_stopped.map(|()| reason)
}

/// Adjusts the options of a host that has a saved host key.
async fn apply_host_key(options: &mut LaunchOptions, host_key: &HostKey, nl: &Netlink) {
    let HostKey::Saved(credentials) = host_key else {
        return;
    };

    if let Some(own) = credentials.own() {
        options.name = Some(own.name);
        // Use the nickname that is signed in the admission, because commands such as `revoke`
        // trust no other.
        options.nickname.clone_from(&own.nickname);
    }
    listeners::leave_dns_port_free(options, nl).await;
}

/// Logs a warning for each option that names an address or a file that this host does not have.
fn warn_about_options(options: &LaunchOptions) {
    for line in absent_addresses(options)
        .into_iter()
        .map(|absent| absent.to_string())
        .chain(absent_resolv_conf(options))
    {
        tracing::warn!(error = %line, "a launch option does not fit this host");
    }
}

/// Waits for the host's tasks to start, and passes their reports to the node meanwhile. The node
/// thereby learns the state of the host before any other input.
async fn start_host(
    starting: impl Future<Output = anyhow::Result<(RunningHost, PathDriver)>>,
    node: &mut Node,
    inbox: &mut NodeInbox,
    started: Instant,
) -> anyhow::Result<(RunningHost, PathDriver)> {
    let mut starting = std::pin::pin!(starting);
    let running = loop {
        tokio::select! {
            running = &mut starting => break running?,
            Some(input) = inbox.next() => node.handle(time_since(started), input),
        }
    };

    while let Some(input) = inbox.try_next() {
        node.handle(time_since(started), input);
    }
    Ok(running)
}

/// Returns the places in which the node's state is saved.
fn node_storage(options: &LaunchOptions, store: &Arc<Store>, is_encrypted: bool) -> NodeStorage {
    NodeStorage {
        store: Arc::clone(store),
        password: options.saved_password.clone(),
        data_dir: options.paths.data_dir.clone(),
        peers_file: crate::data_loss::peers_file(&options.paths, is_encrypted),
    }
}

/// The parts of the daemon that are told first when it stops.
struct StopSequence<'a> {
    /// Whether the host has to give up its lease when it is stopped.
    is_ephemeral: bool,
    host: &'a HostHandle,
    node: &'a NodeHandle,
    /// Dropping this hands the sockets back to the standby process.
    serving: Option<ServingGuard>,
    /// Tells the loop and the HTTP servers to stop.
    stop: &'a watch::Sender<Option<ExitReason>>,
    docker: Option<&'a RunningDockerServices>,
}

/// Waits for a signal or for the end of the loop, begins the shutdown, and returns once the loop
/// has ended. Fails at once if a task that manages the host fails.
async fn wait_for_exit(
    mut running: JoinHandle<anyhow::Result<ExitReason>>,
    host_tasks: &mut RunningHost,
    signals: &mut SignalHandlers,
    sequence: StopSequence<'_>,
) -> anyhow::Result<ExitReason> {
    let ended = tokio::select! {
        ended = &mut running => Ok(ended),
        error = host_tasks.failure() => return Err(error),
        reason = signals.next() => Err(reason),
    };
    if matches!(ended, Err(ExitReason::Stop)) && sequence.is_ephemeral {
        leave(sequence.host, sequence.node).await;
    }

    drop(sequence.serving);
    sequence.stop.send_replace(Some(
        ended.as_ref().err().copied().unwrap_or(ExitReason::Stop),
    ));
    if let Some(docker) = sequence.docker {
        docker.begin_stop();
    }

    let ended = match ended {
        Ok(ended) => ended,
        Err(_) => {
            tracing::info!("=== received SIGINT/SIGTERM ===");
            if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Stopping]) {
                tracing::warn!(%error, "cannot notify systemd");
            }
            running.await
        }
    };
    ended.context("the daemon's loop has failed")?
}

/// Records that the daemon has stopped cleanly, and makes a last attempt to save delayed changes.
fn save_final_state(store: &Store) {
    if let Err(error) = store.set_flag(STOPPED, "yes") {
        tracing::warn!(
            %error, "cannot save that the daemon has stopped; the next launch will assume a crash"
        );
    }
    store.recover();
}

/// Gives up the addresses of an ephemeral host, and asks the admin to remove the host. If that
/// fails, the host is removed once it has been absent for long enough.
async fn leave(host: &HostHandle, node: &NodeHandle) {
    let left = async {
        host.give_up_lease().await?;
        node.leave().await
    };
    if !matches!(tokio::time::timeout(LEAVE_TIMEOUT, left).await, Ok(Ok(()))) {
        tracing::warn!(
            "cannot tell the admin that this ephemeral host leaves; it is removed after its absence"
        );
    }
}

/// Starts the HTTP servers for control, status and metrics. Returns the source of their reports,
/// and their tasks.
fn serve_http(
    listeners: [Vec<Pending<weave_http::Listener>>; 4],
    reporter: Reporter,
    joined: watch::Receiver<http::Readiness>,
    containers: &ContainerAdapters,
    stopped: &watch::Receiver<Option<ExitReason>>,
    tasks: &mut JoinSet<()>,
    is_encrypted: bool,
) -> (StatusSource, JoinSet<()>) {
    let control = settings::control(&reporter.options, &reporter.node, reporter.dns.clone());
    let reporter = Arc::new(reporter);
    let parts = Arc::clone(&reporter);
    let report = move |detail| {
        let reporter = Arc::clone(&reporter);
        async move { reporter.report(detail).await }.boxed()
    };
    let status = StatusSource {
        report: Arc::new(report),
        is_ready: Arc::new(AtomicBool::new(false)),
    };

    let allows_inspection = is_encrypted || parts.options.config.allow_inspection;
    let services = parts.services.clone();
    let own = weave_inspect::InspectorSettings {
        dns: parts.dns.clone(),
        forwarded: Box::new(move || services.forwarded()),
        name: parts.options.nickname.clone(),
        is_open: allows_inspection,
        attachments: crate::attachments::source(
            containers.endpoints.clone(),
            parts.options.docker_api.clone(),
            parts.options.paths.data_dir.clone(),
        ),
    };
    let (inspector, task) = Inspector::new(&parts.node, &parts.host, status.report.clone(), own);
    tasks.spawn(task);

    let host = http::HostApiState {
        node: parts.node.clone(),
        kernel: parts.host.clone(),
        services: parts.services.clone(),
        inspector,
        endpoints: containers.endpoints.clone(),
        cni: containers.cni.clone(),
    };
    let health = http::HealthState {
        status: status.clone(),
        joined,
    };

    let mut servers = JoinSet::new();
    let routers = [
        http::control_router(control, health.clone()).merge(http::host_routes(host.clone())),
        http::status_router(health),
        http::metrics_router(status.clone()),
        http::reader_router(host),
    ];

    for (listeners, router) in listeners.into_iter().zip(routers) {
        for listener in listeners {
            let mut stop = Box::pin(reason(stopped.clone()).map(drop));
            let router = router.clone();
            servers.spawn(async move {
                tokio::select! {
                    listener = listener => weave_http::serve(listener, router, stop).await,
                    () = &mut stop => {}
                }
            });
        }
    }

    (status, servers)
}

/// Completes with the reason when the daemon has to stop.
async fn reason(mut stopped: watch::Receiver<Option<ExitReason>>) -> ExitReason {
    let reason = stopped.wait_for(Option::is_some).await;
    reason
        .ok()
        .and_then(|reason| *reason)
        .unwrap_or(ExitReason::Stop)
}

/// Writes the file in which commands find the addresses of this daemon.
fn write_launch_file(run_dir: &Path, write: impl FnOnce(&Path) -> std::io::Result<()>) {
    if let Err(error) = write(run_dir) {
        tracing::warn!(
            %error, "cannot write the launch file; commands may need --http-addr and --weave-bridge"
        );
    }
}
