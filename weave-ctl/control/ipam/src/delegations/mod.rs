//! The gossip channel `weave-delegations` (control.md 1.20). In a cluster with host keys, each host
//! derives the address ring from the signed records on this channel.
//!
//! A *delegation* is a record by which an admin, or the current owner, assigns address ranges to a
//! host. `Delegations` stores and gossips these records, and computes the `OwnershipTable` from
//! them. Each record is one line of JSON.
//!
//! # Invariants
//! - A delegation is only kept if it is in force, or may come into force once an earlier one
//!   arrives.
//! - The table is up to date with the records and the roster.

pub(crate) mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_membership::members::Members;
use weave_membership::roster::{Digest, PublicKey, SignaturePurpose};
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::{Checksum, Version};
use weave_mesh::record_set::{Keys, RecordSet};
use weave_mesh::records::{ChannelLimits, highest_timestamp};
use weave_mesh::signing::MemberKeys as _;
use weave_types::address::{Address, Range};
use weave_types::name::PeerName;
use weave_types::network::UNICAST;

pub use self::table::Assignment;
use self::table::{Delegation, DelegationSigner, OwnershipTable};

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-delegations";
/// Size limits of the channel, in bytes. The limit per origin applies only to ordinary members,
/// whose delegations stop counting against it once an admin confirms them.
const LIMITS: ChannelLimits = ChannelLimits {
    per_origin: 512 << 10,
    ..ChannelLimits::NO_RECORDS
};
/// Size from which no further record is added to a message, in bytes.
const MAX_MESSAGE: usize = 2 << 20;
/// Bit that is set in the gossip key of every delegation. It distinguishes them from
/// [`AddressRecordContent::Usage`] records, whose key is their host's peer name.
const DELEGATION_BIT: u64 = 1 << 63;

/// Signed record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AddressRecord {
    /// Allocation range of the signer.
    pub of: Range,
    #[serde(flatten)]
    pub content: AddressRecordContent,
}

/// Payload of an [`AddressRecord`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub enum AddressRecordContent {
    /// Gives ranges new owners, or confirms their owners.
    Delegation { assignments: Vec<Assignment> },
    /// How many addresses the signer uses in each of its ring entries, keyed by the entry's first
    /// address. The record with the highest version wins.
    Usage {
        version: u64,
        used: Vec<(Address, u32)>,
    },
}

/// Delegation with a valid signature.
#[derive(Debug)]
struct StoredDelegation {
    line: String,
    digest: Digest,
    by: PublicKey,
    arrival: u64,
    assignments: Vec<Assignment>,
}

/// [`AddressRecordContent::Usage`] with a valid signature.
#[derive(Debug, Clone)]
struct UsageRecord {
    line: String,
    version: Version,
    used: Vec<(Address, u32)>,
}

/// Changes of the channel since [`Delegations::take_news`].
#[derive(Debug, Default)]
pub(crate) struct DelegationChanges {
    /// Whether the table or a host's usage may have changed.
    pub(crate) is_changed: bool,
    /// Neighbours that have sent their records, or have no newer ones.
    pub(crate) synchronised: BTreeSet<PeerName>,
    /// Neighbours with another allocation range.
    pub(crate) foreign: BTreeMap<PeerName, Range>,
}

/// State of the channel.
#[derive(Debug)]
pub struct Delegations {
    range: Range,
    /// The cluster's members; `None` unless the cluster accepts only hosts with keys.
    members: Option<Arc<Members>>,
    records: BTreeMap<u64, StoredDelegation>,
    last_arrival: u64,
    table: OwnershipTable,
    usage: BTreeMap<PeerName, UsageRecord>,
    /// Cached checksum of all versions. It is cleared whenever a record changes.
    checksum: std::sync::OnceLock<Checksum>,
    unannounced: Keys,
    /// Delegations that were created here or received by unicast, and still have to be broadcast.
    unsent: Keys,
    /// Changes that have yet to be saved, keyed by arrival number. `None` means that the delegation
    /// was removed.
    unsaved: BTreeMap<u64, Option<String>>,
    news: Option<DelegationChanges>,
    /// Whether a record was refused because of its signer since the roster last changed. A new
    /// roster may make it valid.
    has_refused: bool,
}

fn key_of(digest: Digest) -> u64 {
    u64::from_be_bytes(digest.prefix()) | DELEGATION_BIT
}

/// Returns the authority with which the key `by` has signed the record `digest`, or `None` if it
/// has none.
fn signer(members: &Members, by: PublicKey, digest: Digest) -> Option<DelegationSigner> {
    let roster = members.roster();
    if roster.is_admin(by) {
        Some(DelegationSigner::Admin)
    } else if roster.is_by_admin(by, digest) {
        Some(DelegationSigner::FormerAdmin)
    } else {
        let host = roster.hosts().get(&by)?;
        roster
            .is_by_member(by, digest)
            .then_some(DelegationSigner::Member(host.name))
    }
}

