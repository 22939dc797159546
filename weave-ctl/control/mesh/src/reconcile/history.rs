//! Change history of a topology record, so that a neighbour can receive only the changed
//! connections.

use std::collections::{BTreeSet, VecDeque};

use weave_types::name::PeerName;

use crate::summary::PeerSummary;

/// Maximum number of remembered changes per record.
pub(crate) const MAX_CHANGES: usize = 128;

/// Latest changes of one record, made by one process of its peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordHistory {
    uid: u64,
    /// Oldest version since which the history contains every change.
    floor: u64,
    /// Version of the latest change of each connection, in order of versions.
    changes: VecDeque<(u64, PeerName)>,
}

impl RecordHistory {
    /// Starts the history of a record that was received as a whole.
    #[must_use]
    pub(crate) fn new(record: &PeerSummary) -> Self {
        Self {
            uid: record.uid,
            floor: record.version,
            changes: VecDeque::new(),
        }
    }

    /// Records the difference between two versions of the record.
    pub(crate) fn record_change(&mut self, old: &PeerSummary, new: &PeerSummary) {
        if self.uid != new.uid || old.uid != new.uid || old.version >= new.version {
            *self = Self::new(new);
            return;
        }

        // Both lists are sorted by name, so they can be compared in one pass.
        let mut old_links = old.connections.iter().peekable();
        let mut new_links = new.connections.iter().peekable();
        while let Some(name) = old_links
            .peek()
            .into_iter()
            .chain(new_links.peek())
            .map(|l| l.name)
            .min()
        {
            let before = old_links.next_if(|l| l.name == name);
            let after = new_links.next_if(|l| l.name == name);
            if before != after {
                self.log(new.version, name);
            }
        }
    }

    fn log(&mut self, version: u64, link: PeerName) {
        if let Some(earlier) = self.changes.iter().position(|(_, name)| *name == link) {
            self.changes.remove(earlier);
        }

        self.changes.push_back((version, link));
        if self.changes.len() > MAX_CHANGES
            && let Some((lost, _)) = self.changes.pop_front()
        {
            self.floor = self.floor.max(lost);
        }
    }

    /// Returns the connections that have changed since a version; `None` if the history does not
    /// reach back that far.
    #[must_use]
    pub(crate) fn since(&self, uid: u64, version: u64) -> Option<BTreeSet<PeerName>> {
        let known = uid == self.uid && version >= self.floor;
        let later = self
            .changes
            .iter()
            .rev()
            .take_while(|(at, _)| *at > version);
        known.then(|| later.map(|(_, name)| *name).collect())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::summary::ConnectionSummary;

    fn record(version: u64, links: &[(u64, bool)]) -> PeerSummary {
        let link = |(to, established): &(u64, bool)| ConnectionSummary {
            name: PeerName::from_u64(*to).unwrap(),
            remote_addr: String::new(),
            outbound: true,
            established: *established,
            on_demand: false,
        };
        PeerSummary {
            name: PeerName::from_u64(1).unwrap(),
            nickname: String::new(),
            uid: 7,
            version,
            short_id: None,
            connections: links.iter().map(link).collect(),
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        }
    }

    fn since(history: &RecordHistory, version: u64) -> Option<Vec<u64>> {
        let names = history.since(7, version)?;
        Some(names.iter().map(|n| n.as_u64()).collect())
    }

    #[test]
    fn changes_since_a_version_are_returned() {
        let states = [
            record(3, &[(2, true), (4, true)]),
            record(5, &[(2, true), (3, false), (4, true)]),
            record(6, &[(3, true), (4, true)]),
            record(9, &[(3, true), (4, true), (5, false)]),
        ];
        let mut history = RecordHistory::new(&states[0]);
        for pair in states.windows(2) {
            history.record_change(&pair[0], &pair[1]);
        }

        assert_eq!(since(&history, 2), None, "before the beginning");
        assert_eq!(since(&history, 3), Some(vec![2, 3, 5]));
        assert_eq!(since(&history, 5), Some(vec![2, 3, 5]));
        assert_eq!(since(&history, 6), Some(vec![5]));
        assert_eq!(since(&history, 9), Some(vec![]));
        assert_eq!(history.since(8, 9), None, "another incarnation");

        let restarted = PeerSummary {
            uid: 8,
            ..record(10, &[])
        };
        history.record_change(&states[3], &restarted);
        assert_eq!(
            (since(&history, 9), history.since(8, 10)),
            (None, Some(BTreeSet::new()))
        );
    }

    #[test]
    fn old_changes_are_forgotten() {
        let mut history = RecordHistory::new(&record(0, &[]));
        let mut links = Vec::new();
        for n in 1..=200 {
            let before = record(n - 1, &links);
            links.push((n + 1, true));
            history.record_change(&before, &record(n, &links));
        }

        assert_eq!(since(&history, 71), None);
        assert_eq!(since(&history, 72).unwrap().len(), MAX_CHANGES);
        assert_eq!(since(&history, 199), Some(vec![201]));
    }
}
