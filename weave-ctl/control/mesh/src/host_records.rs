//! Gossip channels on which each host publishes one record about itself (wire.md 13.10).
//!
//! A record is a line of JSON. Other hosts verify, store and relay the bytes that they have
//! received, so a later version of weave can add fields.
//!
//! `HostRecords` stores the records of one channel, whose payload implements `HostRecordContent`. A
//! type that implements `HostChannel` gets the gossip logic for free.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_types::name::PeerName;

use crate::channel::ChannelContext;
use crate::reconcile::{Checksum, Version, hash};
use crate::record_set::{Keys, RecordSet, pass_on};
use crate::records::{ChannelLimits, OriginShares, Provenance, correction};
use crate::serial;
use crate::signing::{self, Signature, SignedSubject};

/// Text that starts the last field of a signed JSON line. The signature covers all bytes before it.
const SIGNATURE: &str = ",\"signature\":\"";

/// Content of a host's record on one channel. It is encoded as a JSON object.
pub trait HostRecordContent: Clone + PartialEq + Serialize + DeserializeOwned {
    /// Label included in the signature, so that it is not valid on another channel.
    const SUBJECT: SignedSubject;
    /// Size limits of the channel, in the unit of [`Self::size`].
    const LIMITS: ChannelLimits;

    /// Returns how much of the channel's size limit the record uses, given that its line has
    /// `bytes` bytes.
    fn size(&self, bytes: usize) -> usize {
        bytes
    }

    /// Returns harmless content that a peer stores instead if this record exceeds its size limits.
    /// The fallback needs no signature, and wins over other content of the same version. If there
    /// is no fallback, the peer keeps the previous record.
    fn fallback(&self) -> Option<Self> {
        None
    }

    /// Returns the version of a daemon's first record, given the Unix time in seconds.
    #[must_use]
    fn first_version(_unix_now: i64) -> u64 {
        1
    }
}

/// Fields of a record that this version of weave knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord<T> {
    pub peer: PeerName,
    pub version: u64,
    #[serde(flatten)]
    pub content: T,
}

/// Encodes a JSON object as a line without its line feed, signed if there are keys.
#[must_use]
pub fn encode(
    record: &impl Serialize,
    subject: SignedSubject,
    keys: Option<&dyn signing::MemberKeys>,
) -> String {
    let mut line = serde_json::to_string(record)
        .unwrap_or_else(|error| unreachable!("records have a JSON form: {error}"));
    let Some(keys) = keys else { return line };

    line.pop();
    let signature = keys.sign(subject, line.as_bytes());
    format!("{line}{SIGNATURE}{}\"}}", HEXLOWER.encode(&signature.0))
}

/// Returns the signed part of a line, and its signature.
fn split(line: &str) -> Option<(&str, Signature)> {
    let (signed, digits) = line.strip_suffix("\"}")?.rsplit_once(SIGNATURE)?;
    let bytes = HEXLOWER.decode(digits.as_bytes()).ok()?;
    Some((signed, Signature(bytes.try_into().ok()?)))
}

/// Parsed record, together with the exact line that its author published.
struct StoredHostRecord<T> {
    record: HostRecord<T>,
    line: String,
    version: Version,
    is_fallback: bool,
}

impl<T: HostRecordContent> StoredHostRecord<T> {
    fn new(record: HostRecord<T>, line: String) -> Self {
        let is_fallback = record.content.fallback().as_ref() == Some(&record.content);
        let tag = if is_fallback {
            u32::MAX
        } else {
            hash(line.as_bytes()) as u32 >> 1
        };
        let version = Version {
            number: record.version,
            tag,
        };

        Self {
            record,
            line,
            version,
            is_fallback,
        }
    }

    fn parse(line: &str) -> Option<Self> {
        Some(Self::new(serde_json::from_str(line).ok()?, line.to_owned()))
    }

    fn of(record: HostRecord<T>, keys: Option<&dyn signing::MemberKeys>) -> Self {
        let line = encode(&record, T::SUBJECT, keys);
        Self::new(record, line)
    }

    fn size(&self) -> usize {
        self.record.content.size(self.line.len() + 1)
    }

    fn is_genuine(&self, keys: &dyn signing::MemberKeys) -> bool {
        self.is_fallback
            || split(&self.line).is_some_and(|(signed, signature)| {
                keys.is_signed_by(self.record.peer, T::SUBJECT, signed.as_bytes(), &signature)
            })
    }

    fn beats(&self, old: &Self) -> bool {
        let order = serial::order(self.version.number, old.version.number, u64::MAX);
        order.then(self.version.tag.cmp(&old.version.tag)).is_gt()
    }
}

