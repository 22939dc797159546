//! `cargo xtask bench updates`: what visitors notice of an update by weave, plain Compose and Swarm.
//!
//! Each tool replaces a server that needs two seconds to start, while requests arrive at its published
//! port. None is repeated.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use weave_tests::deploy::Workstation;
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::load;
use weave_tests::process::{LIMIT, wait_for};

use super::deploy::{Arguments, seconds};
use super::machine;
use super::report::spread;
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_LIMIT: Duration = Duration::from_secs(30);

/// Writes the project. Swarm's own balancer needs IPVS, so the port is published by the host.
const PREPARATION: &str = r#"
cat >compose.yaml <<'END'
services:
  web:
    image: box
    stop_signal: SIGKILL
    command: sh -c 'echo ok >/index.html; sleep 2; exec busybox httpd -f'
    environment: ['RELEASE=${RELEASE:-0}']
    healthcheck: {test: [CMD, busybox, wget, -qO-, 127.0.0.1], interval: 1s}
    ports: [{target: 80, published: 8000, mode: host}]
END
echo 'x-weave: {hosts: {h1: [web]}}' >weave.yaml
h3 'docker swarm init --advertise-addr eth0'
"#;

/// Name and command of each tool, in the order of their servers.
const TOOLS: [[&str; 2]; 3] = [
    ["weave", "RELEASE=$$ weave up"],
    [
        "docker compose up --wait",
        r#"h2 "cd $PWD; RELEASE=$$ docker compose -p plain up --wait""#,
    ],
    [
        "docker stack deploy",
        r#"h3 "RELEASE=$$ docker stack deploy --detach=false --resolve-image never -c $PWD/compose.yaml stack""#,
    ],
];

/// One update, as its visitors have seen it.
struct Update {
    seconds: f64,
    failed: usize,
    longest_wait: f64,
}

/// Runs the measurements and prints a Markdown table.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    // A firewall would drop the requests that an engine refuses.
    let lab = Plan::mesh(4).without_firewall().build("bench-updates")?;
    compare(&lab, arguments.rounds)?;
    lab.remove()
}

fn compare(lab: &Lab, rounds: u8) -> Result<()> {
    heading("Starting the projects");
    let (workstation, _engines) = Workstation::with_servers(lab)?;
    workstation.run(PREPARATION)?;
    for [_, command] in TOOLS {
        workstation.run(command)?;
    }

    let mut results: [Vec<Update>; TOOLS.len()] = Default::default();
    for _ in 0..rounds {
        for (([_, command], server), updates) in TOOLS.iter().zip(lab.hosts()).zip(&mut results) {
            let address = SocketAddr::from((server.address(), 8000));
            updates.push(measure(&workstation, lab.host(4)?, address, command)?);
        }
    }

    heading("Result");
    println!("| | failed requests | longest wait, s | update, s |\n|---|---|---|---|");
    for ([name, _], updates) in TOOLS.iter().zip(&results) {
        let median = |figure: fn(&Update) -> f64| spread(updates.iter().map(figure)).median;

        println!(
            "| {name} | {} | {:.1} | {:.1} |",
            updates.iter().map(|update| update.failed).sum::<usize>(),
            median(|update| update.longest_wait),
            median(|update| update.seconds),
        );
    }

    println!("\n- Sum and medians of {rounds} rounds.\n- {}", machine()?);
    Ok(())
}

fn measure(
    workstation: &Workstation<'_>,
    visitor: &Host,
    address: SocketAddr,
    command: &str,
) -> Result<Update> {
    let visit = || {
        let start = Instant::now();
        netns::inside(visitor.netns(), || load::get(address, "/", REQUEST_LIMIT))?;
        anyhow::Ok(start.elapsed().as_secs_f64())
    };
    wait_for("the server to answer", LIMIT, || visit().map(Some))?;

    thread::scope(|scope| {
        let update = scope.spawn(|| seconds(workstation, command));
        let mut requests = Vec::new();
        while !update.is_finished() {
            requests.push(scope.spawn(visit));
            thread::sleep(REQUEST_INTERVAL);
        }

        let sent = requests.len();
        let answers = requests.into_iter().filter_map(|own| own.join().ok()?.ok());
        let waits = Vec::from_iter(answers);
        Ok(Update {
            seconds: update
                .join()
                .map_err(|_| anyhow!("the update has panicked"))??,
            failed: sent - waits.len(),
            longest_wait: waits.into_iter().fold(0.0, f64::max),
        })
    })
}
