//! The CNI plugin and its installed configuration under real clients: cnitool, containerd's CRI and
//! podman. The calls of Nomad are replayed.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::cri::{self, Containerd};
use weave_tests::echo::{Client, Protocol, Server};
use weave_tests::endpoints::{Endpoint, both_families};
use weave_tests::engine::{self, need};
use weave_tests::lab::{Host, Lab, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, run, wait_for};
use weave_tests::runtime::{Runtime, address};

/// Address that users choose in these tests.
const CHOSEN: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 77);

/// Runs a test with the plugins on one host. The other arguments of `body` are a second host and a
/// container there.
fn test(name: &str, body: impl FnOnce(&Runtime<'_>, &Host, &Endpoint) -> Result<()>) {
    Plan::mesh(2)
        .dual_stack()
        .underlay(Underlay::Both)
        .test(name, |lab: &Lab| {
            let (host, other) = (lab.host(1)?, lab.host(2)?);
            let runtime = Runtime::new(host)?;
            runtime.add_reference_plugins()?;
            host.enable_forwarding()?;
            lab.launch_all(&["--ip-annotation"])?;

            body(&runtime, other, &other.endpoint("far")?)?;
            wait_for("the release of all containers", LIMIT, || {
                runtime.check_empty().map(Some)
            })
        });
}

/// Waits until a network namespace can connect to port 8080 of a host, over IPv4 and IPv6.
fn wait_published(client: &str, host: &Host) -> Result<()> {
    for address in host.both_families()? {
        wait_for(
            &format!("a connection from {client} to {address}"),
            LIMIT,
            || {
                netns::inside(client, || {
                    Ok(Some(TcpStream::connect_timeout(
                        &(address, 8080).into(),
                        Duration::from_secs(1),
                    )?))
                })
            },
        )?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root, cnitool"]
fn cnitool_adds_checks_and_deletes() {
    test("cnitool", |runtime, _, Endpoint { container: far, .. }| {
        let host = runtime.host();
        let program = weave_tests::lab::target_dir().join("tools/cnitool");
        ensure!(
            program.exists(),
            "has no cnitool: a complete `cargo xtask test` builds it"
        );

        let pod = host.container("pod")?;
        let cnitool = |verb: &str| {
            // cnitool keeps results in /var/lib/cni, so a private mount namespace puts the test's
            // directory at /var/lib.
            let script = "mount --bind \"$0\" /var/lib && exec \"$@\"";
            let mut command = host.command("unshare")?;
            command
                .args(["--mount", "sh", "-c", script])
                .arg(engine::directory(host)?)
                .arg(&program)
                .args([verb, "weave"])
                .arg(netns::path(pod.netns()))
                .env("CNI_PATH", runtime.bin())
                .env("NETCONFPATH", runtime.conf())
                .env(
                    "CAP_ARGS",
                    json!({"ips": [CHOSEN], "mac": "02:00:00:00:00:77"}).to_string(),
                );
            run(&mut command, LIMIT)
        };

        // `add` uses the addresses in `CAP_ARGS`, and fails if it is repeated.
        let result: Value = serde_json::from_str(&cnitool("add")?.ok()?)?;
        ensure!(
            result["interfaces"][1]["mac"] == "02:00:00:00:00:77",
            "{result}"
        );
        far.wait_ping(CHOSEN)?;
        cnitool("add")?.fails_with(1)?;

        // `check` succeeds until the interface is set down.
        cnitool("check")?.ok()?;
        pod.exec(&["ip", "link", "set", "eth0", "down"])?.ok()?;
        let why = cnitool("check")?.fails_with(1)?;
        ensure!(why.contains("has lost"), "{why}");

        // `del` may be repeated.
        cnitool("del")?.ok()?;
        cnitool("del")?.ok().map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn containerd_attaches_pods() {
    test("cri", |runtime, _, Endpoint { container: far, .. }| {
        let host = runtime.host();
        let containerd = Containerd::start(host, runtime.bin(), &runtime.conf())?;

        // Pods are reachable from another host. An annotation chooses the address.
        let annotation = [("weave.works/ip", &*CHOSEN.to_string())];
        let (plain, chosen) = (
            containerd.run_pod("plain", &[])?,
            containerd.run_pod("chosen", &annotation)?,
        );
        ensure!(containerd.addresses(&chosen)? == both_families(CHOSEN));
        for address in [containerd.addresses(&plain)?, both_families(CHOSEN)].concat() {
            far.wait_ping(address)?;
        }

        // A pod can be removed while no daemon runs. The other one keeps its address.
        host.kill_daemon()?;
        containerd.remove_pod(&plain)?;
        host.launch(&["--resume"])?;
        let refused = containerd
            .run_pod("twin", &annotation)
            .err()
            .context("two pods have one address")?;
        ensure!(refused.to_string().contains("already owned"), "{refused}");
        far.wait_ping(CHOSEN)?;
        containerd.remove_pod(&chosen)
    });
}

#[test]
#[ignore = "needs root, podman 4"]
fn podman_attaches_containers() {
    test(
        "podman",
        |runtime,
         other,
         Endpoint {
             container: far,
             ip: far_address,
         }| {
            need("podman")?;
            let host = runtime.host();
            let (namespaces, directory) = (cri::namespaces(host)?, engine::directory(host)?);
            let (bin, conf, file) = (
                runtime.bin(),
                runtime.conf(),
                directory.join("containers.conf"),
            );
            let config = format!(
                r#"containers = {{ default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"] }}
            engine = {{ cgroup_manager = "cgroupfs", events_logger = "none", runtime = "runc" }}
            network = {{ network_backend = "cni", cni_plugin_dirs = [{bin:?}], network_config_dir = {conf:?} }}"#
            );
            fs::write(&file, config)?;

            let podman = |args: &str| {
                let mut command = namespaces.command("podman")?;
                command
                    .env("CONTAINERS_CONF", &file)
                    .env("STORAGE_DRIVER", "vfs");
                run(command.args(args.split(' ')), LIMIT)?.ok()
            };
            ensure!(
                podman("--version")?.contains("version 4."),
                "has no podman 4; later ones have no CNI"
            );

            // A container has the chosen address, which podman reports, and a published port.
            // `rest` holds the arguments that both `podman run` commands share.
            let rest = format!(
                "--network weave --cgroup-parent /{} --rootfs {}/image /bin/busybox",
                host.netns(),
                directory.display()
            );
            podman(&format!(
                "run --detach --name web --ip {CHOSEN} --publish 8080:80 {rest} httpd -f"
            ))?;
            far.wait_ping(CHOSEN)?;
            wait_published(other.netns(), host)?;
            let reported =
                podman("inspect --format {{.NetworkSettings.Networks.weave.IPAddress}} web")?;
            ensure!(reported.trim() == CHOSEN.to_string(), "{reported}");

            // A container reaches a container on another host.
            podman(&format!(
                "run --rm --cap-add net_raw {rest} ping -c 1 -W 60 {far_address}"
            ))?;

            // Commands ask podman for names that the daemon does not know.
            podman("rename web shop")?;
            let mut ps = namespaces.command("weave-ctl")?;
            ps.env("CONTAINERS_CONF", &file)
                .env("STORAGE_DRIVER", "vfs");
            let listed = run(ps.args(["ps", "shop"]), LIMIT)?.ok()?;
            ensure!(listed.contains(&format!(" {CHOSEN}/")), "{listed}");
            podman("rm --force --time 0 shop").map(drop)
        },
    );
}

/// Nomad calls the plugins through go-cni (client/allocrunner/networking_cni.go): the container ID
/// is that of the allocation, each port is mapped for TCP and UDP, and the keys of a mapping start
/// with capitals.
#[test]
#[ignore = "needs root"]
fn calls_of_nomad_are_replayed() {
    test(
        "nomad",
        |runtime, other, Endpoint { container: far, .. }| {
            let host = runtime.host();
            let list: Value =
                serde_json::from_slice(&fs::read(runtime.conf().join("10-weave.conflist"))?)?;
            let ports = ["tcp", "udp"].map(
            |protocol| json!({"HostPort": 8080, "ContainerPort": 80, "Protocol": protocol, "HostIP": ""}),
        );
            let id = "5c1f2a7e-93d4-6b0a-1e58-7f3c9d20b6a4";
            let args = format!(
                "IgnoreUnknown=true;NOMAD_REGION=global;NOMAD_NAMESPACE=default;NOMAD_JOB_ID=shop;NOMAD_GROUP_NAME=web;NOMAD_ALLOC_ID={id}"
            );

            // Calls the plugin at `position` in the installed list: 0 is weave-net, 1 is portmap.
            let call = |command, position: usize, path: &str, previous: &Value| {
                let mut config = list["plugins"][position].clone();
                for key in ["name", "cniVersion"] {
                    config[key] = list[key].clone();
                }
                config["prevResult"] = previous.clone();
                if config["capabilities"]["portMappings"] == true {
                    config["runtimeConfig"] = json!({"portMappings": ports});
                }
                let variables = [
                    ("CNI_COMMAND", command),
                    ("CNI_CONTAINERID", id),
                    ("CNI_NETNS", path),
                    ("CNI_IFNAME", "eth0"),
                    ("CNI_ARGS", &args),
                ];
                runtime
                    .run(
                        config["type"].as_str().context("no type")?,
                        &variables,
                        &config,
                    )?
                    .ok()
            };

            // ADD runs through the list in order, and passes each result on to the next plugin.
            let task = host.container("task")?;
            let path = format!("/var/run/netns/{}", task.netns());
            let result = call("ADD", 1, &path, &call("ADD", 0, &path, &Value::Null)?)?;
            // Nomad registers the first address of the interface that has a sandbox.
            ensure!(
                result["interfaces"][1]["sandbox"] == path && result["ips"][0]["interface"] == 1,
                "{result}"
            );
            far.wait_ping(address(&result)?)?;

            // The published port is reachable from another host, this host, the task itself, and a
            // container beside it.
            let _server = Server::start(task.netns(), 80, "task")?;
            let (neighbour, _) = runtime.attached("neighbour")?;
            for client in [other.netns(), host.netns(), task.netns(), neighbour.netns()] {
                wait_published(client, host)?;
            }
            for (server, client) in host
                .both_families()?
                .into_iter()
                .zip(other.both_families()?)
            {
                let answer =
                    Client::reach(other.netns(), Protocol::Tcp, (server, 8080).into(), "task")?
                        .request()?;
                ensure!(answer.client == client, "{answer:?}");
            }

            ensure!(
                result["dns"]["nameservers"] == json!([result["ips"][0]["gateway"]]),
                "{result}"
            );
            runtime
                .call(
                    "DEL",
                    &neighbour,
                    "eth0",
                    &weave_tests::runtime::config("1.0.0"),
                )?
                .ok()?;

            // DEL runs in reverse order. It must succeed if only an empty file is left of the
            // network namespace, which can happen with Nomad's Docker driver.
            let left = host.run_dir().join("netns");
            fs::write(&left, "")?;
            for position in [1, 0] {
                call("DEL", position, &left.to_string_lossy(), &result)?;
            }
            Ok(())
        },
    );
}
