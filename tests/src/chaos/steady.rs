//! Leak test on [README's set-up](super::installed): the daemons keep running while containers,
//! networks, policies and invitations come and go. Their memory, descriptors, threads and files
//! must stay flat.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::installed::{Clients, daemon, install_both, print_logs, start_cluster};
use crate::lab::Lab;
use crate::soak::status_field;
use crate::systemd::Systemd;

/// Minimum time between the starts of two rounds.
const ROUND: Duration = Duration::from_secs(10);
/// Rounds without which there is nothing to compare, however slow the machine is.
const MIN_ROUNDS: usize = 18;

/// Shell function that repeats a command until the other host has caught up, or the script's time
/// is over.
const RETRY: &str = r#"retry() { until "$@"; do sleep 1; done; }"#;

/// Work of every round. `$n` is the round's number, and `$far` the other host.
const EVERY_ROUND: &str = r#"
retry docker run --rm --net=weave --name=job-$n --label=app=job-$n servers busybox sh -c "
    busybox nslookup missing-$n.weave.local; busybox wget -qO- web-$far"
weave status
busybox wget -qO- http://127.0.0.1:6782/metrics"#;

/// Work of which each round does one item. The count is odd, so that the hosts take turns at each.
const IN_TURN: [&str; 3] = [
    r#"retry docker run --rm --net=weave --name=sandbox-$n --cap-drop=NET_RAW --label=weave.egress=web-$far:80,api-$n.example.org servers \
        busybox sh -c "busybox nslookup denied-$n.example.org; busybox wget -qO- web-$far""#,
    "retry weave network create net-$n
     docker run --rm --net=net-$n --name=member-$n servers busybox true
     retry weave network rm net-$n",
    // A busy machine may give `doctor` something to find.
    "retry weave flows; retry weave ls; retry weave hosts; weave doctor --all || true",
];

/// Work of the admin, once in each turn.
const ADMIN: &str = r#"
cat > /tmp/policy.yaml <<END
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: policy-$n}
spec: {podSelector: {}, ingress: [{}]}
END
retry weave policy apply -f /tmp/policy.yaml
weave policy delete policy-$n || ! weave policy list | grep policy-$n
weave invite --withdraw "$(weave invite --token-only)"
weave invite --expires 1m"#;

/// Metrics of each host, with the growth that still counts as flat. Memory is anonymous memory: the
/// program's own pages come and go with the machine's load. The daemon's tolerance covers the hour
/// of flows that it keeps.
const GAUGES: [(&str, u32); 8] = [
    ("daemon kB", 1024),
    ("daemon fds", 2),
    ("daemon threads", 2),
    ("standby kB", 128),
    ("standby fds", 2),
    ("standby threads", 1),
    ("data kB", 128),
    ("run kB", 32),
];

/// Values of the [`GAUGES`].
type Sample = [u32; GAUGES.len()];

/// Runs the test in a new lab of [`super::installed::plan`], and prints each host's usage once a
/// minute.
///
/// # Errors
/// If usage grows, a process is replaced, a command fails, or a client gets a wrong answer.
pub fn run(lab: &Lab, time: Duration) -> Result<()> {
    let hosts = install_both(lab)?;
    let result = run_rounds(&hosts, time);
    if result.is_err() {
        print_logs(&hosts)?;
    }
    result
}