impl Delegations {
    /// Creates the channel from the saved records, keyed by arrival number. They take effect once
    /// [`Self::set_members`] is called.
    pub(crate) fn new(range: Range, saved: BTreeMap<u64, String>) -> Self {
        let mut delegations = Self {
            range,
            members: None,
            records: BTreeMap::new(),
            last_arrival: saved.keys().last().copied().unwrap_or_default(),
            table: OwnershipTable::default(),
            usage: BTreeMap::new(),
            checksum: Default::default(),
            unannounced: Keys::new(),
            unsent: Keys::new(),
            unsaved: BTreeMap::new(),
            news: None,
            has_refused: false,
        };

        for (arrival, line) in saved {
            if let Some(by) = SignaturePurpose::Addresses.signer(&line)
                && let Ok(AddressRecord {
                    content: AddressRecordContent::Delegation { assignments },
                    ..
                }) = serde_json::from_str(&line)
            {
                let digest = Digest::hash_of(line.as_bytes());
                let stored = StoredDelegation {
                    line,
                    digest,
                    by,
                    arrival,
                    assignments,
                };
                delegations.records.insert(key_of(digest), stored);
            } else {
                tracing::warn!(
                    arrival,
                    "a saved delegation of addresses is damaged; waiting for a peer's copy"
                );
            }
        }

        delegations
    }

    /// Returns the cluster's members, if it accepts only hosts with keys.
    pub(crate) fn members(&self) -> Option<&Arc<Members>> {
        self.members.as_ref()
    }

    /// Applies a new roster. Returns whether this host should compare its records with its
    /// neighbours' again, because it may now be missing some.
    pub(crate) fn set_members(&mut self, members: Arc<Members>) -> bool {
        self.usage.retain(|host, _| members.is_member(*host));
        let is_first = self.members.replace(members).is_none();
        let before = self.records.len();
        self.evaluate();
        std::mem::take(&mut self.has_refused) || is_first || self.records.len() < before
    }

    pub(crate) fn table(&self) -> &OwnershipTable {
        &self.table
    }

    /// Returns the numbers of used addresses that a host has reported.
    pub(crate) fn used_by(&self, host: PeerName) -> &[(Address, u32)] {
        self.usage.get(&host).map_or(&[], |usage| &usage.used)
    }

    /// Returns the number of delegations that a key has signed.
    pub(crate) fn count_by(&self, key: PublicKey) -> usize {
        self.records
            .values()
            .filter(|stored| stored.by == key)
            .count()
    }

    /// Returns the delegations signed by `key` that the ownership table depends on. A revocation of
    /// that key lists them, so that they stay valid.
    #[must_use]
    pub fn signed_by(&self, key: PublicKey) -> BTreeSet<Digest> {
        let in_force: Keys = self.table.parts().map(|part| part.source).collect();
        let signed = self.records.iter().filter(|(_, stored)| stored.by == key);

        // Keep all of an admin's delegations, because each may be the start of a chain of later
        // ones.
        let is_admin = self
            .members
            .as_ref()
            .is_some_and(|members| members.roster().is_admin(key));

        let kept = signed.filter(|(key, stored)| {
            is_admin || in_force.contains(key) || self.is_passed_on(stored)
        });
        kept.map(|(_, stored)| stored.digest).collect()
    }

    /// Returns whether a part of this delegation has since been reassigned, so that later
    /// delegations may depend on it.
    fn is_passed_on(&self, delegation: &StoredDelegation) -> bool {
        let mut assignments = delegation.assignments.iter();
        assignments.any(|old| {
            self.table
                .within(old.range)
                .any(|assignment| assignment.version > old.version)
        })
    }

    /// Returns whether there are changes that the allocator has not processed yet.
    #[must_use]
    pub fn has_news(&self) -> bool {
        self.news.is_some()
    }

    pub(crate) fn take_news(&mut self) -> Option<DelegationChanges> {
        self.news.take()
    }

    pub(crate) fn take_unsaved(&mut self) -> BTreeMap<u64, Option<String>> {
        std::mem::take(&mut self.unsaved)
    }

    /// Returns whether [`Self::send`] has something to do.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Broadcasts the delegations that were created here or received by unicast.
    pub fn send(&mut self, out: &mut dyn ChannelContext) {
        let unsent = std::mem::take(&mut self.unsent);
        self.broadcast(out, unsent);
    }

