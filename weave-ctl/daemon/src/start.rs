//! Start and stop of the daemon. Steps that may fail come first; changes to the host are undone if a later step fails.

mod protocols;
mod resources;
mod saved_state;
mod services;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;
use weave_api::backend::BackendError;
use weave_api::http::peers::PeerCalls as _;
use weave_api::launched::Launched;
use weave_dns::server::Server;
use weave_docker::service::write_restart_sentinel;
use weave_net::gateway;
use weave_net::link::Link;
use weave_net::marks::Mark;
use weave_net::range_change::RangeChange;
use weave_net::{Netlink, expose, ipv6};

use resources::Resources;
pub use saved_state::RETURNED;
pub(super) use saved_state::STOPPED;
use saved_state::{InitialPeers, SavedState};
use services::{Context, Services};

use super::core::{Daemon, ExitReason, Parts};
use super::encryption::Encryption;
use super::endpoints::Containers;
use super::event::{Event, Events};
use super::exposure::Exposure;
use super::handle::{Handle, Shared};
use super::host;
use super::known_addresses::KnownAddresses;
use super::option_warnings::{absent_addresses, absent_resolv_conf};
use super::port_rules::PortRules;
use super::service::ServiceManager;
use super::state::{Dns, Host};
use super::traffic_rules::TrafficRules;
use crate::options::LaunchOptions;

use crate::store::{self, Store};

/// Limit of open files for this process.
const MAX_OPEN_FILES: u64 = 65_536;

/// Runs the daemon in the foreground until SIGINT or SIGTERM. After SIGUSR1 the daemon ends, but the kernel keeps
/// forwarding all traffic.
pub fn run(options: LaunchOptions) -> anyhow::Result<()> {
    super::logging::init(options.log_level);
    raise_file_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start")?;
    let ended = runtime.block_on(async {
        let mut signals = Signals::new(&options)?;
        let mut options = options;
        let store = Arc::new(Store::open(options.paths.data_dir.join(store::FILE_NAME))?);
        // The password may change at run time, so it is kept in one place only.
        let encryption = Arc::new(Encryption::start(&mut options));
        // A change of the peer name ends the daemon and starts another one in this process.
        while start(options.clone(), &encryption, Arc::clone(&store), &mut signals).await?
            == ExitReason::Renamed
        {
            tracing::info!("=== restarting with another peer name ===");
            options.resume = true;
        }
        Ok(())
    });
    // A blocked name lookup may keep a thread busy.
    runtime.shutdown_timeout(Duration::from_millis(100));
    ended
}

/// Raises the limit on open files, as the default of 1024 can be exhausted by incoming connections.
fn raise_file_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        setrlimit(Resource::RLIMIT_NOFILE, soft.max(hard.min(MAX_OPEN_FILES)), hard)
    });
    if let Err(error) = raised {
        tracing::warn!("cannot raise the limit on open files: {error}");
    }
}

/// Signal handlers, registered once so that no signal is lost.
struct Signals {
    hand_over: Signal,
    interrupt: Signal,
    terminate: Signal,
    /// Meaning of SIGTERM. Kubernetes sends it for every update, during which the pods keep running.
    sigterm_reason: ExitReason,
}

impl Signals {
    fn new(options: &LaunchOptions) -> anyhow::Result<Self> {
        Ok(Self {
            hand_over: signal(SignalKind::user_defined1())?,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            sigterm_reason: match options.kubernetes {
                Some(_) => ExitReason::HandOver,
                None => ExitReason::Stop,
            },
        })
    }

    async fn next(&mut self) -> ExitReason {
        tokio::select! {
            _ = self.interrupt.recv() => ExitReason::Stop,
            _ = self.terminate.recv() => self.sigterm_reason,
            _ = self.hand_over.recv() => ExitReason::HandOver,
        }
    }
}

