//! Retries after failures of host operations (deleted device, no memory, no route). Such failures
//! never end the daemon; all kernel state is synchronised again after a delay.
//!
//! States: *idle*, and *retry pending* from a failure until the retry is taken.
//!
//! Invariants: at most one retry is pending, and further failures do not postpone it. The delay
//! doubles up to its maximum, and starts over after twice that time without a failure.

use std::time::Duration;

use weave_types::Now;

/// Delay before the first retry. It doubles with each further failure, up to [`MAX_DELAY`].
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(60);

/// Recent failures of host operations.
#[derive(Default)]
pub(super) struct HostFailures {
    /// Latest failure with its time.
    latest: Option<(String, Now)>,
    /// Time of the next retry.
    retry_at: Option<Now>,
    delay: Duration,
}

impl HostFailures {
    /// Records a failure and schedules a retry.
    pub(super) fn record(&mut self, now: Now, error: String) {
        if self.retry_at.is_none() {
            self.delay = match self.latest {
                Some((_, at)) if now < at + MAX_DELAY * 2 => (self.delay * 2).min(MAX_DELAY),
                _ => FIRST_DELAY,
            };
            self.retry_at = Some(now + self.delay);
        }

        self.latest = Some((error, now));
    }

    /// Returns the time of the next retry.
    pub(super) fn next_retry(&self) -> Option<Now> {
        self.retry_at
    }

    /// Returns the latest failure while a retry is pending.
    pub(super) fn current(&self) -> impl Iterator<Item = String> {
        let latest = self.retry_at.and(self.latest.as_ref());
        latest.map(|(error, _)| error.clone()).into_iter()
    }

    /// Returns whether a retry is due. If so, it is no longer pending, and the caller must perform
    /// it.
    pub(super) fn take_retry(&mut self, now: Now) -> bool {
        self.retry_at.take_if(|at| *at <= now).is_some()
    }
}

/// Formats an error with its causes on one line. Further lines, such as the verifier's log, go to
/// the debug log.
pub(crate) fn one_line(error: &anyhow::Error) -> String {
    let mut causes = error.chain().map(ToString::to_string).peekable();
    let mut distinct = Vec::new();

    while let Some(cause) = causes.next() {
        // Skip an error whose text ends with that of its cause, so that nothing is printed twice.
        if !causes.peek().is_some_and(|next| cause.ends_with(next)) {
            distinct.push(cause);
        }
    }

    let text = distinct.join(": ");
    let mut lines = text.lines();
    let first = lines.next().unwrap_or_default().to_owned();
    if lines.next().is_some() {
        tracing::debug!(error = %text, "full text of a shortened error");
    }

    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_have_increasing_delays() {
        let mut failures = HostFailures::default();
        let mut now = Duration::ZERO;

        for _ in 0..100 {
            failures.record(now, "no memory".to_owned());
            assert!(failures.current().eq(["no memory"]));
            let next = failures.next_retry().unwrap_or_default();
            assert!(next > now && next <= now + MAX_DELAY);
            now = next;
            failures.retry_at = None;
        }

        assert_eq!(failures.current().count(), 0);

        now += MAX_DELAY * 2;
        failures.record(now, "no memory".to_owned());
        assert_eq!(failures.next_retry(), Some(now + FIRST_DELAY));
    }
}