    fn sign(&self, content: AddressRecordContent) -> Option<String> {
        let record = AddressRecord {
            of: self.range,
            content,
        };
        Some(
            self.members
                .as_ref()?
                .credentials()
                .key
                .sign(SignaturePurpose::Addresses, &record),
        )
    }

    /// Signs and applies a delegation, and returns its signed line. If the delegation would have no
    /// effect, it is discarded and `None` is returned.
    pub(crate) fn delegate(&mut self, assignments: Vec<Assignment>) -> Option<String> {
        let line = self.sign(AddressRecordContent::Delegation { assignments })?;
        let key = self.store(&line, u64::MAX, None)?;
        self.evaluate();
        if self.table.parts().all(|part| part.source != key) {
            self.remove(key);
            return None;
        }

        self.unsent.insert(key);
        Some(line)
    }

    /// Publishes this host's usage, if it has changed. It spreads with the periodic gossip.
    pub(crate) fn report_usage(&mut self, own: PeerName, unix_now: i64, used: Vec<(Address, u32)>) {
        if self.used_by(own) == used {
            return;
        }

        let last = self.usage.get(&own).map_or(0, |usage| usage.version.number);
        let version = last.saturating_add(1).max(unix_now.unsigned_abs());
        if let Some(line) = self.sign(AddressRecordContent::Usage { version, used }) {
            self.store(&line, u64::MAX, None);
        }
    }

    /// Merges delegations that their signer has sent by unicast, and queues the new ones for
    /// broadcast.
    pub(crate) fn receive_directly(&mut self, out: &dyn ChannelContext, payload: &[u8]) {
        let new = self.merge(out, payload, None);
        self.unsent.extend(new);
    }

    /// Merges the lines of a message, and returns the keys of the new records.
    fn merge(
        &mut self,
        out: &dyn ChannelContext,
        payload: &[u8],
        neighbour: Option<PeerName>,
    ) -> Keys {
        let ceiling = highest_timestamp(out.unix_now().unsigned_abs().saturating_mul(1000));
        let lines = str::from_utf8(payload).unwrap_or("").lines();
        let mut new: Keys = lines
            .filter_map(|line| self.store(line, ceiling, neighbour))
            .collect();

        if new.last().is_some_and(|key| key & DELEGATION_BIT != 0) {
            self.evaluate();
            new.retain(|key| self.version(*key).is_some());
        }

        if !new.is_empty() {
            self.news.get_or_insert_default().is_changed = true;
        }

        new
    }

    /// Checks and stores a record whose versions do not exceed `ceiling`. Returns its key if it is
    /// new.
    fn store(&mut self, line: &str, ceiling: u64, neighbour: Option<PeerName>) -> Option<u64> {
        let digest = Digest::hash_of(line.as_bytes());
        if self.records.contains_key(&key_of(digest)) {
            return None;
        }

        let AddressRecord { of, content } = serde_json::from_str(line).ok()?;
        let by = SignaturePurpose::Addresses.signer(line)?;
        let signer = self
            .members
            .as_ref()
            .and_then(|members| signer(members, by, digest));
        self.has_refused |= signer.is_none();
        let signer = signer?;

        if of != self.range {
            self.news
                .get_or_insert_default()
                .foreign
                .insert(neighbour?, of);
            return None;
        }

        self.checksum.take();
        let line = line.to_owned();
        match content {
            AddressRecordContent::Usage { version, used } => {
                let version = Version {
                    number: version.min(ceiling),
                    tag: key_of(digest) as u32,
                };
                self.store_usage(
                    by,
                    UsageRecord {
                        line,
                        version,
                        used,
                    },
                )
            }
            AddressRecordContent::Delegation { assignments } => {
                let delegation = StoredDelegation {
                    line,
                    digest,
                    by,
                    arrival: self.last_arrival + 1,
                    assignments,
                };
                self.store_delegation(delegation, signer, ceiling)
            }
        }
    }

    /// Stores a delegation unless it is invalid, or its signer has used up its size limit. Returns
    /// its key.
    fn store_delegation(
        &mut self,
        delegation: StoredDelegation,
        signer: DelegationSigner,
        ceiling: u64,
    ) -> Option<u64> {
        let signed = self
            .records
            .values()
            .filter(|stored| stored.by == delegation.by);
        let size = signed.map(|stored| stored.line.len()).sum::<usize>() + delegation.line.len();
        let has_room = size <= LIMITS.per_origin || !matches!(signer, DelegationSigner::Member(_));
        let is_valid = delegation.assignments.iter().all(|assignment| {
            assignment.range.size() > 0
                && assignment.range.end <= UNICAST.end.max(self.range.end)
                && assignment.version <= ceiling
        });
        if !has_room || !is_valid {
            return None;
        }

        let key = key_of(delegation.digest);
        self.last_arrival = delegation.arrival;
        self.unsaved
            .insert(delegation.arrival, Some(delegation.line.clone()));
        self.records.insert(key, delegation);
        Some(key)
    }

