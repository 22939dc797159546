//! Topology table: all known peers with their connections (wire.md 4.2).
//!
//! `TopologyTable` stores one record for each peer, including the local one. It merges received
//! records within fixed limits, keeps the short-ID table and the checksum up to date, and removes
//! peers that have become unreachable.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_types::name::PeerName;

use super::reconcile::Checksum;
use super::reconcile::history::RecordHistory;
use super::reconcile::topology::{record_version, signed_bytes};
use super::short_ids::{ClaimEffect, ShortIds};
use super::signing::{MemberKeys, SignedSubject};
use super::summary::{ConnectionSummary, PeerSummary};
use super::{records, serial};

/// Maximum number of peers, including this one: there are no more short IDs than this.
pub(crate) const MAX_PEERS: usize = 4096;
/// Number of table entries reserved for peers that connect directly, so that records learnt through
/// gossip cannot fill the table.
const RESERVED: usize = 256;
/// Maximum number of connections of all peers together: a full mesh of 1000 peers has fewer.
pub(crate) const MAX_LINKS: usize = 1 << 20;
/// Maximum length of a nickname, in bytes; longer ones are truncated.
pub const MAX_NICKNAME: usize = 256;
/// Maximum length of a textual address, in bytes; longer ones are replaced by an empty text.
pub(crate) const MAX_ADDRESS: usize = 64;

/// Result of applying a topology update.
#[derive(Debug, Default)]
pub(crate) struct AppliedTopology {
    /// Peers whose records were new or newer, and need to be forwarded.
    pub(crate) changed: BTreeSet<PeerName>,
    /// All peers of the update that are in the table now.
    pub(crate) mentioned: BTreeSet<PeerName>,
    /// Changes of the short-ID table.
    pub(crate) short_ids: Vec<ClaimEffect>,
    /// Version and UID of a record in this peer's name that this peer has not made: from an earlier
    /// process (wire.md 4.2.5), from a clone, or forged.
    pub(crate) foreign_record: Option<(u64, u64)>,
    /// Number of entries refused because a limit was reached.
    pub(crate) refused: usize,
}

/// Totals over all records. They are updated with each change, to avoid scanning the whole table.
#[derive(Debug, Default)]
struct TopologyTotals {
    links: usize,
    checksum: Checksum,
    /// Number of published records with each full mesh limit.
    limits: BTreeMap<u32, usize>,
}

impl TopologyTotals {
    fn add(&mut self, peer: &PeerSummary) {
        self.links += peer.connections.len();
        if let Some(version) = record_version(peer) {
            self.checksum.add(peer.name.as_u64(), version);
            *self
                .limits
                .entry(peer.full_mesh_limit.unwrap_or(u32::MAX))
                .or_default() += 1;
        }
    }

    fn remove(&mut self, peer: &PeerSummary) {
        self.links -= peer.connections.len();
        if let Some(version) = record_version(peer) {
            self.checksum.remove(peer.name.as_u64(), version);
            let limit = peer.full_mesh_limit.unwrap_or(u32::MAX);
            let others = self.limits.remove(&limit).filter(|count| *count > 1);
            self.limits.extend(others.map(|count| (limit, count - 1)));
        }
    }
}

/// Topology table. One entry is the local peer's own.
#[derive(Debug)]
pub(crate) struct TopologyTable {
    own: PeerName,
    table: BTreeMap<PeerName, PeerSummary>,
    totals: TopologyTotals,
    short_ids: ShortIds,
    history: BTreeMap<PeerName, RecordHistory>,
    /// Peers whose records are refused. Used in a cluster without host keys.
    pub(crate) excluded: BTreeSet<PeerName>,
    /// Host keys, used to sign the local record. In a locked cluster (one that requires host keys),
    /// only records signed by a member are accepted.
    keys: Option<Arc<dyn MemberKeys>>,
    /// Whether a record was refused for its signature since the keys last changed.
    has_refused: bool,
}

impl TopologyTable {
    /// Creates a table that contains only this peer.
    #[must_use]
    pub(crate) fn new(own: PeerSummary) -> Self {
        let mut short_ids = ShortIds::default();
        short_ids.set_near(own.name, true, None);
        if let Some(id) = own.short_id {
            short_ids.claim(id, own.name);
        }

        let mut totals = TopologyTotals::default();
        totals.add(&own);

        Self {
            own: own.name,
            history: BTreeMap::from([(own.name, RecordHistory::new(&own))]),
            table: BTreeMap::from([(own.name, own)]),
            totals,
            short_ids,
            excluded: BTreeSet::new(),
            keys: None,
            has_refused: false,
        }
    }

