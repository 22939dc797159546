//! Containers with netkit pairs, beside containers with veth pairs: `cargo xtask test --kernel 6.12
//! netkit`.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use weave_overlay::fastdp::maps::FastPathMaps;
use weave_tests::endpoints::{implied_ipv6, wait_large_ping};
use weave_tests::engine::Engine;
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::netkit::{interface, wait_linked};
use weave_tests::packets::{self, FrameSender};
use weave_tests::policy::{self, App, only_between};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::runtime::Runtime;
use weave_tests::traffic::bulk_tcp;

/// Number of packets sent to find out which path a container's traffic takes.
const PACKETS: u64 = 100;

#[test]
#[ignore = "needs root, netkit"]
fn containers_on_netkit_skip_the_queue_and_keep_every_check() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("netkit", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let [client, outsider, server] = App::launch_trio(lab)?;
            ensure!(
                first
                    .weave(&["status"])?
                    .ok()?
                    .contains("Interfaces: netkit\n")
            );
            let IpAddr::V4(target) = server.ip else {
                bail!("the server has no IPv4 address")
            };

            // Containers of `attach` and of CNI get netkit pairs, and reach each other.
            let (pod, _) = Runtime::new(first)?.attached("pod")?;
            for container in [&client.container, &outsider.container, &pod] {
                ensure!(interface(container)?.0 == "netkit");
                wait_linked(first, container)?;
                container.wait_ping(client.ip)?;
            }
            wait_linked(second, &server.container)?;

            ensure!(
                first
                    .weave(&["ps"])?
                    .ok()?
                    .contains(&format!("{}/", client.ip))
            );

            // Traffic to another host skips the queue between container and host, but not source
            // validation.
            wait_queue_skipped(first, &client, &server)?;
            for address in [server.ip, implied_ipv6(target).into()] {
                bulk_tcp(
                    client.container.netns(),
                    server.container.netns(),
                    address,
                    300_000,
                )?;
            }
            wait_large_ping(&client.container, target)?;
            check_source_validation(first, &client.container, &server.container, target)?;

            // The BPF link is restored, outlives the daemon, and is adopted by a daemon that
            // creates veth pairs.
            std::fs::remove_file(wait_linked(first, &client.container)?)?;
            wait_linked(first, &client.container)?;
            first.kill_daemon()?;
            wait_queue_skipped(first, &client, &server)?;

            first.launch(&["--no-netkit", &second.address().to_string()])?;
            let (on_veth, _) = first.attached("veth")?;
            ensure!(interface(&on_veth)?.0 == "veth");
            on_veth.wait_ping(client.ip)?;
            on_veth.wait_ping(server.ip)?;
            wait_queue_skipped(first, &client, &server)?;

            // The client's egress policy is enforced. The server's policy is left out (`[..1]`), so
            // that only the sending side can block the connection.
            let (allowed, forbidden) = (server.listen(80)?, server.listen(81)?);
            policy::apply(first, &only_between("client", "server", 80)[..1])?;
            client.connect(&allowed)?;
            client.cannot_connect(&forbidden)?;
            outsider.connect(&forbidden)?;

            // `detach` and `reset` delete netkit pairs.
            first.detach(&outsider.container, &[])?;
            ensure!(
                interface(&outsider.container).is_err(),
                "detach has left the interface"
            );
            first.weave(&["reset"])?.ok()?;
            ensure!(
                interface(&client.container).is_err(),
                "reset has left an interface"
            );
            Ok(())
        });
}