    fn store_usage(&mut self, by: PublicKey, usage: UsageRecord) -> Option<u64> {
        let host = self.members.as_ref()?.roster().member(by)?.name;
        let is_newer = self
            .usage
            .get(&host)
            .is_none_or(|known| known.version < usage.version);
        if !is_newer || usage.line.len() > LIMITS.per_origin {
            return None;
        }

        self.usage.insert(host, usage);
        Some(host.as_u64())
    }

    fn remove(&mut self, key: u64) {
        if let Some(removed) = self.records.remove(&key) {
            self.unsaved.insert(removed.arrival, None);
        }
        self.checksum.take();
    }

    /// Recomputes the ownership table, and removes the delegations that can no longer have any
    /// effect.
    fn evaluate(&mut self) {
        let Some(members) = &self.members else {
            return;
        };

        let counting: Vec<_> = self
            .records
            .iter()
            .filter_map(|(key, stored)| {
                Some(Delegation {
                    key: *key,
                    arrival: stored.arrival,
                    signer: signer(members, stored.by, stored.digest)?,
                    assignments: &stored.assignments,
                })
            })
            .collect();
        let mut table = OwnershipTable::of_admins(&counting);

        let mut kept: Keys = table.parts().map(|part| part.source).collect();
        for delegation in &counting {
            let is_by_member = matches!(delegation.signer, DelegationSigner::Member(_));
            if is_by_member
                && !delegation
                    .assignments
                    .iter()
                    .all(|assignment| table.supersedes(assignment))
            {
                kept.insert(delegation.key);
            }
        }

        table.follow_members(
            &counting,
            |host| members.is_listed(host),
            |host| members.is_admin(host),
        );

        let obsolete: Vec<_> = self
            .records
            .keys()
            .copied()
            .filter(|key| !kept.contains(key))
            .collect();
        for key in obsolete {
            self.remove(key);
        }

        self.table = table;
        self.checksum.take();
        self.news.get_or_insert_default().is_changed = true;
    }

    fn usage_at(&self, key: u64) -> Option<&UsageRecord> {
        self.usage.get(&PeerName::from_u64(key)?)
    }
}

impl RecordSet for Delegations {
    const LIMITS: ChannelLimits = LIMITS;

    fn keys(&self) -> Keys {
        let usage = self.usage.keys().map(|host| host.as_u64());
        self.records.keys().copied().chain(usage).collect()
    }

    /// Delegations are immutable, so they all have the same version. Only usage records have real
    /// versions.
    fn version(&self, key: u64) -> Option<Version> {
        let delegation = self
            .records
            .contains_key(&key)
            .then_some(Version { number: 1, tag: 0 });
        delegation.or_else(|| Some(self.usage_at(key)?.version))
    }

    fn sum(&self) -> Checksum {
        *self.checksum.get_or_init(|| {
            self.keys()
                .into_iter()
                .filter_map(|key| Some((key, self.version(key)?)))
                .collect()
        })
    }

    fn unannounced(&mut self) -> &mut Keys {
        &mut self.unannounced
    }

    fn receive(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> (Keys, Keys) {
        let neighbour = out.neighbour().map(|neighbour| neighbour.name);
        let new = self.merge(out, payload, neighbour);

        // Count the neighbour as synchronised only once the table has no gaps, because large
        // delegations may be spread over several messages.
        if let Some(neighbour) = neighbour
            && self.table.gaps(self.range).is_empty()
        {
            self.on_agreement(neighbour);
        }

        (new.clone(), new)
    }

    fn lines(&self, keys: &mut dyn Iterator<Item = u64>) -> Vec<u8> {
        let mut lines = Vec::new();
        while lines.len() < MAX_MESSAGE
            && let Some(key) = keys.next()
        {
            let delegation = self.records.get(&key).map(|stored| &stored.line);
            if let Some(line) = delegation.or_else(|| Some(&self.usage_at(key)?.line)) {
                lines.extend(line.bytes().chain(*b"\n"));
            }
        }

        lines
    }

    /// With host keys, the channel gossips even if it is empty, because a starting neighbour waits
    /// to hear that there are no delegations.
    fn is_silent(&self) -> bool {
        self.members.is_none()
    }

    fn on_agreement(&mut self, neighbour: PeerName) {
        if self.members.is_some() {
            self.news
                .get_or_insert_default()
                .synchronised
                .insert(neighbour);
        }
    }
}
