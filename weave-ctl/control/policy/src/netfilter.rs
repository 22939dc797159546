//! Network policy as nftables rules, for the connections that this host routes or translates
//! (control.md 6.7).
//!
//! The BPF programs see a packet before the host translates its destination, and after it has
//! masqueraded its source. Only connection tracking knows the real sender and the real target.
//! These rules therefore check such connections for the containers of all hosts, since no other
//! host can.

mod conditions;

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::policy::mark::{DENIED, MarkText, TRUSTED};
use weave_types::nft_table::TableContent;
use weave_types::text::Append as _;

use crate::Direction;
use crate::block::AddressBlock;
use crate::document::PolicyAction;
use crate::rules::{PlacedRule, RuleSet, RuleSetKey};
use crate::selector::SelectorMatch;
use crate::world::World;
pub(crate) use conditions::address_ranges;
use conditions::{ConditionWriter, Ends};

/// Maximum number of rules in all chains, and of containers in all sets. They bound the memory of
/// the daemon and of `nft`, whatever other hosts publish.
const MAX_RULES: usize = 1 << 16;
const MAX_ELEMENTS: usize = 1 << 19;
/// Maximum length of a comment in nftables, in bytes.
const MAX_COMMENT: usize = 127;

/// Direction, address family and condition of the packets that one verdict map sends to rule sets.
type Selection = (Direction, &'static str, String);

/// Writes the chains of an `inet` table, unless no enforced rule applies to any container.
///
/// Returns the containers whose rules do not fit. Their forwarded connections are denied.
pub fn write(content: &mut TableContent, world: &World, bridge: &str) -> Vec<IpAddr> {
    // The largest come last, so that they cannot crowd out the others.
    let mut sets: Vec<_> = rule_sets(world, bridge).into_iter().collect();
    sets.sort_by_key(|(_, (set, _))| set.rules.len());
    if sets.is_empty() {
        return Vec::new();
    }

    let mut writer = RuleSetWriter::default();
    let mut jumps = BTreeMap::<Selection, Vec<(IpAddr, String)>>::new();
    let mut closed = Vec::new();
    for (key, (set, users)) in sets {
        let name = content.name("rules", key);
        if writer.write(content, &set, &name).is_none() {
            content.chain(&format!("{name}_0"), denial("too many rules"));
            closed.extend(users.iter().map(|(_, address)| *address));
        }

        for (selection, address) in users {
            let jump = (address, format!("jump {name}_0"));
            jumps.entry(selection).or_default().push(jump);
        }
    }

    let denied = MarkText(DENIED);
    let mut select_rules = String::new();
    for (selection, jumps) in jumps.into_iter().rev() {
        let name = content.name("subjects", &selection);
        let (direction, ip, condition) = selection;
        let jumps = content.map(&name, &format!("{} : verdict", address_type(ip)), jumps);
        let container = match direction {
            Direction::Egress => "ct original".to_owned(),
            Direction::Ingress => format!("meta priority != {denied} ct status snat ct reply"),
        };
        writeln!(
            select_rules,
            "{condition}{container} {ip} saddr vmap {jumps}"
        );
    }

    write_judge(content, bridge, &select_rules);
    write_hooks(content);
    closed
}

/// Returns the rule sets that have rules, each with the addresses to which it applies.
fn rule_sets<'a>(
    world: &'a World,
    bridge: &str,
) -> BTreeMap<RuleSetKey, (RuleSet<'a>, Vec<(Selection, IpAddr)>)> {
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

    let mut sets = BTreeMap::new();
    for ((address, holder), directions, condition) in primary.chain(secondary) {
        for &direction in directions {
            let set = RuleSet::for_forwarding(world, &holder.workload, direction);
            if !set.rules.is_empty() {
                let selection = (direction, family((*address).into()), condition.to_owned());
                let (_, users) = sets.entry(set.key()).or_insert((set, Vec::new()));
                users.push((selection, *address));
            }
        }
    }

    sets
}

/// Writes the chain that sends a packet to the rules of its connection's containers, by way of
/// `select_rules`. Three kinds of packets return early:
///
/// - Trusted packets, which a process on this host sent, or whose original sender has already been
///   checked.
/// - Related packets, such as ICMP errors, which connection tracking attributes to an existing
///   connection.
/// - Untranslated packets to containers, because the BPF programs see their real endpoints.
fn write_judge(content: &mut TableContent, bridge: &str, select_rules: &str) {
    let trusted = MarkText(TRUSTED);
    let rules = format!(
        r#"meta priority {trusted} return
        ct state related return
        oifname "{bridge}" ct status & (snat | dnat) == 0 return
        {select_rules}"#
    );

    content.chain("judge", rules);
}

