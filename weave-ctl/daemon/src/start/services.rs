//! Third phase of the start: background tasks around the event loop, and the order in which they stop.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use weave_api::http::names::NameCalls as _;
use weave_api::http::{Listener, control_router, metrics_router, serve, status_router};
use weave_api::launched::Launched;
use weave_dns::server::Server;
use weave_docker::attach_tracker::AttachTracker;
use weave_docker::events::ContainerEvent;

use super::resources::Listeners;
use super::write_launch_file;
use crate::attacher::{AttachOptions, Attacher, AttacherContext};
use crate::core::ExitReason;
use crate::encryption::Encryption;
use crate::event::{Event, Events};
use crate::handle::Handle;
use crate::known_addresses::KnownAddresses;
use crate::options::LaunchOptions;
use crate::state::{Host, LocalPeer};
use crate::{connections, firewall, names, plugin, proxy};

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
    /// HTTP servers and the Docker API proxy, which end by themselves.
    servers: Vec<JoinHandle<()>>,
    plugin: Plugin,
    dns: Option<Server>,
    /// Tasks that run until aborted.
    background: Vec<JoinHandle<()>>,
}

/// Docker network plugin, which is served as soon as the event loop answers.
enum Plugin {
    Disabled,
    Ready(plugin::Service, plugin::Sockets),
    Serving(plugin::RunningPlugin),
}

impl Services {
    /// Starts all services but the Docker plugin.
    pub(super) fn start(
        context: &Context<'_>,
        listeners: Listeners,
        dns: Option<Server>,
        plugin_sockets: plugin::Sockets,
        proxy: Option<proxy::Prepared>,
    ) -> anyhow::Result<Self> {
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
        let tracker = AttachTracker::default();
        let plugin = plugin::Service::new(options, &host.nl, handle, dns.as_ref().map(Server::handle));
        let following = follow_docker(context, &tracker, plugin.as_ref());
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
        let mut servers = serve_http(listeners.http, handle, &stopped);
        let launched = Launched {
            bridge: options.bridge.clone(),
            http_addr: Some(options.http_addr.clone()),
        };
        write_launch_file(&options.paths.run_dir, |run_dir| launched.write(run_dir));
        if let Some(proxy) = proxy {
            let proxy_context = proxy::ProxyContext {
                tracker,
                nl: host.nl.clone(),
                handle: handle.clone(),
                addresses: handle.proxy.clone(),
            };
            servers.push(proxy.start(options, proxy_context, stopped)?);
        }
        Ok(Self {
            stop,
            servers,
            plugin: match plugin {
                Some(plugin) => Plugin::Ready(plugin, plugin_sockets),
                None => Plugin::Disabled,
            },
            dns,
            background: [accepting, folder, rules]
                .into_iter()
                .chain(following)
                .chain(node)
                .chain(ipv6_names)
                .collect(),
        })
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

    /// Starts to serve the Docker plugin, if enabled.
    pub(super) async fn serve_plugin(&mut self, handle: &Handle) -> anyhow::Result<()> {
        self.plugin = match std::mem::replace(&mut self.plugin, Plugin::Disabled) {
            Plugin::Ready(plugin, sockets) => {
                Plugin::Serving(plugin.start(handle, sockets, &self.stop.subscribe()).await?)
            }
            other => other,
        };
        Ok(())
    }

    /// Tells the event loop and the servers to stop.
    pub(super) fn begin_stop(&self, reason: ExitReason) {
        self.stop.send_replace(Some(reason));
    }

    /// Waits until all services have stopped. The event loop must have ended.
    pub(super) async fn finish(self) {
        for server in self.servers {
            let _ = server.await;
        }
        if let Plugin::Serving(plugin) = self.plugin {
            plugin.stop().await;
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

/// Follows Docker's events: attaches containers when they start, releases addresses and names when they end, and
/// registers the names of attached containers when Docker becomes available.
fn follow_docker(
    context: &Context<'_>,
    tracker: &AttachTracker,
    plugin: Option<&plugin::Service>,
) -> Option<JoinHandle<()>> {
    let Context {
        options,
        events,
        handle,
        ..
    } = *context;
    let watcher = plugin.and_then(|plugin| plugin.watcher.clone());
    if options.docker_api.is_empty() {
        return None;
    }
    let has_names = handle.dns().is_some();
    let (host, events, tracker) = (options.docker_api.clone(), events.clone(), tracker.clone());
    let (nl, bridge, handle) = (context.host.nl.clone(), options.bridge.clone(), handle.clone());
    let attacher = Attacher::new(AttacherContext {
        tracker: tracker.clone(),
        docker: host.clone(),
        nl: nl.clone(),
        bridge: bridge.clone(),
        handle: handle.clone(),
        events: events.clone(),
        attachments: handle.attachments.clone(),
        options: AttachOptions {
            default_ipalloc: options.proxy.default_ipalloc,
            rewrite_hosts: options.proxy.rewrite_hosts,
            multicast_route: options.proxy.multicast_route,
            dns: options.proxy.dns,
        },
    });
    Some(tokio::spawn(async move {
        let watching = weave_docker::events::watch(&host, tracker.events_needed(), |event| {
            if has_names && matches!(event, ContainerEvent::Running { first: true, .. }) {
                let (nl, bridge, docker) = (nl.clone(), bridge.clone(), host.clone());
                tokio::spawn(names::repopulate(handle.clone(), nl, bridge, docker));
            }
            if let Some(watcher) = &watcher {
                watcher.handle_event(&event);
            }
            let (events, attacher) = (events.clone(), attacher.clone());
            async move {
                // The loop is told first, so that the allocator treats the container as alive.
                events.send(Event::Container(event.clone())).await;
                attacher.on_event(&event);
            }
        });
        tokio::join!(watching, attacher.recover_lost_starts());
    }))
}

/// Starts the HTTP servers for control, status and metrics.
fn serve_http(
    listeners: [Vec<Listener>; 3],
    handle: &Handle,
    stopped: &watch::Receiver<Option<ExitReason>>,
) -> Vec<JoinHandle<()>> {
    let routers = [
        control_router(handle.clone()),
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
