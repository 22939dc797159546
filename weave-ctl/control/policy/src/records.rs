//! Records that all hosts share by gossip: policy documents, and the labels and addresses of
//! containers (control.md 6.4).
//!
//! Each record is one line of JSON, signed if the cluster has host keys. Of two records with the
//! same key, the later version wins. This module validates, merges and expires records, and limits
//! the space that each origin may take.

mod publishing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weave_membership::roster::{Credentials, PublicKey, SignaturePurpose};
use weave_mesh::reconcile::{Checksum, Version, hash};
use weave_mesh::records::{
    ChannelLimits, OriginShares, OriginStanding, Provenance, highest_timestamp,
};
use weave_types::name::PeerName;

use crate::PolicyError;
use crate::document::{Document, DocumentId};
use crate::workload::{Workload, check_name};

/// Number of records (buckets) across which a host spreads its containers. The number is fixed, so
/// removed containers need no tombstones.
pub(crate) const BUCKETS: u8 = 16;
/// Maximum size of one encoded record, in bytes.
const MAX_RECORD: usize = 2 << 20;
/// Limits of the channel, in bytes.
pub(crate) const LIMITS: ChannelLimits = ChannelLimits {
    per_origin: 32 << 20,
    total: 64 << 20,
    reserve: 8 << 20,
    ..ChannelLimits::NO_RECORDS
};
/// Memory that a record takes besides its content, in bytes.
const OVERHEAD: usize = 512;
pub(crate) const DAY_MS: u64 = 24 * 3600 * 1000;
/// Age at which the containers of an absent host are forgotten. Each host renews its records daily.
const ABSENT_MS: u64 = 7 * DAY_MS;
/// Age at which the deletion of a document is forgotten. A host that was absent for longer than
/// this would bring the document back.
const DELETED_MS: u64 = 365 * DAY_MS;

/// Interface of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    #[serde(with = "crate::workload::shared")]
    pub workload: Arc<Workload>,
    /// UID of the Kubernetes pod, or empty if the runtime gave none. The labels of a pod come from
    /// the API server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    pub addresses: Vec<IpAddr>,
    /// Time of the attachment in Unix milliseconds. It decides between equally credible claims to
    /// an address.
    pub since: u64,
    /// Names of the container's interfaces on which no rule can be enforced (control.md 6.9).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfiltered: Vec<String>,
    /// Ports that Docker publishes for the container. Only the
    /// [announced](crate::published::announced) ones are sent to other hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<crate::published::PublishedPort>,
}

impl Endpoint {
    /// Describes a container; addresses and time are filled in later.
    #[must_use]
    pub fn of_container(workload: Workload) -> Self {
        Self {
            workload: Arc::new(workload),
            pod: None,
            addresses: Vec::new(),
            since: 0,
            unfiltered: Vec::new(),
            published: Vec::new(),
        }
    }

