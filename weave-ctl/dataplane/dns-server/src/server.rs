//! DNS server: configuration, listeners, start and stop (control.md 2.4).
//!
//! [`DnsServer`] owns the listeners, one for each address, and stops them when it ends. The rest of
//! the daemon talks to it through a [`DnsServerHandle`]. The same types also run the servers inside
//! containers, which share the host's zone and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener as StdListener, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use weave_os::sockopt;
use weave_sockets::{DnsPart, SocketClaim, SocketKey};
use weave_types::address::ipv4;

use super::answer::{LocalDomain, QueryClient, QueryVerdict, ResponseBuilder};
use super::client_networks::{ClientNetworks, HostAddresses, QueryArrival, SecondaryClients};
use super::clients::{QueryAdmission, QuerySender, RestrictedClient};
use super::counters::{QueryCounters, QueryCounts};
use super::cpu_budget::CpuBudget;
use super::delayed::MAX_DELAYED;
use super::egress::{DnsEgress, EgressOpening};
use super::host_fallback::HostFallbackSettings;
use super::lookups::RecentLookups;
use super::quota::Quota;
use super::shadowing::OutsideNames;
use super::udp::Responder;
use super::upstream::{IN_CONTAINER_ADDRESS, ServerSource, Upstream, lock};
use super::{other_servers, tcp, udp};
use weave_names::containers::DnsClient;
use weave_names::zone::{SharedZone, Zone};
use weave_policy::domains::Clients;

/// Port of DNS.
pub const PORT: u16 = 53;
/// Preferred port of a server with [`DnsListenMode::Redirected`].
pub const REDIRECTED_PORT: u16 = 6753;
/// Maximum number of queries that wait for upstream servers. Each may take several sockets.
const MAX_PENDING: usize = 256;

/// Time for which queries in a container wait until Docker has described it: less than resolvers
/// wait for an answer.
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
    /// This port on the same addresses, to which firewall rules bring the queries for port 53 that
    /// no other server takes; and on the loopback address, where it is asked directly.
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
    /// Whether the queries of containers wait for [`DnsServerHandle::set_clients`], because an
    /// earlier daemon has left rules.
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

/// The context of a server inside a container: the host's upstream servers, and the container that
/// asks.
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
    /// Servers that the user has chosen for the sandbox in which this server runs.
    chosen: OnceLock<Arc<Upstream>>,
    pub(super) counters: Arc<QueryCounters>,
    /// Quota of queries that wait for upstream servers.
    pub(super) pending: Arc<Quota>,
    /// Quota of queries that wait for the zone.
    pub(super) delayed: Arc<Quota>,
    /// `None` for the server at the host's addresses, which has a thread of its own.
    budget: Option<CpuBudget>,
    /// Buffers shared by all servers inside containers.
    pub(super) responder: Arc<Mutex<Responder>>,
    networks: RwLock<ClientNetworks>,
    listen: DnsListenMode,
    listeners: Mutex<Listeners>,
    observer: OnceLock<FallbackObserver>,
}

/// Receiver of the settings for a fallback.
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

    /// Returns whether these servers are Docker's own, inside a container.
    pub(super) fn is_docker(&self, upstream: &Arc<Upstream>) -> bool {
        self.inside.is_some() && Arc::ptr_eq(upstream, &self.upstream)
    }

    /// Returns the servers for a client with egress rules. Docker's server may send its queries
    /// through the container's own interface, where those rules apply.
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
            // The port of a secondary interface may be reported later than that of the weave
            // interface.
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

    /// As [`ResponseBuilder::answer`], but holds the queries of clients with egress rules, and
    /// those for Docker's server.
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
                        if self.is_docker(self.upstream(builder.bypasses_docker)) =>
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
        let mut client = self.networks().client(arrival);

        if let Some((_, querier)) = &self.inside {
            client.querier = *querier.borrow();
        }

        client
    }

    /// Returns whether this server runs inside a container.
    pub(super) fn is_in_container(&self) -> bool {
        self.inside.is_some()
    }

    /// Does work for the clients of this server, at the expense of their budget.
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

    /// Waits briefly until the container in which this server runs is known. Its first process asks
    /// before Docker has reported its start.
    pub(super) async fn wait_until_identified(&self) {
        if let Some((_, querier)) = &self.inside {
            let mut querier = querier.clone();
            let identified = querier.wait_for(|querier| *querier != DnsClient::Unknown);
            let _ = tokio::time::timeout(DESCRIPTION_TIMEOUT, identified).await;
        }
    }

    fn networks(&self) -> RwLockReadGuard<'_, ClientNetworks> {
        self.networks.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn networks_mut(&self) -> RwLockWriteGuard<'_, ClientNetworks> {
        self.networks
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Handle of the running server for queries about its state. Cheap to clone.
#[derive(Clone)]
pub struct DnsServerHandle(pub(crate) Arc<DnsServerState>);

