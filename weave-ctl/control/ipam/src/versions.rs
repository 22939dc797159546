//! Reconciliation of the IPAM ring between neighbours ([`weave_mesh::reconcile`]): only entries
//! that differ are sent.
//!
//! The key of an entry is its token (first address); its record version, which neighbours compare,
//! consists of its own version, owner and free count. A grant of addresses to another peer changes
//! several entries, and a merge must never see only some of them. The records for a neighbour are
//! therefore always all entries that the neighbour is missing or has in an older version, taken
//! from one state of the ring and sent in one message. Merging these gives the same result as
//! merging the whole ring. Without a ring, or if seeds or range differ, the full state is sent, as
//! to Weave Net peers.
//!
//! ```text
//! number of owners | for each: name (6 bytes), nickname
//! number of entries | for each: token (4 bytes), index of the owner, version, free count
//! ```
//!
//! With host keys the ring is not gossiped, so the channel has no records.

use std::collections::{BTreeMap, BTreeSet};

use weave_mesh::channel::ChannelContext;
use weave_mesh::reconcile::wire::{Reader, WireError, Writer};
use weave_mesh::reconcile::{Checksum, Reconcile, Version, Versions, hash, mix};
use weave_mesh::sanitize::printable;
use weave_types::name::PeerName;

use super::allocator::Allocator;
use super::message::MAX_NICKNAME;
use super::ring::{AddressRingEntry, MAX_ENTRIES, Ring};

/// Minimum encoded size of an entry and of an owner, in bytes.
const MIN_ITEM_SIZE: usize = 7;

/// Versions of the entries announced to other peers.
#[derive(Debug, Default)]
pub(super) struct AnnouncedVersions(Versions);

fn record_version(entry: &AddressRingEntry) -> Version {
    Version {
        number: entry.version.into(),
        tag: mix(entry.peer.as_u64() << 16 ^ u64::from(entry.free)) as u32,
    }
}

/// Returns the keys whose versions differ.
fn changed_keys(before: &Versions, after: &Versions) -> BTreeSet<u64> {
    let new = after
        .iter()
        .filter(|(key, version)| before.get(key) != Some(version));
    new.map(|(key, _)| *key).collect()
}

impl Allocator {
    fn gossiped_entries(&self) -> &[AddressRingEntry] {
        if self.has_host_keys() {
            &[]
        } else {
            &self.ring.entries
        }
    }
}

impl Reconcile for Allocator {
    fn scope(&self) -> u32 {
        let Ring { range, seeds, .. } = &self.ring;
        let mut bytes = [range.start.to_be_bytes(), range.end.to_be_bytes()].concat();
        for seed in seeds.iter() {
            bytes.extend(seed.to_bytes());
        }
        hash(&bytes) as u32
    }

    fn atomic(&self) -> bool {
        true
    }

    fn max_version(&self) -> u64 {
        u32::MAX.into()
    }

    fn forwards_by_gossip(&self) -> bool {
        // Gossip is too slow for ring changes: a peer whose space was taken over during its absence
        // must learn of the takeover before it allocates an address.
        false
    }

    fn versions(&self) -> Versions {
        let entries = self.gossiped_entries().iter();
        entries
            .map(|e| (e.token.into(), record_version(e)))
            .collect()
    }

    fn checksum(&self) -> Checksum {
        let entries = self.gossiped_entries().iter();
        entries
            .map(|e| (e.token.into(), record_version(e)))
            .collect()
    }

    fn record_version(&self, key: u64) -> Option<Version> {
        let entries = self.gossiped_entries();
        let index = entries
            .binary_search_by_key(&key, |e| e.token.into())
            .ok()?;
        entries.get(index).map(record_version)
    }

    fn changed(&mut self) -> BTreeSet<u64> {
        let now = self.versions();
        let changed = changed_keys(&self.gossip.announced.0, &now);
        self.gossip.announced.0 = now;
        changed
    }

    fn records(&mut self, wanted: &mut Versions, _: usize) -> Vec<u8> {
        let wanted = std::mem::take(wanted);
        let entries = self.gossiped_entries().iter().copied();
        let entries: Vec<_> = entries
            .filter(|e| wanted.contains_key(&e.token.into()))
            .collect();
        encode(&entries, &self.peers.nicknames)
    }

