//! The author of an image chooses neither the identity of its containers, nor whether their
//! addresses are checked, nor whether they are sandboxes.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weave_tests::engine::{Engine, GATEWAY, directory};
use weave_tests::lab::{Plan, netns};
use weave_tests::leaks::{self, unlisted};
use weave_tests::policy::{App, apply, network_policy, receive_sender_address};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::proxied::ProxiedEngine;

use super::outside::{EgressFixture, plan};

/// Creates an image with the files of `box` and these instructions of a Dockerfile.
fn import(engine: &Engine<'_>, name: &str, instructions: &[&str]) -> Result<()> {
    let files = directory(engine.host())?
        .join("image.tar")
        .display()
        .to_string();
    let changes = instructions.iter().flat_map(|line| ["--change", line]);
    let args: Vec<&str> = ["import"]
        .into_iter()
        .chain(changes)
        .chain([&files, name])
        .collect();
    engine.docker(&args)?.ok().map(drop)
}

/// Returns the arguments of `docker run`. The options are separated by spaces.
fn run<'a>(name: &'a str, image: &'a str, options: &'a str) -> Vec<&'a str> {
    let start = ["run", "--detach", "--name", name].into_iter();
    start
        .chain(options.split_whitespace())
        .chain([image, "sleep", "100000"])
        .collect()
}

