//! Tests of `weave-ctl doctor`: it finds problems and suggests commands that solve them.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weave_tests::endpoints::keep_busy;
use weave_tests::engine::directory;
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{Output, wait_for};
use weave_tests::proxied::ProxiedEngine;

const LIMIT: Duration = Duration::from_secs(120);

/// Returns the array under `key`; empty if there is none.
fn list(json: &Value, key: &str) -> Vec<Value> {
    json.get(key)
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default()
}

/// Returns the string under `key`; empty if there is none.
fn text(json: &Value, key: &str) -> String {
    json.get(key)
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned()
}

/// Returns the exit status and the findings of `doctor`.
fn run_doctor(host: &Host) -> Result<(i32, Vec<Value>)> {
    let Output { code, stdout, .. } = host.weave(&["doctor", "--json"])?;
    let json: Value = serde_json::from_str(&stdout)
        .with_context(|| format!("doctor did not print JSON: {stdout}"))?;
    Ok((code, list(&json, "findings")))
}

/// Waits for a finding. Returns its description and the suggested steps.
fn wait_finding(host: &Host, id: &str) -> Result<(String, Vec<String>)> {
    wait_for(
        &format!("the finding {id} on {}", host.name()),
        LIMIT,
        || {
            let (code, findings) = run_doctor(host)?;
            let Some(finding) = findings.iter().find(|finding| text(finding, "id") == id) else {
                anyhow::bail!("{findings:?}");
            };
            ensure!(code == 1, "exit status {code} with {findings:?}");

            let run = list(finding, "run")
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect();
            Ok(Some((text(finding, "what"), run)))
        },
    )
}

fn wait_healthy(host: &Host) -> Result<()> {
    wait_for(
        &format!("doctor to find nothing to repair on {}", host.name()),
        LIMIT,
        || {
            let output = host.weave(&["doctor"])?;
            ensure!(
                output.success() && output.stdout.ends_with("nothing to repair\n"),
                "{output}"
            );
            Ok(Some(()))
        },
    )
}

#[test]
#[ignore = "needs root"]
fn doctor_finds_an_unreachable_owner_of_addresses() {
    Plan::mesh(3).trusted().test("doctor-owner", |lab: &Lab| {
        let [first, second, third] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };

        let seed = format!(
            "seed={},{},{}",
            first.peer_name(),
            second.peer_name(),
            third.peer_name()
        );
        lab.launch_all(&["--ipalloc-init", &seed])?;
        for host in lab.hosts() {
            host.wait_connections(2, "established unencrypted fastdp")?;
        }

        lab.hosts().iter().try_for_each(wait_healthy)?;
        let (code, findings) = run_doctor(first)?;
        ensure!(code == 0 && findings.is_empty(), "{code}: {findings:?}");

        // Doctor reports the dead peer's share of the range, and the suggested `revoke` solves the
        // problem.
        third.kill_daemon()?;
        let (what, run) = wait_finding(first, "owner-unreachable")?;
        ensure!(
            what.contains("h3") && what.contains("% of the range"),
            "{what}"
        );

        let step = run.last().context("the finding suggests no command")?;
        // The command is the text before the first comma. It is run exactly as doctor prints it.
        let command = step.split(',').next().unwrap_or_default();
        ensure!(command == "weave revoke h3", "{run:?}");
        let words: Vec<&str> = command.split(' ').skip(1).collect();
        first.weave(&words)?.ok()?;
        wait_healthy(first)?;
        wait_healthy(second)
    });
}

#[test]
#[ignore = "needs root"]
fn doctor_explains_why_the_fast_path_is_not_used() {
    Plan::mesh(2).trusted().test("doctor-sleeve", |lab: &Lab| {
        let [first, second] = lab.hosts() else {
            anyhow::bail!("the lab does not have two hosts")
        };
        lab.launch_all(&[])?;
        first.wait_connections(1, "established unencrypted fastdp")?;

        let near = first.endpoint("c")?;
        let far = second.endpoint("c")?;
        let _traffic = keep_busy(&near, &far)?;

        // While VXLAN is blocked, doctor names the peer, the missing heartbeats and the ports to
        // open.
        let block = lab.block_vxlan(first, second)?;
        let (what, run) = wait_finding(first, "stuck-on-sleeve")?;
        ensure!(
            what.contains("h2 (for ") && what.contains("heartbeat"),
            "{what}"
        );
        ensure!(
            run.iter().any(|step| step.contains("UDP 6783 and 6784")),
            "{run:?}"
        );
        block.unblock()?;
        wait_healthy(first)
    });
}

