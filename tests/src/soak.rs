//! Soak test of sleeve (the userspace overlay) on an impaired network: no leaks, no lost
//! connection, and no wrong byte.

use std::fmt;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use crate::endpoints::{answered, attach_all, connection_address, first_and_last, wait_all_pings};
use crate::impair::{FrameCounts, Impairments, Relay};
use crate::lab::{Host, Lab, Options, Plan};
use crate::process::{BackgroundProcess, LIMIT, wait_for};
use crate::traffic::bulk_tcp;

/// Configuration of a test run.
#[derive(Debug, Clone, Copy)]
pub struct Soak {
    /// Whether the cluster has a password.
    pub sealed: bool,
    /// Duration of the test, warm-up included.
    pub time: Duration,
    /// Time at the start in which usage may grow, because buffers and caches are being filled.
    pub warm_up: Duration,
    /// Impairments of the network.
    pub impairments: Impairments,
    /// Maximum growth of the daemon's memory after the warm-up, in MB.
    pub growth: f64,
}

/// Resources that a process uses.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProcessUsage {
    /// Resident memory, in MB.
    pub memory: f64,
    /// Number of open file descriptors.
    pub descriptors: usize,
    /// Number of threads.
    pub threads: usize,
}

impl ProcessUsage {
    fn maximum(self, other: Self) -> Self {
        Self {
            memory: self.memory.max(other.memory),
            descriptors: self.descriptors.max(other.descriptors),
            threads: self.threads.max(other.threads),
        }
    }

    /// Checks that hardly more file descriptors and threads are in use than `earlier`. A daemon
    /// needs more of both for moments, so only a failure that lasts shows a leak: call this in
    /// [`wait_for`].
    pub(crate) fn check_released(self, earlier: Self) -> Result<()> {
        ensure!(
            self.descriptors <= earlier.descriptors + TOLERATED_GROWTH,
            "file descriptors leak: {earlier:?}, later {self:?}"
        );
        ensure!(
            self.threads <= earlier.threads + TOLERATED_GROWTH,
            "threads leak: {earlier:?}, later {self:?}"
        );
        Ok(())
    }
}

/// Result of a successful test run.
#[derive(Debug)]
pub struct SoakSummary {
    /// `plain` without a password, `sealed` with one.
    pub name: &'static str,
    /// Bytes that were transferred over TCP and checked.
    pub bytes: u64,
    /// Duration of the transfers.
    pub seconds: f64,
    /// Number of pings sent, pings answered, and duplicate responses.
    pub pings: (u32, usize, usize),
    /// Maximum usage of each daemon, until the end of the warm-up and afterwards.
    pub usage: Vec<(ProcessUsage, ProcessUsage)>,
    /// Frames that the network forwarded and impaired.
    pub network: FrameCounts,
}

impl fmt::Display for SoakSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = self.bytes as f64 * 8.0 / self.seconds / 1e6;
        let (sent, answered, duplicates) = self.pings;
        writeln!(
            f,
            "{}: {} MB over TCP in {:.0} s ({rate:.0} Mb/s), without errors; {answered} of {sent} pings answered, {duplicates} duplicate responses",
            self.name,
            self.bytes >> 20,
            self.seconds
        )?;

        for (number, (early, late)) in self.usage.iter().enumerate() {
            writeln!(
                f,
                "  daemon {}: memory {:.1} MB, later at most {:.1} MB; file descriptors {}, later at most {}; threads {}, later at most {}",
                number + 1,
                early.memory,
                late.memory,
                early.descriptors,
                late.descriptors,
                early.threads,
                late.threads
            )?;
        }

        let FrameCounts {
            passed,
            lost,
            reordered,
            duplicated,
        } = self.network;
        write!(
            f,
            "  network: {passed} frames forwarded, {lost} lost, {reordered} reordered, {duplicated} duplicated"
        )
    }
}

impl Soak {
    /// Returns a configuration with 2 % loss, 10 % reordering and 2 % duplicates.
    pub fn new(sealed: bool, time: Duration) -> Self {
        Self {
            sealed,
            time,
            warm_up: (time / 3).min(Duration::from_secs(60)),
            impairments: Impairments {
                loss: 2,
                reorder: 10,
                duplicate: 2,
                seed: 1 + u64::from(sealed),
            },
            growth: 4.0,
        }
    }

