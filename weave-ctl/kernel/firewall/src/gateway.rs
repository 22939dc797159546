//! Firewall rules that decide what passes between the weave network and this host, or the networks
//! behind it (control.md 7.4).
//!
//! The kernel accepts a packet for any of the host's addresses on any interface, so the rules
//! must drop traffic from the bridge even if the bridge has no address.
//!
//! An address on the bridge gives the host a route to the containers, and anyone who can send
//! through the host could use that route. These rules allow only the traffic for which the address
//! was added, which is its [`Use`]. [`script`] generates the nftables tables `ip weave` and
//! `ip6 weave`, which are replaced in one transaction. The tables cannot accept packets that
//! another firewall table drops: see [`crate`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_common::policy::mark::{
    self, ANSWER, CHECKED, DEFERRED, MarkText, SERVICE, TRACKED, TRUSTED,
};
use weave_host_net::device_names::GWBRIDGE;
use weave_host_net::{ipv6, named_bridge};
use weave_netlink::{NetError, Netns};
use weave_types::address::IpNetwork;
use weave_types::text::Append as _;

use crate::barrier;
use crate::expose::{ExposedAddress, NamedSubnet};
use crate::managed::NftTables;
use crate::nft::{self, FAMILIES};

/// Name of the nftables tables.
pub const TABLE: &str = "weave";
/// The tables of both IP families.
pub const TABLES: NftTables = NftTables::new(&[("ip", TABLE), ("ip6", TABLE)]);

/// Purpose of an address of the bridge. Each variant allows all the traffic that the earlier ones
/// allow, and more.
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
    /// Most permissive [`ExposedAddress::access`] of the bridge's addresses in the subnet.
    pub access: Use,
    /// Whether traffic between the subnet and other networks is masqueraded. True if any of the
    /// bridge's addresses in the subnet requires masquerading.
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

/// The bridges that the rules refer to, and how the weave bridge is used.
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
///
/// # Errors
/// If they may exist, and `nft` fails.
pub async fn rules(ns: &Netns) -> Result<Option<String>, NetError> {
    TABLES.list(ns).await
}

/// Returns the uses of an address that are recorded as comments in the output of [`rules`]. The
/// kernel keeps this record even if the data directory is lost.
#[must_use]
pub fn listed_uses(rules: &str, cidr: IpNetwork) -> BTreeSet<Use> {
    Use::ALL
        .into_iter()
        .filter(|purpose| rules.contains(&comment(cidr, *purpose)))
        .collect()
}

/// Returns the nftables comment that records one use of an address, for `listed_uses`.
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

        let is_ipv6 = family == "ip6";
        let exposed: Vec<_> = exposed
            .iter()
            .filter(|address| address.cidr.is_ipv6() == is_ipv6)
            .cloned()
            .collect();
        if exposed.is_empty() {
            script += &nft::replace_table(family, TABLE, &closed_chains(&bridges.weave));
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

        script += &nft::replace_table(family, TABLE, &table.chains(multicast, &local));
    }

    Ok(script)
}

/// Returns the chains for a family in which the bridge has no address. They avoid connection
/// tracking, which would slow down all traffic of the host.
///
/// `forward` exempts frames that only cross the bridge, which it also sees with br_netfilter.
/// `output` is needed because any user can bind a socket to the bridge, and then needs no route.
fn closed_chains(weave: &str) -> String {
    format!(
        r#"
        chain input {{
            type filter hook input priority -1; policy accept;
            iifname "{weave}" drop
        }}
        chain forward {{
            type filter hook forward priority -1; policy accept;
            iifname "{weave}" oifname != "{weave}" drop
        }}
        chain output {{
            type filter hook output priority -1; policy accept;
            oifname "{weave}" drop
        }}
        "#
    )
}

