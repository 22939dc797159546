//! The rows of the comparison, and how each is measured.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use weave_tests::engine::directory;
use weave_tests::lab::netns;
use weave_tests::name_server::query;
use weave_tests::process::LIMIT;

use super::OUTSIDE_DOMAIN;
use super::network::{BenchNetwork, NEIGHBOUR};
use crate::bench::dns::number;
use crate::bench::report::spread;

/// Number of containers whose median time counts for a round. That leaves out the first start,
/// which fills caches.
const STARTS: usize = 3;
/// Number of lookups whose median time counts for a round.
const LOOKUPS: usize = 200;
/// Number of names for dnsperf: more than it can ask for in its time.
const MAX_QUERIES: usize = 100_000;

/// Kind of name to look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LookupTarget {
    Container,
    /// A different one each time, which the upstream server has to answer.
    Outside,
}

impl LookupTarget {
    fn list(self, network: &mut BenchNetwork<'_>, count: usize) -> Vec<String> {
        match self {
            Self::Container => vec![NEIGHBOUR.to_owned(); count],
            Self::Outside => network.new_outside_names(count),
        }
    }
}

/// Row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    Run,
    RunSandbox,
    LookupTime(LookupTarget),
    LookupRate(LookupTarget),
    HttpKept,
    HttpNew,
    Stream,
}

impl Figure {
    pub const ALL: [Self; 9] = [
        Self::Run,
        Self::RunSandbox,
        Self::LookupTime(LookupTarget::Container),
        Self::LookupRate(LookupTarget::Container),
        Self::LookupTime(LookupTarget::Outside),
        Self::LookupRate(LookupTarget::Outside),
        Self::HttpKept,
        Self::HttpNew,
        Self::Stream,
    ];

    /// Returns the heading of the row, with its unit.
    pub fn name(self) -> &'static str {
        match self {
            Self::Run => "`docker run`, ms",
            Self::RunSandbox => "`docker run` of a sandbox, ms",
            Self::LookupTime(LookupTarget::Container) => "lookup of a container's name, µs",
            Self::LookupRate(LookupTarget::Container) => "lookups of a container's name, queries/s",
            Self::LookupTime(LookupTarget::Outside) => "lookup of an uncached outside name, µs",
            Self::LookupRate(LookupTarget::Outside) => {
                "lookups of uncached outside names, queries/s"
            }
            Self::HttpKept => "HTTP between hosts, kept connections, requests/s",
            Self::HttpNew => "HTTP between hosts, new connections, requests/s",
            Self::Stream => "TCP stream between hosts, Gb/s",
        }
    }

    /// Returns the figure of Docker's own networks with which this one is compared.
    pub fn baseline(self) -> Self {
        match self {
            Self::RunSandbox => Self::Run,
            other => other,
        }
    }

    /// Measures the figure once. Returns `None` if the network lacks the feature.
    pub fn measure(self, network: &mut BenchNetwork<'_>) -> Result<Option<f64>> {
        let value = match self {
            Self::Run => run_time(network, &[]),
            Self::RunSandbox if !network.kind.is_weave() => return Ok(None),
            Self::RunSandbox => run_time(
                network,
                &[
                    "--cap-drop=NET_RAW",
                    &format!("--label=weave.egress={OUTSIDE_DOMAIN}:443"),
                ],
            ),
            Self::LookupTime(name) => lookup_time(network, name),
            Self::LookupRate(name) => lookup_rate(network, name),
            Self::HttpKept => request_rate(network, "Connection: keep-alive"),
            Self::HttpNew => request_rate(network, "Connection: close"),
            Self::Stream => throughput(network),
        };
        value.map(Some)
    }
}

/// Does a job for each item, and returns the median time in seconds.
fn median_time<T>(
    items: impl IntoIterator<Item = T>,
    job: impl Fn(T) -> Result<()>,
) -> Result<f64> {
    let mut times = Vec::new();
    for item in items {
        let start = Instant::now();
        job(item)?;
        times.push(start.elapsed().as_secs_f64());
    }
    Ok(spread(times).median)
}

fn run_time(network: &BenchNetwork<'_>, options: &[&str]) -> Result<f64> {
    let seconds = median_time(0..STARTS, |_| network.run_container(options))?;
    Ok(seconds * 1e3)
}

fn lookup_time(network: &mut BenchNetwork<'_>, name: LookupTarget) -> Result<f64> {
    let names = name.list(network, LOOKUPS);
    let resolver = network.resolver;

    let seconds = netns::inside(&network.client, || {
        median_time(names, |name| look_up(resolver, &name))
    })?;
    Ok(seconds * 1e6)
}

/// Resolves a name with a new socket, as the C library does.
fn look_up(resolver: IpAddr, name: &str) -> Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(LIMIT))?;
    socket.send_to(&query(name), (resolver, 53))?;

    let mut response = [0; 512];
    socket.recv(&mut response)?;
    let answers = u16::from_be_bytes([response[6], response[7]]);
    ensure!(answers > 0, "{name} does not resolve");
    Ok(())
}

/// Returns the successful lookups in a second, with 16 under way at a time.
fn lookup_rate(network: &mut BenchNetwork<'_>, name: LookupTarget) -> Result<f64> {
    let file = directory(network.engine.host())?
        .join("queries")
        .display()
        .to_string();
    fs::write(&file, name.list(network, MAX_QUERIES).join(" A\n") + " A\n")?;

    let resolver = network.resolver.to_string();
    let report = network.run_client(&[
        "dnsperf", "-s", &resolver, "-d", &file, "-l0.7", "-q16", "-t1",
    ])?;
    Ok(number(&report, "NOERROR")? / number(&report, "Run time (s):")?)
}

/// Returns the HTTP requests in a second, with 16 under way at a time.
fn request_rate(network: &BenchNetwork<'_>, header: &str) -> Result<f64> {
    let url = format!("http://{}/", network.server);
    let report = network.run_client(&["wrk", "-t1", "-c16", "-d1", "-H", header, &url])?;
    number(&report, "Requests/sec:")
}

fn throughput(network: &BenchNetwork<'_>) -> Result<f64> {
    let report =
        network.run_client(&["iperf3", "--json", "-t1", "-c", &network.server.to_string()])?;
    let report: serde_json::Value = serde_json::from_str(&report)?;
    let rate = report["end"]["sum_received"]["bits_per_second"].as_f64();
    Ok(rate.context("iperf3 gave no rate")? / 1e9)
}