#[test]
#[ignore = "needs root"]
fn labels_of_an_image_grant_nothing_and_lift_no_restriction() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("pol-images", |lab| {
            let (world, other) = (ProxiedEngine::start(lab.host(1)?)?, lab.host(2)?);
            let engine = &world.engine;
            world.launch(&["--ipalloc-init=consensus=1"])?;
            other.launch(&[
                "--ipalloc-init=consensus=1",
                &engine.host().address().to_string(),
            ])?;

            // `db` accepts only app=web of its namespace `shop`. `open` accepts everybody, but
            // `guests` may send nothing.
            let open = App::attach(other, "open")?;
            let db = other.container("db")?;
            let db_address = other
                .attach(&db, &["--namespace=shop", "--label=app=db"])?
                .pop();
            let db_address = IpAddr::from(db_address.context("no address")?);

            let from_web =
                json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]});
            let mut shop = network_policy("db", "db", from_web);
            shop["metadata"]["namespace"] = "shop".into();
            let mut guests =
                network_policy("closed", "", json!({"policyTypes": ["Ingress", "Egress"]}));
            guests["metadata"]["namespace"] = "guests".into();
            guests["spec"]["podSelector"] = json!({});
            apply(lab.admin()?, &[shop, guests])?;

            import(engine, "web", &["LABEL weave.namespace=shop app=web"])?;
            import(engine, "guest", &["LABEL weave.namespace=guests"])?;
            import(
                engine,
                "built",
                &["LABEL com.docker.compose.project=shop com.docker.compose.oneoff=False"],
            )?;

            let compose =
                "-l com.docker.compose.project=shop -l com.docker.compose.config-hash=1 -l app=web";
            // Name, image, options, and whether the container reaches `db` and `open`. The name
            // says how it is attached.
            let cases = [
                ("proxy-compose", "built", compose, [true, true]),
                (
                    "proxy-trusted",
                    "web",
                    "-l weave.trust-image=true",
                    [true, true],
                ),
                ("proxy-built", "built", "-l app=web", [false, true]),
                (
                    "proxy-project",
                    "web",
                    "-l com.docker.compose.project=guests",
                    [false, false],
                ),
                (
                    "proxy-same",
                    "guest",
                    "-l weave.namespace=guests",
                    [false, false],
                ),
                ("plugin", "web", "--network=weave", [false, true]),
                ("attach", "web", "", [false, true]),
            ];

            for (name, image, options, _) in cases {
                match name {
                    "plugin" | "attach" => engine.docker(&run(name, image, options))?.ok()?,
                    _ => world.docker(&run(name, image, options))?.ok()?,
                };
            }
            engine.attach("attach")?;

            for (name, _, _, expected) in cases {
                wait_for("the labels on the other host", LIMIT, || {
                    other.weave(&["policy", "show", name])?.ok().map(Some)
                })?;
                for (target, is_allowed) in [db_address, open.ip].into_iter().zip(expected).rev() {
                    if is_allowed {
                        engine.wait_ping(name, target)?;
                    } else {
                        let ping = engine.docker(&[
                            "exec",
                            name,
                            "ping",
                            "-c1",
                            "-W1",
                            &target.to_string(),
                        ])?;
                        ensure!(
                            ping.stdout.contains(" 0 packets received"),
                            "{name} to {target}: {ping}"
                        );
                    }

                    let check = other.weave(&["policy", "check", name, &format!("{target}:80")])?;
                    ensure!(check.success() == is_allowed, "{check}");
                }
            }

            let shown = engine.weave(&["policy", "show", "proxy-project"])?.ok()?;
            for part in [
                "Namespace: guests",
                "Ignored: app=web weave.namespace=shop",
                "weave.trust-image",
            ] {
                ensure!(shown.contains(part), "{shown}");
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn all_addresses_that_an_image_asks_for_are_validated() {
    Plan::mesh(1).dual_stack().test("pol-cidr", |lab| {
        let host = lab.host(1)?;
        // The engine's mount namespace sees only network namespaces created before it.
        let server = host.container("server")?;
        let world = ProxiedEngine::start(host)?;
        world.launch(&[])?;

        let target = *host.attach(&server, &["net:default", "192.168.0.1/16"])?.last().context("no address")?;
        let socket = netns::inside(server.netns(), || Ok(UdpSocket::bind((target, 9))?))?;
        socket.set_read_timeout(Some(LIMIT))?;

        let numbered = |count: u8| (1..=count).map(|n| format!("192.168.{n}.1/16")).collect::<Vec<_>>().join(" ");
        let start = |name: &str, addresses: &str| {
            import(&world.engine, name, &[&format!("ENV WEAVE_CIDR=\"{addresses}\"")])?;
            world.docker(&run(name, name, ""))
        };

        // The container can use each of its addresses, but no other one, also after one of them was
        // detached.
        start("many", &format!("net:default {}", numbered(90)))?.ok()?;
        let pid = world.inspect("many", "{{.State.Pid}}")?;
        let inside = |script: &str| {
            let mut command = world.engine.command("nsenter")?;
            weave_tests::process::run(command.args(["--target", &pid, "--net", "sh", "-ec", script]), LIMIT)?.ok()
        };
        let check = |foreign: u8, own: &[u8]| {
            inside(&format!("ip address add 192.168.{foreign}.1/16 dev ethwe"))?;
            for number in [&[foreign], own].concat() {
                inside(&format!(
                    "ip route replace {target} dev ethwe src 192.168.{number}.1; bash -c 'echo >/dev/udp/{target}/9'"
                ))?;
                if number != foreign {
                    let sender = receive_sender_address(&socket)?.ip();
                    ensure!(sender == Ipv4Addr::new(192, 168, number, 1), "a packet from {sender}");
                }
            }
            Ok(())
        };

        world.engine.wait_ping("many", target)?;
        check(200, &[1, 16, 50, 90])?;
        world.engine.weave(&["detach", "192.168.60.1/16", "many"])?.ok()?;
        wait_for("the daemon to forget the address", LIMIT, || {
            Ok((!host.weave(&["policy", "show", "192.168.60.1"])?.success()).then_some(()))
        })?;
        check(60, &[59, 61, 90])?;

        world.stop()?;
        world.launch(&[])?;
        check(201, &[1, 90])?;

        // Programs that list interfaces with a small buffer still can.
        host.exec(&["busybox", "ip", "link"])?.ok()?;
        world.docker(&["rm", "--force", "many"])?.ok()?;

        // Addresses that cannot be validated, and those of others, are refused.
        for (name, addresses, reason) in [
            ("too-many", numbered(200).replace("192.168", "192.169"), "too many"),
            ("reserved", "net:default ::2/128".to_owned(), "reserved address"),
            ("neighbour", format!("{target}/16"), "that another container has"),
            ("gateway", format!("{GATEWAY}/32"), "that this host has"),
        ] {
            let refused = start(name, &addresses)?;
            ensure!(!refused.success() && refused.stderr.contains(reason), "{name}: {refused}");
        }

        // An image does not join the network by imitating a container of the proxy.
        let imitation = "mkdir $0/image/w && printf '#!/bin/sh\\nexec \"$@\"' >$0/image/w/w && chmod +x $0/image/w/w &&
            tar -C $0/image -cf $0/image.tar .";
        host.exec(&["sh", "-ec", imitation, &directory(host)?.display().to_string()])?.ok()?;
        import(&world.engine, "imitation", &[r#"ENTRYPOINT ["/w/w"]"#, "VOLUME /w"])?;
        world.engine.run_with("imitation", &["--name=imitation"])?;
        // The daemon handles this later start after the earlier one.
        world.run_detached("later", &[])?;
        ensure!(world.cidrs("imitation")?.is_empty());
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn an_image_does_not_get_out_of_a_sandbox_of_the_proxy() {
    plan(1).test("pol-hostile", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;

        let proxy = format!(
            "--host=unix://{}",
            engine.host().run_dir().join("weave.sock").display()
        );
        let proxied = |args: &[&str]| engine.docker(&[&[proxy.as_str()], args].concat());
        let label = "--cap-drop=NET_RAW --label=weave.egress=example.org:443";

        // Each of these has let an image run unattached, or before the wait helper.
        let lookup = format!("busybox nslookup -type=a $$.$DOMAIN {}", site.dns.address());
        let check = format!("HEALTHCHECK --interval=500ms --timeout=1s CMD {lookup}");
        import(
            engine,
            "hostile",
            &[&check, "ENV WEAVE_CIDR=none", "VOLUME /data"],
        )?;

        let options = format!("{label} --env=DOMAIN={}", unlisted("health"));
        proxied(&run("box", "hostile", &options))?.ok()?;
        site.wait_connects("box", "example.org:443")?;

        engine.weave(&["stop"])?.ok()?;
        let restarted = engine.docker(&["restart", "--time=0", "box"])?;
        ensure!(!restarted.success(), "the sandbox starts without weave");

        let sentinel = leaks::sentinel();
        engine
            .docker(&run(
                "witness",
                "hostile",
                &format!("--env=DOMAIN={sentinel}"),
            ))?
            .ok()?;
        wait_for("three health checks of a later container", LIMIT, || {
            Ok((site.dns.names_with(&sentinel).len() >= 3).then_some(()))
        })?;
        engine.docker(&["rm", "--force", "witness"])?.ok()?;
        leaks::check_none(&site.dns)?;

        site.launch()?;
        import(engine, "garbled", &["ENV WEAVE_CIDR=\x1b[2J"])?;
        let refused = proxied(&run("garbled", "garbled", ""))?;
        ensure!(
            refused.stderr.contains("[2J") && !refused.stderr.contains('\x1b'),
            "{refused}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn labels_still_count_after_the_image_is_rebuilt() {
    Plan::mesh(1).test("pol-rebuilt", |lab| {
        let host = lab.host(1)?;
        let mut engine = Engine::start(host)?;
        let has_containerd_store = engine.major_version()? >= 28;
        if has_containerd_store {
            engine.stop_dockerd()?;
            engine.start_dockerd_with(&[weave_tests::engine::CONTAINERD_STORE])?;
        }
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;

        import(&engine, "app", &["ENV VERSION=1"])?;
        for (name, options) in [("db", "-l app=db"), ("web", "-l app=web"), ("guest", "")] {
            let options = format!("--net=shop --stop-signal=KILL {options}");
            engine.docker(&run(name, "app", &options))?.ok()?;
        }
        let from_web =
            json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]});
        apply(host, &[network_policy("db", "db", from_web)])?;

        if has_containerd_store {
            // A build makes that store forget the tag's previous image, which an import keeps.
            let socket = directory(host)?.join("exec/containerd/containerd.sock");
            engine.sh(&format!(
                "ctr -a {} -n moby images rm docker.io/library/app:latest",
                socket.display()
            ))?;
            engine.sh("! docker image inspect $(docker inspect -f '{{.Image}}' web)")?;
        }
        import(&engine, "app", &["ENV VERSION=2"])?;
        for restart in ["docker restart web", "weave-ctl restart"] {
            engine.sh(restart)?;
            engine.wait_ping("web", "db")?;
            engine.sh("! docker exec guest ping -c1 -W1 db")?;
        }
        Ok(())
    });
}
