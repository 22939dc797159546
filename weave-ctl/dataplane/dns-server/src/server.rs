//! DNS server: configuration, listeners, start and stop (control.md 2.4).
//!
//! [`DnsServer`] owns the listeners, one for each address, and stops them when it ends. The rest of
//! the daemon talks to it through a [`DnsServerHandle`]. The same types also run the servers inside
//! containers, which share the host's zone and counters.

mod listener;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use weave_os::sockopt;
use weave_types::address::ipv4;

pub use self::listener::DnsSockets;
use self::listener::Listener;
use super::answer::{LocalDomain, QueryClient, QueryVerdict, ResponseBuilder};
use super::client_networks::{ClientNetworks, HostAddresses, QueryArrival, SecondaryClients};
use super::clients::{QueryAdmission, QuerySender, RestrictedClient};
use super::counters::{QueryCounters, QueryCounts};
use super::cpu_budget::CpuBudget;
use super::delayed::MAX_DELAYED;
use super::egress::{DnsEgress, EgressOpening};
use super::fallback::host::HostFallbackSettings;
use super::lookups::RecentLookups;
use super::other_servers;
use super::quota::Quota;
use super::shadowing::OutsideNames;
use super::udp::Responder;
use super::upstream::{ServerSource, Upstream};
use weave_names::containers::DnsClient;
use weave_names::zone::{SharedZone, Zone};
use weave_policy::domains::Clients;

/// Port of DNS.
pub const PORT: u16 = 53;
/// Preferred port of a server with [`DnsListenMode::Redirected`].
pub const REDIRECTED_PORT: u16 = 6753;
/// Maximum number of queries that wait for upstream servers. Each may take several sockets.
const MAX_PENDING: usize = 256;

/// Maximum time for which queries in a container wait for Docker to report which container it is.
/// This is shorter than the timeout of common resolvers.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Addresses to listen on, over UDP and TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DnsListenMode {
    /// This address. The start fails if the address is in use.
    At(SocketAddrV4),
    /// This port on the addresses passed to [`DnsServerHandle::set_addresses`], as far as the port
    /// is free there. Listening on 0.0.0.0 instead would keep other DNS servers from running on
    /// this host.
    Follow(u16),
    /// This port on the same addresses as `Follow`. Firewall rules redirect queries for port 53 to
    /// it, unless another server listens there. The server also listens on the loopback address,
    /// where the host queries it directly.
    Redirected(u16),
}

impl DnsListenMode {
    /// Returns whether the firewall brings queries for port 53 to the sockets at this address.
    pub(crate) fn redirects_to(self, address: SocketAddrV4) -> bool {
        self == Self::Redirected(address.port()) && !address.ip().is_loopback()
    }

    /// Keeps a server that listens at these addresses from sending queries to itself.
    pub(crate) fn exclude_from(
        self,
        upstream: &Upstream,
        addresses: impl Iterator<Item = SocketAddrV4>,
    ) {
        let mut own = Vec::new();
        let mut redirected = Vec::new();
        for address in addresses {
            if self.redirects_to(address) {
                redirected.push(*address.ip());
            } else if self != Self::Redirected(address.port()) {
                own.push(IpAddr::V4(*address.ip()));
            }
        }

        upstream.set_own_addresses(own);
        upstream.set_redirected_addresses(redirected);
    }
}

/// Configuration of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Domain and TTL of the names in this cluster.
    pub local: LocalDomain,
    /// Where the server accepts queries.
    pub listen: DnsListenMode,
    /// Time that upstream servers have to answer.
    pub fallback_timeout: Duration,
    /// File with the upstream servers, in the format of resolv.conf(5); `None` for no upstream
    /// servers.
    pub resolv_conf: Option<PathBuf>,
    /// Port of the upstream servers.
    pub upstream_port: u16,
    /// Whether an earlier daemon has left egress rules behind. If so, the queries of containers
    /// wait until [`DnsServerHandle::set_clients`] has provided those rules.
    pub awaits_policy: bool,
}

