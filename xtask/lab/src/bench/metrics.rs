//! `cargo xtask bench metrics`: time that a peer with many neighbours needs to serve its metrics.
//!
//! Uses real daemons, each on a host of a lab and connected only to the first one, whose metrics
//! are scraped.

use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use weave_tests::lab::{Host, Plan};
use weave_tests::load::{self, Request, TimedResponse};
use weave_tests::process::wait_for;

use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Limit for all steps whose duration grows with the number of peers or names.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of simultaneous launches.
const CONCURRENCY: usize = 4;

/// Options of the measurement.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Number of neighbours
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=200))]
    pub peers: u8,
    /// Number of names that the peer has registered
    #[arg(long, default_value_t = 10_000)]
    pub names: u32,
    /// Number of scrapes
    #[arg(long, default_value_t = 300)]
    pub scrapes: usize,
    #[arg(long, hide = true)]
    pub built: bool,
}

/// Runs the measurement and prints the results.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }
    println!("{}", super::machine()?);

    heading(&format!("{} neighbours", arguments.peers));
    let start = Instant::now();
    let lab =
        super::paths::for_benchmark(Plan::mesh(arguments.peers + 1)).build("bench-metrics")?;
    let (scraped, others) = lab.hosts().split_first().context("no hosts")?;
    scraped.launch(&["--docker-api="])?;

    // Registered before other peers join, which would have to receive each change.
    register(scraped, arguments.names)?;
    println!("{} names registered", arguments.names);

    launch(others, &scraped.address().to_string())?;
    wait_for("the connections", STEP_TIMEOUT, || {
        let page = scraped.weave(&["status", "connections"])?.ok()?;
        let count = page.matches(" established ").count();
        ensure!(count == others.len(), "{count} of {}", others.len());
        Ok(Some(()))
    })?;
    println!("up after {:.0} s", start.elapsed().as_secs_f64());

    heading("Scrapes");
    let request = Request {
        method: "GET",
        path: "/metrics".to_owned(),
    };
    let kept = send_requests(scraped, vec![vec![request.clone(); arguments.scrapes]])?;
    print_results("one after the other on one connection", kept)?;

    let new = (0..arguments.scrapes).map(|_| send_requests(scraped, vec![vec![request.clone()]]));
    let new: Vec<Vec<TimedResponse>> = new.collect::<Result<_>>()?;
    print_results("each on a connection of its own", new.concat())?;

    lab.remove()
}

fn launch(hosts: &[Host], first: &str) -> Result<()> {
    for batch in hosts.chunks(CONCURRENCY) {
        std::thread::scope(|scope| {
            let running: Vec<_> = batch
                .iter()
                .map(|host| {
                    scope.spawn(move || host.launch(&["--docker-api=", "--no-discovery", first]))
                })
                .collect();
            running
                .into_iter()
                .try_for_each(|launch| launch.join().map_err(|_| anyhow!("a launch panicked"))?)
        })?;
    }
    Ok(())
}

fn register(host: &Host, names: u32) -> Result<()> {
    let script: Vec<Request> = (0..names)
        .map(|number| Request {
            method: "PUT",
            path: format!("/name/{number:064x}/10.40.0.1?fqdn=n{number}.weave.local"),
        })
        .collect();
    let answers = send_requests(host, vec![script])?;

    ensure!(
        answers.len() == names as usize,
        "{} of {names} names were registered",
        answers.len()
    );
    Ok(())
}

/// Sends the requests and returns the successful responses.
fn send_requests(host: &Host, scripts: Vec<Vec<Request>>) -> Result<Vec<TimedResponse>> {
    let done = load::run(
        host.control_socket()?,
        &scripts,
        STEP_TIMEOUT,
        &AtomicUsize::new(0),
    )?;

    let answers = done.answers.into_iter().flatten();
    Ok(answers
        .filter(|answer| (200..300).contains(&answer.status))
        .collect())
}

fn print_results(how: &str, answers: Vec<TimedResponse>) -> Result<()> {
    let bytes = answers.last().context("no answers")?.body.len();
    let mut took: Vec<f64> = answers
        .into_iter()
        .map(|answer| answer.microseconds / 1e3)
        .collect();
    took.sort_by(f64::total_cmp);

    let [p50, p99, most] = [50, 99, 100].map(|percent| {
        let index = took.len().saturating_sub(1) * percent / 100;
        took.get(index).copied().unwrap_or(f64::NAN)
    });
    let count = took.len();
    println!(
        "{how}: p50 {p50:.2} ms, p99 {p99:.2} ms, most {most:.2} ms ({count} scrapes of {bytes} bytes)"
    );
    Ok(())
}
