//! The time of one event, and the next time at which something is due.

use weave_types::Now;

/// A clock that records each deadline as it is checked. The next wake-up is thus derived from the
/// checks themselves, and there is no separate list of timers that could get out of sync.
#[derive(Debug)]
pub(crate) struct DeadlineClock {
    pub(crate) now: Now,
    /// Earliest future time that has been asked about.
    pub(crate) deadline: Option<Now>,
}

impl DeadlineClock {
    pub(crate) fn new(now: Now) -> Self {
        Self {
            now,
            deadline: None,
        }
    }

    /// Returns whether `at` has been reached. If not, schedules a wake-up for that time.
    pub(crate) fn has_reached(&mut self, at: Now) -> bool {
        if at > self.now {
            self.wake_at(at);
        }
        at <= self.now
    }

    pub(crate) fn wake_at(&mut self, at: Now) {
        self.deadline = Some(self.deadline.map_or(at, |earlier| earlier.min(at)));
    }
}
