//! Joining named networks with commands, CNI and the Docker API proxy.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::echo::{self, Server};
use weave_tests::endpoints::{port_at, route_to_containers};
use weave_tests::engine::directory;
use weave_tests::lab::{Host, Plan, Underlay};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::proxied::ProxiedEngine;
use weave_tests::runtime::{Runtime, config};

const WITH_POOL: &str = "--ipalloc-default-subnet=10.32.0.0/13";

fn create(host: &Host, name: &str, subnet: &str) -> Result<()> {
    host.weave(&["network", "create", name, "--subnet", subnet])?
        .ok()
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn commands_and_cni_join_named_networks() {
    Plan::mesh(1).test("net-attach", |lab| {
        let host = lab.host(1)?;
        host.launch(&[WITH_POOL])?;
        check_commands(host)?;
        check_cni(host)?;
        check_exit_warning(host)
    });
}

fn check_commands(host: &Host) -> Result<()> {
    let web = host.container("web")?;
    let db = host.container("db")?;
    let refused = host.weave(&["attach", "--network=shop", &web.id()])?;
    ensure!(
        !refused.success() && refused.stderr.contains("weave network create shop"),
        "{refused}"
    );

    create(host, "shop", "10.40.0.0/24")?;
    let fixed = Ipv4Addr::new(10, 40, 0, 50);
    ensure!(host.attach(&db, &["--network=shop", "10.40.0.50/24"])? == [fixed]);
    let both = host.attach(&web, &["--network=shop", "--network=weave"])?;
    ensure!(both.len() == 2, "{both:?}");
    web.wait_ping(fixed)?;

    let exposed = host.weave(&["expose", "--network=shop"])?.ok()?;
    db.wait_ping(exposed.trim().parse::<Ipv4Addr>()?)?;
    ensure!(host.weave(&["hide", "--network=shop"])?.ok()? == exposed);
    ensure!(host.detach(&web, &["--network=shop"])? == both[..1]);

    let _server = Server::start(db.netns(), 80, "db")?;
    let exported = host.weave(&["service", "export", "8080", "10.40.0.50:80"])?;
    ensure!(
        exported
            .stderr
            .contains("weave expose --for-services --network shop"),
        "{exported}"
    );

    host.weave(&["expose", "--for-services", "--network", "shop"])?
        .ok()?;
    echo::reach(host.netns(), &[SocketAddr::new(host.address(), 8080)], "db").map(drop)
}

fn check_exit_warning(host: &Host) -> Result<()> {
    host.weave(&["network", "create", "closed", "--internal"])?
        .ok()?;
    let container = host.container("inner")?;
    let attach = || host.weave(&["attach", "--network=closed", &container.id()]);
    let quiet = attach()?;
    ensure!(
        quiet.success() && !quiet.stderr.contains("--network none"),
        "{quiet}"
    );

    container
        .exec(&["ip", "route", "add", "default", "dev", "ethwe"])?
        .ok()?;
    let warned = attach()?;
    ensure!(
        warned.success() && warned.stderr.contains("--network none"),
        "{warned}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn an_exposed_host_routes_nobody_into_a_named_network() {
    let plan = Plan::mesh(2).trusted().without_firewall();
    plan.dual_stack()
        .underlay(Underlay::Both)
        .test("net-expose", |lab| {
            let host = lab.host(1)?;
            let lan = lab.host(2)?;
            host.enable_forwarding()?;
            host.launch(&[WITH_POOL])?;
            route_to_containers(lan, host)?;

            create(host, "shop", "10.40.0.0/24")?;
            host.sh("weave-ctl network create vault --internal --subnet 10.40.1.0/24")?;
            host.sh(
                "nft 'add table ip own; add chain ip own ports { type nat hook prerouting priority -100; }'",
            )?;

            let mut servers = Vec::new();
            let mut addresses = Vec::new();
            for (name, place, port) in [
                ("plain", "net:10.41.0.0/24", 8080),
                ("shop", "--network=shop", 8081),
                ("vault", "--network=vault", 8082),
            ] {
                let container = host.container(name)?;
                let ip = host.attach(&container, &[place])?[0];
                servers.push((Server::start(container.netns(), 80, name)?, container));
                addresses.push(ip);
                let route = if name == "plain" { "--route" } else { "" };
host.sh(&format!("weave-ctl expose {route} {place}"))?;
                host.sh(&format!(
                    "nft add rule ip own ports tcp dport {port} dnat to {ip}:80"
                ))?;
                echo::reach(host.netns(), &port_at(ip, 80), name)?;
            }

            let own = host.ipv4()?;
            let at_host = |port: u16| SocketAddr::from((own, port));
            host.sh(&format!("weave-ctl service export eth0:8090 {}:80", addresses[2]))?;
            echo::reach(lan.netns(), &[at_host(8090)], "vault")?;

            let check = || {
                echo::reach(lan.netns(), &port_at(addresses[0], 80), "plain")?;
                echo::Client::reach(lan.netns(), echo::Protocol::Tcp, at_host(8081), "shop")?;
                echo::check_closed(&[
                    (lan.netns(), &port_at(addresses[1], 80)),
                    (lan.netns(), &port_at(addresses[2], 80)),
                    (lan.netns(), &[at_host(8082)]),
                ])
            };
            check()?;
            host.kill_daemon()?;
            check()
        });
}

fn gateway(result: &Value) -> Result<IpAddr> {
    Ok(result["ips"][0]["gateway"]
        .as_str()
        .context("no gateway")?
        .parse()?)
}

fn check_cni(host: &Host) -> Result<()> {
    let runtime = Runtime::new(host)?;
    runtime.attached("first")?;
    let container = host.container("second")?;

    // Only the option `network` leads to a named network.
    for (key, value) in [
        ("ipam", json!({"subnet": "10.40.0.0/24"})),
        ("runtimeConfig", json!({"ips": ["10.40.0.60/24"]})),
    ] {
        let mut other = config("1.0.0");
        other[key] = value;
        let (_, why) = runtime.call("ADD", &container, "eth0", &other)?.error()?;
        ensure!(why.contains("is on the network shop"), "{why}");
    }

    let mut subnet = config("1.0.0");
    subnet["ipam"] = json!({"subnet": "10.41.0.0/24"});
    let mut named = config("1.0.0");
    named["network"] = json!("blog");
    let mut internal = config("1.0.0");
    internal["network"] = json!("vault");
    internal["internal"] = json!(true);

    for (config, has_exit) in [(subnet, true), (named, true), (internal, false)] {
        let result = runtime.call("ADD", &container, "eth0", &config)?.ok()?;
        container.wait_ping(gateway(&result)?)?;
        let routes = container.exec(&["ip", "route"])?.ok()?;
        ensure!(routes.contains("default") == has_exit, "{config}: {routes}");
        if let Some(name) = config["network"].as_str() {
            ensure!(
                host.report()?
                    .networks
                    .iter()
                    .any(|network| network.name == name)
            );
        }
        runtime.call("DEL", &container, "eth0", &config)?.ok()?;
    }

    // The addresses in the default subnet, in the second subnet and for the service stay.
    wait_for("the gateways of named networks to go", LIMIT, || {
        Ok((host.report()?.host_addresses.len() == 3).then_some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn only_the_user_puts_a_docker_container_on_a_named_network() {
    Plan::members(1).test("net-proxy", |lab| {
        let host = lab.host(1)?;
        let world = ProxiedEngine::start(host)?;
        world.launch(&[])?;
        create(host, "shop", "10.40.0.0/24")?;
        world.run_detached("web", &["--env=WEAVE_CIDR=network:shop"])?;
        let address = world.cidr("web")?;
        ensure!(address.starts_with("10.40.0."), "{address}");
        world.docker(&["restart", "-t", "0", "web"])?.ok()?;
        ensure!(world.cidr("web")? == address);

        let files = directory(host)?.join("image.tar").display().to_string();
        for word in ["network:shop", "net:10.40.0.0/24", "10.40.0.9/24"] {
            let change = format!("--change=ENV WEAVE_CIDR={word}");
            world
                .engine
                .docker(&["import", &change, &files, "intruder"])?
                .ok()?;
            let refused = world.docker(&["run", "--detach", "intruder", "sleep", "1000"])?;
            ensure!(
                !refused.success() && refused.stderr.contains("an image cannot choose"),
                "{word}: {refused}"
            );
        }
        Ok(())
    });
}
