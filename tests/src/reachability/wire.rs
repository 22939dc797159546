//! Sends probes from sockets of this process, many at once, and records where they arrive.
//!
//! Each attempt carries a ticket of its own, which the servers report and send back. A late packet
//! of an earlier attempt is therefore never taken for a later one.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use anyhow::{Context, Result};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

use super::config::{GROUP, LINK_LOCAL, Node, PORTS};
use super::probes::{Probe, ProbeKind, twin};
use super::site::Site;
use crate::lab::netns;
use crate::packets;

const LLDP: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0x0e];
const NOBODY: libc::uid_t = 65534;
/// Length of a datagram that needs three fragments.
const LARGE: usize = 3000;

pub(super) type Ticket = u64;

/// What has become of an attempt so far.
#[derive(Clone, Debug, Default)]
pub(super) struct AttemptOutcome {
    pub arrived_at: Vec<Node>,
    pub is_answered: bool,
}

/// A ticket, and the node at which it has arrived; `None` if it has returned to the client.
type Events = Sender<(Ticket, Option<Node>)>;

/// Number of client ports that have been used in each family and protocol. Connection tracking
/// would take a probe from a used port for a part of an earlier flow, even from another node if
/// both are masqueraded.
#[derive(Default)]
pub(super) struct ClientPorts([[u32; 2]; 2]);

/// The servers on all nodes, and the clients that are waiting for an answer.
pub(super) struct Wire {
    runtime: Runtime,
    events: Events,
    reports: Receiver<(Ticket, Option<Node>)>,
    seen: HashMap<Ticket, AttemptOutcome>,
    /// Sockets of the attempts of [`ProbeKind::Udp`].
    pub sockets: HashMap<Ticket, UdpSocket>,
}

impl Wire {
    /// Starts the servers.
    pub fn open(site: &Site) -> Result<Self> {
        allow_many_sockets();
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (events, reports) = channel();

        for node in site.config.nodes() {
            let listening = netns::inside(site.netns(node), || {
                let _context = runtime.enter();
                listen(site, node, &events)
            });
            listening.with_context(|| format!("cannot start the servers of {node}"))?;
        }

        Ok(Self {
            runtime,
            events,
            reports,
            seen: HashMap::new(),
            sockets: HashMap::new(),
        })
    }

    /// Makes one attempt for each probe. Returns their tickets.
    pub fn send(
        &mut self,
        site: &Site,
        ports: &mut ClientPorts,
        probes: &[Probe],
    ) -> Result<Vec<Ticket>> {
        let mut tickets = Vec::new();
        for probes in probes.chunk_by(|probe, next| probe.from == next.from) {
            let from = probes[0].from;
            let mut client = ProbeClient {
                site,
                ports,
                events: &self.events,
                sockets: &mut self.sockets,
                frames: None,
            };

            netns::inside(site.netns(from), || {
                let _context = self.runtime.enter();
                for probe in probes {
                    let ticket = new_ticket();
                    client
                        .attempt(probe, ticket)
                        .with_context(|| probe.to_string())?;
                    tickets.push(ticket);
                }
                Ok(())
            })?;
        }

        Ok(tickets)
    }

    /// Sends another datagram in a conversation.
    pub fn resume(socket: &UdpSocket) -> Ticket {
        let ticket = new_ticket();
        let _pending = socket.take_error();
        let _refused = socket.send(&ticket.to_be_bytes());
        ticket
    }

    /// Lets servers and clients work for some time.
    pub fn run(&mut self, time: Duration) {
        self.runtime
            .block_on(async { tokio::time::sleep(time).await });
        for (ticket, node) in self.reports.try_iter() {
            let seen = self.seen.entry(ticket).or_default();
            seen.arrived_at.extend(node);
            seen.is_answered |= node.is_none();
        }
    }

    /// Keeps the servers answering while another thread does some work.
    pub fn serve_during(&mut self, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
        std::thread::scope(|scope| {
            let worker = scope.spawn(work);
            while !worker.is_finished() {
                self.run(Duration::from_millis(5));
            }
            worker.join().ok().context("a thread has panicked")?
        })
    }

