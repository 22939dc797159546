//! Taking something away gives a sandbox no access: not its networks, not the daemon, and not its
//! own life.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpStream, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_tests::compose::in_parallel;
use weave_tests::lab::{Host, netns};
use weave_tests::leaks::{self, HOST_DNS, Intruder, unlisted, wait_sentinels, ways_to};
use weave_tests::name_server::{query, tcp_query};
use weave_tests::policy::{apply, network_policy};
use weave_tests::process::{LIMIT, signal, wait_for};

use super::ask_everywhere;
use crate::policy::outside::{EgressFixture, OTHER, PRIVATE, check_closed, plan, reach};

const LABEL: &str = "--cap-drop=NET_RAW --label=weave.egress=example.org:443,*.example.com:443";

/// Connects to the host's WeaveDNS, and checks that it answers.
fn connect(container: &str) -> Result<TcpStream> {
    let mut stream = netns::inside(container, || {
        Ok(TcpStream::connect_timeout(&(HOST_DNS, 53).into(), LIMIT)?)
    })?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(&tcp_query("example.org"))?;
    stream.read_exact(&mut [0]).context("no answer over TCP")?;
    Ok(stream)
}

/// Sends queries for listed names that take a while, and one for `hidden` after every nine of them.
fn queue(
    stream: &mut TcpStream,
    domain: &str,
    count: usize,
    hidden: impl Fn(usize) -> String,
) -> Result<()> {
    let queries: Vec<_> = (0..count)
        .map(|number| match number % 10 {
            9 => hidden(number),
            _ => format!("{number}.{domain}.slow.example.com"),
        })
        .flat_map(|name| tcp_query(&name))
        .collect();
    Ok(stream.write_all(&queries)?)
}

/// Sends datagrams with an unlisted name to the host's WeaveDNS, and returns their source address.
fn send_datagrams(container: &str, case: &str) -> Result<IpAddr> {
    netns::inside(container, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect((HOST_DNS, 53))?;
        for _ in 0..50 {
            let _refused = socket.send(&query(&unlisted(case)));
        }
        Ok(socket.local_addr()?.ip())
    })
}

/// Removes a sandbox, and starts an ordinary container with the address that it had on Docker's
/// gateway bridge.
fn replace(site: &EgressFixture<'_>, sandbox: &str, address: IpAddr) -> Result<String> {
    site.engine.docker(&["rm", "--force", sandbox])?.ok()?;
    let name = format!("after-{sandbox}");
    let successor = site.run(&name, "--net=docker_gwbridge")?;
    let taken = site.address_of(&name, "docker_gwbridge")?;
    ensure!(taken == address, "{name} has {taken} instead of {address}");
    Ok(successor.netns)
}

fn signal_daemon(host: &Host, number: i32) {
    for pid in host.daemon_pids() {
        signal(pid, number);
    }
}