    fn apply(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Option<BTreeSet<u64>> {
        if self.has_host_keys() {
            return Some(BTreeSet::new());
        }

        let (entries, nicknames) = match decode(payload) {
            Ok(decoded) => decoded,
            Err(error) => {
                tracing::warn!(%error, peer = %self.full_name(from), "ignoring invalid ring entries");
                return Some(BTreeSet::new());
            }
        };

        let theirs = Ring {
            range: self.ring.range,
            peer: from,
            entries,
            seeds: self.ring.seeds.clone(),
        };
        theirs.check().ok()?;
        if self.try_merge(out, &theirs).is_err() {
            return None;
        }

        let before = self.versions();
        self.learn_nicknames(nicknames);
        self.on_ring(out, &theirs);
        self.gossip.initial_sync.mark_synchronised(from);
        self.finish();

        let changed = changed_keys(&before, &self.versions());
        for key in &changed {
            if let Some(version) = self.record_version(*key) {
                self.gossip.announced.0.insert(*key, version);
            }
        }

        Some(changed)
    }

    fn up_to_date(&mut self, neighbour: PeerName) {
        if !self.has_host_keys() {
            self.gossip.initial_sync.mark_synchronised(neighbour);
        }
    }

    fn on_digest(&mut self, neighbour: PeerName, nickname: &str, (theirs, ours): (i64, i64)) {
        self.record_clock(neighbour, theirs, ours);
        self.learn_nickname(neighbour, nickname);
    }
}

fn encode(entries: &[AddressRingEntry], nicknames: &BTreeMap<PeerName, String>) -> Vec<u8> {
    let owners: BTreeSet<PeerName> = entries.iter().map(|e| e.peer).collect();
    let owners: Vec<PeerName> = owners.into_iter().collect();

    let mut out = Writer::default();
    out.uint(owners.len() as u64);
    for owner in &owners {
        out.0.extend(owner.to_bytes());
        out.bytes(nicknames.get(owner).map_or("", String::as_str).as_bytes());
    }

    out.uint(entries.len() as u64);
    for entry in entries {
        out.0.extend(entry.token.to_be_bytes());
        out.uint(owners.binary_search(&entry.peer).unwrap_or(0) as u64);
        out.uint(entry.version.into());
        out.uint(entry.free.into());
    }

    out.0
}

/// Entries, and the nicknames of their owners.
type Decoded = (Vec<AddressRingEntry>, BTreeMap<PeerName, String>);

fn read_u32(input: &mut Reader<'_>) -> Result<u32, WireError> {
    u32::try_from(input.uint()?).map_err(|_| WireError::OutOfRange("number"))
}

fn decode(payload: &[u8]) -> Result<Decoded, WireError> {
    let mut input = Reader(payload);
    let mut owners = Vec::new();
    let mut nicknames = BTreeMap::new();

    for _ in 0..input.count(MIN_ITEM_SIZE)? {
        let name = PeerName::from_bytes(input.take(6)?).ok_or(WireError::OutOfRange("owner"))?;
        let nickname = printable(input.bytes()?);
        owners.push(name);
        if !nickname.is_empty() && nickname.len() <= MAX_NICKNAME {
            nicknames.insert(name, nickname.into_owned());
        }
    }

    let count = input.count(MIN_ITEM_SIZE)?;
    if count > MAX_ENTRIES {
        return Err(WireError::OutOfRange("number of entries"));
    }

    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let token = u32::from_be_bytes(input.array()?);
        let owner = usize::try_from(input.uint()?)
            .ok()
            .and_then(|n| owners.get(n));
        entries.push(AddressRingEntry {
            token,
            peer: *owner.ok_or(WireError::OutOfRange("owner"))?,
            version: read_u32(&mut input)?,
            free: read_u32(&mut input)?,
            lease_server: None,
        });
    }

    input.end()?;
    Ok((entries, nicknames))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use proptest::prelude::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use weave_types::address::Range;

    use super::*;

    const PEERS: usize = 4;

    fn peer(n: usize) -> PeerName {
        PeerName::from_u64(n as u64 + 1).unwrap()
    }

    fn rings() -> Vec<Ring> {
        let range = Range {
            start: 1000,
            end: 1256,
        };
        let ring = |n| {
            let mut ring = Ring::new(range, peer(n));
            ring.divide((0..PEERS - 1).map(peer).collect());
            ring
        };
        (0..PEERS).map(ring).collect()
    }

