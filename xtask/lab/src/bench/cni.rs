//! `cargo xtask bench cni`: times of ADD and DEL, pods a second through containerd, and a check for
//! leaks.
//!
//! The plugins `bridge` and `host-local` of the CNI project serve as reference, with IPv4 only:
//! with IPv6, `bridge` waits for duplicate address detection. Both are measured alternately, each
//! on its own host.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_tests::cri::Containerd;
use weave_tests::lab::{Container, Host, Plan};
use weave_tests::pod_churn::{self, BATCH};
use weave_tests::runtime::{Runtime, at_once, config};

use crate::released::ensure_release_build_as_root;
use crate::setup;
use crate::shell::heading;

/// Pause in which the kernel finishes the background work of the step before.
const PAUSE: Duration = Duration::from_millis(500);
/// Number of pods that containerd starts at the same time.
const CRI_CONCURRENCY: usize = 10;
/// Growth of the daemon's memory in the second half of the leak check that counts as a leak, in MB.
const MEMORY_GROWTH: f64 = 2.0;

/// Options of the measurement.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Number of rounds, each with 50 pods
    #[arg(long, default_value_t = 4)]
    pub rounds: usize,
    /// Number of pods that containerd starts with each plugin
    #[arg(long, default_value_t = 50)]
    pub cri_pods: usize,
    /// Number of pods in the check for leaks
    #[arg(long, default_value_t = 500)]
    pub leak_pods: usize,
    #[arg(long, hide = true)]
    pub built: bool,
}

/// Plugin with its host.
struct CandidatePlugin<'a> {
    name: &'static str,
    runtime: Runtime<'a>,
    config: Value,
}

impl<'a> CandidatePlugin<'a> {
    fn new(name: &'static str, host: &'a Host, config: Value) -> Result<Self> {
        let runtime = Runtime::new(host)?;
        runtime.add_reference_plugins()?;

        // containerd takes the first file.
        fs::write(runtime.conf().join("00-bench.conf"), config.to_string())?;
        // The first call sets up the bridge.
        runtime
            .call("ADD", &host.container("first")?, "eth0", &config)?
            .ok()?;

        Ok(Self {
            name,
            runtime,
            config,
        })
    }
}

/// Times of one kind of call.
#[derive(Default)]
struct CallTimes {
    calls: Vec<Duration>,
    total: Duration,
}

impl CallTimes {
    /// Calls `work` for all items, `group` of them at once. Each time counts from the start of the
    /// group's first call.
    fn measure<T: Sync, R: Send>(
        &mut self,
        items: &[T],
        group: usize,
        work: impl Fn(&T) -> Result<R> + Sync,
    ) -> Result<Vec<R>> {
        std::thread::sleep(PAUSE);

        let mut results = Vec::new();
        for items in items.chunks(group) {
            let start = std::sync::OnceLock::new();
            let timed = at_once(items, |item| {
                let start = start.get_or_init(Instant::now);
                Ok((work(item)?, start.elapsed()))
            })?;
            let (done, times): (Vec<R>, Vec<Duration>) = timed.into_iter().unzip();
            self.total += times.iter().max().copied().unwrap_or_default();
            self.calls.extend(times);
            results.extend(done);
        }

        Ok(results)
    }

    /// Formats the median and the 99th percentile in milliseconds, and the calls a second.
    fn cell(&mut self) -> String {
        self.calls.sort();
        let count = self.calls.len();

        format!(
            "{:.1} / {:.1} ms, {:.1} a second",
            self.percentile_ms(50),
            self.percentile_ms(99),
            count as f64 / self.total.as_secs_f64()
        )
    }

    /// Returns a percentile of the calls, which must be sorted, in milliseconds.
    fn percentile_ms(&self, percent: usize) -> f64 {
        self.calls
            .get(self.calls.len() * percent / 100)
            .map_or(0.0, |time| time.as_secs_f64() * 1e3)
    }
}