/// Records of all hosts on one channel.
pub struct HostRecords<T> {
    name: PeerName,
    /// Content of this host's record, whether or not it is published.
    own: T,
    /// Published records, by the peer name as a number.
    records: BTreeMap<u64, StoredHostRecord<T>>,
    checksum: Checksum,
    shares: OriginShares,
    unannounced: Keys,
    /// Hosts whose records have changed since [`Self::take_changed`].
    changed: BTreeSet<PeerName>,
    /// Whether this host's record has changed since the last tick.
    must_repeat: bool,
    overtaken: Option<T>,
}

impl<T: HostRecordContent> HostRecords<T> {
    /// Creates the record set for the host `name` from lines saved with [`Self::line`]. `empty` is
    /// the initial content of this host's record, which is not published.
    #[must_use]
    pub fn new(name: PeerName, empty: T, saved: &[String]) -> Self {
        let mut all = Self {
            name,
            own: empty,
            records: BTreeMap::new(),
            checksum: Checksum::default(),
            shares: OriginShares::new(name, T::LIMITS),
            unannounced: Keys::new(),
            changed: BTreeSet::new(),
            must_repeat: false,
            overtaken: None,
        };

        for stored in saved
            .iter()
            .filter_map(|line| StoredHostRecord::parse(line))
        {
            all.store(stored);
        }
        all.changed.clear();

        if let Some(earlier) = all.get(name) {
            all.own = earlier.clone();
        }
        all
    }

    /// Returns the content of this host's record, whether or not it is published.
    pub fn own(&self) -> &T {
        &self.own
    }

    /// Returns what a host has published.
    pub fn get(&self, peer: PeerName) -> Option<&T> {
        Some(&self.stored(peer)?.record.content)
    }

    /// Returns a host's record as its author has written it.
    pub fn line(&self, peer: PeerName) -> Option<&str> {
        Some(&self.stored(peer)?.line)
    }

    /// Returns all published records, ascending by peer name.
    pub fn all(&self) -> impl Iterator<Item = &HostRecord<T>> {
        self.records.values().map(|stored| &stored.record)
    }

    /// Returns whether [`Self::take_changed`] has anything to return.
    pub fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Returns the hosts whose records have changed or gone since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the content of the latest record that claimed to be from this host and had to be
    /// superseded. It was either forged, or published by this host before it lost its data.
    pub fn take_overtaken(&mut self) -> Option<T> {
        self.overtaken.take()
    }

    /// Sets the content of this host's record. Publishes it if it has changed, or if the published
    /// record is not signed yet.
    pub fn set_own(&mut self, out: &mut dyn ChannelContext, content: T) {
        let is_new = content != *self.get(self.name).unwrap_or(&self.own);
        self.own = content;
        if is_new || self.needs_signature(out) {
            self.publish_next(out);
        }
    }

    /// Repeats the latest change once, as a broadcast misses peers while the topology changes. Must
    /// be called every few seconds.
    pub fn tick(&mut self, out: &mut dyn ChannelContext) {
        if self.needs_signature(out) {
            self.publish_next(out);
        } else if std::mem::take(&mut self.must_repeat) {
            self.broadcast_own(out);
        }
    }

    /// Drops the record of a host that has left.
    pub fn forget(&mut self, peer: PeerName) {
        self.remove(peer);
        self.unannounced.insert(peer.as_u64());
    }

    fn stored(&self, peer: PeerName) -> Option<&StoredHostRecord<T>> {
        self.records.get(&peer.as_u64())
    }

    /// Returns whether this host's published record is unsigned, although the host now has a key.
    fn needs_signature(&self, out: &dyn ChannelContext) -> bool {
        out.keys().is_some()
            && self
                .stored(self.name)
                .is_some_and(|own| !own.is_fallback && split(&own.line).is_none())
    }

    fn publish_next(&mut self, out: &mut dyn ChannelContext) {
        let version = match self.stored(self.name) {
            Some(earlier) => earlier.record.version.wrapping_add(1),
            None => T::first_version(out.unix_now()),
        };
        self.publish(out, version);
    }

    fn publish(&mut self, out: &mut dyn ChannelContext, version: u64) {
        let record = HostRecord {
            peer: self.name,
            version,
            content: self.own.clone(),
        };

        self.store(StoredHostRecord::of(record, out.keys()));
        self.must_repeat = true;
        self.broadcast_own(out);
    }

    fn broadcast_own(&mut self, out: &mut dyn ChannelContext) {
        if let Some(data) = pass_on(&mut self.unannounced, [self.name.as_u64()].into()) {
            out.broadcast(data);
        }
    }

    fn remove(&mut self, peer: PeerName) {
        if let Some(old) = self.records.remove(&peer.as_u64()) {
            self.checksum.remove(peer.as_u64(), old.version);
            self.shares.remove(peer, old.size());
        }
        self.changed.insert(peer);
    }

    fn store(&mut self, new: StoredHostRecord<T>) {
        let peer = new.record.peer;
        self.remove(peer);
        self.checksum.add(peer.as_u64(), new.version);
        self.shares.add(peer, new.size());
        self.records.insert(peer.as_u64(), new);
    }

