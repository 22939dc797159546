//! Gossip of DNS entries in the format of Weave Net, on the channel `nameserver` (control.md 2.2,
//! A.3).
//!
//! This is the `Channel` implementation of `Names`. Weave Net closes the connection if the
//! timestamp of a message is too far from its own clock, so the clock skew of such neighbours is
//! remembered and added to the messages for them.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use weave_mesh::channel::{
    Channel, ChannelContext, GossipData, Neighbour, RejectedMessage, Relayed,
};
use weave_mesh::gob::{Decoder, GobError, GobValue, StructEncoder, put_bytes};
use weave_mesh::reconcile::Reconcile;
use weave_mesh::records::ChannelLimits;
use weave_types::address::Address;
use weave_types::name::PeerName;

use super::entry::{DnsEntryId, DnsEntryState};
use super::names::{Ids, MergeResult, Names, ReceivedDnsEntry};

/// Clock difference above which Weave Net rejects gossip (control.md 2.2), in seconds.
const MAX_SKEW: u64 = 900;
/// Clock difference, in seconds, above which messages to a Weave Net peer carry that peer's time,
/// not the local time.
const TOLERATED_SKEW: u64 = 300;
/// Maximum number of remembered clocks.
const MAX_CLOCKS: usize = 1000;
/// Minimum interval between two warnings about unusable gossip or clocks.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Type descriptors as Weave Net sends them, with `GossipData` as type 65.
const DESCRIPTORS: &[u8] = b"\x33\xff\x81\x03\x01\x01\x0aGossipData\x01\xff\x82\x00\x01\x02\
    \x01\x09Timestamp\x01\x04\x00\x01\x07Entries\x01\xff\x86\x00\x00\x00\
    \x16\xff\x85\x02\x01\x01\x07Entries\x01\xff\x86\x00\x01\xff\x84\x00\x00\
    \x5e\xff\x83\x03\x01\x01\x05Entry\x01\xff\x84\x00\x01\x06\
    \x01\x0bContainerID\x01\x0c\x00\x01\x06Origin\x01\x06\x00\x01\x04Addr\x01\x06\x00\
    \x01\x08Hostname\x01\x0c\x00\x01\x07Version\x01\x04\x00\x01\x09Tombstone\x01\x04\x00\x00\x00";

/// Peer that has encoded a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MessageAuthor {
    /// The neighbour itself, so that the timestamp shows the neighbour's clock.
    Neighbour,
    /// Possibly another peer.
    Unknown,
}

/// Queued gossip. Encoding uses the state of the entries at the time of sending.
#[derive(Clone)]
enum QueuedEntries {
    Everything,
    Some(Ids),
}

/// Returns gossip with the given entries.
pub(super) fn partial_gossip(ids: Ids) -> GossipData {
    Arc::new(QueuedEntries::Some(ids))
}

fn full_gossip() -> GossipData {
    Arc::new(QueuedEntries::Everything)
}

/// Entry to encode, with its address and hostname as they appear in a message.
struct WireEntry<'a> {
    addr: Address,
    hostname: Cow<'a, str>,
    id: &'a DnsEntryId,
    state: DnsEntryState,
}

impl WireEntry<'_> {
    /// Returns the key for the order that Weave Net expects, which starts with the case-sensitive
    /// hostname.
    fn sort_key(&self) -> (&str, PeerName, &str, Address) {
        (
            &*self.hostname,
            self.id.origin(),
            self.id.marked_container(),
            self.addr,
        )
    }
}

/// Encodes a message. `timestamp` is in Unix seconds.
fn encode(timestamp: i64, entries: Vec<(&DnsEntryId, DnsEntryState)>) -> Vec<u8> {
    let mut entries: Vec<_> = entries
        .into_iter()
        .map(|(id, state)| {
            let (addr, hostname) = id.wire_form();
            WireEntry {
                addr,
                hostname,
                id,
                state,
            }
        })
        .collect();
    entries.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));

    // The message begins with the ID of its type.
    let mut out = DESCRIPTORS.to_vec();
    let mut value = b"\xff\x82".to_vec();
    StructEncoder::new(&mut value)
        .int(timestamp)
        .slice(entries.into_iter(), write_entry)
        .end();
    put_bytes(&mut out, &value);
    out
}

