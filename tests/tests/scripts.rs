//! Commands that scripts for Weave Net 2.8 use: exact standard output, exit status, and effect
//! (cli.md 4).

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{BRIDGE, Engine, GATEWAY, need};
use weave_tests::lab::{Container, Host, Lab, Plan, netns};
use weave_tests::process::{self, LIMIT};

/// Arguments of a command, its exit status, and its whole standard output.
type Expected<'a> = (&'a str, i32, &'a str);

/// Runs the commands in order, and checks the exit status and standard output of each.
fn check(host: &Host, calls: &[Expected<'_>]) -> Result<()> {
    for (call, code, printed) in calls {
        let args: Vec<&str> = call.split(' ').collect();
        let output = host.weave(&args)?;
        ensure!(
            output.code == *code && output.stdout == *printed,
            "weave {call} should end with {code} and print {printed:?}: {output}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn commands_have_the_same_output_and_exit_status_as_weave_net() {
    Plan::mesh(1)
        .without_keys()
        .dual_stack()
        .test("scripts", |lab: &Lab| {
            let host = lab.host(1)?;
            Engine::make_bridge(host)?;

            // These commands run before the first launch. Exit status 7 means that the daemon
            // cannot be reached.
            check(
                host,
                &[
                    ("setup", 0, ""),
                    ("--local setup", 0, ""),
                    ("docker-bridge-ip", 0, GATEWAY),
                    ("bridge-ip docker0", 0, GATEWAY),
                    ("bridge-ip", 1, ""),
                    ("bridge-type", 1, ""),
                    ("attach-bridge", 1, ""),
                    ("dns-args --name=c1", 7, ""),
                    ("env", 0, ""),
                    ("config", 1, ""),
                    ("status", 1, "\n\n"),
                    ("status peers", 1, ""),
                    ("report", 7, ""),
                    ("prime", 7, ""),
                    ("ps", 1, ""),
                    ("stop", 0, ""),
                    ("reset", 0, ""),
                    ("launch-router", 1, ""),
                    ("launch --no-such-option", 1, ""),
                ],
            )?;
            let message = host.weave(&["attach-bridge"])?.fails_with(1)?;
            ensure!(message == "Weave bridge not found. Please run 'weave launch' and try again\n");

            // These commands run with a daemon without DNS. Exit status 4 means that the service is
            // disabled.
            host.launch(&["--no-dns", "--no-detect-tls"])?;
            let (container, address) = host.attached("c")?;
            let address = format!("{address}\n");
            let (attach, detach) = (
                format!("attach {}", container.id()),
                format!("detach {}", container.id()),
            );
            let no_interface = format!("detach 10.9.9.9/24 {}", container.id());

            // `weave:allids` lists all containers: here one, with an IPv4 address (…/12) and an
            // IPv6 address (fd77:…).
            let all = host.weave(&["ps", "weave:allids"])?.ok()?;
            ensure!(
                all.lines().count() == 1 && all.contains("/12 fd77:"),
                "{all}"
            );

            check(
                host,
                &[
                    ("prime", 0, ""),
                    ("dns-args --name=c1 -h c1.weave.local", 0, ""),
                    ("dns-add 192.0.2.1 -h a.weave.local", 0, ""),
                    ("dns-lookup a", 4, ""),
                    ("attach-bridge no-such-one", 1, ""),
                    ("attach-bridge", 0, ""),
                    ("attach-bridge", 0, ""),
                    ("ps no-such-one", 0, "\n"),
                    ("connect 192.0.2.1", 0, ""),
                    ("status targets", 0, "192.0.2.1\n"),
                    ("forget 192.0.2.1 192.0.2.2", 0, ""),
                    ("status targets", 0, ""),
                    (
                        "rmpeer no-such-one",
                        0,
                        "0 IPs taken over from no-such-one\n",
                    ),
                    (&attach, 0, &address),
                    (&detach, 0, &address),
                    (&detach, 0, "\n"),
                    (&no_interface, 1, ""),
                    ("hide", 0, "\n"),
                ],
            )?;

            // A second `expose` prints the same address, and `bridge-type` still works after
            // `stop`.
            let exposed = host.weave(&["expose"])?.ok()?;
            check(
                host,
                &[
                    ("expose", 0, &exposed),
                    ("bridge-ip", 0, exposed.trim()),
                    ("bridge-type", 0, "bridged_fastdp\n"),
                    ("stop", 0, ""),
                    ("bridge-type", 0, "bridged_fastdp\n"),
                ],
            )?;

            // Without the fast path, the type is `bridge`. `reset` leaves no interface behind.
            host.launch(&["--no-fastdp"])?;
            check(host, &[("bridge-type", 0, "bridge\n"), ("reset", 0, "")])?;
            let left = netns::ip(&["-n", host.netns(), "link", "show"])?;
            ensure!(!left.contains("vethwe"), "reset leaves {left}");

            // If `DOCKER_HOST` names another machine, the command fails and suggests running it
            // there.
            let mut command = host.command("weave-ctl")?;
            command
                .env("DOCKER_HOST", "tcp://192.0.2.7:2375")
                .arg("stop");
            let message = process::run(&mut command, LIMIT)?.fails_with(1)?;
            ensure!(message.contains("ssh 192.0.2.7 weave stop"), "{message}");
            Ok(())
        });
}

/// Commands find the daemon's listen address and bridge without options. If an environment variable
/// contradicts them, the command fails immediately.
#[test]
#[ignore = "needs root"]
fn commands_find_the_daemon_without_options() {
    Plan::mesh(1).test("options", |lab: &Lab| {
        let host = lab.host(1)?;
        let options = ["--weave-bridge", "wv", "--http-addr", "127.0.0.1:6785"];
        // A peer whose name cannot be resolved remains a target.
        host.launch(
            &[
                &options[..],
                &["--ipalloc-init=consensus=1", "nosuch.invalid"],
            ]
            .concat(),
        )?;

        let (container, address) = host.attached("c")?;
        let listed = host.weave(&["ps"])?.ok()?;
        ensure!(
            listed.lines().count() == 2 && listed.contains(&format!(" {address}/")),
            "{listed}"
        );

        let detach = format!("detach {}", container.id());
        check(
            host,
            &[
                (&detach, 0, &format!("{address}\n")),
                // Scripts run: weave status targets | xargs weave forget
                ("status targets", 0, "nosuch.invalid\n"),
                ("forget nosuch.invalid", 0, ""),
                ("status targets", 0, ""),
            ],
        )?;

        // With a wrong `WEAVE_HTTP_ADDR`, the command names the right address instead of waiting
        // for the daemon.
        let start = Instant::now();
        let mut command = host.command("weave-ctl")?;
        command
            .env("WEAVE_HTTP_ADDR", "127.0.0.1:6790")
            .arg("prime");
        let message = process::run(&mut command, LIMIT)?.fails_with(7)?;
        ensure!(
            message.contains("WEAVE_HTTP_ADDR=127.0.0.1:6785")
                && start.elapsed() < Duration::from_secs(30),
            "after {:?}: {message}",
            start.elapsed()
        );

        // A launch without the earlier bridge name is refused. `reset` finds that bridge without
        // options.
        host.weave(&["stop"])?.ok()?;
        let message = host.weave(&["launch"])?.fails_with(1)?;
        ensure!(message.contains("--weave-bridge wv"), "{message}");
        host.launch(&options)?;
        host.weave(&["reset"])?.ok()?;
        let left = netns::ip(&["-n", host.netns(), "link", "show"])?;
        ensure!(
            !left.contains("wv") && !left.contains("vxlan"),
            "reset leaves {left}"
        );
        Ok(())
    });
}

/// Creates a bridge like Docker's, with its masquerading rule, and a container on it.
fn attach_to_docker_bridge(host: &Host, number: u8) -> Result<(Container, Ipv4Addr)> {
    let container = host.container("docker")?;
    let (on_host, inside) = (host.netns(), container.netns());
    let address = Ipv4Addr::new(172, 17, 1, number);

    for (at, line) in [
        (on_host, format!("link add {BRIDGE} type bridge")),
        (
            on_host,
            format!("address add 172.17.0.{number}/16 dev {BRIDGE}"),
        ),
        (on_host, format!("link set {BRIDGE} up")),
        (
            on_host,
            format!("link add vethd master {BRIDGE} type veth peer name eth0 netns {inside}"),
        ),
        (on_host, "link set vethd up".to_owned()),
        (inside, format!("address add {address}/16 dev eth0")),
        (inside, "link set eth0 up".to_owned()),
    ] {
        let all: Vec<&str> = ["-n", at].into_iter().chain(line.split(' ')).collect();
        netns::ip(&all)?;
    }

    let rule = "iptables -t nat -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE";
    host.exec(&rule.split(' ').collect::<Vec<_>>())?.ok()?;
    Ok((container, address))
}

/// Returns the source address that a service in the container `to` sees when `from` connects to it.
fn seen_address(from: &Container, to: &Container, address: Ipv4Addr) -> Result<String> {
    let listener = netns::inside(to.netns(), || Ok(TcpListener::bind((address, 4422))?))?;
    let stream = netns::inside(from.netns(), || {
        TcpStream::connect_timeout(&(address, 4422).into(), LIMIT)
            .context("cannot connect to the service")
    })?;
    let (_, peer) = listener.accept()?;
    drop(stream);
    Ok(peer.ip().to_string())
}

#[test]
#[ignore = "needs root"]
fn attach_bridge_joins_docker_bridges_of_two_hosts() {
    Plan::mesh(2).trusted().test("joined", |lab: &Lab| {
        need("iptables")?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (first_container, first_address) = attach_to_docker_bridge(first, 1)?;
        let (second_container, second_address) = attach_to_docker_bridge(second, 2)?;

        for args in [&[][..], &["--no-fastdp"]] {
            lab.launch_all(args)?;
            lab.grant_all("172.17.0.0/16")?;
            for host in lab.hosts() {
                host.weave(&["attach-bridge"])?.ok()?;
            }
            first_container.wait_ping(second_address)?;

            // Docker's masquerading rule must not apply to traffic between the two bridges.
            let seen = seen_address(&second_container, &first_container, first_address)?;
            ensure!(
                seen == second_address.to_string(),
                "the service sees the address {seen}"
            );

            // Containers attached by `weave attach` are in the same network.
            let third = first.container(&format!("third{}", args.len()))?;
            let third_at = first.attach(&third, &[&format!("172.17.2.{}/16", args.len() + 1)])?;
            second_container.wait_ping(*third_at.first().context("attach printed no address")?)?;

            for host in lab.hosts() {
                host.weave(&["stop"])?.ok()?;
            }
        }
        Ok(())
    });
}
