//! `cargo xtask bench wide`: finds what grows faster than its job.
//!
//! Two clusters of two hosts run side by side, and one has ten times as much of everything. Each
//! job is timed in one right after the other. Two Compose projects do the same for `weave compose`.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::deploy::Workstation;
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::policy::network_policy;

use super::deploy::seconds;
use super::docker::network::{BenchNetworkKind, connect};
use super::report::spread;
use super::{machine, paths};
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

const CURL: &str = "curl -sf --unix-socket $WEAVE_RUN_DIR/control.sock http://localhost";

/// Commands that can be repeated as they are. Each uses one route of the API, or a few. Those that
/// form or dissolve a cluster, such as `join` and `revoke`, are left to `bench scale`.
const COMMANDS: [&str; 38] = [
    "status",
    "status connections",
    "status dns",
    "report",
    "hosts",
    "ls",
    "ps",
    "doctor",
    "doctor --all",
    "flows",
    "map --json",
    "ping client web:80",
    "options",
    "backup $WEAVE_RUN_DIR/backup",
    "network ls",
    "service list",
    "policy list",
    "policy show web",
    "policy check client web:80",
    "policy suggest",
    "dns-lookup web.shop.weave.local",
    "invite",
    "invite --list",
    "hosts --grants",
    "status peers",
    "status ipam",
    "status targets",
    "doctor --fix",
    "bugreport -",
    "logs -n 20",
    "version",
    "prime",
    "env",
    "config",
    "dns-args",
    "bridge-ip",
    "bridge-type",
    "docker-bridge-ip",
];

/// Commands that change something, each with one that undoes the change.
const CHANGES: [[&str; 2]; 10] = [
    ["network create extra", "network rm extra"],
    ["service export 7000 db:80", "service remove 7000"],
    ["service import 7001 db:80", "service remove 7001"],
    [
        "policy apply -f $WEAVE_RUN_DIR/extra.json",
        "policy delete extra",
    ],
    ["attach spare", "detach spare"],
    [
        "dns-add db -h extra.weave.local",
        "dns-remove db -h extra.weave.local",
    ],
    ["expose", "hide"],
    ["connect 127.0.0.1:9", "forget 127.0.0.1:9"],
    [
        "grant $FAR --domain example.test",
        "grant $FAR --remove --domain example.test",
    ],
    ["scope $FAR default", "scope $FAR --all"],
];

/// Ways to start a container, with the options of `docker run`.
const STARTS: [(&str, &str); 5] = [
    ("a Docker bridge", "docker run --net plain"),
    ("a named network", "docker run --net shop"),
    ("the default network", "docker run --net weave"),
    ("the proxy", "eval \"$(weave-ctl env)\"; docker run"),
    (
        "a sandbox",
        "docker run --net shop --cap-drop NET_RAW -l weave.egress=db:80",
    ),
];

/// Writes and deploys a project of the size `$size`.
const PROJECT: &str = r#"
mkdir ../size$size; cd ../size$size; mkdir site code
project <<END
services:
  web: {<<: *box, image: web$size, build: code, volumes: ['./site:/site:ro']}
$(for unit in $(seq $size); do echo "  s$unit: {<<: *box, pull_policy: never, secrets: [key$unit]}"; done)
secrets: {$(for unit in $(seq $size); do echo "key$unit: {environment: KEY$unit},"; done | xargs)}
x-weave: {hosts: {h1: [web, $(seq -f s%g -s , 1 2 $size)], h2: [web, $(seq -f s%g -s , 2 2 $size)]}}
END
seq -f KEY%g=secret $size >.env
for directory in site code; do
    (cd $directory; seq $((size * 300)) | split -l 1 -a 5; head -c $((size * 3))M /dev/urandom >large)
done
printf 'FROM box\nCOPY large x* /app/\nCOPY version /\n' >code/Dockerfile; echo 0 >code/version
weave up
"#;

