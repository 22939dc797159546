//! Recent round trips and losses of one path.

use std::collections::VecDeque;
use std::time::Duration;

use weave_types::Now;

/// Number of round trips that are kept.
pub(crate) const ROUND_TRIPS: usize = 8;
/// Minimum number of probes before a low loss rate is trusted.
pub(crate) const MIN_OUTCOMES: u32 = 20;
/// Number of recent probes over which the loss rate is measured.
pub(crate) const MAX_OUTCOMES: u32 = u64::BITS;

/// Measurements of one path.
#[derive(Debug, Clone, Default)]
pub(crate) struct PathQuality {
    /// Send time and round-trip time of the latest answered probes, oldest first.
    round_trips: VecDeque<(Now, Duration)>,
    /// One bit for each of the latest probes, set if it was lost.
    losses: u64,
    /// Number of valid bits in `losses`.
    outcomes: u32,
}

impl PathQuality {
    pub(crate) fn record_reply(&mut self, sent_at: Now, round_trip: Duration) {
        if self.round_trips.len() == ROUND_TRIPS {
            self.round_trips.pop_front();
        }
        self.round_trips.push_back((sent_at, round_trip));
        self.shift();
    }

    pub(crate) fn record_loss(&mut self) {
        self.shift();
        self.losses |= 1;
    }

    fn shift(&mut self) {
        self.losses <<= 1;
        self.outcomes = MAX_OUTCOMES.min(self.outcomes + 1);
    }

    pub(crate) fn shortest(&self) -> Option<Duration> {
        self.round_trips.iter().map(|(_, time)| *time).min()
    }

    /// Returns the shorter of the latest two round-trip times. This filters out a single slow reply
    /// from a busy processor.
    pub(crate) fn recent(&self) -> Option<Duration> {
        self.round_trips
            .iter()
            .rev()
            .take(2)
            .map(|(_, time)| *time)
            .min()
    }

    /// Returns the median round trip during the period that `other` covers, if both have enough
    /// samples. Queues come and go, so only measurements of the same period can be compared.
    pub(crate) fn median_during(&self, other: &Self) -> Option<Duration> {
        let (start, _) = other.round_trips.front()?;
        let (end, _) = other.round_trips.back()?;
        let mut times: Vec<Duration> = self
            .round_trips
            .iter()
            .filter(|(at, _)| (start..=end).contains(&at))
            .map(|(_, time)| *time)
            .collect();
        if other.round_trips.len() < ROUND_TRIPS || times.len() < ROUND_TRIPS / 2 {
            return None;
        }

        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    pub(crate) fn outcomes(&self) -> u32 {
        self.outcomes
    }

    pub(crate) fn loss_percent(&self) -> u32 {
        100 * self.losses.count_ones() / self.outcomes.max(1)
    }

    /// Returns about two standard deviations of [`Self::loss_percent`].
    pub(crate) fn loss_error(&self) -> u32 {
        (40_000 * self.losses.count_ones()).isqrt() / self.outcomes.max(1)
    }

    /// Returns a lower bound for the loss rate in per cent, after allowing for sampling error.
    pub(crate) fn certain_loss(&self) -> u32 {
        self.loss_percent().saturating_sub(self.loss_error())
    }
}
