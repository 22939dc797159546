//! Firewall rules that decide what passes between the weave network and this host, or the networks
//! behind it (control.md 7.4).
//!
//! The kernel accepts a packet for any of the host's addresses on any interface, so a bridge
//! without an address is closed explicitly.
//!
//! An address of the bridge gives the host a route, and with it everybody who can send through the
//! host. These rules narrow that down to the use for which the address was taken. They are in the
//! nftables tables `ip weave` and `ip6 weave`, which are replaced in one transaction. The tables
//! cannot accept packets that another firewall table drops: see [`crate`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use weave_common::policy::mark::{
    self, ANSWER, CHECKED, DEFERRED, MarkText, SERVICE, TRACKED, TRUSTED,
};
use weave_host_net::device_names::GWBRIDGE;
use weave_host_net::{ipv6, named_bridge};
use weave_netlink::{NetError, Netns};
use weave_types::address::IpNetwork;

use crate::barrier;
use crate::expose::{ExposedAddress, NamedSubnet};
use crate::managed::NftTables;
use crate::nft::{self, FAMILIES};

/// Name of the nftables tables.
pub const TABLE: &str = "weave";
/// The tables of both IP families.
pub const TABLES: NftTables = NftTables::new(&[("ip", TABLE), ("ip6", TABLE)]);

/// Purpose of an address of the bridge. Each admits all that those before it admit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Use {
    /// `weave service`.
    Service,
    /// Default gateway of the containers of CNI and podman.
    Gateway,
    /// `weave expose`, and a node of Kubernetes.
    Expose,
}

impl Use {
    /// All uses.
    pub const ALL: [Self; 3] = [Self::Service, Self::Gateway, Self::Expose];

    /// Returns the name in the HTTP interface and in the report.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Gateway => "gateway",
            Self::Expose => "expose",
        }
    }
}

/// Subnet in which the bridge has an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GatewaySubnet {
    /// Address and prefix length of the subnet.
    pub network: IpNetwork,
    /// Widest [`ExposedAddress::access`] of the bridge's addresses in the subnet.
    pub access: Use,
    /// Whether traffic between the subnet and other networks is masqueraded. One address that asks
    /// for it is enough.
    pub masquerade: bool,
}

/// Returns the subnets of the addresses, the smallest first.
#[must_use]
pub fn subnets(exposed: &[ExposedAddress]) -> Vec<GatewaySubnet> {
    let mut subnets = BTreeMap::new();
    for address in exposed {
        let network = IpNetwork::new(address.cidr.network(), address.cidr.prefix());
        let (Some(access), Ok(network)) = (address.access(), network) else {
            continue;
        };
        let masquerade = if address.uses.contains(&Use::Expose) {
            address.masquerade
        } else {
            access == Use::Gateway
        };

        let new = GatewaySubnet {
            network,
            access,
            masquerade,
        };
        let smallest_first = (std::cmp::Reverse(network.prefix()), network);
        let known = subnets.entry(smallest_first).or_insert(new);
        known.access = known.access.max(access);
        known.masquerade |= masquerade;
    }

    subnets.into_values().collect()
}

/// The bridges in the rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayBridges {
    /// Bridge of weave.
    pub weave: String,
    /// Bridge of Docker, from which forwarding to the weave bridge is dropped; empty if there is
    /// none.
    pub docker: String,
    /// Whether kube-proxy translates connections on the weave bridge.
    pub is_kubernetes: bool,
    /// Ranges from which containers on the weave bridge get their addresses.
    pub ranges: Vec<IpNetwork>,
}

impl GatewayBridges {
    /// Returns the source networks that are on the overlay itself, as opposed to behind a container
    /// that is a router.
    pub(crate) fn overlay_sources<'a>(
        &self,
        named: impl IntoIterator<Item = &'a NamedSubnet>,
    ) -> Vec<IpNetwork> {
        let mut external: BTreeSet<_> = named.into_iter().map(|named| named.subnet).collect();
        external.retain(|subnet| !self.ranges.iter().any(|range| range.contains(subnet.ip())));

        let link_local = ["169.254.0.0/16", "::/128", "fe80::/10"]
            .into_iter()
            .flat_map(str::parse);
        link_local
            .chain(self.ranges.iter().copied())
            .chain(external)
            .collect()
    }
}

/// Returns the tables in the format of `nft list`, if they exist.
pub async fn rules(ns: &Netns) -> Option<String> {
    TABLES.list(ns).await
}

