//! Finds nftables chains of other programs that drop weave traffic, by evaluating their rules for
//! sample packets. A condition that cannot be evaluated counts as not matching.
//!
//! A `Ruleset` is read from the JSON output of `nft`. Each kind of weave traffic is represented
//! by a `SamplePacket`, and every base chain that drops one is reported as a [`BlockingChain`],
//! with a command that fixes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::Value;
use weave_host_net::ipv6;
use weave_netlink::{NetError, Netlink};
use weave_types::address::IpNetwork;

use crate::gateway::{self, Use};
use crate::{AcceptedTraffic, expose, firewalld, mesh_ports, nft};

/// Maximum depth of nested jumps.
const MAX_DEPTH: usize = 16;

/// Chain that is attached to a netfilter hook.
#[derive(Debug)]
struct BaseChain<'a> {
    name: Name<'a>,
    hook: &'a str,
    /// Whether the default policy is "drop".
    drops: bool,
}

/// Firewall chain that drops weave traffic.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The firewall's chain '{chain}' drops {traffic}. To accept this traffic, run: {remedy}")]
pub struct BlockingChain {
    /// Description of the dropped traffic.
    pub traffic: &'static str,
    /// Family, table and name of the chain, for example `inet filter forward`.
    pub chain: String,
    /// Command that makes the firewall accept the traffic.
    pub remedy: String,
    /// Whether that command has an effect that survives a reload of the firewall.
    pub is_remedy_permanent: bool,
    /// Whether the traffic is between exposed subnets and other machines. A firewall may drop such
    /// traffic on purpose.
    pub routed: bool,
}

/// Returns the chains that drop weave traffic.
///
/// # Errors
/// If the rules or the routes cannot be listed.
pub async fn find(nl: &Netlink, traffic: &AcceptedTraffic) -> Result<Vec<BlockingChain>, NetError> {
    let rules = list(nl).await?;
    let routes = ForwardedNetworks::find(nl, traffic).await?;
    Ok(Ruleset::read(&rules).blocking_chains(traffic, &routes))
}

/// Returns all rules; none on a host without `nft`.
async fn list(nl: &Netlink) -> Result<Value, NetError> {
    match nft::run_program(nl.ns(), "nft", &["-j", "list", "ruleset"], String::new()).await {
        Err(NetError::NoProgram(_)) => Ok(Value::Null),
        listed => serde_json::from_str(&listed?)
            .map_err(|error| NetError::kernel("read the rules of nftables", error)),
    }
}

/// Returns the chains with a rule that mentions this port and acts on individual packets, for
/// example by rate-limiting, logging, queueing or classifying them.
///
/// # Errors
/// If the rules cannot be listed.
pub async fn watching(nl: &Netlink, port: u16) -> Result<BTreeSet<String>, NetError> {
    let rules = list(nl).await?;
    let chains = Ruleset::read(&rules)
        .rules
        .into_iter()
        .filter(|(_, rules)| rules.iter().any(|rule| watches_port(rule, port)))
        .map(|(name, _)| name.join(" "));
    Ok(chains.collect())
}

fn watches_port(rule: &[Value], port: u16) -> bool {
    // Statements of nftables, and extensions of iptables.
    const KINDS: [&str; 12] = [
        "limit",
        "quota",
        "queue",
        "log",
        "dup",
        "meter",
        "dscp",
        "hashlimit",
        "nflog",
        "nfqueue",
        "tee",
        "classify",
    ];

    let text = Value::from(rule).to_string().to_ascii_lowercase();
    let words: BTreeSet<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).collect();
    words.contains(port.to_string().as_str()) && KINDS.into_iter().any(|kind| words.contains(kind))
}

/// Networks between which this host forwards weave traffic.
#[derive(Default)]
struct ForwardedNetworks {
    /// Interfaces to other machines, each with an exposed subnet of a family for which IP
    /// forwarding is enabled.
    external: Vec<(String, IpNetwork)>,
    /// Whether containers have IPv6 addresses.
    ipv6: bool,
}

