//! Packages for Docker, built from the files on this machine: the managed plugin in a swarm of two
//! hosts (cli.md 8.6: 850_plugin_v2_cross_hosts_2), and the container image.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weave_image as image;
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{self, LIMIT, wait_for};

/// Time limit for compressing the plugin, which is slow on a busy machine.
const COMPRESSION_LIMIT: Duration = Duration::from_secs(900);

/// Returns the IPv4 address of the container's interface `ethwe0`, without the prefix length.
fn address(engine: &Engine, container: &str) -> Result<String> {
    let shown = engine
        .docker(&[
            "exec", container, "ip", "-o", "-4", "address", "show", "dev", "ethwe0",
        ])?
        .ok()?;
    let cidr = shown.split_whitespace().find(|word| word.contains('/'));
    let address = cidr.and_then(|cidr| cidr.split('/').next());
    Ok(address
        .with_context(|| format!("ethwe0 has no address: {shown}"))?
        .to_owned())
}

#[test]
#[ignore = "needs root"]
fn a_swarm_service_on_two_hosts_uses_the_managed_plugin() {
    Plan::mesh(2).test("pluginv2", |lab: &Lab| {
        let engines = [Engine::start(lab.host(1)?)?, Engine::start(lab.host(2)?)?];
        let [first, second] = &engines;
        let manager = lab.host(1)?.address().to_string();

        // Swarm needs port 2377 for cluster management and port 7946 for gossip between nodes.
        for engine in &engines {
            for (protocol, port) in [("tcp", 2377), ("tcp", 7946), ("udp", 7946)] {
                engine.host().open_port(protocol, port)?;
            }
        }

        first.docker(&["swarm", "init", "--advertise-addr", &manager])?
            .ok()?;
        let token = first.docker(&["swarm", "join-token", "--quiet", "worker"])?.ok()?;
        second.docker(&[
            "swarm",
            "join",
            "--token",
            token.trim(),
            &format!("{manager}:2377"),
        ])?
        .ok()?;

        // Both hosts enable the plugin, in parallel because creating it is slow.
        let plugin_dir = directory(lab.host(1)?)?.join("managed");
        image::rootfs(&plugin_dir.join("rootfs"), lab.host(1)?.binary())?;
        image::add_plugin_config(&plugin_dir)?;
        std::thread::scope(|scope| {
            let enabling = engines
                .each_ref()
                .map(|engine| scope.spawn(|| enable_plugin(engine, &plugin_dir)));
            enabling.into_iter().try_for_each(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|_| bail!("a thread that enables the plugin panicked"))
            })
        })?;

        // Docker waits for the plugin's socket only, which exists before the daemon is ready.
        let status = wait_for("the daemon in the plugin", LIMIT, || {
            lab.host(1)?.weave(&["status"])?.ok().map(Some)
        })?;
        ensure!(status.contains("Service: plugin (v2)\n"), "{status}");
        // The host's commands can make changes, and no API listens beyond the host.
        lab.host(1)?.weave(&["forget", "172.30.0.77"])?.ok()?;
        let listening = lab.host(1)?.sh("ss -Hltn '( sport = 6782 or sport = 6784 )'")?;
        ensure!(listening.matches(" 127.0.0.1:678").count() == listening.lines().count(), "{listening}");
        // The managed plugin learns from Docker which hosts are in the swarm.
        lab.host(2)?.wait_connections(1, "established")?;

        // A global service runs one container on each host, and these reach each other over the
        // plugin's network.
        first.docker(&[
            "network",
            "create",
            "--driver=weave:test",
            "--subnet=10.50.0.0/24",
            "net",
        ])?
        .ok()?;
        #[rustfmt::skip]
        first.docker(&["service", "create", "--detach", "--no-resolve-image", "--name=web", "--mode=global",
                     "--network=net", "box", "sleep", "100000"])?.ok()?;

        let mut found = Vec::new();
        for engine in &engines {
            found.push(wait_for("the service's container", LIMIT, || {
                let ids = engine.docker(&["ps", "--quiet", "--filter", "name=web"])?.ok()?;
                let Some(id) = ids.lines().next() else {
                    return Ok(None);
                };
                Ok(Some((id.to_owned(), address(engine, id)?)))
            })?);
        }

        let [(id, _), (_, target)] = found.as_slice() else {
            unreachable!()
        };
        first.wait_ping(id, target)
    });
}