    /// Describes a Kubernetes pod; addresses and time are filled in later.
    #[must_use]
    pub fn of_pod(namespace: &str, name: &str, uid: &str) -> Self {
        let namespace = namespace.to_owned();
        let name = name.to_owned();
        Self {
            pod: Some(uid.to_owned()),
            ..Self::of_container(Workload {
                name,
                namespace,
                ..Workload::default()
            })
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RecordContent {
    /// One bucket of a host's containers. `run` is the UID of the daemon that published them, or 0
    /// if the record is empty. `forwards` is [`PolicyRecords::forwards`], and is only set in the
    /// first bucket.
    Endpoints {
        bucket: u8,
        endpoints: Vec<Endpoint>,
        #[serde(default)]
        run: u64,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        forwards: bool,
    },
    /// A policy document. `file` is its file name in the origin's policy directory, or `None` if it
    /// came from `policy apply`. `source` is `None` once the document is deleted.
    Document {
        id: DocumentId,
        file: Option<String>,
        source: Option<Value>,
    },
}

/// Unit of gossip. Of two records with one key, the later version wins.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PolicyRecord {
    pub(crate) origin: PeerName,
    /// Unix milliseconds, or one more than the version that the record replaces.
    version: u64,
    content: RecordContent,
}

impl RecordContent {
    fn key(&self, origin: PeerName) -> u64 {
        let name = match self {
            Self::Endpoints { bucket, .. } => return bucket_key(origin, *bucket),
            Self::Document { id, file: None, .. } => id.to_string(),
            Self::Document { id, .. } => format!("{origin} {id}"),
        };
        hash(name.as_bytes())
    }
}

fn bucket_key(origin: PeerName, bucket: u8) -> u64 {
    hash(format!("{origin} {bucket}").as_bytes())
}

/// A record that has been decoded and validated.
pub(crate) struct CheckedRecord {
    pub(crate) record: PolicyRecord,
    /// Encoded record, as its origin wrote it.
    pub(crate) line: String,
    pub(crate) version: Version,
    /// Host key that has signed the line.
    pub(crate) signer: Option<PublicKey>,
    pub(crate) document: Option<Arc<Document>>,
}

impl CheckedRecord {
    /// Decodes and validates a record. `now` is the time in Unix milliseconds.
    pub(crate) fn decode(line: &str, now: u64) -> Result<Self, PolicyError> {
        if line.len() > MAX_RECORD {
            return Err(PolicyError::TooLarge("it".to_owned(), MAX_RECORD));
        }

        let mut record: PolicyRecord =
            serde_json::from_str(line).map_err(|_| PolicyError::Record("it is not a record"))?;
        if record.version > highest_timestamp(now) {
            return Err(PolicyError::Record("its version is too high"));
        }

        let (is_valid, document) = match &mut record.content {
            RecordContent::Endpoints {
                bucket, endpoints, ..
            } => (
                *bucket < BUCKETS
                    && endpoints
                        .iter()
                        .all(|endpoint| endpoint.workload.is_printable()),
                None,
            ),
            RecordContent::Document { id, file, source } => {
                let document = source.take().as_ref().map(Document::parse).transpose()?;
                let is_named = document
                    .as_ref()
                    .map_or(check_name(&id.name).is_ok(), |document| document.id == *id);
                (
                    is_named && !file.iter().any(|file| file.contains(char::is_control)),
                    document.map(Arc::new),
                )
            }
        };

        let version = Version {
            number: record.version,
            tag: hash(line.as_bytes()) as u32,
        };
        let line = line.to_owned();
        is_valid
            .then_some(Self {
                signer: SignaturePurpose::Policy.signer(&line),
                record,
                line,
                version,
                document,
            })
            .ok_or(PolicyError::Record("it has invalid names"))
    }

    pub(crate) fn key(&self) -> u64 {
        self.record.content.key(self.record.origin)
    }

    pub(crate) fn size(&self) -> usize {
        self.line.len() + OVERHEAD
    }

    fn is_newer_than(&self, other: &Self) -> bool {
        self.version > other.version
    }

    /// Returns whether the record is old enough to be forgotten, given the `standing` of its
    /// origin.
    pub(crate) fn has_expired(&self, now_ms: u64, standing: OriginStanding) -> bool {
        let age = now_ms.saturating_sub(self.record.version);
        match self.record.content {
            RecordContent::Endpoints { .. } => match standing {
                OriginStanding::Present => false,
                OriginStanding::Absent => age > ABSENT_MS,
                // Use the absolute difference, or a stranger's record dated in the future would
                // never expire.
                OriginStanding::Stranger => now_ms.abs_diff(self.record.version) > ABSENT_MS,
            },
            RecordContent::Document { .. } => self.document.is_none() && age > DELETED_MS,
        }
    }

    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        match &self.record.content {
            RecordContent::Endpoints { endpoints, .. } => endpoints,
            RecordContent::Document { .. } => &[],
        }
    }

    fn forwards(&self) -> bool {
        matches!(
            self.record.content,
            RecordContent::Endpoints { forwards: true, .. }
        )
    }

    /// Returns whether the record lists containers of its origin, or says that the origin forwards
    /// connections. Documents and withdrawals do neither.
    pub(crate) fn describes_host(&self) -> bool {
        self.forwards() || !self.endpoints().is_empty()
    }

    pub(crate) fn document_id(&self) -> Option<&DocumentId> {
        match &self.record.content {
            RecordContent::Document { id, .. } => Some(id),
            RecordContent::Endpoints { .. } => None,
        }
    }

    fn published(&self) -> Option<PublishedDocument<'_>> {
        Some(PublishedDocument {
            document: self.document.as_ref()?,
            origin: self.record.origin,
            file: self.file(),
        })
    }

    fn file(&self) -> Option<&str> {
        match &self.record.content {
            RecordContent::Document { file, .. } => file.as_deref(),
            RecordContent::Endpoints { .. } => None,
        }
    }
}

/// Document with the host and the file from which it comes.
pub struct PublishedDocument<'a> {
    pub document: &'a Arc<Document>,
    /// Host on which it was published.
    pub origin: PeerName,
    /// Name of the file in that host's directory; `None` for `policy apply`.
    pub file: Option<&'a str>,
}