/// Returns the uses of an address according to [`rules`], which outlive the data directory.
#[must_use]
pub fn listed_uses(rules: &str, cidr: IpNetwork) -> BTreeSet<Use> {
    Use::ALL
        .into_iter()
        .filter(|purpose| rules.contains(&comment(cidr, *purpose)))
        .collect()
}

fn comment(cidr: IpNetwork, purpose: Use) -> String {
    format!("comment \"{cidr} {}\"", purpose.name())
}

/// Returns the script that replaces the rules with those for these addresses of the bridge. Packets
/// to addresses within `local` are not masqueraded. `secondary` is the result of
/// [`weave_host_net::weave_link::secondary_devices`].
///
/// # Errors
/// If the name of a bridge can't be part of a script.
pub async fn script(
    ns: &Netns,
    bridges: &GatewayBridges,
    exposed: &[ExposedAddress],
    local: &[IpNetwork],
    secondary: &BTreeSet<String>,
) -> Result<String, NetError> {
    let mut names = [&bridges.weave, &bridges.docker].into_iter();
    if let Some(name) = names.find(|name| !name.is_empty() && !nft::is_safe_name(name)) {
        return Err(NetError::BadName(name.clone()));
    }

    let mut script = String::new();
    for (family, multicast) in FAMILIES {
        if family == "ip6" && !ipv6::is_supported(ns).await {
            continue;
        }

        script += &nft::delete_table(family, TABLE);
        let _ = writeln!(script, "table {family} {TABLE} {{");
        let is_ipv6 = family == "ip6";
        let exposed: Vec<_> = exposed
            .iter()
            .filter(|address| address.cidr.is_ipv6() == is_ipv6)
            .cloned()
            .collect();
        if exposed.is_empty() {
            let _ = writeln!(script, "{}}}", closed_chains(&bridges.weave));
            continue;
        }

        let table = GatewayTable {
            family,
            bridges,
            secondary,
            exposed: &exposed,
            subnets: subnets(&exposed),
            named: exposed
                .iter()
                .flat_map(|address| &address.named)
                .copied()
                .collect(),
        };
        let local: Vec<_> = local
            .iter()
            .copied()
            .filter(|cidr| cidr.is_ipv6() == is_ipv6)
            .collect();

        script += "chain addresses {\n";
        for address in &exposed {
            for purpose in &address.uses {
                let _ = writeln!(script, "return {}", comment(address.cidr, *purpose));
            }
        }

        let chains = unmarking_chains()
            + &table.filters()
            + &table.marks()
            + &table.masquerading(multicast, &local);
        let _ = writeln!(script, "}}\n{chains}}}");
    }

    Ok(script)
}

/// Returns the chains for a family in which the bridge has no address. They need no connection
/// tracking, which would slow down all traffic of the host.
fn closed_chains(weave: &str) -> String {
    [
        filter_chain("input", &format!("iifname \"{weave}\" drop")),
        // With br_netfilter this hook also sees frames that only cross the bridge.
        filter_chain(
            "forward",
            &format!("iifname \"{weave}\" oifname != \"{weave}\" drop"),
        ),
        // Any user can bind a socket to the bridge, and then needs no route.
        filter_chain("output", &format!("oifname \"{weave}\" drop")),
    ]
    .concat()
}

/// Returns the chains that remove the mark of the [`barrier`] before any other rule sees it. With
/// br_netfilter, prerouting comes before the mark is set.
fn unmarking_chains() -> String {
    use barrier::{GROUP_SOURCE, MARK, UNMARKING_PRIORITY};

    ["prerouting", "input", "forward"].map(|hook| {
        format!(
            "chain unmark_{hook} {{\ntype filter hook {hook} priority {UNMARKING_PRIORITY}; policy accept;\n\
             meta mark {MARK:#x} meta mark set 0\n\
             ether saddr {GROUP_SOURCE} ether saddr set 00:00:00:00:00:00\n}}\n"
        )
}).concat()
}

fn filter_chain(hook: &str, rules: &str) -> String {
    format!("chain {hook} {{\ntype filter hook {hook} priority -1; policy accept;\n{rules}\n}}\n")
}

/// Removes the rules.
///
/// # Errors
/// If the kernel refuses.
pub async fn clear(ns: &Netns) -> Result<(), NetError> {
    TABLES.remove(ns).await?;
    barrier::MARKING.remove(ns).await
}

