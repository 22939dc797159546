//! Counters of DNS queries by outcome.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::answer::Verdict;

/// Counters since the start, shared by all listeners.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    local: AtomicU64,
    missing: AtomicU64,
    reverse: AtomicU64,
    malformed: AtomicU64,
    refused: AtomicU64,
    forwarded: AtomicU64,
    cached: AtomicU64,
    failed: AtomicU64,
    dropped: AtomicU64,
}

/// Snapshot of the counters. Each query is counted exactly once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Counts {
    /// Queries for an existing name of this cluster.
    pub(crate) local: u64,
    /// Queries for a name of this cluster that does not exist (NXDOMAIN).
    pub(crate) missing: u64,
    /// Reverse lookups of an address of this cluster.
    pub(crate) reverse: u64,
    /// Malformed or unsupported queries.
    pub(crate) malformed: u64,
    /// Refused queries: the client is not allowed to ask, or has too many queries waiting for upstream servers.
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

impl Counts {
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

/// Outcome of a query for upstream servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardOutcome {
    /// An upstream server answered.
    Forwarded,
    /// The response came from the cache.
    Cached,
    /// No upstream server answered.
    Failed,
    /// No upstream server was asked, as the client has too many queries waiting.
    Refused,
}

impl Counters {
    /// Counts a query that was answered locally. Others are counted by [`Counters::count_forwarded`].
    pub(crate) fn count(&self, verdict: Verdict) {
        let counter = match verdict {
            Verdict::Local => &self.local,
            Verdict::Missing => &self.missing,
            Verdict::Reverse => &self.reverse,
            Verdict::Malformed => &self.malformed,
            Verdict::Refused => &self.refused,
            Verdict::Ignore => &self.dropped,
            Verdict::Forward => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a query for upstream servers.
    pub(crate) fn count_forwarded(&self, outcome: ForwardOutcome) {
        let counter = match outcome {
            ForwardOutcome::Forwarded => &self.forwarded,
            ForwardOutcome::Cached => &self.cached,
            ForwardOutcome::Failed => &self.failed,
            ForwardOutcome::Refused => &self.refused,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the current values.
    pub(crate) fn counts(&self) -> Counts {
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counts {
            local: value(&self.local),
            missing: value(&self.missing),
            reverse: value(&self.reverse),
            malformed: value(&self.malformed),
            refused: value(&self.refused),
            forwarded: value(&self.forwarded),
            cached: value(&self.cached),
            failed: value(&self.failed),
            dropped: value(&self.dropped),
        }
    }
}