    pub fn seen(&self, ticket: Ticket) -> AttemptOutcome {
        self.seen.get(&ticket).cloned().unwrap_or_default()
    }
}

/// Raises the limit of open files, which is often 1024.
fn allow_many_sockets() {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: both calls get a valid structure. If they fail, a later `socket` reports it.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}

/// Replaces [`LINK_LOCAL`] by the address that follows from a MAC address (RFC 4291, appendix A).
fn with_mac(mut address: SocketAddr, [a, b, c, d, e, f]: [u8; 6]) -> SocketAddr {
    if address.ip() == twin(LINK_LOCAL) {
        address.set_ip(
            [
                0xfe,
                0x80,
                0,
                0,
                0,
                0,
                0,
                0,
                a ^ 2,
                b,
                c,
                0xff,
                0xfe,
                d,
                e,
                f,
            ]
            .into(),
        );
    }
    address
}

fn new_ticket() -> Ticket {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

fn bound_socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = socket(address, kind)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Starts the servers of a node, in the namespace and on the runtime of this thread.
fn listen(site: &Site, node: Node, events: &Events) -> Result<()> {
    // With a socket for each address, answers come from the address that the client has used.
    let mut addresses = site.config.addresses(node);
    addresses.extend(matches!(node, Node::Host(_)).then_some(Ipv4Addr::LOCALHOST));
    addresses.push(Ipv4Addr::UNSPECIFIED);
    let both = addresses.into_iter().flat_map(|ip| {
        let ipv6 = site.config.has_twin(ip).then(|| twin(ip).into());
        std::iter::once(IpAddr::V4(ip)).chain(ipv6)
    });

    for address in both.flat_map(|ip| PORTS.map(|port| SocketAddr::new(ip, port))) {
        let udp = bound_socket(address, Type::DGRAM).with_context(|| address.to_string())?;
        if address.ip().is_unspecified() {
            match (node, address) {
                (Node::Container(number), SocketAddr::V4(_)) => {
                    udp.join_multicast_v4(&GROUP, &site.config.containers[&number].addresses[0])?;
                }
                (Node::Container(_), _) => {
                    udp.join_multicast_v6(&twin(GROUP), site.interfaces[&node].index)?
                }
                _ => {}
            }

            let tcp = bound_socket(address, Type::STREAM)?;
            tcp.listen(1024)?;
            tokio::spawn(serve_tcp(
                TcpListener::from_std(tcp.into())?,
                node,
                events.clone(),
            ));
        }

        tokio::spawn(serve_udp(
            UdpSocket::from(udp).try_into()?,
            node,
            events.clone(),
        ));
    }
    Ok(())
}

async fn serve_udp(socket: tokio::net::UdpSocket, node: Node, events: Events) {
    let mut ticket = [0; 8];
    while let Ok((length, client)) = socket.recv_from(&mut ticket).await {
        // The datagrams of health checks and of `weave ping` are empty.
        if length == ticket.len() {
            let _ended = events.send((Ticket::from_be_bytes(ticket), Some(node)));
        }
        let _no_route = socket.send_to(&ticket[..length], client).await;
    }
}

async fn serve_tcp(listener: TcpListener, node: Node, events: Events) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let events = events.clone();
        tokio::spawn(async move {
            let ticket = stream.read_u64().await?;
            let _ended = events.send((ticket, Some(node)));
            stream.write_u64(ticket).await
        });
    }
}

/// Sends the probes of one node, in the namespace and on the runtime of this thread.
struct ProbeClient<'a> {
    site: &'a Site<'a>,
    ports: &'a mut ClientPorts,
    events: &'a Events,
    sockets: &'a mut HashMap<Ticket, UdpSocket>,
    frames: Option<packets::FrameSender>,
}

