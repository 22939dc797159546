//! Userspace proxy for the connections that the kernel cannot forward: between IPv4 and IPv6, from
//! and to loopback addresses, back to the interface they came from, and all of them while IP
//! forwarding is off.
//!
//! The target sees this host instead of the client, so the relay applies network policy itself.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weave_common::policy::mark;
use weave_firewall::service::Protocol;
use weave_firewall::service::rules::Listener;
use weave_os::sockopt;
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_sockets::{SocketClaim, SocketKey};

use super::datagrams::{self, FlowEnds, MAX_DATAGRAM};
use super::sessions::{RelayClient, RelaySessionTable};
use weave_reconciler::policy::Enforced;

/// First port of relays, above the kernel's default range for clients (`ip_local_port_range`).
const FIRST_PORT: u16 = 61_000;
/// Number of ports at which the search for a free one may begin.
const PORTS: u16 = 4_000;
/// TCP connections and UDP clients of all relays, limited so that they cannot use up the daemon's
/// file descriptors. A session ends when its entry is dropped.
static SESSIONS: Mutex<RelaySessionTable<oneshot::Sender<()>>> =
    Mutex::new(RelaySessionTable::new(4096));
/// Time limit for connecting to a target.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a silent UDP client is forgotten, as in the kernel
/// (`nf_conntrack_udp_timeout_stream`).
const UDP_IDLE: Duration = Duration::from_secs(120);
/// Delay after an error of a listening socket, which prevents a busy loop.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// Length of the queue of connections that have not been accepted yet.
const BACKLOG: i32 = 1024;

/// Addresses and targets of a relay.
#[derive(Default)]
pub(super) struct RelayRoute {
    /// Addresses of this host at which clients are served. The socket is bound to all of them, so
    /// the relay checks this itself, and stays closed elsewhere even if the firewall is flushed.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Addresses to which new connections go in turn.
    pub(super) targets: Vec<SocketAddr>,
}

/// Socket for one listener. Dropping it ends all its connections.
pub(super) struct Relay {
    pub(super) port: u16,
    pub(super) route: watch::Sender<RelayRoute>,
    _task: JoinSet<()>,
    /// Keeps the port open across a restart. The firewall rules that redirect to it outlive the
    /// daemon, so another program that bound it would receive the service's clients.
    _claim: SocketClaim,
}

impl Relay {
    /// Listens at a high port. It is derived from the listener's port, so that the next daemon
    /// chooses the same one.
    pub(super) fn start(listener: &Listener, policy: &Enforced) -> io::Result<Self> {
        let route = watch::Sender::default();
        let mut task = JoinSet::new();

        let ports = FIRST_PORT + listener.port % PORTS..=u16::MAX;
        for port in ports.filter(|port| *port != listener.port) {
            let address = SocketAddr::new(unspecified(listener.is_ipv6()), port);
            let balancer = Balancer {
                frontend_port: listener.port,
                protocol: listener.protocol,
                route: route.subscribe(),
                policy: policy.subscribe(),
                count: 0,
            };
            match listen(address, balancer, &mut task) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                started => {
                    return started.map(|claim| Self {
                        _claim: claim,
                        port,
                        route,
                        _task: task,
                    });
                }
            }
        }

        Err(ErrorKind::AddrInUse.into())
    }
}

/// Opens a socket, and adds the task that serves it.
fn listen(
    address: SocketAddr,
    balancer: Balancer,
    task: &mut JoinSet<()>,
) -> io::Result<SocketClaim> {
    let bind = |kind| {
        let socket = Socket::new(Domain::for_address(address), kind, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.set_reuse_address(kind == Type::STREAM)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into()).map(|()| socket)
    };

    match balancer.protocol {
        Protocol::Tcp => {
            let (listener, claim) = weave_sockets::open(SocketKey::Tcp(address), || {
                let socket = bind(Type::STREAM)?;
                socket.listen(BACKLOG).map(|()| socket)
            })?;
            task.spawn(serve_tcp(TcpListener::from_std(listener.into())?, balancer));
            Ok(claim)
        }
        Protocol::Udp => {
            let (socket, claim) =
                weave_sockets::open(SocketKey::Udp(address, 0), || bind(Type::DGRAM))?;
            datagrams::report_destinations(&socket, address.is_ipv6())?;
            task.spawn(serve_udp(
                Arc::new(UdpSocket::from_std(socket.into())?),
                balancer,
            ));
            Ok(claim)
        }
    }
}