/// The commands that are timed in each project, in an order that can be repeated: a name, and a script.
const COMPOSE_COMMANDS: [(&str, &str); 14] = [
    ("up without a change", "weave up"),
    ("up --dry-run", "weave up --dry-run"),
    (
        "up after an edit of a mounted file",
        "echo $$ >site/edited; weave up",
    ),
    (
        "up after an edit of the code",
        "echo $$ >code/version; weave up",
    ),
    ("rollback", "weave rollback"),
    ("ps", "weave ps"),
    ("releases", "weave releases"),
    ("logs", "weave logs"),
    ("exec", "weave exec -T web true"),
    ("run", "weave run --rm -T s1 true"),
    ("pull", "weave pull s1"),
    ("restart", "weave restart"),
    ("down", "weave down"),
    ("up of all services", "weave up"),
];

/// Name of a job, and the milliseconds of each round at the two sizes.
type Timing = (String, [Vec<f64>; 2]);

/// Options of the measurement.
#[derive(clap::Args)]
pub struct Arguments {
    /// Size of the small cluster. A unit is one container, network and export, and ten names and
    /// policy rules. In a project, it is one service and secret, 600 files and 6 MB
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=10))]
    size: u16,
    /// Number of times that each job is timed
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Time only the commands of `weave compose`
    #[arg(long)]
    compose: bool,
    #[arg(long, hide = true)]
    built: bool,
}

/// Shell script to time.
struct Job {
    name: String,
    script: String,
}

/// Runs the measurements and prints a Markdown table, with the worst growth first.
pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let sizes = [arguments.size, 10 * arguments.size];
    let mut timings = Vec::new();
    if !arguments.compose {
        let lab = paths::for_benchmark(Plan::mesh(4)).build("bench-wide")?;
        timings.extend(time_clusters(&lab, sizes, arguments.rounds)?);
        lab.remove()?;
    }

    let lab = Plan::mesh(3).build("bench-projects")?;
    timings.extend(time_projects(&lab, sizes, arguments.rounds)?);
    lab.remove()?;

    print(timings, sizes, arguments.rounds)
}

fn time_projects(lab: &Lab, sizes: [u16; 2], rounds: u8) -> Result<Vec<Timing>> {
    let (workstation, _engines) = Workstation::with_servers(lab)?;
    for size in sizes {
        heading(&format!("A project of size {size}"));
        workstation.run(&format!("size={size}{PROJECT}"))?;
    }

    let mut timings =
        COMPOSE_COMMANDS.map(|(name, _)| (format!("compose {name}"), [Vec::new(), Vec::new()]));
    for round in 1..=rounds {
        heading(&format!("Round {round} of {rounds}"));
        for ((_, script), (_, times)) in COMPOSE_COMMANDS.iter().zip(&mut timings) {
            for (size, times) in sizes.iter().zip(times) {
                times.push(seconds(&workstation, &format!("cd ../size{size}; {script}"))? * 1e3);
            }
        }
    }
    Ok(timings.into())
}

fn time_clusters(lab: &Lab, sizes: [u16; 2], rounds: u8) -> Result<Vec<Timing>> {
    let (pairs, _) = lab.hosts().as_chunks();
    let clusters = pairs
        .iter()
        .zip(sizes)
        .map(|(hosts, size)| populate(hosts, size));
    let clusters = clusters.collect::<Result<Vec<_>>>()?;

    let jobs = jobs(lab.host(1)?)?;
    let mut times = vec![[const { Vec::new() }; 2]; jobs.len()];
    for round in 1..=rounds {
        heading(&format!("Round {round} of {rounds}"));
        for (job, times) in jobs.iter().zip(&mut times) {
            for ([near, far], times) in clusters.iter().zip(times) {
                let script = format!("FAR={}; {}", far.host().peer_name(), job.script);
                let start = Instant::now();
                near.sh(&script).with_context(|| job.name.clone())?;
                times.push(start.elapsed().as_secs_f64() * 1e3);
            }
        }
    }

    Ok(jobs.into_iter().map(|job| job.name).zip(times).collect())
}

