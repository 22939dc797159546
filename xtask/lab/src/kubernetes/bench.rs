//! `cargo xtask bench kubernetes`: time from the request that creates a NetworkPolicy until three
//! nodes enforce it.
//!
//! All pods are isolated, and the new policy opens them, because an answer shows the moment more
//! exactly than silence.

use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::kubernetes::{Pod, eventually, network_policy, pod_spec, programs, request_udp};
use weave_tests::lab::{Host, Plan, netns};
use weave_tests::process::{BackgroundProcess, LIMIT};

use crate::bench::control::disk::percentile;
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Path of the policies at the API server.
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
/// Interval between probes, and thus the resolution of the results.
const INTERVAL: Duration = Duration::from_millis(1);
/// Time without an answer after which a pod counts as isolated.
const SILENCE: Duration = Duration::from_millis(50);

/// Options of the measurement.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Number of policies that are created one after the other
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    #[arg(long, hide = true)]
    built: bool,
}

/// Measures, and prints a table.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !arguments.built {
        xtask::setup_kubernetes::run(None)?;
    }
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let lab = Plan::mesh(3).build("bench")?;
    let (cluster, first) = (super::start(&lab, &programs()?)?, lab.host(1)?);
    let pods = cluster.run_pods(["h1", "h2", "h3"].map(|node| pod_spec(node, node)))?;
    pods.iter().try_for_each(Pod::serve)?;
    cluster.apply(&[network_policy("isolate", json!({"podSelector": {}}))])?;

    // Starting kubectl for each request would take longer than everything else.
    let _proxy = BackgroundProcess::start(cluster.client("kubectl")?.arg("proxy"))?;
    eventually("kubectl proxy", || request(first, "GET", POLICIES, ""))?;

    heading(&format!("{} policies", arguments.rounds));
    let open = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]});
    let open = network_policy("open", open).to_string();
    let (mut stored, mut enforced) = (Vec::new(), Vec::new());
    for round in 1..=arguments.rounds {
        let pairs = pods.iter().zip(pods.iter().cycle().skip(1));
        let mut waiting: Vec<UdpSocket> = pairs
            .map(|(from, to)| blocked_socket(from, to))
            .collect::<Result<_>>()?;

        let start = Instant::now();
        request(first, "POST", POLICIES, &open)?;
        stored.push(start.elapsed().as_secs_f64() * 1e3);

        while !waiting.is_empty() {
            ensure!(start.elapsed() < LIMIT, "the policy has no effect");
            waiting
                .iter()
                .try_for_each(|socket| socket.send(b"?").map(drop))?;
            std::thread::sleep(INTERVAL);
            waiting.retain(|socket| socket.recv(&mut [0]).is_err());
        }
        enforced.push(start.elapsed().as_secs_f64() * 1e3);

        request(first, "DELETE", &format!("{POLICIES}/open"), "")?;
        eprint!("{round}\r");
    }

    println!(
        "{:<32}{:>8}{:>8}{:>8}",
        "ms from the request until", "p50", "p99", "max"
    );
    for (name, mut times) in [
        ("the API server has answered", stored),
        ("three nodes enforce", enforced),
    ] {
        times.sort_by(f64::total_cmp);
        let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(&times, percent));
        println!("{name:<32}{p50:>8.1}{p99:>8.1}{max:>8.1}");
    }
    Ok(())
}

/// Waits until `to` no longer answers `from`, and returns a non-blocking UDP socket in `from` that
/// sends to `to`.
fn blocked_socket(from: &Pod, to: &Pod) -> Result<UdpSocket> {
    weave_tests::process::wait_for("the isolation of the pods", LIMIT, || {
        Ok(request_udp(&from.netns, to.address(), 1, SILENCE).err())
    })?;
    let socket = from.udp_to(to.address())?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Sends a request to the API server through `kubectl proxy`.
fn request(host: &Host, method: &str, path: &str, body: &str) -> Result<()> {
    let mut stream = netns::inside(host.netns(), || Ok(TcpStream::connect("127.0.0.1:8001")?))?;
    let headers = format!(
        "Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}",
        body.len()
    );
    stream.write_all(format!("{method} {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.0 20"), "{response}");
    Ok(())
}
