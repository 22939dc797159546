//! Docker as the specification: random Compose projects run on one engine with bridges, and spread
//! over the members of a cluster. Each container must resolve and reach the same in both.

mod dns;
mod matrix;
mod own_address;
mod scenario;

use std::collections::BTreeSet;
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use weave_tests::compose::{create_cluster, in_parallel, in_project, start_engines, write_file};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Host, Plan, Underlay, netns};
use weave_tests::process::{Fatal, wait_for};
use weave_tests::weave_net::migrate_cluster;

use matrix::{Deployment, OUTSIDE_PORT, ObservedFact};
use scenario::{GeneratedProject, HOSTS, PREFIX, Scenario};

/// Selects other seeds: numbers and ranges, such as `7,20-29`.
const SEEDS_VARIABLE: &str = "WEAVE_COMPOSE_SEEDS";
const DEFAULT_SEEDS: &str = "1-3";
/// Seeds that run at the same time and share the restarts. Each has up to seven networks, and
/// Docker's default address pools have room for 29 bridges here.
const BATCH: usize = 4;
/// Time that probes get for an answer. It doubles with each repetition, as the machine may be busy.
const FIRST_WINDOW: Duration = Duration::from_millis(400);
const LONGEST_WINDOW: Duration = Duration::from_secs(5);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

fn seeds() -> Result<BTreeSet<u64>> {
    let text = std::env::var(SEEDS_VARIABLE).unwrap_or_else(|_| DEFAULT_SEEDS.to_owned());
    let mut seeds = BTreeSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        seeds.extend(first.parse::<u64>()?..=last.parse::<u64>()?);
    }

    ensure!(!seeds.is_empty(), "{text} contains no seed");
    Ok(seeds)
}

