//! Merging of the entries that other peers send (control.md 2.2).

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
    /// Merges a received entry (control.md 2.2, steps 2 to 4).
    pub(crate) fn merge_entry(
        &mut self,
        out: &dyn ChannelContext,
        received: ReceivedDnsEntry,
        result: &mut MergeResult,
    ) {
        if !self.is_acceptable(&received) {
            return self.skip(1);
        }

        let ReceivedDnsEntry {
            id,
            mut state,
            mut age,
            mut signature,
        } = received;
        let now = out.now();
        self.latest = now;
        let stored = self.stored(&id);

        let mut corrects = false;
        if id.origin() == self.local_peer {
            // Only this host changes its entries: another version stems from an earlier run of this
            // daemon.
            if let Some((id, stored)) = stored {
                if self.correct_own_entry(&id, stored, state) {
                    result.corrected.insert(Arc::clone(&id));
                }
                result.present.insert(id);
                return;
            }

            if state.is_live() {
                state = DnsEntryState {
                    version: state.next_version(),
                    tombstone: tombstone(out),
                };
                age = Duration::ZERO;
                signature = None;
                corrects = true;
            }
        } else if !out.is_known(id.origin()) {
            // The signature is verified only for entries that are later than the stored one, so no
            // others may be kept.
            if stored.is_none_or(|(_, stored)| state.is_later_than(stored.state)) {
                self.add_pending(
                    now,
                    ReceivedDnsEntry {
                        id,
                        state,
                        age,
                        signature,
                    },
                );
            }
            return;
        }

        let expires = now + TOMBSTONE_LIFE.saturating_sub(age);
        let id = match stored {
            Some((id, stored)) if state.is_later_than(stored.state) => {
                // A deletion that is news here may be news to other peers too, so its tombstone
                // gets the full lifetime, whatever its age.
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
                if corrects {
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
