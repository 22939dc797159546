//! Containers of Docker's plugin, which is not told whose interface it makes.

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::engine::Engine;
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
