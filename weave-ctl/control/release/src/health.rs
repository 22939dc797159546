//! Judges whether a container has started well.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::container::{Container, ContainerState};

/// Time for which a container must have run if nothing else shows that it is ready.
pub(crate) const PROBATION: Duration = Duration::from_secs(10);
/// The same for one that listens on its predecessor's ports.
const PROBATION_OF_LISTENER: Duration = Duration::from_secs(2);
/// Time in which a container must listen on its predecessor's ports.
const LISTEN_DEADLINE: Duration = Duration::from_secs(60);
/// Time that an unhealthy container gets in addition to one more check, as the cause may have been
/// another service that wasn't up yet.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// Time for which a container may keep crashing, for the same reason.
const CRASH_DEADLINE: Duration = Duration::from_secs(20);
/// The same while clients wait for it, and no other service can be the cause.
const URGENT_CRASH_DEADLINE: Duration = Duration::from_secs(4);
/// Time in which Docker must restart a container. It pauses for up to a minute.
const RESTART_DEADLINE: Duration = Duration::from_secs(75);

/// Whether a service is meant to end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// It must end with status 0.
    Job,
    /// It may run, or end with status 0.
    #[default]
    Any,
    /// It must keep running.
    Daemon,
}

/// What follows if a container doesn't listen on its predecessor's ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortRule {
    /// It fails, because one of those ports is published.
    Same,
    /// It fails unless it listens on others.
    Some,
    /// It only takes longer to count as ready.
    #[default]
    Optional,
}

/// What a service's containers must do to count as ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    /// Revision of the containers that are meant; `None` for all of the service.
    pub revision: Option<String>,
    pub lifetime: Lifetime,
    /// Ports on which the predecessor listened.
    pub ports: BTreeSet<u16>,
    pub port_rule: PortRule,
    /// Time for which a container must stay up. It replaces the usual probation.
    pub monitor: Option<Duration>,
    /// Time for which it must have run in any case.
    pub pause: Duration,
    /// Whether it has run since before the command, and so needs no probation unless it has crashed.
    pub is_established: bool,
    /// Whether a failure only ends the wait.
    pub may_fail: bool,
    /// Whether clients wait for it, and it has nothing to wait for itself.
    pub is_urgent: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Ready,
    Undecided,
    /// What is wrong, as the end of a sentence about the container.
    Failed(String),
}

/// What has happened since the waiting for a container began.
#[derive(Clone, Copy, Debug, Default)]
pub struct Observation {
    pub elapsed: Duration,
    pub restarts: u64,
}

impl Expectation {
    #[must_use]
    pub fn is_about(&self, container: &Container) -> bool {
        self.revision.is_none() || self.revision == container.revision
    }

    /// Judges a container.
    ///
    /// A job and a health check that hasn't decided yet have no deadline here. A migration may take
    /// hours, and Docker ends the latter after the check's `start_period` and `retries`.
    #[must_use]
    pub fn judge(&self, container: &Container, seen: Observation) -> Verdict {
        let failed = |problem: &str| Verdict::Failed(problem.to_owned());
        let is_job = self.lifetime == Lifetime::Job;

        let (crash_deadline, recovery_time) = if self.is_urgent {
            (URGENT_CRASH_DEADLINE, Duration::ZERO)
        } else {
            (CRASH_DEADLINE, RECOVERY_TIME)
        };

        let last_start = seen.elapsed.saturating_sub(container.uptime);
        let is_crashing = match container.state {
            ContainerState::Restarting if seen.restarts == 0 => seen.elapsed >= RESTART_DEADLINE,
            ContainerState::Restarting => seen.elapsed >= crash_deadline,
            _ => seen.restarts >= 2 && last_start >= crash_deadline,
        };

        match container.state {
            ContainerState::Exited(0) if self.lifetime != Lifetime::Daemon => Verdict::Ready,
            ContainerState::Exited(0) => failed(
                "has exited with status 0, but is meant to keep running. Does its program go to the background? If it is meant \
                 to end, give it 'restart: \"no\"' and neither ports nor a health check",
            ),
            ContainerState::Exited(status) => {
                Verdict::Failed(format!("has exited with status {status}"))
            }
            ContainerState::Created | ContainerState::Paused => failed("does not run"),

            _ if is_crashing => failed("keeps restarting"),
            _ if self.monitor.is_some() && seen.restarts > 0 && !self.is_established => {
                failed("has crashed within the time of 'update_config.monitor'")
            }
            _ if is_job => Verdict::Undecided,

            ContainerState::Unhealthy
                if seen.elapsed >= recovery_time + container.check_period.unwrap_or_default() =>
            {
                failed("is unhealthy")
            }
            ContainerState::Healthy => self.after(container, Duration::ZERO),
            ContainerState::Running => self.judge_unchecked(container),
            _ => Verdict::Undecided,
        }
    }

    /// Returns whether clients should get through to a container, though it may still be on probation.
    #[must_use]
    pub fn may_serve(&self, container: &Container) -> bool {
        let listening = &container.listening;

        match container.state {
            ContainerState::Healthy => true,
            ContainerState::Running if !listening.is_empty() && self.ports.is_subset(listening) => {
                true
            }
            _ => self.judge(container, Observation::default()) == Verdict::Ready,
        }
    }

