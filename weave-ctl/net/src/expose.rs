//! Exposed subnets: addresses of the bridge and the NAT rules through which hosts and containers reach each other
//! (control.md 7.3, 7.4).
//!
//! The rules are in the nftables tables `ip weave` and `ip6 weave`, each of which is replaced in one transaction at
//! each change. These tables cannot accept packets that another firewall table drops: see [`super::firewall`].

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{Ipv4Addr, Ipv6Addr};

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::{RouteMessage, RouteProtocol, RouteScope};
use rtnetlink::RouteMessageBuilder;
use serde::{Deserialize, Serialize};
use weave_types::address::{Cidr, IpNetwork, Ipv6Network, ipv4};
use weave_types::ipv6_range::Ipv6Range;

use super::firewall::nft::{self, FAMILIES};
use super::link::Link;
use super::netlink::RequestKind;
use super::{NetError, Netlink, Netns, arp, ipv6, underlay};

/// Owner of the bridge's addresses in IPAM and of their names in DNS.
pub const OWNER: &str = "weave:expose";
/// Name of the nftables tables.
const TABLE: &str = "weave";
/// Metric of the routes that the kernel creates for IPv6 addresses (`IP6_RT_PRIO_ADDRCONF`).
const IPV6_METRIC: u32 = 256;

/// Address of the bridge that exposes a subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposed {
    /// Address and exposed subnet.
    pub cidr: IpNetwork,
    /// Whether traffic between the subnet and other networks is masqueraded with an address of this host.
    pub masquerade: bool,
}

/// Names of the bridges in the rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bridges {
    /// Bridge of weave.
    pub weave: String,
    /// Bridge of Docker, from which forwarding to the weave bridge is dropped; empty if there is none.
    pub docker: String,
}

/// Returns the exposed addresses, followed by the IPv6 addresses that they imply.
#[must_use]
pub fn complete(exposed: &[Exposed], range: Option<Ipv6Range>) -> Vec<Exposed> {
    let implied = |one: &Exposed| {
        let cidr = ipv4(&[one.cidr]).find_map(|cidr| range?.implied(cidr))?.into();
        Some(Exposed { cidr, ..*one })
    };
    let mut all = exposed.to_vec();
    for one in exposed.iter().filter_map(implied) {
        if all.iter().all(|known| known.cidr != one.cidr) {
            all.push(one);
        }
    }
    all
}

/// Adds an address to the bridge and announces it. Idempotent.
pub async fn add_address(nl: &Netlink, bridge: &str, cidr: IpNetwork) -> Result<(), NetError> {
    let missing = || NetError::NoBridge(bridge.to_owned());
    let link = nl.find_link(bridge).await?.ok_or_else(missing)?;
    nl.add_address(&link, cidr).await?;
    arp::announce(nl.ns(), &link, vec![cidr.ip()]).await
}

/// Returns the addresses of the bridge, IPv4 first, without link-local ones.
pub async fn addresses(nl: &Netlink, bridge: &Link) -> Result<Vec<IpNetwork>, NetError> {
    nl.all_addresses_in(None, bridge.index).await
}

/// Restores the route to the subnet of an address if another program has deleted the route. Returns whether it was
/// missing.
pub async fn restore_route(nl: &Netlink, bridge: &Link, cidr: IpNetwork) -> Result<bool, NetError> {
    let route = match cidr {
        IpNetwork::V4(_) => match ipv4(&[cidr]).next() {
            Some(cidr) => missing_route(nl, bridge, cidr).await,
            None => None,
        },
        IpNetwork::V6(cidr) => ipv6_route(bridge, cidr),
    };
    let Some(route) = route else { return Ok(false) };
    let action = format!("add the route to {} through {}", network_of(cidr), bridge.name);
    match nl
        .request(&action, RequestKind::Create, Message::NewRoute(route))
        .await
    {
        // The route exists; a policy rule or a more specific route takes precedence.
        Err(error) if error.errno() == Some(libc::EEXIST) => Ok(false),
        added => added.map(|_| true),
    }
}

