//! Continuous pings between containers, and faults that explain lost ones.

use std::net::Ipv4Addr;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;

use crate::endpoints::answered;
use crate::lab::Container;
use crate::process::{BackgroundProcess, LIMIT};

/// Interval of pings, in seconds.
const INTERVAL: f64 = 0.2;
/// Tolerance when comparing times of ping and of this process, in seconds. It covers the time for
/// starting a process.
const CLOCK_TOLERANCE: f64 = 2.0;

/// Returns the time in seconds since 1970, like the timestamps of ping.
pub fn now() -> f64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    since.as_secs_f64()
}

/// Running ping from a container on one host to a container on another.
#[derive(Debug)]
pub(crate) struct Ping {
    /// Indexes of the sending and the answering host.
    pub pair: (usize, usize),
    start: f64,
    process: BackgroundProcess,
}

impl Ping {
    /// Starts the ping.
    ///
    /// # Errors
    /// If ping cannot be run.
    pub fn start(pair: (usize, usize), from: &Container, to: Ipv4Addr) -> Result<Self> {
        let interval = INTERVAL.to_string();
        Ok(Self {
            pair,
            start: now(),
            process: from.spawn(&["ping", "-n", "-D", "-i", &interval, &to.to_string()])?,
        })
    }

    /// Ends the ping and returns its result.
    ///
    /// # Errors
    /// If ping does not end.
    pub fn finish(self) -> Result<PingResult> {
        let output = self.process.interrupt(LIMIT)?;
        Ok(PingResult {
            pair: self.pair,
            sent: transmitted(&output.stdout),
            lost: lost(&output.stdout, self.start),
        })
    }
}

/// Result of a `Ping`.
#[derive(Debug, Clone)]
pub struct PingResult {
    /// Indexes of the sending and the answering host.
    pub pair: (usize, usize),
    /// Number of pings sent.
    pub sent: u32,
    /// Estimated times at which unanswered pings were sent, in seconds since 1970.
    pub lost: Vec<f64>,
}

fn transmitted(printed: &str) -> u32 {
    let line = printed
        .lines()
        .find(|line| line.contains("packets transmitted"));
    line.and_then(|line| line.split(' ').next()?.parse().ok())
        .unwrap_or(0)
}

/// Returns the sequence number and the timestamp of a line that reports a reply.
fn timed_answer(line: &str) -> Option<(u32, f64)> {
    let at = line.strip_prefix('[')?.split(']').next()?.parse().ok()?;
    Some((*answered(line).first()?, at))
}

fn lost(printed: &str, start: f64) -> Vec<f64> {
    let mut answers = answered(printed);
    answers.sort_unstable();
    let times: Vec<(u32, f64)> = printed.lines().filter_map(timed_answer).collect();
    let sent = transmitted(printed);

    let mut lost = Vec::new();
    let (mut number, mut at) = (0, start);
    // Between two responses, times are calculated from the interval, which ping keeps on average.
    for next in 1..=sent {
        match answers.binary_search(&next) {
            Ok(_) => {
                let known = times.iter().find(|(number, _)| *number == next);
                number = next;
                at = known.map_or(at, |(_, at)| *at);
            }
            Err(_) => lost.push(at + f64::from(next - number) * INTERVAL),
        }
    }

    lost
}

/// Hosts that a fault affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultScope {
    /// All pairs of hosts that include this one.
    Host(usize),
    /// This pair of hosts.
    Pair(usize, usize),
    /// Pairs of hosts in different groups. The list contains the group of each host.
    Split(Vec<bool>),
}

impl FaultScope {
    fn affects(&self, (a, b): (usize, usize)) -> bool {
        match self {
            Self::Host(host) => *host == a || *host == b,
            Self::Pair(c, d) => (a.min(b), a.max(b)) == (*c.min(d), *c.max(d)),
            Self::Split(side) => side.get(a) != side.get(b),
        }
    }
}

/// Fault that may cause lost pings.
#[derive(Debug, Clone)]
struct RecordedFault {
    scope: FaultScope,
    from: f64,
    to: Option<f64>,
    /// Time in seconds that the network may need to adapt, at the start and after the end of the
    /// fault.
    margin: f64,
    /// Whether packets can use another path during the fault. Then pings may be lost only while the
    /// path changes, unless a daemon that must change the path is not running.
    has_fallback_path: bool,
}

/// All faults and stopped daemons, to decide whether a lost ping has a known reason.
#[derive(Debug, Default)]
pub struct KnownFaults {
    faults: Vec<RecordedFault>,
    /// Periods in which a host's daemon did not run: index of the host, start, and end.
    stopped_daemons: Vec<(usize, f64, Option<f64>)>,
}

/// Time in seconds for reconnecting after a link or host is available again.
const RECONNECT_SECONDS: f64 = 30.0;
/// Time in seconds for changing from one overlay to the other.
const OVERLAY_SWITCH_SECONDS: f64 = 6.0;

impl KnownFaults {
    /// Records the start of a fault that blocks all packets.
    pub(crate) fn start_outage(&mut self, scope: FaultScope) {
        self.add(scope, RECONNECT_SECONDS, false);
    }

    /// Records the start of a fault that blocks only the fast path.
    pub(crate) fn start_fast_path_block(&mut self, scope: FaultScope) {
        self.add(scope, OVERLAY_SWITCH_SECONDS, true);
    }

