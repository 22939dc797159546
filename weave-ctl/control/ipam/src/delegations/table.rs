//! `OwnershipTable`: which host owns each address range, computed from a set of signed delegations
//! (control.md 1.20).
//!
//! Every assignment of a range has a version. An admin may assign a range with any version, and the
//! highest one wins. The owner can then pass the range on with the next version, and so on. If an
//! owner has signed two assignments with the same version, the one that arrived first applies until
//! an admin confirms one of them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_types::address::{Address, Range};
use weave_types::name::PeerName;

use crate::space::span;

/// Once a host owns this many separate ranges, only admins can give it more. This stops a member
/// from fragmenting the table.
pub(crate) const MAX_PARTS_FROM_MEMBERS: usize = 512;
/// Once the table has this many ranges, only admins can split them further.
pub(crate) const MAX_PARTS: usize = 1 << 15;

/// Range with its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Fields", into = "Fields")]
pub struct Assignment {
    pub range: Range,
    pub owner: PeerName,
    pub version: u64,
    /// Admin that takes the range over when the lease of its ephemeral owner has ended.
    pub lease_server: Option<PeerName>,
}

/// An [`Assignment`] in JSON: first address, size, owner, version, lease server.
type Fields = (Address, u32, PeerName, u64, Option<PeerName>);

impl From<Fields> for Assignment {
    fn from((start, size, owner, version, lease_server): Fields) -> Self {
        let range = span(start, start.saturating_add(size));
        Self {
            range,
            owner,
            version,
            lease_server,
        }
    }
}

impl From<Assignment> for Fields {
    fn from(assignment: Assignment) -> Self {
        (
            assignment.range.start,
            assignment.range.size(),
            assignment.owner,
            assignment.version,
            assignment.lease_server,
        )
    }
}

/// Authority of a delegation's signer, in ascending order. It breaks ties between otherwise equal
/// assignments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DelegationSigner {
    /// Member with this name, who can pass on only what it owns.
    Member(PeerName),
    /// Admin that was revoked after it had signed.
    FormerAdmin,
    Admin,
}

/// The parts of a stored delegation that are needed to compute the table.
pub(super) struct Delegation<'a> {
    pub(super) key: u64,
    /// Number that grows with each delegation that arrives on this host.
    pub(super) arrival: u64,
    pub(super) signer: DelegationSigner,
    pub(super) assignments: &'a [Assignment],
}

/// Assignment in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OwnershipPart {
    pub(crate) assignment: Assignment,
    /// Gossip key of the delegation that contains this assignment.
    pub(super) source: u64,
    /// Whether that delegation was signed by a host that is still an admin.
    pub(crate) is_confirmed: bool,
}

/// Disjoint address ranges with their owners, keyed by first address. There are gaps until all
/// delegations have arrived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OwnershipTable(BTreeMap<Address, OwnershipPart>);

