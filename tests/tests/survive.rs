//! Containers keep their traffic while the daemon is killed, stopped, updated or restarted.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{check_no_loss, wait_answers};
use weave_tests::lab::{Container, Host, Lab, Options, Plan, target_dir};
use weave_tests::process::{BackgroundProcess, LIMIT, wait_for};
use weave_tests::traffic::NumberedTcpStream;

fn start_ping(from: &Container, to: Ipv4Addr) -> Result<BackgroundProcess> {
    from.spawn(&["ping", "-n", "-i", "0.05", &to.to_string()])
}

/// Waits until both hosts use the fast path. A new connection may begin on sleeve, whose traffic
/// stops when the daemon ends.
fn wait_fast_path(first: &Host, second: &Host) -> Result<()> {
    first.wait_connections(1, "established unencrypted fastdp")?;
    second.wait_connections(1, "established unencrypted fastdp")
}

#[test]
#[ignore = "needs root"]
fn killed_daemons_lose_no_packets_and_are_replaced() {
    Plan::mesh(2).trusted().test("killed", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let ((client, _), (server, address)) = (first.attached("c1")?, second.attached("c2")?);
        client.wait_ping(address)?;
        first.wait_connections(1, "established unencrypted fastdp")?;
        second.wait_connections(1, "established unencrypted fastdp")?;

        // Pings and a TCP stream continue while both daemons are dead.
        let ping = start_ping(&client, address)?;
        let stream = NumberedTcpStream::start(client.netns(), server.netns(), address)?;
        wait_answers(&ping, 10)?;
        first.kill_daemon()?;
        second.kill_daemon()?;
        wait_answers(&ping, 40).context("traffic stopped without daemons")?;
        stream
            .wait_more(100)
            .context("traffic stopped without daemons")?;

        // New daemons take over without losing a packet.
        first.launch(&[])?;
        second.launch(&[&first.address().to_string()])?;
        first.wait_connections(1, "established unencrypted fastdp")?;
        second.wait_connections(1, "established unencrypted fastdp")?;
        wait_answers(&ping, 20).context("traffic stopped after the daemons were launched")?;
        stream
            .wait_more(100)
            .context("traffic stopped after the daemons were launched")?;
        check_no_loss(ping)?;
        stream.finish()?;

        // The new daemon knows the existing containers and does not allocate their addresses again.
        let ps = second.weave(&["ps"])?.ok()?;
        ensure!(
            ps.contains(&address.to_string()),
            "{address} is missing in\n{ps}"
        );
        let (_, fresh) = second.attached("c3")?;
        ensure!(fresh != address, "{address} was allocated twice");
        client.wait_ping(fresh)
    });
}

/// Only in an open cluster does the kernel relay. With host keys, the daemon does.
#[test]
#[ignore = "needs root"]
fn packets_are_relayed_by_a_host_whose_daemon_was_killed() {
    Plan::line(3)
        .without_keys()
        .test("killed-relay", |lab: &Lab| {
            lab.launch_all(&[])?;
            let (client, _) = lab.host(1)?.attached("c1")?;
            let (_, address) = lab.host(3)?.attached("c3")?;
            client.wait_ping(address)?;
            for (number, count) in [(1, 1), (2, 2), (3, 1)] {
                lab.host(number)?
                    .wait_connections(count, "established fastdp")?;
            }

            let ping = start_ping(&client, address)?;
            wait_answers(&ping, 10)?;
            lab.host(2)?.kill_daemon()?;
            wait_answers(&ping, 20)?;
            check_no_loss(ping)
        });
}

/// Returns the line of `weave status` with the peer name and nickname.
fn name_line(host: &Host) -> Result<String> {
    let status = host.weave(&["status"])?.ok()?;
    let line = status
        .lines()
        .find(|line| line.trim_start().starts_with("Name:"));
    Ok(line
        .with_context(|| format!("the name is missing in\n{status}"))?
        .trim()
        .to_owned())
}