    /// Performs a random operation: a grant, a change of free counts, or a merge.
    fn step(rings: &mut [Ring], rng: &mut SmallRng) {
        let index = rng.random_range(0..PEERS);
        match rng.random_range(0..4) {
            0 | 1 => {
                let owned = rings[index].owned_ranges(peer(index));
                if let Some(range) = owned
                    .get(rng.random_range(0..PEERS))
                    .filter(|r| r.size() > 0)
                {
                    let start = rng.random_range(range.start..range.end);
                    let end = rng.random_range(start..range.end) + 1;
                    rings[index].grant(Range { start, end }, peer(rng.random_range(0..PEERS)));
                }
            }
            2 => drop(rings[index].report_free(|range| range.size() / 2)),
            _ => {
                let other = rings[rng.random_range(0..PEERS)].clone();
                rings[index].merge(&other, |_| false).unwrap();
            }
        }
    }

    /// Returns the entries of the ring `of` that are newer than the versions in `has`.
    fn delta(of: &Ring, has: &Versions) -> Ring {
        let is_newer = |e: &&AddressRingEntry| {
            record_version(e).is_newer_than(has.get(&e.token.into()).copied(), u32::MAX.into())
        };
        let entries: Vec<AddressRingEntry> = of.entries.iter().filter(is_newer).copied().collect();
        let (entries, ..) = decode(&encode(&entries, &BTreeMap::new())).unwrap();
        Ring {
            entries,
            ..of.clone()
        }
    }

    proptest! {
        /// Merging only the missing entries gives the same ring as merging all entries, even if the
        /// requester's ring changes before the reply arrives.
                #[test]
                fn what_is_lacking_gives_the_same_ring_as_everything(seed: u64, steps in 0..60, later in 0..8, used: bool) {
                    let mut rng = SmallRng::seed_from_u64(seed);
                    let mut rings = rings();
                    for _ in 0..steps {
                        step(&mut rings, &mut rng);
                    }

                    let requester = rng.random_range(0..PEERS);
                    let responder = rng.random_range(0..PEERS);
                    let entries = rings[requester].entries.iter();
                    let has = entries.map(|e| (e.token.into(), record_version(e))).collect::<Versions>();
                    let reply = delta(&rings[responder], &has);
                    let everything = rings[responder].clone();

                    for _ in 0..later {
                        step(&mut rings, &mut rng);
                    }

                    let mut by_all = rings[requester].clone();
                    let mut by_delta = rings[requester].clone();
                    let in_use = |range: Range| used && range.contains(1100);
                    prop_assert_eq!(by_delta.merge(&reply, in_use), by_all.merge(&everything, in_use));
                    prop_assert_eq!(by_delta, by_all);
                }

                #[test]
                fn any_bytes(seed: u64, at in any::<prop::sample::Index>(), byte: u8) {
                    let mut rng = SmallRng::seed_from_u64(seed);
                    let mut rings = rings();
                    for _ in 0..20 {
                        step(&mut rings, &mut rng);
                    }

                    let entries = rings[0].entries.clone();
                    let mut nicknames = BTreeMap::from([(peer(0), "one".to_owned())]);
                    let mut bytes = encode(&entries, &nicknames);
                    // Encoding keeps only the nicknames of owners.
                    nicknames.retain(|name, _| entries.iter().any(|entry| entry.peer == *name));
                    prop_assert_eq!(decode(&bytes).unwrap(), (entries, nicknames));

                    let at = at.index(bytes.len());
                    bytes[at] = byte;
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                    let _ = decode(&bytes);
                    prop_assert!(decode(&bytes[..at]).is_err());
                }
            }

    /// Checks the encoding against the test vectors in control.md A.1.
    #[test]
    fn vectors_of_the_specification() {
        let entry =
            |token, owner, version, free| AddressRingEntry::new(token, peer(owner), version, free);
        let entries = [
            entry(0x0a20_0000, 0, 0, 524_288),
            entry(0x0a28_0000, 1, 3, 100),
        ];
        let nicknames = [(peer(0), "one".to_owned()), (peer(1), "two".to_owned())];
        let bytes = encode(&entries, &BTreeMap::from(nicknames));
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();

        assert_eq!(
            hex,
            "02000000000001036f6e650000000000020374776f020a20000000008080200a280000010364"
        );
        assert_eq!(
            entries.map(|e| record_version(&e).tag),
            [0x8367_edb4, 0x1082_80fa]
        );
    }
}
