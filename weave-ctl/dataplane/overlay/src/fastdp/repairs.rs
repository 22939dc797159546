//! Statistics of repaired BPF maps, for the log, the status and the metrics. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_types::Now;

/// Minimum interval between two log lines about one map.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Repairs by map, including maps that never needed one.
#[derive(Debug, Default)]
pub struct Repairs(BTreeMap<&'static str, Repaired>);

/// Repairs of one map.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Repaired {
    /// Number of entries that another process had changed, deleted or added.
    pub entries: u64,
    /// Number of checks that found such entries.
    pub times: u64,
    /// Time of the last repair.
    pub last: Now,
    /// Earliest time of the next log line.
    next_log: Now,
}

impl Repairs {
    /// Records that `entries` entries of a map were repaired.
    pub(crate) fn record(&mut self, now: Now, map: &'static str, entries: usize) {
        let repaired = self.0.entry(map).or_default();
        if entries == 0 {
            return;
        }
        repaired.entries += entries as u64;
        repaired.times += 1;
        repaired.last = now;
        if repaired.next_log <= now {
            repaired.next_log = now + LOG_INTERVAL;
            tracing::warn!(
                %map, repaired = entries, total = repaired.entries,
                "Another process has changed a BPF map"
            );
        }
    }

    /// Iterates over the repairs by map.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, Repaired)> {
        self.0.iter().map(|(map, repaired)| (*map, *repaired))
    }
}
