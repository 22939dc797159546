//! Reconciliation of single DNS entries between peers that support it (mesh/reconcile): only differences are sent.
//! Each tombstone carries its age, so that clocks need not agree (control.md 2.2).
//!
//! ```text
//! number of entries, then for each:
//! origin (6) | address (4) | container ID | hostname | version | time of deletion, 0 for none |
//! age of the deletion in seconds
//! ```
//! Texts are preceded by their length; numbers are encoded as LEB128.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_mesh::channel::{ChannelContext, GossipData};
use weave_mesh::reconcile::wire::{Reader, WireError, Writer};
use weave_mesh::reconcile::{Checksum, Reconcile, Version, Versions};
use weave_mesh::sanitize::printable;
use weave_types::name::PeerName;

use super::entry::{Id, MAX_VERSION, State};
use super::names::{MergeResult, Names, Received};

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
        self.state(self.id_of_key(key)?).map(State::record_version)
    }

    fn changed(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.changed)
    }

    fn records(&mut self, wanted: &mut Versions, limit: usize) -> Vec<u8> {
        let mut count = 0;
        let mut records = Writer::default();
        while records.0.len() < limit
            && let Some((key, _)) = wanted.pop_first()
        {
            let Some(id) = self.id_of_key(key) else { continue };
            let Some(state) = self.state(id) else { continue };
            count += 1;
            records.0.extend(id.origin().to_bytes());
            let (addr, hostname) = id.wire_form();
            records.0.extend(addr.to_be_bytes());
            records.bytes(id.marked_container().as_bytes());
            records.bytes(hostname.as_bytes());
            records.uint(state.version);
            records.uint(state.tombstone.unsigned_abs());
            records.uint(self.age(id).as_secs());
        }
        if count == 0 {
            return Vec::new();
        }
        let mut out = Writer::default();
        out.uint(count);
        out.0.extend(records.0);
        out.0
    }

    fn apply(&mut self, out: &mut dyn ChannelContext, _: PeerName, payload: &[u8]) -> Option<BTreeSet<u64>> {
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

/// Decodes the entries of a message and counts invalid ones.
fn decode(payload: &[u8]) -> Result<(Vec<Received>, u64), WireError> {
    let mut input = Reader(payload);
    let count = input.count(MIN_ENTRY)?;
    let mut received = Vec::with_capacity(count);
    let mut skipped = 0;
    for _ in 0..count {
        let origin = PeerName::from_bytes(input.take(6)?);
        let addr = u32::from_be_bytes(input.array()?);
        let container = printable(input.bytes()?);
        let hostname = printable(input.bytes()?);
        let version = input.uint()?;
        let tombstone = input.uint()?;
        let age = input.uint()?;
        let id = origin.and_then(|origin| Id::from_wire(&container, origin, addr, &hostname));
        let state = i64::try_from(tombstone)
            .ok()
            .and_then(|time| State::new(version, time));
        match id.zip(state) {
            Some((id, state)) => received.push(Received {
                id,
                state,
                age: Duration::from_secs(age),
            }),
            None => skipped += 1,
        }
    }
    input.end()?;
    Ok((received, skipped))
}
