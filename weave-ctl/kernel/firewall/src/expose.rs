//! Addresses of the bridge, through which the host and containers reach each other (control.md
//! 7.4). Their firewall rules are in [`crate::gateway`].
//!
//! Each [`ExposedAddress`] records the uses for which the host needs it, and is removed when its
//! last use ends. This module maintains that list, and puts the addresses and their routes on the
//! bridge.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{RouteMessage, RouteProtocol, RouteScope};
use rtnetlink::RouteMessageBuilder;
use serde::{Deserialize, Serialize};
use weave_host_net::ipv6;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, arp, underlay};
use weave_types::address::{Cidr, IpNetwork, Ipv6Network, ipv4};
use weave_types::ipv6_range::Ipv6Range;
use weave_types::network::Networks;

use crate::gateway::{self, Use};

/// Owner of the bridge's addresses in IPAM and of their names in DNS.
pub const OWNER: &str = "weave:expose";
/// Metric of the routes that the kernel creates for IPv6 addresses (`IP6_RT_PRIO_ADDRCONF`).
const IPV6_METRIC: u32 = 256;

/// Forwarding settings of an exposed subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarding {
    /// Whether the source becomes an address of the host.
    pub masquerade: bool,
    /// Whether other machines and networks may open connections into the subnet.
    pub is_routed: bool,
}

/// Subnet of a named network. The host doesn't route outside traffic into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedSubnet {
    /// Address and prefix length of the subnet.
    pub subnet: IpNetwork,
    /// Whether the network is internal, in which case even published ports don't lead into it.
    pub internal: bool,
}

impl NamedSubnet {
    fn overlaps(&self, cidr: IpNetwork) -> bool {
        self.subnet.contains(cidr.ip()) || cidr.contains(self.subnet.ip())
    }
}

/// Returns the named networks that the subnet of an IPv4 address overlaps, and all those outside
/// the allocation range. Without the latter, the firewall would mistake their containers for
/// outside clients behind a router.
#[must_use]
pub fn named_subnets(cidr: IpNetwork, networks: &Networks) -> BTreeSet<NamedSubnet> {
    let mut all = BTreeSet::new();
    for network in networks.in_force().map(|entry| &entry.network) {
        let named = NamedSubnet {
            subnet: network.subnet.into(),
            internal: network.internal,
        };
        if named.overlaps(cidr) || (cidr.is_ipv4() && networks.is_external(network.subnet)) {
            all.insert(named);
        }
    }
    all
}

/// Address of the bridge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposedAddress {
    /// Address and subnet.
    pub cidr: IpNetwork,
    /// Whether [`Use::Expose`] masquerades traffic between the subnet and other networks with an
    /// address of this host.
    pub masquerade: bool,
    /// Whether [`Use::Expose`] opens the subnet to other machines and networks, and not only to this
    /// host. It is saved only if the user has asked for that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_routed: bool,
    /// Purposes for which the address is needed.
    pub uses: BTreeSet<Use>,
    /// The [`named_subnets`] of the address. They are saved, because a daemon restores the address
    /// before it knows the networks.
    #[serde(default)]
    pub named: BTreeSet<NamedSubnet>,
    /// Whether the host's resolver queries WeaveDNS at this address (see
    /// [`weave_host_net::resolved`]). This is cleared when the address loses [`Use::Expose`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_dns: bool,
}

impl ExposedAddress {
    /// Creates an exposed address with a single use, which is routed as in Weave Net.
    #[must_use]
    pub fn new(cidr: IpNetwork, purpose: Use, masquerade: bool) -> Self {
        Self {
            cidr,
            masquerade,
            is_routed: purpose == Use::Expose,
            uses: [purpose].into(),
            named: BTreeSet::new(),
            with_dns: false,
        }
    }

    /// Returns whether the address gives the host a route to a named network.
    #[must_use]
    pub fn leads_to_named_network(&self) -> bool {
        self.named.iter().any(|named| named.overlaps(self.cidr))
    }

    /// Returns the named network that the address is on.
    fn network(&self) -> Option<&NamedSubnet> {
        self.named
            .iter()
            .find(|named| named.subnet.contains(self.cidr.ip()))
    }

    /// Returns the use that determines the firewall rules. That is the most permissive of the
    /// address's uses, but at most [`Use::Gateway`] unless it is routed and on the default network.
    #[must_use]
    pub fn access(&self) -> Option<Use> {
        let limit = if self.is_routed && self.network().is_none() {
            Use::Expose
        } else {
            Use::Gateway
        };
        self.uses.last().map(|widest| limit.min(*widest))
    }

