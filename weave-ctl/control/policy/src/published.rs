//! Ports that Docker publishes (control.md 6.9).
//!
//! Docker translates most connections to these ports, so the container's port sees the real client.
//! Connections from local containers and IPv6 clients end at `docker-proxy` instead, which connects
//! again as the host. The rules here check those connections before they reach the proxy.
//!
//! A container on another host arrives with that host's address, so its own host applies the
//! denials of the `Admin` tier. Docker only reports a port that it has chosen after the server has
//! started. Until then, the denials apply to all ports of the server's host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weave_types::text::Append as _;

use crate::Direction;
use crate::block::AddressBlock;
use crate::document::{PolicyAction, RulePeer, Tier, join};
use crate::netfilter::family;
use crate::rules::{Decision, RuleSet};
use crate::workload::{Port, has_ports};
use crate::world::{RemoteEnd, World};

/// Maximum number of published ports per container that are announced to other hosts. IPv4 and IPv6
/// count separately.
const MAX_ANNOUNCED: usize = 128;

/// Port of a container at an address of its host (`docker run --publish`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Address and port on the host. An unspecified address means all addresses of its family.
    pub frontend: SocketAddr,
    /// Port in the container.
    pub target: Port,
}

impl PublishedPort {
    /// Port number of [`Self::frontend`] while Docker has yet to choose one.
    pub const PENDING: u16 = 0;

    /// Returns whether Docker has not chosen the host port yet, so that it could be any port.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.frontend.port() == Self::PENDING
    }
}

/// Returns the published ports of one container that other hosts need to know about.
#[must_use]
pub fn announced(all: &[PublishedPort]) -> Vec<PublishedPort> {
    let mut ports: Vec<_> = all
        .iter()
        .copied()
        .filter(|port| has_ports(port.target.protocol) && !port.frontend.ip().is_loopback())
        .collect();
    ports.sort_by_key(|port| port.frontend.port());
    ports.truncate(MAX_ANNOUNCED);
    ports
}

impl World {
    /// Returns whether any rule of the tier `Admin` denies something.
    #[must_use]
    pub fn has_admin_denials(&self) -> bool {
        self.documents
            .iter()
            .flat_map(|document| &document.policy)
            .flat_map(|policy| policy.rules.iter().flatten())
            .any(|rule| rule.tier == Tier::Admin && rule.action == PolicyAction::Deny)
    }

    /// Adds the ports that another host, which has the addresses `host`, publishes for its
    /// container at `server`.
    pub fn add_published_elsewhere(
        &mut self,
        host: &BTreeSet<IpAddr>,
        server: IpAddr,
        ports: &[PublishedPort],
    ) {
        for PublishedPort { frontend, target } in announced(ports) {
            let port = Port {
                number: frontend.port(),
                ..target
            };
            for &address in host.difference(&self.host) {
                let is_wildcard =
                    frontend.ip().is_unspecified() && frontend.is_ipv4() == address.is_ipv4();
                if is_wildcard || frontend.ip() == address {
                    // Keep a list of servers, because several hosts behind one NAT share an
                    // address.
                    self.published_elsewhere
                        .entry((address, port))
                        .or_default()
                        .push((server, target));
                }
            }
        }
    }

    /// If an `Admin` rule denies a local container access to the server behind another host's
    /// published port, returns the rule's direction and the server's address and port.
    pub(crate) fn denial_elsewhere(
        &self,
        client: IpAddr,
        host: IpAddr,
        port: Port,
    ) -> Option<(Direction, IpAddr, Port)> {
        self.workload(client)?;

        let pending = Port {
            number: PublishedPort::PENDING,
            ..port
        };
        [port, pending]
            .into_iter()
            .filter_map(|port| self.published_elsewhere.get(&(host, port)))
            .flatten()
            .find_map(|&(server, port)| {
                let mut ends = [client, server].map(|address| self.remote(address));
                if let Some(holder) = self.unjoined.get(&server) {
                    ends[1].workload = Some(&holder.workload);
                }
                let direction = Direction::BOTH
                    .into_iter()
                    .find(|direction| self.admin_denies_between(*direction, &ends, port))?;
                Some((direction, server, port))
            })
    }

    /// Returns the weave address of the container that is published at an address and port of this
    /// host, and its own port.
    #[must_use]
    pub fn published_at(&self, address: IpAddr, port: Port) -> Option<(IpAddr, Port)> {
        let (published, server) =
            self.published
                .iter()
                .find(|(PublishedPort { frontend, target }, _)| {
                    let is_wildcard =
                        frontend.ip().is_unspecified() && frontend.is_ipv4() == address.is_ipv4();
                    let has_address =
                        frontend.ip() == address || (is_wildcard && self.host.contains(&address));
                    has_address
                        && (target.protocol, frontend.port()) == (port.protocol, port.number)
                })?;
        Some((*server, published.target))
    }

