//! One schedule for the periodic tasks of a process. Waking up costs an idle daemon more than most
//! of its tasks do, so they all run at multiples of their interval.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::time::{Sleep, sleep_until};
use weave_types::next_multiple;

static ORIGIN: Mutex<Option<Instant>> = Mutex::new(None);

/// Makes the intervals count from now, and returns this time.
#[must_use]
pub fn start() -> Instant {
    let mut origin = ORIGIN.lock().unwrap_or_else(PoisonError::into_inner);
    *origin.insert(Instant::now())
}

/// Returns the time from which the intervals count.
#[must_use]
pub fn origin() -> Instant {
    let mut origin = ORIGIN.lock().unwrap_or_else(PoisonError::into_inner);
    *origin.get_or_insert_with(Instant::now)
}

/// Returns the next multiple of `interval`, which is at most that far away.
#[must_use]
pub fn next(interval: Duration) -> tokio::time::Instant {
    let origin = tokio::time::Instant::from_std(origin());
    origin + next_multiple(origin.elapsed(), interval)
}

/// Waits until [`next`].
pub fn wait(interval: Duration) -> Sleep {
    sleep_until(next(interval))
}
