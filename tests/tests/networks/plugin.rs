//! Docker networks as named networks (control.md 4.9).

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

const CREATE: &str = "docker network create --ipam-driver=weave";
const OPTIONS: [&str; 2] = [
    "--ipalloc-default-subnet=10.32.0.0/13",
    "--ipalloc-init=consensus=2",
];

fn refuses(engine: &Engine, command: &str, reason: &str) -> Result<()> {
    let printed = engine.host().sh(&format!("! {command} 2>&1"))?;
    ensure!(printed.contains(reason), "{command}: {printed}");
    Ok(())
}

fn wait_printed(
    engine: &Engine,
    command: &[&str],
    is_expected: impl Fn(&str) -> bool,
) -> Result<()> {
    wait_for("the expected output", LIMIT, || {
        let printed = engine.weave(command)?.stdout;
        ensure!(
            !printed.is_empty() && is_expected(&printed),
            "{command:?}: {printed}"
        );
        Ok(Some(()))
    })
}

fn address(engine: &Engine, container: &str, network: &str) -> Result<String> {
    let format = format!("--format={{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
    Ok(engine
        .docker(&["inspect", &format, container])?
        .ok()?
        .trim()
        .to_owned())
}

/// Checks that a container reaches its host on `docker_gwbridge` only with the address that Docker
/// has given it.
fn check_gwbridge(engine: &Engine) -> Result<()> {
    engine.run_with(
        "box",
        &["--net=weave", "--name=forger", "--cap-add=NET_ADMIN"],
    )?;
    let host = engine.host();
    let gateway = host.sh("docker exec forger ip route | awk '/^default/ {print $3}'")?;
    let gateway: Ipv4Addr = gateway.trim().parse()?;
    engine.wait_ping("forger", gateway)?;

    let forged = Ipv4Addr::from_bits(gateway.to_bits() + 99);
    host.sh(&format!(
        "docker exec forger ip address add {forged}/32 dev eth0"
    ))?;
    let ping = format!("docker exec forger ping -c 1 -W 1 -I {forged} {gateway}");
    refuses(engine, &ping, "100% packet loss")
}

#[test]
#[ignore = "needs root"]
fn docker_networks_are_named_networks() {
    Plan::mesh(2).trusted().test("netplugin", |lab: &Lab| {
        let first = Engine::start(lab.host(1)?)?;
        let second = Engine::start(lab.host(2)?)?;
        first.launch(&OPTIONS)?;
        let peer = first.host().address().to_string();
        let launch_second = || second.launch(&[OPTIONS[0], OPTIONS[1], &peer]);
        launch_second()?;

        let back = "--internal --subnet=172.29.7.0/24 --gateway=172.29.7.1 --aux-address=a=172.29.7.2 \
                    --opt=works.weave.static-addresses=172.29.7.3,172.29.7.77";
        first.sh(&format!("{CREATE} {back} back && weave-ctl network create front"))?;
        wait_printed(&second, &["network", "ls"], |listed| listed.contains("front"))?;
        second.sh(&format!(
            "{CREATE} {back} back && weave-ctl network create front && {CREATE} --subnet=10.41.0.0/24 spare"
        ))?;

        first.run("web", "front")?;
        first.host().sh("docker network connect back web")?;
        ensure!(
            !["172.29.7.1", "172.29.7.2", "172.29.7.3"].contains(&address(&first, "web", "back")?.as_str())
        );

        second.run_with("box", &["--net=back", "--name=db", "--ip=172.29.7.77"])?;
        second.run("client", "front")?;
        second.sh("docker run --rm --net=spare box true")?;
        first.wait_ping("web", "172.29.7.77")?;
        second.wait_ping("client", address(&first, "web", "front")?)?;

        // Docker would give this subnet to its next bridge.
        first.weave(&["network", "create", "--subnet=172.18.0.0/16", "usual"])?
            .ok()?;
        wait_for("the reservation", LIMIT, || {
            Ok(first.sh("ip route")?.contains("172.18.0.0 ").then_some(()))
        })?;
        let chosen =
            first.sh("docker network create later; docker network inspect later; docker network rm later")?;
        ensure!(!chosen.contains("172.18."), "{chosen}");

        first.weave(&["network", "rm", "usual"])?.ok()?;
        wait_for("the end of the reservation", LIMIT, || {
            Ok((!first.sh("ip route")?.contains("172.18.0.0 ")).then_some(()))
        })?;
        check_gwbridge(&first)?;

        // Docker 20.10 gives even the containers of an internal bridge a default route.
        refuses(
            &second,
            "docker exec db ping -c 1 -W 1 172.29.7.1",
            "100% packet loss",
        )?;

        for engine in [&second, &first] {
            refuses(
                engine,
                "docker run --rm --net=back --ip=172.29.7.77 box true",
                "172.29.7.77",
            )?;
        }

        refuses(&first, &format!("{CREATE} open"), "weave network create")?;
        refuses(
            &first,
            &format!("{CREATE} --subnet=172.29.7.0/24 other"),
            "belongs to the network back",
        )?;
        refuses(
            &first,
            &format!("{CREATE} --ipv6 --subnet=10.41.1.0/24 --subnet=fd00:2::/64 six"),
            "run weave with --ipv6",
        )?;
        refuses(
            &first,
            "docker network create -d weave --subnet=172.29.7.0/25 over",
            "the network back",
        )?;
        first.host().sh("docker network create -d weave plain")?;
        refuses(
            &first,
            "docker run --rm --net=plain box true",
            "weave network create plain",
        )?;

        for options in [
            "-d weave --subnet=10.9.0.0/24",
            "-d weavemesh --ipam-driver weavemesh",
        ] {
            let create = format!("docker network create --internal {options} closed");
            refuses(&first, &create, "weave network create --internal")?;
        }

        for engine in [&first, &second] {
            engine
                .host()
                .sh("docker network create -d weave --subnet=10.9.0.0/24 planned")?;
            lab.grant(engine.host(), "10.9.0.0/24")?;
            engine.run("twin", "planned")?;
        }
        wait_printed(&first, &["doctor"], |found| {
            found.contains("duplicate-address") && !found.contains("back is not isolated")
        })?;

        // A network that Docker removes while the daemon is away is released.
        wait_printed(&first, &["network", "ls"], |listed| listed.contains("spare"))?;
        second.host().kill_daemon()?;
        second.host().sh("docker network rm spare")?;
        launch_second()?;
        wait_printed(&first, &["network", "ls"], |listed| {
            listed.contains("front") && !listed.contains("spare")
        })?;

        // A container whose subnet is taken after a reset does not end up on the new network.
        second.sh(&format!("{CREATE} --subnet=10.41.8.0/24 lone"))?;
        second.run("stray", "lone")?;
        wait_printed(&first, &["network", "ls"], |listed| listed.contains("lone"))?;

        second.weave(&["reset"])?.ok()?;
        ensure!(!second.host().sh("docker exec stray ip link")?.contains("eth0"));
        wait_printed(&first, &["network", "ls"], |listed| !listed.contains("lone"))?;
        first.weave(&["network", "create", "--subnet=10.41.8.0/24", "thief"])?
            .ok()?;

        launch_second()?;
        wait_printed(&second, &["doctor"], |found| {
            found.contains("container stray is cut off")
        })?;
        ensure!(!second.host().sh("docker exec stray ip link")?.contains("eth0"));

        wait_printed(&second, &["doctor"], |found| found.contains("docker restart client"))?;
        second.host().sh("docker restart --time 0 client")?;
        second.wait_ping("client", address(&first, "web", "front")?)?;
        wait_printed(&second, &["doctor"], |found| {
            !found.contains("docker restart client")
        })?;
        Ok(())
    });
}
