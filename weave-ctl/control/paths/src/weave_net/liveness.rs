//! Checks that sleeve still works while it carries frames. It reuses the path MTU tests, which
//! Weave Net acknowledges over TCP (wire.md 6.7). Pure state machine.
//!
//! # States
//! The path is *idle* without traffic, and *tested* with it. It has *failed* after
//! `MAX_UNANSWERED` missed tests in a row, or when it replaces a broken fast path.
//!
//! # Invariants
//! - Only the acknowledgement of a full-size test clears the count while sleeve is in use.
//! - A failed path is tested for as long as it is in use, even without traffic.

use std::time::Duration;

use weave_types::Now;

/// Interval between tests.
const INTERVAL: Duration = Duration::from_millis(300);
/// Interval between tests of a path that has failed.
const RETRY: Duration = Duration::from_secs(1);
/// Number of consecutive unacknowledged tests after which the path has failed. The last one is sent
/// 1.8 s after the first.
const MAX_UNANSWERED: u8 = 7;

/// Tests of one path.
#[derive(Debug, Default)]
pub(crate) struct LivenessCheck {
    /// Length of the longest packet of a container on this path, in bytes.
    pub(crate) mtu: u16,
    unanswered: u8,
    /// Frames were sent since the last test.
    has_traffic: bool,
    /// Time of the next test; `None` while the path is idle.
    due: Option<Now>,
}

impl LivenessCheck {
    pub(crate) fn has_failed(&self) -> bool {
        self.unanswered >= MAX_UNANSWERED
    }

    /// Time at which [`LivenessCheck::tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.due
    }

    pub(crate) fn on_traffic(&mut self, now: Now) {
        self.has_traffic = true;
        self.due.get_or_insert(now);
    }

    /// Treats the path as failed until a test is acknowledged. Whatever broke the fast path may
    /// have broken sleeve too.
    pub(crate) fn mark_suspect(&mut self, now: Now) {
        self.unanswered = MAX_UNANSWERED;
        self.due = Some(now);
    }

    /// Handles the acknowledgement of a test of `mtu` bytes.
    pub(crate) fn on_acknowledged(&mut self, mtu: u16) {
        if mtu >= self.mtu {
            self.unanswered = 0;
        }
    }

    /// Returns whether a test must be sent now. `is_in_use` says whether frames currently go over
    /// sleeve.
    pub(crate) fn tick(&mut self, now: Now, is_in_use: bool) -> bool {
        if self.due.is_none_or(|due| now < due) {
            return false;
        }

        let had_traffic = std::mem::take(&mut self.has_traffic);
        let is_needed = (had_traffic || self.unanswered > 0) && is_in_use;
        self.due = is_needed.then(|| now + if self.has_failed() { RETRY } else { INTERVAL });
        self.unanswered = if is_needed {
            self.unanswered.saturating_add(1)
        } else {
            0
        };
        is_needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the next timer, and returns its time if a test was sent.
    fn run(liveness: &mut LivenessCheck) -> Option<Now> {
        let now = liveness.next_deadline()?;
        liveness.tick(now, true).then_some(now)
    }

    #[test]
    fn a_path_is_tested_while_it_has_traffic_or_has_failed() {
        let mut liveness = LivenessCheck {
            mtu: 1400,
            ..LivenessCheck::default()
        };
        assert_eq!(run(&mut liveness), None);

        liveness.on_traffic(Now::ZERO);
        let mut last = None;
        for _ in 0..10 {
            if let Some(now) = run(&mut liveness)
                && liveness.has_failed()
            {
                last = Some(now);
                break;
            }
        }
        assert_eq!(last, Some(Duration::from_millis(1800)));

        liveness.on_acknowledged(1399);
        assert!(liveness.has_failed() && run(&mut liveness).is_some());

        liveness.on_acknowledged(1400);
        assert!(
            !liveness.has_failed()
                && run(&mut liveness).is_none()
                && liveness.next_deadline().is_none()
        );
    }
}
