//! DNS redirection for containers on Docker networks of the weave drivers: runs a WeaveDNS server
//! in each container's network namespace, which answers in place of Docker's embedded DNS server.
//!
//! Such containers query Docker's embedded DNS server at 127.0.0.11, which knows only the
//! containers of its own engine. `ContainerDns` redirects their queries to WeaveDNS, which forwards
//! unknown names to Docker's server. These are names on the container's other networks, and also
//! Internet names unless the host's resolvers can be queried directly (control.md 2.5). When the
//! daemon exits, the standby process keeps the sockets and the redirection alive. If there is no
//! standby process, containers reach Docker's server directly again.
//!
//! The daemon's own threads serve all containers. Each container costs six file descriptors: the
//! UDP socket, the TCP socket and the redirection, each with a copy for the next daemon.
//!
//! A network namespace has a single server for all its endpoints, which runs until the last
//! endpoint leaves. If the kernel turns out not to support the redirection, no further servers are
//! started.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use weave_dns_server::server::{DnsServer, DnsServerHandle, DnsSockets};
use weave_dns_server::upstream::{DOCKER_DNS, IN_CONTAINER_ADDRESS};
use weave_endpoints::{Endpoints, Runtime};
use weave_firewall::redirect::Redirect;
use weave_names::containers::DnsClient;
use weave_netlink::Netns;
use weave_netlink::netns::NetnsId;
use weave_os::channel::SendOrDiscard as _;
use weave_process::problems::ContainerFeature;
use weave_sockets::{DnsPart, SocketClaim, SocketKey};

/// Interval between checks for sockets that belong to containers which no longer exist.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
const UNSUPPORTED: &str = "WeaveDNS inside containers requires Linux 5.12 or later";

/// Feature that [`ContainerDns::serve`] provides.
pub(crate) const RESOLVER: ContainerFeature = ContainerFeature {
    effect: "the names of containers on other hosts don't resolve",
    advice: "create the container again with 'docker run $(weave dns-args)', or with 'dns:' in its Compose file",
};

/// Containers in which WeaveDNS answers. Clones share their state.
#[derive(Clone, Default)]
pub struct ContainerDns {
    /// `None` if WeaveDNS is off.
    dns: Option<DnsServerHandle>,
    /// Whether the daemon follows a Docker engine, and so learns which container each network
    /// namespace belongs to.
    follows_docker: bool,
    state: Arc<Mutex<ContainerDnsState>>,
}

#[derive(Default)]
struct ContainerDnsState {
    containers: BTreeMap<NetnsId, ServedContainer>,
    /// True if the kernel does not support the redirection.
    unsupported: bool,
}

struct ServedContainer {
    /// Endpoints of the container on weave networks.
    endpoints: BTreeSet<String>,
    querier: watch::Sender<DnsClient>,
    /// Server in the container, once it has started.
    server: Option<RedirectedServer>,
    /// Result of starting the server; `None` while the start is in progress.
    outcome: watch::Sender<Option<Result<(), String>>>,
}

/// A container's DNS server, and the redirection of queries to it. `redirect` is the first field so
/// that it is dropped before the server.
struct RedirectedServer {
    redirect: Redirect,
    _claim: SocketClaim,
    _server: DnsServer,
}

impl RedirectedServer {
    /// Sends the container's queries to Docker's server again, and closes the sockets permanently.
    async fn end(self, netns: NetnsId) {
        let (end, ended) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let Self {
                redirect,
                _claim: claim,
                _server: server,
            } = self;
            warn_unless_ended(redirect.end(DOCKER_DNS));
            drop((claim, server));
            weave_sockets::release(
                |key, _| matches!(key, SocketKey::Container(inode, _) if *inode == netns.ino),
            );

            // Closing the last copy of the socket takes the kernel about 25 ms. Report completion
            // first, so that Docker doesn't have to wait.
            end.send_or_discard(());
            drop(redirect);
        });

        if let Err(error) = ended.await {
            tracing::warn!(%error, "cannot end a container's DNS server");
        }
    }
}

/// If `key` identifies a container's DNS redirection, ends it so that queries go to Docker's server
/// again. Blocks briefly.
pub fn end_redirect(key: &SocketKey, socket: &OwnedFd) {
    if matches!(key, SocketKey::Container(_, DnsPart::Redirect)) {
        let redirect = match socket.try_clone() {
            Ok(socket) => Redirect::from(socket),
            Err(error) => return warn_unless_ended(Err(error)),
        };
        redirect.remove_guard();
        warn_unless_ended(redirect.end(DOCKER_DNS));
    }
}

fn warn_unless_ended(ended: io::Result<()>) {
    if let Err(error) = ended {
        tracing::warn!(%error, "cannot give a container's DNS queries back to Docker");
    }
}

