//! Reads the maps in which the BPF programs count connections and bytes. Each entry, called an
//! aggregate, sums up a group of similar connections (control.md 9.2).

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use aya::maps::{Array, HashMap, MapData, RingBuf};
use weave_common::aggregates::{ARMED, AggregateCounts, AggregateKey, AggregateQuota, WATCHED};

use crate::fastdp::maps::open;

const AGGREGATES: &str = "AGGREGATES";
const QUOTAS: &str = "AGGR_QUOTAS";
const FLAGS: &str = "AGGR_FLAGS";
const EVENTS: &str = "AGGR_EVENTS";
/// Maps that the fast path and the filters of network policy share.
pub(crate) const MAPS: [&str; 5] = [AGGREGATES, QUOTAS, FLAGS, EVENTS, "AGGR_FLOWS"];
/// Time after which an unused entry is removed.
const MAX_IDLE: Duration = Duration::from_secs(120);
/// Time after which an unused entry is removed if more than half of its quota is in use.
const MAX_IDLE_WHEN_CROWDED: Duration = Duration::from_secs(3);

/// The programs' counts since the last [`AggregateMaps::read`].
#[derive(Debug, Default)]
pub struct AggregateReading {
    /// Increase of each changed entry since the previous reading.
    pub counted: Vec<(AggregateKey, AggregateCounts)>,
    /// For each port's interface index, the number of connections that were not counted because its
    /// quota was full.
    pub lost: Vec<(u32, u64)>,
}

/// Handles of the pinned BPF maps, and the counts from the previous reading.
pub struct AggregateMaps {
    aggregates: HashMap<MapData, AggregateKey, AggregateCounts>,
    quotas: HashMap<MapData, u32, AggregateQuota>,
    flags: Array<MapData, u32>,
    events: RingBuf<MapData>,
    /// Counts of the last reading, and the time of their last change.
    known: BTreeMap<AggregateKey, (AggregateCounts, Instant)>,
}

impl AggregateMaps {
    /// Opens the pinned maps.
    ///
    /// # Errors
    /// Fails if the programs are not loaded.
    pub fn open(bpf_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            aggregates: open(bpf_dir, AGGREGATES)?,
            quotas: open(bpf_dir, QUOTAS)?,
            flags: open(bpf_dir, FLAGS)?,
            events: open(bpf_dir, EVENTS)?,
            known: BTreeMap::new(),
        })
    }

    /// Returns a descriptor that becomes readable when there is a new connection since the last
    /// reading.
    ///
    /// # Errors
    /// If the descriptor cannot be duplicated.
    pub fn news(&self) -> std::io::Result<OwnedFd> {
        self.events.as_fd().try_clone_to_owned()
    }

    /// Returns whether no entries remained after the last reading.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Reads all entries, removes unused ones, and turns the counting of bytes on or off according
    /// to `is_watched`.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn read(&mut self, is_watched: bool) -> anyhow::Result<AggregateReading> {
        while self.events.next().is_some() {}
        self.flags.set(WATCHED, &u32::from(is_watched), 0)?;
        self.flags.set(ARMED, &1, 0)?;

        let now = Instant::now();
        let mut reading = AggregateReading::default();
        let mut used = BTreeMap::<u32, u64>::new();
        let quotas: BTreeMap<u32, AggregateQuota> = self.quotas.iter().flatten().collect();
        let mut earlier = std::mem::take(&mut self.known);

        let keys: Vec<_> = self.aggregates.keys().flatten().collect();
        for key in keys {
            let Ok(counts) = self.aggregates.get(&key, 0) else {
                continue;
            };

            let (old, mut changed) = earlier
                .remove(&key)
                .unwrap_or((AggregateCounts::default(), now));
            if counts != old {
                let added = AggregateCounts {
                    connections: counts.connections.saturating_sub(old.connections),
                    samples: counts.samples.wrapping_sub(old.samples),
                    accepted: counts.accepted.wrapping_sub(old.accepted),
                    bytes: counts.bytes.saturating_sub(old.bytes),
                };
                reading.counted.push((key, added));
                changed = now;
            }

            let is_crowded = quotas
                .get(&key.quota())
                .is_some_and(|quota| quota.used > key.limit() / 2);
            let max_idle = if is_crowded {
                MAX_IDLE_WHEN_CROWDED
            } else {
                MAX_IDLE
            };
            if now - changed < max_idle {
                self.known.insert(key, (counts, changed));
                *used.entry(key.quota()).or_default() += 1;
            } else {
                self.aggregates.remove(&key)?;
            }
        }

        for (index, earlier) in quotas {
            let used = used.get(&index).copied().unwrap_or(0);
            if (earlier.used, earlier.lost) != (used, 0) {
                let lost = self.quotas.get(&index, 0)?.lost;
                self.quotas
                    .insert(&index, &AggregateQuota { used, lost: 0 }, 0)?;
                reading
                    .lost
                    .extend((lost > 0).then_some((index >> 8, lost)));
            } else if used == 0 {
                self.quotas.remove(&index)?;
            }
        }

        Ok(reading)
    }
}