    fn judge_unchecked(&self, container: &Container) -> Verdict {
        let Some(missing) = self.ports.difference(&container.listening).next() else {
            let has_evidence = !self.ports.is_empty() && container.restarts == 0;
            return self.after(
                container,
                if has_evidence {
                    PROBATION_OF_LISTENER
                } else {
                    PROBATION
                },
            );
        };

        if self.port_rule == PortRule::Optional
            || (self.port_rule == PortRule::Some && !container.listening.is_empty())
        {
            self.after(container, PROBATION)
        } else if container.uptime < LISTEN_DEADLINE.max(self.monitor.unwrap_or_default()) {
            Verdict::Undecided
        } else {
            Verdict::Failed(format!(
                "does not listen on port {missing}, as its predecessor did. If it needs more time, give it a health check. \
                 If it is no longer meant to, stop it before you deploy"
            ))
        }
    }

    fn after(&self, container: &Container, probation: Duration) -> Verdict {
        let is_proven = self.is_established && container.restarts == 0;
        let probation = if is_proven {
            Duration::ZERO
        } else {
            self.monitor.unwrap_or(probation)
        };

        if container.uptime >= probation.max(self.pause) {
            Verdict::Ready
        } else {
            Verdict::Undecided
        }
    }
}

/// Returns whether a container serves now, and has not just crashed.
#[must_use]
pub fn is_steady(container: &Container) -> bool {
    container.state.is_serving() && (container.restarts == 0 || container.uptime >= PROBATION)
}

#[cfg(test)]
mod tests {
    use ContainerState::*;
    use Lifetime::*;

    use super::*;

    /// Returns whether a container is ready, after some seconds up and waited, and restarts seen.
    fn is_ready(
        expectation: &Expectation,
        container: Container,
        [uptime, restarts, elapsed]: [u64; 3],
    ) -> Option<bool> {
        let container = Container {
            uptime: Duration::from_secs(uptime),
            restarts,
            ..container
        };
        let seen = Observation {
            elapsed: Duration::from_secs(elapsed),
            restarts,
        };

        match expectation.judge(&container, seen) {
            Verdict::Ready => Some(true),
            Verdict::Failed(_) => Some(false),
            Verdict::Undecided => None,
        }
    }

    #[test]
    fn a_container_gets_time_to_start_but_not_for_ever() {
        for (state, lifetime, times, expected) in [
            (Healthy, Daemon, [0, 0, 0], Some(true)),
            (Running, Daemon, [9, 0, 9], None),
            (Running, Daemon, [10, 0, 10], Some(true)),
            (Running, Daemon, [3, 1, 19], None),
            (Running, Job, [9000, 0, 9000], None),
            (Exited(0), Any, [0, 0, 0], Some(true)),
            (Exited(0), Daemon, [0, 0, 0], Some(false)),
            (Exited(1), Job, [0, 0, 0], Some(false)),
            (Restarting, Daemon, [0, 5, 10], None),
            (Restarting, Daemon, [0, 5, 20], Some(false)),
            (Starting, Daemon, [0, 3, 30], Some(false)),
            (Unhealthy, Daemon, [60, 0, 5], None),
            (Unhealthy, Daemon, [60, 0, 10], Some(false)),
        ] {
            let expectation = Expectation {
                lifetime,
                ..Expectation::default()
            };
            let container = Container {
                state,
                ..Container::default()
            };

            assert_eq!(
                is_ready(&expectation, container, times),
                expected,
                "{state:?} {times:?}"
            );
        }
    }

    #[test]
    fn a_successor_is_ready_when_it_listens_where_its_predecessor_did() {
        for (listening, port_rule, seconds, expected) in [
            (&[80][..], PortRule::Same, 2, Some(true)),
            (&[], PortRule::Some, 59, None),
            (&[], PortRule::Some, 60, Some(false)),
            (&[81], PortRule::Some, 10, Some(true)),
            (&[], PortRule::Optional, 10, Some(true)),
            (&[81], PortRule::Same, 60, Some(false)),
        ] {
            let expectation = Expectation {
                ports: [80].into(),
                port_rule,
                ..Expectation::default()
            };
            let container = Container {
                state: Running,
                listening: listening.iter().copied().collect(),
                ..Container::default()
            };

            assert_eq!(
                is_ready(&expectation, container, [seconds, 0, seconds]),
                expected,
                "{listening:?}"
            );
        }
    }

    #[test]
    fn clients_get_through_once_a_container_listens_or_is_healthy() {
        let expectation = Expectation {
            lifetime: Daemon,
            ports: [80, 81].into(),
            port_rule: PortRule::Same,
            monitor: Some(Duration::from_secs(30)),
            ..Expectation::default()
        };

        for (state, listening, expected) in [
            (Healthy, &[][..], true),
            (Running, &[80, 81], true),
            (Running, &[81], false),
            (Starting, &[80, 81], false),
            (Restarting, &[], false),
        ] {
            let container = Container {
                state,
                listening: listening.iter().copied().collect(),
                ..Container::default()
            };
            assert_eq!(expectation.may_serve(&container), expected, "{container:?}");
        }
    }

    #[test]
    fn a_monitored_container_must_stay_up() {
        let expectation = Expectation {
            monitor: Some(Duration::from_secs(30)),
            ..Expectation::default()
        };

        for (times, expected) in [
            ([29, 0, 29], None),
            ([30, 0, 30], Some(true)),
            ([0, 1, 10], Some(false)),
        ] {
            let container = Container {
                state: Healthy,
                ..Container::default()
            };
            assert_eq!(
                is_ready(&expectation, container, times),
                expected,
                "{times:?}"
            );
        }
    }
}
