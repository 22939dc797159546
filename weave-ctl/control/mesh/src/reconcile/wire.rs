//! Wire format of reconcile messages (TCP tag 17). They are sent only between neighbours that both
//! announce the `Gossip` feature. `ReconcilePacket` is one message; `Writer` and `Reader` are also
//! used by the channels to encode their records.
//!
//! ```text
//! version (1) | kind (1) | length of the channel's name (1) | name | scope (4) | body, depending on the kind:
//! digest    clock of the sender in Unix seconds (8) | log2 of the number of buckets (1) | checksum of each bucket (8)
//! list      log2 of the number of buckets (1) | flags (1) | [checksum of each bucket (8)] | listed buckets (8) | versions
//! request   the versions that the sender has, 0 and 0 for none
//! announce  originator or 0 (6) | versions
//! records   records, encoded by the channel
//! full      empty: the sender has another scope, or cannot reconcile now
//! ```
//! All numbers are big-endian. *Versions* are encoded as their count, then for each in ascending
//! order of keys: the difference to the previous key, the number (these three as LEB128), and the
//! tag (4).

use std::collections::BTreeMap;

use weave_types::name::PeerName;

use super::{MAX_BUCKETS, Version, Versions};

const VERSION: u8 = 1;
const HASHES: u8 = 1;
const REPLY: u8 = 2;
/// Minimum size of a key with its version, in bytes.
const MIN_VERSION_SIZE: usize = 6;

/// Reconcile message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReconcilePacket {
    /// Name of the channel.
    pub(crate) channel: String,
    /// Compatibility number of the channel. Peers exchange single records only if their numbers are
    /// equal; see [`super::Reconcile::scope`].
    pub(crate) scope: u32,
    pub(crate) body: ReconcileBody,
}

/// Content of a reconcile message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReconcileBody {
    /// Checksums of the sender's versions, one per bucket.
    Digest {
        /// Clock of the sender, in Unix seconds.
        clock: i64,
        /// Checksums of the buckets.
        hashes: Vec<u64>,
    },
    /// Versions of the sender.
    List(VersionList),
    /// Request for records, with the version of each that the sender has.
    Request(Versions),
    /// Announcement of new records of the sender.
    Announce {
        /// Originator of the broadcast tree along which the announcement travels.
        origin: Option<PeerName>,
        versions: Versions,
    },
    /// Records, encoded by the channel.
    Records(Vec<u8>),
    /// Request for the full state in the format of Weave Net.
    Full,
}

/// All versions of the sender in the listed buckets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VersionList {
    /// Total number of buckets.
    pub(crate) buckets: usize,
    /// Checksums of all buckets, for channels that must send all records at once.
    pub(crate) hashes: Option<Vec<u64>>,
    /// Listed buckets, as a bit mask.
    pub(crate) mask: u64,
    /// True if the list answers another list: the receiver must not answer with a list again.
    pub(crate) reply: bool,
    pub(crate) versions: Versions,
}

/// Error in a reconcile message, which is then skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The message is too short.
    #[error("truncated")]
    Truncated,
    /// The message has unexpected bytes at the end.
    #[error("{0} bytes too many")]
    Trailing(usize),
    /// The message has an unknown version.
    #[error("unknown version {0}")]
    Version(u8),
    /// The message has an unknown kind.
    #[error("unknown kind {0}")]
    Kind(u8),
    /// A number is out of range.
    #[error("{0} is out of range")]
    OutOfRange(&'static str),
}

impl ReconcilePacket {
    /// Encodes the message without its tag.
    #[must_use]
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        let kind = match &self.body {
            ReconcileBody::Digest { .. } => 1,
            ReconcileBody::List(_) => 2,
            ReconcileBody::Request(_) => 3,
            ReconcileBody::Announce { .. } => 4,
            ReconcileBody::Records(_) => 5,
            ReconcileBody::Full => 6,
        };

        // The length must fit into one byte. Channels with names above 255 bytes are never
        // reconciled.
        let name = &self.channel.as_bytes()[..self.channel.len().min(255)];
        out.0.extend([VERSION, kind, name.len() as u8]);
        out.0.extend(name);
        out.0.extend(self.scope.to_be_bytes());