fn write_entry(out: &mut Vec<u8>, entry: WireEntry<'_>) {
    let WireEntry {
        addr,
        hostname,
        id,
        state,
    } = entry;

    StructEncoder::new(out)
        .bytes(id.marked_container().as_bytes())
        .uint(id.origin().as_u64())
        .uint(addr.into())
        .bytes(hostname.as_bytes())
        .int(i64::try_from(state.version).unwrap_or(i64::MAX))
        .int(state.tombstone)
        .end();
}

/// Received message.
#[derive(Debug)]
struct DecodedGossip {
    /// Time of the sender's clock, in Unix seconds.
    timestamp: i64,
    entries: Vec<(DnsEntryId, DnsEntryState)>,
    /// Number of invalid entries.
    skipped: u64,
}

fn decode(payload: &[u8]) -> Result<DecodedGossip, GobError> {
    let value = Decoder::new(payload).require("names")?;
    let mut decoded = DecodedGossip {
        timestamp: value.int("Timestamp")?,
        entries: Vec::new(),
        skipped: 0,
    };

    for entry in value.slice("Entries")? {
        match read(entry)? {
            Some(entry) => decoded.entries.push(entry),
            None => decoded.skipped += 1,
        }
    }

    Ok(decoded)
}

fn read(entry: &GobValue<'_>) -> Result<Option<(DnsEntryId, DnsEntryState)>, GobError> {
    let container = entry.str("ContainerID")?;
    let hostname = entry.str("Hostname")?;
    let origin = entry.uint("Origin")?;
    let addr = entry.uint("Addr")?;
    let version = entry.int("Version")?;
    let tombstone = entry.int("Tombstone")?;

    let (Some(origin), Ok(addr), Ok(version)) = (
        PeerName::from_u64(origin),
        u32::try_from(addr),
        u64::try_from(version),
    ) else {
        return Ok(None);
    };
    let id = DnsEntryId::from_wire(container, origin, addr, hostname);
    Ok(id.zip(DnsEntryState::new(version, tombstone)))
}

impl Names {
    /// Merges a message. Returns `None` if it cannot be decoded.
    fn receive(
        &mut self,
        out: &mut dyn ChannelContext,
        payload: &[u8],
        author: MessageAuthor,
    ) -> Option<MergeResult> {
        // Weave Net's format has no signatures, so ignore it in a cluster that requires host keys.
        if self.is_locked() {
            return None;
        }

        let decoded = match decode(payload) {
            Ok(decoded) => decoded,
            Err(error) => {
                self.skip(1);
                self.warn(out, &format!("skipping a message: {error}"));
                return None;
            }
        };
        if decoded.skipped > 0 {
            self.skip(decoded.skipped);
            let text = format!("skipping {} invalid DNS entries", decoded.skipped);
            self.warn(out, &text);
        }

        let skew = decoded.timestamp.saturating_sub(out.unix_now());
        if skew.unsigned_abs() > MAX_SKEW {
            let text = format!(
                "clock skew of {skew}s: Weave Net closes connections above {MAX_SKEW}s; set the clocks"
            );
            self.warn(out, &text);
        }
        if let Some(neighbour) = out
            .neighbour()
            .filter(|n| n.is_weave_net && author == MessageAuthor::Neighbour)
        {
            self.remember_clock(neighbour.name, skew);
        }

        let mut result = MergeResult::default();
        for (id, state) in decoded.entries {
            // Compute a tombstone's age from the sender's clock alone, because the local clock may
            // differ.
            let age = if state.is_live() {
                0
            } else {
                decoded.timestamp.saturating_sub(state.tombstone)
            };
            let age = Duration::from_secs(u64::try_from(age).unwrap_or(0));
            self.merge_entry(
                out,
                ReceivedDnsEntry {
                    id,
                    state,
                    age,
                    signature: None,
                },
                &mut result,
            );
        }

        let merged = result.merged.iter().map(|id| id.key());
        self.changed.extend(merged);
        self.announce(out, std::mem::take(&mut result.corrected));
        Some(result)
    }