#[test]
#[ignore = "needs root"]
fn stop_and_launch_keep_name_addresses_and_containers() {
    Plan::mesh(2).trusted().test("stop", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let ((client, own), (_, address)) = (first.attached("c1")?, second.attached("c2")?);
        client.wait_ping(address)?;
        first.wait_connections(1, "established unencrypted fastdp")?;
        let before = name_line(first)?;

        first.weave(&["stop"])?.ok()?;
        ensure!(first.daemon_pids().is_empty(), "the daemon still runs");
        ensure!(
            !first.weave(&["status"])?.success(),
            "status succeeds without a daemon"
        );

        // Without `--name`, the daemon uses its previous peer name.
        first.weave(&["launch", "--nickname", "h1"])?.ok()?;
        ensure!(
            name_line(first)? == before,
            "the name changed from {before} to {}",
            name_line(first)?
        );

        // The existing container keeps its connectivity and its address, which is not allocated
        // again.
        client.wait_ping(address)?;
        ensure!(
            first.attach(&client, &[])? == [own],
            "the container got another address"
        );
        let (_, fresh) = first.attached("c3")?;
        ensure!(
            fresh != own && fresh != address,
            "{fresh} was allocated twice"
        );
        Ok(())
    });
}

/// Returns the host's links, firewall rules, routes and qdiscs.
fn network_snapshot(host: &Host) -> Result<Vec<String>> {
    // Only the names of links are compared, because the state of some may change without weave.
    let links = host.exec(&["ip", "-br", "link"])?.ok()?;
    let names: Vec<_> = links
        .lines()
        .filter_map(|line| line.split([' ', '@']).next())
        .collect();

    Ok(vec![
        names.join(" "),
        host.exec(&["nft", "--stateless", "list", "ruleset"])?
            .ok()?,
        host.exec(&["ip", "route"])?.ok()?,
        host.exec(&["tc", "qdisc"])?.ok()?,
    ])
}

#[test]
#[ignore = "needs root"]
fn reset_restores_the_state_of_the_host() {
    Plan::mesh(2).trusted().test("reset", |lab: &Lab| {
        let host = lab.host(1)?;
        let before = network_snapshot(host)?;

        lab.launch_all(&[])?;
        let ((client, _), (_, address)) = (host.attached("c1")?, lab.host(2)?.attached("c2")?);
        client.wait_ping(address)?;
        ensure!(
            host.bpf_dir().exists(),
            "no BPF objects are pinned in {}",
            host.bpf_dir().display()
        );

        // `reset` restores links, rules, routes and qdiscs, and leaves no process or file behind.
        host.weave(&["reset"])?.ok()?;
        let after = network_snapshot(host)?;
        ensure!(before == after, "before: {before:#?}\nafter: {after:#?}");
        ensure!(host.daemon_pids().is_empty(), "the daemon still runs");
        ensure!(
            !client.exec(&["ip", "link", "show", "ethwe"])?.success(),
            "the container still has its interface"
        );

        let mut left = Vec::new();
        for directory in [host.bpf_dir(), &host.run_dir(), &host.data_dir()] {
            for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
                left.push(entry.path());
            }
        }
        ensure!(left.is_empty(), "reset left files: {left:?}");

        // A second reset succeeds without anything to do.
        host.weave(&["reset"])?.ok()?;

        // The addresses of the reset host are transferred to the other peer.
        wait_for(
            "the other peer to own all addresses",
            Duration::from_secs(60),
            || {
                let ipam = lab.host(2)?.weave(&["status", "ipam"])?.ok()?;
                ensure!(
                    ipam.lines().count() == 1 && ipam.contains("100.0% of total"),
                    "{ipam}"
                );
                Ok(Some(()))
            },
        )
    });
}

