//! A configuration: what has been set up on two hosts. Addresses are IPv4; each stands for its IPv6
//! twin as well.
//!
//! ```text
//!   Lan(0) ─────┬──────────────────────┬───── Lan(1)      Lan(n) routes weave's range through Host(n)
//!            Host(0)                Host(1)
//!   Bridged(0) ─┤ docker0      docker0 ├─ Bridged(1)
//!               └─ containers in four subnets ─┘          their default route is their host, if it has an address
//! ```
//!
//! Some containers also have an `eth0` on one of Docker's bridges, which masquerade:
//! `docker_gwbridge` for those of the plugin, otherwise `docker0`. Their default route then leads
//! there. Docker's own containers on [`NAMED`] use its [`GATEWAY`] instead. For `Host(n)`, `Lan(n)`
//! also plays a server on the internet and the cloud's metadata service.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use super::rules::{App, End, NO_APP, Policy};

/// Host that creates the cluster.
pub(super) const ADMIN: usize = 0;
/// Host that joins. Only this one runs Docker, or has a scope.
pub(super) const MEMBER: usize = 1;
pub(super) const HOSTS: [usize; 2] = [ADMIN, MEMBER];
/// The first is the default subnet.
pub(super) const SUBNETS: [usize; 4] = [0, 1, 2, 3];
/// Network of each subnet.
pub(super) const NETWORKS: [&str; 4] = [DEFAULT, DEFAULT, NAMED, INTERNAL];
/// Name of the default network.
pub(super) const DEFAULT: &str = "weave";
/// Name of the named network that has an exit.
pub(super) const NAMED: &str = "front";
/// Name of the network that has no exit.
pub(super) const INTERNAL: &str = "back";
/// Ports at which every node has a TCP and a UDP server.
pub(super) const PORTS: [u16; 2] = [80, 81];
/// Namespaces of containers; the first is that of containers without a project.
pub(super) const NAMESPACES: [&str; 3] = ["default", PROJECT, "wiki"];
/// The only project of a member with a scope.
pub(super) const PROJECT: &str = "shop";
/// Names of containers in WeaveDNS.
pub(super) const NAMES: [&str; 2] = ["x", "y"];
/// Name of [`PUBLIC`] at the upstream resolvers.
pub(super) const OUTSIDE_NAME: &str = "www.example";
/// Last byte of an address in each subnet that nobody is given.
pub(super) const FLOATING: u8 = 251;
/// Address of each host on Docker's bridge.
pub(super) const DOCKER0: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);
/// Address of a host with an engine on `docker_gwbridge`.
pub(super) const GWBRIDGE: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 1);
/// Address of a host with an engine on Docker's bridge for [`NAMED`].
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 40, 3, 1);
/// Address of each [`Node::Bridged`], above those that an engine allocates.
pub(super) const BRIDGED: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 200);
/// Address of a server on the internet.
pub(super) const PUBLIC: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Stands for a cloud's metadata service. weave treats all link-local addresses alike, so this is
/// not the real one, which a routing mistake could reach.
pub(super) const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 7);
/// Addresses that each host routes to its own [`Node::Lan`].
pub(super) const OUTSIDE: [Ipv4Addr; 2] = [PUBLIC, METADATA];
pub(super) const ALL_HOSTS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 1);
/// Stands for the link-local address that follows from the MAC address of the sender or the
/// receiver. It has only a twin.
pub(super) const LINK_LOCAL: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);
/// Addresses that a host has on each of its interfaces.
pub(super) const ON_EVERY_LINK: [Ipv4Addr; 3] = [LINK_LOCAL, ALL_HOSTS, Ipv4Addr::BROADCAST];
/// Multicast group that all containers join.
pub(super) const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);

/// Returns the address of a host's `eth0`.
pub(super) fn uplink(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(172, 30, 0, 1 + host as u8)
}

/// Returns the address of a [`Node::Lan`].
pub(super) fn lan(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(172, 30, 0, 3 + host as u8)
}