impl DnsServerHandle {
    /// Returns the names in wire format that a container must not get from Docker's server, which
    /// knows no projects.
    #[must_use]
    pub fn unsafe_with_docker(&self, querier: DnsClient) -> Vec<Vec<u8>> {
        self.0
            .zone
            .read()
            .unsafe_with_docker(querier, &self.0.local.domain)
    }

    /// Returns the address for the status and for containers. Unless it was given, that is the
    /// address of Docker's bridge if the server answers there, otherwise 0.0.0.0.
    #[must_use]
    pub fn address(&self) -> SocketAddrV4 {
        let port = match self.0.listen {
            DnsListenMode::At(given) => return self.addresses().first().copied().unwrap_or(given),
            DnsListenMode::Follow(port) => port,
            DnsListenMode::Redirected(_) => PORT,
        };

        let docker = lock(&self.0.listeners).docker;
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

    /// Returns the addresses for containers at which another program has the port.
    #[must_use]
    pub fn taken_addresses(&self) -> Vec<Ipv4Addr> {
        let listeners = lock(&self.0.listeners);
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

        // A server that listens on all addresses does not get those of the weave bridge.
        let is_exposed = self
            .0
            .networks()
            .host
            .exposed
            .iter()
            .any(|own| own.ip() == ip);
        if is_exposed {
            return self.addresses().iter().any(|address| *address.ip() == ip);
        }

        self.answers_at(ip)
    }

    /// Returns whether the server gets the queries for port 53 of this address at another port.
    #[must_use]
    pub fn is_redirected_at(&self, ip: Ipv4Addr) -> bool {
        self.addresses()
            .into_iter()
            .any(|address| *address.ip() == ip && self.0.listen.redirects_to(address))
    }

    /// Sets the attached containers with their egress rules. Must precede the opening of a new
    /// port, and follow the removal of an old one.
    pub fn set_clients(&self, clients: Clients) {
        let before = self.0.egress.clients().sandboxes();
        self.0.egress.set_clients(clients);
        self.0.record_arrival_times(&lock(&self.0.listeners));
        let after = self.0.egress.clients().sandboxes();
        if after != before {
            self.notify_observer();
        }
    }

    /// Sets the receiver of the addresses that such clients are about to get. Only the first call
    /// has an effect.
    pub fn set_opener(&self, opener: mpsc::UnboundedSender<EgressOpening>) {
        self.0.egress.opener.get_or_init(|| opener);
    }

    /// Returns whether this host would ask a server on behalf of the container at `client`, if that
    /// had egress rules. Until then, Docker's DNS server may ask it from inside the container.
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
        let gives_way =
            |address| self.0.listen.redirects_to(address) && other_servers::listen_at(ip);
        self.addresses()
            .into_iter()
            .any(|address| *address.ip() == ip && !gives_way(address))
    }

    /// Returns all addresses on which the server listens now.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddrV4> {
        let listeners = lock(&self.0.listeners);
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

        let names = (local.clone().beside_docker(), self.0.zone.clone());
        let docker = Upstream::new(ServerSource::Docker(udp.clone()), upstream.timeout());
        let server = DnsServer::new(
            names,
            (docker, Some((upstream.clone(), querier))),
            (
                self.0.counters.clone(),
                self.0.responder.clone(),
                self.0.egress.clone(),
            ),
            DnsListenMode::At(address),
        );

