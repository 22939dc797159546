//! Moves three hosts from the previous release to the working tree, and one back
//! (docs/guides/upgrading.md).
//!
//! host1 is the admin, and has a fast path to host2. The ephemeral worker is behind NAT, and its
//! traffic is encrypted.

mod traffic;

use std::fs;
use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_tests::compose::in_parallel;
use weave_tests::echo;
use weave_tests::lab::{HostPlacement, Plan, target_dir};
use weave_tests::leaks::{self, Intruder};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::systemd::Systemd;

use crate::documents::reader::Machines as _;
use crate::documents::scene::{OUTSIDE, Scene, Server};
use traffic::UpgradeTraffic;

const SERVERS: [Server; 3] = [
    ("host1", HostPlacement::Public),
    ("host2", HostPlacement::Public),
    ("worker", HostPlacement::Filtering),
];
// Directories of the two packages on each host.
const PREVIOUS: &str = "/root/previous";
const CURRENT: &str = "/root";
/// In this order, a new member meets an old admin, and a new admin an old worker and an old member.
const MOVES: [(&str, &str); 4] = [
    ("host2", CURRENT),
    ("host1", CURRENT),
    ("worker", CURRENT),
    ("host2", PREVIOUS),
];
const PORT: u16 = 7;
/// Script that prints the directories of the pinned maps, and each map's ID. One map belongs to its
/// daemon, and is never adopted.
const MAP_IDS: &str = "
    cd /sys/fs/bpf/weave
    echo *v[0-9]*
    for pin in */[A-Z]*; do echo $pin $(bpftool map show pinned $pin | grep -o '^[0-9]*'); done | grep -v POLICY_SOURCES";
/// Script that succeeds if a host has kept its options, networks, policies, services, names and
/// containers. It asks with the previous release's command.
const HAS_KEPT_ALL: &str = r#"
    weave() { /root/previous/weave-ctl "$@"; }
    set -x
    weave options | grep '^conn-limit  *57 '
    weave network ls | grep '^shop '
    weave policy list | grep closed
    weave service list | grep 8080
    weave dns-lookup printer | grep 192.0.2.7
    weave hosts | grep '^worker  *ephemeral '
    test $(weave ls | grep -c ' running ') = 14"#;
/// Script that deploys three releases of a project, whose store writes a file of random content only once.
const DEPLOY: &str = r#"
    mkdir -p /root/src/wiki; cd /root/src/wiki
    cat >compose.yaml <<'END'
x-box: &box {image: busybox, restart: always, stop_signal: SIGKILL}
services:
  app: {<<: *box, command: sleep 86400}
  store:
    <<: *box
    command: sh -c "test -e /data/id || cat /proc/sys/kernel/random/uuid >/data/id; exec httpd -f -h /data"
    environment: {EDITION: "${EDITION:-latest}"}
    volumes: ["data:/data"]
volumes: {data: {}}
x-weave: {hosts: {host1: [app], host2: [store]}}
END
    for edition in first second third; do EDITION=$edition weave compose up; done
    timeout 60 sh -c 'until docker exec wiki-app-1 wget -qO- store/id >/root/id; do sleep 1; done'"#;
/// Script that replaces the store's container.
const REDEPLOY: &str = "cd /root/src/wiki; EDITION=fourth weave compose up";
/// Script that returns to the releases which the previous build has deployed, if that build kept releases.
const ROLL_BACK: &str = r#"
    /root/previous/weave-ctl compose --help | grep -q rollback || exit 0
    cd /root/src/wiki
    for edition in third second; do
        weave compose rollback
        test "$(weave compose exec -T store sh -c 'echo $EDITION' </dev/null)" = $edition
    done"#;
/// Script that succeeds if the project's app reads that file from its store.
const READ_PROJECT: &str =
    "test -s /root/id; timeout 60 docker exec wiki-app-1 wget -qO- store/id | cmp - /root/id";