fn run_rounds(hosts: &[Systemd<'_>; 2], time: Duration) -> Result<()> {
    start_cluster(hosts)?;
    let clients = Clients::start(hosts)?;
    let mut histories = [UsageHistory::new(&hosts[0])?, UsageHistory::new(&hosts[1])?];

    println!(
        "minute  round  host  {}",
        GAUGES.map(|(name, _)| name).join("  ")
    );

    let start = Instant::now();
    let mut printed = None;
    for round in (0..usize::MAX).take_while(|round| *round < MIN_ROUNDS || start.elapsed() < time) {
        let round_start = Instant::now();
        churn(hosts, round)?;
        clients.wait_answers()?;
        clients.take_wrong_answers()?;
        std::thread::sleep(ROUND.saturating_sub(round_start.elapsed()));

        let minute = start.elapsed().as_secs() / 60;
        let is_due = printed.replace(minute) != Some(minute);
        for history in &mut histories {
            let sample = history.measure()?;
            if is_due {
                println!("{minute:6} {round:6} {}", history.row(sample));
            }
        }
    }

    println!("Medians:");
    for history in &histories {
        let (early, late) = levels(&history.samples);
        println!("after warm-up {}", history.row(early));
        println!("   at the end {}", history.row(late));
    }

    for history in &histories {
        check_flat(&history.samples).with_context(|| history.host.host().name())?;
    }

    println!("Memory, descriptors, threads and files are flat.");
    Ok(())
}

fn churn(hosts: &[Systemd<'_>; 2], round: usize) -> Result<()> {
    let near = &hosts[round % 2];
    let far = hosts[1 - round % 2].host().name();
    let script = |work: &str| format!("{RETRY}; n={round}; far={far}; {work}");
    let turn = round % IN_TURN.len();

    near.sh(&script(EVERY_ROUND))?;
    near.sh(&script(IN_TURN[turn]))?;
    if turn == 0 {
        hosts[0].sh(&script(ADMIN))?;
    }
    Ok(())
}

/// Usage of one host after each round.
struct UsageHistory<'a> {
    host: &'a Systemd<'a>,
    daemon: u32,
    standby: u32,
    samples: Vec<Sample>,
}

impl<'a> UsageHistory<'a> {
    fn new(host: &'a Systemd<'a>) -> Result<Self> {
        Ok(Self {
            host,
            daemon: daemon(host)?,
            standby: host.property("weave-standby", "MainPID")?.parse()?,
            samples: Vec::new(),
        })
    }

    fn measure(&mut self) -> Result<Sample> {
        let daemon = self.process(self.daemon).context("the daemon has ended")?;
        let standby = self
            .process(self.standby)
            .context("the standby process has ended")?;
        let files = [self.size("/var/lib/weave")?, self.size("/run/weave")?];

        let sample = [&daemon[..], &standby, &files].concat()[..].try_into()?;
        self.samples.push(sample);
        Ok(sample)
    }

    fn process(&self, pid: u32) -> Result<[u32; 3]> {
        let directory = self.host.file(&format!("/proc/{pid}"))?;
        let status = fs::read_to_string(directory.join("status"))?;
        Ok([
            status_field(&status, "RssAnon:")? + status_field(&status, "VmSwap:")?,
            fs::read_dir(directory.join("fd"))?.count().try_into()?,
            status_field(&status, "Threads:")?,
        ])
    }

    fn size(&self, directory: &str) -> Result<u32> {
        // `du` fails if a file disappears meanwhile, and still prints the sum.
        let output = self.host.run(&["du", "-skx", directory])?;
        let size = output.stdout.split_whitespace().next();
        Ok(size.with_context(|| output.to_string())?.parse()?)
    }

    fn row(&self, sample: Sample) -> String {
        let columns = GAUGES.iter().zip(sample);
        let cells: Vec<_> = columns
            .map(|((name, _), value)| format!("{value:0$}", name.len()))
            .collect();
        format!("{:>5}  {}", self.host.host().name(), cells.join("  "))
    }
}

/// Returns the usage after the warm-up, and at the end. Half of the run is warm-up, because a
/// daemon remembers deleted names for 30 minutes. Medians ignore what it needs only for a moment.
fn levels(samples: &[Sample]) -> (Sample, Sample) {
    let warm = &samples[samples.len() / 2..];
    let window = warm.len().div_ceil(3);
    (
        median(&warm[..window]),
        median(&warm[warm.len() - window..]),
    )
}

fn median(samples: &[Sample]) -> Sample {
    std::array::from_fn(|gauge| {
        let mut values: Vec<u32> = samples.iter().map(|sample| sample[gauge]).collect();
        values.sort_unstable();
        values[values.len() / 2]
    })
}

fn check_flat(samples: &[Sample]) -> Result<()> {
    let (early, late) = levels(samples);
    for (((name, tolerance), early), late) in GAUGES.into_iter().zip(early).zip(late) {
        ensure!(
            late <= early + tolerance,
            "'{name}' has grown from {early} to {late} since the warm-up"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_growth_after_the_warm_up_is_a_leak() {
        let is_flat = |usage: fn(u32) -> u32| {
            let samples: Vec<Sample> = (0..360).map(|round| [usage(round); GAUGES.len()]).collect();
            check_flat(&samples).is_ok()
        };
        assert!(is_flat(|round| round.min(180) * 100));
        assert!(is_flat(|round| if round > 350 { 9000 } else { 10 }));
        assert!(!is_flat(|round| round / 30));
    }
}