    /// Returns the host keys.
    pub(crate) fn keys(&self) -> Option<&dyn MemberKeys> {
        self.keys.as_deref()
    }

    /// Returns whether only signed records are accepted.
    pub(crate) fn is_locked(&self) -> bool {
        self.keys().is_some_and(MemberKeys::is_locked)
    }

    /// Replaces the host keys. Returns whether any record was refused under the previous keys, in
    /// which case it is worth fetching again from the neighbours.
    pub(crate) fn set_keys(&mut self, keys: Arc<dyn MemberKeys>) -> bool {
        self.short_ids.prefers_derived = keys.is_locked();
        self.keys = Some(keys);
        std::mem::take(&mut self.has_refused)
    }

    /// Returns whether a peer may have an entry.
    pub(crate) fn is_welcome(&self, name: PeerName) -> bool {
        let is_member = self
            .keys()
            .is_none_or(|keys| !keys.is_locked() || keys.is_member(name));
        name == self.own || (is_member && !self.excluded.contains(&name))
    }

    /// Returns whether a received record has a valid signature from its peer, or needs none in this
    /// cluster.
    fn is_genuine(&self, summary: &PeerSummary) -> bool {
        let Some(keys) = self.keys().filter(|keys| keys.is_locked()) else {
            return true;
        };

        let signature = summary.signature.as_ref();
        keys.accepts(
            summary.name,
            SignedSubject::Topology,
            &signed_bytes(summary),
            signature,
        )
    }

    /// Returns the record of a peer.
    #[must_use]
    pub(crate) fn get(&self, name: PeerName) -> Option<&PeerSummary> {
        self.table.get(&name)
    }

    /// Returns the latest changes of a peer's record.
    #[must_use]
    pub(crate) fn history(&self, name: PeerName) -> Option<&RecordHistory> {
        self.history.get(&name)
    }