/// Error of a server that cannot listen on its address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for DNS queries on {transport} {address}: {error}{advice}")]
pub struct StartError {
    transport: &'static str,
    address: SocketAddrV4,
    error: io::Error,
    advice: &'static str,
}

impl StartError {
    fn new(transport: &'static str, address: SocketAddrV4, error: io::Error) -> Self {
        let advice = match error.kind() {
            io::ErrorKind::AddrInUse => {
                ". Another DNS server runs there: choose another address with --dns-listen-address, or do without \
                 with --no-dns"
            }
            _ => "",
        };

        Self {
            transport,
            address,
            error,
            advice,
        }
    }

    /// Returns a function for `map_err` that wraps the error of this socket.
    fn of(transport: &'static str, address: SocketAddrV4) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::new(transport, address, error)
    }
}

/// Extra state of a server inside a container: the host's upstream servers, and the identity of the
/// container.
type Inside = (Arc<Upstream>, watch::Receiver<DnsClient>);

/// State shared by the listeners.
pub(crate) struct DnsServerState {
    pub(super) local: LocalDomain,
    pub(super) zone: SharedZone,
    upstream: Arc<Upstream>,
    inside: Option<Inside>,
    started: Instant,
    pub(super) outside: Arc<OutsideNames>,
    pub(super) egress: Arc<DnsEgress>,
    /// Upstream servers that the user has configured with `--dns`, if this server runs in a
    /// sandbox.
    chosen: OnceLock<Arc<Upstream>>,
    pub(super) counters: Arc<QueryCounters>,
    /// Quota of queries that wait for upstream servers.
    pub(super) pending: Arc<Quota>,
    /// Quota of queries that wait for the zone.
    pub(super) delayed: Arc<Quota>,
    /// Limit on the processor time spent on a container's queries. `None` for the server at the
    /// host's addresses, which has its own thread.
    budget: Option<CpuBudget>,
    /// Buffers shared by all servers inside containers.
    pub(super) responder: Arc<Mutex<Responder>>,
    networks: RwLock<ClientNetworks>,
    listen: DnsListenMode,
    listeners: Mutex<Listeners>,
    observer: OnceLock<FallbackObserver>,
}

/// Callback that receives the settings with which the standby process can answer in this server's
/// place.
struct FallbackObserver {
    config: Config,
    notify: Box<dyn Fn(HostFallbackSettings) + Send + Sync>,
}

/// Listeners of a server.
#[derive(Default)]
struct Listeners {
    all: BTreeMap<Ipv4Addr, Listener>,
    /// Addresses that could not be bound and for which a warning has been logged.
    refused: BTreeSet<Ipv4Addr>,
    /// Address of Docker's bridge.
    docker: Option<Ipv4Addr>,
    /// True once the server has been stopped.
    closed: bool,
}

impl DnsServerState {
    /// Returns the servers for a query that this one does not answer.
    pub(super) fn upstream(&self, bypasses_docker: bool) -> &Arc<Upstream> {
        match &self.inside {
            Some((of_host, _)) if bypasses_docker => of_host,
            _ => &self.upstream,
        }
    }

    /// Returns whether `upstream` is Docker's embedded DNS server.
    pub(super) fn is_docker(&self, upstream: &Arc<Upstream>) -> bool {
        self.inside.is_some() && Arc::ptr_eq(upstream, &self.upstream)
    }

    /// Returns the upstream servers for a client with egress rules. Docker's server is avoided
    /// where possible, because it may forward through the container's own interface, where the
    /// rules apply.
    pub(super) fn upstream_for(
        &self,
        client: &RestrictedClient,
        querier: DnsClient,
    ) -> &Arc<Upstream> {
        let Some((of_host, _)) = &self.inside else {
            return &self.upstream;
        };

        let zone = self.zone.read();
        let chosen = zone.containers.nameservers(querier);
        if chosen.is_empty() {
            return of_host;
        }
        if !client.rules.limits_lookups() {
            return &self.upstream;
        }

        self.chosen
            .get_or_init(|| Arc::new(of_host.with_servers(chosen)))
    }