/// Returns a chain that removes the mark of the [`barrier`] before any other rule at `hook` sees
/// it. A chain at prerouting is not enough, because with br_netfilter that hook runs before the
/// mark is set.
fn unmarking_chain(hook: &str) -> String {
    use barrier::{GROUP_SOURCE, MARK, UNMARKING_PRIORITY};

    format!(
        r#"
        chain unmark_{hook} {{
            type filter hook {hook} priority {UNMARKING_PRIORITY}; policy accept;
            meta mark {MARK:#x} meta mark set 0
            ether saddr {GROUP_SOURCE} ether saddr set 00:00:00:00:00:00
        }}
        "#
    )
}

/// Removes the rules.
///
/// # Errors
/// If the kernel refuses.
pub async fn clear(ns: &Netns) -> Result<(), NetError> {
    TABLES.remove(ns).await?;
    barrier::MARKING.remove(ns).await
}

/// Everything that is needed to generate the table of one IP family in which the bridge has an
/// address.
struct GatewayTable<'a> {
    /// `ip` or `ip6`.
    family: &'static str,
    bridges: &'a GatewayBridges,
    /// Devices through which attached containers have a second path to the host.
    secondary: &'a BTreeSet<String>,
    /// Addresses of the bridge in this family.
    exposed: &'a [ExposedAddress],
    subnets: Vec<GatewaySubnet>,
    named: BTreeSet<NamedSubnet>,
}

