//! `cargo xtask bench dns`: queries per second and latencies of WeaveDNS and dnsmasq, measured
//! alternately.
//!
//! Runs on a host of a lab, without Docker: WeaveDNS listens on 127.0.0.1, dnsmasq with the same
//! names on 127.0.0.2, and another dnsmasq on 127.0.0.3 is the upstream server of both. dnsperf
//! runs on the last core.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use serde_json::json;
use weave_tests::lab::{Host, Plan, netns};
use weave_tests::load::{self, Request};
use weave_tests::process::{self, BackgroundProcess, wait_for};
use weave_tests::soak::sample;

use super::control::disk::percentile;
use super::report::{Spread, spread};
use crate::released::ensure_release_build_as_root;
use crate::setup;
use crate::shell::{heading, target};

/// Listening addresses of the servers.
const WEAVE_DNS: &str = "127.0.0.1";
const DNSMASQ: &str = "127.0.0.2";
const UPSTREAM: &str = "127.0.0.3";
/// Limit for a run of dnsperf beyond its planned duration.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Queries per second at which latencies are measured: the maximum of Weave Net.
const STEADY_RATE: u32 = 30_000;

/// Options of the measurement.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Number of names in the zone
    #[arg(long, default_value_t = 10_000)]
    pub names: u32,
    /// Number of rounds over both servers
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Duration of each run, in seconds
    #[arg(long, default_value_t = 3)]
    pub seconds: u64,
    #[arg(long, hide = true)]
    pub built: bool,
}

/// Kind of query, with its label and names.
struct BenchQueryKind {
    what: &'static str,
    name: fn(u32) -> String,
    count: u32,
    /// TTL of the upstream server's records, in seconds.
    upstream_ttl: u32,
}

/// Results of one run.
#[derive(Debug, Clone, Copy, Serialize)]
struct DnsperfSample {
    /// Maximum number of queries per second.
    rate: f64,
    /// Share of lost queries at the maximum rate, in percent.
    lost: f64,
    /// Median latency at [`STEADY_RATE`] queries per second, in microseconds.
    p50: f64,
    p99: f64,
}

impl DnsperfSample {
    const METRICS: [fn(&Self) -> f64; 4] = [|s| s.rate, |s| s.lost, |s| s.p50, |s| s.p99];
}

/// Runs the measurements, prints the table and writes target/bench-dns.json.
pub fn run(arguments: &Arguments) -> Result<()> {
    setup::check_bench_programs()?;
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let machine = super::machine()?;
    println!("{machine}");

    let lab = super::paths::for_benchmark(Plan::mesh(2)).build("bench-dns")?;
    let (host, other) = (lab.host(1)?, lab.host(2)?);
    let directory = host.data_dir();
    fs::create_dir_all(&directory)?;
    let resolv = directory.join("upstream.conf");
    fs::write(&resolv, format!("nameserver {UPSTREAM}\n"))?;

    let launch = ["--docker-api=", "--resolv-conf", &path(&resolv)?];
    host.launch(&launch)?;
    let join = host.address().to_string();
    other.launch(&[&launch[..], &[&join]].concat())?;
    host.wait_connections(1, "established")?;

    heading("Names");
    let pid = *host.daemon_pids().first().context("no daemon")?;
    let before = sample(pid)?.memory;
    let rate = register(host, arguments.names)?;
    let after = sample(pid)?.memory;
    println!(
        "{rate:.0} names a second; {before:.1} MB before, {after:.1} MB with {} names",
        arguments.names
    );

    let propagation = (0..5).map(|i| measure_propagation(host, other, arguments.names + i));
    let propagation = spread(propagation.collect::<Result<Vec<_>>>()?);
    println!(
        "another peer answers for a new name after {} ms",
        text(propagation, 1)
    );

    let dnsmasq = start_dnsmasq(host, arguments.names, &directory)?;
    let theirs = sample(dnsmasq.pid().cast_signed())?.memory;
    println!("dnsmasq: {theirs:.1} MB with the same names");

    let mut rows = Vec::new();
    for kind in kinds(arguments.names) {
        heading(kind.what);
        let _upstream = upstream(host, kind.upstream_ttl)?;
        let queries = directory.join("questions");
        let lines: String = (0..kind.count)
            .map(|i| format!("{} A\n", (kind.name)(i)))
            .collect();
        fs::write(&queries, lines)?;

        let mut samples = [Vec::new(), Vec::new()];
        for _ in 0..arguments.rounds.max(1) {
            for (server, samples) in [WEAVE_DNS, DNSMASQ].iter().zip(&mut samples) {
                samples.push(measure(host, server, &path(&queries)?, arguments.seconds)?);
            }
        }

        for (who, samples) in ["weave", "dnsmasq"].iter().zip(&samples) {
            println!("{who:8} {}", cells(samples));
        }
        rows.push((kind.what, samples));
    }

    heading("Result");
    println!("{}\n\n- {machine}", table(&rows));

    let all = json!({
        "machine": machine,
        "names_per_second": rate,
        "memory": { "before": before, "with_names": after, "dnsmasq": theirs },
        "change_ms": propagation,
        "rows": rows,
    });
    let out = target().join("bench-dns.json");
    fs::write(&out, serde_json::to_string_pretty(&all)?)?;
    println!("\n{}", out.display());
    Ok(())
}