#[test]
#[ignore = "needs root, dpkg, Compose 2, server programs, the previous release"]
fn hosts_move_to_the_working_tree_and_back_under_traffic() {
    Plan::mesh(3).test("rolling", |lab| {
        let scene = Scene::boot(lab, &SERVERS)?;
        create_cluster(&scene)?;
        let containers = in_parallel(scene.names(), |name| HostContainers::start(scene.host(name)?, name))?;
        scene
            .host("host1")?
            .sh("weave policy apply -f /root/policy.yaml; weave dns-add 192.0.2.7 -h printer.weave.local")?;
        scene.host("host1")?.sh(DEPLOY)?;
        check_cluster(&scene)?;

        let upstream = &scene.surroundings.name_server;
        let _outside = echo::Server::start(&scene.surroundings.core, PORT, "echo")?;
        let mut traffic = start_traffic(&containers)?;
        let intruders = in_parallel(&containers, |all| {
            Intruder::start(&all.job.netns, &all.job.name, upstream)
        })?;

        for (name, release) in MOVES {
            eprintln!("installing the package in {release} on {name}");
            let host = scene.host(name)?;
            let moved = install(host, release).and_then(|()| check_cluster(&scene));
            moved.inspect_err(|_| eprintln!("{}", host.log().unwrap_or_default()))?;

            // A new container gets an address, and the other hosts accept it.
            for other in &containers {
                host.sh(&format!(
                    "docker run --rm --net=shop busybox ping -c 1 -W 60 {}",
                    other.shop.name
                ))?;
            }

            scene.host("host1")?.sh(READ_PROJECT)?;
            if name == "worker" {
                // All hosts now run the working tree, which takes over the deployment.
                for script in [REDEPLOY, READ_PROJECT, ROLL_BACK, READ_PROJECT] {
                    scene.host("host1")?.sh(script)?;
                }
            }

            traffic.check()?;
            intruders.iter().try_for_each(Intruder::wait_attempts)?;
            leaks::check_none(upstream)?;
        }
        Ok(())
    });
}

fn create_cluster(scene: &Scene<'_>) -> Result<()> {
    for file in fs::read_dir(target_dir().join("previous/package"))? {
        scene.copy(file?.path(), PREVIOUS)?;
    }
    scene.install_compose()?;
    scene.install_servers()?;
    scene.prepare("previous-release")?;

    let admin = scene.host("host1")?;
    admin.sh("weave init --trusted-subnets=198.51.1.0/24,198.51.2.0/24")?;
    for (name, options) in [("host2", ""), ("worker", "--ephemeral")] {
        let join = admin.sh(&format!("weave invite {options}"))?;
        scene.host(name)?.sh(&join)?;
    }
    Ok(())
}

/// Installs the package in a directory, and checks that its daemon has adopted the maps.
fn install(host: &Systemd<'_>, release: &str) -> Result<()> {
    let before = host.sh(MAP_IDS)?;
    ensure!(before.contains("/MACS "), "{before}");

    let printed = host.sh(&format!("dpkg -i {release}/weave_*.deb 2>&1"))?;
    let is_running =
        "test /proc/$(systemctl show --value -p MainPID weave)/exe -ef /usr/bin/weave-ctl";
    host.sh(is_running)
        .with_context(|| format!("the installed program doesn't run:\n{printed}"))?;

    let after = host.sh(MAP_IDS)?;
    let lost: Vec<_> = before
        .lines()
        .filter(|map| !after.lines().any(|kept| kept == *map))
        .collect();
    ensure!(lost.is_empty(), "these maps were not adopted: {lost:#?}");
    Ok(())
}

