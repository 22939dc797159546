//! Sites: hosts behind a router of their own, on underlays that are more than a cable to a switch.
//!
//! ```text
//!   h2 eth1 or vpn0 ──────────── router ── the lab's first segment ── the other hosts
//!      eth2 ──(a second uplink)──┘
//! ```
//!
//! A host keeps its addresses, for which the router answers on the segment. So a site can be made,
//! changed and removed while daemons run. The host's `eth0` leads nowhere meanwhile.

use std::fmt::Write as _;
use std::net::IpAddr;

use anyhow::{Context, Result};

use super::cable::Cable;
use super::firewall::disable_device_offloads;
use super::{Host, Lab, Underlay, netns, underlay};

/// A router's addresses are those of the host with this number plus that of the site's first host.
const ROUTER: u8 = 100;
/// The addresses of a second uplink are those of the host with this number plus its own.
const SECOND_UPLINK: u8 = 150;

/// Kind of link between a host and its router.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SiteLink {
    /// A network card.
    #[default]
    Ethernet,
    /// A VPN without Ethernet headers, like WireGuard. The default route leads elsewhere.
    Tun,
    /// A VPN with Ethernet headers, like ZeroTier. The default route leads elsewhere.
    Tap,
}

/// Address translation by the router. Hosts behind it share the address [`Site::public_address`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// No connection from outside is accepted.
    Closed,
    /// Weave's ports are forwarded to the site's first host.
    ForwardsPorts,
}

/// Limit of the router for the length of IP packets in both directions, in bytes. The hosts'
/// interfaces do not show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MtuLimit {
    /// Longer packets are answered with ICMP, or fragmented if they allow that.
    WithIcmp(u16),
    /// Longer packets are dropped.
    Silent(u16),
}

/// Underlay of a site. All properties can be combined. The default is a network card and a plain
/// router.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Wiring {
    /// Kind of the link: `eth1`, or `vpn0`.
    pub link: SiteLink,
    /// MTU of the links, in bytes; 1500 if `None`.
    pub mtu: Option<u32>,
    /// The host's addresses are on the bridge `vmbr0` over the link. Has no effect on
    /// [`SiteLink::Tun`].
    pub bridged: bool,
    /// The main routing table leads to a second link, `eth2`, with other addresses. Only `ip rule
    /// from ADDRESS` leads to the first. The router drops packets from the wrong link.
    pub two_uplinks: bool,
    /// Address translation.
    pub nat: Option<Nat>,
    /// Limit for the length of packets.
    pub mtu_limit: Option<MtuLimit>,
}

impl Wiring {
    /// Returns the wiring with another kind of link.
    pub fn link(self, link: SiteLink) -> Self {
        Self { link, ..self }
    }

    /// Returns the wiring with another MTU of the links, in bytes.
    pub fn mtu(mut self, bytes: u32) -> Self {
        self.mtu = Some(bytes);
        self
    }

    /// Returns the wiring with a bridge over the link.
    pub fn bridged(mut self) -> Self {
        self.bridged = true;
        self
    }

    /// Returns the wiring with two uplinks.
    pub fn two_uplinks(mut self) -> Self {
        self.two_uplinks = true;
        self
    }

    /// Returns the wiring with address translation.
    pub fn nat(mut self, nat: Nat) -> Self {
        self.nat = Some(nat);
        self
    }

    /// Returns the wiring with an MTU-limited path.
    pub fn mtu_limit(mut self, mtu_limit: MtuLimit) -> Self {
        self.mtu_limit = Some(mtu_limit);
        self
    }
}

/// Hosts behind a router. The site lasts until [`Site::remove`], or until its lab ends. Its VPN
/// links end when this value is dropped.
#[derive(Debug)]
pub struct Site<'a> {
    lab: &'a Lab,
    hosts: Vec<&'a Host>,
    /// Number of the first host.
    number: u8,
    router: String,
    wiring: Wiring,
    cables: Vec<Cable>,
}

impl Lab {
    /// Moves hosts of a [`Plan::mesh`](super::Plan::mesh) behind a new router.
    ///
    /// # Errors
    /// If there is no host, or the kernel refuses.
    pub fn site<'a>(&'a self, hosts: &[&'a Host], wiring: Wiring) -> Result<Site<'a>> {
        let number = hosts.first().context("a site needs a host")?.number();
        for host in hosts {
            sh(
                &self.underlay(),
                &format!("ip link set p{}-0 nomaster", host.number()),
            )?;
            host.sh("ip address flush dev eth0 scope global")?;
        }

        let mut site = Site {
            lab: self,
            hosts: hosts.to_vec(),
            number,
            router: format!("{}router{number}", self.prefix),
            wiring,
            cables: Vec::new(),
        };
        site.build()?;
        Ok(site)
    }

    /// Makes hosts and routers forget the MAC addresses on the segment.
    fn flush_neighbours(&self) -> Result<()> {
        for host in &self.hosts {
            host.sh("ip neighbour flush dev eth0")?;
        }
        for router in netns::list(&format!("{}router", self.prefix)) {
            sh(&router, "ip neighbour flush dev wan")?;
        }
        Ok(())
    }
}

impl Site<'_> {
    /// Returns the current underlay.
    pub fn wiring(&self) -> Wiring {
        self.wiring
    }

