//! `weave compose setup` with a project that has run before, and what `doctor` says without it
//! (docs/reference/compose.md).

use anyhow::{Result, ensure};
use weave_tests::compose::{create_cluster, in_project, start_engines, write_file};
use weave_tests::engine::Engine;
use weave_tests::lab::Plan;
use weave_tests::process::{LIMIT, wait_for};

/// Only `db`, `web` and `debug` can start at all.
const FILE: &str = "
x-box: &box {image: box, command: sleep 1000, stop_signal: SIGKILL, networks: [back]}
services:
  db: {<<: *box, volumes: ['data:/data'], scale: 1}
  web:
    <<: *box
    depends_on: {db: {condition: service_healthy}, built: {condition: service_completed_successfully}}
    networks: {back: {ipv6_address: 'fd00:7::5'}}
  built: {build: missing, volumes: ['missing:/data'], networks: [missing]}
  sidecar: {image: missing, pull_policy: always, network_mode: 'service:built', pid: 'service:built', volumes_from: [built]}
  debug: {<<: *box, profiles: [tools]}
  backup: {image: box, profiles: [tools], env_file: missing, volumes: ['data:/data:ro']}
volumes:
  data: {}
  missing: {external: true}
networks:
  missing: {external: true}
  back:
    internal: true
    enable_ipv6: true
    ipam: {config: [{subnet: 'fd00:7::/64'}]}
";
const OWN_OVERRIDE: &str = "services: {web: {hostname: mine}}";

/// Runs a script in the project's directory, which must print all these parts.
fn expect(engine: &Engine<'_>, script: &str, parts: &[&str]) -> Result<()> {
    let printed = in_project(engine, "shop", &format!("exec 2>&1; {script}"))?;
    ensure!(
        parts.iter().all(|part| printed.contains(part)),
        "{script} should print {parts:?}:\n{printed}"
    );
    Ok(())
}

fn wait_output(engine: &Engine<'_>, script: &str, parts: &[&str]) -> Result<()> {
    wait_for(script, LIMIT, || {
        expect(engine, &format!("{script} || true"), parts).map(Some)
    })
}

#[test]
#[ignore = "needs root, Compose 2"]
fn setup_places_a_project_and_doctor_finds_what_bypasses_it() {
    Plan::mesh(3).test("setup", |lab| {
        let engines = start_engines(&lab.hosts()[..2])?;
        let (first, second) = (&engines[0], &engines[1]);
        create_cluster(lab.host(3)?, &engines)?;

        for engine in &engines {
            write_file(engine, "shop", "compose.yaml", FILE)?;
        }
        write_file(second, "shop", "compose.override.yaml", OWN_OVERRIDE)?;
        expect(second, "docker compose create db", &[])?;

        expect(
            first,
            "! weave-ctl compose setup db built",
            &["compose setup built db sidecar"],
        )?;
        expect(
            first,
            "weave-ctl compose setup db; docker compose up -d --build --wait",
            &["IPv6", "  built, sidecar\n"],
        )?;
        wait_output(second, "weave-ctl status dns", &["shop-db-1"])?;
        wait_output(
            second,
            "weave-ctl doctor",
            &["bridges in this host's Docker: shop_back"],
        )?;
        expect(
            second,
            "! weave-ctl compose setup",
            &["db (on h1)", "compose setup built sidecar web"],
        )?;

        expect(second, "! weave-ctl compose setup web", &["--new-volumes db"])?;
        expect(
            second,
            "! weave-ctl compose setup --new-volumes db web",
            &["docker compose -p shop down"],
        )?;

        // The choice and the user's override file both stay, and no command starts a second
        // database.
        let script =
            "docker compose down; weave-ctl compose setup --new-volumes db web; weave-ctl compose setup";
        expect(second, script, &["a line in .env"])?;
        expect(second, "docker compose up -d --wait; docker compose restart", &[])?;
        let script = "docker compose run --rm -T web sh -c 'busybox hostname; ping -c1 -w20 db'";
        expect(second, script, &["mine"])?;
        expect(
            second,
            "! docker compose run --rm -T db",
            &["db does not run on this host"],
        )?;
        ensure!(second.sh("docker ps --all --format '{{.Names}}'")?.trim() == "shop-web-1");

        // Nor does a service start that the choice didn't know.
        write_file(
            second,
            "shop",
            "compose.yaml",
            &FILE.replace("services:\n", "services:\n  cache: *box\n"),
        )?;
        expect(second, "! docker compose up -d", &["\"cache\" is new"])?;

        // Another name of the project needs other networks, and so a file of its own.
        expect(
            first,
            "! docker compose -p staging up -d",
            &["staging/written-by-weave-compose-setup"],
        )?;
        expect(
            second,
            "! weave-ctl compose -p staging setup web",
            &["set up for the project shop"],
        )?;

        write_file(first, "staging", "compose.yaml", FILE)?;
        in_project(first, "staging", "weave-ctl compose setup db; docker compose up -d")?;
        wait_for("an internal network for each project name", LIMIT, || {
            let networks = second.host().report()?.networks;
            let exists = |name: &str| {
                networks
                    .iter()
                    .any(|network| network.name == name && network.internal)
            };
            Ok((exists("shop_back") && exists("staging_back")).then_some(()))
        })?;

        expect(
            first,
            r#"found=$(weave-ctl doctor --json || [ $? = 1 ]) && ! echo "$found" | grep volume-split"#,
            &[],
        )?;

        // The database moves.
        expect(second, "! weave-ctl compose setup db", &["Volumes don't follow"])?;
        expect(
            second,
            "weave-ctl compose setup --new-volumes db db; docker compose up -d",
            &[],
        )?;
        wait_output(first, "weave-ctl doctor --json", &["volume-split", "shop_data"])?;

        expect(
            first,
            "weave-ctl compose setup db debug; docker compose up -d debug",
            &[],
        )?;
        expect(first, "! weave-ctl compose setup --none", &["leave data behind"])?;
        expect(
            first,
            "weave-ctl compose setup --none --new-volumes db; docker compose up -d",
            &[],
        )?;
        ensure!(first.sh("docker ps --all --format '{{.Names}}'")?.trim() == "staging-db-1");

        let left = in_project(
            second,
            "shop",
            "{ docker compose down; weave-ctl compose undo; } >&2; ls -A; cat compose.override.yaml",
        )?;
        ensure!(
            left == format!("compose.override.yaml\ncompose.yaml\n{OWN_OVERRIDE}"),
            "{left}"
        );
        Ok(())
    });
}

