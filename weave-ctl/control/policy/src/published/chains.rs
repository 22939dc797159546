//! Rules in nftables for the ports that Docker publishes, on this host and on others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use weave_types::nft_table::TableContent;
use weave_types::text::Append as _;

use super::PublishedPort;
use crate::Direction;
use crate::block::{self, AddressBlock};
use crate::netfilter::{address_ranges, address_type, family};
use crate::rules::{Decision, RuleSet, RuleSetKey};
use crate::workload::Port;
use crate::world::{RemoteEnd, World};

/// Returns the name of the chain with the published ports of one container, by the interface index
/// of its port.
#[must_use]
pub fn chain_of(ifindex: u32) -> String {
    format!("ports_of{ifindex}")
}

/// Interfaces on which a weave source address can be trusted, because it was checked at the
/// container's port.
#[derive(Clone, Copy)]
pub struct CheckedInterfaces<'a> {
    /// Name of the weave bridge.
    pub bridge: &'a str,
    /// Link group of Docker's bridges for named networks.
    pub gateway_group: u32,
}

/// Writes the chains of an `inet` table, unless all clients are allowed.
pub fn write(content: &mut TableContent, world: &World, checked: CheckedInterfaces<'_>) {
    close_other_hosts(content, world);

    let restricted = restrict_clients(content, world);
    if !restricted.is_empty() {
        drop_impostors(content, world, checked, restricted);
    }
}

/// Closes published ports of other hosts to the local containers that may not reach their servers.
fn close_other_hosts(content: &mut TableContent, world: &World) {
    // Elements of sets, by their family and by whether they stand for all ports.
    let mut closed = BTreeMap::<_, Vec<String>>::new();
    for &client in world.ports.values().flat_map(|port| &port.addresses) {
        for &(host, port) in world.published_elsewhere.keys() {
            if host.is_ipv4() == client.is_ipv4()
                && world.denial_elsewhere(client, host, port).is_some()
            {
                let is_pending = port.number == PublishedPort::PENDING;
                let mut element = format!("{client} . {host} . {}", port.protocol);
                if !is_pending {
                    write!(element, " . {}", port.number);
                }

                let key = (family(client.into()), is_pending);
                closed.entry(key).or_default().push(element);
            }
        }
    }

    if closed.is_empty() {
        return;
    }

    let mut rules = "ct direction reply accept\n".to_owned();
    for (key @ (ip, is_pending), elements) in closed {
        let mut expression = format!("{ip} saddr . {ip} daddr . meta l4proto");
        let mut key_type = format!("{0} . {0} . inet_proto", address_type(ip));
        if is_pending {
            // Block only new connections, because existing ones lead to other servers.
            expression.insert_str(0, "ct state new ");
        } else {
            expression += " . th dport";
            key_type += " . inet_service";
        }

        let name = content.name("closed", key);
        let elements = content.set(&name, &key_type, elements);
        writeln!(rules, "{expression} {elements} counter drop");
    }

    content.base_chain("other_hosts", ("filter", "forward", 10), rules);
}

