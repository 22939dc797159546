//! Compose projects side by side on hosts with Docker: their names, and the addresses of recreated
//! containers.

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
    let mut found: Vec<Ipv4Addr> = printed
        .lines()
        .filter_map(|line| line.strip_prefix("Address: "))
        .filter_map(|text| text.parse().ok())
        .collect();
    found.sort_unstable();
    found
}

/// Waits until a container gets exactly these addresses for a name.
fn wait_answer(engine: &Engine<'_>, client: &str, name: &str, expected: &[Ipv4Addr]) -> Result<()> {
    wait_for(
        &format!("{client} to get {expected:?} for {name}"),
        LIMIT,
        || {
            let answer = engine.docker(&[
                "exec",
                client,
                "busybox",
                "nslookup",
                "-type=a",
                &format!("{name}."),
            ])?;

            let has_answered =
                answer.stdout.contains("Address: ") || answer.stdout.contains("can't find");
            // Names of the Internet are passed on, to servers that the lab does not have.
            let has_answered = has_answered || (name.contains('.') && !name.ends_with(".local"));
            ensure!(
                has_answered && parse_answer(&answer.stdout) == expected,
                "{answer}"
            );
            Ok(Some(()))
        },
    )
}

/// Starts a service of a project, and returns the ID of its container.
fn up(engine: &Engine<'_>, project: &str, service: &str) -> Result<String> {
    sh(
        engine,
        &format!(
            "cd {project}; docker compose up -d --no-deps {service} >&2; docker compose ps -q {service}"
        ),
    )
}

