//! Schedules probes in response to traffic. The number of probes is proportional to the number of
//! frames, so light traffic causes little overhead.

use std::time::Duration;

use weave_types::Now;

use crate::TrafficSample;
use crate::clock::DeadlineClock;

/// Time for which frames may go out with none coming back before the path is probed. It must exceed
/// [`crate::SAMPLE_INTERVAL`].
const UNANSWERED: Duration = Duration::from_millis(250);
/// Number of sent frames that justify a probe.
const FRAMES_PER_PROBE: u64 = 20;
/// Shortest interval between probes while frames flow in both directions.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between probes while only a few frames flow.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Number of small frames that justify a full-size probe.
const FRAMES_PER_MTU_CHECK: u64 = 100;
/// Shortest interval between full-size probes while frames are arriving.
const MTU_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest interval between full-size probes while large frames get no response.
const STALLED_MTU_INTERVAL: Duration = Duration::from_secs(1);
/// Size in bytes up to which a frame counts as small. A sample probably includes a large frame if
/// its total exceeds this size per frame, plus one extra frame's worth.
const SMALL_FRAME: u64 = 200;

/// Probe that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DueProbe {
    Small,
    FullSize,
}

/// Frames of one overlay since its path was last probed.
#[derive(Debug, Default)]
pub(super) struct TrafficWatch {
    unanswered_since: Option<Now>,
    frames: u64,
    checked_at: Now,
    frames_since_mtu_check: u64,
    has_large_frames: bool,
    mtu_checked_at: Now,
}

impl TrafficWatch {
    pub(super) fn record(&mut self, now: Now, sample: &TrafficSample) {
        if sample.received_packets > 0 {
            self.unanswered_since = None;
        } else if sample.sent_packets > 0 {
            self.unanswered_since.get_or_insert(now);
        }

        self.frames = self.frames.saturating_add(sample.sent_packets);
        self.frames_since_mtu_check = self
            .frames_since_mtu_check
            .saturating_add(sample.sent_packets);
        self.has_large_frames |= sample.sent_bytes / SMALL_FRAME > sample.sent_packets;
    }

    /// Notes that the kernel has refused a packet as too long.
    pub(super) fn record_too_big(&mut self) {
        self.has_large_frames = true;
    }

    pub(super) fn poll(&mut self, clock: &mut DeadlineClock) -> Option<DueProbe> {
        if self.frames == 0 {
            return None;
        }

        let is_stalled = self
            .unanswered_since
            .is_some_and(|since| clock.has_reached(since + UNANSWERED));
        let mtu_interval = if is_stalled && self.has_large_frames {
            STALLED_MTU_INTERVAL
        } else {
            MTU_INTERVAL
        };
        let wants_mtu_check =
            self.has_large_frames || self.frames_since_mtu_check >= FRAMES_PER_MTU_CHECK;
        let needs_full_size =
            wants_mtu_check && clock.has_reached(self.mtu_checked_at + mtu_interval);

        let interval = if self.frames >= FRAMES_PER_PROBE {
            MIN_INTERVAL
        } else {
            MAX_INTERVAL
        };
        if !is_stalled && !needs_full_size && clock.now < self.checked_at + interval {
            return None;
        }

        self.unanswered_since = None;
        self.frames = 0;
        self.checked_at = clock.now;
        if !needs_full_size {
            return Some(DueProbe::Small);
        }

        self.frames_since_mtu_check = 0;
        self.has_large_frames = false;
        self.mtu_checked_at = clock.now;
        Some(DueProbe::FullSize)
    }
}
