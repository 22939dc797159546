//! Gossip channel `weave-policy` (control.md 6.4): spreads the [`PolicyRecords`], and confirms to
//! their origin that they are enforced. A message consists of lines of JSON. Weave Net peers relay
//! the channel without reading it.
//!
//! Every host confirms each document. Container records change often and affect few hosts, so a
//! host only confirms them when it is asked to. `PolicyChannel` is the state of the channel.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::{Checksum, Version};
use weave_mesh::record_set::{Keys, RecordSet};
use weave_mesh::records::{ChannelLimits, OriginStanding, Provenance};
use weave_mesh::serial;
use weave_types::name::PeerName;

use crate::PolicyError;
use crate::quarantine::OwnerClaim;
use crate::records::{BUCKETS, CheckedRecord, LIMITS, PolicyRecords};

/// Name of the mesh channel.
pub const CHANNEL: &str = "weave-policy";
/// A message takes no further records once it has reached this size, in bytes. The mesh limits
/// messages to 10 MiB (wire.md 2).
const MAX_MESSAGE: usize = 6 << 20;
/// Maximum number of claims in one confirmation request. The rest are sent once these have been
/// confirmed.
const MAX_CLAIMS: usize = 1024;

/// Versions of records, by key.
type Versions = BTreeMap<u64, u64>;

/// Records received from other hosts, to be confirmed once they are enforced.
#[derive(Default)]
pub struct PolicyReceipts(BTreeMap<PeerName, ConfirmationRequest>);

impl PolicyReceipts {
    /// Returns whether there is nothing to confirm.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Leaves out the claims that this host's rules contradict.
    pub fn retain_claims(&mut self, agrees: impl Fn(&OwnerClaim) -> bool) {
        for question in self.0.values_mut() {
            question.claims.retain(&agrees);
        }
    }

    /// Sends the confirmations. `enforced` says whether the kernel has the rules that result from
    /// the records.
    pub fn send(self, out: &mut dyn ChannelContext, enforced: bool) {
        for (origin, ConfirmationRequest { versions, claims }) in self.0 {
            let confirmation = Confirmation {
                versions,
                claims,
                enforced,
            };
            PolicyUnicast::Confirmation(confirmation).send(out, origin);
        }
    }
}

/// Message between the origin of records and one other host.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum PolicyUnicast {
    Question(ConfirmationRequest),
    Confirmation(Confirmation),
}

impl PolicyUnicast {
    fn send(&self, out: &mut dyn ChannelContext, to: PeerName) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the sender does not wait for hosts that are unreachable"
        )]
        let _ = out.unicast(to, weave_types::to_json(self).into_bytes());
    }
}

/// Request to confirm some record versions, and the address claims that follow from them. The
/// records themselves may arrive after the request.
#[derive(Default, Serialize, Deserialize)]
struct ConfirmationRequest {
    versions: Versions,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    claims: Vec<OwnerClaim>,
}

/// Answer to the origin of records.
#[derive(Default, Serialize, Deserialize)]
struct Confirmation {
    versions: Versions,
    /// The requested claims that the enforced rules agree with.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    claims: Vec<OwnerClaim>,
    enforced: bool,
}

/// A change made on this host that other hosts have not all confirmed yet.
#[derive(Default)]
pub struct PendingDelivery {
    versions: Versions,
    /// Hosts that have not confirmed it.
    pub missing: BTreeSet<PeerName>,
    /// Hosts that have received it, but cannot enforce it.
    pub failed: BTreeSet<PeerName>,
}

