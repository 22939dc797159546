//! Gossip channel `weave-networks` (control.md 11.1): one record for each host, and unicasts between two.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::{Version, hash};
use weave_mesh::record_set::{Keys, RecordSet};
use weave_mesh::records::{Limits, Provenance, Shares, correction};
use weave_mesh::serial;
use weave_mesh::signing::{Signature, Subject};
use weave_types::address::Cidr;
use weave_types::name::PeerName;
use weave_types::network::{Holder, Network, NetworkName};

use crate::arbiter::Verdict;

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-networks";
/// Limits, in bytes of encoded records. The longest message has room for all records.
const LIMITS: Limits = Limits {
    message: 9 << 20,
    per_origin: 2 << 20,
    total: 7 << 20,
    reserve: 0,
};
/// Maximum number of unicasts that wait for the end of a turn.
const MAX_MESSAGES: usize = 4096;

/// Networks that one host uses. It is gossiped, and saved by every host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub(crate) peer: PeerName,
    pub(crate) nickname: String,
    pub(crate) version: u64,
    pub(crate) uses: Vec<Use>,
    /// Subnets that a network could have, but in which the host has addresses of the default network. New networks avoid them.
    pub(crate) occupied: BTreeSet<Cidr>,
    /// Networks that an admin has found active. They win all conflicts with others, whose age a member could make up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) confirmed: Vec<Definition>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<Signature>,
}

impl Record {
    fn signed_bytes(&self) -> Vec<u8> {
        let fields = (
            self.peer,
            &self.nickname,
            self.version,
            &self.uses,
            &self.occupied,
            &self.confirmed,
        );
        serde_json::to_vec(&fields).unwrap_or_default()
    }

    fn is_genuine(&self, out: &dyn ChannelContext) -> bool {
        let signature = self.signature.as_ref();
        out.locked_keys()
            .is_none_or(|keys| keys.accepts(self.peer, Subject::Networks, &self.signed_bytes(), signature))
    }
}

/// Network with its age, which decides conflicts. Sorts the oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// Unix time in seconds.
    pub(crate) created: i64,
    pub(crate) network: Network,
}

/// Use of a network by one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Use {
    #[serde(flatten)]
    pub(crate) definition: Definition,
    pub(crate) holders: BTreeSet<Holder>,
}

/// Unicast. Its sender repeats a request that has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// Asks the arbiter of a subnet for a new network.
    Propose(Network),
    /// Answers a proposal.
    Decide(Network, Verdict),
    /// Ends the [`Holder::User`] of a network.
    Remove(NetworkName),
}

/// Record with what is derived from its encoding.
struct Stored {
    record: Record,
    line: Vec<u8>,
    version: Version,
}

impl From<Record> for Stored {
    fn from(record: Record) -> Self {
        let mut line = serde_json::to_vec(&record).unwrap_or_default();
        line.push(b'\n');
        let version = Version {
            number: record.version,
            tag: hash(&line) as u32,
        };
        Self {
            record,
            line,
            version,
        }
    }
}

/// State of the channel.
pub(crate) struct Records {
    /// Record of this host. Its version is 0 until it has been published.
    own: Record,
    /// Published records, by the peer name as a number.
    records: BTreeMap<u64, Stored>,
    shares: Shares,
    /// Owners of address space. They may have containers, so their records count while they are unreachable.
    owners: BTreeSet<PeerName>,
    unannounced: Keys,
    /// Hosts whose records have changed since [`Self::take_changed`].
    changed: BTreeSet<PeerName>,
    /// Whether this host's record has changed since the last tick.
    must_repeat: bool,
    messages: Vec<(PeerName, Message)>,
    /// Networks that this host used before it lost its data.
    recovered: Vec<Use>,
}

impl Records {
    pub(crate) fn new(peer: PeerName, nickname: String, saved: Vec<Record>) -> Self {
        let mut own = Record {
            peer,
            nickname,
            version: 0,
            uses: Vec::new(),
            occupied: BTreeSet::new(),
            confirmed: Vec::new(),
            signature: None,
        };
        if let Some(earlier) = saved.iter().find(|record| record.peer == peer) {
            own = Record {
                nickname: own.nickname,
                ..earlier.clone()
            };
        }
        let mut records = Self {
            own,
            records: BTreeMap::new(),
            shares: Shares::new(peer, LIMITS),
            owners: BTreeSet::new(),
            unannounced: Keys::new(),
            changed: BTreeSet::new(),
            must_repeat: false,
            messages: Vec::new(),
            recovered: Vec::new(),
        };
        for record in saved {
            records.store(record.into());
        }
        records.changed.clear();
        records
    }

    pub(crate) fn own(&self) -> &Record {
        &self.own
    }

