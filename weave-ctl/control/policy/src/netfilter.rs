//! Network policy as nftables rules, for the connections that this host routes or translates
//! (control.md 6.7).
//!
//! The BPF programs see a packet before the host translates its destination, and after it has
//! masqueraded its source. Only connection tracking knows the real sender and the real target.
//! These rules therefore check such connections for the containers of all hosts, since no other
//! host can.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;

use weave_common::policy::mark::{DENIED, MarkText, TRUSTED};
use weave_types::text::Append as _;

use crate::Direction;
use crate::block::AddressBlock;
use crate::document::{PolicyAction, RulePeer, join};
use crate::rules::{ALL_PORTS, PlacedRule, RuleSet};
use crate::selector::SelectorMatch;
use crate::workload::{Port, has_ports};
use crate::world::{RemoteEnd, World};

/// Maximum length of a comment in nftables, in bytes.
const MAX_COMMENT: usize = 127;

/// Returns the chains of an `inet` table; `None` if no enforced rule applies to any container.
#[must_use]
pub fn chains(world: &World, bridge: &str) -> Option<String> {
    let mut text = String::new();
    let mut numbers = BTreeMap::new();
    let mut jumps: BTreeMap<(Direction, &str, &str), Vec<String>> = BTreeMap::new();

    // Apply the egress rules of secondary addresses only to packets into the weave bridge. Another
    // container can get such an address while no daemon runs, and must not lose its outbound
    // traffic.
    let into_bridge = format!(r#"oifname "{bridge}" "#);
    // Apply their ingress rules to packets from the weave bridge, because masquerading hides those
    // clients from the target's secondary port.
    let from_bridge = format!(r#"iifname "{bridge}" "#);
    let primary = world
        .owners
        .iter()
        .map(|entry| (entry, &Direction::BOTH[..], ""));
    let secondary = world.secondary.iter().flat_map(|entry| {
        [
            (entry, &[Direction::Egress][..], into_bridge.as_str()),
            (entry, &[Direction::Ingress][..], from_bridge.as_str()),
        ]
    });

    for ((address, holder), directions, condition) in primary.chain(secondary) {
        for &direction in directions {
            let set = RuleSet::for_forwarding(world, &holder.workload, direction);
            if set.rules.is_empty() {
                continue;
            }

            let next = numbers.len();
            let number = *numbers.entry(set.key()).or_insert_with(|| {
                write_rule_set(&mut text, &set, next);
                next
            });
            let jump = format!("{address} : jump rules{number}_0");
            jumps
                .entry((direction, family((*address).into()), condition))
                .or_default()
                .push(jump);
        }
    }

    if jumps.is_empty() {
        return None;
    }

    let denied = MarkText(DENIED);
    let mut select_rules = String::new();
    for ((direction, ip, condition), jumps) in jumps.iter().rev() {
        let container = match direction {
            Direction::Egress => "ct original".to_owned(),
            Direction::Ingress => format!("meta priority != {denied} ct status snat ct reply"),
        };
        writeln!(
            select_rules,
            "{condition}{container} {ip} saddr vmap {{ {} }}",
            jumps.join(", ")
        );
    }

    Some(text + &judge_chain(bridge, &select_rules) + &hook_chains())
}

/// Returns the chain that sends a packet to the rules of its connection's containers, by way of
/// `select_rules`. Three kinds of packets return early:
///
/// - Trusted packets, which a process on this host sent, or whose original sender has already been
///   checked.
/// - Related packets, such as ICMP errors, which connection tracking attributes to an existing
///   connection.
/// - Untranslated packets to containers, because the BPF programs see their real endpoints.
fn judge_chain(bridge: &str, select_rules: &str) -> String {
    let trusted = MarkText(TRUSTED);

    format!(
        r#"
        chain judge {{
            meta priority {trusted} return
            ct state related return
            oifname "{bridge}" ct status & (snat | dnat) == 0 return
            {select_rules}
        }}
        "#
    )
}

/// Returns the chains that pass packets to `judge` and enforce its verdict.
///
/// New connections are checked in postrouting, because masquerading is only decided after the first
/// packet was forwarded. Established ones are checked in the forward hook, the only one that can
/// send a reset. Behind br_netfilter that reset misses containers, so the daemon resets their
/// sockets itself.
fn hook_chains() -> String {
    let denied = MarkText(DENIED);

    format!(
        r#"
        chain forward {{
            type filter hook forward priority 10; policy accept;
            ct status confirmed tcp flags rst accept
            ct status confirmed jump judge
            meta priority {denied} meta l4proto tcp reject with tcp reset
            meta priority {denied} drop
        }}
        chain postrouting {{
            type filter hook postrouting priority 110; policy accept;
            ct status & confirmed == 0 jump judge
            meta priority {denied} drop
        }}
        "#
    )
}

/// Writes one chain per tier for each of the [`RuleSet::readings`].
///
/// The chains record their verdict in the packet's priority field, and a denial there is never
/// cleared. Where labels inherited from an image make a match uncertain, both cases can therefore
/// be tried: one with a `jump`, and the other by continuing the chain.
fn write_rule_set(text: &mut String, set: &RuleSet<'_>, number: usize) {
    let tiers = set
        .rules
        .chunk_by(|a, b| a.rule.tier == b.rule.tier)
        .collect::<Vec<_>>();
    for (count, reading) in set.readings.iter().enumerate() {
        let first = count * tiers.len();
        let mut selections = reading.iter().copied();
        let end = first + tiers.len();
        for (at, tier) in (first..).zip(&tiers) {
            let next = (at + 1 < end).then(|| format!("rules{number}_{}", at + 1));
            let pass = next
                .as_ref()
                .map_or("return".to_owned(), |next| format!("goto {next}"));

            let mut rules = String::new();
            if at == 0 && set.direction == Direction::Ingress {
                writeln!(rules, "meta priority set {}", MarkText(TRUSTED));
            }
            if at == first && count + 1 < set.readings.len() {
                writeln!(rules, "jump rules{number}_{end}");
            }

            for placed in *tier {
                let selects = selections.next().unwrap_or(SelectorMatch::Yes);
                let is_certain = |remote: &RemoteEnd<'_>| {
                    selects == SelectorMatch::Yes && set.is_certain(placed, remote)
                };
                let mut write = |is_wanted: &dyn Fn(&RemoteEnd<'_>) -> bool, action: &str| {
                    for condition in conditions(set, placed, is_wanted) {
                        writeln!(rules, "{condition}{action}");
                    }
                };
                match placed.rule.action {
                    _ if selects == SelectorMatch::No => {}
                    PolicyAction::Accept => write(&is_certain, "return"),
                    PolicyAction::Pass => {
                        if let Some(next) = &next {
                            write(&|remote| !is_certain(remote), &format!("jump {next}"));
                        }
                        write(&is_certain, &pass);
                    }
                    PolicyAction::Deny => write(&|_| true, &denial(placed)),
                }
            }

            text.push_str(&tier_chain(number, at, &rules, &pass));
        }
    }
}

/// Returns the chain at position `at` of the rule set `number`. It holds the `rules` of one tier,
/// and ends with the statement `pass` for the packets that they leave undecided.
fn tier_chain(number: usize, at: usize, rules: &str, pass: &str) -> String {
    format!(
        r#"
        chain rules{number}_{at} {{
            {rules}
            {pass}
        }}
        "#
    )
}

/// Returns the statements of a rule that denies.
fn denial(placed: &PlacedRule<'_>) -> String {
    let name: String = placed
        .to_string()
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || " ,./-".contains(*c))
        .take(MAX_COMMENT)
        .collect();
    format!(
        r#"counter meta priority set {} return comment "{name}""#,
        MarkText(DENIED)
    )
}

