//! Sandboxes on a host whose daemon is busy or slow.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_tests::lab::netns;
use weave_tests::name_server::{query, tcp_query};
use weave_tests::process::{LIMIT, wait_for};

use super::DOCKER_DNS;
use crate::policy::outside::{OTHER, Site, check_closed, plan, reach};

/// Time for which a resolver waits for an answer.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of connections of a flood, and of queries on each.
const FLOOD_SIZE: usize = 32;

/// Queries for listed names with large answers.
#[derive(Default)]
struct Flood {
    queries: AtomicUsize,
    bytes_received: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Flood {
    /// Keeps one connection busy, from the namespace of this thread.
    fn run(&self) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            // WeaveDNS may refuse or close a connection.
            if self.send().is_err() {
                thread::sleep(Duration::from_millis(100));
            }
        }
    }

    fn send(&self) -> Result<()> {
        let mut stream = TcpStream::connect_timeout(&DOCKER_DNS.parse()?, RESOLVER_TIMEOUT)?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        let next = |_| {
            tcp_query(&format!(
                "{}.many.example.com",
                self.queries.fetch_add(1, Ordering::Relaxed)
            ))
        };
        stream.write_all(&Vec::from_iter((0..FLOOD_SIZE).flat_map(next)))?;
        stream.shutdown(Shutdown::Write)?;
        let mut answers = [0; 1 << 14];
        while !self.is_stopped.load(Ordering::Relaxed) {
            let length = stream.read(&mut answers)?;
            ensure!(length > 0, "the connection has ended");
            self.bytes_received.fetch_add(length, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Checks that a single query of a container gets an address in time.
fn look_up(container: &str, name: &str, limit: Duration) -> Result<()> {
    let socket = netns::inside(container, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(limit))?;
    socket.send_to(&query(name), DOCKER_DNS)?;
    let mut answer = [0; 512];
    let length = socket
        .recv(&mut answer)
        .with_context(|| format!("no answer for {name} within {limit:?}"))?;
    // Bytes 6 and 7 are the number of records.
    ensure!(
        answer[6..8] != [0, 0],
        "{name} has no address: {:?}",
        &answer[..length]
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_flood_of_lookups_does_not_starve_another_sandbox() {
    plan(1).test("pol-flood", |lab| {
        let site = Site::start(lab)?;
        let options = "--net=weave --cap-drop=ALL --label=weave.egress=*.example.com:443";
        let (quiet, noisy) = (site.run("quiet", options)?, site.run("noisy", options)?);
        for sandbox in [&quiet, &noisy] {
            look_up(&sandbox.netns, "before.example.com", LIMIT)?;
        }

        let flood = Flood::default();
        let look_up_meanwhile = || {
            wait_for("large answers to the flood", LIMIT, || {
                Ok((flood.bytes_received.load(Ordering::Relaxed) > 50_000).then_some(()))
            })?;
            (0..5).try_for_each(|number| {
                look_up(
                    &quiet.netns,
                    &format!("quiet{number}.example.com"),
                    RESOLVER_TIMEOUT,
                )
            })
        };
        // Threads inherit their namespace.
        netns::inside(&noisy.netns, || {
            thread::scope(|scope| {
                for _ in 0..FLOOD_SIZE {
                    scope.spawn(|| flood.run());
                }
                let outcome = look_up_meanwhile();
                flood.is_stopped.store(true, Ordering::Relaxed);
                outcome
            })
        })
    });
}

#[test]
#[ignore = "needs root"]
fn containers_and_networks_start_while_the_daemon_has_a_twentieth_of_a_core() {
    plan(1).test("pol-slow", |lab| {
        let site = Site::start(lab)?;
        let _throttle = site.engine.host().throttle_daemon(5)?;
        let other = format!("{OTHER}:443");

        let sandbox = site.run("box", "--net=weave --label=weave.egress=example.org:443")?;
        check_closed(&sandbox.netns, &[&other])?;
        let ordinary = site.run("ordinary", "--net=weave")?;
        reach(&ordinary.netns, &other)?;
        site.engine
            .sh("docker network create --driver weavemesh --ipam-driver weavemesh own")?;
        site.wait_connects("box", "example.org:443")?;
        check_closed(&sandbox.netns, &[&other])
    });
}