    /// All records, ordered by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PeerSummary> {
        self.table.values()
    }

    /// Number of peers, including this one.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns the checksum of the versions of all records.
    #[must_use]
    pub(crate) fn checksum(&self) -> Checksum {
        self.totals.checksum
    }

    /// Returns the largest number of peers with which any peer wants a full mesh.
    #[must_use]
    pub(crate) fn full_mesh_limit(&self) -> usize {
        let highest = self.totals.limits.last_key_value();
        highest.map_or(u32::MAX, |(limit, _)| *limit) as usize
    }

    /// Returns whether there are too many peers for a full mesh.
    #[must_use]
    pub(crate) fn is_partial(&self) -> bool {
        self.len() > self.full_mesh_limit()
    }

    /// Returns whether the table has no room for another peer.
    #[must_use]
    pub(crate) fn is_full(&self) -> bool {
        self.table.len() >= MAX_PEERS
    }

    /// Returns whether the table has no room for another peer learnt from gossip.
    fn is_full_for_gossip(&self) -> bool {
        self.table.len() >= MAX_PEERS - RESERVED
    }

    /// Returns the ownership table of the short IDs.
    #[must_use]
    pub(crate) fn short_ids(&self) -> &ShortIds {
        &self.short_ids
    }

    /// Returns the nickname of a peer; empty if it is unknown.
    pub(crate) fn nickname(&self, name: PeerName) -> &str {
        self.get(name).map_or("", |peer| &peer.nickname)
    }

    /// Formats a peer as `name(nickname)`.
    #[must_use]
    pub(crate) fn full_name(&self, name: PeerName) -> String {
        format!("{name}({})", self.nickname(name))
    }

    /// Records that a connection with this peer has begun or ended.
    pub(crate) fn set_neighbour(&mut self, name: PeerName, is_neighbour: bool) -> ClaimEffect {
        let id = self.get(name).and_then(|peer| peer.short_id);
        self.short_ids.set_near(name, is_neighbour, id)
    }

    /// Changes the local record and increments its version (wire.md 1.5).
    pub(crate) fn change_own(&mut self, change: impl FnOnce(&mut PeerSummary)) {
        if let Some(own) = self.table.get_mut(&self.own) {
            let before = own.clone();
            change(own);
            own.connections.sort_by_key(|c| c.name);
            own.version = own.version.wrapping_add(1);

            let keys = self.keys.as_ref();
            own.signature = keys.map(|keys| keys.sign(SignedSubject::Topology, &signed_bytes(own)));

            self.totals.remove(&before);
            self.totals.add(own);
            if let Some(history) = self.history.get_mut(&self.own) {
                history.record_change(&before, own);
            }
        }
    }

    /// Changes the short ID in the local record.
    pub(crate) fn change_own_short_id(&mut self, id: weave_types::name::ShortId) {
        if let Some(old) = self.get(self.own).and_then(|p| p.short_id) {
            self.short_ids.release(old, self.own);
        }
        self.short_ids.claim(id, self.own);
        self.change_own(|own| own.short_id = Some(id));
    }

    /// Adds a peer that has connected; has no effect if the peer is known.
    pub(crate) fn add_connected(&mut self, mut peer: PeerSummary) -> Option<ClaimEffect> {
        if self.is_full() || self.table.contains_key(&peer.name) {
            return None;
        }

        truncate_text(&mut peer.nickname, MAX_NICKNAME);
        let effect = peer.short_id.map(|id| self.short_ids.claim(id, peer.name));
        self.totals.add(&peer);
        self.table.insert(peer.name, peer);
        effect
    }

    /// Returns whether [`Self::apply`] would use this record. Its connections are not considered.
    #[must_use]
    pub(crate) fn accepts(&self, summary: &PeerSummary) -> bool {
        let known = self.get(summary.name);
        summary.name != self.own && known.is_none_or(|known| is_newer(summary, known))
    }

    /// Merges received topology records into the table, keeping the newer version of each (wire.md
    /// 4.2.3).
    pub(crate) fn apply(&mut self, mut update: Vec<PeerSummary>) -> AppliedTopology {
        let mut applied = AppliedTopology::default();
        let received = update.len();
        update.retain(|summary| self.is_genuine(summary));
        applied.refused = received - update.len();
        self.has_refused |= applied.refused > 0;

        let mut new = BTreeSet::new();
        for summary in &update {
            if self.table.contains_key(&summary.name) || !self.is_welcome(summary.name) {
                continue;
            }
            if self.is_full_for_gossip() {
                applied.refused += 1;
                continue;
            }
            self.table.insert(summary.name, placeholder(summary.name));
            new.insert(summary.name);
        }

        for summary in update {
            let name = summary.name;
            let Some(known) = self.table.get(&name) else {
                continue;
            };

            applied.mentioned.insert(name);
            if name == self.own {
                let differs = summary.uid != known.uid;
                let foreign =
                    records::correction(known.version, summary.version, differs, u64::MAX)
                        .is_some();
                let is_latest = applied
                    .foreign_record
                    .is_none_or(|(version, _)| order(summary.version, version).is_gt());
                if foreign && is_latest {
                    applied.foreign_record = Some((summary.version, summary.uid));
                }
            } else if new.remove(&name) || is_newer(&summary, known) {
                self.replace(summary, &mut applied);
                applied.changed.insert(name);
            }
        }

        applied
    }

    fn replace(&mut self, mut summary: PeerSummary, applied: &mut AppliedTopology) {
        let name = summary.name;
        let old = self.get(name);
        let (old_id, old_links) = old.map_or((None, 0), |p| (p.short_id, p.connections.len()));
        if let Some(old) = old.filter(|old| old.uid == summary.uid && summary.signature.is_none()) {
            summary.restore_from(old);
        }

        if old_id != summary.short_id {
            let released = old_id.map(|id| self.short_ids.release(id, name));
            let claimed = summary.short_id.map(|id| self.short_ids.claim(id, name));
            // In a partial mesh, don't report a new peer's short ID yet. It matters only once the
            // peer has a route, and reporting it now would rebuild the forwarding tables twice.
            let claimed = claimed.filter(|claimed| {
                let can_wait = self.is_partial() && old_id.is_none() && claimed.displaced.is_none();
                !can_wait
            });
            applied
                .short_ids
                .extend(released.into_iter().chain(claimed));
        }

        truncate_text(&mut summary.nickname, MAX_NICKNAME);
        let links = std::mem::take(&mut summary.connections);
        summary.connections = self.admit_links(name, links, old_links, applied);

        self.totals.add(&summary);
        let history = self.history.entry(name);
        match self.table.get(&name) {
            Some(old) => history.or_default().record_change(old, &summary),
            None => *history.or_default() = RecordHistory::new(&summary),
        }
        if let Some(old) = self.table.insert(name, summary) {
            self.totals.remove(&old);
        }
    }

    /// Returns the connections that can be stored, sorted. Unknown remote ends are added as
    /// placeholders: records that contain only a name. `freed` is the number of connections in the
    /// record being replaced.
    fn admit_links(
        &mut self,
        from: PeerName,
        mut links: Vec<ConnectionSummary>,
        freed: usize,
        applied: &mut AppliedTopology,
    ) -> Vec<ConnectionSummary> {
        let given = links.len();
        links.sort_by_key(|l| l.name);
        links.dedup_by_key(|l| l.name);

        let room = (MAX_LINKS + freed).saturating_sub(self.totals.links);
        let mut kept = Vec::with_capacity(links.len().min(room));
        for mut link in links {
            if link.name == from || kept.len() >= room {
                continue;
            }
            if !self.table.contains_key(&link.name) && self.is_welcome(link.name) {
                if self.is_full_for_gossip() {
                    continue;
                }
                self.table.insert(link.name, placeholder(link.name));
            }
            if link.remote_addr.len() > MAX_ADDRESS {
                link.remote_addr.clear();
            }
            kept.push(link);
        }

        applied.refused += given - kept.len();
        kept
    }

    /// Returns the peers that a chain of recorded connections reaches, starting from this peer and
    /// from `connecting`.
    pub(crate) fn reachable(&self, connecting: Option<PeerName>) -> BTreeSet<PeerName> {
        let mut worklist: Vec<_> = connecting
            .filter(|name| self.table.contains_key(name))
            .into_iter()
            .collect();
        worklist.push(self.own);
        let mut reached: BTreeSet<PeerName> = worklist.iter().copied().collect();
        while reached.len() < self.table.len()
            && let Some(name) = worklist.pop()
        {
            for link in self.table.get(&name).map_or(&[][..], |p| &p.connections) {
                let is_present = self.table.contains_key(&link.name) && self.is_welcome(link.name);
                if is_present && reached.insert(link.name) {
                    worklist.push(link.name);
                }
            }
        }

        reached
    }

    /// Removes every peer that is not [reachable](Self::reachable) (wire.md 4.2.6).
    pub(crate) fn collect_garbage(
        &mut self,
        connecting: Option<PeerName>,
    ) -> (Vec<PeerSummary>, Vec<ClaimEffect>) {
        let reached = self.reachable(connecting);
        let gone = self.table.extract_if(.., |name, _| !reached.contains(name));
        let removed: Vec<PeerSummary> = gone.map(|(_, peer)| peer).collect();
        let mut effects = Vec::new();
        for peer in &removed {
            self.totals.remove(peer);
            self.history.remove(&peer.name);
            effects.extend(
                peer.short_id
                    .map(|id| self.short_ids.release(id, peer.name)),
            );
        }

        (removed, effects)
    }
}

