//! Names on named networks, and the health of replicas (control.md 2.9).

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Options of a replica that is healthy while it has the file `/ok`. As the first process, `sleep`
/// ignores its stop signal.
const REPLICA: &str = "--network-alias Api --network-alias api.example.com --stop-signal QUIT --stop-timeout 0 --health-cmd 'test -e /ok' --health-interval 1s --health-retries 1";

/// Starts a container, and returns its address.
fn run(engine: &Engine<'_>, name: &str, network: &str, options: &str) -> Result<String> {
    engine.sh(&format!(
        "docker run -d --name {name} --net {network} {options} box sleep 9999"
    ))?;
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let printed = engine.sh(&format!("docker inspect --format '{format}' {name}"))?;
    Ok(printed.trim().to_owned())
}

/// Waits until the container `client` gets exactly these addresses for a name.
fn wait_answer(engine: &Engine<'_>, name: &str, expected: &[&str]) -> Result<()> {
    wait_for(&format!("{expected:?} for {name}"), LIMIT, || {
        let answer = engine.docker(&["exec", "client", "busybox", "nslookup", "-type=a", name])?;
        let found: BTreeSet<_> = answer
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix("Address: "))
            .collect();
        let expected: BTreeSet<_> = expected.iter().copied().collect();
        ensure!(found == expected, "{answer}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn names_follow_networks_and_health() {
    Plan::mesh(2).test("netnames", |lab: &Lab| {
        let first = Engine::start(lab.host(1)?)?;
        let second = Engine::start(lab.host(2)?)?;
        let options = [
            "--ipalloc-init=consensus=2",
            "--ipalloc-default-subnet=10.32.0.0/13",
            "--resolv-conf=/dev/null",
        ];
        first.launch(&options)?;
        second.launch(&[
            options[0],
            options[1],
            options[2],
            &first.host().address().to_string(),
        ])?;

        for (engine, name) in [(&first, "back"), (&second, "back"), (&second, "other")] {
            engine.weave(&["network", "create", name])?.ok()?;
        }

        let stranger = run(
            &second,
            "stranger",
            "other",
            "--network-alias api --stop-timeout 0",
        )?;
        let near = run(&first, "near", "back", REPLICA)?;
        let far = run(&second, "far", "back", REPLICA)?;
        run(
            &first,
            "client",
            "back",
            "--link far:database --stop-timeout 0",
        )?;

        // No replica is healthy yet.
        wait_answer(&first, "api.", &[&near, &far])?;
        wait_answer(&first, "database.", &[&far])?;
        wait_answer(&first, "far.back.", &[&far])?;
        wait_answer(&first, "stranger.weave.local.", &[])?;
        let of_host = first
            .weave(&["dns-lookup", "api.other.weave.local"])?
            .ok()?;
        ensure!(of_host.trim() == stranger, "{of_host}");
        let reverse = first.docker(&["exec", "client", "busybox", "nslookup", &far])?;
        ensure!(reverse.stdout.contains("far.back"), "{reverse}");

        // A member needs no grant for a name with dots, but the name is only for the network, and
        // opens no sandbox.
        wait_answer(&first, "api.example.com.", &[&near, &far])?;
        let of_host = first
            .weave(&["dns-lookup", "api.example.com.back.weave.local"])?
            .ok()?;
        ensure!(!of_host.contains(&far), "{of_host}");

        run(
            &first,
            "job",
            "back",
            "--cap-drop NET_RAW --label weave.egress=api.example.com,client --stop-timeout 0",
        )?;
        let lookup = |name| first.docker(&["exec", "job", "busybox", "nslookup", "-type=a", name]);
        wait_for("the sandbox's names", LIMIT, || {
            lookup("client.")?.ok().map(Some)
        })?;
        for name in ["api.example.com.", "api.example.com.weave.local.", "far."] {
            let answer = lookup(name)?;
            ensure!(!answer.stdout.contains("Address: "), "{answer}");
        }

        second.sh("docker kill -s HUP far; docker exec far busybox touch /ok")?;
        wait_answer(&first, "api.", &[&far])?;
        wait_answer(&first, "near.", &[&near])?;
        first.sh("docker exec near busybox touch /ok")?;
        wait_answer(&first, "api.", &[&near, &far])?;
        second.sh("docker kill -s QUIT far")?;
        wait_answer(&first, "api.", &[&near])?;

        // The new name shows that the next daemon has inspected the container.
        second.weave(&["stop", "--keep-traffic"])?.ok()?;
        second.launch(&["--resume"])?;
        second.sh("docker rename far renamed")?;
        wait_answer(&first, "renamed.", &[&far])?;
        wait_answer(&first, "api.", &[&near])
    });
}