/// Drops the forbidden clients of `docker-proxy`. Returns the protocols and ports that have any.
///
/// Packets for this host go to the chain of each container that publishes their port. That chain
/// can be flushed by its name ([`chain_of`]) when the container leaves.
fn restrict_clients(content: &mut TableContent, world: &World) -> BTreeSet<String> {
    let mut clients = ClientRules {
        world,
        outsiders: BTreeMap::new(),
    };
    let mut servers = BTreeMap::<String, String>::new();
    let mut by_port = BTreeMap::<String, BTreeSet<String>>::new();

    for (PublishedPort { frontend, target }, server) in &world.published {
        let Some(chain) = clients.write(content, *server, *target, frontend.is_ipv4()) else {
            continue;
        };

        let name = chain_of(world.port_of(*server).unwrap_or_default());
        let rules = servers.entry(name.clone()).or_default();
        if !frontend.ip().is_unspecified() {
            write!(
                rules,
                "{} daddr {} ",
                family(frontend.ip().into()),
                frontend.ip()
            );
        }
        let (protocol, port) = (target.protocol, frontend.port());
        writeln!(
            rules,
            "meta l4proto {protocol} th dport {port} jump {chain}"
        );
        by_port
            .entry(format!("{protocol} . {port}"))
            .or_default()
            .insert(name);
    }

    if servers.is_empty() {
        return BTreeSet::new();
    }
    for (name, rules) in servers {
        content.chain(&name, rules);
    }

    // Containers can publish one port at different addresses.
    let mut jumps = Vec::new();
    for (port, servers) in &by_port {
        let name = content.name("servers", servers);
        let rules: String = servers
            .iter()
            .map(|chain| format!("jump {chain}\n"))
            .collect();
        content.chain(&name, rules);
        jumps.push((port, format!("goto {name}")));
    }

    let jumps = content.map(
        "published_ports",
        "inet_proto . inet_service : verdict",
        jumps,
    );
    let rules = format!("iifname \"lo\" accept\nmeta l4proto . th dport vmap {jumps}");
    content.base_chain("input", ("filter", "input", 10), rules);

    by_port.into_keys().collect()
}

/// Writes the rules for the clients of published ports.
struct ClientRules<'a> {
    world: &'a World,
    /// Denied addresses outside the containers, which many ports have in common.
    outsiders: BTreeMap<(RuleSetKey, Vec<usize>, bool), Option<String>>,
}

impl ClientRules<'_> {
    /// Writes the chain for the clients of one family, and returns its name; `None` if all are
    /// allowed.
    fn write(
        &mut self,
        content: &mut TableContent,
        server: IpAddr,
        port: Port,
        is_ipv4: bool,
    ) -> Option<String> {
        let world = self.world;
        let ip = if is_ipv4 { "ip" } else { "ip6" };
        let set = RuleSet::for_forwarding(world, world.workload(server)?, Direction::Ingress);

        let own = world.addresses_beside(server);
        let is_denied = |client: &&IpAddr| {
            !own.contains(client)
                && (matches!(set.decide(**client, port), Decision::Denied(_))
                    || world.admin_denies(Direction::Egress, [**client, server], port))
        };
        let containers = world.owners.keys().chain(world.secondary.keys());
        let containers = containers.filter(|client| client.is_ipv4() == is_ipv4);
        let denied: Vec<&IpAddr> = containers.clone().filter(is_denied).collect();

        let key = (set.key(), rules_for_port(&set, port), is_ipv4);
        let outsiders = self
            .outsiders
            .entry(key)
            .or_insert_with_key(|(_, positions, _)| {
                address_ranges(
                    content,
                    denied_ranges(&set, positions, port, is_ipv4),
                    is_ipv4,
                )
            });
        if denied.is_empty() && outsiders.is_none() {
            return None;
        }

        // The ports of a published range mostly have the same rules, and then share the chain.
        let admin_denials = world.has_admin_denials().then_some(port);
        let name = content.name(
            "clients",
            (server, ip, rules_for_port(&set, port), admin_denials),
        );
        let denied = content.set(&format!("{name}_denied"), address_type(ip), denied);
        let mut rules = format!("{ip} saddr {denied} counter drop\n");
        if let Some(outsiders) = outsiders {
            let known = content.set(&format!("containers_{ip}"), address_type(ip), containers);
            writeln!(
                rules,
                "{ip} saddr != {known} {ip} saddr {outsiders} counter drop"
            );
        }

        content.chain(&name, rules);
        Some(name)
    }
}

/// Returns the positions of the ingress rules that cover a port.
fn rules_for_port(set: &RuleSet<'_>, port: Port) -> Vec<usize> {
    let anyone = RemoteEnd::outside(AddressBlock::IPV6);
    let covers = |at: &usize| {
        let ranges = set.rules[*at].ports(set.subject, &anyone);
        ranges.iter().any(|range| range.contains(&port.index()))
    };

    (0..set.rules.len()).filter(covers).collect()
}

