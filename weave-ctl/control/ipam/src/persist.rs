//! Persistent state of the IP address allocator, saved incrementally.
//!
//! A change set contains the ring entries and address records that differ from the last save, so
//! that the cost of a save depends on the number of changes, not on the size of the ring. A change
//! set must be saved atomically: a ring without the matching address records, or the reverse, would
//! allocate addresses twice.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_types::address::{Address, Range};
use weave_types::name::PeerName;

use super::owned::OwnedRecord;
use super::paxos::Voter;
use super::ring::{AddressRingEntry, Ring};

/// Complete persistent state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistedIpam {
    /// Name of the peer that saved the state.
    pub peer: PeerName,
    /// Ring; empty until the first division.
    pub ring: Ring,
    /// Address records by number, in order of age.
    pub owned: BTreeMap<u64, OwnedRecord>,
    /// State of this peer as a voter, while a vote is under way.
    #[serde(default)]
    pub voter: Option<Voter>,
    /// Signed delegations by number, in order of arrival.
    #[serde(default)]
    pub delegations: BTreeMap<u64, String>,
}

/// Part of the persistent state that rarely changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistedHead {
    /// Name of the peer that saved the state.
    pub peer: PeerName,
    /// Allocation range.
    pub range: Range,
    /// Peers among which the range was first divided.
    pub seeds: Vec<PeerName>,
}

/// Difference between two saves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IpamChanges {
    /// Whether all data saved before is obsolete, because it belongs to another peer or allocation
    /// range.
    pub replaces_all: bool,
    /// New peer name, allocation range and seeds, if any of them changed.
    pub head: Option<PersistedHead>,
    /// Ring entries by token; `None` for removed ones.
    pub entries: BTreeMap<Address, Option<AddressRingEntry>>,
    /// Address records by number; `None` for removed ones.
    pub owned: BTreeMap<u64, Option<OwnedRecord>>,
    /// New voter state, if changed; the inner `None` means that the vote is over.
    pub voter: Option<Option<Voter>>,
    /// Signed delegations by number; `None` for removed ones.
    pub delegations: BTreeMap<u64, Option<String>>,
}

/// Changed records by number; `None` for removed ones.
type Numbered<T> = BTreeMap<u64, Option<T>>;

/// State at the last save, to compute the next change set.
#[derive(Debug, Default)]
pub(super) struct LastSavedState {
    head: Option<PersistedHead>,
    entries: Vec<AddressRingEntry>,
    voter: Option<Voter>,
    /// Whether the next save replaces all saved data.
    replaces_all: bool,
}

impl PersistedIpam {
    /// Converts the state for a host whose peer name has changed. The address records are kept. The
    /// ring is emptied, and is learned again from other peers.
    #[must_use]
    pub fn renamed(self, peer: PeerName) -> Self {
        Self {
            peer,
            ring: Ring::new(self.ring.range, peer),
            owned: self.owned,
            voter: None,
            delegations: BTreeMap::new(),
        }
    }

    /// Returns a state with the given name, range and seeds, but no ring entries or address
    /// records.
    #[must_use]
    pub fn new(head: PersistedHead) -> Self {
        let PersistedHead { peer, range, seeds } = head;
        Self {
            peer,
            ring: Ring {
                seeds,
                ..Ring::new(range, peer)
            },
            owned: BTreeMap::new(),
            voter: None,
            delegations: BTreeMap::new(),
        }
    }
}

impl IpamChanges {
    /// Returns the change set from an empty store to `state`.
    #[must_use]
    pub fn all(state: PersistedIpam) -> Self {
        Self {
            replaces_all: true,
            head: Some(head(state.peer, &state.ring)),
            entries: state
                .ring
                .entries
                .iter()
                .map(|e| (e.token, Some(*e)))
                .collect(),
            owned: state.owned.into_iter().map(|(n, r)| (n, Some(r))).collect(),
            voter: Some(state.voter),
            delegations: state
                .delegations
                .into_iter()
                .map(|(n, line)| (n, Some(line)))
                .collect(),
        }
    }

    /// Applies the change set to `state`. An empty state (`None`) stays empty unless the change set
    /// has a head.
    pub fn apply(self, state: &mut Option<PersistedIpam>) {
        if self.replaces_all {
            *state = None;
        }

        if let Some(head) = self.head {
            let state = state.get_or_insert_with(|| PersistedIpam::new(head.clone()));
            state.peer = head.peer;
            state.ring.peer = head.peer;
            state.ring.range = head.range;
            state.ring.seeds = head.seeds;
        }

        let Some(state) = state else {
            return;
        };

        let old = state.ring.entries.drain(..).map(|e| (e.token, Some(e)));
        let mut entries: BTreeMap<Address, Option<AddressRingEntry>> = old.collect();
        entries.extend(self.entries);
        state.ring.entries = entries.into_values().flatten().collect();

        update(&mut state.owned, self.owned);
        update(&mut state.delegations, self.delegations);
        if let Some(voter) = self.voter {
            state.voter = voter;
        }
    }
}

impl LastSavedState {
    /// Remembers loaded data as the state of the last save.
    pub(crate) fn from_persisted(persisted: &PersistedIpam) -> Self {
        Self {
            head: Some(head(persisted.peer, &persisted.ring)),
            entries: persisted.ring.entries.clone(),
            voter: persisted.voter.clone(),
            replaces_all: false,
        }
    }

    /// Discards the loaded data: the next change set replaces everything that was saved.
    pub(crate) fn discard(&mut self) {
        *self = Self {
            replaces_all: true,
            ..Self::default()
        };
    }