/// State of the channel.
pub struct PolicyChannel {
    pub records: PolicyRecords,
    /// Keys for [`RecordSet::unannounced`].
    changed: Keys,
    receipts: PolicyReceipts,
    /// Hosts that still need to be sent a request to confirm this host's containers.
    to_ask: BTreeSet<PeerName>,
    /// Latest confirmation request from each host, kept until all records that it names have
    /// arrived.
    questions: BTreeMap<PeerName, ConfirmationRequest>,
    /// Claims that each host has not confirmed yet. They are repeated in every request to that
    /// host.
    pub claims: BTreeMap<PeerName, Vec<OwnerClaim>>,
    /// Claims that were confirmed since [`Self::take_confirmed_claims`].
    confirmed_claims: Vec<(PeerName, OwnerClaim)>,
    /// Confirmations that deliveries wait for.
    confirmed: BTreeMap<PeerName, Confirmation>,
    /// Whether another host has replaced a record of this host.
    is_contradicted: bool,
    /// Whether all of this host's records have been broadcast since the first document appeared.
    has_announced: bool,
    /// Whether a neighbour has sent its records, or had none that are newer.
    pub has_received: bool,
    /// Whether documents exist that do not come by gossip.
    pub has_other_documents: bool,
    /// Number of records that were refused.
    pub refused: u64,
}

impl PolicyChannel {
    /// Creates the channel that gossips `records`.
    #[must_use]
    pub fn new(records: PolicyRecords) -> Self {
        Self {
            records,
            changed: Keys::new(),
            receipts: PolicyReceipts::default(),
            to_ask: BTreeSet::new(),
            questions: BTreeMap::new(),
            claims: BTreeMap::new(),
            confirmed_claims: Vec::new(),
            confirmed: BTreeMap::new(),
            is_contradicted: false,
            has_announced: false,
            has_received: false,
            has_other_documents: false,
            refused: 0,
        }
    }

    /// Returns whether any policy document exists or has existed. Until then, no host needs the
    /// labels of remote containers.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.has_other_documents || self.records.knows_documents()
    }

    /// Returns whether [`Self::send_changes`] has something to do.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        !self.records.unsent.is_empty()
            || !self.to_ask.is_empty()
            || (self.is_in_use() && !self.has_announced)
    }

    /// Returns whether another host has replaced a record of this host, which must then publish its
    /// containers and its directory again. Clears the flag.
    pub fn take_contradicted(&mut self) -> bool {
        std::mem::take(&mut self.is_contradicted)
    }

    /// Sends this host's changes to all others.
    pub fn send_changes(&mut self, out: &mut dyn ChannelContext) {
        let mut keys = std::mem::take(&mut self.records.unsent);
        if self.is_in_use() && !self.has_announced {
            self.has_announced = true;
            // All of this host's records are sent once: hosts behind Weave Net peers received none
            // while no document existed.
            keys.extend(self.records.own_entries().map(CheckedRecord::key));
        }
        self.broadcast(out, keys);

        for host in std::mem::take(&mut self.to_ask) {
            let claims = self.claims.get(&host).into_iter().flatten();
            let question = ConfirmationRequest {
                versions: self.container_versions(),
                claims: claims.copied().take(MAX_CLAIMS).collect(),
            };
            PolicyUnicast::Question(question).send(out, host);
        }
    }

    /// Asks hosts to confirm this host's containers, and their [`Self::claims`].
    pub fn ask(&mut self, hosts: BTreeSet<PeerName>) {
        self.to_ask.extend(hosts);
    }

    /// Returns the claims that hosts have confirmed since the last call.
    pub fn take_confirmed_claims(&mut self) -> Vec<(PeerName, OwnerClaim)> {
        std::mem::take(&mut self.confirmed_claims)
    }

    /// Returns the versions of the records with this host's containers.
    fn container_versions(&self) -> Versions {
        self.records
            .own_containers()
            .map(|entry| (entry.key(), entry.version.number))
            .collect()
    }

    /// Returns whether this host's containers have changed since [`Self::send_changes`].
    #[must_use]
    pub fn has_unsent_containers(&self) -> bool {
        self.records
            .own_containers()
            .any(|entry| self.records.unsent.contains(&entry.key()))
    }

    /// Returns a [`PendingDelivery`] that waits for `hosts` to confirm this host's containers, as
    /// they are now.
    pub fn deliver_containers(&mut self, hosts: BTreeSet<PeerName>) -> PendingDelivery {
        self.to_ask.extend(&hosts);
        PendingDelivery {
            versions: self.container_versions(),
            missing: hosts,
            failed: BTreeSet::new(),
        }
    }

    /// Returns a [`PendingDelivery`] that waits for `hosts` to confirm the unsent changes.
    pub fn deliver_unsent(&mut self, hosts: BTreeSet<PeerName>) -> PendingDelivery {
        if self.has_unsent_containers() {
            self.to_ask.extend(&hosts);
        }

        let versions = self
            .records
            .unsent
            .iter()
            .filter_map(|key| {
                let entry = self.records.entries.get(key)?;
                (entry.record.origin == self.records.own).then_some((*key, entry.version.number))
            })
            .collect();
        PendingDelivery {
            versions,
            missing: hosts,
            failed: BTreeSet::new(),
        }
    }

    /// Removes the hosts that have confirmed from each delivery. The caller must pass all pending
    /// deliveries, because the confirmations are discarded once none of them is waiting.
    pub fn check<'a>(&mut self, deliveries: impl Iterator<Item = &'a mut PendingDelivery>) {
        let mut is_needed = false;
        for delivery in deliveries {
            for host in &delivery.missing {
                let confirmation = self.confirmed.get(host);
                if confirmation.is_some_and(|confirmation| !confirmation.enforced) {
                    delivery.failed.insert(*host);
                }
            }

            delivery.missing.retain(|host| {
                let confirmation = self.confirmed.get(host);
                delivery.versions.iter().any(|(key, version)| {
                    let confirmed =
                        confirmation.and_then(|confirmation| confirmation.versions.get(key));
                    !is_at_least(confirmed.copied(), *version)
                })
            });
            is_needed |= !delivery.missing.is_empty();
        }

        if !is_needed {
            self.confirmed.clear();
        }
    }

    /// Returns the documents that were received since the last call, and the received records that
    /// a host has asked about.
    pub fn take_receipts(&mut self) -> PolicyReceipts {
        let mut receipts = std::mem::take(&mut self.receipts);

        let entries = &self.records.entries;
        let answerable = self.questions.extract_if(.., |_, asked| {
            asked.versions.iter().all(|(key, version)| {
                is_at_least(entries.get(key).map(|entry| entry.version.number), *version)
            })
        });
        for (host, asked) in answerable {
            let receipt = receipts.0.entry(host).or_default();
            receipt.versions.extend(asked.versions);
            receipt.claims = asked.claims;
        }

        receipts
    }
}