/// Returns the addresses that the rules at `positions` deny, unless a container has them.
fn denied_ranges(
    set: &RuleSet<'_>,
    positions: &[usize],
    port: Port,
    is_ipv4: bool,
) -> Vec<RangeInclusive<u128>> {
    let all = if is_ipv4 {
        AddressBlock::IPV4
    } else {
        AddressBlock::IPV6
    };

    // The rules that begin or cease to match at each address.
    let mut borders = BTreeMap::from([(all.start, Vec::new())]);
    for &at in positions {
        let rule = set.rules[at].rule;
        let ranges = if rule.peers.is_empty() {
            all.without(&[])
        } else {
            rule.address_ranges(is_ipv4)
        };
        for range in ranges {
            let after = range
                .end()
                .checked_add(1)
                .filter(|after| *after <= all.last().start);
            for border in [*range.start()].into_iter().chain(after) {
                borders.entry(border).or_default().push(at);
            }
        }
    }

    let lasts = borders
        .keys()
        .skip(1)
        .map(|next| next - 1)
        .chain([all.last().start]);
    let mut matching = BTreeSet::new();
    let mut denied = Vec::new();
    for ((first, crossed), last) in borders.iter().zip(lasts) {
        for at in crossed {
            if !matching.remove(at) {
                matching.insert(*at);
            }
        }

        let decision = set.first_match(
            matching.iter().copied(),
            &RemoteEnd::outside(all),
            port.index(),
        );
        if matches!(decision, Decision::Denied(_)) {
            denied.push(*first..=last);
        }
    }

    block::merged(denied)
}

/// Drops packets with a forged source address on their way to the `restricted` ports.
///
/// Anybody on the LAN or on a Docker bridge could use a container's address, so it is only accepted
/// from that container's side. Containers on Docker's bridges may not pose as outside clients
/// either. The chain runs before Docker translates the destination.
fn drop_impostors(
    content: &mut TableContent,
    world: &World,
    CheckedInterfaces {
        bridge,
        gateway_group,
    }: CheckedInterfaces<'_>,
    restricted: BTreeSet<String>,
) {
    let off_route = "fib saddr . iif oif missing counter drop";
    let wrong_bridge = source_rules(content, "secondary", world.secondary.keys(), off_route);
    let not_from_weave = source_rules(content, "primary", world.owners.keys(), "counter drop");
    let sources = format!(
        r#"iifname "lo" return
        {wrong_bridge}
        iifname "{bridge}" return
        iifgroup {gateway_group:#x} return
        {not_from_weave}
        iifname "docker0" {off_route}
        iifname "br-*" {off_route}"#
    );
    content.chain("container_sources", sources);

    let ports = content.set("restricted_ports", "inet_proto . inet_service", restricted);
    let rule = format!(
        "meta l4proto . th dport {ports} fib daddr type {{ local, broadcast, multicast }} jump container_sources"
    );
    content.base_chain("impostors", ("filter", "prerouting", -150), rule);
}

/// Returns a rule for each family of these source addresses, which continues with `rest`.
fn source_rules<'a>(
    content: &mut TableContent,
    name: &str,
    sources: impl Iterator<Item = &'a IpAddr>,
    rest: &str,
) -> String {
    let (ipv4, ipv6): (Vec<&IpAddr>, Vec<&IpAddr>) = sources.partition(|address| address.is_ipv4());

    let mut rules = String::new();
    for (ip, addresses) in [("ip", ipv4), ("ip6", ipv6)] {
        let addresses = content.set(&format!("{name}_{ip}"), address_type(ip), addresses);
        writeln!(rules, "{ip} saddr {addresses} {rest}");
    }

    rules
}