const PLACED: &str = "
x-box: &box {image: box, command: sleep 1000, stop_signal: SIGKILL}
services:
  db: {<<: *box, volumes: ['data:/data']}
  web: {<<: *box, depends_on: [db]}
volumes:
  data: {}
x-weave:
  hosts: {h1: [db], h2: [web]}
";

fn running(engine: &Engine<'_>) -> Result<String> {
    Ok(engine
        .sh("docker ps --format '{{.Names}} {{.ID}}'")?
        .trim()
        .to_owned())
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_placed_project_is_safe_to_copy_and_to_run_with_its_own_file() {
    Plan::mesh(3).test("copied", |lab| {
        let engines = start_engines(&lab.hosts()[..2])?;
        let (first, second) = (&engines[0], &engines[1]);
        create_cluster(lab.host(3)?, &engines)?;

        write_file(first, "shop", "compose.yaml", PLACED)?;
        expect(first, "weave-ctl compose setup; docker compose up -d", &[])?;
        ensure!(running(first)?.starts_with("shop-db-1"));

        // A copy starts nothing before `setup`, and the host's own services after it.
        let written = in_project(first, "shop", "cat compose.override.yaml")?;
        write_file(second, "shop", "compose.yaml", PLACED)?;
        write_file(second, "shop", "compose.override.yaml", &written)?;
        expect(second, "! docker compose up -d", &["written-by-weave-compose-setup"])?;
        ensure!(running(second)?.is_empty());

        expect(second, "weave-ctl compose setup; docker compose up -d", &[])?;
        ensure!(in_project(second, "shop", "cat compose.override.yaml")? == written);

        // A script with -f leaves the running service on weave, and starts no second database.
        let before = running(second)?;
        expect(
            second,
            "! docker compose -f compose.yaml up -d",
            &["belongs on another host"],
        )?;
        expect(second, "docker compose exec -T web ping -c1 -w20 db", &[])?;
        ensure!(running(second)? == before);

        // Neither does it after taking the project down, nor with `run`.
        let script = "docker compose -f compose.yaml down; ! docker compose -f compose.yaml run -d db";
        expect(second, script, &["belongs on another host"])?;

        // Nor after a prune, which would leave Compose to create a bridge of its own.
        expect(second, "docker compose down --remove-orphans; docker container prune -f; docker network prune -f", &["shop_default"])?;
        wait_for("the network", LIMIT, || Ok(second.sh("docker network inspect shop_default").ok()))?;
        expect(second, "! docker compose -f compose.yaml up -d", &["belongs on another host"])?;

        // Another file with variables still replaces `.env`.
        write_file(
            second,
            "shop",
            "compose.yaml",
            &PLACED.replace("sleep 1000", "'sleep ${TIME-1000}'"),
        )?;
        let script = "echo TIME=7 >.env; touch other.env; docker compose --env-file other.env config";
        expect(second, script, &["1000"])?;

        // `setup` refuses edits that would leave a service without a host, or start a second
        // database.
        let edited = PLACED.replace("services:\n", "services:\n  cache: *box\n");
        write_file(second, "shop", "compose.yaml", &edited)?;
        expect(second, "! weave-ctl compose setup", &["No host would run cache"])?;

        write_file(
            second,
            "shop",
            "compose.yaml",
            &PLACED.replace("[web]}", "[web, db]}"),
        )?;
        expect(second, "! weave-ctl compose setup", &["--new-volumes db"])?;

        // Nor does the database leave its data under another name.
        let renamed = PLACED
            .replace("[db], h2: [web]", "[], h2: [db, web]")
            .replace("db", "store");
        write_file(first, "shop", "compose.yaml", &renamed)?;
        expect(
            first,
            "! weave-ctl compose setup",
            &["store would leave data behind"],
        )?;

        // A damaged record allows nothing.
        let script =
            "echo >$WEAVE_DATA_DIR-compose/shop/placement.json; ! docker compose -f compose.yaml run -d db
            ! weave-ctl compose setup";
        expect(
            second,
            script,
            &["belongs on another host", "If the file is damaged"],
        )
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_network_that_has_become_internal_stops_every_version_of_compose() {
    Plan::mesh(1).test("guarded", |lab| {
        let engine = &start_engines(lab.hosts())?[0];
        engine.launch(&[])?;

        let project = |default: &str| {
            let services = "services: {web: {image: box, command: sleep 1000, stop_signal: SIGKILL, networks: [default, back, other]}}";
            let others = "back: {internal: true, x-note: 1, ipam: {config: [{subnet: 192.168.77.0/24}]}}, other: {external: true, name: weave}";
            format!("{services}\nnetworks: {{{default}{others}}}\n")
        };
        let (closed, passed) = ("default: {internal: true}, ", "docker compose up -d");

        for (version, message) in [("2.26", "conflicts with"), ("5", "NOT in force")] {
            engine.install_other_compose(version)?;

            // With an override file of the user's, `.env` refers to the placement.
            for (name, start) in [("plain", ""), ("listed", "echo 'services: {}' >compose.override.yaml;")] {
                write_file(engine, name, "compose.yaml", &project(""))?;
                in_project(engine, name, &format!("{start} weave-ctl compose setup; {passed}"))?;

                write_file(engine, name, "compose.yaml", &project("default: {internal: false, labels: [a=b]}, "))?;
                in_project(engine, name, passed)?;

                write_file(engine, name, "compose.yaml", &project(closed))?;
                let refusal = in_project(engine, name, &format!("! {passed} 2>&1"))?;
                ensure!(refusal.contains(message), "{version}: {refusal}");

                in_project(engine, name, &format!("docker compose -f compose.yaml down; weave-ctl compose setup; {passed}"))?;
                let state = engine.sh(&format!("docker network inspect -f '{{{{.Internal}}}}' {name}_default"))?;
                ensure!(state.trim() == "true");
                in_project(engine, name, "docker compose down; weave-ctl compose undo")?;
            }
        }
        Ok(())
    });
}

const PROXIED: &str = "
x-box: &box {image: box, command: sleep 1000, stop_signal: SIGKILL, restart: always}
services: {proxy: *box, app: *box, worker: *box}
";

#[test]
#[ignore = "needs root, Compose 2"]
fn a_cached_address_keeps_working_or_its_client_is_named() {
    Plan::mesh(3).test("cached", |lab| {
        let mut engines = start_engines(&lab.hosts()[..2])?;
        create_cluster(lab.host(3)?, &engines)?;

        for (engine, services) in engines.iter().zip(["proxy", "app worker"]) {
            write_file(engine, "shop", "compose.yaml", PROXIED)?;
            expect(
                engine,
                &format!("weave-ctl compose setup {services}; docker compose up -d"),
                &[],
            )?;
        }

        let show_address =
            "docker exec shop-proxy-1 busybox nslookup -type=a app. | grep -o '10[.][.0-9]*$'";
        wait_output(&engines[0], show_address, &["10."])?;
        let cached = engines[0].sh(show_address)?;

        // In the second round, the container already has a former address.
        for _ in 0..2 {
            let ping = format!("docker exec shop-proxy-1 ping -c1 -w1 {}", cached.trim());

            // Docker starts both containers at once, and doesn't say which of them asks for an
            // address.
            engines[1].stop_dockerd()?;
            engines[1].start_dockerd()?;
            wait_output(&engines[0], &ping, &["1 packets received"])?;

            expect(
                &engines[1],
                "docker compose up -d --force-recreate app",
                &[],
            )?;
            wait_output(&engines[0], &ping, &["1 packets received"])?;
        }

        let (first, second) = (&engines[0], &engines[1]);
        let script = "docker exec shop-app-1 busybox ip -4 -o address show eth0 | wc -l";
        ensure!(second.sh(script)?.trim() == "1");

        // Without a deployment, a move can't keep the address.
        ensure!(first.sh(show_address)? == cached);
        expect(
            first,
            "weave-ctl compose setup proxy app; docker compose up -d",
            &[],
        )?;
        expect(
            second,
            "weave-ctl compose setup worker; docker compose up -d",
            &["app loses its address", "proxy"],
        )?;

        let script = format!(
            "docker exec shop-proxy-1 ping -c1 -w1 {}; weave-ctl doctor",
            cached.trim()
        );
        wait_output(
            first,
            &format!("set +e; {script}"),
            &[
                "reach shop-app-1 at its former",
                "docker restart shop-proxy-1",
            ],
        )?;
        expect(
            first,
            "docker restart shop-proxy-1; ! weave-ctl doctor | grep stale-address",
            &[],
        )
    });
}