    /// Returns the changes since the last call, `None` if nothing changed. The caller supplies the
    /// changed address records and delegations, and must save the result.
    pub(crate) fn advance(
        &mut self,
        peer: PeerName,
        ring: &Ring,
        owned: Numbered<OwnedRecord>,
        delegations: Numbered<String>,
        voter: Option<Voter>,
    ) -> Option<IpamChanges> {
        let entries = difference(&self.entries, &ring.entries);
        let voter_changed = voter != self.voter;
        // A changed name or range alone does not trigger a save, because neither means anything
        // without ring entries. Changed seeds do.
        let seeds_changed = self.head.as_ref().is_some_and(|h| h.seeds != ring.seeds);
        let has_records = !entries.is_empty() || !owned.is_empty() || !delegations.is_empty();
        if !(self.replaces_all || seeds_changed || voter_changed || has_records) {
            return None;
        }

        let head = head(peer, ring);
        let new_head =
            (self.replaces_all || self.head.as_ref() != Some(&head)).then(|| head.clone());
        let changes = IpamChanges {
            replaces_all: std::mem::take(&mut self.replaces_all),
            head: new_head,
            entries,
            owned,
            voter: voter_changed.then(|| voter.clone()),
            delegations,
        };

        self.head = Some(head);
        self.entries.clone_from(&ring.entries);
        self.voter = voter;
        Some(changes)
    }
}

fn update<T>(records: &mut BTreeMap<u64, T>, changes: Numbered<T>) {
    for (number, record) in changes {
        match record {
            Some(record) => records.insert(number, record),
            None => records.remove(&number),
        };
    }
}

fn head(peer: PeerName, ring: &Ring) -> PersistedHead {
    PersistedHead {
        peer,
        range: ring.range,
        seeds: ring.seeds.clone(),
    }
}

/// Returns the entries that differ. Both slices must be sorted by token.
fn difference(
    old: &[AddressRingEntry],
    new: &[AddressRingEntry],
) -> BTreeMap<Address, Option<AddressRingEntry>> {
    let mut changes = BTreeMap::new();
    let mut old = old.iter().peekable();
    for entry in new {
        while let Some(gone) = old.next_if(|o| o.token < entry.token) {
            changes.insert(gone.token, None);
        }
        if old.next_if(|o| o.token == entry.token) != Some(entry) {
            changes.insert(entry.token, Some(*entry));
        }
    }

    changes.extend(old.map(|gone| (gone.token, None)));
    changes
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use weave_types::address::Cidr;

    use super::*;

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number).unwrap()
    }

    fn any_state() -> impl Strategy<Value = PersistedIpam> {
        let entries = proptest::collection::btree_map(0..20u32, (1..4u64, 0..3u32), 0..12);
        let owned = proptest::collection::btree_map(0..20u64, 0..3u32, 0..12);
        let seeds = proptest::collection::vec(1..4u64, 0..2);

        (entries, owned, seeds, proptest::option::of(0..2u64)).prop_map(
            |(entries, owned, seeds, uid)| {
                let range = Range { start: 0, end: 64 };
                let seeds = seeds.into_iter().map(name).collect();
                let mut state = PersistedIpam::new(PersistedHead {
                    peer: name(1),
                    range,
                    seeds,
                });

                state.ring.entries = entries
                    .into_iter()
                    .map(|(token, (peer, version))| AddressRingEntry {
                        token,
                        peer: name(peer),
                        version,
                        free: 0,
                        lease_server: None,
                    })
                    .collect();

                let record = |n: u64, addr| OwnedRecord {
                    id: n.to_string().into(),
                    is_container: false,
                    cidrs: vec![Cidr {
                        addr,
                        prefix_len: 24,
                    }],
                };
                state.owned = owned
                    .into_iter()
                    .map(|(n, addr)| (n, record(n, addr)))
                    .collect();

                state.voter = uid.map(|uid| Voter {
                    uid,
                    claims: Default::default(),
                });

                state
            },
        )
    }

    fn owners(old: &PersistedIpam, new: &PersistedIpam) -> BTreeMap<u64, Option<OwnedRecord>> {
        let numbers = old.owned.keys().chain(new.owned.keys());
        let changed = numbers.filter(|n| old.owned.get(n) != new.owned.get(n));
        changed.map(|n| (*n, new.owned.get(n).cloned())).collect()
    }

    proptest! {
        /// Each change set turns one state into the next and contains only the differences.
        #[test]
        fn changes_lead_from_one_state_to_the_next(states in proptest::collection::vec(any_state(), 2..6)) {
            let mut disk = None;
            IpamChanges::all(states[0].clone()).apply(&mut disk);
            prop_assert_eq!(disk.as_ref(), Some(&states[0]));

            let mut saved = LastSavedState::from_persisted(&states[0]);
            for pair in states.windows(2) {
                let (old, new) = (&pair[0], &pair[1]);
                let changes = saved.advance(new.peer, &new.ring, owners(old, new), BTreeMap::new(), new.voter.clone());
                prop_assert_eq!(changes.is_none(), old == new);

                if let Some(changes) = changes {
                    for entry in changes.entries.values().flatten() {
                        prop_assert!(!old.ring.entries.contains(entry));
                    }
                    changes.apply(&mut disk);
                }
                prop_assert_eq!(disk.as_ref(), Some(new));

                let again = saved.advance(new.peer, &new.ring, BTreeMap::new(), BTreeMap::new(), new.voter.clone());
                prop_assert_eq!(again, None);
            }
        }
    }
}
