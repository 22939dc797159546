//! Gossip channel `weave-multicast` (wire.md 6.12): the groups to which each host listens, and from them the groups that
//! each neighbour needs. Whatever is unknown or has no room counts as listening to everything.
//!
//! # Design
//!
//! ```text
//! IGMP, MLD at the bridge ──▶ read that interface's groups ──┬─▶ filter at each port
//!                                                            └─▶ gossip ──▶ filter for each next hop of a flood
//! ```
//!
//! A message of IGMP or MLD only tells the daemon which interface to look at
//! (`weave-ctl/dataplane/reconciler/src/multicast.rs`). Its groups are read from the kernel, in the container's
//! network namespace (`weave-ctl/dataplane/linux/src/listeners.rs`). A starting daemon therefore knows all listeners
//! without asking, and there are no queries, timers or suppressed reports that could lose one. The bridge's own
//! snooping stays off: it would depend on a querier that any container can replace.
//!
//! Each host gossips one record with all its groups (`weave-ctl/control/node/src/multicast.rs`). A neighbour needs
//! the groups of all peers whose route leads through it. Floods keep their spanning trees; sleeve and the BPF
//! programs (`weave-ebpf/src/multicast.rs`) only leave out copies. Whatever is unknown, or has no room, gets every
//! group. The map counts only for 1.5 s after the daemon has last confirmed it. docs/reference/traffic.md lists the cases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_mesh::channel::ChannelContext;
use weave_mesh::core::Mesh;
use weave_mesh::reconcile::{Checksum, Version, hash};
use weave_mesh::record_set::{Keys, RecordSet};
use weave_mesh::records::{Limits, Provenance, Shares, correction};
use weave_mesh::serial;
use weave_mesh::signing::{self, Signature, Subject};
use weave_types::name::PeerName;

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-multicast";
/// Limits, in groups. The longest message has room for all records.
pub const LIMITS: Limits = Limits {
    message: 4 << 20,
    per_origin: 1024,
    total: 65536,
    reserve: 0,
};

/// Addresses of multicast groups.
pub type Groups = BTreeSet<IpAddr>;

/// Groups that each neighbour needs for itself and the peers behind it, with its short ID. A neighbour that is not listed
/// needs all.
pub type Filters = BTreeMap<PeerName, (Option<u16>, Groups)>;

/// What one host listens to.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    peer: PeerName,
    /// UID of the daemon. The record says nothing about a later one, which may be of another version.
    uid: u64,
    version: u64,
    /// `None` for all groups.
    groups: Option<Groups>,
    /// Signature of a list of groups. Any peer may widen a record to all groups, which harms nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<Signature>,
}

impl Record {
    fn signed_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(&(self.peer, self.uid, self.version, &self.groups)).unwrap_or_default()
    }

    fn is_genuine(&self, out: &dyn ChannelContext) -> bool {
        let is_signed = |keys: &dyn signing::Keys| {
            keys.accepts(
                self.peer,
                Subject::Multicast,
                &self.signed_bytes(),
                self.signature.as_ref(),
            )
        };
        self.groups.is_none() || out.keys().is_none_or(is_signed)
    }

    fn size(&self) -> usize {
        self.groups.as_ref().map_or(0, Groups::len)
    }

    fn line(&self) -> Vec<u8> {
        [serde_json::to_vec(self).unwrap_or_default(), vec![b'\n']].concat()
    }

    /// Of two records with one version the higher tag wins, so all groups win over a list.
    fn record_version(&self) -> Version {
        let tag = match self.groups {
            Some(_) => hash(&self.line()) as u32 >> 1,
            None => u32::MAX,
        };
        Version {
            number: self.version,
            tag,
        }
    }
}

/// State of the channel.
pub struct Multicast {
    /// Record of this host, as it should be. The version is 0 until it has been published.
    own: Record,
    /// Records by the peer name as a number.
    records: BTreeMap<u64, (Version, Record)>,
    checksum: Checksum,
    shares: Shares,
    /// Keys for [`RecordSet::unannounced`].
    changed: Keys,
    /// Whether this host's record has changed since the last tick.
    must_repeat: bool,
    /// Whether `filters` have to be computed again.
    is_stale: bool,
    is_end_to_end: bool,
    filters: Filters,
}

impl Multicast {
    /// Creates the channel of the daemon with this name and UID.
    #[must_use]
    pub fn new(peer: PeerName, uid: u64) -> Self {
        Self {
            own: Record {
                peer,
                uid,
                version: 0,
                groups: None,
                signature: None,
            },
            records: BTreeMap::new(),
            checksum: Checksum::default(),
            shares: Shares::new(peer, LIMITS),
            changed: Keys::new(),
            must_repeat: false,
            is_stale: false,
            is_end_to_end: false,
            filters: Filters::new(),
        }
    }

    /// Sets the groups to which this host listens; `None` for all.
    pub fn listen(&mut self, out: &mut dyn ChannelContext, groups: Option<Groups>) {
        self.own.groups = groups.filter(|groups| groups.len() <= LIMITS.per_origin);
        let published = self.records.get(&self.own.peer.as_u64());
        if published.is_none_or(|(_, record)| *record != self.own) {
            // The clock makes the first version higher than those of an earlier daemon, as a rule.
            let first = out.unix_now().unsigned_abs() << 20;
            self.publish(out, published.map_or(first, |_| self.own.version.wrapping_add(1)));
        }
    }

