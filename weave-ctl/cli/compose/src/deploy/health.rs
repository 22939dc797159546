//! Judges whether a container has started well. No I/O.

use std::time::Duration;

use super::share::Lifetime;
use crate::engine::{ContainerState, ServiceContainer};

/// Time for which a container without a health check must have run.
const PROBATION: Duration = Duration::from_secs(2);
/// The same for a container that has crashed before.
const PROBATION_AFTER_CRASH: Duration = Duration::from_secs(5);
/// Time that an unhealthy container gets in addition to one more check, as the cause may have been
/// another service that wasn't up yet.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// Time after which a container that has crashed twice more counts as failed.
const CRASH_DEADLINE: Duration = Duration::from_secs(20);
/// Time in which Docker must restart a container. It pauses for up to a minute.
const RESTART_DEADLINE: Duration = Duration::from_secs(75);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Ready,
    Undecided,
    /// What is wrong, as the end of a sentence about the container.
    Failed(String),
}

/// What has happened since the waiting for a container began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    pub elapsed: Duration,
    pub restarts: u64,
}

/// Judges a container, which must have run for at least `pause`.
///
/// A job and a health check that hasn't decided yet have no deadline here. A migration may take
/// hours, and Docker ends the latter after the check's `start_period` and `retries`.
pub(super) fn judge(
    container: &ServiceContainer,
    lifetime: Lifetime,
    pause: Duration,
    seen: Observation,
) -> Verdict {
    let is_looping = seen.restarts >= 2 && seen.elapsed >= CRASH_DEADLINE;
    let probation = match container.state {
        ContainerState::Healthy => pause,
        _ if container.restarts > 0 => pause.max(PROBATION_AFTER_CRASH),
        _ => pause.max(PROBATION),
    };

    match container.state {
        ContainerState::Exited(0) if lifetime != Lifetime::Daemon => Verdict::Ready,
        ContainerState::Exited(0) => Verdict::Failed(
            "has exited with status 0, but is meant to keep running. Does its program go to the background? If it is meant \
             to end, give it 'restart: \"no\"' and neither ports nor a health check"
                .to_owned(),
        ),
        ContainerState::Exited(status) => Verdict::Failed(format!("has exited with status {status}")),
        ContainerState::Idle => Verdict::Failed("does not run".to_owned()),

        state if state.is_serving() && lifetime != Lifetime::Job && container.uptime >= probation => Verdict::Ready,

        ContainerState::Restarting if is_looping || (seen.restarts == 0 && seen.elapsed >= RESTART_DEADLINE) => {
            Verdict::Failed("keeps restarting".to_owned())
        }
        _ if is_looping && seen.restarts >= 3 && container.uptime < PROBATION => {
            Verdict::Failed("keeps restarting".to_owned())
        }
        ContainerState::Unhealthy
            if lifetime != Lifetime::Job
                && seen.elapsed >= RECOVERY_TIME + container.check_period.unwrap_or_default() =>
        {
            Verdict::Failed("is unhealthy".to_owned())
        }
        _ => Verdict::Undecided,
    }
}

#[cfg(test)]
mod tests {
    use ContainerState::*;
    use Lifetime::*;

    use super::*;

    #[test]
    fn a_container_gets_time_to_start_but_not_for_ever() {
        // State, lifetime, seconds up, restarts seen, seconds waited, and whether it is ready.
        for (state, lifetime, uptime, restarts, elapsed, expected) in [
            (Healthy, Daemon, 0, 0, 0, Some(true)),
            (Running, Daemon, 1, 0, 1, None),
            (Running, Daemon, 2, 0, 2, Some(true)),
            (Running, Daemon, 3, 1, 9, None),
            (Running, Job, 9000, 0, 9000, None),
            (Exited(0), Any, 0, 0, 0, Some(true)),
            (Exited(0), Daemon, 0, 0, 0, Some(false)),
            (Exited(1), Job, 0, 0, 0, Some(false)),
            (Restarting, Daemon, 0, 5, 10, None),
            (Restarting, Daemon, 0, 5, 20, Some(false)),
            (Starting, Daemon, 0, 3, 30, Some(false)),
            (Unhealthy, Daemon, 60, 0, 5, None),
            (Unhealthy, Daemon, 60, 0, 10, Some(false)),
        ] {
            let uptime = Duration::from_secs(uptime);
            let container = ServiceContainer {
                state,
                uptime,
                restarts,
                ..ServiceContainer::default()
            };
            let seen = Observation {
                elapsed: Duration::from_secs(elapsed),
                restarts,
            };

            let is_ready = match judge(&container, lifetime, Duration::ZERO, seen) {
                Verdict::Ready => Some(true),
                Verdict::Failed(_) => Some(false),
                Verdict::Undecided => None,
            };
            assert_eq!(is_ready, expected, "{container:?}, {seen:?}");
        }
    }
}