/// Accepts one connection and sends an HTTP response that is not from weave.
fn serve_unrelated_response(listener: &TcpListener) -> Result<()> {
    let (mut stream, _) = listener.accept()?;
    let _request = stream.read(&mut [0; 1024])?;
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello")?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn doctor_finds_a_daemon_without_free_descriptors() {
    Plan::mesh(1).test("doctor-files", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        wait_healthy(host)?;

        let pid = host.reported_pid()?;
        host.sh(&format!("prlimit --pid {pid} --nofile=3:"))?;
        let (_, findings) = run_doctor(host)?;
        let finding = findings
            .iter()
            .find(|finding| text(finding, "id") == "out-of-files");
        let run = list(finding.with_context(|| format!("{findings:?}"))?, "run");

        host.sh(run.first().and_then(Value::as_str).context("no command")?)?;
        wait_healthy(host)
    });
}

#[test]
#[ignore = "needs root"]
fn doctor_explains_why_no_daemon_runs() {
    Plan::mesh(1).test("doctor-stopped", |lab: &Lab| {
        let host = lab.host(1)?;

        // Before the first launch, doctor says that no daemon has run here.
        let (what, _) = wait_finding(host, "daemon-not-running")?;
        ensure!(what.contains("the host is in no cluster"), "{what}");

        // After a crash, it finds the remaining bridge and suggests `launch --resume`.
        host.launch(&[])?;
        wait_healthy(host)?;
        host.kill_daemon()?;
        let (what, run) = wait_finding(host, "daemon-not-running")?;
        ensure!(what.contains("the bridge weave has"), "{what}");
        ensure!(
            run.iter()
                .any(|step| step.contains("weave launch --resume")),
            "{run:?}"
        );

        // It detects a damaged database.
        let data = host.data_dir().join("weave.redb");
        let good = std::fs::read(&data)?;
        std::fs::write(&data, "no database")?;
        wait_finding(host, "data-damaged")?;
        std::fs::write(&data, good)?;

        // It names the process (this test) that occupies the daemon's port for peers.
        let taken = wait_for("the killed daemon to release its port", LIMIT, || {
            netns::inside(host.netns(), || {
                Ok(Some(TcpListener::bind("0.0.0.0:6783")?))
            })
        })?;
        let (what, _) = wait_finding(host, "port-taken")?;
        ensure!(
            what.contains("TCP port 6783") && what.contains(&std::process::id().to_string()),
            "{what}"
        );
        drop(taken);

        // It recognises that another program answers on the port of the HTTP API.
        let other_server =
            netns::inside(host.netns(), || Ok(TcpListener::bind("127.0.0.1:6784")?))?;
        let answering = std::thread::spawn(move || serve_unrelated_response(&other_server));
        let output = host.weave(&["doctor"])?;
        ensure!(
            output.code == 2 && output.stdout.contains("not-weave"),
            "{output}"
        );
        ensure!(
            answering.join().is_ok_and(|answered| answered.is_ok()),
            "doctor sent no request to the HTTP port"
        );
        host.launch(&["--resume"])?;
        wait_healthy(host)
    });
}

