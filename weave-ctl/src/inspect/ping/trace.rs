//! Follows a connection from its name to its server, and stops at the first thing that fails.
//!
//! A `ConnectionTrace` first turns the two names into `PingPair`s of replicas. For each pair it
//! then checks the route, network policy and the path between the hosts, and has the client's host
//! send real packets. The steps that have worked and the first fault make up a `PingAttempt`.

mod path;
mod policy;
mod service;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Mutex;
use weave_doctor::FindingCode;
use weave_inspect::messages::{
    ClusterView, Container, ContainerState, Host, Kind, Outcome as Probed, Probe, RunProbe,
    Silence, Test, Wanted,
};
use weave_inspect::resolve::UnresolvedName;
use weave_inspect::services::ServiceCall;
use weave_policy::workload::{Port, has_ports};
use weave_types::hostname::Hostname;

use self::policy::question;
use super::fault::{PingFault, PingFaultCause};
use crate::client::DaemonClient;
use crate::inspect::meaning::{ResolvedDestination, group_by_meaning};
use crate::inspect::{TIMEOUT, call, latency, names, query_cluster};

pub(super) const ECHO: Port = Port {
    protocol: 1,
    number: 0,
};
pub(super) const UDP: u8 = 17;

/// Connection to test.
pub(super) struct PingPair {
    client: Container,
    /// `None` for an address that no known container or host has.
    server: Option<Container>,
    /// Addresses of the destination; none for a domain name.
    targets: Vec<IpAddr>,
    /// Destination as the user has written it.
    text: String,
    port: Port,
    /// If the destination is a backend of a Kubernetes Service: the call to that Service, and the
    /// Service's port.
    call: Option<(Arc<ServiceCall>, Port)>,
}

impl PingPair {
    /// Returns the names of the client's host and the server's.
    pub(super) fn hosts(&self) -> Option<[&str; 2]> {
        Some([&self.client.host, &self.server.as_ref()?.host])
    }

    /// Creates a pair, and orders the addresses so that those on a shared network come first.
    fn new(
        client: &Container,
        server: Option<&Container>,
        mut targets: Vec<IpAddr>,
        port: Port,
    ) -> Self {
        let Some(server) = server else {
            return Self {
                client: client.clone(),
                server: None,
                targets,
                text: String::new(),
                port,
                call: None,
            };
        };

        let server = server.facing(client);
        targets.sort_by_key(|target| server.addresses.iter().position(|own| own == target));

        Self {
            client: client.facing(&server),
            server: Some(server),
            targets,
            text: String::new(),
            port,
            call: None,
        }
    }
}

/// Addresses between which the test packets are sent.
#[derive(Clone, Copy)]
struct AddressPair {
    source: IpAddr,
    target: IpAddr,
}

/// Result of testing a [`PingPair`].
pub(super) struct PingAttempt {
    /// Topic and text of each step that worked.
    pub(super) steps: Vec<(&'static str, String)>,
    pub(super) result: Result<String, PingFault>,
}

/// Fresh view of the cluster for explaining lost packets, with the time at which its query started.
/// All traces share it, so that simultaneous losses cause only one query.
#[derive(Default)]
pub(super) struct LaterView(Mutex<Option<(Instant, Arc<ClusterView>)>>);

impl LaterView {
    /// Returns a view whose query started no earlier than `lost_at`, running `query` if necessary.
    /// An older view might not reflect the loss.
    async fn since(
        &self,
        lost_at: Instant,
        query: impl Future<Output = ClusterView>,
    ) -> Arc<ClusterView> {
        let mut latest = self.0.lock().await;
        if let Some((started, view)) = &*latest
            && *started >= lost_at
        {
            return Arc::clone(view);
        }

        let started = Instant::now();
        let view = Arc::new(query.await);
        *latest = Some((started, Arc::clone(&view)));
        view
    }
}

/// Test of one connection, with the steps that have worked so far.
#[derive(Clone)]
pub(super) struct ConnectionTrace<'a> {
    client: &'a DaemonClient,
    view: &'a ClusterView,
    later: &'a LaterView,
    steps: Vec<(&'static str, String)>,
}

impl<'a> ConnectionTrace<'a> {
    pub(super) fn new(
        client: &'a DaemonClient,
        view: &'a ClusterView,
        later: &'a LaterView,
    ) -> Self {
        Self {
            client,
            view,
            later,
            steps: Vec::new(),
        }
    }

