//! Heartbeat timing of one path between two peers: when to send the next heartbeat, and whether the path is
//! healthy. Shared by the fast path and sleeve (wire.md 6.5, 8.6). Pure state machine.
//!
//! # States
//! The state consists of three facts: the path is *established* (the remote has acknowledged a heartbeat), it
//! is *healthy* (heartbeats arrive here), and the *peer receives* ours.
//!
//! # Invariants
//! - The path is usable exactly when all three hold.
//! - An established path stays established.
//! - A next heartbeat is always scheduled, so a failed path can recover.

use std::time::Duration;

use weave_types::Now;
use weave_types::fallback::HeartbeatProblem;

/// Intervals between heartbeats, and the timeout after which a silent path is unhealthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Intervals {
    /// Interval until the remote has acknowledged a heartbeat.
    pub(crate) fast: Duration,
    /// Interval after the first acknowledgement.
    pub(crate) slow: Duration,
    /// Interval while the path is unhealthy.
    pub(crate) retry: Duration,
    /// Longest silence on an established path before the path is unhealthy.
    pub(crate) timeout: Duration,
}

impl Intervals {
    /// Intervals of Weave Net 2.
    pub const WEAVE_NET: Self = Self {
        fast: Duration::from_millis(500),
        slow: Duration::from_secs(10),
        retry: Duration::from_secs(10),
        timeout: Duration::from_secs(60),
    };
    /// Intervals while frames use the path, if both peers support them. The timeout expires after four lost heartbeats,
    /// just before a container's third TCP retransmission, 1.4 s after the first loss. If that one were lost
    /// too, the connection would stall for as long again.
    pub const QUICK: Self = Self {
        fast: Duration::from_millis(300),
        slow: Duration::from_millis(300),
        retry: Duration::from_millis(300),
        timeout: Duration::from_millis(1250),
    };
    /// Intervals that replace [`Self::QUICK`] while no frames use the path.
    pub const IDLE: Self = Self {
        fast: Duration::from_millis(300),
        slow: Duration::from_secs(10),
        retry: Duration::from_secs(1),
        timeout: Duration::from_secs(32),
    };

    /// Returns whether the remote understands reports on whether its heartbeats arrive.
    fn reports_reception(self) -> bool {
        self != Self::WEAVE_NET
    }
}

/// Heartbeat state of one path.
#[derive(Debug, Clone)]
pub(crate) struct HeartbeatTiming {
    /// Intervals at which this host sends heartbeats.
    send_intervals: Intervals,
    /// Intervals at which the remote sends heartbeats.
    expected_intervals: Intervals,
    established: bool,
    healthy: bool,
    peer_receives: bool,
    acknowledged_remote: bool,
    next_heartbeat: Now,
    timeout: Option<Now>,
    last_received: Now,
}

/// Result of [`HeartbeatTiming::tick`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimerOutcome {
    /// A heartbeat is due.
    pub(crate) send_heartbeat: bool,
    /// Report to send to the remote if it has changed: whether the remote's heartbeats arrive here.
    pub(crate) report_reception: Option<bool>,
}

/// Result of [`HeartbeatTiming::on_heartbeat`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeartbeatOutcome {
    /// First heartbeat on this path: to be acknowledged, once.
    pub(crate) first: bool,
    /// The path was unhealthy before this heartbeat.
    pub(crate) recovered: bool,
    /// Report to send to the remote if it has changed: whether the remote's heartbeats arrive here.
    pub(crate) report_reception: Option<bool>,
}

impl HeartbeatTiming {
    /// Creates the state of a new path. The first heartbeat is due at once.
    #[must_use]
    pub(crate) fn new(now: Now, intervals: Intervals) -> Self {
        Self {
            send_intervals: intervals,
            expected_intervals: intervals,
            established: false,
            healthy: true,
            peer_receives: true,
            acknowledged_remote: false,
            next_heartbeat: now,
            timeout: Some(now + Intervals::WEAVE_NET.timeout),
            last_received: now,
        }
    }

    /// Takes the path for silent until a heartbeat arrives.
    pub(crate) fn mark_suspect(&mut self) {
        self.healthy = false;
    }

