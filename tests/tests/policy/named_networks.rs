//! Rules on a named network, whose way out is Docker's own bridge (control.md 4.12).

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::compose::in_parallel;
use weave_tests::lab::netns;
use weave_tests::policy::{apply, network_policy};
use weave_tests::process::{LIMIT, wait_for};

use super::outside::{EgressFixture, OTHER, SITE, check_closed, plan, reach};

/// The host's server at the gateway of the network `shop`.
const GATEWAY: &str = "172.22.1.1:443";
const CREATE_SHOP: &str = "weave-ctl network create --subnet=172.22.1.0/24 shop";

/// Checks that the first ingress rules close a published port, but not an outbound connection that
/// only receives.
fn check_first_rules(
    site: &EgressFixture<'_>,
    web: &str,
    apply_rules: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let listener = netns::inside(site.outside.netns(), || {
        Ok(TcpListener::bind((SITE, 9000))?)
    })?;
    let mut subscriber = netns::inside(web, || Ok(TcpStream::connect((SITE, 9000))?))?;
    subscriber.set_read_timeout(Some(Duration::from_secs(20)))?;

    apply_rules()?;
    check_closed(
        site.outside.netns(),
        &[&format!("{}:8080", site.engine.host().address())],
    )?;

    listener.accept()?.0.write_all(b"!")?;
    Ok(subscriber.read_exact(&mut [0])?)
}

/// Checks that a service of weave and a port that Docker publishes both show the client's address.
fn check_frontends(site: &EgressFixture<'_>) -> Result<()> {
    site.engine
        .weave(&["service", "export", "8081", "web:80"])?
        .ok()?;

    for port in [8081, 8080] {
        let frontend = format!("{}:{port}", site.engine.host().address());

        wait_for(
            &format!("the client's address at {frontend}"),
            LIMIT,
            || {
                let answer = reach(site.outside.netns(), &frontend)?.request()?;
                Ok((answer.client == site.outside.address()).then_some(()))
            },
        )?;
    }

    site.engine
        .weave(&["service", "remove", "8081"])?
        .ok()
        .map(drop)
}

/// Starts sandboxes at the same time. The first thing that each does is to look up a listed name
/// and another one.
fn check_first_queries(site: &EgressFixture<'_>) -> Result<()> {
    let script = "busybox nslookup -type=a leak.example.com. >&2; busybox nslookup -type=a web.";
    let run = format!(
        "docker run --rm --net=shop --cap-drop=NET_RAW --label=weave.egress=web:80 --dns-search=. box sh -c '{script}'"
    );

    // Docker's server would ask this one from the host.
    site.dns.serve_engine(&site.engine)?;
    in_parallel(0..6, |_| site.engine.sh(&run))?;

    ensure!(!site.dns.has_seen("leak"), "a query has left the sandbox");
    Ok(())
}

fn check_sandbox(site: &EgressFixture<'_>) -> Result<()> {
    let sandbox = site.run(
        "box",
        "--net=shop --cap-drop=NET_RAW --label=weave.egress=example.org:443",
    )?;
    let denied = format!("{OTHER}:443");
    site.expect("box", &["example.org:443"], &[&denied, GATEWAY])?;

    site.engine.weave(&["stop"])?.ok()?;
    reach(&sandbox.netns, &format!("{SITE}:443"))?;

    site.engine
        .sh("docker network create side; docker network connect side box")?;
    check_closed(&sandbox.netns, &[&denied, GATEWAY])
}

#[test]
#[ignore = "needs root"]
fn rules_hold_at_the_gateway_of_a_named_network() {
    plan(1).test("pol-named", |lab| {
        let site = EgressFixture::start(lab)?;
        site.engine.sh(CREATE_SHOP)?;

        let web = site.run("web", "--net=shop --publish=8080:80")?;
        site.wait_connects("web", &format!("{SITE}:443"))?;
        reach(&web.netns, GATEWAY)?;
        check_frontends(&site)?;

        // Only published ports are open to the outside, even if Docker's own rules are gone.
        let host = site.engine.host();
        host.sh("iptables -I DOCKER-USER -j ACCEPT; iptables -t raw -F")?;
        site.outside.sh(&format!(
            "ip route add 172.22.1.0/24 via {}",
            host.address()
        ))?;
        check_closed(
            site.outside.netns(),
            &[&format!("{}:80", site.address_of("web", "shop")?)],
        )?;

        check_first_rules(&site, &web.netns, || {
            apply(lab.admin()?, &[network_policy("web", "web", json!({}))]).map(drop)
        })?;

        if site.engine.major_version()? >= 28 {
            check_first_queries(&site)?;
            return check_sandbox(&site);
        }

        let run = [
            "run",
            "--net=shop",
            "--cap-drop=NET_RAW",
            "--label=weave.egress=none",
            "box",
            "true",
        ];
        let refusal = site.engine.docker(&run)?.fails_with(125)?;
        ensure!(refusal.contains("upgrade Docker"), "{refusal}");

        // The stopped sandbox doesn't keep others from starting.
        site.run("later", "--net=shop")?;
        site.wait_connects("later", &format!("{SITE}:443"))
    });
}