    fn step(&mut self, topic: &'static str, text: String) {
        self.steps.push((topic, text));
    }

    /// Returns the connections to test: from the first source to every destination, and from every
    /// other source to the first destination. That covers each replica without a quadratic number
    /// of probes.
    pub(super) async fn pairs(
        &self,
        from: &str,
        to: &str,
        port: Port,
    ) -> Result<Vec<PingPair>, PingFault> {
        let clients = self.find(from, None)?;
        let near = clients.first().map(|client| client.end.namespace.as_str());
        let to = self.view.follow_aliases(to, near.unwrap_or_default());

        if let Some(call) = self.view.call(to, near.unwrap_or_default(), port) {
            return self.pairs_with_backends(&clients, &Arc::new(call?), port);
        }

        let mut pairs = Vec::new();
        for (meaning, clients) in group_by_meaning(self.client, self.view, clients, to).await {
            pairs.extend(self.pairs_to(&clients, &meaning, port)?);
        }

        Ok(pairs)
    }

    /// Like [`Self::pairs`], for a group of clients that resolve the destination in the same way.
    fn pairs_to(
        &self,
        clients: &[Container],
        meaning: &ResolvedDestination,
        port: Port,
    ) -> Result<Vec<PingPair>, PingFault> {
        let near = clients.first().map(|client| client.end.namespace.as_str());
        let to = meaning.text.as_str();
        let found = match meaning.servers.as_slice() {
            [] => self.find(to, near),
            servers => Ok(servers.to_vec()),
        };

        #[expect(
            clippy::disallowed_methods,
            reason = "the diagnosis goes on without these containers"
        )]
        let mut servers = match to.parse::<IpAddr>() {
            Ok(address) => vec![(vec![address], found.unwrap_or_default().into_iter().next())],
            Err(_) if found.is_err() && self.is_outside_name(to) => vec![(Vec::new(), None)],
            Err(_) => found?
                .into_iter()
                .map(|server| (server.addresses.clone(), Some(server)))
                .collect(),
        };

        let mut pairs = Vec::new();
        for client in clients {
            for (targets, server) in servers.iter().cloned() {
                pairs.push(PingPair {
                    text: to.to_owned(),
                    ..PingPair::new(client, server.as_ref(), targets, port)
                });
            }
            servers.truncate(1);
        }