    /// Returns whether frames can use the path: heartbeats are acknowledged, and arrive at both ends.
    #[must_use]
    pub(crate) fn usable(&self) -> bool {
        self.established && self.healthy && self.peer_receives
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

    /// Time of the last heartbeat received, or of the path's creation if none has arrived yet.
    #[must_use]
    pub(crate) fn last_received(&self) -> Now {
        self.last_received
    }

    /// Reason why the path is not usable.
    #[must_use]
    pub(crate) fn problem(&self) -> Option<HeartbeatProblem> {
        match self {
            Self {
                established: false, ..
            } => Some(HeartbeatProblem::Unacknowledged),
            Self { healthy: false, .. } if self.expected_intervals.reports_reception() => {
                Some(HeartbeatProblem::Ceased)
            }
            Self { healthy: false, .. } => Some(HeartbeatProblem::TimedOut),
            Self {
                peer_receives: false, ..
            } => Some(HeartbeatProblem::NotDelivered),
            _ => None,
        }
    }

    /// Time at which [`HeartbeatTiming::tick`] is due.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Now {
        self.timeout
            .map_or(self.next_heartbeat, |timeout| timeout.min(self.next_heartbeat))
    }

    /// Handles the timers that have expired by `now`.
    pub(crate) fn tick(&mut self, now: Now) -> TimerOutcome {
        let mut tick = TimerOutcome {
            send_heartbeat: self.next_heartbeat <= now,
            report_reception: None,
        };
        if self.timeout.is_some_and(|at| at <= now) {
            self.timeout = None;
            self.healthy = false;
            tick.report_reception = self.expected_intervals.reports_reception().then_some(false);
        }
        if tick.send_heartbeat {
            self.next_heartbeat = next_multiple(now, self.interval());
        }
        tick
    }

    fn interval(&self) -> Duration {
        match (self.established, self.healthy && self.peer_receives) {
            (false, true) => self.send_intervals.fast,
            (true, true) => self.send_intervals.slow,
            (_, false) => self.send_intervals.retry,
        }
    }

    /// Changes the intervals at which this host sends heartbeats.
    pub(crate) fn set_send_intervals(&mut self, now: Now, intervals: Intervals) {
        self.send_intervals = intervals;
        if self.next_heartbeat > now + self.interval() {
            self.next_heartbeat = now;
        }
    }

    /// Changes the intervals at which the remote is expected to send.
    pub(crate) fn set_expected_intervals(&mut self, now: Now, intervals: Intervals) {
        if std::mem::replace(&mut self.expected_intervals, intervals) != intervals
            && self.established
            && self.healthy
        {
            self.timeout = Some(now + intervals.timeout);
        }
    }

    /// Handles a valid heartbeat from the remote.
    pub(crate) fn on_heartbeat(&mut self, now: Now) -> HeartbeatOutcome {
        // Peers start at different times, and an address may have to be learnt first. Until the path works, frames do
        // not use it, so a long timeout does no harm.
        let timeout = if self.established {
            self.expected_intervals.timeout
        } else {
            Intervals::WEAVE_NET.timeout
        };
        self.timeout = Some(now + timeout);
        self.last_received = now;
        let recovered = !std::mem::replace(&mut self.healthy, true);
        HeartbeatOutcome {
            first: !std::mem::replace(&mut self.acknowledged_remote, true),
            recovered,
            report_reception: (recovered && self.expected_intervals.reports_reception()).then_some(true),
        }
    }

    /// Handles an acknowledgement from the remote. Returns true the first time: the path is established.
    pub(crate) fn on_ack(&mut self) -> bool {
        if std::mem::replace(&mut self.established, true) {
            return false;
        }
        // The timeout of an established path is shorter.
        let sooner = self.next_heartbeat + self.expected_intervals.timeout;
        self.timeout = self.timeout.map(|at| at.min(sooner));
        true
    }

    /// Handles the remote's report on whether this host's heartbeats arrive there.
    pub(crate) fn set_peer_receives(&mut self, receives: bool) {
        self.peer_receives = receives;
    }
}

