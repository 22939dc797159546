//! Aligns the periodic tasks of a process, so that they share wake-ups. For an idle daemon, waking
//! up costs more than most of the tasks themselves. Each task therefore runs at multiples of its
//! interval, counted from one common origin.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::{Sleep, sleep_until};
use weave_types::next_multiple;

static ORIGIN: Mutex<Option<Instant>> = Mutex::new(None);

/// Resets the common origin of all intervals to the current time, and returns it.
#[must_use]
pub fn start() -> Instant {
    let mut origin = ORIGIN.lock();
    *origin.insert(Instant::now())
}

/// Returns the common origin of all intervals. If it is not set yet, it becomes the current time.
#[must_use]
pub fn origin() -> Instant {
    let mut origin = ORIGIN.lock();
    *origin.get_or_insert_with(Instant::now)
}

/// Returns the time of the next tick: the next multiple of `interval` after the common origin. It
/// is at most `interval` from now.
#[must_use]
pub fn next(interval: Duration) -> tokio::time::Instant {
    let origin = tokio::time::Instant::from_std(origin());
    origin + next_multiple(origin.elapsed(), interval)
}

/// Sleeps until the next tick of `interval`, as computed by [`next`].
pub fn wait(interval: Duration) -> Sleep {
    sleep_until(next(interval))
}