/// Returns the number of the [`Node::Lan`] that a host reaches at an address.
pub(super) fn machine_at(host: usize, ip: Ipv4Addr) -> Option<usize> {
    if OUTSIDE.contains(&ip) {
        return Some(host);
    }
    HOSTS.into_iter().find(|other| lan(*other) == ip)
}

/// Returns an address on Docker's bridge.
pub(super) fn on_docker0(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(172, 17, 0, last)
}

/// Returns an address on `docker_gwbridge`.
pub(super) fn on_gwbridge(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(172, 18, 0, last)
}

/// Returns the host's address on the bridge of Docker that an address is on.
pub(super) fn docker_gateway(ip: Ipv4Addr) -> Option<Ipv4Addr> {
    [DOCKER0, GWBRIDGE]
        .into_iter()
        .find(|gateway| gateway.octets()[..3] == ip.octets()[..3])
}

pub(super) fn is_on_docker_bridge(ip: Ipv4Addr) -> bool {
    docker_gateway(ip).is_some()
}

/// Returns an address of one of weave's subnets, which have 24 bits.
pub(super) fn in_subnet(subnet: usize, last: u8) -> Ipv4Addr {
    let half = if is_named(subnet) { 40 } else { 32 };
    Ipv4Addr::new(10, half, 1 + subnet as u8, last)
}

pub(super) fn is_named(subnet: usize) -> bool {
    NETWORKS[subnet] != DEFAULT
}

/// Returns the network of an address; `None` outside weave's subnets.
pub(super) fn network_of(ip: Ipv4Addr) -> Option<&'static str> {
    subnet_of(ip).map(|subnet| NETWORKS[subnet])
}

pub(super) fn is_internal(ip: Ipv4Addr) -> bool {
    network_of(ip) == Some(INTERNAL)
}

pub(super) fn subnet_of(ip: Ipv4Addr) -> Option<usize> {
    SUBNETS
        .into_iter()
        .find(|subnet| in_subnet(*subnet, ip.octets()[3]) == ip)
}

/// Something that sends and receives: a network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node {
    /// An attached container, by its number.
    Container(usize),
    Host(usize),
    /// A machine without weave.
    Lan(usize),
    /// A container on Docker's bridge that is not attached.
    Bridged(usize),
}

/// Method by which a container is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttachMethod {
    Command,
    Cni,
    Proxy,
    Plugin,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub number: usize,
    pub host: usize,
    pub method: AttachMethod,
    pub app: App,
    /// Subnets in ascending order. Docker's plugin makes an interface for each; otherwise they
    /// share one.
    pub subnets: Vec<usize>,
    pub is_limited: bool,
    pub namespace: &'static str,
    pub name: &'static str,
    /// Whether `--allow-source` names its first subnet.
    pub may_float: bool,
    /// Addresses that weave has allocated.
    pub addresses: Vec<Ipv4Addr>,
    /// Address on a bridge of Docker. An engine replaces it with one of its own choice.
    pub eth0: Option<Ipv4Addr>,
    /// Rules of the label `weave.egress`.
    pub sandbox: Option<Policy>,
}

impl Container {
    /// Returns whether Docker has given it a default route through [`GATEWAY`].
    pub fn uses_gateway(&self) -> bool {
        self.method == AttachMethod::Plugin
            && self.subnets.iter().any(|subnet| NETWORKS[*subnet] == NAMED)
    }

    /// Returns whether the container is on the network of an address.
    pub fn shares_network(&self, ip: Ipv4Addr) -> bool {
        self.addresses
            .iter()
            .any(|own| network_of(*own) == network_of(ip))
    }

    /// Returns whether one interface leads to both addresses, which are in subnets of the
    /// container.
    pub fn has_one_interface_for(&self, first: Ipv4Addr, second: Ipv4Addr) -> bool {
        self.method != AttachMethod::Plugin || subnet_of(first) == subnet_of(second)
    }

