//! Measurement of a path: TCP throughput, round-trip times, packet rate, CPU time.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use weave_tests::lab::netns;
use weave_tests::process::{self, BackgroundProcess, LIMIT};

use super::pingpong::RoundTrip;
use super::udp::UdpRates;

const IPERF: u16 = 5201;
const PINGPONG: u16 = 5301;
const UDP: u16 = 5302;

/// Path from one network namespace to another.
#[derive(Debug)]
pub struct MeasuredPath {
    /// Name of the column in the table.
    pub name: &'static str,
    from: String,
    address: IpAddr,
    // Dropping the path kills its servers.
    _servers: Vec<BackgroundProcess>,
}

/// Results of one path in one round.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct PathSample {
    /// Throughput with one stream, in Gb/s.
    pub tcp1: f64,
    /// Throughput of one stream with CUBIC and without copies (`iperf3 -Z`), in Gb/s.
    pub tcp_zero_copy: f64,
    /// Throughput with four streams, in Gb/s.
    pub tcp4: f64,
    /// Median round-trip time, in microseconds.
    pub p50: f64,
    /// 99th percentile of the round-trip time, in microseconds.
    pub p99: f64,
    /// TCP connections per second.
    pub connections: f64,
    /// Received 64-byte packets per second at less than 1 % loss.
    pub udp: f64,
    /// CPU time of all cores per gigabit with one stream, in milliseconds.
    pub cpu: f64,
}

/// Duration of each part of a measurement.
#[derive(Debug, Clone, Copy)]
pub struct MeasurementTimes {
    /// Duration of each iperf3 run, in seconds.
    pub tcp: u64,
    /// Duration of the round-trip measurement, in milliseconds.
    pub pingpong: u64,
    /// Duration of each trial in the search for the packet rate, in milliseconds.
    pub udp: u64,
}

impl MeasurementTimes {
    /// Durations of a round. Many short rounds give steadier medians than a few long ones.
    pub const PUBLISHED: Self = Self {
        tcp: 1,
        pingpong: 400,
        udp: 100,
    };
}

impl MeasuredPath {
    /// Starts the servers at the receiving end, pinned to the receiver's core.
    pub fn new(
        name: &'static str,
        from: &str,
        to: &str,
        address: impl Into<IpAddr>,
    ) -> Result<Self> {
        let address = address.into();
        let current_exe = std::env::current_exe()?;
        let current_exe = current_exe
            .to_str()
            .context("the path of xtask is not UTF-8")?;

        let [pingpong, udp] =
            [PINGPONG, UDP].map(|port| SocketAddr::new(address, port).to_string());
        let commands: [(&[&str], u16); 3] = [
            (&["iperf3", "-s"], IPERF),
            (&[current_exe, "pingpong-server", &pingpong], PINGPONG),
            (&[current_exe, "udp-receiver", &udp], UDP),
        ];

        let mut servers = Vec::new();
        for (args, port) in commands {
            let server = BackgroundProcess::start(&mut pinned_command(to, cores().1, args)?)?;
            process::wait_for(&format!("`{}` to listen", args.join(" ")), LIMIT, || {
                Ok(netns::listens(server.pid(), port).then_some(()))
            })?;
            servers.push(server);
        }

        Ok(Self {
            name,
            from: from.to_owned(),
            address,
            _servers: servers,
        })
    }

    /// Runs all measurements once.
    pub fn sample(&self, times: MeasurementTimes) -> Result<PathSample> {
        let before = busy_milliseconds()?;
        let (tcp1, gigabits) = self.iperf3(&["-C", "bbr"], times)?;
        let cpu = (busy_milliseconds()? - before) / gigabits;

        let (tcp_zero_copy, _) = self.iperf3(&["-C", "cubic", "-Z"], times)?;
        let (tcp4, _) = self.iperf3(&["-C", "bbr", "-P", "4"], times)?;
        let RoundTrip {
            p50,
            p99,
            connections,
        } = self.run_helper(&["pingpong-client"], PINGPONG, times.pingpong)?;
        let UdpRates { delivered, .. } = self.run_helper(&["udp-sender"], UDP, times.udp)?;

        Ok(PathSample {
            tcp1,
            tcp_zero_copy,
            tcp4,
            p50,
            p99,
            connections,
            udp: delivered,
            cpu,
        })
    }