    fn name(&self) -> &'static str {
        if self.sealed { "sealed" } else { "plain" }
    }

    /// Adds the test's launch options to `plan`, which must be [`Plan::mesh`] with two hosts.
    pub fn plan(&self, plan: Plan) -> Plan {
        let plan = plan.options(Options::new().no_fastdp());
        if self.sealed { plan } else { plan.trusted() }
    }

    /// Runs the test in a new lab of [`Soak::plan`].
    ///
    /// # Errors
    /// If a byte differs, the connection is lost, a daemon restarts, or its resource usage keeps
    /// growing.
    pub fn run(&self, lab: &Lab) -> Result<SoakSummary> {
        self.run_in(lab)
            .with_context(|| format!("soak, {}", self.name()))
    }

    fn run_in(&self, lab: &Lab) -> Result<SoakSummary> {
        let relay = Relay::start(lab, lab.host(1)?, self.impairments)?;
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        let (near, far) = first_and_last(&ends)?;

        let (first, second) = (lab.host(1)?, lab.host(2)?);
        first.wait_connection_to(second, &["established", "sleeve"])?;
        second.wait_connection_to(first, &["established", "sleeve"])?;
        let connection = connection_address(first, second)?;
        let daemons = [pid(first)?, pid(second)?];

        let ping = near
            .container
            .spawn(&["ping", "-n", "-i", "0.05", &far.ip.to_string()])?;
        let stop = AtomicBool::new(false);
        let start = Instant::now();
        let (bytes, usage) = std::thread::scope(|scope| {
            let transfers = scope.spawn(|| {
                let mut bytes = 0u64;
                while !stop.load(Ordering::SeqCst) {
                    for (from, to) in [(near, far), (far, near)] {
                        bulk_tcp(from.container.netns(), to.container.netns(), to.ip, CHUNK)
                            .with_context(|| format!("transfer failed after {bytes} bytes"))?;
                        bytes += CHUNK as u64;
                    }
                }
                Ok::<_, anyhow::Error>(bytes)
            });
            let usage = self.watch(&daemons, start, || transfers.is_finished());
            stop.store(true, Ordering::SeqCst);
            let bytes = transfers
                .join()
                .map_err(|_| anyhow!("the transferring thread panicked"))??;
            Ok::<_, anyhow::Error>((bytes, usage?))
        })?;
        let seconds = start.elapsed().as_secs_f64();

        let pings = self.count_pings(ping)?;
        let now = connection_address(first, second)?;
        ensure!(
            now == connection,
            "the connection was replaced: {connection} before, {now} after"
        );
        ensure!(
            [pid(first)?, pid(second)?] == daemons,
            "a daemon has restarted"
        );

        self.check_memory(&usage)?;
        for (pid, (early, _)) in daemons.iter().zip(&usage) {
            wait_for("the daemon to release what it has used", LIMIT, || {
                sample(*pid)?.check_released(*early).map(Some)
            })?;
        }

        let network = relay.counts();
        ensure!(
            network.lost > 0 && network.reordered > 0 && network.duplicated > 0,
            "the network was not impaired: {network:?}"
        );

        Ok(SoakSummary {
            name: self.name(),
            bytes,
            seconds,
            pings,
            usage,
            network,
        })
    }

    /// Measures the daemons' resource usage every second, until the time is over or `over` returns
    /// true.
    fn watch(
        &self,
        daemons: &[i32],
        start: Instant,
        over: impl Fn() -> bool,
    ) -> Result<Vec<(ProcessUsage, ProcessUsage)>> {
        let mut usage = vec![(ProcessUsage::default(), ProcessUsage::default()); daemons.len()];
        let mut minutes = 0;
        while start.elapsed() < self.time && !over() {
            std::thread::sleep(Duration::from_secs(1));
            if start.elapsed().as_secs() / 60 > minutes {
                minutes += 1;
                let memory: Vec<String> = usage
                    .iter()
                    .map(|(early, late): &(ProcessUsage, ProcessUsage)| {
                        format!("{:.1}", early.maximum(*late).memory)
                    })
                    .collect();
                println!(
                    "{}: {minutes} min, maximum memory {} MB",
                    self.name(),
                    memory.join(" and ")
                );
            }

            for (pid, (early, late)) in daemons.iter().zip(&mut usage) {
                let sample = sample(*pid).context("a daemon has ended")?;
                let most = if start.elapsed() < self.warm_up {
                    &mut *early
                } else {
                    &mut *late
                };
                *most = most.maximum(sample);
            }
        }
        Ok(usage)
    }

    fn check_memory(&self, usage: &[(ProcessUsage, ProcessUsage)]) -> Result<()> {
        for (early, late) in usage {
            ensure!(
                late.memory <= early.memory + self.growth,
                "memory grows: {:.1} MB after the warm-up, later {:.1} MB",
                early.memory,
                late.memory
            );
        }
        Ok(())
    }

    fn count_pings(&self, ping: BackgroundProcess) -> Result<(u32, usize, usize)> {
        let output = ping.interrupt(LIMIT)?;
        let answers = answered(&output.stdout);
        let duplicates = output.stdout.matches("(DUP!)").count();
        let sent = answers.iter().copied().max().unwrap_or(0);

        // Pings are lost in both directions, and additionally when a transfer fills a queue.
        ensure!(
            answers.len() * 2 > sent as usize,
            "only {} of {sent} pings were answered",
            answers.len()
        );
        ensure!(
            !self.sealed || duplicates == 0,
            "{duplicates} encrypted packets were accepted twice"
        );
        Ok((sent, answers.len(), duplicates))
    }
}