#[test]
#[ignore = "needs root, Compose 2"]
fn two_projects_keep_their_names_apart() {
    Plan::mesh(2).test("projects", |lab: &Lab| {
        let (engine1, engine2) = (Engine::start(lab.host(1)?)?, Engine::start(lab.host(2)?)?);
        let options = ["--ipalloc-init=consensus=2", "--resolv-conf=/dev/null"];
        engine1.launch(&options)?;
        engine2.launch(&[options[0], options[1], &engine1.host().address().to_string()])?;

        for engine in [&engine1, &engine2] {
            engine.install_compose()?;
            sh(engine, IMAGES)?;
            for project in ["shop", "wiki"] {
                let (_, rest) = PAGE.split_once(&format!("# {project}/compose.yaml\n")).context("no file")?;
                let dir = directory(engine.host())?.join(project);
                std::fs::create_dir_all(&dir)?;
                std::fs::write(dir.join("docker-compose.yml"), rest.split("```").next().context("no end")?)?;
            }
        }

        let (shop_web, shop_db) = (up(&engine1, "shop", "web")?, up(&engine2, "shop", "db")?);
        let (wiki_web, wiki_db) = (up(&engine1, "wiki", "web")?, up(&engine1, "wiki", "db")?);
        let (shop_db, wiki_db) = (address(&engine2, &shop_db, "weave")?, address(&engine1, &wiki_db, "weave")?);
        engine1.run("plain", "weave")?;

        wait_answer(&engine1, "plain", "db.shop.weave.local", &[shop_db])?;
        wait_answer(&engine1, &shop_web, "db", &[shop_db])?;
        wait_answer(&engine1, &wiki_web, "db", &[wiki_db])?;
        wait_answer(&engine1, &wiki_web, "db.shop.weave.local", &[shop_db])?;
        wait_answer(&engine1, "plain", "db", &[])?;
        // `shop` is a top-level domain.
        wait_answer(&engine1, &shop_web, "db.shop", &[])?;

        // The first query of a container comes before Docker has reported its start.
        let first = sh(&engine1, "cd shop; docker compose run --rm --no-deps -T web sh -c 'busybox nslookup -type=a db. || true'")?;
        ensure!(!parse_answer(&first).contains(&wiki_db), "{first}");

        let full = "db.shop.weave.local, db.wiki.weave.local";
        let lookup = engine2.weave(&["dns-lookup", "db"])?;
        ensure!(lookup.stdout.is_empty() && lookup.stderr.contains(full), "{lookup}");

        // Docker alone would answer from `weave`, which sorts before `wiki_default`.
        let private = up(&engine1, "wiki", "api")?;
        let foreign = "--network weave --network-alias api --network-alias www.example.com";
        sh(&engine1, &format!("docker run -d --name foreign {foreign} --label com.docker.compose.project=other box sleep 9999"))?;
        let foreign = address(&engine1, "foreign", "weave")?;
        wait_answer(&engine1, &shop_web, "api.other.weave.local", &[foreign])?;
        wait_answer(&engine1, &shop_web, "api", &[])?;
        wait_answer(&engine1, &wiki_web, "api", &[address(&engine1, &private, "wiki_default")?])?;
        wait_answer(&engine1, &shop_web, "www.example.com", &[])?;
        sh(&engine1, &format!("docker network disconnect wiki_default {private}"))?;
        wait_answer(&engine1, &wiki_web, "api", &[])?;

        // Docker's own server, which answers while the daemon is away, knows only the wiki's `db`.
        engine1.weave(&["stop", "--keep-traffic"])?.ok()?;
        let away = sh(&engine1, &format!("docker exec {shop_web} sh -c 'busybox timeout 2 busybox nslookup -type=a db. || true'"))?;
        ensure!(parse_answer(&away).is_empty(), "{away}");
        wait_answer(&engine1, &wiki_web, "db", &[wiki_db])?;
        engine1.launch(&["--resume"])?;
        wait_answer(&engine1, &shop_web, "db", &[shop_db])?;

        // Nobody takes the place of a stopped service.
        sh(&engine2, "cd shop; docker compose stop db")?;
        wait_answer(&engine1, "plain", "db.shop.weave.local", &[])?;
        wait_answer(&engine1, "plain", "db", &[])?;
        wait_answer(&engine1, &shop_web, "db", &[])?;
        sh(&engine2, "cd shop; docker compose start db")?;

        let stopped = "cd wiki; docker compose up -d --no-deps --force-recreate api; docker compose stop api";
        sh(&engine1, stopped)?;
        wait_answer(&engine1, &wiki_web, "api", &[])?;

        // A container without a project does not come before the client's project.
        engine2.run("db", "weave")?;
        wait_answer(&engine1, "plain", "db", &[address(&engine2, "db", "weave")?])?;
        wait_answer(&engine1, &shop_web, "db", &[shop_db])?;

        // Compose renames the old container, and removes it only after it has started the new one.
        sh(&engine2, "cd shop; docker compose up -d --no-deps --force-recreate db")?;
        let successor = address(&engine2, &up(&engine2, "shop", "db")?, "weave")?;
        engine1.wait_ping(&shop_web, successor)?;
        wait_answer(&engine1, &shop_web, "db", &[shop_db])?;
        engine1.wait_ping(&shop_web, shop_db)
    });
}

/// Waits until a name resolves, and returns its address.
fn wait_address(engine: &Engine<'_>, name: &str) -> Result<Ipv4Addr> {
    wait_for(&format!("the name {name}"), LIMIT, || {
        Ok(Some(
            sh(engine, &format!("weave-ctl dns-lookup {name}"))?.parse::<Ipv4Addr>()?,
        ))
    })
}

/// Starts a container that joins the network by `method`, and returns its address. `more` has
/// further options.
fn start(engine: &Engine<'_>, method: &str, name: &str, more: &str) -> Result<Ipv4Addr> {
    let run = format!("run -d --name {name} --hostname {name}.weave.local {more}");
    let script = match method {
        "plugin" => format!("docker {run} --net weave box sleep 9999"),
        "proxy" => format!("docker $(weave-ctl config) {run} box sleep 9999"),
        "attach" => format!("docker {run} box sleep 9999; weave-ctl attach {name}"),
        _ => format!("docker {run} box sleep 9999; docker network connect weave {name}"),
    };

    sh(engine, &script)?;
    wait_address(engine, name)
}

