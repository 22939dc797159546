//! Starts and stops the daemon's Docker services: container life cycle tracking, the API proxy, and
//! the network plugins.
//!
//! `PreparedDockerServices` checks the options without changing anything on the host. Once the node
//! runs, starting it yields `RunningDockerServices`. In both phases, `DockerServiceStatus` provides
//! their state for the status report.

mod inherited;
mod plugin;
mod proxy;
pub mod standby;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
pub use inherited::is_awaited;
pub use plugin::{RESTART_SENTINEL, write_restart_sentinel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use weave_api_types::Report;
use weave_containers::TrackerEvent;
use weave_endpoints::Endpoints;

use crate::container_dns::ContainerDns;
use crate::lifecycle::{DockerHost, EngineFollower, Lifecycle, LifecycleHandle};
use crate::network::WeaveNetworkKeeper;
pub use crate::options::DockerSettings;
use crate::options::{PluginOptions, driver_name};
use crate::plugin::driver::ContainerServices;
use crate::{DockerError, EngineUrl};

/// Time limit for the first reply of Docker.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);

/// Services that have passed all checks, but do not run yet.
pub struct PreparedDockerServices {
    settings: DockerSettings,
    proxy: Option<proxy::PreparedProxy>,
    sockets: Vec<plugin::DriverSocket>,
    status: DockerServiceStatus,
}

/// State of the services, for the report. Clones share it.
#[derive(Clone, Default)]
pub struct DockerServiceStatus {
    /// Listen addresses of the proxy; `None` while it is not running.
    proxy: watch::Sender<Option<Vec<String>>>,
    plugin: watch::Sender<Option<weave_api_types::Plugin>>,
    /// Why the plugins could not start.
    failure: Option<String>,
}

/// Running services.
pub struct RunningDockerServices {
    stop: watch::Sender<bool>,
    container_dns: ContainerDns,
    has_standby: bool,
    lifecycle: LifecycleHandle,
    follower: Option<JoinHandle<()>>,
    proxy: Option<JoinHandle<()>>,
    plugin: Option<plugin::RunningPlugins>,
}

/// Checks that Docker answers within a time limit. Exceeding it isn't recorded as a problem for
/// `weave status`, because Docker may just be starting slowly.
async fn check_docker(api: &EngineUrl, limit: Duration) -> Result<(), DockerError> {
    let answer = tokio::time::timeout(limit, crate::network::check(api)).await;
    answer.unwrap_or_else(|_| Err(DockerError::Refused("no answer".to_owned())))
}

/// Completes when the services have to stop.
fn stopped(stop: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + use<> {
    let mut stop = stop.subscribe();
    async move { drop(stop.wait_for(|stop| *stop).await) }
}

/// Runs `work` until it ends or `stop` completes.
async fn until(stop: impl Future<Output = ()>, work: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = stop => {}
        () = work => {}
    }
}

impl PreparedDockerServices {
    /// Checks the options, and opens the proxy's listeners. Leaves nothing on the host to undo.
    ///
    /// # Errors
    /// If a service that the user has asked for cannot run.
    pub async fn new(settings: DockerSettings) -> anyhow::Result<Self> {
        let passed =
            inherited::passed().context("cannot read the sockets passed by the service manager")?;
        plugin::check(&settings).await?;

        Ok(Self {
            proxy: proxy::prepare(&settings, passed).await?,
            sockets: Vec::new(),
            status: DockerServiceStatus::default(),
            settings,
        })
    }

    /// Opens the plugins' sockets, unless they are already open. If that fails and the user didn't
    /// explicitly ask for the plugins, disables them instead of returning an error.
    ///
    /// # Errors
    /// If a socket that the user has asked for cannot be opened.
    pub fn listen(&mut self) -> anyhow::Result<()> {
        let Some(options) = self
            .settings
            .plugin
            .as_ref()
            .filter(|_| self.sockets.is_empty())
        else {
            return Ok(());
        };

        match plugin::bind(options) {
            Err(error) if !options.asked => {
                let text = format!(
                    "the Docker plugin is disabled: {error:#}. Fix that, and run 'weave restart'"
                );
                tracing::warn!(
                    error = %format_args!("{error:#}"),
                    "the Docker plugin is disabled until 'weave restart'"
                );
                self.status.failure = Some(text);
                self.settings.plugin = None;
            }
            bound => self.sockets = bound?,
        }

        Ok(())
    }

    /// Returns the state for the report.
    #[must_use]
    pub fn status(&self) -> DockerServiceStatus {
        self.status.clone()
    }

    /// Starts the services, and waits for a limited time until Docker has the network `weave`.
    ///
    /// # Errors
    /// If a socket cannot be used.
    pub async fn start(
        self,
        endpoints: Endpoints,
        dns: Option<weave_dns_server::server::DnsServerHandle>,
    ) -> anyhow::Result<RunningDockerServices> {
        let settings = &self.settings;
        let stop = watch::Sender::default();

        // When it runs as a Docker-managed (v2) plugin, the daemon neither creates the network
        // `weave` nor serves DNS inside containers.
        let plugin = settings.plugin.as_ref();
        let legacy = plugin.filter(|plugin| plugin.v2_multicast.is_none());
        let follows_docker = settings.api.is_some();
        let container_dns = ContainerDns::new(legacy.and(dns), follows_docker);

        let host = Arc::new(DockerHost::new(
            endpoints.clone(),
            settings,
            container_dns.clone(),
        ));
        let (lifecycle, inbox) = LifecycleHandle::new();
        tokio::spawn(Lifecycle::new(Arc::clone(&host)).run(inbox));

        let cleanup = container_dns.clone().release_abandoned(endpoints.clone());
        tokio::spawn(until(stopped(&stop), cleanup));

        let mut running = RunningDockerServices {
            container_dns,
            has_standby: settings.standby,
            lifecycle: lifecycle.clone(),
            follower: None,
            proxy: None,
            plugin: None,
            stop,
        };

        if let Some(prepared) = self.proxy.filter(|_| follows_docker) {
            let addresses = self.status.proxy.clone();
            let stop = stopped(&running.stop);
            running.proxy = Some(prepared.start(
                settings,
                endpoints.clone(),
                lifecycle.clone(),
                addresses,
                stop,
            )?);
        }

        let (network_checked, first_check) = oneshot::channel();
        if let Some(docker) = &settings.api {
            let keeper = legacy.and_then(|options| network_keeper(settings, options, &endpoints));
            let follower =
                EngineFollower::new(Arc::clone(&host), docker.clone(), lifecycle.clone());
            running.follower = Some(tokio::spawn(follower.run(keeper, network_checked)));
        }

        if let Some(options) = plugin {
            let report = plugin::report(options, endpoints.settings());
            self.status.plugin.send_replace(Some(report));

            let containers = ContainerServices { host, lifecycle };
            let started = plugin::start(
                settings,
                options,
                self.sockets,
                endpoints,
                containers,
                &running.stop,
            );
            running.plugin = Some(started.await?);
        }

        if follows_docker && legacy.is_some() {
            plugin::wait_for_network(first_check).await;
        }

        Ok(running)
    }
}

/// Returns the task state that maintains the Docker network `weave`, or `None` if the options rule
/// out that network.
fn network_keeper(
    settings: &DockerSettings,
    options: &PluginOptions,
    endpoints: &Endpoints,
) -> Option<WeaveNetworkKeeper> {
    let subnet = endpoints.settings().default_subnet?;
    let driver = driver_name(Some(options.mesh_socket.as_deref()?));

    Some(WeaveNetworkKeeper::new(
        settings.api.clone()?,
        driver,
        subnet,
        settings.paths.run_dir.clone(),
    ))
}

impl DockerServiceStatus {
    /// Returns the listen addresses of the proxy; `None` while it is not running.
    #[must_use]
    pub fn proxy_addresses(&self) -> Option<Vec<String>> {
        self.proxy.borrow().clone()
    }

    /// Fills in the sections of the proxy and of the plugins.
    pub fn fill(&self, report: &mut Report) {
        let addresses = self.proxy_addresses();
        report.proxy = addresses.map(|addresses| weave_api_types::Proxy { addresses });
        report.plugin.clone_from(&self.plugin.borrow());
        report
            .process
            .get_or_insert_default()
            .problems
            .extend(self.failure.clone());
    }
}

impl RunningDockerServices {
    /// Stops accepting requests, so that new ones wait for the next daemon.
    pub fn begin_stop(&self) {
        if !self.stop.send_replace(true) {
            self.container_dns.leave_guards();
        }

        self.lifecycle.send(TrackerEvent::Stopping);
        if let Some(follower) = &self.follower {
            follower.abort();
        }
    }

    /// Waits until all services have stopped.
    pub async fn stop(self) {
        self.begin_stop();
        if let Some(proxy) = self.proxy
            && let Err(error) = proxy.await
        {
            tracing::warn!(%error, "the Docker API proxy has failed");
        }

        if let Some(plugin) = self.plugin {
            plugin.stop().await;
        }

        if self.has_standby {
            self.container_dns.hand_over();
        } else {
            self.container_dns.return_to_docker().await;
        }
    }
}