impl ForwardedNetworks {
    async fn find(nl: &Netlink, traffic: &AcceptedTraffic) -> Result<Self, NetError> {
        let links = nl.links().await?;
        let mut subnets: BTreeSet<IpNetwork> =
            traffic.routed().map(|subnet| subnet.network).collect();
        let bridge = links.iter().find(|link| link.name == traffic.bridge);
        let addresses = match bridge {
            Some(bridge) => expose::addresses(nl, bridge).await?,
            None => Vec::new(),
        };

        // Listing the rules takes two runs of `nft`, so skip it if the bridge has no address.
        if !addresses.is_empty() {
            let rules = gateway::rules(nl.ns()).await?.unwrap_or_default();
            let routed = addresses
                .into_iter()
                .filter(|address| {
                    gateway::listed_uses(&rules, *address).last() != Some(&Use::Service)
                })
                .filter_map(|address| IpNetwork::new(address.network(), address.prefix()).ok());
            subnets.extend(routed);
        }

        let ipv6 = bridge.and_then(ipv6::range_of).is_some();
        if subnets.is_empty() {
            return Ok(Self {
                external: Vec::new(),
                ipv6,
            });
        }

        let mut devices = mesh_ports::external_devices(nl, &links, &traffic.bridge).await;
        devices.remove("lo");
        let external = nl.ns().run(move || {
            subnets
                .iter()
                .flat_map(|subnet| devices.iter().map(|device| (device.clone(), *subnet)))
                .filter(|(device, subnet)| is_forwarded(device, *subnet))
                .collect()
        });

        Ok(Self {
            external: external.await?,
            ipv6,
        })
    }
}

/// Returns whether the kernel forwards packets from an interface to a subnet. IPv6 has one setting
/// for all interfaces.
fn is_forwarded(device: &str, subnet: IpNetwork) -> bool {
    let setting = match subnet {
        IpNetwork::V4(_) => format!("/proc/sys/net/ipv4/conf/{device}/forwarding"),
        IpNetwork::V6(_) => "/proc/sys/net/ipv6/conf/all/forwarding".to_owned(),
    };
    std::fs::read_to_string(setting).is_ok_and(|value| value.trim() == "1")
}

/// Sample packet that opens a connection, with the properties that are known.
#[derive(Clone, Default)]
struct SamplePacket<'a> {
    /// Netfilter hook that the packet passes.
    hook: &'static str,
    /// Whether the packet is IPv6 instead of IPv4.
    ipv6: bool,
    /// Incoming interface.
    from: &'a str,
    /// Outgoing interface; `None` for packets to this host.
    to: Option<&'a str>,
    /// UDP destination port.
    port: Option<u16>,
    /// Exposed subnet of the source address; `None` for any address.
    source: Option<IpNetwork>,
    /// Exposed subnet of the destination address; `None` for any address.
    destination: Option<IpNetwork>,
    /// Description of the traffic that the packet represents.
    traffic: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChainVerdict {
    Accept,
    Drop,
}

/// Family, table and name of a chain.
type Name<'a> = [&'a str; 3];

#[derive(Default)]
struct Ruleset<'a> {
    hooks: Vec<BaseChain<'a>>,
    rules: BTreeMap<Name<'a>, Vec<&'a [Value]>>,
}

/// Returns a string field of a JSON object, or an empty string if it is missing.
fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

impl<'a> Ruleset<'a> {
    fn read(listed: &'a Value) -> Self {
        let mut all = Self::default();
        for item in listed["nftables"].as_array().into_iter().flatten() {
            if let Some(chain) = item.get("chain").filter(|chain| chain["type"] == "filter") {
                let name = [
                    text(chain, "family"),
                    text(chain, "table"),
                    text(chain, "name"),
                ];
                // Skip weave's own tables. They drop unexposed traffic on purpose, so we must not
                // suggest a command that opens them.
                if name[1] != gateway::TABLE && name[1] != crate::barrier::BACKSTOP_TABLE.1 {
                    all.hooks.push(BaseChain {
                        name,
                        hook: text(chain, "hook"),
                        drops: chain["policy"] == "drop",
                    });
                }
            }

            if let Some(rule) = item.get("rule")
                && let Some(parts) = rule["expr"].as_array()
            {
                let name = [
                    text(rule, "family"),
                    text(rule, "table"),
                    text(rule, "chain"),
                ];
                all.rules.entry(name).or_default().push(parts);
            }
        }

        all
    }