    /// Remembers a neighbour's clock minus the local clock, in seconds, unless the difference is
    /// tolerable. The value outlives the connection: the first message of the next connection must
    /// already carry the right time.
    fn remember_clock(&mut self, neighbour: PeerName, skew: i64) {
        if skew.unsigned_abs() <= TOLERATED_SKEW {
            self.clocks.remove(&neighbour);
            return;
        }

        if self.clocks.len() >= MAX_CLOCKS {
            self.clocks.clear();
        }
        self.clocks.insert(neighbour, skew);
    }

    /// Logs unusable gossip, at most once per [`WARN_INTERVAL`]. The connection stays open, because
    /// a new connection would deliver the same gossip.
    pub(super) fn warn(&mut self, out: &dyn ChannelContext, what: &str) {
        let now = out.now();
        if self
            .last_warning
            .is_none_or(|last| now.saturating_sub(last) >= WARN_INTERVAL)
        {
            self.last_warning = Some(now);
            let from = out
                .neighbour()
                .map_or_else(|| "nobody".to_owned(), |n| n.name.to_string());
            tracing::warn!(peer = %from, error = what, "problem with DNS gossip");
        }
    }
}

impl Channel for Names {
    fn limits(&self) -> ChannelLimits {
        super::names::LIMITS
    }

    fn on_unicast(
        &mut self,
        _: &mut dyn ChannelContext,
        _: PeerName,
        _: &[u8],
    ) -> Result<(), RejectedMessage> {
        Ok(())
    }

    fn on_broadcast(
        &mut self,
        out: &mut dyn ChannelContext,
        _: PeerName,
        payload: &[u8],
    ) -> Relayed {
        let result = self
            .receive(out, payload, MessageAuthor::Unknown)
            .unwrap_or_default();
        Ok((!result.present.is_empty()).then(|| partial_gossip(result.present)))
    }

    fn on_gossip(&mut self, out: &mut dyn ChannelContext, payload: &[u8]) -> Relayed {
        let result = self
            .receive(out, payload, MessageAuthor::Neighbour)
            .unwrap_or_default();
        Ok((!result.merged.is_empty()).then(|| partial_gossip(result.merged)))
    }

    fn full_state(&mut self, _: &mut dyn ChannelContext) -> Option<GossipData> {
        Some(full_gossip())
    }

    fn merge(&self, old: GossipData, new: GossipData) -> GossipData {
        match (old.downcast_ref(), new.downcast_ref()) {
            (Some(QueuedEntries::Some(a)), Some(QueuedEntries::Some(b))) => {
                partial_gossip(a.union(b).cloned().collect())
            }
            _ => full_gossip(),
        }
    }

    fn encode(&mut self, unix_now: i64, data: &GossipData) -> Vec<u8> {
        let entries = match data.downcast_ref() {
            Some(QueuedEntries::Some(ids)) => ids
                .iter()
                .filter_map(|id| Some((&**id, self.state(id)?)))
                .collect(),
            _ => self.entries().collect(),
        };
        encode(unix_now, entries)
    }

    fn encode_for(&mut self, neighbour: Neighbour, unix_now: i64, data: &GossipData) -> Vec<u8> {
        let skew = self
            .clocks
            .get(&neighbour.name)
            .copied()
            .unwrap_or_default();
        self.encode(unix_now.saturating_add(skew), data)
    }

    fn reconcile(&mut self) -> Option<&mut dyn Reconcile> {
        Some(self)
    }

    fn on_peer_removed(&mut self, out: &mut dyn ChannelContext, peer: PeerName, _: &str) {
        self.forget(out.now(), peer);
    }
}

#[cfg(test)]
#[path = "gossip_tests.rs"]
mod tests;
