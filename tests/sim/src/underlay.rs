//! Simulated IP network. It is one flat subnet, unless a test places hosts on the Internet or
//! behind NAT.
//!
//! `Underlay` knows the addresses of all hosts, the routers of their sites, and the links between
//! them. It decides whether a packet arrives, and which source address its receiver sees.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_mesh::targets::ResolvedPeer;
use weave_types::Now;

use crate::nat::{Nat, Router};
use crate::{PORT, address};

/// MTU of all interfaces, in bytes.
pub(crate) const INTERFACE_MTU: u16 = 1500;
/// Number of routers between two public addresses.
const INTERNET_ROUTERS: u8 = 4;

/// Reason why a packet has not been delivered.
pub(crate) type Dropped = &'static str;

/// Kind of packet that a link can block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// VXLAN that has left its host by stack bypass.
    Bypass,
    /// VXLAN that has passed its host's stack.
    Vxlan,
    /// IP protocol 50.
    Esp,
    /// ESP on sleeve's UDP port.
    NatT,
    /// Everything else on sleeve's UDP port.
    Udp,
    Tcp,
}

impl Protocol {
    pub const FAST_PATH: [Self; 4] = [Self::Bypass, Self::Vxlan, Self::Esp, Self::NatT];
    pub const ALL: [Self; 6] = [
        Self::Bypass,
        Self::Vxlan,
        Self::Esp,
        Self::NatT,
        Self::Udp,
        Self::Tcp,
    ];

    pub(crate) fn source_port(self) -> u16 {
        match self {
            Self::Bypass | Self::Vxlan => 50_000,
            Self::Esp => 0,
            Self::NatT | Self::Udp => PORT,
            Self::Tcp => 20_000,
        }
    }

    fn listening_port(self) -> u16 {
        match self {
            Self::Bypass | Self::Vxlan => PORT + 1,
            Self::Esp => 0,
            Self::NatT | Self::Udp | Self::Tcp => PORT,
        }
    }
}

/// Interface of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interface {
    /// The one with the default route.
    Primary,
    Vpn,
}

/// One direction between two hosts of a site, or between two sites.
#[derive(Debug, Clone)]
pub struct Link {
    pub delay: Duration,
    /// Maximum random delay that a datagram has in addition.
    pub jitter: Duration,
    /// Share of the packets that are lost. Connections repair that.
    pub loss_percent: u32,
    /// Length in bytes above which datagrams vanish without an ICMP error.
    pub mtu: u16,
    pub blocked: Vec<Protocol>,
}

/// Fields of a packet that its sender chooses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Header {
    pub protocol: Protocol,
    /// Source address; `None` leaves it to the route.
    pub local: Option<IpAddr>,
    pub to: SocketAddr,
    pub ttl: Option<u8>,
}

impl Header {
    pub fn new(protocol: Protocol, to: SocketAddr) -> Self {
        Self {
            protocol,
            local: None,
            to,
            ttl: None,
        }
    }
}

/// Owner of an address.
#[derive(Clone, Copy)]
enum UnderlayAddressOwner {
    Host(usize, Interface),
    Router(usize),
}

/// Packet that has left its site.
pub(crate) struct Transit {
    /// Source as the receiver sees it.
    pub source: SocketAddr,
    pub link: Link,
    /// Receiver, or the host that stands for its site.
    pub towards: usize,
    /// Site whose router it has yet to pass.
    site: Option<usize>,
}

/// Addresses, routers and links of all hosts.
#[derive(Default)]
pub struct Underlay {
    /// Primary address of each host.
    addresses: Vec<IpAddr>,
    /// Each host's part of the delay of its links. With sums of these, no relay is quicker than the
    /// direct path.
    delays: Vec<Duration>,
    owners: BTreeMap<IpAddr, UnderlayAddressOwner>,
    routers: Vec<Router>,
    sites: BTreeMap<usize, usize>,
    vpn: BTreeSet<usize>,
    links: BTreeMap<(usize, usize, Interface), Link>,
    /// Whether a test has placed hosts. Packets are then logged, and connections have the delay of
    /// their links.
    pub(crate) is_routed: bool,
}