/// Returns the route to the subnet of an IPv4 address; `None` if a lookup of another address in the subnet already
/// leads to the bridge, or if the prefix is /31 or /32.
async fn missing_route(nl: &Netlink, bridge: &Link, cidr: Cidr) -> Option<RouteMessage> {
    let net = cidr.network();
    if cidr.prefix_len > 30 {
        return None;
    }
    let other = net.addr + if net.addr + 1 == cidr.addr { 2 } else { 1 };
    if underlay::path_to(nl, Ipv4Addr::from(other))
        .await
        .is_ok_and(|path| path.oif == bridge.index)
    {
        return None;
    }
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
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
    let route = RouteMessageBuilder::<Ipv6Addr>::new()
        .destination_prefix(cidr.network(), cidr.prefix())
        .output_interface(bridge.index)
        .priority(IPV6_METRIC)
        .protocol(RouteProtocol::Kernel)
        .build();
    (cidr.prefix() < 128).then_some(route)
}

/// Returns the tables of weave in the format of `nft list`, if they exist.
pub async fn rules(ns: &Netns) -> Option<String> {
    let mut rules = None;
    for (family, _) in FAMILIES {
        if let Some(listed) = nft::list(ns, family, TABLE, None).await {
            *rules.get_or_insert_default() += listed.as_str();
        }
    }
    rules
}

/// Removes an address from the bridge. Idempotent.
pub async fn remove_address(nl: &Netlink, bridge: &str, cidr: IpNetwork) -> Result<(), NetError> {
    match nl.find_link(bridge).await? {
        Some(link) => nl.remove_address(&link, cidr).await,
        None => Ok(()),
    }
}

/// Replaces the rules with those for the given exposed subnets. Packets to addresses within `local` are not
/// masqueraded.
///
/// # Errors
/// If `nft` is missing or fails. The previous rules then stay in place.
pub async fn apply(
    ns: &Netns,
    bridges: &Bridges,
    exposed: &[Exposed],
    local: &[IpNetwork],
) -> Result<(), NetError> {
    let subnets = subnets(exposed);
    for (family, multicast) in FAMILIES {
        let ipv6 = family == "ip6";
        let is_ours = |net: &str| net.contains(':') == ipv6;
        let ours = subnets.iter().filter(|(net, _)| is_ours(net));
        let ours: Vec<(&str, bool)> = ours
            .map(|(net, masquerade)| (net.as_str(), *masquerade))
            .collect();
        if ours.is_empty() {
            clear_table(ns, family).await?;
            continue;
        }
        let local = local.iter().map(ToString::to_string);
        let local: Vec<String> = local.filter(|net| is_ours(net)).collect();
        nft::run_script(ns, script((family, multicast), bridges, &ours, &local)?).await?;
    }
    Ok(())
}

/// Removes the rules.
///
/// # Errors
/// If the kernel refuses.
pub async fn clear(ns: &Netns) -> Result<(), NetError> {
    for (family, _) in FAMILIES {
        clear_table(ns, family).await?;
    }
    Ok(())
}

async fn clear_table(ns: &Netns, family: &str) -> Result<(), NetError> {
    match nft::remove_table(ns, family, TABLE).await {
        // The error is ignored, because the kernel may have been built without tables for IPv6.
        Err(_) if family == "ip6" => Ok(()),
        other => other,
    }
}

/// Returns the exposed subnets and whether each is masqueraded. One address with masquerading is sufficient for its
/// whole subnet.
pub fn subnets(exposed: &[Exposed]) -> BTreeMap<String, bool> {
    let mut subnets = BTreeMap::new();
    for one in exposed {
        *subnets.entry(network_of(one.cidr)).or_default() |= one.masquerade;
    }
    subnets
}

/// Returns the subnet of an address in CIDR notation.
#[must_use]
pub fn network_of(cidr: IpNetwork) -> String {
    format!("{}/{}", cidr.network(), cidr.prefix())
}