fn kinds(names: u32) -> [BenchQueryKind; 4] {
    fn kind(
        what: &'static str,
        name: fn(u32) -> String,
        count: u32,
        upstream_ttl: u32,
    ) -> BenchQueryKind {
        BenchQueryKind {
            what,
            name,
            count,
            upstream_ttl,
        }
    }

    [
        kind("local name", local, names, 0),
        kind(
            "missing name",
            |i| format!("missing{i}.weave.local"),
            names,
            0,
        ),
        kind(
            "forwarded name, kept",
            |i| format!("kept{i}.example"),
            1000,
            300,
        ),
        kind(
            "forwarded name, asked for each time",
            |i| format!("new{i}.example"),
            1000,
            0,
        ),
    ]
}

fn local(number: u32) -> String {
    format!("n{number}.weave.local")
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 40, 0, 1)) + number)
}

fn path(path: &Path) -> Result<String> {
    Ok(path.to_str().context("the path is not UTF-8")?.to_owned())
}

/// Starts dnsmasq on an address, and waits until it listens.
pub(super) fn dnsmasq(host: &Host, listen: &str, extra_args: &[&str]) -> Result<BackgroundProcess> {
    let listen = format!("--listen-address={listen}");
    let common_args = [
        "dnsmasq",
        "--keep-in-foreground",
        "--conf-file=/dev/null",
        "--pid-file=",
        "--user=root",
        "--bind-interfaces",
        "--no-resolv",
        "--no-hosts",
        &listen,
    ];

    let started = host.spawn(&[&common_args[..], extra_args].concat())?;
    wait_for("dnsmasq to listen", GRACE_PERIOD, || {
        let sockets = host.exec(&["ss", "-Hlnup"])?.ok()?;
        Ok(sockets
            .contains(&format!("pid={},", started.pid()))
            .then_some(()))
    })?;
    Ok(started)
}

/// Starts the upstream server, which resolves every name below `example`.
fn upstream(host: &Host, ttl: u32) -> Result<BackgroundProcess> {
    let ttl = format!("--local-ttl={ttl}");
    dnsmasq(host, UPSTREAM, &["--address=/example/192.0.2.1", &ttl])
}

/// Starts dnsmasq with the same names and upstream server, and a cache for all queried names.
fn start_dnsmasq(host: &Host, names: u32, directory: &Path) -> Result<BackgroundProcess> {
    let hosts = directory.join("hosts");
    let lines: String = (0..names)
        .map(|i| format!("{} {}\n", address(i), local(i)))
        .collect();
    fs::write(&hosts, lines)?;

    let hosts = format!("--addn-hosts={}", path(&hosts)?);
    let server = format!("--server={UPSTREAM}");
    dnsmasq(
        host,
        DNSMASQ,
        &[
            &hosts,
            &server,
            "--local=/weave.local/",
            "--local-ttl=1",
            "--cache-size=10000",
            "--dns-forward-max=1000",
        ],
    )
}

fn put(number: u32) -> Request {
    Request {
        method: "PUT",
        path: format!(
            "/name/{number:064x}/{}?fqdn={}",
            address(number),
            local(number)
        ),
    }
}

/// Registers the names over one connection and returns the rate in names per second.
fn register(host: &Host, names: u32) -> Result<f64> {
    let script: Vec<Request> = (0..names).map(put).collect();
    let done = load::run(
        host.control_socket()?,
        &[script],
        10 * GRACE_PERIOD,
        &AtomicUsize::new(0),
    )?;

    let answers = done.answers.into_iter().flatten();
    let good = answers
        .filter(|answer| (200..300).contains(&answer.status))
        .count();
    ensure!(
        good == names as usize,
        "{good} of {names} names were registered"
    );

    Ok(f64::from(names) / done.seconds)
}

