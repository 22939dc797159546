//! Completes a container's network once Docker has set up its interfaces (control.md 4.12): WeaveDNS, the filters on
//! `docker_gwbridge`, its own address, the MTU of outbound traffic, and `/etc/hosts`.
//!
//! Since Docker 28 this happens in `EndpointOperInfo`, for which the container's first process waits. Older engines make no such
//! call, so the interfaces are polled for. The watcher repeats the steps whenever a container changes.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use weave_endpoints::{Endpoints, Runtime, on_host};
use weave_linux::hosts_file::{self, Lines};
use weave_linux::netns::HOST_ROOT;
use weave_linux::omissions::Function;
use weave_linux::own_address::{self, Translation};
use weave_linux::plugin_pair::{self, Interface};
use weave_linux::{NetError, Netlink, Netns, gwbridge, routes};
use weave_names::containers::Asker;

use super::container_dns::{ContainerDns, RESOLVER};
use super::options::{Known, Networks};
use super::server::Request;
use super::{gateway_bridge, primary};
use crate::service::Settings;
use crate::{DockerContainer, availability, known};

/// Interval at which an older engine's progress is checked. The first process starts about 0.1 s after its last step.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time after which a container is left to the watcher.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

const OWN_ADDRESS: Function = Function {
    effect: "programs may advertise an address of docker_gwbridge, which other containers can't reach",
    advice: "load the kernel modules nft_nat and nft_chain_nat, and restart the container",
};
const OUTBOUND_MTU: Function = Function {
    effect: "outbound traffic ignores the MTU of the network and the host",
    advice: "restart the container",
};
const OUTBOUND_IPV6: Function = Function {
    effect: "outbound traffic and published ports use only IPv4",
    advice: "with Docker 27 or later, stop all containers that 'docker network inspect docker_gwbridge' lists, and start them again",
};
const HAIRPIN: Function = Function {
    effect: "weave containers on this host can't reach the published ports at the host's address",
    advice: "connect to the container by its name, or remove userland-proxy from /etc/docker/daemon.json and restart Docker",
};

/// Moment at which the steps run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// A container that is about to start has joined a network.
    Start,
    /// A container that may be running has joined one.
    Connect,
    /// Docker has described a running container.
    Update,
}

/// Endpoint whose `Join` has been answered.
struct Joined {
    endpoint: String,
    /// File on which Docker mounts the network namespace.
    netns_path: String,
    network: Known,
    /// Empty if Docker has not described it.
    container: DockerContainer,
    occasion: Occasion,
}

impl Joined {
    fn namespace(&self) -> Option<Netns> {
        // The service has a mount namespace of its own, which Docker's mounts reach only if the host shares them.
        Netns::open_below(Path::new(HOST_ROOT), &self.netns_path).ok()
    }
}

/// Endpoint that waits for its steps.
struct Pending {
    joined: Arc<Joined>,
    poller: Option<JoinHandle<()>>,
}

/// Completes the networks of one engine's containers.
pub(crate) struct Finisher {
    pub(super) endpoints: Endpoints,
    pub(crate) containers: Arc<known::Known>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) dns: ContainerDns,
    /// Address of the engine; empty if there is none.
    docker: String,
    /// Name of Docker's default bridge.
    docker_bridge: String,
    /// Endpoints that wait, by ID.
    pending: Mutex<BTreeMap<String, Pending>>,
    /// Held while `docker_gwbridge` may be replaced.
    replacing: Mutex<()>,
}

impl Finisher {
    pub(crate) fn new(endpoints: Endpoints, settings: &Settings, dns: ContainerDns) -> Self {
        let file = settings.paths.data_dir.join(super::options::FILE_NAME);
        Self {
            containers: Arc::new(known::Known::restore(endpoints.clone())),
            endpoints,
            networks: Arc::new(Networks::load(file)),
            dns,
            docker: settings.api.clone(),
            docker_bridge: settings.bridge.clone(),
            pending: Mutex::default(),
            replacing: Mutex::default(),
        }
    }