#[test]
#[ignore = "needs root"]
fn queries_that_a_sandbox_leaves_behind_stay_on_the_host() {
    plan(1).test("pol-queued", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        let witness = site.run("witness", "--net=weave")?;
        let start = |name| site.run(name, &format!("--net=weave --cap-drop=ALL {LABEL}"));
        let wait_sentinel = || wait_sentinels(&witness.netns, &[HOST_DNS], &site.dns);

        // The daemon is still working through a connection when it learns that the sandbox has
        // ended.
        let sandbox = start("busy")?;
        let address = site.address_of("busy", "weave")?;
        let mut stream = connect(&sandbox.netns)?;
        let source = stream.local_addr()?.ip();
        queue(&mut stream, "a", 1000, |_| unlisted("tcp"))?;
        site.engine.docker(&["kill", "busy"])?.ok()?;
        wait_for("the daemon to forget the sandbox", LIMIT, || {
            Ok((!host
                .weave(&["policy", "show", &address.to_string()])?
                .success())
            .then_some(()))
        })?;

        // These take their turns with the queries of the sandbox.
        let mut later = connect(&witness.netns)?;
        queue(&mut later, "b", 50, |number| {
            format!("sentinel-{number}.example")
        })?;
        wait_for("the end of a later queue", LIMIT, || {
            Ok(site.dns.has_seen("sentinel-49").then_some(()))
        })?;

        replace(&site, "busy", source)?;
        wait_sentinel()?;

        // The daemon reads the queries only after another container has got the address.
        let sandbox = start("stalled")?;
        let mut stream = connect(&sandbox.netns)?;

        signal_daemon(host, libc::SIGSTOP);
        stream.write_all(&tcp_query(&unlisted("tcp.stalled")))?;
        let source = send_datagrams(&sandbox.netns, "udp.stalled")?;
        replace(&site, "stalled", source)?;
        signal_daemon(host, libc::SIGCONT);
        wait_sentinel()?;

        // The next daemon has never known the sandbox.
        let sandbox = start("orphan")?;
        signal_daemon(host, libc::SIGSTOP);
        send_datagrams(&sandbox.netns, "udp.dying")?;
        host.kill_daemon()?;
        let source = send_datagrams(&sandbox.netns, "udp.dead")?;
        let successor = replace(&site, "orphan", source)?;
        site.launch()?;
        wait_sentinel()?;

        // The successor has not inherited the restriction.
        reach(&successor, &format!("{OTHER}:443"))?;
        leaks::check_none(&site.dns)
    });
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_stays_closed_without_its_weave_network_the_daemon_and_the_pins() {
    plan(1).test("pol-losses", |lab| {
        let site = EgressFixture::start(lab)?;
        let (engine, host) = (&site.engine, site.engine.host());
        site.dns.serve_engine(engine)?;
        engine.sh("docker network create side")?;
        let witness = site.run("witness", "--net=weave")?;
        let ordinary = site.run("ordinary", "--net=weave")?;

        // `early` joins the bridge before it loses weave, and `late` afterwards. `kept` stays on
        // weave.
        let (mut sandboxes, mut intruders) = (Vec::new(), Vec::new());
        for name in ["early", "late", "kept"] {
            let netns = site
                .run(name, &format!("--net=weave --restart=always {LABEL}"))?
                .netns;
            intruders.push(Intruder::start(&netns, name, &site.dns)?);
            sandboxes.push(netns);
        }

        let other = format!("{OTHER}:443");
        let check = |intruders: &[Intruder]| {
            for netns in &sandboxes {
                ask_everywhere(&site, netns, &unlisted("everywhere"))?;
            }
            let closed = in_parallel(&sandboxes, |netns| check_closed(netns, &[&other]));
            intruders.iter().try_for_each(Intruder::wait_attempts)?;
            wait_sentinels(&witness.netns, &ways_to(&site.dns), &site.dns)?;
            leaks::check_none(&site.dns).and(closed.map(drop))
        };

        engine.sh("docker network connect side early; docker network connect side ordinary")?;
        engine.sh(
            "for name in early late ordinary; do docker network disconnect weave $name; done",
        )?;
        engine.sh("docker network connect side late")?;
        reach(&ordinary.netns, &other)?;
        site.wait_connects("ordinary", "other.example:443")?;
        check(&intruders).context("after the disconnection")?;
        site.wait_printed("doctor", &["early is cut off", "late is cut off"])?;

        let policies =
            "docker inspect --format '{{.HostConfig.RestartPolicy.Name}}' early late kept";
        wait_for("the end of restarts without weave", LIMIT, || {
            Ok(engine
                .sh(policies)?
                .split_whitespace()
                .eq(["no", "no", "always"])
                .then_some(()))
        })?;

        engine.weave(&["stop"])?.ok()?;
        site.launch()?;
        check(&intruders).context("after a restart")?;

        host.kill_daemon()?;
        engine.sh("rm -r $WEAVE_BPF_DIR")?;
        intruders.iter().try_for_each(Intruder::wait_attempts)?;
        site.launch()?;
        site.wait_connects("kept", "example.org:443")?;
        check(&intruders).context("after the loss of the pins")?;

        drop(intruders);
        engine.weave(&["detach", "early"])?.ok()?;
        check_closed(&sandboxes[0], &[&other])?;
        check_closed(&sandboxes[1], &[&other])?;
        engine.weave(&["reset", "--force"])?.ok()?;
        check_closed(&sandboxes[0], &[&other])?;
        check_closed(&sandboxes[1], &[&other])
    });
}

