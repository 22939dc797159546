//! Samples of the traffic with each peer, from which path selection decides when to probe.
//!
//! A source is the set of counters for one peer in one data path. It is *asleep*, and costs
//! nothing, until a frame is sent to the peer. It is then *awake*, and `TrafficSampler` reads it at
//! each interval until nothing has been sent for some seconds.
//!
//! Invariant: a sample only counts frames that were received in its own interval, because they are
//! taken as proof that the path works now.

pub mod bpf;
pub(crate) mod tally;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use weave_paths::{SAMPLE_INTERVAL, TrafficSample, TrafficSource};

/// Number of intervals without a sent frame after which a source goes to sleep. The counters do not
/// say when a frame arrived, so replies to sparse traffic, such as one ping a second, are only seen
/// if the source stays awake in between.
const QUIET_INTERVALS: u8 = 15;

/// Counters of one data path. No method waits for netlink or for another task.
pub trait TrafficMeter: Send {
    /// Returns the set to which the data path adds a sleeping source when it sends a frame to it.
    fn wakeups(&self) -> Arc<Wakeups>;

    /// Returns the frames since the previous call; `None` if the source is not known.
    fn take(&mut self, source: TrafficSource) -> Option<TrafficSample>;

    /// Makes the data path announce the next frame to a source.
    fn rearm(&mut self, source: TrafficSource);
}

/// Sources that the sampler has yet to wake.
#[derive(Debug, Default)]
pub struct Wakeups {
    sources: Mutex<BTreeSet<TrafficSource>>,
    added: Notify,
}

impl Wakeups {
    /// Announces the first frame to a source after a pause.
    pub fn add(&self, source: TrafficSource) {
        self.sources.lock().insert(source);
        self.added.notify_one();
    }

    fn take(&self) -> BTreeSet<TrafficSource> {
        let mut sources = self.sources.lock();
        std::mem::take(&mut *sources)
    }
}

/// State of a source that is awake.
struct AwakeSource {
    /// Counts from before the source woke up. The sent frames among them are added to its first
    /// sample, and the received ones are discarded.
    earlier: Option<TrafficSample>,
    quiet_intervals: u8,
}

/// Turns the counters of a [`TrafficMeter`] into samples.
pub struct TrafficSampler {
    meter: Box<dyn TrafficMeter>,
    awake: BTreeMap<TrafficSource, AwakeSource>,
}

impl TrafficSampler {
    /// Creates a sampler whose sources are all asleep.
    #[must_use]
    pub fn new(meter: Box<dyn TrafficMeter>) -> Self {
        Self {
            meter,
            awake: BTreeMap::new(),
        }
    }

    /// Waits for the end of the next interval with traffic, and returns its samples.
    pub async fn next_samples(&mut self) -> Vec<TrafficSample> {
        let wakeups = self.meter.wakeups();
        let mut due = Instant::now() + SAMPLE_INTERVAL;

        loop {
            tokio::select! {
                () = wakeups.added.notified() => {
                    if self.awake.is_empty() {
                        // Make the first interval half as long, so that periodic requests fall in
                        // the middle of an interval, together with their replies.
                        due = Instant::now() + SAMPLE_INTERVAL / 2;
                    }
                    self.wake();
                }
                () = sleep_until(due), if !self.awake.is_empty() => {
                    let samples = self.end_interval();
                    if !samples.is_empty() {
                        return samples;
                    }
                    due = Instant::now() + SAMPLE_INTERVAL;
                }
            }
        }
    }

    fn wake(&mut self) {
        for source in self.meter.wakeups().take() {
            if self.awake.contains_key(&source) {
                continue;
            }

            let earlier = self.meter.take(source);
            self.awake.insert(
                source,
                AwakeSource {
                    earlier,
                    quiet_intervals: 0,
                },
            );
        }
    }

    fn end_interval(&mut self) -> Vec<TrafficSample> {
        let mut samples = Vec::new();
        for (source, awake) in &mut self.awake {
            awake.quiet_intervals += 1;
            // Rearm before the last reading, so that each frame is either counted or announced.
            if awake.quiet_intervals == QUIET_INTERVALS {
                self.meter.rearm(*source);
            }

            let Some(mut sample) = self.meter.take(*source) else {
                continue;
            };
            if let Some(earlier) = awake.earlier.take() {
                sample.sent_packets += earlier.sent_packets;
                sample.sent_bytes += earlier.sent_bytes;
            }

            if sample.sent_packets > 0 {
                awake.quiet_intervals = 0;
            }
            if sample.sent_packets > 0 || sample.received_packets > 0 {
                samples.push(sample);
            }
        }

        self.awake
            .retain(|_, awake| awake.quiet_intervals < QUIET_INTERVALS);
        samples
    }
}

#[cfg(test)]
mod tests {
    use weave_types::name::ShortId;

    use super::tally::Tallies;
    use super::*;

    /// Returns sent packets, sent bytes and received packets of the next interval.
    fn interval(sampler: &mut TrafficSampler) -> Option<[u64; 3]> {
        sampler.wake();
        let sample = sampler.end_interval().pop()?;
        Some([
            sample.sent_packets,
            sample.sent_bytes,
            sample.received_packets,
        ])
    }

    #[test]
    fn samples_have_all_sent_frames_but_only_recently_received_ones() {
        let tallies = Arc::new(Tallies::default());
        let tally = tallies.add(TrafficSource::Kernel(ShortId::default()));
        let mut sampler = TrafficSampler::new(Box::new(tallies));
        for _ in 0..2 {
            tally.count_received(7);
            assert_eq!(interval(&mut sampler), None);
            tally.count_sent(1, 98);
            assert_eq!(interval(&mut sampler), Some([1, 98, 0]));

            // This host answers a ping one second later.
            for _ in 0..4 {
                assert_eq!(interval(&mut sampler), None);
            }
            tally.count_received(1);
            tally.count_sent(1, 98);
            assert_eq!(interval(&mut sampler), Some([1, 98, 1]));

            for _ in 0..QUIET_INTERVALS {
                assert_eq!(interval(&mut sampler), None);
            }
            assert!(sampler.awake.is_empty());
        }
    }
}