#[test]
#[ignore = "needs root"]
fn launch_after_reset_starts_with_an_empty_state() {
    Plan::mesh(1).test("relaunch", |lab: &Lab| {
        let host = lab.host(1)?;
        for container in ["c1", "c2"] {
            host.launch(&[])?;
            let (_, address) = host.attached(container)?;
            ensure!(
                address == Ipv4Addr::new(10, 32, 0, 1),
                "the first allocated address is {address}"
            );
            host.weave(&["reset"])?.ok()?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn foreground_mode_notifies_systemd_and_ends_on_sigterm() {
    Plan::mesh(1).test("foreground", |lab: &Lab| {
        use std::os::unix::net::UnixDatagram;
        let host = lab.host(1)?;
        let path = host.run_dir().join("../notify");
        let socket = UnixDatagram::bind(&path)?;
        socket.set_read_timeout(Some(LIMIT))?;

        let mut command = host.command("weave-ctl")?;
        command
            .args([
                "launch",
                "--foreground",
                "--name",
                "::1",
                "--nickname",
                "h1",
            ])
            .env("NOTIFY_SOCKET", &path);
        let daemon = BackgroundProcess::start(&mut command)?;

        let mut message = [0; 4096];
        let length = socket
            .recv(&mut message)
            .with_context(|| daemon.printed().unwrap_or_default())?;
        let text = String::from_utf8_lossy(message.get(..length).unwrap_or_default()).into_owned();
        ensure!(text.lines().any(|line| line == "READY=1"), "{text}");
        host.attached("c")?;

        // The daemon exits successfully on signal 15 (SIGTERM).
        weave_tests::process::signal(daemon.pid().cast_signed(), 15);
        let output = daemon.finish(LIMIT)?;
        ensure!(output.success(), "{output}");
        Ok(())
    });
}

/// `WEAVE_ATTACH=clsact` attaches the BPF programs as tc filters, as on kernels without tcx (before
/// Linux 6.6).
#[test]
#[ignore = "needs root"]
fn the_fast_path_works_without_tcx() {
    let without_tcx = Options::new().env("WEAVE_ATTACH", "clsact");
    Plan::mesh(2)
        .trusted()
        // A release build ignores the variable.
        .binary(target_dir().join("debug/weave-ctl"))
        .options(without_tcx)
        .test("clsact", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let address = first.address().to_string();
            first.launch(&[])?;
            second.launch(&[&address])?;
            let ((client, _), (_, target)) = (first.attached("c1")?, second.attached("c2")?);
            client.wait_ping(target)?;

            let status = first.weave(&["status"])?.ok()?;
            ensure!(status.contains("Attach: clsact"), "{status}");

            // The filters outlive the daemon, and a new daemon replaces them without losing a
            // packet.
            let ping = start_ping(&client, target)?;
            wait_answers(&ping, 5)?;
            wait_fast_path(first, second)?;
            first.kill_daemon()?;
            wait_answers(&ping, 10).context("traffic stopped without the daemon")?;
            first.launch(&[])?;
            wait_answers(&ping, 10).context("traffic stopped after the filters were replaced")?;
            check_no_loss(ping)?;

            // `reset` removes the filters from the underlay interface, and their qdisc.
            let filters = || {
                first
                    .exec(&["tc", "filter", "show", "dev", "eth0", "ingress"])?
                    .ok()
            };
            ensure!(filters()?.contains("weave_underlay"), "{}", filters()?);
            first.weave(&["reset"])?.ok()?;
            let qdiscs = |host: &Host| host.sh("tc qdisc show dev eth0");
            ensure!(
                !qdiscs(first)?.contains("clsact"),
                "reset left {}",
                filters()?
            );

            // The qdisc stays while another program has a filter there.
            second.sh("tc filter add dev eth0 egress protocol all prio 7 u32 match u32 0 0")?;
            second.weave(&["reset"])?.ok()?;
            ensure!(qdiscs(second)?.contains("clsact"));
            Ok(())
        });
}

/// Simulates a rolling upgrade: each daemon in turn is stopped with `--keep-traffic` and launched
/// again.
#[test]
#[ignore = "needs root"]
fn an_upgrade_loses_no_packets() {
    Plan::mesh(2).trusted().test("upgrade", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let ((client, _), (_, target)) = (first.attached("c1")?, second.attached("c2")?);
        client.wait_ping(target)?;
        let ping = start_ping(&client, target)?;
        wait_answers(&ping, 5)?;

        for host in [first, second] {
            wait_fast_path(first, second)?;
            host.weave(&["stop", "--keep-traffic"])?.ok()?;
            wait_answers(&ping, 10).context("traffic stopped between the two versions")?;
            host.launch(&[&first.address().to_string()])?;
            wait_answers(&ping, 10)
                .context("traffic stopped after the BPF programs were replaced")?;
        }

        first.wait_connections(1, "established unencrypted fastdp")?;
        check_no_loss(ping)
    });
}
