//! Meter for the frames that the BPF programs count.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use aya::maps::{Array, MapData, PerCpuArray};
use weave_common::{MAX_PEERS, NeighbourTraffic};
use weave_paths::{TrafficSample, TrafficSource};

use super::{TrafficMeter, Wakeups};
use crate::fastdp::maps::{MapsError, failed, open, sum_traffic};

/// Handles of the BPF maps with the traffic counters. The programs announce a peer's first frame in
/// the event ring buffer, whose reader passes that on to `wakeups`.
pub struct BpfMeter {
    flags: Array<MapData, u32>,
    totals: PerCpuArray<MapData, NeighbourTraffic>,
    /// Totals as last read, by short ID.
    previous: BTreeMap<u32, NeighbourTraffic>,
    wakeups: Arc<Wakeups>,
}

impl BpfMeter {
    /// Opens the pinned maps. `inherited` are the short IDs that have had traffic under an earlier
    /// daemon.
    ///
    /// # Errors
    /// If a pin is missing, or the kernel refuses access to a map.
    pub fn open(
        bpf_dir: &Path,
        inherited: impl IntoIterator<Item = u32>,
    ) -> Result<Self, MapsError> {
        let mut meter = Self {
            flags: open(bpf_dir, "TRAFFIC")?,
            totals: open(bpf_dir, "NEIGHBOURS")?,
            previous: BTreeMap::new(),
            wakeups: Arc::default(),
        };

        for id in inherited {
            let totals = sum_traffic(&meter.totals, id)?;
            meter.previous.insert(id, totals);
        }

        // The programs only send a wake-up while the peer's flag is clear, so clear the flags that
        // an earlier daemon may have left set.
        for id in 0..MAX_PEERS {
            meter.flags.set(id, &0, 0).map_err(failed("TRAFFIC"))?;
        }

        Ok(meter)
    }
}

impl TrafficMeter for BpfMeter {
    fn wakeups(&self) -> Arc<Wakeups> {
        Arc::clone(&self.wakeups)
    }

    fn take(&mut self, source: TrafficSource) -> Option<TrafficSample> {
        let TrafficSource::Kernel(id) = source else {
            return None;
        };

        let id = u32::from(id.get());
        let totals = sum_traffic(&self.totals, id).ok()?;
        let previous = self.previous.insert(id, totals).unwrap_or_default();

        // The totals begin at zero again when the short ID passes to another peer.
        let added = |total: u64, previous: u64| total.checked_sub(previous).unwrap_or(total);
        Some(TrafficSample {
            source,
            sent_packets: added(totals.packets_out, previous.packets_out),
            sent_bytes: added(totals.bytes_out, previous.bytes_out),
            received_packets: added(totals.packets_in, previous.packets_in),
        })
    }

    fn rearm(&mut self, source: TrafficSource) {
        let TrafficSource::Kernel(id) = source else {
            return;
        };
        if let Err(error) = self.flags.set(u32::from(id.get()), &0, 0) {
            tracing::debug!(%error, "cannot reset a traffic flag, trying again");
            self.wakeups.add(source);
        }
    }
}