        Ok(pairs)
    }

    fn is_outside_name(&self, text: &str) -> bool {
        text.parse::<Hostname>().is_ok()
            && matches!(self.view.resolve(text, None), Err(UnresolvedName::Unknown))
    }

    /// Has the client look up a name, which also lets its egress rules for that name take effect.
    async fn resolve(&self, client: &Container, name: &str) -> Result<Vec<IpAddr>, PingFault> {
        let (Some(host), Some(own)) = (self.host_of(client)?, client.addresses.first()) else {
            return Ok(Vec::new());
        };

        match self
            .probe(host, *own, Test::Resolve(name.to_owned()))
            .await?
        {
            Probed::Resolved(addresses) => Ok(addresses),
            Probed::Unreachable(why) => {
                let what = format!("{} cannot look up {name}: {why}", client.end);
                Err(PingFault::new(
                    PingFaultCause::UnknownName,
                    what,
                    [
                        "check that server and 'weave flows --denied'; a container that is only on internal networks has no outside names",
                    ],
                ))
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Tests the connection to an address that the client gets for a domain name.
    async fn follow_name(&mut self, pair: PingPair) -> Result<String, PingFault> {
        let PingPair {
            client, text, port, ..
        } = &pair;

        // A client without an address can't look anything up, and the test says why it has none.
        if client.addresses.is_empty() && text.contains('.') {
            return self.follow(&pair).await;
        }

        let resolved = self.resolve(client, text).await;
        #[expect(
            clippy::disallowed_methods,
            reason = "the diagnosis goes on without these containers"
        )]
        let mut targets = resolved.as_ref().cloned().unwrap_or_default();
        match targets.as_slice() {
            [] => {}
            [only] => self.step("name", format!("{text} resolves to {only}")),
            [first, rest @ ..] => self.step(
                "name",
                format!("{text} resolves to {first} and {} more", rest.len()),
            ),
        }

        // Check policy for the name itself. That verdict covers the DNS lookup, and also the
        // further addresses that this test sends no packet to.
        if targets.len() != 1
            && let Some(own) = client.addresses.first()
            && let Ok(verdict) = self.check(question(*own, text, *port)).await
            && let Some(side) = verdict.sides.iter().find(|side| side.denied)
        {
            return Err(PingFault::of_denial(side));
        }

        targets.truncate(1);
        if let Some(first) = targets.first() {
            let server = self.view.owner(*first).cloned();
            return self
                .follow(&PingPair {
                    server,
                    targets,
                    ..pair
                })
                .await;
        }

        // Report the DNS error only for a name with dots. A name without dots is more likely a
        // mistyped container name.
        if text.contains('.') {
            resolved?;
        }

        let mut fault = self
            .find(text, None)
            .err()
            .unwrap_or_else(|| names::unknown(text).into());
        if text.contains('.') {
            fault.what = format!("DNS gives {} no address, and {}", client.end, fault.what);
        }

        Err(fault)
    }

    pub(super) async fn attempt(mut self, pair: PingPair) -> PingAttempt {
        let result = match &pair.call {
            None if pair.server.is_none() && pair.targets.is_empty() => {
                self.follow_name(pair).await
            }
            Some((call, port)) => self.follow_call(&pair, call, *port).await,
            None => self.follow(&pair).await,
        };

        PingAttempt {
            steps: self.steps,
            result,
        }
    }

    async fn follow(&mut self, pair: &PingPair) -> Result<String, PingFault> {
        let PingPair {
            client,
            server,
            targets,
            ..
        } = pair;
        let port = pair.port;
        let server = server.as_ref();

        self.step("from", describe(client));
        let first = self.host_of(client)?;
        let first = first.ok_or_else(|| failure!("{} {}", client.host, Silence::WeaveNet))?;
        let outside = targets
            .first()
            .map(|address| format!("{address}, which is not a known container"));
        self.step("to", server.map(describe).or(outside).unwrap_or_default());

        ensure_usable(client)?;
        if let Some(server) = server {
            ensure_usable(server)?;
            ensure_shared_network(client, server)?;
        }

        let hosts: Vec<_> = [client]
            .into_iter()
            .chain(server)
            .filter(|container| container.end.kind == Kind::Host)
            .collect();
        if let [_, other] = hosts[..]
            && port == ECHO
        {
            return self.between_hosts(first, other);
        }

        if let Some(host) = hosts.iter().find(|host| host.addresses.is_empty()) {
            self.host_of(host)?;
            let what = format!("{} has no known address on the weave network", host.end);
            let mut run = vec![format!(
                "run 'weave expose' on {}, or name a container instead",
                host.host
            )];
            if client.end.kind != Kind::Host {
                run.insert(0, names::USE_HOST_ADDRESS.to_owned());
            }
            return Err(PingFault::new(PingFaultCause::NotTried, what, run));
        }

        // A silent server host is not a fault yet, because its kernel keeps forwarding without the
        // daemon. Keep the fault, and report it only if packets are lost too.
        let last = server.map(|server| self.host_of(server)).transpose();
        let (last, down) =
            last.map_or_else(|fault| (None, Some(fault)), |host| (host.flatten(), None));

        let addresses = self.route(first, client, targets, server).await?;
        self.policy(first, pair, addresses).await?;

        let peer =
            server.and_then(|server| self.view.names().find(|(_, name)| *name == server.host));
        match (&down, peer) {
            (Some(fault), _) => self.step("path", format!("unknown: {}", fault.what)),
            (None, Some((peer, _))) => self.hops(first, peer)?,
            (None, None) => {}
        }

        self.exchange(pair, first, last, addresses, down).await
    }

    /// Sends packets from the client's host `first` to the server, and interprets the answer.
    /// `last` is the server's host, and `down` the fault to report if that host is silent and the
    /// packets are lost.
    async fn exchange(
        &mut self,
        pair: &PingPair,
        first: &Host,
        last: Option<&Host>,
        addresses: AddressPair,
        down: Option<PingFault>,
    ) -> Result<String, PingFault> {
        let AddressPair { source, target } = addresses;
        let port = pair.port;
        let server = pair.server.as_ref();
        let name = server.map_or_else(|| target.to_string(), |server| server.end.to_string());
        let sent = self
            .probe(first, source, Test::Send { to: target, port })
            .await?;
        if let Some(down) = down
            && !matches!(sent, Probed::Answered { .. } | Probed::Refused)
        {
            return Err(down);
        }

        let listeners = self.listeners(last, target, port).await;
        let listens = listeners.as_ref().map(|all| {
            all.iter().any(|socket| {
                socket.port() == port.number
                    && (socket.ip().is_unspecified() || socket.ip() == target)
            })
        });

        // The diagnosis below uses ICMP echo, so check whether policy allows that. The caller has
        // only checked `port`.
        let may_echo = port == ECHO || self.allows_echo(first, pair, addresses).await;

        let hosts = [Some(first), last];
        let summary = match sent {
            Probed::Answered { micros, .. } => {
                format!("{name} answers on {port} in {}", latency(micros))
            }
            Probed::Refused if listens == Some(true) => {
                let what = format!("{name} listens on {port}, but refuses the connection");
                let run = "check the firewall inside that container, and whether the server listens for this version of IP";
                return Err(PingFault::new(PingFaultCause::Refused, what, [run]));
            }
            Probed::Refused => return Err(nothing_listens(&name, port, listeners)),
            Probed::Silence { .. } if port.protocol == UDP && listens == Some(false) => {
                return Err(nothing_listens(&name, port, listeners));
            }
            Probed::Silence { .. } if port.protocol == UDP && listens == Some(true) => {
                if may_echo
                    && matches!(
                        self.echo(first, source, target).await?,
                        Probed::Silence { .. } | Probed::Unreachable(_)
                    )
                {
                    let what =
                        format!("{name} listens on {port}, but answers neither that nor ICMP");
                    return Err(self.silence(what, hosts).await);
                }
                format!(
                    "{name} listens on {port}, and weave lets it pass; whether the datagram has arrived is unknown, as it got no answer"
                )
            }
            Probed::Unreachable(why) => {
                let what = format!("{name} cannot be reached: {why}");
                return Err(self.silence(what, hosts).await);
            }
            _ => {
                let what = format!("{name} does not answer on {port}");
                return Err(self.silence(what, hosts).await);
            }
        };

        let size = match server {
            _ if !may_echo => "large packets were not tried, because policy denies ICMP".to_owned(),
            None => return Ok(summary),
            Some(_) => self.try_large_packets(first, source, target).await?,
        };
        self.step("size", size);

        Ok(summary)
    }

    /// Asks the server's host for the sockets that listen on the protocol of `port` in the
    /// container at `target`. Returns `None` if that can't be determined.
    async fn listeners(
        &self,
        host: Option<&Host>,
        target: IpAddr,
        port: Port,
    ) -> Option<Vec<SocketAddr>> {
        let host = host.filter(|_| has_ports(port.protocol))?;

        match self
            .probe(host, target, Test::Listeners(port.protocol))
            .await
        {
            Ok(Probed::Listeners(all)) => Some(all),
            _ => None,
        }
    }

    /// Returns whether network policy allows ICMP echo between the two addresses.
    async fn allows_echo(&self, host: &Host, pair: &PingPair, addresses: AddressPair) -> bool {
        let request = policy::question_of_pair(host, pair, addresses, ECHO);
        self.check(request).await.is_ok_and(|reply| !reply.denied)
    }

    /// Checks that packets of the full MTU arrive, and describes the result.
    async fn try_large_packets(
        &self,
        host: &Host,
        source: IpAddr,
        target: IpAddr,
    ) -> Result<String, PingFault> {
        match self.probe(host, source, Test::SendLarge(target)).await? {
            Probed::Answered { bytes, .. } => Ok(format!("packets of {bytes} bytes arrive")),
            Probed::Silence { bytes }
                if matches!(
                    self.echo(host, source, target).await?,
                    Probed::Answered { .. }
                ) =>
            {
                let what = format!(
                    "small packets arrive, but those of {bytes} bytes are lost: the path MTU between the hosts is lower than weave has measured"
                );
                let run = "try again in half a minute, when weave has measured the path; if it stays, lower the MTU with 'weave options set --mtu'";
                Err(PingFault::new(PingFaultCause::MtuLimited, what, [run]))
            }
            _ => Ok("not tried, because it does not answer ICMP".to_owned()),
        }
    }

    async fn echo(&self, host: &Host, source: IpAddr, to: IpAddr) -> Result<Probed, PingFault> {
        self.probe(host, source, Test::Send { to, port: ECHO })
            .await
    }

    /// Resolves a name, preferably in `namespace`.
    fn find(&self, text: &str, namespace: Option<&str>) -> Result<Vec<Container>, PingFault> {
        match self.view.resolve(text, namespace) {
            Ok(found) => Ok(found),
            Err(UnresolvedName::Ambiguous(names)) => {
                let what = format!("several containers or hosts are called {text}");
                Err(PingFault::new(
                    PingFaultCause::AmbiguousName,
                    what,
                    [format!("write {}", names.join(" or "))],
                ))
            }
            Err(UnresolvedName::Unknown) => {
                let what = format!("no container or host is called {text}");
                let mut fault = match self.refusal() {
                    Some(refusal) => PingFault {
                        what: format!(
                            "{what}, but a host is missing from the cluster: {}",
                            refusal.what
                        ),
                        ..refusal
                    },
                    None => PingFault::new(
                        PingFaultCause::UnknownName,
                        what,
                        ["see 'weave ls' and 'weave hosts'"],
                    ),
                };

                fault.run.extend(
                    self.view
                        .gaps()
                        .iter()
                        .map(|gap| format!("it may be on {gap}")),
                );
                Err(fault)
            }
        }
    }

    /// Returns a fault if any host reports that another host has a different password.
    fn refusal(&self) -> Option<PingFault> {
        let finding = self
            .view
            .hosts
            .iter()
            .flat_map(|host| &host.findings)
            .find(|finding| finding.code() == Some(FindingCode::PasswordDiffers))?;

        Some(PingFault::new(
            PingFaultCause::WrongPassword,
            finding.what.clone(),
            &finding.run,
        ))
    }

    /// Returns the host of a container; `None` if that runs Weave Net.
    fn host_of(&self, container: &Container) -> Result<Option<&'a Host>, PingFault> {
        let answering = self
            .view
            .hosts
            .iter()
            .find(|host| host.name == container.host);
        let silent = self
            .view
            .silent
            .iter()
            .find(|host| host.name == container.host);

        match (answering, silent) {
            (None, Some(host)) if host.why != Silence::WeaveNet => {
                let name = &host.name;
                let what = format!("the host {name} {}", host.why);
                let run = format!(
                    "check that {name} is up and that TCP 6783 is open; then run 'weave doctor' there"
                );
                Err(match self.refusal() {
                    Some(other) if host.why != Silence::NoAnswer => {
                        PingFault::new(other.cause, format!("{what}; {}", other.what), other.run)
                    }
                    _ => PingFault::new(PingFaultCause::HostDown, what, [run]),
                })
            }
            (host, _) => Ok(host),
        }
    }

    async fn probe(&self, host: &Host, address: IpAddr, test: Test) -> Result<Probed, PingFault> {
        let request = RunProbe {
            peer: host.peer.clone(),
            probe: Probe { address, test },
        };

        match call(self.client, &request, TIMEOUT).await? {
            Probed::Failed(why) => Err(PingFault::new(
                PingFaultCause::NotTried,
                format!("{} has sent no packet: {why}", host.name),
                [format!("run this command on {}", host.name)],
            )),
            outcome => Ok(outcome),
        }
    }

    /// Explains lost packets. Queries the cluster again, because the hosts at both ends may have
    /// noticed the cause only when the packets were sent.
    async fn silence(&self, what: String, ends: [Option<&Host>; 2]) -> PingFault {
        #[expect(
            clippy::disallowed_methods,
            reason = "the diagnosis goes on without these containers"
        )]
        let query = async {
            query_cluster(self.client, Wanted::default())
                .await
                .unwrap_or_default()
        };
        let again = self.later.since(Instant::now(), query).await;
        let hosts: Vec<_> = again
            .hosts
            .iter()
            .filter(|host| ends.iter().flatten().any(|end| end.peer == host.peer))
            .collect();

        if let [first, other] = hosts[..] {
            let mut trace = ConnectionTrace::new(self.client, &again, self.later);
            if let Err(fault) = trace.hops_both_ways(first, &other.peer, Some(other)) {
                return fault;
            }
        }

        for host in hosts {
            if let Some(finding) = host
                .findings
                .iter()
                .find(|finding| finding.code() == Some(FindingCode::SourceRefused))
            {
                let what = format!("{what}; on {}, {}", host.name, finding.what);
                return PingFault::new(PingFaultCause::ForgedSource, what, &finding.run);
            }
        }

        let run = "check that the target exists and has no firewall of its own, then run 'weave doctor --all'";
        PingFault::new(PingFaultCause::NoAnswer, what, [run])
    }
}

