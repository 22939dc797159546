//! Makes a container's weave address the only one that its programs see (control.md 4.12).
//!
//! Docker gives the container a second interface, its *exit*, for outbound traffic and published ports. The address there means
//! nothing on other hosts, but programs would advertise it. So the exit gets the weave address instead, and the container's own
//! nftables translate between the two. The host sees the same packets as before.
//!
//! All state is in the container, and so outlives the daemon. The alias of the exit lists the addresses that Docker has given it.

mod table;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::address::{AddressAttribute, AddressScope, CacheInfo};
use netlink_packet_route::link::LinkAttribute;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{RouteScope, RouteType};
use rtnetlink::LinkUnspec;
pub use table::exists as has_table;
use weave_types::address::IpNetwork;

use crate::link::{Link, address_message};
use crate::plugin_pair::Interface;
use crate::{Mac, NetError, Netlink, Netns, routes, underlay};

/// Alias of an exit: `docker 172.18.0.2/16 as 172.22.1.7 via 172.22.1.1`, where the last part is optional.
const ALIAS_PREFIX: &str = "docker ";
const ALIAS_SEPARATOR: &str = " as ";
const GATEWAY_SEPARATOR: &str = " via ";
/// Number of gateways for which an alias, of at most 255 bytes, always has room.
const MAX_GATEWAYS: usize = 7;
/// Priority (`meta priority`) of the first packet of a connection to a gateway, by which a guard recognises it.
pub(crate) const GATEWAY_PRIORITY: u32 = 0x6777_0000;

/// Addresses on both sides of the translation, at most one of each family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Translation {
    /// Addresses that Docker has given the exit, and that the host sees.
    pub given: Vec<IpNetwork>,
    /// Weave addresses, which programs see.
    pub own: Vec<IpAddr>,
    /// Gateways of the container's networks. As on a bridge, they lead to its own host.
    gateways: Vec<IpAddr>,
}

impl Translation {
    /// Returns the translation at an interface of a container, if it has one.
    #[must_use]
    pub fn at(exit: &Link) -> Option<Self> {
        let alias = exit.alias.as_deref()?.strip_prefix(ALIAS_PREFIX)?;
        let (given, own) = alias.split_once(ALIAS_SEPARATOR)?;
        let (own, gateways) = own.split_once(GATEWAY_SEPARATOR).unwrap_or((own, ""));
        Some(Self {
            gateways: gateways.split(',').flat_map(str::parse).collect(),
            given: given.split(',').flat_map(str::parse).collect(),
            own: own.split(',').flat_map(str::parse).collect(),
        })
    }

    fn alias(&self) -> String {
        let given = Vec::from_iter(self.given.iter().map(ToString::to_string)).join(",");
        let own = Vec::from_iter(self.own.iter().map(ToString::to_string)).join(",");
        let gateways = Vec::from_iter(self.gateways.iter().map(ToString::to_string)).join(",");
        let via = if gateways.is_empty() {
            ""
        } else {
            GATEWAY_SEPARATOR
        };
        format!("{ALIAS_PREFIX}{given}{ALIAS_SEPARATOR}{own}{via}{gateways}")
    }

    /// Returns Docker's and the own address of each family that has both.
    fn pairs(&self) -> impl Iterator<Item = (IpNetwork, IpAddr)> {
        self.own
            .iter()
            .filter_map(|own| Some((self.given_for(*own)?, *own)))
    }

    /// Returns the address that the host sees in place of `source`.
    #[must_use]
    pub fn given_for(&self, source: IpAddr) -> Option<IpNetwork> {
        self.given
            .iter()
            .copied()
            .find(|given| given.is_ipv4() == source.is_ipv4())
    }
}

/// The host, as a container sees it through its exit.
#[derive(Clone, Copy, Debug)]
pub struct Gateway {
    pub(crate) address: IpAddr,
    pub(crate) mac: Mac,
}

/// Returns the addresses of an interface as its runtime has set them. `nsid` selects another namespace than that of `nl`.
pub(crate) async fn given_addresses(
    nl: &Netlink,
    nsid: Option<i32>,
    index: u32,
) -> Result<Vec<IpNetwork>, NetError> {
    // The alias is written before the addresses change, so it is read after them.
    let present = nl.all_addresses_in(nsid, index).await?;
    let link = match nsid {
        Some(nsid) => nl.link_in(nsid, index).await?,
        None => nl.link_by_index(index).await?,
    };
    let translation = link.as_ref().and_then(Translation::at);
    Ok(translation.map_or(present, |translation| translation.given))
}