#[test]
#[ignore = "needs root"]
fn fix_repairs_a_bridge_port_and_removes_a_useless_target() {
    Plan::mesh(1).test("doctor-fix", |lab: &Lab| {
        let host = lab.host(1)?;
        // The useless target is the host's own address.
        host.launch(&[&host.address().to_string()])?;
        let (container, _) = host.attached("c1")?;
        let (_, other) = host.attached("c2")?;
        container.wait_ping(other)?;

        // `--fix` puts a container's port back into the bridge. `ip -o link` prints "INDEX:
        // NAME@PEER: …", and the names of container ports start with `vethwepl`.
        let links = host
            .exec(&["ip", "-o", "link", "show", "master", "weave"])?
            .ok()?;
        let names = links
            .lines()
            .filter_map(|line| line.split([':', '@']).nth(1));
        let port = names
            .map(str::trim)
            .find(|name| name.starts_with("vethwepl"));
        let port =
            port.with_context(|| format!("the container has no port on the bridge: {links}"))?;

        // Without the daemon, nobody can tell whether the port has its rules.
        host.kill_daemon()?;
        host.exec(&["ip", "link", "set", port, "nomaster"])?.ok()?;
        wait_finding(host, "container-unplugged")?;
        let output = host.weave(&["doctor", "--fix"])?;
        ensure!(output.stdout.contains("weave launch --resume"), "{output}");
        ensure!(!host.sh("ip link show master weave")?.contains(port));

        host.launch(&["--resume"])?;
        container.wait_ping(other)?;

        // Doctor reports the target that is this host, and `--fix` removes it.
        wait_for(
            "the finding about a target that is this host",
            LIMIT,
            || {
                let (_, findings) = run_doctor(host)?;
                let found = findings
                    .iter()
                    .any(|finding| text(finding, "id") == "target-is-ourselves");
                Ok(found.then_some(()))
            },
        )?;

        let output = host.weave(&["doctor", "--fix"])?;
        let done = format!("done: forget the target {}\n", host.address());
        ensure!(output.stdout.contains(&done), "{output}");
        ensure!(
            output.success() && output.stdout.ends_with("nothing to repair\n"),
            "{output}"
        );
        ensure!(
            host.weave(&["status", "targets"])?.ok()?.trim().is_empty(),
            "the target was not removed"
        );

        container.wait_ping(other)?;
        let (code, findings) = run_doctor(host)?;
        // Doctor reports that the daemon was killed, but not as a problem.
        let left = findings
            .iter()
            .filter(|finding| text(finding, "id") != "restarted");
        ensure!(code == 0 && left.count() == 0, "{findings:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn fix_merges_address_rings_with_different_seeds() {
    Plan::mesh(2)
        .without_keys()
        .test("doctor-seeds", |lab: &Lab| {
            let [first, second] = lab.hosts() else {
                anyhow::bail!("the lab does not have two hosts")
            };
            // Each host seeds an address ring of its own, and so owns the whole range.
            for host in lab.hosts() {
                host.launch(&["--ipalloc-init", &format!("seed={}", host.peer_name())])?;
            }

            let (near, _) = first.attached("c1")?;
            // The first host has already allocated the lowest address of the range, so another one
            // is given.
            let far = second.container("c2")?;
            let address = *second
                .attach(&far, &["10.40.0.1/12"])?
                .first()
                .context("attach printed no address")?;

            // Once the hosts are connected, both report the conflict and agree that h2 must give up
            // its ring.
            first
                .weave(&["connect", &second.address().to_string()])?
                .ok()?;
            let (what, run) = wait_finding(first, "ring-conflict")?;
            ensure!(
                what.contains("h2") && what.contains("seeded by different peers"),
                "{what}"
            );
            ensure!(
                run.iter().any(|step| step.contains("doctor --fix, on h2")),
                "{run:?}"
            );

            let (_, run) = wait_finding(second, "ring-conflict")?;
            ensure!(
                run.iter().any(|step| step.contains("doctor --fix, here")),
                "{run:?}"
            );

            // `--fix` on h2 adopts the ring of h1 and keeps the address of the container on h2.
            let output = second.weave(&["doctor", "--fix"])?;
            ensure!(
                output
                    .stdout
                    .contains("done: take over the address ring of"),
                "{output}"
            );
            ensure!(
                output
                    .stdout
                    .contains(&format!("kept {} {address}/12", far.id())),
                "{output}"
            );
            wait_healthy(first)?;
            wait_healthy(second)?;
            near.wait_ping(second.attached("c3")?.1)
        });
}

/// Waits for a finding, and checks that `status` shows it in the same words.
fn wait_in_both(host: &Host, id: &str, words: &str) -> Result<()> {
    let ((what, _), status) = (wait_finding(host, id)?, host.weave(&["status"])?.ok()?);
    let is_shown = status
        .lines()
        .any(|line| line.contains("Problem: ") && line.contains(words));
    ensure!(what.contains(words) && is_shown, "{what}\n{status}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn status_and_doctor_show_the_same_faults() {
    Plan::mesh(1).test("doctor-status", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--ipalloc-default-subnet=10.32.0.0/13"])?;
        let ((sender, _), (_, other)) = (host.attached("c1")?, host.attached("c2")?);

        // Only a subnet within the default subnet causes a warning.
        let shop = host.container("shop")?;
        for (subnet, warns) in [("net:10.40.1.0/24", false), ("net:10.32.1.0/24", true)] {
            let output = host.weave(&["attach", subnet, &shop.id()])?;
            ensure!(
                output.success() && output.stderr.contains("not isolated") == warns,
                "{output}"
            );
        }
        wait_in_both(host, "subnet-not-isolated", "10.32.1.0/24")?;
        host.detach(&shop, &["net:10.32.1.0/24"])?;
        wait_healthy(host)?;
        ensure!(!host.weave(&["status"])?.ok()?.contains("Problem"));

        sender
            .exec(&["ip", "address", "add", "10.33.0.9/13", "dev", "ethwe"])?
            .ok()?;
        let _forger = sender.spawn(&["ping", "-q", "-I", "10.33.0.9", &other.to_string()])?;
        host.weave(&["service", "import", "3322", "127.0.0.1:1"])?
            .ok()?;
        wait_in_both(host, "service-failing", "127.0.0.1:1 is down")?;
        wait_in_both(host, "drops-rising", "spoofed_ip")
    });
}

#[test]
#[ignore = "needs root"]
fn doctor_finds_containers_that_are_cut_off() {
    Plan::mesh(1).test("doctor-cut", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (_, other) = host.attached("other")?;

        // New containers are no fault, although their programs are attached in another way for some
        // seconds.
        for number in 0..8 {
            host.attached(&format!("new{number}"))?;
        }

        let mut containers = Vec::new();
        for fault in [
            "link set ethwe down",
            "address flush dev ethwe",
            "route del 10.32.0.0/12",
        ] {
            let (container, _) = host.attached(&format!("c{}", containers.len()))?;
            container
                .exec(&["sh", "-c", &format!("ip {fault}")])?
                .ok()?;
            containers.push(container);
        }

        let (code, mut findings) = run_doctor(host)?;
        findings.retain(|finding| text(finding, "severity") != "note");
        let are_cut_off = findings
            .iter()
            .all(|finding| text(finding, "id") == "container-detached");
        ensure!(
            code == 1 && are_cut_off && findings.len() == containers.len(),
            "{findings:?}"
        );

        for step in findings.iter().flat_map(|finding| list(finding, "run")) {
            host.sh(step
                .as_str()
                .and_then(|step| step.split(',').next())
                .context("no command")?)?;
        }
        containers
            .iter()
            .try_for_each(|container| container.wait_ping(other))?;
        wait_healthy(host)
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn users_of_docker_learn_what_is_not_attached_or_not_isolated() {
    Plan::mesh(1).test("doctor-docker", |lab: &Lab| {
        let host = lab.host(1)?;
        let world = ProxiedEngine::start(host)?;
        world.engine.install_compose()?;
        world.launch(&[])?;

        let create = |driver: &str, subnet: &str| {
            let driver = format!("--driver={driver}");
            world
                .engine
                .docker(&["network", "create", &driver, "--subnet", subnet, "own"])
        };
        for refused in [
            create("weavemesh", "127.0.0.0/8")?,
            world.docker(&[
                "run",
                "--rm",
                "-e",
                "WEAVE_CIDR=net:10.32.0.1/32",
                "box",
                "true",
            ])?,
        ] {
            ensure!(refused.stderr.contains("cannot be used: "), "{refused}");
        }

        create("weavemesh", "10.40.0.0/24")?.ok()?;
        wait_in_both(host, "subnet-not-isolated", "10.40.0.0/24")?;
        world.engine.docker(&["network", "rm", "own"])?.ok()?;

        // The proxy leaves the network of a Compose project alone. `weave env`, Docker's client and
        // `doctor` say so.
        let project = directory(host)?.join("shop");
        std::fs::create_dir_all(&project)?;
        let services = "services: {web: {image: box, command: sleep 1000, stop_signal: SIGKILL}}\n";

        let up = |text: &str| {
            std::fs::write(project.join("docker-compose.yml"), text)?;
            let script = r#"cd "$0" && eval "$("$1" env)" && docker compose up -d"#;
            let [directory, weave] =
                [&project, host.binary()].map(|path| path.display().to_string());
            let output = host.exec(&["sh", "-c", script, &directory, &weave])?;
            ensure!(output.success(), "{output}");
            Ok(output.stderr)
        };

        let advice = "networks: {default: {external: true, name: weave}}";
        ensure!(up(services)?.contains(advice));
        ensure!(host.weave(&["doctor"])?.stdout.contains(advice));

        for (option, warns) in [
            ("--label=com.docker.compose.project=shop", true),
            ("--env=WEAVE_CIDR=", true),
            ("--env=OTHER=", false),
        ] {
            let output = world.docker(&["create", "--net=shop_default", option, "box", "true"])?;
            ensure!(
                output.success() && output.stderr.contains(advice) == warns,
                "{output}"
            );
        }

        // The advice works.
        ensure!(!up(&format!("{services}{advice}\n"))?.contains(advice));
        wait_for("the name of the service", LIMIT, || {
            Ok(host
                .weave(&["status", "dns"])?
                .ok()?
                .contains("web ")
                .then_some(()))
        })?;
        ensure!(!host.weave(&["doctor"])?.stdout.contains(advice));

        // Docker restarts a container whose only address another one has taken. No client waits for
        // the error.
        let (engine, address) = (&world.engine, "10.32.5.5/12");
        engine.run("late", "none")?;
        engine.weave(&["attach", address, "late"])?.ok()?;
        let id = world.inspect("late", "{{.Id}}")?;
        engine.docker(&["kill", "late"])?.ok()?;
        weave_tests::chaos::http::request(host, "DELETE", &format!("/ip/{id}"), LIMIT)?;
        host.attach(&host.container("other")?, &[address])?;
        engine.docker(&["start", "late"])?.ok()?;
        wait_in_both(host, "container-not-attached", &format!("{id:.12}"))
    });
}
