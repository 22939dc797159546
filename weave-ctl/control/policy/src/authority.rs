//! Decides who may publish which policy records in a cluster with host keys (wire.md 13.6). Admins
//! publish documents, and each member publishes the labels of its own containers.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_membership::roster::{Credentials, Digest, PublicKey, Roster, SignaturePurpose};

use crate::records::{CheckedRecord, PolicyRecords};

impl CheckedRecord {
    fn digest(&self) -> Digest {
        Digest::hash_of(self.line.as_bytes())
    }

    /// Returns whether the record's own signature authorises it.
    fn is_signed_rightly(&self, roster: &Roster) -> bool {
        let Some((key, host)) = self
            .signer
            .and_then(|key| roster.hosts().get_key_value(&key))
        else {
            return false;
        };

        let is_origin = host.name == self.record.origin;
        match self.document_id() {
            Some(_) => is_origin && roster.is_by_admin(*key, self.digest()),
            // Labels must be signed by their own host, except that an admin may withdraw the labels
            // of a host that has left.
            None => {
                (is_origin && host.is_member())
                    || (!self.describes_host() && roster.is_by_admin(*key, self.digest()))
            }
        }
    }

    /// Returns whether the record's signer is an admin.
    fn has_admin_signer(&self, roster: &Roster) -> bool {
        self.signer.is_some_and(|key| roster.is_admin(key))
    }

    /// Returns whether the record is a document whose signer's status is contested.
    fn is_contested(&self, roster: &Roster) -> bool {
        self.document.is_some() && self.signer.is_some_and(|key| roster.is_contested(key))
    }
}

impl PolicyRecords {
    /// Returns the roster if the cluster is locked. Records then need an authorised signature.
    #[must_use]
    pub fn locked(&self) -> Option<&Roster> {
        let credentials = self.credentials.as_ref()?;
        credentials.is_locked().then_some(&credentials.roster)
    }

    /// Returns whether this host may publish documents, and withdraw the labels of other hosts.
    #[must_use]
    pub fn may_administer(&self) -> bool {
        self.locked()
            .zip(self.own_key())
            .is_none_or(|(roster, key)| roster.is_admin(key))
    }

    fn own_key(&self) -> Option<PublicKey> {
        Some(self.credentials.as_ref()?.key.public())
    }

    pub(crate) fn is_authorised(&self, entry: &CheckedRecord) -> bool {
        self.locked().is_none_or(|roster| {
            // Always accept this host's own labels, so that it still enforces policies between its
            // own containers after it has been revoked.
            let own_key = self.own_key();
            let is_document = entry.document_id().is_some();
            let is_own_labels =
                !is_document && entry.record.origin == self.own && entry.signer == own_key;

            is_own_labels
                || entry.is_signed_rightly(roster)
                || (roster.was_kept_at_lock(entry.digest())
                    && (is_document || roster.names().contains(&entry.record.origin)))
        })
    }

    /// Returns the records of one document, leaving out orphans. An orphan is a record whose signer
    /// is not an admin (any more) and so cannot update it, once an admin has published a later
    /// version.
    pub(crate) fn without_orphans<'a>(
        &'a self,
        keys: impl IntoIterator<Item = &'a u64>,
    ) -> Vec<&'a CheckedRecord> {
        let mut entries: Vec<_> = keys
            .into_iter()
            .filter_map(|key| self.entries.get(key))
            .collect();
        if let Some(roster) = self.locked() {
            let latest = entries
                .iter()
                .filter(|entry| entry.has_admin_signer(roster))
                .map(|entry| entry.version)
                .max();
            entries.retain(|entry| entry.has_admin_signer(roster) || Some(entry.version) > latest);
        }
        entries
    }

    /// Applies a change to the roster, and removes the records that are no longer authorised.
    /// Returns whether this host may now be missing records that other hosts have, either because
    /// the removed records had replaced them or because it refused them earlier.
    pub fn set_credentials(&mut self, credentials: Arc<Credentials>) -> bool {
        self.credentials = Some(Arc::clone(&credentials));

        // Keep documents whose signer's status is contested. Otherwise a revoked admin could revoke
        // the other admin in return, invalidating that admin's policies and opening the cluster.
        let void: Vec<_> = self
            .entries
            .values()
            .filter(|entry| !self.is_authorised(entry) && !entry.is_contested(&credentials.roster))
            .map(CheckedRecord::key)
            .collect();

        for key in &void {
            // When this host has just created the cluster, sign its existing policies again so that
            // they stay in force.
            let unsigned = self.entries.get(key).filter(|entry| {
                entry.document_id().is_some() && credentials.roster.hosts().len() == 1
            });
            let adopted = unsigned.and_then(|entry| {
                let mut record: serde_json::Value = entry.line.parse().ok()?;
                *record.get_mut("origin")? = serde_json::json!(self.own);
                CheckedRecord::decode(
                    &credentials.key.sign(SignaturePurpose::Policy, &record),
                    u64::MAX,
                )
                .ok()
            });

            self.set(*key, None);
            if let Some(entry) = adopted {
                self.set(entry.key(), Some(entry));
            }
        }

        std::mem::take(&mut self.has_refused) || !void.is_empty()
    }

    /// Returns the documents and deletions that `key` has signed, so that a revocation of the key
    /// can list them as still valid.
    #[must_use]
    pub fn signed_by(&self, key: PublicKey) -> BTreeSet<Digest> {
        self.entries
            .values()
            .filter(|entry| entry.signer == Some(key) && !entry.describes_host())
            .map(CheckedRecord::digest)
            .collect()
    }

    /// Returns the records without an authorised signature, so that locking the cluster can list
    /// them as still valid.
    #[must_use]
    pub fn unauthorised(&self, roster: &Roster) -> BTreeSet<Digest> {
        self.entries
            .values()
            .filter(|entry| !entry.is_signed_rightly(roster))
            .map(CheckedRecord::digest)
            .collect()
    }
}
