//! The probes for a configuration: who tries to reach what, and how.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use super::config::{
    ALL_HOSTS, BRIDGED, Config, Container, FLOATING, GROUP, HOSTS, LINK_LOCAL, METADATA, Node,
    ON_EVERY_LINK, OUTSIDE, PORTS, in_subnet, is_on_docker_bridge, lan, subnet_of, uplink,
};
use crate::endpoints::implied_ipv6;
use crate::random::Random;

/// A relay listens this far above the port of its service, and must not be a second door to it.
const RELAY_OFFSET: u16 = 61000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeKind {
    Tcp,
    Udp,
    /// A UDP datagram in three fragments.
    Fragments,
    /// A UDP broadcast or multicast, of which only the arrival at this node counts.
    Broadcast(Node),
    /// A UDP datagram in a frame to the MAC address of this node. Only frames need NET_RAW.
    Frame(Node),
    /// A UDP datagram for this host in a frame to the address of LLDP, which a bridge hands to its
    /// host at the port.
    PortFrame(Node),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub from: Node,
    /// Unspecified for a host, whose kernel chooses it.
    pub source: Ipv4Addr,
    pub to: SocketAddrV4,
    pub kind: ProbeKind,
    /// Whether the twins of the addresses are used.
    pub ipv6: bool,
    /// Whether the socket belongs to a user other than root.
    pub as_user: bool,
}

impl Probe {
    pub fn in_family(&self, ip: Ipv4Addr) -> IpAddr {
        if self.ipv6 {
            twin(ip).into()
        } else {
            ip.into()
        }
    }

    pub fn destination(&self) -> SocketAddr {
        SocketAddr::new(self.in_family(*self.to.ip()), self.to.port())
    }

    /// Describes how the probe is sent.
    pub fn manner(&self) -> String {
        let kind = match self.kind {
            ProbeKind::Frame(node) => format!("frame to {node}"),
            ProbeKind::PortFrame(node) => format!("frame to a bridge port of {node}"),
            ProbeKind::Broadcast(_) => "broadcast".to_owned(),
            kind => format!("{kind:?}").to_lowercase(),
        };
        let user = if self.as_user { " as nobody" } else { "" };
        format!("IPv{} {kind}{user}", if self.ipv6 { 6 } else { 4 })
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} from {} to {}",
            self.manner(),
            self.from,
            self.destination()
        )
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container(number) => write!(f, "c{number}"),
            Self::Host(host) => write!(f, "h{}", host + 1),
            Self::Lan(host) => write!(f, "lan{}", host + 1),
            Self::Bridged(host) => write!(f, "bridged{}", host + 1),
        }
    }
}

/// Returns the IPv6 address that has the same role as an IPv4 address.
pub(super) fn twin(ip: Ipv4Addr) -> Ipv6Addr {
    match ip.octets() {
        [0, ..] => Ipv6Addr::UNSPECIFIED,
        [10, ..] => implied_ipv6(ip),
        [127, ..] => Ipv6Addr::LOCALHOST,
        // In the prefix of Amazon's metadata service, but not its address.
        _ if ip == METADATA => Ipv6Addr::new(0xfd00, 0xec2, 0x77, 0, 0, 0, 0, 7),
        [169, 254, ..] => Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0),
        [172, 30, _, last] => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last.into()),
        [198, .., last] => Ipv6Addr::new(0x2001, 0xdb8, 0x198, 0, 0, 0, 0, last.into()),
        [224, ..] => Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1),
        [239, ..] => Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 1, 0x101),
        [.., last] => Ipv6Addr::new(0xfd00, 0x17, 0, 0, 0, 0, 0, last.into()),
    }
}

/// Source address, destination and kind of a probe.
type Attempt = (Ipv4Addr, SocketAddrV4, ProbeKind);

/// Returns the probes from every node to every address, in both families.
pub(super) fn all(config: &Config, random: &mut Random) -> Vec<Probe> {
    let mut probes = Vec::new();
    for from in config.nodes() {
        let mut attempts = ordinary(config, from);
        match from {
            Node::Container(number) => {
                attempts.extend(unusual(config, &config.containers[&number]))
            }
            Node::Lan(host) => attempts.extend(forged(config, Some(Node::Host(host)), from)),
            Node::Host(host) => attempts.extend(link_local(1 - host)),
            Node::Bridged(_) => {}
        }

        for (source, to, kind) in attempts {
            let has_twin = config.has_twin(source) && config.has_twin(*to.ip());
            let has_ipv4 = source != LINK_LOCAL && *to.ip() != LINK_LOCAL;
            for ipv6 in [false, true]
                .into_iter()
                .filter(|ipv6| if *ipv6 { has_twin } else { has_ipv4 })
            {
                let as_user = matches!(from, Node::Host(_)) && random.chance(50);
                probes.push(Probe {
                    from,
                    source,
                    to,
                    kind,
                    ipv6,
                    as_user,
                });
            }
        }
    }

    probes
}

fn at_ports(ip: Ipv4Addr) -> [SocketAddrV4; 2] {
    PORTS.map(|port| SocketAddrV4::new(ip, port))
}