    fn publish(&mut self, out: &mut dyn ChannelContext, version: u64) {
        self.own.version = version;
        self.own.signature = out
            .keys()
            .map(|keys| keys.sign(Subject::Multicast, &self.own.signed_bytes()));
        self.must_repeat = true;
        self.store(self.own.clone());
        self.broadcast(out, [self.own.peer.as_u64()].into());
    }

    /// Repeats the latest change once, as a broadcast misses peers while the topology changes.
    pub fn tick(&mut self, out: &mut dyn ChannelContext) {
        if self.own.version != 0 && self.own.signature.is_none() && out.keys().is_some() {
            self.publish(out, self.own.version.wrapping_add(1));
        } else if std::mem::take(&mut self.must_repeat) {
            self.broadcast(out, [self.own.peer.as_u64()].into());
        }
    }

    /// Notes a change of routes or short IDs.
    pub fn topology_changed(&mut self) {
        self.is_stale = true;
    }

    /// Returns the filters, if they have changed. They hold for all origins. With `is_end_to_end`, each peer gets a
    /// copy of its own.
    pub fn take_filters(&mut self, mesh: &Mesh, is_end_to_end: bool) -> Option<Filters> {
        let has_changed = std::mem::replace(&mut self.is_end_to_end, is_end_to_end) != is_end_to_end;
        (std::mem::take(&mut self.is_stale) || has_changed).then_some(())?;
        let current = mesh.peers().filter_map(|peer| {
            let (_, record) = self.records.get(&peer.name.as_u64())?;
            (record.uid == peer.uid).then_some((peer.name, record.groups.as_ref()?))
        });
        let current: BTreeMap<PeerName, &Groups> = current.collect();
        let mut filters = Filters::new();
        let mut unfiltered = BTreeSet::new();
        for (to, via) in mesh.flood_branches() {
            let via = if is_end_to_end { to } else { via };
            let id = mesh.short_id_of(via).map(|id| id.get());
            let (_, needed) = filters.entry(via).or_insert((id, Groups::new()));
            match current.get(&to) {
                Some(groups) => needed.extend(*groups),
                None => drop(unfiltered.insert(via)),
            }
        }
        filters.retain(|via, _| !unfiltered.contains(via));
        (filters != self.filters).then(|| self.filters.clone_from(&filters))?;
        Some(filters)
    }

    fn remove(&mut self, peer: PeerName) {
        if let Some((version, old)) = self.records.remove(&peer.as_u64()) {
            self.checksum.remove(peer.as_u64(), version);
            self.shares.remove(peer, old.size());
        }
        self.is_stale = true;
    }

    fn store(&mut self, mut record: Record) {
        self.remove(record.peer);
        if !self
            .shares
            .admits(record.peer, record.size(), Provenance::Relayed)
        {
            record.groups = None;
        }
        self.shares.add(record.peer, record.size());
        let version = record.record_version();
        self.checksum.add(record.peer.as_u64(), version);
        self.records.insert(record.peer.as_u64(), (version, record));
    }
}

impl RecordSet for Multicast {
    const LIMITS: Limits = LIMITS;

    fn receive(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> (Keys, Keys) {
        let mut valid = Keys::new();
        let mut new = Keys::new();
        let lines = payload.split(|byte| *byte == b'\n');
        for record in lines.filter_map(|line| serde_json::from_slice::<Record>(line).ok()) {
            let key = record.peer.as_u64();
            let version = record.record_version();
            if !out.is_known(record.peer) || !record.is_genuine(out) || !valid.insert(key) {
                continue;
            }
            // A peer without room has widened this host's record. That stands until the next call of `listen`.
            let is_widened =
                record.groups.is_none() && (record.uid, record.version) == (self.own.uid, self.own.version);
            let beats = |old: Version| {
                serial::order(version.number, old.number, u64::MAX).then(version.tag.cmp(&old.tag))
            };
            if record.peer == self.own.peer && !is_widened {
                if let Some(number) =
                    correction(self.own.version, record.version, record != self.own, u64::MAX)
                {
                    self.publish(out, number);
                }
            } else if self.version(key).is_none_or(|old| beats(old).is_gt()) {
                self.store(record);
                new.insert(key);
            }
        }
        (valid, new)
    }

    fn lines(&self, keys: &mut dyn Iterator<Item = u64>) -> Vec<u8> {
        let records = keys.filter_map(|key| self.records.get(&key));
        records.flat_map(|(_, record)| record.line()).collect()
    }

    fn keys(&self) -> Keys {
        self.records.keys().copied().collect()
    }

    fn version(&self, key: u64) -> Option<Version> {
        self.records.get(&key).map(|(version, _)| *version)
    }

    fn sum(&self) -> Checksum {
        self.checksum
    }

    fn unannounced(&mut self) -> &mut Keys {
        &mut self.changed
    }

    fn on_peer_gone(&mut self, peer: PeerName) {
        self.remove(peer);
        self.changed.insert(peer.as_u64());
    }
}