        let listener = Listener::start_in_container(&server.0.0, udp, tcp, address, claims);
        server.0.0.add_single(listener);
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
        self.0.networks().host.clone()
    }

    /// Sets the addresses that attached containers have besides those of weave.
    pub fn set_secondary_clients(&self, clients: SecondaryClients) {
        if self.0.networks().secondary != clients {
            let exits = clients.values().filter(|client| client.is_exit);
            self.0.zone.write().other_exits =
                exits.map(|client| client.weave_address.into()).collect();

            self.0.networks_mut().secondary = clients;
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
        self.0.networks_mut().host = addresses;

        let port = match self.0.listen {
            DnsListenMode::At(_) => return self.notify_observer(),
            DnsListenMode::Follow(port) => port,
            DnsListenMode::Redirected(port) => {
                wanted.insert(Ipv4Addr::LOCALHOST);
                port
            }
        };

        lock(&self.0.listeners).docker = docker;
        for listener in self.0.remove_unwanted(&wanted) {
            listener.stop().await;
        }
        self.0.start_listeners(wanted, port);
        self.notify_observer();
    }

    /// Has `notify` called with the settings for a fallback after each
    /// [`DnsServerHandle::set_addresses`]. `config` is the one with which the server was started.
    /// Only the first call has an effect.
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
        let listeners = lock(&self.0.listeners);
        let sandboxes = self.0.egress.clients().sandboxes();
        let (Some(sandboxes), false) = (sandboxes, listeners.closed) else {
            return;
        };

        let networks = self.0.networks().clone();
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
    /// Has the kernel record when each datagram arrives, if that matters. It then does so for all
    /// packets of the host.
    fn record_arrival_times(&self, listeners: &Listeners) {
        if !self.egress.clients().needs_arrival_times() {
            return;
        }

        for thread in listeners
            .all
            .values()
            .filter_map(|listener| listener.thread.as_ref())
        {
            // Every open socket accepts this option.
            let _ = sockopt::set(&*thread.socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, 1);
        }
    }

    /// Adds the listener of a server that has only one address.
    fn add_single(&self, listener: Listener) {
        let address = *listener.address.ip();
        self.upstream.set_own_addresses(vec![IpAddr::V4(address)]);
        let mut listeners = lock(&self.listeners);
        listeners.all.insert(address, listener);
        self.record_arrival_times(&listeners);
    }

    /// Removes and returns the listeners on addresses that are no longer wanted.
    fn remove_unwanted(&self, wanted: &BTreeSet<Ipv4Addr>) -> Vec<Listener> {
        let mut listeners = lock(&self.listeners);
        listeners.refused.retain(|address| wanted.contains(address));
        let others = listeners
            .all
            .extract_if(.., |address, _| !wanted.contains(address));
        others.map(|(_, listener)| listener).collect()
    }

    /// Starts listeners on the addresses that have none yet. Failures are retried at the next
    /// change of addresses.
    fn start_listeners(self: &Arc<Self>, wanted: BTreeSet<Ipv4Addr>, port: u16) {
        let mut listeners = lock(&self.listeners);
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
                // A local user can still occupy that port at a new address, which must not leave
                // containers without names.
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

/// UDP and TCP sockets on the same port, in the network namespace of the thread that created them.
pub struct DnsSockets {
    udp: UdpSocket,
    tcp: StdListener,
    address: SocketAddrV4,
    claims: [SocketClaim; 2],
}

impl DnsSockets {
    /// Opens the sockets of the server inside a container, or takes those of the previous daemon.
    /// The calling thread must be in the container's network namespace, whose inode number is
    /// `netns`.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn in_container(netns: u64) -> Result<Self, StartError> {
        let key = |part| SocketKey::Container(netns, part);
        Self::open(
            SocketAddrV4::new(IN_CONTAINER_ADDRESS, 0),
            key(DnsPart::Tcp),
            key(DnsPart::Udp),
        )
    }

    fn on_host(listen: SocketAddrV4) -> Result<Self, StartError> {
        Self::open(
            listen,
            SocketKey::Tcp(listen.into()),
            SocketKey::Udp(listen.into(), 0),
        )
    }

    /// Opens both sockets. Port 0 selects any free port.
    fn open(
        listen: SocketAddrV4,
        tcp_key: SocketKey,
        udp_key: SocketKey,
    ) -> Result<Self, StartError> {
        let (tcp, tcp_claim) = weave_sockets::open(tcp_key, || tcp::bind(listen))
            .map_err(StartError::of("TCP", listen))?;
        let port = tcp
            .local_addr()
            .map_err(StartError::of("TCP", listen))?
            .port();

        let address = SocketAddrV4::new(*listen.ip(), port);
        let (udp, udp_claim) = weave_sockets::open(udp_key, || udp::bind(address))
            .map_err(StartError::of("UDP", listen))?;

        Ok(Self {
            udp,
            tcp,
            address,
            claims: [tcp_claim, udp_claim],
        })
    }

    /// Returns the address of both sockets.
    #[must_use]
    pub fn address(&self) -> SocketAddrV4 {
        self.address
    }
}

/// UDP and TCP listener on one address. Stops when dropped.
struct Listener {
    address: SocketAddrV4,
    /// Thread that answers over UDP; `None` inside containers, where a task does.
    thread: Option<UdpThread>,
    tasks: Vec<JoinHandle<()>>,
    _claims: [SocketClaim; 2],
}

struct UdpThread {
    socket: Arc<UdpSocket>,
    /// Closing this pipe stops the thread.
    stop: io::PipeWriter,
    handle: std::thread::JoinHandle<()>,
}

impl Listener {
    fn start(shared: &Arc<DnsServerState>, listen: SocketAddrV4) -> Result<Self, StartError> {
        let DnsSockets {
            udp,
            tcp,
            address,
            claims,
        } = DnsSockets::on_host(listen)?;
        if shared.listen.redirects_to(address) {
            // The firewall rules know the sockets by this option.
            sockopt::set(&udp, libc::IPPROTO_IP, libc::IP_TRANSPARENT, 1)
                .map_err(StartError::of("UDP", listen))?;
            sockopt::set(&tcp, libc::IPPROTO_IP, libc::IP_TRANSPARENT, 1)
                .map_err(StartError::of("TCP", listen))?;
        }

        let tcp = TcpListener::from_std(tcp).map_err(StartError::of("TCP", listen))?;
        let udp = Arc::new(udp);
        let (stopped, stop) = io::pipe().map_err(StartError::of("UDP", listen))?;
        let (jobs, waiting) = mpsc::channel(MAX_PENDING + MAX_DELAYED);
        let ours = (shared.clone(), udp.clone(), stopped);
        let handle = std::thread::Builder::new()
            .name("dns".to_owned())
            .spawn(move || udp::serve(&ours.0, &ours.1, &ours.2, &jobs))
            .map_err(StartError::of("UDP", listen))?;

        // Same wording as Weave Net (cli.md 5).
        tracing::info!("Listening for DNS queries on {address}");
        Ok(Self {
            address,
            tasks: vec![
                tokio::spawn(udp::forward(shared.clone(), udp.clone(), waiting)),
                tokio::spawn(tcp::serve(shared.clone(), tcp)),
            ],
            thread: Some(UdpThread {
                socket: udp,
                stop,
                handle,
            }),
            _claims: claims,
        })
    }

    fn start_in_container(
        shared: &Arc<DnsServerState>,
        udp: Arc<tokio::net::UdpSocket>,
        tcp: TcpListener,
        address: SocketAddrV4,
        claims: [SocketClaim; 2],
    ) -> Self {
        let (jobs, waiting) = mpsc::channel(MAX_PENDING + MAX_DELAYED);
        let answers = udp::serve_task(shared.clone(), udp.clone(), jobs);
        tracing::debug!(%address, "Listening for DNS queries in a container");

        Self {
            address,
            thread: None,
            _claims: claims,
            tasks: vec![
                tokio::spawn(answers),
                tokio::spawn(udp::forward(shared.clone(), udp, waiting)),
                tokio::spawn(tcp::serve(shared.clone(), tcp)),
            ],
        }
    }

    /// Stops the listener and waits until its port is free.
    async fn stop(mut self) {
        self.halt();
        for task in &mut self.tasks {
            let _ = task.await;
        }
    }

    fn halt(&mut self) {
        if let Some(thread) = self.thread.take() {
            drop(thread.stop);
            let _ = thread.handle.join();
        }
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.halt();
    }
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
        let common = (
            Arc::default(),
            Arc::new(Mutex::new(responder)),
            Arc::new(egress),
        );

        let server = Self::new(
            (config.local, zone),
            (upstream, None),
            common,
            config.listen,
        );

        if let DnsListenMode::At(address) = config.listen {
            let shared = &server.0.0;
            shared.add_single(Listener::start(shared, address)?);
        }
        Ok(server)
    }

    /// Creates a server without listeners.
    fn new(
        (local, zone): (LocalDomain, SharedZone),
        (upstream, inside): (Upstream, Option<Inside>),
        (counters, responder, egress): (Arc<QueryCounters>, Arc<Mutex<Responder>>, Arc<DnsEgress>),
        listen: DnsListenMode,
    ) -> Self {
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
        let mut listeners = lock(&self.0.0.listeners);
        listeners.closed = true;
        std::mem::take(&mut listeners.all)
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.close();
    }
}