        match &self.body {
            ReconcileBody::Digest { clock, hashes } => {
                out.0.extend(clock.to_be_bytes());
                out.log2(hashes.len());
                out.hashes(hashes);
            }
            ReconcileBody::List(list) => {
                out.log2(list.buckets);
                let hashes = if list.hashes.is_some() { HASHES } else { 0 };
                out.0.push(hashes | if list.reply { REPLY } else { 0 });
                out.hashes(list.hashes.as_deref().unwrap_or_default());
                out.0.extend(list.mask.to_be_bytes());
                out.versions(&list.versions);
            }
            ReconcileBody::Request(versions) => out.versions(versions),
            ReconcileBody::Announce { origin, versions } => {
                out.0.extend(origin.map_or([0; 6], PeerName::to_bytes));
                out.versions(versions);
            }
            ReconcileBody::Records(payload) => out.0.extend(payload),
            ReconcileBody::Full => {}
        }

        out.0
    }

    /// Decodes a message without its tag.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut input = Reader(bytes);
        let version = input.byte()?;
        if version != VERSION {
            return Err(WireError::Version(version));
        }

        let kind = input.byte()?;
        let length = input.byte()?.into();
        let channel = String::from_utf8(input.take(length)?.to_vec())
            .map_err(|_| WireError::OutOfRange("channel name"))?;
        let scope = u32::from_be_bytes(input.array()?);

        let body = match kind {
            1 => {
                let clock = i64::from_be_bytes(input.array()?);
                let buckets = input.buckets()?;
                let hashes = input.hashes(buckets)?;
                ReconcileBody::Digest { clock, hashes }
            }
            2 => {
                let buckets = input.buckets()?;
                let flags = input.byte()?;
                let hashes = (flags & HASHES != 0)
                    .then(|| input.hashes(buckets))
                    .transpose()?;
                ReconcileBody::List(VersionList {
                    buckets,
                    hashes,
                    mask: u64::from_be_bytes(input.array()?),
                    reply: flags & REPLY != 0,
                    versions: input.versions()?,
                })
            }
            3 => ReconcileBody::Request(input.versions()?),
            4 => ReconcileBody::Announce {
                origin: PeerName::from_bytes(input.take(6)?),
                versions: input.versions()?,
            },
            5 => ReconcileBody::Records(std::mem::take(&mut input.0).to_vec()),
            6 => ReconcileBody::Full,
            other => return Err(WireError::Kind(other)),
        };

        input.end()?;
        Ok(Self {
            channel,
            scope,
            body,
        })
    }
}

/// Encoder for numbers and byte strings.
#[derive(Debug, Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    /// Appends a number in LEB128.
    pub fn uint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    /// Appends a length and the bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.uint(bytes.len() as u64);
        self.0.extend(bytes);
    }

    fn log2(&mut self, buckets: usize) {
        self.0.push(buckets.trailing_zeros() as u8);
    }

    fn hashes(&mut self, hashes: &[u64]) {
        for hash in hashes {
            self.0.extend(hash.to_be_bytes());
        }
    }

    fn versions(&mut self, versions: &Versions) {
        self.uint(versions.len() as u64);

        let mut before = 0;
        for (key, version) in versions {
            self.uint(key - before);
            self.uint(version.number);
            self.0.extend(version.tag.to_be_bytes());
            before = *key;
        }
    }
}