    /// Returns the egress rules for a query.
    pub(super) fn admit(
        &self,
        zone: &Zone,
        querier: DnsClient,
        arrival: &QueryArrival,
    ) -> QueryAdmission {
        let clients = self.egress.clients();

        match querier {
            DnsClient::Host => QueryAdmission::Unrestricted,
            // Check the source address first, and then the container's weave address. A secondary
            // interface may be reported later than the weave interface, and must not escape the
            // rules.
            DnsClient::Address(address) => {
                match clients.admit(QuerySender::At(arrival.source.into(), arrival.time)) {
                    QueryAdmission::Unrestricted if address != arrival.source => {
                        clients.admit(QuerySender::At(address, arrival.time))
                    }
                    admission => admission,
                }
            }
            DnsClient::Container(_) | DnsClient::Unknown => {
                let address = zone.containers.weave_address_of(querier);
                clients.admit(QuerySender::Inside(address, self.started))
            }
        }
    }

    /// Like [`ResponseBuilder::answer`], but returns `Hold` for clients with egress rules and for
    /// queries that go to Docker's server. The caller then passes them to `held::answer`.
    pub(super) fn answer(
        &self,
        builder: &mut ResponseBuilder<impl rand::Rng>,
        request: &[u8],
        zone: &Zone,
        client: QueryClient,
        arrival: &QueryArrival,
        out: &mut Vec<u8>,
    ) -> QueryVerdict {
        out.clear();
        match self.admit(zone, client.querier, arrival) {
            QueryAdmission::Unrestricted => {
                match builder.answer(request, zone, &self.outside, client, out) {
                    QueryVerdict::Forward
                        if builder.reverse_zone.is_some()
                            || self.is_docker(self.upstream(builder.bypasses_docker)) =>
                    {
                        QueryVerdict::Delay
                    }
                    verdict => verdict,
                }
            }
            QueryAdmission::Unknown | QueryAdmission::Restricted(_) => QueryVerdict::Delay,
            QueryAdmission::Ended => QueryVerdict::Ignore,
        }
    }

    /// Returns the sender of a query. Inside a container, that is always the container.
    pub(super) fn identify(&self, arrival: &QueryArrival) -> QueryClient {
        let mut client = self.networks.read().client(arrival);

        if let Some((_, querier)) = &self.inside {
            client.querier = *querier.borrow();
        }

        client
    }

    /// Returns whether this server runs inside a container.
    pub(super) fn is_in_container(&self) -> bool {
        self.inside.is_some()
    }

    /// Runs `work`, and charges its processor time to the container's budget, if there is one.
    pub(super) async fn charge<F: Future>(&self, work: F) -> F::Output {
        match &self.budget {
            Some(budget) => budget.charge(work).await,
            None => work.await,
        }
    }

    /// Waits until the budget allows further queries.
    pub(super) async fn wait_for_budget(&self) {
        if let Some(budget) = &self.budget {
            budget.wait().await;
        }
    }

    /// Waits briefly until the container in which this server runs is known. A container's first
    /// process can send queries before Docker has reported that the container has started.
    pub(super) async fn wait_until_identified(&self) {
        if let Some((_, querier)) = &self.inside {
            let mut querier = querier.clone();
            let identified = querier.wait_for(|querier| *querier != DnsClient::Unknown);
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a client that stays unidentified is answered as such"
            )]
            let _ = tokio::time::timeout(DESCRIPTION_TIMEOUT, identified).await;
        }
    }
}

/// Handle of the running server for queries about its state. Cheap to clone.
#[derive(Clone)]
pub struct DnsServerHandle(pub(crate) Arc<DnsServerState>);

impl DnsServerHandle {
    /// Returns the names, in wire format, that Docker's server must not resolve for a container. It
    /// does not separate Compose projects, so it could answer with the wrong container.
    #[must_use]
    pub fn unsafe_with_docker(&self, querier: DnsClient) -> Vec<Vec<u8>> {
        self.0
            .zone
            .read()
            .unsafe_with_docker(querier, &self.0.local.domain)
    }

