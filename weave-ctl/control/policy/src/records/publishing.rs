//! Creates, signs and publishes this host's own records: documents from commands and from the
//! policy directory, and the buckets that list its containers.

use std::collections::BTreeMap;

use weave_membership::roster::SignaturePurpose;
use weave_mesh::records::{Provenance, correction};
use weave_types::name::PeerName;

use super::{
    BUCKETS, CheckedRecord, DAY_MS, Endpoint, PolicyRecord, PolicyRecords, RecordContent,
    bucket_key,
};
use crate::PolicyError;
use crate::document::{Document, DocumentId};
use crate::workload::encoded_size;

/// Maximum size of the containers in one record, in bytes. This keeps all buckets together far
/// below a host's storage quota.
const MAX_BUCKET_BYTES: usize = 512 << 10;

/// Returns the bucket for the container with this number.
fn bucket_of(number: u32) -> u8 {
    (number % u32::from(BUCKETS)) as u8
}

/// Drops the containers that do not fit into a record. Earlier containers take precedence.
fn truncate_to_fit(endpoints: &mut Vec<Endpoint>) {
    let mut room = MAX_BUCKET_BYTES;

    endpoints.retain(|endpoint| match room.checked_sub(encoded_size(endpoint)) {
        Some(rest) => {
            room = rest;
            true
        }
        None => false,
    });
}

/// Returns the record of a document from a file. Without a `source`, it withdraws the document.
fn file_content(id: &DocumentId, file: &str, source: Option<serde_json::Value>) -> RecordContent {
    RecordContent::Document {
        id: id.clone(),
        file: Some(file.to_owned()),
        source,
    }
}

impl PolicyRecords {
    /// Encodes and signs a record, with a version that wins over all records that compete with it.
    fn new_entry(
        &self,
        now: u64,
        origin: PeerName,
        content: RecordContent,
    ) -> Result<CheckedRecord, PolicyError> {
        let (name, competing_keys) = match &content {
            RecordContent::Document { id, .. } => (id.to_string(), self.by_document.get(id)),
            RecordContent::Endpoints { .. } => {
                ("the labels of this host's containers".to_owned(), None)
            }
        };
        let version = competing_keys
            .into_iter()
            .flatten()
            .copied()
            .chain([content.key(origin)])
            .filter_map(|key| self.entries.get(&key))
            .fold(now, |version, existing| {
                correction(version, existing.version.number, true, u64::MAX).unwrap_or(version)
            });

        let record = PolicyRecord {
            origin,
            version,
            content,
        };
        let line = match &self.credentials {
            Some(credentials) => credentials.key.sign(SignaturePurpose::Policy, &record),
            None => weave_types::to_json(&record),
        };
        CheckedRecord::decode(&line, u64::MAX)
            .map_err(|why| why.at(format!("cannot publish {name}")))
    }

    /// Publishes records atomically. Their versions supersede every record that this host knows,
    /// regardless of clock skew.
    pub(super) fn publish(
        &mut self,
        now: u64,
        origin: PeerName,
        contents: Vec<RecordContent>,
    ) -> Result<(), PolicyError> {
        let entries: Vec<CheckedRecord> = contents
            .into_iter()
            .map(|content| self.new_entry(now, origin, content))
            .collect::<Result<_, _>>()?;
        if !entries.iter().all(|entry| self.is_authorised(entry)) {
            return Err(PolicyError::NotAdmin);
        }

        // Skip the size check for withdrawals, because they are the way to free space in a full
        // store.
        if entries
            .iter()
            .any(|entry| entry.document.is_some() || entry.describes_host())
        {
            self.check_room(origin, &entries, Provenance::FirstHand)?;
        }

        for entry in entries {
            self.unsent.insert(entry.key());
            self.set(entry.key(), Some(entry));
        }
        Ok(())
    }

    /// Publishes documents for `policy apply`.
    ///
    /// # Errors
    /// Fails, without any change, if they are too large. So do the other functions that publish.
    pub fn apply(&mut self, now: u64, documents: Vec<Document>) -> Result<(), PolicyError> {
        let contents =
            documents
                .into_iter()
                .map(|Document { id, source, .. }| RecordContent::Document {
                    id,
                    file: None,
                    source: Some(source),
                });
        self.publish(now, self.own, contents.collect())
    }

