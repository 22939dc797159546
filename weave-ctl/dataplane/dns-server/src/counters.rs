//! Counters of DNS queries by outcome.

use std::sync::atomic::{AtomicU64, Ordering};

use super::answer::QueryVerdict;

/// Counters that all listeners share, one for each [`QueryVerdict`].
#[derive(Debug, Default)]
pub(crate) struct QueryCounters([AtomicU64; QueryVerdict::Failed as usize + 1]);

/// Snapshot of the counters. Each query is counted exactly once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueryCounts {
    /// Queries for an existing name of this cluster.
    pub(crate) local: u64,
    /// Queries for a name of this cluster that does not exist (NXDOMAIN).
    pub(crate) missing: u64,
    /// Reverse lookups of an address of this cluster.
    pub(crate) reverse: u64,
    /// Malformed or unsupported queries.
    pub(crate) malformed: u64,
    /// Refused queries: the client is not allowed to ask, or has too many queries waiting for
    /// upstream servers.
    pub(crate) refused: u64,
    /// Queries answered by an upstream server.
    pub forwarded: u64,
    /// Queries answered from the cache of upstream responses.
    pub(crate) cached: u64,
    /// Queries that no upstream server answered.
    pub(crate) failed: u64,
    /// Datagrams dropped without a response, as they are not queries.
    pub(crate) dropped: u64,
}

impl QueryCounts {
    /// Returns all counters with their names.
    #[must_use]
    pub fn named(&self) -> [(&'static str, u64); 9] {
        [
            ("local", self.local),
            ("missing", self.missing),
            ("reverse", self.reverse),
            ("malformed", self.malformed),
            ("refused", self.refused),
            ("forwarded", self.forwarded),
            ("cached", self.cached),
            ("failed", self.failed),
            ("dropped", self.dropped),
        ]
    }
}

impl QueryCounters {
    /// Counts a query.
    pub(crate) fn count(&self, verdict: QueryVerdict) {
        self.0[verdict as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the current values.
    pub(crate) fn counts(&self) -> QueryCounts {
        QueryCounts {
            local: self.get(QueryVerdict::Local),
            missing: self.get(QueryVerdict::Missing),
            reverse: self.get(QueryVerdict::Reverse),
            malformed: self.get(QueryVerdict::Malformed),
            refused: self.get(QueryVerdict::Refused),
            forwarded: self.get(QueryVerdict::Forwarded),
            cached: self.get(QueryVerdict::Cached),
            failed: self.get(QueryVerdict::Failed),
            dropped: self.get(QueryVerdict::Ignore),
        }
    }

    fn get(&self, verdict: QueryVerdict) -> u64 {
        self.0[verdict as usize].load(Ordering::Relaxed)
    }
}
