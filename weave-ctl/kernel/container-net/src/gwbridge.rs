//! Confines a container on `docker_gwbridge`, which the containers of all networks share, so that
//! it can only talk to the host and cannot impersonate another container.
//!
//! A `Confinement` installs two tc filters on the host end of the container's interface. They work
//! without the daemon, and disappear with the container. The bridge port flag `isolated` is no
//! alternative: it would not separate the container from containers that are not on weave, and
//! with `br_netfilter` it would cut the container off from its own published ports.
//!
//! A third filter, which the daemon keeps up to date, limits the container to the source addresses
//! that it may use on weave ([`limit_sources`]).
//!
//! If the kernel rejects the filters, the daemon closes the port, which the container cannot undo.

use std::net::Ipv6Addr;

use libc::{BPF_RET, SKF_AD_OFF, SKF_AD_VLAN_TAG_PRESENT};
use weave_host_net::device_names::GWBRIDGE;
use weave_netlink::classic_bpf::{
    self, IPV6_SOURCE, Program, TC_ACT_SHOT, TC_ACT_UNSPEC, if_bytes, if_equal, if_source,
    statement,
};
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netlink, Netns, TcDirection};
use weave_types::address::IpNetwork;

const PRIORITY: u16 = 0x7760;
const SOURCES_PRIORITY: u16 = 0x775f;
/// Maximum number of networks in the source filter, which must fit into 4,096 BPF instructions.
const MAX_SOURCES: usize = 200;
const ACTION: &str = "filter a port of docker_gwbridge (needs the kernel module cls_bpf)";

/// Offsets in an Ethernet frame, in bytes.
const DESTINATION: i32 = 0;
const SOURCE: i32 = 6;
const ETHER_TYPE: i32 = 12;
const ARP_SENDER: i32 = 22;
const NEXT_HEADER: i32 = 20;
const HOP_LIMIT: i32 = 21;
const ICMPV6_TYPE: i32 = 54;
const ND_TARGET: i32 = 62;

const GROUP_BIT: i32 = 0x0100_0000;
/// First byte of link-local addresses.
const LINK_LOCAL_PREFIX: u8 = 0xfe;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;

/// What to do with the filters that a port already has.
#[derive(Clone, Copy, Debug)]
enum ExistingFilters {
    Keep,
    Replace,
}

/// A container's port on `docker_gwbridge`.
#[derive(Debug)]
pub struct GwbridgePort {
    host: Netlink,
    link: Link,
    bridge_mac: Mac,
}

/// The addresses to which a port is to be confined.
#[derive(Debug)]
pub struct Confinement {
    port: GwbridgePort,
    mac: Mac,
    addresses: Vec<IpNetwork>,
    existing: ExistingFilters,
}

impl GwbridgePort {
    /// Returns the port that leads into `container`, if there is one.
    ///
    /// # Errors
    /// Fails if the devices cannot be listed, or the bridge's MAC address cannot be set.
    pub async fn find(host: &Netlink, container: &Netns) -> Result<Option<Self>, NetError> {
        let Some(bridge) = host.find_link(GWBRIDGE).await? else {
            return Ok(None);
        };
        let links = host.links_into(container).await?;
        let Some(link) = links
            .into_iter()
            .find(|link| link.master == Some(bridge.index))
        else {
            return Ok(None);
        };

        let bridge_mac = bridge.mac.unwrap_or_default();
        // A bridge that was created by hand uses the MAC address of one of its ports, and changes
        // it as ports come and go. The filters depend on that address, so set it explicitly.
        let ports_with_bridge_mac = host
            .links_where(|link| link.master == Some(bridge.index) && link.mac == bridge.mac)
            .await?;
        if !ports_with_bridge_mac.is_empty() {
            host.set_mac(&bridge, bridge_mac).await?;
        }

        Ok(Some(Self {
            host: host.clone(),
            link,
            bridge_mac,
        }))
    }

    /// Returns the confinement to the addresses that Docker has given the container. It replaces
    /// any filters that were installed earlier.
    #[must_use]
    pub fn confinement(self, mac: Mac, addresses: Vec<IpNetwork>) -> Confinement {
        Confinement {
            port: self,
            mac,
            addresses,
            existing: ExistingFilters::Replace,
        }
    }

