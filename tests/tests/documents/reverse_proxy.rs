//! docs/guides/reverse-proxy.md: replicas on other hosts are replaced under load.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::lab::{Host, Plan, netns};
use weave_tests::load;
use weave_tests::process::{LIMIT, wait_for};

use super::page::Page;
use super::reader::follow;
use super::scene::{Scene, THREE_HOSTS};

/// Public address of the proxies' host.
const FRONT: [u8; 4] = [198, 51, 1, 2];
/// Name of a proxy in the guide, and its published port.
type Proxy = (&'static str, u16);
const NGINX: Proxy = ("nginx", 80);
const CADDY: Proxy = ("Caddy", 8081);
const HAPROXY: Proxy = ("HAProxy", 8082);
const TRAEFIK: Proxy = ("Traefik", 8083);
const CLIENTS_PER_PROXY: usize = 3;
/// Pause between the requests of a client, which leaves processor time to other tests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(30);

/// State that all clients share.
#[derive(Default)]
struct ProxyClients {
    proxies: Vec<Proxy>,
    /// Pairs of a proxy's port and a replica that has answered through it.
    answered: Mutex<BTreeSet<(u16, String)>>,
    failures: Mutex<Vec<String>>,
    is_done: AtomicBool,
}

impl ProxyClients {
    /// Sends requests until the test is done. None is repeated.
    fn run(&self, host: &Host, proxy: &str, port: u16) {
        while !self.is_done.load(Ordering::Relaxed) {
            match get(host, port) {
                Ok(replica) => {
                    self.answered.lock().unwrap().insert((port, replica));
                }
                Err(error) => self
                    .failures
                    .lock()
                    .unwrap()
                    .push(format!("{proxy}: {error:#}")),
            }
            thread::sleep(REQUEST_INTERVAL);
        }
    }

    /// Waits until every proxy has used a replica.
    fn wait_served_by(&self, replica: &str) -> Result<()> {
        for (proxy, port) in self.proxies.iter().copied() {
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
    let address = SocketAddr::from((FRONT, port));
    netns::inside(host.netns(), || {
        load::get(address, "/hostname", Duration::from_secs(30))
    })
}

/// Returns the host names of the replicas, which are their short IDs.
fn replicas(scene: &Scene<'_>) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for host in ["host2", "host3"] {
        names.push(scene.host(host)?.sh("docker ps --quiet")?.trim().to_owned());
    }
    Ok(names)
}

fn replace_by_hand(scene: &Scene<'_>, update: &Page, clients: &ProxyClients) -> Result<()> {
    let old = replicas(scene)?;
    follow(scene, update)?;

    check_replaced(scene, &old, clients)
}

fn deploy_twenty_times(scene: &Scene<'_>, _: &Page, clients: &ProxyClients) -> Result<()> {
    const HOSTS: &str = "x-weave: {hosts: {host1: [nginx, caddy], host2: [web], host3: [web]}}";

    scene.install_servers()?;
    let host = scene.host("host1")?;
    host.sh(&format!(
        "cd /root/site; echo '{HOSTS}' >weave.yaml; weave compose up"
    ))?;

    for version in 1..=20 {
        let old = replicas(scene)?;
        host.sh(&format!(
            "cd /root/site; sed -i 's/start_period: .*/start_period: 6{version}s/' compose.yaml; weave compose up"
        ))?;

        check_replaced(scene, &old, clients)?;
    }

    Ok(())
}

fn check_replaced(scene: &Scene<'_>, old: &[String], clients: &ProxyClients) -> Result<()> {
    for replica in replicas(scene)? {
        ensure!(!old.contains(&replica), "{replica} was not replaced");
        clients.wait_served_by(&replica)?;
    }

    Ok(())
}

#[test]
#[ignore = "needs root, dpkg, Compose 2"]
fn replicas_are_replaced_without_a_failed_request() {
    replace_behind("rolling", &[NGINX, CADDY, HAPROXY], replace_by_hand);
}

#[test]
#[ignore = "needs root, dpkg, Compose 2, server programs"]
fn twenty_deployments_lose_no_request() {
    replace_behind("deployments", &[CADDY], deploy_twenty_times);
}

#[test]
#[ignore = "needs root, dpkg, Compose 2, Traefik"]
fn traefik_follows_replicas_on_other_hosts() {
    replace_behind("traefik", &[TRAEFIK], replace_by_hand);
}

fn replace_behind(
    name: &str,
    proxies: &[Proxy],
    replace: fn(&Scene<'_>, &Page, &ProxyClients) -> Result<()>,
) {
    Plan::mesh(3).test(name, |lab| {
        let mut page = Page::read("docs/guides/reverse-proxy.md")?;
        let update = page.take("Update without downtime")?;
        for (unused, _) in [CADDY, HAPROXY, TRAEFIK]
            .iter()
            .filter(|proxy| !proxies.contains(proxy))
        {
            page.take(&format!("Use {unused} instead"))?;
        }

        let scene = Scene::boot(lab, &THREE_HOSTS)?;
        scene.install_compose()?;
        scene.prepare("reverse-proxy")?;
        if proxies.contains(&TRAEFIK) {
            scene.import_traefik()?;
        }
        scene.create_cluster()?;
        follow(&scene, &page)?;

        let host = lab.host(1)?;
        for replica in replicas(&scene)? {
            for (proxy, port) in proxies.iter().copied() {
                wait_for(&format!("{proxy} to use {replica}"), LIMIT, || {
                    Ok((get(host, port)? == replica).then_some(()))
                })?;
            }
        }

        let clients = &ProxyClients {
            proxies: proxies.to_vec(),
            ..ProxyClients::default()
        };
        let replaced = thread::scope(|scope| {
            for (proxy, port) in proxies.repeat(CLIENTS_PER_PROXY) {
                scope.spawn(move || clients.run(host, proxy, port));
            }
            let replaced = replace(&scene, &update, clients);
            clients.is_done.store(true, Ordering::Relaxed);
            replaced
        });

        let failures = clients.failures.lock().unwrap();
        ensure!(
            failures.is_empty(),
            "{} requests failed: {:#?}\nreplacement: {replaced:?}\n{}",
            failures.len(),
            failures.iter().collect::<BTreeSet<_>>(),
            scene
                .host("host1")?
                .sh("cd /root/site; docker compose logs --tail 20 2>&1")?
        );
        replaced
    });
}