impl OwnershipTable {
    /// Returns what the admins have assigned. The order of the delegations does not matter.
    pub(super) fn of_admins(delegations: &[Delegation<'_>]) -> Self {
        let by_admins = delegations
            .iter()
            .filter(|delegation| !matches!(delegation.signer, DelegationSigner::Member(_)));
        let mut all: Vec<_> = by_admins
            .flat_map(|delegation| {
                delegation
                    .assignments
                    .iter()
                    .map(move |part| (delegation, part))
            })
            .collect();

        // Later entries overwrite earlier ones. On a tie, sort the delegation with more assignments
        // last, so that it replaces the shorter ones that it repeats.
        all.sort_by_key(|(delegation, part)| {
            (
                part.version,
                part.owner,
                delegation.signer,
                delegation.assignments.len(),
                delegation.key,
            )
        });

        let mut table = Self::default();
        for (delegation, assignment) in all {
            table.set(*assignment, delegation);
        }
        table
    }

    /// Applies the transfers that ordinary members have signed. `is_listed` tells whether a host is
    /// in the roster, and `is_admin` whether it is an admin.
    pub(super) fn follow_members(
        &mut self,
        delegations: &[Delegation<'_>],
        is_listed: impl Fn(PeerName) -> bool,
        is_admin: impl Fn(PeerName) -> bool,
    ) {
        let by_members = delegations
            .iter()
            .filter(|delegation| matches!(delegation.signer, DelegationSigner::Member(_)));
        let mut all: Vec<_> = by_members
            .flat_map(|delegation| {
                delegation
                    .assignments
                    .iter()
                    .map(move |part| (delegation, part))
            })
            .collect();
        all.sort_by_key(|(delegation, part)| (part.version, delegation.arrival));

        let mut counts = BTreeMap::<PeerName, usize>::new();
        if !all.is_empty() {
            for part in self.parts() {
                *counts.entry(part.assignment.owner).or_default() += 1;
            }
        }

        for (delegation, next) in all {
            let count = counts.entry(next.owner).or_default();
            let has_room = self.0.len() < MAX_PARTS
                && (*count < MAX_PARTS_FROM_MEMBERS || is_admin(next.owner));
            if !has_room || !is_listed(next.owner) {
                continue;
            }

            let predecessors: Vec<_> = self
                .within(next.range)
                .filter(|part| {
                    DelegationSigner::Member(part.owner) == delegation.signer
                        && part.version.checked_add(1) == Some(next.version)
                })
                .collect();
            for part in predecessors {
                self.set(
                    Assignment {
                        range: part.range,
                        ..*next
                    },
                    delegation,
                );
                *count += 1;
            }
        }
    }

    fn set(&mut self, assignment: Assignment, delegation: &Delegation<'_>) {
        let Range { start, end } = assignment.range;
        self.split(start);
        self.split(end);
        self.0.extract_if(start..end, |_, _| true).for_each(drop);

        let part = OwnershipPart {
            assignment,
            source: delegation.key,
            is_confirmed: delegation.signer == DelegationSigner::Admin,
        };
        self.0.insert(start, part);
    }

    /// Splits the part that contains `at`, if any, so that a part begins at that address.
    fn split(&mut self, at: Address) {
        if let Some((_, part)) = self.0.range_mut(..at).next_back()
            && part.assignment.range.end > at
        {
            let mut upper = *part;
            upper.assignment.range.start = at;
            part.assignment.range.end = at;
            self.0.insert(at, upper);
        }
    }

    /// Returns all parts, ascending.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &OwnershipPart> {
        self.0.values()
    }

    /// Returns the assignments within a range, cut to it, ascending.
    pub(crate) fn within(&self, range: Range) -> impl Iterator<Item = Assignment> {
        let first = self
            .0
            .range(..=range.start)
            .next_back()
            .map_or(range.start, |(start, _)| *start);
        let parts = self
            .0
            .range(first..range.end.max(first))
            .map(|(_, part)| part.assignment);
        parts
            .filter(move |assignment| assignment.range.overlaps(range))
            .map(move |assignment| Assignment {
                range: span(
                    assignment.range.start.max(range.start),
                    assignment.range.end.min(range.end),
                ),
                ..assignment
            })
    }

    /// Returns the addresses of a range that have no owner, ascending.
    pub(crate) fn gaps(&self, range: Range) -> Vec<Range> {
        let mut gaps = Vec::new();
        let mut start = range.start;
        for part in self
            .within(range)
            .map(|assignment| assignment.range)
            .chain([span(range.end, range.end)])
        {
            gaps.extend((start < part.start).then(|| span(start, part.start)));
            start = part.end;
        }
        gaps
    }

    /// Returns whether all addresses of `old` are assigned with at least its version, so that it
    /// can never apply again.
    pub(super) fn supersedes(&self, old: &Assignment) -> bool {
        self.gaps(old.range).is_empty()
            && self
                .within(old.range)
                .all(|assignment| assignment.version >= old.version)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ADMIN: u64 = 1;

    fn peer(number: u64) -> PeerName {
        PeerName::from_u64(number).unwrap()
    }

    /// Takes signer, first address, size, owner and version of each delegation in the order of
    /// arrival. Returns the owners of the addresses 0 to 7.
    fn owners(signed: &[(u64, u32, u32, u64, u64)]) -> String {
        let assignments: Vec<_> = signed
            .iter()
            .map(|&(_, start, size, owner, version)| {
                [Assignment::from((start, size, peer(owner), version, None))]
            })
            .collect();
        let delegations: Vec<_> = (0..)
            .zip(signed)
            .zip(&assignments)
            .map(|((arrival, &(signer, ..)), assignments)| Delegation {
                key: arrival,
                arrival,
                signer: if signer == ADMIN {
                    DelegationSigner::Admin
                } else {
                    DelegationSigner::Member(peer(signer))
                },
                assignments,
            })
            .collect();

        let mut table = OwnershipTable::of_admins(&delegations);
        table.follow_members(
            &delegations,
            |host| host < peer(9),
            |host| host == peer(ADMIN),
        );

        (0..8).map(|address| owner_text(&table, address)).collect()
    }

    /// Returns the number of the peer that owns an address, or `-`.
    fn owner_text(table: &OwnershipTable, address: Address) -> String {
        match table.within(span(address, address + 1)).next() {
            Some(assignment) => assignment.owner.as_u64().to_string(),
            None => "-".to_owned(),
        }
    }

    #[test]
    fn only_an_admin_or_the_owner_passes_addresses_on() {
        let base = [
            (ADMIN, 0, 8, ADMIN, 0),
            (ADMIN, 2, 2, 2, 1),
            (ADMIN, 4, 4, 3, 1),
        ];
        let after = |more: &[_]| owners(&[&base, more].concat());

        assert_eq!(after(&[]), "11223333");
        for version in [0, 1, 2, 100, u64::MAX] {
            assert_eq!(after(&[(3, 0, 4, 3, version)]), "11223333", "a theft");
        }

        assert_eq!(
            after(&[(3, 0, 6, 4, 2)]),
            "11224433",
            "a gift with the addresses of others"
        );
        assert_eq!(
            after(&[(3, 4, 2, 9, 2)]),
            "11223333",
            "a gift to a stranger"
        );
        assert_eq!(
            after(&[(4, 4, 1, 2, 3), (3, 4, 2, 4, 2)]),
            "11222433",
            "a chain in any order"
        );
        assert_eq!(
            after(&[(3, 4, 2, 4, 2), (3, 4, 2, 3, 3)]),
            "11224433",
            "a gift is final"
        );
        assert_eq!(
            after(&[(3, 4, 2, 4, 2), (ADMIN, 4, 4, ADMIN, 101)]),
            "11221111",
            "a takeover"
        );
        assert_eq!(owners(&[(3, 4, 2, 4, 1), (ADMIN, 0, 2, 2, 0)]), "22------");
    }

    #[test]
    fn of_two_gifts_of_one_block_the_first_counts_until_an_admin_decides() {
        let twice = [(ADMIN, 0, 8, 2, 0), (2, 0, 4, 4, 1), (2, 2, 4, 3, 1)];

        assert_eq!(owners(&twice), "44443322");
        assert_eq!(
            owners(&[&twice[..], &[(ADMIN, 2, 4, 3, 1)]].concat()),
            "44333322"
        );
    }
}