    /// Returns the confinement of a starting container to the addresses that its interface has now.
    /// It never replaces existing filters, because a container that is already running could have
    /// changed its addresses.
    ///
    /// # Errors
    /// If the container is gone.
    pub async fn starting_confinement(self, guest: &Netlink) -> Result<Confinement, NetError> {
        let end = self.guest_end(guest).await?;
        let mac = end.mac.ok_or(NetError::NotAttached)?;
        let mut addresses = guest.all_addresses_in(None, end.index).await?;

        // Docker assigns one address of each family, so keep only the first of each.
        addresses.dedup_by_key(|address| address.is_ipv4());
        Ok(Confinement {
            existing: ExistingFilters::Keep,
            ..self.confinement(mac, addresses)
        })
    }

    /// Returns the host end of the container's interface.
    #[must_use]
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Returns the container end of the interface.
    ///
    /// # Errors
    /// Fails if the container end no longer exists.
    async fn guest_end(&self, guest: &Netlink) -> Result<Link, NetError> {
        let end = guest
            .link_by_index(self.link.peer.unwrap_or_default())
            .await?;
        end.ok_or(NetError::NotAttached)
    }
}

impl Confinement {
    /// Returns the host end of the container's interface.
    #[must_use]
    pub fn port(&self) -> &Link {
        &self.port.link
    }

    /// Installs the filters.
    ///
    /// # Errors
    /// If the port is gone, or the kernel has no `cls_bpf`.
    pub async fn install(&self) -> Result<(), NetError> {
        let GwbridgePort {
            host,
            link,
            bridge_mac,
        } = &self.port;
        let sent = from_container(*bridge_mac, self.mac, &self.addresses);
        let received = to_container(*bridge_mac, self.mac);

        host.add_clsact(ACTION, link).await?;
        for (direction, program) in [
            (TcDirection::Ingress, sent),
            (TcDirection::Egress, received),
        ] {
            let filter = classic_bpf::filter(link, direction, PRIORITY, &program);
            match self.existing {
                ExistingFilters::Keep => host.create(ACTION, filter).await?,
                ExistingFilters::Replace => host.replace(ACTION, filter).await?,
            }
        }

        Ok(())
    }
}

/// Drops the IP packets that a container sends through its port, unless their source is in one of
/// the `allowed` networks. `None` allows all sources. Only the first 200 networks are used.
///
/// # Errors
/// If the port is gone, or the kernel has no `cls_bpf`.
pub async fn limit_sources(
    host: &Netlink,
    port: &Link,
    allowed: Option<&[IpNetwork]>,
) -> Result<(), NetError> {
    let program = allowed.map_or_else(pass, from_sources);
    let filter = classic_bpf::filter(port, TcDirection::Ingress, SOURCES_PRIORITY, &program);

    host.add_clsact(ACTION, port).await?;
    host.replace(ACTION, filter).await
}

/// Returns a program that drops IP packets whose source is outside the `allowed` networks. It lets
/// other protocols pass, because the `from_container` filter drops all of those except ARP.
fn from_sources(allowed: &[IpNetwork]) -> Program {
    let mut ipv4 = Program::new();
    let mut ipv6 = Program::new();

    for network in allowed.iter().take(MAX_SOURCES) {
        let program = if network.is_ipv4() {
            &mut ipv4
        } else {
            &mut ipv6
        };
        program.extend(if_source(*network, pass()));
    }

    [
        if_type(libc::ETH_P_IP, [ipv4, discard()].concat()),
        if_type(libc::ETH_P_IPV6, [ipv6, discard()].concat()),
        pass(),
    ]
    .concat()
}

fn pass() -> Program {
    vec![statement(BPF_RET, TC_ACT_UNSPEC)]
}

fn discard() -> Program {
    vec![statement(BPF_RET, TC_ACT_SHOT)]
}

fn if_type(ether_type: i32, body: Program) -> Program {
    if_bytes(ETHER_TYPE, &(ether_type as u16).to_be_bytes(), body)
}

