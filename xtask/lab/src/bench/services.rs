//! `cargo xtask bench services`: accuracy of bandwidth limits, and the time until a moved address
//! is reached again.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use weave_tests::echo::Server;
use weave_tests::endpoints::Endpoint;
use weave_tests::lab::{Lab, Options, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};

use super::paths;
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Permitted deviation from a limit.
const TOLERANCE: f64 = 0.05;
/// Permitted time from the start of `attach` on the new host until all clients have an answer.
const MOVE_TIME: Duration = Duration::from_millis(100);
/// Ethernet, IPv4 and TCP headers with timestamps, in bytes. They count towards a limit.
const HEADERS: f64 = 66.0;
const PORT: u16 = 5201;

/// Options of the measurement.
#[derive(clap::Args)]
pub struct Arguments {
    /// Limits to measure, in Mbit/s
    #[arg(long, value_delimiter = ',', default_value = "10,100,1000")]
    rates: Vec<u32>,
    /// Duration of each transfer
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    /// Use the existing debug build, whose sleeve is too slow for high rates
    #[arg(long)]
    debug: bool,
    #[arg(long, hide = true)]
    built: bool,
}

/// Prints the measurements. Fails if one misses its goal.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !arguments.debug && !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let plan = Plan::mesh(3)
        .without_keys()
        .host_options(3, Options::new().no_fastdp());
    let lab = if arguments.debug {
        plan
    } else {
        paths::for_benchmark(plan)
    }
    .build("bench-services")?;
    lab.launch_all(&[])?;

    let mut others = Vec::new();
    for (path, host) in ["local", "fast path", "sleeve"]
        .into_iter()
        .zip(lab.hosts())
    {
        host.wait_connections(2, "established")?;
        others.push((path, host.endpoint("other")?));
    }
    lab.host(1)?.wait_connection_to(lab.host(2)?, &["fastdp"])?;

    let deviation = limits(&lab, &others, arguments)?;
    let slowest = moves(&lab, &others)?;
    lab.remove()?;

    ensure!(
        deviation <= TOLERANCE,
        "a limit was missed by {:.1} %",
        deviation * 100.0
    );
    ensure!(slowest <= MOVE_TIME, "a move took {slowest:.0?}");
    Ok(())
}

/// Returns the largest relative deviation from a limit.
fn limits(lab: &Lab, others: &[(&str, Endpoint)], arguments: &Arguments) -> Result<f64> {
    heading("Bandwidth limits, Mbit/s");
    println!(
        "| limit | path | direction | TCP payload | with headers | deviation |\n|---|---|---|---|---|---|"
    );

    let (limited, mut worst) = (lab.host(1)?.endpoint("limited")?, 0.0_f64);
    for rate in &arguments.rates {
        lab.host(1)?
            .attach(&limited.container, &["--rate", &format!("{rate}mbit")])?;
        for (path, other) in others {
            for (direction, from, to) in [("out", &limited, other), ("in", other, &limited)] {
                let (payload, frames) = transfer(from, to, arguments.seconds)?;
                let deviation = frames / f64::from(*rate) - 1.0;
                println!(
                    "| {rate} | {path} | {direction} | {payload:.1} | {frames:.1} | {:+.1} % |",
                    deviation * 100.0
                );
                worst = worst.max(deviation.abs());
            }
        }
    }

    Ok(worst)
}

/// Returns the rate of one TCP stream in Mbit/s, without and with headers.
fn transfer(from: &Endpoint, to: &Endpoint, seconds: u32) -> Result<(f64, f64)> {
    from.container.wait_ping(to.ip)?;
    // In reverse mode the receiver measures, so data that are still in buffers do not count.
    let server = from.container.spawn(&["iperf3", "--server", "--one-off"])?;
    wait_for("iperf3", LIMIT, || {
        Ok(netns::listens(server.pid(), PORT).then_some(()))
    })?;

    let client = [
        "iperf3",
        "--json",
        "--reverse",
        "--omit=1",
        "--client",
        &from.ip.to_string(),
        "--time",
        &seconds.to_string(),
    ];
    let result: Value = serde_json::from_str(&to.container.exec(&client)?.ok()?)?;

    let number = |path| result.pointer(path).and_then(Value::as_f64).context(path);
    let payload = number("/end/sum_received/bits_per_second")? / 1e6;
    Ok((
        payload,
        payload * (1.0 + HEADERS / number("/start/tcp_mss_default")?),
    ))
}

/// Moves an address from host to host, and returns the longest time until the clients on all hosts
/// had an answer.
fn moves(lab: &Lab, clients: &[(&str, Endpoint)]) -> Result<Duration> {
    heading("Moves: from the start of attach until clients on all hosts have an answer");
    let mut host = lab.host(1)?;
    let (container, address) = host.attached("mover")?;
    let _server = Server::start(container.netns(), PORT, "mover")?;

    let mut slowest = Duration::ZERO;
    for next in lab.hosts().iter().cycle().skip(1).take(6) {
        for (_, client) in clients {
            client.container.wait_ping(address)?;
        }
        host.detach(&container, &[])?;

        let mut waiting = Vec::new();
        for (_, client) in clients {
            let socket = netns::inside(client.container.netns(), || {
                Ok(UdpSocket::bind("0.0.0.0:0")?)
            })?;
            waiting.push(std::thread::spawn(move || first_answer(&socket, address)));
        }

        let start = Instant::now();
        next.attach(&container, &[&format!("{address}/12")])?;
        let mut time = Duration::ZERO;
        for client in waiting {
            time = time.max(client.join().map_err(|_| anyhow!("a client panicked"))?? - start);
        }

        println!("{} to {}: {time:.0?}", host.name(), next.name());
        host = next;
        slowest = slowest.max(time);
    }

    Ok(slowest)
}

/// Asks every millisecond, and returns the time of the first answer.
fn first_answer(socket: &UdpSocket, server: Ipv4Addr) -> Result<Instant> {
    socket.set_read_timeout(Some(Duration::from_millis(1)))?;
    let start = Instant::now();
    while socket
        .send_to(b"?", (server, PORT))
        .and_then(|_| socket.recv(&mut [0]))
        .is_err()
    {
        ensure!(start.elapsed() < LIMIT, "{server} does not answer");
    }
    Ok(Instant::now())
}