    /// Describes, for the user, who can reach containers through the address.
    #[must_use]
    pub fn admits(&self) -> &'static str {
        let is_internal = self.network().is_some_and(|named| named.internal);
        match self.access() {
            None => "",
            Some(Use::Service) => "only clients of this host's services",
            Some(Use::Gateway) if is_internal => "this host, and clients of its services",
            Some(Use::Gateway) => "this host, and clients of its published ports",
            Some(Use::Expose) => "this host, and if it forwards, every machine with a route to it",
        }
    }
}

/// Adds a use to an address, and the address to the list if it is new. Only [`Use::Expose`] changes
/// how it forwards.
pub fn add_use(
    list: &mut Vec<ExposedAddress>,
    cidr: IpNetwork,
    purpose: Use,
    forwarding: Forwarding,
) {
    let Forwarding {
        masquerade,
        is_routed,
    } = forwarding;
    if list.iter().all(|known| known.cidr != cidr) {
        list.push(ExposedAddress::new(cidr, purpose, masquerade));
    }

    for known in list.iter_mut().filter(|known| known.cidr == cidr) {
        known.uses.insert(purpose);
        if purpose == Use::Expose {
            known.masquerade = masquerade;
            known.is_routed = is_routed;
        }
    }
}

/// Removes a use from an address, and removes the address if no use is left. If `purpose` is
/// `None`, as for `weave hide`, removes [`Use::Expose`] if the address has it, and otherwise every
/// use.
pub fn remove_use(list: &mut Vec<ExposedAddress>, cidr: IpNetwork, purpose: Option<Use>) {
    list.retain_mut(|known| {
        let is_kept = known.cidr != cidr
            || known.uses.remove(&purpose.unwrap_or(Use::Expose))
            || purpose.is_some();
        known.with_dns &= known.uses.contains(&Use::Expose);
        known.is_routed &= known.uses.contains(&Use::Expose);

        is_kept && !known.uses.is_empty()
    });
}

/// Returns the exposed addresses, followed by the IPv6 addresses that they imply.
#[must_use]
pub fn complete(exposed: &[ExposedAddress], range: Option<Ipv6Range>) -> Vec<ExposedAddress> {
    let mut all = exposed.to_vec();
    for implied in exposed
        .iter()
        .filter_map(|address| implied_address(address, range))
    {
        if all.iter().all(|known| known.cidr != implied.cidr) {
            all.push(implied);
        }
    }
    all
}

/// Returns the IPv6 counterpart of an exposed IPv4 address, with the same uses.
fn implied_address(address: &ExposedAddress, range: Option<Ipv6Range>) -> Option<ExposedAddress> {
    let cidr = implied_network(address.cidr, range)?;
    let named = address
        .named
        .iter()
        .filter_map(|named| {
            let subnet = implied_network(named.subnet, range)?;
            Some(NamedSubnet { subnet, ..*named })
        })
        .collect();

    Some(ExposedAddress {
        cidr,
        named,
        ..address.clone()
    })
}

fn implied_network(cidr: IpNetwork, range: Option<Ipv6Range>) -> Option<IpNetwork> {
    let cidr = ipv4(&[cidr]).next()?;
    range?.implied(cidr).map(IpNetwork::V6)
}

/// Adds an address to the bridge and announces it. Idempotent.
///
/// # Errors
/// [`NetError::NoBridge`] if the bridge is missing. Also fails if the address cannot be added or
/// announced.
pub async fn add_address(nl: &Netlink, bridge: &str, cidr: IpNetwork) -> Result<(), NetError> {
    let link = nl
        .find_link(bridge)
        .await?
        .ok_or_else(|| NetError::NoBridge(bridge.to_owned()))?;
    nl.add_address(&link, cidr).await?;
    arp::announce(nl.ns(), &link, vec![cidr.ip()]).await
}

/// Returns the addresses of the bridge, IPv4 first, without link-local ones.
///
/// # Errors
/// If the kernel does not list the addresses.
pub async fn addresses(nl: &Netlink, bridge: &Link) -> Result<Vec<IpNetwork>, NetError> {
    nl.all_addresses_in(None, bridge.index).await
}

