//! Userspace proxy for the connections that the kernel cannot forward: between IPv4 and IPv6, from and to loopback
//! addresses, back to the interface they came from, and all of them while IP forwarding is off.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weave_net::service::Protocol;
use weave_net::service::rules::Frontend;
use weave_types::sockopt;

/// First port of relays, above the kernel's default range for clients (`ip_local_port_range`).
const FIRST_PORT: u16 = 61_000;
/// Number of ports at which the search for a free one may begin.
const PORTS: u16 = 4_000;
/// Maximum number of TCP connections or UDP clients of one relay.
const MAX_SESSIONS: usize = 1024;
/// Sessions of all relays together, so that clients cannot use up the daemon's file descriptors.
static SESSIONS: Semaphore = Semaphore::const_new(4 * MAX_SESSIONS);
/// Time limit for connecting to a target.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a silent UDP client is forgotten, as in the kernel (`nf_conntrack_udp_timeout_stream`).
const UDP_IDLE: Duration = Duration::from_secs(120);
/// Delay after an error of a listening socket, which prevents a busy loop.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// Maximum length of a datagram, in bytes.
const MAX_DATAGRAM: usize = 65_535;

/// Listening socket for one frontend. Dropping it ends all its connections.
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    /// Addresses to which new connections go in turn.
    pub(super) targets: watch::Sender<Vec<SocketAddr>>,
    _task: JoinSet<()>,
}

impl Relay {
    /// Listens at the frontend's IP address, on a high port. The port is derived from the frontend's port, so that the
    /// next daemon chooses the same one.
    pub(super) async fn start((frontend, protocol): Frontend) -> io::Result<Self> {
        let (targets, mut task) = (watch::Sender::default(), JoinSet::new());
        for port in (FIRST_PORT + frontend.port() % PORTS..=u16::MAX).filter(|port| *port != frontend.port())
        {
            let address = SocketAddr::new(frontend.ip(), port);
            let round_robin = RoundRobin {
                targets: targets.subscribe(),
                count: 0,
            };
            let started = match protocol {
                Protocol::Tcp => TcpListener::bind(address)
                    .await
                    .map(|socket| task.spawn(serve_tcp(socket, round_robin))),
                Protocol::Udp => UdpSocket::bind(address)
                    .await
                    .map(|socket| task.spawn(serve_udp(Arc::new(socket), round_robin))),
            };
            match started {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                started => {
                    return started.map(|_| Self {
                        address,
                        targets,
                        _task: task,
                    });
                }
            }
        }
        Err(ErrorKind::AddrInUse.into())
    }
}

/// Round robin over the current targets.
struct RoundRobin {
    targets: watch::Receiver<Vec<SocketAddr>>,
    count: usize,
}

impl RoundRobin {
    /// Returns the target of a new session; `None` if there is none, or too many sessions.
    fn take(&mut self) -> Option<(SocketAddr, SemaphorePermit<'static>)> {
        self.count = self.count.wrapping_add(1);
        let targets = self.targets.borrow();
        Some((
            *targets.get(self.count.checked_rem(targets.len())?)?,
            SESSIONS.try_acquire().ok()?,
        ))
    }
}

async fn serve_tcp(listener: TcpListener, mut round_robin: RoundRobin) {
    let mut sessions = JoinSet::new();
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            sleep(ERROR_DELAY).await;
            continue;
        };
        while sessions.try_join_next().is_some() {}
        if let Some((target, permit)) = round_robin.take().filter(|_| sessions.len() < MAX_SESSIONS) {
            sessions.spawn(async move {
                if copy(&mut client, target).await.is_err() {
                    // The client gets a reset, so that it does not take the failure for the end of the data.
                    let _ = client.set_zero_linger();
                }
                drop(permit);
            });
        }
    }
}

async fn copy(client: &mut TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut server = timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await??;
    for stream in [&*client, &server] {
        stream.set_nodelay(true)?;
        sockopt::set(stream, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    }
    tokio::io::copy_bidirectional(client, &mut server).await.map(drop)
}

/// Returns a UDP socket that exchanges datagrams with `target` only.
pub(super) async fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if target.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(target).await?;
    Ok(socket)
}

/// Socket towards the target for one UDP client.
struct Session {
    server: Arc<UdpSocket>,
    target: SocketAddr,
    /// Time of the latest datagram in either direction.
    used: watch::Sender<Instant>,
    _replies: JoinSet<()>,
    _permit: SemaphorePermit<'static>,
}

impl Session {
    async fn open(
        listener: Arc<UdpSocket>,
        client: SocketAddr,
        round_robin: &mut RoundRobin,
    ) -> Option<Self> {
        let (target, permit) = round_robin.take()?;
        let server = Arc::new(connect_udp(target).await.ok()?);
        let (used, mut replies) = (watch::Sender::new(Instant::now()), JoinSet::new());
        let (socket, replied) = (server.clone(), used.clone());
        replies.spawn(async move {
            while socket.ready(Interest::READABLE).await.is_ok() {
                // Idle sessions hold no buffer.
                let mut reply = Vec::with_capacity(MAX_DATAGRAM);
                if socket.try_recv_buf(&mut reply).is_ok() {
                    replied.send_replace(Instant::now());
                    let _ = listener.send_to(&reply, client).await;
                }
            }
        });
        Some(Self {
            server,
            target,
            used,
            _replies: replies,
            _permit: permit,
        })
    }
}

async fn serve_udp(listener: Arc<UdpSocket>, mut round_robin: RoundRobin) {
    let mut sessions: HashMap<SocketAddr, Session> = HashMap::new();
    let mut datagram = Vec::with_capacity(MAX_DATAGRAM);
    let mut expiry = tokio::time::interval(UDP_IDLE / 4);
    loop {
        datagram.clear();
        let received = tokio::select! {
            received = listener.recv_buf_from(&mut datagram) => received,
            _ = expiry.tick() => {
                sessions.retain(|_, session| session.used.borrow().elapsed() < UDP_IDLE);
                continue;
            }
        };
        let Ok((_, client)) = received else {
            sleep(ERROR_DELAY).await;
            continue;
        };
        let mut session = sessions
            .remove(&client)
            .filter(|session| round_robin.targets.borrow().contains(&session.target));
        if session.is_none() {
            // Clients of DNS use a new port for each query, so a full table must not refuse new ones.
            if (sessions.len() >= MAX_SESSIONS || SESSIONS.available_permits() == 0)
                && let Some((&oldest, _)) = sessions.iter().min_by_key(|(_, session)| *session.used.borrow())
            {
                sessions.remove(&oldest);
            }
            session = Session::open(listener.clone(), client, &mut round_robin).await;
        }
        if let Some(session) = session {
            session.used.send_replace(Instant::now());
            // UDP may lose datagrams.
            let _ = session.server.send(&datagram).await;
            sessions.insert(client, session);
        }
    }
}