/// Bytes of each transfer.
const CHUNK: usize = 4 << 20;
/// File descriptors, and threads, that a daemon may keep in addition: idle connections and threads
/// of its pools.
const TOLERATED_GROWTH: usize = 8;

fn pid(host: &Host) -> Result<i32> {
    match host.daemon_pids().as_slice() {
        [pid] => Ok(*pid),
        pids => anyhow::bail!("{} daemons run on {}", pids.len(), host.name()),
    }
}

/// Returns the resources that a process uses now.
///
/// # Errors
/// If the process has ended.
pub fn sample(pid: i32) -> Result<ProcessUsage> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(ProcessUsage {
        memory: f64::from(status_field(&status, "VmRSS:")?) / 1024.0,
        descriptors: fs::read_dir(format!("/proc/{pid}/fd"))?.count(),
        threads: status_field(&status, "Threads:")? as usize,
    })
}

/// Returns a number from the text of `/proc/PID/status`.
pub(crate) fn status_field(status: &str, name: &str) -> Result<u32> {
    let rest = status.lines().find_map(|line| line.strip_prefix(name));
    let number = rest.and_then(|rest| rest.split_whitespace().next());
    number
        .and_then(|number| number.parse().ok())
        .with_context(|| format!("the process status has no field {name}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_small_growth_is_allowed() {
        let soak = Soak::new(false, Duration::from_secs(600));
        assert_eq!(soak.warm_up, Duration::from_secs(60));
        let usage = |memory, descriptors, threads| ProcessUsage {
            memory,
            descriptors,
            threads,
        };
        let early = usage(12.0, 40, 4);
        let check = |late: ProcessUsage| {
            soak.check_memory(&[(early, early), (early, late)])?;
            late.check_released(early)
        };
        check(usage(15.9, 48, 12)).unwrap();
        for (late, what) in [
            (usage(16.1, 40, 4), "memory grows"),
            (usage(12.0, 49, 4), "file descriptors leak"),
            (usage(12.0, 40, 13), "threads leak"),
        ] {
            let error = check(late).unwrap_err();
            assert!(error.to_string().starts_with(what), "{error}");
        }
    }

    #[test]
    fn sample_returns_the_usage_of_a_process() {
        let usage = sample(std::process::id().cast_signed()).unwrap();
        assert!(
            usage.memory > 0.5 && usage.descriptors > 2 && usage.threads > 0,
            "{usage:?}"
        );
        assert!(sample(-1).is_err());
    }
}
