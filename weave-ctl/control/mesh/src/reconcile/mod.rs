//! Reconciliation of gossip state between neighbours: exchanges digests, lists and single records
//! instead of the full state (wire.md 12.3).
//!
//! The state of a channel is a set of *records*, each with a key and a [`Version`]. Neighbours
//! regularly send a digest of all versions. If the digests differ, both peers narrow the difference
//! down to buckets, exchange the versions in these buckets, and send exactly the records that the
//! other peer is missing. A change is announced by its version, and the neighbour requests the
//! record if it is newer. The crate's documentation has an overview.

pub(super) mod exchange;
pub(crate) mod history;
pub(crate) mod pending;
mod repair;
pub(crate) mod topology;
pub mod wire;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest as _, Sha256};
use weave_types::name::PeerName;

use super::channel::{ChannelContext, GossipData};
use super::serial;

/// Feature with which a peer announces support for reconciliation.
pub const FEATURE: &str = "Gossip";
/// Value of [`FEATURE`].
pub const FEATURE_VALUE: &str = "reconcile";
/// Maximum number of buckets in a digest.
pub(crate) const MAX_BUCKETS: usize = 64;
/// Approximate number of records per bucket before the number of buckets grows.
const PER_BUCKET: usize = 4;

/// Version of a record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// Version number; compared with [`serial`].
    pub number: u64,
    /// Distinguishes different records with the same number; the channel decides which one is
    /// valid.
    pub tag: u32,
}

impl Version {
    /// Returns whether this version is newer than `known`, or equal with another tag. `last` is the
    /// highest possible version.
    #[must_use]
    pub fn is_newer_than(self, known: Option<Version>, last: u64) -> bool {
        // A request contains an empty version if the sender does not have the record.
        let known = known.filter(|known| *known != Version::default());
        known.is_none_or(
            |known| match serial::order(self.number, known.number, last) {
                Ordering::Greater => true,
                Ordering::Equal => self.tag != known.tag,
                Ordering::Less => false,
            },
        )
    }
}

/// Versions of all records by key.
pub type Versions = BTreeMap<u64, Version>;

/// Interface of a channel that can send single records instead of its full state.
pub trait Reconcile {
    /// Compatibility number: only peers with equal numbers exchange records; others get the full
    /// state.
    fn scope(&self) -> u32;
    /// Returns whether all records that a neighbour is missing must arrive in one message, taken
    /// from one state. Otherwise records are sent separately.
    fn atomic(&self) -> bool;
    /// Highest version, after which versions start again at 0; one less than a power of two.
    fn max_version(&self) -> u64;
    /// Returns whether new records that did not arrive through a broadcast are forwarded to random
    /// neighbours. Otherwise they are broadcast, because all peers need them at once.
    fn forwards_by_gossip(&self) -> bool;
    /// Versions of all records.
    fn versions(&self) -> Versions;
    /// Checksum of all versions. An idle peer asks for it every few seconds, so a channel with many
    /// records should maintain it incrementally.
    fn checksum(&self) -> Checksum {
        self.versions().into_iter().collect()
    }
    /// Version of one record.
    fn record_version(&self, key: u64) -> Option<Version>;
    /// Returns the keys of the records changed since the last call. Changes made by [`Self::apply`]
    /// are left out.
    fn changed(&mut self) -> BTreeSet<u64>;
    /// Encodes the requested records that exist. `wanted` contains the versions known to the
    /// neighbour. Records beyond about `limit` bytes stay in `wanted`, unless the channel is
    /// atomic.
    fn records(&mut self, wanted: &mut Versions, limit: usize) -> Vec<u8>;
    /// Applies records received from a neighbour and returns the keys of those that were new.
    /// Returns `None` if the records contradict the local state; the neighbour's full state is then
    /// requested.
    fn apply(
        &mut self,
        out: &mut dyn ChannelContext,
        from: PeerName,
        payload: &[u8],
    ) -> Option<BTreeSet<u64>>;
    /// Returns the gossip that carries these records to Weave Net peers; `None` to send the full
    /// state instead.
    fn gossip_for(&self, _keys: &BTreeSet<u64>) -> Option<GossipData> {
        None
    }
    /// Called when a neighbour has no newer records.
    fn up_to_date(&mut self, _neighbour: PeerName) {}
    /// Called when a neighbour sends a heartbeat, or a digest of this channel. `_clocks` are the
    /// neighbour's clock and the local one at the same time, in Unix seconds.
    fn on_digest(&mut self, _neighbour: PeerName, _nickname: &str, _clocks: (i64, i64)) {}
}