    /// Returns the address that the status shows and that containers should query. Unless the user
    /// has configured one, that is the address of Docker's bridge if the server answers there, and
    /// otherwise 0.0.0.0.
    #[must_use]
    pub fn address(&self) -> SocketAddrV4 {
        let port = match self.0.listen {
            DnsListenMode::At(given) => return self.addresses().first().copied().unwrap_or(given),
            DnsListenMode::Follow(port) => port,
            DnsListenMode::Redirected(_) => PORT,
        };

        let docker = self.0.listeners.lock().docker;
        let docker = docker.filter(|docker| self.answers_at(*docker));
        SocketAddrV4::new(docker.unwrap_or(Ipv4Addr::UNSPECIFIED), port)
    }

    /// Returns the address for queries of this host.
    #[must_use]
    pub fn lookup_address(&self) -> SocketAddrV4 {
        let DnsListenMode::Redirected(port) = self.0.listen else {
            return self.address();
        };

        let direct = SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
        if self.addresses().contains(&direct) {
            direct
        } else {
            self.address()
        }
    }

    /// Returns the host addresses at which containers would query this server, but where another
    /// program uses the DNS port.
    #[must_use]
    pub fn taken_addresses(&self) -> Vec<Ipv4Addr> {
        let listeners = self.0.listeners.lock();
        let mut taken = listeners.refused.clone();
        taken.extend(listeners.docker);
        drop(listeners);

        taken.retain(|ip| !ip.is_loopback() && !self.answers_at(*ip));
        taken.into_iter().collect()
    }

    /// Returns whether a container's query for port 53 of this address of the host reaches this
    /// server, and no other.
    #[must_use]
    pub fn serves_containers_at(&self, ip: Ipv4Addr) -> bool {
        if let DnsListenMode::At(given) = self.0.listen {
            return given.port() == PORT && [ip, Ipv4Addr::UNSPECIFIED].contains(given.ip());
        }

        // On the weave bridge, queries reach this server even if another one listens on 0.0.0.0, so
        // it is enough to have a listener at the address.
        let is_exposed = self
            .0
            .networks
            .read()
            .host
            .exposed
            .iter()
            .any(|own| own.ip() == ip);
        if is_exposed {
            return self.addresses().iter().any(|address| *address.ip() == ip);
        }

        self.answers_at(ip)
    }

    /// Returns whether the firewall redirects queries for port 53 of this address to this server.
    #[must_use]
    pub fn is_redirected_at(&self, ip: Ipv4Addr) -> bool {
        self.addresses()
            .into_iter()
            .any(|address| *address.ip() == ip && self.0.listen.redirects_to(address))
    }

    /// Sets the attached containers and their egress rules. Call this before a new container's port
    /// carries traffic, and only after the port of an old container has been removed.
    pub fn set_clients(&self, clients: Clients) {
        let before = self.0.egress.clients().sandboxes();
        self.0.egress.set_clients(clients);
        self.0.record_arrival_times(&self.0.listeners.lock());
        let after = self.0.egress.clients().sandboxes();
        if after != before {
            self.notify_observer();
        }
    }

    /// Sets the channel on which the server asks for resolved addresses to be allowed for a
    /// container with egress rules. Only the first call has an effect.
    pub fn set_opener(&self, opener: mpsc::UnboundedSender<EgressOpening>) {
        self.0.egress.opener.get_or_init(|| opener);
    }

    /// Returns whether this host would query `server` on behalf of the container at `client` if
    /// that container had egress rules. Without rules, Docker's DNS server may query it from inside
    /// the container.
    #[must_use]
    pub fn would_forward(&self, client: IpAddr, server: SocketAddr) -> bool {
        self.0.upstream.servers().contains(&server)
            && self
                .0
                .zone
                .read()
                .containers
                .uses_hosts_servers(DnsClient::Address(client))
    }

    /// Returns the recent lookups of containers.
    #[must_use]
    pub fn lookups(&self) -> &RecentLookups {
        &self.0.egress.lookups
    }