#[test]
#[ignore = "needs root, netkit"]
fn docker_containers_get_netkit_and_are_listed_by_stop_for_weave_net() {
    Plan::mesh(1)
        .without_keys()
        .test("netkit-docker", |lab: &Lab| {
            let host = lab.host(1)?;
            let engine = Engine::start(host)?;

            // A host that encrypts all traffic keeps veth pairs.
            engine.launch(&["--password", "correct horse battery staple"])?;
            let status = engine.weave(&["status"])?.ok()?;
            ensure!(
                status.contains("Interfaces: veth (netkit is not faster with encryption)"),
                "{status}"
            );

            // Without a password, containers of `attach` and of the Docker plugin both get netkit
            // pairs.
            engine.weave(&["reset"])?.ok()?;
            engine.launch(&[])?;
            wait_for("the network of the plugin", LIMIT, || {
                engine
                    .docker(&["network", "inspect", "weave"])?
                    .ok()
                    .map(Some)
            })?;

            let (id, address) = (engine.run("attached", "none")?, engine.attach("attached")?);
            engine.run("plugged", "weave")?;
            engine
                .docker(&[
                    "exec",
                    "plugged",
                    "ping",
                    "-c",
                    "1",
                    "-W",
                    "60",
                    &address.to_string(),
                ])?
                .ok()?;

            let ports = host
                .exec(&[
                    "ip", "-o", "link", "show", "master", "weave", "type", "netkit",
                ])?
                .ok()?;
            ensure!(ports.lines().count() == 2, "{ports}");

            // Weave Net cannot find the container on netkit, so its state file lists it, and the
            // user is told.
            engine.docker(&["rm", "--force", "plugged"])?.ok()?;
            let prefix = host.data_dir().join("old").display().to_string();
            std::fs::write(format!("{prefix}data.db"), "")?;
            let advice = engine.weave(&["stop", "--for-weave-net", "--db-prefix", &prefix])?;
            let state = std::fs::read(format!("{prefix}data.db"))?;
            ensure!(
                advice.success()
                    && advice.stderr.contains("netkit")
                    && String::from_utf8_lossy(&state).contains(&id),
                "{advice}"
            );
            Ok(())
        });
}

/// Waits until packets reach the server without being received by the host end of the client's
/// interface.
fn wait_queue_skipped(host: &Host, client: &App, server: &App) -> Result<()> {
    let (_, index) = interface(&client.container)?;
    let queued = || -> Result<u64> {
        let links: Vec<Value> =
            serde_json::from_str(&host.exec(&["ip", "-j", "-s", "link"])?.ok()?)?;
        let port = links.iter().find(|link| link["ifindex"] == index);
        port.and_then(|port| port["stats64"]["rx"]["packets"].as_u64())
            .context("no statistics")
    };

    let connection = client.connect(&server.listen(0)?)?;
    wait_for("packets that skip the queue", LIMIT, || {
        let before = queued()?;
        (0..PACKETS).try_for_each(|_| policy::exchange(&connection))?;
        Ok((queued()? - before < PACKETS / 2).then_some(()))
    })
}

/// Sends a packet with a forged source address: as it is, and disguised by the EtherType of an
/// unchecked protocol.
fn check_source_validation(
    host: &Host,
    from: &Container,
    to: &Container,
    target: Ipv4Addr,
) -> Result<()> {
    let forged = packets::udp(Ipv4Addr::new(10, 32, 9, 9), target, 9, "forged");
    let maps = FastPathMaps::open(host.bpf_dir())?;
    let before = maps.counters()?;
    let sender = FrameSender::open(from.netns(), "ethwe")?;

    // The socket claims IPv4 for both frames. The header of the second contradicts this with
    // 0x88b5, an EtherType for experiments, so it counts as malformed.
    sender.claim_protocol(0x0800)?;
    for ether_type in [0x0800, 0x88b5] {
        sender.send(
            packets::mac(to.netns(), "ethwe")?,
            &packets::tagged(&[], ether_type, &forged),
        )?;
    }

    wait_for("the forged packets to be dropped", LIMIT, || {
        let now = maps.counters()?;
        Ok((now.drop_spoofed_ip > before.drop_spoofed_ip
            && now.drop_malformed > before.drop_malformed)
            .then_some(()))
    })
}