/// Creates the managed plugin `weave:test` from `plugin_dir`, configures it for the engine's host
/// and enables it.
fn enable_plugin(engine: &Engine, plugin_dir: &Path) -> Result<()> {
    let host = engine.host();
    // The Docker client compresses the plugin on a single core.
    let mut create = host.command("docker")?;
    create
        .args(["plugin", "create", "weave:test"])
        .arg(plugin_dir);
    process::run(&mut create, COMPRESSION_LIMIT)?.ok()?;

    let docker = format!(
        "docker.source={}",
        directory(host)?.join("docker.sock").display()
    );
    // The hosts of a lab have the same machine ID, so their default peer names would be the same.
    let args = format!("EXTRA_ARGS=--name {}", host.peer_name());
    // The plugin puts its socket into the directory `weave` there.
    let run = directory(host)?.join("host-run");
    std::fs::create_dir_all(&run)?;
    let socket = host.run_dir().join("control.sock");
    std::fs::create_dir_all(host.run_dir())?;
    std::os::unix::fs::symlink(run.join("weave/control.sock"), socket)?;
    let run = format!("run.source={}", run.display());
    engine
        .docker(&["plugin", "set", "weave:test", &docker, &run, &args])?
        .ok()?;

    engine
        .docker(&["plugin", "enable", "weave:test"])?
        .ok()
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn the_container_image_runs_the_daemon() {
    Plan::mesh(1).test("image", |lab: &Lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        let directory = directory(host)?;

        let (rootfs, to) = (directory.join("rootfs"), directory.join("image.tar"));
        image::rootfs(&rootfs, host.binary())?;
        image::archive(
            &rootfs,
            "weave:test",
            image::HOST_ARCH,
            &image::weave_container(),
            &to,
        )?;
        engine
            .docker(&["load", "--input", &to.display().to_string()])?
            .ok()?;

        // The daemon runs in a privileged container and uses the fast path.
        let mount = |path: &Path, to: &str| format!("--volume={}:{to}", path.display());
        #[rustfmt::skip]
        engine.docker(&["run", "--detach", "--name=weave", "--privileged", "--net=host", "--pid=host",
                        &mount(&directory.join("docker.sock"), "/var/run/docker.sock"),
                        &mount(&directory.join("plugins"), "/run/docker/plugins"),
                        &mount(&host.data_dir(), "/var/lib/weave"), "--volume=/sys/fs/bpf:/sys/fs/bpf",
                        "weave:test", "launch", "--name", &host.peer_name()])?.ok()?;
        let status = wait_for("the daemon in the container", LIMIT, || {
            host.weave(&["status"])?.ok().map(Some)
        })?;
        ensure!(
            status.contains("Program: loaded"),
            "the fast path is not in use: {status}"
        );

        // `weave attach`, run in the daemon's container, connects other containers.
        let weave = |args: &[&str]| {
            engine
                .docker(&[&["exec", "weave", "weave"][..], args].concat())?
                .ok()
        };
        let mut addresses = Vec::new();
        for name in ["first", "second"] {
            engine.run(name, "none")?;
            addresses.push(weave(&["attach", name])?.trim().to_owned());
        }
        engine.wait_ping("first", addresses.last().context("no container was attached")?)?;

        // The network plugin and `weave expose` also work from the daemon's container.
        engine.run("third", "weave")?;
        engine.wait_ping("third", addresses.first().context("no container was attached")?)?;
        weave(&["expose"])?;
        Ok(())
    });
}