    /// Returns whether a rule of the tier `Admin` keeps a client from a server. The client's other
    /// egress rules apply to the address that it has connected to.
    pub(crate) fn admin_denies(&self, direction: Direction, ends: [IpAddr; 2], port: Port) -> bool {
        self.admin_denies_between(direction, &ends.map(|address| self.remote(address)), port)
    }

    fn admin_denies_between(
        &self,
        direction: Direction,
        [client, server]: &[RemoteEnd<'_>; 2],
        port: Port,
    ) -> bool {
        let (own, other) = match direction {
            Direction::Egress => (client, server),
            Direction::Ingress => (server, client),
        };

        let Some(workload) = own.workload else {
            return false;
        };
        let set = RuleSet::for_forwarding(self, workload, direction);
        matches!(set.decide_for(other, port), Decision::Denied(at) if set.rules[at].rule.tier == Tier::Admin)
    }
}

/// Returns the chain of an `inet` table that closes published ports of other hosts to local
/// containers; `None` if all are open.
#[must_use]
pub fn chain_for_other_hosts(world: &World) -> Option<String> {
    // Elements of sets, by the expression that each set is matched with.
    let mut closed = BTreeMap::<String, Vec<String>>::new();
    for &client in world.ports.values().flat_map(|port| &port.addresses) {
        for &(host, port) in world.published_elsewhere.keys() {
            if host.is_ipv4() == client.is_ipv4()
                && world.denial_elsewhere(client, host, port).is_some()
            {
                let ip = family(client.into());
                let mut expression = format!("{ip} saddr . {ip} daddr . meta l4proto");
                let mut element = format!("{client} . {host} . {}", port.protocol);
                if port.number == PublishedPort::PENDING {
                    // Block only new connections, because existing ones lead to other servers.
                    expression.insert_str(0, "ct state new ");
                } else {
                    expression += " . th dport";
                    write!(element, " . {}", port.number);
                }
                closed.entry(expression).or_default().push(element);
            }
        }
    }

    if closed.is_empty() {
        return None;
    }

    let mut drop_closed = String::new();
    for (expression, elements) in closed {
        writeln!(
            drop_closed,
            "{expression} {{ {} }} counter drop",
            elements.join(", ")
        );
    }

    Some(other_hosts_chain(&drop_closed))
}

/// Returns the chain that applies `drop_closed` to all forwarded packets except replies.
fn other_hosts_chain(drop_closed: &str) -> String {
    format!(
        r#"
        chain other_hosts {{
            type filter hook forward priority 10; policy accept;
            ct direction reply accept
            {drop_closed}
        }}
        "#
    )
}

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

/// Returns the chains of an `inet` table that drop the forbidden clients of `docker-proxy`, and
/// those that pose as a container; `None` if all clients are allowed.
#[must_use]
pub fn chains(world: &World, checked: CheckedInterfaces<'_>) -> Option<String> {
    let mut bodies = Vec::new();
    let mut restricted = BTreeSet::new();
    let mut servers = BTreeMap::<String, String>::new();
    for (PublishedPort { frontend, target }, server) in &world.published {
        let Some(body) = client_rules(world, *server, *target, frontend.is_ipv4()) else {
            continue;
        };
        restricted.insert(format!("{} . {}", target.protocol, frontend.port()));

        // Reuse an identical chain. The ports of a published range mostly have the same rules.
        let number = bodies
            .iter()
            .position(|known| *known == body)
            .unwrap_or_else(|| {
                bodies.push(body);
                bodies.len() - 1
            });

        let jumps = servers
            .entry(chain_of(world.port_of(*server).unwrap_or_default()))
            .or_default();
        if !frontend.ip().is_unspecified() {
            write!(
                jumps,
                "{} daddr {} ",
                family(frontend.ip().into()),
                frontend.ip()
            );
        }
        writeln!(
            jumps,
            "meta l4proto {} th dport {} jump published{number}",
            target.protocol,
            frontend.port()
        );
    }

    let mut text = String::new();
    for (number, body) in bodies.iter().enumerate() {
        text += &clients_chain(number, body);
    }

    let mut jumps = String::new();
    for (name, body) in servers {
        text += &server_chain(&name, &body);
        writeln!(jumps, "jump {name}");
    }

    text += &input_chain(&jumps);

    (!bodies.is_empty()).then(|| text + &impostor_chain(world, checked, &restricted))
}

/// Returns a chain with the [`client_rules`] of one or more published ports.
fn clients_chain(number: usize, rules: &str) -> String {
    format!(
        r#"
        chain published{number} {{
            {rules}
        }}
        "#
    )
}

/// Returns the chain that jumps to the rules for each published port of one container. It is
/// separate, so that it can be flushed by its name ([`chain_of`]) when the container leaves.
fn server_chain(name: &str, select_port: &str) -> String {
    format!(
        r#"
        chain {name} {{
            {select_port}
        }}
        "#
    )
}

/// Returns the chain that passes packets for this host, and so for `docker-proxy`, to the chain of
/// each container. The host's own packets are exempt.
fn input_chain(jump_to_servers: &str) -> String {
    format!(
        r#"
        chain input {{
            type filter hook input priority 10; policy accept;
            iifname "lo" accept
            {jump_to_servers}
        }}
        "#
    )
}

/// Returns the chain that drops packets with a forged source address on their way to the
/// `restricted` ports.
///
/// Anybody on the LAN or on a Docker bridge could use a container's address, so it is only accepted
/// from that container's side. Containers on Docker's bridges may not pose as outside clients
/// either. The chain runs before Docker translates the destination.
fn impostor_chain(
    world: &World,
    checked: CheckedInterfaces<'_>,
    restricted: &BTreeSet<String>,
) -> String {
    let bridge = checked.bridge;
    let group = checked.gateway_group;
    let ports = join(restricted, ", ");
    let wrong_bridge = source_rules(
        world.secondary.keys(),
        "fib saddr . iif oif missing counter drop",
    );
    let not_from_weave = source_rules(world.owners.keys(), "counter drop");

    format!(
        r#"
        chain container_sources {{
            iifname "lo" return
            {wrong_bridge}
            iifname "{bridge}" return
            iifgroup {group:#x} return
            {not_from_weave}
            iifname "docker0" fib saddr . iif oif missing counter drop
            iifname "br-*" fib saddr . iif oif missing counter drop
        }}
        chain impostors {{
            type filter hook prerouting priority -150; policy accept;
            meta l4proto . th dport {{ {ports} }} fib daddr type {{ local, broadcast, multicast }} jump container_sources
        }}
        "#
    )
}

/// Returns a rule for each family of these source addresses, which continues with `rest`.
fn source_rules<'a>(sources: impl Iterator<Item = &'a IpAddr>, rest: &str) -> String {
    let (ipv4, ipv6): (Vec<&IpAddr>, Vec<&IpAddr>) = sources.partition(|address| address.is_ipv4());
    let mut rules = String::new();

    for (family, addresses) in [("ip", ipv4), ("ip6", ipv6)] {
        if !addresses.is_empty() {
            writeln!(
                rules,
                "{family} saddr {{ {} }} {rest}",
                join(addresses, ", ")
            );
        }
    }

    rules
}

/// Returns the rules for the clients of one family, the most specific first; `None` if all are
/// allowed.
fn client_rules(world: &World, server: IpAddr, port: Port, is_ipv4: bool) -> Option<String> {
    let set = RuleSet::for_forwarding(world, world.workload(server)?, Direction::Ingress);
    let is_refused =
        |client: &RemoteEnd<'_>| matches!(set.decide_for(client, port), Decision::Denied(_));
    let own = world.addresses_beside(server);
    let is_denied = |client: &&IpAddr| {
        !own.contains(client)
            && (is_refused(&world.remote(**client))
                || world.admin_denies(Direction::Egress, [**client, server], port))
    };

    let containers = world.owners.keys().chain(world.secondary.keys());
    let (denied, allowed): (Vec<&IpAddr>, Vec<&IpAddr>) = containers
        .filter(|client| client.is_ipv4() == is_ipv4)
        .partition(is_denied);
    let mut verdicts = vec![(join(denied, ", "), true), (join(allowed, ", "), false)];
    verdicts.retain(|(addresses, _)| !addresses.is_empty());

    let all = if is_ipv4 {
        AddressBlock::IPV4
    } else {
        AddressBlock::IPV6
    };
    let mut blocks = BTreeSet::from([all]);
    for peer in set.rules.iter().flat_map(|placed| &placed.rule.peers) {
        if let RulePeer::Addresses { block, except } = peer {
            blocks.extend(
                except
                    .iter()
                    .chain([block])
                    .filter(|block| block.is_ipv4() == is_ipv4),
            );
        }
    }

    // A block sorts before the blocks inside it, so reverse the order to put the most specific
    // first.
    verdicts.extend(
        blocks
            .into_iter()
            .rev()
            .map(|block| (block.to_string(), is_refused(&RemoteEnd::outside(block)))),
    );

    if !verdicts.iter().any(|(_, is_denied)| *is_denied) {
        return None;
    }

    let mut rules = String::new();
    for (addresses, is_denied) in verdicts {
        let action = if is_denied { "counter drop" } else { "return" };
        writeln!(rules, "{} saddr {{ {addresses} }} {action}", family(all));
    }
    Some(rules)
}