impl GatewayTable<'_> {
    /// Returns all chains of the table. Packets to `multicast` or `local` are not masqueraded.
    fn chains(&self, multicast: &str, local: &[IpNetwork]) -> String {
        [
            self.addresses_chain(),
            unmarking_chain("prerouting"),
            unmarking_chain("input"),
            unmarking_chain("forward"),
            self.admission_chains(),
            self.not_container_chain(),
            self.docker_source_chains(),
            self.container_chains(),
            self.bridge_address_chains(),
            self.host_chains(),
            self.routed_back_chains(),
            self.forward_chain(),
            self.input_chain(),
            self.output_chain(),
            self.postrouting_chain(),
            self.kubernetes_chains(),
            self.source_nat_chain(multicast, local),
        ]
        .concat()
    }

    /// Returns a chain that no packet passes. Its comments record the uses of each address.
    fn addresses_chain(&self) -> String {
        let mut records = String::new();
        for address in self.exposed {
            for purpose in &address.uses {
                writeln!(records, "return {}", comment(address.cidr, *purpose));
            }
        }

        format!(
            r#"
            chain addresses {{
                {records}
            }}
            "#
        )
    }

    /// Returns the chains that other chains jump to for common decisions.
    ///
    /// - `admitted` accepts replies, clients of services and neighbour discovery.
    /// - `inbound` accepts the same, and drops other traffic to named networks.
    /// - `translated` drops connections whose destination has not been translated.
    fn admission_chains(&self) -> String {
        let service = MarkText(SERVICE);
        let accept_neighbour_discovery = self.neighbour_discovery_rule();
        let protect_named_networks = self.named_network_rules();

        format!(
            r#"
            chain admitted {{
                ct direction reply accept
                ct state related accept
                meta priority {service} accept
                {accept_neighbour_discovery}
            }}
            chain inbound {{
                jump admitted
                {protect_named_networks}
            }}
            chain translated {{
                ct status dnat return
                drop
            }}
            "#
        )
    }

    /// Returns the chain that drops packets from outside with a container's source address, because
    /// network policy identifies containers by address. Packets from the gateway of a named network
    /// are exempt, as their senders have already been checked at their bridge ports.
    fn not_container_chain(&self) -> String {
        let gateways = named_bridge::GROUP;
        let drop_from_subnets = self.for_all_subnets("saddr", "drop");

        format!(
            r#"
            chain not_container {{
                iifgroup {gateways:#x} return
                {drop_from_subnets}
            }}
            "#
        )
    }

    /// Returns the chains that drop packets with a forged source on Docker's bridges, because
    /// network policy also identifies containers by their addresses there.
    ///
    /// The check runs at prerouting, as Linux 5.10 can look up a source's interface only before
    /// routing. It follows destination NAT, so a packet for a relayed service is by then addressed
    /// to this host.
    fn docker_source_chains(&self) -> String {
        let weave = &self.bridges.weave;
        let gateways = named_bridge::GROUP;

        format!(
            r#"
            chain docker_sources {{
                iifname {{ "lo", "{weave}" }} return
                iifgroup {gateways:#x} return
                iifname != "{GWBRIDGE}" fib saddr oifname "{GWBRIDGE}" drop
                iifname "docker0" fib saddr . iif oif missing drop
                iifname "br-*" fib saddr . iif oif missing drop
            }}
            chain before_routing {{
                type filter hook prerouting priority -90; policy accept;
                ct direction reply accept
                ct status dnat fib daddr type local goto docker_sources
                iifname != "{weave}" fib daddr oifname "{weave}" goto docker_sources
            }}
            "#
        )
    }

    /// Returns the chains for packets that leave the weave network through this host, and for
    /// packets that the host routes into it. The `Use` of the container's subnet decides.
    fn container_chains(&self) -> String {
        let from_subnets = self.unless_service_only("saddr", "accept", "drop");
        let from_other_sources = self.other_sources();
        let to_subnets = self.per_subnet("daddr", |access| match access {
            Use::Service => "drop",
            Use::Gateway => "goto translated",
            Use::Expose => "accept",
        });

        format!(
            r#"
            chain from_containers {{
                jump admitted
                {from_subnets}
                {from_other_sources}
            }}
            chain to_containers {{
                jump not_container
                jump inbound
                {to_subnets}
            }}
            "#
        )
    }

    /// Returns the chains for packets to the bridge's own addresses. An address that exists only
    /// for services receives nothing but what the chain `admitted` accepts.
    fn bridge_address_chains(&self) -> String {
        let to_subnets = self.unless_service_only("daddr", "accept", "goto service_address");

        format!(
            r#"
            chain to_bridge {{
                {to_subnets}
            }}
            chain service_address {{
                jump admitted
                drop
            }}
            "#
        )
    }

    /// Returns the chains for packets that this host sends to containers.
    ///
    /// The priority `TRUSTED` lets a packet bypass the container's ingress rules, so only packets
    /// with a local source get it: IPVS also sends other machines' packets through this hook, and
    /// `IP_FREEBIND` lets any user send from a container's IPv6 address. Established flows are
    /// checked like new ones, because a process can inherit a UDP flow from a closed socket of the
    /// service relay.
    fn host_chains(&self) -> String {
        let service = MarkText(SERVICE);
        let trusted = MarkText(TRUSTED);
        let to_subnets = self.unless_service_only("daddr", "return", "reject");
        let from_subnets = self.unless_service_only("saddr", "return", "reject");

        format!(
            r#"
            chain opened_by_host {{
                {to_subnets}
                {from_subnets}
            }}
            chain from_host {{
                meta skuid != 0 fib saddr type != local drop
                ct state new,established ct direction original meta priority != {service} meta priority != {trusted} fib daddr type != local jump opened_by_host
                fib saddr type local meta priority set {trusted}
            }}
            "#
        )
    }

    /// Returns the chains that keep containers from reaching the bridge's subnets by having this
    /// host route their packets back to the bridge. Translated connections are exempt. So is the
    /// kernel's own neighbour discovery, which looks routed because it has an incoming interface.
    fn routed_back_chains(&self) -> String {
        let drop_to_subnets = self.for_all_subnets("daddr", "drop");
        let accept_neighbour_discovery = self.neighbour_discovery_rule();
        let accept_ipvs = self.for_virtual_servers("accept");
        let from_subnets = self.for_all_subnets("saddr", "goto to_subnets");

        format!(
            r#"
            chain to_subnets {{
                {drop_to_subnets}
            }}
            chain routed_back {{
                {accept_neighbour_discovery}
                ct status dnat accept
                {accept_ipvs}
                {from_subnets}
                ct direction reply accept
                goto to_subnets
            }}
            "#
        )
    }

    /// Returns the base chain for forwarded packets.
    ///
    /// Connection tracking misses most packets on the fast path, so it may consider the others
    /// invalid. The first rule untracks those, or kube-proxy's rules would drop them. The second
    /// drops the copies of a flooded frame for a service of this host. They would be masqueraded,
    /// and the service relay would mistake the host for its client.
    fn forward_chain(&self) -> String {
        let weave = &self.bridges.weave;
        let between_containers = self.between_containers();

        format!(
            r#"
            chain forward {{
                type filter hook forward priority -1; policy accept;
                iifname "{weave}" oifname "{weave}" ct state invalid notrack
                iifname "{weave}" oifname "{weave}" ct status dnat fib daddr type local drop
                iifname "{weave}" oifname "{weave}" ct status dnat jump inbound
                iifname "{weave}" oifname "{weave}" accept
                {between_containers}
                oifname "{weave}" goto to_containers
                iifname "{weave}" jump from_containers
            }}
            "#
        )
    }

    /// Returns the base chain for packets to this host.
    fn input_chain(&self) -> String {
        let weave = &self.bridges.weave;
        let service = MarkText(SERVICE);

        format!(
            r#"
            chain input {{
                type filter hook input priority -1; policy accept;
                iifname "lo" accept
                iifname "{weave}" jump from_containers
                iifname != "{weave}" meta priority {service} jump not_container
                goto to_bridge
            }}
            "#
        )
    }

    /// Returns the base chain for packets from this host.
    ///
    /// It drops ICMP redirects, which would teach a container to send straight into another subnet.
    /// It matches the destination address as well as the outgoing interface, because this hook
    /// still shows the interface that was chosen before destination NAT.
    fn output_chain(&self) -> String {
        let weave = &self.bridges.weave;
        let gateways = named_bridge::GROUP;
        let is_redirect = match self.family {
            "ip" => "icmp type redirect",
            _ => "icmpv6 type nd-redirect",
        };
        let to_subnets = self.for_all_subnets("daddr", "goto from_host");

        format!(
            r#"
            chain output {{
                type filter hook output priority -1; policy accept;
                oifname "{weave}" {is_redirect} drop
                oifname "{weave}" goto from_host
                oifgroup {gateways:#x} accept
                {to_subnets}
            }}
            "#
        )
    }

    /// Returns the base chain that finds the packets which the host routes from the bridge back to
    /// it. The forward hook can't tell them from bridged frames if br_netfilter is loaded. At
    /// postrouting, only routed packets have an incoming interface (since Linux 5.5).
    fn postrouting_chain(&self) -> String {
        let weave = &self.bridges.weave;

        format!(
            r#"
            chain postrouting {{
                type filter hook postrouting priority -1; policy accept;
                iifname "{weave}" oifname "{weave}" goto routed_back
            }}
            "#
        )
    }

    /// Returns a rule for each subnet, which matches the field `saddr` or `daddr` and applies the
    /// verdict for the subnet's use.
    fn per_subnet<'v>(&self, field: &str, verdict: impl Fn(Use) -> &'v str) -> String {
        let ip = self.family;
        self.subnets
            .iter()
            .map(|subnet| {
                format!(
                    "{ip} {field} {} {}\n",
                    subnet.network,
                    verdict(subnet.access)
                )
            })
            .collect()
    }

    /// Returns a rule for each subnet, all with the same verdict.
    fn for_all_subnets(&self, field: &str, verdict: &str) -> String {
        self.per_subnet(field, |_| verdict)
    }

    /// Returns a rule for each subnet, with the verdict `closed` if only services use the subnet,
    /// and `open` otherwise.
    fn unless_service_only(&self, field: &str, open: &str, closed: &str) -> String {
        self.per_subnet(
            field,
            |access| if access == Use::Service { closed } else { open },
        )
    }

    /// Returns the rule that accepts IPv6 neighbour discovery, or nothing for IPv4.
    fn neighbour_discovery_rule(&self) -> &'static str {
        match self.family {
            "ip" => "",
            _ => "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
        }
    }

    /// Returns the rules for packets from the bridge whose source is in none of its subnets. They
    /// are dropped, except that `weave expose` allows networks behind containers that are routers.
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
                writeln!(rules, "{ip} saddr {range} drop");
            }
        }
        rules
    }

    /// Returns the rules that drop traffic to named networks. Clients of published ports are
    /// exempt, unless the network is internal.
    fn named_network_rules(&self) -> String {
        let ip = self.family;
        let mut rules = String::new();
        for NamedSubnet { subnet, internal } in &self.named {
            if !internal {
                writeln!(rules, "{ip} daddr {subnet} ct status dnat return");
            }
            writeln!(rules, "{ip} daddr {subnet} drop");
        }
        rules
    }

    /// Returns the rules that keep attached containers from bypassing their networks through
    /// another interface, at either end of a connection. They match whole devices, because a
    /// container can take a neighbour's addresses on most bridges.
    fn between_containers(&self) -> String {
        let GatewayBridges { weave, docker, .. } = self.bridges;
        // Always include Docker's usual bridges, so that the rules apply before the daemon has seen
        // a container there, and also while the daemon is down.
        let usual = [docker.as_str(), GWBRIDGE];
        let mut devices = BTreeSet::from(usual);
        devices.extend(self.secondary.iter().map(String::as_str));
        devices.retain(|name| nft::is_safe_name(name));

        let quoted: Vec<_> = devices.iter().map(|name| format!(r#""{name}""#)).collect();
        let devices = quoted.join(", ");
        let mut rules = format!(
            r#"
            iifname {{ {devices} }} oifname "{weave}" jump translated
            iifname "{weave}" oifname {{ {devices} }} jump translated
            "#
        );

        // As in Weave Net, drop even translated connections from Docker's default bridge.
        if !docker.is_empty() && docker != weave {
            writeln!(rules, r#"iifname "{docker}" oifname "{weave}" drop"#);
        }
        rules
    }

    /// Returns rules that apply `verdict` to the connections that IPVS has passed on to a pod, in
    /// both directions.
    ///
    /// IPVS doesn't set the status `dnat`, but kube-proxy makes it update connection tracking. So
    /// the rules match connections whose replies come from a pod although the client connected to
    /// an address outside the pod network, or to the bridge's address.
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
            r#"
            ct original {ip} daddr != {{ {subnets} }} {server_is_pod} {verdict}
            ct original {ip} daddr {{ {bridge} }} {server_is_pod} {verdict}
            "#
        )
    }

    /// Returns the chains that pass the state of connection tracking to the BPF programs of a
    /// Kubernetes node, in the packet's priority. Without them no flow moves from the bridge to the
    /// fast path, and pods with ingress rules get no replies from Services.
    fn kubernetes_chains(&self) -> String {
        if !self.bridges.is_kubernetes {
            return String::new();
        }

        self.after_translation_chains() + &self.priority_marks_chain()
    }

    /// Returns the chains for packets whose destination was translated after network policy had
    /// checked them.
    ///
    /// Without br_netfilter, a packet that a pod sends into the host's stack is translated only
    /// after its check, so the first rule of `redirected` drops it. A packet that passed as a reply
    /// may be translated like a request, so the last rule marks it to be checked again.
    fn after_translation_chains(&self) -> String {
        let weave = &self.bridges.weave;
        let [checked, deferred] = [CHECKED, DEFERRED].map(MarkText);
        let [first, last] = [0, mark::MAX_SENDER].map(mark::sent_by).map(MarkText);

        format!(
            r#"
            chain after_translation {{
                type filter hook prerouting priority 300; policy accept;
                iifname "{weave}" ct status dnat ct direction original goto redirected
            }}
            chain redirected {{
                meta priority {first}-{last} counter drop
                tcp flags rst return
                meta priority {checked} meta priority set {deferred}
            }}
            "#
        )
    }

    /// Returns the chain that marks packets to pods as part of a tracked flow without NAT, or as
    /// replies of a translated connection.
    fn priority_marks_chain(&self) -> String {
        let weave = &self.bridges.weave;
        let [answer, checked, deferred, tracked] =
            [ANSWER, CHECKED, DEFERRED, TRACKED].map(MarkText);
        let mark_ipvs_replies = self.for_virtual_servers(&format!(
            "ct direction reply meta priority set {answer} return"
        ));

        format!(
            r#"
            chain priority_marks {{
                type filter hook forward priority 300; policy accept;
                oifname != "{weave}" return
                meta priority {deferred} return
                {mark_ipvs_replies}
                ct status & (snat | dnat | assured) == assured meta priority set {tracked} return
                meta l4proto udp ct status & (snat | dnat | confirmed) == confirmed meta priority set {tracked} return
                ct direction reply ct status dnat meta priority set {answer} return
                ct direction reply ct status snat meta priority set {checked}
            }}
            "#
        )
    }

    /// Returns whether the host is in a subnet only as the gateway of its own containers. Their
    /// replies always return through this host, so clients of published ports need no masquerading.
    /// After `weave expose` that is not certain: a user's rule may lead to a container on any host.
    fn is_only_gateway(&self, subnet: IpNetwork) -> bool {
        self.exposed
            .iter()
            .filter(|address| {
                address.cidr.contains(subnet.ip()) || subnet.contains(address.cidr.ip())
            })
            .all(|address| !address.uses.contains(&Use::Expose))
    }

    /// Returns the chain that masquerades traffic between the subnets and other networks.
    ///
    /// The first rule leaves Docker's containers on named networks to Docker's own NAT rules. The
    /// second exempts frames that only cross the bridge, which this hook sees with br_netfilter and
    /// without an incoming interface. Otherwise a container could get the host's address by sending
    /// such a frame to a destination outside its subnet.
    fn source_nat_chain(&self, multicast: &str, local: &[IpNetwork]) -> String {
        let ip = self.family;
        let weave = &self.bridges.weave;
        let gateways = named_bridge::GROUP;

        let exempt_local = if local.is_empty() {
            String::new()
        } else {
            let local: Vec<_> = local.iter().map(ToString::to_string).collect();
            format!("{ip} daddr {{ {} }} return", local.join(", "))
        };
        let masquerade_subnets: String = self
            .subnets
            .iter()
            .filter(|subnet| subnet.masquerade)
            .map(|subnet| self.masquerade_rules(subnet.network, multicast))
            .collect();

        format!(
            r#"
            chain source_nat {{
                type nat hook postrouting priority 100; policy accept;
                oifgroup {gateways:#x} return
                oifname "{weave}" iif 0 fib saddr type != local ct status & dnat == 0 return
                {exempt_local}
                {masquerade_subnets}
            }}
            "#
        )
    }

    /// Returns the rules that masquerade traffic into and out of one subnet, except multicast.
    fn masquerade_rules(&self, subnet: IpNetwork, multicast: &str) -> String {
        let ip = self.family;
        let weave = &self.bridges.weave;
        let service = MarkText(SERVICE);

        let exempt_published_ports = if self.is_only_gateway(subnet) {
            format!(
                r#"
                {ip} daddr {subnet} ct status dnat iif != 0 iifname != "{weave}" meta priority != {service} return
                "#
            )
        } else {
            String::new()
        };

        format!(
            r#"
            {ip} saddr {subnet} {ip} daddr {multicast} return
            {exempt_published_ports}
            {ip} daddr {subnet} {ip} saddr != {subnet} masquerade
            {ip} saddr {subnet} {ip} daddr != {subnet} masquerade
            "#
        )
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

        // Only the socket that created a table with the flag "owner" can delete it.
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
            let socket = netlink_sys::Socket::new(libc::NETLINK_NETFILTER)?;
            weave_netlink::raw_netlink::exchange(&socket, &batch, |_| {}).map(|()| socket)
        });
        let owner = match owner.await.unwrap() {
            // Kernels before Linux 5.12 don't support the flag, so there is nothing to test.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return,
            result => result.unwrap(),
        };

        assert!(clear(&ns).await.is_err());
        drop(owner);
        clear(&ns).await.unwrap();
    }
}