/// Restores the route to the subnet of an address if another program has deleted the route. Returns
/// whether it was missing.
///
/// # Errors
/// If the kernel refuses the route. An existing route is not an error.
pub async fn restore_route(nl: &Netlink, bridge: &Link, cidr: IpNetwork) -> Result<bool, NetError> {
    let route = match cidr {
        IpNetwork::V4(_) => match ipv4(&[cidr]).next() {
            Some(cidr) => missing_route(nl, bridge, cidr).await,
            None => None,
        },
        IpNetwork::V6(cidr) => ipv6_route(bridge, cidr),
    };
    let Some(route) = route else { return Ok(false) };

    let action = format!(
        "add the route to {} through {}",
        network_of(cidr),
        bridge.name
    );
    match nl.add(&action, Message::NewRoute(route)).await {
        // The route exists; a policy rule or a more specific route takes precedence.
        Err(error) if error.errno() == Some(libc::EEXIST) => Ok(false),
        added => added.map(|()| true),
    }
}

/// Returns the route to the subnet of an IPv4 address; `None` if a lookup of another address in the
/// subnet already leads to the bridge, or if the prefix is /31 or /32.
async fn missing_route(nl: &Netlink, bridge: &Link, cidr: Cidr) -> Option<RouteMessage> {
    let net = cidr.network();
    if cidr.prefix_len > 30 {
        return None;
    }

    let other = net.addr + if net.addr + 1 == cidr.addr { 2 } else { 1 };
    let path = underlay::path_to(nl, Ipv4Addr::from(other)).await;
    if path.is_ok_and(|path| path.oif == bridge.index) {
        return None;
    }

    let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(net.addr.into(), net.prefix_len)
        .output_interface(bridge.index)
        .pref_source(cidr.addr.into())
        .scope(RouteScope::Link)
        .protocol(RouteProtocol::Kernel)
        .build();
    Some(route)
}

/// Returns the route that the kernel creates for an IPv6 address.
fn ipv6_route(bridge: &Link, cidr: Ipv6Network) -> Option<RouteMessage> {
    let route = RouteMessageBuilder::<Ipv6Addr>::new_static()
        .destination_prefix(cidr.network(), cidr.prefix())
        .output_interface(bridge.index)
        .priority(IPV6_METRIC)
        .protocol(RouteProtocol::Kernel)
        .build();
    (cidr.prefix() < 128).then_some(route)
}

/// Removes an address from the bridge. Idempotent.
///
/// # Errors
/// If the bridge cannot be looked up, or the kernel refuses the removal. A missing bridge is not an
/// error.
pub async fn remove_address(nl: &Netlink, bridge: &str, cidr: IpNetwork) -> Result<(), NetError> {
    match nl.find_link(bridge).await? {
        Some(link) => nl.remove_address(&link, cidr).await,
        None => Ok(()),
    }
}

/// Returns the subnet of an address in CIDR notation.
#[must_use]
pub fn network_of(cidr: IpNetwork) -> String {
    format!("{}/{}", cidr.network(), cidr.prefix())
}

/// Returns the exposed addresses at the start of the daemon: all saved ones, even if the bridge has
/// lost them, and those that Weave Net or an administrator has added to the bridge.
///
/// IPv6 addresses derived from `earlier`, the range of the previous daemon, are omitted. If an
/// address is on the bridge but the data directory was lost, its uses are recovered from `rules`,
/// the result of [`gateway::rules`].
#[must_use]
pub fn merge_exposed(
    saved: &[ExposedAddress],
    on_bridge: &[IpNetwork],
    earlier: Option<Ipv6Range>,
    rules: &str,
) -> Vec<ExposedAddress> {
    let new = on_bridge
        .iter()
        .filter(|cidr| {
            !ipv6::is_implied(earlier, cidr.ip()) && saved.iter().all(|known| known.cidr != **cidr)
        })
        .map(|cidr| ExposedAddress {
            cidr: *cidr,
            masquerade: true,
            is_routed: false,
            uses: Some(gateway::listed_uses(rules, *cidr))
                .filter(|uses| !uses.is_empty())
                .unwrap_or_else(|| [Use::Expose].into()),
            named: BTreeSet::new(),
            with_dns: false,
        });

    saved.iter().cloned().chain(new).collect()
}