    /// Withdraws documents, wherever they were published.
    ///
    /// # Errors
    /// Fails, without any change, if this host may not publish documents or a withdrawal is not a
    /// valid record.
    pub fn delete(&mut self, now: u64, ids: Vec<DocumentId>) -> Result<(), PolicyError> {
        let contents = ids.into_iter().map(|id| RecordContent::Document {
            id,
            file: None,
            source: None,
        });
        self.publish(now, self.own, contents.collect())
    }

    /// Publishes the changes to this host's policy directory. `files` contains the documents of
    /// each file, or `None` for an invalid file, whose earlier documents stay in force.
    ///
    /// # Errors
    /// Fails, without any change, if the documents are too large or this host may not publish them.
    pub fn set_directory(
        &mut self,
        now: u64,
        files: &BTreeMap<String, Option<Vec<Document>>>,
    ) -> Result<(), PolicyError> {
        let mut before: BTreeMap<_, _> = self
            .own_entries()
            .filter_map(|entry| {
                Some((
                    entry.document_id()?,
                    (entry.file()?, entry.document.as_deref()?),
                ))
            })
            .collect();

        let mut contents = Vec::new();
        for (file, documents) in files {
            for document in documents.iter().flatten() {
                if before.remove(&document.id) != Some((file, document)) {
                    contents.push(file_content(
                        &document.id,
                        file,
                        Some(document.source.clone()),
                    ));
                }
            }
        }

        let removed = before.into_iter().filter(|(_, (file, _))| {
            !matches!(files.get(*file), Some(None)) && self.may_administer()
        });
        contents.extend(removed.map(|(id, (file, _))| file_content(id, file, None)));
        self.publish(now, self.own, contents)
    }

    /// Publishes the containers of this host. Each comes with a stable number, which selects its
    /// bucket. A bucket is only published if it has changed or is more than a day old. Containers
    /// that don't fit are left out, which [`Self::has_published`] reveals.
    ///
    /// # Errors
    /// Fails, without any change, if the records are too large or this host may not publish them.
    pub fn set_endpoints(
        &mut self,
        now: u64,
        endpoints: impl Iterator<Item = (u32, Endpoint)>,
    ) -> Result<(), PolicyError> {
        let mut buckets = vec![Vec::new(); BUCKETS.into()];
        for (number, endpoint) in endpoints {
            buckets[usize::from(bucket_of(number))].push(endpoint);
        }

        let changed = (0..).zip(buckets).filter_map(|(bucket, mut endpoints)| {
            // Measuring a bucket means encoding it, and one that has been published fits.
            let known = self.entries.get(&bucket_key(self.own, bucket));
            if known.is_none_or(|known| known.endpoints() != endpoints) {
                truncate_to_fit(&mut endpoints);
            }

            let forwards = self.forwards && bucket == 0;
            let has_any = forwards || !endpoints.is_empty();
            let run = if has_any { self.run } else { 0 };
            let content = RecordContent::Endpoints {
                bucket,
                endpoints,
                run,
                forwards,
            };

            let is_due = known.map_or(has_any, |CheckedRecord { record, signer, .. }| {
                let is_unsigned = signer.is_none() && self.credentials.is_some();
                record.content != content
                    || is_unsigned
                    || now.saturating_sub(record.version) > DAY_MS
            });
            is_due.then_some(content)
        });
        self.publish(now, self.own, changed.collect())
    }

    /// Returns whether this host's records have the labels and addresses of a container from
    /// [`Self::set_endpoints`].
    #[must_use]
    pub fn has_published(&self, number: u32, endpoint: &Endpoint) -> bool {
        let entry = self.entries.get(&bucket_key(self.own, bucket_of(number)));
        let mut published = entry.into_iter().flat_map(CheckedRecord::endpoints);

        published.any(|other| {
            other.addresses == endpoint.addresses && other.workload == endpoint.workload
        })
    }
}