/// Decoder for the output of [`Writer`].
#[derive(Debug)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Reads `count` bytes.
    ///
    /// # Errors
    /// [`WireError::Truncated`] if fewer bytes are left.
    pub fn take(&mut self, count: usize) -> Result<&'a [u8], WireError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(WireError::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Reads a fixed number of bytes.
    ///
    /// # Errors
    /// [`WireError::Truncated`] if fewer bytes are left.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(WireError::Truncated)?;
        self.0 = rest;
        Ok(*taken)
    }

    /// Reads one byte.
    pub(crate) fn byte(&mut self) -> Result<u8, WireError> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a number in LEB128.
    ///
    /// # Errors
    /// Fails if the number is truncated or exceeds 64 bits.
    pub fn uint(&mut self) -> Result<u64, WireError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }

            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }

        Err(WireError::OutOfRange("number"))
    }

    /// Reads an element count. Fails if the remaining bytes cannot contain that many elements of
    /// `min_size` bytes.
    ///
    /// # Errors
    /// Fails if the count is malformed or too large.
    pub fn count(&mut self, min_size: usize) -> Result<usize, WireError> {
        let count = usize::try_from(self.uint()?).map_err(|_| WireError::Truncated)?;
        if count > self.0.len() / min_size {
            return Err(WireError::Truncated);
        }
        Ok(count)
    }

    /// Reads a length and that many bytes.
    ///
    /// # Errors
    /// Fails if the length is malformed or exceeds the remaining bytes.
    pub fn bytes(&mut self) -> Result<&'a [u8], WireError> {
        let length = self.count(1)?;
        self.take(length)
    }

    /// Returns an error if unread bytes are left.
    ///
    /// # Errors
    /// [`WireError::Trailing`], with the number of unread bytes.
    pub fn end(&self) -> Result<(), WireError> {
        match self.0.len() {
            0 => Ok(()),
            left => Err(WireError::Trailing(left)),
        }
    }

    fn buckets(&mut self) -> Result<usize, WireError> {
        1_usize
            .checked_shl(self.byte()?.into())
            .filter(|n| *n <= MAX_BUCKETS)
            .ok_or(WireError::OutOfRange("number of buckets"))
    }

    fn hashes(&mut self, count: usize) -> Result<Vec<u64>, WireError> {
        (0..count)
            .map(|_| self.array().map(u64::from_be_bytes))
            .collect()
    }

    fn versions(&mut self) -> Result<Versions, WireError> {
        let mut versions = BTreeMap::new();
        let mut key = 0_u64;
        for _ in 0..self.count(MIN_VERSION_SIZE)? {
            let step = self.uint()?;
            key = key.checked_add(step).ok_or(WireError::OutOfRange("key"))?;

            let number = self.uint()?;
            let tag = u32::from_be_bytes(self.array()?);
            if versions.insert(key, Version { number, tag }).is_some() {
                return Err(WireError::OutOfRange("key"));
            }
        }

        Ok(versions)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn versions() -> impl Strategy<Value = Versions> {
        let key = prop_oneof![0..20_u64, any::<u64>()];
        let version = (prop_oneof![0..20_u64, any::<u64>()], any::<u32>());
        let version = version.prop_map(|(number, tag)| Version { number, tag });
        prop::collection::btree_map(key, version, 0..30)
    }

    fn body() -> impl Strategy<Value = ReconcileBody> {
        let hashes =
            (0..7_u32).prop_flat_map(|log| prop::collection::vec(any::<u64>(), 1_usize << log));
        let list = (hashes.clone(), any::<(bool, bool, u64)>(), versions());
        let list = list.prop_map(|(hashes, (with, reply, mask), versions)| {
            let buckets = hashes.len();
            ReconcileBody::List(VersionList {
                buckets,
                hashes: with.then_some(hashes),
                mask,
                reply,
                versions,
            })
        });
        let announce = (0..1_u64 << 48, versions());
        prop_oneof![
            (any::<i64>(), hashes)
                .prop_map(|(clock, hashes)| ReconcileBody::Digest { clock, hashes }),
            list,
            versions().prop_map(ReconcileBody::Request),
            announce.prop_map(|(origin, versions)| {
                let origin = PeerName::from_u64(origin);
                ReconcileBody::Announce { origin, versions }
            }),
            prop::collection::vec(any::<u8>(), 0..99).prop_map(ReconcileBody::Records),
            Just(ReconcileBody::Full),
        ]
    }

    proptest! {
            #[test]
            fn packets_round_trip(channel in "[^\\pC\\p{Zl}\\p{Zp}]{0,20}", scope: u32, body in body(),
                                 cut in any::<prop::sample::Index>(), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
                let packet = ReconcilePacket { channel, scope, body };
                let mut bytes = packet.encode();
                prop_assert_eq!(ReconcilePacket::decode(&bytes), Ok(packet.clone()));

                // A truncated or damaged message is refused or decoded to something else, but never
                // causes a panic.
                let short = bytes.get(..cut.index(bytes.len())).unwrap();
                prop_assert!(ReconcilePacket::decode(short).is_err() || matches!(packet.body, ReconcileBody::Records(_)));

                let at = at.index(bytes.len());
                bytes[at] ^= 1 << bit;
                if let Ok(other) = ReconcilePacket::decode(&bytes) {
                    prop_assert_eq!(ReconcilePacket::decode(&other.encode()), Ok(other));
                }
            }

            #[test]
            fn arbitrary_bytes_never_panic(kind in 0..8_u8, rest in prop::collection::vec(any::<u8>(), 0..200)) {
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = ReconcilePacket::decode(&rest);
                let bytes = [&[VERSION, kind, 0, 0, 0, 0, 0], rest.as_slice()].concat();
                if let Ok(packet) = ReconcilePacket::decode(&bytes) {
                    prop_assert_eq!(ReconcilePacket::decode(&packet.encode()), Ok(packet));
                }
            }
        }

    #[test]
    fn malformed_messages_are_refused() {
        let head = |kind: u8, rest: &[u8]| [&[VERSION, kind, 1, b'x', 0, 0, 0, 9], rest].concat();
        for (bytes, error) in [
            (vec![], WireError::Truncated),
            (vec![2], WireError::Version(2)),
            (head(7, &[]), WireError::Kind(7)),
            (head(6, &[1]), WireError::Trailing(1)),
            (
                head(1, &[0, 0, 0, 0, 0, 0, 0, 0, 7]),
                WireError::OutOfRange("number of buckets"),
            ),
            (
                head(1, &[0, 0, 0, 0, 0, 0, 0, 0, 200]),
                WireError::OutOfRange("number of buckets"),
            ),
            (
                head(1, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 1]),
                WireError::Truncated,
            ),
            // More versions than the rest can contain: no memory is allocated for them.
            (head(3, &[0xff, 0xff, 0xff, 0x7f, 0]), WireError::Truncated),
            (head(3, &[0xff; 11]), WireError::OutOfRange("number")),
            // The same key twice.
            (
                head(3, &[2, 5, 1, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0]),
                WireError::OutOfRange("key"),
            ),
            (
                vec![VERSION, 6, 1, 0xff, 0, 0, 0, 0],
                WireError::OutOfRange("channel name"),
            ),
        ] {
            assert_eq!(ReconcilePacket::decode(&bytes), Err(error), "{bytes:?}");
        }
    }

    /// Checks the encoding against the test vectors in wire.md B.7.
    #[test]
    fn vectors_of_the_specification() {
        let key = 0x0200_0000_0001;
        let tag = 0xe243_f502;
        let versions = Versions::from([(key, Version { number: 7, tag })]);
        let list = VersionList {
            buckets: 1,
            hashes: None,
            mask: 1,
            reply: false,
            versions: versions.clone(),
        };
        let digest = ReconcileBody::Digest {
            clock: 1_600_000_000,
            hashes: super::super::digest(&versions, 1),
        };
        let announce = ReconcileBody::Announce {
            origin: None,
            versions: versions.clone(),
        };

        for (body, expected) in [
            (digest, "000000005f5e1000005d07e7b6247645be"),
            (
                ReconcileBody::List(list),
                "0000000000000000000101818080808040\
                                07e243f502",
            ),
            (
                ReconcileBody::Request(Versions::from([(key, Version::default())])),
                "018180808080400000000000",
            ),
            (announce, "0000000000000181808080804007e243f502"),
            (ReconcileBody::Full, ""),
        ] {
            let packet = ReconcilePacket {
                channel: "topology".to_owned(),
                scope: 0,
                body,
            };
            let bytes = packet.encode();
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(
                hex.get(4..),
                Some(format!("08746f706f6c6f677900000000{expected}").as_str())
            );
            assert_eq!(ReconcilePacket::decode(&bytes), Ok(packet));
        }

        let texts = [&b""[..], b"abc", b"weave.local."].map(super::super::hash);
        assert_eq!(texts, [0, 0x46a4_39dc_347e_b449, 0xe1c0_633a_6628_2c3f]);
    }
}