/// Returns an exposed address that is in one of the given subnets and is therefore reachable from
/// there.
#[must_use]
pub fn reachable_from(exposed: &[Cidr], subnets: &[Cidr]) -> Option<Ipv4Addr> {
    exposed
        .iter()
        .find(|own| {
            subnets
                .iter()
                .any(|subnet| subnet.network() == own.network())
        })
        .map(|own| own.addr.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host};

    fn exposed(cidr: &str, masquerade: bool) -> ExposedAddress {
        ExposedAddress::new(cidr.parse().unwrap(), Use::Expose, masquerade)
    }

    fn adopted(cidr: &str) -> ExposedAddress {
        ExposedAddress {
            is_routed: false,
            ..exposed(cidr, true)
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn addresses_and_routes_are_added_and_removed() {
        let nl = new_host().await;
        let cidr = "10.32.0.5/12".parse().unwrap();

        let missing = add_address(&nl, "weave", cidr).await.unwrap_err();
        assert!(matches!(missing, NetError::NoBridge(_)));
        remove_address(&nl, "weave", cidr).await.unwrap();

        ip(nl.ns(), "link add weave type bridge").await;
        ip(nl.ns(), "link set weave up").await;
        for _ in 0..2 {
            add_address(&nl, "weave", cidr).await.unwrap();
        }
        assert!(
            ip(nl.ns(), "addr show weave")
                .await
                .contains("10.32.0.5/12")
        );

        let bridge = nl.link("weave").await.unwrap();
        let before = ip(nl.ns(), "route").await;
        assert!(!restore_route(&nl, &bridge, cidr).await.unwrap());
        ip(nl.ns(), "route del 10.32.0.0/12").await;
        assert!(restore_route(&nl, &bridge, cidr).await.unwrap());
        assert_eq!(ip(nl.ns(), "route").await, before);

        for _ in 0..2 {
            remove_address(&nl, "weave", cidr).await.unwrap();
        }
        assert!(!ip(nl.ns(), "addr show weave").await.contains("10.32.0.5"));
    }

    #[test]
    fn saved_addresses_are_merged_with_those_of_the_bridge() {
        let saved = [
            exposed("10.32.0.5/12", false),
            exposed("10.99.0.1/24", true),
        ];

        assert_eq!(
            merge_exposed(&saved, &[], None, ""),
            saved,
            "saved addresses that the bridge has lost"
        );

        let on_bridge = ["10.77.0.1/24", "10.32.0.5/12"].map(|c| c.parse().unwrap());
        let all = [saved[0].clone(), saved[1].clone(), adopted("10.77.0.1/24")];
        assert_eq!(merge_exposed(&saved, &on_bridge, None, ""), all);

        let range = Ipv6Range::new("10.32.0.0/12".parse().unwrap(), "fd77::/64").ok();
        let on_bridge = ["fd77::5/64", "fd00:1::1/64"].map(|c| c.parse().unwrap());
        let all = [saved[0].clone(), saved[1].clone(), adopted("fd00:1::1/64")];
        assert_eq!(merge_exposed(&saved, &on_bridge, range, ""), all);
    }

    #[test]
    fn named_networks_narrow_the_addresses_that_lead_to_them() {
        use weave_types::network::{Network, NetworkEntry, NetworkStanding};
        let entry = NetworkEntry {
            network: Network {
                name: "shop".parse().unwrap(),
                subnet: "10.40.0.0/22".parse().unwrap(),
                internal: false,
                gateway: None,
            },
            state: NetworkStanding::Active,
            created: 0,
            users: Vec::new(),
            local: BTreeSet::new(),
        };
        let range = Ipv6Range::new("10.32.0.0/12".parse().unwrap(), "fd77::/64").ok();
        let networks = Networks::new(None, range, vec![entry]);

        for (cidr, count, access) in [
            ("10.40.1.5/22", 1, Use::Gateway),
            ("10.40.1.5/24", 1, Use::Gateway),
            ("10.32.0.5/12", 1, Use::Expose),
            ("10.41.0.5/24", 0, Use::Expose),
        ] {
            let mut address = exposed(cidr, true);
            address.named = named_subnets(address.cidr, &networks);
            let both = complete(&[address], range);
            let found: Vec<_> = both
                .iter()
                .map(|address| (address.named.len(), address.access()))
                .collect();
            assert_eq!(found, [(count, Some(access)); 2], "{cidr}");
        }
    }

    #[test]
    fn reachable_address_is_in_the_same_subnet() {
        let cidrs = |texts: &[&str]| {
            texts
                .iter()
                .map(|t| t.parse().unwrap())
                .collect::<Vec<Cidr>>()
        };
        let exposed = cidrs(&["10.32.0.5/12", "10.99.0.1/24"]);

        let address = reachable_from(&exposed, &cidrs(&["10.99.0.7/24"]));
        assert_eq!(address, Some(Ipv4Addr::new(10, 99, 0, 1)));
        assert_eq!(reachable_from(&exposed, &cidrs(&["10.99.0.7/16"])), None);
    }
}