impl ContainerDns {
    /// Creates an empty set for the given DNS server.
    #[must_use]
    pub fn new(dns: Option<DnsServerHandle>, follows_docker: bool) -> Self {
        let state = Arc::default();
        Self {
            dns,
            follows_docker,
            state,
        }
    }

    /// Serves DNS in a container's network namespace until its last endpoint leaves. Returns as
    /// soon as queries are being redirected.
    pub(crate) async fn serve(
        &self,
        endpoint: &str,
        ns: Netns,
        querier: DnsClient,
    ) -> Result<(), String> {
        let Some(dns) = self.dns.clone() else {
            return Ok(());
        };
        if self.state.lock().unsupported {
            return Err(UNSUPPORTED.to_owned());
        }

        let mut outcome = self.add(endpoint, ns, querier, dns);
        #[expect(
            clippy::let_underscore_must_use,
            reason = "waiting fails only if the endpoint has left, which counts as success"
        )]
        let _ = outcome.wait_for(Option::is_some).await;
        outcome.borrow().clone().unwrap_or(Ok(()))
    }

    /// Adds an endpoint, and starts a server unless its container has one.
    fn add(
        &self,
        endpoint: &str,
        ns: Netns,
        querier: DnsClient,
        dns: DnsServerHandle,
    ) -> watch::Receiver<Option<Result<(), String>>> {
        let mut state = self.state.lock();
        let id = ns.id();

        if let Some(container) = state.containers.get_mut(&id) {
            container.endpoints.insert(endpoint.to_owned());
            if querier != DnsClient::Unknown {
                container.querier.send_replace(querier);
            }
            return container.outcome.subscribe();
        }

        let (querier, querier_updates) = watch::channel(querier);
        let (outcome, outcome_updates) = watch::channel(None);
        let container = ServedContainer {
            querier,
            endpoints: BTreeSet::from([endpoint.to_owned()]),
            server: None,
            outcome,
        };
        state.containers.insert(id, container);
        drop(state);

        let this = self.clone();
        tokio::spawn(async move {
            let started = start_server(&ns, &dns, querier_updates).await;
            this.server_started(id, started);
        });

        outcome_updates
    }

    /// Stores a started server, unless the container's last endpoint has left meanwhile.
    fn server_started(&self, id: NetnsId, started: io::Result<RedirectedServer>) {
        let mut state = self.state.lock();

        // If a container leaves and joins again quickly, two servers are started. Keep only the
        // first.
        let container = state.containers.get_mut(&id);
        let Some(container) = container.filter(|container| container.server.is_none()) else {
            return;
        };

        let error = match started {
            Ok(server) => {
                container.server = Some(server);
                container.outcome.send_replace(Some(Ok(())));
                return;
            }
            Err(error) => error,
        };

        let is_unsupported = error.raw_os_error() == Some(libc::EOPNOTSUPP);
        let reason = if is_unsupported {
            UNSUPPORTED.to_owned()
        } else {
            format!("cannot start WeaveDNS inside the container: {error}")
        };

        container.outcome.send_replace(Some(Err(reason)));
        state.containers.remove(&id);
        state.unsupported |= is_unsupported;
    }

    /// Prepares for the daemon's exit, after which queries go to Docker's server. Installs a filter
    /// in each container that blocks names which Docker could resolve to the wrong container.
    pub(crate) fn leave_guards(&self) {
        for container in self.state.lock().containers.values() {
            if let Some((RedirectedServer { redirect, .. }, dns)) =
                container.server.as_ref().zip(self.dns.as_ref())
                && let Err(error) = redirect.leave_guard(
                    DOCKER_DNS,
                    &dns.unsafe_with_docker(*container.querier.borrow()),
                )
            {
                tracing::warn!(
                    %error, "a container may resolve names of other projects while weave does not run"
                );
            }
        }
    }

    /// Removes an endpoint, and the server of a container without any other endpoint.
    pub(crate) async fn leave(&self, endpoint: &str) {
        self.leave_except(endpoint, None).await;
    }

    /// Like [`Self::leave`], but keeps the endpoint in the namespace `kept`.
    pub(crate) async fn leave_except(&self, endpoint: &str, kept: Option<NetnsId>) {
        for (_, container) in self
            .state
            .lock()
            .containers
            .iter_mut()
            .filter(|(netns, _)| Some(**netns) != kept)
        {
            container.endpoints.remove(endpoint);
        }

        self.end_servers(|container| container.endpoints.is_empty())
            .await;
    }

    /// Stops answering, and leaves further queries in the sockets for the next daemon.
    pub(crate) fn hand_over(&self) {
        self.state.lock().containers.clear();
    }

    /// Gives the queries of all containers back to Docker's server.
    pub(crate) async fn return_to_docker(&self) {
        self.end_servers(|_| true).await;
    }

    async fn end_servers(&self, is_selected: impl Fn(&ServedContainer) -> bool) {
        let selected: Vec<_> = self
            .state
            .lock()
            .containers
            .extract_if(.., |_, container| is_selected(container))
            .collect();

        for (netns, container) in selected {
            if let Some(server) = container.server {
                server.end(netns).await;
            }
        }
    }

    /// Periodically releases inherited sockets that nothing will claim, such as those of containers
    /// that exited while no daemon was running. Never returns.
    pub(crate) async fn release_abandoned(self, endpoints: Endpoints) {
        let will_serve = self.dns.is_some() && self.follows_docker;

        loop {
            let records = endpoints
                .records(|record| will_serve && record.runtime == Runtime::Plugin)
                .await;
            let mut wanted: BTreeSet<_> = records
                .into_iter()
                .filter_map(|record| record.container.namespace)
                .map(|namespace| namespace.inode)
                .collect();
            wanted.extend(self.state.lock().containers.keys().map(|netns| netns.ino));

            // The previous daemon may have exited before it recorded a container's namespace. Such
            // sockets are claimed soon after startup, so release only those that stay unclaimed for
            // a while.
            let abandoned = weave_sockets::release(|key: &SocketKey, unclaimed| {
                matches!(key, SocketKey::Container(inode, _) if !wanted.contains(inode))
                    && (!will_serve || unclaimed >= CLEANUP_INTERVAL)
            });
            for (key, entry) in abandoned {
                let ending = tokio::task::spawn_blocking(move || end_redirect(&key, &entry.socket));
                warn_unless_ended(ending.await.map_err(io::Error::from));
            }

            tokio::time::sleep(CLEANUP_INTERVAL).await;
        }
    }
}

