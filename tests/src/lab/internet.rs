//! An internet for the hosts of a lab: each is public, or behind NAT routers of some kind.
//!
//! ```text
//!   h1 ───────────────────────── internet ── router ── h2      public addresses: 198.51.N.2
//!   h3 ── router ── carrier's router ──┘         └──── h4      private ones: 192.168.N.M
//! ```

use anyhow::{Context, Result};

use super::site::sh;
use super::{Host, Lab, netns};

/// Place of a host in the internet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPlacement {
    Public,
    /// Behind a router that drops unsolicited packets.
    Filtering,
    /// Behind a router that only masquerades. A packet that arrives too early takes its port away.
    Bare,
    /// Behind a filtering router that gives each flow a random port.
    PortChanging,
    /// Behind a filtering router, and a bare one beyond that.
    TwoRouters,
    /// Behind a filtering router that passes no UDP.
    NoUdp,
    /// On the LAN of the previous host.
    SameLan,
}

impl HostPlacement {
    /// Returns whether UDP can pass between hosts in two places that are not one LAN.
    pub fn reaches(self, other: Self) -> bool {
        let both = [self, other];
        !both.contains(&Self::NoUdp)
            && (both.contains(&Self::Public) || !both.contains(&Self::PortChanging))
    }
}

/// Routers of a lab. They last until the lab ends.
#[derive(Debug)]
pub struct Internet<'a> {
    lab: &'a Lab,
    places: Vec<HostPlacement>,
}

impl Lab {
    /// Moves each host of a [`Plan::mesh`](super::Plan::mesh) to a place. Its `eth0` leads nowhere
    /// afterwards.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn internet(&self, places: &[HostPlacement]) -> Result<Internet<'_>> {
        let internet = Internet {
            lab: self,
            places: places.to_vec(),
        };
        let core = internet.create("net")?;

        let mut site = 0;
        for (host, place) in self.hosts().iter().zip(places) {
            let number = host.number();
            host.sh("ip address flush dev eth0; ip link set eth0 down")?;

            site = if *place == HostPlacement::SameLan {
                site
            } else {
                number
            };
            let (outer, public) = (internet.router(site), format!("198.51.{site}"));
            if *place == HostPlacement::Public {
                plug(host.netns(), "eth1", &core, &public, 2)?;
                continue;
            }

            let mut inner = outer.clone();
            if *place != HostPlacement::SameLan {
                plug(
                    &internet.create(&site.to_string())?,
                    "wan",
                    &core,
                    &public,
                    2,
                )?;
                translate(&outer, *place)?;
            }

            if *place == HostPlacement::TwoRouters {
                inner = internet.create(&format!("{site}i"))?;
                plug(&inner, "wan", &outer, &format!("100.64.{site}"), 2)?;
                translate(&inner, HostPlacement::Filtering)?;
            }

            plug(
                host.netns(),
                "eth1",
                &inner,
                &format!("192.168.{site}"),
                1 + number,
            )?;
        }

        Ok(internet)
    }
}

impl Internet<'_> {
    fn create(&self, name: &str) -> Result<String> {
        let router = format!("{}nat{name}", self.lab.prefix);
        netns::create(&router)?;
        sh(&router, "sysctl -qw net.ipv4.ip_forward=1")?;
        Ok(router)
    }

    /// Returns the network namespace that connects all public addresses.
    pub fn core(&self) -> String {
        format!("{}natnet", self.lab.prefix)
    }

    /// Returns the network namespace of the outermost router of the host with this number. Its
    /// interface `wan` is public.
    pub fn router(&self, number: u8) -> String {
        format!("{}nat{number}", self.lab.prefix)
    }

    /// Returns the public address of a host, or of its router.
    pub fn address(&self, host: &Host) -> String {
        let earlier = self.places.iter().take(host.number().into());
        let on_same_lan = earlier
            .rev()
            .take_while(|place| **place == HostPlacement::SameLan)
            .count();
        format!("198.51.{}.2", usize::from(host.number()) - on_same_lan)
    }

    /// Runs a script in the outermost router of a host.
    ///
    /// # Errors
    /// If it fails.
    pub fn at_router(&self, host: &Host, script: &str) -> Result<()> {
        sh(&self.router(host.number()), script)
    }

    /// Gives the router of a host another public address, as a provider does. The router forgets
    /// its mappings.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn renumber(&self, host: &Host, last_byte: u8) -> Result<()> {
        let net = format!("198.51.{}", host.number());
        self.at_router(host, &format!("ip address flush dev wan; ip address add {net}.{last_byte}/24 dev wan; ip route add default via {net}.1"))
    }

    /// Makes the outermost router of a host one of another kind.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn replace_router(&self, host: &Host, place: HostPlacement) -> Result<()> {
        self.at_router(host, "nft delete table inet nat")?;
        translate(&self.router(host.number()), place)
    }

    /// Launches all hosts, each with the first one as its peer.
    ///
    /// # Errors
    /// If a daemon does not start.
    pub fn launch_all(&self, args: &[&str]) -> Result<()> {
        let (first, others) = self.lab.hosts().split_first().context("no host")?;
        let peer = self.address(first);
        first.launch(args)?;
        others
            .iter()
            .try_for_each(|host| host.launch(&[args, &[&peer]].concat()))
    }
}

/// Connects the interface `device` of one namespace to the network `net`.0/24 of a router, which is
/// its gateway.
fn plug(from: &str, device: &str, router: &str, net: &str, number: u8) -> Result<()> {
    let (bridge, port) = (format!("b{net}"), format!("{net}.{number}"));
    sh(
        router,
        &format!(
            "ip link show {bridge} || {{ ip link add {bridge} up type bridge; ip address add {net}.1/24 dev {bridge}; }}
             ip link add {port} up master {bridge} type veth peer name {device} netns {from}"
        ),
    )?;
    sh(
        from,
        &format!(
            "ip address add {net}.{number}/24 dev {device}; ip link set {device} up; ip route replace default via {net}.1"
        ),
    )
}

/// Returns `text` if the condition holds, and an empty string otherwise.
fn when(condition: bool, text: &str) -> &str {
    if condition { text } else { "" }
}

/// Installs the NAT and filter rules of a router of this kind.
fn translate(router: &str, place: HostPlacement) -> Result<()> {
    let random = when(place == HostPlacement::PortChanging, "fully-random");
    let filter = when(
        !matches!(place, HostPlacement::Bare | HostPlacement::TwoRouters),
        "iifname wan ct state new drop;",
    );
    let no_udp = when(place == HostPlacement::NoUdp, "meta l4proto udp drop;");

    sh(
        router,
        &format!(
            "nft 'table inet nat {{
                chain leaving {{ type nat hook postrouting priority 100; oifname wan masquerade {random}; }}
                chain own {{ type filter hook input priority 0; {filter} }}
                chain passing {{ type filter hook forward priority 0; iifname wan ct state new drop; {no_udp} }}
            }}'"
        ),
    )
}