fn script(
    (family, multicast): (&str, &str),
    bridges: &Bridges,
    subnets: &[(&str, bool)],
    local: &[String],
) -> Result<String, NetError> {
    let mut text = nft::delete_table(family, TABLE);
    text += &format!(
        "table {family} {TABLE} {{\nchain forward {{\ntype filter hook forward priority -1; policy accept;\n"
    );
    if nft::is_safe_name(&bridges.weave) {
        // Connection tracking misses the packets on the fast path, so it may mark the other packets as invalid,
        // and kube-proxy's rules would then drop them.
        let _ = writeln!(
            text,
            "iifname \"{0}\" oifname \"{0}\" ct state invalid notrack",
            bridges.weave
        );
    }
    if bridges.docker != bridges.weave && !bridges.docker.is_empty() {
        // Containers on Docker's bridge must not reach the weave network through the host.
        for name in [&bridges.docker, &bridges.weave] {
            if !nft::is_safe_name(name) {
                return Err(NetError::BadName(name.clone()));
            }
        }
        let _ = writeln!(
            text,
            "iifname \"{}\" oifname \"{}\" drop",
            bridges.docker, bridges.weave
        );
    }
    text += "}\nchain postrouting {\ntype nat hook postrouting priority 100; policy accept;\n";
    if !local.is_empty() {
        let _ = writeln!(text, "{family} daddr {{ {} }} return", local.join(", "));
    }
    for (net, _) in subnets.iter().filter(|(_, masquerade)| *masquerade) {
        let _ = writeln!(text, "{family} saddr {net} {family} daddr {multicast} return");
        let _ = writeln!(text, "{family} daddr {net} {family} saddr != {net} masquerade");
        let _ = writeln!(text, "{family} saddr {net} {family} daddr != {net} masquerade");
    }
    text += "}\n}\n";
    Ok(text)
}

/// Returns the exposed addresses at the start of the daemon: all saved ones, even if the bridge has lost them, and
/// those that Weave Net or an administrator has added to the bridge. IPv6 addresses derived from `earlier`, the
/// range of the previous daemon, are omitted.
#[must_use]
pub fn merge_exposed(saved: &[Exposed], on_bridge: &[IpNetwork], earlier: Option<Ipv6Range>) -> Vec<Exposed> {
    let is_implied = |cidr: &IpNetwork| ipv6::is_implied(earlier, cidr.ip());
    let new = on_bridge
        .iter()
        .filter(|cidr| !is_implied(cidr) && saved.iter().all(|k| k.cidr != **cidr));
    let new = new.map(|cidr| Exposed {
        cidr: *cidr,
        masquerade: true,
    });
    saved.iter().copied().chain(new).collect()
}