    /// Runs iperf3 for two seconds with further `options`.
    pub fn load(&self, options: &[&str]) -> Result<()> {
        let address = self.address.to_string();
        self.run(&[&["iperf3", "-c", &address, "-t", "2"], options].concat())
            .map(drop)
    }

    /// Returns the received Gb/s and the total number of gigabits.
    pub fn iperf3(&self, options: &[&str], times: MeasurementTimes) -> Result<(f64, f64)> {
        let (address, seconds) = (self.address.to_string(), times.tcp.to_string());
        let args = [&["iperf3", "-J", "-c", &address, "-t", &seconds], options].concat();
        let report: Value = serde_json::from_str(&self.run(&args)?)?;

        let sum = &report["end"]["sum_received"];
        let rate = sum["bits_per_second"]
            .as_f64()
            .context("iperf3 gave no rate")?;
        let bytes = sum["bytes"].as_f64().context("iperf3 gave no sum")?;
        Ok((rate / 1e9, bytes * 8.0 / 1e9))
    }

    fn run_helper<T: DeserializeOwned>(
        &self,
        task: &[&str],
        port: u16,
        milliseconds: u64,
    ) -> Result<T> {
        let current_exe = std::env::current_exe()?;
        let (target, time) = (
            SocketAddr::new(self.address, port).to_string(),
            milliseconds.to_string(),
        );

        let mut args = vec![
            current_exe
                .to_str()
                .context("the path of xtask is not UTF-8")?,
        ];
        args.extend(task);
        args.extend([target.as_str(), time.as_str()]);
        Ok(serde_json::from_str(&self.run(&args)?)?)
    }

    fn run(&self, args: &[&str]) -> Result<String> {
        let output = process::run(&mut pinned_command(&self.from, cores().0, args)?, LIMIT)?;
        output
            .ok()
            .with_context(|| format!("on the path {:?}", self.name))
    }
}

/// Returns the cores of the sender and the receiver: 0 and 1, unless there is only one core.
fn cores() -> (usize, usize) {
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    (0, if count > 1 { 1 } else { 0 })
}

fn pinned_command(netns: &str, core: usize, args: &[&str]) -> Result<Command> {
    let mut command = Command::new("taskset");
    command.args(["-c", &core.to_string()]).args(args);
    netns::enter(&mut command, netns)?;
    Ok(command)
}

/// Returns the time since boot for which the cores were busy, summed over all cores.
fn busy_milliseconds() -> Result<f64> {
    let text = fs::read_to_string("/proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<f64> = line
        .split_whitespace()
        .skip(1)
        .filter_map(|word| word.parse().ok())
        .collect();

    // The columns are: user nice system idle iowait irq softirq. The guest columns are contained in
    // user.
    let busy: f64 = [0, 1, 2, 5, 6]
        .iter()
        .filter_map(|column| ticks.get(*column))
        .sum();

    // SAFETY: sysconf has no memory effects.
    let per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) } as f64;
    Ok(busy * 1000.0 / per_second)
}

/// Waits until an address answers, so that ARP does not affect the first run.
pub fn warm_up(from: &str, address: impl Into<IpAddr>) -> Result<()> {
    let address = address.into();
    process::wait_for(
        &format!("an answer from {address}"),
        Duration::from_secs(60),
        || {
            netns::run_in(
                from,
                &["ping", "-n", "-c", "1", "-W", "1", &address.to_string()],
            )?
            .ok()
            .map(Some)
        },
    )
    .map(drop)
}