/// Writes the chains that pass packets to `judge` and enforce its verdict.
///
/// New connections are checked in postrouting, because masquerading is only decided after the first
/// packet was forwarded. Established ones are checked in the forward hook, the only one that can
/// send a reset. Behind br_netfilter that reset misses containers, so the daemon resets their
/// sockets itself.
fn write_hooks(content: &mut TableContent) {
    let denied = MarkText(DENIED);

    let established = format!(
        "ct status confirmed tcp flags rst accept
        ct status confirmed jump judge
        meta priority {denied} meta l4proto tcp reject with tcp reset
        meta priority {denied} drop"
    );
    content.base_chain("forward", ("filter", "forward", 10), established);

    let new = format!(
        "ct status & confirmed == 0 jump judge
        meta priority {denied} drop"
    );
    content.base_chain("postrouting", ("filter", "postrouting", 110), new);
}

/// Writes the chains of rule sets, until a limit is reached.
#[derive(Default)]
struct RuleSetWriter<'a> {
    conditions: ConditionWriter<'a>,
    rules: usize,
}

impl<'a> RuleSetWriter<'a> {
    /// Writes one chain per tier for each of the [`RuleSet::readings`], beginning with `NAME_0`.
    /// Returns `None`, and writes no chain, if they don't fit.
    ///
    /// The chains record their verdict in the packet's priority field, and a denial there is never
    /// cleared. Where labels inherited from an image make a match uncertain, both cases can
    /// therefore be tried: one with a `jump`, and the other by continuing the chain.
    fn write(&mut self, content: &mut TableContent, set: &RuleSet<'a>, name: &str) -> Option<()> {
        let tiers: Vec<_> = set
            .rules
            .chunk_by(|a, b| a.rule.tier == b.rule.tier)
            .collect();
        let mut chains = Vec::new();

        for (count, reading) in set.readings.iter().enumerate() {
            let first = count * tiers.len();
            let end = first + tiers.len();
            let mut selections = reading.iter().copied();

            for (at, tier) in (first..).zip(&tiers) {
                let mut rules = String::new();
                if at == 0 && set.direction == Direction::Ingress {
                    writeln!(rules, "meta priority set {}", MarkText(TRUSTED));
                }
                if at == first && count + 1 < set.readings.len() {
                    writeln!(rules, "jump {name}_{end}");
                }

                let next = (at + 1 < end).then(|| format!("{name}_{}", at + 1));
                for placed in *tier {
                    let selects = selections.next().unwrap_or(SelectorMatch::Yes);
                    for (ends, action) in actions(placed, selects, next.as_deref()) {
                        let conditions = self.conditions.of(content, set, placed, ends);
                        self.rules += conditions.len();
                        if self.rules > MAX_RULES || self.conditions.elements > MAX_ELEMENTS {
                            return None;
                        }
                        rules.extend(conditions.iter().map(|when| format!("{when}{action}\n")));
                    }
                }

                chains.push(rules + &pass(next.as_deref()));
            }
        }

        for (at, rules) in chains.into_iter().enumerate() {
            content.chain(&format!("{name}_{at}"), rules);
        }
        Some(())
    }
}

/// Returns the statements of a rule, each with the ends for which it runs. `selects` says whether
/// the rule's document selects the container, and `next` is the chain of the next tier.
fn actions(
    placed: &PlacedRule<'_>,
    selects: SelectorMatch,
    next: Option<&str>,
) -> Vec<(Ends, String)> {
    let try_next = |ends| next.map(|next| (ends, format!("jump {next}")));

    match (placed.rule.action, selects) {
        (_, SelectorMatch::No) | (PolicyAction::Accept, SelectorMatch::Maybe) => Vec::new(),
        (PolicyAction::Accept, SelectorMatch::Yes) => vec![(Ends::Certain, "return".to_owned())],
        (PolicyAction::Pass, SelectorMatch::Yes) => {
            let certain = (Ends::Certain, pass(next));
            try_next(Ends::Uncertain)
                .into_iter()
                .chain([certain])
                .collect()
        }
        (PolicyAction::Pass, SelectorMatch::Maybe) => Vec::from_iter(try_next(Ends::All)),
        (PolicyAction::Deny, _) => vec![(Ends::All, denial(&placed.to_string()))],
    }
}

/// Returns the statement that leaves a tier without a decision.
fn pass(next: Option<&str>) -> String {
    next.map_or("return".to_owned(), |next| format!("goto {next}"))
}

/// Returns the statements of a rule that denies.
fn denial(name: &str) -> String {
    let name: String = name
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || " ,./-".contains(*c))
        .take(MAX_COMMENT)
        .collect();
    format!(
        r#"counter meta priority set {} return comment "{name}""#,
        MarkText(DENIED)
    )
}

/// Returns the type of a family's addresses in nftables.
pub(crate) fn address_type(ip: &str) -> &'static str {
    if ip == "ip" { "ipv4_addr" } else { "ipv6_addr" }
}

/// Returns the name of a block's family in nftables.
pub(crate) fn family(block: AddressBlock) -> &'static str {
    if block.is_ipv4() { "ip" } else { "ip6" }
}
