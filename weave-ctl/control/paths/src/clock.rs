//! The time of one event, and the next time at which something is due.

use weave_types::Now;

/// Collects deadlines from the code that checks them, so that no list of timers can disagree with
/// that code.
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

    /// Returns whether a time has come. If not, the caller runs again at that time.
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