fn unspecified(is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

/// Round robin over the current targets.
struct Balancer {
    frontend_port: u16,
    protocol: Protocol,
    route: watch::Receiver<RelayRoute>,
    policy: watch::Receiver<Option<Arc<World>>>,
    count: usize,
}

impl Balancer {
    /// Admits a new session to the next target; `None` if the service doesn't listen at `local`, if
    /// there is no target, or if network policy denies the next one. The kernel does not try another
    /// target either.
    async fn admit(&mut self, client: IpAddr, local: IpAddr) -> Option<RelaySession> {
        let world = self.policy.wait_for(Option::is_some).await.ok()?.clone()?;

        let route = self.route.borrow();
        let targets = route.addresses.contains(&local).then_some(&route.targets)?;
        self.count = self.count.wrapping_add(1);
        let target = *targets.get(self.count.checked_rem(targets.len())?)?;

        let protocol = self.protocol as u8;
        let number = target.port();
        let port = Port { protocol, number };
        if !world.allows(client, target.ip(), port) {
            let server = target.ip();
            tracing::debug!(%client, %server, %port, "network policy denies a connection through a service");
            return None;
        }

        let key = RelayClient {
            port: self.frontend_port,
            address: client,
        };
        let (entry, evicted) = oneshot::channel();
        Some(RelaySession {
            id: SESSIONS.lock().add(key, entry),
            frontend_port: self.frontend_port,
            client,
            target,
            port,
            evicted,
            policy: self.policy.clone(),
        })
    }
}

/// Permission to relay between a client and a target. Dropping it frees its place in [`SESSIONS`].
struct RelaySession {
    id: u64,
    frontend_port: u16,
    client: IpAddr,
    target: SocketAddr,
    port: Port,
    evicted: oneshot::Receiver<()>,
    policy: watch::Receiver<Option<Arc<World>>>,
}

impl RelaySession {
    /// Waits until the session is evicted from the session table, or network policy forbids it.
    async fn revoked(&mut self) {
        let allows = |world: &World| world.allows(self.client, self.target.ip(), self.port);
        let is_forbidden = |world: &Option<Arc<World>>| !world.as_deref().is_some_and(allows);
        tokio::select! {
            _ = &mut self.evicted => {}
            _ = self.policy.wait_for(is_forbidden) => {}
        }
    }
}

impl Drop for RelaySession {
    fn drop(&mut self) {
        let key = RelayClient {
            port: self.frontend_port,
            address: self.client,
        };
        SESSIONS.lock().remove(key, self.id);
    }
}

/// Marks a socket's packets as trusted, so that they bypass the firewall rules for the bridge's
/// addresses and the ingress policy of this host's containers.
fn trust(socket: &impl AsRawFd) -> io::Result<()> {
    let priority = mark::TRUSTED.cast_signed();
    sockopt::set(socket, libc::SOL_SOCKET, libc::SO_PRIORITY, priority)
}

/// Returns a TCP socket that may connect to a target.
pub(super) fn tcp_socket(target: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match target {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    trust(&socket).map(|()| socket)
}

/// Returns a UDP socket that exchanges datagrams with `target` only.
pub(super) async fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((unspecified(target.is_ipv6()), 0)).await?;
    trust(&socket)?;
    socket.connect(target).await?;
    Ok(socket)
}

async fn serve_tcp(listener: TcpListener, mut balancer: Balancer) {
    let mut tasks = JoinSet::new();
    loop {
        let Ok((mut client, from)) = listener.accept().await else {
            sleep(ERROR_DELAY).await;
            continue;
        };

        while tasks.try_join_next().is_some() {}
        let session = match client.local_addr() {
            Ok(local) => balancer.admit(from.ip(), local.ip()).await,
            Err(_) => None,
        };
        tasks.spawn(async move {
            let is_complete = match session {
                Some(mut session) => tokio::select! {
                    copied = copy(&mut client, session.target) => copied.is_ok(),
                    () = session.revoked() => false,
                },
                None => false,
            };
            if !is_complete {
                // The client gets a reset, so that it does not take the failure for the end of the
                // data.
                if let Err(error) = client.set_zero_linger() {
                    tracing::debug!(%error, "cannot reset a connection");
                }
            }
        });
    }
}

async fn copy(client: &mut TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut server = timeout(CONNECT_TIMEOUT, tcp_socket(target)?.connect(target)).await??;
    for stream in [&*client, &server] {
        stream.set_nodelay(true)?;
        sockopt::set(stream, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    }

    tokio::io::copy_bidirectional(client, &mut server)
        .await
        .map(drop)
}

/// Socket towards the target for one UDP client. Dropping it ends the session.
struct UdpClient {
    server: Arc<UdpSocket>,
    target: SocketAddr,
    /// Keeps the session alive when the client sends.
    used: Arc<Notify>,
    replies: tokio::task::AbortHandle,
}

impl Drop for UdpClient {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

/// Passes a target's datagrams to the client until the session is revoked or idle.
async fn relay_replies(
    mut session: RelaySession,
    server: Arc<UdpSocket>,
    listener: Arc<UdpSocket>,
    client: FlowEnds,
    used: Arc<Notify>,
) {
    let replies = async {
        loop {
            tokio::select! {
                () = used.notified() => continue,
                () = sleep(UDP_IDLE) => return,
                ready = server.ready(Interest::READABLE) => if ready.is_err() { return },
            }
            // Allocate the buffer for each reply, so that idle sessions use little memory.
            let mut reply = Vec::with_capacity(MAX_DATAGRAM);
            if server.try_recv_buf(&mut reply).is_ok() {
                #[expect(clippy::let_underscore_must_use, reason = "UDP may lose datagrams")]
                let _ = datagrams::reply(&listener, &reply, client).await;
            }
        }
    };
    tokio::select! {
        () = replies => {}
        () = session.revoked() => {}
    }
}

async fn serve_udp(listener: Arc<UdpSocket>, mut balancer: Balancer) {
    let mut clients = HashMap::<FlowEnds, UdpClient>::new();
    let mut tasks = JoinSet::new();

    loop {
        let received = tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => {
                if let Ok(client) = ended && clients.get(&client).is_some_and(|known| known.replies.is_finished()) {
                    clients.remove(&client);
                }
                continue;
            }
            received = datagrams::receive(&listener) => received,
        };
        let Ok((datagram, client)) = received else {
            sleep(ERROR_DELAY).await;
            continue;
        };

        let mut known = clients
            .remove(&client)
            .filter(|known| balancer.route.borrow().targets.contains(&known.target));
        if known.is_none()
            && let Some(session) = balancer.admit(client.client.ip(), client.local).await
            && let Ok(server) = connect_udp(session.target).await
        {
            let target = session.target;
            let server = Arc::new(server);
            let used = Arc::<Notify>::default();
            let replies = relay_replies(
                session,
                server.clone(),
                listener.clone(),
                client,
                used.clone(),
            );
            let replies = tasks.spawn(async move {
                replies.await;
                client
            });
            known = Some(UdpClient {
                server,
                target,
                used,
                replies,
            });
        }

        if let Some(known) = known {
            known.used.notify_one();
            #[expect(clippy::let_underscore_must_use, reason = "UDP may lose datagrams")]
            let _ = known.server.send(&datagram).await;
            clients.insert(client, known);
        }
    }
}