/// Makes the addresses of a weave interface those of the exit too, and leads the IPv4 `network_gateways` to the host. Idempotent.
///
/// # Errors
/// If the container has ended, or the kernel lacks NAT in nftables. The exit then keeps its addresses.
pub async fn apply(
    guest: &Netlink,
    exit: &Link,
    gateway: Gateway,
    weave: &Interface,
    network_gateways: &[IpAddr],
) -> Result<(), NetError> {
    let earlier = Translation::at(exit);
    let present = guest.all_addresses_in(None, exit.index).await?;
    let mut wanted = Translation {
        given: earlier
            .as_ref()
            .map_or(&present, |earlier| &earlier.given)
            .clone(),
        own: weave.addresses.iter().map(IpNetwork::ip).collect(),
        gateways: network_gateways.iter().copied().take(MAX_GATEWAYS).collect(),
    };
    wanted.given.dedup_by_key(|address| address.is_ipv4());
    wanted.own.dedup_by_key(|address| address.is_ipv4());
    let Some((given, own)) = wanted.pairs().find(|(_, own)| own.is_ipv4()) else {
        return Ok(());
    };
    let is_new = earlier.as_ref() != Some(&wanted);
    if is_new || !has_table(guest.ns()).await {
        table::write(guest.ns(), exit.index, gateway.address, &wanted).await?;
    }
    let mut changes = Vec::new();
    if is_new {
        crate::link::check_name(&exit.name)?;
        guest.ns().sysctl(settings(&exit.name)).await?;
        let alias = LinkAttribute::IfAlias(wanted.alias());
        changes.push(Message::SetLink(
            LinkUnspec::new_with_index(exit.index)
                .append_extra_attribute(alias)
                .build(),
        ));
        let ipv6 = wanted.pairs().filter(|(_, own)| own.is_ipv6());
        changes.extend(ipv6.map(|(given, _)| deprecation(exit, given)));
    }
    if !present.contains(&own.into()) {
        changes.push(Message::NewAddress(address_message(exit, own.into())));
        changes.extend(renewal(weave, own));
        changes.extend(substitutes(exit, given, gateway));
    }
    let former = earlier.iter().flat_map(|earlier| &earlier.own);
    let former = former
        .filter(|address| **address != own)
        .map(|address| IpNetwork::from(*address));
    for address in former.chain([given]).filter(|address| present.contains(address)) {
        changes.push(Message::DelAddress(address_message(exit, address)));
    }
    guest
        .batch("replace Docker's address in the container", changes)
        .await
}

/// Shows Docker's address again until the next [`apply`], but never as a source. An engine that restarts with `live-restore`
/// finds its interfaces by their addresses, and would otherwise give the exit's name to the next one.
///
/// # Errors
/// If the container has ended.
pub async fn reveal(ns: &Netns) -> Result<(), NetError> {
    let guest = Netlink::open(ns).await?;
    for link in guest.links().await? {
        let given = Translation::at(&link)
            .into_iter()
            .flat_map(|translation| translation.given);
        for address in Vec::from_iter(given.filter(IpNetwork::is_ipv4)) {
            let mut message = address_message(&link, address);
            message.header.scope = AddressScope::Host;
            guest
                .create("add Docker's address", Message::NewAddress(message))
                .await?;
        }
    }
    Ok(())
}

/// Returns the settings of an exit. The kernel takes the larger of each and that for `all`, which containers inherit from the host.
fn settings(exit: &str) -> Vec<(String, &'static str)> {
    vec![
        // With 1 to 3, the host's requests for Docker's address would get no answer. 4 acts as 0.
        (format!("net/ipv4/conf/{exit}/arp_ignore"), "4"),
        // Strict filtering would follow the rule of an exported port, which leads to the weave interface.
        (format!("net/ipv4/conf/{exit}/rp_filter"), "2"),
    ]
}

/// Returns the change that keeps an IPv6 address from being chosen as a source. Neighbour discovery still needs it.
fn deprecation(exit: &Link, address: IpNetwork) -> Message {
    let mut lifetimes = CacheInfo::default();
    lifetimes.ifa_valid = u32::MAX;
    let mut message = address_message(exit, address);
    message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
    Message::NewAddress(message)
}

/// Returns the changes that give a weave interface its addresses anew. Multicast and broadcast sockets name an interface by its
/// address, and the kernel takes the one that got it last.
fn renewal(weave: &Interface, own: IpAddr) -> Vec<Message> {
    let in_subnet = weave.addresses.iter().filter(|address| address.contains(own));
    let addresses = Vec::from_iter(in_subnet.map(|address| address_message(&weave.link, *address)));
    // An interface loses its routes with its last address.
    let temporary = address_message(&weave.link, own.into());
    let mut changes = vec![Message::NewAddress(temporary.clone())];
    changes.extend(addresses.iter().rev().cloned().map(Message::DelAddress));
    changes.extend(addresses.into_iter().map(Message::NewAddress));
    changes.push(Message::DelAddress(temporary));
    changes
}

/// Returns the changes that let an exit work without Docker's address.
fn substitutes(exit: &Link, given: IpNetwork, gateway: Gateway) -> [Message; 3] {
    // This route answers the host's ARP requests.
    let mut local = routes::direct(exit.index, given.ip().into());
    local.header.table = libc::RT_TABLE_LOCAL;
    local.header.kind = RouteType::Local;
    local.header.scope = RouteScope::Host;
    // The container's own requests would come from the weave address, which the port's filter drops.
    let mut neighbour = NeighbourMessage::default();
    neighbour.header.family = underlay::family(gateway.address);
    neighbour.header.ifindex = exit.index;
    neighbour.header.state = NeighbourState::Permanent;
    neighbour.attributes = vec![
        NeighbourAttribute::Destination(gateway.address.into()),
        NeighbourAttribute::LinkLayerAddress(gateway.mac.to_vec()),
    ];
    [
        Message::NewRoute(routes::direct(exit.index, given)),
        Message::NewRoute(local),
        Message::NewNeighbour(neighbour),
    ]
}