    fn answers_at(&self, ip: Ipv4Addr) -> bool {
        self.addresses()
            .into_iter()
            .any(|address| *address.ip() == ip && !self.yields_to_other_server(address))
    }

    /// Returns whether the queries for port 53 go to another server instead of being redirected to
    /// the listener at `address`.
    fn yields_to_other_server(&self, address: SocketAddrV4) -> bool {
        self.0.listen.redirects_to(address)
            && other_servers::listen_at(*address.ip()).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot tell whether another DNS server listens");
                false
            })
    }

    /// Returns all addresses on which the server listens now.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddrV4> {
        let listeners = self.0.listeners.lock();
        listeners
            .all
            .values()
            .map(|listener| listener.address)
            .collect()
    }

    /// Returns the current upstream servers, with their port only if it is not 53.
    #[must_use]
    pub fn upstream(&self) -> Vec<String> {
        self.0
            .upstream
            .servers()
            .iter()
            .map(|server| match server.port() {
                PORT => server.ip().to_string(),
                _ => server.to_string(),
            })
            .collect()
    }

    /// Starts a second server with the same names inside a container in which Docker runs a DNS
    /// server of its own. All other names are resolved by Docker's server. The second server has no
    /// thread and no file descriptors except these sockets. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the runtime does not accept the sockets.
    pub fn start_in_container(
        &self,
        sockets: DnsSockets,
        querier: watch::Receiver<DnsClient>,
    ) -> io::Result<DnsServer> {
        let DnsServerState {
            local, upstream, ..
        } = &*self.0;
        let DnsSockets {
            udp,
            tcp,
            address,
            claims,
        } = sockets;

        udp.set_nonblocking(true)?;
        let udp = Arc::new(tokio::net::UdpSocket::from_std(udp)?);
        let tcp = TcpListener::from_std(tcp)?;

        let docker = Upstream::new(ServerSource::Docker(udp.clone()), upstream.timeout());
        let server = DnsServer::new(ServerParts {
            local: local.clone().beside_docker(),
            zone: self.0.zone.clone(),
            upstream: docker,
            inside: Some((upstream.clone(), querier)),
            counters: self.0.counters.clone(),
            responder: self.0.responder.clone(),
            egress: self.0.egress.clone(),
            listen: DnsListenMode::At(address),
        });

        let listener = Listener::start_in_container(server.state(), udp, tcp, address, claims);
        server.state().add_single(listener);
        Ok(server)
    }

    /// Returns the number of queries since the start, by outcome.
    #[must_use]
    pub fn counts(&self) -> QueryCounts {
        self.0.counters.counts()
    }

    /// Returns the addresses that were last passed to [`Self::set_addresses`].
    #[must_use]
    pub fn host_addresses(&self) -> HostAddresses {
        self.0.networks.read().host.clone()
    }

    /// Sets the addresses that attached containers have besides those of weave.
    pub fn set_secondary_clients(&self, clients: SecondaryClients) {
        if self.0.networks.read().secondary != clients {
            let exits = clients.values().filter(|client| client.is_exit);
            self.0.zone.write().other_exits =
                exits.map(|client| client.weave_address.into()).collect();

            self.0.networks.write().secondary = clients;
            self.notify_observer();
        }
    }

    /// Sets the addresses of the host and the subnets of its clients. Except with
    /// [`DnsListenMode::At`], starts and stops listeners to match the addresses of Docker's bridge
    /// and the weave bridge; without Docker, the loopback address takes the place of its bridge.
    /// Must be called inside a tokio runtime.
    pub async fn set_addresses(&self, addresses: HostAddresses) {
        let docker = addresses.docker;
        let mut wanted: BTreeSet<Ipv4Addr> = ipv4(&addresses.exposed)
            .map(|own| own.addr.into())
            .collect();
        wanted.insert(docker.unwrap_or(Ipv4Addr::LOCALHOST));

        self.0
            .upstream
            .set_unchecked_bridges(addresses.unchecked_bridges.clone());
        self.0.networks.write().host = addresses;

        let port = match self.0.listen {
            DnsListenMode::At(_) => return self.notify_observer(),
            DnsListenMode::Follow(port) => port,
            DnsListenMode::Redirected(port) => {
                wanted.insert(Ipv4Addr::LOCALHOST);
                port
            }
        };

        self.0.listeners.lock().docker = docker;
        for listener in self.0.remove_unwanted(&wanted) {
            listener.stop().await;
        }
        self.0.start_listeners(wanted, port);
        self.notify_observer();
    }

    /// Registers `notify`, which receives the settings for the standby process's DNS fallback after
    /// each [`DnsServerHandle::set_addresses`]. `config` must be the configuration with which the
    /// server was started. Only the first call has an effect.
    pub fn observe(
        &self,
        config: Config,
        notify: impl Fn(HostFallbackSettings) + Send + Sync + 'static,
    ) {
        self.0.observer.get_or_init(|| FallbackObserver {
            config,
            notify: Box::new(notify),
        });
    }

    fn notify_observer(&self) {
        let Some(FallbackObserver { config, notify }) = self.0.observer.get() else {
            return;
        };
        let addresses = self.addresses();

        let named = Arc::clone(&self.0.zone.read().networks);
        let internal = named.in_force().filter(|entry| entry.network.internal);
        let internal_subnets = internal.map(|entry| entry.network.subnet.into()).collect();

        // The lock keeps older settings from being saved after newer ones.
        let listeners = self.0.listeners.lock();
        let sandboxes = self.0.egress.clients().sandboxes();
        let (Some(sandboxes), false) = (sandboxes, listeners.closed) else {
            return;
        };

        let networks = self.0.networks.read().clone();
        let resolv_conf = config.resolv_conf.as_ref();
        notify(HostFallbackSettings {
            domain: config.local.domain.clone(),
            listen: config.listen,
            addresses,
            networks,
            sandboxes,
            internal_subnets,
            resolv_conf: resolv_conf.and_then(|path| std::path::absolute(path).ok()),
            upstream_port: config.upstream_port,
            timeout: config.fallback_timeout,
        });
    }
}

