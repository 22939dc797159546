//! Keeps DNS answers stable while this daemon or another peer's daemon restarts (control.md 2.2).
//!
//! A peer without a route is *away* for [`RESTART_TIME`], and still counts as reachable. The store
//! lists the reachable peers, and which of them answer for each *subject*: a name, or the address
//! of a reverse lookup. After a start, all saved peers are away and all saved subjects are
//! *expected*, until the peers have sent them again. Nothing is ever answered from the store, which
//! may be outdated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_names::gaps::{ExpectedNames, ZoneGaps};
use weave_types::Now;
use weave_types::address::IpNetwork;
use weave_types::name::PeerName;

use crate::Updates;

/// Prefix of the keys in the store. The rest of the key is a name or an address, and the value is a
/// list of peers.
pub(crate) const PREFIX: &str = "remote-name:";
/// Pseudo-subject under which the list of reachable peers is saved.
const ALL_PEERS: &str = "";
/// Maximum number of saved subjects.
const MAX_SUBJECTS: usize = 20_000;
/// Time within which a daemon restarts and is connected again.
const RESTART_TIME: Duration = Duration::from_secs(15);
/// Time for which new names are awaited after all peers and expected subjects are back.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// If nothing arrives for this long, the names still expected from connected peers are assumed to
/// have been deleted.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval between saves. In a busy cluster, more frequent saves would delay the saving of
/// address allocations.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Peers by subject.
pub(crate) type Origins = BTreeMap<String, BTreeSet<PeerName>>;

/// Wait for the other peers after a start.
struct StartupWait {
    /// Subjects, each with the peers that have sent it so far.
    expected: Origins,
    /// Time at which an expected peer, name or address last arrived.
    progress_at: Now,
    ends: Now,
}

/// Reachability of the other peers, and the subjects that are expected from them after a start.
pub(crate) struct RemoteNames {
    /// Allocation ranges.
    ranges: Vec<IpNetwork>,
    /// Other peers with a unicast route.
    routed: BTreeSet<PeerName>,
    /// Peers that are away, each with the time at which it becomes unreachable.
    away: BTreeMap<PeerName, Now>,
    wait: Option<StartupWait>,
    /// Whether the zone has been told about the current set of missing names.
    is_published: bool,
    /// Content of the store, including `unsaved`.
    saved: Origins,
    unsaved: Updates,
    next_save: Now,
}

impl RemoteNames {
    pub(crate) fn restore(now: Now, saved: Origins, ranges: Vec<IpNetwork>) -> Self {
        let ends = now + RESTART_TIME;
        let peers = saved.get(ALL_PEERS).into_iter().flatten();
        let subjects = saved.keys().filter(|subject| *subject != ALL_PEERS);
        let wait = StartupWait {
            expected: subjects
                .map(|subject| (subject.clone(), BTreeSet::new()))
                .collect(),
            progress_at: now,
            ends,
        };

        Self {
            ranges,
            routed: BTreeSet::new(),
            away: peers.map(|peer| (*peer, ends)).collect(),
            wait: (!saved.is_empty()).then_some(wait),
            is_published: false,
            saved,
            unsaved: Updates::new(),
            next_save: now,
        }
    }

    pub(super) fn is_reachable(&self, peer: PeerName) -> bool {
        self.routed.contains(&peer) || self.away.contains_key(&peer)
    }

    /// Sets the other peers that have a route. Returns those that have become reachable.
    pub(super) fn set_routed(
        &mut self,
        now: Now,
        routed: BTreeSet<PeerName>,
    ) -> BTreeSet<PeerName> {
        let new = routed
            .iter()
            .copied()
            .filter(|peer| !self.is_reachable(*peer))
            .collect();

        if let Some(wait) = &mut self.wait
            && !routed.is_subset(&self.routed)
        {
            wait.progress_at = now;
        }

        self.away.retain(|peer, _| !routed.contains(peer));
        let lost = self.routed.difference(&routed);
        self.away
            .extend(lost.map(|peer| (*peer, now + RESTART_TIME)));

        self.routed = routed;
        self.save_peers();
        new
    }

    /// Returns the peers that have become unreachable.
    pub(super) fn expire(&mut self, now: Now) -> BTreeSet<PeerName> {
        let expired: BTreeSet<_> = self
            .away
            .extract_if(.., |_, until| *until <= now)
            .map(|(peer, _)| peer)
            .collect();
        if !expired.is_empty() {
            self.save_peers();
        }
        expired
    }

    /// Sets the other peers that answer for a subject.
    pub(super) fn set_origins(&mut self, now: Now, subject: &str, origins: BTreeSet<PeerName>) {
        if let Some(wait) = &mut self.wait
            && let Some(arrived) = wait.expected.get_mut(subject)
        {
            if self
                .saved
                .get(subject)
                .is_some_and(|saved| !saved.is_subset(&origins))
            {
                *arrived = origins;
                return;
            }

            wait.expected.remove(subject);
            wait.progress_at = now;
            self.is_published = false;
        }

        if self.saved.len() < MAX_SUBJECTS || self.saved.contains_key(subject) {
            self.save(subject, origins);
        }
    }

    fn wait_deadline(&self) -> Option<Now> {
        let wait = self.wait.as_ref()?;
        if !self.away.is_empty() {
            return Some(wait.ends);
        }

        let pause = if wait.expected.is_empty() {
            SETTLE_TIME
        } else {
            SYNC_TIMEOUT
        };
        Some(wait.ends.min(wait.progress_at + pause))
    }

    /// Returns the names that may still be missing from the zone, if that has changed since the
    /// last call.
    pub(super) fn take_gaps(&mut self, now: Now) -> Option<ZoneGaps> {
        if self.wait_deadline().is_some_and(|at| at <= now)
            && let Some(wait) = self.wait.take()
        {
            for (subject, origins) in wait.expected {
                self.save(&subject, origins);
            }
        } else if self.is_published {
            return None;
        }

        self.is_published = true;
        let Some(wait) = &self.wait else {
            return Some(ZoneGaps::Nothing);
        };
        let subjects = wait.expected.keys().map(String::as_str);
        Some(ZoneGaps::OtherPeers(ExpectedNames::new(
            subjects,
            self.ranges.clone(),
        )))
    }

    fn save_peers(&mut self) {
        let peers = self
            .routed
            .iter()
            .chain(self.away.keys())
            .copied()
            .collect();
        self.save(ALL_PEERS, peers);
    }

    fn save(&mut self, subject: &str, origins: BTreeSet<PeerName>) {
        if self.saved.get(subject).unwrap_or(&BTreeSet::new()) == &origins {
            return;
        }

        let key = format!("{PREFIX}{subject}");
        if origins.is_empty() {
            self.unsaved.insert(key, None);
            self.saved.remove(subject);
        } else {
            self.unsaved.insert(key, Some(serde_json::json!(origins)));
            self.saved.insert(subject.to_owned(), origins);
        }
    }

    /// Returns the changes to save, unless others have just been saved.
    pub(crate) fn take_due(&mut self, now: Now) -> Updates {
        if self.unsaved.is_empty() || now < self.next_save {
            return Updates::new();
        }
        self.next_save = now + SAVE_INTERVAL;
        self.take_unsaved()
    }

    /// Returns all changes to save.
    pub(crate) fn take_unsaved(&mut self) -> Updates {
        std::mem::take(&mut self.unsaved)
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        let save = (!self.unsaved.is_empty()).then_some(self.next_save);
        self.away
            .values()
            .copied()
            .chain(self.wait_deadline())
            .chain(save)
            .min()
    }
}
