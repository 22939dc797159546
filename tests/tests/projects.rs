//! Compose projects side by side on hosts with Docker: their names, and the addresses of recreated containers.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{self, LIMIT, wait_for};

const PAGE: &str = include_str!("../../docs/reference/compose.md");
const IMAGES: &str = r#"
for name in nginx postgres python; do
    docker import --change 'CMD ["sh", "-c", "trap exit TERM; sleep 100000 & wait"]' image.tar $name
done"#;

/// Runs a script beside the engine, in its directory.
fn sh(engine: &Engine<'_>, script: &str) -> Result<String> {
    let script = format!("cd {}; {script}", directory(engine.host())?.display());
    let printed = process::run(engine.command("sh")?.args(["-ec", &script]), LIMIT)?.ok()?;
    Ok(printed.trim().to_owned())
}

/// Returns the address that Docker has given a container on a network.
fn address(engine: &Engine<'_>, container: &str, network: &str) -> Result<Ipv4Addr> {
    let format = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
    Ok(sh(
        engine,
        &format!("docker inspect --format '{format}' {container}"),
    )?
    .parse()?)
}

fn parse_answer(printed: &str) -> Vec<Ipv4Addr> {
    let lines = printed
        .lines()
        .filter_map(|line| line.strip_prefix("Address: "));
    let mut found = Vec::from_iter(lines.filter_map(|text| text.parse().ok()));
    found.sort_unstable();
    found
}

/// Waits until a container gets exactly these addresses for a name.
fn wait_answer(engine: &Engine<'_>, asker: &str, name: &str, expected: &[Ipv4Addr]) -> Result<()> {
    wait_for(
        &format!("{asker} to get {expected:?} for {name}"),
        LIMIT,
        || {
            let answer = engine.docker(&[
                "exec",
                asker,
                "busybox",
                "nslookup",
                "-type=a",
                &format!("{name}."),
            ])?;
            let has_answered =
                answer.stdout.contains("Address: ") || answer.stdout.contains("can't find");
            // Names of the Internet are passed on, to servers that the lab does not have.
            let has_answered = has_answered || name.contains('.') && !name.ends_with(".local");
            ensure!(
                has_answered && parse_answer(&answer.stdout) == expected,
                "{answer}"
            );
            Ok(Some(()))
        },
    )
}

