//! The own address of a container on a named network, and its rules behind that translation (control.md 4.12).

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::lab::netns;
use weave_tests::policy::{apply, network_policy};
use weave_tests::process::{LIMIT, wait_for};

use super::outside::{OTHER, SITE, Site, check_closed, plan, reach};

const CREATE: &str = "docker network create --driver=weavemesh --ipam-driver=weavemesh";
/// Prints the addresses of the host name, of outbound traffic, and of the interface with the default route.
const OWN_ADDRESSES: &str = r#"
busybox grep -m1 "$HOSTNAME" /etc/hosts | busybox cut -f1
set -- $(ip route get 198.18.0.1); echo $7
ip -4 -o address show $5 | while read _ _ _ address _; do echo ${address%/*}; done"#;

fn check_printed(printed: &str, own: IpAddr) -> Result<()> {
    ensure!(printed == format!("{own}\n").repeat(3), "not {own}: {printed}");
    Ok(())
}

/// Waits until `web` has its address on this network as its own, and a way out.
fn wait_own(site: &Site<'_>, network: &str) -> Result<()> {
    let own = site.address_of("web", network)?;
    wait_for("the own address", LIMIT, || {
        let printed = site
            .engine
            .docker(&["exec", "web", "sh", "-c", OWN_ADDRESSES])?
            .ok()?;
        check_printed(&printed, own).map(Some)
    })?;
    site.wait_connects("web", &format!("{SITE}:443"))
}

fn major_version(site: &Site<'_>) -> Result<u32> {
    let printed = site
        .engine
        .sh("docker version --format '{{.Server.Version}}' | cut -d. -f1")?;
    Ok(printed.trim().parse()?)
}

/// Checks what the first process sees, on an engine that waits for the plugin.
fn check_first_process(site: &Site<'_>) -> Result<()> {
    let script = format!("{OWN_ADDRESSES} && exec sleep 1000");
    let run = [
        "run",
        "--detach",
        "--name=first",
        "--net=shop",
        "--net=back",
        "box",
        "sh",
        "-c",
        &script,
    ];
    site.engine.docker(&run)?.ok()?;
    let own = site.address_of("first", "back")?;
    wait_for("the output", LIMIT, || {
        check_printed(&site.engine.sh("docker logs first")?, own).map(Some)
    })?;
    let hosts = site
        .engine
        .sh("docker run --rm --net=weave box busybox cat /etc/hosts")?;
    ensure!(!hosts.contains("::ffff:"), "{hosts}");
    Ok(())
}

/// Checks that the first ingress rules close a published port, but not an outbound connection that only receives.
fn check_first_rules(site: &Site<'_>, web: &str, apply_rules: impl FnOnce() -> Result<()>) -> Result<()> {
    let listener = netns::inside(site.outside.netns(), || Ok(TcpListener::bind((SITE, 9000))?))?;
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

#[test]
#[ignore = "needs root"]
fn a_container_on_a_named_network_has_one_address_and_keeps_its_rules() {
    plan(1).test("pol-own", |lab| {
        let site = Site::start(lab)?;
        let engine = &site.engine;
        engine.sh(&format!(
            "{CREATE} --opt com.docker.network.driver.mtu=1400 --subnet=172.22.1.0/24 --ip-range=172.22.1.8/31 shop; {CREATE} back"
        ))?;
        let web = site.run("web", "--net=shop --publish=8080:80 --cap-add=NET_ADMIN")?;
        wait_own(&site, "shop")?;
        let own = site.address_of("web", "shop")?;
        let in_web = "nsenter -n -t $(docker inspect --format '{{.State.Pid}}' web)";
        let routes = engine.sh(&format!("{in_web} ip route"))?;
        ensure!(
            routes.contains("dev eth1 mtu 1400")
                && routes.contains(&format!("eth0 proto kernel scope link src {own}")),
            "{routes}"
        );
        if major_version(&site)? >= 28 {
            check_first_process(&site)?;
            engine.sh("docker rm --force first")?;
        }
        let _on_host = netns::inside(engine.host().netns(), || Ok(TcpListener::bind("0.0.0.0:9001")?))?;
        let gateway = "172.22.1.1:9001";
        netns::inside(&web.netns, || Ok(TcpStream::connect_timeout(&gateway.parse()?, LIMIT)?))?;

        // Replies from one socket take two ways.
        engine.weave(&["service", "export", "8081", "web:80"])?.ok()?;
        for port in [8081, 8080] {
            let frontend = format!("{}:{port}", engine.host().address());
            wait_for("the client's address", LIMIT, || {
                let answer = reach(site.outside.netns(), &frontend)?.request()?;
                Ok((answer.client == site.outside.address()).then_some(()))
            })?;
        }
        engine.weave(&["service", "remove", "8081"])?.ok()?;

        engine.sh(&format!("{in_web} nft flush ruleset"))?;
        wait_own(&site, "shop")?;
        check_first_rules(&site, &web.netns, || {
            apply(lab.admin()?, &[network_policy("web", "web", json!({}))]).map(drop)
        })?;
        engine.sh("docker network connect back web")?;
        wait_own(&site, "shop")?;
        engine.sh("docker network disconnect shop web")?;
        if major_version(&site)? < 28 {
            // Older engines remove all lines for the host name, on bridges too.
            let line = format!("{}\t$HOSTNAME", site.address_of("web", "back")?);
            engine.sh(&format!("docker exec web sh -c 'echo \"{line}\" >>/etc/hosts'"))?;
        }
        wait_own(&site, "back")?;

        let sandbox = site.run("box", "--net=shop --label=weave.egress=example.org:443,172.27.208.1:9001")?;
        let denied = format!("{OTHER}:443");
        site.expect("box", &["example.org:443"], &[&denied])?;
        let connect = |to: &str, limit| netns::inside(&sandbox.netns, || Ok(TcpStream::connect_timeout(&to.parse()?, limit)?));
        connect("172.27.208.1:9001", LIMIT)?;
        ensure!(connect(gateway, Duration::from_secs(1)).is_err(), "the label has opened the gateway");
        engine.weave(&["stop"])?.ok()?;
        reach(&sandbox.netns, &format!("{SITE}:443"))?;
        engine.sh("docker network create side; docker network connect side box")?;
        check_closed(&sandbox.netns, &[&denied])
    });
}

#[test]
#[ignore = "needs root"]
fn the_own_address_survives_a_live_restore_and_doctor_names_what_the_engine_prevents() {
    plan(1).test("pol-restore", |lab| {
        let mut site = Site::start(lab)?;
        let restart = |site: &mut Site<'_>| {
            site.engine.stop_dockerd()?;
            site.engine
                .start_dockerd_with(&["--live-restore", "--userland-proxy=false"])
        };
        restart(&mut site)?;
        site.engine.sh(&format!("{CREATE} shop"))?;
        let _web = site.run("web", "--net=shop --publish=8080:80 --publish=8081:81")?;
        site.wait_printed(
            "doctor",
            &["container-degraded", "for web,", "userland-proxy=false"],
        )?;

        restart(&mut site)?;
        site.engine.sh(&format!(
            "{CREATE} --opt works.weave.outbound-ipv6=true six; docker network connect six web"
        ))?;
        wait_own(&site, "shop")?;
        site.wait_printed("doctor", &["docker_gwbridge lacks enable_ipv6"])?;
        site.engine.sh("docker restart web")?;
        let routes = site.engine.sh("docker exec web ip -6 route")?;
        ensure!(
            routes.contains("default") == (major_version(&site)? >= 27),
            "{routes}"
        );

        if routes.contains("default") {
            site.engine
                .sh("docker exec --detach web busybox httpd -f -p 0.0.0.0:81")?;
            site.wait_printed("doctor", &["for web, clients that connect over IPv6"])?;
        }

        site.engine.sh("docker rm -f web")?;
        let findings = site.engine.weave(&["doctor"])?.findings()?;
        ensure!(!findings.contains("container-degraded"), "{findings}");
        Ok(())
    });
}