    fn blocking_chains(
        &self,
        traffic: &AcceptedTraffic,
        routes: &ForwardedNetworks,
    ) -> Vec<BlockingChain> {
        let mut found: BTreeMap<(Name<'_>, &str), Vec<SamplePacket<'_>>> = BTreeMap::new();
        for packet in packets(traffic, routes) {
            for BaseChain { name, hook, drops } in &self.hooks {
                if *hook != packet.hook || !packet.is_seen_by(name[0]) || self.has_weave_npc(*name)
                {
                    continue;
                }

                let verdict = self.verdict(*name, &packet, MAX_DEPTH);
                if verdict == Some(ChainVerdict::Drop) || (verdict.is_none() && *drops) {
                    let dropped = found.entry((*name, packet.traffic)).or_default();
                    dropped.push(packet.clone());
                }
            }
        }

        let chains = found
            .into_iter()
            .map(|((name, description), packets)| BlockingChain {
                traffic: description,
                chain: name.join(" "),
                is_remedy_permanent: name[1] == "firewalld",
                remedy: match name[1] {
                    "firewalld" => self.change_zone(traffic, &packets),
                    _ => rule(name, &packets),
                },
                routed: packets.iter().any(SamplePacket::is_routed),
            });
        chains.collect()
    }

    /// Returns whether a chain's table still enforces Kubernetes' network policies for Weave Net.
    /// Such a table drops packets on purpose until weave takes over, and a remedy would bypass the
    /// policies.
    fn has_weave_npc(&self, [family, table, _]: Name<'a>) -> bool {
        self.rules.contains_key(&[family, table, "WEAVE-NPC"])
    }

    /// Returns the commands that assign bridges to a firewalld zone that accepts the packets. For
    /// the weave bridge, removal from its current zone is sufficient: the daemon then assigns the
    /// correct one.
    fn change_zone(&self, traffic: &AcceptedTraffic, packets: &[SamplePacket<'_>]) -> String {
        let bridges: BTreeSet<&str> = packets
            .iter()
            .map(|packet| match packet.port {
                Some(_) => packet.from,
                None => traffic.bridge.as_str(),
            })
            .collect();

        let commands: Vec<String> = bridges
            .into_iter()
            .map(|bridge| self.zone_command(traffic, bridge))
            .collect();
        commands.join(" && ")
    }

    /// Returns the command that moves one bridge out of the zone that drops its packets.
    fn zone_command(&self, traffic: &AcceptedTraffic, bridge: &str) -> String {
        match self.zone(bridge) {
            Some(zone) if bridge == traffic.bridge => {
                format!(
                    "firewall-cmd --permanent --zone={zone} --remove-interface={bridge} && firewall-cmd --reload"
                )
            }
            _ => format!("firewall-cmd --zone=trusted --change-interface={bridge}"),
        }
    }

    /// Returns the firewalld zone of an interface.
    fn zone(&self, interface: &str) -> Option<&str> {
        let rules = firewalld::ZONE_CHAINS
            .into_iter()
            .find_map(|chain| self.rules.get(&["inet", "firewalld", chain]))?;

        rules
            .iter()
            .filter(|rule| rule.iter().any(|part| is_from_interface(part, interface)))
            .filter_map(|rule| {
                let verdict = rule.last()?;
                let target = verdict.get("goto").or(verdict.get("jump"))?["target"].as_str()?;
                target.strip_prefix("filter_FWD_")
            })
            .find(|name| !name.starts_with("policy_"))
    }

    /// Evaluates a chain for a packet; `None` if no rule decides. `depth` is the number of nested
    /// jumps that are still allowed.
    fn verdict(
        &self,
        chain: Name<'a>,
        packet: &SamplePacket<'_>,
        depth: usize,
    ) -> Option<ChainVerdict> {
        let [family, table, _] = chain;
        for rule in self.rules.get(&chain).into_iter().flatten() {
            for part in *rule {
                let Some((kind, value)) = part.as_object().and_then(|part| part.iter().next())
                else {
                    break;
                };

                match kind.as_str() {
                    "match" if packet.matches(value) => {}
                    "counter" | "log" => {}
                    "accept" => return Some(ChainVerdict::Accept),
                    "drop" | "reject" => return Some(ChainVerdict::Drop),
                    "return" => return None,
                    "jump" | "goto" => {
                        let target = value["target"].as_str().unwrap_or_default();
                        // The chains of weave accept its traffic.
                        if target.starts_with("WEAVE-") {
                            return Some(ChainVerdict::Accept);
                        }
                        let below = depth.checked_sub(1)?;
                        let verdict = self.verdict([family, table, target], packet, below);
                        if verdict.is_some() || kind == "goto" {
                            return verdict;
                        }
                    }
                    // The condition is unknown: the rule counts as not matching.
                    _ => break,
                }
            }
        }

        None
    }
}

/// Returns whether a part of a rule matches the packets that arrive at this interface.
fn is_from_interface(part: &Value, interface: &str) -> bool {
    let condition = &part["match"];
    condition["left"]["meta"]["key"] == "iifname" && condition["right"] == interface
}

/// Returns a sample packet for each kind of traffic that the firewall must accept.
fn packets<'a>(
    traffic: &'a AcceptedTraffic,
    routes: &'a ForwardedNetworks,
) -> Vec<SamplePacket<'a>> {
    let bridged = SamplePacket {
        hook: "forward",
        from: &traffic.bridge,
        to: Some(&traffic.bridge),
        traffic: "packets between containers on the weave bridge",
        ..SamplePacket::default()
    };