/// Runs the measurements and prints the results.
pub fn run(arguments: &Arguments) -> Result<()> {
    crate::packages::install(&[&setup::DOCKER[..], &setup::CNI].concat())?;
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    println!("{}", super::machine()?);
    let lab = super::paths::for_benchmark(Plan::mesh(3)).build("bench-cni")?;
    lab.host(1)?.launch(&[])?;

    let reference = json!({
        "cniVersion": "1.0.0", "name": "reference", "type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
        "ipam": {"type": "host-local", "subnet": "10.88.0.0/16", "dataDir": lab.host(2)?.data_dir()},
    });
    let candidates = [
        CandidatePlugin::new("weave-net", lab.host(1)?, config("1.0.0"))?,
        CandidatePlugin::new("bridge + host-local", lab.host(2)?, reference)?,
    ];

    heading("Calls: p50 / p99, and rate. VERSION shows the cost of starting the plugin");
    println!(
        "| call | {} | {} |\n|---|---|---|",
        candidates[0].name, candidates[1].name
    );
    for group in [1, BATCH] {
        calls(&candidates, arguments.rounds, group)?;
    }
    if arguments.cri_pods > 0 {
        pods(&candidates, arguments.cri_pods)?;
    }

    leaks(lab.host(3)?, arguments.leak_pods.div_ceil(BATCH))?;
    lab.remove()
}

fn print_rows<const N: usize>(names: [&str; N], group: usize, [ours, theirs]: [[CallTimes; N]; 2]) {
    for ((name, mut ours), mut theirs) in names.iter().zip(ours).zip(theirs) {
        println!(
            "| {name}, {group} at once | {} | {} |",
            ours.cell(),
            theirs.cell()
        );
    }
}

/// Measures direct calls of the plugins, `group` at once.
fn calls(candidates: &[CandidatePlugin<'_>; 2], rounds: usize, group: usize) -> Result<()> {
    let commands = ["VERSION", "ADD", "DEL"];
    let mut times: [[CallTimes; 3]; 2] = Default::default();

    for _ in 0..rounds {
        for (
            CandidatePlugin {
                runtime, config, ..
            },
            times,
        ) in candidates.iter().zip(&mut times)
        {
            let pods = pod_churn::create(runtime.host(), BATCH)?;
            for (command, times) in commands.iter().zip(times) {
                times.measure(&pods, group, |pod: &Container| {
                    runtime.call(command, pod, "eth0", config)?.ok()
                })?;
            }
            pod_churn::remove(runtime.host(), &pods)?;
        }
    }

    print_rows(commands, group, times);
    Ok(())
}

/// Measures the start and removal of pods by containerd.
fn pods(candidates: &[CandidatePlugin<'_>; 2], count: usize) -> Result<()> {
    let names: Vec<String> = (0..count).map(|n| format!("pod{n}")).collect();
    let mut times: [[CallTimes; 2]; 2] = Default::default();

    for (CandidatePlugin { runtime, .. }, [starts, removals]) in candidates.iter().zip(&mut times) {
        let containerd = Containerd::start(runtime.host(), runtime.bin(), &runtime.conf())?;
        containerd.run_pod("warm-up", &[])?;
        let ids = starts.measure(&names, CRI_CONCURRENCY, |name| {
            containerd.run_pod(name, &[])
        })?;
        removals.measure(&ids, CRI_CONCURRENCY, |id| containerd.remove_pod(id))?;
    }

    print_rows(
        ["containerd starts a pod", "containerd removes a pod"],
        CRI_CONCURRENCY,
        times,
    );
    Ok(())
}

fn leaks(host: &Host, rounds: usize) -> Result<()> {
    heading(&format!("{} pods, created and removed", rounds * BATCH));
    host.launch(&[])?;
    let usages = pod_churn::check_leaks(&Runtime::new(host)?, rounds)?;

    let memory: Vec<f64> = usages.iter().map(|usage| usage.memory).collect();
    println!("No interface, address, map entry, file or file descriptor is left.");
    println!("Memory of the daemon after every {BATCH} pods, in MB: {memory:.1?}");

    let growth = memory
        .last()
        .zip(memory.get(rounds / 2))
        .map_or(0.0, |(last, middle)| last - middle);
    ensure!(growth < MEMORY_GROWTH, "the daemon's memory keeps growing");
    Ok(())
}