/// Starts a TCP server on `outside`, and a DNS server that becomes the upstream server of all
/// engines' hosts.
fn serve_outside(outside: &Host, engines: &[Engine<'_>]) -> Result<()> {
    let address = outside.ipv4()?;
    let listener = netns::inside(outside.netns(), || {
        Ok(TcpListener::bind((address, OUTSIDE_PORT))?)
    })?;
    thread::spawn(move || listener.incoming().for_each(drop));

    let socket = netns::inside(outside.netns(), || Ok(UdpSocket::bind((address, 53))?))?;
    dns::serve(socket, address);

    for engine in engines {
        let file = directory(engine.host())?.join("resolv.conf");
        fs::write(&file, format!("nameserver {address}\n"))?;
        engine.sh(&format!(
            "mount --bind '{}' /etc/resolv.conf",
            file.display()
        ))?;
    }

    Ok(())
}

fn copy(engine: &Engine<'_>, project: &GeneratedProject) -> Result<()> {
    for (name, text) in project.files() {
        write_file(engine, &project.name, name, &text)?;
    }
    Ok(())
}

fn start_on_bridges(engine: &Engine<'_>, scenario: &Scenario) -> Result<()> {
    engine
        .docker(&["network", "create", &scenario.external])?
        .ok()?;
    for project in &scenario.projects {
        copy(engine, project)?;
        in_project(engine, &project.name, &project.command_on_bridges())?;
    }
    Ok(())
}

fn start_on_weave(engine: &Engine<'_>, host: usize, scenario: &Scenario) -> Result<()> {
    engine
        .weave(&["network", "create", &scenario.external])?
        .ok()?;
    for project in &scenario.projects {
        if let Some(command) = project.command_on(host) {
            copy(engine, project)?;
            in_project(engine, &project.name, &command)?;
        }
    }
    Ok(())
}

/// Starts the scenarios on all engines at once. The engine after those of the cluster uses bridges.
fn start(engines: &[Engine<'_>], batch: &[Scenario]) -> Result<()> {
    in_parallel(engines.iter().enumerate(), |(host, engine)| {
        for scenario in batch {
            let started = if host < HOSTS {
                start_on_weave(engine, host, scenario)
            } else {
                start_on_bridges(engine, scenario)
            };
            started.with_context(|| format!("cannot start on h{}:\n{scenario}", host + 1))?;
        }
        Ok(())
    })?;
    Ok(())
}

fn remove_projects(engine: &Engine<'_>) -> Result<()> {
    engine.sh("docker ps --all --quiet | xargs -r docker rm --force")?;
    engine.sh(&format!(
        "docker network ls --quiet --filter name={PREFIX} | xargs -r docker network rm"
    ))?;
    Ok(())
}

/// Returns the lookups that were answered with a container of another project, or those answered
/// within the client's own.
fn lookups(facts: &BTreeSet<ObservedFact>, is_foreign: bool) -> BTreeSet<String> {
    facts
        .iter()
        .filter_map(|fact| fact.answer.as_ref())
        .filter(|answer| answer.is_of_other_project == is_foreign)
        .map(|answer| answer.lookup.clone())
        .collect()
}

/// Removes the lookups in which weave differs on purpose: where the bridges answer with another
/// project's container, and weave has preferred the client's own project. `measured` has the facts
/// of the bridges, and then those of weave.
fn ignore_preferred_names(measured: &mut [BTreeSet<ObservedFact>]) {
    let only_own_on_weave = &lookups(&measured[1], false) - &lookups(&measured[1], true);
    let preferred = &lookups(&measured[0], true) & &only_own_on_weave;

    for facts in measured {
        facts.retain(|fact| {
            fact.answer
                .as_ref()
                .is_none_or(|answer| !preferred.contains(&answer.lookup))
        });
    }
}

/// Waits until both deployments agree. Names may take a moment to spread, but a leak between
/// networks fails at once. `find_weave` is called each time, because a container that runs may
/// still gain its lasting address.
fn wait_agreement(
    bridges: &Deployment,
    find_weave: impl Fn() -> Result<Deployment>,
    scenario: &Scenario,
) -> Result<()> {
    let mut next_window = FIRST_WINDOW;
    wait_for(
        "weave to agree with Docker's bridges",
        SETTLE_TIMEOUT,
        || {
            let window = next_window;
            next_window = LONGEST_WINDOW.min(2 * window);
            let mut measured = in_parallel(
                [("on bridges", bridges), ("on weave", &find_weave()?)],
                |(place, deployment)| deployment.measure(scenario, window).context(place),
            )?;

            ignore_preferred_names(&mut measured);

            let mut diff = String::new();
            let mut has_leak = false;
            for fact in measured[0].symmetric_difference(&measured[1]) {
                if measured[0].contains(fact) {
                    diff += &format!("\nonly on bridges: {}", fact.text);
                } else {
                    diff += &format!("\nonly on weave:   {}", fact.text);
                    has_leak |= fact.crosses_networks;
                }
            }

            ensure!(
                !has_leak,
                Fatal(format!("networks are not isolated:{diff}"))
            );
            ensure!(diff.is_empty(), "the matrices differ:{diff}");
            Ok(Some(()))
        },
    )
}

/// Compares the running scenarios, and again after each kind of restart.
fn check(
    engines: &mut [Engine<'_>],
    batch: &[Scenario],
    admin: &Host,
    outside: &Host,
) -> Result<()> {
    let (cluster, reference) = engines.split_at_mut(HOSTS);
    let bridges = Deployment::find(reference, batch, outside)?;
    let compare = |cluster: &[Engine<'_>], stage: &'static str| -> Result<()> {
        let weave = || Deployment::find(cluster, batch, outside);
        weave().context(stage)?;
        for scenario in batch {
            wait_agreement(&bridges, weave, scenario).with_context(|| {
                let names = cluster[0].sh("weave-ctl status dns").unwrap_or_default();
                format!(
                    "{SEEDS_VARIABLE}={} fails {stage}:\n{scenario}\n{names}",
                    scenario.seed
                )
            })?;
        }
        Ok(())
    };
    compare(cluster, "after the start")?;

    in_parallel(cluster.iter().enumerate(), |(host, engine)| {
        for project in batch.iter().flat_map(|scenario| &scenario.projects) {
            if let Some(commands) = project.later_commands_on(host) {
                in_project(engine, &project.name, &commands)?;
            }
        }
        Ok(())
    })?;
    compare(cluster, "after Compose's run and restart")?;

    in_parallel(cluster.iter_mut(), |engine| {
        engine.stop_dockerd()?;
        engine.start_dockerd()
    })?;
    compare(cluster, "after a restart of Docker")?;

    // All are down at once, so none can learn from another what it has failed to save.
    admin.kill_daemon()?;
    for engine in cluster.iter() {
        engine.host().kill_daemon()?;
    }
    admin.weave(&["launch", "--resume"])?.ok()?;
    in_parallel(cluster.iter(), |engine| {
        engine.weave(&["launch", "--resume"])?.ok()
    })?;
    compare(cluster, "after a restart of weave")
}

#[test]
#[ignore = "needs root, Compose 2"]
fn compose_projects_behave_as_on_one_engine() {
    compare_with_docker("oracle", migrate_cluster);
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_new_cluster_behaves_as_one_engine() {
    compare_with_docker("oracle-new", create_cluster);
}

fn compare_with_docker(name: &str, set_up: fn(&Host, &[Engine<'_>]) -> Result<()>) {
    // The lab's firewall would accept traffic between the bridges, whatever Docker's own rules say.
    let plan = Plan::mesh(HOSTS as u8 + 3).without_firewall();
    plan.underlay(Underlay::Ipv4).test(name, |lab| {
        let seeds = seeds().with_context(|| format!("{SEEDS_VARIABLE} must look like 7,20-29"))?;
        let scenarios: Vec<_> = seeds.into_iter().map(Scenario::generate).collect();
        let (hosts, [admin, outside]) = lab.hosts().split_last_chunk().context("no host")?;

        let mut engines = start_engines(hosts)?;
        serve_outside(outside, &engines)?;
        set_up(admin, &engines[..HOSTS])?;

        // On bridges, an alias hides the outside name. A member's does so only with a grant.
        for member in &hosts[..HOSTS] {
            admin
                .weave(&["grant", &member.name(), "--domain", dns::OUTSIDE_NAME])?
                .ok()?;
        }

        for batch in scenarios.chunks(BATCH) {
            in_parallel(&engines, remove_projects)?;
            start(&engines, batch)?;
            check(&mut engines, batch, admin, outside)?;
        }
        Ok(())
    });
}
