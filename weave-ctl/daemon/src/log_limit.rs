//! Limits how often an identical log line is repeated.

use std::collections::BTreeMap;
use std::time::Duration;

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

    /// Counts a line. Returns the count if the line is to be logged: beyond [`LogLimiter::ALWAYS_LOGGED`] that is the
    /// 4th, 8th, 16th time and so on. `now` is a monotonic time.
    pub(crate) fn count(&mut self, now: Duration, line: &str) -> Option<u64> {
        let (count, latest) = self.0.get(line).copied().unwrap_or_default();
        let is_old = now.saturating_sub(latest) >= FORGET_AFTER;
        let count = if is_old { 1 } else { count + 1 };
        if count == 1 && self.0.len() >= MAX_LINES {
            let oldest = self.0.iter().min_by_key(|(_, (_, latest))| *latest);
            let oldest = oldest.map(|(line, _)| line.clone());
            oldest.and_then(|line| self.0.remove(&line));
        }
        self.0.insert(line.to_owned(), (count, now));
        (count <= Self::ALWAYS_LOGGED || count.is_power_of_two()).then_some(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