#[test]
#[ignore = "needs root"]
fn a_policy_outlasts_the_last_weave_network_until_the_container_is_back() {
    plan(1).test("pol-outlasts", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;
        site.dns.serve_engine(engine)?;
        let other = format!("{OTHER}:443");
        let subject = site.run("subject", "--net=weave --label=app=subject")?;
        let witness = site.run("witness", "--net=weave")?;

        let deny_all = json!({"policyTypes": ["Egress"]});
        apply(
            lab.admin()?,
            &[network_policy("closed", "subject", deny_all)],
        )?;

        engine.sh("docker network create side; docker network disconnect weave subject")?;
        site.wait_printed("doctor", &["subject is cut off"])?;
        engine.sh("docker network connect side subject")?;
        reach(&witness.netns, &other)?;
        check_closed(&subject.netns, &[&other])?;

        lab.admin()?.weave(&["policy", "delete", "closed"])?.ok()?;
        engine.sh("docker network connect weave subject")?;
        reach(&subject.netns, &other)?;
        site.wait_connects("subject", "other.example:443")
    });
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_that_is_started_again_without_weave_is_cut_off() {
    plan(1).test("pol-again", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;
        let other = format!("{OTHER}:443");
        site.run("box", &format!("--net=weave {LABEL}"))?;
        site.wait_connects("box", "example.org:443")?;

        engine.sh("docker network connect bridge box; docker kill box")?;
        engine.sh("docker network disconnect weave box; docker start box")?;
        site.wait_printed("doctor", &["box is cut off"])?;
        ensure!(!site.connects("box", &other)?);

        engine.weave(&["detach", "box"])?.ok()?;
        ensure!(
            !site.connects("box", &other)?,
            "a detachment has ended the sandbox"
        );

        engine.sh("docker network connect weave box")?;
        site.wait_connects("box", "example.org:443")
    });
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_that_weave_cannot_confine_is_refused_cut_off_or_stopped() {
    plan(1).test("pol-unconfined", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;
        let other = format!("{OTHER}:443");
        let witness = site.run("witness", "")?;
        engine.weave(&["network", "create", "shop"])?.ok()?;

        for (options, advice) in [
            ("--net=weave", "--cap-drop=NET_RAW"),
            ("--net=shop", "--cap-drop=NET_RAW"),
            (
                "--net=weave --cap-drop=NET_RAW --cap-add=NET_ADMIN",
                "--cap-drop=NET_ADMIN",
            ),
        ] {
            let printed = engine.sh(&format!(
                "docker run --rm {options} -l weave.egress= box sh -c 'echo started' 2>&1 || true"
            ))?;
            ensure!(
                printed.contains(advice) && !printed.contains("started\n"),
                "{options}: {printed}"
            );
        }

        let forgotten = site.run("forgotten", LABEL)?;
        wait_for("the reason in the container's log", LIMIT, || {
            Ok(engine
                .sh("docker logs forgotten 2>&1")?
                .contains("is on no weave network")
                .then_some(()))
        })?;
        reach(&witness.netns, &other)?;
        check_closed(&forgotten.netns, &[&other])?;

        // Neither a detachment nor a later network opens a sandbox.
        let bare = site.run("bare", &format!("--net=none {LABEL}"))?;
        engine.sh("weave-ctl attach forgotten; weave-ctl detach forgotten")?;
        engine.sh("docker network disconnect none bare; docker network connect bridge bare")?;
        check_closed(&forgotten.netns, &[&other])?;
        check_closed(&bare.netns, &[&other])?;
        site.wait_printed("doctor", &["bare is cut off"])?;

        for (name, options, advice) in [
            ("raw", "-l weave.egress=".to_owned(), "--cap-drop=NET_RAW"),
            (
                "sidecar",
                format!("{LABEL} --net=container:witness"),
                "--net=weave",
            ),
        ] {
            let printed = engine.sh(&format!(
                "set -f; docker run --name={name} {options} box sleep 300 2>&1 || echo killed"
            ))?;
            ensure!(
                printed.contains(advice) && printed.contains("killed"),
                "{name}: {printed}"
            );
            site.wait_printed("doctor", &[&format!("weave has stopped {name}")])?;
        }

        // Each start would be another chance to send something.
        engine
            .sh("docker run -d --name=quick --restart=always --cap-drop=NET_RAW -l weave.egress= box true")?;
        wait_for("the end of the restarts", LIMIT, || {
            let policy = engine.sh("docker inspect --format '{{.HostConfig.RestartPolicy.Name}}' quick")?;
            Ok((policy.trim() == "no").then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn an_entry_for_a_container_does_not_open_its_address_outside() {
    plan(1).test("pol-twin", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;
        // The outside has this address too.
        let twin = format!("{PRIVATE}:80");
        engine
            .weave(&["network", "create", "own", "--subnet=192.168.76.0/23"])?
            .ok()?;

        let _db = site.run("db", &format!("--net=own --ip={PRIVATE}"))?;
        let sandbox = site.run(
            "box",
            "--net=own --cap-drop=NET_RAW --label=weave.egress=db:80,example.org:80",
        )?;
        site.wait_connects("box", "db:80")?;

        engine.sh("docker network connect weave box; docker network disconnect own box")?;
        site.wait_connects("box", "example.org:80")?;
        check_closed(&sandbox.netns, &[&twin])
    });
}