    pub fn address_in(&self, subnet: Option<usize>) -> Option<Ipv4Addr> {
        self.addresses
            .iter()
            .copied()
            .find(|ip| subnet_of(*ip) == subnet)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceKind {
    Export,
    Import,
    Route,
    /// A DNAT rule of another program for clients at `eth0`, such as `podman run -p`.
    Published,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Service {
    pub kind: ServiceKind,
    pub port: u16,
    pub target: SocketAddrV4,
}

/// A host's place in one subnet. An address that is neither a gateway nor exposed is there for
/// services.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SubnetPresence {
    /// Address that weave has allocated.
    pub address: Option<Ipv4Addr>,
    pub is_gateway: bool,
    pub is_exposed: bool,
    pub without_masquerade: bool,
}

impl SubnetPresence {
    /// Returns whether more passes than the connections of services.
    pub fn is_open(&self) -> bool {
        self.is_gateway || self.is_exposed
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Firewall {
    #[default]
    None,
    /// FORWARD drops.
    Docker,
    /// INPUT drops as well.
    Ufw,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Host {
    /// Whether dockerd runs. It then owns the firewall, and all containers of the host.
    pub has_engine: bool,
    /// Major version of dockerd, once it has been started.
    pub engine_version: Option<u32>,
    pub no_fastdp: bool,
    pub forwards: bool,
    pub firewall: Firewall,
    pub subnets: [SubnetPresence; SUBNETS.len()],
    pub services: Vec<Service>,
}

impl Host {
    /// Returns whether the host runs a release of Docker with a major version below `major`.
    pub fn has_engine_before(&self, major: u32) -> bool {
        self.engine_version.is_some_and(|version| version < major)
    }

    pub fn has_weave_services(&self) -> bool {
        self.services
            .iter()
            .any(|service| service.kind != ServiceKind::Published)
    }
}

/// Kind of authentication between the hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Membership {
    #[default]
    Open,
    Password,
    /// [`MEMBER`] has joined with a token of [`ADMIN`].
    Keys,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Config {
    pub membership: Membership,
    /// Whether the hosts were migrated from Weave Net with a password. The model ignores this, as
    /// it must make no difference.
    pub began_as_weave_net: bool,
    /// Whether the hosts' network is in `--trusted-subnets`, so that the fast path needs no ESP.
    pub is_trusted: bool,
    /// If the member is limited to [`PROJECT`], the subnet of the one named network that it has
    /// been granted.
    pub scope: Option<usize>,
    /// Whether the admin has revoked the member.
    pub is_revoked: bool,
    /// While the member's daemon is away: the configuration that it has left in its kernel.
    pub before_absence: Option<Box<Config>>,
    pub hosts: [Host; 2],
    pub containers: BTreeMap<usize, Container>,
    /// Number of the container that has [`OUTSIDE_NAME`] as a further name.
    pub claimant: Option<usize>,
    /// Policies by their number, which is also their priority.
    pub policies: BTreeMap<usize, Policy>,
}

impl Config {
    pub fn nodes(&self) -> Vec<Node> {
        let fixed = HOSTS.map(|host| [Node::Host(host), Node::Lan(host), Node::Bridged(host)]);
        let containers = self.containers.keys().copied().map(Node::Container);
        containers.chain(fixed.into_iter().flatten()).collect()
    }

    pub fn addresses(&self, node: Node) -> Vec<Ipv4Addr> {
        match node {
            Node::Container(number) => {
                let container = &self.containers[&number];
                container
                    .addresses
                    .iter()
                    .copied()
                    .chain(container.eth0)
                    .collect()
            }
            Node::Host(host) => {
                let on_bridge = self.hosts[host]
                    .subnets
                    .iter()
                    .filter_map(|own| own.address);
                let gwbridge = self.hosts[host].has_engine.then_some(GWBRIDGE);
                on_bridge
                    .chain([uplink(host), DOCKER0])
                    .chain(gwbridge)
                    .collect()
            }
            Node::Lan(host) => vec![lan(host), PUBLIC, METADATA],
            Node::Bridged(_) => vec![BRIDGED],
        }
    }

    /// Returns the host that a node is, runs on or routes through.
    pub fn host_of(&self, node: Node) -> usize {
        match node {
            Node::Container(number) => self.containers[&number].host,
            Node::Host(host) | Node::Lan(host) | Node::Bridged(host) => host,
        }
    }

    /// Returns whether an address has an IPv6 twin. The engine's bridge networks have only IPv4.
    pub fn has_twin(&self, ip: Ipv4Addr) -> bool {
        let is_from_engine = self
            .containers
            .values()
            .any(|owner| owner.eth0 == Some(ip) && self.hosts[owner.host].has_engine);
        ip.octets()[3] != 255 && ip != GWBRIDGE && !is_from_engine
    }

    /// Returns the same configuration without policies and sandboxes.
    pub fn without_rules(&self) -> Self {
        let mut open = self.clone();
        open.policies.clear();
        for container in open.containers.values_mut() {
            container.sandbox = None;
        }
        open
    }

    /// Returns the attached container that has an address on any of its interfaces.
    pub fn container_at(&self, ip: Ipv4Addr) -> Option<&Container> {
        self.containers
            .values()
            .find(|container| container.addresses.contains(&ip) || container.eth0 == Some(ip))
    }

    /// Returns the host with this address; the first for [`DOCKER0`].
    pub fn host_at(&self, ip: Ipv4Addr) -> Option<usize> {
        HOSTS
            .into_iter()
            .find(|host| self.addresses(Node::Host(*host)).contains(&ip))
    }

    /// Returns whether the hosts use the fast path between them on any kernel, with or without ESP.
    pub fn has_clear_fast_path(&self) -> bool {
        let is_clear = self.is_trusted || self.membership == Membership::Open;
        is_clear && self.hosts.iter().all(|host| !host.no_fastdp)
    }

    /// Returns whether a host may have addresses in a subnet: with a scope, only in the default
    /// subnet and its own network.
    pub fn may_join(&self, host: usize, subnet: usize) -> bool {
        host == ADMIN
            || self
                .scope
                .is_none_or(|granted| [0, granted].contains(&subnet))
    }

    /// Returns whether a host accepts a container's names and labels.
    pub fn believes(&self, host: usize, container: &Container) -> bool {
        let is_limited = self.scope.is_some() && container.host == MEMBER;
        host == container.host || !is_limited || container.namespace == PROJECT
    }

    /// Returns whether an address on weave is one of a member with a scope, for which the admin has
    /// accepted no labels.
    pub fn is_unlabelled(&self, ip: Ipv4Addr) -> bool {
        match self.container_at(ip) {
            Some(container) => {
                container.addresses.contains(&ip) && !self.believes(ADMIN, container)
            }
            None => self.scope.is_some() && self.presence(MEMBER, ip).address == Some(ip),
        }
    }

    /// Returns an address with the label that it has for the rules on a host.
    pub fn end(&self, host: usize, ip: Ipv4Addr) -> End {
        // Otherwise the member could escape a denial of its project by publishing no labels.
        if host == ADMIN && self.is_unlabelled(ip) {
            return (ip, Some(NO_APP));
        }
        (ip, self.container_at(ip).map(|container| container.app))
    }

    /// Returns whether a host may be the gateway for an address. It is from the first start of one
    /// of Docker's containers there.
    pub fn may_be_gateway_for(&self, host: usize, ip: Ipv4Addr) -> bool {
        self.hosts[host].has_engine && network_of(ip) == Some(NAMED)
    }

    /// Returns a host's place in the subnet of an address.
    pub fn presence(&self, host: usize, ip: Ipv4Addr) -> SubnetPresence {
        subnet_of(ip).map_or_else(SubnetPresence::default, |subnet| {
            self.hosts[host].subnets[subnet]
        })
    }

    /// Returns the router of a container's default route.
    pub fn router(&self, container: &Container) -> Option<Ipv4Addr> {
        match container.eth0 {
            Some(address) => docker_gateway(address),
            None if container.uses_gateway() => Some(GATEWAY),
            None => self.host_on_weave(container),
        }
    }

    /// Returns the first address that a container's host has in one of the container's subnets.
    pub fn host_on_weave(&self, container: &Container) -> Option<Ipv4Addr> {
        container
            .addresses
            .iter()
            .find_map(|ip| self.presence(container.host, *ip).address)
    }
}
