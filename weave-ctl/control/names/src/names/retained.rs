//! Entries of peers that have vanished from the topology (control.md 2.2). Usually the peer's
//! daemon or a relay's daemon is just restarting, and the containers keep running. Such entries are
//! therefore *retained*: they still answer queries, but are not gossiped. That lasts until the peer
//! sends its names again, leaves for good, or stays away for too long.

use std::sync::Arc;
use std::time::Duration;

use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::name::PeerName;

use super::{MAX_ENTRIES, Names};
use crate::entry::{DnsEntryId, DnsEntryState};

/// Time for which entries are retained. It outlasts the restart of a daemon, but must be short,
/// because the whole host may have failed.
const RETENTION: Duration = Duration::from_secs(60);
/// Once a returning peer has sent its first name, its retained entries stay this long while it
/// sends the rest.
const RESEND_TIME: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct RetainedDnsEntry {
    state: DnsEntryState,
    until: Now,
}

impl Names {
    /// Takes the entries of a peer that has vanished out of the gossip, without tombstones.
    pub(crate) fn forget(&mut self, now: Now, peer: PeerName) {
        let theirs: Vec<_> = self
            .of_origin(peer)
            .map(|(id, state)| (Arc::clone(id), state))
            .collect();
        for (id, _) in &theirs {
            self.remove_entry(id);
        }
        self.pending.retain(|id, _| id.origin() != peer);

        if self.departing.remove(&peer) {
            return;
        }

        let room = MAX_ENTRIES.saturating_sub(self.retained.len());
        let until = now + RETENTION;
        for (id, state) in theirs.into_iter().take(room) {
            self.index_address(&id);
            self.retained.insert(id, RetainedDnsEntry { state, until });
        }
    }

    /// Notes that a peer has left for good, or is about to. Its entries are not retained.
    pub fn mark_departed(&mut self, out: &dyn ChannelContext, peer: PeerName) {
        if out.is_known(peer) {
            self.departing.insert(peer);
        }
        self.release_where(|id, _| id.origin() == peer);
    }

    pub(super) fn expire_retained(&mut self, now: Now) {
        // Expire a peer's retained entries soon after it returns. If it was restored from a backup
        // or has lost its data, it sends no tombstones for the names that it has forgotten.
        for (id, retained) in &mut self.retained {
            if self.by_origin.contains_key(&id.origin()) {
                retained.until = retained.until.min(now + RESEND_TIME);
            }
        }

        self.release_where(|_, retained| retained.until <= now);
    }

    fn release_where(&mut self, predicate: impl Fn(&DnsEntryId, &RetainedDnsEntry) -> bool) {
        let gone: Vec<_> = self
            .retained
            .extract_if(.., |id, retained| predicate(id, retained))
            .collect();
        for (id, _) in gone {
            self.unindex_address(&id);
            self.mark_answer_changed(&id);
        }
    }

    pub(super) fn retained_state(&self, id: &DnsEntryId) -> Option<DnsEntryState> {
        self.retained.get(id).map(|retained| retained.state)
    }

    /// Returns the retained entries of a lower-cased hostname, tombstones included.
    pub(super) fn retained_named<'a>(
        &'a self,
        lower: &'a str,
    ) -> impl Iterator<Item = (&'a DnsEntryId, DnsEntryState)> {
        let from = self
            .retained
            .range::<DnsEntryId, _>(DnsEntryId::lower_bound(lower)..);
        from.map_while(move |(id, retained)| {
            (**id.lower() == *lower).then_some((&**id, retained.state))
        })
    }
}