/// Input of the table of one family.
struct GatewayTable<'a> {
    family: &'static str,
    bridges: &'a GatewayBridges,
    secondary: &'a BTreeSet<String>,
    exposed: &'a [ExposedAddress],
    subnets: Vec<GatewaySubnet>,
    named: BTreeSet<NamedSubnet>,
}

impl GatewayTable<'_> {
    /// Returns a rule for each subnet, which matches the field `saddr` or `daddr` and continues
    /// with `rest`.
    fn each<'v>(&self, field: &str, rest: impl Fn(Use) -> &'v str) -> String {
        let ip = self.family;
        self.subnets
            .iter()
            .map(|subnet| format!("{ip} {field} {} {}\n", subnet.network, rest(subnet.access)))
            .collect()
    }

    /// As [`Self::each`], with the verdict `closed` for the subnets that only services use, and
    /// `open` for the others.
    fn gate(&self, field: &str, open: &str, closed: &str) -> String {
        self.each(
            field,
            |access| if access == Use::Service { closed } else { open },
        )
    }

    /// Returns the rules for packets from the bridge whose source is in none of its subnets. Only
    /// `expose` admits any: those of networks behind containers that are routers.
    fn other_sources(&self) -> String {
        if self
            .subnets
            .iter()
            .all(|subnet| subnet.access != Use::Expose)
        {
            return "drop".to_owned();
        }

        let ip = self.family;
        let mut rules = String::new();
        for range in self.bridges.overlay_sources(&self.named) {
            if nft::family(range.is_ipv6()) == ip {
                let _ = writeln!(rules, "{ip} saddr {range} drop");
            }
        }
        rules
    }

    /// Returns the rules that accept replies and clients of services, and keep all else out of
    /// named networks, except for clients of published ports where the network is not internal.
    fn inbound(&self) -> String {
        let ip = self.family;
        let mut rules = "jump admitted\n".to_owned();
        for NamedSubnet { subnet, internal } in &self.named {
            if !internal {
                let _ = writeln!(rules, "{ip} daddr {subnet} ct status dnat return");
            }
            let _ = writeln!(rules, "{ip} daddr {subnet} drop");
        }
        rules
    }

    /// Returns the rules that keep attached containers from bypassing their networks through
    /// another interface, at either end of a connection. They match whole devices, because a
    /// container can take a neighbour's addresses on most bridges.
    fn between_containers(&self) -> String {
        let GatewayBridges { weave, docker, .. } = self.bridges;
        // Docker's usual bridges are closed before the daemon has seen a container there, and also
        // while it is down.
        let usual = [docker.as_str(), GWBRIDGE];
        let mut devices = BTreeSet::from(usual);
        devices.extend(self.secondary.iter().map(String::as_str));
        devices.retain(|name| nft::is_safe_name(name));

        let quoted: Vec<_> = devices.iter().map(|name| format!("\"{name}\"")).collect();
        let devices = quoted.join(", ");
        let mut rules = format!(
            "iifname {{ {devices} }} oifname \"{weave}\" jump translated\n\
             iifname \"{weave}\" oifname {{ {devices} }} jump translated\n"
        );

        // As in Weave Net, not even a translated connection leads in from there.
        if !docker.is_empty() && docker != weave {
            let _ = writeln!(rules, "iifname \"{docker}\" oifname \"{weave}\" drop");
        }
        rules
    }

    /// Returns rules that apply `verdict` to the connections that IPVS has passed on to a pod, in
    /// both directions.
    ///
    /// IPVS doesn't set the status `dnat`. But kube-proxy has it update connection tracking, which
    /// then shows a server in the pod network although the client has asked for another address:
    /// one outside that network, or that of the bridge.
    fn for_virtual_servers(&self, verdict: &str) -> String {
        if !self.bridges.is_kubernetes {
            return String::new();
        }

        let ip = self.family;
        let subnets: Vec<String> = self
            .subnets
            .iter()
            .map(|subnet| subnet.network.to_string())
            .collect();
        let subnets = subnets.join(", ");
        let bridge: Vec<String> = self
            .exposed
            .iter()
            .map(|own| own.cidr.ip().to_string())
            .collect();
        let bridge = bridge.join(", ");

        let server_is_pod =
            format!("ct reply {ip} saddr {{ {subnets} }} ct reply {ip} saddr != {{ {bridge} }}");
        format!(
            "ct original {ip} daddr != {{ {subnets} }} {server_is_pod} {verdict}\n\
             ct original {ip} daddr {{ {bridge} }} {server_is_pod} {verdict}\n"
        )
    }

    fn filters(&self) -> String {
        let weave = &self.bridges.weave;
        let service = MarkText(SERVICE);
        let trusted = MarkText(TRUSTED);
        let gateways = named_bridge::GROUP;
        let gwbridge = GWBRIDGE;
        let (redirect, discovery) = match self.family {
            "ip" => ("icmp type redirect", ""),
            _ => (
                "icmpv6 type nd-redirect",
                "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
            ),
        };

        let between_containers = self.between_containers();
        let all = |field, verdict: &str| self.each(field, |_| verdict);
        let forwarded = self.each("daddr", |access| match access {
            Use::Service => "drop",
            Use::Gateway => "goto translated",
            Use::Expose => "accept",
        });

        let chains = [
            (
                "admitted",
                format!(
                    "ct direction reply accept\nct state related accept\nmeta priority {service} accept\n{discovery}"
                ),
            ),
            ("inbound", self.inbound()),
            ("translated", "ct status dnat return\ndrop".to_owned()),
            // Network policy knows containers by their addresses, which nobody outside may borrow.
            // The senders behind the gateway of a named network have been checked at their ports.
            (
                "not_container",
                format!("iifgroup {gateways:#x} return\n{}", all("saddr", "drop")),
            ),
            // Policy also knows their addresses on Docker's bridges. Linux 5.10 finds a source's
            // interface only before routing.
            (
                "docker_sources",
                format!(
                    "iifname {{ \"lo\", \"{weave}\" }} return
                     iifgroup {gateways:#x} return
                     iifname != \"{gwbridge}\" fib saddr oifname \"{gwbridge}\" drop
                     iifname \"docker0\" fib saddr . iif oif missing drop
                     iifname \"br-*\" fib saddr . iif oif missing drop"
                ),
            ),
            // This runs after the translation of the destination. That of a relayed service is then
            // an address of this host.
            (
                "before_routing",
                format!(
                    "type filter hook prerouting priority -90; policy accept;
                     ct direction reply accept
                     ct status dnat fib daddr type local goto docker_sources
                     iifname != \"{weave}\" fib daddr oifname \"{weave}\" goto docker_sources"
                ),
            ),
            (
                "from_containers",
                format!(
                    "jump admitted\n{}{}",
                    self.gate("saddr", "accept", "drop"),
                    self.other_sources()
                ),
            ),
            (
                "to_containers",
                format!("jump not_container\njump inbound\n{forwarded}"),
            ),
            (
                "to_bridge",
                self.gate("daddr", "accept", "goto service_address"),
            ),
            ("service_address", "jump admitted\ndrop".to_owned()),
            (
                "opened_by_host",
                self.gate("daddr", "return", "reject") + &self.gate("saddr", "return", "reject"),
            ),
            // The priority mark lets the packet pass the container's ingress rules. IPVS also sends
            // others' packets this way, and IP_FREEBIND lets any user send from the IPv6 address of
            // a container. A process can also inherit an established UDP flow from a closed socket
            // of the relay.
            (
                "from_host",
                format!(
                    "meta skuid != 0 fib saddr type != local drop\n\
                     ct state new,established ct direction original meta priority != {service} \
                     meta priority != {trusted} fib daddr type != local jump opened_by_host\nfib saddr type local meta priority set {trusted}"
                ),
            ),
            ("to_subnets", all("daddr", "drop")),
            // The kernel's own neighbour discovery has an incoming interface too.
            (
                "routed_back",
                format!(
                    "{discovery}\nct status dnat accept\n{}{}ct direction reply accept\ngoto to_subnets",
                    self.for_virtual_servers("accept"),
                    all("saddr", "goto to_subnets")
                ),
            ),
        ];

        let hooks = [
            // Connection tracking misses most packets on the fast path, so it may mark the others
            // as invalid, and kube-proxy's rules would then drop them. The copies of a flooded
            // frame for a service of this host would be masqueraded, and the relay would take the
            // host for its client.
            (
                "forward",
                format!(
                    "iifname \"{weave}\" oifname \"{weave}\" ct state invalid notrack\n\
                     iifname \"{weave}\" oifname \"{weave}\" ct status dnat fib daddr type local drop\n\
                     iifname \"{weave}\" oifname \"{weave}\" ct status dnat jump inbound\n\
                     iifname \"{weave}\" oifname \"{weave}\" accept\n{between_containers}\
                     oifname \"{weave}\" goto to_containers\n\
                     iifname \"{weave}\" jump from_containers"
                ),
            ),
            (
                "input",
                format!(
                    "iifname \"lo\" accept\niifname \"{weave}\" jump from_containers\n\
                     iifname != \"{weave}\" meta priority {service} jump not_container\ngoto to_bridge"
                ),
            ),
            // A redirect would teach a container to send straight into another subnet. The outgoing
            // interface is that from before the translation of the destination.
            (
                "output",
                format!(
                    "oifname \"{weave}\" {redirect} drop\noifname \"{weave}\" goto from_host\n\
                     oifgroup {gateways:#x} accept\n{}",
                    all("daddr", "goto from_host")
                ),
            ),
            // The forward hook also sees bridged frames (br_netfilter). Here only routed packets
            // have an incoming interface (since Linux 5.5).
            (
                "postrouting",
                format!("iifname \"{weave}\" oifname \"{weave}\" goto routed_back"),
            ),
        ];

        let chains = chains
            .iter()
            .map(|(name, rules)| format!("chain {name} {{\n{rules}\n}}\n"));
        let hooks = hooks.iter().map(|(hook, rules)| filter_chain(hook, rules));
        chains.chain(hooks).collect()
    }

    /// Returns the chains that tell the BPF programs of a Kubernetes node what connection tracking
    /// knows. Without them all flows stay on the bridge, and pods with ingress rules get no answers
    /// from Services.
    fn marks(&self) -> String {
        if !self.bridges.is_kubernetes {
            return String::new();
        }

        let [answer, checked, deferred, tracked] =
            [ANSWER, CHECKED, DEFERRED, TRACKED].map(MarkText);
        let [first, last] = [0, mark::MAX_SENDER].map(mark::sent_by).map(MarkText);
        let weave = &self.bridges.weave;
        let of_ipvs = self.for_virtual_servers(&format!(
            "ct direction reply meta priority set {answer} return"
        ));

        // What passed as a reply may be translated like a request. And without br_netfilter, a
        // packet is translated only after it has been judged.
        format!(
            "chain after_translation {{\ntype filter hook prerouting priority 300; policy accept;\n\
             iifname \"{weave}\" ct status dnat ct direction original goto redirected\n}}\n\
             chain redirected {{\nmeta priority {first}-{last} counter drop\ntcp flags rst return\n\
             meta priority {checked} meta priority set {deferred}\n}}\n\
             chain priority_marks {{\ntype filter hook forward priority 300; policy accept;\n\
             oifname != \"{weave}\" return\nmeta priority {deferred} return\n{of_ipvs}\
             ct status & (snat | dnat | assured) == assured meta priority set {tracked} return\n\
             meta l4proto udp ct status & (snat | dnat | confirmed) == confirmed meta priority set {tracked} return\n\
             ct direction reply ct status dnat meta priority set {answer} return\n\
             ct direction reply ct status snat meta priority set {checked}\n}}\n"
        )
    }

    /// Returns whether the host is in a subnet only for its own containers. Their replies return
    /// through it, so their published ports can see the client. After `expose`, a rule of the user
    /// may lead to any container of any host.
    fn is_only_gateway(&self, subnet: IpNetwork) -> bool {
        self.exposed
            .iter()
            .filter(|address| {
                address.cidr.contains(subnet.ip()) || subnet.contains(address.cidr.ip())
            })
            .all(|address| !address.uses.contains(&Use::Expose))
    }

    fn masquerading(&self, multicast: &str, local: &[IpNetwork]) -> String {
        let ip = self.family;
        let mut text =
            "chain source_nat {\ntype nat hook postrouting priority 100; policy accept;\n"
                .to_owned();

        // Docker's own rules decide on its containers of named networks.
        let _ = writeln!(text, "oifgroup {:#x} return", named_bridge::GROUP);
        // With br_netfilter this hook also sees frames that only cross the bridge, which have no
        // incoming interface. A container must not get the host's address by sending one to a
        // destination outside its subnet.
        let _ = writeln!(
            text,
            "oifname \"{}\" iif 0 fib saddr type != local ct status & dnat == 0 return",
            self.bridges.weave
        );

        if !local.is_empty() {
            let local: Vec<_> = local.iter().map(ToString::to_string).collect();
            let _ = writeln!(text, "{ip} daddr {{ {} }} return", local.join(", "));
        }

        for GatewaySubnet { network: net, .. } in
            self.subnets.iter().filter(|subnet| subnet.masquerade)
        {
            let _ = writeln!(text, "{ip} saddr {net} {ip} daddr {multicast} return");
            if self.is_only_gateway(*net) {
                let weave = &self.bridges.weave;
                let is_published = format!(
                    "ct status dnat iif != 0 iifname != \"{weave}\" meta priority != {}",
                    MarkText(SERVICE)
                );
                let _ = writeln!(text, "{ip} daddr {net} {is_published} return");
            }
            let _ = writeln!(text, "{ip} daddr {net} {ip} saddr != {net} masquerade");
            let _ = writeln!(text, "{ip} saddr {net} {ip} daddr != {net} masquerade");
        }

        text + "}\n"
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::new_host;

    fn exposed(cidr: &str, masquerade: bool) -> ExposedAddress {
        ExposedAddress::new(cidr.parse().unwrap(), Use::Expose, masquerade)
    }

    fn bridges() -> GatewayBridges {
        GatewayBridges {
            is_kubernetes: false,
            ranges: vec!["10.32.0.0/12".parse().unwrap()],
            weave: "weave".to_owned(),
            docker: "docker0".to_owned(),
        }
    }

    async fn list(ns: &Netns) -> String {
        nft::run_program(ns, "nft", &["list", "ruleset"], String::new())
            .await
            .unwrap()
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn rules_match_the_exposed_subnets_and_other_tables_are_unchanged() {
        let nl = new_host().await;
        let ns = nl.ns();
        let foreign = "table ip foreign {\n\tchain c {\n\t\tip saddr 10.32.0.0/12 accept\n\t}\n}\n";
        nft::run_script(ns, foreign.to_owned()).await.unwrap();
        let all = [
            exposed("10.32.0.5/12", true),
            exposed("10.32.0.6/12", false),
            exposed("10.99.0.1/24", false),
            exposed("fd77::5/64", true),
        ];
        let secondary = BTreeSet::new();
        for _ in 0..2 {
            nft::run_script(
                ns,
                script(ns, &bridges(), &all, &[], &secondary).await.unwrap(),
            )
            .await
            .unwrap();
            let rules = list(ns).await;
            assert_eq!(listed_uses(&rules, all[0].cidr), all[0].uses);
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
            assert!(!rules.contains("!= 10.99.0.0/24"), "{rules}");
            let separate = "iifname \"docker0\" oifname \"weave\" drop";
            assert_eq!(
                rules.matches(separate).count(),
                2,
                "for each family: {rules}"
            );
        }
        let local = ["10.32.0.0/13", "10.44.0.0/14"].map(|c| c.parse().unwrap());
        nft::run_script(
            ns,
            script(ns, &bridges(), &all, &local, &secondary)
                .await
                .unwrap(),
        )
        .await
        .unwrap();
        let rules = list(ns).await;
        assert!(
            rules.contains("ip daddr { 10.32.0.0/13, 10.44.0.0/14 } return"),
            "{rules}"
        );
        // Masquerading of a subnet remains while one of its addresses requires it.
        nft::run_script(
            ns,
            script(ns, &bridges(), &all[..1], &[], &secondary)
                .await
                .unwrap(),
        )
        .await
        .unwrap();
        assert_eq!(list(ns).await.matches("masquerade").count(), 2);
        nft::run_script(
            ns,
            script(ns, &bridges(), &[], &[], &secondary).await.unwrap(),
        )
        .await
        .unwrap();
        assert!(
            !list(ns).await.contains("ct "),
            "a closed bridge needs no connection tracking"
        );
        clear(ns).await.unwrap();
        assert_eq!(list(ns).await, foreign);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_ipv6_table_that_cannot_be_removed_is_an_error() {
        use weave_netlink::nfnetlink::{message, number, text};
        let ns = weave_net_testkit::new_netns();
        // Only the socket that has made a table with the flag "owner" can delete it.
        let table = [text(1, TABLE), number(2, 2)];
        let new = message(
            10 << 8,
            libc::NLM_F_ACK as u16,
            libc::NFPROTO_IPV6 as u8,
            0,
            &table,
        );
        let batch = [message(16, 0, 0, 10, &[]), new, message(17, 0, 0, 10, &[])].concat();
        let owner = ns.run(move || {
            let socket = netlink_sys::Socket::new(netlink_sys::protocols::NETLINK_NETFILTER)?;
            weave_netlink::raw_netlink::exchange(&socket, &batch, |_| {}).map(|()| socket)
        });
        let owner = match owner.await.unwrap() {
            // The flag exists since Linux 5.12, and no table can have an owner before.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return,
            result => result.unwrap(),
        };
        assert!(clear(&ns).await.is_err());
        drop(owner);
        clear(&ns).await.unwrap();
    }
}