/// Returns the milliseconds from the registration of a new name on one host until another host
/// resolves it.
fn measure_propagation(host: &Host, other: &Host, number: u32) -> Result<f64> {
    let start = Instant::now();
    let request = put(number);
    load::request(
        host.control_socket()?,
        request.method,
        &request.path,
        GRACE_PERIOD,
    )?;

    // DNS header with one question and the flag "recursion desired". The name, type A and class IN
    // follow.
    let mut query = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0".to_vec();
    for label in local(number).split('.') {
        query.push(u8::try_from(label.len())?);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);

    netns::inside(other.netns(), || {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.connect((WEAVE_DNS, 53))?;
        socket.set_read_timeout(Some(GRACE_PERIOD))?;

        let mut answer = [0; 512];
        while start.elapsed() < GRACE_PERIOD {
            socket.send(&query)?;
            socket.recv(&mut answer)?;
            // The response has no error and one answer.
            if answer[3] & 15 == 0 && answer[7] == 1 {
                return Ok(start.elapsed().as_secs_f64() * 1e3);
            }
        }

        bail!("{} is not known on another host", local(number))
    })
}

/// Measures the maximum rate, then the latencies at a steady rate.
fn measure(host: &Host, server: &str, queries: &str, seconds: u64) -> Result<DnsperfSample> {
    let fast = dnsperf(host, server, queries, seconds, &[])?;
    let steady = dnsperf(
        host,
        server,
        queries,
        seconds,
        &["-v", "-Q", &STEADY_RATE.to_string()],
    )?;

    let mut latencies: Vec<f64> = steady.lines().filter_map(latency).collect();
    latencies.sort_by(f64::total_cmp);
    ensure!(!latencies.is_empty(), "dnsperf printed no latencies");

    Ok(DnsperfSample {
        rate: number(&fast, "Queries per second:")?,
        lost: number(
            fast.split_once("Queries lost:")
                .map_or("", |(_, rest)| rest),
            "(",
        )?,
        p50: percentile(&latencies, 50),
        p99: percentile(&latencies, 99),
    })
}

/// Runs dnsperf on the last core, and returns its output.
fn dnsperf(
    host: &Host,
    server: &str,
    queries: &str,
    seconds: u64,
    extra_args: &[&str],
) -> Result<String> {
    let core = std::thread::available_parallelism().map_or(0, |cores| cores.get() - 1);

    let mut command = host.command("taskset")?;
    command
        .args(["-c", &core.to_string(), "dnsperf"])
        .args(["-s", server, "-d", queries, "-T", "1", "-c", "4"])
        .args(["-l", &seconds.to_string()])
        .args(extra_args);

    process::run(&mut command, GRACE_PERIOD + Duration::from_secs(seconds))?.ok()
}

/// Parses the latency in microseconds from a line like `> NOERROR name A 0.000123`.
fn latency(line: &str) -> Option<f64> {
    let seconds = line.strip_prefix("> ")?.split(' ').next_back()?;
    Some(seconds.parse::<f64>().ok()? * 1e6)
}

/// Parses the number after a label.
pub(super) fn number(text: &str, label: &str) -> Result<f64> {
    let (_, rest) = text
        .split_once(label)
        .with_context(|| format!("no \"{label}\" in {text}"))?;
    let rest = rest.trim_start();
    let end = rest
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(rest.len());
    Ok(rest.get(..end).unwrap_or_default().parse()?)
}

fn text(spread: Spread, digits: usize) -> String {
    let Spread { median, min, max } = spread;
    format!("{median:.digits$} [{min:.digits$}, {max:.digits$}]")
}

/// Formats medians and ranges.
fn cells(samples: &[DnsperfSample]) -> String {
    let [rate, lost, p50, p99] =
        DnsperfSample::METRICS.map(|extract| spread(samples.iter().map(extract)));
    let (rate, lost, p50, p99) = (text(rate, 0), text(lost, 2), text(p50, 0), text(p99, 0));
    format!("{rate} | {lost} | {p50} | {p99}")
}

fn table(rows: &[(&str, [Vec<DnsperfSample>; 2])]) -> String {
    let mut out =
        "| question | server | a second | lost, % | p50, us | p99, us |\n|---|---|---|---|---|---|\n"
            .to_owned();
    for (what, samples) in rows {
        for (who, samples) in ["weave", "dnsmasq"].iter().zip(samples) {
            out += &format!("| {what} | {who} | {} |\n", cells(samples));
        }
    }
    out.trim_end().to_owned()
}
