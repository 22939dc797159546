//! Starts the Docker API proxy, and gives it access to DNS settings and container addresses
//! (control.md 4.2).
//!
//! `prepare` checks the options and returns a `PreparedProxy`. If Docker isn't running yet, the
//! proxy opens its listeners later, as soon as Docker answers.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use regex::Regex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use weave_container_net::ps;
use weave_docker_client::EngineAddress;
use weave_docker_client::tls::acceptor;
use weave_endpoints::Endpoints;
use weave_host_net::bridge;
use weave_netlink::{Netns, mac_text};

use super::{DOCKER_TIMEOUT, DockerSettings, check_docker, is_awaited};
use crate::EngineUrl;
use crate::lifecycle::LifecycleHandle;
use crate::options::ActivationMode;
use crate::proxy::{
    self, ContainerAddress, DnsSettings, HostnameRules, InheritedSocket, Proxy, ProxyListeners,
};
use crate::wait_directories::WaitDirectories;

/// Shorter time limit for Docker's first reply. It applies if a service manager is waiting for the
/// daemon, because Docker's start may depend on the daemon being ready.
const SHORT_DOCKER_TIMEOUT: Duration = Duration::from_millis(500);
/// First delay between attempts to reach Docker. It doubles with each attempt, up to [`MAX_DELAY`].
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// Proxy that has passed all checks but is not running yet.
pub(super) struct PreparedProxy {
    api: EngineUrl,
    engine: EngineAddress,
    directories: WaitDirectories,
    tls: Option<TlsAcceptor>,
    inherited: Vec<InheritedSocket>,
    /// Open listeners; `None` if Docker is not available yet.
    listening: Option<ProxyListeners>,
}

/// Checks the options and opens the listeners. Returns `None` if there is no proxy. `inherited` are
/// sockets of the service manager.
pub(super) async fn prepare(
    settings: &DockerSettings,
    inherited: Vec<InheritedSocket>,
) -> anyhow::Result<Option<PreparedProxy>> {
    let is_requested = settings.proxy.run == ActivationMode::Asked;
    let Some(api) = &settings.api else {
        return Ok(None);
    };

    // Prepare the wait helper even if the proxy is off, because containers that an earlier proxy
    // created still mount it.
    let directories =
        WaitDirectories::prepare(&settings.paths.data_dir, settings.proxy.multicast_route);
    if settings.proxy.run == ActivationMode::Off {
        if let Err(error) = directories {
            tracing::warn!(%error, "cannot prepare the wait program for containers");
        }
        return Ok(None);
    }

    // Under a supervisor, a failing proxy isn't fatal: the network must come back after a restart
    // or a boot even if the proxy cannot.
    let is_required = is_requested && !settings.managed;
    let tls = settings.proxy.tls.as_ref().map(acceptor).transpose();
    let engine = EngineAddress::parse(api.as_str())
        .with_context(|| format!("{api} is not a unix:// or tcp:// address"));
    let directories =
        directories.map_err(|error| anyhow!("Could not find the weavewait volume: {error}"));

    let (engine, directories, tls) =
        match engine.and_then(|engine| Ok((engine, directories?, tls?))) {
            Ok(all) => all,
            Err(why) if is_required => bail!("Could not start proxy: {why}"),
            Err(why) => {
                tracing::warn!(error = %why, "the Docker API proxy is disabled");
                return Ok(None);
            }
        };

    let listening =
        listen_if_docker_answers(settings, api, &engine, &inherited, is_required).await?;

    Ok(Some(PreparedProxy {
        api: api.clone(),
        engine,
        directories,
        tls,
        inherited,
        listening,
    }))
}

/// Opens the listeners if Docker already answers. Returns `None` if the proxy has to start later.
/// With `is_required`, an unavailable Docker is an error instead.
async fn listen_if_docker_answers(
    settings: &DockerSettings,
    api: &EngineUrl,
    engine: &EngineAddress,
    inherited: &[InheritedSocket],
    is_required: bool,
) -> anyhow::Result<Option<ProxyListeners>> {
    let is_requested = settings.proxy.run == ActivationMode::Asked;
    let limit = if is_awaited() && !is_requested {
        SHORT_DOCKER_TIMEOUT
    } else {
        DOCKER_TIMEOUT
    };

    Ok(match check_docker(api, limit).await {
        Ok(()) if is_requested => match listen(settings, engine, inherited).await {
            Err(error)
                if error
                    .downcast_ref()
                    .is_some_and(proxy::ListenError::is_caused_by_user) =>
            {
                tracing::warn!(%error, "the Docker API proxy starts as soon as its port is free");
                None
            }
            listening => Some(listening?),
        },
        Ok(()) => listen(settings, engine, inherited).await.ok(),
        Err(why) if is_required => {
            bail!("Could not start proxy: no Docker at {api}: {why}")
        }
        // A service manager may start the daemon before Docker; the proxy then starts later.
        Err(why) => {
            if is_awaited() {
                tracing::info!(error = %why, "the Docker API proxy starts as soon as Docker answers");
            }
            None
        }
    })
}