fn is_at_least(version: Option<u64>, wanted: u64) -> bool {
    version.is_some_and(|version| serial::order(version, wanted, u64::MAX).is_ge())
}

fn now_ms(out: &dyn ChannelContext) -> u64 {
    out.unix_now().unsigned_abs().saturating_mul(1000)
}

impl PolicyChannel {
    /// Merges one received record. Adds its key to `valid` if it can be decoded, and to `new` if it
    /// is stored.
    fn receive_line(
        &mut self,
        out: &dyn ChannelContext,
        line: &str,
        valid: &mut Keys,
        new: &mut Keys,
    ) -> Result<(), PolicyError> {
        let entry = CheckedRecord::decode(line, now_ms(out))?;
        let key = entry.key();
        let origin = entry.record.origin;
        let version = entry.version.number;
        let is_document = entry.document_id().is_some();
        valid.insert(key);

        let standing = if out.is_known(origin) {
            OriginStanding::Present
        } else {
            self.records.standing(origin).min(OriginStanding::Absent)
        };

        let known = self
            .records
            .entries
            .get(&key)
            .map(|known| known.record.origin);
        if known.is_none() && entry.has_expired(now_ms(out), standing) {
            return Ok(());
        }

        self.records.shares.set_standing(origin, standing);
        let is_first_hand = out
            .neighbour()
            .is_some_and(|neighbour| neighbour.name == origin);
        let provenance = if is_first_hand {
            Provenance::FirstHand
        } else {
            Provenance::Relayed
        };

        if self.records.merge(entry, provenance)? {
            new.insert(key);
            // Check the origin of the replaced record too. Keys are hashes, so another host could
            // craft a record that replaces one of this host's.
            self.is_contradicted |= [Some(origin), known].contains(&Some(self.records.own));
            if is_document && origin != self.records.own {
                self.receipts
                    .0
                    .entry(origin)
                    .or_default()
                    .versions
                    .insert(key, version);
            }
        }

        Ok(())
    }
}