impl DnsServerState {
    /// Enables receive timestamps on the UDP sockets, but only if egress rules need them, because
    /// the kernel then timestamps every packet of the host.
    fn record_arrival_times(&self, listeners: &Listeners) {
        if !self.egress.clients().needs_arrival_times() {
            return;
        }

        for thread in listeners
            .all
            .values()
            .filter_map(|listener| listener.thread.as_ref())
        {
            if let Err(error) =
                sockopt::set(&*thread.socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, 1)
            {
                tracing::warn!(%error, "cannot record when DNS queries arrive");
            }
        }
    }

    /// Adds the listener of a server that has only one address.
    fn add_single(&self, listener: Listener) {
        let address = *listener.address.ip();
        self.upstream.set_own_addresses(vec![IpAddr::V4(address)]);
        let mut listeners = self.listeners.lock();
        listeners.all.insert(address, listener);
        self.record_arrival_times(&listeners);
    }

    /// Removes and returns the listeners on addresses that are no longer wanted.
    fn remove_unwanted(&self, wanted: &BTreeSet<Ipv4Addr>) -> Vec<Listener> {
        let mut listeners = self.listeners.lock();
        listeners.refused.retain(|address| wanted.contains(address));
        let others = listeners
            .all
            .extract_if(.., |address, _| !wanted.contains(address));
        others.map(|(_, listener)| listener).collect()
    }