    fn add(&mut self, scope: FaultScope, margin: f64, has_fallback_path: bool) {
        self.faults.push(RecordedFault {
            scope,
            from: now(),
            to: None,
            margin,
            has_fallback_path,
        });
    }

    /// Records the end of a fault.
    pub fn end(&mut self, scope: &FaultScope) {
        for open in &mut self.faults {
            if open.scope == *scope && open.to.is_none() {
                open.to = Some(now());
            }
        }
    }

    /// Records that the host's daemon has stopped. This alone causes no lost pings.
    pub fn stop_daemon(&mut self, host: usize) {
        self.stopped_daemons.push((host, now(), None));
    }

    /// Records that the host's daemon runs again.
    pub fn start_daemon(&mut self, host: usize) {
        for (which, _, to) in &mut self.stopped_daemons {
            if *which == host && to.is_none() {
                *to = Some(now());
            }
        }
    }

    /// Returns whether a known fault explains the loss of a ping that was sent at `at`, in seconds
    /// since 1970.
    pub fn explain(&self, pair: (usize, usize), at: f64) -> bool {
        let mut relevant = self.faults.iter().filter(|fault| fault.scope.affects(pair));
        relevant.any(|fault| {
            let to = fault.to.unwrap_or(f64::INFINITY);
            let mut end = to + fault.margin;
            let mut whole = !fault.has_fallback_path;

            // A daemon that was stopped during or shortly before the fault adapts only after it
            // runs again.
            for (host, from, back) in &self.stopped_daemons {
                let back = back.unwrap_or(f64::INFINITY);
                let concerns = *host == pair.0 || *host == pair.1;
                if concerns && *from <= end && back + RECONNECT_SECONDS >= fault.from {
                    whole = true;
                    end = end.max(back + RECONNECT_SECONDS);
                }
            }

            let inside = at >= fault.from - CLOCK_TOLERANCE && at <= end + CLOCK_TOLERANCE;
            let switching =
                at <= fault.from + fault.margin + CLOCK_TOLERANCE || at >= to - CLOCK_TOLERANCE;
            inside && (whole || switching)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRINTED: &str = "PING 10.32.0.2 (10.32.0.2) 56(84) bytes of data.
[1000.100000] 64 bytes from 10.32.0.2: icmp_seq=1 ttl=64 time=0.05 ms
[1000.300000] 64 bytes from 10.32.0.2: icmp_seq=2 ttl=64 time=0.05 ms
[1000.900000] 64 bytes from 10.32.0.2: icmp_seq=5 ttl=64 time=0.05 ms

--- 10.32.0.2 ping statistics ---
6 packets transmitted, 3 received, 50% packet loss, time 1001ms
";

    #[test]
    fn send_times_of_lost_pings_are_calculated() {
        let lost = lost(PRINTED, 1000.0);
        let tenths: Vec<i64> = lost.iter().map(|at| (at * 10.0).round() as i64).collect();
        assert_eq!(tenths, [10005, 10007, 10011]);
    }

    fn past_fault(
        scope: FaultScope,
        from: f64,
        to: f64,
        margin: f64,
        has_fallback_path: bool,
    ) -> RecordedFault {
        let to = Some(to);
        RecordedFault {
            scope,
            from,
            to,
            margin,
            has_fallback_path,
        }
    }

    #[test]
    fn a_failed_link_explains_losses_of_its_host_for_a_limited_time() {
        let cut = past_fault(FaultScope::Host(1), 100.0, 110.0, RECONNECT_SECONDS, false);
        let known_faults = KnownFaults {
            faults: vec![cut],
            stopped_daemons: Vec::new(),
        };
        assert!(known_faults.explain((1, 0), 105.0) && known_faults.explain((2, 1), 130.0));
        assert!(!known_faults.explain((2, 0), 105.0));
        assert!(!known_faults.explain((1, 0), 90.0) && !known_faults.explain((1, 0), 150.0));
    }

    #[test]
    fn a_blocked_fast_path_explains_losses_during_the_change_of_the_path() {
        let block = past_fault(
            FaultScope::Pair(0, 1),
            100.0,
            150.0,
            OVERLAY_SWITCH_SECONDS,
            true,
        );
        let mut known_faults = KnownFaults {
            faults: vec![block],
            stopped_daemons: Vec::new(),
        };
        assert!(known_faults.explain((1, 0), 103.0) && known_faults.explain((0, 1), 152.0));
        assert!(!known_faults.explain((1, 0), 125.0));
        known_faults.stopped_daemons.push((2, 100.0, Some(110.0)));
        assert!(
            !known_faults.explain((1, 0), 125.0),
            "the daemon of another host does not matter"
        );
        known_faults.stopped_daemons.push((1, 90.0, Some(120.0)));
        assert!(known_faults.explain((1, 0), 125.0));
        assert!(!known_faults.explain((1, 0), 200.0));
    }

    #[test]
    fn a_partition_explains_losses_between_its_groups() {
        let split = past_fault(
            FaultScope::Split(vec![true, false, true]),
            0.0,
            10.0,
            RECONNECT_SECONDS,
            false,
        );
        let known_faults = KnownFaults {
            faults: vec![split],
            stopped_daemons: Vec::new(),
        };
        assert!(known_faults.explain((0, 1), 5.0) && !known_faults.explain((0, 2), 5.0));
    }
}
