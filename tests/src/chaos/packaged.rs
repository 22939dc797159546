//! Chaos test on the set-up of README.md: the .deb, systemd, a default Docker, `init` and `join`.
//!
//! Both hosts run nginx and Redis, and use those of the other one. A fault may delay an answer. It
//! must not cause a wrong one, break a connection, or leave a client without answers. A container
//! on Docker's own bridge must notice nothing.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::installed::{Clients, PACKAGE, daemon, install_both, print_logs, start_cluster};
use crate::lab::Lab;
use crate::process::{LIMIT, wait_for};
use crate::random::Random;
use crate::systemd::Systemd;

/// Time within which the watchdog has replaced a frozen daemon.
const WATCHDOG_LIMIT: Duration = Duration::from_secs(30);
/// File without which the daemon does not start.
const KEY_FILE: &str = "weave-credentials.json";

/// Fault that is injected into the daemon of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DaemonFault {
    Restart,
    Upgrade,
    RestartService,
    Kill,
    Freeze,
    StopAndResume,
    CannotStart,
}

impl DaemonFault {
    const ALL: [Self; 7] = [
        Self::Restart,
        Self::Upgrade,
        Self::RestartService,
        Self::Kill,
        Self::Freeze,
        Self::StopAndResume,
        Self::CannotStart,
    ];
}

/// Configuration of a test run.
#[derive(Debug, Clone)]
pub struct PackagedChaos {
    /// Seed for the order of the faults, and for their hosts.
    pub seed: u64,
    /// Time after which no further round begins. A round has each fault once.
    pub time: Duration,
    /// Whether the watchdog must keep its time limit, which it cannot on a machine that runs other
    /// tests.
    pub strict: bool,
    /// Command that repeats the run.
    pub replay: String,
}

impl PackagedChaos {
    /// Runs the test, and returns the faults with the time until all clients had recovered from
    /// each.
    ///
    /// # Errors
    /// If a program is not installed, or a client has suffered.
    pub fn run(&self, lab: &Lab) -> Result<String> {
        let hosts = install_both(lab)?;
        let mut events = String::new();
        if let Err(error) = self.run_rounds(&hosts, &mut events) {
            print_logs(&hosts)?;
            return Err(error.context(format!("{events}\nTo repeat: {}", self.replay)));
        }
        Ok(events)
    }

    fn run_rounds(&self, hosts: &[Systemd<'_>; 2], events: &mut String) -> Result<()> {
        start_cluster(hosts)?;
        let clients = Clients::start(hosts)?;
        let mut random = Random::new(self.seed);
        let end = Instant::now() + self.time;

        loop {
            let mut round = Vec::from(DaemonFault::ALL);
            while !round.is_empty() {
                let fault = round.swap_remove(random.below(round.len() as u64) as usize);
                let host = &hosts[random.below(2) as usize];
                write!(events, "{fault:?} on {}: ", host.host().name())?;

                let start = Instant::now();
                self.inflict(fault, host)?;
                clients.wait_answers()?;

                // The names of a host that was stopped on purpose do not exist
                // (docs/reference/dns.md).
                if fault == DaemonFault::StopAndResume {
                    clients.excuse_names();
                }
                clients.take_wrong_answers()?;
                writeln!(events, "{:.1} s", start.elapsed().as_secs_f64())?;
            }

            // Docker's plugin has survived too.
            for host in hosts {
                host.sh("docker run --rm --net=weave servers busybox ping -c 1 -W 60 db-h1")?;
            }

            if Instant::now() >= end {
                return Ok(());
            }
        }
    }

    /// Causes a fault, and waits for the next daemon.
    fn inflict(&self, fault: DaemonFault, host: &Systemd<'_>) -> Result<()> {
        let old = daemon(host)?;
        let start = Instant::now();
        let use_docker = "docker run --rm servers busybox true";

        match fault {
            DaemonFault::Restart => host.sh("weave restart")?,
            // dpkg runs the same scripts for any version.
            DaemonFault::Upgrade => host.sh(&format!("dpkg --install {PACKAGE}"))?,
            DaemonFault::RestartService => host.sh("systemctl restart weave")?,
            DaemonFault::Kill => host.sh(&format!("kill -KILL {old}"))?,
            DaemonFault::Freeze => host.sh(&format!("kill -STOP {old}; {use_docker}"))?,
            DaemonFault::StopAndResume => {
                host.sh(&format!("weave stop; {use_docker}; weave launch --resume"))?
            }
            DaemonFault::CannotStart => {
                let failures = || anyhow::Ok(host.log()?.matches(KEY_FILE).count());
                let before = failures()?;
                let each_copy =
                    format!("for file in $(find /run/weave /var/lib/weave -name {KEY_FILE}); do");

                host.sh(&format!(
                    "kill -STOP {old}; {each_copy} cp -p $file $file.good; : > $file; done; kill -KILL {old}"
                ))?;
                wait_for("two failed starts", LIMIT, || {
                    Ok((failures()? >= before + 2).then_some(()))
                })?;
                host.sh(&format!(
                    "{use_docker}; {each_copy} mv $file.good $file; done"
                ))?
            }
        };

        let process = host.file(&format!("/proc/{old}"))?;
        wait_for("the end of the daemon", LIMIT, || {
            Ok((!process.exists()).then_some(()))
        })?;
        wait_for("the next daemon", LIMIT, || daemon(host).map(Some))?;

        if self.strict && fault == DaemonFault::Freeze {
            let time = start.elapsed();
            ensure!(time <= WATCHDOG_LIMIT, "the watchdog has needed {time:?}");
        }

        Ok(())
    }
}