fn placeholder(name: PeerName) -> PeerSummary {
    PeerSummary::unpublished(name, "", 0, None)
}

fn is_newer(received: &PeerSummary, known: &PeerSummary) -> bool {
    // Any published record replaces a placeholder, which has version 0.
    if known.version == 0 && received.version != 0 {
        return true;
    }
    match order(received.version, known.version).then(received.uid.cmp(&known.uid)) {
        Ordering::Greater => true,
        Ordering::Equal => {
            (received.short_id.is_some() && known.short_id.is_none())
                || (received.full_mesh_limit.is_some() && known.full_mesh_limit.is_none())
        }
        Ordering::Less => false,
    }
}

fn order(a: u64, b: u64) -> Ordering {
    serial::order(a, b, u64::MAX)
}

/// Truncates a text to at most `limit` bytes, at a character boundary.
fn truncate_text(text: &mut String, limit: usize) {
    text.truncate(text.floor_char_boundary(limit));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_types::name::ShortId;

    use super::*;

    fn name(n: u64) -> PeerName {
        PeerName::from_u64(n).unwrap()
    }

    fn summary(n: u64, uid: u64, version: u64, short: Option<u64>, links: &[u64]) -> PeerSummary {
        let link = |to: &u64| ConnectionSummary {
            name: name(*to),
            remote_addr: format!("10.0.0.{to}:6783"),
            outbound: true,
            established: true,
            on_demand: false,
        };
        PeerSummary {
            name: name(n),
            nickname: format!("host{n}"),
            uid,
            version,
            short_id: short.and_then(ShortId::new),
            connections: links.iter().map(link).collect(),
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        }
    }

    fn changed(applied: &AppliedTopology) -> Vec<u64> {
        applied.changed.iter().map(|n| n.as_u64()).collect()
    }

    #[test]
    fn only_newer_records_are_accepted() {
        let mut peers = TopologyTable::new(summary(1, 11, 5, Some(1), &[]));

        let applied = peers.apply(vec![summary(2, 22, 3, None, &[1, 3])]);
        assert_eq!(changed(&applied), [2]);
        assert_eq!(
            (peers.get(name(3)).unwrap().uid, peers.len()),
            (0, 3),
            "3 is a placeholder"
        );

        for (uid, version, short, accepted) in [
            (22, 2, None, false),
            (22, 3, None, false),
            (21, 3, Some(7), false),
            (22, 3, Some(7), true),
            (22, 3, Some(8), false),
            (23, 3, None, true),
            (1, 4, None, true),
        ] {
            let applied = peers.apply(vec![summary(2, uid, version, short, &[])]);
            assert_eq!(
                !applied.changed.is_empty(),
                accepted,
                "uid {uid} version {version} short {short:?}"
            );
            assert!(applied.mentioned.contains(&name(2)));
        }

        assert!(
            peers.get(name(2)).unwrap().connections.is_empty(),
            "the whole list is replaced"
        );
        assert_eq!(
            peers.short_ids().owner(ShortId::new(7).unwrap()),
            None,
            "a lost short ID is released"
        );
    }

    #[test]
    fn foreign_records_in_the_local_name_are_reported() {
        let mut peers = TopologyTable::new(summary(1, 11, 5, None, &[]));

        assert_eq!(
            peers
                .apply(vec![summary(1, 11, 5, None, &[])])
                .foreign_record,
            None,
            "our own"
        );
        assert_eq!(
            peers
                .apply(vec![summary(1, 11, 99, None, &[])])
                .foreign_record,
            Some((99, 11)),
            "in our name, but not from us"
        );
        assert_eq!(
            peers
                .apply(vec![summary(1, 12, 4, None, &[])])
                .foreign_record,
            None,
            "older than we are"
        );
        assert_eq!(
            peers
                .apply(vec![summary(1, 12, 5, None, &[])])
                .foreign_record,
            Some((5, 12))
        );
        assert_eq!(peers.get(name(1)).unwrap().uid, 11);
    }

    #[test]
    fn unreachable_peers_are_removed() {
        let mut peers = TopologyTable::new(summary(1, 11, 0, None, &[2]));
        peers.add_connected(summary(2, 22, 0, None, &[]));
        peers.apply(vec![
            summary(2, 22, 1, None, &[3]),
            summary(3, 3, 1, Some(3), &[]),
            summary(4, 4, 1, Some(4), &[1]),
        ]);

        let (gone, effects) = peers.collect_garbage(None);
        assert_eq!(
            gone.iter().map(|p| p.name).collect::<Vec<_>>(),
            [name(4)],
            "4 leads to us, but we not to it"
        );
        assert_eq!(effects.len(), 1);
        assert_eq!(peers.short_ids().owner(ShortId::new(4).unwrap()), None);
        assert!(peers.collect_garbage(None).0.is_empty());
    }

    #[test]
    fn the_table_is_limited() {
        let mut peers = TopologyTable::new(summary(1, 11, 0, None, &[]));
        let mut long = summary(2, 1, 1, None, &[2, 3, 3]);
        long.nickname = "é".repeat(1000);
        for link in &mut long.connections {
            link.remote_addr = "9".repeat(65);
        }

        assert_eq!(
            peers.apply(vec![long]).refused,
            1 + 1,
            "a link to itself, and one given twice"
        );

        let kept = peers.get(name(2)).unwrap();
        assert_eq!((kept.nickname.len(), kept.connections.len()), (256, 1));
        assert_eq!(kept.connections[0].remote_addr, "");

        let many: Vec<u64> = (10..6000).collect();
        peers.apply(vec![summary(2, 1, 2, None, &many)]);
        assert_eq!(peers.len(), MAX_PEERS - RESERVED);
        assert!(peers.apply(vec![summary(9999, 1, 1, None, &[])]).refused > 0);
        peers.add_connected(summary(9999, 1, 1, None, &[]));
        assert!(
            peers.get(name(9999)).is_some(),
            "direct connections use the reserve"
        );

        for n in 10..2000 {
            peers.apply(vec![summary(n, 1, 1, None, &many[..1000])]);
        }
        assert!(peers.totals.links <= MAX_LINKS);
        assert_eq!(
            peers.totals.links,
            peers.iter().map(|p| p.connections.len()).sum::<usize>()
        );
    }
}