    let routed = routes.external.iter().flat_map(|(device, subnet)| {
        let ipv6 = subnet.is_ipv6();
        let (inbound, outbound) = if ipv6 {
            (
                "IPv6 packets from other machines to exposed subnets",
                "IPv6 packets from exposed subnets to other machines",
            )
        } else {
            (
                "packets from other machines to exposed subnets",
                "packets from exposed subnets to other machines",
            )
        };
        [
            SamplePacket {
                ipv6,
                from: device,
                destination: Some(*subnet),
                traffic: inbound,
                ..bridged.clone()
            },
            SamplePacket {
                ipv6,
                to: Some(device),
                source: Some(*subnet),
                traffic: outbound,
                ..bridged.clone()
            },
        ]
    });

    let dns_queries = traffic.dns_sources().map(|(port, bridge)| SamplePacket {
        hook: "input",
        from: bridge,
        port: Some(port),
        traffic: "queries of containers to WeaveDNS",
        ..SamplePacket::default()
    });

    let mut all = vec![bridged.clone()];
    all.extend(routes.ipv6.then(|| SamplePacket {
        ipv6: true,
        ..bridged.clone()
    }));
    all.extend(routed.chain(dns_queries));
    all
}

/// Returns the shell command that inserts a rule which accepts the packets.
fn rule([family, table, chain]: Name<'_>, packets: &[SamplePacket<'_>]) -> String {
    // In tables of the bridge family, `iifname` is the port and `ibrname` the bridge.
    let (from, to) = match family {
        "bridge" => ("ibrname", "obrname"),
        _ => ("iifname", "oifname"),
    };

    // The packets that have addresses all belong to one IP family, so any of them tells which.
    let ip = nft::family(packets.iter().any(|packet| packet.ipv6));
    let conditions = [
        set_condition(from, packets, |packet| Some(quoted(packet.from))),
        set_condition(to, packets, |packet| packet.to.map(quoted)),
        set_condition(&format!("{ip} saddr"), packets, |packet| {
            Some(packet.source?.to_string())
        }),
        set_condition(&format!("{ip} daddr"), packets, |packet| {
            Some(packet.destination?.to_string())
        }),
        set_condition("meta l4proto { tcp, udp } th dport", packets, |packet| {
            Some(packet.port?.to_string())
        }),
    ]
    .concat();

    format!("nft 'insert rule {family} {table} {chain} {conditions}accept'")
}

