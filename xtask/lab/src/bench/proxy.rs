//! `cargo xtask bench proxy`: start times of containers with and without the Docker API proxy, and
//! many starts at once.
//!
//! The same engine without the proxy serves as reference. Both are measured alternately.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, Plan};
use weave_tests::process::{self, LIMIT, Output};

use super::report::spread;
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Error of an overloaded Docker engine.
const TIMEOUT_ERROR: &str = "context deadline exceeded";
/// Maximum number of times that the start of a container is repeated.
const TRIES: usize = 5;

/// Options of the measurement.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Number of starts of each kind, one after another
    #[arg(long, default_value_t = 20)]
    pub runs: usize,
    /// Number of simultaneous starts
    #[arg(long, default_value_t = 100)]
    pub parallel: usize,
    #[arg(long, hide = true)]
    pub built: bool,
}

/// Runs the measurements and prints the results.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    println!("{}", super::machine()?);
    let lab = super::paths::for_benchmark(Plan::mesh(1)).build("bench-proxy")?;
    let host = lab.host(1)?;
    let engine = Engine::start(host)?;
    let dns = [
        "--dns-listen-address=172.17.0.1:53",
        "--resolv-conf=/dev/null",
    ];
    engine.launch(&[&dns[..], &["--ipalloc-init=consensus=1"]].concat())?;

    heading("docker run --rm busybox true");
    let kinds = [
        ("Docker alone", false, "bridge"),
        ("with the proxy", true, "bridge"),
        ("Docker alone, --net=none", false, "none"),
        ("with the proxy, --net=none", true, "none"),
    ];
    let mut times = vec![Vec::new(); kinds.len()];
    // The first run of each kind only fills caches.
    for round in 0..=arguments.runs {
        for ((_, proxy, network), times) in kinds.iter().zip(&mut times) {
            let start = Instant::now();
            let args = [
                "run",
                "--rm",
                "--network",
                network,
                "box",
                "busybox",
                "true",
            ];
            docker(host, *proxy, &args)?.ok()?;
            if round > 0 {
                times.push(start.elapsed().as_secs_f64() * 1000.0);
            }
        }
    }

    for ((name, ..), times) in kinds.iter().zip(times) {
        let times = spread(times);
        println!(
            "{name:<28} {:6.0} ms [{:.0}, {:.0}]",
            times.median, times.min, times.max
        );
    }

    heading(&format!("{} starts at once", arguments.parallel));
    for (name, proxy) in [("Docker alone", false), ("with the proxy", true)] {
        let start = Instant::now();
        let (names, timeouts) = start_concurrently(host, proxy, arguments.parallel)?;
        let seconds = start.elapsed().as_secs_f64();

        if proxy {
            let text = engine.weave(&["ps"])?.ok()?;
            let addresses: BTreeSet<&str> = text
                .lines()
                .filter_map(|line| line.split(' ').nth(2))
                .collect();
            let attached = addresses
                .iter()
                .filter(|address| address.starts_with("10."))
                .count();
            ensure!(
                attached == names.len(),
                "{attached} addresses for {} containers",
                names.len()
            );
        }
        println!("{name:<28} {seconds:6.1} s, none lost; the engine gave up {timeouts} times");

        let mut remove = vec!["rm", "--force"];
        remove.extend(names.iter().map(String::as_str));
        docker(host, false, &remove)?.ok()?;
    }

    lab.remove()
}

fn docker(host: &Host, proxy: bool, args: &[&str]) -> Result<Output> {
    let mut command = host.command("docker")?;
    if proxy {
        let socket = host.run_dir().join("weave.sock");
        command.env("DOCKER_HOST", format!("unix://{}", socket.display()));
    }
    process::run(command.args(args), 5 * LIMIT)
}

/// Starts one container, and returns its name. Each timeout of the engine is added to `timeouts`,
/// and the start is repeated.
fn start_container(
    host: &Host,
    proxy: bool,
    number: usize,
    timeouts: &AtomicUsize,
) -> Result<String> {
    let name = format!("many-{proxy}-{number}");
    let args = ["run", "--detach", "--name", &name, "box", "sleep", "100000"];
    let mut started = docker(host, proxy, &args)?;

    for _ in 0..TRIES {
        if !started.stderr.contains(TIMEOUT_ERROR) {
            break;
        }
        timeouts.fetch_add(1, Ordering::Relaxed);
        started = docker(host, proxy, &["start", &name])?;
    }

    started.ok().map(|_| name)
}

/// Starts the given number of containers at once, each from a client of its own. Returns their
/// names and the number of failed attempts. An overloaded engine gives up if its own processes do
/// not answer in time; such starts are repeated.
fn start_concurrently(host: &Host, proxy: bool, count: usize) -> Result<(Vec<String>, usize)> {
    let timeouts = &AtomicUsize::new(0);
    let names: Result<Vec<String>> = std::thread::scope(|scope| {
        let running: Vec<_> = (0..count)
            .map(|number| scope.spawn(move || start_container(host, proxy, number, timeouts)))
            .collect();
        running
            .into_iter()
            .map(|start| start.join().map_err(|_| anyhow!("a start panicked"))?)
            .collect()
    });

    Ok((names?, timeouts.load(Ordering::Relaxed)))
}
