//! Containers of Docker's plugin, which is not told whose interface it makes.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::engine::{self, Engine, GATEWAY};
use weave_tests::lab::Plan;
use weave_tests::policy::{App, apply, network_policy};
use weave_tests::process::{LIMIT, wait_for};

/// Checks that each container has reached only its allowed target in its run with this index.
fn check_run(engine: &Engine<'_>, index: usize) -> Result<()> {
    for name in ["web", "job"] {
        let result = wait_for("the first pings", LIMIT, || {
            let log = engine.docker(&["logs", name])?.ok()?;
            Ok(log.lines().nth(index).map(str::to_owned))
        })?;
        ensure!(
            result == "allowed=0 forbidden=1",
            "{name} in run {index}: {result}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn plugin_containers_have_their_rules_from_the_first_packet() {
    Plan::mesh(2).trusted().test("pol-plugin", |lab| {
        let mut engine = Engine::start(lab.host(1)?)?;
        let other = lab.host(2)?;
        engine.launch(&["--ipalloc-init=consensus=1"])?;
        other.launch(&["--ipalloc-init=consensus=1", &engine.host().address().to_string()])?;
        engine.host().wait_connection_to(other, &["established"])?;

        let db = App::attach(other, "db")?;
        let open = App::attach(other, "open")?;
        let app = |name: &str| json!([{"podSelector": {"matchLabels": {"app": name}}}]);
        let from_web = network_policy("db", "db", json!({"ingress": [{"from": app("web")}]}));
        let to_db = network_policy("web", "web", json!({"egress": [{"to": app("db")}]}));
        apply(engine.host(), &[from_web, to_db])?;

        // No policy selects `job`.
        for (name, allowed, forbidden) in [("web", db.ip, open.ip), ("job", open.ip, db.ip)] {
            engine.sh(&format!(
                "docker run -d --name {name} -l app={name} --net weave --restart always --stop-signal KILL box sh -c '
                 ping -c1 -W1 {forbidden} >/dev/null & ping -c1 -W10 {allowed} >/dev/null; status=$?
                 wait $!; echo allowed=$status forbidden=$?; exec sleep 100000'"
            ))?;
        }
        check_run(&engine, 0)?;

        // A container that has its name is also saved.
        engine.wait_ping("job", "job.weave.local")?;
        engine.wait_ping("web", "web.weave.local")?;
        engine.stop_dockerd()?;
        engine.start_dockerd()?;
        check_run(&engine, 1)
    });
}

/// Runtime that reports the start of the container in the file `slow` only when that file is gone.
/// Meanwhile the container runs, but Docker doesn't describe it.
const SLOW_RUNTIME: &str = r#"#!/bin/sh
"$0.real" "$@" || exit
while echo "$*" | grep -qsf "${0%/*}/slow"; do sleep 0.1; done
"#;

/// Waits until a file in `directory` has content, and returns it.
fn wait_file(directory: &Path, name: &str) -> Result<String> {
    wait_for(name, LIMIT, || {
        let text = fs::read_to_string(directory.join(name));
        Ok(text.ok().filter(|text| !text.is_empty()))
    })
}

#[test]
#[ignore = "needs root"]
fn the_first_rules_of_a_host_dont_cut_off_a_starting_container() {
    Plan::mesh(1).trusted().test("pol-first", |lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&[])?;
        let server = App::attach(engine.host(), "server")?.ip;

        let files = engine::directory(engine.host())?;
        fs::copy(files.join("runtime"), files.join("runtime.real"))?;
        fs::write(files.join("runtime"), SLOW_RUNTIME)?;

        let shared = files.join("shared");
        let id = engine.sh(&format!(
            "docker create --name job --net weave -v {}:/shared -w /shared box sh -c '
             echo >started; until [ -e go ]; do sleep 0.1; done
             ping -c1 -W10 {server} && ping -c1 -W10 {GATEWAY}; echo $? >status'",
            shared.display()
        ))?;
        fs::write(files.join("slow"), format!("start {}", id.trim()))?;
        engine.sh("docker start job >/dev/null 2>&1 &")?;
        wait_file(&shared, "started")?;

        engine
            .sh("docker run -d --net weave --cap-drop NET_RAW -l weave.egress= box sleep 9999")?;
        fs::write(shared.join("go"), "")?;
        let status = wait_file(&shared, "status")?;
        fs::remove_file(files.join("slow"))?;
        ensure!(status.trim() == "0", "a first packet was lost");
        Ok(())
    });
}
