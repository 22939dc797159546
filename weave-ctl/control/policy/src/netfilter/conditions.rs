//! Conditions in nftables under which a rule applies. Their number doesn't depend on how many
//! addresses, containers or ports the rule has, because those are elements of sets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

use weave_types::nft_table::TableContent;

use super::{address_type, family};
use crate::Direction;
use crate::block::{self, AddressBlock};
use crate::document::{DocumentId, RulePeer};
use crate::rules::{ALL_PORTS, PlacedRule, RuleSet};
use crate::selector::SelectorMatch;
use crate::workload::{Port, has_ports};
use crate::world::RemoteEnd;

/// The remote ends for which a rule is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ends {
    All,
    /// Those that match without any label from an image.
    Certain,
    Uncertain,
}

/// Everything that the conditions depend on: the rule, the ends, and the port names of the rule
/// set's container if the rule uses them.
type Key<'a> = (
    (&'a DocumentId, Direction, usize),
    Ends,
    Option<[&'a BTreeSet<(String, Port)>; 2]>,
);

/// Writes the sets of each rule once, however many rule sets have that rule.
#[derive(Default)]
pub(super) struct ConditionWriter<'a> {
    known: BTreeMap<Key<'a>, Rc<[String]>>,
    /// Number of containers in all sets so far.
    pub(super) elements: usize,
}

impl<'a> ConditionWriter<'a> {
    /// Returns the alternative conditions under which a rule applies to these ends.
    pub(super) fn of(
        &mut self,
        content: &mut TableContent,
        set: &RuleSet<'a>,
        placed: &PlacedRule<'a>,
        ends: Ends,
    ) -> Rc<[String]> {
        let uses_own_ports = set.direction == Direction::Ingress && placed.has_named_ports();
        let own_ports = [&set.subject.ports, &set.subject.inherited.ports];
        let key = (placed.id(), ends, uses_own_ports.then_some(own_ports));
        if let Some(known) = self.known.get(&key) {
            return Rc::clone(known);
        }

        let is_wanted = |remote: &RemoteEnd<'_>| {
            ends == Ends::All || set.is_certain(placed, remote) == (ends == Ends::Certain)
        };
        let mut conditions = Vec::new();

        let outside = RemoteEnd::outside(AddressBlock::IPV6);
        if is_wanted(&outside) {
            let ports = port_matches(content, &placed.ports(set.subject, &outside));
            for end in outside_ends(content, placed) {
                conditions.extend(ports.iter().map(|ports| format!("{end}{ports}")));
            }
        }

        for (group, addresses) in containers(set, placed, is_wanted) {
            self.elements += addresses.len();
            let name = content.name("containers", (key, &group));
            let (ip, ports) = group;
            let addresses = content.set(&name, address_type(ip), addresses);

            let ports: Vec<_> = ports.into_iter().map(|(start, end)| start..end).collect();
            for ports in port_matches(content, &ports) {
                conditions.push(format!(
                    "{} {addresses} {ports}",
                    other_end(set.direction, ip)
                ));
            }
        }

        Rc::clone(self.known.entry(key).or_insert(conditions.into()))
    }
}

/// Returns the matches for the ends of a rule that are not known containers.
fn outside_ends(content: &mut TableContent, placed: &PlacedRule<'_>) -> Vec<String> {
    let peers = &placed.rule.peers;
    if peers.is_empty() {
        return vec![String::new()];
    }

    let mut ends = Vec::new();
    for (ip, is_ipv4) in [("ip", true), ("ip6", false)] {
        let addresses = address_ranges(content, placed.rule.address_ranges(is_ipv4), is_ipv4);
        ends.extend(addresses.map(|all| format!("{} {all} ", other_end(placed.direction, ip))));
    }

    // Only the sender's port knows which names it has resolved. That port has already checked this
    // destination, so match any connection whose destination this host has not translated.
    if peers.iter().any(|peer| peer.domain().is_some()) {
        ends.push("ct status & dnat == 0 ".to_owned());
    }

    ends
}

/// Address family of some containers, and the borders of the ranges of ports that a rule has for
/// them.
type ContainerGroup = (&'static str, Vec<(u32, u32)>);

/// Returns the wanted containers that a rule selects.
///
/// Named ports depend on the container at the other end, so a rule with such ports lists each
/// container, even if an address block matches it.
fn containers(
    set: &RuleSet<'_>,
    placed: &PlacedRule<'_>,
    is_wanted: impl Fn(&RemoteEnd<'_>) -> bool,
) -> BTreeMap<ContainerGroup, Vec<IpAddr>> {
    let world = set.world;
    let has_names = placed.has_named_ports();
    let selects_all = has_names && placed.rule.peers.is_empty();
    let peers = placed.rule.peers.iter();
    let peers: Vec<_> = peers
        .filter(|peer| has_names || matches!(peer, RulePeer::Pods(_)))
        .collect();

    let mut groups = BTreeMap::<_, Vec<IpAddr>>::new();
    if peers.is_empty() && !selects_all {
        return groups;
    }

    for &address in world.owners.keys().chain(world.secondary.keys()) {
        let remote = world.remote(address);
        let is_selected = selects_all
            || peers
                .iter()
                .any(|peer| world.matches(peer, &remote) != SelectorMatch::No);
        if is_selected && is_wanted(&remote) {
            let ports = placed.ports(set.subject, &remote).into_iter();
            let ports = ports.map(|range| (range.start, range.end)).collect();
            groups
                .entry((family(remote.addresses), ports))
                .or_default()
                .push(address);
        }
    }

    groups
}

/// Returns the expression for the address of a connection's other end.
fn other_end(direction: Direction, ip: &str) -> String {
    match direction {
        Direction::Ingress => format!("ct original {ip} saddr"),
        Direction::Egress => format!("ct reply {ip} saddr"),
    }
}

/// Returns the operand that matches these ranges of one family; `None` if there are none.
pub(crate) fn address_ranges(
    content: &mut TableContent,
    ranges: Vec<RangeInclusive<u128>>,
    is_ipv4: bool,
) -> Option<String> {
    let address = |bits: u128| -> IpAddr {
        if is_ipv4 {
            Ipv4Addr::from_bits(bits as u32).into()
        } else {
            Ipv6Addr::from_bits(bits).into()
        }
    };

    let ranges = ranges.into_iter().map(RangeInclusive::into_inner);
    let key_type = address_type(if is_ipv4 { "ip" } else { "ip6" });
    content.ranges(
        key_type,
        ranges.map(|(first, last)| (address(first), address(last))),
    )
}

/// Returns a match for each protocol among these ranges of [`Port::index`].
fn port_matches(content: &mut TableContent, ranges: &[Range<u32>]) -> Vec<String> {
    if ranges.contains(&ALL_PORTS) {
        return vec![String::new()];
    }

    let mut by_protocol = BTreeMap::<u8, Vec<_>>::new();
    for range in ranges {
        let [first, last] = [range.start, range.end - 1].map(Port::from_index);
        let numbers = first.number.into()..=last.number.into();
        by_protocol.entry(first.protocol).or_default().push(numbers);
    }

    let mut matches = Vec::new();
    for (protocol, numbers) in by_protocol {
        let numbers = block::merged(numbers)
            .into_iter()
            .map(RangeInclusive::into_inner);
        matches.push(
            match has_ports(protocol)
                .then(|| content.ranges("inet_service", numbers))
                .flatten()
            {
                Some(ports) => format!("meta l4proto {protocol} ct reply proto-src {ports} "),
                None => format!("meta l4proto {protocol} "),
            },
        );
    }

    matches
}