/// Returns the nftables expression for the address of a connection's other end.
fn other_end(direction: Direction, block: AddressBlock) -> String {
    match direction {
        Direction::Ingress => format!("ct original {} saddr", family(block)),
        Direction::Egress => format!("ct reply {} saddr", family(block)),
    }
}

/// Returns the alternative nftables conditions under which a rule applies. Only remote ends that
/// satisfy `is_wanted` are included.
fn conditions(
    set: &RuleSet<'_>,
    placed: &PlacedRule<'_>,
    is_wanted: &dyn Fn(&RemoteEnd<'_>) -> bool,
) -> Vec<String> {
    let world = set.world;
    let peers = &placed.rule.peers;

    let common = placed.ports(set.subject, &RemoteEnd::outside(AddressBlock::IPV6));
    let mut ends = Vec::new();
    if peers.is_empty() {
        ends.push((String::new(), common.clone()));
    }
    for peer in peers {
        if let RulePeer::Addresses { block, except } = peer {
            let end = other_end(set.direction, *block);
            let except = join(
                except.iter().map(|except| format!("{end} != {except} ")),
                "",
            );
            ends.push((format!("{end} {block} {except}"), common.clone()));
        }
    }

    // Only the sender's port knows which names it has resolved. That port has already checked this
    // destination, so match any connection whose destination this host has not translated.
    if peers.iter().any(|peer| peer.domain().is_some()) {
        ends.push(("ct status & dnat == 0 ".to_owned(), common.clone()));
    }
    ends.retain(|_| is_wanted(&RemoteEnd::outside(AddressBlock::IPV6)));

    // Named ports depend on the container at the other end, so list each container separately, even
    // if an address block matches it.
    let has_names = placed.has_named_ports();
    let mut groups: BTreeMap<_, Vec<&IpAddr>> = BTreeMap::new();
    for address in world.owners.keys().chain(world.secondary.keys()) {
        let remote = world.remote(*address);
        let is_named = peers.iter().any(|peer| {
            (has_names || matches!(peer, RulePeer::Pods(_)))
                && world.matches(peer, &remote) != SelectorMatch::No
        });
        if ((peers.is_empty() && has_names) || is_named) && is_wanted(&remote) {
            let ports: Vec<_> = placed
                .ports(set.subject, &remote)
                .into_iter()
                .map(|range| (range.start, range.end))
                .collect();
            let key = (other_end(set.direction, remote.addresses), ports);
            groups.entry(key).or_default().push(address);
        }
    }

    for ((end, ports), addresses) in groups {
        let ports = ports.into_iter().map(|(start, end)| start..end);
        ends.push((
            format!("{end} {{ {} }} ", join(addresses, ", ")),
            ports.collect(),
        ));
    }

    let mut conditions = Vec::new();
    for (end, ports) in &ends {
        conditions.extend(
            ports
                .iter()
                .map(|range| format!("{end}{}", port_match(range))),
        );
    }
    conditions
}

/// Returns the match for all ports, or for a range of [`Port::index`] within one protocol.
fn port_match(range: &Range<u32>) -> String {
    let [Port { protocol, number }, last] = [range.start, range.end - 1].map(Port::from_index);
    match last.number {
        _ if *range == ALL_PORTS => String::new(),
        _ if !has_ports(protocol) => format!("meta l4proto {protocol} "),
        last if last == number => format!("meta l4proto {protocol} ct reply proto-src {number} "),
        last => format!("meta l4proto {protocol} ct reply proto-src {number}-{last} "),
    }
}

/// Returns the name of a block's family in nftables.
pub(crate) fn family(block: AddressBlock) -> &'static str {
    if block.is_ipv4() { "ip" } else { "ip6" }
}
