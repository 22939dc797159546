//! Statistics of a simulator run.

use std::fmt;
use std::time::Duration;

use super::Traffic;

/// Part of a run.
#[derive(Debug, Clone, PartialEq)]
pub struct PhaseStatistics {
    /// Short description.
    pub what: &'static str,
    /// Simulated time from the end of faults until all peers agreed.
    pub agreed_after: Duration,
    /// Simulated time of the whole phase.
    pub time: Duration,
    /// Messages sent in this time.
    pub traffic: Traffic,
}

/// Statistics of a successful run.
#[derive(Debug, Clone)]
pub struct RunStatistics {
    /// Number of peers.
    pub peers: usize,
    /// Phases in their order.
    pub phases: Vec<PhaseStatistics>,
    /// Number of entries in the address ring at the end.
    pub entries: usize,
    /// Number of successful allocations and claims, and of refused claims.
    pub answers: (u64, u64),
    /// Number of admitted containers.
    pub admitted: u64,
    /// Longest time until a response.
    pub longest: Duration,
    /// Number of simulated events.
    pub events: u64,
    /// Real time of the run.
    pub wall: Duration,
    /// Resident memory of the process, in bytes.
    pub memory: u64,
}

impl RunStatistics {
    /// Returns the average number of bytes that each peer sent.
    #[must_use]
    pub fn bytes_per_peer(&self) -> u64 {
        let bytes: u64 = self
            .phases
            .iter()
            .map(|phase| phase.traffic.total().bytes)
            .sum();
        bytes / self.peers as u64
    }
}

/// Compares only results that depend on the seed, without real time and memory.
impl PartialEq for RunStatistics {
    fn eq(&self, other: &Self) -> bool {
        self.events == other.events && self.answers == other.answers && self.phases == other.phases
    }
}

impl fmt::Display for RunStatistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers = self.peers as f64;
        let each = |n: u64| n as f64 / peers;

        writeln!(
            f,
            "{:<14} {:>10} {:>8} {:>14} {:>14} {:>18}",
            "", "agreed s", "time s", "msgs/peer", "kB/peer", "kB/peer/minute"
        )?;

        for phase in &self.phases {
            let total = phase.traffic.total();
            let seconds = phase.time.as_secs_f64();
            let kilobytes = each(total.bytes) / 1e3;
            writeln!(
                f,
                "{:<14} {:>10.0} {:>8.0} {:>14.1} {:>14.1} {:>18.2}",
                phase.what,
                phase.agreed_after.as_secs_f64(),
                seconds,
                each(total.messages),
                kilobytes,
                kilobytes / seconds * 60.0
            )?;

            for ((tag, channel), sent) in phase.traffic.iter().filter(|(_, sent)| sent.messages > 0)
            {
                writeln!(
                    f,
                    "  tag {tag:<2} {channel:<12} {:>11} {:>14.1} {:>14.1}",
                    "",
                    each(sent.messages),
                    each(sent.bytes) / 1e3
                )?;
            }
        }

        write!(
            f,
            "{} peers: {} addresses granted, {} claims refused, {} containers admitted, longest wait {:.0} s; {} ring entries; \
             {} events in {:.1} s; {:.2} MB resident per peer",
            self.peers,
            self.answers.0,
            self.answers.1,
            self.admitted,
            self.longest.as_secs_f64(),
            self.entries,
            self.events,
            self.wall.as_secs_f64(),
            each(self.memory) / 1e6
        )
    }
}

/// Returns the resident memory of this process in bytes, or 0 if it is unknown.
#[must_use]
pub fn resident_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
}