/// Opens the sockets and the redirection inside the container; the daemon's threads answer.
async fn start_server(
    ns: &Netns,
    dns: &DnsServerHandle,
    querier: watch::Receiver<DnsClient>,
) -> io::Result<RedirectedServer> {
    let netns = ns.id().ino;
    let opened = ns.run(move || {
        let sockets = DnsSockets::in_container(netns).map_err(io::Error::other)?;
        let (redirect, claim) =
            weave_sockets::open(SocketKey::Container(netns, DnsPart::Redirect), || {
                Redirect::begin(DOCKER_DNS, sockets.address(), IN_CONTAINER_ADDRESS)
            })?;
        redirect.remove_guard();
        io::Result::Ok((redirect, claim, sockets))
    });

    let (redirect, claim, sockets) = opened.await.map_err(io::Error::other)??;
    Ok(RedirectedServer {
        redirect,
        _claim: claim,
        _server: dns.start_in_container(sockets, querier)?,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpStream, UdpSocket};

    use super::*;
    use weave_dns_server::answer::LocalDomain;
    use weave_dns_server::server::{Config, DnsListenMode};
    use weave_names::entry::{EntryTags, NameScope};
    use weave_names::zone::{SharedZone, ZoneAnswer};
    use weave_testkit::{in_new_netns, run};

    /// Encodes a DNS query for the IPv4 address of `name`.
    fn query(name: &str) -> Vec<u8> {
        let mut text = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            text.push(label.len().try_into().unwrap());
            text.extend(label.bytes());
        }

        text.extend([0, 0, 1, 0, 1]);
        text
    }

    /// Sends a DNS query over UDP and returns the response.
    fn resolve(name: &str) -> Vec<u8> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        socket.send_to(&query(name), DOCKER_DNS).unwrap();

        let mut answer = [0; 512];
        let length = socket.recv(&mut answer).unwrap();
        answer[..length].to_vec()
    }

    fn resolve_over_tcp(name: &str) -> Vec<u8> {
        let mut stream = TcpStream::connect(DOCKER_DNS).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();

        let query = query(name);
        let length = u16::try_from(query.len()).unwrap();
        stream.write_all(&length.to_be_bytes()).unwrap();
        stream.write_all(&query).unwrap();

        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut answer).unwrap();

        answer
    }

    /// Imitates Docker's DNS server with the response "no such name".
    fn spawn_fake_docker_dns() {
        fn answer(query: &[u8]) -> Vec<u8> {
            let mut answer = query.to_vec();
            answer[2..4].copy_from_slice(&[0x81, 0x83]);
            answer
        }

        let udp = UdpSocket::bind(DOCKER_DNS).unwrap();
        let tcp = std::net::TcpListener::bind(DOCKER_DNS).unwrap();

        std::thread::spawn(move || {
            let mut request = [0; 512];
            while let Ok((length, from)) = udp.recv_from(&mut request) {
                udp.send_to(&answer(&request[..length]), from).unwrap();
            }
        });

        std::thread::spawn(move || {
            let (mut stream, _) = tcp.accept().unwrap();
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut request = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut request).unwrap();
            stream.write_all(&length).unwrap();
            stream.write_all(&answer(&request)).unwrap();
        });
    }

    /// Returns a zone that knows a container of the project `shop`, under the key `web`.
    fn zone() -> SharedZone {
        let web = weave_names::containers::Container {
            scope: NameScope::of("shop"),
            ..Default::default()
        };

        let zone = SharedZone::default();
        zone.write().containers.set("web", Some(web));

        zone
    }

    fn start_dns(zone: SharedZone) -> (DnsServer, ContainerDns) {
        let config = Config {
            local: LocalDomain::new("weave.local", 1).unwrap(),
            listen: DnsListenMode::Follow(0),
            fallback_timeout: Duration::from_secs(10),
            resolv_conf: None,
            upstream_port: 53,
            awaits_policy: false,
        };
        let server = DnsServer::start(config, zone).unwrap();
        let container_dns = ContainerDns::new(Some(server.handle()), true);
        (server, container_dns)
    }

    /// Returns the response code of a DNS response.
    fn code(answer: &[u8]) -> u8 {
        answer[3] & 15
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn unknown_names_are_forwarded_to_docker() {
        let ns = in_new_netns(|| Netns::current().unwrap());
        ns.run(|| run("ip", "link set lo up")).await.unwrap();
        ns.run(spawn_fake_docker_dns).await.unwrap();
        let (_server, container_dns) = start_dns(zone());

        for endpoint in ["one", "two"] {
            container_dns
                .serve(endpoint, ns.clone(), DnsClient::container("web"))
                .await
                .unwrap();
        }

        let started = |container_dns: &ContainerDns| {
            container_dns
                .state
                .lock()
                .containers
                .get(&ns.id())
                .map(|s| s.server.is_some())
        };

        let (over_udp, over_tcp) = ns
            .run(|| (resolve("db"), resolve_over_tcp("db")))
            .await
            .unwrap();
        assert_eq!((code(&over_udp), code(&over_tcp)), (3, 3));
        assert_eq!(container_dns.dns.as_ref().unwrap().counts().forwarded, 2);

        container_dns.leave("one").await;
        assert_eq!(started(&container_dns), Some(true));

        container_dns.leave("two").await;
        assert_eq!(started(&container_dns), None);
        assert_eq!(code(&ns.run(|| resolve("db")).await.unwrap()), 3);
        assert_eq!(
            container_dns.dns.as_ref().unwrap().counts().forwarded,
            2,
            "asked directly"
        );
    }

    /// Docker's server doesn't separate Compose projects. If another project's container starts
    /// while a forwarded query is in flight, Docker's answer must not reach the client.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn docker_cannot_answer_with_a_container_that_has_started_meanwhile() {
        let ns = in_new_netns(|| Netns::current().unwrap());
        ns.run(|| run("ip", "link set lo up")).await.unwrap();

        let zone = zone();
        let (_server, container_dns) = start_dns(zone.clone());
        let docker = ns
            .run(|| UdpSocket::bind(DOCKER_DNS).unwrap())
            .await
            .unwrap();
        container_dns
            .serve("one", ns.clone(), DnsClient::container("web"))
            .await
            .unwrap();

        std::thread::spawn(move || {
            let mut message = [0; 512];
            let (length, client) = docker.recv_from(&mut message).unwrap();

            let other_project = ZoneAnswer {
                addr: Some([10, 32, 0, 7].into()),
                ipv6: None,
                origin: weave_types::name::PeerName::MIN,
                local: true,
                reachable: true,
                scope: NameScope::of("wiki"),
                tags: EntryTags::default(),
            };
            zone.write().set("db.weave.local.", vec![other_project]);

            message[2..4].copy_from_slice(&[0x81, 0x80]);
            docker.send_to(&message[..length], client).unwrap();
        });

        let response = ns.run(|| resolve("db")).await.unwrap();
        assert_eq!(code(&response), 3, "Docker's answer was passed on");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_old_kernel_is_tried_once() {
        let ns = in_new_netns(|| Netns::current().unwrap());
        let (_server, container_dns) = start_dns(zone());

        let container = ServedContainer {
            endpoints: BTreeSet::from(["one".to_owned()]),
            querier: watch::Sender::new(DnsClient::Unknown),
            server: None,
            outcome: watch::Sender::default(),
        };
        container_dns
            .state
            .lock()
            .containers
            .insert(ns.id(), container);

        container_dns.server_started(ns.id(), Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP)));
        let served = container_dns
            .serve("two", ns, DnsClient::container(""))
            .await;

        assert_eq!(served.unwrap_err(), UNSUPPORTED);
        assert!(
            container_dns.state.lock().unsupported
                && container_dns.state.lock().containers.is_empty()
        );
    }
}