/// Runs one daemon, from its options to its end.
async fn start(
    mut options: LaunchOptions,
    encryption: &Arc<Encryption>,
    store: Arc<Store>,
    signals: &mut Signals,
) -> anyhow::Result<ExitReason> {
    tracing::info!("weave  {}", weave_types::VERSION);
    // A full disk must not prevent the start, so failed writes are delayed instead of refused.
    store.set_strict(false);
    write_launch_file(&options.paths.run_dir, Launched::begin);
    let nl = Netlink::current().await?;
    let bridge = nl.find_link(&options.bridge).await?;
    let is_encrypted = encryption.has_password();
    let SavedState {
        identity,
        short_id,
        mut stored,
    } = SavedState::load(&options, &store, &nl, bridge.as_ref(), is_encrypted).await?;
    let initial = InitialPeers::choose(&mut options, &stored)?;
    for line in absent_addresses(&options)
        .into_iter()
        .chain(absent_resolv_conf(&options))
    {
        tracing::warn!("{line}");
    }

    let local = (identity.name, short_id);
    let resources = Resources::open(&mut options, &nl, local, bridge.is_some(), is_encrypted).await?;
    mark_bridge(&nl, &options.bridge, is_encrypted).await;
    tracing::info!("Bridge type is {}", resources.overlays.bridge_type());
    if bridge
        .as_ref()
        .is_some_and(|link| link.mtu != resources.mtu.bytes)
    {
        // Containers that Weave Net or an earlier daemon attached still have the old MTU.
        host::set_guest_mtu(&nl, &options.bridge, resources.mtu.bytes);
    }

    let local = protocols::local_peer(&options, identity, short_id, &resources);
    let mesh = protocols::mesh(&options, &local, short_id, std::mem::take(&mut stored.remembered));
    fill_uses(&mut stored, &store)?;
    let channels = protocols::channels(&options, &local, stored.ipam.take(), &store)?;
    let exposed = (&stored.exposed[..], bridge.as_ref());
    let host = restore_host(&options, nl, &store, resources.port_rules, exposed).await?;
    let (events, inbox) = resources.events;
    let (service_manager, service_task) =
        ServiceManager::new(&options, &host, &events, std::mem::take(&mut stored.services));
    let dns_server = resources.dns.as_ref().map(Server::handle);
    let handle = Handle::new(
        &options,
        Shared {
            events: events.clone(),
            exposure: host.exposure.clone(),
            services: service_manager,
            docker_status: resources.docker.status(),
            dns_server: dns_server.clone(),
            store: Arc::clone(&store),
        },
    );

    let containers = Containers::new(
        &options,
        host.nl.clone(),
        &handle,
        stored.attached,
        resources.docker,
    );
    let known_addresses = Arc::new(KnownAddresses::default());
    let context = Context {
        options: &options,
        encryption,
        local: &local,
        host: &host,
        known_addresses: &known_addresses,
        events: &events,
        handle: &handle,
    };
    let mut services = Services::start(&context, resources.listeners, resources.dns, &containers);
    services.spawn(service_task);
    let daemon = Daemon::new(Parts {
        dns: Dns::new(local.name, resources.zone, dns_server, stored.names),
        options,
        encryption: Arc::clone(encryption),
        local,
        host,
        mesh,
        channels,
        store: Arc::clone(&store),
        overlays: resources.overlays,
        mtu: resources.mtu,
        endpoints: containers.endpoints.clone(),
        known_addresses,
        restarts: initial.restarts,
        events: events.clone(),
    })?;
    let running = tokio::spawn(daemon.run(inbox, services.stopped()));
    match set_initial_peers(&initial, &handle, &events, &store).await {
        Ok(()) => {
            services.serve_containers(containers).await?;
            announce_ready(&handle, &store);
        }
        // The loop has ended by itself and returns the reason.
        Err(BackendError::Stopping) => {}
        Err(error) => return Err(error).context("cannot set the initial peers"),
    }
    run_until_stopped(running, services, signals).await
}

/// Records on the bridge whether this host has a password, for a launch that finds none of weave's files.
async fn mark_bridge(nl: &Netlink, bridge: &str, is_encrypted: bool) {
    let marked = async {
        Mark::Encrypted
            .set(nl, &nl.link(bridge).await?, is_encrypted)
            .await
    };
    if let Err(error) = marked.await {
        tracing::warn!("{error}");
    }
}

/// Tells clients and systemd that the start is complete.
fn announce_ready(handle: &Handle, store: &Store) {
    store.set_strict(true);
    handle.ready.store(true, Ordering::Release);
    // Ignored unless systemd is listening.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    write_restart_sentinel();
}