impl Underlay {
    pub(crate) fn add_host(&mut self, seed: u64) {
        let node = self.addresses.len();
        let hash = (seed.rotate_left(16) ^ node as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        self.addresses.push(address(node).ip());
        self.delays.push(Duration::from_micros(100 + hash % 15_000));
        self.owners.insert(
            address(node).ip(),
            UnderlayAddressOwner::Host(node, Interface::Primary),
        );
    }

    fn place(&mut self, node: usize, ip: IpAddr) {
        self.is_routed = true;
        self.owners.remove(&self.addresses[node]);
        self.owners
            .insert(ip, UnderlayAddressOwner::Host(node, Interface::Primary));
        self.addresses[node] = ip;
        self.delays[node] = Duration::from_millis(5);
    }

    /// Gives a host that has not been launched a public address.
    pub fn make_public(&mut self, node: usize) {
        self.place(node, IpAddr::from([198, 51, node as u8, 2]));
    }

    /// Puts hosts that have not been launched on one LAN behind a router.
    pub fn add_site(&mut self, nat: Nat, hosts: &[usize]) {
        let site = self.routers.len();
        let ip = IpAddr::from([198, 51, hosts[0] as u8, 1]);
        self.routers.push(Router::new(nat, ip, hosts[0]));
        self.owners.insert(ip, UnderlayAddressOwner::Router(site));

        for &node in hosts {
            self.sites.insert(node, site);
            self.place(
                node,
                IpAddr::from([192, 168, hosts[0] as u8, 100 + node as u8]),
            );
        }
    }

    /// Gives a host a second address. The members of the VPN name each other by these addresses at
    /// launch.
    pub fn join_vpn(&mut self, node: usize) {
        self.vpn.insert(node);
        self.owners.insert(
            self.ip(node, Interface::Vpn),
            UnderlayAddressOwner::Host(node, Interface::Vpn),
        );
    }

    /// Returns the router of a host that is behind NAT.
    pub fn router(&mut self, node: usize) -> &mut Router {
        &mut self.routers[self.sites[&node]]
    }

    /// Returns the link from one host to another, to change it.
    pub fn link_mut(&mut self, from: usize, to: usize, interface: Interface) -> &mut Link {
        let link = self.link(from, to, interface);
        let key = self.link_key(from, to, interface);
        self.links.entry(key).or_insert(link)
    }

    /// Blocks exactly these protocols from one host to another, on their primary interfaces.
    pub fn block(&mut self, from: usize, to: usize, protocols: &[Protocol]) {
        self.link_mut(from, to, Interface::Primary).blocked = protocols.to_vec();
    }

    /// Undoes all changes of links.
    pub fn repair(&mut self) {
        self.links.clear();
    }

    fn share_lan(&self, a: usize, b: usize) -> bool {
        self.sites.contains_key(&a) && self.sites.get(&a) == self.sites.get(&b)
    }

    fn link_key(&self, from: usize, to: usize, interface: Interface) -> (usize, usize, Interface) {
        if interface == Interface::Vpn || self.share_lan(from, to) {
            return (from, to, interface);
        }

        let first = |node: usize| {
            self.sites
                .get(&node)
                .map_or(node, |site| self.routers[*site].first_host)
        };
        (first(from), first(to), interface)
    }

    pub(crate) fn link(&self, from: usize, to: usize, interface: Interface) -> Link {
        if let Some(link) = self.links.get(&self.link_key(from, to, interface)) {
            return link.clone();
        }

        let delay = if self.share_lan(from, to) {
            Duration::from_micros(200)
        } else {
            self.delays[from] + self.delays[to]
        };

        Link {
            delay,
            jitter: Duration::ZERO,
            loss_percent: 0,
            mtu: INTERFACE_MTU,
            blocked: Vec::new(),
        }
    }

    fn ip(&self, node: usize, interface: Interface) -> IpAddr {
        match interface {
            Interface::Primary => self.addresses[node],
            Interface::Vpn => IpAddr::from([10, 8, 0, 100 + node as u8]),
        }
    }

    /// Returns the addresses on a host's interfaces.
    pub(crate) fn addresses(&self, node: usize) -> Vec<IpAddr> {
        let mut all = vec![self.addresses[node]];
        if self.vpn.contains(&node) {
            all.push(self.ip(node, Interface::Vpn));
        }
        all
    }

    /// Returns the address that a user of one host gives for another.
    #[must_use]
    pub fn target(&self, from: usize, to: usize) -> IpAddr {
        if self.vpn.contains(&from) && self.vpn.contains(&to) {
            return self.ip(to, Interface::Vpn);
        }
        match self.sites.get(&to) {
            Some(site) if !self.share_lan(from, to) => self.routers[*site].ip,
            _ => self.addresses.get(to).copied().unwrap_or(address(to).ip()),
        }
    }

    /// Returns the targets that a user of one host gives for these peers.
    pub(crate) fn targets(&self, from: usize, nodes: &[usize]) -> Vec<ResolvedPeer> {
        nodes
            .iter()
            .map(|to| self.target(from, *to))
            .map(|ip| ResolvedPeer {
                text: ip.to_string(),
                addr: SocketAddr::new(ip, 0),
                port_given: false,
            })
            .collect()
    }

    /// Returns the interface of a host's route to an address.
    pub(crate) fn interface(&self, node: usize, to: IpAddr) -> Interface {
        match self.owners.get(&to) {
            Some(UnderlayAddressOwner::Host(_, interface)) if self.vpn.contains(&node) => {
                *interface
            }
            _ => Interface::Primary,
        }
    }

    /// Returns the source address of a host's route to an address.
    pub(crate) fn source(&self, node: usize, to: IpAddr) -> IpAddr {
        self.ip(node, self.interface(node, to))
    }

    /// Takes a packet out of its sender's site.
    pub(crate) fn depart(
        &mut self,
        now: Now,
        from: usize,
        header: &Header,
    ) -> Result<Transit, Dropped> {
        let interface = self.interface(from, header.to.ip());
        let mut source = SocketAddr::new(self.ip(from, interface), header.protocol.source_port());
        if header
            .local
            .is_some_and(|local| !local.is_unspecified() && local != source.ip())
        {
            return Err("the source address is not that of the route");
        }

        let (towards, site) = match self.owners.get(&header.to.ip()) {
            Some(UnderlayAddressOwner::Host(node, at)) if *at == interface => (*node, None),
            Some(UnderlayAddressOwner::Router(site)) => {
                (self.routers[*site].first_host, Some(*site))
            }
            _ => return Err("no such address"),
        };
        let shares_lan = self.share_lan(from, towards);
        if shares_lan && site.is_some() {
            return Err("the router has no hairpinning");
        }

        if self.is_routed && interface == Interface::Primary && !shares_lan {
            if site.is_none() && self.sites.contains_key(&towards) {
                return Err("private address of another site");
            }

            let mut ttl = header.ttl.unwrap_or(64);
            if let Some(own) = self.sites.get(&from)
                && ttl > 1
            {
                let router = &mut self.routers[*own];
                let port = router.outbound(now, from, header)?;
                source = SocketAddr::new(router.ip, port);
                ttl -= 1;
            }

            if ttl <= INTERNET_ROUTERS {
                return Err("TTL exceeded");
            }
        }

        let link = self.link(from, towards, interface);
        if link.blocked.contains(&header.protocol) {
            return Err("blocked");
        }

        Ok(Transit {
            source,
            link,
            towards,
            site,
        })
    }

    /// Takes a packet into its receiver's site, and returns the receiver.
    pub(crate) fn arrive(
        &mut self,
        now: Now,
        header: &Header,
        transit: &Transit,
    ) -> Result<usize, Dropped> {
        let (node, port) = match transit.site {
            Some(site) => self.routers[site].inbound(now, transit.source, header)?,
            None => (transit.towards, header.to.port()),
        };

        if port != header.protocol.listening_port() {
            return Err("closed port");
        }
        Ok(node)
    }

    /// Exchanges a packet and its reply at once. Returns the receiver, and the source that it has
    /// seen.
    pub(crate) fn connect(
        &mut self,
        now: Now,
        from: usize,
        header: &Header,
    ) -> Result<(usize, SocketAddr), Dropped> {
        let transit = self.depart(now, from, header)?;
        let node = self.arrive(now, header, &transit)?;

        if header.protocol == Protocol::Tcp {
            self.tcp_link(from, node, self.interface(from, header.to.ip()))?;
        } else {
            let reply = Header::new(header.protocol, transit.source);
            let back = self.depart(now, node, &reply)?;
            self.arrive(now, &reply, &back)?;
        }

        Ok((node, transit.source))
    }

    /// Returns the link of an established TCP connection, which needs both directions. Routers
    /// never forget one.
    pub(crate) fn tcp_link(
        &self,
        from: usize,
        to: usize,
        interface: Interface,
    ) -> Result<Link, Dropped> {
        let link = self.link(from, to, interface);
        let back = self.link(to, from, interface);
        if link.blocked.contains(&Protocol::Tcp) || back.blocked.contains(&Protocol::Tcp) {
            return Err("blocked");
        }
        Ok(link)
    }
}
