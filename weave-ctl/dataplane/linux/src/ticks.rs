//! One schedule for the periodic tasks of a process. Waking up costs an idle daemon more than most of its tasks do, so
//! they all run at multiples of their interval.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::time::{Sleep, sleep_until};
use weave_types::next_multiple;

/// Returns the time from which the intervals count, which is that of the first call.
#[must_use]
pub fn origin() -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    *ORIGIN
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