/// Fails for a paused or disconnected container, because probes would be misleading. The kernel
/// still accepts connections for a paused container, and another container may be answering at the
/// address of a disconnected one.
fn ensure_usable(container: &Container) -> Result<(), PingFault> {
    let Container {
        end, host, state, ..
    } = container;

    match state {
        ContainerState::Paused => {
            let run = format!("run 'docker unpause {}' on {host}", end.name);
            Err(PingFault::new(
                PingFaultCause::Paused,
                format!("{end} is paused"),
                [run],
            ))
        }
        ContainerState::Disconnected => {
            let what = format!(
                "{end} is disconnected, as the ephemeral host {host} has no lease for its address"
            );
            Err(PingFault::new(
                PingFaultCause::Disconnected,
                what,
                [format!("run 'weave doctor' on {host}")],
            ))
        }
        _ => Ok(()),
    }
}

fn ensure_shared_network(client: &Container, server: &Container) -> Result<(), PingFault> {
    if !client.is_apart_from(server) {
        return Ok(());
    }

    let [from, to] = [client, server].map(describe_networks);
    let what = format!("they share no network: {from}; {to}");
    let run = "connect both to one network: 'docker network connect NETWORK CONTAINER', or 'weave attach --network NETWORK CONTAINER'";
    Err(PingFault::new(PingFaultCause::OtherNetwork, what, [run]))
}

