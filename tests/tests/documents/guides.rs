//! The tutorial and the guides, each with what it expects. Some share a cluster, to save time.

use anyhow::{Result, ensure};
use weave_tests::lab::{HostPlacement, Plan};
use weave_tests::release::Release;

use super::page::Page;
use super::reader::{Machines as _, follow};
use super::scene::{LAPTOP, Scene, THREE_HOSTS, TWO_HOSTS};

#[test]
#[ignore = "needs root, dpkg"]
fn getting_started() {
    Plan::mesh(2).test("tutorial", |lab| {
        let scene = Scene::boot(lab, &TWO_HOSTS)?;
        scene.prepare("docker")?;
        follow(&scene, &Page::read("docs/tutorials/getting-started.md")?)
    });
}

#[test]
#[ignore = "needs root, dpkg, Compose 2, server programs"]
fn compose_on_three_servers() {
    Plan::mesh(4).test("guide-compose", |lab| {
        let scene = Scene::boot(lab, &[&THREE_HOSTS[..], &[LAPTOP]].concat())?;
        scene.install_compose()?;
        scene.install_servers()?;
        scene.prepare("acme")?;
        scene.prepare("compose")?;

        follow(&scene, &Page::read("docs/guides/compose.md")?)
    });
}

#[test]
#[ignore = "needs root, dpkg, Compose 2, server programs"]
fn https_for_several_projects() {
    Plan::mesh(3).test("guide-https", |lab| {
        let scene = Scene::boot(
            lab,
            &[
                ("cloud", HostPlacement::Public),
                ("home", HostPlacement::Filtering),
                LAPTOP,
            ],
        )?;
        scene.install_compose()?;
        scene.install_servers()?;
        scene.prepare("acme")?;
        scene.prepare("https")?;

        follow(&scene, &Page::read("docs/guides/https.md")?)
    });
}

#[test]
#[ignore = "needs root, dpkg"]
fn sandbox_and_troubleshooting() {
    Plan::mesh(2).test("guide-sandbox", |lab| {
        let scene = Scene::boot(lab, &TWO_HOSTS)?;
        scene.prepare("docker")?;
        scene.create_cluster()?;

        let sandbox = follow(&scene, &Page::read("docs/guides/sandbox.md")?);
        let troubleshooting = follow(&scene, &Page::read("docs/guides/troubleshooting.md")?);
        sandbox.and(troubleshooting)
    });
}

#[test]
#[ignore = "needs root, dpkg"]
fn backup_upgrade_and_monitoring() {
    Plan::mesh(2).test("guide-backup", |lab| {
        let scene = Scene::boot(lab, &TWO_HOSTS)?;
        scene.prepare("docker")?;
        scene.create_cluster()?;

        let host = scene.host("host1")?;
        host.sh("docker run -d --net=weave --name=web nginx")?;
        follow(&scene, &Page::read("docs/guides/backup.md")?)?;

        let links = host.sh("weave stop >&2; weave restore /root/host1.backup --confirm >&2 && ip -brief link show master weave")?;
        let ports: Vec<&str> = links.lines().filter(|port| port.starts_with("vethwl")).collect();
        ensure!(!ports.is_empty() && !ports.iter().any(|port| port.contains("DOWN")), "{links}");
        let findings = host.run(&["weave", "doctor", "--json"])?.findings()?;
        ensure!(!findings.contains("changed-by-others"), "{findings}");

        host.sh("rm /root/weave_*.deb")?;
        let newer = Release::make(lab.host(1)?, "deb", 2)?;
        scene.copy(newer.file(".deb")?, "/root")?;
        follow(&scene, &Page::read("docs/guides/upgrading.md")?)?;
        follow(&scene, &Page::read("docs/guides/monitoring.md")?)
    });
}

#[test]
#[ignore = "needs root, dpkg, server programs"]
fn home_and_cloud() {
    Plan::mesh(3).test("guide-home", |lab| {
        let servers = [
            ("cloud", HostPlacement::Public),
            ("home", HostPlacement::Filtering),
            ("office", HostPlacement::Filtering),
        ];
        let scene = Scene::boot(lab, &servers)?;
        scene.install_servers()?;
        scene.prepare("home-and-cloud")?;
        follow(&scene, &Page::read("docs/guides/home-and-cloud.md")?)
    });
}

#[test]
#[ignore = "needs root, dpkg"]
fn leaving_weave_net() {
    Plan::mesh(2).test("guide-migrate", |lab| {
        let scene = Scene::boot(lab, &TWO_HOSTS)?;
        scene.copy("tests/data/weave-net/h1.db", "/root")?;
        scene.copy("tests/data/weave-net/10-weave.conflist", "/root")?;
        scene.prepare("migrating")?;
        follow(&scene, &Page::read("docs/guides/migrating.md")?)
    });
}

#[test]
#[ignore = "needs root, dpkg, provisioning tools, server programs"]
fn autoscaling_with_cloud_init() {
    Plan::mesh(2).test("guide-workers", |lab| {
        let scene = Scene::boot(
            lab,
            &[
                ("host1", HostPlacement::Public),
                ("worker", HostPlacement::Filtering),
            ],
        )?;
        scene.install_provisioning_tools()?;
        scene.prepare("autoscaling")?;
        follow(&scene, &Page::read("docs/guides/autoscaling.md")?)?;
        check_no_secret_was_seen(&scene)
    });
}

#[test]
#[ignore = "needs root, dpkg, provisioning tools, server programs"]
fn a_cluster_with_ansible() {
    Plan::mesh(4).test("guide-ansible", |lab| {
        let mut servers = THREE_HOSTS.to_vec();
        servers.push(("laptop", HostPlacement::Filtering));

        let scene = Scene::boot(lab, &servers)?;
        scene.install_provisioning_tools()?;
        scene.copy("contrib/ansible/weave.yml", "/root")?;
        scene.prepare("ansible")?;

        follow(&scene, &Page::read("docs/guides/ansible.md")?)?;
        check_no_secret_was_seen(&scene)
    });
}

/// Searches the journal, and the logs and process lists that the scene's scripts collect.
fn check_no_secret_was_seen(scene: &Scene<'_>) -> Result<()> {
    for name in scene.names() {
        let seen = scene
            .host(name)?
            .sh("journalctl --output=export; cat /run/seen/*")?;
        ensure!(
            seen.contains("/lib/systemd/systemd\0"),
            "{name} has recorded no processes"
        );

        let leak = seen
            .split(['\n', '\0'])
            .find(|line| line.contains("WEAVE1-") || line.contains("WEAVE-RECOVERY-"));
        ensure!(leak.is_none(), "{name} has shown a secret: {leak:?}");
    }
    Ok(())
}
