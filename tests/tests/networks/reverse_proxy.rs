//! The files of docs/guides/reverse-proxy.md, unchanged: replicas on other hosts are replaced under load.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::compose::{create_cluster, in_parallel, in_project, start_engines, write_file};
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, Plan, Underlay, netns};
use weave_tests::load;
use weave_tests::process::{LIMIT, wait_for};

const PAGE: &str = include_str!("../../../docs/guides/reverse-proxy.md");
const MAKE_IMAGE: &str = include_str!("reverse_proxy.sh");
const PROJECT: &str = "shop";
const FILES: [&str; 4] = ["compose.yaml", "nginx.conf", "Caddyfile", "haproxy.cfg"];
/// Arguments of [`MAKE_IMAGE`] for each host.
const IMAGES: [&[&str]; 3] = [&["nginx", "caddy", "haproxy"], &["abrupt"], &["draining"]];
/// Proxies and their published ports.
const PROXIES: [(&str, u16); 3] = [("nginx", 8081), ("caddy", 8082), ("haproxy", 8083)];
const CLIENTS_PER_PROXY: usize = 3;
/// Pause between the requests of a client, which leaves processor time to other tests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(30);

/// State that all clients share.
#[derive(Default)]
struct Clients {
    /// Pairs of a proxy's port and a replica that has answered through it.
    answered: Mutex<BTreeSet<(u16, String)>>,
    failures: Mutex<Vec<String>>,
    is_done: AtomicBool,
}

impl Clients {
    /// Sends requests until the test is done. None is repeated.
    fn run(&self, host: &Host, proxy: &str, port: u16) {
        while !self.is_done.load(Ordering::Relaxed) {
            match get(host, port) {
                Ok(replica) => {
                    self.answered.lock().unwrap().insert((port, replica));
                }
                Err(error) => self.failures.lock().unwrap().push(format!("{proxy}: {error:#}")),
            }
            thread::sleep(REQUEST_INTERVAL);
        }
    }

    /// Waits until every proxy has used a replica.
    fn wait_served_by(&self, replica: &str) -> Result<()> {
        for (proxy, port) in PROXIES {
            let pair = (port, replica.to_owned());
            wait_for(&format!("{proxy} to use {replica}"), LIMIT, || {
                Ok(self.answered.lock().unwrap().contains(&pair).then_some(()))
            })?;
        }
        Ok(())
    }
}

/// Returns the host name of the replica that answers a request.
fn get(host: &Host, port: u16) -> Result<String> {
    let address = SocketAddr::new(host.address(), port);
    netns::inside(host.netns(), || load::get(address, "/", Duration::from_secs(30)))
}

fn set_up(engine: &Engine<'_>, images: &[&str]) -> Result<()> {
    for image in images {
        engine
            .host()
            .exec(&["sh", "-ec", MAKE_IMAGE, "sh", image])?
            .ok()?;
    }
    for name in FILES {
        let (_, rest) = PAGE.split_once(&format!("# {name}\n")).context(name)?;
        let (text, _) = rest.split_once("```").context(name)?;
        write_file(engine, PROJECT, name, text)?;
    }
    in_project(engine, PROJECT, "weave-ctl compose setup").map(drop)
}

/// Returns the host name of the engine's replica, which is its short ID.
fn replica_of(engine: &Engine<'_>) -> Result<String> {
    let id = engine.docker(&["ps", "--quiet"])?.ok()?;
    Ok(id.trim().to_owned())
}

/// Runs the page's command on one host after the other.
fn replace_all(backends: &[Engine<'_>], clients: &Clients) -> Result<()> {
    let line = PAGE.lines().find(|line| line.contains("--force-recreate"));
    let (_, command) = line
        .and_then(|line| line.split_once("$ "))
        .context("the page has no command")?;
    for backend in backends {
        let old = replica_of(backend)?;
        in_project(backend, PROJECT, command)?;
        let new = replica_of(backend)?;
        ensure!(new != old, "{old} was not replaced");
        clients.wait_served_by(&new)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root, Compose 2"]
fn replicas_are_replaced_without_a_failed_request() {
    Plan::mesh(3).underlay(Underlay::Ipv4).test("rolling", |lab| {
        let engines = start_engines(lab.hosts())?;
        create_cluster(&engines)?;
        in_parallel(engines.iter().zip(IMAGES), |(engine, images)| {
            set_up(engine, images)
        })?;
        let (front, backends) = engines.split_first().context("no engine")?;
        let host = front.host();
        in_project(
            front,
            PROJECT,
            "docker compose up -d --no-deps nginx caddy haproxy",
        )?;
        in_parallel(backends, |backend| {
            in_project(backend, PROJECT, "docker compose up -d --no-deps --wait web")
        })?;
        for backend in backends {
            let replica = replica_of(backend)?;
            for (proxy, port) in PROXIES {
                wait_for(&format!("{proxy} to use {replica}"), LIMIT, || {
                    Ok((get(host, port)? == replica).then_some(()))
                })?;
            }
        }

        let clients = &Clients::default();
        let replaced = thread::scope(|scope| {
            for (proxy, port) in PROXIES.repeat(CLIENTS_PER_PROXY) {
                scope.spawn(move || clients.run(host, proxy, port));
            }
            let replaced = replace_all(backends, clients);
            clients.is_done.store(true, Ordering::Relaxed);
            replaced
        });
        let failures = clients.failures.lock().unwrap();
        ensure!(
            failures.is_empty(),
            "{} requests failed: {:#?}\nreplacement: {replaced:?}\n{}",
            failures.len(),
            BTreeSet::from_iter(failures.iter()),
            in_project(front, PROJECT, "docker compose logs --tail 20 2>&1")?
        );
        replaced
    });
}
