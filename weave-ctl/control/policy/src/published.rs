//! Ports that Docker publishes on this host (control.md 6.9).
//!
//! Docker translates most connections to them, so the container's port sees the real client. Those of local containers and of
//! IPv6 clients end at `docker-proxy` instead, which connects again as the host. They are judged before they reach it.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::Direction;
use crate::block::Block;
use crate::document::{Peer, Tier, join};
use crate::netfilter::family;
use crate::rules::{Decision, RuleSet};
use crate::workload::Port;
use crate::world::{Remote, World};

/// Port of a container at an address of its host (`docker run --publish`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Address and port on the host. An unspecified address stands for all of its family.
    pub frontend: SocketAddr,
    /// Port in the container.
    pub target: Port,
}

impl World {
    /// Returns the weave address of the container that is published at an address and port of this host, and its own port.
    #[must_use]
    pub fn published_at(&self, address: IpAddr, port: Port) -> Option<(IpAddr, Port)> {
        let is_meant = |PublishedPort { frontend, target }: &PublishedPort| {
            let is_wildcard = frontend.ip().is_unspecified() && frontend.is_ipv4() == address.is_ipv4();
            let has_address = frontend.ip() == address || is_wildcard && self.host.contains(&address);
            has_address && (target.protocol, frontend.port()) == (port.protocol, port.number)
        };
        let (published, server) = self.published.iter().find(|(published, _)| is_meant(published))?;
        Some((*server, published.target))
    }

    /// Returns whether a rule of the tier `Admin` keeps the container at `client` from a server. Its other egress rules apply to
    /// the address that it has connected to.
    pub(crate) fn admin_denies(&self, client: IpAddr, server: IpAddr, port: Port) -> bool {
        let Some(workload) = self.workload(client) else {
            return false;
        };
        let set = RuleSet::for_forwarding(self, workload, Direction::Egress);
        matches!(set.decide_for(&self.remote(server), port), Decision::Denied(at) if set.rules[at].rule.tier == Tier::Admin)
    }
}

/// Returns the chains of an `inet` table that drop the forbidden clients of `docker-proxy`; `None` if there are none.
#[must_use]
pub fn chains(world: &World) -> Option<String> {
    let mut bodies = Vec::new();
    let mut jumps = String::new();
    for (PublishedPort { frontend, target }, server) in &world.published {
        let Some(body) = client_rules(world, *server, *target, frontend.is_ipv4()) else {
            continue;
        };
        // The ports of a range mostly have the same clients.
        let number = bodies.iter().position(|known| *known == body).unwrap_or_else(|| {
            bodies.push(body);
            bodies.len() - 1
        });
        if !frontend.ip().is_unspecified() {
            let _ = write!(jumps, "{} daddr {} ", family(frontend.ip().into()), frontend.ip());
        }
        let _ = writeln!(
            jumps,
            "meta l4proto {} th dport {} jump published{number}",
            target.protocol,
            frontend.port()
        );
    }
    let mut text = String::new();
    for (number, body) in bodies.iter().enumerate() {
        let _ = writeln!(text, "chain published{number} {{\n{body}}}");
    }
    let _ = writeln!(
        text,
        "chain input {{\ntype filter hook input priority 10; policy accept;\niifname \"lo\" accept\n{jumps}}}"
    );
    (!bodies.is_empty()).then_some(text)
}

/// Returns the rules for the clients of one family, the most specific first; `None` if all are allowed.
fn client_rules(world: &World, server: IpAddr, port: Port, is_ipv4: bool) -> Option<String> {
    let set = RuleSet::for_forwarding(world, world.workload(server)?, Direction::Ingress);
    let is_refused = |client: &Remote<'_>| matches!(set.decide_for(client, port), Decision::Denied(_));
    let own = world.addresses_beside(server);
    let is_denied = |client: &&IpAddr| {
        !own.contains(client)
            && (is_refused(&world.remote(**client)) || world.admin_denies(**client, server, port))
    };
    let containers = world.holders.keys().chain(world.secondary.keys());
    let (denied, allowed): (Vec<&IpAddr>, Vec<&IpAddr>) = containers
        .filter(|one| one.is_ipv4() == is_ipv4)
        .partition(is_denied);
    let mut verdicts = vec![(join(denied, ", "), true), (join(allowed, ", "), false)];
    verdicts.retain(|(addresses, _)| !addresses.is_empty());

    let all = if is_ipv4 { Block::IPV4 } else { Block::IPV6 };
    let mut blocks = BTreeSet::from([all]);
    for peer in set.rules.iter().flat_map(|placed| &placed.rule.peers) {
        if let Peer::Addresses { block, except } = peer {
            blocks.extend(
                except
                    .iter()
                    .chain([block])
                    .filter(|one| one.is_ipv4() == is_ipv4),
            );
        }
    }
    // A block sorts before those that it contains.
    verdicts.extend(
        blocks
            .into_iter()
            .rev()
            .map(|block| (block.to_string(), is_refused(&Remote::outside(block)))),
    );
    let rule = |(addresses, is_denied): &(String, bool)| {
        let action = if *is_denied { "counter drop" } else { "return" };
        format!("{} saddr {{ {addresses} }} {action}\n", family(all))
    };
    verdicts
        .iter()
        .any(|(_, is_denied)| *is_denied)
        .then(|| verdicts.iter().map(rule).collect())
}
