//! Starts the Docker API proxy, and gives it access to DNS settings and container addresses (control.md 4.2).

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{anyhow, bail};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use weave_api::http::names::NameCalls as _;
use weave_docker::attach_tracker::AttachTracker;
use weave_docker::endpoint::Endpoint;
use weave_docker::proxy::{ContainerAddress, DnsSettings, InheritedSocket, Proxy, ProxyListeners, Settings};
use weave_docker::tls::acceptor;
use weave_docker::wait_folders::WaitFolders;
use weave_net::{Netlink, Netns, bridge, mac_text, ps};

use super::core::ExitReason;
use super::handle::Handle;
use super::inherited::is_awaited;
use crate::options::{LaunchOptions, Run};

/// Time limit for Docker's reply at start.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);
/// The same limit if a service manager waits for the daemon, as Docker may be waiting too.
const SHORT_DOCKER_TIMEOUT: Duration = Duration::from_millis(500);
/// First delay between attempts to reach Docker. It doubles with each attempt, up to [`MAX_DELAY`].
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// Listen addresses of the proxy; `None` while it is not running. Clones share the same value.
#[derive(Clone, Default)]
pub(crate) struct Addresses(Arc<Mutex<Option<Vec<String>>>>);

impl Addresses {
    #[must_use]
    pub(crate) fn get(&self) -> Option<Vec<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, addresses: Option<Vec<String>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
    }
}

/// Proxy that has passed all checks but is not running yet.
pub(super) struct Prepared {
    endpoint: Endpoint,
    folders: WaitFolders,
    tls: Option<TlsAcceptor>,
    inherited: Vec<InheritedSocket>,
    /// Open listeners; `None` if Docker is not available yet.
    listening: Option<ProxyListeners>,
}

/// Parts of the running daemon that the proxy uses.
pub(super) struct ProxyContext {
    pub(super) tracker: AttachTracker,
    pub(super) nl: Netlink,
    pub(super) handle: Handle,
    pub(super) addresses: Addresses,
}

/// Checks the options and opens the listeners. Returns `None` if there is no proxy. `inherited` are sockets of the
/// service manager.
pub(super) async fn prepare(
    options: &LaunchOptions,
    inherited: Vec<InheritedSocket>,
) -> anyhow::Result<Option<Prepared>> {
    if options.docker_api.is_empty() {
        return Ok(None);
    }
    // Prepared even without a proxy, for containers of an earlier run.
    let folders = WaitFolders::prepare(&options.paths.data_dir, options.proxy.multicast_route);
    let is_requested = match options.proxy.run {
        Run::Off => {
            if let Err(error) = folders {
                tracing::warn!("cannot prepare the wait program for containers: {error}");
            }
            return Ok(None);
        }
        Run::IfPossible => false,
        Run::Asked => true,
    };
    let tls = options.proxy.tls.as_ref().map(acceptor).transpose()?;
    let Some(endpoint) = Endpoint::parse(&options.docker_api) else {
        let why = format!("{} is not a unix:// or tcp:// address", options.docker_api);
        if is_requested {
            bail!("Could not start proxy: {why}");
        }
        tracing::warn!("the Docker API proxy is disabled: {why}");
        return Ok(None);
    };
    let folders = match folders {
        Ok(folders) => folders,
        Err(error) if is_requested => {
            bail!("Could not start proxy: Could not find the weavewait volume: {error}")
        }
        Err(error) => {
            tracing::warn!("the Docker API proxy is disabled: {error}");
            return Ok(None);
        }
    };
    let time_limit = if is_awaited() && !is_requested {
        SHORT_DOCKER_TIMEOUT
    } else {
        DOCKER_TIMEOUT
    };
    // A service manager may start the daemon before Docker; the proxy then starts later.
    let may_start_later = !is_requested || options.managed;
    let listening = match check_docker(&endpoint, time_limit).await {
        Ok(()) => match listen(options, &endpoint, &inherited).await {
            Ok(listening) => Some(listening),
            Err(error) if is_requested => return Err(error),
            Err(_) => None,
        },
        Err(why) if !may_start_later => bail!(
            "Could not start proxy: no Docker at {}: {why}",
            options.docker_api
        ),
        Err(why) => {
            if is_awaited() {
                tracing::info!("the Docker API proxy starts as soon as Docker answers: {why}");
            }
            None
        }
    };
    Ok(Some(Prepared {
        endpoint,
        folders,
        tls,
        inherited,
        listening,
    }))
}

async fn check_docker(endpoint: &Endpoint, time_limit: Duration) -> Result<(), String> {
    match tokio::time::timeout(time_limit, endpoint.check()).await {
        Ok(answered) => answered,
        Err(_) => Err("no answer".to_owned()),
    }
}

async fn listen(
    options: &LaunchOptions,
    endpoint: &Endpoint,
    inherited: &[InheritedSocket],
) -> anyhow::Result<ProxyListeners> {
    let places = &options.proxy.places;
    let inherited: Vec<InheritedSocket> = inherited
        .iter()
        .map(InheritedSocket::try_clone)
        .collect::<io::Result<_>>()?;
    let listening = ProxyListeners::bind(places, inherited, &options.paths.run_dir, endpoint).await?;
    for address in &listening.addresses {
        tracing::info!("proxy listening on {address}");
    }
    Ok(listening)
}

