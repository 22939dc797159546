//! Third phase of the start: background tasks around the event loop, and the order in which they stop.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use weave_api::http::{Listener, control_router, endpoints, metrics_router, serve, status_router};
use weave_api::launched::Launched;
use weave_dns::server::Server;
use weave_docker::service::Running;

use super::resources::Listeners;
use super::write_launch_file;
use crate::core::ExitReason;
use crate::encryption::Encryption;
use crate::endpoints::Containers;
use crate::event::Events;
use crate::handle::Handle;
use crate::known_addresses::KnownAddresses;
use crate::options::LaunchOptions;
use crate::state::{Host, LocalPeer};
use crate::{connections, firewall, names};

/// Parts of the daemon that the services use.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) options: &'a LaunchOptions,
    pub(super) encryption: &'a Arc<Encryption>,
    pub(super) local: &'a LocalPeer,
    pub(super) host: &'a Host,
    pub(super) known_addresses: &'a Arc<KnownAddresses>,
    pub(super) events: &'a Events,
    pub(super) handle: &'a Handle,
}

/// Running services.
pub(super) struct Services {
    /// Set to the reason when the daemon has to stop.
    stop: watch::Sender<Option<ExitReason>>,
    /// HTTP servers, which end by themselves.
    servers: Vec<JoinHandle<()>>,
    /// Services for Docker, and the tasks for containers.
    containers: Option<(Running, JoinSet<()>)>,
    dns: Option<Server>,
    /// Tasks that run until aborted.
    background: Vec<JoinHandle<()>>,
}

impl Services {
    /// Starts all services but those for containers.
    pub(super) fn start(
        context: &Context<'_>,
        listeners: Listeners,
        dns: Option<Server>,
        containers: &Containers,
    ) -> Self {
        let Context {
            options,
            host,
            events,
            handle,
            ..
        } = *context;
        let (stop, stopped) = watch::channel(None);
        let accepting = tokio::spawn(connections::accept(
            listeners.mesh,
            events.clone(),
            context.local.features.clone(),
            context.encryption.clone(),
            context.known_addresses.clone(),
        ));
        let rules = tokio::spawn(firewall::watch(
            host.nl.clone(),
            host.exposure.clone(),
            host.port_rules.clone(),
            host.traffic_rules.clone(),
            handle.services.clone(),
            events.clone(),
        ));
        let folder = tokio::spawn(crate::policy::folder::watch(
            options.policy.dir.clone(),
            events.clone(),
        ));
        #[cfg(feature = "kubernetes")]
        let node = options
            .kubernetes
            .clone()
            .map(|settings| tokio::spawn(crate::kubernetes::run(settings, handle.clone(), host.nl.clone())));
        #[cfg(not(feature = "kubernetes"))]
        let node = None;
        let ipv6_names = options.ipv6().filter(|_| options.dns.is_some()).map(|_| {
            tokio::spawn(names::watch_ipv6_addresses(
                handle.clone(),
                host.nl.clone(),
                options.bridge.clone(),
            ))
        });
        let servers = serve_http(listeners.http, handle, containers, &stopped);
        let launched = Launched {
            bridge: options.bridge.clone(),
            http_addr: Some(options.http_addr.clone()),
        };
        write_launch_file(&options.paths.run_dir, |run_dir| launched.write(run_dir));
        Self {
            stop,
            servers,
            containers: None,
            dns,
            background: [accepting, folder, rules]
                .into_iter()
                .chain(node)
                .chain(ipv6_names)
                .collect(),
        }
    }

    /// Runs a task until the daemon stops.
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.background.push(tokio::spawn(task));
    }

    /// Completes with the reason when the daemon has to stop.
    pub(super) fn stopped(&self) -> impl Future<Output = ExitReason> + Send + use<> {
        let mut stopped = self.stop.subscribe();
        async move {
            let reason = stopped.wait_for(Option::is_some).await;
            reason.ok().and_then(|reason| *reason).unwrap_or(ExitReason::Stop)
        }
    }

    /// Starts the services for containers, which need the event loop.
    pub(super) async fn serve_containers(&mut self, containers: Containers) -> anyhow::Result<()> {
        self.containers = Some(containers.start().await?);
        Ok(())
    }

    /// Tells the event loop and the servers to stop.
    pub(super) fn begin_stop(&self, reason: ExitReason) {
        self.stop.send_replace(Some(reason));
        self.containers.iter().for_each(|(docker, _)| docker.begin_stop());
    }

    /// Waits until all services have stopped. The event loop must have ended.
    pub(super) async fn finish(self) {
        for server in self.servers {
            let _ = server.await;
        }
        if let Some((docker, _tasks)) = self.containers {
            docker.stop().await;
        }
        if let Some(dns) = self.dns {
            dns.stop().await;
        }
        // Each task is awaited, so that the mesh port is closed before the next daemon opens it.
        for task in self.background {
            task.abort();
            let _ = task.await;
        }
    }
}

/// Starts the HTTP servers for control, status and metrics.
fn serve_http(
    listeners: [Vec<Listener>; 3],
    handle: &Handle,
    containers: &Containers,
    stopped: &watch::Receiver<Option<ExitReason>>,
) -> Vec<JoinHandle<()>> {
    let routers = [
        control_router(handle.clone()).merge(endpoints::routes(
            containers.endpoints.clone(),
            containers.cni.clone(),
        )),
        status_router(handle.clone()),
        metrics_router(handle.clone()),
    ];
    listeners
        .into_iter()
        .zip(routers)
        .flat_map(|(listeners, router)| listeners.into_iter().map(move |l| (l, router.clone())))
        .map(|(listener, router)| {
            let mut stopped = stopped.clone();
            let stop = async move {
                let _ = stopped.wait_for(Option::is_some).await;
            };
            tokio::spawn(serve(listener, router, stop))
        })
        .collect()
}