/// Returns an exposed address that is in one of the given subnets and is therefore reachable from there.
#[must_use]
pub fn reachable_from(exposed: &[Cidr], subnets: &[Cidr]) -> Option<Ipv4Addr> {
    let same = |e: &&Cidr| subnets.iter().any(|s| s.network() == e.network());
    exposed.iter().find(same).map(|e| e.addr.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::{ip, new_host};

    fn exposed(cidr: &str, masquerade: bool) -> Exposed {
        Exposed {
            cidr: cidr.parse().unwrap(),
            masquerade,
        }
    }

    fn bridges() -> Bridges {
        Bridges {
            weave: "weave".to_owned(),
            docker: "docker0".to_owned(),
        }
    }

    async fn list(ns: &Netns) -> String {
        nft::run_program(ns, "nft", &["list", "ruleset"], String::new())
            .await
            .unwrap()
    }

    fn has_programs() -> bool {
        let found = ["nft", "iptables"].map(|p| std::process::Command::new(p).arg("-V").output().is_ok());
        if found != [true, true] {
            use std::io::Write as _;
            let _ = writeln!(std::io::stderr(), "skipped: nft or iptables is missing");
        }
        found == [true, true]
    }

    #[tokio::test]
    async fn rules_match_the_exposed_subnets_and_other_tables_are_unchanged() {
        let Some(nl) = new_host().await else { return };
        if !has_programs() {
            return;
        }
        let ns = nl.ns();
        let foreign = "table ip foreign {\n\tchain c {\n\t\tip saddr 10.32.0.0/12 accept\n\t}\n}\n";
        nft::run_script(ns, foreign.to_owned()).await.unwrap();
        let all = [
            exposed("10.32.0.5/12", true),
            exposed("10.32.0.6/12", false),
            exposed("10.99.0.1/24", false),
            exposed("fd77::5/64", true),
        ];
        for _ in 0..2 {
            apply(ns, &bridges(), &all, &[]).await.unwrap();
            let rules = list(ns).await;
            assert_eq!(rules.matches("masquerade").count(), 4, "{rules}");
            for rule in [
                "ip6 saddr fd77::/64 ip6 daddr ff00::/8 return",
                "ip6 saddr fd77::/64 ip6 daddr != fd77::/64 masquerade",
                "ip saddr 10.32.0.0/12 ip daddr 224.0.0.0/4 return",
                "ip daddr 10.32.0.0/12 ip saddr != 10.32.0.0/12 masquerade",
                "ip saddr 10.32.0.0/12 ip daddr != 10.32.0.0/12 masquerade",
            ] {
                assert_eq!(rules.matches(rule).count(), 1, "{rule} in {rules}");
            }
            assert!(!rules.contains("10.99.0.0/24"), "{rules}");
            let separate = "iifname \"docker0\" oifname \"weave\" drop";
            assert_eq!(rules.matches(separate).count(), 2, "for each family: {rules}");
        }
        let local = ["10.32.0.0/13", "10.44.0.0/14"].map(|c| c.parse().unwrap());
        apply(ns, &bridges(), &all, &local).await.unwrap();
        let rules = list(ns).await;
        assert!(
            rules.contains("ip daddr { 10.32.0.0/13, 10.44.0.0/14 } return"),
            "{rules}"
        );
        // Masquerading of a subnet remains while one of its addresses requires it.
        apply(ns, &bridges(), &all[..1], &[]).await.unwrap();
        assert_eq!(list(ns).await.matches("masquerade").count(), 2);
        apply(ns, &bridges(), &[], &[]).await.unwrap();
        assert_eq!(list(ns).await, foreign);
        clear(ns).await.unwrap();
    }

    #[tokio::test]
    async fn addresses_and_routes_are_added_and_removed() {
        let Some(nl) = new_host().await else { return };
        let cidr = "10.32.0.5/12".parse().unwrap();
        let missing = add_address(&nl, "weave", cidr).await.unwrap_err();
        assert!(matches!(missing, NetError::NoBridge(_)));
        remove_address(&nl, "weave", cidr).await.unwrap();
        ip(nl.ns(), "link add weave type bridge").await;
        ip(nl.ns(), "link set weave up").await;
        for _ in 0..2 {
            add_address(&nl, "weave", cidr).await.unwrap();
        }
        assert!(ip(nl.ns(), "addr show weave").await.contains("10.32.0.5/12"));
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
        let saved = [exposed("10.32.0.5/12", false), exposed("10.99.0.1/24", true)];
        assert_eq!(
            merge_exposed(&saved, &[], None),
            saved,
            "saved addresses that the bridge has lost"
        );
        let on_bridge = ["10.77.0.1/24", "10.32.0.5/12"].map(|c| c.parse().unwrap());
        let all = [saved[0], saved[1], exposed("10.77.0.1/24", true)];
        assert_eq!(merge_exposed(&saved, &on_bridge, None), all);
        let range = Ipv6Range::new("10.32.0.0/12".parse().unwrap(), "fd77::/64").ok();
        let on_bridge = ["fd77::5/64", "fd00:1::1/64"].map(|c| c.parse().unwrap());
        let all = [saved[0], saved[1], exposed("fd00:1::1/64", true)];
        assert_eq!(merge_exposed(&saved, &on_bridge, range), all);
    }

    #[test]
    fn reachable_address_is_in_the_same_subnet() {
        let cidrs = |texts: &[&str]| texts.iter().map(|t| t.parse().unwrap()).collect::<Vec<Cidr>>();
        let exposed = cidrs(&["10.32.0.5/12", "10.99.0.1/24"]);
        let address = reachable_from(&exposed, &cidrs(&["10.99.0.7/24"]));
        assert_eq!(address, Some(Ipv4Addr::new(10, 99, 0, 1)));
        assert_eq!(reachable_from(&exposed, &cidrs(&["10.99.0.7/16"])), None);
    }
}
