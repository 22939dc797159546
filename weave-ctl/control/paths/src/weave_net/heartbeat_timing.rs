//! Heartbeat timing of one path between two peers: when to send the next heartbeat, and whether the
//! path is healthy. Shared by the fast path and sleeve (wire.md 6.5, 8.6). Pure state machine.
//!
//! # States
//! The state consists of two facts: the path is *established* (the remote has acknowledged a
//! heartbeat), and it is *healthy* (heartbeats arrive here).
//!
//! # Invariants
//! - The path is usable exactly when both are true.
//! - An established path stays established.
//! - A next heartbeat is always scheduled, so a failed path can recover.

use std::time::Duration;

use weave_types::fallback::HeartbeatProblem;
use weave_types::{Now, next_multiple};

/// Interval during the first [`FAST_INTERVAL`]. Weave Net drops a heartbeat that arrives before it has
/// finished its side of the handshake, and a migrating host has no traffic until the next one.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
/// Interval until the remote has acknowledged a heartbeat.
const FAST_INTERVAL: Duration = Duration::from_millis(500);
/// Interval after the first acknowledgement, and while the path is unhealthy.
const SLOW_INTERVAL: Duration = Duration::from_secs(10);
/// Longest silence before a path is unhealthy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Heartbeat state of one path.
#[derive(Debug, Clone)]
pub(crate) struct HeartbeatTiming {
    established: bool,
    healthy: bool,
    acknowledged_remote: bool,
    created: Now,
    next_heartbeat: Now,
    timeout: Option<Now>,
}

/// Result of [`HeartbeatTiming::on_heartbeat`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeartbeatOutcome {
    /// This is the first heartbeat on the path, which is the only one that must be acknowledged.
    pub(crate) first: bool,
    /// The path was unhealthy before this heartbeat.
    pub(crate) recovered: bool,
}

impl HeartbeatTiming {
    /// Creates the state of a new path. The first heartbeat is due at once.
    #[must_use]
    pub(crate) fn new(now: Now) -> Self {
        Self {
            established: false,
            healthy: true,
            acknowledged_remote: false,
            created: now,
            next_heartbeat: now,
            timeout: Some(now + TIMEOUT),
        }
    }

    /// Returns whether frames can use the path: heartbeats are acknowledged, and the remote's
    /// arrive.
    #[must_use]
    pub(crate) fn usable(&self) -> bool {
        self.established && self.healthy
    }

    /// Returns whether the remote has acknowledged a heartbeat.
    #[must_use]
    pub(crate) fn established(&self) -> bool {
        self.established
    }

    /// Returns whether heartbeats arrive here.
    #[must_use]
    pub(crate) fn healthy(&self) -> bool {
        self.healthy
    }

    /// Reason why the path is not usable.
    #[must_use]
    pub(crate) fn problem(&self) -> Option<HeartbeatProblem> {
        if !self.established {
            return Some(HeartbeatProblem::Unacknowledged);
        }
        (!self.healthy).then_some(HeartbeatProblem::TimedOut)
    }

    /// Time at which [`HeartbeatTiming::tick`] is due.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Now {
        self.timeout.map_or(self.next_heartbeat, |timeout| {
            timeout.min(self.next_heartbeat)
        })
    }

    /// Handles the timers that have expired by `now`. Returns whether a heartbeat is due.
    pub(crate) fn tick(&mut self, now: Now) -> bool {
        if self.timeout.is_some_and(|at| at <= now) {
            self.timeout = None;
            self.healthy = false;
        }

        let is_due = self.next_heartbeat <= now;
        if is_due {
            let interval = if self.established || !self.healthy {
                SLOW_INTERVAL
            } else if now < self.created + FAST_INTERVAL {
                FIRST_INTERVAL
            } else {
                FAST_INTERVAL
            };
            self.next_heartbeat = next_multiple(now, interval);
        }
        is_due
    }

    /// Handles a valid heartbeat from the remote.
    pub(crate) fn on_heartbeat(&mut self, now: Now) -> HeartbeatOutcome {
        self.timeout = Some(now + TIMEOUT);
        let recovered = !std::mem::replace(&mut self.healthy, true);
        HeartbeatOutcome {
            first: !std::mem::replace(&mut self.acknowledged_remote, true),
            recovered,
        }
    }

    /// Handles an acknowledgement from the remote. Returns true the first time: the path is
    /// established.
    pub(crate) fn on_ack(&mut self) -> bool {
        !std::mem::replace(&mut self.established, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: f64) -> Now {
        Duration::from_secs_f64(seconds)
    }

    /// Runs all timers until `end`. Returns the time at which the path became unhealthy, if it did.
    fn unhealthy_at(timing: &mut HeartbeatTiming, end: Now) -> Option<Now> {
        while timing.next_deadline() <= end {
            let now = timing.next_deadline();
            timing.tick(now);
            if !timing.healthy() {
                return Some(now);
            }
        }
        None
    }

    #[test]
    fn a_new_path_times_out_after_one_minute() {
        let mut timing = HeartbeatTiming::new(at(0.0));
        timing.on_heartbeat(at(1.0));

        assert_eq!(unhealthy_at(&mut timing, at(60.9)), None);
        assert_eq!(unhealthy_at(&mut timing, at(1000.0)), Some(at(61.0)));
    }

    #[test]
    fn heartbeats_to_all_neighbours_are_due_together() {
        let mut early = HeartbeatTiming::new(at(1.0));
        let mut late = HeartbeatTiming::new(at(1.13));

        early.tick(at(2.0));
        late.tick(at(2.13));

        assert_eq!(early.next_deadline(), late.next_deadline());
        assert!(late.next_deadline() > at(2.13));
    }
}
