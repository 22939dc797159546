//! Port ranges in the policy compiler: works out which decision applies to each range of ports, and
//! splits the ranges into bit prefixes for the longest-prefix-match BPF map. Ports are values of
//! [`Port::index`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::rules::{ALL_PORTS, Decision, RuleSet};
use crate::workload::Port;
use crate::world::RemoteEnd;

/// Decisions by the first port to which they apply. Each applies up to the next one.
pub(super) struct PortDecisions(BTreeMap<u32, Decision>);

impl PortDecisions {
    pub(super) fn uniform(decision: Decision) -> Self {
        Self([(ALL_PORTS.start, decision)].into())
    }

    /// Evaluates the rules at the positions `matching`, whose peers include `remote`.
    pub(super) fn new(
        set: &RuleSet<'_>,
        remote: &RemoteEnd<'_>,
        matching: impl Iterator<Item = usize>,
    ) -> Self {
        let ranges = matching.flat_map(|position| {
            let ranges = set.rules[position].ports(set.subject, remote);
            ranges.into_iter().map(move |range| (position, range))
        });

        let mut borders = BTreeMap::from([(ALL_PORTS.start, Vec::new())]);
        for (serial, (position, range)) in ranges.enumerate() {
            for border in [range.start, range.end] {
                borders.entry(border).or_default().push((position, serial));
            }
        }
        for border in remote
            .exempt_ports()
            .iter()
            .flat_map(|ports| [ports.start, ports.end])
        {
            borders.entry(border).or_default();
        }

        let mut inside = BTreeSet::new();
        let mut decisions = BTreeMap::new();
        for (port, crossed) in borders.range(ALL_PORTS) {
            for range in crossed {
                if !inside.remove(range) {
                    inside.insert(*range);
                }
            }

            let decision =
                set.first_match(inside.iter().map(|(position, _)| *position), remote, *port);
            if decisions.values().next_back() != Some(&decision) {
                decisions.insert(*port, decision);
            }
        }

        Self(decisions)
    }

    pub(super) fn at(&self, port: u32) -> Decision {
        self.0
            .range(..=port)
            .next_back()
            .map_or(Decision::Open, |(_, decision)| *decision)
    }

    /// Returns each range of ports with its decision.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (Range<u32>, Decision)> {
        let ends = self.0.keys().skip(1).chain([&ALL_PORTS.end]);
        self.0
            .iter()
            .zip(ends)
            .map(|((start, decision), end)| (*start..*end, *decision))
    }

    /// Returns the ranges for which `other` does not have the same decision throughout.
    pub(super) fn differences(&self, other: &Self) -> impl Iterator<Item = (Range<u32>, Decision)> {
        self.ranges().filter(|(range, decision)| {
            other.at(range.start) != *decision
                || other.0.range(range.start + 1..range.end).next().is_some()
        })
    }
}

/// Returns the fewest prefixes that cover a range: first port, and length in bits (up to 8 of the
/// protocol, then 16 of the port number).
pub(super) fn prefixes(mut range: Range<u32>) -> impl Iterator<Item = (Port, u8)> {
    std::iter::from_fn(move || {
        let first = range.start;
        let free_bits = (range.end - first)
            .checked_ilog2()?
            .min(first.trailing_zeros());
        range.start += 1 << free_bits;
        Some((
            Port::from_index(first),
            (ALL_PORTS.end.ilog2() - free_bits) as u8,
        ))
    })
}
