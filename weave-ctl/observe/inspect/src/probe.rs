//! Runs network tests inside a container's network namespace: route lookups, DNS lookups, TCP, UDP
//! and ICMP. The daemon performs them itself, so the container's image needs no tools. `run`
//! executes a `Probe`, and `ContainerResolver` imitates the container's DNS resolver.

use std::io::{self, ErrorKind, Read as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use socket2::{Domain, Protocol, Socket, Type};
use weave_common::policy::{ICMP, ICMPV6, TCP, UDP};
use weave_container_net::container::Container;
use weave_container_net::namespaces;
use weave_dns_server::client::{self, LookupMode};
use weave_names::search::SearchList;
use weave_netlink::{Netlink, Netns, underlay};
use weave_os::file::IfFound as _;
use weave_os::socket_table;
use weave_policy::workload::Port;
use weave_policy::world::World;
use weave_types::hostname::Hostname;

use crate::inspector::RequestOrigin;
use crate::messages::{Found, Outcome, Probe, Test};

/// Time limit for a TCP connection. It is just longer than the 3 s after which the kernel gives up
/// resolving a neighbour, because that error is more informative than a timeout.
const CONNECT: Duration = Duration::from_millis(3500);
/// Time limit for the answer to a datagram.
const ANSWER: Duration = Duration::from_millis(700);
/// Time limit for one DNS server.
const LOOKUP: Duration = Duration::from_secs(5);
/// Time limit for all names of a search list.
const SEARCH: Duration = Duration::from_secs(8);
/// Maximum number of addresses of one name that are considered.
pub(crate) const MAX_ADDRESSES: usize = 128;
/// Maximum number of echo requests.
const ECHOES: u8 = 5;
/// Maximum number of listening sockets in an answer.
const MAX_LISTENERS: usize = 256;

/// A container's DNS resolver settings, from its `/etc/hosts` and `/etc/resolv.conf`.
pub(crate) struct ContainerResolver {
    /// Text of its `/etc/hosts`.
    hosts: String,
    pub(crate) servers: Vec<SocketAddr>,
    pub(crate) search: SearchList,
}

impl ContainerResolver {
    /// Reads the files of a container, or else of this host. A missing file has no entries.
    pub(crate) async fn of(container: Option<Container>) -> anyhow::Result<Self> {
        let read = move |file| {
            let content = match &container {
                Some(container) => container.read_etc(file),
                None => std::fs::read(format!("/etc/{file}")),
            };
            let content = content
                .if_found()
                .with_context(|| format!("cannot read /etc/{file}"))?;
            // Decode lossily, because resolvers accept comments in any encoding.
            anyhow::Ok(String::from_utf8_lossy(&content.unwrap_or_default()).into_owned())
        };
        let files = tokio::task::spawn_blocking(move || ["hosts", "resolv.conf"].map(read));
        let [hosts, resolv_conf] = files.await?;
        let (hosts, resolv_conf) = (hosts?, resolv_conf?);

        Ok(Self {
            hosts,
            servers: client::servers_in(&resolv_conf),
            search: SearchList::parse(&resolv_conf),
        })
    }

    /// Returns the IPv4 addresses of a name in `/etc/hosts`, or else its IPv6 addresses.
    pub(crate) fn fixed_addresses(&self, name: &str) -> Vec<IpAddr> {
        let mut all: Vec<_> = self
            .hosts
            .lines()
            .filter_map(|line| address_in_hosts_line(line, name))
            .take(MAX_ADDRESSES)
            .collect();
        if all.iter().any(IpAddr::is_ipv4) {
            all.retain(IpAddr::is_ipv4);
        }
        all
    }

    /// Looks a name up as a program in the namespace `ns` would. A name that doesn't exist has no
    /// addresses.
    ///
    /// # Errors
    /// If no name of the search list has addresses, and a server has failed.
    pub(crate) async fn look_up(
        self,
        ns: &Netns,
        name: &str,
        mode: LookupMode,
    ) -> io::Result<Found> {
        let addresses = self.fixed_addresses(name);
        if !addresses.is_empty() {
            return Ok(Found {
                name: None,
                addresses,
            });
        }

        let candidates = self.search.candidates(name);
        let search = move || async move {
            let found =
                tokio::time::timeout(SEARCH, first_existing(&self.servers, candidates, mode)).await;
            found.unwrap_or_else(|_| Err(io::Error::other("its DNS servers do not answer")))
        };
        ns.run_future(search).await.map_err(io::Error::other)?
    }
}

/// Returns the address in a line of `/etc/hosts`, if the line lists this name.
fn address_in_hosts_line(line: &str, name: &str) -> Option<IpAddr> {
    let mut words = line.split('#').next()?.split_whitespace();
    let address: IpAddr = words.next()?.parse().ok()?;
    words
        .any(|word| word.eq_ignore_ascii_case(name))
        .then_some(address)
}

async fn first_existing(
    servers: &[SocketAddr],
    names: Vec<String>,
    mode: LookupMode,
) -> io::Result<Found> {
    let mut result = Ok(Found::default());
    for name in names {
        let parsed = name.parse().map_err(io::Error::other)?;
        match client::lookup_with(servers, &parsed, LOOKUP, mode).await {
            Ok(addresses) if addresses.is_empty() => {}
            Ok(addresses) => {
                return Ok(Found {
                    name: Some(name),
                    addresses,
                });
            }
            Err(error) => result = Err(error),
        }
    }

    result
}

/// Opens the container of this host that has an address.
pub(crate) async fn container_at(
    nl: &Netlink,
    world: &World,
    address: IpAddr,
) -> anyhow::Result<Container> {
    let nsid = world
        .port_of(address)
        .and_then(|ifindex| world.ports.get(&ifindex)?.netns_id)
        .with_context(|| format!("no container of this host has the address {address}"))?;

    let found = namespaces::by_nsid(nl).await?.open(Some(nsid)).await?;
    found.context("cannot find the container's network namespace")
}

/// Returns the destination address and port under which a test's packets are recorded as traffic.
/// Returns `None` if the test sends nothing, or only DNS queries.
pub(crate) fn destination(test: &Test) -> Option<(IpAddr, Port)> {
    match *test {
        Test::Send { to, port } if matches!(port.protocol, TCP | UDP) => Some((to, port)),
        Test::Send { to, .. } | Test::SendLarge(to) => {
            let protocol = if to.is_ipv4() { ICMP } else { ICMPV6 };
            Some((
                to,
                Port {
                    protocol,
                    number: 0,
                },
            ))
        }
        _ => None,
    }
}

pub(crate) async fn run(
    nl: &Netlink,
    world: &World,
    probe: Probe,
    requester: RequestOrigin,
) -> anyhow::Result<Outcome> {
    let Probe { address, test } = probe;
    let ifindex = world.port_of(address);
    let container = if ifindex.is_none() && world.host.contains(&address) {
        // Only local commands may probe from the host's own namespace. Otherwise other hosts could
        // scan this host's loopback interface and LAN.
        anyhow::ensure!(
            requester == RequestOrigin::ThisHost,
            "a host sends its own probes only for local commands"
        );
        None
    } else {
        Some(container_at(nl, world, address).await?)
    };

    let ns = container
        .as_ref()
        .map_or(nl.ns(), |container| &container.ns)
        .clone();

    let result = match test {
        Test::Route(to) => return route(nl, &ns, ifindex, address, to).await,
        Test::Send { to, port } => {
            let target = SocketAddr::new(to, port.number);
            ns.run(move || match port.protocol {
                TCP => timed(|| TcpStream::connect_timeout(&target, CONNECT).map(|_| 0)),
                UDP => timed(|| datagram(target)),
                _ => echo(to, EchoSize::Smallest),
            })
            .await?
        }
        Test::OpenPath(_) | Test::Check(_) | Test::DryRunLookup(_) => {
            anyhow::bail!("this test does not run in a container")
        }
        Test::Resolve(name) => {
            name.parse::<Hostname>()?;
            let found = ContainerResolver::of(container)
                .await?
                .look_up(&ns, &name, LookupMode::Real)
                .await;
            found.map(|found| Outcome::Resolved(found.addresses))
        }
        Test::SendLarge(to) => ns.run(move || echo(to, EchoSize::PathMtu)).await?,
        Test::Listeners(protocol) => {
            ns.run(move || listeners(protocol).map(Outcome::Listeners))
                .await?
        }
    };

    Ok(result.unwrap_or_else(|error| match error.kind() {
        ErrorKind::ConnectionRefused => Outcome::Refused,
        ErrorKind::TimedOut | ErrorKind::WouldBlock => Outcome::Silence { bytes: 0 },
        _ => Outcome::Unreachable(error.to_string()),
    }))
}

/// Looks up the route to `to` in the namespace `ns`. `address` is the probe's address, and
/// `ifindex` is the port of the container that has it, or `None` if it is the host's.
async fn route(
    nl: &Netlink,
    ns: &Netns,
    ifindex: Option<u32>,
    address: IpAddr,
    to: IpAddr,
) -> anyhow::Result<Outcome> {
    let own = match ifindex {
        Some(ifindex) => nl.link_by_index(ifindex).await?.and_then(|link| link.peer),
        None => {
            let mut all = underlay::addresses(nl).await?.into_iter();
            all.find(|(_, ip)| *ip == address).map(|(index, _)| index)
        }
    };

    let guest = Netlink::open(ns).await?;
    Ok(match underlay::path_to(&guest, to).await {
        Ok(path) => Outcome::Route {
            source: path.source,
            gateway: path.gateway,
            is_weave: path.local || Some(path.oif) == own,
            device: path.device,
        },
        Err(error) => Outcome::Unreachable(error.to_string()),
    })
}

fn timed(exchange: impl FnOnce() -> io::Result<u32>) -> io::Result<Outcome> {
    let start = Instant::now();
    exchange().map(|bytes| Outcome::Answered {
        micros: start.elapsed().as_micros() as u64,
        bytes,
    })
}

fn datagram(to: SocketAddr) -> io::Result<u32> {
    let socket = UdpSocket::from(Socket::new(Domain::for_address(to), Type::DGRAM, None)?);
    socket.connect(to)?;
    socket.set_read_timeout(Some(ANSWER))?;
    socket.send(&[])?;
    socket.recv(&mut [0]).map(|_| 0)
}

/// Size of an echo request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EchoSize {
    Smallest,
    PathMtu,
}

