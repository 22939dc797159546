//! Finds the rule that comes closest to allowing a denied connection, and says what differs.

use crate::Direction;
use crate::document::{
    NAME_LABEL, PodSelector, PolicyAction, RulePeer, RulePorts, join, range_text,
};
use crate::rules::{PlacedRule, RuleSet};
use crate::selector::SelectorMatch;
use crate::workload::{Port, Workload, protocol_name};
use crate::world::{RemoteEnd, World};

/// Maximum number of ports that are suggested.
const MAX_PORTS: usize = 4;
/// Maximum number of differences in a near miss. A rule with more was written for something else.
const MAX_DIFFERENCES: usize = 2;
const OPENS_MORE: &str = "; such a change can open more than this connection";

/// A rule that would allow the connection after a few changes.
struct NearMiss<'a> {
    placed: PlacedRule<'a>,
    differences: Vec<String>,
    /// Whether the rule's document does not select the container.
    is_foreign: bool,
    /// Whether the changes could allow more than this one connection.
    opens_more: bool,
}

/// Returns "`DOCUMENT` would allow this if …"; `None` if no rule comes close.
pub(super) fn closest(
    set: &RuleSet<'_>,
    denying: &PlacedRule<'_>,
    remote: &RemoteEnd<'_>,
    port: Port,
) -> Option<String> {
    let world = set.world;

    // Also consider documents that do not select the container, because its own labels may be the
    // mistake.
    let rules = world
        .policies()
        .flat_map(|document| PlacedRule::all(document, set.direction))
        .filter(|placed| placed.rule.action == PolicyAction::Accept);
    let misses = rules.filter_map(|placed| {
        let mut differences = pod_differences(
            world,
            &placed.document.policy.as_ref()?.subject,
            set.subject,
        );
        let is_foreign = !differences.is_empty();

        // Skip unsupported peers, which no change to the other end could make match.
        let peers = placed
            .rule
            .peers
            .iter()
            .filter(|peer| !matches!(peer, RulePeer::Unsupported))
            .map(|wanted| peer_differences(world, wanted, remote, set.direction));
        if !placed.rule.peers.is_empty() {
            differences.extend(peers.min_by_key(Vec::len)?);
        }

        let other_port = port_difference(&placed, set.subject, remote, port);
        let harmless = usize::from(other_port.is_some());
        differences.extend(other_port);
        if placed.document.is_audit && !denying.document.is_audit {
            differences.push("it were not in audit mode".to_owned());
        }
        if placed.order() > denying.order() {
            differences.push(format!("`{}` did not come first", denying.document.id.name));
        }

        // Using another port changes no rule. Every other difference needs a change of labels,
        // addresses or documents, which may allow further connections.
        let opens_more = differences.len() > harmless;
        // A rule that matches in every respect was skipped by a `Pass` rule, and is not suggested.
        (1..=MAX_DIFFERENCES)
            .contains(&differences.len())
            .then_some(NearMiss {
                placed,
                differences,
                is_foreign,
                opens_more,
            })
    });

    let NearMiss {
        placed,
        differences,
        opens_more,
        ..
    } = misses.min_by_key(|miss| (miss.differences.len(), miss.opens_more, miss.is_foreign))?;

    let name = &placed.document.id.name;
    let differences = differences.join(" and ");
    let caveat = if opens_more { OPENS_MORE } else { "" };
    Some(format!(
        "`{name}` would allow this if {differences} ({placed}){caveat}"
    ))
}

fn pod_differences(world: &World, wanted: &PodSelector, workload: &Workload) -> Vec<String> {
    if world.selects(wanted, workload) == SelectorMatch::Maybe {
        return vec![format!(
            "the labels of {workload} did not come from its image"
        )];
    }
    let namespaces = wanted
        .namespaces
        .unmet(world.namespace_labels(&workload.namespace))
        .map(|unmet| match unmet.required_value(NAME_LABEL) {
            Some(name) => format!("{workload} were in namespace {name}"),
            None => format!(
                "the labels of namespace {} matched {unmet}",
                workload.namespace
            ),
        });
    let labels =
        wanted
            .labels
            .unmet(&workload.labels)
            .map(|unmet| match unmet.required_value(&unmet.key) {
                Some(_) => format!("{workload} had the label {unmet}"),
                None => format!("the labels of {workload} matched {unmet}"),
            });

    namespaces.chain(labels).collect()
}

fn peer_differences(
    world: &World,
    wanted: &RulePeer,
    remote: &RemoteEnd<'_>,
    direction: Direction,
) -> Vec<String> {
    let end = match direction {
        Direction::Ingress => "source",
        Direction::Egress => "destination",
    };

    match (wanted, remote.workload) {
        _ if world.matches(wanted, remote) == SelectorMatch::Yes => Vec::new(),
        (RulePeer::Pods(wanted), Some(workload)) => pod_differences(world, wanted, workload),
        (RulePeer::Addresses { block, except }, _) => {
            match except
                .iter()
                .find(|except| except.contains(remote.addresses))
            {
                Some(except) => vec![format!("{except} were not excepted")],
                None => vec![format!("the {end} were in {block}")],
            }
        }
        (RulePeer::Domain(name), _) => vec![format!("the {end} were {name}")],
        _ => vec![format!("the {end} were among {wanted}")],
    }
}

fn port_difference(
    placed: &PlacedRule<'_>,
    subject: &Workload,
    remote: &RemoteEnd<'_>,
    port: Port,
) -> Option<String> {
    let ranges = placed.ports(subject, remote);
    if ranges.iter().any(|range| range.contains(&port.index())) {
        return None;
    }

    let mut ranges: Vec<_> = ranges
        .iter()
        .map(|range| {
            let first = Port::from_index(range.start);
            let last = Port::from_index(range.end - 1);
            (first.protocol, first.number..=last.number)
        })
        .collect();

    if let Some((protocol, _)) = ranges
        .iter()
        .find(|(_, range)| range.contains(&port.number))
    {
        let protocol = protocol_name(*protocol).to_uppercase();
        return Some(format!("the protocol were {protocol}"));
    }
    if ranges.is_empty() {
        let names = join(&placed.rule.ports, " or ");
        return Some(format!("the destination had a port named {names}"));
    }

    ranges.sort_by_key(|(protocol, range)| {
        (
            *protocol != port.protocol,
            range.start().abs_diff(port.number),
        )
    });
    let texts = ranges.into_iter().take(MAX_PORTS).map(|(protocol, range)| {
        if protocol == port.protocol {
            range_text(&range)
        } else {
            RulePorts::Range(protocol, range).to_string()
        }
    });
    Some(format!("the port were {}", join(texts, " or ")))
}