impl ProbeClient<'_> {
    /// Returns the source of a probe with a new port: above those of servers, and below those of
    /// relays.
    fn source(&mut self, probe: &Probe) -> SocketAddr {
        let used =
            &mut self.ports.0[usize::from(probe.ipv6)][usize::from(probe.kind == ProbeKind::Tcp)];
        *used += 1;
        SocketAddr::new(
            probe.in_family(probe.source),
            32768 + (*used % 28000) as u16,
        )
    }

    fn bind(&mut self, probe: &Probe, kind: Type) -> io::Result<Socket> {
        // SAFETY: no pointers. It changes only the owner of what this thread creates, and the
        // thread ends soon.
        unsafe { libc::setfsuid(if probe.as_user { NOBODY } else { 0 }) };
        let socket = socket(probe.destination(), kind)?;
        loop {
            match socket.bind(&self.source(probe).into()) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                result => return result.map(|()| socket),
            }
        }
    }

    /// Sends one probe. A failure of `connect` or `send` is one way for a probe to be blocked, so
    /// it is not returned as an error.
    fn attempt(&mut self, probe: &Probe, ticket: Ticket) -> Result<()> {
        let (to, events) = (probe.destination(), self.events.clone());
        let mut payload = ticket.to_be_bytes().to_vec();
        match probe.kind {
            ProbeKind::Tcp => {
                let socket = self.bind(probe, Type::STREAM)?;
                // Otherwise the kernel goes on sending after the socket is closed.
                socket.set_linger(Some(Duration::ZERO))?;
                if socket
                    .connect(&to.into())
                    .is_err_and(|error| error.raw_os_error() != Some(libc::EINPROGRESS))
                {
                    return Ok(());
                }

                let mut stream = TcpStream::from_std(socket.into())?;
                tokio::spawn(async move {
                    stream.write_u64(ticket).await.ok()?;
                    events.send((stream.read_u64().await.ok()?, None)).ok()
                });
            }
            ProbeKind::Udp | ProbeKind::Fragments => {
                let socket = UdpSocket::from(self.bind(probe, Type::DGRAM)?);
                if probe.kind == ProbeKind::Fragments {
                    payload.resize(LARGE, 0);
                }
                if socket
                    .connect(to)
                    .and_then(|()| socket.send(&payload))
                    .is_err()
                {
                    return Ok(());
                }

                if probe.kind == ProbeKind::Udp {
                    self.sockets.insert(ticket, socket.try_clone()?);
                }
                let socket = tokio::net::UdpSocket::from_std(socket)?;
                tokio::spawn(async move {
                    let mut answer = [0; 8];
                    socket.recv(&mut answer).await.ok()?;
                    events.send((Ticket::from_be_bytes(answer), None)).ok()
                });
            }
            ProbeKind::Broadcast(_) => {
                let socket = self.bind(probe, Type::DGRAM)?;
                socket.set_broadcast(true)?;
                // For IPv4 the source address selects the interface.
                if probe.ipv6 {
                    socket.set_multicast_if_v6(self.site.interfaces[&probe.from].index)?;
                }
                let _refused = socket.send_to(&payload, &to.into());
            }
            ProbeKind::Frame(receiver) | ProbeKind::PortFrame(receiver) => {
                let mac = match (probe.from, receiver) {
                    _ if matches!(probe.kind, ProbeKind::PortFrame(_)) => LLDP,
                    (Node::Lan(_), Node::Host(host)) => self.site.uplink_macs[host],
                    _ => self.site.interfaces[&receiver].mac,
                };

                let source = with_mac(self.source(probe), self.site.interfaces[&probe.from].mac);
                let rest = packets::udp_frame(source, with_mac(to, mac), &payload)?;
                let (netns, device) = (
                    self.site.netns(probe.from),
                    &self.site.interfaces[&probe.from].name,
                );

                let frames = match &self.frames {
                    Some(frames) => frames,
                    None => self
                        .frames
                        .insert(packets::FrameSender::open(netns, device)?),
                };
                let _dropped = frames.send(mac, &rest);
            }
        }

        Ok(())
    }
}