fn send_to_gateway(netns: &str) -> Result<usize> {
    netns::inside(netns, || {
        Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(b"!", "172.22.1.1:9000")?)
    })
}

#[test]
#[ignore = "needs root"]
fn an_interface_that_is_left_on_dockers_bridge_reaches_nothing() {
    plan(1).test("pol-gate", |lab| {
        let site = EgressFixture::start(lab)?;
        site.engine.sh(CREATE_SHOP)?;

        let _web = site.run("web", "--net=shop")?;
        let peer = site.run("peer", "--net=shop")?;
        let neighbour = format!("{}:80", site.address_of("web", "shop")?);
        let targets = [&neighbour, GATEWAY, &format!("{SITE}:443")];
        for to in targets {
            reach(&peer.netns, to)?;
        }

        // This is what a crash of the daemon between `RequestAddress` and the adoption leaves.
        let host = site.engine.host();
        let stray = host.container("stray")?;
        let stray = stray.netns();
        host.kill_daemon()?;

        let id = site.engine.sh("docker network inspect --format '{{.Id}}' shop")?;
        host.sh(&format!(
            "ip link add veth0123456 up master br-{id:.12} type veth peer name eth0 netns {stray}"
        ))?;

        let script = "ip link set eth0 up; ip address add 172.22.1.250/24 dev eth0; ip route add default via 172.22.1.1";
        netns::run_in(stray, &["sh", "-ec", script])?.ok()?;

        let listener = netns::inside(host.netns(), || Ok(UdpSocket::bind("0.0.0.0:9000")?))?;
        listener.set_nonblocking(true)?;

        // A bridge hands frames for the group of LLDP to its host at the port.
        for mac in ["01:80:c2:00:00:0e", "02:77:ac:16:01:00"] {
            netns::ip(&["-n", stray, "neighbour", "replace", "172.22.1.1", "dev", "eth0", "lladdr", mac])?;
            send_to_gateway(stray)?;
        }

        host.sh("nft flush ruleset")?;
        send_to_gateway(stray)?;

        check_closed(stray, &targets)?;
        ensure!(listener.recv(&mut [0]).is_err(), "a datagram has reached the host");
        Ok(())
    });
}

fn restart_with_live_restore(site: &mut EgressFixture<'_>) -> Result<()> {
    site.engine.stop_dockerd()?;
    site.engine
        .start_dockerd_with(&["--live-restore", "--userland-proxy=false"])
}

#[test]
#[ignore = "needs root"]
fn a_named_network_survives_a_live_restore() {
    plan(1).test("pol-restore", |lab| {
        let mut site = EgressFixture::start(lab)?;
        restart_with_live_restore(&mut site)?;
        site.engine.sh(CREATE_SHOP)?;
        let _web = site.run("web", "--net=shop --publish=8080:80")?;
        let _old = site.run("old", "--net=weave --publish=8081:80")?;
        site.wait_printed(
            "doctor",
            &["container-degraded", "for old,", "userland-proxy=false"],
        )?;

        restart_with_live_restore(&mut site)?;
        let _new = site.run("new", "--net=shop")?;
        site.wait_connects("new", "web:80")?;
        site.wait_connects("web", &format!("{SITE}:443"))?;
        reach(
            site.outside.netns(),
            &format!("{}:8080", site.engine.host().address()),
        )?;

        site.engine.sh("docker rm -f old")?;
        let findings = site.engine.weave(&["doctor"])?.findings()?;
        ensure!(!findings.contains("container-degraded"), "{findings}");
        Ok(())
    });
}