/// Sends ICMP echo requests until one is answered (RFC 792, RFC 4443). With `EchoSize::PathMtu`,
/// each request uses the kernel's current path MTU, so it shrinks after a "packet too big" error.
fn echo(to: IpAddr, size: EchoSize) -> io::Result<Outcome> {
    let target = SocketAddr::new(to, 0);
    let id = rand::random::<[u8; 2]>();
    let (protocol, [request, reply], header) = match to {
        IpAddr::V4(_) => (Protocol::ICMPV4, [8, 0], 20),
        IpAddr::V6(_) => (Protocol::ICMPV6, [128, 129], 40),
    };

    let mut bytes = 0;
    for number in 0..ECHOES {
        let socket = Socket::new(Domain::for_address(target), Type::RAW, Some(protocol))?;
        socket.connect(&target.into())?;
        socket.set_read_timeout(Some(ANSWER))?;

        bytes = if size == EchoSize::PathMtu {
            path_mtu(&socket, to)?.min(0xffff) & !1
        } else {
            header + 8
        };

        let mut packet = [request, 0, 0, 0, id[0], id[1], 0, number].to_vec();
        let sum: u32 = packet
            .chunks(2)
            .map(|pair| (u32::from(pair[0]) << 8) | u32::from(pair[1]))
            .sum();
        // Fill in the checksum. This only matters for IPv4, as the kernel computes it for ICMPv6.
        packet[2..4].copy_from_slice(&(!((sum & 0xffff) + (sum >> 16)) as u16).to_be_bytes());
        packet.resize(bytes.saturating_sub(header).max(8) as usize, 0);

        let outcome = timed(|| {
            let until = Instant::now() + ANSWER;
            let mut answer = [0; 32];
            socket.send(&packet)?;
            // A raw socket returns the IP header only for IPv4.
            let at = if to.is_ipv4() { 20 } else { 0 };
            while answer[at] != reply || answer[at + 4..at + 8] != packet[4..8] {
                if (&socket).read(&mut answer)? == 0 || Instant::now() > until {
                    return Err(ErrorKind::TimedOut.into());
                }
            }
            Ok(bytes)
        });

        match outcome {
            Err(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => {}
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {}
            outcome => return outcome,
        }
    }

    Ok(Outcome::Silence { bytes })
}

/// Returns the MTU towards the peer of a connected socket, in bytes.
fn path_mtu(socket: &Socket, to: IpAddr) -> io::Result<u32> {
    let (level, name) = match to {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU),
        IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_MTU),
    };
    let mut mtu = [0; size_of::<u32>()];
    weave_os::sockopt::get(socket, level, name, &mut mtu)?;
    Ok(u32::from_ne_bytes(mtu))
}

/// Returns the addresses of the listening sockets in this thread's network namespace.
fn listeners(protocol: u8) -> io::Result<Vec<SocketAddr>> {
    let sockets = match protocol {
        TCP => socket_table::tcp()?,
        _ => socket_table::udp()?,
    };

    let listening = sockets.iter().filter(|socket| socket.is_listening);
    Ok(listening
        .map(|socket| socket.address)
        .take(MAX_LISTENERS)
        .collect())
}