    /// Handles `Join`.
    pub(super) async fn join(
        self: &Arc<Self>,
        request: &Request,
        network: Known,
        container: Option<DockerContainer>,
    ) {
        if !Path::new(&request.sandbox_key).is_absolute() {
            return;
        }
        self.prepare_gateway_bridge().await;
        let is_starting = container.as_ref().is_some_and(|one| one.open(&one.name).is_err());
        let joined = Arc::new(Joined {
            endpoint: request.endpoint_id.clone(),
            netns_path: request.sandbox_key.clone(),
            network,
            container: container.unwrap_or_default(),
            occasion: if is_starting {
                Occasion::Start
            } else {
                Occasion::Connect
            },
        });
        // The engines that call again are those that create the namespace first.
        let calls_again = is_starting && joined.namespace().is_some();
        let mut pending = self.pending.lock().await;
        let poller = (!calls_again).then(|| tokio::spawn(Arc::clone(self).poll(Arc::clone(&joined))));
        pending.insert(request.endpoint_id.clone(), Pending { joined, poller });
    }

    /// Gives `docker_gwbridge` a subnet that suits named networks, and IPv6 if any network asks for it. Both are possible only
    /// before its first container.
    async fn prepare_gateway_bridge(&self) {
        let networks = self.networks.all();
        let needs_ipv6 = networks.values().any(Known::needs_outbound_ipv6);
        let is_needed = needs_ipv6 || networks.values().any(Known::is_named);
        if !is_needed || !availability::is_serving() {
            return;
        }
        let _only_one = self.replacing.lock().await;
        let routes = weave_types::routes::read().unwrap_or_default();
        if routes.iter().all(|route| route.device != gwbridge::NAME) {
            let table = self.endpoints.control().node.networks();
            let mut taken = Vec::from_iter(routes.iter().map(|route| route.destination));
            taken.extend(table.all().iter().map(|entry| entry.network.subnet));
            taken.extend(self.endpoints.control().host.config().range);
            if let Err(error) = gateway_bridge::create_missing(&self.docker, &taken).await {
                tracing::info!(%error, "leaving the creation of docker_gwbridge to Docker");
            }
        }
        if needs_ipv6 && let Err(error) = gateway_bridge::enable_ipv6(&self.docker).await {
            tracing::warn!(%error, "cannot create docker_gwbridge with IPv6");
        }
    }

    /// Handles `EndpointOperInfo`.
    pub(super) async fn finish(&self, endpoint: &str) {
        let mut pending = self.pending.lock().await;
        let Some(Pending { joined, poller }) = pending.get(endpoint) else {
            return;
        };
        let joined = Arc::clone(joined);
        if poller.is_none() {
            pending.remove(endpoint);
        }
        drop(pending);
        if let Some(ns) = joined.namespace() {
            tokio::join!(self.serve_dns(&joined, &ns), self.complete_joined(&joined, &ns));
        }
    }

    async fn poll(self: Arc<Self>, joined: Arc<Joined>) {
        let steps = async {
            let ns = loop {
                match joined.namespace() {
                    Some(ns) => break ns,
                    None => sleep(POLL_INTERVAL).await,
                }
            };
            self.serve_dns(&joined, &ns).await;
            if self.wait_for_interfaces(&joined, &ns).await.is_ok() {
                self.complete_joined(&joined, &ns).await;
            }
        };
        let _ = timeout(POLL_TIMEOUT, steps).await;
        self.pending.lock().await.remove(&joined.endpoint);
    }