/// Removes a container, and waits until its name no longer resolves.
fn remove(engine: &Engine<'_>, name: &str) -> Result<()> {
    sh(engine, &format!("docker rm --force {name}"))?;
    wait_for("the end of the name", LIMIT, || {
        Ok(sh(engine, &format!("weave-ctl dns-lookup {name}"))?
            .is_empty()
            .then_some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn a_container_gets_the_address_of_the_one_that_it_replaces() {
    Plan::members(1).test("successor", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&["--resolv-conf=/dev/null"])?;

        let methods = ["plugin", "proxy", "attach", "connect"];
        let old = methods
            .map(|method| start(&engine, method, method, ""))
            .into_iter()
            .collect::<Result<Vec<_>>>()?;

        sh(
            &engine,
            "weave-ctl attach --allow-source any plugin; weave-ctl dns-add plugin -h inherited",
        )?;
        methods
            .into_iter()
            .try_for_each(|name| remove(&engine, name))?;

        sh(&engine, "weave-ctl stop --keep-traffic")?;
        engine.launch(&["--resume"])?;
        let stranger = start(&engine, "plugin", "proxy", "--label weave.namespace=other")?;
        ensure!(
            !old.contains(&stranger),
            "a container of another namespace has got {stranger}"
        );
        remove(&engine, "proxy")?;
        start(&engine, "plugin", "client", "")?;

        for (method, old) in methods.into_iter().zip(&old).rev() {
            let new = start(&engine, method, method, "")?;
            // Docker doesn't say whom the plugin's address is for, so the old one is a further
            // address.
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

        // The second address of `connect` goes with its interface.
        methods
            .into_iter()
            .chain(["client"])
            .try_for_each(|name| remove(&engine, name))?;
        wait_for("the release", LIMIT, || {
            let owned = engine.owned()?;
            ensure!(!owned.contains("/13"), "{owned}");
            Ok(Some(()))
        })
    });
}

/// Creates `crashing`, which runs dockerd so that the file `crash` kills it as it removes an endpoint:
/// after it has forgotten the endpoint, and before it deletes the veth and releases the address.
const CRASHING_DOCKER: &str = r#"
mkdir shim
cat >shim/iptables <<END
#!/bin/sh
case "\$*" in *'-t raw -D'*) rm $PWD/crash 2>/dev/null && kill -KILL \$PPID;; esac
exec $(command -v iptables) "\$@"
END
printf '#!/bin/sh\nPATH=%s/shim:$PATH exec "$@"\n' $PWD >crashing
chmod +x shim/iptables crashing
"#;

#[test]
#[ignore = "needs root, Docker 28"]
fn an_endpoint_that_a_dying_docker_leaves_behind_is_removed() {
    Plan::members(1).test("abandoned", |lab: &Lab| {
        let mut engine = Engine::start(lab.host(1)?)?;
        engine.launch(&["--resolv-conf=/dev/null"])?;
        sh(&engine, CRASHING_DOCKER)?;
        let crashing = directory(engine.host())?.join("crashing");
        let crashing = crashing.display().to_string();
        engine.stop_dockerd()?;
        engine.start_dockerd_through(&crashing, &[])?;

        sh(&engine, "weave-ctl network create shop")?;
        engine.run("web", "shop")?;
        let lasting = wait_address(&engine, "web")?;
        let crash = |engine: &mut Engine<'_>| {
            sh(engine, "touch crash; docker kill web || true")?;
            wait_for("the crash", LIMIT, || {
                sh(engine, "test ! -e crash && ! docker ps").map(Some)
            })?;
            engine.start_dockerd_through(&crashing, &[])
        };

        // The next run takes over the address, and has no other in WeaveDNS.
        crash(&mut engine)?;
        sh(&engine, "docker start web")?;
        engine.run("client", "shop")?;
        wait_answer(&engine, "client", "web", &[lasting])?;
        engine.wait_ping("client", lasting)?;

        // Without a next run, the port goes too.
        crash(&mut engine)?;
        wait_for("the removal of the port", LIMIT, || {
            sh(&engine, "! ip link | grep vethwl").map(|_| Some(()))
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