    /// Returns the name of the router's network namespace. Its interface on the segment is `wan`.
    pub fn router(&self) -> &str {
        &self.router
    }

    /// Returns the address at which hosts outside see `host`.
    pub fn public_address(&self, host: &Host) -> IpAddr {
        match self.wiring.nat {
            Some(_) => self.router_address(host.address()),
            None => host.address(),
        }
    }

    /// Changes the underlay. If only [`Wiring::mtu_limit`] differs, the hosts notice nothing.
    /// Otherwise their links and the router are replaced.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn rewire(&mut self, wiring: Wiring) -> Result<()> {
        self.wiring.mtu_limit = wiring.mtu_limit;
        if self.wiring == wiring {
            return self.limit_length();
        }

        self.take_down()?;
        self.wiring = wiring;
        self.build()
    }

    /// Connects the hosts directly to the segment again.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn remove(mut self) -> Result<()> {
        self.take_down()?;

        for host in &self.hosts {
            for address in host.addresses(0) {
                let cidr = underlay::to_cidr(address);
                host.sh(&format!(
                    "ip address add {cidr} dev eth0 {}",
                    nodad(address)
                ))?;
            }
            let connect = format!("ip link set p{}-0 master s0", host.number());
            sh(&self.lab.underlay(), &connect)?;
        }

        self.lab.flush_neighbours()
    }

    fn router_address(&self, family: IpAddr) -> IpAddr {
        underlay::address_like(family, ROUTER + self.number)
    }

    fn port(&self) -> String {
        format!("router{}", self.number)
    }

    fn build(&mut self) -> Result<()> {
        let (router, port) = (self.router.clone(), self.port());
        netns::create(&router)?;
        sh(
            &self.lab.underlay(),
            &format!(
                "mtu=$(ip -o link show s0 | grep -o 'mtu [0-9]*')
                 ip link add {port} $mtu type veth peer name wan $mtu netns {router}
                 ip link set {port} master s0 up"
            ),
        )?;

        let mut script = "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
            net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0 net.ipv4.conf.wan.rp_filter=0 \
            net.ipv6.conf.all.proxy_ndp=1 net.ipv6.conf.default.accept_dad=0 net.ipv6.conf.wan.accept_dad=0 \
            net.ipv4.neigh.wan.proxy_delay=0 net.ipv6.neigh.wan.proxy_delay=0
            ip link set wan up\n"
            .to_owned();
        for address in Underlay::Both.addresses(0, ROUTER + self.number) {
            let cidr = underlay::to_cidr(address);
            writeln!(script, "ip address add {cidr} dev wan noprefixroute")?;
        }
        sh(&router, &script)?;

        for host in self.hosts.clone() {
            self.connect(host)?;
        }
        self.translate()?;
        self.limit_length()?;
        self.lab.flush_neighbours()
    }

    /// Returns the links of a host: its interface, the router's interface, and the host's
    /// addresses.
    fn links(&self, host: &Host) -> Vec<(&'static str, String, Vec<IpAddr>)> {
        let (number, own) = (host.number(), host.addresses(0));
        let second = (
            "eth2",
            format!("h{number}-1"),
            own.iter()
                .map(|address| underlay::address_like(*address, SECOND_UPLINK + number))
                .collect(),
        );

        let is_vpn = self.wiring.link != SiteLink::Ethernet;
        let first = if is_vpn { "vpn0" } else { "eth1" };
        let mut links = vec![(first, format!("h{number}-0"), own)];
        links.extend(self.wiring.two_uplinks.then_some(second));
        links
    }

    fn connect(&mut self, host: &Host) -> Result<()> {
        let (wiring, router) = (self.wiring, self.router.clone());
        let mtu = wiring.mtu.unwrap_or(1500);

        for (card, far, addresses) in self.links(host) {
            let is_first = card != "eth2";
            let link = if is_first {
                wiring.link
            } else {
                SiteLink::Ethernet
            };

            let (mut here, mut there, mut device) = (String::new(), String::new(), card);
            if link == SiteLink::Ethernet {
                writeln!(
                    here,
                    "ip link add {card} type veth peer name {far} netns {router}"
                )?;
            } else {
                let ends = [(host.netns(), card), (router.as_str(), far.as_str())];
                self.cables.push(Cable::new(ends, link == SiteLink::Tap)?);
                writeln!(here, "ip route add default via 192.0.2.1 dev eth0 onlink")?;
            }
            writeln!(here, "ip link set {card} mtu {mtu} up")?;
            writeln!(there, "ip link set {far} mtu {mtu} up")?;

            if is_first && wiring.bridged && link != SiteLink::Tun {
                device = "vmbr0";
                writeln!(here, "ip link add vmbr0 up type bridge")?;
                writeln!(here, "ip link set {card} master vmbr0")?;
            }

            for address in addresses {
                let (family, gateway) = match address {
                    IpAddr::V4(_) => ("-4", self.router_address(address).to_string()),
                    IpAddr::V6(_) => ("-6", "fe80::1".to_owned()),
                };
                let via = format!("via {gateway} onlink");
                let (to, via) = match link {
                    SiteLink::Ethernet => ("default", via.as_str()),
                    SiteLink::Tap => (segment(address), via.as_str()),
                    SiteLink::Tun => (segment(address), ""),
                };

                writeln!(
                    here,
                    "ip address add {address} dev {device} {}",
                    nodad(address)
                )?;
                let route =
                    format!("ip {family} route replace {to} {via} dev {device} src {address}");
                if is_first && wiring.two_uplinks {
                    writeln!(here, "{route} table 2")?;
                    writeln!(here, "ip {family} rule add from {address} lookup 2")?;
                } else {
                    writeln!(here, "{route}")?;
                }

                if address.is_ipv6() {
                    writeln!(there, "ip address add fe80::1/64 dev {far}")?;
                }
                if wiring.nat.is_none() {
                    writeln!(there, "ip neighbour add proxy {address} dev wan")?;
                }
                let ip = nft_family(address);
                writeln!(
                    there,
                    "nft 'table inet provider {{ chain sources {{ type filter hook forward priority 0;
                         iifname {far} {ip} saddr != {address} drop; }}; }}'"
                )?;
            }

            host.sh(&here)?;
            sh(&router, &there)?;
        }
        Ok(())
    }

    fn translate(&self) -> Result<()> {
        let (Some(nat), Some(first)) = (self.wiring.nat, self.hosts.first()) else {
            return Ok(());
        };

        let mut forwards = String::new();
        if nat == Nat::ForwardsPorts {
            for address in first.addresses(0).iter() {
                let (ports, ip) = (
                    "meta l4proto { tcp, udp } th dport { 6783, 6784 }",
                    nft_family(*address),
                );
                writeln!(forwards, "iifname wan {ports} dnat {ip} to {address};")?;
            }
        }

        let script = format!(
            "nft 'table inet nat {{
                chain leaving {{ type nat hook postrouting priority 100; oifname wan masquerade; }}
                chain arriving {{ type nat hook prerouting priority -100; {forwards} }}
                chain own {{ type filter hook input priority 0; iifname wan meta l4proto {{ tcp, udp }} drop; }}
            }}'"
        );
        sh(&self.router, &script)
    }

    /// Sets the router's routes and its filter for [`Wiring::mtu_limit`].
    fn limit_length(&self) -> Result<()> {
        let (mtu, rule) = match self.wiring.mtu_limit {
            Some(MtuLimit::WithIcmp(bytes)) => (format!("mtu lock {bytes}"), String::new()),
            Some(MtuLimit::Silent(bytes)) => {
                (String::new(), format!("meta length > {bytes} drop;"))
            }
            None => Default::default(),
        };

        // The router must see packets as they would be on a cable.
        let mut senders = vec![(self.lab.underlay(), self.port())];
        let mut script = String::new();
        for address in Underlay::Both.addresses(0, 0) {
            writeln!(
                script,
                "ip route replace {} dev wan {mtu}",
                segment(address)
            )?;
        }

        for host in &self.hosts {
            for (card, far, addresses) in self.links(host) {
                senders.push((host.netns().to_owned(), card.to_owned()));
                for address in addresses {
                    writeln!(script, "ip route replace {address} dev {far} {mtu}")?;
                }
            }
        }

        if self.wiring.mtu_limit.is_some() {
            for (netns, device) in &senders {
                disable_device_offloads(netns, device)?;
            }
        }

        // The chain comes before connection tracking, which joins fragments.
        writeln!(
            script,
            "nft 'table inet mtu_limit; delete table inet mtu_limit
                  table inet mtu_limit {{ chain length {{ type filter hook prerouting priority -450; {rule} }}; }}'"
        )?;
        sh(&self.router, &script)
    }

    fn take_down(&mut self) -> Result<()> {
        self.cables.clear();
        for host in &self.hosts {
            // Which of these exist depends on the wiring.
            let script =
                "ip link del eth1; ip link del eth2; ip link del vmbr0; ip route del default dev eth0
                ip -4 rule del lookup 2; ip -6 rule del lookup 2";
            host.exec(&["sh", "-c", script])?;
        }

        sh(&self.router, "ip link del wan")?;
        netns::destroy(&self.router)
    }
}

pub(super) fn sh(netns: &str, script: &str) -> Result<()> {
    let result = netns::run_in(netns, &["sh", "-ec", script])?.ok();
    result
        .map(drop)
        .with_context(|| format!("in {netns}:\n{script}"))
}

/// Returns the prefix of the lab's first segment, in the family of `address`.
fn segment(address: IpAddr) -> &'static str {
    match address {
        IpAddr::V4(_) => "172.30.0.0/24",
        IpAddr::V6(_) => "2001:db8::/64",
    }
}

fn nft_family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Returns the option of `ip address add` with which an IPv6 address can be used at once.
fn nodad(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "" } else { "nodad" }
}
