//! Rate limits for the log. `LogLimiter` limits how often an identical line is repeated.
//! `LogBudget` limits how many lines one log statement writes, however their content varies, so a
//! flood from one statement cannot crowd out the others.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_mesh::token_bucket::{RefillRate, TokenBucket};

/// Rate limit for log statements that any unauthenticated host can trigger.
pub(crate) const STRANGER_RATE: RefillRate = RefillRate {
    burst: 20,
    every: Duration::from_secs(300),
};
/// Rate limit for all other log statements. The burst allows one line for each connection or
/// container of a host.
pub(crate) const RATE: RefillRate = RefillRate {
    burst: 300,
    every: Duration::from_secs(10),
};
/// Time after which a repeated line counts as new.
const FORGET_AFTER: Duration = Duration::from_secs(3600);
/// Maximum number of remembered lines.
const MAX_LINES: usize = 256;

/// Recently logged lines with their count and last time.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter(BTreeMap<String, (u64, Duration)>);

impl LogLimiter {
    /// Number of times that a line is always logged.
    pub(crate) const ALWAYS_LOGGED: u64 = 3;

    /// Counts a line, and returns the count if the line should be logged. After the first
    /// [`LogLimiter::ALWAYS_LOGGED`] times, only the 4th, 8th, 16th and so on are logged. `now` is
    /// a monotonic time.
    pub(crate) fn count(&mut self, now: Duration, line: &str) -> Option<u64> {
        let (count, latest) = self.0.get(line).copied().unwrap_or_default();
        let is_old = now.saturating_sub(latest) >= FORGET_AFTER;
        let count = if is_old { 1 } else { count + 1 };

        if count == 1 && self.0.len() >= MAX_LINES {
            let oldest = self.0.iter().min_by_key(|(_, (_, latest))| *latest);
            if let Some(oldest) = oldest.map(|(line, _)| line.clone()) {
                self.0.remove(&oldest);
            }
        }

        self.0.insert(line.to_owned(), (count, now));
        (count <= Self::ALWAYS_LOGGED || count.is_power_of_two()).then_some(count)
    }
}

/// Lines that one log statement may still write.
#[derive(Debug, Default)]
pub(crate) struct LogBudget {
    bucket: TokenBucket,
    suppressed: u64,
}

impl LogBudget {
    /// Counts a line. If it should be logged, returns the number of lines suppressed since the last
    /// logged one.
    pub(crate) fn take(&mut self, now: Duration, rate: RefillRate) -> Option<u64> {
        if self.bucket.take(now, rate) {
            return Some(std::mem::take(&mut self.suppressed));
        }
        self.suppressed += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_for_a_day_leaves_few_lines_and_is_counted() {
        let mut budget = LogBudget::default();
        let seconds = (0..=86_400).map(Duration::from_secs);
        let logged: Vec<u64> = seconds
            .filter_map(|now| budget.take(now, STRANGER_RATE))
            .collect();

        assert_eq!(logged.len(), 308);
        assert_eq!(logged.iter().sum::<u64>(), 86_401 - 308);
    }

    #[test]
    fn repeated_lines_are_logged_less_often() {
        let (mut limiter, at) = (LogLimiter::default(), Duration::from_secs);
        let times: Vec<u64> = (0..100)
            .filter_map(|n| limiter.count(at(n), "no answer"))
            .collect();
        assert_eq!(times, [1, 2, 3, 4, 8, 16, 32, 64]);

        assert_eq!(limiter.count(at(100), "another answer"), Some(1));
        assert_eq!(
            limiter.count(at(100 + 3600), "no answer"),
            Some(1),
            "after an hour of silence"
        );

        for n in 0..10_000 {
            assert_eq!(limiter.count(at(n), &n.to_string()), Some(1));
        }
        assert!(limiter.0.len() <= MAX_LINES);
    }
}