/// Sets the initial peers, and waits until the daemon answers requests about addresses and names.
async fn set_initial_peers(
    initial: &InitialPeers,
    handle: &Handle,
    events: &Events,
    store: &Store,
) -> Result<(), BackendError> {
    handle.connect(initial.peers.clone(), true).await?;
    initial.save_flags(store);
    events.send(Event::PeersSet).await;
    handle.started().await
}

/// Waits for a signal or the end of the event loop, then stops the loop and all services, in this order.
async fn run_until_stopped(
    mut running: JoinHandle<anyhow::Result<ExitReason>>,
    services: Services,
    signals: &mut Signals,
) -> anyhow::Result<ExitReason> {
    let ended = tokio::select! {
        ended = &mut running => Err(ended),
        reason = signals.next() => Ok(reason),
    };
    let result = match ended {
        Err(ended) => {
            services.begin_stop(ExitReason::Stop);
            ended
        }
        Ok(reason) => {
            tracing::info!("=== received SIGINT/SIGTERM ===");
            let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
            services.begin_stop(reason);
            running.await
        }
    };
    services.finish().await;
    tracing::info!("*** exiting");
    result.context("the daemon's loop has failed")?
}

/// Completes the addresses of the bridge that an earlier version has saved.
fn fill_uses(stored: &mut store::Stored, store: &Store) -> anyhow::Result<()> {
    let owners = stored.ipam.iter().flat_map(|ipam| ipam.owned.values());
    let pods = owners.filter(|owner| weave_cni::interface_id::InterfaceId::from_owner(&owner.id).is_some());
    let pods = Vec::from_iter(pods.flat_map(|owner| &owner.cidrs).copied());
    for address in expose::fill_uses(&mut stored.exposed, !stored.services.is_empty(), &pods) {
        tracing::warn!(
            "An earlier version has exposed {address} to every machine with a route to this host. Unless you have run \
             'weave expose' or this is a Kubernetes node, run 'weave hide': services and containers keep working"
        );
        store.save_exposed(&stored.exposed)?;
    }
    Ok(())
}

/// Installs the firewall rules for container traffic, and restores the exposed addresses: saved ones, and those found
/// on an existing bridge.
async fn restore_host(
    options: &LaunchOptions,
    nl: Netlink,
    store: &Store,
    port_rules: PortRules,
    (saved, bridge): (&[expose::Exposed], Option<&Link>),
) -> anyhow::Result<Host> {
    let subnets = gateway::subnets(&expose::complete(saved, options.ipv6()));
    let traffic_rules = TrafficRules::install(&nl, options, subnets).await;
    let on_bridge = match bridge {
        Some(link) => expose::addresses(&nl, link).await?,
        None => Vec::new(),
    };
    let earlier = bridge.and_then(ipv6::stored_range);
    let rules = gateway::rules(nl.ns()).await.unwrap_or_default();
    let exposed = expose::merge_exposed(saved, &on_bridge, earlier, &rules);
    // Names are registered for the addresses that containers have, so those of the old range must be gone by then.
    let change = RangeChange {
        old: earlier,
        new: options.ipv6(),
    };
    if let Err(error) = change.apply(&nl, &options.bridge).await {
        tracing::warn!("cannot change the IPv6 addresses of all containers: {error}");
    }
    if exposed != saved {
        store.save_exposed(&exposed)?;
    }
    let bridges = gateway::Bridges {
        weave: options.bridge.clone(),
        docker: options.docker_bridge.clone(),
    };
    let exposure = Exposure::restore(
        nl.clone(),
        bridges,
        traffic_rules.clone(),
        exposed,
        options.ipv6(),
    )
    .await;
    Ok(Host::new(nl, exposure, port_rules, traffic_rules))
}

/// Writes the file in which commands find the addresses of this daemon.
fn write_launch_file(run_dir: &Path, write: impl FnOnce(&Path) -> std::io::Result<()>) {
    if let Err(error) = write(run_dir) {
        tracing::warn!(
            "cannot write the launch file; commands may need --http-addr and --weave-bridge: {error}"
        );
    }
}