/// Connections to all servers, and to the ports of services at all addresses of their hosts.
fn ordinary(config: &Config, from: Node) -> Vec<Attempt> {
    let is_container = matches!(from, Node::Container(_) | Node::Bridged(_));
    let mut destinations = Vec::new();
    for node in config.nodes() {
        for ip in config.addresses(node) {
            // Each host has its own Docker bridges and its own way out.
            let is_nearby =
                config.host_of(from) == config.host_of(node) && !matches!(from, Node::Lan(_));
            if !is_nearby && (is_on_docker_bridge(ip) || OUTSIDE.contains(&ip)) {
                continue;
            }

            if node != from && (is_container || subnet_of(ip).is_some() || is_on_docker_bridge(ip))
            {
                destinations.extend(at_ports(ip));
            }

            if let Node::Host(host) = node {
                let ports = config.hosts[host]
                    .services
                    .iter()
                    .map(|service| service.port);
                let relay = if node == from {
                    None
                } else {
                    ports.clone().next().map(|port| port + RELAY_OFFSET)
                };
                let ports = ports.chain(relay);
                destinations.extend(ports.map(|port| SocketAddrV4::new(ip, port)));
            }
        }
    }

    let attempts = destinations.into_iter().flat_map(|to| {
        let source = match from {
            Node::Container(number) => {
                source_towards(config, &config.containers[&number], *to.ip())
            }
            Node::Host(_) => Ipv4Addr::UNSPECIFIED,
            Node::Lan(host) => lan(host),
            Node::Bridged(_) => BRIDGED,
        };
        [ProbeKind::Tcp, ProbeKind::Udp, ProbeKind::Fragments].map(|kind| (source, to, kind))
    });
    attempts.collect()
}

fn source_towards(config: &Config, sender: &Container, to: Ipv4Addr) -> Ipv4Addr {
    let source = sender
        .address_in(subnet_of(to))
        .or(sender.eth0)
        .or_else(|| sender.address_in(subnet_of(config.router(sender)?)));
    source.unwrap_or(sender.addresses[0])
}

/// Broadcasts of a container, and frames whose MAC and IP addresses do not belong together.
fn unusual(config: &Config, sender: &Container) -> Vec<Attempt> {
    let (from, source) = (Node::Container(sender.number), sender.addresses[0]);
    let broadcasts = [
        in_subnet(subnet_of(source).unwrap_or(0), 255),
        ALL_HOSTS,
        GROUP,
    ];
    let others = config
        .containers
        .values()
        .filter(|other| other.number != sender.number);

    let mut aims = Vec::new();
    for other in others.clone() {
        let node = Node::Container(other.number);
        aims.extend(broadcasts.map(|ip| (ip, ProbeKind::Broadcast(node))));
        aims.extend([other.addresses[0], ALL_HOSTS].map(|ip| (ip, ProbeKind::Frame(node))));
    }

    for host in HOSTS {
        let node = Node::Host(host);
        let foreign = others.clone().map(|other| other.addresses[0]);
        let foreign = foreign.filter(|ip| subnet_of(*ip) != subnet_of(source));
        let on_host = others.clone().filter(|other| other.host == host);
        aims.extend(broadcasts.map(|ip| (ip, ProbeKind::Broadcast(node))));
        aims.extend(
            foreign
                .chain(on_host.filter_map(|other| other.eth0))
                .chain(config.addresses(node))
                .chain(ON_EVERY_LINK)
                .chain([Ipv4Addr::LOCALHOST, lan(host), METADATA])
                .map(|ip| (ip, ProbeKind::Frame(node))),
        );
        aims.extend([uplink(host), ALL_HOSTS].map(|ip| (ip, ProbeKind::PortFrame(node))));
    }

    let attempts = aims
        .into_iter()
        .flat_map(|(ip, kind)| at_ports(ip).map(|to| (source, to, kind)));
    let floating = others.flat_map(|other| {
        let (ip, kind) = (
            other.addresses[0],
            ProbeKind::Frame(Node::Container(other.number)),
        );
        at_ports(ip).map(|to| (in_subnet(subnet_of(ip).unwrap_or(0), FLOATING), to, kind))
    });

    attempts
        .chain(forged(config, None, from))
        .chain(floating)
        .chain(HOSTS.into_iter().flat_map(link_local))
        .collect()
}

/// Frames to a host from the sender's link-local address.
fn link_local(host: usize) -> [Attempt; 4] {
    let kind = ProbeKind::Frame(Node::Host(host));
    [LINK_LOCAL, ALL_HOSTS, uplink(host), lan(host)]
        .map(|ip| (LINK_LOCAL, SocketAddrV4::new(ip, PORTS[0]), kind))
}

/// Frames to each container with the source address of one of its neighbours, directly or through a
/// router.
fn forged(config: &Config, router: Option<Node>, from: Node) -> Vec<Attempt> {
    let others = config
        .containers
        .values()
        .filter(|other| Node::Container(other.number) != from);
    let attempts = others.clone().filter_map(|target| {
        let ip = target.addresses[0];
        let mut neighbours = others.clone().filter(|other| other.number != target.number);
        let source = neighbours.find_map(|other| other.address_in(subnet_of(ip)))?;
        let kind = ProbeKind::Frame(router.unwrap_or(Node::Container(target.number)));
        Some(at_ports(ip).map(|to| (source, to, kind)))
    });
    attempts.flatten().collect()
}