    pub(crate) fn get(&self, peer: PeerName) -> Option<&Record> {
        self.records.get(&peer.as_u64()).map(|stored| &stored.record)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Record> {
        self.records.values().map(|stored| &stored.record)
    }

    /// Returns whether anything has arrived that was not taken yet.
    pub(crate) fn has_news(&self) -> bool {
        !self.changed.is_empty() || !self.messages.is_empty()
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn take_messages(&mut self) -> Vec<(PeerName, Message)> {
        std::mem::take(&mut self.messages)
    }

    pub(crate) fn take_recovered(&mut self) -> Vec<Use> {
        std::mem::take(&mut self.recovered)
    }

    /// Sends a message to a host, which may be this one. It is lost if no route leads there.
    pub(crate) fn send(&mut self, out: &mut dyn ChannelContext, to: PeerName, message: Message) {
        if to == self.own.peer {
            self.messages.push((to, message));
        } else {
            let _ = out.unicast(to, serde_json::to_vec(&message).unwrap_or_default());
        }
    }

    /// Publishes what this host uses, if that has changed.
    pub(crate) fn set_own(
        &mut self,
        out: &mut dyn ChannelContext,
        uses: Vec<Use>,
        occupied: BTreeSet<Cidr>,
        confirmed: Vec<Definition>,
    ) {
        let lacks_signature = self.own.version != 0 && self.own.signature.is_none() && out.keys().is_some();
        if self.own.uses != uses
            || self.own.occupied != occupied
            || self.own.confirmed != confirmed
            || lacks_signature
        {
            self.own.confirmed = confirmed;
            self.own.uses = uses;
            self.own.occupied = occupied;
            self.publish(out, self.own.version.wrapping_add(1));
        }
    }

    fn publish(&mut self, out: &mut dyn ChannelContext, version: u64) {
        self.own.version = version;
        self.own.signature = out
            .keys()
            .map(|keys| keys.sign(Subject::Networks, &self.own.signed_bytes()));
        self.must_repeat = true;
        self.store(self.own.clone().into());
        self.broadcast(out, [self.own.peer.as_u64()].into());
    }

    /// Repeats the latest change once, as a broadcast misses peers while the topology changes.
    pub(crate) fn tick(&mut self, out: &mut dyn ChannelContext) {
        if std::mem::take(&mut self.must_repeat) {
            self.broadcast(out, [self.own.peer.as_u64()].into());
        }
    }

    /// Sets the owners of address space, and drops the records of hosts that have left.
    pub(crate) fn set_owners(&mut self, out: &dyn ChannelContext, owners: BTreeSet<PeerName>) {
        self.owners = owners;
        let hosts = self.all().map(|record| record.peer);
        for peer in Vec::from_iter(hosts.filter(|peer| !self.is_member(out, *peer))) {
            self.remove(peer);
            self.unannounced.insert(peer.as_u64());
        }
    }

    fn is_member(&self, out: &dyn ChannelContext, peer: PeerName) -> bool {
        // A new host may get the records before the ring.
        out.is_known(peer) || self.owners.contains(&peer) || self.owners.is_empty()
    }

    fn remove(&mut self, peer: PeerName) {
        if let Some(old) = self.records.remove(&peer.as_u64()) {
            self.shares.remove(peer, old.line.len());
        }
        self.changed.insert(peer);
    }

    fn store(&mut self, stored: Stored) {
        let peer = stored.record.peer;
        self.remove(peer);
        self.shares.add(peer, stored.line.len());
        self.records.insert(peer.as_u64(), stored);
    }

    /// Returns whether another host's record is newer than the stored one, and has room.
    fn accepts(&self, new: &Stored) -> bool {
        let old = self.records.get(&new.record.peer.as_u64());
        let is_newer = old.is_none_or(|old| {
            let order = serial::order(new.version.number, old.version.number, u64::MAX);
            order.then(new.version.tag.cmp(&old.version.tag)).is_gt()
        });
        let growth = new.line.len().saturating_sub(old.map_or(0, |old| old.line.len()));
        is_newer && self.shares.admits(new.record.peer, growth, Provenance::Relayed)
    }

    /// Overtakes a record in this host's name that is forged, or from before a loss of data.
    fn correct(&mut self, out: &mut dyn ChannelContext, record: Record) {
        let is_published = self.get(self.own.peer).is_some();
        let version = if is_published {
            correction(self.own.version, record.version, record != self.own, u64::MAX)
        } else {
            Some(record.version.wrapping_add(1))
        };
        if let Some(version) = version {
            self.recovered = record.uses;
            self.publish(out, version);
        }
    }
}

impl RecordSet for Records {
    const LIMITS: Limits = LIMITS;

    fn receive(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> (Keys, Keys) {
        let mut valid = Keys::new();
        let mut new = Keys::new();
        let lines = payload.split(|byte| *byte == b'\n');
        for record in lines.filter_map(|line| serde_json::from_slice::<Record>(line).ok()) {
            let key = record.peer.as_u64();
            let is_genuine = || self.get(record.peer) == Some(&record) || record.is_genuine(out);
            if !self.is_member(out, record.peer) || valid.contains(&key) || !is_genuine() {
                continue;
            }
            valid.insert(key);
            if record.peer == self.own.peer {
                self.correct(out, record);
                continue;
            }
            let stored = Stored::from(record);
            if self.accepts(&stored) {
                self.store(stored);
                new.insert(key);
            }
        }
        (valid, new)
    }

    fn lines(&self, keys: &mut dyn Iterator<Item = u64>) -> Vec<u8> {
        let records = keys.filter_map(|key| self.records.get(&key));
        Vec::from_iter(records.map(|stored| stored.line.as_slice())).concat()
    }

    fn keys(&self) -> Keys {
        self.records.keys().copied().collect()
    }

    fn version(&self, key: u64) -> Option<Version> {
        self.records.get(&key).map(|stored| stored.version)
    }

    fn unannounced(&mut self) -> &mut Keys {
        &mut self.unannounced
    }

    fn on_message(&mut self, _: &mut dyn ChannelContext, from: PeerName, payload: &[u8]) {
        if self.messages.len() < MAX_MESSAGES
            && let Ok(message) = serde_json::from_slice(payload)
        {
            self.messages.push((from, message));
        }
    }
}
