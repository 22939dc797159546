//! docs/guides/reverse-proxy.md: replicas on other hosts are replaced under load.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_tests::lab::{Host, Plan, netns};
use weave_tests::load;
use weave_tests::process::{LIMIT, wait_for};

use super::page::Page;
use super::reader::follow;
use super::scene::{LAPTOP, Scene, THREE_HOSTS};

/// Public address of the proxy's host.
const FRONT: [u8; 4] = [198, 51, 1, 2];
const CLIENTS: usize = 3;
/// Pause between the requests of a client, which leaves processor time to other tests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(30);
/// The proxies that have a section of their own.
const ALTERNATIVES: [&str; 3] = ["Caddy", "HAProxy", "Traefik"];

/// State that all clients share.
#[derive(Default)]
struct ProxyClients {
    /// Replicas that have answered.
    answered: Mutex<BTreeSet<String>>,
    failures: Mutex<Vec<String>>,
    is_done: AtomicBool,
}

impl ProxyClients {
    /// Sends requests until the test is done. None is repeated.
    fn run(&self, host: &Host) {
        while !self.is_done.load(Ordering::Relaxed) {
            match get(host) {
                Ok(replica) => drop(self.answered.lock().unwrap().insert(replica)),
                Err(error) => self.failures.lock().unwrap().push(format!("{error:#}")),
            }
            thread::sleep(REQUEST_INTERVAL);
        }
    }

    /// Replaces the replicas, and waits until the proxy uses a new one.
    fn update(&self, scene: &Scene<'_>, update: &Page) -> Result<()> {
        let old = replicas(scene)?;
        follow(scene, update)?;

        let new = replicas(scene)?;
        ensure!(new.is_disjoint(&old), "{old:?} were not replaced");
        wait_for("a new replica to answer", LIMIT, || {
            Ok((!self.answered.lock().unwrap().is_disjoint(&new)).then_some(()))
        })
    }
}

/// Returns the host name of the replica that answers a request.
fn get(host: &Host) -> Result<String> {
    let address = SocketAddr::from((FRONT, 80));
    netns::inside(host.netns(), || {
        load::get(address, "/hostname", Duration::from_secs(30))
    })
}

/// Returns the host names of the replicas, which are their short IDs.
fn replicas(scene: &Scene<'_>) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for host in ["host2", "host3"] {
        names.insert(scene.host(host)?.sh("docker ps --quiet")?.trim().to_owned());
    }
    Ok(names)
}

#[test]
#[ignore = "needs root, dpkg, Compose 2, server programs"]
fn replicas_are_replaced_without_a_failed_request() {
    replace_behind("rolling", &["nginx", "Caddy", "HAProxy"], 1);
}

#[test]
#[ignore = "needs root, dpkg, Compose 2, server programs"]
fn twenty_deployments_lose_no_request() {
    replace_behind("deployments", &["nginx"], 20);
}

#[test]
#[ignore = "needs root, dpkg, Compose 2, server programs, Traefik"]
fn traefik_follows_replicas_on_other_hosts() {
    replace_behind("traefik", &["Traefik"], 1);
}

fn replace_behind(name: &str, proxies: &[&str], updates: usize) {
    Plan::mesh(4).test(name, |lab| {
        let mut page = Page::read("docs/guides/reverse-proxy.md")?;
        let update = page.take("Update without downtime")?;
        let mut sections = BTreeMap::new();
        for proxy in ALTERNATIVES {
            sections.insert(proxy, page.take(&format!("Use {proxy} instead"))?);
        }

        let scene = Scene::boot(lab, &[&THREE_HOSTS[..], &[LAPTOP]].concat())?;
        scene.install_compose()?;
        scene.install_servers()?;
        scene.prepare("reverse-proxy")?;
        if proxies.contains(&"Traefik") {
            scene.import_traefik()?;
        }
        scene.create_cluster()?;
        follow(&scene, &page)?;

        for proxy in proxies {
            if let Some(section) = sections.get(proxy) {
                follow(&scene, section)?;
            }
            update_under_load(&scene, lab.host(1)?, &update, updates)
                .with_context(|| format!("behind {proxy}"))?;
        }
        Ok(())
    });
}

fn update_under_load(scene: &Scene<'_>, host: &Host, update: &Page, count: usize) -> Result<()> {
    wait_for("the proxy to answer", LIMIT, || get(host).map(Some))?;

    let clients = &ProxyClients::default();
    let replaced = thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(move || clients.run(host));
        }
        let replaced = (0..count).try_for_each(|_| clients.update(scene, update));
        clients.is_done.store(true, Ordering::Relaxed);
        replaced
    });

    let failures = clients.failures.lock().unwrap();
    ensure!(
        failures.is_empty(),
        "{} requests failed: {:#?}\nreplacement: {replaced:?}\n{}",
        failures.len(),
        failures.iter().collect::<BTreeSet<_>>(),
        (scene.host("host1")?).sh("docker logs --tail 20 site-proxy-1 2>&1")?
    );
    replaced
}