    /// Merges a genuine record, and returns whether it is new.
    fn merge(&mut self, out: &mut dyn ChannelContext, new: StoredHostRecord<T>) -> bool {
        let peer = new.record.peer;
        if peer == self.name && !self.is_own_fallback(&new) {
            self.correct(out, new);
            return false;
        }

        let old = self.stored(peer);
        if old.is_some_and(|old| !new.beats(old)) {
            return false;
        }

        let growth = new
            .size()
            .saturating_sub(old.map_or(0, StoredHostRecord::size));
        if self.shares.admits(peer, growth, Provenance::Relayed) {
            self.store(new);
        } else if let Some(content) = new.record.content.fallback() {
            self.store(StoredHostRecord::of(
                HostRecord {
                    content,
                    ..new.record
                },
                None,
            ));
        } else {
            return false;
        }

        true
    }

    /// Returns whether `new` is the fallback for this host's record, created by a peer that had no
    /// room for the original. The fallback is accepted, and stays in effect until the next
    /// [`Self::set_own`].
    fn is_own_fallback(&self, new: &StoredHostRecord<T>) -> bool {
        let version = self.stored(self.name).map(|own| own.record.version);
        version == Some(new.record.version)
            && self.own.fallback().as_ref() == Some(&new.record.content)
    }

    /// Handles a received record that claims to be from this host. If other peers would prefer it
    /// to the real record, publishes the real one again with a higher version.
    fn correct(&mut self, out: &mut dyn ChannelContext, received: StoredHostRecord<T>) {
        let version = received.record.version;
        let next = match self.stored(self.name) {
            Some(own) => {
                let differs =
                    !(own.is_fallback && own.beats(&received)) && own.line != received.line;
                correction(own.record.version, version, differs, u64::MAX)
            }
            None => Some(version.wrapping_add(1)),
        };

        if let Some(next) = next {
            self.overtaken = Some(received.record.content);
            self.publish(out, next);
        }
    }
}

/// Gossip channel whose state is [`HostRecords`].
pub trait HostChannel {
    /// Content of the records.
    type Content: HostRecordContent;
    /// Returns the records.
    fn hosts(&self) -> &HostRecords<Self::Content>;
    /// Returns the records for modification.
    fn hosts_mut(&mut self) -> &mut HostRecords<Self::Content>;
    /// Returns whether a host's record is accepted even while that host is not in the topology.
    fn outlives_peer(&self, _peer: PeerName) -> bool {
        false
    }
    /// Handles a unicast to this peer.
    fn on_request(&mut self, _from: PeerName, _payload: &[u8]) {}
    /// Handles the removal of a peer from the topology.
    fn on_departure(&mut self, peer: PeerName) {
        self.hosts_mut().forget(peer);
    }
}

impl<C: HostChannel> RecordSet for C {
    const LIMITS: ChannelLimits = C::Content::LIMITS;

    fn receive(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> (Keys, Keys) {
        let mut valid = Keys::new();
        let mut new = Keys::new();
        let lines = payload
            .split(|byte| *byte == b'\n')
            .flat_map(str::from_utf8);

        for received in lines.filter_map(StoredHostRecord::parse) {
            let peer = received.record.peer;
            let counts = out.is_known(peer) || self.outlives_peer(peer);
            if !counts || valid.contains(&peer.as_u64()) {
                continue;
            }

            let is_verified = self.hosts().line(peer) == Some(&received.line);
            if !is_verified
                && out
                    .locked_keys()
                    .is_some_and(|keys| !received.is_genuine(keys))
            {
                continue;
            }

            valid.insert(peer.as_u64());
            if self.hosts_mut().merge(out, received) {
                new.insert(peer.as_u64());
            }
        }

        (valid, new)
    }

    fn lines(&self, keys: &mut dyn Iterator<Item = u64>) -> Vec<u8> {
        let mut lines = Vec::new();
        for stored in keys.filter_map(|key| self.hosts().records.get(&key)) {
            lines.extend_from_slice(stored.line.as_bytes());
            lines.push(b'\n');
        }
        lines
    }

    fn keys(&self) -> Keys {
        self.hosts().records.keys().copied().collect()
    }

    fn version(&self, key: u64) -> Option<Version> {
        Some(self.hosts().records.get(&key)?.version)
    }

    fn sum(&self) -> Checksum {
        self.hosts().checksum
    }

    fn unannounced(&mut self) -> &mut Keys {
        &mut self.hosts_mut().unannounced
    }

    fn on_message(&mut self, _: &mut dyn ChannelContext, from: PeerName, payload: &[u8]) {
        self.on_request(from, payload);
    }

    fn on_peer_gone(&mut self, peer: PeerName) {
        self.on_departure(peer);
    }
}