    async fn wait_for_interfaces(&self, joined: &Joined, ns: &Netns) -> Result<(), NetError> {
        let guest = Netlink::open(ns).await?;
        let port = plugin_pair::port(&joined.endpoint);
        // The port gets its carrier when Docker sets the other end up.
        while !self.endpoints.netlink().link(&port).await?.running {
            sleep(POLL_INTERVAL).await;
        }
        while !joined.network.internal && !routes::has_default(&guest).await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn serve_dns(&self, joined: &Joined, ns: &Netns) {
        let port = plugin_pair::port(&joined.endpoint);
        // If there is a watcher, it tells whose the namespace is.
        let asker = if self.docker.is_empty() {
            Asker::container(&port)
        } else {
            Asker::Unknown
        };
        RESOLVER.record(&port, self.dns.serve(&joined.endpoint, ns.clone(), asker).await);
    }

    async fn complete_joined(&self, joined: &Joined, ns: &Netns) {
        let networks = std::slice::from_ref(&joined.network);
        if let Err(error) = self
            .complete(ns, &joined.container, networks, joined.occasion)
            .await
        {
            tracing::info!(%error, endpoint = joined.endpoint, "cannot complete the network of a container before it runs");
        }
    }

    /// Repeats the steps for a running container, except for WeaveDNS and the filters. Returns its own address, if it has one.
    pub(crate) async fn update(
        &self,
        container: &DockerContainer,
        ns: &Netns,
    ) -> Result<Option<IpAddr>, NetError> {
        let endpoints = container.endpoints.iter();
        let networks = Vec::from_iter(endpoints.filter_map(|one| self.networks.get(&one.network_id)));
        match self.complete(ns, container, &networks, Occasion::Update).await {
            // Docker is removing an interface, and an event follows.
            Err(NetError::NotAttached) => Ok(None),
            completed => completed,
        }
    }

    async fn complete(
        &self,
        ns: &Netns,
        container: &DockerContainer,
        networks: &[Known],
        occasion: Occasion,
    ) -> Result<Option<IpAddr>, NetError> {
        let _only_one = self.endpoints.lock(&format!("finishing:{}", ns.id().ino)).await;
        let guest = Netlink::open(ns).await?;
        // The default route is Docker's last step.
        let port = if routes::has_default(&guest).await? {
            gwbridge::Port::find(self.endpoints.netlink(), ns).await?
        } else {
            None
        };
        let steps = Steps {
            finisher: self,
            interfaces: plugin_pair::interfaces(self.endpoints.netlink(), &guest).await?,
            guest,
            container,
            networks,
            occasion,
        };
        let mut own = None;
        if let Some(port) = &port {
            if occasion != Occasion::Update {
                port.confine_starting(&steps.guest).await?;
            }
            own = steps.set_own_address(port).await?;
        }
        steps.correct_hosts(own);
        if let Some(port) = &port {
            OUTBOUND_MTU.record_at(port.link().index, steps.limit_mtu(port).await);
            steps.check_engine(port).await?;
        }
        Ok(own)
    }

    /// Handles `Leave`.
    pub(super) async fn leave(&self, endpoint: &str) {
        self.cancel(endpoint).await;
        let port = plugin_pair::port(endpoint);
        for record in self.endpoints.records(|record| record.port == port).await {
            let Some(address) = record.addresses.first() else {
                continue;
            };
            let file = record.container.files.hosts.as_deref();
            if let Err(error) = edit_hosts(file, &record.container.id, |lines| {
                lines.remove(address.cidr.ip())
            }) {
                tracing::info!(%error, endpoint, "cannot remove an address from the hosts file of a container");
            }
        }
    }

    /// Stops waiting for an endpoint, and answering its DNS queries.
    pub(super) async fn cancel(&self, endpoint: &str) {
        let pending = self.pending.lock().await.remove(endpoint);
        if let Some(poller) = pending.and_then(|pending| pending.poller) {
            poller.abort();
            let _ = poller.await;
        }
        self.dns.leave(endpoint).await;
    }

    /// Prepares the containers that outlive their engine for its next start; see [`own_address::reveal`].
    pub(crate) async fn on_engine_stopped(&self) {
        for record in self
            .endpoints
            .records(|record| record.runtime == Runtime::Plugin)
            .await
        {
            if let Some(namespace) = &record.container.namespace
                && let Some(ns) = namespace.open().await
                && let Err(error) = own_address::reveal(&ns).await
            {
                tracing::info!(%error, container = record.container.name, "cannot prepare a container for Docker's restart");
            }
        }
    }
}

/// One run of the steps in one container.
struct Steps<'a> {
    finisher: &'a Finisher,
    guest: Netlink,
    interfaces: Vec<Interface>,
    container: &'a DockerContainer,
    networks: &'a [Known],
    occasion: Occasion,
}

