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
use crate::policy::outside::{EgressFixture, OTHER, check_closed, plan, reach};

/// Number of connections of a flood, and of queries on each.
const FLOOD_SIZE: usize = 32;
/// Length of an answer to the flood, in bytes: 250 records.
const ANSWER_SIZE: usize = 4000;

/// Queries for listed names with large answers.
#[derive(Default)]
struct QueryFlood {
    queries: AtomicUsize,
    bytes_received: AtomicUsize,
    is_stopped: AtomicBool,
}

impl QueryFlood {
    /// Keeps one connection busy, from the namespace of this thread.
    fn run(&self) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            // WeaveDNS may refuse or close a connection.
            if self.send().is_err() {
                thread::sleep(Duration::from_millis(100));
            }
        }
    }

    fn next_query(&self) -> Vec<u8> {
        let number = self.queries.fetch_add(1, Ordering::Relaxed);
        tcp_query(&format!("{number}.many.example.com"))
    }

    /// Returns the number of answers that have arrived.
    fn answered(&self) -> usize {
        self.bytes_received.load(Ordering::Relaxed) / ANSWER_SIZE
    }

    fn send(&self) -> Result<()> {
        let mut stream = TcpStream::connect_timeout(&DOCKER_DNS.parse()?, LIMIT)?;
        stream.set_read_timeout(Some(LIMIT))?;
        let queries: Vec<_> = (0..FLOOD_SIZE).flat_map(|_| self.next_query()).collect();
        stream.write_all(&queries)?;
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

/// Checks that a single query of a container gets an address.
fn look_up(container: &str, name: &str) -> Result<()> {
    let socket = netns::inside(container, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(LIMIT))?;
    socket.send_to(&query(name), DOCKER_DNS)?;

    let mut answer = [0; 512];
    let length = socket
        .recv(&mut answer)
        .with_context(|| format!("no answer for {name}"))?;
    // Bytes 6 and 7 are the number of records.
    ensure!(
        answer[6..8] != [0, 0],
        "{name} has no address: {:?}",
        &answer[..length]
    );
    Ok(())
}

/// Checks that a lookup of `container` does not have to wait for the queries of a running flood.
fn check_not_starved(container: &str, flood: &QueryFlood) -> Result<()> {
    wait_for("answers to the flood", LIMIT, || {
        Ok((flood.answered() > 10).then_some(()))
    })?;

    // Hundreds of queries of the flood are waiting at any time. The fastest lookup is the least
    // disturbed by others.
    let mut overtaken_by = Vec::new();
    for _ in 0..3 {
        let before = flood.answered();
        look_up(container, "before.example.com")?;
        overtaken_by.push(flood.answered() - before);
    }

    ensure!(
        overtaken_by.iter().any(|answers| *answers < FLOOD_SIZE),
        "the lookups have waited for {overtaken_by:?} answers to the flood"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_flood_of_lookups_does_not_starve_another_sandbox() {
    plan(1).test("pol-flood", |lab| {
        let site = EgressFixture::start(lab)?;
        let options = "--net=weave --cap-drop=ALL --label=weave.egress=*.example.com:443";
        let (quiet, noisy) = (site.run("quiet", options)?, site.run("noisy", options)?);
        for sandbox in [&quiet, &noisy] {
            look_up(&sandbox.netns, "before.example.com")?;
        }

        let flood = QueryFlood::default();

        // Threads inherit their namespace.
        netns::inside(&noisy.netns, || {
            thread::scope(|scope| {
                for _ in 0..FLOOD_SIZE {
                    scope.spawn(|| flood.run());
                }
                let outcome = check_not_starved(&quiet.netns, &flood);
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
        let site = EgressFixture::start(lab)?;
        let _throttle = site.engine.host().throttle_daemon(5)?;
        let other = format!("{OTHER}:443");

        let sandbox = site.run(
            "box",
            "--net=weave --cap-drop=NET_RAW --label=weave.egress=example.org:443",
        )?;
        check_closed(&sandbox.netns, &[&other])?;

        let ordinary = site.run("ordinary", "--net=weave")?;
        reach(&ordinary.netns, &other)?;
        site.engine.sh("weave-ctl network create own")?;
        site.wait_connects("box", "example.org:443")?;
        check_closed(&sandbox.netns, &[&other])
    });
}