impl Prepared {
    /// Serves until the daemon stops, starting as soon as Docker is available.
    pub(super) fn start(
        self,
        options: &LaunchOptions,
        context: ProxyContext,
        mut stopped: watch::Receiver<Option<ExitReason>>,
    ) -> anyhow::Result<JoinHandle<()>> {
        let addresses = context.addresses.clone();
        let listening = self.listening;
        if let Some(listening) = &listening {
            addresses.set(Some(listening.addresses.clone()));
        }
        let (endpoint, tls, inherited) = (self.endpoint.clone(), self.tls, self.inherited);
        let proxy = Arc::new(proxy(options, self.endpoint, self.folders, context)?);
        let options = options.clone();
        Ok(tokio::spawn(async move {
            let stop = async move { drop(stopped.wait_for(Option::is_some).await) };
            let mut stop = std::pin::pin!(stop);
            let listening = match listening {
                Some(listening) => listening,
                None => tokio::select! {
                    () = &mut stop => return,
                    listening = wait_for_docker(&options, &endpoint, &inherited) => listening,
                },
            };
            addresses.set(Some(listening.addresses.clone()));
            proxy.serve(listening, tls, stop).await;
            addresses.set(None);
        }))
    }
}

/// Waits until Docker is available and the listeners are open.
async fn wait_for_docker(
    options: &LaunchOptions,
    endpoint: &Endpoint,
    inherited: &[InheritedSocket],
) -> ProxyListeners {
    let (mut delay, mut logged) = (FIRST_DELAY, None);
    loop {
        let why = match check_docker(endpoint, DOCKER_TIMEOUT).await {
            Ok(()) => match listen(options, endpoint, inherited).await {
                Ok(listening) => return listening,
                Err(error) => anyhow!("{error:#}"),
            },
            Err(why) => anyhow!("no Docker at {}: {why}", options.docker_api),
        };
        let why = why.to_string();
        if logged.as_ref() != Some(&why) {
            tracing::info!("the Docker API proxy is not running yet, trying again: {why}");
            logged = Some(why);
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_DELAY);
    }
}

fn proxy(
    options: &LaunchOptions,
    docker: Endpoint,
    folders: WaitFolders,
    context: ProxyContext,
) -> anyhow::Result<Proxy> {
    let (proxy_options, nl, weave) = (&options.proxy, context.nl, options.bridge.clone());
    let handle = context.handle;
    let dns = handle.dns().filter(|_| proxy_options.dns);
    let settings = Settings {
        default_ipalloc: proxy_options.default_ipalloc,
        multicast: proxy_options.multicast_route,
        dns: dns.map(|facts| DnsSettings {
            address: None,
            domain: facts.domain,
        }),
        hostname: proxy_options.hostname_rules()?,
        folders,
        rewrite_inspect: proxy_options.rewrite_inspect,
    };
    let has_listen_address = options.dns.as_ref().is_some_and(|dns| dns.listen.is_some());
    let docker_bridge = options.docker_bridge.clone();
    let (names_nl, names_bridge) = (nl.clone(), weave.clone());
    Ok(Proxy {
        docker,
        settings,
        tracker: context.tracker,
        nameserver: Box::new(move || {
            let bridge = if has_listen_address {
                docker_bridge.clone()
            } else {
                names_bridge.clone()
            };
            let server = handle.dns().and_then(|facts| facts.address);
            Box::pin(nameserver_address(
                names_nl.clone(),
                bridge,
                server.map(|address| address.ip()),
            ))
        }),
        find_address: Box::new(move |pid| {
            Box::pin(find_address(nl.clone(), weave.clone(), pid)) as BoxFuture<'_, _>
        }),
    })
}

/// Returns the address at which containers can reach WeaveDNS. If the server listens on all addresses, that of `bridge`
/// is used.
async fn nameserver_address(nl: Netlink, bridge: String, server: Option<IpAddr>) -> Option<IpAddr> {
    let server = server.filter(|server| !server.is_loopback())?;
    if !server.is_unspecified() {
        return Some(server);
    }
    let (_, addresses) = bridge::exposed(&nl, &bridge).await.ok()?;
    addresses.first().map(|cidr| IpAddr::V4(cidr.addr.into()))
}

async fn find_address(nl: Netlink, bridge: String, pid: u32) -> Option<ContainerAddress> {
    let ns = Netns::of_pid(pid).ok()?;
    let interface = ps::attached(&nl, &bridge, &ns).await.ok()?.into_iter().next()?;
    let cidr = interface.cidrs.first()?;
    Some(ContainerAddress {
        mac: mac_text(interface.mac),
        address: std::net::Ipv4Addr::from(cidr.addr).to_string(),
        prefix_len: cidr.prefix_len,
        ipv6: interface.ipv6.first().copied(),
    })
}