fn describe_networks(container: &Container) -> String {
    let networks: Vec<_> = container
        .networks
        .iter()
        .map(|network| match network.subnet {
            Some(subnet) => format!("{} ({subnet})", network.name),
            None => network.name.clone(),
        })
        .collect();

    format!("{} is on {}", container.end, networks.join(", "))
}

fn describe(container: &Container) -> String {
    if container.end.kind == Kind::Host {
        return container.end.to_string();
    }

    let address = container.addresses.first();
    let address = address.map_or_else(String::new, IpAddr::to_string);
    format!("{} on {}, {address}", container.end, container.host)
}

fn nothing_listens(name: &str, port: Port, listeners: Option<Vec<SocketAddr>>) -> PingFault {
    let what = format!("{name} is reached, but nothing listens on {port}");
    let Some(mut all) = listeners else {
        let run = "check that the server runs, and listens on all addresses".to_owned();
        return PingFault::new(PingFaultCause::NothingListens, what, [run]);
    };

    let other = all
        .iter()
        .find(|socket| socket.port() == port.number)
        .copied();
    all.retain(|socket| !socket.ip().is_loopback());

    let ports: std::collections::BTreeSet<_> = all.iter().map(SocketAddr::port).collect();
    let ports = ports
        .iter()
        .take(10)
        .map(u16::to_string)
        .collect::<Vec<_>>()
        .join(", ");

    let run = match other {
        Some(address) => {
            format!("the server listens only on {address}: make it listen on all addresses")
        }
        None if ports.is_empty() => "start the server".to_owned(),
        None => format!("start the server, or use a port on which it listens: {ports}"),
    };

    PingFault::new(PingFaultCause::NothingListens, what, [run])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_container_does_not_work() {
        let mut container = Container::default();
        assert!(ensure_usable(&container).is_ok());

        container.state = ContainerState::Paused;
        assert!(
            ensure_usable(&container).is_err_and(|fault| fault.cause == PingFaultCause::Paused)
        );
    }

    #[tokio::test]
    async fn a_query_is_shared_only_by_earlier_losses() {
        let later = LaterView::default();
        let query = || std::future::ready(ClusterView::default());
        let lost_at = Instant::now();

        let first = later.since(lost_at, query()).await;
        assert!(Arc::ptr_eq(&first, &later.since(lost_at, query()).await));

        let afterwards = Instant::now() + std::time::Duration::from_secs(1);
        assert!(!Arc::ptr_eq(
            &first,
            &later.since(afterwards, query()).await
        ));
    }
}