/// Mixes the bits of a number (finalizer of SplitMix64).
#[must_use]
pub fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Hashes bytes to a number that is the same in every process.
#[must_use]
pub fn hash(bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(bytes.len() as u64, |sum, chunk| {
        let mut word = [0; 8];
        for (to, from) in word.iter_mut().zip(chunk) {
            *to = *from;
        }
        mix(sum ^ u64::from_be_bytes(word)).wrapping_add(0x9e37_79b9_7f4a_7c15)
    })
}

/// Like [`hash`], but cryptographic. Use it for record keys that an attacker could otherwise make
/// collide, to replace another record.
#[must_use]
pub fn strong_hash(bytes: &[u8]) -> u64 {
    let hash: [u8; 32] = Sha256::digest(bytes).into();
    u64::from_be_bytes(std::array::from_fn(|index| hash[index]))
}

/// Returns the bucket of a key. `buckets` is a power of two.
fn bucket(key: u64, buckets: usize) -> usize {
    mix(key ^ 0x5bd1_e995) as usize & (buckets - 1)
}

/// Returns the number of buckets for this number of records.
fn buckets_for(records: usize) -> usize {
    (records / PER_BUCKET)
        .next_power_of_two()
        .clamp(1, MAX_BUCKETS)
}

/// Checksum of the versions of a set of records, which can be updated one record at a time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checksum(pub(crate) u64);

impl Checksum {
    /// Adds a record to the checksum.
    pub fn add(&mut self, key: u64, version: Version) {
        self.0 = self.0.wrapping_add(Self::term(key, version));
    }

    /// Undoes [`Self::add`].
    pub fn remove(&mut self, key: u64, version: Version) {
        self.0 = self.0.wrapping_sub(Self::term(key, version));
    }

    fn term(key: u64, version: Version) -> u64 {
        mix(mix(mix(key).wrapping_add(version.number)) ^ u64::from(version.tag))
    }
}

impl FromIterator<(u64, Version)> for Checksum {
    fn from_iter<I: IntoIterator<Item = (u64, Version)>>(records: I) -> Self {
        let terms = records
            .into_iter()
            .map(|(key, version)| Self::term(key, version));
        Self(terms.fold(0, u64::wrapping_add))
    }
}

/// Returns one checksum per bucket, which depends only on the versions in it.
pub(crate) fn digest<'a>(
    versions: impl IntoIterator<Item = (&'a u64, &'a Version)>,
    buckets: usize,
) -> Vec<u64> {
    let mut sums = vec![0_u64; buckets];
    for (key, version) in versions {
        if let Some(sum) = sums.get_mut(bucket(*key, buckets)) {
            *sum = sum.wrapping_add(Checksum::term(*key, *version));
        }
    }
    sums
}

/// Returns the buckets in which two digests of the same size differ, as a bit mask.
fn differing_buckets(a: &[u64], b: &[u64]) -> u64 {
    a.iter()
        .zip(b)
        .enumerate()
        .filter(|(_, (a, b))| a != b)
        .fold(0, |mask, (n, _)| mask | 1 << n)
}

/// Returns the versions in the buckets of a bit mask.
fn in_buckets(versions: &Versions, buckets: usize, mask: u64) -> Versions {
    versions
        .iter()
        .filter(|(key, _)| (mask >> bucket(**key, buckets)) & 1 == 1)
        .map(|(key, version)| (*key, *version))
        .collect()
}