/// Copy of all hosts' records. Times are Unix milliseconds.
pub struct PolicyRecords {
    pub(crate) own: PeerName,
    /// UID of this daemon in the topology, which shows other hosts that its containers are
    /// published by a live daemon.
    pub run: u64,
    /// Whether this host has an address on the network, and so can forward connections. It is
    /// published with the containers.
    pub forwards: bool,
    pub(crate) entries: BTreeMap<u64, CheckedRecord>,
    pub(crate) checksum: Checksum,
    /// Keys of the records for each document. There is one record for `policy apply`, and one for
    /// each host that has the document in its directory.
    by_document: BTreeMap<DocumentId, BTreeSet<u64>>,
    pub(crate) shares: OriginShares,
    /// Keys of the records that this host has changed and not sent yet.
    pub(crate) unsent: BTreeSet<u64>,
    /// Keys of all records that have changed since [`Self::take_changes`].
    changes: BTreeSet<u64>,
    /// Key that signs this host's records, and the roster that decides whose records count.
    pub(crate) credentials: Option<Arc<Credentials>>,
    /// Whether a record was refused for its signature since the roster last changed.
    pub(crate) has_refused: bool,
}

impl PolicyRecords {
    /// Starts with the lines that [`Self::take_changes`] returned to an earlier daemon.
    pub fn restore<'a>(own: PeerName, now: u64, saved: impl Iterator<Item = &'a str>) -> Self {
        let (entries, by_document, unsent, changes) = Default::default();
        let mut records = Self {
            own,
            run: 0,
            forwards: false,
            entries,
            checksum: Checksum::default(),
            by_document,
            shares: OriginShares::new(own, LIMITS),
            unsent,
            changes,
            credentials: None,
            has_refused: false,
        };

        for line in saved {
            match CheckedRecord::decode(line, now) {
                Ok(entry) => records.set(entry.key(), Some(entry)),
                Err(why) => {
                    tracing::warn!(error = %why, "skipping a saved record of network policy")
                }
            }
        }

        records.changes.clear();
        records
    }

    /// Returns the keys of the records that have changed, each with its encoding, or `None` if it
    /// is gone.
    pub fn take_changes(&mut self) -> Vec<(u64, Option<String>)> {
        std::mem::take(&mut self.changes)
            .into_iter()
            .map(|key| (key, self.entries.get(&key).map(|entry| entry.line.clone())))
            .collect()
    }

    /// Adds a record unless a newer one is there; returns whether it was added.
    pub(crate) fn merge(
        &mut self,
        entry: CheckedRecord,
        provenance: Provenance,
    ) -> Result<bool, PolicyError> {
        let origin = entry.record.origin;
        let known = self.entries.get(&entry.key());
        if known.is_some_and(|known| !entry.is_newer_than(known)) {
            return Ok(false);
        }

        // Keys are hashes, so a member could pick a name that makes its record replace an unrelated
        // one. Refuse such records in a locked cluster.
        let displaces_other = known.is_some_and(|known| {
            known.document_id() != entry.document_id()
                || (entry.document_id().is_none() && known.record.origin != origin)
        });
        if !self.is_authorised(&entry) || (self.locked().is_some() && displaces_other) {
            self.has_refused = true;
            return Err(PolicyError::Unauthorised);
        }

        // Accept records of this host's own containers even without room. It needs to see the
        // version of a forged record to correct it, and there are only a few such records.
        if origin != self.own || entry.document_id().is_some() {
            self.check_room(origin, std::slice::from_ref(&entry), provenance)?;
        }

        self.set(entry.key(), Some(entry));
        Ok(true)
    }

    fn check_room(
        &self,
        origin: PeerName,
        new: &[CheckedRecord],
        provenance: Provenance,
    ) -> Result<(), PolicyError> {
        let replaced: usize = new
            .iter()
            .filter_map(|entry| self.entries.get(&entry.key()))
            .filter(|entry| entry.record.origin == origin)
            .map(CheckedRecord::size)
            .sum();
        let added: usize = new.iter().map(CheckedRecord::size).sum();
        let more = added.saturating_sub(replaced);

        if self.shares.admits(origin, more, provenance) {
            Ok(())
        } else {
            Err(PolicyError::Full(
                LIMITS.per_origin >> 20,
                LIMITS.total >> 20,
            ))
        }
    }

    pub(crate) fn set(&mut self, key: u64, entry: Option<CheckedRecord>) {
        self.changes.insert(key);

        // Count the new record before removing the old one, so that its origin is not forgotten in
        // between and keeps its standing.
        if let Some(entry) = &entry {
            self.shares.add(entry.record.origin, entry.size());
            self.checksum.add(key, entry.version);
        }

        if let Some(old) = self.entries.remove(&key) {
            self.checksum.remove(key, old.version);
            self.shares.remove(old.record.origin, old.size());
            if let Some(id) = old.document_id()
                && let Some(keys) = self.by_document.get_mut(id)
                && keys.remove(&key)
                && keys.is_empty()
            {
                self.by_document.remove(id);
            }
        }

        if let Some(entry) = entry {
            if let Some(id) = entry.document_id() {
                self.by_document.entry(id.clone()).or_default().insert(key);
            }
            self.entries.insert(key, entry);
        }
    }

    pub(crate) fn own_entries(&self) -> impl Iterator<Item = &CheckedRecord> {
        self.entries
            .values()
            .filter(|entry| entry.record.origin == self.own)
    }

    /// Returns the records with this host's containers.
    pub(crate) fn own_containers(&self) -> impl Iterator<Item = &CheckedRecord> {
        (0..BUCKETS).filter_map(|bucket| self.entries.get(&bucket_key(self.own, bucket)))
    }

    /// Withdraws the containers of a host that no longer keeps them up to date.
    ///
    /// # Errors
    /// [`PolicyError::NotAdmin`] if this host may not withdraw that host's records.
    pub fn forget_host(&mut self, now: u64, host: PeerName) -> Result<(), PolicyError> {
        // Never withdraw this host's own containers, because the report of its departure may be
        // forged. Any other host would notice a false withdrawal and correct it, but this one would
        // not.
        if host == self.own {
            return Ok(());
        }

        let withdrawals = (0..BUCKETS)
            .map(|bucket| RecordContent::Endpoints {
                bucket,
                endpoints: Vec::new(),
                run: 0,
                forwards: false,
            })
            .filter(|content| {
                self.entries
                    .get(&content.key(host))
                    .is_some_and(CheckedRecord::describes_host)
            })
            .collect();
        self.publish(now, host, withdrawals)
    }

    /// Removes old deletions, and the containers of hosts that have been absent for long.
    pub fn expire(&mut self, now: u64) {
        let old = self.entries.values().filter(|entry| {
            entry.has_expired(now, self.standing(entry.record.origin)) && !self.hides_file(entry)
        });

        for key in old.map(CheckedRecord::key).collect::<Vec<_>>() {
            self.set(key, None);
        }
    }

    /// Returns whether a record from a command shares its document with another record. Such a
    /// deletion must not expire, because the other record would come back into force.
    fn hides_file(&self, entry: &CheckedRecord) -> bool {
        let keys = entry.document_id().and_then(|id| self.by_document.get(id));
        entry.file().is_none() && keys.is_some_and(|keys| keys.len() > 1)
    }

    /// Returns the documents in force, ordered by their IDs.
    pub fn documents(&self) -> impl Iterator<Item = PublishedDocument<'_>> {
        self.by_document.values().filter_map(|keys| {
            // Ignore the deletion of a file, which withdraws only that host's copy of the document.
            self.without_orphans(keys)
                .into_iter()
                .filter(|entry| entry.document.is_some() || entry.file().is_none())
                .reduce(|a, b| if b.is_newer_than(a) { b } else { a })?
                .published()
        })
    }

    /// Returns the documents in directories that a later `policy apply` or `policy delete` has put
    /// out of force.
    pub fn overridden_files(&self) -> impl Iterator<Item = PublishedDocument<'_>> {
        self.by_document.values().flat_map(|keys| {
            let entries = self.without_orphans(keys);
            let command = entries.iter().copied().find(|entry| entry.file().is_none());
            entries
                .into_iter()
                .filter(move |file| {
                    command.is_some_and(|command| {
                        command.is_newer_than(file) && command.document != file.document
                    })
                })
                .filter_map(CheckedRecord::published)
        })
    }

    /// Returns the other hosts that have containers or forward connections, each with the UID of
    /// the daemon that published its records.
    #[must_use]
    pub fn hosts(&self) -> BTreeMap<PeerName, u64> {
        self.entries
            .values()
            .filter(|entry| entry.describes_host())
            .filter_map(|CheckedRecord { record, .. }| match &record.content {
                RecordContent::Endpoints { run, .. } => Some((record.origin, *run)),
                RecordContent::Document { .. } => None,
            })
            .filter(|(host, _)| *host != self.own)
            .collect()
    }

    /// Returns the other hosts that can forward connections.
    pub fn forwarders(&self) -> impl Iterator<Item = PeerName> {
        self.entries
            .values()
            .filter(|entry| entry.forwards())
            .map(|entry| entry.record.origin)
            .filter(|host| *host != self.own)
    }

    /// Returns whether any document exists or has been deleted.
    #[must_use]
    pub fn knows_documents(&self) -> bool {
        !self.by_document.is_empty()
    }
}