/// Returns a condition that matches `field` against the values of all packets, or nothing if no
/// packet has a value.
fn set_condition(
    field: &str,
    packets: &[SamplePacket<'_>],
    value: impl Fn(&SamplePacket<'_>) -> Option<String>,
) -> String {
    let values: BTreeSet<String> = packets.iter().filter_map(value).collect();
    if values.is_empty() {
        return String::new();
    }

    let values: Vec<String> = values.into_iter().collect();
    format!("{field} {{ {} }} ", values.join(", "))
}

fn quoted(name: &str) -> String {
    format!("\"{name}\"")
}

impl SamplePacket<'_> {
    fn is_routed(&self) -> bool {
        self.source.is_some() || self.destination.is_some()
    }

    /// Returns whether tables of this family see the packet.
    fn is_seen_by(&self, family: &str) -> bool {
        family != nft::family(!self.ipv6) && !(family == "bridge" && self.is_routed())
    }

    /// Returns whether the packet certainly matches a condition.
    fn matches(&self, condition: &Value) -> bool {
        let left = &condition["left"];
        let meta = left["meta"]["key"].as_str();
        let field = left["payload"]["field"].as_str();
        let protocol = left["payload"]["protocol"].as_str();
        if protocol == Some(nft::family(!self.ipv6)) {
            return false;
        }

        let end = match (protocol, field) {
            (Some("ip" | "ip6"), Some("saddr")) => Some(self.source),
            (Some("ip" | "ip6"), Some("daddr")) => Some(self.destination),
            _ => None,
        };
        if let Some(end) = end {
            let Some((end, wanted)) = end.map(range_of).zip(ranges(&condition["right"])) else {
                return false;
            };
            return match condition["op"].as_str() {
                Some("==" | "in") => wanted
                    .iter()
                    .any(|range| range.start() <= end.start() && end.end() <= range.end()),
                Some("!=") => !wanted
                    .iter()
                    .any(|range| range.start() <= end.end() && end.start() <= range.end()),
                _ => false,
            };
        }

        let value = match (meta, protocol, field) {
            (Some("iifname" | "iif" | "ibrname"), ..) => Value::from(self.from),
            (Some("oifname" | "oif" | "obrname"), ..) if self.to.is_some() => Value::from(self.to),
            (Some("nfproto"), ..) => Value::from(if self.ipv6 { "ipv6" } else { "ipv4" }),
            (Some("l4proto"), ..) | (_, Some("ip"), Some("protocol")) if self.port.is_some() => {
                Value::from("udp")
            }
            (_, Some("udp" | "th"), Some("dport")) if self.port.is_some() => Value::from(self.port),
            _ if left["ct"]["key"] == "state" => Value::from("new"),
            _ => return false,
        };

        let is_match = matches_value(&condition["right"], &value);
        match condition["op"].as_str() {
            Some("==" | "in") => is_match,
            Some("!=") => !is_match,
            _ => false,
        }
    }
}

/// Converts an address, a subnet, a range or a set of these to address ranges; `None` if anything
/// else is included.
fn ranges(wanted: &Value) -> Option<Vec<RangeInclusive<IpAddr>>> {
    if let Some(all) = wanted.as_array().or_else(|| wanted["set"].as_array()) {
        let all: Option<Vec<Vec<_>>> = all.iter().map(ranges).collect();
        return Some(all?.concat());
    }

    if let Some([first, last]) = wanted["range"].as_array().map(Vec::as_slice) {
        return Some(vec![parse_address(first)?..=parse_address(last)?]);
    }

    let prefix = &wanted["prefix"];
    let subnet = match prefix["len"].as_u64() {
        Some(length) => {
            IpNetwork::new(parse_address(&prefix["addr"])?, u8::try_from(length).ok()?).ok()?
        }
        None => parse_address(wanted)?.into(),
    };
    Some(vec![range_of(subnet)])
}

fn parse_address(value: &Value) -> Option<IpAddr> {
    value.as_str()?.parse().ok()
}

/// Returns the first and last address of a subnet.
fn range_of(subnet: IpNetwork) -> RangeInclusive<IpAddr> {
    subnet.network()..=subnet.broadcast()
}

/// Returns whether a value equals, or is contained in, a value, list, set, range or name pattern.
fn matches_value(wanted: &Value, value: &Value) -> bool {
    if let Some(all) = wanted.as_array().or_else(|| wanted["set"].as_array()) {
        return all.iter().any(|member| matches_value(member, value));
    }
    if let Some([from, to]) = wanted["range"].as_array().map(Vec::as_slice) {
        return (from.as_u64()..=to.as_u64()).contains(&value.as_u64());
    }

    let prefix = wanted
        .as_str()
        .and_then(|pattern| pattern.strip_suffix('*'));
    let matches_wildcard = prefix
        .zip(value.as_str())
        .is_some_and(|(prefix, name)| name.starts_with(prefix));
    wanted == value || matches_wildcard
}

#[cfg(test)]
mod tests;