fn print(timings: Vec<Timing>, sizes: [u16; 2], rounds: u8) -> Result<()> {
    let medians = timings
        .into_iter()
        .map(|(name, both)| (name, both.map(|all| spread(all).median)));
    let mut rows: Vec<_> = medians.collect();
    rows.sort_by(|(_, a), (_, b)| (b[1] / b[0]).total_cmp(&(a[1] / a[0])));

    heading("Result");
    let [small, large] = sizes;
    println!("| job | size {small}, ms | size {large}, ms | ratio |\n|---|---|---|---|");
    for (job, [small, large]) in rows {
        println!("| {job} | {small:.0} | {large:.0} | {:.1} |", large / small);
    }
    println!("\nMedians of {rounds} rounds; {}", machine()?);
    Ok(())
}

fn jobs(host: &Host) -> Result<Vec<Job>> {
    let job = |name: String, script: String| Job { name, script };
    let mut jobs = vec![job("a shell that does nothing".to_owned(), ":".to_owned())];

    for command in COMMANDS.iter().chain(CHANGES.as_flattened()) {
        // Status 2 stands for warnings, which `doctor` may have about the lab.
        let script = format!("weave-ctl {command} >/dev/null || [ $? = 2 ]");
        jobs.push(job(command.replace("$WEAVE_RUN_DIR/", ""), script));
    }
    for (way, command) in STARTS {
        jobs.push(job(
            format!("docker run with {way}"),
            format!("{command} --rm box true"),
        ));
    }

    let api: Value = serde_json::from_str(&host.page("/v1/openapi.json")?)?;
    for (path, methods) in api["paths"].as_object().context("the API has no routes")? {
        let parameters = methods["get"]["parameters"]
            .as_array()
            .into_iter()
            .flatten();
        let needs_input = parameters.clone().any(|one| one["required"] == true);
        if methods.get("get").is_some() && !needs_input {
            jobs.push(job(format!("GET {path}"), format!("{CURL}{path}")));
        }
    }

    Ok(jobs)
}

/// Forms a cluster of this size. Jobs run on its first host.
fn populate([first, second]: &[Host; 2], size: u16) -> Result<[Engine<'_>; 2]> {
    heading(&format!("A cluster of size {size}"));
    let engines = [Engine::start(first)?, Engine::start(second)?];
    let [near, far] = &engines;
    ensure!(
        near.major_version()? >= 28,
        "sandboxes need Docker 28: install it, or set WEAVE_LAB_DOCKER as for the tests"
    );
    connect(BenchNetworkKind::Weave, near, far)?;

    let serve = |engine: &Engine<'_>, name: &str, options: &str| {
        engine.sh(&format!(
            "docker run -d --stop-signal KILL --name {name} -l app={name} {options} box busybox httpd -f"
        ))
    };
    near.sh("docker network create plain")?;
    serve(far, "web", "--net shop")?;
    serve(near, "client", "--net shop")?;
    serve(near, "db", "--net shop")?;
    serve(near, "spare", "--net none")?;

    for (unit, engine) in (1..=size).zip(engines.iter().cycle()) {
        let aliases: String = (0..10)
            .map(|n| format!(" --network-alias c{unit}-{n}"))
            .collect();
        serve(
            engine,
            &format!("c{unit}"),
            &format!("--net shop {aliases}"),
        )?;
        engine.sh(&format!("weave-ctl network create net{unit}"))?;
        near.sh(&format!(
            "weave-ctl service export {} db:80",
            8000 + 2 * unit
        ))?;
    }

    let from = |app: String| json!([{"podSelector": {"matchLabels": {"app": app}}}]);
    let rule = |n| json!({"from": from(format!("c{n}")), "ports": [{"port": 1000 + n}]});
    let mut rules: Vec<_> = (1..=10 * size).map(rule).collect();
    rules.push(json!({"from": from("client".to_owned())}));

    let wide = network_policy("wide", "web", json!({"ingress": rules}));
    let file = directory(first)?.join("wide.json");
    fs::write(&file, wide.to_string())?;
    near.sh(&format!("weave-ctl policy apply -f {}", file.display()))?;

    let extra = network_policy("extra", "c1", json!({"ingress": []}));
    fs::write(first.run_dir().join("extra.json"), extra.to_string())?;

    Ok(engines)
}