    /// Starts listeners on the addresses that have none yet. Failures are retried at the next
    /// change of addresses.
    fn start_listeners(self: &Arc<Self>, wanted: BTreeSet<Ipv4Addr>, port: u16) {
        let mut listeners = self.listeners.lock();
        if listeners.closed {
            return;
        }

        for ip in wanted {
            if listeners.all.contains_key(&ip) {
                continue;
            }

            let address = SocketAddrV4::new(ip, port);
            let mut started = Listener::start(self, address);
            if started.is_err() && self.listen.redirects_to(address) {
                // A local user may have bound the redirected port at this new address first. Fall
                // back to port 53, so that containers still have DNS.
                started = Listener::start(self, SocketAddrV4::new(ip, PORT));
            }

            match started {
                Ok(listener) => {
                    listeners.refused.remove(&ip);
                    listeners.all.insert(ip, listener);
                }
                Err(error) if listeners.refused.insert(ip) => {
                    tracing::warn!(%error, %ip, "DNS queries to an address are not answered");
                }
                Err(_) => {}
            }
        }

        self.record_arrival_times(&listeners);
        let addresses = listeners.all.values().map(|listener| listener.address);
        self.listen.exclude_from(&self.upstream, addresses);
    }
}

/// Everything that is needed to create a server, on the host or inside a container.
struct ServerParts {
    local: LocalDomain,
    zone: SharedZone,
    upstream: Upstream,
    inside: Option<Inside>,
    counters: Arc<QueryCounters>,
    responder: Arc<Mutex<Responder>>,
    egress: Arc<DnsEgress>,
    listen: DnsListenMode,
}

/// Running DNS server; [`DnsServer::stop`] ends it.
pub struct DnsServer(DnsServerHandle);

impl DnsServer {
    /// Starts the server. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the address of [`DnsListenMode::At`] is not available.
    pub fn start(config: Config, zone: SharedZone) -> Result<Self, StartError> {
        let source = ServerSource::File(config.resolv_conf, config.upstream_port);
        let upstream = Upstream::new(source, config.fallback_timeout);
        let responder = Responder::new(config.local.clone().beside_docker());
        let egress = DnsEgress::new(
            crate::wire::text(&config.local.domain),
            config.awaits_policy,
        );

        let server = Self::new(ServerParts {
            local: config.local,
            zone,
            upstream,
            inside: None,
            counters: Arc::default(),
            responder: Arc::new(Mutex::new(responder)),
            egress: Arc::new(egress),
            listen: config.listen,
        });

        if let DnsListenMode::At(address) = config.listen {
            let shared = server.state();
            shared.add_single(Listener::start(shared, address)?);
        }
        Ok(server)
    }

    /// Creates a server without listeners.
    fn new(parts: ServerParts) -> Self {
        let ServerParts {
            local,
            zone,
            upstream,
            inside,
            counters,
            responder,
            egress,
            listen,
        } = parts;

        let upstream = Arc::new(upstream);
        let of_host = inside.as_ref().map_or(&upstream, |(of_host, _)| of_host);
        let shared = Arc::new(DnsServerState {
            local,
            zone,
            outside: Arc::new(OutsideNames::new(Arc::clone(of_host))),
            upstream,
            budget: inside.as_ref().map(|_| CpuBudget::new()),
            inside,
            started: Instant::now(),
            counters,
            egress,
            chosen: OnceLock::new(),
            pending: Quota::new(MAX_PENDING),
            delayed: Quota::new(MAX_DELAYED),
            responder,
            networks: RwLock::new(ClientNetworks {
                is_open: matches!(listen, DnsListenMode::At(_)),
                ..ClientNetworks::default()
            }),
            listen,
            listeners: Mutex::default(),
            observer: OnceLock::new(),
        });
        Self(DnsServerHandle(shared))
    }

    fn state(&self) -> &Arc<DnsServerState> {
        let Self(handle) = self;
        &handle.0
    }

    /// Returns a handle for queries about the server's state.
    #[must_use]
    pub fn handle(&self) -> DnsServerHandle {
        self.0.clone()
    }

    /// Stops the server and waits until its ports are free.
    pub async fn stop(self) {
        for listener in self.close().into_values() {
            listener.stop().await;
        }
    }

    fn close(&self) -> BTreeMap<Ipv4Addr, Listener> {
        let mut listeners = self.state().listeners.lock();
        listeners.closed = true;
        std::mem::take(&mut listeners.all)
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.close();
    }
}