#[test]
#[ignore = "needs root, Compose 2"]
fn two_projects_keep_their_names_apart() {
    Plan::mesh(2).test("projects", |lab: &Lab| {
        let (one, two) = (Engine::start(lab.host(1)?)?, Engine::start(lab.host(2)?)?);
        let options = ["--ipalloc-init=consensus=2", "--resolv-conf=/dev/null"];
        one.launch(&options)?;
        two.launch(&[options[0], options[1], &one.host().address().to_string()])?;
        for engine in [&one, &two] {
            engine.install_compose()?;
            sh(engine, IMAGES)?;
            for project in ["shop", "wiki"] {
                let (_, rest) = PAGE.split_once(&format!("# {project}/compose.yaml\n")).context("no file")?;
                let dir = directory(engine.host())?.join(project);
                std::fs::create_dir_all(&dir)?;
                std::fs::write(dir.join("docker-compose.yml"), rest.split("```").next().context("no end")?)?;
            }
        }
        let up = |engine: &Engine<'_>, project: &str, service: &str| {
            sh(engine, &format!("cd {project}; docker compose up -d --no-deps {service} >&2; docker compose ps -q {service}"))
        };
        let (shop_web, shop_db) = (up(&one, "shop", "web")?, up(&two, "shop", "db")?);
        let (wiki_web, wiki_db) = (up(&one, "wiki", "web")?, up(&one, "wiki", "db")?);
        let (shop_db, wiki_db) = (address(&two, &shop_db, "weave")?, address(&one, &wiki_db, "weave")?);
        one.run("plain", "weave")?;
        wait_answer(&one, "plain", "db.shop.weave.local", &[shop_db])?;
        wait_answer(&one, &shop_web, "db", &[shop_db])?;
        wait_answer(&one, &wiki_web, "db", &[wiki_db])?;
        wait_answer(&one, &wiki_web, "db.shop.weave.local", &[shop_db])?;
        wait_answer(&one, "plain", "db", &[])?;
        // `shop` is a top-level domain.
        wait_answer(&one, &shop_web, "db.shop", &[])?;
        // The first query of a container comes before Docker has reported its start.
        let first = sh(&one, "cd shop; docker compose run --rm --no-deps -T web sh -c 'busybox nslookup -type=a db. || true'")?;
        ensure!(!parse_answer(&first).contains(&wiki_db), "{first}");

        let full = "db.shop.weave.local, db.wiki.weave.local";
        let lookup = two.weave(&["dns-lookup", "db"])?;
        ensure!(lookup.stdout.is_empty() && lookup.stderr.contains(full), "{lookup}");

        // Docker alone would answer from `weave`, which sorts before `wiki_default`.
        let private = up(&one, "wiki", "api")?;
        let foreign = "--network weave --network-alias api --network-alias www.example.com";
        sh(&one, &format!("docker run -d --name foreign {foreign} --label com.docker.compose.project=other box sleep 9999"))?;
        let foreign = address(&one, "foreign", "weave")?;
        wait_answer(&one, &shop_web, "api.other.weave.local", &[foreign])?;
        wait_answer(&one, &shop_web, "api", &[])?;
        wait_answer(&one, &wiki_web, "api", &[address(&one, &private, "wiki_default")?])?;
        wait_answer(&one, &shop_web, "www.example.com", &[])?;
        sh(&one, &format!("docker network disconnect wiki_default {private}"))?;
        wait_answer(&one, &wiki_web, "api", &[])?;

        // Docker's own server, which answers while the daemon is away, knows only the wiki's `db`.
        one.weave(&["stop", "--keep-traffic"])?.ok()?;
        let away = sh(&one, &format!("docker exec {shop_web} sh -c 'busybox timeout 2 busybox nslookup -type=a db. || true'"))?;
        ensure!(parse_answer(&away).is_empty(), "{away}");
        wait_answer(&one, &wiki_web, "db", &[wiki_db])?;
        one.launch(&["--resume"])?;
        wait_answer(&one, &shop_web, "db", &[shop_db])?;

        // Nobody takes the place of a stopped service.
        sh(&two, "cd shop; docker compose stop db")?;
        wait_answer(&one, "plain", "db.shop.weave.local", &[])?;
        wait_answer(&one, "plain", "db", &[])?;
        wait_answer(&one, &shop_web, "db", &[])?;
        sh(&two, "cd shop; docker compose start db")?;
        let stopped = "cd wiki; docker compose up -d --no-deps --force-recreate api; docker compose stop api";
        sh(&one, stopped)?;
        wait_answer(&one, &wiki_web, "api", &[])?;
        let shop_db = address(&two, &up(&two, "shop", "db")?, "weave")?;

        // A container without a project does not come before the asker's project.
        two.run("db", "weave")?;
        wait_answer(&one, "plain", "db", &[address(&two, "db", "weave")?])?;
        wait_answer(&one, &shop_web, "db", &[shop_db])?;

        // Compose renames the old container, and removes it only after it has started the new one.
        sh(&two, "cd shop; docker compose up -d --no-deps --force-recreate db")?;
        wait_answer(&one, &shop_web, "db", &[address(&two, &up(&two, "shop", "db")?, "weave")?])?;
        one.wait_ping(&shop_web, shop_db)
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_gets_the_address_of_the_one_that_it_replaces() {
    Plan::members(1).test("successor", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&["--resolv-conf=/dev/null"])?;
        let named = |name: &str| {
            wait_for(&format!("the name {name}"), LIMIT, || {
                Ok(Some(
                    sh(&engine, &format!("weave-ctl dns-lookup {name}"))?.parse::<Ipv4Addr>()?,
                ))
            })
        };
        let start = |method: &str, name: &str, more: &str| {
            let run = format!("run -d --name {name} --hostname {name}.weave.local {more}");
            let script = match method {
                "plugin" => format!("docker {run} --net weave box sleep 9999"),
                "proxy" => format!("docker $(weave-ctl config) {run} box sleep 9999"),
                "attach" => format!("docker {run} box sleep 9999; weave-ctl attach {name}"),
                _ => format!("docker {run} box sleep 9999; docker network connect weave {name}"),
            };
            sh(&engine, &script)?;
            named(name)
        };
        let remove = |name: &str| {
            sh(&engine, &format!("docker rm --force {name}"))?;
            wait_for("the end of the name", LIMIT, || {
                Ok(sh(&engine, &format!("weave-ctl dns-lookup {name}"))?
                    .is_empty()
                    .then_some(()))
            })
        };
        let methods = ["plugin", "proxy", "attach", "connect"];
        let old = methods
            .map(|method| start(method, method, ""))
            .into_iter()
            .collect::<Result<Vec<_>>>()?;
        sh(
            &engine,
            "weave-ctl attach --allow-source any plugin; weave-ctl dns-add plugin -h inherited",
        )?;
        methods.into_iter().try_for_each(remove)?;
        sh(&engine, "weave-ctl stop --keep-traffic")?;
        engine.launch(&["--resume"])?;
        let stranger = start("plugin", "proxy", "--label weave.namespace=other")?;
        ensure!(
            !old.contains(&stranger),
            "a container of another namespace has got {stranger}"
        );
        remove("proxy")?;
        start("plugin", "client", "")?;
        for (method, old) in methods.into_iter().zip(&old).rev() {
            let new = start(method, method, "")?;
            // Docker may not show in time whom the plugin's address is for. The old one is then a further address.
            ensure!(
                new == *old || matches!(method, "plugin" | "connect"),
                "{method}: {new} instead of {old}"
            );
            engine.wait_ping("client", old)?;
        }
        let rights = sh(&engine, "ip link; weave-ctl status dns")?;
        ensure!(
            !rights.contains("+any") && !rights.contains("inherited"),
            "{rights}"
        );
        wait_for(
            "the same address for a container that starts alone",
            LIMIT,
            || {
                let before = named("plugin")?;
                remove("plugin")?;
                Ok((start("plugin", "plugin", "")? == before).then_some(()))
            },
        )?;
        // The second address of `connect` goes with its interface.
        methods.into_iter().chain(["client"]).try_for_each(remove)?;
        wait_for("the release", LIMIT, || {
            let owned = engine.owned()?;
            ensure!(!owned.contains("/13"), "{owned}");
            Ok(Some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn a_waiting_address_is_given_away_if_no_other_is_free() {
    Plan::mesh(1).test("short", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&["--ipalloc-range=10.32.0.0/30", "--resolv-conf=/dev/null"])?;
        let run = |name: &str| {
            engine.run(name, "weave")?;
            let own = address(&engine, name, "weave")?;
            wait_answer(&engine, name, &format!("{name}.weave.local"), &[own]).map(|()| own)
        };
        let first = run("one")?;
        sh(&engine, "docker rm --force one")?;
        ensure!(run("two")? != first && run("three")? == first);
        sh(&engine, "docker rm --force two")?;
        ensure!(run("one")? != first, "two containers have one address");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn one_rule_says_what_a_name_is() {
    Plan::mesh(1).test("rule", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (long, longest) = ("a".repeat(64), "a".repeat(63));
        for name in ["web_1", "_srv._tcp.weave.local", &longest] {
            host.weave(&["dns-add", "192.0.2.7", "-h", name])?.ok()?;
            ensure!(
                host.weave(&["dns-lookup", name])?.ok()? == "192.0.2.7\n",
                "{name}"
            );
        }
        for name in [
            &long,
            &format!("{long}.weave.local"),
            "*.weave.local",
            "a..b",
            "a b",
        ] {
            for command in [
                &["dns-add", "192.0.2.7", "-h"][..],
                &["expose", "-h"],
                &["dns-lookup"],
            ] {
                let refused = host.weave(&[command, &[name]].concat())?.fails_with(1)?;
                ensure!(
                    refused.contains("is not a valid name"),
                    "{command:?} {name}: {refused}"
                );
            }
        }
        let refused = host
            .weave(&["dns-add", "192.0.2.7", "-h", "db.example.com"])?
            .fails_with(1)?;
        ensure!(refused.contains("outside the domain"), "{refused}");
        let refused = host
            .weave(&["dns-add", &host.container("loose")?.id(), "-h", "db"])?
            .fails_with(1)?;
        ensure!(refused.contains("is not attached"), "{refused}");
        ensure!(host.report()?.host_addresses.is_empty());
        Ok(())
    });
}