/// Returns the next multiple of `interval` after `now`. Heartbeats to all neighbours are due at the same
/// moment, so that the daemon wakes up once for all of them.
pub fn next_multiple(now: Now, interval: Duration) -> Now {
    let step = interval.as_nanos().max(1);
    let at = (now.as_nanos() / step + 1) * step;
    u64::try_from(at).map_or(now + interval, Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: f64) -> Now {
        Duration::from_secs_f64(seconds)
    }

    /// Runs all timers until `end`. Returns the time at which the path became unhealthy, if it did.
    fn unhealthy_at(timing: &mut HeartbeatTiming, end: Now) -> Option<(Now, TimerOutcome)> {
        while timing.next_deadline() <= end {
            let now = timing.next_deadline();
            let tick = timing.tick(now);
            if !timing.healthy() {
                return Some((now, tick));
            }
        }
        None
    }

    #[test]
    fn a_dead_path_in_use_is_unhealthy_within_two_seconds() {
        let mut timing = HeartbeatTiming::new(at(0.0), Intervals::QUICK);
        assert!(timing.on_ack());
        for beat in 0..50 {
            let now = at(f64::from(beat) * 0.4);
            assert!(timing.tick(now).send_heartbeat, "heartbeat due at {now:?}");
            assert!(!timing.on_heartbeat(now).recovered);
        }
        let last = timing.last_received();
        let (when, tick) = unhealthy_at(&mut timing, at(1000.0)).unwrap_or((at(0.0), timing.tick(at(0.0))));
        assert!(when > last && when - last < at(2.0));
        assert_eq!(tick.report_reception, Some(false));
        assert_eq!(timing.problem(), Some(HeartbeatProblem::Ceased));
        let outcome = timing.on_heartbeat(at(30.0));
        assert_eq!(
            (outcome.first, outcome.recovered, outcome.report_reception),
            (false, true, Some(true))
        );
        assert!(timing.usable());
    }

    #[test]
    fn a_new_path_times_out_after_one_minute() {
        let mut timing = HeartbeatTiming::new(at(0.0), Intervals::QUICK);
        timing.on_heartbeat(at(1.0));
        assert_eq!(unhealthy_at(&mut timing, at(60.9)), None);
        assert_eq!(
            unhealthy_at(&mut timing, at(1000.0)).map(|(when, _)| when),
            Some(at(61.0))
        );
    }

    #[test]
    fn the_first_acknowledgement_shortens_the_timeout() {
        let mut timing = HeartbeatTiming::new(at(0.0), Intervals::QUICK);
        timing.tick(at(0.0));
        timing.on_heartbeat(at(0.1));
        timing.on_ack();
        assert_eq!(
            unhealthy_at(&mut timing, at(1000.0)).map(|(when, _)| when),
            Some(Intervals::QUICK.fast + Intervals::QUICK.timeout)
        );
    }

    #[test]
    fn weave_net_2_gets_no_hearing_reports() {
        let mut timing = HeartbeatTiming::new(at(0.0), Intervals::WEAVE_NET);
        timing.on_ack();
        assert_eq!(
            unhealthy_at(&mut timing, at(1000.0)).map(|(_, tick)| tick.report_reception),
            Some(None)
        );
        assert_eq!(timing.on_heartbeat(at(99.0)).report_reception, None);
    }

    #[test]
    fn a_path_is_unusable_while_the_peer_receives_no_heartbeats() {
        let mut timing = HeartbeatTiming::new(at(0.0), Intervals::QUICK);
        timing.on_ack();
        timing.set_peer_receives(false);
        assert!(!timing.usable());
        assert_eq!(timing.problem(), Some(HeartbeatProblem::NotDelivered));
        timing.set_peer_receives(true);
        assert!(timing.usable());
    }

    #[test]
    fn heartbeats_to_all_neighbours_are_due_together() {
        let mut early = HeartbeatTiming::new(at(1.0), Intervals::QUICK);
        let mut late = HeartbeatTiming::new(at(1.13), Intervals::QUICK);
        early.tick(at(1.0));
        late.tick(at(1.13));
        assert_eq!(early.next_deadline(), late.next_deadline());
        assert!(late.next_deadline() > at(1.13));
    }

    #[test]
    fn an_idle_path_has_rare_heartbeats_and_a_long_timeout() {
        let mut timing = HeartbeatTiming::new(at(0.0), Intervals::IDLE);
        timing.on_ack();
        timing.tick(at(0.0));
        timing.on_heartbeat(at(0.0));
        assert_eq!(timing.next_deadline(), at(10.0));
        assert_eq!(unhealthy_at(&mut timing, at(31.9)), None);
        // With traffic, the next heartbeat is due at once, and heartbeats of the remote are due soon.
        timing.set_expected_intervals(at(31.9), Intervals::QUICK);
        timing.set_send_intervals(at(31.9), Intervals::QUICK);
        assert!(timing.tick(at(31.9)).send_heartbeat);
        let silent = unhealthy_at(&mut timing, at(100.0)).map(|(when, _)| when);
        assert_eq!(silent, Some(at(31.9) + Intervals::QUICK.timeout));
        // An unhealthy path is probed more often than a healthy idle one.
        timing.set_send_intervals(at(34.0), Intervals::IDLE);
        timing.tick(timing.next_deadline());
        assert_eq!(timing.next_deadline(), at(34.0));
    }
}
