//! Traffic meter for the frames that the daemon counts itself, in sleeve and for Open vSwitch.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weave_paths::{TrafficSample, TrafficSource};

use super::{TrafficMeter, Wakeups};

/// Counts of one source's frames since the sampler last read them.
#[derive(Debug)]
pub(crate) struct Tally {
    source: TrafficSource,
    wakeups: Arc<Wakeups>,
    is_awake: AtomicBool,
    sent_packets: AtomicU64,
    sent_bytes: AtomicU64,
    received_packets: AtomicU64,
}

impl Tally {
    pub(crate) fn count_sent(&self, packets: u64, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Relaxed);
        // The sampler clears `is_awake` and then reads the count, while this does the reverse. With
        // `SeqCst`, either the sampler sees this frame, or this thread sees the cleared flag.
        self.sent_packets.fetch_add(packets, SeqCst);
        if !self.is_awake() {
            self.is_awake.store(true, SeqCst);
            self.wakeups.add(self.source);
        }
    }

    pub(crate) fn count_received(&self, packets: u64) {
        self.received_packets.fetch_add(packets, Relaxed);
    }

    pub(crate) fn is_awake(&self) -> bool {
        self.is_awake.load(SeqCst)
    }
}

/// Tallies of one data path.
#[derive(Debug, Default)]
pub(crate) struct Tallies {
    by_source: Mutex<BTreeMap<TrafficSource, Weak<Tally>>>,
    wakeups: Arc<Wakeups>,
}

impl Tallies {
    /// Creates the tally of a source. The sampler can read it for as long as the caller keeps the
    /// `Arc`.
    pub(crate) fn add(&self, source: TrafficSource) -> Arc<Tally> {
        let tally = Arc::new(Tally {
            source,
            wakeups: Arc::clone(&self.wakeups),
            is_awake: AtomicBool::new(false),
            sent_packets: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            received_packets: AtomicU64::new(0),
        });

        let mut by_source = self.by_source.lock();
        by_source.retain(|_, tally| tally.strong_count() > 0);
        by_source.insert(source, Arc::downgrade(&tally));

        tally
    }

    fn get(&self, source: TrafficSource) -> Option<Arc<Tally>> {
        let by_source = self.by_source.lock();
        by_source.get(&source)?.upgrade()
    }
}

impl TrafficMeter for Arc<Tallies> {
    fn wakeups(&self) -> Arc<Wakeups> {
        Arc::clone(&self.wakeups)
    }

    fn take(&mut self, source: TrafficSource) -> Option<TrafficSample> {
        let tally = self.get(source)?;
        Some(TrafficSample {
            source,
            sent_packets: tally.sent_packets.swap(0, SeqCst),
            sent_bytes: tally.sent_bytes.swap(0, Relaxed),
            received_packets: tally.received_packets.swap(0, Relaxed),
        })
    }

    fn rearm(&mut self, source: TrafficSource) {
        if let Some(tally) = self.get(source) {
            tally.is_awake.store(false, SeqCst);
        }
    }
}
