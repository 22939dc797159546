//! Reconciliation of single DNS entries between peers that support it (mesh/reconcile): only
//! differences are sent. Each tombstone carries its age, so that clocks need not agree (control.md
//! 2.2).
//!
//! ```text
//! number of entries, then for each:
//! origin (6) | address (4) | container ID | hostname | version | time of deletion, 0 for none |
//! age of the deletion in seconds
//! in a locked cluster, then for each: signature (64) of its fields before the age
//! ```
//! Texts are preceded by their length; numbers are encoded as LEB128.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_mesh::channel::{ChannelContext, GossipData};
use weave_mesh::reconcile::wire::{Reader, WireError, Writer};
use weave_mesh::reconcile::{Checksum, Reconcile, Version, Versions};
use weave_mesh::sanitize::printable;
use weave_mesh::signing::Signature;
use weave_types::name::PeerName;

use super::entry::{DnsEntryId, DnsEntryState, MAX_VERSION};
use super::names::{MergeResult, Names, ReceivedDnsEntry};

/// Minimum length of an encoded entry, in bytes.
const MIN_ENTRY: usize = 15;

impl Reconcile for Names {
    fn scope(&self) -> u32 {
        0
    }

    fn atomic(&self) -> bool {
        false
    }

    fn max_version(&self) -> u64 {
        MAX_VERSION
    }

    fn forwards_by_gossip(&self) -> bool {
        true
    }

    fn versions(&self) -> Versions {
        self.entries()
            .map(|(id, state)| (id.key(), state.record_version()))
            .collect()
    }

    fn checksum(&self) -> Checksum {
        self.checksum
    }

    fn record_version(&self, key: u64) -> Option<Version> {
        self.state(self.id_of_key(key)?)
            .map(DnsEntryState::record_version)
    }

    fn changed(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.changed)
    }

    fn records(&mut self, wanted: &mut Versions, limit: usize) -> Vec<u8> {
        let mut count = 0;
        let mut records = Writer::default();
        let mut signatures = Vec::new();

        while records.0.len() + signatures.len() < limit
            && let Some((key, _)) = wanted.pop_first()
        {
            let Some(id) = self.id_of_key(key).cloned() else {
                continue;
            };
            let Some(state) = self.state(&id) else {
                continue;
            };

            count += 1;
            records.0.extend(signed_bytes(&id, state));
            records.uint(self.age(&id).as_secs());
            signatures.extend(
                self.signature(&id, state)
                    .iter()
                    .flat_map(|signature| signature.0),
            );
        }

        if count == 0 {
            return Vec::new();
        }

        let mut out = Writer::default();
        out.uint(count);
        out.0.extend(records.0);
        out.0.extend(signatures);
        out.0
    }

    fn apply(
        &mut self,
        out: &mut dyn ChannelContext,
        _: PeerName,
        payload: &[u8],
    ) -> Option<BTreeSet<u64>> {
        let (received, skipped) = match decode(payload) {
            Ok(decoded) => decoded,
            Err(error) => {
                self.skip(1);
                self.warn(out, &format!("skipping DNS records: {error}"));
                return Some(BTreeSet::new());
            }
        };
        self.skip(skipped);

        let mut result = MergeResult::default();
        for received in received {
            self.merge_entry(out, received, &mut result);
        }

        self.announce(out, result.corrected);
        Some(result.merged.iter().map(|id| id.key()).collect())
    }

    fn gossip_for(&self, keys: &BTreeSet<u64>) -> Option<GossipData> {
        let ids = keys.iter().filter_map(|key| self.id_of_key(*key));
        Some(super::gossip::partial_gossip(ids.cloned().collect()))
    }
}

/// Encodes an entry without its age.
pub(crate) fn signed_bytes(id: &DnsEntryId, state: DnsEntryState) -> Vec<u8> {
    let (addr, hostname) = id.wire_form();
    let mut out = Writer::default();
    out.0.extend(id.origin().to_bytes());
    out.0.extend(addr.to_be_bytes());
    out.bytes(id.marked_container().as_bytes());
    out.bytes(hostname.as_bytes());
    out.uint(state.version);
    out.uint(state.tombstone.unsigned_abs());
    out.0
}

/// Decodes the entries of a message and counts invalid ones.
fn decode(payload: &[u8]) -> Result<(Vec<ReceivedDnsEntry>, u64), WireError> {
    let mut input = Reader(payload);
    let count = input.count(MIN_ENTRY)?;
    let mut received = Vec::with_capacity(count);

    for _ in 0..count {
        let origin = PeerName::from_bytes(input.take(6)?);
        let addr = u32::from_be_bytes(input.array()?);
        let container = printable(input.bytes()?);
        let hostname = printable(input.bytes()?);
        let version = input.uint()?;
        let tombstone = input.uint()?;
        let age = input.uint()?;

        let id =
            origin.and_then(|origin| DnsEntryId::from_wire(&container, origin, addr, &hostname));
        let state = i64::try_from(tombstone)
            .ok()
            .and_then(|time| DnsEntryState::new(version, time));
        received.push(id.zip(state).map(|(id, state)| ReceivedDnsEntry {
            id,
            state,
            age: Duration::from_secs(age),
            signature: None,
        }));
    }

    if !input.0.is_empty() {
        for entry in &mut received {
            let signature = Signature(input.array()?);
            if let Some(entry) = entry {
                entry.signature = Some(signature);
            }
        }
    }
    input.end()?;

    let valid: Vec<_> = received.into_iter().flatten().collect();
    let skipped = (count - valid.len()) as u64;
    Ok((valid, skipped))
}