impl RecordSet for PolicyChannel {
    const LIMITS: ChannelLimits = LIMITS;

    fn receive(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> (Keys, Keys) {
        self.has_received = true;
        let mut valid = Keys::new();
        let mut new = Keys::new();

        for line in str::from_utf8(payload).unwrap_or("?").lines() {
            if let Err(why) = self.receive_line(out, line, &mut valid, &mut new) {
                self.refused += 1;
                match why {
                    _ if !self.refused.is_power_of_two() => {}
                    // This is expected now and then, because hosts learn of a new or revoked member
                    // at different times.
                    PolicyError::Unauthorised => {
                        tracing::info!(reason = %why, count = self.refused, "skipping another host's record of network policy")
                    }
                    _ => {
                        tracing::warn!(error = %why, count = self.refused, "skipping another host's record of network policy")
                    }
                }
            }
        }

        valid.retain(|key| self.records.entries.contains_key(key));
        (valid, new)
    }

    fn lines(&self, keys: &mut dyn Iterator<Item = u64>) -> Vec<u8> {
        let mut lines = Vec::new();
        for entry in keys.filter_map(|key| self.records.entries.get(&key)) {
            lines.extend(entry.line.as_bytes());
            lines.push(b'\n');
            if lines.len() >= MAX_MESSAGE {
                break;
            }
        }
        lines
    }

    fn keys(&self) -> Keys {
        self.records.entries.keys().copied().collect()
    }

    fn version(&self, key: u64) -> Option<Version> {
        self.records.entries.get(&key).map(|entry| entry.version)
    }

    fn sum(&self) -> Checksum {
        self.records.checksum
    }

    fn unannounced(&mut self) -> &mut Keys {
        &mut self.changed
    }

    fn goes_first(&self, key: u64) -> bool {
        let entry = self.records.entries.get(&key);
        entry.and_then(CheckedRecord::document_id).is_some()
    }

    /// Always announces the channel, even when empty, because a starting neighbour waits to learn
    /// that there are no documents.
    fn is_silent(&self) -> bool {
        false
    }

    /// Sends records through neighbours that merely relay the channel only once a document needs
    /// the labels.
    fn is_relayed(&self) -> bool {
        self.is_in_use()
    }

    fn on_message(&mut self, out: &mut dyn ChannelContext, from: PeerName, payload: &[u8]) {
        if !out.is_known(from) {
            return;
        }

        match serde_json::from_slice(payload) {
            Ok(PolicyUnicast::Question(question))
                if question.versions.len() <= BUCKETS.into()
                    && question.claims.len() <= MAX_CLAIMS =>
            {
                self.questions.retain(|host, _| out.is_known(*host));
                self.questions.insert(from, question);
            }
            Ok(PolicyUnicast::Confirmation(Confirmation {
                versions,
                claims,
                enforced,
            })) => {
                if enforced
                    && claims.len() <= MAX_CLAIMS
                    && let Some(open) = self.claims.get_mut(&from)
                {
                    let answered = open.extract_if(.., |claim| claims.contains(claim));
                    self.confirmed_claims
                        .extend(answered.map(|claim| (from, claim)));
                }

                let confirmed = self.confirmed.entry(from).or_default();
                confirmed.versions.extend(
                    versions
                        .into_iter()
                        .filter(|(key, _)| self.records.entries.contains_key(key)),
                );
                confirmed.enforced = enforced;
            }
            _ => {}
        }
    }

    fn on_agreement(&mut self, _: PeerName) {
        self.has_received = true;
    }
}
