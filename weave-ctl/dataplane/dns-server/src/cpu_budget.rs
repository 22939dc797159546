//! Limits the processor time that the daemon spends on the queries of one container.
//!
//! That time is not charged to the container's cgroup, and the same threads also serve the mesh and
//! all other containers. A server that has used its share stops reading for a moment, so the kernel
//! drops the excess at the container's own socket.

use std::pin::pin;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;

/// Over time, a container gets at most `1 / SHARE_DIVISOR` of one processor.
const SHARE_DIVISOR: u32 = 4;
/// Time for which a container can save up its share. A burst gets a whole processor for a quarter
/// of this.
const SAVING_TIME: Duration = Duration::from_secs(4);

/// Token bucket of processor time.
#[derive(Debug)]
pub(crate) struct CpuBudget {
    /// Time at which the container's share will have paid for all the work done so far.
    earned_at: Mutex<Instant>,
}

impl CpuBudget {
    pub(crate) fn new() -> Self {
        Self {
            earned_at: Mutex::new(Instant::now()),
        }
    }

    /// Runs a future, and charges the processor time that it takes.
    pub(crate) async fn charge<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);

        std::future::poll_fn(|context| {
            let before = thread_time();
            let result = work.as_mut().poll(context);
            self.spend(Instant::now(), thread_time().saturating_sub(before));

            result
        })
        .await
    }

    /// Waits until there is time left for more work.
    pub(crate) async fn wait(&self) {
        let debt = self.debt(Instant::now());

        if !debt.is_zero() {
            tokio::time::sleep(debt).await;
        }
    }

    fn spend(&self, now: Instant, used: Duration) {
        let mut earned_at = self.earned_at.lock();

        *earned_at = now.max(*earned_at) + used * SHARE_DIVISOR;
    }

    fn debt(&self, now: Instant) -> Duration {
        self.earned_at
            .lock()
            .saturating_duration_since(now + SAVING_TIME)
    }
}

/// Returns the processor time of the calling thread. Unlike the wall clock, it doesn't grow while
/// the host is overloaded.
fn thread_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_free_and_a_flood_gets_a_quarter() {
        let budget = CpuBudget::new();
        let start = Instant::now() + Duration::from_secs(3600);

        budget.spend(start, Duration::from_secs(1));
        assert_eq!(budget.debt(start), Duration::ZERO);

        budget.spend(start, Duration::from_millis(10));
        assert_eq!(budget.debt(start), Duration::from_millis(40));
    }
}
