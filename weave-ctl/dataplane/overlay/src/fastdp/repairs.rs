//! Statistics of repaired BPF maps, for the log, the status and the metrics, and the time of their
//! next check. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_types::{Now, next_multiple};

/// Minimum interval between two log lines about one map.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which the maps are read back and checked. Reading them accounts for most of an idle
/// daemon's system time.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time after a repair during which the maps are checked at every opportunity, because the process
/// that changed them may do so again.
const ALERT_TIME: Duration = Duration::from_secs(600);

/// Repairs by map, including maps that never needed one.
#[derive(Debug, Default)]
pub struct RepairStatistics {
    by_map: BTreeMap<&'static str, MapRepairCounts>,
    next_check: Now,
}

/// Repairs of one map.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MapRepairCounts {
    /// Number of entries that another process had changed, deleted or added.
    pub entries: u64,
    /// Number of checks that found such entries.
    pub times: u64,
    /// Time of the last repair.
    pub last: Now,
    /// Earliest time of the next log line.
    next_log: Now,
}

impl RepairStatistics {
    /// Returns whether the maps have to be read back now, and if so, schedules the next time.
    pub(crate) fn take_check(&mut self, now: Now) -> bool {
        let is_alert = self
            .by_map
            .values()
            .any(|map| map.times > 0 && now < map.last + ALERT_TIME);
        if now < self.next_check && !is_alert {
            return false;
        }

        self.next_check = next_multiple(now, CHECK_INTERVAL);
        true
    }

    /// Records that `entries` entries of a map were repaired.
    pub(crate) fn record(&mut self, now: Now, map: &'static str, entries: usize) {
        let repaired = self.by_map.entry(map).or_default();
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
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, MapRepairCounts)> {
        self.by_map.iter().map(|(map, repaired)| (*map, *repaired))
    }
}
