//! `cargo xtask bench deploy`: compares `weave compose up` with plain Compose and with Swarm.
//!
//! The tools take turns on the same three engines, and only ratios within a round are compared. A
//! script stands in for `ssh`, so a real deployment also takes the time of one login.

use std::time::Instant;

use anyhow::Result;
use weave_tests::deploy::Workstation;
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{self, LIMIT};

use super::machine;
use super::report::spread;
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Writes a project of 50 services, and one of a single service for Swarm. Plain Compose runs the
/// former on one engine.
const PREPARATION: &str = r#"
project <<END
services:
  web: {<<: *box, command: busybox httpd -f, deploy: {}, environment: ['RELEASE=\${RELEASE:-0}'], volumes: ['./site:/site:ro']}
$(seq -f '  s%g: *box' 49)
x-weave: {hosts: {h1: [web, $(seq -f s%g -s , 16)], h2: [$(seq -f s%g -s , 17 33)], h3: [$(seq -f s%g -s , 34 49)]}}
END
mkdir site; echo page >site/index.html; commit
weave up; h1 "cd $PWD; docker compose -p plain up -d"

echo 'services: {web: {image: box, stop_signal: SIGKILL, command: busybox httpd -f, environment: ["RELEASE=${RELEASE:-0}"]}}' >../stack.yaml
h2 "docker swarm init --advertise-addr eth0; docker stack deploy --detach=false --resolve-image never -c $PWD/../stack.yaml stack"

mkdir ../built; (cd ../built; printf 'FROM box\nCOPY code /\n' >Dockerfile; echo code >code
    printf 'services: {web: {<<: *box, image: web, build: .}}\nx-weave: {hosts: {h1: [web]}}\n' | project
    weave up; docker -H ssh://h3 compose -p plain up -d --build)

cp -r . ../large; cd ../large; mkdir unrelated
seq -f unrelated/%g 20000 | xargs touch; head -c 200M /dev/urandom >video; commit
"#;

/// What is measured: a name, weave's command, and the name and command of what it is compared with.
const CASES: [[&str; 4]; 4] = [
    [
        "50 unchanged services",
        "weave up",
        "docker compose up",
        r#"h1 "cd $PWD; docker compose -p plain up -d""#,
    ],
    [
        "the same, beside 20,000 files and 200 MB",
        "cd ../large; weave -p shop up",
        "weave without those",
        "weave up",
    ],
    [
        "an unchanged service with a build",
        "cd ../built; weave up",
        "docker compose up --build over SSH",
        "cd ../built; docker -H ssh://h3 compose -p plain up -d --build",
    ],
    [
        "update of one service",
        "RELEASE=$$ weave up",
        "docker stack deploy",
        r#"h2 "RELEASE=$$ docker stack deploy --detach=false --resolve-image never -c $PWD/../stack.yaml stack""#,
    ],
];

/// Options of the measurement.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Number of rounds for each case
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..))]
    pub(super) rounds: u8,
    #[arg(long, hide = true)]
    pub(super) built: bool,
}

/// Runs the measurements and prints a Markdown table.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let lab = Plan::mesh(4).build("bench-deploy")?;
    compare(&lab, arguments.rounds)?;
    lab.remove()
}

fn compare(lab: &Lab, rounds: u8) -> Result<()> {
    heading("Starting the projects");
    let (workstation, _engines) = Workstation::with_servers(lab)?;
    workstation.run(PREPARATION)?;

    heading("Result");
    println!("| | weave, s | compared with | s | ratio |\n|---|---|---|---|---|");

    for [name, ours, rival, theirs] in CASES {
        let mut times = Vec::new();
        for _ in 0..rounds {
            times.push((seconds(&workstation, ours)?, seconds(&workstation, theirs)?));
        }

        println!(
            "| {name} | {:.2} | {rival} | {:.2} | {:.2} |",
            spread(times.iter().map(|(ours, _)| *ours)).median,
            spread(times.iter().map(|(_, theirs)| *theirs)).median,
            spread(times.iter().map(|(ours, theirs)| ours / theirs)).median,
        );
    }

    println!("\n- Medians of {rounds} rounds.\n- {}", machine()?);
    Ok(())
}

pub(super) fn seconds(workstation: &Workstation<'_>, script: &str) -> Result<f64> {
    let mut command = workstation.command(script)?;

    let start = Instant::now();
    process::run(&mut command, LIMIT)?.ok()?;
    Ok(start.elapsed().as_secs_f64())
}
