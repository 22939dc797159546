//! Merging of the DNS entries that other peers send (control.md 2.2).
//!
//! The later version of an entry wins, except that this host corrects wrong versions of its own
//! entries. Entries of a peer that is not in the topology yet wait as `PendingDnsEntry` until it
//! appears.

use std::sync::Arc;
use std::time::Duration;

use weave_mesh::channel::ChannelContext;
use weave_mesh::records::correction;
use weave_mesh::signing::Signature;
use weave_types::Now;

use super::{Ids, MAX_PENDING, Names, PENDING_LIFE, StoredDnsEntry, TOMBSTONE_LIFE, tombstone};
use crate::entry::{DnsEntryId, DnsEntryState, MAX_VERSION};

/// Entry received from another peer.
#[derive(Debug, Clone)]
pub(crate) struct ReceivedDnsEntry {
    pub(crate) id: DnsEntryId,
    pub(crate) state: DnsEntryState,
    /// Time since the deletion; zero for a live entry.
    pub(crate) age: Duration,
    pub(crate) signature: Option<Signature>,
}

/// Result of merging received entries.
#[derive(Debug, Default)]
pub(crate) struct MergeResult {
    /// Entries that were new or newer than the local ones.
    pub(crate) merged: Ids,
    /// Entries of this host that other peers had wrong; their correction must be broadcast.
    pub(crate) corrected: Ids,
    /// All received entries that are in the table now.
    pub(crate) present: Ids,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PendingDnsEntry {
    stored: StoredDnsEntry,
    signature: Option<Signature>,
    until: Now,
}

impl Names {
    /// Merges a received entry into the table, and records the outcome in `result` (control.md
    /// 2.2).
    pub(crate) fn merge_entry(
        &mut self,
        out: &dyn ChannelContext,
        mut received: ReceivedDnsEntry,
        result: &mut MergeResult,
    ) {
        if !self.is_acceptable(&received) {
            return self.skip(1);
        }

        let now = out.now();
        self.latest = now;
        let stored = self.stored(&received.id);

        let mut is_correction = false;
        if received.id.origin() == self.local_peer {
            // Only this host changes its own entries, so a different version must come from an
            // earlier run of this daemon. Override it with the current state, or with a tombstone
            // if the entry no longer exists.
            if let Some((id, stored)) = stored {
                if self.correct_own_entry(&id, stored, received.state) {
                    result.corrected.insert(Arc::clone(&id));
                }
                result.present.insert(id);
                return;
            }

            if received.state.is_live() {
                received.state = DnsEntryState {
                    version: received.state.next_version(),
                    tombstone: tombstone(out),
                };
                received.age = Duration::ZERO;
                received.signature = None;
                is_correction = true;
            }
        } else if !out.is_known(received.id.origin()) {
            // Keep the entry only if it is later than the stored one, because the signatures of
            // other entries have not been verified.
            if stored.is_none_or(|(_, stored)| received.state.is_later_than(stored.state)) {
                self.add_pending(now, received);
            }
            return;
        }

        self.store_if_later(now, received, stored, is_correction, result);
    }

    /// Stores `received` if it is later than the `stored` entry, or is new and fits into the table.
    /// `is_correction` marks a tombstone that this host has made for an obsolete entry of its own.
    fn store_if_later(
        &mut self,
        now: Now,
        received: ReceivedDnsEntry,
        stored: Option<(Arc<DnsEntryId>, StoredDnsEntry)>,
        is_correction: bool,
        result: &mut MergeResult,
    ) {
        let ReceivedDnsEntry {
            id,
            state,
            age,
            signature,
        } = received;

        let expires = now + TOMBSTONE_LIFE.saturating_sub(age);
        let id = match stored {
            Some((id, stored)) if state.is_later_than(stored.state) => {
                // If this host has only just learned of a deletion, other peers may not know of it
                // either. So give the tombstone its full lifetime, whatever its age.
                let late = stored.state.is_live() && !state.is_live();
                self.set(
                    &id,
                    state,
                    if late { now + TOMBSTONE_LIFE } else { expires },
                );
                self.keep_signature(&id, signature);
                result.merged.insert(Arc::clone(&id));
                id
            }
            Some((id, _)) => id,
            None if !state.is_live() && expires <= now => return,
            None if !self.make_room(now, id.origin()) => return self.skip(1),
            None => {
                let id = Arc::new(id);
                self.set(&id, state, expires);
                self.keep_signature(&id, signature);
                if is_correction {
                    result.corrected.insert(Arc::clone(&id))
                } else {
                    result.merged.insert(Arc::clone(&id))
                };
                id
            }
        };

        result.present.insert(id);
    }

    /// Raises the version of one of this host's entries if the `received` state would otherwise
    /// prevail. Returns whether it did.
    fn correct_own_entry(
        &mut self,
        id: &Arc<DnsEntryId>,
        stored: StoredDnsEntry,
        received: DnsEntryState,
    ) -> bool {
        let differs = received.tombstone != stored.state.tombstone;
        let Some(version) =
            correction(stored.state.version, received.version, differs, MAX_VERSION)
        else {
            return false;
        };

        let state = DnsEntryState {
            version,
            ..stored.state
        };
        self.set(id, state, stored.expires);
        true
    }

    /// Keeps an entry of a peer that is not in the topology: the peer has left, or has joined only
    /// now.
    fn add_pending(&mut self, now: Now, received: ReceivedDnsEntry) {
        let ReceivedDnsEntry {
            id,
            state,
            age,
            signature,
        } = received;
        let expires = now + TOMBSTONE_LIFE.saturating_sub(age);
        let stored = StoredDnsEntry { state, expires };

        let has_room = self.pending.len() < MAX_PENDING;
        match self.pending.get_mut(&id) {
            Some(known) if state.is_later_than(known.stored.state) => {
                known.stored = stored;
                known.signature = signature;
            }
            Some(_) => {}
            None if has_room => {
                let until = now + PENDING_LIFE;
                self.pending.insert(
                    Arc::new(id),
                    PendingDnsEntry {
                        stored,
                        signature,
                        until,
                    },
                );
            }
            None => self.skip(1),
        }
    }

    /// Merges pending entries of peers that have joined the topology.
    pub fn merge_pending(&mut self, out: &mut dyn ChannelContext) {
        let now = out.now();
        self.pending.retain(|_, pending| pending.until > now);
        let known: Vec<(Arc<DnsEntryId>, PendingDnsEntry)> = self
            .pending
            .extract_if(.., |id, _| out.is_known(id.origin()))
            .collect();

        let mut result = MergeResult::default();
        for (id, pending) in known {
            let PendingDnsEntry {
                stored, signature, ..
            } = pending;
            let received = ReceivedDnsEntry {
                id: Arc::unwrap_or_clone(id),
                state: stored.state,
                signature,
                age: TOMBSTONE_LIFE.saturating_sub(stored.expires.saturating_sub(now)),
            };
            self.merge_entry(out, received, &mut result);
        }

        if !result.merged.is_empty() {
            self.changed.extend(result.merged.iter().map(|id| id.key()));
            out.gossip(crate::gossip::partial_gossip(result.merged));
        }
        self.announce(out, result.corrected);
    }
}