impl Steps<'_> {
    /// Returns the own address; `None` if the container keeps Docker's.
    async fn set_own_address(&self, port: &gwbridge::Port) -> Result<Option<IpAddr>, NetError> {
        let exit = port.exit(&self.guest).await?;
        // A starting container joins its networks in random order.
        let current = match self.occasion {
            Occasion::Start => None,
            Occasion::Connect | Occasion::Update => Translation::at(&exit),
        };
        let networks = self.finisher.endpoints.control().node.networks();
        let Some(chosen) = primary::choose(&self.interfaces, current.as_ref(), self.container, &networks)
        else {
            return Ok(None);
        };
        let applied = own_address::apply(
            &self.guest,
            &exit,
            port.gateway().await?,
            chosen,
            &self.gateways(),
        )
        .await;
        let own = if applied.is_ok() {
            chosen.addresses.first()
        } else {
            None
        };
        OWN_ADDRESS.record_at(port.link().index, applied);
        Ok(own.map(|own| own.ip()))
    }

    /// Returns the addresses at which the container expects its host, on all networks that it has joined so far.
    fn gateways(&self) -> Vec<IpAddr> {
        let table = self.finisher.endpoints.control().node.networks();
        let with_exit = self
            .finisher
            .networks
            .all()
            .into_values()
            .filter(|one| !one.internal);
        let gateways = with_exit.filter_map(|one| Some(IpAddr::V4(one.host_address(&table)?.into())));
        let addresses = Vec::from_iter(self.interfaces.iter().flat_map(|one| &one.addresses));
        gateways
            .filter(|gateway| addresses.iter().any(|own| own.contains(*gateway)))
            .collect()
    }

    fn correct_hosts(&self, own: Option<IpAddr>) {
        let addresses = self.interfaces.iter().filter_map(|one| one.addresses.first());
        let addresses = Vec::from_iter(addresses.map(|address| address.ip()));
        let edited = edit_hosts(
            self.container.hosts_file.as_deref(),
            &self.container.id,
            |lines| {
                for address in &addresses {
                    lines.unmap(*address);
                }
                if let Some(own) = own {
                    lines.prefer(own, &addresses);
                }
            },
        );
        // A running container may have put anything into the file.
        if edited.is_ok() || self.occasion != Occasion::Update {
            for interface in &self.interfaces {
                hosts_file::FUNCTION.record_at(interface.port.index, edited.as_ref().copied());
            }
        }
    }

    /// Docker creates `docker_gwbridge` with an MTU of 1500, whatever its own options and the networks say.
    async fn limit_mtu(&self, port: &gwbridge::Port) -> Result<(), NetError> {
        let host = self.finisher.endpoints.netlink();
        let with_exit = self.networks.iter().filter(|network| !network.internal);
        let mut limits = Vec::from_iter(with_exit.filter_map(|network| network.outbound.mtu));
        limits.extend(routes::default_mtu(host).await?);
        if let Ok(bridge) = host.link(&self.finisher.docker_bridge).await {
            limits.push(bridge.mtu);
        }
        let Some(limit) = limits.into_iter().min() else {
            return Ok(());
        };
        routes::limit_default_mtu(&self.guest, &port.exit(&self.guest).await?, limit).await
    }

    /// Reports what the engine's settings make impossible.
    async fn check_engine(&self, port: &gwbridge::Port) -> Result<(), NetError> {
        let link = port.link();
        if self.networks.iter().any(Known::needs_outbound_ipv6)
            && !gwbridge::has_ipv6(self.finisher.endpoints.netlink()).await?
        {
            let reason = "Docker's network docker_gwbridge lacks enable_ipv6, which can't be changed while it has containers";
            OUTBOUND_IPV6.record_at(link.index, Err(reason));
        }
        // Docker sets this flag exactly if it runs without its proxy.
        if link.port.is_some_and(|flags| flags.hairpin) && !self.container.published.is_empty() {
            let reason = "Docker runs with userland-proxy=false, and forwards nothing between containers on docker_gwbridge";
            HAIRPIN.record_at(link.index, Err(reason));
        }
        Ok(())
    }
}

/// Edits the hosts file of the container with this ID, unless the user has mounted another one in its place.
fn edit_hosts(file: Option<&Path>, id: &str, change: impl FnOnce(&mut Lines)) -> io::Result<()> {
    match file {
        Some(file) if file.ends_with(format!("{id}/hosts")) => hosts_file::edit(&on_host(file), change),
        _ => Ok(()),
    }
}