/// Returns the program for frames that the container sends. It passes only untagged frames from
/// the container's MAC address: IP packets for the host, and ARP and neighbour discovery for the
/// container's own addresses.
fn from_container(bridge: Mac, mac: Mac, addresses: &[IpNetwork]) -> Program {
    let mut allowed = Program::new();
    for address in addresses {
        // Pass the container's own address, and drop other sources in its subnet. Sources outside
        // the subnet pass too, because the `limit_sources` filter checks them.
        let by_source = [
            if_source(address.ip().into(), pass()),
            if_source(*address, discard()),
            pass(),
        ];
        let to_host = if_bytes(DESTINATION, &bridge, by_source.concat());

        match address {
            IpNetwork::V4(own) => {
                let sender = [&mac[..], &own.ip().octets()[..]].concat();
                allowed.extend(if_type(libc::ETH_P_IP, to_host));
                allowed.extend(if_type(
                    libc::ETH_P_ARP,
                    if_bytes(ARP_SENDER, &sender, pass()),
                ));
            }
            IpNetwork::V6(own) => {
                let program = [ipv6_on_link(bridge, own.ip()), to_host].concat();
                allowed.extend(if_type(libc::ETH_P_IPV6, program));
            }
        }
    }

    let own = if_bytes(SOURCE, &mac, allowed);
    let untagged = if_equal(SKF_AD_OFF + SKF_AD_VLAN_TAG_PRESENT, !0, 0, own);
    [untagged, discard()].concat()
}

/// Returns a program that drops link-local sources and forged neighbour discovery. Discovery is
/// only valid with hop limit 255, so every packet with that hop limit is checked. That also
/// catches discovery messages hidden behind extension headers.
fn ipv6_on_link(bridge: Mac, own: Ipv6Addr) -> Program {
    let honest = [
        if_bytes(ICMPV6_TYPE, &[SOLICITATION], pass()),
        if_bytes(
            ICMPV6_TYPE,
            &[ADVERTISEMENT],
            if_bytes(ND_TARGET, &own.octets(), pass()),
        ),
    ];
    let honest = if_bytes(NEXT_HEADER, &[libc::IPPROTO_ICMPV6 as u8], honest.concat());
    let honest = if_bytes(IPV6_SOURCE, &own.octets(), honest);

    let discovery = [
        if_bytes(DESTINATION, &bridge, honest.clone()),
        if_equal(DESTINATION, GROUP_BIT, GROUP_BIT, honest),
        discard(),
    ];

    [
        if_bytes(IPV6_SOURCE, &[LINK_LOCAL_PREFIX], discard()),
        if_bytes(HOP_LIMIT, &[u8::MAX], discovery.concat()),
    ]
    .concat()
}

/// Returns the program for frames sent to the container. It drops frames from other containers.
fn to_container(bridge: Mac, mac: Mac) -> Program {
    let unicast = if_bytes(DESTINATION, &mac, pass());
    let group = if_equal(DESTINATION, GROUP_BIT, GROUP_BIT, pass());
    [
        if_bytes(SOURCE, &bridge, [unicast.clone(), group].concat()),
        // Pass frames from the container's own MAC address too. `br_netfilter` keeps that source
        // when a container connects to its own published port.
        if_bytes(SOURCE, &mac, unicast),
        discard(),
    ]
    .concat()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host, tc};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_filter_that_the_kernel_refuses_is_an_error() {
        const MAC: Mac = [2, 0, 0, 0, 0, 7];
        let host = new_host().await;
        ip(host.ns(), "link add port up type veth peer name guest").await;
        tc(host.ns(), "qdisc add dev port clsact").await;

        // Make the installation fail by taking its priority with a filter of another kind.
        let obstacle = format!("filter add dev port ingress prio {PRIORITY} u32 match u32 0 0");
        tc(host.ns(), &obstacle).await;

        let port = GwbridgePort {
            host: host.clone(),
            link: host.link("port").await.unwrap(),
            bridge_mac: [2, 0, 0, 0, 0, 1],
        };
        let confinement = port.confinement(MAC, vec!["172.18.0.2/16".parse().unwrap()]);
        assert!(confinement.install().await.is_err());

        tc(host.ns(), "qdisc del dev port clsact").await;
        confinement.install().await.unwrap();
    }
}