async fn listen(
    settings: &DockerSettings,
    engine: &EngineAddress,
    inherited: &[InheritedSocket],
) -> anyhow::Result<ProxyListeners> {
    let inherited = inherited
        .iter()
        .map(InheritedSocket::try_clone)
        .collect::<io::Result<_>>()?;
    let listening = ProxyListeners::bind(
        &settings.proxy.places,
        inherited,
        &settings.paths.run_dir,
        engine,
    )
    .await?;

    for address in &listening.addresses {
        tracing::info!("proxy listening on {address}");
    }

    Ok(listening)
}

impl PreparedProxy {
    /// Serves until `stop` completes, starting as soon as Docker is available. Publishes its
    /// `addresses` meanwhile.
    pub(super) fn start(
        self,
        settings: &DockerSettings,
        endpoints: Endpoints,
        lifecycle: LifecycleHandle,
        addresses: watch::Sender<Option<Vec<String>>>,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> anyhow::Result<JoinHandle<()>> {
        let options = &settings.proxy;
        let settings = settings.clone();
        let domain = if options.dns {
            endpoints.settings().domain.clone()
        } else {
            None
        };

        let for_names = endpoints.clone();
        let docker_bridge = settings.bridge.clone();
        let proxy = Arc::new(Proxy {
            docker: self.engine,
            settings: proxy::RewriteSettings {
                default_ipalloc: options.default_ipalloc,
                multicast: options.multicast_route,
                dns: domain.map(|domain| DnsSettings {
                    address: None,
                    domain,
                }),
                hostname: HostnameRules {
                    label: options.hostname_label.clone(),
                    pattern: Regex::new(&options.hostname_match)?,
                    replacement: options.hostname_replacement.clone(),
                },
                directories: self.directories,
                rewrite_inspect: options.rewrite_inspect,
            },
            lifecycle,
            nameserver: Box::new(move || {
                Box::pin(nameserver(for_names.clone(), docker_bridge.clone()))
            }),
            find_address: Box::new(move |pid| Box::pin(find_address(endpoints.clone(), pid))),
        });

        addresses.send_replace(self.listening.as_ref().map(|all| all.addresses.clone()));
        Ok(tokio::spawn(async move {
            let mut stop = std::pin::pin!(stop);
            let listening = match self.listening {
                Some(listening) => listening,
                None => tokio::select! {
                    () = &mut stop => return,
                    listening = wait_for_docker(&settings, &self.api, &proxy.docker, &self.inherited) => listening,
                },
            };
            addresses.send_replace(Some(listening.addresses.clone()));
            proxy.serve(listening, self.tls, stop).await;
            addresses.send_replace(None);
        }))
    }
}

/// Waits until Docker is available and the listeners are open.
async fn wait_for_docker(
    settings: &DockerSettings,
    api: &EngineUrl,
    engine: &EngineAddress,
    inherited: &[InheritedSocket],
) -> ProxyListeners {
    let mut delay = FIRST_DELAY;
    let mut logged = None;

    loop {
        let why = match check_docker(api, DOCKER_TIMEOUT).await {
            Ok(()) => match listen(settings, engine, inherited).await {
                Ok(listening) => return listening,
                Err(error) => format!("{error:#}"),
            },
            Err(why) => format!("no Docker at {api}: {why}"),
        };

        if logged.as_ref() != Some(&why) {
            tracing::info!(error = %why, "the Docker API proxy is not running yet, trying again");
            logged = Some(why);
        }

        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_DELAY);
    }
}

/// Returns the address at which containers can reach WeaveDNS. If the user has made WeaveDNS listen
/// on all addresses, returns the address of Docker's bridge.
async fn nameserver(endpoints: Endpoints, docker_bridge: String) -> Option<IpAddr> {
    let settings = endpoints.settings();
    let server = *endpoints.control().dns_address()?.ip();
    if server.is_loopback() {
        return None;
    }
    if !server.is_unspecified() {
        return Some(server.into());
    }

    let name = if settings.is_dns_address_chosen {
        &docker_bridge
    } else {
        &settings.bridge
    };
    let (_, addresses) = bridge::exposed(endpoints.netlink(), name).await.ok()?;
    Some(addresses.first()?.ip())
}

async fn find_address(endpoints: Endpoints, pid: u32) -> Option<ContainerAddress> {
    let ns = Netns::of_pid(pid).ok()?;
    let attached = ps::attached(endpoints.netlink(), &endpoints.settings().bridge, &ns).await;
    let interface = attached.ok()?.into_iter().next()?;
    let cidr = interface.cidrs.first()?;

    Some(ContainerAddress {
        mac: mac_text(interface.mac),
        address: cidr.ip().to_string(),
        prefix_len: cidr.prefix_len,
        ipv6: interface.ipv6.first().copied(),
    })
}
