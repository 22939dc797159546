//! Tests of `weave-ctl doctor`: it finds problems and suggests commands that solve them.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{Output, wait_for};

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
    let json: Value =
        serde_json::from_str(&stdout).with_context(|| format!("doctor did not print JSON: {stdout}"))?;
    Ok((code, list(&json, "findings")))
}

/// Waits for a finding. Returns its description and the suggested steps.
fn wait_finding(host: &Host, id: &str) -> Result<(String, Vec<String>)> {
    wait_for(&format!("the finding {id} on {}", host.name()), LIMIT, || {
        let (code, findings) = run_doctor(host)?;
        let Some(finding) = findings.iter().find(|finding| text(finding, "id") == id) else {
            anyhow::bail!("{findings:?}");
        };
        ensure!(code == 1, "exit status {code} with {findings:?}");
        let run = list(finding, "run");
        let run = run.iter().filter_map(Value::as_str).map(str::to_owned).collect();
        Ok(Some((text(finding, "what"), run)))
    })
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
fn doctor_finds_an_unreachable_owner_of_addresses() {
    Plan::mesh(3).test("doctor-owner", |lab: &Lab| {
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
            host.wait_connections(2, "established fastdp")?;
        }
        lab.hosts().iter().try_for_each(wait_healthy)?;
        let (code, findings) = run_doctor(first)?;
        ensure!(code == 0 && findings.is_empty(), "{code}: {findings:?}");

        // Doctor reports the dead peer's share of the range, and the suggested `rmpeer` solves the problem.
        third.kill_daemon()?;
        let (what, run) = wait_finding(first, "owner-unreachable")?;
        ensure!(what.contains("h3") && what.contains("% of the range"), "{what}");
        let step = run.first().context("the finding suggests no command")?;
        // The command is the text before the first comma. It is run exactly as doctor prints it.
        let command = step.split(',').next().unwrap_or_default();
        ensure!(command == "weave rmpeer h3", "{run:?}");
        let words: Vec<&str> = command.split(' ').skip(1).collect();
        first.weave(&words)?.ok()?;
        wait_healthy(first)?;
        wait_healthy(second)
    });
}

#[test]
fn doctor_explains_why_the_fast_path_is_not_used() {
    Plan::mesh(2).test("doctor-sleeve", |lab: &Lab| {
        let [first, second] = lab.hosts() else {
            anyhow::bail!("the lab does not have two hosts")
        };
        lab.launch_all(&[])?;
        first.wait_connections(1, "established fastdp")?;

        // While VXLAN is blocked, doctor names the peer, the missing heartbeats and the ports to open.
        let block = lab.block_vxlan(first, second)?;
        let (what, run) = wait_finding(first, "stuck-on-sleeve")?;
        ensure!(what.contains("h2 (for ") && what.contains("heartbeat"), "{what}");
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
fn doctor_explains_why_no_daemon_runs() {
    Plan::mesh(1).test("doctor-stopped", |lab: &Lab| {
        let host = lab.host(1)?;

        // Before the first launch, doctor says that no daemon has run here.
        let (what, _) = wait_finding(host, "daemon-not-running")?;
        ensure!(what.contains("none has run here before"), "{what}");

        // After a crash, it finds the remaining bridge and suggests `launch --resume`.
        host.launch(&[])?;
        wait_healthy(host)?;
        host.kill_daemon()?;
        let (what, run) = wait_finding(host, "daemon-not-running")?;
        ensure!(what.contains("the bridge weave has"), "{what}");
        ensure!(
            run.iter().any(|step| step.contains("weave launch --resume")),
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
            netns::inside(host.netns(), || Ok(Some(TcpListener::bind("0.0.0.0:6783")?)))
        })?;
        let (what, _) = wait_finding(host, "port-taken")?;
        ensure!(
            what.contains("TCP port 6783") && what.contains(&std::process::id().to_string()),
            "{what}"
        );
        drop(taken);

        // It recognises that another program answers on the port of the HTTP API.
        let other_server = netns::inside(host.netns(), || Ok(TcpListener::bind("127.0.0.1:6784")?))?;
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
fn fix_repairs_a_bridge_port_and_removes_a_useless_target() {
    Plan::mesh(1).test("doctor-fix", |lab: &Lab| {
        let host = lab.host(1)?;
        // The useless target is the host's own address.
        host.launch(&[&host.address().to_string()])?;
        let (one, _) = host.attached("c1")?;
        let (_, other) = host.attached("c2")?;
        one.wait_ping(other)?;

        // `--fix` puts a container's port back into the bridge. `ip -o link` prints "INDEX: NAME@PEER: …", and the
        // names of container ports start with `vethwepl`.
        let links = host
            .exec(&["ip", "-o", "link", "show", "master", "weave"])?
            .ok()?;
        let names = links.lines().filter_map(|line| line.split([':', '@']).nth(1));
        let port = names.map(str::trim).find(|name| name.starts_with("vethwepl"));
        let port = port.with_context(|| format!("the container has no port on the bridge: {links}"))?;
        // A running daemon would repair this itself.
        host.kill_daemon()?;
        host.exec(&["ip", "link", "set", port, "nomaster"])?.ok()?;
        wait_finding(host, "container-unplugged")?;
        let output = host.weave(&["doctor", "--fix"])?;
        let done = format!("done: put {port} into the bridge again\n");
        ensure!(output.stdout.contains(&done), "{output}");
        host.launch(&["--resume"])?;
        one.wait_ping(other)?;

        // Doctor reports the target that is this host, and `--fix` removes it.
        wait_for("the finding about a target that is this host", LIMIT, || {
            let (_, findings) = run_doctor(host)?;
            let found = findings
                .iter()
                .any(|finding| text(finding, "id") == "target-is-ourselves");
            Ok(found.then_some(()))
        })?;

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
        one.wait_ping(other)?;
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
fn fix_merges_address_rings_with_different_seeds() {
    Plan::mesh(2).test("doctor-seeds", |lab: &Lab| {
        let [first, second] = lab.hosts() else {
            anyhow::bail!("the lab does not have two hosts")
        };
        // Each host seeds an address ring of its own, and so owns the whole range.
        for host in lab.hosts() {
            host.launch(&["--ipalloc-init", &format!("seed={}", host.peer_name())])?;
        }
        let (one, _) = first.attached("c1")?;
        // The first host has already allocated the lowest address of the range, so another subnet is used.
        let two = second.container("c2")?;
        let address = *second
            .attach(&two, &["net:10.40.0.0/24"])?
            .first()
            .context("attach printed no address")?;

        // Once the hosts are connected, both report the conflict and agree that h2 must give up its ring.
        first.weave(&["connect", &second.address().to_string()])?.ok()?;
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
            output.stdout.contains("done: take over the address ring of"),
            "{output}"
        );
        ensure!(
            output.stdout.contains(&format!("kept {} {address}/24", two.id())),
            "{output}"
        );
        wait_healthy(first)?;
        wait_healthy(second)?;
        one.wait_ping(second.attached("c3")?.1)
    });
}