fn check_cluster(scene: &Scene<'_>) -> Result<()> {
    for name in scene.names() {
        let host = scene.host(name)?;
        wait_for(&format!("the state of {name}"), LIMIT, || {
            host.sh(HAS_KEPT_ALL).map(Some)
        })?;
        wait_for(&format!("the health of {name}"), LIMIT, || {
            check_health(host).map(Some)
        })?;
    }

    let admin = scene.host("host1")?;
    wait_for("the fast path", LIMIT, || {
        admin.sh("weave hosts | grep '^host2 .* fastdp'").map(Some)
    })?;
    admin
        .sh("weave hosts | grep ^worker | grep -v unencrypted")
        .map(drop)
}

/// Checks that `doctor` finds nothing to repair. It may report the packets that this test keeps
/// sending to other networks, as it does once a daemon has run for a minute.
fn check_health(host: &Systemd<'_>) -> Result<()> {
    // Status 1 means that there are findings. Status 2, an unknown state, still fails the test.
    let printed = host.sh("weave doctor --json || [ $? = 1 ]")?;
    let report: Value = serde_json::from_str(&printed)?;

    for finding in report["findings"].as_array().context("no findings")? {
        let is_about_intruders = finding["id"] == "drops-rising"
            && finding["what"].to_string().contains("(other_network)");
        ensure!(
            finding["severity"] == "note" || is_about_intruders,
            "{finding}"
        );
    }
    Ok(())
}

struct Container {
    name: String,
    netns: String,
    address: IpAddr,
    _server: echo::Server,
}

impl Container {
    fn start(host: &Systemd<'_>, name: String, options: &str) -> Result<Self> {
        host.sh(&format!(
            "docker run -d --name={name} {options} busybox sleep 86400"
        ))?;

        let format = "{{.State.Pid}} {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let found = host.sh(&format!("docker inspect -f '{format}' {name}"))?;
        let (pid, address) = found.trim().split_once(' ').context("no address")?;
        let netns = host
            .file(&format!("/proc/{pid}/ns/net"))?
            .display()
            .to_string();

        Ok(Self {
            _server: echo::Server::start(&netns, PORT, "echo")?,
            address: address.parse()?,
            name,
            netns,
        })
    }
}

/// The containers of one host.
struct HostContainers {
    /// On the default network, without rules.
    web: Container,
    /// On a named network.
    shop: Container,
    /// Closed by a policy.
    db: Container,
    /// A sandbox.
    job: Container,
}

impl HostContainers {
    fn start(host: &Systemd<'_>, host_name: &str) -> Result<Self> {
        host.sh("weave network create shop")?;

        let start =
            |kind, options: &str| Container::start(host, format!("{kind}-{host_name}"), options);
        let containers = Self {
            web: start("web", "--net=weave")?,
            shop: start("shop", "--net=shop")?,
            db: start("db", "--net=weave -l app=db")?,
            job: start(
                "job",
                &format!("--net=weave --cap-drop=NET_RAW -l weave.egress={OUTSIDE}:{PORT}"),
            )?,
        };

        host.sh(&format!(
            "weave service export 8080 {}:{PORT}",
            containers.web.name
        ))?;
        Ok(containers)
    }
}

fn flow_name(from: &Container, to: &Container) -> String {
    format!("{} -> {}", from.name, to.name)
}

fn start_traffic(hosts: &[HostContainers]) -> Result<UpgradeTraffic> {
    let mut traffic = UpgradeTraffic::default();
    for near in hosts {
        traffic.connect(
            format!("{} -> outside", near.job.name),
            &near.job.netns,
            (OUTSIDE, PORT).into(),
        )?;

        for far in hosts {
            for (from, to) in [(&near.db, &far.web), (&near.shop, &far.shop)] {
                traffic.connect(flow_name(from, to), &from.netns, (to.address, PORT).into())?;
            }
            for (from, to) in [
                (&near.web, &far.db),
                (&near.web, &far.shop),
                (&near.shop, &far.web),
                (&near.job, &far.web),
            ] {
                traffic.intrude(flow_name(from, to), &from.netns, &to.netns, to.address)?;
            }
        }
    }

    Ok(traffic)
}
