//! Pending reconcile messages for one neighbour and one channel. They merge while pending, and are
//! encoded when they are sent.

use std::collections::BTreeMap;

use weave_types::name::PeerName;

use super::{MAX_BUCKETS, Versions};

/// Maximum number of records requested or announced at a time.
pub(crate) const MAX_KEYS: usize = 8192;

/// Resolution of a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DigestSize {
    /// One checksum for all records: sufficient if no difference is expected.
    Short,
    /// Several buckets, depending on the number of records.
    Long,
}

/// Buckets whose versions should be listed for the neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BucketListing {
    /// Total number of buckets.
    pub(crate) buckets: usize,
    /// Listed buckets, as a bit mask.
    pub(crate) mask: u64,
    /// True if the list answers another list.
    pub(crate) reply: bool,
}

/// Pending reconcile messages for one neighbour and one channel.
#[derive(Debug, Clone, Default)]
pub(crate) struct PendingMessages {
    /// Request the full state.
    pub(crate) full: bool,
    /// Request these records, with the version of each that this peer has.
    pub(crate) request: Versions,
    /// Send a list of versions.
    pub(crate) list: Option<BucketListing>,
    /// Announce these records, each along the broadcast tree of an originator or to this neighbour
    /// only.
    pub(crate) announce: BTreeMap<u64, Option<PeerName>>,
    /// Send a digest.
    pub(crate) digest: Option<DigestSize>,
    /// Send these records, given the version of each that the neighbour has.
    pub(crate) records: Versions,
}

impl PendingMessages {
    /// Merges two sets of pending messages.
    #[must_use]
    pub(crate) fn merge(mut self, new: PendingMessages) -> PendingMessages {
        self.full |= new.full;
        self.request.extend(new.request);

        self.list = match (self.list, new.list) {
            (Some(a), Some(b)) => {
                let buckets = a.buckets.max(b.buckets);
                // Masks for different bucket counts cannot be combined, so list all buckets in that
                // case.
                let all = u64::MAX >> (MAX_BUCKETS - buckets);
                let is_comparable = a.buckets == b.buckets;
                let mask = if is_comparable { a.mask | b.mask } else { all };
                let reply = a.reply && b.reply;
                Some(BucketListing {
                    buckets,
                    mask,
                    reply,
                })
            }
            (a, b) => a.or(b),
        };

        self.announce.extend(new.announce);
        self.digest = self.digest.max(new.digest);
        // The later request wins, because it states more recently which version the neighbour has.
        self.records.extend(new.records);

        if self.announce.len() > MAX_KEYS {
            // Send a digest instead of so many announcements. It is smaller, and also lets the
            // neighbour find the changed records.
            self.announce.clear();
            self.digest = Some(DigestSize::Long);
        }
        while self.request.len() > MAX_KEYS {
            self.request.pop_last();
        }

        self
    }

    /// Returns whether no message is pending.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        !self.full
            && self.request.is_empty()
            && self.list.is_none()
            && self.announce.is_empty()
            && self.digest.is_none()
            && self.records.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Version;
    use super::*;

    #[test]
    fn merged_messages_are_limited() {
        let listing = |buckets, mask, reply| BucketListing {
            buckets,
            mask,
            reply,
        };
        let pending = |n: u64| PendingMessages {
            list: Some(listing(8, 1 << (n % 8), n > 0)),
            announce: (n..n + 5000).map(|key| (key, None)).collect(),
            request: (n..n + 5000).map(|key| (key, Version::default())).collect(),
            digest: Some(DigestSize::Short),
            ..PendingMessages::default()
        };
        assert!(PendingMessages::default().is_empty() && !pending(0).is_empty());

        let merged = pending(0).merge(pending(1));
        assert_eq!(merged.list, Some(listing(8, 3, false)));
        assert_eq!(
            (merged.announce.len(), merged.digest),
            (5001, Some(DigestSize::Short))
        );

        let merged = merged.merge(pending(9000));
        assert_eq!(
            (merged.announce.len(), merged.digest),
            (0, Some(DigestSize::Long))
        );
        assert_eq!(merged.request.len(), MAX_KEYS);

        let finer = PendingMessages {
            list: Some(listing(64, 1, true)),
            ..PendingMessages::default()
        };
        assert_eq!(merged.merge(finer).list, Some(listing(64, u64::MAX, false)));
    }
}
